//! Handlers that read a single task or run, or wait for it to end. Reads are linearizable: a quorum
//! first confirms that this node is up to date.
//!
//! A handler uses the same view of the tables to check the caller's rights and to build the reply.
//! Tasks and runs outside the caller's namespaces are reported as not found.

use std::pin::pin;
use std::time::Duration;

use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::dependencies::needs::needed_runs;
use sched_core::explain::{self, NextOccurrenceFacts};
use sched_core::history::ledger::LedgerLine;
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::limits::LEDGER_LINES_MAX;
use sched_core::run::WaitReason::Absent;
use sched_core::run::{Run, RunState};
use sched_core::tables::{Table, TaskList, View, decode_record, decode_trailing_task_id, keys};
use sched_core::task::{NextRun, Task, TaskStatus};
use sched_core::workers::fleet::{find_worker_absence, is_in_contact};
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_proto::convert::to_wire::RunTaskInfo;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::WAIT_MS_MAX;
use sched_proto::show::Condition;
use sched_proto::v1;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::jobs::figures::JobReader;
use super::lists::check_at_most;
use super::tasks::warnings;
use super::{ApiContext, CallerApi, redact};
use crate::auth::{Caller, wait_for_revocation};
use crate::leader::LeaderTerm;
use crate::schedules::calendars::{CalendarCache, compute_next_occurrence};
use crate::shared::{StopOnFault, offload};
use crate::status::ApiError;
use crate::{state, status};

/// Maximum number of live runs whose progress is shown when a task is explained.
const EXPLAINED_RUNS_MAX: usize = 10;

/// Number of recently dequeued tasks that are searched for a name. Their names have no index.
const DEQUEUED_TASKS_SEARCHED: usize = 100;

/// Returns the id of an existing task that is given by id or name.
pub(crate) fn resolve_task(
    view: &impl View,
    access: &Access,
    task: &TaskRef,
) -> Result<TaskId, Status> {
    if let TaskRef::Name { namespace, .. } = task {
        access
            .check_method(ApiMethod::GetTask, Some(namespace))
            .map_err(|rejection| status::from_reject(&rejection))?;
    }

    if let Some(id) = state::resolve_task(view, task).or_stop()
        && let Some(status) = state::read_task_status(view, id).or_stop()
        && access.can_access_task(view, &status.namespace, id).or_stop()
    {
        return Ok(id);
    }
    Err(status::from_reject(&Rejection::unknown_task(task)))
}

/// Returns the most recently dequeued task that had this name. Returns `None` if `task` is an id,
/// or if the task is not among the last `DEQUEUED_TASKS_SEARCHED` of its namespace.
pub(crate) fn find_dequeued(view: &impl View, access: &Access, task: &TaskRef) -> Option<TaskId> {
    let TaskRef::Name { namespace, name } = task else { return None };
    let (from, to) = keys::Listed::with(TaskList::Terminated).with(Some(namespace.as_str())).all();
    let newest = view.scan_back(Table::Lists, &from, &to, DEQUEUED_TASKS_SEARCHED).or_stop();

    let has_name = |id: TaskId| {
        let task = state::task(view, id).or_stop();
        task.is_some_and(|task| task.spec.name.as_ref() == Some(name))
    };
    let mut ids = newest.iter().filter_map(|(key, _)| decode_trailing_task_id(key));
    ids.find(|&id| access.can_access_task(view, namespace, id).or_stop() && has_name(id))
}

pub(crate) fn task_and_status(view: &impl View, id: TaskId) -> Result<(Task, TaskStatus), Status> {
    let task = state::task(view, id).or_stop();
    let status = state::read_task_status(view, id).or_stop();
    task.zip(status).ok_or_else(|| status::not_found(format!("task {id}")))
}

