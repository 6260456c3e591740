//! `Retry`: gives a failed or terminated run a new round of tries, or ends the delay of a waiting
//! run.

use super::InitialRunState;
use crate::apply::access::namespace::require_task_quota;
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued, wrong_run_state};
use crate::apply::dependencies::needs::new_needs;
use crate::apply::jobs::enqueue::require_free_key;
use crate::apply::jobs::retry_call;
use crate::apply::runs::children::unfinished_children_of_task;
use crate::apply::runs::due::wake_run;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::{fail_run, manual_run_state, update_task_state};
use crate::command::Reply;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::run::WaitReason::{Deferred, Delayed};
use crate::run::reason::{RequeueReason, RunReason};
use crate::run::{AttemptEnd, Run, RunState};
use crate::task::{RetryPolicy, TaskStatus};

pub(crate) fn retry(ctx: &mut ApplyContext<'_>, id: RunId) -> Result<Reply, HandlerError> {
    let old_run = ctx.run(id)?;
    let old = ctx.status(id.task)?;
    let mut status = old.clone();
    let reply = Reply::Run { run: Some(id), task: id.task };
    if matches!(old_run.state, RunState::Pending(Delayed { .. })) {
        wake_run(ctx, &old_run)?;
        return Ok(reply);
    }
    if let Some(parent) = old_run.parent() {
        return Err(wrong_run_state(
            &old_run,
            &format!("it is a child; retry its parent, run {parent}"),
        )
        .into());
    }
    if !matches!(old_run.state, RunState::Failed | RunState::Terminated) {
        let expected =
            "only a FAILED, TERMINATED or delayed run can be retried; use `resolve` for a LOST one";
        return Err(wrong_run_state(&old_run, expected).into());
    }
    reject_if_dequeued(id.task, &old, "runs of a dequeued task cannot be retried")?;
    if old_run.call.is_some() {
        if old.is_cancelling_calls() {
            return Err(wrong_run_state(
                &old_run,
                "the calls of its job are being cancelled; retry it afterwards",
            )
            .into());
        }
        require_free_key(ctx, &old_run)?;
        retry_call(ctx, &old_run)?;
        return Ok(reply);
    }
    if !old.uses_task_quota() {
        require_task_quota(ctx, &old.namespace)?;
    }
    let place = manual_run_state(
        ctx,
        id.task,
        &old,
        &old_run.origin,
        old_run.subtask.as_ref().map(|link| link.parent),
    )?;
    let mut run = old_run.clone();
    begin_new_round(&mut run);
    run.adopt_policy(&status);
    if run.origin.yields() {
        insert_sorted(&mut status.yielding, id.number);
    }
    if run.has_unmet_needs() {
        run.needs = new_needs(ctx, &status, &run.origin)?;
    }
    run.state = match place {
        InitialRunState::Ready => {
            status.add_live_run(&run);
            state_for_due_run(ctx, &status, &run)?
        }
        InitialRunState::Deferred => {
            insert_sorted(&mut status.deferred, id.number);
            RunState::Pending(Deferred)
        }
    };
    ctx.update_run(&old_run, &run)?;
    status.failed = status.failed.saturating_sub(1);
    status.failed_kept = status.failed_kept.saturating_sub(1);
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id.task, &old, &status)?;
    Ok(reply)
}

/// Applies a changed retry policy (number of tries and delays) to the runs that wait for their next
/// try. The caller must store `status`.
pub(crate) fn apply_changed_tries(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    before: RetryPolicy,
) -> Result<(), StorageFault> {
    let tries = status.policy.tries;
    let listed = status.deferred.iter().chain(&status.live);
    let mut ids: Vec<RunId> = listed.map(|number| RunId::new(task, *number)).collect();
    ids.extend(unfinished_children_of_task(ctx, task)?);
    for id in ids {
        // The run may be gone by now. Failing a child earlier in this loop can end other runs,
        // which retention may then delete.
        let Some(old) = ctx.find_run(id)? else { continue };
        let done = old.tries_in_round();
        let has_failed =
            old.attempts.last().is_some_and(|last| last.ended == Some(AttemptEnd::Failure));
        if done == 0 || !has_failed || old.state.is_terminal() {
            continue;
        }
        let mut new = old.clone();
        if let RunReason::Requeued(RequeueReason::TryFailed { max, cause, is_backoff, .. }) =
            &mut new.reason
        {
            *max = tries.max;
            if done >= tries.max {
                new.reason = RunReason::Failed(cause.clone());
            } else if *is_backoff && let RunState::Pending(Delayed { until }) = &mut new.state {
                let delay_ms = |tries: RetryPolicy| {
                    i64::try_from(tries.delay_after(id, done)).unwrap_or(i64::MAX)
                };
                *until = until.plus_millis(delay_ms(tries) - delay_ms(before));
            }
        }
        if done >= tries.max {
            fail_run(ctx, status, &old, new.reason)?;
            continue;
        }
        ctx.update_run(&old, &new)?;
    }
    Ok(())
}

/// Resets an ended run's counters, so that it gets the full number of tries again.
pub(crate) fn begin_new_round(run: &mut Run) {
    run.tries.before_retry = Some(run.tries.count);
    run.tries.losses = 0;
    run.snoozes.count = 0;
    run.snoozes.since = None;
    run.times.ended_at = None;
    run.reason = RunReason::Retried;
}

pub(crate) fn insert_sorted(numbers: &mut Vec<u64>, number: u64) {
    let at = numbers.partition_point(|other| *other < number);
    numbers.insert(at, number);
}
