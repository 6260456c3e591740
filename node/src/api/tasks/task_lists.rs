//! Lists of tasks. Each sort order and each state has an index, so the cost of a page does not
//! depend on the number of tasks. Only the state QUEUED has no index, because most tasks are in
//! that state.
//!
//! A page is read in three steps:
//!
//! 1. [`plan_scans`] turns the query into *scans*: ranges of indexes, read one after the other.
//! 2. [`read_page`] goes through their entries from the cursor on. An entry is only a *candidate*,
//!    because an index covers only part of the query and knows nothing of the caller's rights.
//! 3. [`RowReader::read_if_listed`] loads the candidate's task, and checks all filters and rights.
//!
//! The work for one page is limited, so a page can be short or empty although the list goes on.
//! Only an empty cursor marks the end.

use data_encoding::BASE64URL_NOPAD;
use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::command::{SpoolAction, SpoolOp};
use sched_core::ids::TaskId;
use sched_core::plan::missed_during_pause;
use sched_core::schedule::Occurrences;
use sched_core::tables::{
    Key, Pair, Table, TaskList, View, WaitingEntry, decode_record, decode_trailing_task_id,
    decode_waiting_queue_key, keys, scan_waiting_queue,
};
use sched_core::task::{NextRun, Task, TaskState, TaskStatus, catch_panic, compile_schedule};
use sched_core::{StorageFault, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::CURSOR_BYTES_MAX;
use sched_proto::v1::{self, ListTasksReply, ListTasksRequest, TaskOrder};
use tonic::Status;

use super::task_filter::Filter;
use crate::api::CallerApi;
use crate::api::jobs::figures::JobReader;
use crate::api::lists::{
    Page, SearchLimit, bad_cursor, key_after, page_size, parse_optional_instant,
};
use crate::api::reads::{task_and_status, task_to_wire, with_next_occurrence};
use crate::schedules::calendars::{CalendarCache, compute_next_occurrence};
use crate::shared::{StopOnFault, offload};
use crate::state::{END_KEY, decode_run_id};
use crate::status;
use crate::status::ApiError;
use crate::zones::SystemZones;

/// Maximum number of index entries examined per page. The limit is high, because each entry is only
/// a short key.
const ENTRIES_READ_MAX: usize = 50_000;

/// Index entries read at once.
pub(crate) const INDEX_PAGE_SIZE: usize = 1024;

/// An index whose keys or values contain task ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Index {
    Tasks,
    Labels,
    Names,
    List,
    Due,
    Unfinished,
    Ended,
    Spool,
    Jobs,
}

/// A decoded index entry that refers to a task.
struct Entry {
    task: TaskId,
    /// The run that the entry belongs to, if any.
    run: Option<u64>,
}

impl Index {
    fn table(self) -> Table {
        match self {
            Index::Tasks => Table::Status,
            Index::Labels => Table::Labels,
            Index::Names => Table::Names,
            Index::List => Table::Lists,
            Index::Due => Table::Waiting,
            Index::Unfinished => Table::Running,
            Index::Ended => Table::Ended,
            Index::Spool => Table::Spool,
            Index::Jobs => Table::Jobs,
        }
    }

    /// Whether the index is read backwards, so that its newest entries are listed first.
    fn is_newest_first(self) -> bool {
        matches!(self, Index::List | Index::Unfinished | Index::Ended)
    }

    /// Decodes the task that an index entry refers to. Returns `None` if the entry does not
    /// represent a task.
    fn decode_entry(self, key: &[u8], value: &[u8]) -> Result<Option<Entry>, StorageFault> {
        let damaged = || {
            StorageFault::Inconsistent(format!("key of a task in table {}", self.table().name()))
        };

        let task = match self {
            Index::Tasks => keys::Task::decode(key).ok_or_else(damaged)?,
            Index::Labels | Index::Ended | Index::List | Index::Jobs => {
                decode_trailing_task_id(key).ok_or_else(damaged)?
            }
            Index::Names => decode_record(Table::Names, key, value)?,
            Index::Due => match decode_waiting_queue_key(key).ok_or_else(damaged)?.1 {
                WaitingEntry::Task(task) => task,
                WaitingEntry::Run(_) => return Ok(None),
            },
            Index::Unfinished => {
                let run = decode_run_id(key)?;
                return Ok(Some(Entry { task: run.task, run: Some(run.number) }));
            }
            Index::Spool => match decode_record::<SpoolOp>(Table::Spool, key, value)?.action {
                SpoolAction::Enqueue(task) => task,
                _ => return Ok(None),
            },
        };
        Ok(Some(Entry { task, run: None }))
    }
}