/// Converts a task to wire form, and redacts what the caller may not see. Sets `waiting` if the
/// task is RUNNING but none of its runs is assigned to a worker.
pub(crate) fn task_to_wire(
    view: &impl View,
    access: &Access,
    id: TaskId,
    task: &Task,
    status: &TaskStatus,
) -> Result<v1::Task, StorageFault> {
    let mut shown = redact::redact_task(access, to_wire::task(id, task, status));
    shown.waiting = explain::is_waiting(view, id, status)?;
    if let Some(machine) = status.watched_machine() {
        shown.machine_absent = !is_in_contact(view, machine)?;
    }
    Ok(shown)
}

/// Returns a run, or a "not found" error.
pub(crate) fn find_run(view: &impl View, access: &Access, id: RunId) -> Result<Run, Status> {
    let run = state::read_run(view, id).or_stop();
    run.filter(|run| access.can_access_task(view, &run.namespace, id.task).or_stop())
        .ok_or_else(|| status::not_found(format!("run {id}")))
}

/// Converts a run to wire form, and redacts what the caller may not see.
pub(crate) fn run_to_wire(view: &impl View, access: &Access, run: &Run) -> v1::Run {
    let task = match task_and_status(view, run.id.task) {
        Ok((task, status)) => RunTaskInfo::new(&task, &status),
        Err(_) => RunTaskInfo::default(),
    };
    let wire = run_with_contact_note(view, run, &task);
    redact::redact_run(access, &run.namespace, wire)
}

/// Converts a run to wire form, and adds the ids of the upstream runs that it depends on. If the
/// run's worker is not responding or is absent, the `reason` field says when contact was lost.
pub(crate) fn run_with_contact_note(view: &impl View, run: &Run, task: &RunTaskInfo) -> v1::Run {
    let mut shown = to_wire::run(run, task);
    shown.needs = needed_runs(view, run).or_stop().into_iter().map(to_wire::run_id).collect();

    let session = run
        .state
        .current_attempt_and_session()
        .and_then(|(_, id)| state::session(view, id).or_stop());
    let note = match run.state {
        RunState::Pending(Absent { .. }) => {
            find_worker_absence(view, run).or_stop().map(|absence| absence.to_string())
        }
        _ => session.and_then(|session| session.no_contact_message()),
    };
    if let Some(no_contact) = note {
        let separator = if shown.reason.is_empty() { "" } else { "; " };
        shown.reason = format!("{no_contact}{separator}{}", shown.reason);
    }
    shown
}

/// Returns the latest progress that the worker has reported for the run's current attempt. Only the
/// leader has it, in memory, so the result is `None` if `term` is.
pub(crate) fn progress(term: Option<&LeaderTerm>, run: &Run) -> Option<v1::Progress> {
    let (token, session) = run.state.current_attempt_and_session()?;
    term?.registry.progress(run.id, token, session)
}

/// Returns a task with its ledger, its next occurrence and the defaults of its policies. A job also
/// gets its figures.
pub(crate) async fn get_task(
    api: &CallerApi,
    request: v1::GetTaskRequest,
) -> Result<v1::GetTaskReply, ApiError> {
    let task = from_wire::task_ref(request.task)?;
    let (view, access) = api.read(ApiMethod::GetTask).await?;
    let id = resolve_task(&view, &access, &task)?;
    let (task, status) = task_and_status(&view, id)?;

    let ledger = read_ledger(&view, id).or_stop();
    let ahead = offload_next_occurrence(api, id).await?;

    let mut reader = JobReader::new(api.clock.now());
    let mut job = reader.read(&view, &access, id, &task, &status).or_stop();
    if let Some(job) = &mut job {
        reader.add_history(&view, id, job).or_stop();
    }

    let wire = v1::Task { job, ..task_to_wire(&view, &access, id, &task, &status).or_stop() };
    Ok(v1::GetTaskReply {
        task: Some(with_next_occurrence(wire, ahead)),
        ledger,
        policy_defaults: to_wire::policy_defaults(&task.spec, &status.policy),
    })
}

