//! The timeline: past runs and upcoming occurrences of tasks in a time range.
//!
//! The timeline has one *row* for each task, except that the one-time tasks of an application's
//! queue share a row. A reply is built in two steps:
//!
//! 1. [`read_rows`] collects the past runs by task, and ranks the tasks by importance. It decodes
//!    the runs from index keys, without reading the run records, and does not yet filter the tasks.
//! 2. [`build_reply`] reads the tasks in that order, keeps those that match the filter and that the
//!    caller may see, and computes their upcoming occurrences from their schedules.
//!
//! Both steps have limits on time and on the number of records. If a limit cuts the result short,
//! the reply has `more` set. A request for a single task skips step 1, and gets only upcoming
//! occurrences.

use std::collections::{HashMap, HashSet};

use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::ids::{RunId, TaskId};
use sched_core::plan::next_after_pause;
use sched_core::run::RunOutcome;
use sched_core::schedule::{Calendars, NextOccurrence, Occurrences, Recurrence};
use sched_core::tables::{
    Key, Table, View, WaitingEntry, decode_waiting_queue_key, keys, scan_waiting_queue,
};
use sched_core::task::{NextRun, ScheduleKind, Task, TaskStatus, catch_panic, compile_schedule};
use sched_core::{StorageFault, Timestamp};
use sched_proto::convert::from_wire;
use sched_proto::v1::{RunState, TimelineReply, TimelineRequest, TimelineRun, TimelineTask};

use super::CallerApi;
use super::lists::{SearchLimit, page_size, position_at};
use super::reads::{optional_task, resolve_task, task_and_status};
use super::tasks::task_filter::Filter;
use super::tasks::task_lists::{INDEX_PAGE_SIZE, find_by_name_prefix};
use crate::schedules::calendars::CalendarCache;
use crate::shared::{StopOnFault, offload};
use crate::status;
use crate::status::ApiError;
use crate::zones::SystemZones;

/// Longest range: a week back and a week ahead.
const RANGE_MS_MAX: i64 = 14 * 86_400_000;

/// Maximum number of entries that one request reads from each index of past runs. Each entry is
/// only a short key.
const PAST_INDEX_ENTRIES_MAX: usize = 20_000;

/// Maximum number of tasks read for one reply, including tasks that do not match the filter.
const TASKS_READ_MAX: usize = 4000;

/// Maximum number of runs, and of occurrences, per task. A screen could not show more.
const RUNS_AND_OCCURRENCES_PER_TASK_MAX: usize = 60;

/// Converts the start and end of a time range to timestamps.
///
/// # Errors
/// Fails if the range is empty or too long.
pub(crate) fn parse_range(
    from_unix_ms: i64,
    to_unix_ms: i64,
) -> Result<(Timestamp, Timestamp), ApiError> {
    let from = from_wire::instant("from", from_unix_ms)?;
    let to = from_wire::instant("to", to_unix_ms)?;

    if !(1..=RANGE_MS_MAX).contains(&to.millis_since(from)) {
        let message =
            format!("{to} is not at most 14 days after {from}, the beginning of the range");
        return Err(status::invalid_field("to", message).into());
    }
    Ok((from, to))
}

/// Handles `Timeline`.
pub(crate) async fn read_timeline(
    api: &CallerApi,
    request: TimelineRequest,
) -> Result<TimelineReply, ApiError> {
    let range = parse_range(request.from_unix_ms, request.to_unix_ms)?;
    let limit = page_size(request.limit)?;
    let task = optional_task(request.task)?;
    let filter = Filter::new(request.namespace, request.labels, &request.text)?;

    let (view, access) = api.read(ApiMethod::Timeline).await?;
    let zones = api.zones.clone();
    filter.check_access(&access, ApiMethod::Timeline)?;
    let task = task.map(|task| resolve_task(&view, &access, &task)).transpose()?;

    let search = SearchLimit::new(api.clock.clone());
    let reply = offload(move || {
        let selection = (&access, &filter);
        let rows = match task {
            Some(id) => TimelineRows::default().with_tasks_first(&[id]),
            None => read_rows(&view, selection, &request.text, range, limit, &search).or_stop(),
        };
        build_reply(&view, &zones, rows, selection, range, limit, &search).or_stop()
    });
    Ok(reply.await?)
}

