//! Paged lists. The number of records read for one page is bounded, even if few records match the
//! filters or are visible to the caller. So a page can be short or empty although the list goes on.
//! Its *cursor* says where the next page begins, and is empty only at the end.
//!
//! `ListRuns` serves four lists, between which [`RunLister::list_page`] chooses:
//!
//! | Request                               | Order                 | Cursor                  |
//! |---------------------------------------|-----------------------|-------------------------|
//! | the children of a run                 | ascending run number  | next run number         |
//! | a job, filtered by state or for calls | by [`JOB_SECTIONS`]   | section, time, number   |
//! | any other request for one task        | descending run number | last run number read    |
//! | all tasks                             | latest due time first | last [`Position`] read  |
//!
//! A request with a `request_id` instead looks up the one run that was created under that id.
//! One with an `external_id` lists the calls with that id, by descending run id.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use sched_core::access::Access;
use sched_core::access::denied_error;
use sched_core::api_method::ApiMethod;
use sched_core::command::Reply;
use sched_core::ids::{RequestKey, RunId, TaskId};
use sched_core::jobs::calls::{
    ALL_POSITIONS, Order, calls_with_external_id, calls_with_key, scan_calls_of_group_key,
};
use sched_core::jobs::{CallFilter, CallPosition, CallStage};
use sched_core::run::{Run, RunOutcome};
use sched_core::tables::{Key, Table, View, decode_trailing_number, keys};
use sched_core::task::TaskStatus;
use sched_core::task::validate::validate_name;
use sched_core::text::hex;
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_proto::convert::to_wire::RunTaskInfo;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::{CURSOR_BYTES_MAX, PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX};
use sched_proto::v1::{
    self, ListRunsReply, ListRunsRequest, RunState, ShowSpoolReply, ShowSpoolRequest,
};
use tonic::Status;

use super::reads::{find_run, optional_task, progress, resolve_task, run_with_contact_note};
use super::tasks::task_filter::Filter;
use super::{CallerApi, redact};
use crate::api::access::secrets::namespace_or_default;
use crate::api::idempotency::RequestContext;
use crate::clock::Clock;
use crate::leader::LeaderTerm;
use crate::shared::{StopOnFault, offload};
use crate::state::{self, decode_run_id};
use crate::status;
use crate::status::ApiError;

/// Searching this many bytes of arguments counts as reading one record.
const SEARCHED_BYTES_PER_READ: usize = 8 * 1024;

/// Maximum number of records read per page, including records that the filters exclude.
const READS_PER_PAGE_MAX: usize = 4 * PAGE_ITEMS_MAX as usize;

/// Maximum size of a page in bytes. Large payloads make pages shorter.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Time limit for a search. After this time, the search returns what it has found so far.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(50);

/// Minimum number of non-matching records that a search reads before it may time out. With this
/// minimum, searches in small clusters always return complete pages.
const SEARCHED_RECORDS_MIN: usize = 256;

pub(crate) fn check_at_most<N: Ord + std::fmt::Display>(
    field: &str,
    value: N,
    max: N,
) -> Result<N, Status> {
    if value <= max {
        Ok(value)
    } else {
        Err(status::invalid_field(field, format!("{value}; expected at most {max}")))
    }
}

pub(crate) fn page_size(limit: u32) -> Result<usize, Status> {
    let limit = if limit == 0 {
        PAGE_ITEMS_DEFAULT
    } else {
        check_at_most("limit", limit, PAGE_ITEMS_MAX)?
    };
    Ok(limit as usize)
}

pub(crate) fn bad_cursor() -> Status {
    status::invalid_field("cursor", "invalid; omit it to get the first page")
}

/// Parses a cursor that is one value, such as a number or the id of a run.
fn parse_cursor<T: std::str::FromStr>(cursor: &str) -> Result<Option<T>, Status> {
    match cursor {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|_| bad_cursor()),
    }
}

/// Returns the smallest key that sorts after `key`. A scan that has read `key` continues there.
pub(crate) fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Reads an instant that may be absent.
pub(crate) fn parse_optional_instant(
    field: &str,
    unix_ms: Option<i64>,
) -> Result<Option<Timestamp>, Rejection> {
    unix_ms.map(|ms| from_wire::instant(field, ms)).transpose()
}

/// Reads a list of enum values, none of which may be unspecified.
pub(crate) fn parse_enums<T: TryFrom<i32>>(
    field: &str,
    numbers: &[i32],
    expected: &str,
) -> Result<Vec<T>, Status> {
    let parse = |&number: &i32| match T::try_from(number) {
        Ok(value) if number != 0 => Ok(value),
        _ => Err(status::invalid_field(field, format!("{number} is not {expected}"))),
    };
    numbers.iter().map(parse).collect()
}

/// Time limit of a search for records that match a filter.
pub(crate) struct SearchLimit {
    clock: Arc<Clock>,
    /// The deadline, measured as time since boot.
    until: Duration,
}

impl SearchLimit {
    pub(crate) fn new(clock: Arc<Clock>) -> Self {
        let until = clock.since_boot() + SEARCH_TIME_MAX;
        Self { clock, until }
    }

    /// Whether the search must stop. `searched` is the number of non-matching records read so far.
    pub(crate) fn is_exceeded(&self, searched: usize) -> bool {
        searched >= SEARCHED_RECORDS_MIN && self.clock.since_boot() > self.until
    }
}

/// A page that is being filled.
pub(crate) struct Page<T> {
    pub(crate) items: Vec<T>,
    bytes: usize,
    limit: usize,
    read: usize,
}

