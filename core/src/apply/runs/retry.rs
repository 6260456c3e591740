//! Handles `Retry`, with which an operator has a run attempted again. Also applies a changed retry
//! policy to the runs that wait for their next try.
//!
//! A *try* is an attempt that counts against the task's limit, and a *round* is one full allowance
//! of tries. The count of tries is never set back for a new round: `Tries::before_retry` records
//! where the round began.
//!
//! | The run | What `Retry` does |
//! |---|---|
//! | is delayed | It ends the delay, and begins no new round. |
//! | is FAILED or TERMINATED | It begins a new round, except for a child run. |
//! | is in any other state | It is rejected. |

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
use crate::run::{AttemptEnd, Run, RunState, add_starter};
use crate::task::{RetryPolicy, TaskStatus};

/// Handles `Retry`.
pub(crate) fn retry(ctx: &mut ApplyContext<'_>, id: RunId) -> Result<Reply, HandlerError> {
    let run = ctx.run(id)?;
    let status = ctx.status(id.task)?;
    let reply = Reply::Run { run: Some(id), task: id.task };

    if matches!(run.state, RunState::Pending(Delayed { .. })) {
        wake_run(ctx, &run)?;
        return Ok(reply);
    }

    if let Some(parent) = run.parent() {
        let expected = format!("it is a child; retry its parent, run {parent}");
        return Err(wrong_run_state(&run, &expected).into());
    }
    if !matches!(run.state, RunState::Failed | RunState::Terminated) {
        let expected =
            "only a FAILED, TERMINATED or delayed run can be retried; use `resolve` for a LOST one";
        return Err(wrong_run_state(&run, expected).into());
    }
    reject_if_dequeued(id.task, &status, "runs of a dequeued task cannot be retried")?;
    let run = note_reviver(ctx, run)?;

    if run.call.is_some() {
        if status.is_cancelling_calls_of(run.group_key()) {
            let expected = "the calls of its job are being cancelled; retry it afterwards";
            return Err(wrong_run_state(&run, expected).into());
        }
        require_free_key(ctx, &run)?;
        retry_call(ctx, &run)?;
    } else {
        retry_ended_run(ctx, &status, &run)?;
    }
    Ok(reply)
}

/// Counts the caller as a starter of a run that was cancelled, because its first starter may have
/// withdrawn it. Returns the run as it is stored.
fn note_reviver(ctx: &mut ApplyContext<'_>, old: Run) -> Result<Run, StorageFault> {
    if old.state != RunState::Terminated {
        return Ok(old);
    }

    let mut run = old.clone();
    add_starter(&mut run.creator.other_starters, &ctx.by);
    ctx.update_run(&old, &run)?;
    Ok(run)
}

/// Gives a failed or terminated run a new round of tries, with its task's current policies. Stores
/// the run and the status. The run must not be a call.
fn retry_ended_run(
    ctx: &mut ApplyContext<'_>,
    old_status: &TaskStatus,
    old: &Run,
) -> Result<(), HandlerError> {
    let id = old.id;

    // The retry revives a task that has ended, so the task counts against the quota again.
    if !old_status.uses_task_quota() {
        require_task_quota(ctx, &old_status.namespace)?;
    }
    let parent = old.subtask.as_ref().map(|link| link.parent);
    let initial_state = manual_run_state(ctx, id.task, old_status, &old.origin, parent)?;

    let mut status = old_status.clone();
    let mut run = old.clone();
    begin_new_round(&mut run);
    run.adopt_policy(&status);
    if run.origin.yields() {
        insert_sorted(&mut status.yielding, id.number);
    }
    if run.has_unmet_needs() {
        run.needs = new_needs(ctx, &status, &run.origin)?;
    }

    run.state = match initial_state {
        InitialRunState::Ready => {
            status.add_live_run(&run);
            state_for_due_run(ctx, &status, &run)?
        }
        InitialRunState::Deferred => {
            insert_sorted(&mut status.deferred, id.number);
            RunState::Pending(Deferred)
        }
    };
    ctx.update_run(old, &run)?;

    status.failed = status.failed.saturating_sub(1);
    status.failed_kept = status.failed_kept.saturating_sub(1);
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id.task, old_status, &status)?;
    Ok(())
}

/// Applies a changed retry policy (number of tries and delays) to the runs that wait for their next
/// try. The caller must store `status`.
pub(crate) fn apply_changed_tries(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    before: RetryPolicy,
) -> Result<(), StorageFault> {
    let policy = status.policy.tries;
    let numbers = status.deferred.iter().chain(&status.live);
    let mut ids: Vec<RunId> = numbers.map(|number| RunId::new(task, *number)).collect();
    ids.extend(unfinished_children_of_task(ctx, task)?);

    for id in ids {
        // The run may be gone by now. Failing a child earlier in this loop can end other runs,
        // which retention may then delete.
        let Some(old) = ctx.find_run(id)? else { continue };
        let tries_done = old.tries_in_round();
        let has_failed =
            old.attempts.last().is_some_and(|last| last.ended == Some(AttemptEnd::Failure));
        if tries_done == 0 || !has_failed || old.state.is_terminal() {
            continue;
        }

        if tries_done >= policy.max {
            // The new policy leaves no try, so the run fails with the cause of its last try.
            let reason = match &old.reason {
                RunReason::Requeued(RequeueReason::TryFailed { cause, .. }) => {
                    RunReason::Failed(cause.clone())
                }
                reason => reason.clone(),
            };
            fail_run(ctx, status, &old, reason)?;
        } else {
            let mut new = old.clone();
            reschedule_next_try(&mut new, before, policy);
            ctx.update_run(&old, &new)?;
        }
    }
    Ok(())
}

/// Adapts a run that waits after a failed try to a new retry policy. Its delay changes only if it
/// came from the old policy.
fn reschedule_next_try(run: &mut Run, old_policy: RetryPolicy, new_policy: RetryPolicy) {
    let id = run.id;
    let tries_done = run.tries_in_round();
    let RunReason::Requeued(RequeueReason::TryFailed { max, is_backoff, .. }) = &mut run.reason
    else {
        return;
    };
    *max = new_policy.max;

    if *is_backoff && let RunState::Pending(Delayed { until }) = &mut run.state {
        let delay_ms = |policy: RetryPolicy| {
            i64::try_from(policy.delay_after(id, tries_done)).unwrap_or(i64::MAX)
        };
        *until = until.plus_millis(delay_ms(new_policy) - delay_ms(old_policy));
    }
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

/// Inserts a run number into a list that is in ascending order.
pub(crate) fn insert_sorted(numbers: &mut Vec<u64>, number: u64) {
    let at = numbers.partition_point(|other| *other < number);
    numbers.insert(at, number);
}
