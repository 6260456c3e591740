//! Receives snapshots from peers.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::RocksSnapshots;
use super::manifest::Manifest;
use crate::error::{IoContext, Result, StorageError};
use crate::files::{self, ScratchDir};
use crate::interface::{ReceivedSnapshot, SnapshotWriter};
use crate::offload::run_at_low_priority;
use crate::space;

/// Remedy when received data does not match the manifest.
const REMEDY_SEND_AGAIN: &str =
    "the transfer restarts; if this repeats, check the sender's disk and the network";

/// A snapshot file is synced each time this many bytes have been received. Syncs of the Raft log
/// have to wait for each such sync. If the file were synced only once at the end, the log would
/// stall until the whole file is on disk.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;

/// A snapshot being received.
pub(super) struct IncomingSnapshot {
    snapshots: RocksSnapshots,
    manifest: Manifest,
    scratch: ScratchDir,
    /// The file to which the previous chunk was written. It stays open, because chunks mostly
    /// arrive in order.
    open_file: Option<(String, File)>,
    /// Bytes written since the last sync.
    unsynced_bytes: usize,
}

/// A snapshot whose files are complete, match the manifest, and are synced.
struct VerifiedSnapshot(IncomingSnapshot);

impl IncomingSnapshot {
    /// See [`crate::Snapshots::begin_receive`].
    pub(super) fn begin(snapshots: &RocksSnapshots, manifest: Manifest) -> Result<Self> {
        let ctx = snapshots.stored.context();
        manifest.check().map_err(|message| {
            StorageError::precondition_violated(&snapshots.stored.folder(), message)
        })?;
        let reserve_bytes = ctx.shared.options().disk_reserve_bytes;
        check_free_space(&ctx.tmp, manifest.total_bytes(), reserve_bytes)?;

        // Create all files empty, in a temporary folder with a unique name.
        let id = snapshots.new_snapshot_id(&manifest.applied)?;
        let folder = ctx.tmp.join(format!("receive-{id}"));
        let scratch = ScratchDir::new(folder)?;
        for file in &manifest.files {
            let path = scratch.path().join(&file.name);
            File::create_new(&path).context(&path, "create")?;
        }

        Ok(Self {
            snapshots: snapshots.clone(),
            manifest,
            scratch,
            open_file: None,
            unsynced_bytes: 0,
        })
    }
}

/// Checks for enough free disk space before anything is written.
fn check_free_space(folder: &Path, bytes: u64, reserve_bytes: u64) -> Result<()> {
    let free = space::measure(folder)?.free_bytes;
    if bytes.saturating_add(reserve_bytes) <= free {
        return Ok(());
    }

    let message = format!(
        "not enough disk space for a snapshot of {} MiB: {} MiB are free, of which {} MiB are \
         reserved; free some space on this disk",
        bytes >> 20,
        free >> 20,
        reserve_bytes >> 20
    );
    Err(StorageError::precondition_violated(folder, message))
}

impl SnapshotWriter for IncomingSnapshot {
    fn write_chunk(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let path = self.scratch.path().join(file);
        let Some(entry) = self.manifest.file(file) else {
            // Name the folder in the error instead of `path`. The peer chose the file name, so
            // `path` could point anywhere.
            let message =
                format!("received a chunk of {file:?}, which is not in the snapshot's manifest");
            return Err(StorageError::precondition_violated(self.scratch.path(), message));
        };

        let chunk_end = offset.checked_add(bytes.len() as u64);
        if chunk_end.is_none_or(|end| end > entry.size) {
            let message = format!(
                "received a chunk of {} bytes at offset {offset}, but the file has {} bytes",
                bytes.len(),
                entry.size
            );
            return Err(StorageError::precondition_violated(&path, message));
        }

        let handle = match self.open_file.take() {
            Some((name, handle)) if name == file => handle,
            _ => OpenOptions::new().write(true).open(&path).context(&path, "open")?,
        };
        handle.write_all_at(bytes, offset).context(&path, "write")?;

        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES {
            handle.sync_data().context(&path, "sync")?;
            self.unsynced_bytes = 0;
        }

        self.open_file = Some((file.to_owned(), handle));
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<Box<dyn ReceivedSnapshot>> {
        self.open_file = None;

        let manifest = &self.manifest;
        let folder = self.scratch.path();
        run_at_low_priority(folder, || {
            for file in &manifest.files {
                let path = folder.join(&file.name);
                file.verify(&path, REMEDY_SEND_AGAIN)?;
                files::sync_file(&path)?;
            }
            files::sync_dir(folder)
        })?;

        Ok(Box::new(VerifiedSnapshot(*self)))
    }
}

impl ReceivedSnapshot for VerifiedSnapshot {
    fn install(self: Box<Self>) -> Result<Manifest> {
        self.0.snapshots.install(self.0.manifest, self.0.scratch)
    }
}
