//! The rules for [jobs and calls](crate::jobs). This file handles `Publish`, and ends, retries and
//! deletes single calls.

mod admission;
pub(crate) mod backlog;
pub(crate) mod enqueue;
pub(crate) mod external_ids;
pub(crate) mod failures;
pub(crate) mod group_keys;
pub(crate) mod sweep;

use super::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use super::runs::retry::begin_new_round;
use super::tasks::dequeue::dequeue_now;
use super::tasks::update::requeue_waiting_runs;
use crate::apply::alerts::notice::notify_of_end;
use crate::apply::jobs::failures::{awaits_failure_job, classify_failure, report_failure};
use crate::apply::steps::subtasks::{HALF_DONE_RECHECK_MS, is_half_done};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::calls::{ALL_POSITIONS, Order, scan_calls};
use crate::jobs::{CallPosition, CallStage, Release, ReleaseId, not_a_job};
use crate::limits::{ITEMS_PER_COMMAND_MAX, KNOWN_RELEASES_MAX, RELEASES_MAX};
use crate::run::reason::{RunReason, StopReason};
use crate::run::{Run, RunState, WaitReason};
use crate::tables::{Key, Table, View, keys};
use crate::task::{PolicySpec, TaskStatus};
use crate::time::Timestamp;

/// Time after which `Publish` should be repeated if the job has too many releases.
const RELEASES_RETRY_AFTER_MS: u64 = 5000;

/// Shortest time between two moves of a call that keeps retention from later calls.
const MOVE_INTERVAL_MS: i64 = 60_000;

/// Handles `Publish`, which adds and removes the *releases* of a job: the versions of its
/// application whose workers can execute it. If `retires` is set, a job is dequeued once it has no
/// release and no call that needs work or attention.
pub(crate) fn publish(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    add: Option<Release>,
    remove: &[ReleaseId],
    policy: Option<&PolicySpec>,
    retires: bool,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    reject_if_dequeued(id, &old, "publish the job again")?;
    let mut status = old.clone();
    let job = status.job.as_mut().ok_or_else(|| not_a_job(task))?;

    job.releases.retain(|release| !remove.contains(&release.id));
    if let Some(new) = add {
        match job.releases.iter_mut().find(|release| release.id == new.id) {
            Some(release) => release.definition = new.definition,
            None => job.releases.push(new),
        }

        if !job.known_releases.contains(&new.id) {
            if job.known_releases.len() == KNOWN_RELEASES_MAX {
                job.known_releases.remove(0);
            }
            job.known_releases.push(new.id);
        }
    }
    if job.releases.len() > RELEASES_MAX {
        let message = format!(
            "workers of {RELEASES_MAX} other versions have published {task}; stop the old workers"
        );
        return Err(Rejection::overloaded(message, RELEASES_RETRY_AFTER_MS).into());
    }

    let has_only_history = job.count(&CallStage::ALL) == job.count(&CallStage::HISTORY);
    if retires && job.releases.is_empty() && has_only_history {
        let kill = false;
        return dequeue_now(ctx, id, kill);
    }

    if let Some(policy) = policy {
        ctx.put_charged(&status.namespace, &Key::Published(id), policy)?;
    }
    if status.releases() != old.releases() {
        status.generation += 1;
        requeue_waiting_runs(ctx, id, &status)?;
    }
    ctx.update_status(id, &old, &status)?;
    Ok(Reply::Done)
}

/// Handles `DeleteCalls`, which deletes up to `count` of a job's oldest finished or discarded
/// calls.
pub(crate) fn delete_oldest_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    count: u32,
) -> Result<Reply, HandlerError> {
    let limit = ITEMS_PER_COMMAND_MAX.min(count as usize);
    // Subtasks that `is_half_done` names are spared, but only up to a bound, so that they cannot
    // stop the deletion of later calls.
    let spared_max = ITEMS_PER_COMMAND_MAX / 2;
    let oldest_calls = scan_calls(
        &ctx.staged,
        task,
        &CallStage::HISTORY,
        ALL_POSITIONS,
        Order::OldestFirst,
        limit + spared_max,
    )?;

    let deleted = delete_calls(ctx, task, &oldest_calls, limit, spared_max)?;
    Ok(Reply::Count { count: deleted as u64, more: deleted == limit })
}

/// Stores a call that has ended or is LOST. The task's status stays as it is, because its
/// history and health describe its schedule.
pub(crate) fn end_call(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: &Run,
    mut new: Run,
) -> Result<(), StorageFault> {
    new.releases = None;
    // A subtask that was cancelled because its parent failed is stored as failed if it has steps. A
    // retry of the parent needs those steps, and retention deletes cancelled calls much sooner than
    // failed ones.
    if new.steps.is_some() && is_cancelled_by_failed_parent(ctx, &new)? {
        new.state = RunState::Failed;
    }
    classify_failure(ctx, &mut new)?;
    ctx.update_run(old, &new)?;

    if new.state.is_terminal() {
        ctx.meta.minute.count_run_end(new.state);
        notify_of_end(ctx, status, &new)?;
        ctx.emit_effect(LeaderHint::RunClosed { run: new.id, state: new.state });
    }
    report_failure(ctx, status, &new)
}

/// Whether `run` is a subtask that was cancelled because its parent has failed.
fn is_cancelled_by_failed_parent(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let Some(link) = &run.subtask else { return Ok(false) };
    let has_parent_ended = run.reason == RunReason::Stopped(StopReason::ParentEnded);
    if run.state != RunState::Terminated || !has_parent_ended {
        return Ok(false);
    }

    let parent = ctx.find_run(link.parent)?;
    Ok(parent.is_some_and(|parent| parent.state == RunState::Failed))
}

