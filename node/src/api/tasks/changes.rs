//! Handlers that change tasks, runs and the scheduler. The leader validates each request, computes
//! the command, and proposes it under the caller's [request key](crate::api::idempotency).
//!
//! Some commands are computed from the stored task, which can change before they are applied. Such
//! a command states the task's *generation*, a version number, and the state machine rejects it if
//! the task has another one by then. [`propose_with_retry`] handles this conflict.

use sched_core::api_method::ApiMethod;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::command::{Command, DueOccurrences, Reply};
use sched_core::history::outcomes::outcome_at;
use sched_core::ids::{TaskId, TaskRef};
use sched_core::plan::{
    due_before_reschedule, first_run, missed_during_pause, plan_backfill, run_time_on_resume,
};
use sched_core::schedule::{Calendars, Occurrences, Schedule};
use sched_core::tables::{Key, StagedView, View, read_record};
use sched_core::task::{
    NextRun, OccurrenceOutcome, Policy, PolicySpec, Task, TaskStatus, compile_schedule, validate,
};
use sched_core::{CommandWithOrigin, Entry, Rejection, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::redact::check_params_not_redacted;
use sched_proto::v1;
use sched_raft::ProposeError;

use super::warnings;
use crate::api::idempotency::RequestContext;
use crate::api::reads::{self, complete_task_reply, find_run, task_and_status};
use crate::api::{ApiContext, CallerApi};
use crate::schedules::calendars::CalendarCache;
use crate::shared::StopOnFault;
use crate::status::ApiError;
use crate::zones::SystemZones;
use crate::{state, status};

/// Maximum number of tries for a change that conflicts with concurrent changes to the same task.
pub(crate) const TRIES_ON_CONFLICT_MAX: usize = 5;

/// Time after which a caller should try again if all those tries have failed.
const RETRY_AFTER_CONFLICTS_MS: u64 = 100;

pub(crate) fn task_reply(reply: &Reply) -> Result<v1::TaskReply, ApiError> {
    to_wire::task_reply(reply).ok_or_else(key_reused_error)
}

pub(crate) fn run_reply(reply: &Reply) -> Result<v1::RunReply, ApiError> {
    to_wire::run_reply(reply).ok_or_else(key_reused_error)
}

/// Returns the error for a request key whose stored reply belongs to another method.
pub(crate) fn key_reused_error() -> ApiError {
    Rejection::invalid("request", "this request key was used for another method; use a new one")
        .into()
}

/// Returns the error for a change whose tries have all conflicted with concurrent changes.
pub(super) fn too_many_conflicts_error() -> ApiError {
    status::overloaded("the task changes too often", RETRY_AFTER_CONFLICTS_MS).into()
}

pub(crate) async fn dequeue(
    api: &CallerApi,
    mut request: v1::DequeueRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;

    let reply = context.propose(api, Command::Dequeue { task, kill: request.kill }).await?;
    let reply = stopped_task_reply(api, &reply)?;
    if reply.state() == v1::TaskState::Terminated {
        return Ok(reply);
    }

    // A task lives on while its dequeue is in the spool.
    Ok(complete_task_reply(api, reply).await)
}

/// Builds the reply for a task that was paused or dequeued. Neither changes which workers have a
/// copy of it.
fn stopped_task_reply(api: &CallerApi, reply: &Reply) -> Result<v1::TaskReply, ApiError> {
    let mut reply = task_reply(reply)?;
    let warning = warnings::check_local_copies(&api.leadership, &api.replica.view(), reply.id);
    reply.warnings.extend(warning);
    Ok(reply)
}

/// Starts a manual run of a task. Warns if no worker can run it now.
pub(crate) async fn trigger(
    api: &CallerApi,
    mut request: v1::TriggerRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let params = from_wire::trigger_params(request.params);
    validate::validate_trigger_params(&params)?;
    check_params_not_redacted(&params)?;

    if let Some(reply) =
        context.reply_for_repeated_request(&api.replica.view(), ApiMethod::Trigger)?
    {
        return run_reply(&reply);
    }

    if check_params(api, &task, &params).await.is_err() {
        // Catch up with the log and check again, because a new leader may not have applied the
        // task's newest definition yet.
        api.read_barrier().await?;
        check_params(api, &task, &params).await?;
    }

    let reply = context.propose(api, Command::Trigger { task, params }).await?;
    let mut reply = run_reply(&reply)?;

    let status = state::read_task_status(&api.replica.view(), TaskId(reply.task)).or_stop();
    if let Some(status) = status {
        reply.warnings.extend(warnings::check_workers(&api.leadership, &status));
    }
    Ok(reply)
}

/// Checks parameter values against the parameters that the task declares.
async fn check_params(
    api: &CallerApi,
    task: &TaskRef,
    values: &[(String, String)],
) -> Result<(), ApiError> {
    let view = api.replica.view();
    let id = reads::resolve_task(&view, &api.caller.access, task)?;
    let (task, _) = task_and_status(&view, id)?;
    if task.spec.params.is_empty() && values.is_empty() {
        return Ok(());
    }

    let values = values.to_vec();
    let check = move || sched_proto::params::check_request(&task.spec, &values);
    Ok(api.compute(check).await??)
}

pub(crate) async fn retry(
    api: &CallerApi,
    mut request: v1::RetryRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let run = from_wire::run_id(request.run)?;
    if let Some(step) = &request.from {
        validate::validate_name("from", step)?;
    }

    let (view, access) = api.read(ApiMethod::Retry).await?;
    if let Some(reply) = context.reply_for_repeated_request(&view, ApiMethod::Retry)? {
        return run_reply(&reply);
    }

    let mut warnings = Vec::new();
    if request.from.is_none()
        && let Ok(stored) = find_run(&view, &access, run)
        && stored.steps.is_some()
        && let Some(failure) = api.compute(move || stored.replayed_failure(&view)).await?.or_stop()
    {
        let step = failure.step;
        let advice = format!(
            "the job has gone on after that, so a plain retry does not repeat it; \
             retry with --from {step:?}, which also repeats the later steps"
        );
        if failure.has_failed_run {
            let state = format!("FAILED in step {step:?}");
            return Err(Rejection::wrong_state(format!("run {run}"), state, advice).into());
        }
        warnings.push(format!("step {step:?} has failed; {advice}"));
    }

    let reply =
        run_reply(&context.propose(api, Command::Retry { run, from: request.from }).await?)?;
    Ok(v1::RunReply { warnings, ..reply })
}

pub(crate) async fn resolve_lost_run(
    api: &CallerApi,
    mut request: v1::ResolveRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let run = from_wire::run_id(request.run)?;
    let resolution = from_wire::lost_run_outcome(request.resolution)?;

    let reply = context.propose(api, Command::Resolve { run, resolution }).await?;
    tracing::warn!(%run, resolution = resolution.as_str(), "lost run resolved by an operator");
    run_reply(&reply)
}

/// Moves the time in the replicated state backwards, so that it matches the leader's clock. This
/// works only if the clocks of a majority of nodes agree with the leader's clock.
pub(crate) async fn reset_clock(
    api: &CallerApi,
    mut request: v1::ResetClockRequest,
) -> Result<v1::ResetClockReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let Some(to) = api.leadership.term().and_then(|term| term.rewind_target()) else {
        return Err(Rejection::wrong_state(
            "the time of the state",
            "not known to be ahead of the clocks of a majority",
            "nothing to reset; `schedcli check` shows which clocks differ",
        )
        .into());
    };

    context.propose(api, Command::ResetClock { to }).await?;
    tracing::warn!(%to, "state's time set back by an operator");
    Ok(v1::ResetClockReply { now_unix_ms: to.as_millis() })
}

