//! Snapshots of the tables. They let a node that is far behind catch up, and allow the log to be
//! purged.
//!
//! A snapshot is a RocksDB checkpoint. Its files are hard links, not copies, so the main cost is a
//! flush. A snapshot is reported only once it is durable, and only then may the log be purged up to
//! it.
//!
//! Entries continue to be applied while a checkpoint is taken. All tables are flushed together,
//! with their log position. So the checkpoint always holds the state after a complete batch, just
//! as the tables do after a crash.

mod manifest;
mod receive;
mod stored;

use std::path::Path;
use std::sync::Arc;

pub use manifest::{Manifest, ManifestFile};
use receive::IncomingSnapshot;
pub(crate) use stored::{StoredSnapshot, StoredSnapshots};

use crate::error::{IoContext, REMEDY_DROP_SNAPSHOT, Result, StorageError};
use crate::files::{self, ScratchDir};
use crate::interface::{SnapshotReader, SnapshotWriter, Snapshots};
use crate::offload::run_at_low_priority;
use crate::record::AppliedState;
use crate::state::RocksState;

/// A handle to the snapshots of one group.
#[derive(Clone)]
pub(crate) struct RocksSnapshots {
    stored: Arc<StoredSnapshots>,
    state: RocksState,
}

impl StoredSnapshots {
    /// Creates a `RocksSnapshots` handle from these stored snapshots. `state` holds the tables from
    /// which the handle takes new snapshots.
    pub(crate) fn with_state_tables(self, state: RocksState) -> RocksSnapshots {
        RocksSnapshots { stored: Arc::new(self), state }
    }
}

impl Snapshots for RocksSnapshots {
    fn build(&self) -> Result<Arc<dyn SnapshotReader>> {
        let ctx = self.state.context();
        let scratch = ScratchDir::for_uncreated_path(
            ctx.tmp.join(format!("checkpoint-{:016x}", random_snapshot_suffix(&ctx.tmp)?)),
        )?;
        let applied = self.state.checkpoint(scratch.path())?;
        Ok(self.store_checkpoint(scratch, applied)?)
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotReader>> {
        Some(self.stored.newest()?)
    }

    fn begin_receive(&self, manifest: Manifest) -> Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(IncomingSnapshot::begin(self, manifest)?))
    }
}

impl RocksSnapshots {
    /// See [`crate::ReceivedSnapshot::install`].
    fn install(&self, manifest: Manifest, files: ScratchDir) -> Result<Manifest> {
        let reader = match self.stored.find(&manifest.id) {
            // Reuse the stored copy. This snapshot was received before, but its installation was
            // interrupted.
            Some(known) if *known.manifest() == manifest => {
                known.verify(REMEDY_DROP_SNAPSHOT)?;
                known
            }
            Some(_) => {
                let problem =
                    format!("a different snapshot named {:?} already exists", manifest.id);
                return Err(StorageError::precondition_violated(&self.stored.folder(), problem));
            }
            None => {
                let stored = self.stored.store(files, manifest)?;
                stored.mark_all_verified();
                stored
            }
        };
        self.state.replace(&reader)?;
        self.stored.prune();
        Ok(reader.manifest().clone())
    }

    /// Returns a snapshot id that is unique in the cluster.
    fn new_snapshot_id(&self, applied: &AppliedState) -> Result<String> {
        let (index, term) = applied.last.map_or((0, 0), |last| (last.index, last.term));
        Ok(format!("{index}-{term}-{:016x}", random_snapshot_suffix(&self.stored.folder())?))
    }

    /// Hashes, syncs and stores the files of a checkpoint. Files that the checkpoint shares with
    /// the previous snapshot are not hashed or synced again.
    fn store_checkpoint(
        &self,
        scratch: ScratchDir,
        applied: AppliedState,
    ) -> Result<Arc<StoredSnapshot>> {
        let id = self.new_snapshot_id(&applied)?;
        let before = self.stored.newest();
        let (files, hashed) = run_at_low_priority(scratch.path(), || {
            let mut files = Vec::new();
            let mut hashed = Vec::new();
            for name in files::list_names(scratch.path())? {
                let path = scratch.path().join(&name);
                if let Some(file) =
                    before.as_ref().and_then(|before| before.find_hard_linked_file(&path, &name))
                {
                    files.push(file.clone());
                    continue;
                }
                files.push(ManifestFile::from_file(&path, name.clone())?);
                files::sync_file(&path)?;
                hashed.push(name);
            }
            Ok((files, hashed))
        })?;
        let manifest = Manifest { id, applied, files };
        let stored = self.stored.store(scratch, manifest)?;
        for name in hashed.iter() {
            stored.mark_verified(name);
        }
        self.stored.prune();
        Ok(stored)
    }
}

fn random_snapshot_suffix(near: &Path) -> Result<u64> {
    getrandom::u64().context(near, "generate a random snapshot name")
}