/// A key range to read from an index, optionally limited to tasks in one state.
struct IndexScan {
    index: Index,
    range: (Vec<u8>, Vec<u8>),
    state: Option<TaskState>,
    /// Name prefix to look up in every namespace. If it is empty, the whole range is read.
    prefix: String,
}

impl IndexScan {
    fn new(index: Index, range: (Vec<u8>, Vec<u8>)) -> Self {
        Self { index, range, state: None, prefix: String::new() }
    }

    /// Returns a scan of all keys in the index's table.
    fn whole(index: Index) -> Self {
        Self::new(index, (Vec::new(), END_KEY.to_vec()))
    }

    fn with_state(self, state: TaskState) -> Self {
        Self { state: Some(state), ..self }
    }

    /// Returns the index entries that follow the key `after`. For the first batch, `after` is
    /// empty.
    fn next_entries(&self, view: &impl View, after: &[u8]) -> Result<Vec<Pair>, StorageFault> {
        if !self.prefix.is_empty() {
            return self.next_names(view, after);
        }

        let from = self.range.0.as_slice();
        let to = self.range.1.as_slice();
        let table = self.index.table();
        if self.index.is_newest_first() {
            let end = if after.is_empty() { to } else { to.min(after) };
            return view.scan_back(table, from, end, INDEX_PAGE_SIZE);
        }

        let next = key_after(after);
        let begin = if after.is_empty() { from } else { from.max(next.as_slice()) };
        match self.index {
            Index::Due => scan_waiting_queue(view, begin, to, INDEX_PAGE_SIZE),
            _ => view.scan(table, begin, to, INDEX_PAGE_SIZE),
        }
    }

    /// Returns the next entries in the name index that match the prefix, one namespace after
    /// another. The result also includes each namespace's first entry, even if it does not match.
    /// The scan has to read that entry to learn which namespace comes next.
    fn next_names(&self, view: &impl View, after: &[u8]) -> Result<Vec<Pair>, StorageFault> {
        let mut entries = Vec::new();
        let mut after = after.to_vec();
        while entries.len() < INDEX_PAGE_SIZE {
            // Read the remaining matches in the current namespace.
            let mut namespace_end = Vec::new();
            if !after.is_empty() {
                // The key may come from a forged cursor.
                let (namespace, _) = keys::Name::decode(&after).unwrap_or_default();
                let (first, end) = Key::task_names_range(namespace, &self.prefix);
                let next = first.max(key_after(&after));
                if next < end {
                    let limit = INDEX_PAGE_SIZE - entries.len();
                    entries.extend(view.scan(Table::Names, &next, &end, limit)?);
                }
                (_, namespace_end) = Key::task_names_range(namespace, "");
            }
            if entries.len() == INDEX_PAGE_SIZE {
                break;
            }

            // Go on to the first entry of the next namespace.
            let Some((key, value)) = view.scan(Table::Names, &namespace_end, &END_KEY, 1)?.pop()
            else {
                break;
            };
            after.clone_from(&key);
            entries.push((key, value));
        }
        Ok(entries)
    }

    /// Whether to list the task that this index entry refers to. If a task has entries for several
    /// runs, only the entry for the newest run counts. The entries of calls never count, because
    /// the status of a job does not list its calls.
    fn includes(&self, entry: &Entry, status: &TaskStatus) -> bool {
        let newest = status.live.iter().chain(&status.deferred).max();
        self.state.is_none_or(|state| state == status.state)
            && (entry.run.is_none() || entry.run.as_ref() == newest)
    }
}

/// Returns the index ranges to scan for a query, in reading order.
fn plan_scans(access: &Access, query: &TaskQuery) -> Vec<IndexScan> {
    let namespaces = query.filter.namespaces_to_read(access);
    match query.order() {
        TaskOrder::Name => name_scans(&query.prefix, &namespaces),
        TaskOrder::Failing => list_scans(TaskList::Failing, &namespaces),
        TaskOrder::Missed => list_scans(TaskList::Missed, &namespaces),
        TaskOrder::Paused => list_scans(TaskList::Paused, &namespaces),
        TaskOrder::Due => {
            let until = query.due_before.unwrap_or(Timestamp::MAX).plus_millis(-1);
            vec![IndexScan::new(Index::Due, Key::waiting_range_until(until))]
        }
        TaskOrder::Unspecified if query.jobs => namespaces
            .iter()
            .map(|namespace| IndexScan::new(Index::Jobs, keys::Job::matching(namespace.as_deref())))
            .collect(),
        TaskOrder::Unspecified => unordered_scans(query, &namespaces),
    }
}

