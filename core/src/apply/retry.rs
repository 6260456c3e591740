//! `Retry`: gives a failed or terminated run a new round of tries.

use super::ctx::{ApplyContext, HandlerError, wrong_run_state, wrong_task_state};
use super::runs::InitialRunState;
use crate::command::Reply;
use crate::ids::RunId;
use crate::run::{Run, RunState};
use crate::tables::View;
use crate::task::TaskState;

pub(super) fn retry<V: View>(ctx: &mut ApplyContext<'_, V>, id: RunId) -> Result<Reply, HandlerError> {
    let old_run = ctx.run(id)?;
    if let Some(parent) = old_run.parent() {
        return Err(wrong_run_state(&old_run, &format!("it is a child; retry its parent, run {parent}")).into());
    }
    if !matches!(old_run.state, RunState::Failed | RunState::Terminated) {
        let expected = "only a FAILED or TERMINATED run can be retried; use `resolve` for a LOST one";
        return Err(wrong_run_state(&old_run, expected).into());
    }
    let old = ctx.status(id.task)?;
    if old.state == TaskState::Terminated {
        return Err(wrong_task_state(id.task, &old, "runs of a dequeued task cannot be retried").into());
    }
    let place = ctx.manual_run_state(id.task, &old, &old_run.occurrence)?;
    let mut status = old.clone();
    let mut run = old_run.clone();
    begin_new_round(&mut run);
    if run.occurrence.yields() {
        insert_sorted(&mut status.yielding, id.number);
    }
    run.state = match place {
        InitialRunState::Ready => {
            status.add_live_run(&run);
            ctx.state_for_due_run(&status, &run)?
        }
        InitialRunState::Deferred => {
            insert_sorted(&mut status.deferred, id.number);
            RunState::Deferred
        }
    };
    ctx.set_run(id, Some(&old_run), Some(&run))?;
    status.failed = status.failed.saturating_sub(1);
    status.failed_kept = status.failed_kept.saturating_sub(1);
    ctx.update_task_state(&mut status, None);
    ctx.set_status(id.task, Some(&old), Some(&status))?;
    Ok(Reply::Run {
        run: Some(id),
        task: id.task,
    })
}

/// Gives an ended run all its tries again.
pub(super) fn begin_new_round(run: &mut Run) {
    run.tries_before = Some(run.tries);
    run.losses = 0;
    run.snoozes = 0;
    run.snoozed_since = None;
    run.ended_at = None;
    run.reason = "retried by an operator".into();
}

pub(super) fn insert_sorted(numbers: &mut Vec<u64>, number: u64) {
    let at = numbers.partition_point(|other| *other < number);
    numbers.insert(at, number);
}