/// Reads the rows of all tasks that have run or are due in `range`. Tasks whose names begin with
/// `text` come first.
fn read_rows(
    view: &impl View,
    (access, filter): (&Access, &Filter),
    text: &str,
    range @ (_, to): (Timestamp, Timestamp),
    limit: usize,
    search: &SearchLimit,
) -> Result<TimelineRows, StorageFault> {
    let rows = TimelineRows::read_all(view, range, search)?.with_due_tasks(view, to)?;
    if text.is_empty() {
        return Ok(rows);
    }

    let named_tasks = find_by_name_prefix(view, access, filter, text, limit)?;
    Ok(rows.with_tasks_first(&named_tasks))
}

/// The runs in a time range, grouped by task, and the tasks that are due in that range.
#[derive(Default)]
struct TimelineRows {
    /// The tasks, most important first, because the reply may not have room for all of them. Tasks
    /// with failures come first, then tasks with the latest runs, then tasks that are due.
    order: Vec<TaskId>,
    rows: HashMap<TaskId, Row>,
    /// Whether reading stopped at a limit, so that more runs or tasks may exist.
    more: bool,
    /// Whether the one-time tasks of a queue share one timeline row.
    merges_queues: bool,
}

#[derive(Default)]
struct Row {
    runs: Vec<TimelineRun>,
    ended: u32,
    failed: u32,
}

impl TimelineRows {
    fn add_run(
        &mut self,
        run: RunId,
        due: Timestamp,
        ended_at: Option<Timestamp>,
        state: RunState,
    ) {
        let row = self.rows.entry(run.task).or_insert_with(|| {
            self.order.push(run.task);
            Row::default()
        });

        if ended_at.is_some() {
            row.ended += 1;
        }
        if state == RunState::Failed {
            row.failed += 1;
        }
        row.runs.push(TimelineRun {
            task: run.task.0,
            number: run.number,
            scheduled_at_unix_ms: due.as_millis(),
            ended_at_unix_ms: ended_at.map(Timestamp::as_millis),
            state: state.into(),
        });
    }

    /// Reads the newest runs of all tasks.
    fn read_all(
        view: &impl View,
        range: (Timestamp, Timestamp),
        search: &SearchLimit,
    ) -> Result<Self, StorageFault> {
        let mut past = Self { merges_queues: true, ..Self::default() };
        for (state, table, (prefix, _)) in [
            (RunState::Failed, Table::Ended, keys::Ended::with(RunOutcome::Failed).all()),
            (RunState::Pending, Table::Running, keys::Unfinished::all()),
            (RunState::Finished, Table::Ended, keys::Ended::with(RunOutcome::Finished).all()),
        ] {
            past.add_index(view, state, table, &prefix, range, search)?;
        }

        if past.order.len() > INDEX_PAGE_SIZE {
            // There may be too many tasks to read. Move the tasks that have run only once to the
            // end of the list, so that one-time tasks do not displace recurring tasks.
            let has_run_once = |id: &TaskId| past.rows[id].runs.iter().all(|run| run.number == 1);
            past.order.sort_by_cached_key(has_run_once);
        }
        Ok(past)
    }

    /// Adds the runs that were due in the range from one index, newest first. The keys of the index
    /// begin with `prefix`, and its runs are all shown in `state`. `Pending` stands for any run
    /// that has not ended, even if it is running. Sets `more` if a limit stops the reading.
    fn add_index(
        &mut self,
        view: &impl View,
        state: RunState,
        table: Table,
        prefix: &[u8],
        (from, to): (Timestamp, Timestamp),
        search: &SearchLimit,
    ) -> Result<(), StorageFault> {
        let key_at = |due: Timestamp| [prefix, position_at(due).as_slice()].concat();
        let first = key_at(from);
        let mut below = key_at(to);
        let mut entries_read = 0;

        loop {
            let entries = view.scan_back(table, &first, &below, INDEX_PAGE_SIZE)?;
            entries_read += entries.len();
            let is_last = entries.len() < INDEX_PAGE_SIZE;

            for (key, _) in entries {
                if state == RunState::Pending {
                    let (due, run) = keys::Unfinished::parts(&key)?;
                    self.add_run(run, due, None, state);
                } else {
                    let (_, due, run, ended_at) = keys::Ended::parts(&key)?;
                    self.add_run(run, due, Some(ended_at), state);
                }
                below = key;
            }

            if is_last {
                return Ok(());
            }
            if entries_read >= PAST_INDEX_ENTRIES_MAX || search.is_exceeded(entries_read) {
                self.more = true;
                return Ok(());
            }
        }
    }

