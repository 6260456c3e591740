//! The spool holds operations that were accepted while the scheduler was shut down. `Drain` applies
//! these operations, and `ClearSpool` deletes them.

use super::{dequeue, submit};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::after::{refresh_upstream_names, release_dependents, stop_waiting};
use crate::apply::history::revisions::delete_revisions;
use crate::apply::runs::{trigger, update_task_state};
use crate::command::{LeaderHint, Reply, SpoolAction, SpoolOp, SpoolReleaseItem};
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::{LedgerLineContent, SpoolFailure};
use crate::ids::TaskId;
use crate::limits;
use crate::run::reason::NoRunReason;
use crate::tables::Key;
use crate::task::{NextRun, OverlapPolicy, TaskSpec, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Applies the oldest spooled operations, in order, with the run times that the leader recomputed.
pub(crate) fn apply_spooled_operations(
    ctx: &mut ApplyContext<'_>,
    items: &[SpoolReleaseItem],
) -> Result<Reply, HandlerError> {
    reject_if_shut_down(ctx)?;

    let mut count = 0;
    for item in items.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        // Skip an operation that was already applied. This happens if the command is a duplicate or
        // is out of date.
        if item.seq < ctx.meta.spool_head {
            continue;
        }
        if item.seq > ctx.meta.spool_head || ctx.is_command_change_limit_reached() {
            break;
        }

        let key = Key::Spool(item.seq);
        let Some(op) = ctx.get::<SpoolOp>(&key)? else {
            break;
        };
        if let SpoolAction::Enqueue(id) = op.action
            && ctx.status(id)?.generation != item.generation
        {
            // Stop here, because the task has changed since the leader computed its run time. The
            // leader will compute the time again.
            break;
        }

        ctx.delete_charged(&op.namespace, &key)?;
        ctx.meta.spool_head += 1;
        count += 1;
        apply_operation(ctx, &op, item.next)?;
    }

    let more = ctx.meta.spool_len() > 0;
    if more {
        ctx.emit_effect(LeaderHint::WakeDrain);
    }
    Ok(Reply::Count { count, more })
}

/// Applies a spooled operation. If the operation is rejected, this records the failure in the
/// task's ledger.
fn apply_operation(
    ctx: &mut ApplyContext<'_>,
    op: &SpoolOp,
    next: NextRun,
) -> Result<(), HandlerError> {
    let id = op.action.task();
    ctx.by.clone_from(&op.principal);
    ctx.trace = op.trace;

    let error = match &op.action {
        SpoolAction::Enqueue(id) => return enqueue(ctx, *id, next),
        SpoolAction::Dequeue { kill, .. } => dequeue::dequeue_now(ctx, id, *kill).err(),
        SpoolAction::Trigger { params, request, .. } => {
            trigger::trigger_now(ctx, id, params, request.clone(), None).err()
        }
    };

    match error {
        None => Ok(()),
        // `dequeue_now` and `trigger_now` validate before they change anything, so there is nothing
        // to roll back.
        Some(HandlerError::Reject(rejection)) => Ok(record_failure(ctx, &op.action, &rejection)?),
        Some(fault) => Err(fault),
    }
}

/// Records in a task's ledger that one of its spooled operations was rejected.
fn record_failure(
    ctx: &mut ApplyContext<'_>,
    action: &SpoolAction,
    rejection: &Rejection,
) -> Result<(), StorageFault> {
    let id = action.task();
    let Some(old) = ctx.find_status(id)? else {
        // The task no longer exists, so the failure cannot be recorded. The task was deleted when
        // its `Enqueue` operation was cleared from the spool.
        return Ok(());
    };

    let failure = match action {
        SpoolAction::Dequeue { .. } => SpoolFailure::Dequeue,
        _ => SpoolFailure::Run(reason_against_manual_run(&old, rejection)),
    };

    let mut status = old.clone();
    ctx.append_ledger_line(id, &mut status, LedgerLineContent::DrainFailed(failure))?;
    ctx.update_status(id, &old, &status)
}

