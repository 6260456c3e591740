//! `DeleteHistory`: deletes ended runs and ledger lines, in bounded steps. Also allowed while the scheduler is shut down, because it only
//! affects the past.

use super::ctx::{ApplyContext, HandlerError};
use crate::codec::Kind;
use crate::command::Reply;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::ledger::LedgerLine;
use crate::limits;
use crate::tables::{Table, View, keys};
use crate::time::Timestamp;

pub(super) fn delete<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    task: &TaskRef,
    numbers: &[u64],
    lines_before: Option<Timestamp>,
) -> Result<Reply, HandlerError> {
    let id = ctx.resolve_task_ref(task)?;
    let old = ctx.status(id)?;
    let mut status = old.clone();
    let mut runs = 0;
    for number in numbers.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let run = ctx.find_run(RunId::new(id, *number))?;
        // The run may have been retried since the caller read it. Children go with their parent.
        if let Some(run) = run.filter(|run| run.state.is_terminal() && run.child.is_none()) {
            ctx.delete_run(&mut status, &run)?;
            runs += 1;
            if status.is_needed {
                // An earlier run of its occurrence counts now.
                ctx.wake_releaser(id, run.scheduled_at);
            }
        }
    }
    if let Some(before) = lines_before {
        // An earlier definition can contain a secret that was entered by mistake.
        ctx.delete_revisions(id, &ctx.task(id)?, before)?;
    }
    let lines = match lines_before {
        Some(before) => delete_ledger_lines(ctx, id, before)?,
        None => 0,
    };
    ctx.set_status(id, Some(&old), Some(&status))?;
    Ok(Reply::History { runs, lines })
}

/// Reads all ledger lines of the task, whose number is limited.
fn delete_ledger_lines<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    id: TaskId,
    before: Timestamp,
) -> Result<u64, HandlerError> {
    let (from, to) = keys::Ledger::with(id).all();
    let most = usize::try_from(limits::LEDGER_LINES_MAX).unwrap_or(usize::MAX);
    let mut count = 0;
    for (key, value) in ctx.staged.scan(Table::Ledger, &from, &to, most)? {
        let line: LedgerLine = crate::tables::decode_record(Table::Ledger, &key, Kind::LedgerLine, &value)?;
        if line.at < before {
            ctx.staged.delete(Table::Ledger, key);
            count += 1;
        }
    }
    Ok(count)
}