    /// Moves `tasks` to the front of `self.order`, so that the limit on tasks per reply does not
    /// cut them off.
    fn with_tasks_first(mut self, tasks: &[TaskId]) -> Self {
        let first: HashSet<TaskId> = tasks.iter().copied().collect();
        let others = self.order.into_iter().filter(|id| !first.contains(id));
        self.order = tasks.iter().copied().chain(others).collect();
        self
    }

    /// Adds the tasks that are due before `to`.
    fn with_due_tasks(mut self, view: &impl View, to: Timestamp) -> Result<Self, StorageFault> {
        let (first, end) = Key::waiting_range_until(to.plus_millis(-1));
        let waiting = scan_waiting_queue(view, &first, &end, TASKS_READ_MAX)?;
        self.more |= waiting.len() == TASKS_READ_MAX;

        for (key, _) in waiting {
            if let Some((_, WaitingEntry::Task(task))) = decode_waiting_queue_key(&key)
                && !self.rows.contains_key(&task)
            {
                self.order.push(task);
            }
        }
        Ok(self)
    }
}

/// Builds up to `limit` timeline rows for the tasks that match the filter and that the caller may
/// see. Each row has past runs from `past`, and the upcoming occurrences in `range`.
fn build_reply(
    view: &impl View,
    zones: &SystemZones,
    mut past: TimelineRows,
    (access, filter): (&Access, &Filter),
    range: (Timestamp, Timestamp),
    limit: usize,
    search: &SearchLimit,
) -> Result<TimelineReply, StorageFault> {
    let mut calendars = CalendarCache::default();
    let mut tasks: Vec<TimelineTask> = Vec::new();
    let mut rows_of_queues = HashMap::new();

    for (tasks_read, id) in past.order.into_iter().enumerate() {
        let is_full = tasks.len() == limit || tasks_read == TASKS_READ_MAX;
        if is_full || search.is_exceeded(tasks_read - tasks.len()) {
            past.more = true;
            break;
        }

        let Ok((task, status)) = task_and_status(view, id) else {
            continue;
        };
        if !access.can_access_task(view, &status.namespace, id)? || !filter.matches(&task) {
            continue;
        }

        let closed = calendars.for_task(view, zones, &status)?;
        let max = RUNS_AND_OCCURRENCES_PER_TASK_MAX;
        let (ahead, more_ahead) = upcoming_occurrences(zones, &closed, &task, &status, range, max);
        let row = past.rows.remove(&id).unwrap_or_default();
        if row.runs.is_empty() && ahead.is_empty() {
            continue;
        }

        // The one-time tasks of a queue may share a row. Any other task begins a new row.
        let queue = if past.merges_queues { status.one_shot_queue() } else { None };
        let index = match queue {
            Some(queue) => {
                let key = (status.namespace.clone(), queue.to_owned());
                *rows_of_queues.entry(key).or_insert(tasks.len())
            }
            None => tasks.len(),
        };
        if index == tasks.len() {
            tasks.push(TimelineTask {
                id: id.0,
                name: queue.map(str::to_owned).or(task.spec.name),
                namespace: task.spec.namespace,
                queue: queue.map(str::to_owned),
                more_ahead,
                usual_ms: status.recent.usual_ms,
                ..TimelineTask::default()
            });
        }

        let wire = &mut tasks[index];
        wire.runs.extend(row.runs);
        wire.ended += row.ended;
        wire.failed += row.failed;
        wire.ahead_unix_ms.extend(ahead.into_iter().map(Timestamp::as_millis));
    }

    sort_and_truncate(&mut tasks);
    Ok(TimelineReply { tasks, more: past.more })
}

/// Keeps the newest runs and the earliest occurrences of each row. Sorts the rows by name, with
/// unnamed tasks last.
fn sort_and_truncate(tasks: &mut [TimelineTask]) {
    for task in &mut *tasks {
        task.runs.sort_unstable_by_key(|run| std::cmp::Reverse(run.scheduled_at_unix_ms));
        task.runs.truncate(RUNS_AND_OCCURRENCES_PER_TASK_MAX);

        task.ahead_unix_ms.sort_unstable();
        task.more_ahead |= task.ahead_unix_ms.len() > RUNS_AND_OCCURRENCES_PER_TASK_MAX;
        task.ahead_unix_ms.truncate(RUNS_AND_OCCURRENCES_PER_TASK_MAX);
    }

    tasks.sort_by(|a, b| (a.name.is_none(), &a.name, a.id).cmp(&(b.name.is_none(), &b.name, b.id)));
}