/// Returns a scan of the names with a prefix for each namespace. `None` stands for all namespaces.
fn name_scans(prefix: &str, namespaces: &[Option<String>]) -> Vec<IndexScan> {
    let scan = |namespace: &Option<String>| match namespace {
        Some(namespace) => IndexScan::new(Index::Names, Key::task_names_range(namespace, prefix)),
        None => IndexScan { prefix: prefix.to_owned(), ..IndexScan::whole(Index::Names) },
    };
    namespaces.iter().map(scan).collect()
}

/// Returns a scan of a task list for each namespace. `None` stands for all namespaces.
fn list_scans(list: TaskList, namespaces: &[Option<String>]) -> Vec<IndexScan> {
    let scan = |namespace: &Option<String>| {
        let range = keys::Listed::with(list).with(namespace.as_deref()).all();
        IndexScan::new(Index::List, range)
    };
    namespaces.iter().map(scan).collect()
}

/// Returns the scans for a query without a sort order. They use the index of a label if possible,
/// and otherwise the indexes of the requested states.
fn unordered_scans(query: &TaskQuery, namespaces: &[Option<String>]) -> Vec<IndexScan> {
    if let Some(namespace) = &query.filter.namespace
        && let Some((label, value)) = query.filter.labels.first_key_value()
    {
        let range = keys::Label::with(namespace).with(label).with(value).all();
        return vec![IndexScan::new(Index::Labels, range)];
    }
    if query.states.is_empty() {
        return vec![IndexScan::whole(Index::Tasks)];
    }

    let mut scans = Vec::new();
    for &state in &query.states {
        let state_scans = match state {
            TaskState::Spooled => vec![IndexScan::whole(Index::Spool)],
            // This state has no index, so one scan of all tasks serves all wanted states. With a
            // separate scan for RUNNING, a recurring task would be listed twice, or not at all, if
            // its state changed between two pages.
            TaskState::Queued => return vec![IndexScan::whole(Index::Tasks)],
            TaskState::Running => vec![IndexScan::new(Index::Unfinished, keys::Unfinished::all())],
            TaskState::Failed => list_scans(TaskList::Failed, namespaces),
            TaskState::Finished => vec![
                IndexScan::new(Index::Ended, keys::EndedTask::all()),
                IndexScan::new(Index::Ended, keys::NamedEndedTask::all()),
            ],
            TaskState::Terminated => list_scans(TaskList::Terminated, namespaces),
        };
        scans.extend(state_scans.into_iter().map(|scan| scan.with_state(state)));
    }
    scans
}

/// A position in a task list, which is read by a series of index scans. It holds the number of the
/// current scan, and the last key that this scan has read.
pub(crate) type Position = (usize, Vec<u8>);

/// Decodes a cursor. An empty cursor means the start of the list.
///
/// # Errors
/// Fails if the cursor is malformed.
pub(crate) fn decode_cursor(cursor: &str) -> Result<Position, Status> {
    if cursor.is_empty() {
        return Ok((0, Vec::new()));
    }
    if cursor.len() > CURSOR_BYTES_MAX {
        return Err(bad_cursor());
    }

    let (scan_number, key) = cursor.split_once('.').ok_or_else(bad_cursor)?;
    let scan_number = scan_number.parse().map_err(|_| bad_cursor())?;
    let key = BASE64URL_NOPAD.decode(key.as_bytes()).map_err(|_| bad_cursor())?;
    Ok((scan_number, key))
}

/// Returns the cursor for a position.
pub(crate) fn encode_cursor((scan_number, key): &Position) -> String {
    format!("{scan_number}.{}", BASE64URL_NOPAD.encode(key))
}

