//! `Trigger`: creates a run now, independent of the schedule.

use super::ctx::{ApplyContext, HandlerError, wrong_task_state};
use super::runs::NewRun;
use crate::command::{CommandWithOrigin, Reply, SpoolAction};
use crate::error::Rejection;
use crate::ids::{RequestKey, TaskId, TaskRef};
use crate::reason::StopReason;
use crate::run::RunOrigin;
use crate::task::{TaskState, TaskStatus};

pub(super) fn trigger(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
    task: &TaskRef,
    params: &[(String, String)],
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    reject_if_task_terminated(id, &ctx.status(id)?)?;
    if ctx.is_spooling() {
        let action = SpoolAction::Trigger { task: id, params: params.to_vec(), request: item.request.clone() };
        let by = ctx.by.clone();
        ctx.spool(&by, action);
        return Ok(Reply::Run { run: None, task: id });
    }
    trigger_now(ctx, id, params, item.request.clone())
}

pub(super) fn trigger_now(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    params: &[(String, String)],
    request: Option<RequestKey>,
) -> Result<Reply, HandlerError> {
    let old = ctx.status(id)?;
    reject_if_task_terminated(id, &old)?;
    let origin = RunOrigin::Manual(request);
    let place = ctx.manual_run_state(id, &old, &origin)?;
    let mut status = old.clone();
    let new = NewRun { origin, scheduled_at: ctx.now(), params: params.to_vec(), inputs: Vec::new() };
    let run = ctx.create_run(id, &mut status, new, place)?;
    ctx.replace_runs(&mut status, run, StopReason::ReplacedManually)?;
    ctx.update_task_state(&mut status, None);
    ctx.set_status(id, Some(&old), Some(&status))?;
    Ok(Reply::Run { run: Some(run), task: id })
}

fn reject_if_task_terminated(id: TaskId, status: &TaskStatus) -> Result<(), Rejection> {
    if status.state == TaskState::Terminated {
        let expected = "a dequeued task cannot run; enqueue a new one";
        return Err(wrong_task_state(id, status, expected));
    }
    Ok(())
}
