//! `Dequeue`: removes a task from the schedule and frees its name. Its history is kept according to
//! its retention rules.

use super::submit::{task_reply, with_dependents};
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use crate::apply::dependencies::after::{dependent_names, stop_waiting};
use crate::apply::dependencies::follow::drop_runs_to_follow;
use crate::apply::jobs::sweep::discard_calls;
use crate::apply::runs::children::cancel_waiting_children;
use crate::apply::runs::stop_run;
use crate::apply::tasks::spool::free_name;
use crate::apply::tasks::submit::spool;
use crate::command::{Reply, SpoolAction};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::run::RunState;
use crate::run::reason::{NoRunReason, StopReason};
use crate::task::{NextRun, TaskState, TaskStatus};

const DEQUEUED_ADVICE: &str = "it was already dequeued";

/// Handles `Dequeue`. While the scheduler is shut down, or older operations are still in the spool,
/// the dequeue is added to the spool and takes effect later.
pub(crate) fn dequeue(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    kill: bool,
) -> Result<Reply, HandlerError> {
    let (id, status) = ctx.find_task(task)?;
    reject_if_dequeued(id, &status, DEQUEUED_ADVICE)?;
    super::watched::check_dequeue(ctx, id, &status)?;

    // A job is dequeued at once. Its calls bypass the spool, so a spooled dequeue would cancel
    // calls that were made after it. A watched task bypasses the spool too.
    if ctx.is_spooling() && status.job.is_none() && !status.is_watched() {
        spool(ctx, &status.namespace, SpoolAction::Dequeue { task: id, kill });
        let reply = task_reply(id, ctx.task(id)?.spec.name, &status);
        let dependents = dependent_names(ctx, id)?;
        return Ok(with_dependents(reply, dependents));
    }

    dequeue_now(ctx, id, kill)
}

/// Ends a task, frees its name and cancels its waiting runs. With `kill`, also stops the runs that
/// have started.
pub(crate) fn dequeue_now(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    kill: bool,
) -> Result<Reply, HandlerError> {
    let old = ctx.status(id)?;
    reject_if_dequeued(id, &old, DEQUEUED_ADVICE)?;

    let task = ctx.task(id)?;
    free_name(ctx, id, &task.spec)?;

    let mut status = old.clone();
    status.state = TaskState::Terminated;
    status.generation += 1;
    status.next = NextRun::Never;
    status.pause = None;
    status.ended_at = Some(ctx.now());

    // A task registers with its upstream tasks only when it leaves the spool, so a spooled task has
    // no registration to remove.
    if old.state == TaskState::Spooled {
        status.waits_for.clear();
    } else {
        stop_waiting(ctx, id, &mut status)?;
    }

    stop_runs(ctx, id, &old, &mut status, kill)?;
    if status.job.is_some() {
        discard_calls(ctx, id, &mut status, kill)?;
    }
    drop_runs_to_follow(ctx, id, &mut status, NoRunReason::Dequeued)?;

    let dependents = dependent_names(ctx, id)?;
    ctx.update_status(id, &old, &status)?;
    let reply = task_reply(id, task.spec.name, &status);
    Ok(with_dependents(reply, dependents))
}

/// Cancels the runs in `old` that have not started. Runs that have started may finish, unless
/// `kill` is set. The caller must store `status`.
fn stop_runs(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: &TaskStatus,
    status: &mut TaskStatus,
    kill: bool,
) -> Result<(), HandlerError> {
    // With `kill`, also stop the LOST runs, because they may still be running. If the worker
    // reconnects, it is told to kill them.
    let lost: &[u64] = if kill { &old.lost } else { &[] };

    for &number in old.deferred.iter().chain(&old.live).chain(lost) {
        let run = ctx.run(RunId::new(id, number))?;
        if run.state == RunState::Expanded && !kill {
            // This run has a child run for each worker. The children that have started may finish.
            cancel_waiting_children(ctx, status, &run, StopReason::Dequeued)?;
        } else if kill || run.state.current_attempt_and_session().is_none() {
            stop_run(ctx, status, &run, StopReason::Dequeued)?;
        }
    }
    Ok(())
}