pub(crate) async fn cancel(
    api: &CallerApi,
    mut request: v1::CancelRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let run = from_wire::run_id(request.run)?;

    let command =
        if request.only_pending { Command::CancelPending { run } } else { Command::Cancel { run } };
    run_reply(&context.propose(api, command).await?)
}

pub(crate) async fn delete_call(
    api: &CallerApi,
    mut request: v1::DeleteCallRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let run = from_wire::run_id(request.run)?;
    run_reply(&context.propose(api, Command::DeleteCall { run }).await?)
}

pub(crate) async fn cancel_all(
    api: &CallerApi,
    mut request: v1::CancelAllRequest,
) -> Result<v1::CancelAllReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;

    let command = Command::CancelAll { task, only_backfills: request.backfills };
    let Reply::Runs(runs) = context.propose(api, command).await? else {
        return Err(key_reused_error());
    };

    let runs = runs.into_iter().map(to_wire::run_id).collect();
    Ok(v1::CancelAllReply { runs })
}

pub(crate) async fn pause(
    api: &CallerApi,
    mut request: v1::PauseRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let until = request.until_unix_ms.map(|ms| from_wire::instant("until", ms)).transpose()?;
    validate::validate_text("note", &request.note)?;

    let reply = context.propose(api, Command::Pause { task, until, note: request.note }).await?;
    let reply = stopped_task_reply(api, &reply)?;
    Ok(complete_task_reply(api, reply).await)
}