/// Returns the lines of a task's ledger, which records what became of its occurrences, newest
/// first.
fn read_ledger(view: &impl View, id: TaskId) -> Result<Vec<v1::LedgerLine>, StorageFault> {
    let (from, to) = keys::Ledger::with(id).all();
    let limit = usize::try_from(LEDGER_LINES_MAX).unwrap_or(usize::MAX);

    let mut ledger = Vec::new();
    for (key, value) in view.scan_back(Table::Ledger, &from, &to, limit)? {
        let line: LedgerLine = decode_record(Table::Ledger, &key, &value)?;
        ledger.push(to_wire::ledger_line(&line));
    }
    Ok(ledger)
}

pub(crate) async fn list_outcomes(
    api: &CallerApi,
    request: v1::ListOutcomesRequest,
) -> Result<v1::ListOutcomesReply, ApiError> {
    let task = from_wire::task_ref(request.task)?;
    let before_ms = request.before_unix_ms.unwrap_or(i64::MAX);
    let until = Timestamp::from_millis(before_ms.saturating_sub(1));

    let (view, access) = api.read(ApiMethod::ListOutcomes).await?;
    let id = resolve_task(&view, &access, &task)?;
    let list = sched_core::history::outcomes::list_outcomes(&view, id, until).or_stop();
    Ok(v1::ListOutcomesReply {
        spans: list.spans.iter().map(to_wire::outcome_span).collect(),
        ranges: list.ranges.iter().map(to_wire::outcome_span).collect(),
        is_cut: list.is_cut,
    })
}

pub(crate) async fn get_run(
    api: &CallerApi,
    request: v1::GetRunRequest,
) -> Result<v1::GetRunReply, ApiError> {
    let id = from_wire::run_id(request.run)?;
    let (view, access) = api.read(ApiMethod::GetRun).await?;
    let run = find_run(&view, &access, id)?;

    let progress = progress(api.leadership.term().as_deref(), &run);
    let args = match run.read_arguments(&view).or_stop() {
        Some(args) if access.rights.can_read_sensitive_values(&run.namespace) => args,
        _ => Vec::new(),
    };
    let wire = v1::Run { progress, ..run_to_wire(&view, &access, &run) };
    let result = run.read_result(&view).or_stop();

    Ok(v1::GetRunReply {
        run: Some(wire),
        args: args.into(),
        result: redact::redact_result(&access, &run.namespace, result).into(),
        output_tail: run.output_tail.into(),
    })
}

/// Explains the state of a task or run in sentences, followed by the progress that workers report.
pub(crate) async fn explain_task_or_run(
    api: &CallerApi,
    request: v1::ExplainRequest,
) -> Result<v1::ExplainReply, ApiError> {
    let (view, access) = api.read(ApiMethod::Explain).await?;
    let (mut lines, runs) = match request.subject {
        Some(v1::explain_request::Subject::Task(task)) => {
            let task = from_wire::task_ref(Some(task))?;
            let id = resolve_task(&view, &access, &task)
                .or_else(|error| find_dequeued(&view, &access, &task).ok_or(error))?;
            let ahead = offload_next_occurrence(api, id).await?;
            explain_task(api, &view, &access, id, &ahead)?
        }
        Some(v1::explain_request::Subject::Run(run)) => {
            let id = from_wire::run_id(Some(run))?;
            find_run(&view, &access, id)?;
            let lines = explain::explain_run(&view, id).or_stop();
            let lines = lines.ok_or_else(|| status::not_found(format!("run {id}")))?;
            (lines, vec![id])
        }
        None => return Err(missing_subject_error().into()),
    };

    let term = api.leadership.term();
    for id in runs {
        if let Some(run) = state::read_run(&view, id).or_stop()
            && let Some(v1::Progress { message, .. }) = progress(term.as_deref(), &run)
            && !message.is_empty()
        {
            lines.push(format!("The worker of run {id} reports: {message}"));
        }
    }
    Ok(v1::ExplainReply { lines })
}