impl<T: prost::Message> Page<T> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { items: Vec::new(), bytes: 0, limit, read: 0 }
    }

    pub(crate) fn push(&mut self, item: T) {
        self.bytes += item.encoded_len();
        self.items.push(item);
    }

    /// Counts a record that was read, whether the page shows it or not.
    pub(crate) fn count_read(&mut self) {
        self.read += 1;
    }

    /// Whether the page has reached its limit on items, bytes or records read.
    pub(crate) fn is_full(&self) -> bool {
        self.items.len() >= self.limit
            || self.bytes >= PAGE_BYTES_MAX
            || self.read >= READS_PER_PAGE_MAX
    }
}

// ---- runs ----

/// Position of a run in the list of all runs: due time and id, encoded as in the indexes. The
/// position stays the same when the run changes state. As a bound of a range, an empty position
/// means that there is no bound.
type Position = Vec<u8>;

/// Length of a `Position`, in bytes.
const POSITION_BYTES: usize = 24;

fn decode_cursor(cursor: &str) -> Result<Position, Status> {
    match data_encoding::HEXLOWER_PERMISSIVE.decode(cursor.as_bytes()) {
        Ok(position) if position.is_empty() || position.len() == POSITION_BYTES => Ok(position),
        _ => Err(bad_cursor()),
    }
}

#[derive(Default)]
struct RunFilter {
    states: Vec<RunState>,
    /// Selects only runs that were due at this time or later.
    since: Option<Timestamp>,
    /// Runs that were due before this time.
    until: Option<Timestamp>,
    /// Selects the tasks whose runs are listed.
    tasks: Filter,
    /// Matches runs whose newest attempt was on this worker. An empty string matches all runs.
    worker: String,
    queue: Option<String>,
    /// Lists the children of this run.
    parent: Option<RunId>,
    /// If set, only calls are listed.
    calls: Option<CallFilter>,
    /// Text in the arguments of a call, in lower case.
    args_text: Option<String>,
}

impl RunFilter {
    /// Whether the list includes child runs. Usually the list shows a parent run in place of its
    /// children. Children are included when filtering by worker or by the state LOST, because these
    /// filters never match a parent run.
    fn includes_children(&self) -> bool {
        self.parent.is_some() || !self.worker.is_empty() || self.states == [RunState::Lost]
    }

    fn matches(&self, run: &Run) -> bool {
        if run.child.is_some() && !self.includes_children() {
            return false;
        }
        if !self.worker.is_empty() && run.worker() != Some(self.worker.as_str()) {
            return false;
        }
        if !self.allows_any(&[to_wire::run_state(run.state)]) {
            return false;
        }
        if self.calls.as_ref().is_some_and(|calls| !calls.matches(run)) {
            return false;
        }

        // The queue of a call may be its job's, so `list_runs` compares it after the conversion.
        if self.queue.is_some() && self.queue != run.queue && run.call.is_none() {
            return false;
        }

        self.since.is_none_or(|since| run.scheduled_at >= since)
            && self.until.is_none_or(|until| run.scheduled_at < until)
    }

    fn allows_any(&self, states: &[RunState]) -> bool {
        self.states.is_empty() || self.states.iter().any(|state| states.contains(state))
    }
}

/// Returns the lowest list position that a run due at `due` can have.
pub(crate) fn position_at(due: Timestamp) -> Position {
    let (prefix, _) = keys::Unfinished::all();
    let first = RunId::new(TaskId(0), 0);
    Key::Unfinished(due, first).encode().split_off(prefix.len())
}

/// Returns up to `limit` runs between two positions, latest due time first. It reads every index
/// that can contain runs in the filter's states. An index can cover several states, so the result
/// may include runs in states that were not requested.
fn scan_latest_runs(
    view: &impl View,
    filter: &RunFilter,
    (oldest, below): (&[u8], &[u8]),
    limit: usize,
) -> Result<Vec<(Position, RunId)>, StorageFault> {
    use RunState::{Assigned, Failed, Finished, Lost, Pending, Running, Terminated};

    if !below.is_empty() && oldest >= below {
        return Ok(Vec::new());
    }

    // If the filter excludes pending runs, read the small indexes of runs that are assigned to
    // workers. In the index of all unfinished runs, the assigned runs could be buried in a long
    // backlog of pending runs.
    let wants = |states: &[RunState]| filter.allows_any(states);
    let meta = state::read_counters_and_flags(view)?;
    let only_held = !wants(&[Pending]) && meta.running + meta.lost <= READS_PER_PAGE_MAX as u64;
    let mut runs = if only_held && wants(&[Assigned, Running, Lost]) {
        scan_runs_held_by_worker(view, (oldest, below))?
    } else {
        Vec::new()
    };

    let wants_unfinished = wants(&[Pending, Assigned, Running, Lost]) && !only_held;
    let indexes = [
        (wants(&[Finished]), Table::Ended, keys::Ended::with(RunOutcome::Finished).all()),
        (wants(&[Failed, Terminated]), Table::Ended, keys::Ended::with(RunOutcome::Failed).all()),
        (wants_unfinished, Table::Running, keys::Unfinished::all()),
    ];
    for (is_wanted, table, (prefix, end)) in indexes {
        if !is_wanted {
            continue;
        }

        let from = [&prefix, oldest].concat();
        let to = if below.is_empty() { end } else { [&prefix, below].concat() };
        for (key, _) in view.scan_back(table, &from, &to, limit)? {
            let Some(position) = key.get(prefix.len()..prefix.len() + POSITION_BYTES) else {
                return Err(StorageFault::Inconsistent("key of a run in a list".into()));
            };
            runs.push((position.to_vec(), decode_run_id(position)?));
        }
    }

    runs.sort_unstable_by(|a, b| b.cmp(a));
    runs.truncate(limit);
    Ok(runs)
}

