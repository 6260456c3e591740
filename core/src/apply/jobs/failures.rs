//! What happens when a run of a [job](crate::jobs) fails for good or is LOST.
//!
//! **Failed calls are grouped by cause.** Calls that have failed in the same way share a
//! [`FailureCause`]. Each cause has a problem (an alert) of its own, so that a known failure does
//! not hide a new one. For a call that fails:
//!
//! 1. [`classify_failure`] writes the id of the cause into the call, before the call is stored.
//! 2. [`count_failure`] counts the call in the record of the cause, when the call is stored.
//! 3. [`report_failure`] opens the problem, once the cause has `alert_after` calls.
//!
//! The problem stays open until the last of its calls is retried, dismissed or deleted.
//!
//! **The application is told.** It may define a job with the name [`FAILURE_JOB`].
//! [`note_failure_of_job`] collects the failed runs, and [`call_failure_job`] later creates a call
//! of that job for each of them. While a run [`awaits_failure_job`], it is deleted only with
//! its task, after that was dequeued.

use crate::alerts::problem::ProblemId;
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::apply::alerts::problems::{close_problem, open_problem};
use crate::apply::ctx::ApplyContext;
use crate::apply::jobs::enqueue::add_call;
use crate::error::StorageFault;
use crate::hash::stable_hash;
use crate::ids::TaskId;
use crate::jobs::calls::{FailureCause, calls_with_external_id, failure_call_id};
use crate::jobs::{CallOptions, FAILURE_JOB, NewCall, ReleaseId};
use crate::limits::FAILURE_CAUSES_MAX;
use crate::run::reason::{RunReason, StopReason};
use crate::run::{Creator, Run, RunState, add_starter};
use crate::tables::{Key, keys};
use crate::task::{Task, TaskSpec, TaskState, TaskStatus};

/// Sets the cause of a call that has failed or is LOST. If the cause is new and the job already has
/// the maximum number of causes, the call gets [`FailureCause::OTHERS`].
pub(super) fn classify_failure(ctx: &ApplyContext<'_>, run: &mut Run) -> Result<(), StorageFault> {
    let Some(call) = &mut run.call else { return Ok(()) };
    if !matches!(run.state, RunState::Failed | RunState::Lost { .. }) {
        return Ok(());
    }

    let task = run.id.task;
    let id = stable_hash(run.reason.fingerprint().as_bytes()) as u32;
    let is_known = ctx.get::<FailureCause>(&Key::FailureCause(task, id))?.is_some();
    let gets_own_cause = is_known || has_room_for_cause(ctx, task)?;
    call.cause = Some(if gets_own_cause { id } else { FailureCause::OTHERS });
    Ok(())
}

fn has_room_for_cause(ctx: &ApplyContext<'_>, task: TaskId) -> Result<bool, StorageFault> {
    let causes = keys::FailureCause::with(task).scan(&ctx.staged, FAILURE_CAUSES_MAX)?;
    Ok(causes.len() < FAILURE_CAUSES_MAX)
}

/// Updates the counters of causes after a call was written or deleted.
pub(super) fn count_failure(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let old_cause = old.and_then(Run::failure_cause);
    let new_cause = new.and_then(Run::failure_cause);
    if old_cause == new_cause {
        return Ok(());
    }

    // The last call to leave a cause deletes it, and closes its problem.
    if let Some((run, id)) = old.zip(old_cause) {
        let key = Key::FailureCause(run.id.task, id);
        if let Some(cause) = ctx.get::<FailureCause>(&key)?.filter(|cause| cause.count > 1) {
            ctx.put_charged(
                &run.namespace,
                &key,
                &FailureCause { count: cause.count - 1, ..cause },
            )?;
        } else {
            ctx.delete_charged(&run.namespace, &key)?;
            let problem = ProblemId::for_cause(&run.namespace, run.id.task, id);
            close_problem(ctx, &problem, Incident::CallsSettled(run.reason.clone()))?;
        }
    }

    if let Some((run, id)) = new.zip(new_cause) {
        let key = Key::FailureCause(run.id.task, id);
        let count = ctx.get(&key)?.map_or(0, |cause: FailureCause| cause.count) + 1;
        let reason = run.reason.clone();
        let at = ctx.now();
        ctx.put_charged(
            &run.namespace,
            &key,
            &FailureCause { id, count, newest: run.id.number, reason, at },
        )?;
    }
    Ok(())
}

/// Opens or updates the problem for the cause of a call that has just failed.
pub(super) fn report_failure(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let Some(cause) = run.failure_cause() else { return Ok(()) };
    let record = ctx.get::<FailureCause>(&Key::FailureCause(run.id.task, cause))?;
    let count = record.map_or(0, |record| record.count);
    if count < status.policy.alert_after.into() || status.state == TaskState::Terminated {
        return Ok(());
    }

    let incident = Incident::CallsFailed { run: RunSummary::new(run, ctx.now()), cause, count };
    let report = Report::for_run(&ctx.staged, run, incident)?;
    let problem = ProblemId::for_cause(&run.namespace, run.id.task, cause);
    open_problem(ctx, problem, |_| report)
}

