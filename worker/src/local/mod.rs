//! Stores a worker's local tasks.
//!
//! A *local task* is a recurring command that only this worker can run. The leader sends the worker
//! a *copy* of these tasks with their due times, so that the worker can start them without contact
//! to the cluster. The copy is stored in a file, so that this also works after a restart.
//!
//! The stored copy is valid only with the journal that says what has started, and only on this
//! machine. A clone of the machine would otherwise start the same tasks, and no leader would be
//! there to refuse the clone.

pub(crate) mod cron;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use sched_proto::worker as pb;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

const FILE_NAME: &str = "local-tasks";

/// Time after which a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The worker's copy of its local tasks.
#[derive(Clone, Default)]
pub(crate) struct LocalCopy {
    /// Id of the journal that the worker had when it received the tasks.
    pub(crate) journal_id: u128,
    pub(crate) local_tasks: Arc<pb::LocalTasks>,
}

/// Returns the first line of the file, which ties the copy to a journal and to this machine.
fn file_header(journal_id: u128) -> Vec<u8> {
    let machine_id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{journal_id:x} {}\n", machine_id.trim()).into_bytes()
}

/// Reads the stored local tasks. Without a valid copy, the worker has none until the leader sends
/// them.
pub(crate) fn load(dir: &Path, journal_id: u128) -> pb::LocalTasks {
    let Ok(bytes) = fs::read(dir.join(FILE_NAME)) else { return pb::LocalTasks::default() };

    let header = file_header(journal_id);
    if let Some(body) = bytes.strip_prefix(header.as_slice())
        && let Ok(tasks) = pb::LocalTasks::decode(body)
    {
        return tasks;
    }

    tracing::warn!(
        "stored local tasks ignored: they are damaged, or belong to another machine or journal"
    );
    pb::LocalTasks::default()
}

/// Stores a copy, and returns whether that has worked.
fn store(dir: &Path, copy: &LocalCopy) -> bool {
    let content = [file_header(copy.journal_id), copy.local_tasks.encode_to_vec()].concat();

    if let Err(error) = crate::standalone::write(dir, FILE_NAME, content) {
        tracing::warn!(%error, "local tasks not stored");
        // Remove the old copy, because a restarted worker would otherwise start its tasks, even
        // those that have been paused since.
        let _ = fs::remove_file(dir.join(FILE_NAME));
        return false;
    }
    true
}

/// Stores each new copy in `dir`, and repeats a failed write. Returns when the sender of `copies`
/// is dropped.
pub(crate) async fn run(dir: PathBuf, mut copies: watch::Receiver<LocalCopy>) {
    let mut is_stored = true;
    loop {
        match timeout(RETRY_INTERVAL, copies.changed()).await {
            Ok(Ok(())) => is_stored = false,
            Ok(Err(_sender_is_dropped)) => return,
            Err(_elapsed) => {}
        }

        if !is_stored {
            let copy = copies.borrow().clone();
            let dir = dir.clone();
            is_stored = spawn_blocking(move || store(&dir, &copy)).await.unwrap_or(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy_of(tasks: pb::LocalTasks) -> LocalCopy {
        LocalCopy { journal_id: 1, local_tasks: Arc::new(tasks) }
    }

    #[test]
    fn stored_tasks_are_valid_only_with_their_journal() {
        let dir = tempfile::tempdir().unwrap();
        let tasks =
            pb::LocalTasks { version: 5, tasks: vec![pb::LocalTask::default()], watched: None };
        assert!(store(dir.path(), &copy_of(tasks.clone())));
        assert_eq!((load(dir.path(), 1), load(dir.path(), 2)), (tasks, pb::LocalTasks::default()));
    }

    #[test]
    fn old_copy_is_deleted_if_the_new_one_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(store(dir.path(), &copy_of(pb::LocalTasks { version: 5, ..Default::default() })));
        fs::create_dir(dir.path().join("local-tasks.new")).unwrap();
        assert!(!store(dir.path(), &copy_of(pb::LocalTasks::default())));
        assert_eq!(load(dir.path(), 1).version, 0);
    }
}
