//! `Due`: makes runs ready after a delay or a rate, stops runs that have not finished in time, and ends children that have waited for their worker.

use super::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::ids::RunId;
use crate::limits;
use crate::run::WaitReason::{Absent, Blocked, Delayed, Needing};
use crate::run::{Run, RunState};
use crate::schedule::format_duration;
use crate::tables::View;
use crate::time::Timestamp;

/// Returns when `Due` concerns a run that has not ended.
pub(super) fn due_at(run: &Run) -> Option<Timestamp> {
    let of_state = match run.state {
        RunState::Pending(Delayed { until } | Absent { until } | Needing { until }) => Some(until),
        RunState::Pending(Blocked) => run.rate_timer,
        RunState::Lost { .. } => run.child.as_ref().and_then(|child| child.lost_until),
        _ => None,
    };
    of_state.into_iter().chain(deadline(run)).min()
}

/// Returns when a run is stopped unless it has finished. A run that an operator backfills or retries begins after its time, and has no
/// deadline.
pub(super) fn deadline(run: &Run) -> Option<Timestamp> {
    let cannot_be_stopped = run.stopping.is_some() || run.state.is_terminal() || run.state.is_lost();
    if cannot_be_stopped || run.tries_before.is_some() || run.origin.is_backfill() {
        return None;
    }
    let within = i64::try_from(run.policy.finish_within_ms?).unwrap_or(i64::MAX);
    Some(run.scheduled_at.plus_millis(within))
}

pub(super) fn process_due_runs<V: View>(ctx: &mut ApplyContext<'_, V>, runs: &[RunId]) -> Result<Reply, HandlerError> {
    let (mut count, mut more) = (0, false);
    for id in runs.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            more = true;
            break;
        }
        let Some(old) = ctx.find_run(*id)? else { continue };
        if ctx.is_wait_for_needs_over(&old) {
            let old_status = ctx.status(id.task)?;
            let mut status = old_status.clone();
            ctx.end_wait_for_needs(&mut status, &old)?;
            ctx.set_status(id.task, Some(&old_status), Some(&status))?;
            count += 1;
            continue;
        }
        if deadline(&old).is_some_and(|deadline| deadline <= ctx.now()) {
            let within = format_duration(old.policy.finish_within_ms.unwrap_or(0));
            let reason = format!("not finished within {within} of its scheduled time");
            let old_status = ctx.status(id.task)?;
            let mut status = old_status.clone();
            ctx.stop_run(&mut status, &old, RunState::Failed, &reason)?;
            ctx.set_status(id.task, Some(&old_status), Some(&status))?;
            count += 1;
            continue;
        }
        let is_lost = old.state.is_lost();
        if (is_lost || matches!(old.state, RunState::Pending(Absent { .. })))
            && due_at(&old).is_some_and(|at| at <= ctx.now())
        {
            let old_status = ctx.status(id.task)?;
            let mut status = old_status.clone();
            if is_lost {
                ctx.stop_run(&mut status, &old, RunState::Failed, "lost, and no result was reported")?;
            } else {
                ctx.end_wait_for_worker(&mut status, &old)?;
            }
            ctx.set_status(id.task, Some(&old_status), Some(&status))?;
            count += 1;
            continue;
        }
        if old.state == RunState::Pending(Blocked) && old.rate_timer.is_some() {
            ctx.end_rate_timer(&old)?;
            count += 1;
        }
        if let RunState::Pending(Delayed { until }) = old.state
            && (until <= ctx.now() || old.is_delayed_before_clock_reset(ctx.now()))
        {
            let old_status = ctx.status(id.task)?;
            let mut status = old_status.clone();
            ctx.end_delay(&mut status, &old)?;
            if status != old_status {
                ctx.set_status(id.task, Some(&old_status), Some(&status))?;
            }
            count += 1;
        }
    }
    Ok(Reply::Count { count, more })
}
