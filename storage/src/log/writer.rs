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
    pub(super) standing: LogSummary,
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
        let _answer = CloseOnExit { log: Arc::clone(&self.log) };
        while let Some(work) = self.next_batch() {
            let written = self.write(&work);
            match written {
                Ok(()) => self.complete_batch(work),
                Err(e) => return self.fail_batch(work, e),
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
        let committed = std::mem::take(&mut state.committed_changed).then_some(state.committed);
        Some(PendingBatch { writes, committed })
    }

    fn write(&mut self, work: &PendingBatch) -> Result<()> {
        let started = Instant::now();
        let entry_bytes: usize = work.writes.iter().map(QueuedWrite::size_bytes).sum();
        let mut batch = WriteBatch::with_capacity_bytes(entry_bytes + BATCH_OVERHEAD_BYTES);
        for write in &work.writes {
            self.add_change_to_batch(&mut batch, &write.change)?;
        }
        let last = work.writes.last().map(|w| &w.standing);
        if let Some(standing) = last {
            self.log.disk.put_summary(&mut batch, standing)?;
        }
        if let Some(committed) = work.committed {
            self.log.disk.put_committed(&mut batch, committed)?;
        }
        let mut options = WriteOptions::default();
        // Skip the sync if the batch contains only the committed position. If a crash loses that
        // position, the leader sends it again.
        options.set_sync(last.is_some());
        self.log
            .disk
            .db
            .write_opt(batch, &options)
            .map_err(|e| self.log.disk.convert_error("write the log", &e))?;
        if let Some(standing) = last {
            self.sync_marker.record_synced(standing.number)?;
            let elapsed = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.log.stats.lock().syncs += 1;
            self.log.stats.lock().write_ns += elapsed;
        }
        Ok(())
    }

    fn add_change_to_batch(&self, batch: &mut WriteBatch, change: &Change) -> Result<()> {
        let log = self.log.disk.cf(LOG_ENTRIES_COLUMN_FAMILY)?;
        match change {
            Change::Append { first, entries } => {
                for (index, bytes) in (*first..).zip(entries) {
                    batch.put_cf(log, encode_entry_key(index), bytes);
                    self.log.stats.lock().bytes += bytes.len() as u64;
                }
                self.log.stats.lock().entries += entries.len() as u64;
            }
            Change::Vote => {}
            Change::Truncate { from, to } => {
                batch.delete_range_cf(log, encode_entry_key(*from), encode_entry_key(*to))
            }
            // Starts at the first entry, not at zero, to keep the range deletion as small as
            // possible.
            Change::Purge { first, upto } if first <= upto => {
                batch.delete_range_cf(log, encode_entry_key(*first), encode_entry_key(upto + 1))
            }
            Change::Purge { .. } => {}
        }
        Ok(())
    }

    fn complete_batch(&self, work: PendingBatch) {
        if let Some(last) = work.writes.last() {
            self.log.state.lock().tail.evict(last.standing.number);
        }
        let purged = work.writes.iter().filter_map(|w| match w.change {
            Change::Purge { first, upto } if first < upto => Some((first, upto)),
            _ => None,
        });
        let purged: Vec<_> = purged.collect();
        for write in work.writes {
            (write.done)(Ok(()));
        }
        for (first, last) in purged {
            self.delete_purged_files(first, last);
        }
    }

    /// Deletes files that contain only purged entries, without waiting for a compaction.
    fn delete_purged_files(&self, first: u64, last: u64) {
        let Ok(cf) = self.log.disk.cf(LOG_ENTRIES_COLUMN_FAMILY) else {
            return;
        };
        if let Err(e) = self.log.disk.db.delete_file_in_range_cf(
            cf,
            encode_entry_key(first),
            encode_entry_key(last),
        ) {
            // A warning is enough: the entries are already deleted, and the next compaction frees
            // their space.
            tracing::warn!(error = %e, "could not delete files of purged log entries");
        }
    }

    fn fail_batch(&self, work: PendingBatch, e: StorageError) {
        tracing::error!(error = %e, "log write failed; the log is closed");
        self.log.state.lock().failure = Some(e.clone());
        for write in work.writes {
            (write.done)(Err(e.clone()));
        }
    }
}

/// Closes the log when its writer thread ends, and fails all waiting writes.
struct CloseOnExit {
    log: Arc<Log>,
}

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        let (waiting, refusal) = {
            let mut state = self.log.state.lock();
            let ended = || {
                StorageError::precondition_violated(
                    &self.log.disk.folder,
                    "the log's writer thread has ended",
                )
            };
            let failure = state.failure.get_or_insert_with(ended).clone();
            (std::mem::take(&mut state.queue), StorageError::Closed(Arc::new(failure)))
        };
        for write in waiting {
            (write.done)(Err(refusal.clone()));
        }
    }
}
