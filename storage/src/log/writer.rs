//! The thread that writes the log.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rocksdb::{WriteBatch, WriteOptions};

use super::disk::encode_entry_key;
use super::inventory::LogSummary;
use super::{Log, SyncMarker, WriteCallback};
use crate::error::{Result, StorageError};
use crate::record::LogPosition;
use crate::rocks::LOG_ENTRIES_COLUMN_FAMILY;

/// Maximum size of a batch. In a larger batch, the first write would have to wait longer, and the
/// load on the disk would be no lower.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Room in a batch for keys and markers, so that they do not cause a copy of a large entry.
const BATCH_OVERHEAD_BYTES: usize = 1024;

/// A change to the log.
pub(super) enum Change {
    /// Appends `entries`, beginning at index `first`.
    Append { first: u64, entries: Vec<Bytes> },
    /// A new vote, which is part of the log summary.
    Vote,
    /// Removes the entries with `from <= index < to`.
    Truncate { from: u64, to: u64 },
    /// Removes the entries with an index in `first..=upto`.
    Purge { first: u64, upto: u64 },
}

pub(super) struct QueuedWrite {
    /// The log summary after this write.
    pub(super) summary: LogSummary,
    pub(super) change: Change,
    pub(super) done: WriteCallback,
}

pub(super) struct Writer {
    pub(super) log: Arc<Log>,
    pub(super) sync_marker: SyncMarker,
}

/// The next batch to write.
struct PendingBatch {
    writes: Vec<QueuedWrite>,
    /// The committed position, if it has changed since it was last written.
    committed: Option<Option<LogPosition>>,
}

impl QueuedWrite {
    fn size_bytes(&self) -> usize {
        match &self.change {
            Change::Append { entries, .. } => entries.iter().map(Bytes::len).sum(),
            Change::Vote | Change::Truncate { .. } | Change::Purge { .. } => 0,
        }
    }
}

impl Writer {
    /// Runs until the last handle is dropped and the queue is empty, or until the first failure.
    pub(super) fn run(mut self) {
        // This guard fails all queued writes when the thread ends, even if a callback panics. So no
        // caller waits for a dead thread.
        let _close_on_exit = CloseOnExit { log: Arc::clone(&self.log) };

        while let Some(pending) = self.next_batch() {
            match self.write(&pending) {
                Ok(()) => self.complete_batch(pending),
                Err(error) => return self.fail_batch(pending, error),
            }
        }
    }

    /// Waits for work. Returns `None` when the log is closed.
    fn next_batch(&self) -> Option<PendingBatch> {
        let mut state = self.log.state.lock();

        // A change to the committed position alone does not trigger a write. It is stored with the
        // next write, or at shutdown.
        while state.queue.is_empty() {
            if state.closing {
                if state.committed_changed {
                    break;
                }
                return None;
            }
            self.log.wake.wait(&mut state);
        }

        let mut writes = Vec::with_capacity(state.queue.len());
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(write) = state.queue.pop_front()
        {
            bytes += write.size_bytes();
            writes.push(write);
        }

        let committed = state.committed_changed.then_some(state.committed);
        state.committed_changed = false;
        Some(PendingBatch { writes, committed })
    }

    /// Writes a batch to the database. Unless the batch holds only the committed position, it is
    /// synced and then recorded in the sync marker.
    fn write(&mut self, pending: &PendingBatch) -> Result<()> {
        let started = Instant::now();
        let disk = &self.log.disk;
        let last_summary = pending.writes.last().map(|write| &write.summary);

        let entry_bytes: usize = pending.writes.iter().map(QueuedWrite::size_bytes).sum();
        let mut batch = WriteBatch::with_capacity_bytes(entry_bytes + BATCH_OVERHEAD_BYTES);
        for write in &pending.writes {
            self.add_change_to_batch(&mut batch, &write.change)?;
        }
        if let Some(summary) = last_summary {
            disk.put_summary(&mut batch, summary)?;
        }
        if let Some(committed) = pending.committed {
            disk.put_committed(&mut batch, committed)?;
        }

        // Skip the sync if the batch contains only the committed position. If a crash loses that
        // position, the leader sends it again.
        let mut options = WriteOptions::default();
        options.set_sync(last_summary.is_some());
        disk.db
            .write_opt(batch, &options)
            .map_err(|error| disk.convert_error("write the log", &error))?;

        if let Some(summary) = last_summary {
            self.sync_marker.record_synced(summary.number)?;

            let elapsed_ns = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.log.stats.lock().syncs += 1;
            self.log.stats.lock().write_ns += elapsed_ns;
        }
        Ok(())
    }

