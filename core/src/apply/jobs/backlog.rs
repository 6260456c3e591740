//! Counts the calls of each job and lane, and admits calls from the backlog.
//!
//! Handlers only write calls. The changes are collected, and [`settle_calls`] handles
//! them between two commands. So a thousand reports in one log entry cost one write of the job's
//! status and one read of its backlog.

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
    let Some((run, call)) = new.or(old).and_then(|run| Some((run, run.call.as_ref()?))) else {
        return Ok(());
    };
    let [from, to] =
        [old, new].map(|run| Some((run?.call_stage()?, run?.lane().zip(Some(run?.scheduled_at)))));
    let (ended_at, _) = run.call_position();
    // A LOST call that fails after the clock was set back stays in its stage, but retention
    // must learn of the earlier time.
    if from != to || old.is_some_and(|old| ended_at < old.call_position().0) {
        let ran_ms = run.times.ran_ms.unwrap_or(0);
        ctx.call_changes.push(CallChange { run: run.id, from, to, ended_at, ran_ms });
    }
    let [before, after] = [old, new].map(|run| run.map_or(0, Run::backlog_bytes).cast_signed());
    if before != after {
        ctx.add_to_count(&Key::BacklogBytes(&run.namespace), after - before)?;
    }
    if old.is_some_and(Run::has_arguments_record) && !new.is_some_and(Run::has_arguments_record) {
        ctx.delete(&Key::Arguments(run.id));
    }
    if new.is_none() && call.has_large_result {
        ctx.delete(&Key::LargeResult(run.id));
    }
    count_failure(ctx, old, new)?;
    update_key(ctx, old, new)
}

/// Updates the counters for the collected changes of calls, and fills the places that have
/// become free in their lanes.
pub(crate) fn settle_calls(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    count_subtasks(ctx)?;
    for failed in std::mem::take(&mut ctx.failed_job_runs) {
        call_failure_job(ctx, failed)?;
    }
    // There are at most two rounds. The second round only counts the calls that the first round
    // has admitted.
    while !ctx.call_changes.is_empty() {
        let mut changes = std::mem::take(&mut ctx.call_changes);
        changes.sort_by_key(|change| change.run.task);
        for of_job in changes.chunk_by(|a, b| a.run.task == b.run.task) {
            let task = of_job[0].run.task;
            let missing =
                || StorageFault::Inconsistent(format!("task {task} has calls but no status"));
            let old = ctx.find_status(task)?.ok_or_else(missing)?;
            let mut status = old.clone();
            count_calls(ctx, task, &mut status, of_job)?;
            ctx.update_status(task, &old, &status)?;
            update_lanes(ctx, task, &status, of_job)?;
        }
    }
    Ok(())
}

fn count_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    changes: &[CallChange],
) -> Result<(), StorageFault> {
    let Some(job) = &mut status.job else { return Ok(()) };
    let key = Key::JobMinute(task, JobMinute::slot(ctx.now()));
    let begins = start_of_minute(ctx.now());
    let before = ctx.get(&key)?.filter(|minute: &JobMinute| minute.begins == begins);
    let before = before.unwrap_or(JobMinute { begins, ..JobMinute::default() });
    let mut minute = before;
    for change in changes {
        match change.from {
            Some((stage, _)) => job.counts[stage as usize] -= 1,
            None => minute.arrived += 1,
        }
        let Some((stage, _)) = change.to else { continue };
        job.counts[stage as usize] += 1;
        if let Some(index) = CallStage::ENDED.iter().position(|ended| *ended == stage) {
            job.oldest[index] =
                Some(change.ended_at.min(job.oldest[index].unwrap_or(Timestamp::MAX)));
        }
        minute.failed += u64::from(stage == CallStage::Failed);
        if stage == CallStage::Finished {
            minute.finished += 1;
            minute.ran_ms = minute.ran_ms.saturating_add(change.ran_ms);
        }
    }
    for (stage, oldest) in CallStage::ENDED.into_iter().zip(&mut job.oldest) {
        oldest.take_if(|_| job.counts[stage as usize] == 0);
    }
    if minute != before {
        ctx.put(&key, &minute);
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
    let mut lanes = BTreeMap::<u64, (Lane, u64)>::new();
    for (place, step, run) in changes
        .iter()
        .flat_map(|change| [(change.from, -1, change.run), (change.to, 1, change.run)])
    {
        let Some((stage, Some((id, due)))) = place else { continue };
        let (lane, most) = match lanes.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                place.insert((ctx.get(&Key::Lane(task, id))?.unwrap_or_default(), 0))
            }
        };
        if (stage, step) == (CallStage::Backlog, 1)
            && (lane.backlog == 0 || (due, run.number) < lane.front)
        {
            lane.front = (due, run.number);
        }
        let count =
            if stage == CallStage::Backlog { &mut lane.backlog } else { &mut lane.admitted };
        *count = count.saturating_add_signed(step);
        *most +=
            u64::from(matches!((stage, step), (CallStage::Backlog, 1) | (CallStage::Admitted, -1)));
    }
    for (id, (lane, most)) in lanes {
        if lane.backlog + lane.admitted == 0 {
            ctx.delete(&Key::Lane(task, id));
        } else {
            admit_calls(ctx, task, status, id, lane, most)?;
        }
    }
    Ok(())
}

/// Admits up to `most` calls from the front of a lane, as far as the lane has places for them,
/// and stores the lane. Returns how many calls it has admitted.
pub(super) fn admit_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    id: u64,
    mut lane: Lane,
    most: u64,
) -> Result<usize, StorageFault> {
    let is_open = status.pause.is_none() && status.state != TaskState::Terminated;
    let places = if is_open {
        ADMITTED_CALLS_MAX.saturating_sub(lane.admitted).min(most) as usize
    } else {
        0
    };
    // Read one entry even if there is no place, so that the front follows the calls that a
    // sweep cancels.
    let limit = places.max(status.is_cancelling_calls().into()).min(lane.backlog as usize);
    let (from, to) = lane.backlog_range(task, id);
    let mut numbers = Vec::with_capacity(limit);
    for (key, _) in ctx.staged.scan(Table::Backlog, &from, &to, limit)? {
        let (.., due, number) = keys::Backlog::parts(&key)?;
        lane.front = (due, number);
        if numbers.len() == places || status.cancels_backlog_up_to(number) {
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
            let [from, to] = [first, first + count as u64]
                .map(|number| Key::Run(RunId::new(task, number)).encode());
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
    ctx.update_run(run, &Run { state: RunState::Pending(WaitReason::Backlog), ..run.clone() })?;
    Ok(true)
}

/// Returns why a pending call must fail instead of starting: it has expired, or its job now
/// allows fewer tries.
pub(crate) fn call_fail_reason(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Option<RunReason> {
    match (run.call_expiry(), &run.reason) {
        (Some(expires), _) if expires <= ctx.now() => Some(RunReason::Expired(expires)),
        (_, RunReason::Requeued(RequeueReason::TryFailed { done, cause, .. })) => {
            (*done >= run.tries_max(status)).then(|| RunReason::Failed(cause.clone()))
        }
        _ => None,
    }
}

/// Ends a pending call that must fail, or that a sweep is about to cancel. Returns whether the
/// call has ended. The caller must store `status`.
pub(crate) fn end_call_if_unwanted(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    if cancel_ahead_of_sweep(ctx, status, run)? {
        return Ok(true);
    }
    let Some(reason) = call_fail_reason(ctx, status, run) else { return Ok(false) };
    fail_run(ctx, status, run, reason)?;
    Ok(true)
}