/// Handles `ListTasks`.
pub(crate) async fn list(
    api: &CallerApi,
    request: ListTasksRequest,
) -> Result<ListTasksReply, ApiError> {
    let limit = page_size(request.limit)?;
    let position = decode_cursor(&request.cursor)?;
    let order = TaskOrder::try_from(request.order).map_err(|_| {
        let message = format!("{} is not an order that this node knows", request.order);
        status::invalid_field("order", message)
    })?;

    let mut states: Vec<TaskState> =
        request.states.into_iter().map(from_wire::task_state).collect::<Result<_, _>>()?;
    states.sort_unstable();
    states.dedup();
    let filter = Filter::new(request.namespace, request.labels, &request.text)?;
    let due_before = parse_optional_instant("due_before", request.due_before_unix_ms)?;

    let (view, access) = api.read(ApiMethod::ListTasks).await?;
    filter.check_access(&access, ApiMethod::ListTasks)?;

    let query = TaskQuery {
        filter,
        order,
        states,
        prefix: request.name,
        failing: request.failing,
        paused: request.paused,
        jobs: request.jobs,
        due_before,
        now: api.clock.now(),
    };
    let search = SearchLimit::new(api.clock.clone());
    let zones = api.zones.clone();
    let read =
        move || read_page(&view, &access, &zones, &query, position, limit, &search).or_stop();
    Ok(offload(read).await?)
}

/// The filters and the sort order of a request to list tasks.
#[derive(Default)]
struct TaskQuery {
    filter: Filter,
    order: TaskOrder,
    /// The states to list; empty for all.
    states: Vec<TaskState>,
    /// Prefix that task names must start with.
    prefix: String,
    failing: bool,
    paused: bool,
    jobs: bool,
    due_before: Option<Timestamp>,
    /// The time of the request.
    now: Timestamp,
}

impl TaskQuery {
    /// Returns the sort order of the list. If the request specifies no order but uses a filter that
    /// has an index, the list follows the order of that index.
    fn order(&self) -> TaskOrder {
        match self.order {
            TaskOrder::Unspecified if self.failing => TaskOrder::Failing,
            TaskOrder::Unspecified if self.paused => TaskOrder::Paused,
            TaskOrder::Unspecified if self.due_before.is_some() => TaskOrder::Due,
            TaskOrder::Unspecified if !self.prefix.is_empty() => TaskOrder::Name,
            order => order,
        }
    }

    fn matches_name(&self, name: &str) -> bool {
        name.starts_with(&self.prefix) && self.filter.matches_name(name)
    }

    /// Whether a task passes every filter of the query.
    fn matches(&self, task: &Task, status: &TaskStatus) -> bool {
        let name = task.spec.name.as_deref().unwrap_or_default();
        let is_due = |before: Timestamp| matches!(status.next, NextRun::At(at) if at < before);

        (self.states.is_empty() || self.states.contains(&status.state))
            && (!self.failing || status.failing_since().is_some())
            && (!self.paused || status.pause.is_some())
            && (!self.jobs || status.job.is_some())
            && self.due_before.is_none_or(is_due)
            && name.starts_with(&self.prefix)
            && self.filter.matches(task)
    }
}

/// Reads one page of a task list, beginning at `position`. The reply has a cursor if a limit has
/// ended the page before the end of the list.
fn read_page(
    view: &impl View,
    access: &Access,
    zones: &SystemZones,
    query: &TaskQuery,
    position: Position,
    limit: usize,
    search: &SearchLimit,
) -> Result<ListTasksReply, StorageFault> {
    let scans = plan_scans(access, query);
    let (mut scan_number, mut after) = position;
    let calendars = CalendarCache::default();
    let jobs = JobReader::new(query.now);
    let mut rows = RowReader { view, access, zones, query, calendars, jobs };

    let mut page = Page::new(limit);
    let mut entries_read = 0;
    while let Some(scan) = scans.get(scan_number) {
        let entries = scan.next_entries(view, &after)?;
        let is_end_of_scan = entries.len() < INDEX_PAGE_SIZE;

        for (key, value) in entries {
            let unlisted = entries_read - page.items.len();
            if page.is_full() || entries_read == ENTRIES_READ_MAX || search.is_exceeded(unlisted) {
                let cursor = encode_cursor(&(scan_number, after));
                return Ok(ListTasksReply { tasks: page.items, cursor });
            }

            let entry = decode_candidate(scan.index, query, &key, &value)?;
            after = key;
            entries_read += 1;
            let Some(entry) = entry else { continue };

            page.count_read();
            if let Some(row) = rows.read_if_listed(scan, &entry)? {
                page.push(row);
            }
        }

        if is_end_of_scan {
            scan_number += 1;
            after.clear();
        }
    }

    Ok(ListTasksReply { tasks: page.items, cursor: String::new() })
}

