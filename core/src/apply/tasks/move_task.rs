//! Handles `Move`, which changes a task's start time. The leader computes the new schedule in
//! advance. The command carries that schedule and the task generation on which it is based.

use super::submit::{queue_task, task_reply};
use crate::access::account::definition_bytes;
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::{report_job_schedule, withdraw_future_gap};
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::apply::dependencies::after::stop_waiting;
use crate::apply::history::revisions::replace_definition;
use crate::apply::runs::{record_missed_occurrences, update_task_state};
use crate::apply::tasks::calendar::require_calendars;
use crate::command::{DueOccurrences, Reply};
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::MissedRange;
use crate::ids::{TaskId, TaskRef};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::task::{NextRun, ScheduleKind, TaskState, TaskStatus};

/// Replaces a task's schedule. `due` holds the overdue occurrences of the old schedule.
pub(crate) fn move_task(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    generation: u64,
    schedule: &Schedule,
    next: NextRun,
    due: Option<&DueOccurrences>,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    reject_if_task_ended(id, &old)?;
    require_generation(id, &old, generation)?;
    super::watched::check_move(&ctx.task(id)?.spec)?;

    // Check that the task's calendars still exist. One can be missing if the task ended, the
    // calendar was then deleted, and a manual run made the task active again.
    require_calendars(ctx, &old.namespace, &old.bounds)?;

    let stored = ctx.task(id)?;
    let mut spec = stored.spec.clone();
    spec.schedule = schedule.clone();
    let task = replace_definition(ctx, id, stored, spec)?;

    let mut status = old.clone();
    status.generation += 1;
    status.definition_bytes = definition_bytes(&task, &task.spec, &status.policy);
    record_due_occurrences(ctx, id, &mut status, due)?;
    let no_upstreams = (Vec::new(), RequiredOutcome::default());
    reschedule(ctx, id, &mut status, schedule, no_upstreams, next)?;

    ctx.update_status(id, &old, &status)?;
    Ok(task_reply(id, task.spec.name, &status))
}

/// Records the old schedule's overdue occurrences as missed when a task gets a new schedule.
/// Occurrences that have fired since the leader computed `due` are left out. The caller must store
/// `status`.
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
    // `handled` is the value that `status.occurrences` had when the leader computed the range.
    let fired_since = status.occurrences.saturating_sub(*handled);
    let count = range.count.saturating_sub(fired_since);

    if count > 0 && first <= range.last {
        let missed = MissedRange { first, count, ..range.clone() };
        record_missed_occurrences(ctx, id, status, &missed)?;
    }
    Ok(())
}

/// Gives a task a new schedule. `waits_for` holds the new upstream tasks and the outcome that they
/// must have. A spooled task stays in the spool. The caller must store `status`.
pub(crate) fn reschedule(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    schedule: &Schedule,
    waits_for: (Vec<TaskId>, RequiredOutcome),
    next: NextRun,
) -> Result<(), StorageFault> {
    if status.kind != ScheduleKind::Periodic && schedule.is_periodic() {
        // Reset the counter, so that runs from before the task became recurring do not use up the
        // schedule's `count` limit.
        status.occurrences = 0;
        report_job_schedule(ctx, id, status, Incident::RunsAgain)?;
    } else if status.kind == ScheduleKind::Periodic && *schedule == Schedule::Manual {
        report_job_schedule(ctx, id, status, Incident::Unscheduled)?;
    }

    status.kind = ScheduleKind::from_schedule(schedule);
    status.fail_reason = None;

    // Times in the future were recorded before the clock was set back.
    if status.last_scheduled > Some(ctx.now()) {
        status.last_scheduled = None;
        status.caught_up_at = None;
    }
    withdraw_future_gap(ctx, id, status)?;

    let is_spooled = status.state == TaskState::Spooled;
    if !is_spooled {
        stop_waiting(ctx, id, status)?;
    }
    let (upstreams, required_outcome) = waits_for;
    status.waits_for = upstreams;
    status.waits_on = required_outcome;

    if is_spooled {
        status.next = next;
        return Ok(());
    }
    queue_task(ctx, id, status, schedule, next)?;
    update_task_state(ctx, status, None);
    Ok(())
}

fn reject_if_task_ended(id: TaskId, status: &TaskStatus) -> Result<(), Rejection> {
    let one_shot_started =
        status.kind == ScheduleKind::OneShot && status.state == TaskState::Running;
    if status.state.is_ended() || one_shot_started {
        let expected =
            "only a task that has not started or will run again can be moved; enqueue a new one";
        return Err(wrong_task_state(id, status, expected));
    }
    Ok(())
}
