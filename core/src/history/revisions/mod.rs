//! Revisions: the earlier definitions of a task. A revision is a [`Task`] record that a change has
//! replaced, so a task that never changes has no revisions.
//!
//! Revisions let people see who changed what. Runs never use them, and only the newest revisions
//! are kept.

use crate::error::StorageFault;
use crate::ids::TaskId;
use crate::limits::REVISIONS_MAX;
use crate::tables::{Key, Table, View, decode_record};
use crate::task::Task;

/// Returns the earlier definitions of a task, newest first, each with its stored size in bytes.
///
/// # Errors
/// Fails if the tables cannot be read or a record cannot be decoded.
pub fn read_revisions(
    view: &impl View,
    id: TaskId,
    task: &Task,
) -> Result<Vec<(Task, usize)>, StorageFault> {
    let current = task.change.as_ref().map_or(1, |change| change.revision);
    let oldest = current.saturating_sub(REVISIONS_MAX).max(1);

    let mut revisions = Vec::new();
    for number in (oldest..current).rev() {
        let key = Key::Revision(id, number).encode();
        // Stop at the first missing revision. Revisions are deleted oldest first, so no older
        // revision exists.
        let Some(value) = view.get(Table::Revisions, &key)? else {
            break;
        };
        let revision: Task = decode_record(Table::Revisions, &key, &value)?;
        revisions.push((revision, value.len()));
    }
    Ok(revisions)
}

#[cfg(test)]
mod tests;
