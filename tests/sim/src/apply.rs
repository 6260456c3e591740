//! Mutants of `apply`: they change its input, or what it has written.

use sched_core::StorageFault;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::command::{Command, CommandWithOrigin, Entry, Outcome};
use sched_core::ids::{AttemptToken, RunId, TaskId};
use sched_core::run::Run;
use sched_core::tables::codec::{Kind, encode};
use sched_core::tables::{
    Key, SchedulerMetadata, StagedView, Table, View, WaitingEntry, read_record,
};
use sched_core::task::{NextRun, TaskStatus};

use crate::environment::env;
use crate::mutants::Mutant;

/// Operations of the spool that are reversed at once.
const REVERSED_OPERATIONS_MAX: u64 = 64;

/// Applies an entry as the product does, or as the current mutant does.
pub(crate) fn apply<V: View>(
    staged: &mut StagedView<V>,
    at: LogPosition,
    entry: &Entry,
) -> Result<Vec<Outcome>, StorageFault> {
    let Some(mutant) = env().mutant else {
        return apply_entry(staged, at, entry);
    };
    let mut entry = entry.clone();
    match mutant {
        Mutant::TokenIgnored => {
            for item in &mut entry.items {
                ignore_token(staged, item)?;
            }
        }
        Mutant::DedupDropped => entry.items.iter_mut().for_each(|item| item.request = None),
        Mutant::DrainOutOfOrder if has_drain_command(&entry) => reverse_spool(staged)?,
        _ => {}
    }
    let cursors = if mutant == Mutant::CursorNotMoved {
        next_runs_before_fire(staged, &entry)?
    } else {
        Vec::new()
    };
    let outcomes = apply_entry(staged, at, &entry)?;
    for (task, next) in cursors {
        reset_next_run(staged, task, next)?;
    }
    Ok(outcomes)
}

fn current_token<V: View>(
    staged: &StagedView<V>,
    run: RunId,
    named: AttemptToken,
) -> Result<AttemptToken, StorageFault> {
    let run: Option<Run> = read_record(staged, &Key::Run(run))?;
    Ok(run
        .and_then(|run| run.state.current_attempt_and_session())
        .map_or(named, |(token, _)| token))
}

fn ignore_token<V: View>(
    staged: &StagedView<V>,
    item: &mut CommandWithOrigin,
) -> Result<(), StorageFault> {
    if let Command::Complete { run, token, .. } | Command::Nack { run, token, .. } =
        &mut item.command
    {
        *token = current_token(staged, *run, *token)?;
    }
    Ok(())
}

fn has_drain_command(entry: &Entry) -> bool {
    entry.items.iter().any(|item| matches!(item.command, Command::Drain { .. }))
}

fn reverse_spool<V: View>(staged: &mut StagedView<V>) -> Result<(), StorageFault> {
    let meta: SchedulerMetadata = read_record(staged, &Key::Meta)?.unwrap_or_default();
    let last = meta.spool_tail.min(meta.spool_head + REVERSED_OPERATIONS_MAX);
    let mut values = Vec::new();
    for seq in meta.spool_head..last {
        values.extend(staged.get(Table::Spool, &Key::Spool(seq).encode())?);
    }
    for (seq, value) in (meta.spool_head..last).zip(values.into_iter().rev()) {
        staged.put(Table::Spool, Key::Spool(seq).encode(), value);
    }
    Ok(())
}

fn next_runs_before_fire<V: View>(
    staged: &StagedView<V>,
    entry: &Entry,
) -> Result<Vec<(TaskId, NextRun)>, StorageFault> {
    let mut found = Vec::new();
    for item in &entry.items {
        let Command::Fire { items, .. } = &item.command else {
            continue;
        };
        for fire in items {
            let status: Option<TaskStatus> = read_record(staged, &Key::Status(fire.task))?;
            found.extend(status.map(|status| (fire.task, status.next)));
        }
    }
    Ok(found)
}

/// Resets a task's next run time, in its record and in the waiting queue.
fn reset_next_run<V: View>(
    staged: &mut StagedView<V>,
    task: TaskId,
    next: NextRun,
) -> Result<(), StorageFault> {
    let status: Option<TaskStatus> = read_record(staged, &Key::Status(task))?;
    let Some(mut status) = status else { return Ok(()) };
    let (NextRun::At(old), NextRun::At(new)) = (next, status.next) else {
        return Ok(());
    };
    let priority = status.policy.run.priority;
    if status.pause.is_some()
        || staged
            .get(Table::Waiting, &Key::Waiting(priority, new, WaitingEntry::Task(task)).encode())?
            .is_none()
    {
        return Ok(());
    }
    status.next = next;
    staged.delete(Table::Waiting, Key::Waiting(priority, new, WaitingEntry::Task(task)).encode());
    staged.put(
        Table::Waiting,
        Key::Waiting(priority, old, WaitingEntry::Task(task)).encode(),
        Vec::new(),
    );
    staged.put(Table::Status, Key::Status(task).encode(), encode(Kind::TaskStatus, &status));
    Ok(())
}
