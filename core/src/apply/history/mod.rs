//! `DeleteHistory`: deletes ended runs and ledger lines, in bounded steps. Also allowed while the
//! scheduler is shut down, because it only affects the past.

pub(crate) mod outcomes;
pub(crate) mod retain;
pub(crate) mod revisions;

use super::ctx::{ApplyContext, HandlerError};
use crate::apply::history::revisions::delete_revisions;
use crate::apply::index::wake_releaser;
use crate::apply::runs::delete_run;
use crate::command::Reply;
use crate::history::ledger::LedgerLine;
use crate::ids::{RunId, TaskRef};
use crate::limits;
use crate::tables::{Table, keys};
use crate::time::Timestamp;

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
        let run = ctx.find_run(RunId::new(id, *number))?;
        // Check that the run is still in a final state, because it may have been retried since the
        // caller read it. Skip child runs, because they are deleted with their parent. A run stays
        // until its subtasks are cancelled.
        let run = run.filter(|run| run.abandoned_gather().is_none());
        if let Some(run) = run.filter(|run| run.state.is_terminal() && run.child.is_none()) {
            delete_run(ctx, &mut status, &run)?;
            runs += 1;
            if status.is_needed {
                // Downstream runs may depend on the deleted run, so have the leader recheck them.
                // If there is an earlier run for the same occurrence, they now depend on that run
                // instead.
                wake_releaser(ctx, id, run.scheduled_at);
            }
        }
    }
    let mut lines = 0;
    if let Some(before) = lines_before {
        // Also delete the task's earlier definitions, because they can contain a secret that was
        // entered by mistake.
        delete_revisions(ctx, id, &ctx.task(id)?, before)?;
        for (key, line) in keys::Ledger::with(id)
            .records::<LedgerLine>(&ctx.staged, limits::LEDGER_LINES_MAX as usize)?
        {
            if line.at < before {
                ctx.staged.delete(Table::Ledger, key);
                lines += 1;
            }
        }
    }
    ctx.update_status(id, &old, &status)?;
    Ok(Reply::History { runs, lines })
}