/// Returns the runs that are assigned to a worker or were lost with their worker, and the parents
/// of such runs. Only runs between the list positions `oldest` and `below` are included.
fn scan_runs_held_by_worker(
    view: &impl View,
    (oldest, below): (&[u8], &[u8]),
) -> Result<Vec<(Position, RunId)>, StorageFault> {
    let (prefix, _) = keys::Unfinished::all();
    let mut runs = Vec::new();
    for (from, to) in [keys::Running::all(), keys::Lost::all(), keys::Expanded::all()] {
        for (key, _) in view.scan(Table::Running, &from, &to, READS_PER_PAGE_MAX)? {
            let id = decode_run_id(&key)?;
            let Some(run) = state::read_run(view, id)? else {
                continue;
            };

            let position = Key::Unfinished(run.scheduled_at, id).encode().split_off(prefix.len());
            let is_below = below.is_empty() || position.as_slice() < below;
            if position.as_slice() >= oldest && is_below {
                runs.push((position, id));
            }
        }
    }
    Ok(runs)
}

/// Returns one page of the runs that match the request's filters and that the caller may see.
pub(crate) async fn list_runs(
    api: &CallerApi,
    request: ListRunsRequest,
) -> Result<ListRunsReply, ApiError> {
    let limit = page_size(request.limit)?;
    let states = parse_enums("states", &request.states, "a run state")?;
    let task = optional_task(request.task)?;
    let namespace = namespace_or_default(request.namespace.clone().unwrap_or_default());
    validate_name("namespace", &namespace)?;
    for (field, id) in [("request_id", &request.request_id), ("external_id", &request.external_id)]
    {
        if let Some(id) = id {
            validate_name(field, id)?;
        }
    }

    let request_key =
        request.request_id.map(|key| RequestKey::Caller { namespace: namespace.clone(), key });

    let filter = RunFilter {
        states,
        calls: parse_call_filter(request.calls, request.args_text.is_some())?,
        args_text: request.args_text.map(parse_args_text).transpose()?,
        since: parse_optional_instant("since", request.since_unix_ms)?,
        until: parse_optional_instant("until", request.until_unix_ms)?,
        tasks: Filter::new(request.namespace, request.labels, "")?,
        worker: request.worker,
        queue: request.queue.clone(),
        parent: request.parent.map(|parent| from_wire::run_id(Some(parent))).transpose()?,
    };
    if request.cursor.len() > CURSOR_BYTES_MAX {
        return Err(bad_cursor().into());
    }

    // Check that the caller may see the namespace, task and parent run that the request names.
    let (view, access) = api.read(ApiMethod::ListRuns).await?;
    filter.tasks.check_access(&access, ApiMethod::ListRuns)?;
    if request.external_id.is_some() {
        access.check_method(ApiMethod::ListRuns, Some(&namespace))?;
    }
    let task = task.map(|task| resolve_task(&view, &access, &task)).transpose()?;
    if filter.args_text.is_some() {
        let message = "expected a job, because the search is for calls";
        let task = task.ok_or_else(|| status::invalid_field("task", message))?;
        check_may_search_arguments(&view, &access, task)?;
    }
    let parent = filter.parent.map(|id| find_run(&view, &access, id)).transpose()?;
    if let Some(parent) = &parent
        && let Some(task) = task
        && parent.id.task != task
    {
        let message = "is a run of another task; omit the task";
        return Err(status::invalid_field("parent", message).into());
    }

    let term = api.leadership.term();
    let conversion_view = api.replica.view();
    let convert = move |run: &Run, task: &RunTaskInfo| {
        visible_run(&conversion_view, &access, term.as_deref(), run, task)
            .filter(|wire| request.queue.is_none() || request.queue == wire.queue)
    };

    let mut context = RequestContext::without_key(&api.caller);
    context.key = request_key;
    offload(move || -> Result<_, ApiError> {
        let lister = RunLister::new(&view, &filter, limit, &convert);
        if context.key.is_some() {
            Ok(lister.list_run_of_request(&context, task).or_stop())
        } else if let Some(external_id) = &request.external_id {
            let below = parse_cursor(&request.cursor)?;
            Ok(lister.list_external_id(&namespace, external_id, task, below).or_stop())
        } else {
            lister.list_page(parent, task, &request.cursor)
        }
    })
    .await?
}

/// Reads a filter for calls. An empty filter counts as no filter, unless `is_needed`.
fn parse_call_filter(
    wire: Option<v1::CallFilter>,
    is_needed: bool,
) -> Result<Option<CallFilter>, Rejection> {
    if !is_needed && wire.as_ref().is_none_or(|wire| *wire == v1::CallFilter::default()) {
        return Ok(None);
    }
    from_wire::call_filter(wire, CallStage::ALL.into()).map(Some)
}

fn parse_args_text(text: String) -> Result<String, Rejection> {
    validate_name("args_text", &text)?;
    Ok(text.to_ascii_lowercase())
}

/// Rejects a search by a caller that may not read arguments. Its results would reveal them.
fn check_may_search_arguments(
    view: &impl View,
    access: &Access,
    task: TaskId,
) -> Result<(), Rejection> {
    match state::read_task_status(view, task).or_stop() {
        Some(status) if !access.rights.can_read_sensitive_values(&status.namespace) => {
            Err(denied_error("searching arguments needs the role submitter, as reading them does"))
        }
        _ => Ok(()),
    }
}

