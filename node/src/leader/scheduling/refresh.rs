//! Recomputes run times after a change to the time zone data, or to a calendar that shifts a task's
//! occurrences.
//!
//! Each leader records the version of its time zone data in the replicated state. If its data is
//! newer than the version recorded before, it checks all tasks once. If its data is older, it
//! checks nothing. It still records its version, so that the next leader with newer data checks
//! again.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::Command;
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::plan::{next_run_after_clock_reset, recompute_next_run};
use sched_core::schedule::{Calendars, ClosedTimePolicy, Occurrences, Schedule};
use sched_core::tables::{
    Table, View, WaitingEntry, decode_trailing_task_id, decode_waiting_queue_key, keys,
    scan_waiting_queue,
};
use sched_core::task::{NextRun, ScheduleKind, Task, TaskStatus, catch_panic, compile_schedule};
use sched_core::{StorageFault, Timestamp};

use crate::leader::{LeaderTerm, key_after, propose_until_complete};
use crate::schedules::calendars::CalendarCache;
use crate::state::{self, END_KEY};
use crate::zones::SystemZones;

/// Interval between checks for changed time zone data or calendars. A delay of seconds is harmless,
/// because time zone updates describe clock changes that are weeks away.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Number of checks after which the leader rereads the version of the system's time zone data.
const CHECKS_PER_ZONE_DATA_REFRESH: u32 = 12;

/// Number of tasks examined per batch when run times are recomputed.
const TASKS_PER_RECOMPUTE_BATCH: usize = ITEMS_PER_COMMAND_MAX;

/// Pause between batches, to leave capacity for client requests.
const DELAY_BETWEEN_RECOMPUTE_BATCHES: Duration = Duration::from_millis(20);

/// Checks for changes to the time zone data and the calendars, until the leader's term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut checked_generation = None;
    for check in (0..CHECKS_PER_ZONE_DATA_REFRESH).cycle() {
        let meta = term.metadata();
        let zone_data = if check == 0 { term.zones.refresh() } else { term.zones.version() };
        if zone_data.version != meta.zone_data {
            adopt_zone_data(&term, &meta.zone_data, zone_data.version).await;
        }

        // Recompute run times if a calendar has changed. Also do so at the first check of a term,
        // because the previous leader may not have finished recomputing.
        if checked_generation != Some(meta.calendar_generation) {
            checked_generation = Some(meta.calendar_generation);
            recompute_run_times(&term, TaskSelection::Moving).await;
        }

        term.clock.tick(CHECK_INTERVAL).await;
    }
}

/// Replaces the `recorded` version of the time zone data with this node's `version`. First it
/// recomputes the run times that the change can affect.
async fn adopt_zone_data(term: &LeaderTerm, recorded: &str, version: String) {
    if recorded.is_empty() {
        // The stored version of the time zone data is cleared when the cluster's time is set back,
        // so all run times must now be recomputed. The version is also empty in a new cluster, but
        // a new cluster has no tasks to recompute.
        recompute_run_times(term, TaskSelection::All).await;
        restart_timers_of_runs(term).await;
    } else if version.as_str() > recorded {
        tracing::info!(
            from = recorded,
            to = version,
            "newer time zone data, recomputing run times"
        );
        recompute_run_times(term, TaskSelection::Zoned).await;
    }

    let command = Command::SetZoneData { version };
    term.try_propose(vec![command], "time zone data version not recorded, retrying").await;
}

/// Which tasks to check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskSelection {
    /// All tasks. This is used after the cluster's time was set back.
    All,
    /// Tasks with a time zone.
    Zoned,
    /// Tasks whose occurrences are moved, rather than skipped, if a calendar excludes their time.
    Moving,
}

impl TaskSelection {
    /// Whether the selection may include a task, as far as its status tells.
    fn may_include(self, status: &TaskStatus) -> bool {
        let is_periodic = status.kind == ScheduleKind::Periodic;
        let is_selected = match self {
            Self::All => true,
            Self::Zoned => is_periodic,
            Self::Moving => is_periodic && status.bounds.on_closed != ClosedTimePolicy::Skip,
        };
        is_selected && !status.state.is_ended()
    }
}

