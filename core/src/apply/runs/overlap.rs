//! Decides which runs of a task wait for each other, by overlap policy and origin
//! ([`crate::run::origin`]).
//!
//! A run that waits for other runs of its task is *deferred*. Once it may proceed it is *live*,
//! even while it waits for something else, such as a worker or its next try. An *obstacle* is a
//! live run that keeps others deferred.
//!
//! Backfill runs *yield*, which means that they let other runs go first. All other runs are
//! *regular*. Backfill runs normally execute one at a time, and the active backfill run has the
//! task's *turn*. A regular run waits for a backfill run only if the backfill run has the turn. If
//! a backfill starts all its runs at once, none of them has the turn, so nothing waits for them.
//!
//! If a function in this module changes `status`, the caller must store it.

use super::InitialRunState;
use super::retry::insert_sorted;
use crate::apply::ctx::ApplyContext;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::{release_run, stop_run};
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::run::WaitReason::{Blocked, Deferred, Delayed, Needing, Paused, Ready};
use crate::run::reason::{RequeueReason, RunReason, StopReason};
use crate::run::{Run, RunOrigin, RunState};
use crate::task::{OverlapPolicy, TaskStatus};

/// Whether other runs may start while this backfill run has the turn. They may while it waits for
/// a delay or for upstream runs. A run that is suspended at a step is delayed too, but it is in the
/// middle of its work, so it lets none pass.
fn lets_others_pass(run: &Run) -> bool {
    matches!(run.state, RunState::Pending(Delayed { .. } | Needing { .. })) && !run.is_suspended()
}

/// Decides whether a run may start now, or must wait for other runs of its task.
pub(crate) fn place_run(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    origin: &RunOrigin,
) -> Result<InitialRunState, StorageFault> {
    let waits = if *origin == RunOrigin::Call {
        false
    } else if origin.yields() {
        !status.can_start_sequential_run()
    } else if status.policy.task_overlap() == OverlapPolicy::Allow {
        origin.is_sequential() && has_obstacle_to_catch_up(ctx, task, status)?
    } else {
        // A scheduled run waits for all of the task's live regular (non-backfill) runs,
        // including those that are themselves waiting for upstream tasks. This keeps
        // occurrences in order.
        let must_keep_order = origin.is_scheduled() && status.has_regular_live_run();
        must_keep_order || has_obstacle(ctx, task, status, None)?
    };

    Ok(if waits { InitialRunState::Deferred } else { InitialRunState::Ready })
}

/// Whether any live run other than `except` prevents further runs from starting. A run that
/// waits for upstream tasks does not count, and neither does a delayed backfill run.
fn has_obstacle(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    except: Option<u64>,
) -> Result<bool, StorageFault> {
    for number in status.regular_runs(&status.live).filter(|number| Some(*number) != except) {
        if status.policy.needs.is_empty() {
            return Ok(true);
        }
        let run = ctx.listed_run(RunId::new(task, number))?;
        if !matches!(run.state, RunState::Pending(Needing { .. })) {
            return Ok(true);
        }
    }

    let Some(turn) = status.turn.filter(|turn| Some(*turn) != except) else {
        return Ok(false);
    };
    let run_with_turn = ctx.listed_run(RunId::new(task, turn))?;
    Ok(!lets_others_pass(&run_with_turn))
}