    fn add_change_to_batch(&self, batch: &mut WriteBatch, change: &Change) -> Result<()> {
        let cf = self.log.disk.cf(LOG_ENTRIES_COLUMN_FAMILY)?;

        match change {
            Change::Append { first, entries } => {
                for (index, bytes) in (*first..).zip(entries) {
                    batch.put_cf(cf, encode_entry_key(index), bytes);
                    self.log.stats.lock().bytes += bytes.len() as u64;
                }
                self.log.stats.lock().entries += entries.len() as u64;
            }
            // The vote is stored as part of the summary, which `write` adds to the batch.
            Change::Vote => {}
            Change::Truncate { from, to } => {
                batch.delete_range_cf(cf, encode_entry_key(*from), encode_entry_key(*to))
            }
            // Starts at the first entry, not at zero, to keep the range deletion as small as
            // possible.
            Change::Purge { first, upto } if first <= upto => {
                batch.delete_range_cf(cf, encode_entry_key(*first), encode_entry_key(upto + 1))
            }
            // The log holds no entry up to `upto`, so only the summary changes.
            Change::Purge { .. } => {}
        }
        Ok(())
    }

    /// Reports success for each write of a durable batch, and frees the memory and the files that
    /// the log no longer needs.
    fn complete_batch(&self, pending: PendingBatch) {
        if let Some(last) = pending.writes.last() {
            self.log.state.lock().tail.evict(last.summary.number);
        }

        let mut purged_ranges = Vec::new();
        for write in &pending.writes {
            if let Change::Purge { first, upto } = write.change
                && first < upto
            {
                purged_ranges.push((first, upto));
            }
        }

        for write in pending.writes {
            (write.done)(Ok(()));
        }

        for (first, last) in purged_ranges {
            self.delete_purged_files(first, last);
        }
    }

    /// Deletes files that contain only purged entries, without waiting for a compaction.
    fn delete_purged_files(&self, first: u64, last: u64) {
        let Ok(cf) = self.log.disk.cf(LOG_ENTRIES_COLUMN_FAMILY) else {
            return;
        };

        let first_key = encode_entry_key(first);
        let last_key = encode_entry_key(last);
        if let Err(error) = self.log.disk.db.delete_file_in_range_cf(cf, first_key, last_key) {
            // A warning is enough: the entries are already deleted, and the next compaction frees
            // their space.
            tracing::warn!(%error, "could not delete files of purged log entries");
        }
    }

    /// Closes the log, and reports the error for each write of the batch.
    fn fail_batch(&self, pending: PendingBatch, error: StorageError) {
        tracing::error!(%error, "log write failed; the log is closed");
        self.log.state.lock().failure = Some(error.clone());

        for write in pending.writes {
            (write.done)(Err(error.clone()));
        }
    }
}

/// Closes the log when its writer thread ends, and fails all waiting writes.
struct CloseOnExit {
    log: Arc<Log>,
}

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        let mut state = self.log.state.lock();
        let failure = state.failure.get_or_insert_with(|| {
            let message = "the log's writer thread has ended";
            StorageError::precondition_violated(&self.log.disk.folder, message)
        });
        let error = StorageError::Closed(Arc::new(failure.clone()));
        let waiting_writes = std::mem::take(&mut state.queue);
        drop(state);

        for write in waiting_writes {
            (write.done)(Err(error.clone()));
        }
    }
}