pub(crate) async fn shut_down_scheduler(
    api: &CallerApi,
    mut request: v1::ShutdownRequest,
) -> Result<v1::ShutdownReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate::validate_text("message", &request.message)?;
    context.propose(api, Command::Shutdown { message: request.message }).await?;
    Ok(v1::ShutdownReply {})
}

pub(crate) async fn start_scheduler(
    api: &CallerApi,
    mut request: v1::StartRequest,
) -> Result<v1::StartReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    context.propose(api, Command::Start).await?;
    Ok(v1::StartReply {})
}

pub(crate) async fn drain_worker(
    api: &CallerApi,
    mut request: v1::DrainWorkerRequest,
) -> Result<v1::DrainWorkerReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate::validate_name("worker", &request.worker)?;
    validate::validate_text("note", &request.note)?;

    let command = Command::DrainWorker { worker: request.worker, note: request.note };
    context.propose(api, command).await?;
    Ok(v1::DrainWorkerReply {})
}

pub(crate) async fn undrain_worker(
    api: &CallerApi,
    mut request: v1::UndrainWorkerRequest,
) -> Result<v1::UndrainWorkerReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate::validate_name("worker", &request.worker)?;
    context.propose(api, Command::UndrainWorker { worker: request.worker }).await?;
    Ok(v1::UndrainWorkerReply {})
}

pub(crate) async fn forget_worker(
    api: &CallerApi,
    mut request: v1::ForgetWorkerRequest,
) -> Result<v1::ForgetWorkerReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate::validate_name("worker", &request.worker)?;
    context.propose(api, Command::ForgetWorker { worker: request.worker }).await?;
    Ok(v1::ForgetWorkerReply {})
}

/// Clears the spool in steps of bounded size. Only the first step uses the caller's request key. A
/// repeated request gets the stored reply for that step, then continues where the original request
/// stopped.
pub(crate) async fn clear_spool(
    api: &CallerApi,
    mut request: v1::ClearSpoolRequest,
) -> Result<v1::ClearSpoolReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let upto = api.metadata().spool_tail;
    let removed = propose_in_steps(api, context, Command::ClearSpool { upto }).await?;
    Ok(v1::ClearSpoolReply { removed })
}

/// Proposes `command` repeatedly until its reply says that no work is left, and returns the total
/// number of records handled. Each proposal handles a limited number of records. Only the first
/// proposal carries the request key.
pub(crate) async fn propose_in_steps(
    api: &ApiContext,
    mut context: RequestContext,
    command: Command,
) -> Result<u64, ApiError> {
    let mut total = 0;
    loop {
        let Reply::Count { count, more } = context.propose(api, command.clone()).await? else {
            return Err(key_reused_error());
        };
        context.key = None;
        total += count;
        if !more {
            return Ok(total);
        }
    }
}

/// Snapshot of a task, from which a change is computed.
#[derive(Clone)]
pub(crate) struct TaskSnapshot {
    pub(crate) id: TaskId,
    pub(crate) task: Task,
    pub(crate) status: TaskStatus,
    calendars: Calendars,
    /// The policies that a job has in the code of its application. Empty for other tasks.
    pub(crate) published: PolicySpec,
}