/// Returns the lines that explain a task, and the live runs whose progress should follow them.
fn explain_task(
    api: &ApiContext,
    view: &impl View,
    access: &Access,
    id: TaskId,
    ahead: &NextOccurrenceFacts,
) -> Result<(Vec<String>, Vec<RunId>), Status> {
    let (task, status) = task_and_status(view, id)?;
    let mut reader = JobReader::new(api.clock.now());
    let job = reader.read(view, access, id, &task, &status).or_stop();
    let wire = v1::Task { job, ..task_to_wire(view, access, id, &task, &status).or_stop() };
    let condition = Condition::of(&wire).to_string();

    let Some(mut lines) = explain::explain_task(view, id, &condition, ahead).or_stop() else {
        return Err(status::not_found(format!("task {id}")));
    };

    if Condition::of(&wire) == Condition::Unverified {
        let note = "Nothing shows whether its job works: its latest start has done no work, has \
                    ended silently with its usual code, or its line ends with the exit code of \
                    another command. With `2>&1` at its end, no code but 0 is usual. For `|` and \
                    `;`, a script with `set -e -o pipefail` passes the code on.";
        lines.push(note.into());
    }

    let warnings = warnings::for_task(api, view, id).or_stop();
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}.")));
    lines.extend(crate::leader::workers::local_tasks::explain(view, &task.spec, &status));
    if status.job.is_some() && status.state.is_ended() {
        let note = "A deployment dequeues a job that is no longer in the code, and creates a new \
                    task if it comes back.";
        lines.push(note.into());
    }

    let live = status.live.iter().take(EXPLAINED_RUNS_MAX);
    let runs = live.map(|number| RunId::new(id, *number)).collect();
    Ok((lines, runs))
}

fn missing_subject_error() -> Status {
    status::invalid_field("subject", "is absent; expected a task or a run")
}

/// Reads a task and computes its next occurrence, taking the task's pause and calendars into
/// account. This function blocks while it searches the schedule.
pub(crate) fn read_task_with_next_occurrence(
    api: &CallerApi,
    view: &impl View,
    id: TaskId,
) -> Result<v1::Task, Status> {
    let (task, status) = task_and_status(view, id)?;
    let mut calendars = CalendarCache::default();
    let ahead = compute_next_occurrence(view, &api.zones, &mut calendars, &task, &status).or_stop();

    let wire = task_to_wire(view, &api.caller.access, id, &task, &status).or_stop();
    Ok(with_next_occurrence(wire, ahead))
}

/// Computes a task's next occurrence on another thread, because the search may take long.
async fn offload_next_occurrence(
    api: &ApiContext,
    id: TaskId,
) -> Result<NextOccurrenceFacts, Status> {
    let view = api.replica.view();
    let zones = api.zones.clone();
    let (task, status) = task_and_status(&view, id)?;

    offload(move || {
        let mut calendars = CalendarCache::default();
        compute_next_occurrence(&view, &zones, &mut calendars, &task, &status).or_stop()
    })
    .await
}

/// Fills in the fields that show how the task's pause and calendars affect its next occurrence.
pub(crate) fn with_next_occurrence(mut task: v1::Task, ahead: NextOccurrenceFacts) -> v1::Task {
    if let Some(next) = ahead.after_pause {
        task.next_run = Some(to_wire::next_run(next));
    }
    task.closed_by = ahead.closed.map(|(calendar, _)| calendar);
    task.next_needs = ahead.needs;
    task.next_open_unix_ms = match ahead.open {
        Some(NextRun::At(at)) => Some(at.as_millis()),
        _ => None,
    };
    task
}

