//! Maintains the counters of [queues](crate::run::queue), and handles `SettleQueue`, which retries
//! or dismisses a queue's failed tasks.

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
use crate::time::Timestamp;

/// Retries or dismisses a batch of a queue's failed tasks, oldest first. Closes the queue's
/// problems once no failed task is left. As an exception, a retry that finds no failed task at all
/// leaves the problems open. For a retry, the reply counts only the tasks that run again.
pub(crate) fn settle(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    queue: &str,
    retries: bool,
    until: Timestamp,
) -> Result<Reply, HandlerError> {
    let (from, to) = keys::FailedInQueue::with(namespace).with(queue).all();
    let end = Key::FailedInQueue(namespace, queue, until, TaskId(u64::MAX)).encode();
    let failed = ctx.staged.scan(Table::Ended, &from, &end, ITEMS_PER_COMMAND_MAX + 1)?;
    let mut count = 0;
    for (key, _) in failed.iter().take(ITEMS_PER_COMMAND_MAX) {
        let id = decode_trailing_task_id(key).ok_or_else(|| Table::Ended.invalid_key())?;
        let is_retried = settle_task(ctx, id, retries)?;
        count += u64::from(is_retried || !retries);
    }
    let more = failed.len() > ITEMS_PER_COMMAND_MAX;
    let is_in_vain = retries && failed.is_empty();
    if !more && !is_in_vain && ctx.staged.scan(Table::Ended, &end, &to, 1)?.is_empty() {
        for problem in Problem::of_queue(&ctx.staged, namespace, queue)? {
            close_problem(
                ctx,
                &problem.id,
                Incident::QueueSettled { by: ctx.by.clone(), is_retried: retries },
            )?;
        }
    }
    Ok(Reply::Count { count, more })
}

/// Retries or dismisses a task. Returns whether the task will run again.
fn settle_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    retries: bool,
) -> Result<bool, HandlerError> {
    let old = ctx.status(id)?;
    let run_again = || match old.runs_created {
        // The task was missed and has no run to retry, so trigger a new run.
        0 => trigger_now(ctx, id, &[], None, None).map(drop),
        _ => retry(ctx, RunId::new(id, old.recent.health_run)).map(drop),
    };
    match retries.then(run_again) {
        // Dismiss the task if no retry is wanted, or if the retry was rejected because the run was
        // deleted. A rejected retry leaves the state unchanged, so there is nothing to undo.
        None | Some(Err(HandlerError::Reject(_))) => {}
        Some(retried) => return retried.map(|()| true),
    }
    let mut status = old.clone();
    status.recent.failing_since = None;
    close_task_problems(ctx, id, &status)?;
    ctx.update_status(id, &old, &status)?;
    Ok(false)
}

/// Decrements the queue counter `old` and increments the counter `new`, after a task or run has
/// changed state.
pub(crate) fn move_queue_count(
    ctx: &mut ApplyContext<'_>,
    old: Option<QueueCounter<'_>>,
    new: Option<QueueCounter<'_>>,
) {
    if old != new {
        for (counter, change) in [(old, -1), (new, 1)] {
            ctx.queue_changes
                .extend(counter.map(|(key, column)| (key.encode(), column as usize, change)));
        }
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
    for of_queue in changes.chunk_by(|a, b| a.0 == b.0) {
        let key = of_queue[0].0.clone();
        let mut counts = match ctx.staged.get(Table::Groups, &key)? {
            Some(value) => decode_record(Table::Groups, &key, &value)?,
            None => QueueCounts::default(),
        };
        for (_, column, change) in of_queue {
            counts[*column] = counts[*column].saturating_add_signed(*change);
        }
        if counts == QueueCounts::default() {
            ctx.staged.delete(Table::Groups, key);
        } else {
            ctx.staged.put(Table::Groups, key, encode(Kind::QueueCounts, &counts));
        }
    }
    Ok(())
}
