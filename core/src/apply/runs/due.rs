//! Handles `Due`, which processes the expired timers of runs.
//!
//! [`due_at`] gives the earliest timer of a run. When that time has come, the leader proposes `Due`
//! for the run. The run may have changed in between, so the handler checks the timers again, and
//! acts on the first of these cases that applies:
//!
//! | The run | What happens |
//! |---|---|
//! | has ended while a step still waits for subtasks | The subtasks are cancelled. |
//! | has a timer from before the clock was set back | The timer begins again. |
//! | is a call that has not started by its expiry time | The call ends. |
//! | has waited for upstream runs as long as it may | It fails. |
//! | has passed its [`deadline`] | It is stopped. |
//! | is a child that has been LOST for too long | It fails. |
//! | is a child whose worker has been absent for too long | That wait ends. |
//! | has the timer of its group's rate limit | The runs that the rate allows are unblocked. |
//! | has the timer of its group key's rate limit | The key admits calls again. |
//! | has reached the end of its delay | Its due steps close, and it is woken. |

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::needs::{end_wait_for_needs, is_wait_for_needs_over};
use crate::apply::jobs::backlog::{end_call_if_unwanted, wake_group_key};
use crate::apply::runs::children::end_wait_for_worker;
use crate::apply::runs::group::{end_rate_timer, set_rate_timer};
use crate::apply::runs::overlap::end_delay;
use crate::apply::runs::stop_run;
use crate::apply::steps::close_due_steps;
use crate::apply::steps::subtasks::cancel_subtasks;
use crate::command::Reply;
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::limits;
use crate::run::WaitReason::{Absent, Backlog, Blocked, Delayed, Needing};
use crate::run::reason::StopReason;
use crate::run::{Run, RunState};
use crate::time::Timestamp;

/// Returns the next time at which `Due` must process a run: the end of its wait, its deadline, or
/// the expiry of a call. A run that has ended with unfinished subtasks is due from its end on, so
/// that they are cancelled.
pub(crate) fn due_at(run: &Run) -> Option<Timestamp> {
    let state_timer = match run.state {
        RunState::Pending(Delayed { until } | Absent { until } | Needing { until }) => Some(until),
        RunState::Pending(Blocked | Backlog) => run.rate_timer,
        RunState::Lost { .. } => run.child.as_ref().and_then(|child| child.lost_until),
        _ => run.abandoned_gather().and(run.times.ended_at),
    };
    [state_timer, deadline(run), run.call_expiry()].into_iter().flatten().min()
}

/// Returns the deadline at which an unfinished run is stopped. Backfilled and manually retried runs
/// have no deadline, because they begin after their scheduled time.
pub(crate) fn deadline(run: &Run) -> Option<Timestamp> {
    let cannot_be_stopped =
        run.stopping.is_some() || run.state.is_terminal() || run.state.is_lost();
    if cannot_be_stopped || run.tries.before_retry.is_some() || run.origin.is_backfill() {
        return None;
    }
    Some(run.scheduled_at.later_by(run.policy.finish_within_ms?))
}

/// Handles `Due`. The reply counts the runs for which something was due.
pub(crate) fn process_due_runs(
    ctx: &mut ApplyContext<'_>,
    runs: &[RunId],
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    let mut more = false;
    for id in runs.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            more = true;
            break;
        }

        let Some(run) = ctx.find_run(*id)? else { continue };
        let was_due = process_due_run(ctx, &run)?;
        if was_due {
            count += 1;
        }
    }
    Ok(Reply::Count { count, more })
}

/// Acts on the first timer of a run that has expired, in the order of the table at the top of this
/// file. Returns false if nothing was due yet.
fn process_due_run(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<bool, HandlerError> {
    let task = run.id.task;
    let now = ctx.now();

    if let Some(name) = run.abandoned_gather() {
        cancel_subtasks(ctx, run, name)?;
        return Ok(true);
    }

    if let Some(restarted) = run.with_timers_restarted(now) {
        // A suspended run gets its time from its steps, which its next attempt opens again.
        if run.is_suspended() {
            wake_run(ctx, run)?;
        } else {
            ctx.update_run(run, &restarted)?;
        }
        return Ok(true);
    }

    if run.call_expiry().is_some_and(|expires| expires <= now) {
        ctx.change_status(task, |ctx, status| {
            end_call_if_unwanted(ctx, status, run)?;
            Ok(())
        })?;
        return Ok(true);
    }

    if is_wait_for_needs_over(ctx, run) {
        ctx.change_status(task, |ctx, status| end_wait_for_needs(ctx, status, run))?;
        return Ok(true);
    }

    if deadline(run).is_some_and(|deadline| deadline <= now) {
        let reason = StopReason::Deadline(run.policy.finish_within_ms.unwrap_or(0));
        ctx.change_status(task, |ctx, status| stop_run(ctx, status, run, reason))?;
        return Ok(true);
    }

    process_state_timer(ctx, run)
}

/// Handles the timer that belongs to a run's state. Returns false if the state has no timer, or if
/// the timer is not due yet.
fn process_state_timer(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<bool, HandlerError> {
    let task = run.id.task;
    let now = ctx.now();
    let is_due = due_at(run).is_some_and(|at| at <= now);

    match run.state {
        RunState::Lost { .. } if is_due => {
            let reason = StopReason::NeverReported;
            ctx.change_status(task, |ctx, status| stop_run(ctx, status, run, reason))?;
        }
        RunState::Pending(Absent { .. }) if is_due => {
            ctx.change_status(task, |ctx, status| end_wait_for_worker(ctx, status, run))?;
        }
        // A rate timer is always computed again, because a clock that was ahead may have set it.
        RunState::Pending(Blocked) if run.rate_timer.is_some() => end_rate_timer(ctx, run)?,
        RunState::Pending(Backlog) if run.rate_timer.is_some() => {
            set_rate_timer(ctx, run, None)?;
            wake_group_key(ctx, run);
        }
        RunState::Pending(Delayed { .. }) if is_due => {
            let run = close_due_steps(ctx, run)?;
            wake_run(ctx, &run)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Ends the delay of a run.
pub(crate) fn wake_run(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<(), StorageFault> {
    let Some(old) = ctx.find_status(run.id.task)? else { return Ok(()) };
    let mut status = old.clone();
    end_delay(ctx, &mut status, run)?;

    // The task's status usually stays the same, so save a write by storing the status only if
    // it has changed.
    if status != old {
        ctx.update_status(run.id.task, &old, &status)?;
    }
    Ok(())
}
