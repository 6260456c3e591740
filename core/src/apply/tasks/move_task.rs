//! `Move`: changes the start of a task; the leader computed the new schedule from the given generation.

use super::submit::{queue_task, task_reply};
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::command::{DueOccurrences, Reply};
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::MissedRange;
use crate::ids::{TaskId, TaskRef};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::task::{NextRun, ScheduleKind, TaskState, TaskStatus};

pub(crate) fn move_task(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    generation: u64,
    schedule: &Schedule,
    next: NextRun,
    due: Option<&DueOccurrences>,
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    let old = ctx.status(id)?;
    reject_if_task_ended(id, &old)?;
    require_generation(id, &old, generation)?;
    // An ended task does not protect its calendars from deletion, but a manual run can revive it.
    ctx.require_calendars(&old.namespace, &old.bounds)?;
    let stored = ctx.task(id)?;
    let mut spec = stored.spec.clone();
    spec.schedule = schedule.clone();
    let task = ctx.replace_definition(id, stored, spec)?;
    let mut status = old.clone();
    status.generation += 1;
    record_due_occurrences(ctx, id, &mut status, due)?;
    reschedule(ctx, id, &mut status, schedule, Default::default(), next)?;
    ctx.update_status(id, &old, &status)?;
    Ok(task_reply(id, task.spec.name, &status))
}

/// Records the due occurrences of a schedule that is replaced, without those that were fired since the plan. The caller writes `status`.
pub(crate) fn record_due_occurrences(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    due: Option<&DueOccurrences>,
) -> Result<(), StorageFault> {
    let Some(DueOccurrences { range, handled }) = due else {
        return Ok(());
    };
    let first = match status.next {
        NextRun::At(cursor) => cursor,
        NextRun::Never | NextRun::GaveUp { .. } => range.first,
    };
    let count = range.count.saturating_sub(status.occurrences.saturating_sub(*handled));
    if count > 0 && first <= range.last {
        let left = MissedRange { first, count, ..range.clone() };
        ctx.record_missed_occurrences(id, status, &left)?;
    }
    Ok(())
}

/// Gives a task another schedule, with its upstream tasks and their required outcome. A task in the spool stays there. The caller writes
/// `status`.
pub(crate) fn reschedule(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    schedule: &Schedule,
    waits_for: (Vec<TaskId>, RequiredOutcome),
    next: NextRun,
) -> Result<(), StorageFault> {
    if status.kind != ScheduleKind::Periodic && schedule.is_periodic() {
        // `count` limits a recurring schedule, and is not used up by what the task did before.
        status.occurrences = 0;
    }
    status.kind = ScheduleKind::from_schedule(schedule);
    status.fail_reason = None;
    // Forget a last occurrence that lies in the future. It is from before the clock was set back.
    status.last_scheduled = status.last_scheduled.filter(|at| *at <= ctx.now());
    let is_spooled = status.state == TaskState::Spooled;
    if !is_spooled {
        ctx.stop_waiting(id, status)?;
    }
    (status.waits_for, status.waits_on) = waits_for;
    if is_spooled {
        status.next = next;
        return Ok(());
    }
    queue_task(ctx, id, status, schedule, next)?;
    ctx.update_task_state(status, None);
    Ok(())
}

fn reject_if_task_ended(id: TaskId, status: &TaskStatus) -> Result<(), Rejection> {
    let one_shot_started = status.kind == ScheduleKind::OneShot && status.state == TaskState::Running;
    if status.state.is_ended() || one_shot_started {
        let expected = "only a task that has not started or will run again can be moved; enqueue a new one";
        return Err(wrong_task_state(id, status, expected));
    }
    Ok(())
}