impl TaskSnapshot {
    /// Fills the policies that `policy` does not set with those that the job has in the code of its
    /// application. An operator who unsets a policy of a job thus returns to the value in the code.
    /// Does nothing for a task that is not a job.
    pub(crate) fn fill_in_policies_from_code(&self, policy: &mut PolicySpec) {
        let stated = std::mem::replace(policy, self.published.clone());
        policy.merge(&stated);
    }

    /// Returns the occurrences that are already due and would be dropped if the schedule were
    /// replaced. `next` is the first run time of the new schedule.
    pub(crate) fn due_occurrences(
        &self,
        zones: &SystemZones,
        next: NextRun,
        now: Timestamp,
    ) -> Option<DueOccurrences> {
        let recurrence = compile_schedule(&self.task.spec, zones).ok()?;
        let mut occurrences = Occurrences::new(&recurrence, &self.calendars);
        due_before_reschedule(&self.status, &mut occurrences, next, now)
    }
}

/// Reads a task with its status and calendars. Fails if the task does not exist or the caller may
/// not see it.
pub(crate) fn load_task(api: &CallerApi, task: &TaskRef) -> Result<TaskSnapshot, ApiError> {
    let view = &api.replica.view();
    let id = reads::resolve_task(view, &api.caller.access, task)?;
    let (task, status) = task_and_status(view, id)?;
    let calendars = CalendarCache::default().for_task(view, &*api.zones, &status).or_stop();
    let published = read_record(view, &Key::Published(id)).or_stop().unwrap_or_default();
    Ok(TaskSnapshot { id, task, status, calendars, published })
}

/// What to do if a task changes between computing a command and applying it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnConflict {
    /// Compute the command again from the changed task.
    Retry,
    /// Return the rejection, because the caller has named the generation that it expects.
    Fail,
}

/// Computes a command from a snapshot of the task, and proposes it. If the request key was already
/// used, returns the stored reply instead. `on_conflict` decides what happens if the task changes
/// between the snapshot and the command.
pub(crate) async fn propose_with_retry(
    api: &CallerApi,
    context: &RequestContext,
    task: TaskRef,
    method: ApiMethod,
    on_conflict: OnConflict,
    compute: impl Fn(&CallerApi, TaskSnapshot, Timestamp) -> Result<Command, Rejection>
    + Clone
    + Send
    + 'static,
) -> Result<Reply, ApiError> {
    for _ in 0..TRIES_ON_CONFLICT_MAX {
        if let Some(reply) = context.reply_for_repeated_request(&api.replica.view(), method)? {
            return Ok(reply);
        }

        let snapshot = load_task(api, &task)?;
        let now = api.leader_time().await?;
        let compute = compute.clone();
        let owned = api.clone();
        let command = api.compute(move || compute(&owned, snapshot, now)).await??;

        match context.propose(api, command).await {
            Err(ProposeError::Reject(Rejection::Changed { .. }))
                if on_conflict == OnConflict::Retry => {}
            result => return Ok(result?),
        }
    }

    Err(too_many_conflicts_error())
}

/// Handles `Move`, which changes a task's start time.
pub(crate) async fn reschedule_task(
    api: &CallerApi,
    mut request: v1::MoveRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let start = request.start.ok_or_else(|| {
        status::invalid_field("start", "is absent; expected an instant or a delay")
    })?;
    let late_ok = request.late_ok;
    let expected_generation = request.generation;

    let build_command = move |api: &CallerApi, snapshot: TaskSnapshot, now: Timestamp| {
        let at = match start {
            v1::move_request::Start::AtUnixMs(ms) => from_wire::instant("start.at", ms)?,
            v1::move_request::Start::InMs(ms) => now.later_by(ms),
        };
        build_move_command(&api.zones, snapshot, expected_generation, at, late_ok, now)
    };

    let on_conflict =
        if expected_generation.is_some() { OnConflict::Fail } else { OnConflict::Retry };
    let reply =
        propose_with_retry(api, &context, task, ApiMethod::Move, on_conflict, build_command)
            .await?;
    Ok(complete_task_reply(api, task_reply(&reply)?).await)
}

