//! A data folder without files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sched_storage::{DiskSpace, Identity, LogStore, RaftGroupStorage, Storage, StorageError};

use crate::disk::Disk;
use crate::log::Log;
use crate::snapshots::SnapshotStore;
use crate::tables::Tables;

pub(crate) type Result<T> = std::result::Result<T, StorageError>;

/// The data folder of a node, as one process sees it.
#[derive(Clone)]
pub(crate) struct DataDir {
    pub(crate) disk: Arc<Disk>,
    life: u64,
    path: PathBuf,
}

impl DataDir {
    /// Opens a disk for the process that starts now.
    pub(crate) fn open(disk: &Arc<Disk>) -> Self {
        Self {
            disk: disk.clone(),
            life: disk.incarnation(),
            path: PathBuf::from(format!("/sim/{}", disk.node)),
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.disk.incarnation() == self.life
    }

    /// Fails after the crash of the process.
    pub(crate) fn check_alive(&self) -> Result<()> {
        if self.is_alive() { Ok(()) } else { Err(self.crash_error()) }
    }

    /// Returns the error for operations after a crash.
    pub(crate) fn crash_error(&self) -> StorageError {
        StorageError::io(&self.path, "write", io::Error::other("the node has crashed"))
    }

    /// Whether writes in progress at the crash may still have reached the disk.
    pub(crate) fn may_persist_pending_writes(&self) -> bool {
        self.disk.may_persist_pending_writes(self.life)
    }
}

impl Storage for DataDir {
    fn path(&self) -> &Path {
        &self.path
    }

    fn space(&self) -> Result<DiskSpace> {
        Ok(self.disk.space())
    }

    fn identity(&self) -> Identity {
        self.disk.durable_data().identity
    }

    fn set_cluster(&self, id: [u8; 16]) -> Result<()> {
        self.check_alive()?;
        let mut kept = self.disk.durable_data();
        match kept.identity.cluster {
            Some(other) if other != id => {
                Err(StorageError::precondition_violated(&self.path, "belongs to another cluster"))
            }
            _ => {
                kept.identity.cluster = Some(id);
                Ok(())
            }
        }
    }

    fn save_bootstrap_agreement(&self, bytes: &[u8]) -> Result<()> {
        self.check_alive()?;
        self.disk.durable_data().formation = Some(bytes.to_vec());
        Ok(())
    }

    fn read_bootstrap_agreement(&self) -> Result<Option<Vec<u8>>> {
        Ok(self.disk.durable_data().formation.clone())
    }

    fn create_ballast(&self) -> Result<()> {
        // A simulated disk needs no space to be opened.
        Ok(())
    }

    fn mark_forked(&self) -> Result<()> {
        self.check_alive()?;
        self.disk.durable_data().is_forked = true;
        Ok(())
    }

    fn is_rebuilding(&self) -> bool {
        self.disk.durable_data().is_rebuilding
    }

    fn finish_rebuilding(&self) -> Result<()> {
        self.check_alive()?;
        self.disk.durable_data().is_rebuilding = false;
        Ok(())
    }

    fn open_raft_group(&self) -> Result<RaftGroupStorage> {
        self.check_alive()?;
        self.disk.mark_read_by(self.life);
        self.disk.durable_data().drop_forked_group();

        let log = Log::open(self);
        let state = Arc::new(Tables::open(self, log.last_purged_position())?);
        let snapshots = Arc::new(SnapshotStore::new(self, &state));
        Ok(RaftGroupStorage { log, state, snapshots })
    }
}
