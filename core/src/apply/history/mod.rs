//! `DeleteHistory` deletes ended runs and ledger lines, in bounded steps, and `DeleteCall` deletes
//! one call. Both are allowed while the scheduler is shut down, because they only affect the past.

pub(crate) mod lineage;
pub(crate) mod outcomes;
pub(crate) mod retain;
pub(crate) mod revisions;

use super::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::apply::history::revisions::delete_revisions;
use crate::apply::index::wake_releaser;
use crate::apply::jobs::failures::awaits_failure_job;
use crate::apply::runs::delete_run;
use crate::command::Reply;
use crate::error::StorageFault;
use crate::history::ledger::LedgerLine;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::CallStage;
use crate::limits;
use crate::tables::{Table, keys};
use crate::time::Timestamp;

/// Deletes a task's ended runs that have the given numbers. If `lines_before` is set, also deletes
/// the ledger lines and definitions from before that time.
pub(crate) fn delete(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    numbers: &[u64],
    lines_before: Option<Timestamp>,
) -> Result<Reply, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    let mut status = old.clone();

    let mut runs = 0;
    for number in numbers.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let Some(run) = ctx.find_run(RunId::new(id, *number))? else {
            continue;
        };

        // Check that the run is still in a final state, because it may have been retried since the
        // caller read it. Skip child runs, because they are deleted with their parent. A run stays
        // until its subtasks are cancelled.
        if !run.state.is_terminal() || run.child.is_some() || run.abandoned_gather().is_some() {
            continue;
        }
        if awaits_failure_job(ctx, &run)? {
            continue;
        }

        delete_run(ctx, &mut status, &run)?;
        runs += 1;
        if status.is_needed {
            // Downstream runs may depend on the deleted run, so have the leader recheck them. If
            // there is an earlier run for the same occurrence, they now depend on that run instead.
            wake_releaser(ctx, id, run.scheduled_at);
        }
    }

    let mut lines = 0;
    if let Some(before) = lines_before {
        // Also delete the task's earlier definitions, because they can contain a secret that was
        // entered by mistake.
        let definition = ctx.task(id)?;
        delete_revisions(ctx, id, &definition, before)?;
        lines = delete_ledger_lines(ctx, id, &status.namespace, before)?;
    }

    ctx.update_status(id, &old, &status)?;
    Ok(Reply::History { runs, lines })
}

/// Deletes a finished call, which frees its key.
///
/// An application may do this, unlike `DeleteHistory`. So the command refuses all other runs: only
/// an operator can erase a failure.
pub(crate) fn delete_call(ctx: &mut ApplyContext<'_>, id: RunId) -> Result<Reply, HandlerError> {
    let run = ctx.run(id)?;
    if run.call_stage() != Some(CallStage::Finished) {
        return Err(wrong_run_state(&run, "it is not a call that has finished").into());
    }
    if run.abandoned_gather().is_some() {
        return Err(wrong_run_state(&run, "its subtasks are still being cancelled").into());
    }

    ctx.change_status(id.task, |ctx, status| delete_run(ctx, status, &run))?;
    Ok(Reply::Run { run: Some(id), task: id.task })
}

/// Deletes a task's ledger lines that are older than `before`. Returns how many lines it deleted.
fn delete_ledger_lines(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    namespace: &str,
    before: Timestamp,
) -> Result<u64, StorageFault> {
    let lines_max = limits::LEDGER_LINES_MAX as usize;
    let lines = keys::Ledger::with(id).records::<LedgerLine>(&ctx.staged, lines_max)?;

    let mut count = 0;
    for (key, line) in lines {
        if line.at < before {
            ctx.delete_charged_bytes(namespace, Table::Ledger, key)?;
            count += 1;
        }
    }
    Ok(count)
}