/// Whether a catch-up run must wait even though the task allows overlapping runs. Returns
/// `true` if the task has another live catch-up run or an active backfill run.
fn has_obstacle_to_catch_up(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<bool, StorageFault> {
    for number in status.turn.into_iter().chain(status.regular_runs(&status.live)) {
        let run = ctx.listed_run(RunId::new(task, number))?;
        let gives_way = run.origin.yields() && lets_others_pass(&run);
        if run.origin.is_sequential() && !gives_way {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Defers a live run if the overlap policy forbids it to start alongside another run. Returns
/// whether the run was deferred. The caller must store `run`.
pub(crate) fn defer_if_overlapping(
    ctx: &ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &mut Run,
) -> Result<bool, StorageFault> {
    let number = run.id.number;
    let is_child_or_call = run.child.is_some() || run.call.is_some();
    let allows_overlap = status.policy.task_overlap() == OverlapPolicy::Allow;
    let is_backfill_without_turn = run.origin.yields() && status.turn != Some(number);
    let is_exempt = is_child_or_call || allows_overlap || is_backfill_without_turn;
    if is_exempt || !has_obstacle(ctx, run.id.task, status, Some(number))? {
        return Ok(false);
    }

    status.remove_live_run(number);
    insert_sorted(&mut status.deferred, number);
    run.state = RunState::Pending(Deferred);
    Ok(true)
}

/// Ends the delay of a run. Other runs of its task may have started in the meantime, so the overlap
/// policy applies again, and may defer the run.
pub(crate) fn end_delay(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
) -> Result<(), StorageFault> {
    let mut new = old.clone();
    if old.is_suspended() {
        new.reason = RunReason::Requeued(RequeueReason::Woken(ctx.now()));
    }

    // A backfill run that has lost its turn queues behind the task's other runs again.
    new.has_lost_turn = false;
    if old.has_lost_turn && status.turn != Some(old.id.number) {
        status.remove_live_run(old.id.number);
        insert_sorted(&mut status.deferred, old.id.number);
        new.state = RunState::Pending(Deferred);
        ctx.update_run(old, &new)?;
        return release_next_deferred_run(ctx, status, old.id.task);
    }

    let is_deferred = defer_if_overlapping(ctx, status, &mut new)?;
    if !is_deferred {
        new.state = state_for_due_run(ctx, status, old)?;
    }
    ctx.update_run(old, &new)
}

/// Lets the next deferred run proceed, unless another run blocks it. Regular runs go before
/// backfill runs, and older runs before newer runs.
pub(crate) fn release_next_deferred_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    task: TaskId,
) -> Result<(), StorageFault> {
    let next_regular = status.regular_runs(&status.deferred).next();
    let Some(number) = next_regular.or(status.deferred.first().copied()) else { return Ok(()) };

    let may_start = if next_regular.is_none() {
        status.can_start_sequential_run()
    } else if status.policy.task_overlap() == OverlapPolicy::Allow {
        !has_obstacle_to_catch_up(ctx, task, status)?
    } else {
        !has_obstacle(ctx, task, status, None)?
    };
    if !may_start {
        return Ok(());
    }

    let run = ctx.listed_run(RunId::new(task, number))?;
    release_deferred_run(ctx, status, &run)
}

fn release_deferred_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
) -> Result<(), StorageFault> {
    status.deferred.retain(|number| *number != old.id.number);
    if status.held_up_at.is_some() {
        status.held_up_at = Some(ctx.now());
    }

    let mut new = old.clone();
    release_run(ctx, status, &mut new)?;
    ctx.update_run(old, &new)
}

/// Applies a changed overlap policy to the runs that wait.
pub(crate) fn apply_changed_overlap(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    task: TaskId,
) -> Result<(), StorageFault> {
    // Defer the newest runs first, so that the oldest run stays live.
    for number in status.live.clone().into_iter().rev() {
        let old = ctx.listed_run(RunId::new(task, number))?;
        let is_due = matches!(old.state, RunState::Pending(Ready | Blocked | Paused));
        if !is_due {
            continue;
        }

        let mut new = old.clone();
        let is_deferred = defer_if_overlapping(ctx, status, &mut new)?;
        if is_deferred {
            ctx.update_run(&old, &new)?;
        }
    }

    for number in status.deferred.clone() {
        let old = ctx.listed_run(RunId::new(task, number))?;
        if place_run(ctx, task, status, &old.origin)? == InitialRunState::Ready {
            release_deferred_run(ctx, status, &old)?;
        }
    }
    Ok(())
}

/// If the overlap policy is `replace`, cancels the task's regular (non-backfill) runs other
/// than `new`. Deferred runs are cancelled first, because ending a live run would start them.
pub(crate) fn replace_runs(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    new: RunId,
    reason: StopReason,
) -> Result<(), StorageFault> {
    if status.policy.task_overlap() != OverlapPolicy::Replace {
        return Ok(());
    }

    let numbers: Vec<u64> = status
        .regular_runs(&status.deferred)
        .chain(status.regular_runs(&status.live))
        .filter(|number| *number != new.number)
        .collect();
    for number in numbers {
        let run = ctx.listed_run(RunId::new(new.task, number))?;
        stop_run(ctx, status, &run, reason)?;
    }
    Ok(())
}
