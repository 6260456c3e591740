//! Keeps and deletes the earlier definitions of a task, see [`crate::history::revisions`].

use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::history::revisions::read_revisions;
use crate::ids::TaskId;
use crate::limits::{REVISIONS_BYTES_MAX, REVISIONS_MAX};
use crate::tables::Key;
use crate::task::{DefinitionChange, Task, TaskSpec};
use crate::time::Timestamp;

/// Replaces a task's definition, and keeps the old definition as a revision. Returns the new
/// task record.
pub(crate) fn replace_definition(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Task,
    spec: TaskSpec,
) -> Result<Task, StorageFault> {
    if spec == old.spec {
        return Ok(old);
    }

    let last = old.last_change();
    let now = ctx.now();
    ctx.insert_charged(&spec.namespace, &Key::Revision(id, last.revision), &old);
    if last.revision > REVISIONS_MAX {
        ctx.delete_charged(&spec.namespace, &Key::Revision(id, last.revision - REVISIONS_MAX))?;
    }

    let is_rescheduled = spec.schedule != old.spec.schedule;
    let change = Some(DefinitionChange {
        revision: last.revision + 1,
        at: now,
        by: ctx.by.clone(),
        schedule_set_at: if is_rescheduled { now } else { last.schedule_set_at },
    });
    let task = Task { spec, change, ..old };
    ctx.put(&Key::Task(id), &task);

    // Delete the older revisions that exceed the size limit. The newest revision always stays.
    let mut bytes = 0;
    for (earlier, size) in read_revisions(&ctx.staged, id, &task)? {
        let number = earlier.last_change().revision;
        bytes += size;
        if bytes > REVISIONS_BYTES_MAX && number != last.revision {
            ctx.delete_charged(&task.spec.namespace, &Key::Revision(id, number))?;
        }
    }
    Ok(task)
}

/// Deletes the task's definitions that were replaced earlier than `before`. Whenever a
/// definition is deleted, all older definitions are deleted too.
pub(crate) fn delete_revisions(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    task: &Task,
    before: Timestamp,
) -> Result<(), StorageFault> {
    // The revisions come newest first, and each was replaced when the one after it was made. A task
    // that has never changed has no revisions.
    let mut replaced_at = task.change.as_ref().map_or(Timestamp::MAX, |change| change.at);
    for (earlier, _) in read_revisions(&ctx.staged, id, task)? {
        let change = earlier.last_change();
        if replaced_at < before {
            ctx.delete_charged(&task.spec.namespace, &Key::Revision(id, change.revision))?;
        }
        // Take the minimum, so that a clock reset cannot leave an older revision behind.
        replaced_at = replaced_at.min(change.at);
    }
    Ok(())
}
