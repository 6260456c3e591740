//! Snapshots: one file each, durable before they are reported.

use std::sync::Arc;

use bytes::Bytes;
use sched_storage::{
    AppliedState, Manifest, ManifestFile, ReceivedSnapshot, SnapshotReader, SnapshotWriter,
    Snapshots, Storage, StorageError,
};
use sha2::{Digest, Sha256};

use crate::chance::SeededRng;
use crate::dir::{DataDir, Result};
use crate::environment::env;
use crate::mutants::Mutant;
use crate::tables::{Image, Tables};

/// Name of the only file of a snapshot.
const FILE: &str = "TABLES";
/// Number of snapshots kept.
const SNAPSHOTS_KEPT: usize = 2;
const DAMAGE_REMEDY: &str = "this is a bug";

/// A stored snapshot.
pub(crate) struct StoredSnapshot {
    manifest: Manifest,
    bytes: Bytes,
}

/// The snapshots of one process.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    dir: DataDir,
    state: Arc<Tables>,
}

struct IncomingSnapshot {
    snapshots: SnapshotStore,
    manifest: Manifest,
    bytes: Vec<u8>,
}

struct VerifiedSnapshot {
    snapshots: SnapshotStore,
    stored: StoredSnapshot,
}

impl StoredSnapshot {
    pub(crate) fn applied(&self) -> &AppliedState {
        &self.manifest.applied
    }

    /// Decodes the tables.
    pub(crate) fn image(&self, dir: &DataDir) -> Result<Image> {
        let image = Image::decode(&self.bytes, self.manifest.applied.clone());
        image.map_err(|e| StorageError::damaged(dir.path(), e.to_string(), DAMAGE_REMEDY))
    }
}

impl SnapshotStore {
    pub(crate) fn new(dir: &DataDir, state: &Arc<Tables>) -> Self {
        Self { dir: dir.clone(), state: state.clone() }
    }

    fn store(&self, stored: StoredSnapshot) -> Arc<StoredSnapshot> {
        let stored = Arc::new(stored);
        let mut kept = self.dir.disk.durable_data();
        kept.snapshots.retain(|other| other.manifest.id != stored.manifest.id);
        kept.snapshots.push(stored.clone());
        let extra = kept.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
        kept.snapshots.drain(..extra);
        stored
    }
}

impl Snapshots for SnapshotStore {
    fn build(&self) -> Result<Arc<dyn SnapshotReader>> {
        self.dir.check_alive()?;
        let image = self.state.image();
        // A checkpoint flushes the tables.
        self.dir.disk.durable_data().tables = image.clone();
        let env = env();
        let mut applied = image.applied.clone();
        if env.has_mutant(Mutant::SnapshotNewer)
            && let Some(last) = &mut applied.last
        {
            last.index = last.index.saturating_sub(1);
        }
        let last = image.applied.index().unwrap_or(0);
        let id = format!("{last}-{:016x}", env.with_rng(SeededRng::next_u64));
        env.trace_event("snapshot", self.dir.disk.node, applied.index().unwrap_or(0));
        let bytes = Bytes::from(image.encode());
        let files = vec![ManifestFile {
            name: FILE.to_owned(),
            size: bytes.len() as u64,
            sha256: Sha256::digest(&bytes).into(),
        }];
        let manifest = Manifest { id, applied, files };
        Ok(self.store(StoredSnapshot { manifest, bytes }))
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotReader>> {
        Some(self.dir.disk.durable_data().snapshots.last()?.clone())
    }

    fn begin_receive(&self, manifest: Manifest) -> Result<Box<dyn SnapshotWriter>> {
        self.dir.check_alive()?;
        let [file] = &manifest.files[..] else {
            return Err(StorageError::precondition_violated(
                self.dir.path(),
                "a snapshot has one file",
            ));
        };
        Ok(Box::new(IncomingSnapshot {
            snapshots: self.clone(),
            bytes: vec![0; usize::try_from(file.size).unwrap_or(0)],
            manifest,
        }))
    }
}

impl SnapshotReader for StoredSnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, _file: &str, offset: u64, len: usize) -> Result<Bytes> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(self.bytes.len());
        let to = from.saturating_add(len).min(self.bytes.len());
        Ok(self.bytes.slice(from..to))
    }
}

impl SnapshotWriter for IncomingSnapshot {
    fn write_chunk(&mut self, _file: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let to = from.saturating_add(bytes.len());
        match self.bytes.get_mut(from..to) {
            Some(place) => {
                place.copy_from_slice(bytes);
                Ok(())
            }
            None => Err(StorageError::precondition_violated(
                self.snapshots.dir.path(),
                "a chunk extends past the end of its file",
            )),
        }
    }

    fn finish(self: Box<Self>) -> Result<Box<dyn ReceivedSnapshot>> {
        let hash: [u8; 32] = Sha256::digest(&self.bytes).into();
        if self.manifest.files.first().is_none_or(|file| file.sha256 != hash) {
            let problem = "the hash does not match the manifest";
            return Err(StorageError::damaged(self.snapshots.dir.path(), problem, DAMAGE_REMEDY));
        }
        Ok(Box::new(VerifiedSnapshot {
            snapshots: self.snapshots,
            stored: StoredSnapshot { manifest: self.manifest, bytes: self.bytes.into() },
        }))
    }
}

impl ReceivedSnapshot for VerifiedSnapshot {
    fn install(self: Box<Self>) -> Result<Manifest> {
        let Self { snapshots, stored } = *self;
        snapshots.dir.check_alive()?;
        let image = stored.image(&snapshots.dir)?;
        let info = stored.manifest.clone();
        snapshots.store(stored);
        snapshots.state.replace(image)?;
        Ok(info)
    }
}
