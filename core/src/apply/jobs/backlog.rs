//! Counts the calls of each job, and has its lanes [admit](super::admission) calls.
//!
//! A due call of a [job](crate::jobs) waits in the job's *backlog*, which is divided into *lanes*
//! of calls that can start under the same conditions. Each lane has some *places* for *admitted*
//! calls, which have the job's current policies and wait like any other run. When a call leaves its
//! place, the call at the front of the lane is admitted.
//!
//! The handlers of commands write calls, but not these counters. Instead:
//!
//! 1. [`track_call`] sees each write of a call, and collects the change in `ctx.call_changes`.
//! 2. [`settle_calls`] runs between two commands. It adds the collected changes to the counters of
//!    each job and lane, admits calls to the places that are free, and gives free seats to the
//!    lanes that wait for one.
//!
//! So a thousand reports in one log entry cost one write of the job's status and one read of its
//! backlog.

use crate::apply::ctx::{ApplyContext, CallChange, CallPlace, LanePlace};
use crate::apply::jobs::admission::LaneWriter;
use crate::apply::jobs::enqueue::update_key;
use crate::apply::jobs::failures::{call_failure_job, count_failure};
use crate::apply::jobs::sweep::{cancel_ahead_of_sweep, ensure_sweeping};
use crate::apply::runs::fail_run;
use crate::apply::steps::subtasks::count_subtasks;
use crate::error::StorageFault;
use crate::history::minute::start_of_minute;
use crate::ids::TaskId;
use crate::jobs::lanes::Rotation;
use crate::jobs::{CallAdmission, CallStage, JobMinute};
use crate::run::reason::{RequeueReason, RunReason};
use crate::run::{Run, RunState, WaitReason};
use crate::tables::Key;
use crate::task::TaskStatus;
use crate::time::Timestamp;

/// Updates all records that depend on a call, after the call was written or deleted.
pub(crate) fn track_call(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let Some(run) = new.or(old) else { return Ok(()) };
    let Some(call) = &run.call else { return Ok(()) };

    collect_call_change(ctx, run, old, new);

    if old.is_some_and(Run::has_arguments_record) && !new.is_some_and(Run::has_arguments_record) {
        ctx.delete(&Key::Arguments(run.id));
    }
    if new.is_none() && call.has_large_result() {
        ctx.delete(&Key::LargeResult(run.id));
    }

    count_failure(ctx, old, new)?;
    update_key(ctx, old, new)
}

/// Leaves the change of a call for [`settle_calls`], if it concerns the call's job or lane. `run`
/// is `new`, or `old` if the call was deleted.
fn collect_call_change(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    old: Option<&Run>,
    new: Option<&Run>,
) {
    let from = old.and_then(place_of);
    let to = new.and_then(place_of);

    // A LOST call that fails after the clock was set back stays in its stage, but retention
    // must learn of the earlier time.
    let (ended_at, _) = run.call_position();
    let old_position = old.map(Run::call_position);
    let ends_earlier = old_position.is_some_and(|(old_ended_at, _)| ended_at < old_ended_at);

    if from != to || ends_earlier {
        let ran_ms = run.times.ran_ms.unwrap_or(0);
        let is_first_start = old.is_some_and(|old| old.times.assigned_at.is_none());
        let waited_ms = if is_first_start { run.late_ms() } else { None };
        ctx.call_changes.push(CallChange { run: run.id, from, to, ended_at, ran_ms, waited_ms });
    }
}

/// Returns where a call is counted.
fn place_of(run: &Run) -> Option<CallPlace> {
    let call = run.call.as_ref()?;
    let lane = run.lane_column().map(|column| LanePlace {
        group_key: run.group_key().to_owned(),
        id: call.lane(),
        priority: call.options.priority,
        queue: call.options.queue.clone(),
        column,
        due: run.scheduled_at,
        turn: call.admission.turn,
    });
    Some(CallPlace { stage: run.call_stage()?, is_routed: call.options.queue.is_some(), lane })
}

/// Has the group key of a call in the backlog admit calls, although none of them has changed.
pub(crate) fn wake_group_key(ctx: &mut ApplyContext<'_>, call: &Run) {
    ctx.call_changes.push(CallChange {
        run: call.id,
        from: place_of(call),
        to: place_of(call),
        ended_at: Timestamp::MIN,
        ran_ms: 0,
        waited_ms: None,
    });
}

/// Updates the counters for the collected changes of calls, and fills the places that have
/// become free in their lanes.
pub(crate) fn settle_calls(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    count_subtasks(ctx)?;
    for failed_run in std::mem::take(&mut ctx.failed_job_runs) {
        call_failure_job(ctx, failed_run)?;
    }

    settle_changes(ctx)?;

    // The counters of all lanes are right now, which the limits of their keys rely on.
    for (task, rotations) in std::mem::take(&mut ctx.rotations_to_seat) {
        let Some(status) = ctx.find_status(task)? else { continue };
        let mut lanes = LaneWriter::new(task, &status);
        lanes.seat_lanes(ctx, rotations)?;
        lanes.finish(ctx);
    }
    settle_changes(ctx)?;

    // A lane may have left its seat free, because it can admit nothing or stands aside. If all
    // have, no start would ever move their line again.
    for (task, rotations) in std::mem::take(&mut ctx.rotations_to_seat) {
        for id in rotations {
            let rotation: Option<Rotation> = ctx.get(&Key::Rotation(task, id))?;
            if rotation.is_some_and(|rotation| rotation.seated == 0) {
                ensure_sweeping(ctx, task)?;
            }
        }
    }
    Ok(())
}