/// Adds details to the reply for a request that changed a task: the task's time zone, and how a
/// pause or a calendar affects its next run.
pub(crate) async fn complete_task_reply(api: &CallerApi, reply: v1::TaskReply) -> v1::TaskReply {
    let api = api.clone();
    let id = TaskId(reply.id);
    let read = move || read_task_with_next_occurrence(&api, &api.replica.view(), id);
    let Ok(Ok(task)) = offload(read).await else {
        // If the task has been deleted meanwhile, return the reply as it is, because the change
        // itself succeeded.
        return reply;
    };

    let v1::TaskReply { state, warnings, dependents, .. } = reply;
    let next_run = if task.pause.is_some() { task.next_run } else { reply.next_run };
    v1::TaskReply { state, next_run, warnings, dependents, ..v1::TaskReply::from(&task) }
}

#[derive(Clone, Copy)]
enum WaitTarget {
    Task(TaskId),
    Run(RunId),
}

/// Waits until a task or run ends or the request's timeout passes, and returns its state.
pub(crate) async fn wait_for_task_or_run(
    api: &CallerApi,
    request: v1::WaitRequest,
) -> Result<v1::WaitReply, ApiError> {
    check_at_most("timeout_ms", request.timeout_ms, WAIT_MS_MAX)?;
    let until = Instant::now() + Duration::from_millis(request.timeout_ms);

    // The leader delays commands and commit notices that nobody waits for. Note that somebody does,
    // before the read below, which passes this on to the leader.
    api.replica.note_watcher();
    let (view, access) = api.read(ApiMethod::Wait).await?;
    let (subject, watch) = match request.subject {
        Some(v1::wait_request::Subject::Task(task)) => {
            let task = from_wire::task_ref(Some(task))?;
            let id = resolve_task(&view, &access, &task)?;
            (WaitTarget::Task(id), api.watchers.watch(id, None))
        }
        Some(v1::wait_request::Subject::Run(run)) => {
            let id = from_wire::run_id(Some(run))?;
            let run = find_run(&view, &access, id)?;
            (WaitTarget::Run(run.id), api.watchers.watch_run(&run))
        }
        None => return Err(missing_subject_error().into()),
    };
    drop(view);

    // The leader may already have the run's result, but be waiting to propose it to the log. So
    // flush the delayed proposals now.
    api.replica.flush_delayed_proposals();

    let mut timer = pin!(sleep_until(until));
    let mut revocation = pin!(wait_for_revocation(api, api.caller.principal, ApiMethod::Wait));
    loop {
        // Subscribe to changes before reading the state, so that no change is missed.
        let changed = watch.changed();
        let reply = build_wait_reply(&api.replica.view(), &api.caller, subject)?;
        if reply.ended {
            return Ok(reply);
        }

        tokio::select! {
            () = changed => {}
            () = &mut timer => return Ok(reply),
            refusal = &mut revocation => return Err(refusal.into()),
            () = api.stopping.cancelled() => return Err(status::node_stopping().into()),
        }
    }
}

/// Describes the current state of the task or run that a caller waits for. The caller is authorized
/// again each time, because its rights may change during the wait.
fn build_wait_reply(
    view: &impl View,
    caller: &Caller,
    subject: WaitTarget,
) -> Result<v1::WaitReply, Status> {
    let access = caller.authorize(view, ApiMethod::Wait)?;
    match subject {
        WaitTarget::Run(id) => {
            let run = find_run(view, &access, id)?;
            let ended = run.state.is_terminal();
            Ok(v1::WaitReply { ended, task: None, run: Some(run_to_wire(view, &access, &run)) })
        }
        WaitTarget::Task(id) => {
            let (task, status) = task_and_status(view, id)?;
            let newest = RunId::new(id, status.newest_run);
            let run = state::read_run(view, newest).or_stop();
            Ok(v1::WaitReply {
                ended: status.state.is_ended(),
                task: Some(task_to_wire(view, &access, id, &task, &status).or_stop()),
                run: run.map(|run| run_to_wire(view, &access, &run)),
            })
        }
    }
}

pub(crate) fn optional_task(task: Option<v1::TaskRef>) -> Result<Option<TaskRef>, Rejection> {
    task.map(|task| from_wire::task_ref(Some(task))).transpose()
}
