//! Handles `Resolve`, with which a user sets the outcome of a run that is LOST or whose worker's
//! lease has expired.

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
use crate::run::{AttemptEnd, LostRunOutcome, RunState};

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
            return Err(wrong_run_state(
                &old,
                "only a run that is LOST, or whose worker is silent, can be resolved",
            )
            .into());
        }
    };
    let old_status = ctx.status(id.task)?;
    let mut status = old_status.clone();
    let reason = RunReason::Resolved { outcome: resolution, by: ctx.by.clone() };
    let mut new = old.clone();
    end_attempt(&mut new, token, AttemptEnd::Resolved);
    let fact = LedgerLineContent::Resolved { run: id, resolution, principal: ctx.by.clone() };
    ctx.append_ledger_line(id.task, &mut status, fact);
    match resolution {
        LostRunOutcome::Failed => end_run(ctx, &mut status, &old, new, RunState::Failed, reason)?,
        LostRunOutcome::Finished => {
            // An earlier attempt left this result for the next attempt. Downstream tasks must not
            // get it.
            new.result.clear();
            end_run(ctx, &mut status, &old, new, RunState::Finished, reason)?;
        }
        LostRunOutcome::Retry => {
            reject_if_dequeued(id.task, &status, "runs of a dequeued task cannot be retried")?;
            require_free_key(ctx, &old)?;
            new.reason = reason;
            new.stopping = None;
            new.tries.before_retry = Some(new.tries.count);
            if new.child.is_none() {
                new.adopt_policy(&status);
            }
            new.state = if new.call.is_some() || new.child.is_some() && old.state.uses_capacity() {
                state_for_due_run(ctx, &status, &new)?
            } else if new.child.is_some() {
                state_for_new_child(ctx, &status, &new)?
            } else if old.state.uses_capacity() && new.policy.group != old.policy.group {
                // The run's concurrency group has changed. Mark the run as delayed until now,
                // because entering the delayed state frees its place in the old group.
                RunState::Pending(Delayed { until: ctx.now() })
            } else if old.state.uses_capacity() {
                // The run keeps its place in its concurrency group.
                status
                    .pause
                    .as_ref()
                    .map_or(RunState::Pending(Ready), |_| RunState::Pending(Paused))
            } else {
                match manual_run_state(
                    ctx,
                    id.task,
                    &status,
                    &old.origin,
                    old.subtask.as_ref().map(|link| link.parent),
                )? {
                    InitialRunState::Ready => state_for_due_run(ctx, &status, &new)?,
                    InitialRunState::Deferred => RunState::Pending(Deferred),
                }
            };
            if old.state.uses_capacity() {
                defer_if_overlapping(ctx, &mut status, &mut new)?;
            }
            restore_lost_run(&mut status, &new);
            ctx.update_run(&old, &new)?;
            release_next_deferred_run(ctx, &mut status, id.task)?;
            update_task_state(ctx, &mut status, None);
        }
    }
    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Run { run: Some(id), task: id.task })
}