/// Returns the command that changes a task's start time.
fn build_move_command(
    zones: &SystemZones,
    snapshot: TaskSnapshot,
    expected_generation: Option<u64>,
    at: Timestamp,
    late_ok: bool,
    now: Timestamp,
) -> Result<Command, Rejection> {
    let TaskSnapshot { id, mut task, status, calendars, .. } = snapshot.clone();

    let schedule = match task.spec.schedule {
        Schedule::Now
        | Schedule::At(_)
        | Schedule::In { .. }
        | Schedule::After { each: false, .. } => Schedule::At(at),
        Schedule::Before { before_ms, .. } => Schedule::Before { event: at, before_ms },
        Schedule::Every { every_ms, .. } => Schedule::Every { every_ms, anchor: at },
        Schedule::Rrule { rules, rdates, exdates, zone, dst, .. } => {
            let dtstart = from_wire::floor_to_second(at);
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst }
        }
        Schedule::Cron { .. } | Schedule::Manual | Schedule::After { each: true, .. } => {
            let message =
                format!("task {id} is {}, which has no start to move", task.spec.schedule);
            return Err(Rejection::invalid("task", message));
        }
    };
    task.spec.schedule = schedule.clone();

    // Validate against empty defaults. If the task's own policy served as the defaults, each entry
    // in the policy's lists would appear twice.
    validate::validate_task_spec(&task.spec, &Policy::default())?;
    let recurrence = compile_schedule(&task.spec, zones)?;

    // The task's state is not checked here, because `apply` rejects the command if the task has
    // ended or changed meanwhile.
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let next = first_run(&schedule, &occurrences, &status.policy, late_ok, now)?;
    let due = snapshot.due_occurrences(zones, next, now);
    let generation = expected_generation.unwrap_or(status.generation);
    Ok(Command::Move { task: TaskRef::Id(id), generation, schedule, next, due })
}

pub(crate) async fn resume(
    api: &CallerApi,
    mut request: v1::ResumeRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;

    let method = ApiMethod::Resume;
    let reply =
        propose_with_retry(api, &context, task, method, OnConflict::Retry, build_resume_command)
            .await?;
    Ok(complete_task_reply(api, task_reply(&reply)?).await)
}

/// Returns the command that resumes a task, with its next run time and the occurrences that it has
/// missed during the pause.
fn build_resume_command(
    api: &CallerApi,
    snapshot: TaskSnapshot,
    now: Timestamp,
) -> Result<Command, Rejection> {
    let task = TaskRef::Id(snapshot.id);
    let generation = snapshot.status.generation;

    let Ok(recurrence) = compile_schedule(&snapshot.task.spec, &*api.zones) else {
        // The schedule does not compile on this node, for example because its time zone is
        // missing. Leave the search for the next run time to the ticker.
        let next = NextRun::GaveUp { retry_at: now, searched_until: now };
        return Ok(Command::Resume { task, generation, next, paused: None });
    };

    let mut occurrences = Occurrences::new(&recurrence, &snapshot.calendars);
    let next = run_time_on_resume(&occurrences, now);
    let paused = missed_during_pause(&snapshot.status, &mut occurrences, now);
    Ok(Command::Resume { task, generation, next, paused })
}

/// Creates runs for a task's occurrences in a range of time. A dry run only lists them.
pub(crate) async fn backfill(
    api: &CallerApi,
    mut request: v1::BackfillRequest,
) -> Result<v1::BackfillReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let options = BackfillOptions {
        from: from_wire::instant("from", request.from_unix_ms)?,
        to: from_wire::instant("to", request.to_unix_ms)?,
        at_once: request.at_once,
        repeat: request.repeat,
    };

    if request.dry_run {
        return dry_run_backfill(api, context, &task, options).await;
    }

    let build_command = move |api: &CallerApi, snapshot: TaskSnapshot, now: Timestamp| {
        build_backfill_command(api, snapshot, options, now)
    };
    let method = ApiMethod::Backfill;
    let reply =
        propose_with_retry(api, &context, task, method, OnConflict::Retry, build_command).await?;
    to_wire::backfill_reply(&reply).ok_or_else(key_reused_error)
}