/// Converts a run to wire form, with its progress and without the values that the caller may not
/// read. Returns `None` if the caller may not see the run.
fn visible_run(
    view: &impl View,
    access: &Access,
    term: Option<&LeaderTerm>,
    run: &Run,
    task: &RunTaskInfo,
) -> Option<v1::Run> {
    let wire = v1::Run { progress: progress(term, run), ..run_with_contact_note(view, run, task) };
    if !access.can_access_task(view, &run.namespace, run.id.task).or_stop() {
        return None;
    }
    Some(redact::redact_run(access, &run.namespace, wire))
}

/// The sections of a job's list, as the stages of their calls and the states that those calls can
/// have. One section is read after the other, so that millions of waiting or cancelled calls do not
/// bury the others. Section 0 has the [`leading_runs`].
const JOB_SECTIONS: [(&[CallStage], &[RunState]); 6] = [
    (&[], &[]),
    (&[CallStage::Running], &[RunState::Assigned, RunState::Running]),
    (&[CallStage::Failed], &[RunState::Failed, RunState::Lost]),
    (&[CallStage::Scheduled, CallStage::Backlog, CallStage::Admitted], &[RunState::Pending]),
    (&[CallStage::Finished], &[RunState::Finished]),
    (&[CallStage::Discarded], &[RunState::Failed, RunState::Lost, RunState::Terminated]),
];

/// Returns the section in which a job's list continues, and the last position that was read there.
fn parse_job_cursor(cursor: &str) -> Option<(usize, CallPosition)> {
    let parts: Vec<&str> = cursor.split('.').collect();
    match parts[..] {
        [""] => Some((0, ALL_POSITIONS.end)),
        [section, ms, number] => {
            let at = Timestamp::from_millis(ms.parse().ok()?);
            let position = (at, number.parse().ok()?);
            Some((section.parse().ok()?, position))
        }
        _ => None,
    }
}

/// The inverse of [`parse_job_cursor`].
fn format_job_cursor(section: usize, (at, number): CallPosition) -> String {
    format!("{section}.{}.{number}", at.as_millis())
}

/// Whether the section that begins with `stage` must be searched for calls that match `calls`.
fn section_may_match(stage: CallStage, calls: &CallFilter) -> bool {
    if calls.cause.is_some() && stage != CallStage::Failed {
        return false;
    }
    if calls.error.is_some() && stage == CallStage::Finished {
        return false;
    }

    // All unfinished calls with a key are among the leading runs.
    calls.key.is_none() || stage.is_ended()
}

/// Returns the numbers of the runs that a job lists first. With a filter for calls, these are the
/// current calls with its key. Otherwise they are the job's scheduled and manual runs, among them
/// the newest `limit` ended ones whose numbers are less than `below`.
fn leading_runs(
    view: &impl View,
    (task, status): (TaskId, &TaskStatus),
    filter: &RunFilter,
    below: u64,
    limit: usize,
) -> Result<BTreeSet<u64>, StorageFault> {
    if let Some(calls) = &filter.calls {
        let Some(key) = &calls.key else {
            return Ok(BTreeSet::new());
        };
        let runs = calls_with_key(view, task, key)?;
        return Ok(runs.iter().map(|run| run.id.number).collect());
    }

    let mut numbers: BTreeSet<_> =
        status.live.iter().chain(&status.deferred).chain(&status.lost).copied().collect();
    for (outcome, states) in [
        (RunOutcome::Finished, &[RunState::Finished][..]),
        (RunOutcome::Failed, &[RunState::Failed, RunState::Terminated]),
    ] {
        if filter.allows_any(states) {
            let from = Key::EndedOfTask(task, outcome, 0).encode();
            let to = Key::EndedOfTask(task, outcome, below).encode();
            let ended = view.scan_back(Table::Ended, &from, &to, limit)?;
            numbers.extend(ended.iter().filter_map(|(key, _)| decode_trailing_number(key)));
        }
    }
    Ok(numbers)
}

/// Fills one page with the runs that pass a filter.
struct RunLister<'a, V, F> {
    view: &'a V,
    filter: &'a RunFilter,
    /// Converts a run, or returns `None` if the caller may not see it.
    convert: F,
    page: Page<v1::Run>,
    /// Cached results of [`task_info`].
    tasks: HashMap<TaskId, Option<RunTaskInfo>>,
}

impl<'a, V: View, F: Fn(&Run, &RunTaskInfo) -> Option<v1::Run>> RunLister<'a, V, F> {
    fn new(view: &'a V, filter: &'a RunFilter, limit: usize, convert: F) -> Self {
        Self { view, filter, convert, page: Page::new(limit), tasks: HashMap::new() }
    }

    /// Reads and returns a run. Adds it to the page if it passes the filter.
    fn read_and_list(&mut self, id: RunId) -> Result<Option<Run>, StorageFault> {
        self.page.count_read();
        let Some(run) = state::read_run(self.view, id)? else {
            return Ok(None);
        };

        if self.filter.matches(&run) && self.matches_arguments(&run)? {
            let read_task = || task_info(self.view, id.task, &self.filter.tasks).or_stop();
            let task = self.tasks.entry(id.task).or_insert_with(read_task);
            if let Some(task) = task
                && let Some(wire) = (self.convert)(&run, task)
            {
                self.page.push(wire);
            }
        }
        Ok(Some(run))
    }

    /// Whether the arguments of a run contain the text that the filter searches for, if it has one.
    fn matches_arguments(&mut self, run: &Run) -> Result<bool, StorageFault> {
        let Some(text) = &self.filter.args_text else { return Ok(true) };
        let Some(call) = &run.call else { return Ok(false) };

        let mut arguments =
            run.read_arguments(self.view)?.unwrap_or_else(|| call.arguments.clone());
        self.page.read += arguments.len() / SEARCHED_BYTES_PER_READ;

        arguments.make_ascii_lowercase();
        Ok(String::from_utf8_lossy(&arguments).contains(text))
    }

