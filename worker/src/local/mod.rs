//! What a worker does for the jobs of its own machine: it stores its local tasks, and watches the
//! originals that they have replaced.
//!
//! The stored copy is valid only with the journal that says what has started, and only on this
//! machine. A clone of the machine would otherwise start the same tasks, and no leader would be
//! there to refuse the clone.

pub(crate) mod cron;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use sched_proto::action::Action;
use sched_proto::worker as pb;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

const FILE_NAME: &str = "local-tasks";

/// Interval between two checks for originals that have come back.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The id of the worker's journal, and the local tasks that the worker has got under it.
pub(crate) type LocalCopy = (u128, Arc<pb::LocalTasks>);

fn file_header(journal: u128) -> Vec<u8> {
    format!("{journal:x} {}\n", fs::read_to_string("/etc/machine-id").unwrap_or_default().trim())
        .into_bytes()
}

/// Reads the stored local tasks. Without a valid copy, the worker has none until the leader sends
/// them.
pub(crate) fn load(dir: &Path, journal: u128) -> pb::LocalTasks {
    let Ok(bytes) = fs::read(dir.join(FILE_NAME)) else { return pb::LocalTasks::default() };
    let tasks = bytes
        .strip_prefix(&file_header(journal)[..])
        .and_then(|body| pb::LocalTasks::decode(body).ok());
    tasks.unwrap_or_else(|| {
        tracing::warn!(
            "stored local tasks ignored: they are damaged, or belong to another machine or journal"
        );
        pb::LocalTasks::default()
    })
}

/// Stores a copy, and returns whether that has worked.
fn store(dir: &Path, (journal, tasks): &LocalCopy) -> bool {
    let written = crate::standalone::write(
        dir,
        FILE_NAME,
        [file_header(*journal), tasks.encode_to_vec()].concat(),
    );
    if let Err(error) = &written {
        tracing::warn!(%error, "local tasks not stored");
        // The old copy may have a task that was paused since.
        let _ = fs::remove_file(dir.join(FILE_NAME));
    }
    written.is_ok()
}

/// Returns the crontabs and timers that run a job of these tasks again, separated by commas.
fn find_active_originals(tasks: &pb::LocalTasks) -> String {
    let actions =
        tasks.tasks.iter().filter_map(|task| Action::decode(&task.run.as_ref()?.action).ok());
    let places: BTreeSet<String> =
        actions.filter_map(|action| cron::find_active_original(&action)).collect();
    Vec::from_iter(places).join(", ")
}

/// Stores each new copy in `dir`, and publishes the originals that are active. Returns when the
/// sender of `copies` is dropped.
pub(crate) async fn run(
    dir: PathBuf,
    mut copies: watch::Receiver<LocalCopy>,
    active: watch::Sender<String>,
) {
    let mut is_stored = true;
    loop {
        let dir = dir.clone();
        let copy = copies.borrow().clone();
        if !is_stored || !copy.1.tasks.is_empty() {
            let check = move || (is_stored || store(&dir, &copy), find_active_originals(&copy.1));
            let Ok(checked) = spawn_blocking(check).await else { return };
            is_stored = checked.0;
            active.send_replace(checked.1);
        }
        match timeout(CHECK_INTERVAL, copies.changed()).await {
            Ok(Ok(())) => is_stored = false,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_tasks_are_valid_only_with_their_journal() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = pb::LocalTasks { version: 5, tasks: vec![pb::LocalTask::default()] };
        assert!(store(dir.path(), &(1, Arc::new(tasks.clone()))));
        assert_eq!((load(dir.path(), 1), load(dir.path(), 2)), (tasks, pb::LocalTasks::default()));
    }

    #[test]
    fn old_copy_is_deleted_if_the_new_one_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(store(
            dir.path(),
            &(1, Arc::new(pb::LocalTasks { version: 5, tasks: Vec::new() }))
        ));
        fs::create_dir(dir.path().join("local-tasks.new")).unwrap();
        assert!(!store(dir.path(), &(1, Arc::default())));
        assert_eq!(load(dir.path(), 1).version, 0);
    }
}