/// The validated options of a backfill request.
#[derive(Clone, Copy)]
struct BackfillOptions {
    from: Timestamp,
    to: Timestamp,
    at_once: bool,
    repeat: bool,
}

/// Applies a backfill to a temporary copy of the tables, and returns its reply without run ids.
async fn dry_run_backfill(
    api: &CallerApi,
    context: RequestContext,
    task: &TaskRef,
    options: BackfillOptions,
) -> Result<v1::BackfillReply, ApiError> {
    api.read_barrier().await?;
    let now = api.leader_time().await?;
    let snapshot = load_task(api, task)?;

    let owned = api.clone();
    let work = move || -> Result<Reply, ApiError> {
        let command = build_backfill_command(&owned, snapshot, options, now)?;
        let mut tables = StagedView::new(owned.replica.view());
        apply_to_staged_tables(&mut tables, now, vec![context.to_proposal_item(command)])
    };
    let reply = api.compute(work).await??;

    let mut reply = to_wire::backfill_reply(&reply).ok_or_else(key_reused_error)?;
    for planned in &mut reply.runs {
        planned.run = None;
    }
    Ok(reply)
}

/// Returns the command that backfills the task's occurrences in the requested range.
fn build_backfill_command(
    api: &CallerApi,
    snapshot: TaskSnapshot,
    options: BackfillOptions,
    now: Timestamp,
) -> Result<Command, Rejection> {
    let BackfillOptions { from, to, at_once, repeat } = options;
    let task = TaskRef::Id(snapshot.id);
    let generation = snapshot.status.generation;

    let recurrence = compile_schedule(&snapshot.task.spec, &*api.zones)?;
    let occurrences = Occurrences::new(&recurrence, &snapshot.calendars);
    let times = plan_backfill(&occurrences, from, to, now)?;
    if !repeat {
        reject_if_run_by_predecessor(api, snapshot.task, &times)?;
    }

    Ok(Command::Backfill { task, generation, times, at_once, repeat })
}

/// Refuses occurrences that a dequeued task of the same name has finished. A task that is removed
/// and created again has none of the old outcomes, so `apply` would not leave these occurrences
/// out.
fn reject_if_run_by_predecessor(
    api: &CallerApi,
    task: Task,
    times: &[Timestamp],
) -> Result<(), Rejection> {
    let view = api.replica.view();
    let name =
        TaskRef::Name { namespace: task.spec.namespace, name: task.spec.name.unwrap_or_default() };
    let Some(old) = reads::find_dequeued(&view, &api.caller.access, &name) else {
        return Ok(());
    };

    let has_finished =
        |at: Timestamp| outcome_at(&view, old, at).or_stop() == Some(OccurrenceOutcome::Finished);
    if let Some(at) = times.iter().rfind(|at| has_finished(**at)) {
        let message = format!(
            "the dequeued task {old} of this name has run for {at}; begin later, or add --repeat"
        );
        return Err(Rejection::invalid("from", message));
    }
    Ok(())
}

/// Applies commands to staged tables for a dry run, ignoring their request keys. Returns the reply
/// to the last command.
pub(crate) fn apply_to_staged_tables(
    tables: &mut StagedView<impl View>,
    now: Timestamp,
    items: Vec<CommandWithOrigin>,
) -> Result<Reply, ApiError> {
    let items = items.into_iter().map(|item| CommandWithOrigin { request: None, ..item }).collect();
    let entry = Entry { term: 0, epoch: 0, now, items };

    // Any log position will do: it is only used to name attempts and lines of the audit log.
    let position = LogPosition { index: 1, term: 0 };
    let mut outcomes = apply_entry(tables, position, &entry).or_stop();

    match outcomes.pop() {
        Some(outcome) => Ok(outcome.reply?),
        None => Err(status::internal_error("a dry run without a command").into()),
    }
}
