//! Snapshots of the tables. They let a node that is far behind catch up, and allow the log to be
//! purged.
//!
//! A snapshot is a RocksDB *checkpoint*, a folder that can be opened as a database, together with a
//! [`Manifest`] of its files. The data files are hard links, not copies, so the main cost is a
//! flush. A snapshot is reported only once it is durable, and only then may the log be purged up to
//! it.
//!
//! Entries continue to be applied while a checkpoint is taken. All tables are flushed together,
//! with their log position. So the checkpoint always holds the state after a complete batch, just
//! as the tables do after a crash.
//!
//! A snapshot is either built here or received from a peer. Both take the same steps:
//!
//! 1. The files are put into a temporary folder, by a checkpoint or chunk by chunk (`receive.rs`).
//! 2. They are hashed and synced. The hashes go into a new manifest, or must match the peer's.
//! 3. The manifest is written, and the folder is renamed into place (`stored.rs`). So a crash never
//!    leaves an incomplete snapshot among the stored ones.
//! 4. A received snapshot replaces the tables.
//! 5. Older snapshots are removed.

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
        let suffix = random_snapshot_suffix(&ctx.tmp)?;
        let folder = ctx.tmp.join(format!("checkpoint-{suffix:016x}"));
        let scratch = ScratchDir::for_uncreated_path(folder)?;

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
    /// Stores a received snapshot, whose verified files are in `scratch`, and replaces the tables
    /// with it. See [`crate::ReceivedSnapshot::install`].
    fn install(&self, manifest: Manifest, scratch: ScratchDir) -> Result<Manifest> {
        let snapshot = match self.stored.find(&manifest.id) {
            // Reuse the stored copy. This snapshot was received before, but its installation was
            // interrupted.
            Some(existing) if *existing.manifest() == manifest => {
                existing.verify(REMEDY_DROP_SNAPSHOT)?;
                existing
            }
            Some(_) => {
                let message =
                    format!("a different snapshot named {:?} already exists", manifest.id);
                return Err(StorageError::precondition_violated(&self.stored.folder(), message));
            }
            None => {
                let snapshot = self.stored.store(scratch, manifest)?;
                // `IncomingSnapshot::finish` has just compared all files with the manifest.
                snapshot.mark_all_verified();
                snapshot
            }
        };

        self.state.replace(&snapshot)?;
        self.stored.prune();
        Ok(snapshot.manifest().clone())
    }

    /// Returns a snapshot id that is unique in the cluster.
    fn new_snapshot_id(&self, applied: &AppliedState) -> Result<String> {
        let index = applied.last.map_or(0, |last| last.index);
        let term = applied.last.map_or(0, |last| last.term);
        let suffix = random_snapshot_suffix(&self.stored.folder())?;
        Ok(format!("{index}-{term}-{suffix:016x}"))
    }

    /// Hashes, syncs and stores the files of a checkpoint. Files that the checkpoint shares with
    /// the previous snapshot are not hashed or synced again.
    fn store_checkpoint(
        &self,
        scratch: ScratchDir,
        applied: AppliedState,
    ) -> Result<Arc<StoredSnapshot>> {
        let id = self.new_snapshot_id(&applied)?;
        let previous = self.stored.newest();
        let (files, hashed_names) = run_at_low_priority(scratch.path(), || {
            hash_and_sync_files(scratch.path(), previous.as_deref())
        })?;

        let manifest = Manifest { id, applied, files };
        let snapshot = self.stored.store(scratch, manifest)?;
        // The other files took their hashes from the previous manifest without being read, so they
        // are still verified before their first use.
        for name in &hashed_names {
            snapshot.mark_verified(name);
        }

        self.stored.prune();
        Ok(snapshot)
    }
}

/// Hashes and syncs the files in `folder`, except for hard links to files of the `previous`
/// snapshot. Returns the manifest entries of all files, and the names of the files that it hashed.
fn hash_and_sync_files(
    folder: &Path,
    previous: Option<&StoredSnapshot>,
) -> Result<(Vec<ManifestFile>, Vec<String>)> {
    let mut entries = Vec::new();
    let mut hashed_names = Vec::new();

    for name in files::list_names(folder)? {
        let path = folder.join(&name);
        if let Some(previous) = previous
            && let Some(entry) = previous.find_hard_linked_file(&path, &name)
        {
            entries.push(entry.clone());
            continue;
        }

        entries.push(ManifestFile::from_file(&path, name.clone())?);
        files::sync_file(&path)?;
        hashed_names.push(name);
    }

    Ok((entries, hashed_names))
}

/// Returns a random number for a snapshot's name. `folder` is used for error messages.
fn random_snapshot_suffix(folder: &Path) -> Result<u64> {
    getrandom::u64().context(folder, "generate a random snapshot name")
}
