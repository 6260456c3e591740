//! `Cancel`, `CancelPending` and `CancelAll`: end runs that have not ended yet. `Cancel` also
//! dismisses a failed call.

use crate::apply::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::apply::jobs::failures::dismiss_call;
use crate::apply::jobs::sweep::start_sweep;
use crate::apply::runs::stop_run;
use crate::command::Reply;
use crate::ids::{RunId, TaskRef};
use crate::jobs::{CallFilter, CallStage, SweepAction};
use crate::run::reason::StopReason;

/// Handles `Cancel`, which stops an unfinished run or dismisses a failed call.
pub(crate) fn cancel(ctx: &mut ApplyContext<'_>, id: RunId) -> Result<Reply, HandlerError> {
    let run = ctx.run(id)?;
    if !run.state.is_terminal() {
        ctx.change_status(id.task, |ctx, status| {
            stop_run(ctx, status, &run, StopReason::Cancelled)
        })?;
    } else if run.failure_cause().is_some() {
        dismiss_call(ctx, &run)?;
    } else {
        return Err(wrong_run_state(&run, "it has already ended").into());
    }
    Ok(Reply::Run { run: Some(id), task: id.task })
}

/// Handles `CancelPending`. A caller that has seen a run wait cannot know that it still does.
pub(crate) fn cancel_pending(ctx: &mut ApplyContext<'_>, id: RunId) -> Result<Reply, HandlerError> {
    let run = ctx.run(id)?;
    if !run.state.is_pending() {
        return Err(wrong_run_state(&run, "it does not wait").into());
    }
    cancel(ctx, id)
}

/// Handles `CancelAll`, which stops all unfinished runs of a task, or only those of its backfills.
pub(crate) fn cancel_all(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    only_backfills: bool,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    let mut status = old.clone();

    // Cancel the deferred runs first, because ending a live run would start a deferred run.
    let numbers = old.deferred.iter().chain(&old.live).chain(&old.lost);
    let mut runs = Vec::new();
    for number in numbers {
        let run = ctx.run(RunId::new(id, *number))?;
        if only_backfills && !run.origin.is_backfill() {
            continue;
        }

        runs.push(run.id);
        if !run.state.is_terminal() {
            stop_run(ctx, &mut status, &run, StopReason::Cancelled)?;
        }
    }

    // The status does not list the calls of a job, so a sweep cancels them.
    if !only_backfills {
        let filter = CallFilter { stages: CallStage::UNFINISHED.to_vec(), ..CallFilter::default() };
        start_sweep(ctx, id, &mut status, SweepAction::Cancel, filter)?;
    }
    ctx.update_status(id, &old, &status)?;

    runs.sort_unstable();
    runs.dedup();
    Ok(Reply::Runs(runs))
}
