//! Counts the calls of each job and lane, and admits calls from the backlog.
//!
//! A due call of a [job](crate::jobs) waits in the job's *backlog*, which is divided into *lanes*
//! of calls that can start under the same conditions. Each lane has [`ADMITTED_CALLS_MAX`] *places*
//! for *admitted* calls, which have the job's current policies and wait like any other run. When a
//! call leaves its place, the call at the front of the lane is admitted.
//!
//! The handlers of commands write calls, but not these counters. Instead:
//!
//! 1. [`track_call`] sees each write of a call, and collects the change in `ctx.call_changes`.
//! 2. [`settle_calls`] runs between two commands. It adds the collected changes to the counters of
//!    each job and lane, and admits calls to the places that are free.
//!
//! So a thousand reports in one log entry cost one write of the job's status and one read of its
//! backlog.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::apply::ctx::{ApplyContext, CallChange};
use crate::apply::jobs::enqueue::update_key;
use crate::apply::jobs::failures::{call_failure_job, count_failure};
use crate::apply::jobs::sweep::cancel_ahead_of_sweep;
use crate::apply::runs::fail_run;
use crate::apply::runs::group::state_in_group;
use crate::apply::steps::subtasks::count_subtasks;
use crate::error::StorageFault;
use crate::history::minute::start_of_minute;
use crate::ids::{RunId, TaskId};
use crate::jobs::{CallStage, JobMinute, Lane};
use crate::limits::ADMITTED_CALLS_MAX;
use crate::run::reason::{RequeueReason, RunReason};
use crate::run::{Run, RunState, WaitReason};
use crate::tables::{Key, Table, View, decode_record, keys};
use crate::task::{TaskState, TaskStatus};
use crate::time::Timestamp;

/// Number of adjacent calls from which one scan costs less than a lookup for each.
const SCANNED_CALLS_MIN: usize = 8;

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
    let stage_and_lane_of = |run: &Run| {
        let lane_and_due_time = run.lane().map(|lane| (lane, run.scheduled_at));
        Some((run.call_stage()?, lane_and_due_time))
    };
    let from = old.and_then(stage_and_lane_of);
    let to = new.and_then(stage_and_lane_of);

    // A LOST call that fails after the clock was set back stays in its stage, but retention
    // must learn of the earlier time.
    let (ended_at, _) = run.call_position();
    let old_position = old.map(Run::call_position);
    let ends_earlier = old_position.is_some_and(|(old_ended_at, _)| ended_at < old_ended_at);

    if from != to || ends_earlier {
        let ran_ms = run.times.ran_ms.unwrap_or(0);
        ctx.call_changes.push(CallChange { run: run.id, from, to, ended_at, ran_ms });
    }
}

/// Updates the counters for the collected changes of calls, and fills the places that have
/// become free in their lanes.
pub(crate) fn settle_calls(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    count_subtasks(ctx)?;
    for failed_run in std::mem::take(&mut ctx.failed_job_runs) {
        call_failure_job(ctx, failed_run)?;
    }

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
            update_lanes(ctx, task, &status, job_changes)?;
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

    // The records of minutes form a ring, so the slot may still hold a minute of an earlier day.
    let key = Key::JobMinute(task, JobMinute::slot(ctx.now()));
    let begins = start_of_minute(ctx.now());
    let old_minute = match ctx.get::<JobMinute>(&key)? {
        Some(minute) if minute.begins == begins => minute,
        _ => JobMinute { begins, ..JobMinute::default() },
    };

    let mut minute = old_minute;
    for change in changes {
        match change.from {
            Some((stage, _)) => job.counts[stage as usize] -= 1,
            None => minute.arrived += 1,
        }

        let Some((stage, _)) = change.to else { continue };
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

/// Updates the counters of lanes, and admits at most one call for each change. That is enough
/// to keep a full lane full, and it bounds the work when many lanes are empty after a pause.
/// Those lanes are filled by `Sweep`.
fn update_lanes(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    changes: &[CallChange],
) -> Result<(), StorageFault> {
    let mut updates = BTreeMap::new();
    for change in changes {
        if let Some((stage, Some((id, _)))) = change.from {
            let update = load_lane(ctx, &mut updates, task, id)?;
            update.remove_call(stage);
        }
        if let Some((stage, Some((id, due)))) = change.to {
            let update = load_lane(ctx, &mut updates, task, id)?;
            update.add_call(stage, due, change.run.number);
        }
    }

    for (id, LaneUpdate { lane, admissions_max }) in updates {
        if lane.backlog + lane.admitted == 0 {
            ctx.delete(&Key::Lane(task, id));
        } else {
            admit_calls(ctx, task, status, id, lane, admissions_max)?;
        }
    }
    Ok(())
}

/// A lane whose counters are being updated. A lane counts only calls in the stages `Backlog` and
/// `Admitted`.
struct LaneUpdate {
    lane: Lane,
    /// Number of calls that have joined the backlog, or have freed the place of an admitted call.
    admissions_max: u64,
}

impl LaneUpdate {
    fn remove_call(&mut self, stage: CallStage) {
        if stage == CallStage::Backlog {
            self.lane.backlog = self.lane.backlog.saturating_sub(1);
        } else {
            self.lane.admitted = self.lane.admitted.saturating_sub(1);
            self.admissions_max += 1;
        }
    }

    fn add_call(&mut self, stage: CallStage, due: Timestamp, number: u64) {
        if stage == CallStage::Backlog {
            if self.lane.backlog == 0 || (due, number) < self.lane.front {
                self.lane.front = (due, number);
            }
            self.lane.backlog = self.lane.backlog.saturating_add(1);
            self.admissions_max += 1;
        } else {
            self.lane.admitted = self.lane.admitted.saturating_add(1);
        }
    }
}

/// Returns the update of the lane `id`. Reads the lane if `updates` does not have it yet.
fn load_lane<'a>(
    ctx: &ApplyContext<'_>,
    updates: &'a mut BTreeMap<u64, LaneUpdate>,
    task: TaskId,
    id: u64,
) -> Result<&'a mut LaneUpdate, StorageFault> {
    match updates.entry(id) {
        Entry::Occupied(entry) => Ok(entry.into_mut()),
        Entry::Vacant(entry) => {
            let lane = ctx.get::<Lane>(&Key::Lane(task, id))?.unwrap_or_default();
            Ok(entry.insert(LaneUpdate { lane, admissions_max: 0 }))
        }
    }
}

