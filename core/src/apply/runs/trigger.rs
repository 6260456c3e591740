//! `Trigger`: creates a run now, independent of the schedule.

use super::NewRun;
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use crate::apply::runs::overlap::replace_runs;
use crate::apply::runs::{create_run, manual_run_state, update_task_state};
use crate::apply::tasks::submit::spool;
use crate::command::{CommandWithOrigin, Reply, SpoolAction};
use crate::ids::{RequestKey, RunId, TaskId, TaskRef};
use crate::run::RunOrigin;
use crate::run::reason::StopReason;

const DEQUEUED_ADVICE: &str = "a dequeued task cannot run; enqueue a new one";

/// Handles `Trigger`. While operations must wait in the spool, the trigger waits there too, and the
/// reply names no run.
pub(crate) fn trigger(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
    task: &TaskRef,
    params: &[(String, String)],
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    reject_if_dequeued(id, &ctx.status(id)?, DEQUEUED_ADVICE)?;

    if ctx.is_spooling() {
        let action = SpoolAction::Trigger {
            task: id,
            params: params.to_vec(),
            request: item.request.clone(),
        };
        spool(ctx, action);
        return Ok(Reply::Run { run: None, task: id });
    }

    let run = trigger_now(ctx, id, params, item.request.clone(), None)?;
    Ok(Reply::Run { run: Some(run), task: id })
}

/// Creates a manual run. With a `parent`, it is a subtask, which never replaces another run.
pub(crate) fn trigger_now(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    params: &[(String, String)],
    request: Option<RequestKey>,
    parent: Option<RunId>,
) -> Result<RunId, HandlerError> {
    let old = ctx.status(id)?;
    reject_if_dequeued(id, &old, DEQUEUED_ADVICE)?;
    let origin = RunOrigin::Manual(request);
    let place = manual_run_state(ctx, id, &old, &origin, parent)?;

    let mut status = old.clone();
    let new =
        NewRun { origin, scheduled_at: ctx.now(), params: params.to_vec(), inputs: Vec::new() };
    let run = create_run(ctx, id, &mut status, new, place)?;
    if parent.is_none() {
        replace_runs(ctx, &mut status, run, StopReason::ReplacedManually)?;
    }

    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, &old, &status)?;
    Ok(run)
}