    fn into_reply(self, cursor: String) -> ListRunsReply {
        ListRunsReply { runs: self.page.items, cursor }
    }

    /// Lists the first run in the stored reply for the request key of `context`. If `task` is
    /// given, the run must belong to that task.
    fn list_run_of_request(
        mut self,
        context: &RequestContext,
        task: Option<TaskId>,
    ) -> Result<ListRunsReply, StorageFault> {
        let reply = context.stored_reply(self.view).map(|stored| stored.reply);
        if let Some(Reply::Runs(runs)) = reply
            && let Some(&id) = runs.first()
            && task.is_none_or(|task| task == id.task)
        {
            self.read_and_list(id)?;
        }
        Ok(self.into_reply(String::new()))
    }

    /// Lists the calls with an external id whose run ids are less than `below`. If `task` is given,
    /// they must belong to that task.
    fn list_external_id(
        mut self,
        namespace: &str,
        external_id: &str,
        task: Option<TaskId>,
        mut below: Option<RunId>,
    ) -> Result<ListRunsReply, StorageFault> {
        // Read one call more than a page can examine, to learn whether the list continues.
        let limit = READS_PER_PAGE_MAX + 1;
        for id in calls_with_external_id(self.view, namespace, external_id, below, limit)? {
            if let Some(last) = below
                && self.page.is_full()
            {
                return Ok(self.into_reply(last.to_string()));
            }

            below = Some(id);
            if task.is_none_or(|task| task == id.task) {
                self.read_and_list(id)?;
            } else {
                self.page.count_read();
            }
        }
        Ok(self.into_reply(String::new()))
    }

    /// Lists the children of `parent`, or else the runs of `task`, or else the runs of all tasks.
    /// Each of these lists has its own order and its own form of cursor.
    fn list_page(
        self,
        parent: Option<Run>,
        task: Option<TaskId>,
        cursor: &str,
    ) -> Result<ListRunsReply, ApiError> {
        let status = task.and_then(|id| state::read_task_status(self.view, id).or_stop());
        let job = status.filter(|status| status.job.is_some());

        if let Some(parent) = parent {
            let first = parse_cursor(cursor)?.unwrap_or(0);
            return Ok(self.list_children(&parent, first).or_stop());
        }

        let filters_calls = self.filter.calls.is_some();
        if let Some(id) = task
            && let Some(job) = job
            && (filters_calls || !self.filter.states.is_empty())
        {
            let start = parse_job_cursor(cursor).ok_or_else(bad_cursor)?;
            return Ok(self.list_job_runs((id, &job), start).or_stop());
        }
        if filters_calls {
            let message = "expected a job, because the filter is for calls";
            return Err(status::invalid_field("task", message).into());
        }

        let page = match task {
            Some(id) => {
                let below = parse_cursor(cursor)?.unwrap_or(u64::MAX);
                self.list_task_runs(id, below)
            }
            None => self.list_all_runs(decode_cursor(cursor)?),
        };
        Ok(page.or_stop())
    }

    /// Lists the children of a run in ascending order, starting at the run number `first`.
    fn list_children(mut self, parent: &Run, first: u64) -> Result<ListRunsReply, StorageFault> {
        let children = parent.children.unwrap_or_default();
        for number in children.numbers().filter(|number| *number >= first) {
            if self.page.is_full() {
                return Ok(self.into_reply(number.to_string()));
            }
            self.read_and_list(RunId::new(parent.id.task, number))?;
        }
        Ok(self.into_reply(String::new()))
    }

    /// Lists one task's runs by descending run number. Only run numbers less than `below` are
    /// included.
    fn list_task_runs(
        mut self,
        task: TaskId,
        mut below: u64,
    ) -> Result<ListRunsReply, StorageFault> {
        let from = Key::Run(RunId::new(task, 0)).encode();
        'scans: loop {
            let to = Key::Run(RunId::new(task, below)).encode();
            let pairs = self.view.scan_back(Table::Runs, &from, &to, self.page.limit + 1)?;
            for (key, _) in &pairs {
                if self.page.is_full() {
                    return Ok(self.into_reply(below.to_string()));
                }

                let id = decode_run_id(key)?;
                below = id.number;
                let run = self.read_and_list(id)?;

                // If the list hides child runs, skip the siblings of a child without reading them.
                if let Some(parent) = run.and_then(|run| run.parent())
                    && !self.filter.includes_children()
                    && let Some(children) =
                        state::read_run(self.view, parent)?.and_then(|parent| parent.children)
                {
                    below = children.first;
                    continue 'scans;
                }
            }

            if pairs.len() <= self.page.limit {
                return Ok(self.into_reply(String::new()));
            }
        }
    }

    /// Lists the runs of a job by [`JOB_SECTIONS`], and newest first within each section.
    fn list_job_runs(
        mut self,
        job @ (task, _): (TaskId, &TaskStatus),
        (mut section, mut below): (usize, CallPosition),
    ) -> Result<ListRunsReply, StorageFault> {
        let view = self.view;
        let filter = self.filter;
        let limit = self.page.limit;
        if task_info(view, task, &filter.tasks)?.is_none() {
            return Ok(ListRunsReply::default());
        }

        let calls = filter.calls.clone().unwrap_or_default();
        while let Some((stages, states)) = JOB_SECTIONS.get(section) {
            // Read one position more than a page holds, to learn whether the section continues.
            let (_, below_number) = below;
            let leading = leading_runs(view, job, filter, below_number, limit + 1)?;
            let positions: Vec<CallPosition> = match stages.first() {
                // Section 0 is ordered by run number alone, so its positions need no real time.
                None => {
                    let newest = leading.range(..below_number).rev().take(limit + 1);
                    newest.map(|number| (Timestamp::MIN, *number)).collect()
                }
                Some(&stage) if filter.allows_any(states) && section_may_match(stage, &calls) => {
                    let range = ALL_POSITIONS.start..below;
                    let scope = (task, calls.group_key.as_deref());
                    scan_calls_of_group_key(
                        view,
                        scope,
                        stages,
                        range,
                        Order::NewestFirst,
                        limit + 1,
                    )?
                }
                Some(_) => Vec::new(),
            };

            for &(at, number) in &positions {
                if self.page.is_full() {
                    return Ok(self.into_reply(format_job_cursor(section, below)));
                }

                // A leading run is listed only in section 0.
                below = (at, number);
                if section == 0 || !leading.contains(&number) {
                    self.read_and_list(RunId::new(task, number))?;
                }
            }

            if positions.len() <= limit {
                section += 1;
                below = ALL_POSITIONS.end;
            }
        }
        Ok(self.into_reply(String::new()))
    }

    /// Lists runs across all tasks, latest due time first. It continues below the position `below`,
    /// unless that is empty.
    fn list_all_runs(mut self, mut below: Position) -> Result<ListRunsReply, StorageFault> {
        let oldest = self.filter.since.map(position_at).unwrap_or_default();
        if below.is_empty() {
            below = self.filter.until.map(position_at).unwrap_or_default();
        }

        let limit = self.page.limit;
        loop {
            let runs = scan_latest_runs(self.view, self.filter, (&oldest, &below), limit + 1)?;
            let is_last = runs.len() <= limit;
            for (position, id) in runs {
                if self.page.is_full() {
                    return Ok(self.into_reply(hex(&below)));
                }
                self.read_and_list(id)?;
                below = position;
            }

            if is_last {
                return Ok(self.into_reply(String::new()));
            }
        }
    }
}

