//! Maintains the counters of [queues](crate::run::queue), and handles `SettleQueue`, which retries
//! or dismisses a queue's failed tasks.
//!
//! A failed one-shot task stays in its queue's list of failures until somebody *settles* it: it is
//! either retried, or *dismissed*, which accepts the failure and closes the task's problems.
//!
//! Handlers do not write the counters themselves. They collect their changes in
//! `ApplyContext::queue_changes`, and [`write_queue_counts`] writes them together.

use super::retry::retry;
use super::trigger::trigger_now;
use crate::alerts::problem::Problem;
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::{close_problem, close_task_problems};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::limits::ITEMS_PER_COMMAND_MAX;
use crate::run::queue::{QueueCounter, QueueCounts};
use crate::tables::codec::{Kind, encode};
use crate::tables::{Key, Table, View, decode_record, decode_trailing_task_id, keys};
use crate::task::TaskStatus;
use crate::time::Timestamp;

/// Handles `SettleQueue` for one batch of the tasks that have failed up to `until`, oldest first.
/// Retries them if `is_retry` is set, and dismisses them otherwise. For a retry, the reply counts
/// only the tasks that run again.
///
/// Closes the queue's problems once no failed task is left. As an exception, a retry that finds no
/// failed task at all leaves the problems open.
pub(crate) fn settle(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    queue: &str,
    is_retry: bool,
    until: Timestamp,
) -> Result<Reply, HandlerError> {
    let (from, to) = keys::FailedInQueue::with(namespace).with(queue).all();
    let until_key = Key::FailedInQueue(namespace, queue, until, TaskId(u64::MAX)).encode();
    let failed_tasks =
        ctx.staged.scan(Table::Ended, &from, &until_key, ITEMS_PER_COMMAND_MAX + 1)?;
    let more = failed_tasks.len() > ITEMS_PER_COMMAND_MAX;

    let mut count = 0;
    for (key, _) in failed_tasks.iter().take(ITEMS_PER_COMMAND_MAX) {
        let id = decode_trailing_task_id(key).ok_or_else(|| Table::Ended.invalid_key())?;
        let runs_again = settle_task(ctx, id, is_retry)?;
        if runs_again || !is_retry {
            count += 1;
        }
    }

    let has_nothing_to_retry = is_retry && failed_tasks.is_empty();
    if more || has_nothing_to_retry {
        return Ok(Reply::Count { count, more });
    }

    let later_failures = ctx.staged.scan(Table::Ended, &until_key, &to, 1)?;
    if later_failures.is_empty() {
        for problem in Problem::of_queue(&ctx.staged, namespace, queue)? {
            let ending = Incident::QueueSettled { by: ctx.by.clone(), is_retried: is_retry };
            close_problem(ctx, &problem.id, ending)?;
        }
    }
    Ok(Reply::Count { count, more })
}

/// Retries or dismisses a task. A task that cannot be retried is dismissed. Returns whether the
/// task will run again.
fn settle_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    is_retry: bool,
) -> Result<bool, HandlerError> {
    let old = ctx.status(id)?;
    if is_retry {
        match run_task_again(ctx, id, &old) {
            Ok(()) => return Ok(true),
            // The retry was rejected, for example because the run was deleted, so dismiss the task
            // below. A rejected retry leaves the state unchanged, so there is nothing to undo.
            Err(HandlerError::Reject(_)) => {}
            Err(HandlerError::Fault(fault)) => return Err(fault.into()),
        }
    }

    let mut status = old.clone();
    status.recent.failing_since = None;
    close_task_problems(ctx, id, &status, Incident::TaskRemoved)?;
    ctx.update_status(id, &old, &status)?;
    Ok(false)
}

/// Retries the run that has made the task fail, or starts a new run if the task never had one.
fn run_task_again(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<(), HandlerError> {
    if status.runs_created == 0 {
        // The task was missed and has no run to retry, so trigger a new run.
        trigger_now(ctx, id, &[], None, None)?;
    } else {
        retry(ctx, RunId::new(id, status.recent.health_run))?;
    }
    Ok(())
}

/// Decrements the queue counter `old` and increments the counter `new`, after a task or run has
/// changed state.
pub(crate) fn move_queue_count(
    ctx: &mut ApplyContext<'_>,
    old: Option<QueueCounter<'_>>,
    new: Option<QueueCounter<'_>>,
) {
    if old == new {
        return;
    }

    if let Some((key, column)) = old {
        ctx.queue_changes.push((key.encode(), column as usize, -1));
    }
    if let Some((key, column)) = new {
        ctx.queue_changes.push((key.encode(), column as usize, 1));
    }
}

/// Adds the counts of a job's calls to the counters of its queue, or subtracts them if `sign`
/// is -1.
pub(crate) fn add_queue_counts(
    ctx: &mut ApplyContext<'_>,
    counts: Option<(Key<'_>, QueueCounts)>,
    sign: i64,
) {
    let Some((key, counts)) = counts else { return };
    for (column, count) in counts.into_iter().enumerate().filter(|(_, count)| *count > 0) {
        ctx.queue_changes.push((key.encode(), column, sign * count.cast_signed()));
    }
}

/// Writes the changed queue counters. The changes in a log entry are batched, so that each
/// queue costs one read and one write.
pub(crate) fn write_queue_counts(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let mut changes = std::mem::take(&mut ctx.queue_changes);
    changes.sort_by(|a, b| a.0.cmp(&b.0));

    for queue_changes in changes.chunk_by(|(key, ..), (next_key, ..)| key == next_key) {
        let (key, ..) = &queue_changes[0];
        let mut counts = match ctx.staged.get(Table::Groups, key)? {
            Some(value) => decode_record(Table::Groups, key, &value)?,
            None => QueueCounts::default(),
        };
        for (_, column, change) in queue_changes {
            counts[*column] = counts[*column].saturating_add_signed(*change);
        }

        if counts == QueueCounts::default() {
            ctx.staged.delete(Table::Groups, key.clone());
        } else {
            ctx.staged.put(Table::Groups, key.clone(), encode(Kind::QueueCounts, &counts));
        }
    }
    Ok(())
}
