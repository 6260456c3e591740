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

/// Handles `Trigger`. While the scheduler is shut down, or older operations are still in the spool,
/// the trigger is added to the spool. It creates its run only later, so the reply names no run.
pub(crate) fn trigger(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
    task: &TaskRef,
    params: &[(String, String)],
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    let status = ctx.status(id)?;
    reject_if_dequeued(id, &status, DEQUEUED_ADVICE)?;

    if ctx.is_spooling() {
        let action = SpoolAction::Trigger {
            task: id,
            params: params.to_vec(),
            request: item.request.clone(),
        };
        spool(ctx, &status.namespace, action);
        return Ok(Reply::Run { run: None, task: id });
    }

    let run = trigger_now(ctx, id, params, item.request.clone(), None)?;
    Ok(Reply::Run { run: Some(run), task: id })
}

/// Creates a manual run without going through the spool. If the overlap policy says so, the run
/// replaces the task's earlier runs. With a `parent`, the run is a subtask, which a step of that
/// run has started, and it never replaces another run.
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
    let initial_state = manual_run_state(ctx, id, &old, &origin, parent)?;

    let mut status = old.clone();
    let new =
        NewRun { origin, scheduled_at: ctx.now(), params: params.to_vec(), ..NewRun::default() };
    let run = create_run(ctx, id, &mut status, new, initial_state)?;
    if parent.is_none() {
        replace_runs(ctx, &mut status, run, StopReason::ReplacedManually)?;
    }

    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, &old, &status)?;
    Ok(run)
}