/// Decodes an index entry. Returns `None` if it does not represent a task, or if its key holds a
/// name that the query does not match.
fn decode_candidate(
    index: Index,
    query: &TaskQuery,
    key: &[u8],
    value: &[u8],
) -> Result<Option<Entry>, StorageFault> {
    let mut may_match = true;
    if index == Index::Names {
        let (_, name) = keys::Name::parts(key)?;
        may_match = query.matches_name(name);
    }

    let entry = index.decode_entry(key, value)?;
    Ok(if may_match { entry } else { None })
}

/// Reads the tasks of one page.
struct RowReader<'a, V> {
    view: &'a V,
    access: &'a Access,
    zones: &'a SystemZones,
    query: &'a TaskQuery,
    calendars: CalendarCache,
    jobs: JobReader,
}

impl<V: View> RowReader<'_, V> {
    /// Returns the task that an index entry refers to, in wire form. Returns `None` if the task is
    /// gone, is hidden from the caller, or does not belong in the list.
    fn read_if_listed(
        &mut self,
        scan: &IndexScan,
        entry: &Entry,
    ) -> Result<Option<v1::Task>, StorageFault> {
        let Self { view, access, zones, query, .. } = *self;
        // The only error of `task_and_status` is that the task does not exist.
        let Ok((task, status)) = task_and_status(view, entry.task) else {
            return Ok(None);
        };

        let is_listed = access.can_access_task(view, &status.namespace, entry.task)?
            && scan.includes(entry, &status)
            && query.matches(&task, &status);
        if !is_listed {
            return Ok(None);
        }

        let calendars = &mut self.calendars;
        let next_occurrence = compute_next_occurrence(view, zones, calendars, &task, &status)?;
        let row = task_to_wire(view, access, entry.task, &task, &status)?;
        let mut row = with_next_occurrence(row, next_occurrence);

        // The occurrences that a pause has missed are not stored until it ends, and finding them
        // takes a search of the schedule. Only the list of paused tasks includes them.
        if query.order() == TaskOrder::Paused
            && let Some(pause) = &mut row.pause
        {
            pause.missed =
                occurrences_missed_during_pause(view, zones, calendars, &task, &status, query.now)?;
        }
        row.job = self.jobs.read(view, access, entry.task, &task, &status)?;
        Ok(Some(row))
    }
}

/// Uses the name index to find up to `limit` tasks whose names start with `text`.
pub(crate) fn find_by_name_prefix(
    view: &impl View,
    access: &Access,
    filter: &Filter,
    text: &str,
    limit: usize,
) -> Result<Vec<TaskId>, StorageFault> {
    let query = TaskQuery {
        filter: Filter { namespace: filter.namespace.clone(), ..Filter::default() },
        order: TaskOrder::Name,
        prefix: text.to_owned(),
        ..TaskQuery::default()
    };

    let mut ids = Vec::new();
    for scan in plan_scans(access, &query) {
        for (key, value) in scan.next_entries(view, &[])? {
            if ids.len() == limit {
                return Ok(ids);
            }

            let (_, name) = keys::Name::parts(&key)?;
            if query.matches_name(name)
                && let Some(entry) = scan.index.decode_entry(&key, &value)?
            {
                ids.push(entry.task);
            }
        }
    }
    Ok(ids)
}