/// Returns the details of a task that are shown with its runs, or `None` if the filter excludes the
/// task. A deleted task has empty details.
fn task_info(
    view: &impl View,
    id: TaskId,
    filter: &Filter,
) -> Result<Option<RunTaskInfo>, StorageFault> {
    Ok(match state::task(view, id)? {
        Some(task) if !filter.matches(&task) => None,
        Some(task) => {
            state::read_task_status(view, id)?.map(|status| RunTaskInfo::new(&task, &status))
        }
        None => filter.matches_all().then(RunTaskInfo::default),
    })
}

// ---- spool ----

pub(crate) async fn show_spool(
    api: &CallerApi,
    request: ShowSpoolRequest,
) -> Result<ShowSpoolReply, Status> {
    let limit = page_size(request.limit)?;
    let first = parse_cursor(&request.cursor)?.unwrap_or(0);
    let (view, access) = api.read(ApiMethod::ShowSpool).await?;
    offload(move || spool_page(&view, &access, first, limit).or_stop()).await
}

/// Returns one page of the spooled operations that the caller may see, from the sequence number
/// `first` on.
fn spool_page(
    view: &impl View,
    access: &Access,
    first: u64,
    limit: usize,
) -> Result<ShowSpoolReply, StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    let mut page: Page<v1::SpoolOp> = Page::new(limit);
    for seq in first.max(meta.spool_head)..meta.spool_tail {
        if page.is_full() {
            return Ok(ShowSpoolReply { ops: page.items, cursor: seq.to_string() });
        }

        page.count_read();
        let Some(op) = state::spool_op(view, seq)? else {
            continue;
        };

        let spec = state::task(view, op.action.task())?.map(|task| task.spec);
        let is_visible = match &spec {
            Some(spec) => access.can_access_task(view, &spec.namespace, op.action.task()).or_stop(),
            // If the task was deleted, its namespace is unknown, so only callers with access to all
            // namespaces see the operation.
            None => access.rights.namespaces.is_any(),
        };
        if is_visible {
            let name = spec.and_then(|spec| spec.name);
            page.push(to_wire::spool_op(seq, &op, name.as_deref()));
        }
    }
    Ok(ShowSpoolReply { ops: page.items, cursor: String::new() })
}

