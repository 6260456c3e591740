//! Handles `Pause` and `Resume`. A paused task keeps its records, but it is not fired, and its runs
//! start no new attempts.

use super::submit::{queue_task, task_reply};
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::apply::runs::children::unfinished_children_of_task;
use crate::apply::runs::group::advance_due_run;
use crate::apply::runs::{record_missed_occurrences, update_task_state};
use crate::command::Reply;
use crate::error::Rejection;
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::run::RunState;
use crate::run::WaitReason::{Blocked, Paused, Ready};
use crate::schedule::Schedule;
use crate::task::{NextRun, Pause, ScheduleKind, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Pauses a task. If it is already paused, replaces the note and the end of the pause.
pub(crate) fn pause(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    until: Option<Timestamp>,
    note: &str,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    if old.state.is_ended() {
        let expected = "only a task that can still run can be paused";
        return Err(wrong_task_state(id, &old, expected).into());
    }

    super::watched::check_pause(ctx, id, &old)?;

    let now = ctx.now();
    if let Some(until) = until
        && until <= now
    {
        let message = format!("expected a time after now, {now}, not {until}");
        return Err(Rejection::invalid("until", message).into());
    }

    let mut status = old.clone();
    let since = old.pause.as_ref().map_or(now, |pause| pause.since);
    status.pause = Some(Pause { note: note.to_owned(), until, since });
    status.generation += 1;

    pause_or_resume_runs(ctx, id, &status)?;
    ctx.update_status(id, &old, &status)?;
    Ok(task_reply(id, ctx.task(id)?.spec.name, &status))
}

/// Ends a task's pause. `paused` holds the occurrences that the task has missed during the pause.
pub(crate) fn resume(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    generation: u64,
    next: NextRun,
    paused: Option<&MissedRange>,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    if old.pause.is_none() {
        return Err(wrong_task_state(id, &old, "it is not paused").into());
    }
    require_generation(id, &old, generation)?;

    let task = ctx.task(id)?;
    let mut status = old.clone();
    status.pause = None;
    status.generation += 1;

    if status.state != TaskState::Spooled {
        if let Some(range) = paused {
            record_missed_occurrences(ctx, id, &mut status, range)?;
        }

        // A task with upstream tasks is not rescheduled, because it kept waiting for them during
        // the pause.
        let has_upstreams = matches!(task.spec.schedule, Schedule::After { .. });
        let is_fired_one_shot =
            status.kind == ScheduleKind::OneShot && status.last_scheduled.is_some();
        if !has_upstreams && !is_fired_one_shot {
            // Queue the task again. This includes a task with the schedule `now` that was paused
            // before it could run.
            queue_task(ctx, id, &mut status, &task.spec.schedule, next)?;
        }
        update_task_state(ctx, &mut status, None);
    }

    pause_or_resume_runs(ctx, id, &status)?;
    ctx.update_status(id, &old, &status)?;
    Ok(task_reply(id, task.spec.name, &status))
}

/// Pauses a task's due runs if the task is paused, and resumes them otherwise.
/// [`crate::limits::LIVE_RUNS_MAX`] and [`crate::limits::UNFINISHED_CHILDREN_MAX`] limit the number
/// of runs to update.
fn pause_or_resume_runs(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<(), HandlerError> {
    let live = status.live.iter().map(|number| RunId::new(task, *number));
    for id in live.chain(unfinished_children_of_task(ctx, task)?) {
        let old = ctx.run(id)?;
        let must_change = match old.state {
            RunState::Pending(Ready | Blocked) => status.pause.is_some(),
            RunState::Pending(Paused) => status.pause.is_none(),
            _ => false,
        };
        if must_change {
            advance_due_run(ctx, status, &old)?;
        }
    }
    Ok(())
}