/// Puts a failed or cancelled call back into the backlog. No other call with its key may be
/// unfinished.
pub(crate) fn retry_call(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<(), StorageFault> {
    let mut new = Run { state: RunState::Pending(WaitReason::Backlog), ..old.clone() };
    begin_new_round(&mut new);
    if let Some(call) = &mut new.call {
        call.unfit.clear();
    }
    ctx.update_run(old, &new)
}

/// Deletes up to `limit` calls, and returns their number. It stops before a call whose subtasks
/// are still to be cancelled, and skips up to `spared_max` half-done subtasks.
///
/// A call that the failure job has yet to read stays, but counts towards `limit`. Otherwise a new
/// result would be deleted in its place.
fn delete_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    calls: &[CallPosition],
    limit: usize,
    spared_max: usize,
) -> Result<usize, StorageFault> {
    let mut deleted = 0;
    let mut spared = 0;
    let mut unread = Vec::new();
    for (_, number) in calls {
        let call = ctx.listed_run(RunId::new(task, *number))?;
        if deleted + unread.len() == limit || call.abandoned_gather().is_some() {
            break;
        }

        if awaits_failure_job(ctx, &call)? {
            unread.push(call);
        } else if spared < spared_max && is_half_done(ctx, &call)? {
            spared += 1;
        } else {
            ctx.set_run(call.id, Some(&call), None)?;
            deleted += 1;
        }
    }

    if unread.len() > ITEMS_PER_COMMAND_MAX / 2 {
        move_back(ctx, &unread)?;
    }
    Ok(deleted)
}

/// Moves calls that must stay behind those that can go, so that they cannot fill every batch. They
/// stay before the newest results, and move at most once in [`MOVE_INTERVAL_MS`].
fn move_back(ctx: &mut ApplyContext<'_>, calls: &[Run]) -> Result<(), StorageFault> {
    let target = ctx.now().plus_millis(-MOVE_INTERVAL_MS);

    for call in calls {
        let (position, _) = call.call_position();
        if position.plus_millis(MOVE_INTERVAL_MS) <= target {
            spare_call(ctx, call, target)?;
        }
    }
    Ok(())
}

/// Deletes a batch of the ended calls that are older than the job's retention allows. Returns
/// whether more such calls are left. The caller must store `status`.
pub(crate) fn expire_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
) -> Result<bool, StorageFault> {
    let Some(job) = &mut status.job else { return Ok(false) };

    let mut more = false;
    for (stage, oldest) in CallStage::ENDED.into_iter().zip(&mut job.oldest) {
        let age_ms_max = status.policy.retention.age_ms_max(stage != CallStage::Failed);
        let cutoff = ctx.now().plus_millis(-age_ms_max);
        let Some(since) = oldest.filter(|since| *since <= cutoff) else { continue };

        // Read one call more than the batch, to learn the end time of the oldest call that stays.
        let range = (since, 0)..ALL_POSITIONS.end;
        let limit = ITEMS_PER_COMMAND_MAX + 1;
        let page = scan_calls(&ctx.staged, task, &[stage], range, Order::OldestFirst, limit)?;
        let expired = page.partition_point(|(ended_at, _)| *ended_at <= cutoff);
        let batch = &page[..expired.min(ITEMS_PER_COMMAND_MAX)];

        let mut handled = 0;
        let mut recheck = None;
        for (_, number) in batch {
            let call = ctx.listed_run(RunId::new(task, *number))?;
            if call.abandoned_gather().is_some() {
                break;
            }

            if is_half_done(ctx, &call)? || awaits_failure_job(ctx, &call)? {
                let spared_at = cutoff.plus_millis(HALF_DONE_RECHECK_MS);
                spare_call(ctx, &call, spared_at)?;
                recheck = Some(spared_at);
            } else {
                ctx.set_run(call.id, Some(&call), None)?;
            }
            handled += 1;
        }

        let next_ended_at = page.get(handled).map(|(ended_at, _)| *ended_at);
        *oldest = next_ended_at.into_iter().chain(recheck).min();
        more |= oldest.is_some_and(|ended_at| ended_at <= cutoff);
    }
    Ok(more)
}

/// Makes retention treat a call as if it had ended at `spared_at`, so that the call does
/// not hold up the deletion of later calls.
fn spare_call(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    spared_at: Timestamp,
) -> Result<(), StorageFault> {
    let mut new = old.clone();
    if let Some(call) = &mut new.call {
        call.spared_at = Some(spared_at);
    }
    ctx.update_run(old, &new)
}

/// Deletes the records that a job still has after all its calls were deleted.
pub(crate) fn delete_job_records(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    namespace: &str,
) -> Result<(), StorageFault> {
    for (from, to) in [keys::JobMinute::with(task).all(), keys::GroupKey::with(task).all()] {
        let records = ctx.staged.scan(Table::Jobs, &from, &to, usize::MAX)?;
        for (key, value) in &records {
            ctx.refund(namespace, Table::Jobs, key, value);
        }
        if !records.is_empty() {
            ctx.staged.delete_range(Table::Jobs, from, to);
        }
    }

    ctx.delete(&Key::Sweeping(task));
    ctx.delete_charged(namespace, &Key::HeldAnswers(task))?;
    ctx.delete_charged(namespace, &Key::Published(task))
}
