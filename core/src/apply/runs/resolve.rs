//! Handles `Resolve`, with which a user sets the outcome of a run that is LOST or whose worker's
//! lease has expired.
//!
//! A run is LOST if its worker disappeared during an attempt that must not be repeated. The cluster
//! cannot know whether the work was done, so it waits for the worker's report, or for a user who
//! finds out. The user declares the run finished or failed, or has it run again. The task's
//! [ledger](crate::history::ledger) records who decided what.

use super::complete::restore_lost_run;
use super::{InitialRunState, end_attempt};
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued, wrong_run_state};
use crate::apply::jobs::enqueue::require_free_key;
use crate::apply::runs::children::state_for_new_child;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::overlap::{defer_if_overlapping, release_next_deferred_run};
use crate::apply::runs::{end_run, manual_run_state, update_task_state};
use crate::apply::workers::session::is_lease_expired;
use crate::command::Reply;
use crate::history::ledger::LedgerLineContent;
use crate::ids::RunId;
use crate::run::WaitReason::{Deferred, Delayed, Paused, Ready};
use crate::run::reason::RunReason;
use crate::run::{AttemptEnd, LostRunOutcome, Run, RunState};
use crate::task::TaskStatus;

/// Ends the attempt whose outcome is unknown, and lets its run fail, finish or start again.
pub(crate) fn resolve_lost_run(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    resolution: LostRunOutcome,
) -> Result<Reply, HandlerError> {
    let old = ctx.run(id)?;
    let token = match old.state {
        RunState::Lost { token } => token,
        RunState::Running { token, session } if is_lease_expired(ctx, session)? => token,
        _ => {
            let expected = "only a run that is LOST, or whose worker is silent, can be resolved";
            return Err(wrong_run_state(&old, expected).into());
        }
    };
    let old_status = ctx.status(id.task)?;
    let mut status = old_status.clone();

    let mut new = old.clone();
    end_attempt(&mut new, token, AttemptEnd::Resolved);
    let fact = LedgerLineContent::Resolved { run: id, resolution, principal: ctx.by.clone() };
    ctx.append_ledger_line(id.task, &mut status, fact)?;

    let reason = RunReason::Resolved { outcome: resolution, by: ctx.by.clone() };
    match resolution {
        LostRunOutcome::Failed => end_run(ctx, &mut status, &old, new, RunState::Failed, reason)?,
        LostRunOutcome::Finished => {
            // The resolved attempt has reported no result. If the run has one, an earlier attempt
            // left it for the next attempt, and downstream tasks must not take it for the final
            // one.
            new.result.clear();
            end_run(ctx, &mut status, &old, new, RunState::Finished, reason)?;
        }
        LostRunOutcome::Retry => retry_lost_run(ctx, &mut status, &old, new, reason)?,
    }

    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Run { run: Some(id), task: id.task })
}

/// Gives a resolved run a new round of tries, and stores it. The caller must store `status`.
fn retry_lost_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    reason: RunReason,
) -> Result<(), HandlerError> {
    let task = old.id.task;
    reject_if_dequeued(task, status, "runs of a dequeued task cannot be retried")?;
    require_free_key(ctx, old)?;

    new.reason = reason;
    new.stopping = None;
    new.tries.before_retry = Some(new.tries.count);
    if new.child.is_none() {
        new.adopt_policy(status);
    }

    new.state = state_for_retried_run(ctx, status, old, &new)?;
    if old.state.uses_capacity() {
        defer_if_overlapping(ctx, status, &mut new)?;
    }
    restore_lost_run(status, &new);
    ctx.update_run(old, &new)?;

    release_next_deferred_run(ctx, status, task)?;
    update_task_state(ctx, status, None);
    Ok(())
}

/// Returns the state in which a resolved run waits for its next attempt.
///
/// If `old` was still running on a silent worker, it is one of its task's live runs and has a place
/// in its concurrency group, so it need not wait for that place again. A LOST run has given up
/// both, and must pass the overlap policy like a run that an operator starts. Calls and child runs
/// have rules of their own.
fn state_for_retried_run(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: &Run,
    new: &Run,
) -> Result<RunState, HandlerError> {
    let was_running = old.state.uses_capacity();
    if new.call.is_some() || (new.child.is_some() && was_running) {
        return Ok(state_for_due_run(ctx, status, new)?);
    }
    if new.child.is_some() {
        return Ok(state_for_new_child(ctx, status, new)?);
    }

    if was_running {
        if new.policy.group != old.policy.group {
            // The run's concurrency group has changed. Mark the run as delayed until now, because
            // entering the delayed state frees its place in the old group.
            return Ok(RunState::Pending(Delayed { until: ctx.now() }));
        }
        // The run keeps its place in its concurrency group.
        let wait_reason = if status.pause.is_some() { Paused } else { Ready };
        return Ok(RunState::Pending(wait_reason));
    }

    let parent = old.subtask.as_ref().map(|link| link.parent);
    match manual_run_state(ctx, old.id.task, status, &old.origin, parent)? {
        InitialRunState::Ready => Ok(state_for_due_run(ctx, status, new)?),
        InitialRunState::Deferred => Ok(RunState::Pending(Deferred)),
    }
}