/// Adds the collected changes of calls to the counters of jobs and lanes, and lets those lanes
/// admit calls.
fn settle_changes(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    // There are at most two rounds. The second round only counts the calls that the first round
    // has admitted.
    while !ctx.call_changes.is_empty() {
        let mut changes = std::mem::take(&mut ctx.call_changes);
        changes.sort_by_key(|change| change.run.task);

        for job_changes in changes.chunk_by(|a, b| a.run.task == b.run.task) {
            let task = job_changes[0].run.task;
            let Some(old) = ctx.find_status(task)? else {
                let message = format!("task {task} has calls but no status");
                return Err(StorageFault::Inconsistent(message));
            };

            let mut status = old.clone();
            count_calls(ctx, task, &mut status, job_changes)?;
            ctx.update_status(task, &old, &status)?;

            let mut lanes = LaneWriter::new(task, &status);
            lanes.settle(ctx, job_changes)?;
            lanes.finish(ctx);
        }
    }
    Ok(())
}

/// Adds changes of calls to their job's counters, and to its statistics of the current minute. The
/// caller must store `status`.
fn count_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    changes: &[CallChange],
) -> Result<(), StorageFault> {
    let Some(job) = &mut status.job else { return Ok(()) };

    let key = Key::JobMinute(task, JobMinute::slot(ctx.now()));
    let begins = start_of_minute(ctx.now());
    let stored_minute = JobMinute::read(&ctx.staged, task, ctx.now())?;
    let old_minute = stored_minute.unwrap_or(JobMinute { begins, ..JobMinute::default() });

    let mut minute = old_minute.clone();
    for change in changes {
        match &change.from {
            Some(place) => job.counts[place.stage as usize] -= 1,
            None => minute.arrived += 1,
        }
        for (place, step) in [(&change.from, -1), (&change.to, 1)] {
            // The unfinished stages come first, and only they have such a counter.
            if let Some(CallPlace { stage, is_routed: true, .. }) = place
                && let Some(count) = job.routed.get_mut(*stage as usize)
            {
                *count = count.saturating_add_signed(step);
            }
        }
        if let Some(waited_ms) = change.waited_ms {
            minute.waits.record(waited_ms.max(0).unsigned_abs());
        }

        let Some(CallPlace { stage, .. }) = change.to else { continue };
        job.counts[stage as usize] += 1;
        if let Some(index) = CallStage::ENDED.iter().position(|ended| *ended == stage) {
            let oldest = job.oldest[index].unwrap_or(Timestamp::MAX);
            job.oldest[index] = Some(oldest.min(change.ended_at));
        }

        if stage == CallStage::Failed {
            minute.failed += 1;
        } else if stage == CallStage::Finished {
            minute.finished += 1;
            minute.ran_ms = minute.ran_ms.saturating_add(change.ran_ms);
            minute.durations.record(change.ran_ms);
        }
    }

    for (stage, oldest) in CallStage::ENDED.into_iter().zip(&mut job.oldest) {
        if job.counts[stage as usize] == 0 {
            *oldest = None;
        }
    }

    if minute != old_minute {
        ctx.put_charged(&status.namespace, &key, &minute)?;
    }
    Ok(())
}

/// Sends an admitted call back to the backlog if its job was paused or changed since the
/// admission. Returns whether it did so.
pub(crate) fn return_call_if_outdated(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    if run.generation == status.generation {
        return Ok(false);
    }

    return_call(ctx, run)?;
    Ok(true)
}

/// Sends an admitted call back to the backlog, where it waits for a new turn.
pub(crate) fn return_call(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<(), StorageFault> {
    let mut new = Run { state: RunState::Pending(WaitReason::Backlog), ..old.clone() };
    if let Some(call) = &mut new.call {
        call.admission = CallAdmission::default();
    }
    ctx.update_run(old, &new)
}

/// Returns why a pending call must fail instead of starting: it has expired, or its job now
/// allows fewer tries.
pub(crate) fn call_fail_reason(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Option<RunReason> {
    if let Some(expires) = run.call_expiry()
        && expires <= ctx.now()
    {
        return Some(RunReason::Expired(expires));
    }

    if let RunReason::Requeued(RequeueReason::TryFailed { done, cause, .. }) = &run.reason
        && *done >= run.tries_max(status)
    {
        return Some(RunReason::Failed(cause.clone()));
    }
    None
}

/// Ends a pending call that must fail, or that a sweep is about to cancel. Returns whether the
/// call has ended. The caller must store `status`.
pub(crate) fn end_call_if_unwanted(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    let is_cancelled = cancel_ahead_of_sweep(ctx, status, run)?;
    if is_cancelled {
        return Ok(true);
    }

    let Some(reason) = call_fail_reason(ctx, status, run) else { return Ok(false) };
    fail_run(ctx, status, run, reason)?;
    Ok(true)
}