/// Checks the selected tasks page by page, and updates each task whose run time has changed.
async fn recompute_run_times(term: &LeaderTerm, selection: TaskSelection) {
    let mut from = Vec::new();
    loop {
        let planned =
            term.plan(move |view, node| recompute_page(view, &node.zones, selection, &from)).await;
        let Some((changes, next_page)) = planned else { return };

        for change in changes {
            propose_run_time(term, change).await;
        }

        let Some(next_page) = next_page else { return };
        from = next_page;
        tokio::time::sleep(DELAY_BETWEEN_RECOMPUTE_BATCHES).await;
    }
}

/// Proposes an update that changes only the task's next run time, and logs the outcome.
async fn propose_run_time(term: &LeaderTerm, change: RunTimeChange) {
    let RunTimeChange { id, task, status, next } = change;
    let name = task.spec.name.clone().unwrap_or_default();
    let command = Command::Update {
        task: TaskRef::Id(id),
        generation: status.generation,
        spec: Box::new(task.spec),
        policy: Box::new(status.policy.clone()),
        next: Some(next),
        due: None,
    };

    match propose_until_complete(term, command).await {
        Ok(()) => {
            tracing::info!(
                task = %id,
                name,
                from = ?status.next,
                to = ?next,
                "next run time moved"
            );
        }
        // No retry is needed. The task was changed meanwhile, and that change also set its run
        // time.
        Err(error) => {
            tracing::info!(task = %id, %error, term = term.number, "next run time not moved");
        }
    }
}

/// Restarts the timers of runs that began before the clock was set back. Without this step, such
/// runs would wait too long.
async fn restart_timers_of_runs(term: &LeaderTerm) {
    let mut from = Vec::new();
    loop {
        let planned = term.plan(move |view, _| find_runs_delayed_by_reset(view, &from)).await;
        let Some((runs, next_page)) = planned else { return };

        if !runs.is_empty()
            && let Err(error) = propose_until_complete(term, Command::Due { runs }).await
        {
            tracing::info!(
                %error,
                term = term.number,
                "delays were not restarted after the clock was set back"
            );
        }

        let Some(next_page) = next_page else { return };
        from = next_page;
        tokio::time::sleep(DELAY_BETWEEN_RECOMPUTE_BATCHES).await;
    }
}

/// Finds runs whose timers began in the future, because the clock was set back. Reads one page, and
/// also returns the start key of the next page, if any.
fn find_runs_delayed_by_reset(
    view: &impl View,
    from: &[u8],
) -> Result<(Vec<RunId>, Option<Vec<u8>>), StorageFault> {
    let now = state::read_counters_and_flags(view)?.now;
    let page = scan_waiting_queue(view, from, &END_KEY, TASKS_PER_RECOMPUTE_BATCH)?;

    let mut runs = Vec::new();
    for (key, _) in &page {
        if let Some((_, WaitingEntry::Run(id))) = decode_waiting_queue_key(key)
            && state::read_run(view, id)?
                .is_some_and(|run| run.has_timer_from_before_clock_reset(now))
        {
            runs.push(id);
        }
    }

    Ok((runs, next_page_key(&page)))
}

/// Returns the start key of the next page, or `None` if this page is not full and is therefore the
/// last.
fn next_page_key(page: &[(Vec<u8>, Vec<u8>)]) -> Option<Vec<u8>> {
    if page.len() != TASKS_PER_RECOMPUTE_BATCH {
        return None;
    }

    let (last_key, _) = page.last()?;
    Some(key_after(last_key))
}

/// A task with its new run time.
struct RunTimeChange {
    id: TaskId,
    task: Task,
    status: TaskStatus,
    next: NextRun,
}