/// Remembers a run of a job that has just failed or become LOST, for [`call_failure_job`]. That
/// function must wait until the command has ended: it stores the status of a task, and a handler
/// that still holds a copy of that status would overwrite the change.
pub(crate) fn note_failure_of_job(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) {
    let Some(new) = new else { return };

    let has_failed =
        |run: &Run| run.state == RunState::Failed || run.state.is_lost() || is_left_undone(run);

    let has_just_failed = has_failed(new) && !old.is_some_and(has_failed);
    let belongs_to_job = new.call.is_some() || new.releases.is_some();
    if has_just_failed && belongs_to_job && new.child.is_none() {
        ctx.failed_job_runs.push(new.clone());
    }
}

/// Whether a run was terminated in a way that its application must hear of, as of a failure.
fn is_left_undone(run: &Run) -> bool {
    if run.state != RunState::Terminated {
        return false;
    }
    if run.steps.as_ref().is_some_and(|steps| steps.count > 0) {
        return true;
    }

    // The cluster learns of a step only at its end, so a run that has begun may be in its first
    // one. A run that replaces it takes over its work.
    let RunReason::Stopped(reason) = run.reason else { return false };
    let is_replaced = matches!(reason, StopReason::Replaced | StopReason::ReplacedManually);
    let is_interrupted = run.has_started() && !is_replaced;

    // A caller that waits on the external id would otherwise never return.
    is_interrupted || run.external_id().is_some()
}

/// Calls the application's [`FAILURE_JOB`] if one release has published both that job and the
/// failed job. Otherwise the run's queue might have no worker for the call. The quota cannot
/// refuse this call.
pub(super) fn call_failure_job(
    ctx: &mut ApplyContext<'_>,
    failed: Run,
) -> Result<(), StorageFault> {
    let Some(Task { spec, .. }) = ctx.get(&Key::Task(failed.id.task))? else { return Ok(()) };
    let Some((task, old)) = find_failure_job(ctx, failed.id.task, &spec)? else { return Ok(()) };

    let creator = creator_of_failure_call(ctx, &failed)?;
    let CallOptions { queue, headers, .. } =
        failed.call.map(|call| call.options).unwrap_or_default();
    let queue = queue.or(spec.action.queue);
    let external_id = Some(failure_call_id(failed.id));
    let call = NewCall {
        arguments: format!(r#"{{"run":"{}"}}"#, failed.id).into(),
        options: CallOptions { queue, headers, external_id, ..CallOptions::default() },
        ..NewCall::default()
    };

    let mut status = old.clone();
    add_call(ctx, task, &mut status, &call, creator)?;
    ctx.update_status(task, &old, &status)
}

/// Whether the [`FAILURE_JOB`] has yet to read a run. Its call holds only the run's id, so the run
/// must stay until that call has finished, or is cancelled or dismissed.
pub(crate) fn awaits_failure_job(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    if run.state == RunState::Finished {
        return Ok(false);
    }
    if ctx.failed_job_runs.iter().any(|failed| failed.id == run.id) {
        return Ok(true);
    }

    // A run that has failed several times has several calls. The newest reads the same run.
    let id = failure_call_id(run.id);
    match calls_with_external_id(&ctx.staged, &run.namespace, &id, None, 1)?.first() {
        Some(call) => Ok(!ctx.listed_run(*call)?.is_history()),
        None => Ok(false),
    }
}

/// Returns the creator of a failed run, with all callers that count as its starters.
fn creator_of_failure_call(ctx: &ApplyContext<'_>, failed: &Run) -> Result<Creator, StorageFault> {
    let mut creator = failed.creator.clone();
    for name in ctx.starters(failed)? {
        if name != creator.name {
            add_starter(&mut creator.other_starters, &name);
        }
    }
    Ok(creator)
}

/// Returns the id and the status of the [`FAILURE_JOB`] that handles the failures of the job
/// `failed_job`, whose definition is `spec`.
fn find_failure_job(
    ctx: &ApplyContext<'_>,
    failed_job: TaskId,
    spec: &TaskSpec,
) -> Result<Option<(TaskId, TaskStatus)>, StorageFault> {
    // A job's name has the form `APP.JOB`.
    let Some((app, _)) = spec.name.as_ref().and_then(|name| name.split_once('.')) else {
        return Ok(None);
    };
    let name = format!("{app}.{FAILURE_JOB}");
    let Some(task) = ctx.get::<TaskId>(&Key::Name(&spec.namespace, &name))? else {
        return Ok(None);
    };

    // A failure of the failure job calls nothing, because that could go on forever.
    if task == failed_job {
        return Ok(None);
    }

    let failed_status = ctx.find_status(failed_job)?;
    let failed_releases = failed_status.and_then(|status| status.releases()).unwrap_or_default();
    let Some(status) = ctx.find_status(task)? else { return Ok(None) };

    // One release must have published both jobs. As an exception, a call can expire while no
    // release knows its job, and then any release of the failure job may handle that.
    let may_report =
        |release: &ReleaseId| failed_releases.is_empty() || failed_releases.contains(release);
    if !status.releases().unwrap_or_default().iter().any(may_report) {
        return Ok(None);
    }
    Ok(Some((task, status)))
}

/// Marks a failed call as needing no attention. It stays FAILED, and can still be retried.
pub(crate) fn dismiss_call(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<(), StorageFault> {
    let mut new = old.clone();
    if let Some(call) = &mut new.call {
        call.cause = None;
    }
    ctx.update_run(old, &new)
}
