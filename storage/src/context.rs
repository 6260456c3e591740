//! The context that the log, the tables and the snapshots of a Raft group share: folders, RocksDB
//! settings and the lock on the data folder.
//!
//! All three hold the lock, so no other process can open the folder until the last database is
//! closed.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::rocks::DbFactory;

/// The lock on a data folder.
pub(crate) struct Lock {
    /// The locked file. Closing it releases the lock. It is `None` only during `drop`.
    pub(crate) file: Option<File>,
    /// Callbacks that run after the lock is released.
    pub(crate) on_release: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Drop for Lock {
    fn drop(&mut self) {
        drop(self.file.take());

        let callbacks = std::mem::take(self.on_release.get_mut());
        for callback in callbacks {
            callback();
        }
    }
}

/// Context shared by the log, tables and snapshots of a group.
#[derive(Clone)]
pub(crate) struct GroupContext {
    /// The group's folder.
    pub(crate) dir: PathBuf,
    /// The folder for temporary files.
    pub(crate) tmp: PathBuf,
    /// Opens the databases, and holds the options and the block cache that they share.
    pub(crate) shared: DbFactory,
    /// Keeps the data folder locked while any part of the group is open.
    pub(crate) _lock: Arc<Lock>,
}