/// Returns up to `limit` occurrences of a task in a range, and whether more exist. Occurrences that
/// a calendar excludes are left out. The list is empty if the schedule cannot be compiled, for
/// example because its time zone is missing.
pub(crate) fn upcoming_occurrences(
    zones: &SystemZones,
    calendars: &Calendars,
    task: &Task,
    status: &TaskStatus,
    range: (Timestamp, Timestamp),
    limit: usize,
) -> (Vec<Timestamp>, bool) {
    if status.state.is_ended() {
        return (Vec::new(), false);
    }

    let search = || {
        let recurrence = compile_schedule(&task.spec, zones).ok()?;
        Some(search_occurrences(&recurrence, calendars, status, range, limit))
    };
    catch_panic(search).flatten().unwrap_or_default()
}

/// Does the search of [`upcoming_occurrences`] in a compiled schedule.
fn search_occurrences(
    recurrence: &Recurrence,
    calendars: &Calendars,
    status: &TaskStatus,
    (from, to): (Timestamp, Timestamp),
    limit: usize,
) -> (Vec<Timestamp>, bool) {
    let mut due = Occurrences::new(recurrence, calendars);
    let NextRun::At(first) = next_after_pause(status, &mut due) else {
        return (Vec::new(), false);
    };

    let is_open = calendars.closed_interval_at(first).is_none();
    if status.kind != ScheduleKind::Periodic {
        let is_within = is_open && first >= from && first < to;
        let occurrences = if is_within { vec![first] } else { Vec::new() };
        return (occurrences, false);
    }

    // A schedule may be limited to a number of occurrences, and those between `first` and the start
    // of the range count against it. An `Occurrences` may take only a limited number of search
    // steps, so count with a second one, and leave the steps of `due` for the search below.
    let remaining = match status.bounds.count {
        Some(count) => {
            let unused = count.saturating_sub(status.occurrences);
            let (earlier, _) =
                Occurrences::new(recurrence, calendars).count_in(first, from, unused);
            usize::try_from(unused - earlier).unwrap_or(usize::MAX)
        }
        None => usize::MAX,
    };

    // The search finds occurrences after a time, so begin 1 ms early to include that time itself.
    let mut next = if is_open && first >= from {
        NextOccurrence::At(first)
    } else {
        due.next_allowed_by_calendars(first.max(from).plus_millis(-1))
    };
    let mut occurrences = Vec::new();
    while let NextOccurrence::At(at) = next {
        if at >= to || occurrences.len() == remaining {
            break;
        }
        if occurrences.len() == limit {
            return (occurrences, true);
        }
        occurrences.push(at);
        next = due.next_allowed_by_calendars(at);
    }
    (occurrences, false)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sched_core::access::AllowList;
    use sched_core::command::Command;
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::api::lists::tests::{access, apply, expired_search_limit, submit};
    use crate::testing::{fire_command, fire_item};

    fn at_second(second: i64) -> Timestamp {
        Timestamp::from_millis(second * 1000)
    }

    /// Returns a page as a viewer of all namespaces sees it.
    fn build_page(
        tables: &MemTables,
        past: TimelineRows,
        filter: &Filter,
        range: (Timestamp, Timestamp),
        limit: usize,
    ) -> TimelineReply {
        let zones = SystemZones::open();
        let access = access(AllowList::ANY);
        let search = expired_search_limit();
        build_reply(tables, &zones, past, (&access, filter), range, limit, &search).unwrap()
    }

    #[test]
    fn past_and_future_of_a_task_are_one_row() {
        let mut tables = MemTables::new();
        let spec = |name: &str, schedule| TaskSpec {
            name: Some(name.to_owned()),
            ..TaskSpec::new(schedule, EncodedAction::default())
        };
        let every =
            |seconds: u64| Schedule::Every { every_ms: seconds * 1000, anchor: Timestamp::EPOCH };
        let first = |command: Command, at: i64| match command {
            Command::Submit { spec, policy, .. } => {
                Command::Submit { spec, policy, first: NextRun::At(at_second(at)) }
            }
            other => other,
        };

        apply(&mut tables, 1, 5, first(submit(spec("b", every(100))), 100));
        apply(&mut tables, 2, 5, first(submit(spec("dense", every(1))), 200));
        apply(&mut tables, 3, 5, submit(spec("a", Schedule::At(at_second(350)))));
        let fire = fire_item(TaskId(1), at_second(100), NextRun::At(at_second(200)));
        apply(&mut tables, 4, 100, fire_command(vec![fire]));
        let cancel = Command::Cancel { run: RunId::new(TaskId(1), 1) };
        apply(&mut tables, 5, 101, cancel);

        let read = |range, limit| {
            let past = TimelineRows::read_all(&tables, range, &expired_search_limit()).unwrap();
            let past = past.with_due_tasks(&tables, range.1).unwrap();
            build_page(&tables, past, &Filter::default(), range, limit)
        };
        let all = read((at_second(50), at_second(401)), 10);
        let names: Vec<_> = all.tasks.iter().map(|task| task.name.clone().unwrap()).collect();
        assert_eq!((names, all.more), (vec!["a".into(), "b".into(), "dense".into()], false));
        assert_eq!(all.tasks[0].ahead_unix_ms, [350_000]);
        let b = &all.tasks[1];
        assert_eq!((b.ended, b.failed, b.runs.len()), (1, 1, 1));
        assert_eq!(b.ahead_unix_ms, [200_000, 300_000, 400_000]);
        assert!(
            all.tasks[2].more_ahead
                && all.tasks[2].ahead_unix_ms.len() == RUNS_AND_OCCURRENCES_PER_TASK_MAX
        );

        // The range begins after the next occurrence.
        let later = read((at_second(250), at_second(301)), 1);
        assert!(later.more && later.tasks.len() == 1, "{later:?}");
        assert_eq!(read((at_second(250), at_second(301)), 10).tasks[0].ahead_unix_ms, [300_000]);
    }

    #[test]
    fn occurrences_before_the_range_use_up_the_count() {
        let mut tables = MemTables::new();
        let schedule = Schedule::Every { every_ms: 100_000, anchor: Timestamp::EPOCH };
        let mut spec = TaskSpec::new(schedule, EncodedAction::default());
        spec.name = Some("thrice".to_owned());
        spec.bounds.count = Some(3);
        let Command::Submit { spec, policy, .. } = submit(spec) else { unreachable!() };
        apply(
            &mut tables,
            1,
            5,
            Command::Submit { spec, policy, first: NextRun::At(at_second(100)) },
        );

        let range = (at_second(250), at_second(1000));
        let past = TimelineRows::default().with_due_tasks(&tables, range.1).unwrap();
        assert_eq!(
            build_page(&tables, past, &Filter::default(), range, 10).tasks[0].ahead_unix_ms,
            [300_000]
        );
    }

    #[test]
    fn a_task_is_found_by_its_name_among_many_that_are_due() {
        let mut tables = MemTables::new();
        for id in 1..=600 {
            let spec = TaskSpec {
                name: Some(if id == 600 { "report".to_owned() } else { format!("backup-{id}") }),
                ..TaskSpec::new(Schedule::At(at_second(100 + id as i64)), EncodedAction::default())
            };
            apply(&mut tables, id, 5, submit(spec));
        }

        let access = access(AllowList::ANY);
        let range = (at_second(50), at_second(1000));
        let filter = Filter::new(None, BTreeMap::new(), "report").unwrap();
        let past = TimelineRows::read_all(&tables, range, &expired_search_limit()).unwrap();
        let past = past.with_due_tasks(&tables, range.1).unwrap();
        let past = past.with_tasks_first(
            &find_by_name_prefix(&tables, &access, &filter, "report", 10).unwrap(),
        );

        let found = build_page(&tables, past, &filter, range, 10);
        let ids: Vec<_> = found.tasks.iter().map(|task| task.id).collect();
        assert_eq!(
            (ids, found.more),
            (vec![600], true),
            "the search for other names has ended early"
        );
    }

    #[test]
    fn empty_reversed_or_too_long_time_ranges_are_rejected() {
        assert!(parse_range(0, RANGE_MS_MAX).is_ok());
        for (from, to) in [(0, 0), (1, 0), (0, RANGE_MS_MAX + 1), (i64::MIN, i64::MAX)] {
            assert!(parse_range(from, to).is_err(), "{from} {to}");
        }
    }
}