/// Returns a storable reason for the rejection of a manual run. The `Rejection` itself must not be
/// stored, because it contains English text, which can differ between the replicas' releases.
fn reason_against_manual_run(status: &TaskStatus, rejection: &Rejection) -> NoRunReason {
    if status.state == TaskState::Terminated {
        return NoRunReason::Dequeued;
    }
    if matches!(rejection, Rejection::Overloaded { .. }) {
        return NoRunReason::TooManyRuns;
    }

    let live = status.regular_runs(&status.live);
    let deferred = status.regular_runs(&status.deferred);
    match live.chain(deferred).next() {
        Some(run) if status.policy.task_overlap() == OverlapPolicy::Skip => {
            NoRunReason::Overlap(run)
        }
        _ => NoRunReason::OneQueued,
    }
}

/// Moves a task from the spool into the waiting queue.
fn enqueue(ctx: &mut ApplyContext<'_>, id: TaskId, next: NextRun) -> Result<(), HandlerError> {
    let task = ctx.task(id)?;
    ctx.change_status(id, |ctx, status| {
        refresh_upstream_names(ctx, id, &status.waits_for)?;
        submit::queue_task(ctx, id, status, &task.spec.schedule, next)?;
        if status.pause.is_none() {
            update_task_state(ctx, status, None);
        }
        Ok(())
    })
}

/// Deletes the spooled operations before the sequence number `upto`. Deleting an `Enqueue`
/// operation also deletes its task.
pub(crate) fn clear(ctx: &mut ApplyContext<'_>, upto: u64) -> Result<Reply, HandlerError> {
    let end = upto.min(ctx.meta.spool_tail);
    let mut count = 0;
    while ctx.meta.spool_head < end
        && count < limits::ITEMS_PER_COMMAND_MAX as u64
        && !ctx.is_command_change_limit_reached()
    {
        let key = Key::Spool(ctx.meta.spool_head);
        if let Some(op) = ctx.get::<SpoolOp>(&key)? {
            ctx.delete_charged(&op.namespace, &key)?;
            if let SpoolAction::Enqueue(id) = op.action {
                delete_task(ctx, id)?;
            }
        }

        ctx.meta.spool_head += 1;
        count += 1;
    }

    Ok(Reply::Count { count, more: ctx.meta.spool_head < end })
}

pub(crate) fn reject_if_shut_down(ctx: &ApplyContext<'_>) -> Result<(), Rejection> {
    if ctx.meta.shutdown.is_some() {
        return Err(Rejection::wrong_state("the scheduler", "shut down", "start it first"));
    }
    Ok(())
}

/// Frees the name of a task, unless a later task has taken it.
pub(crate) fn free_name(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    spec: &TaskSpec,
) -> Result<(), StorageFault> {
    let Some(name) = &spec.name else {
        return Ok(());
    };

    let key = Key::Name(&spec.namespace, name);
    if ctx.get(&key)? == Some(id) {
        ctx.delete(&key);
    }
    Ok(())
}

/// Deletes a task, its name, its labels and its earlier definitions. The caller deletes its
/// runs and ledger lines.
pub(crate) fn delete_task(ctx: &mut ApplyContext<'_>, id: TaskId) -> Result<(), HandlerError> {
    let task = ctx.task(id)?;
    let status = ctx.status(id)?;

    free_name(ctx, id, &task.spec)?;
    for (label, value) in &task.spec.labels {
        ctx.delete(&Key::Label(&task.spec.namespace, label, value, id));
    }

    let mut final_status = status.clone();
    if status.state != TaskState::Spooled {
        stop_waiting(ctx, id, &mut final_status)?;
    }
    if status.dependents > 0 {
        // Release the downstream tasks as if this task had been dequeued. Even a spooled task
        // can have downstream tasks, because an update can make an existing task wait for it.
        final_status.state = TaskState::Terminated;
        release_dependents(ctx, id, &final_status)?;
    }

    delete_revisions(ctx, id, &task, Timestamp::MAX)?;
    ctx.set_status(id, Some(&status), None)?;
    ctx.delete(&Key::Task(id));
    Ok(())
}