/// Checks one page of tasks. Returns the changes, and where to continue if there are more tasks.
fn recompute_page(
    view: &impl View,
    zones: &SystemZones,
    selection: TaskSelection,
    from: &[u8],
) -> Result<(Vec<RunTimeChange>, Option<Vec<u8>>), StorageFault> {
    let (table, (first, end)) = match selection {
        TaskSelection::All | TaskSelection::Zoned => {
            (Table::Status, (Vec::new(), END_KEY.to_vec()))
        }
        TaskSelection::Moving => (Table::Calendars, keys::CalendarUse::all()),
    };
    let from = if from.is_empty() { &first } else { from };
    let page = view.scan(table, from, &end, TASKS_PER_RECOMPUTE_BATCH)?;

    let now = state::read_counters_and_flags(view)?.now;
    let mut cache = CalendarCache::default();
    let mut changes = Vec::new();
    for (key, _) in &page {
        let id = match selection {
            TaskSelection::All | TaskSelection::Zoned => keys::Task::decode(key),
            TaskSelection::Moving => decode_trailing_task_id(key),
        };
        let id = id.ok_or_else(|| StorageFault::Inconsistent("key of a task".into()))?;

        let Some(status) = state::read_task_status(view, id)? else { continue };
        if !selection.may_include(&status) {
            continue;
        }
        let Some(task) = state::task(view, id)? else { continue };
        if selection == TaskSelection::Zoned
            && task.spec.time_zone().is_none_or(|zone| zone == "UTC")
        {
            continue;
        }

        let next = if status.kind == ScheduleKind::Periodic {
            let calendars = cache.for_task(view, zones, &status)?;
            recompute_periodic(&task, &status, zones, &calendars, selection, now)
        } else {
            recompute_one_shot(&task, &status, now)
        };
        if let Some(next) = next {
            changes.push(RunTimeChange { id, task, status, next });
        }
    }

    Ok((changes, next_page_key(&page)))
}

/// Returns the new run time of a periodic task, or `None` if it is unchanged or cannot be computed.
fn recompute_periodic(
    task: &Task,
    status: &TaskStatus,
    zones: &SystemZones,
    calendars: &Calendars,
    selection: TaskSelection,
    now: Timestamp,
) -> Option<NextRun> {
    let next = catch_panic(|| {
        let recurrence = compile_schedule(&task.spec, zones).ok()?;
        let occurrences = Occurrences::new(&recurrence, calendars);
        if selection == TaskSelection::All {
            next_run_after_clock_reset(status, &occurrences, now)
        } else {
            recompute_next_run(status, &occurrences)
        }
    });
    next.flatten()
}

/// Returns the new run time of a task that runs once after a delay, or `None` if it is unchanged.
fn recompute_one_shot(task: &Task, status: &TaskStatus, now: Timestamp) -> Option<NextRun> {
    let Schedule::In { delay_ms } = &task.spec.schedule else { return None };

    // A time in the future means that the clock was ahead when the schedule was set. The task's run
    // time is then too late as well, so count its delay again from now.
    let set_at = task.change.as_ref().map_or(task.created_at, |change| change.schedule_set_at);
    if matches!(status.next, NextRun::At(_)) && set_at > now {
        Some(NextRun::At(now.later_by(*delay_ms)))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use sched_core::command::CommandWithOrigin;
    use sched_core::schedule::DstPolicy;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::testing::submit_command;

    fn at(text: &str) -> NextRun {
        NextRun::At(text.parse().unwrap())
    }

    /// Vancouver stays on summer time since 2026. A cluster that began with older data has 09:00 as
    /// 17:00 UTC.
    #[test]
    fn newer_zone_data_moves_the_next_run_of_affected_tasks() {
        let daily = |zone: &str| Schedule::Cron {
            expr: "0 9 * * *".into(),
            zone: zone.into(),
            dst: DstPolicy::default(),
        };
        let tasks = [
            ("America/Vancouver", at("2026-12-25T17:00:00Z")),
            ("Europe/Zurich", at("2026-12-25T08:00:00Z")),
            ("UTC", at("2026-12-25T09:00:00Z")),
        ];

        let submit = |(zone, first): &(&str, NextRun)| {
            let spec = TaskSpec::new(daily(zone), EncodedAction::default());
            CommandWithOrigin::from_leader(submit_command(spec, Default::default(), *first))
        };
        let mut tables = MemTables::new();
        let now = "2026-12-24T20:00:00Z".parse().unwrap();
        tables.apply(1, now, tasks.iter().map(submit).collect()).unwrap();

        let (changes, more) =
            recompute_page(&tables, &SystemZones::open(), TaskSelection::Zoned, &[]).unwrap();
        let moved: Vec<_> = changes.iter().map(|change| (change.id, change.next)).collect();
        assert_eq!((moved, more), (vec![(TaskId(1), at("2026-12-25T16:00:00Z"))], None));
    }
}