#[cfg(test)]
pub(crate) mod tests {
    use sched_core::access::{AllowList, Principal, Rights, Role};
    use sched_core::command::{AssignItem, Command};
    use sched_core::ids::TaskRef;
    use sched_core::jobs::{CallOptions, NewCall};
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, NextRun, Policy, PolicySpec, TaskSpec};
    use sched_core::{AttemptToken, CommandWithOrigin, SessionId, Timestamp};

    use super::*;
    use crate::testing::session_open_command;

    /// Returns a search limit whose deadline has already passed.
    pub(in crate::api) fn expired_search_limit() -> SearchLimit {
        SearchLimit { clock: Arc::default(), until: Duration::ZERO }
    }

    fn state_filter(states: &[RunState]) -> RunFilter {
        RunFilter { states: states.to_vec(), ..RunFilter::default() }
    }

    /// Converts a run to its wire form without hiding anything, as for an admin.
    fn show_unredacted(run: &Run, task: &RunTaskInfo) -> Option<v1::Run> {
        Some(to_wire::run(run, task))
    }

    /// Applies a log entry that contains only this command.
    pub(crate) fn apply(tables: &mut MemTables, index: u64, second: i64, command: Command) {
        let now = Timestamp::from_millis(second * 1000);
        for outcome in
            tables.apply(index, now, vec![CommandWithOrigin::from_leader(command)]).unwrap()
        {
            outcome.reply.unwrap();
        }
    }

    pub(crate) fn submit(spec: TaskSpec) -> Command {
        Command::Submit {
            policy: Box::new(spec.resolve_policy(&Policy::default()).unwrap()),
            first: spec.schedule.instant().map_or(NextRun::Never, NextRun::At),
            spec: Box::new(spec),
        }
    }

    /// Returns the `Access` of a caller who has the viewer role in `namespaces`.
    pub(crate) fn access(namespaces: AllowList) -> Access {
        Access {
            principal: Principal::Token(1),
            name: "ann".to_owned(),
            rights: Rights { namespaces, ..Rights::from_role(Role::Viewer) },
            is_exchange_only: false,
        }
    }

    fn first_run_id(task: u64) -> RunId {
        RunId::new(TaskId(task), 1)
    }

    /// Returns tables with a paused job, task 1, in queue `mail`. Its 300 calls have arrived at
    /// second 2, and have their numbers as keys. Calls 1 and 2 have expired, 3 to 5 were cancelled,
    /// and run 301 is a manual one.
    pub(crate) fn paused_job() -> MemTables {
        let action =
            EncodedAction { queue: Some("mail".into()), is_job: true, ..EncodedAction::default() };
        let policy =
            PolicySpec::parse([("priority", "7"), ("ping_url", "https://example.org/canary")])
                .unwrap();
        let spec = TaskSpec {
            name: Some("shop.send".into()),
            policy,
            ..TaskSpec::new(Schedule::Manual, action)
        };

        let call = |number: u64| NewCall {
            job: "shop.send".into(),
            arguments: b"canary".to_vec(),
            options: CallOptions {
                key: Some(number.to_string()),
                expires: (number <= 2).then_some(Timestamp::from_millis(2500)),
                ..CallOptions::default()
            },
            ..NewCall::default()
        };

        let task = || TaskRef::Id(TaskId(1));
        let run = |number| RunId::new(TaskId(1), number);
        let calls = (1..=300).map(call).collect();
        let commands = [
            submit(spec),
            Command::Enqueue { namespace: "default".into(), calls, new_jobs: Vec::new() },
            Command::Due { runs: vec![run(1), run(2)] },
            Command::Cancel { run: run(3) },
            Command::Cancel { run: run(4) },
            Command::Cancel { run: run(5) },
            Command::Trigger { task: task(), params: Vec::new() },
            Command::Pause { task: task(), until: None, note: String::new() },
        ];

        let mut tables = MemTables::new();
        for (second, command) in (1..).zip(commands) {
            apply(&mut tables, second as u64, second, command);
        }
        tables
    }

    #[test]
    fn job_lists_each_matching_run_once_with_failed_calls_before_the_backlog() {
        use RunState::{Failed, Pending, Running, Terminated};
        let tables = paused_job();
        let status = state::read_task_status(&tables, TaskId(1)).unwrap().unwrap();
        let cause = state::read_run(&tables, first_run_id(1)).unwrap().unwrap().failure_cause();
        let calls = |key: Option<&str>, error: Option<&str>, cause| RunFilter {
            calls: Some(CallFilter {
                group_key: None,
                stages: CallStage::ALL.into(),
                key: key.map(Into::into),
                error: error.map(Into::into),
                cause,
            }),
            ..RunFilter::default()
        };

        for (filter, expected) in [
            (state_filter(&[Failed]), vec![2, 1]),
            (state_filter(&[Running]), vec![]),
            (
                state_filter(&[Pending, Failed, Terminated]),
                [301, 2, 1].into_iter().chain((3..=300).rev()).collect(),
            ),
            (calls(Some("200"), None, None), vec![200]),
            (calls(Some("1"), None, None), vec![1]),
            (calls(None, Some("expired"), None), vec![2, 1]),
            (calls(None, None, cause), vec![2, 1]),
        ] {
            for limit in [1, 2, 1000] {
                let mut numbers = Vec::new();
                let mut cursor = Some(String::new());
                while let Some(from) = cursor.map(|text| parse_job_cursor(&text).unwrap()) {
                    let page = RunLister::new(&tables, &filter, limit, show_unredacted)
                        .list_job_runs((TaskId(1), &status), from)
                        .unwrap();
                    numbers.extend(page.runs.iter().map(|run| run.id.unwrap().number));
                    cursor = Some(page.cursor).filter(|cursor| !cursor.is_empty());
                }
                assert_eq!(
                    numbers, expected,
                    "{:?} {:?}, {limit} a page",
                    filter.states, filter.calls
                );
            }
        }
    }

    #[test]
    fn waiting_call_shows_the_policies_and_pause_of_its_job_but_no_arguments_to_a_viewer() {
        let tables = paused_job();
        let run = state::read_run(&tables, RunId::new(TaskId(1), 300)).unwrap().unwrap();
        let shown = crate::api::reads::run_to_wire(&tables, &access(AllowList::ANY), &run);
        assert_eq!(
            (shown.queue(), shown.priority, shown.pending()),
            ("mail", 7, v1::Pending::Paused)
        );
        assert!(!format!("{shown:?}").contains("canary"), "{shown:?}");

        let text = sched_core::explain::explain_run(&tables, run.id).unwrap().unwrap().join("\n");
        for part in [
            "\"shop.send\", and has used 0 of",
            "is paused",
            "295 waiting",
            "2 × expired",
            "No worker has published",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    /// A LOST run appears in two indexes: the index of lost runs, and the waiting queue. It stays
    /// in the waiting queue for as long as it counts towards limits.
    #[test]
    fn a_run_in_two_indexes_is_listed_once() {
        let spec = TaskSpec {
            policy: PolicySpec::parse([("delivery", "at-most-once")]).unwrap(),
            ..TaskSpec::new(Schedule::Now, EncodedAction::default())
        };
        let run = first_run_id(1);
        let token = |index| AttemptToken { index, position: 0 };
        let session = SessionId(token(2));
        let commands = [
            submit(spec),
            session_open_command(),
            Command::Assign { items: vec![AssignItem::new(run, session)] },
            Command::Grant { run, token: token(3), session, position: None },
            Command::SessionExpire { session, opened_at_position: token(2), silent_ms: u64::MAX },
        ];
        let mut tables = MemTables::new();
        for (index, command) in (1..).zip(commands) {
            apply(&mut tables, index, 5, command);
        }

        for states in [&[][..], &[RunState::Lost], &[RunState::Pending, RunState::Lost]] {
            let listed = RunLister::new(&tables, &state_filter(states), 10, show_unredacted)
                .list_all_runs(Position::new());
            let listed = listed.unwrap().runs;
            let listed: Vec<_> = listed.iter().map(v1::Run::state).collect();
            assert_eq!(listed, [RunState::Lost], "{states:?}");
        }
    }

    #[test]
    fn cursors_round_trip_and_invalid_ones_are_rejected() {
        let position = [0, 255, 7, 16].repeat(POSITION_BYTES / 4);
        assert_eq!(decode_cursor(&hex(&position)).unwrap(), position);
        assert!(decode_cursor("").unwrap().is_empty());
        for bad in ["z00", "e0", "e0é", "\u{1F600}", &"0".repeat(49), &"é".repeat(24)] {
            assert!(decode_cursor(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_cursor("12").unwrap(), Some(12));
        assert!(parse_cursor::<u64>("-1").is_err());
        assert!(page_size(1001).is_err() && page_size(0).unwrap() == 100);
    }

    /// Reads runs page by page, and cancels a run after the first page.
    fn list_all_pages(
        tables: &mut MemTables,
        states: &[RunState],
        cancel: Option<u64>,
    ) -> Vec<u64> {
        let mut below = Position::new();
        let mut tasks = Vec::new();
        loop {
            let page = RunLister::new(&*tables, &state_filter(states), 1, show_unredacted)
                .list_all_runs(below)
                .unwrap();
            tasks.extend(page.runs.iter().map(|run| run.id.unwrap().task));
            if let (Some(task), 1) = (cancel, tasks.len()) {
                let run = first_run_id(task);
                apply(tables, 60, 60, Command::Cancel { run });
            }
            if page.cursor.is_empty() {
                return tasks;
            }
            below = decode_cursor(&page.cursor).unwrap();
        }
    }

    #[test]
    fn runs_are_listed_by_due_time_regardless_of_state() {
        let mut tables = MemTables::new();
        for task in 1..=5 {
            let spec = TaskSpec::new(Schedule::Manual, EncodedAction::default());
            apply(&mut tables, task, 1, submit(spec));
        }
        for (second, task) in [(10, 4), (20, 2), (30, 5), (40, 1), (50, 3)] {
            let task = TaskRef::Id(TaskId(task));
            let params = Vec::new();
            apply(&mut tables, second, second as i64, Command::Trigger { task, params });
        }
        apply(&mut tables, 55, 55, Command::Cancel { run: first_run_id(5) });

        assert_eq!(list_all_pages(&mut tables, &[], None), [3, 1, 5, 2, 4]);
        assert_eq!(
            list_all_pages(&mut tables, &[], Some(2)),
            [3, 1, 5, 2, 4],
            "each once, though one has ended meanwhile"
        );

        let at = |second: i64| Some(Timestamp::from_millis(second * 1000));
        for (since, until, expected) in [
            (at(20), at(50), &[1, 5, 2][..]),
            (at(21), None, &[3, 1, 5]),
            (None, at(20), &[4]),
            (at(50), at(20), &[]),
        ] {
            let filter = RunFilter { since, until, ..RunFilter::default() };
            let below = until.map(position_at).unwrap_or_default();
            let runs = RunLister::new(&tables, &filter, 10, show_unredacted)
                .list_all_runs(below)
                .unwrap()
                .runs;
            let tasks: Vec<_> = runs.iter().map(|run| run.id.unwrap().task).collect();
            assert_eq!(tasks, expected, "{since:?} {until:?}");
        }

        assert_eq!(list_all_pages(&mut tables, &[RunState::Pending], None), [3, 1, 4]);
        assert_eq!(list_all_pages(&mut tables, &[RunState::Terminated], None), [5, 2]);
        assert_eq!(list_all_pages(&mut tables, &[RunState::Running, RunState::Lost], None), [0; 0]);
    }

    #[test]
    fn pages_leave_out_other_namespaces() {
        let mut tables = MemTables::new();
        for (task, namespace) in (1..).zip(["shop", "office", "shop", "office"]) {
            let spec = TaskSpec {
                namespace: namespace.to_owned(),
                ..TaskSpec::new(Schedule::Manual, EncodedAction::default())
            };
            apply(&mut tables, task, 1, submit(spec));
        }

        apply(&mut tables, 5, 2, Command::Shutdown { message: String::new() });
        for id in 1..=4 {
            let task = TaskRef::Id(TaskId(id));
            let params = Vec::new();
            apply(&mut tables, 5 + id, 3, Command::Trigger { task, params });
        }

        for (namespaces, expected) in [
            (AllowList::ANY, &[1, 2, 3, 4][..]),
            (AllowList::from_names(["shop"]), &[1, 3]),
            (AllowList::from_names(["garden"]), &[]),
        ] {
            let access = access(namespaces);
            let page = spool_page(&tables, &access, 0, 10).unwrap();
            assert_eq!(page.ops.iter().map(|op| op.task).collect::<Vec<_>>(), expected);
        }
    }
}