/// Admits up to `admissions_max` calls from the front of a lane, as far as the lane has places for
/// them, and stores the lane. Returns how many calls it has admitted.
pub(super) fn admit_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    id: u64,
    mut lane: Lane,
    admissions_max: u64,
) -> Result<usize, StorageFault> {
    let is_open = status.pause.is_none() && status.state != TaskState::Terminated;
    let free_places = ADMITTED_CALLS_MAX.saturating_sub(lane.admitted);
    let admissions = if is_open { free_places.min(admissions_max) as usize } else { 0 };

    // `lane.front` is where the scan of the lane begins. While a sweep cancels calls, read one
    // entry even if none can be admitted, so that the front moves past the cancelled calls.
    let entries = if status.is_cancelling_calls() { admissions.max(1) } else { admissions };
    let limit = entries.min(lane.backlog as usize);

    let (from, to) = lane.backlog_range(task, id);
    let mut numbers = Vec::with_capacity(limit);
    for (key, _) in ctx.staged.scan(Table::Backlog, &from, &to, limit)? {
        let (.., due, number) = keys::Backlog::parts(&key)?;
        lane.front = (due, number);
        if numbers.len() == admissions || status.cancels_backlog_up_to(number) {
            break;
        }
        numbers.push(number);
    }

    // The calls can be read in advance, because admitting one changes no other call in the
    // backlog.
    for old in read_calls(ctx, task, &numbers)? {
        let mut new = old.clone();
        new.adopt_policy(status);
        new.rate_timer = None;
        new.state = state_in_group(ctx, &new)?;
        ctx.update_run(&old, &new)?;
    }

    ctx.put(&Key::Lane(task, id), &lane);
    Ok(numbers.len())
}

/// Reads calls that an index lists, in the order of `numbers`.
fn read_calls(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    numbers: &[u64],
) -> Result<Vec<Run>, StorageFault> {
    let mut calls = Vec::with_capacity(numbers.len());
    for adjacent in numbers.chunk_by(|number, next| number + 1 == *next) {
        let first = adjacent[0];
        let count = adjacent.len();

        if count >= SCANNED_CALLS_MIN {
            let from = Key::Run(RunId::new(task, first)).encode();
            let to = Key::Run(RunId::new(task, first + count as u64)).encode();
            let records = ctx.staged.scan(Table::Runs, &from, &to, count)?;
            // If a record is missing, the lookups below name it.
            if records.len() == count {
                for (key, value) in records {
                    calls.push(decode_record(Table::Runs, &key, &value)?);
                }
                continue;
            }
        }

        for number in adjacent {
            calls.push(ctx.listed_run(RunId::new(task, *number))?);
        }
    }
    Ok(calls)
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

    let new = Run { state: RunState::Pending(WaitReason::Backlog), ..run.clone() };
    ctx.update_run(run, &new)?;
    Ok(true)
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
