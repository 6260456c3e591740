//! Groups a job's failed calls by their cause. Each cause has a problem of its own, so that a known
//! failure does not hide a new one. The problem stays open until the last of its calls is retried,
//! dismissed or deleted.

use crate::alerts::problem::ProblemId;
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::apply::alerts::problems::{close_problem, open_problem};
use crate::apply::ctx::ApplyContext;
use crate::apply::jobs::enqueue::add_call;
use crate::error::StorageFault;
use crate::hash::stable_hash;
use crate::jobs::calls::FailureCause;
use crate::jobs::{CallOptions, FAILURE_JOB, NewCall, ReleaseId};
use crate::limits::FAILURE_CAUSES_MAX;
use crate::run::{Run, RunState};
use crate::tables::{Key, keys};
use crate::task::{Task, TaskState, TaskStatus};

/// Sets the cause of a call that has failed or is LOST.
pub(super) fn classify_failure(ctx: &ApplyContext<'_>, run: &mut Run) -> Result<(), StorageFault> {
    let (Some(call), RunState::Failed | RunState::Lost { .. }) = (&mut run.call, run.state) else {
        return Ok(());
    };
    let task = run.id.task;
    let id = stable_hash(run.reason.fingerprint().as_bytes()) as u32;
    let has_place = ctx.get::<FailureCause>(&Key::FailureCause(task, id))?.is_some()
        || keys::FailureCause::with(task).scan(&ctx.staged, FAILURE_CAUSES_MAX)?.len()
            < FAILURE_CAUSES_MAX;
    call.cause = Some(if has_place { id } else { FailureCause::OTHERS });
    Ok(())
}

/// Updates the counters of causes after a call was written or deleted.
pub(super) fn count_failure(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let [before, after] = [old, new].map(|run| run?.failure_cause());
    if before == after {
        return Ok(());
    }
    if let Some((run, id)) = old.zip(before) {
        let key = Key::FailureCause(run.id.task, id);
        if let Some(cause) = ctx.get::<FailureCause>(&key)?.filter(|cause| cause.count > 1) {
            ctx.put(&key, &FailureCause { count: cause.count - 1, ..cause });
        } else {
            ctx.delete(&key);
            let problem = ProblemId::for_cause(&run.namespace, run.id.task, id);
            close_problem(ctx, &problem, Incident::CallsSettled(run.reason.clone()))?;
        }
    }
    if let Some((run, id)) = new.zip(after) {
        let key = Key::FailureCause(run.id.task, id);
        let count = ctx.get(&key)?.map_or(0, |cause: FailureCause| cause.count) + 1;
        let reason = run.reason.clone();
        let at = ctx.now();
        ctx.put(&key, &FailureCause { id, count, newest: run.id.number, reason, at });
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
    let count = ctx
        .get(&Key::FailureCause(run.id.task, cause))?
        .map_or(0, |cause: FailureCause| cause.count);
    if count < status.policy.alert_after.into() || status.state == TaskState::Terminated {
        return Ok(());
    }
    let incident = Incident::CallsFailed { run: RunSummary::new(run, ctx.now()), cause, count };
    let report = Report::for_run(&ctx.staged, run, incident)?;
    open_problem(ctx, ProblemId::for_cause(&run.namespace, run.id.task, cause), |_| report)
}

/// Remembers a run of a job that has just failed or become LOST. [`call_failure_job`]
/// follows after the command, when no handler holds a changed status any more.
pub(crate) fn note_failure_of_job(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) {
    let has_failed = |run: &Run| run.state == RunState::Failed || run.state.is_lost();
    let new =
        new.filter(|run| has_failed(run) && !old.is_some_and(has_failed) && run.child.is_none());
    ctx.failed_job_runs
        .extend(new.filter(|run| run.call.is_some() || run.releases.is_some()).cloned());
}

/// Calls the application's [`FAILURE_JOB`] if one release has published both that job and the
/// failed job. Otherwise the run's queue might have no worker for the call. The quota cannot
/// refuse this call.
pub(super) fn call_failure_job(
    ctx: &mut ApplyContext<'_>,
    failed: Run,
) -> Result<(), StorageFault> {
    let Some(Task { spec, .. }) = ctx.get(&Key::Task(failed.id.task))? else { return Ok(()) };
    let Some((app, _)) = spec.name.as_ref().and_then(|name| name.split_once('.')) else {
        return Ok(());
    };
    let job = format!("{app}.{FAILURE_JOB}");
    let Some(task) =
        ctx.get(&Key::Name(&spec.namespace, &job))?.filter(|task| *task != failed.id.task)
    else {
        return Ok(());
    };
    let own =
        ctx.find_status(failed.id.task)?.and_then(|status| status.releases()).unwrap_or_default();
    // A call can expire although no release knows its job. Any release may report that.
    let is_own = |release: &ReleaseId| own.is_empty() || own.contains(release);
    let is_published = |status: &TaskStatus| status.releases().iter().flatten().any(is_own);
    let Some(old) = ctx.find_status(task)?.filter(is_published) else { return Ok(()) };
    let CallOptions { queue, headers, .. } =
        failed.call.map(|call| call.options).unwrap_or_default();
    let call = NewCall {
        arguments: format!(r#"{{"run":"{}"}}"#, failed.id).into(),
        options: CallOptions {
            queue: queue.or(spec.action.queue),
            headers,
            ..CallOptions::default()
        },
        ..NewCall::default()
    };
    // `by` and `trace` need no restoring, because each command sets them.
    ctx.by = failed.creator.name;
    ctx.trace = failed.creator.trace;
    let mut status = old.clone();
    add_call(ctx, task, &mut status, &call)?;
    ctx.update_status(task, &old, &status)
}

/// Marks a failed call as needing no attention. It stays FAILED, and can still be retried.
pub(crate) fn dismiss_call(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<(), StorageFault> {
    let mut new = old.clone();
    if let Some(call) = &mut new.call {
        call.cause = None;
    }
    ctx.update_run(old, &new)
}
