//! `Dequeue`: removes a task from the schedule and frees its name. Its history is kept according to its retention rules.

use super::ctx::{ApplyContext, HandlerError, wrong_task_state};
use crate::command::{Reply, SpoolAction};
use crate::error::Rejection;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::reason::{NoRunReason, StopReason};
use crate::run::RunState;
use crate::task::{NextRun, TaskState, TaskStatus};

pub(super) fn dequeue(
    ctx: &mut ApplyContext<'_>,
    principal: &str,
    task: &TaskRef,
    kill: bool,
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    let status = ctx.status(id)?;
    reject_if_task_terminated(id, &status)?;
    if ctx.is_spooling() {
        if status.is_unfinished_unique() {
            let marked = TaskStatus { spooled_dequeue: Some(ctx.meta.spool_tail), ..status.clone() };
            ctx.set_status(id, Some(&status), Some(&marked))?;
        }
        ctx.spool(principal, SpoolAction::Dequeue { task: id, kill });
        return Ok(dequeue_reply(id, ctx.task(id)?.spec.name, &status, ctx.dependent_names(id)?));
    }
    dequeue_now(ctx, id, kill)
}

pub(super) fn dequeue_now(ctx: &mut ApplyContext<'_>, id: TaskId, kill: bool) -> Result<Reply, HandlerError> {
    let old = ctx.status(id)?;
    reject_if_task_terminated(id, &old)?;
    let task = ctx.task(id)?;
    ctx.free_name(id, &task.spec)?;
    let mut status = old.clone();
    status.state = TaskState::Terminated;
    status.generation += 1;
    status.next = NextRun::Never;
    status.pause = None;
    status.ended_at = Some(ctx.now());
    if old.state == TaskState::Spooled {
        status.waits_for.clear();
    } else {
        ctx.stop_waiting(id, &mut status)?;
    }
    // Runs that have not started are cancelled. Others finish, unless `kill` is set.
    let waiting: Vec<u64> = status.deferred.clone();
    for number in waiting {
        let run = ctx.run(RunId::new(id, number))?;
        ctx.stop_run(&mut status, &run, StopReason::Dequeued)?;
    }
    for number in status.live.clone() {
        let run = ctx.run(RunId::new(id, number))?;
        if run.state == RunState::Expanded && !kill {
            ctx.cancel_waiting_children(&mut status, &run, StopReason::Dequeued)?;
        } else if kill || run.state.current_attempt_and_session().is_none() {
            ctx.stop_run(&mut status, &run, StopReason::Dequeued)?;
        }
    }
    // A lost run may still run. Its worker is told to end it when it returns.
    for number in status.lost.clone().into_iter().filter(|_| kill) {
        let run = ctx.run(RunId::new(id, number))?;
        ctx.stop_run(&mut status, &run, StopReason::Dequeued)?;
    }
    ctx.drop_runs_to_follow(id, &mut status, NoRunReason::Dequeued)?;
    let dependents = ctx.dependent_names(id)?;
    ctx.set_status(id, Some(&old), Some(&status))?;
    Ok(dequeue_reply(id, task.spec.name, &status, dependents))
}

fn dequeue_reply(id: TaskId, name: Option<String>, status: &TaskStatus, dependents: Vec<String>) -> Reply {
    Reply::Task {
        id,
        name,
        state: status.state,
        next: status.next,
        generation: status.generation,
        unchanged: false,
        dependents,
    }
}

fn reject_if_task_terminated(id: TaskId, status: &TaskStatus) -> Result<(), Rejection> {
    if status.state == TaskState::Terminated {
        return Err(wrong_task_state(id, status, "it was already dequeued"));
    }
    Ok(())
}