/// Returns the occurrences that the task has missed so far because it is paused.
fn occurrences_missed_during_pause(
    view: &impl View,
    zones: &SystemZones,
    calendars: &mut CalendarCache,
    task: &Task,
    status: &TaskStatus,
    now: Timestamp,
) -> Result<Option<v1::LedgerMissed>, StorageFault> {
    let calendars = calendars.for_task(view, zones, status)?;
    let search = || {
        let recurrence = compile_schedule(&task.spec, zones).ok()?;
        missed_during_pause(status, &mut Occurrences::new(&recurrence, &calendars), now)
    };

    let missed = catch_panic(search).flatten();
    Ok(missed.as_ref().map(to_wire::missed_range))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sched_core::access::AllowList;
    use sched_core::command::Command;
    use sched_core::ids::TaskRef;
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::api::lists::tests::{access, apply, expired_search_limit, paused_job, submit};
    use crate::testing::miss_command;

    fn list_page(
        (tables, access): (&MemTables, &Access),
        query: &TaskQuery,
        position: Position,
        limit: usize,
    ) -> ListTasksReply {
        let zones = SystemZones::open();
        let search = expired_search_limit();
        read_page(tables, access, &zones, query, position, limit, &search).unwrap()
    }

    /// Returns the ids on all pages of a list.
    fn list_all_pages(
        tables: &MemTables,
        access: &Access,
        query: &TaskQuery,
        limit: usize,
    ) -> Vec<u64> {
        let mut ids = Vec::new();
        let mut cursor = String::new();
        loop {
            let position = decode_cursor(&cursor).unwrap();
            let page = list_page((tables, access), query, position, limit);
            ids.extend(page.tasks.iter().map(|task| task.id));
            if page.cursor.is_empty() {
                return ids;
            }
            cursor = page.cursor;
        }
    }

    fn task_query(order: TaskOrder, states: &[TaskState], text: &str) -> TaskQuery {
        TaskQuery {
            filter: Filter::new(None, BTreeMap::new(), text).unwrap(),
            order,
            states: states.to_vec(),
            ..TaskQuery::default()
        }
    }

    /// Tasks 1 to 6: one that is due, one that failed, one that was dequeued, two that run, and one
    /// that is paused.
    fn tables() -> MemTables {
        let mut tables = MemTables::new();
        let at = |second: i64| Schedule::At(Timestamp::from_millis(second * 1000));
        let schedules = [at(900), at(20), Schedule::Manual, Schedule::Now, Schedule::Now, at(800)];
        for (id, schedule) in (1..).zip(schedules) {
            let spec = TaskSpec {
                name: Some(format!("{}-{id}", if id % 2 == 0 { "Backup" } else { "report" })),
                namespace: if id < 4 { "shop" } else { "office" }.to_owned(),
                ..TaskSpec::new(schedule, EncodedAction::default())
            };
            apply(&mut tables, id, 1, submit(spec));
        }

        let task = |id| TaskRef::Id(TaskId(id));
        for (index, command) in (10..).zip([
            miss_command(TaskId(2), Timestamp::from_millis(20_000)),
            Command::Dequeue { task: task(3), kill: false },
            Command::Pause { task: task(6), until: None, note: String::new() },
        ]) {
            apply(&mut tables, index, 500, command);
        }
        tables
    }

    #[test]
    fn list_returns_matching_tasks_for_each_state_and_order() {
        let tables = tables();
        let everywhere = access(AllowList::ANY);

        use TaskState::{Failed, Finished, Queued, Running, Spooled, Terminated};
        for (order, states, name, expected) in [
            (TaskOrder::Unspecified, &[][..], "", &[1, 2, 3, 4, 5, 6][..]),
            (TaskOrder::Unspecified, &[Queued], "", &[1, 6]),
            (TaskOrder::Unspecified, &[Running], "", &[5, 4]),
            (TaskOrder::Unspecified, &[Failed], "", &[2]),
            (TaskOrder::Unspecified, &[Terminated], "", &[3]),
            (TaskOrder::Unspecified, &[Finished], "", &[]),
            (TaskOrder::Unspecified, &[Spooled], "", &[]),
            (TaskOrder::Unspecified, &[Running, Failed], "", &[5, 4, 2]),
            // A task keeps its place when a run starts or ends between two pages.
            (TaskOrder::Unspecified, &[Queued, Running, Failed], "", &[1, 2, 4, 5, 6]),
            // By namespace, then by name; a dequeued task has lost its name.
            (TaskOrder::Name, &[], "", &[4, 6, 5, 2, 1]),
            (TaskOrder::Name, &[], "backup", &[4, 6, 2]),
            (TaskOrder::Failing, &[], "", &[2]),
            (TaskOrder::Missed, &[], "", &[2]),
            (TaskOrder::Paused, &[], "", &[6]),
            (TaskOrder::Due, &[], "", &[1]),
        ] {
            for limit in [1, 2, 100] {
                let listed =
                    list_all_pages(&tables, &everywhere, &task_query(order, states, name), limit);
                assert_eq!(listed, expected, "{order:?} {states:?} {name:?}, {limit} a page");
            }
        }

        let shop = access(AllowList::from_names(["shop"]));
        for (order, expected) in [
            (TaskOrder::Unspecified, &[1, 2, 3][..]),
            (TaskOrder::Name, &[2, 1]),
            (TaskOrder::Failing, &[2]),
            (TaskOrder::Paused, &[]),
        ] {
            assert_eq!(
                list_all_pages(&tables, &shop, &task_query(order, &[], ""), 1),
                expected,
                "{order:?}"
            );
        }
    }

    #[test]
    fn job_is_listed_once_with_its_figures() {
        let mut tables = paused_job();
        let viewer = access(AllowList::ANY);
        apply(&mut tables, 9, 9, submit(TaskSpec::new(Schedule::Now, EncodedAction::default())));
        let running = task_query(TaskOrder::Unspecified, &[TaskState::Running], "");
        assert_eq!(list_all_pages(&tables, &viewer, &running, 1), [2, 1]);

        // The job was created at second 1. After a day, the ring of minutes has come round to the
        // same record.
        for (second, rates) in [(11, (1800, 0)), (61, (300, 0)), (121, (0, 0)), (86_411, (0, 0))] {
            let jobs = TaskQuery {
                jobs: true,
                now: Timestamp::from_millis(second * 1000),
                ..TaskQuery::default()
            };
            let page = list_page((&tables, &viewer), &jobs, (0, Vec::new()), 9);
            let [v1::Task { job: Some(job), .. }] = &page.tasks[..] else { panic!("{page:?}") };
            assert_eq!((job.arrivals_per_minute, job.ends_per_minute), rates);
            assert_eq!(
                (job.waiting, job.failed, job.oldest_unix_ms, job.drained_in_ms),
                (295, 2, Some(2000), None)
            );
            assert!(job.overrides.len() == 2 && !format!("{job:?}").contains("canary"), "{job:?}");
        }
    }

    #[test]
    fn indexed_filters_return_matching_tasks() {
        let tables = tables();
        let everywhere = access(AllowList::ANY);
        let of = |change: fn(&mut TaskQuery)| {
            let mut query = TaskQuery::default();
            change(&mut query);
            list_all_pages(&tables, &everywhere, &query, 2)
        };
        assert_eq!(of(|query| query.failing = true), [2]);
        assert_eq!(of(|query| query.paused = true), [6]);
        assert_eq!(of(|query| query.prefix = "Backup".to_owned()), [4, 6, 2]);
        assert_eq!(of(|query| query.due_before = Some(Timestamp::from_millis(900_001))), [1]);
        assert_eq!(of(|query| query.due_before = Some(Timestamp::from_millis(900_000))), [0; 0]);
    }

    #[test]
    fn a_search_that_takes_too_long_continues_on_the_next_page() {
        let mut tables = MemTables::new();
        for id in 1..=1000 {
            let spec = TaskSpec {
                name: Some(format!("{}-{id:04}", if id % 500 == 0 { "report" } else { "backup" })),
                namespace: if id <= 500 { "office" } else { "shop" }.to_owned(),
                ..TaskSpec::new(Schedule::Manual, EncodedAction::default())
            };
            apply(&mut tables, id, 1, submit(spec));
        }

        let everywhere = access(AllowList::ANY);
        let first_page = |query: &TaskQuery| {
            let page = list_page((&tables, &everywhere), query, (0, Vec::new()), 10);
            let ids: Vec<_> = page.tasks.iter().map(|task| task.id).collect();
            (ids, page.cursor.is_empty())
        };

        let within = task_query(TaskOrder::Name, &[], "port");
        assert_eq!(first_page(&within), (vec![], false));
        assert_eq!(list_all_pages(&tables, &everywhere, &within, 10), [500, 1000]);

        // The index leads to beginnings of names, in every namespace.
        let beginning = TaskQuery { prefix: "report".to_owned(), ..TaskQuery::default() };
        assert_eq!(first_page(&beginning), (vec![500, 1000], true));
    }

    #[test]
    fn invalid_cursors_are_rejected() {
        let position = (3, vec![0, 255, 7]);
        assert_eq!(decode_cursor(&encode_cursor(&position)).unwrap(), position);
        for bad in ["x", "1", ".", "-1.AA", "1.A", "1.é", &format!("1.{}", "A".repeat(2000))] {
            assert!(decode_cursor(bad).is_err(), "{bad}");
        }

        // One that no list has given leads to the end.
        let far = (99, Vec::new());
        let query = task_query(TaskOrder::Due, &[], "");
        let page = list_page((&tables(), &access(AllowList::ANY)), &query, far, 10);
        assert!(page.tasks.is_empty() && page.cursor.is_empty());
    }
}
