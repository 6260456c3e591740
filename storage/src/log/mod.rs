//! The Raft log: entries, vote, purged position and committed position.
//!
//! - Appended entries are readable at once, even before they are durable.
//! - All writes form one stream. One thread takes all waiting writes, writes them as one batch,
//!   syncs once, and completes them in order. Many writers share one sync.
//! - The log rejects all writes after the first failure, because the disk contents after a failed
//!   sync are unknown. The process must restart.
//! - There is no gap between the first and the last entry.
//!
//! A change is made in memory first, and then queued for the writer thread as one *write*. Writes
//! are numbered over the life of the log. The parts are:
//!
//! - The *tail* keeps the newest entries in memory, including all that are not yet durable
//!   (`tail.rs`). Older entries are read from the database (`reader.rs`, `disk.rs`).
//! - The *inventory* maintains the *summary*: the range of indexes, a sum of the entries' hashes,
//!   the vote and the purged position. Each batch of writes stores the summary, so that lost or
//!   outdated entries are noticed at startup (`inventory.rs`).
//! - The *sync marker* is a file outside the database with the number of the last synced write. It
//!   reveals a database that has lost its last writes along with their summary (`sync_marker.rs`).
//!
//! To *truncate* is to remove entries from the end of the log, and to *purge* from its start.

mod disk;
mod inventory;
mod reader;
mod sync_marker;
mod tail;
mod writer;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use disk::LogDb;
use inventory::{LogSummaryTracker, hash_entry};
use parking_lot::{Condvar, Mutex};
use sync_marker::SyncMarker;
use tail::Tail;
use tokio::sync::oneshot;
use writer::{Change, QueuedWrite, Writer};

use crate::context::GroupContext;
use crate::error::{IoContext, REMEDY_REJOIN, Result, StorageError};
use crate::files;
use crate::interface::{LogStats, LogStore, WriteCallback, WriteFuture};
use crate::record::LogPosition;

/// Name of the folder that holds the log's database. It is inside the Raft group's folder.
const FOLDER: &str = "log";
/// The sync marker file, in the group's folder.
const SYNC_MARKER_FILE: &str = "SYNCED";

/// The log and its writer thread. Dropping this value ends the thread.
pub(crate) struct RocksLog {
    log: Arc<Log>,
    writer: Option<JoinHandle<()>>,
}

/// State shared by the handles and the writer thread.
struct Log {
    disk: LogDb,
    state: Mutex<LogState>,
    wake: Condvar,
    stats: Mutex<LogStats>,
    /// Dropped after `disk`, so the data folder stays locked until the database is closed.
    _context: GroupContext,
}

/// The log as callers see it, including writes that are still queued.
struct LogState {
    inventory: LogSummaryTracker,
    tail: Tail,

    committed: Option<LogPosition>,
    /// Whether `committed` has changed since it was last written.
    committed_changed: bool,

    /// Writes that wait for the writer thread. The queue needs no limit of its own, because the
    /// Raft layer limits the entries in flight, and an entry stays in flight until it is durable.
    queue: VecDeque<QueuedWrite>,
    /// Number of truncations and purges so far. If this number changes during a read, the read
    /// starts again.
    removals: u64,

    /// The first failure. Once it is set, all writes are rejected.
    failure: Option<StorageError>,
    /// Tells the writer thread to end once it has written what is queued.
    closing: bool,
}

impl RocksLog {
    /// Opens the log, or creates it unless the group `has_tables`. Tables are created after the
    /// log, so they prove that there was a log.
    pub(crate) fn open(ctx: &GroupContext, has_tables: bool) -> Result<Self> {
        let folder = ctx.dir.join(FOLDER);
        let sync_marker_path = ctx.dir.join(SYNC_MARKER_FILE);
        let sync_marker = SyncMarker::open(&sync_marker_path)?;

        // Create a database only for a new log, so that a damaged log is never mistaken for an
        // empty log.
        let create = sync_marker.is_none();
        if create && has_tables {
            // Without its stored vote, the node could vote twice in one term.
            let message = "the file is missing although there are tables, so the log and its \
                           vote may be lost";
            return Err(StorageError::damaged(&sync_marker_path, message, REMEDY_REJOIN));
        }

        if create {
            files::make_dir(&folder)?;
        }
        let db = ctx.shared.open_log(&folder, create)?;
        let disk = LogDb { db, folder };

        // Compare the log's last write with the last write that the marker recorded as synced.
        let summary = disk.read_summary()?;
        let sync_marker = match sync_marker {
            Some((sync_marker, synced_number)) => {
                check_not_shortened(&disk.folder, synced_number, summary.number)?;
                sync_marker
            }
            None if summary.number == 0 => SyncMarker::create(&sync_marker_path)?,
            None => {
                let message = "the file is missing, but the log is not empty";
                return Err(StorageError::damaged(&sync_marker_path, message, REMEDY_REJOIN));
            }
        };

        let state = disk.load(&summary, ctx.shared.options().log_cache_bytes)?;
        let log = Arc::new(Log {
            disk,
            state: Mutex::new(state),
            wake: Condvar::new(),
            stats: Mutex::default(),
            _context: ctx.clone(),
        });

        let writer = Writer { log: Arc::clone(&log), sync_marker };
        let writer_thread = thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || writer.run())
            .context(&log.disk.folder, "start writer thread")?;
        Ok(Self { log, writer: Some(writer_thread) })
    }

    /// Applies a change in memory and queues its write, atomically. If `apply_change` returns
    /// `None`, there is nothing to write.
    fn submit_change(
        &self,
        apply_change: impl FnOnce(&mut LogState) -> Result<Option<Change>>,
    ) -> WriteFuture {
        let log = &self.log;
        let folder = log.disk.folder.clone();

        let mut state = log.state.lock();
        let change = match state.closed_error() {
            Some(error) => Err(error),
            None => apply_change(&mut state),
        };
        let queued = change.map(|change| log.enqueue_write_with_reply(&mut state, change));

        Box::pin(async move {
            let reply = queued?;
            match reply.await {
                Ok(result) => result,
                // The reply can be missing only if a callback panicked. In all other cases the
                // writer thread replies to every write, even if the thread's own code panics (see
                // `writer::CloseOnExit`).
                Err(_) => {
                    let message = "the log's writer thread ended without a reply";
                    Err(StorageError::precondition_violated(&folder, message))
                }
            }
        })
    }
}

impl LogStore for RocksLog {
    fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteCallback) {
        let log = &self.log;

        // Hash the entries before taking the lock, so that readers and the writer thread are not
        // blocked meanwhile.
        let fingerprints: Vec<u64> =
            entries.iter().map(|(index, bytes)| hash_entry(*index, bytes)).collect();

        let mut state = log.state.lock();
        let first = match state.prepare_append(&log.disk.folder, &entries) {
            Ok(first) => first,
            Err(error) => {
                drop(state);
                return done(Err(error));
            }
        };

        // Make the entries readable at once. They stay in memory until their write is durable.
        let write_number = state.inventory.summary().number + 1;
        let mut entries_to_write = Vec::with_capacity(entries.len());
        for ((_, bytes), fingerprint) in entries.into_iter().zip(fingerprints) {
            state.inventory.append(fingerprint);
            state.tail.push(bytes.clone(), write_number);
            entries_to_write.push(bytes);
        }

        log.enqueue_write(&mut state, Change::Append { first, entries: entries_to_write }, done);
    }

    fn save_vote(&self, vote: Bytes) -> WriteFuture {
        self.submit_change(|state| {
            state.inventory.set_vote(vote.to_vec());
            Ok(Some(Change::Vote))
        })
    }

    fn truncate_after(&self, last: Option<u64>) -> WriteFuture {
        let folder = self.log.disk.folder.clone();
        self.submit_change(|state| {
            let from = last.map_or(0, |last| last.saturating_add(1));
            let next = state.tail.next_index();
            if from >= next {
                return Ok(None);
            }

            let purged = state.inventory.summary().purged;
            if purged.is_some_and(|purged| from <= purged.index) {
                let message =
                    format!("cannot remove entries from {from} on: they are already purged");
                return Err(StorageError::precondition_violated(&folder, message));
            }

            state.tail.truncate(from);
            state.inventory.truncate(from);
            state.removals += 1;
            Ok(Some(Change::Truncate { from, to: next }))
        })
    }

    fn purge(&self, upto: LogPosition) -> WriteFuture {
        self.submit_change(|state| {
            let summary = state.inventory.summary();
            if summary.purged.is_some_and(|purged| purged.index >= upto.index) {
                return Ok(None);
            }

            let first = summary.first;
            state.tail.purge(upto.index + 1);
            state.inventory.purge(upto);
            state.removals += 1;
            Ok(Some(Change::Purge { first, upto: upto.index }))
        })
    }

    fn save_committed(&self, committed: Option<LogPosition>) -> Result<()> {
        let log = &self.log;
        let mut state = log.state.lock();
        if let Some(error) = state.closed_error() {
            return Err(error);
        }

        state.committed = committed;
        state.committed_changed = true;
        Ok(())
    }

    fn vote(&self) -> Option<Bytes> {
        self.log.state.lock().inventory.summary().vote.clone().map(Bytes::from)
    }

    fn last_purged_position(&self) -> Option<LogPosition> {
        self.log.state.lock().inventory.summary().purged
    }

    fn committed(&self) -> Option<LogPosition> {
        self.log.state.lock().committed
    }

    fn first_index(&self) -> Option<u64> {
        let state = self.log.state.lock();
        let first = state.inventory.summary().first;
        (first < state.tail.next_index()).then_some(first)
    }

    fn last_entry(&self) -> Result<Option<(u64, Bytes)>> {
        let next = {
            let state = self.log.state.lock();
            if state.inventory.summary().first == state.tail.next_index() {
                return Ok(None);
            }
            state.tail.next_index()
        };

        // A read returns its first entry even if the byte limit is 0.
        let mut entries = self.read(next - 1, next, 0)?;
        Ok(entries.pop())
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>> {
        self.log.read(from, to, max_bytes)
    }

    fn damaged_entry_error(&self, index: u64, problem: &str) -> StorageError {
        self.log.disk.damaged_error(format!("log entry {index}: {problem}"))
    }

    fn is_cached(&self, from: u64) -> bool {
        self.log.state.lock().tail.first_index() <= from
    }

    fn release_memory(&self) -> Result<()> {
        self.log.state.lock().tail.shrink();
        self.log.disk.flush()
    }

    fn stats(&self) -> LogStats {
        *self.log.stats.lock()
    }
}

impl Log {
    /// Queues a write, and returns the channel on which its result arrives.
    fn enqueue_write_with_reply(
        &self,
        state: &mut LogState,
        change: Option<Change>,
    ) -> oneshot::Receiver<Result<()>> {
        // If nothing changed, queue an empty append anyway. This guarantees that all earlier writes
        // are durable when the reply arrives, which the caller may rely on.
        let empty_append = Change::Append { first: state.tail.next_index(), entries: Vec::new() };
        let change = change.unwrap_or(empty_append);

        let (sender, reply) = oneshot::channel();
        let done: WriteCallback = Box::new(move |result| {
            // The receiver may be gone; that is not an error.
            let _ = sender.send(result);
        });
        self.enqueue_write(state, change, done);
        reply
    }

    /// Queues a write whose change is already visible to readers.
    fn enqueue_write(&self, state: &mut LogState, change: Change, done: WriteCallback) {
        debug_assert_eq!(
            state.tail.next_index(),
            state.inventory.summary().next,
            "tail and inventory agree"
        );

        let summary = state.inventory.next_write_summary();
        state.queue.push_back(QueuedWrite { summary, change, done });
        self.wake.notify_one();
    }
}

impl LogState {
    fn closed_error(&self) -> Option<StorageError> {
        self.failure.as_ref().map(|first| StorageError::Closed(Arc::new(first.clone())))
    }

    /// Checks that entries follow the end of the log without a gap. An empty log that was never
    /// purged is instead moved to begin at the first of them. Returns the index of the first new
    /// entry.
    fn prepare_append(&mut self, folder: &Path, entries: &[(u64, Bytes)]) -> Result<u64> {
        if let Some(error) = self.closed_error() {
            return Err(error);
        }

        let next = self.tail.next_index();
        let Some(&(first, _)) = entries.first() else {
            return Ok(next);
        };

        for pair in entries.windows(2) {
            let (previous, _) = pair[0];
            let (index, _) = pair[1];
            if index != previous + 1 {
                let message =
                    format!("cannot append entries with a gap between {previous} and {index}");
                return Err(StorageError::precondition_violated(folder, message));
            }
        }

        if first == next {
            return Ok(first);
        }

        // Only an empty log that was never purged may begin at another index.
        let may_begin_anywhere =
            self.inventory.is_empty() && self.inventory.summary().purged.is_none();
        if !may_begin_anywhere {
            let message = format!("cannot append entry {first}: expected entry {next}");
            return Err(StorageError::precondition_violated(folder, message));
        }

        self.tail.set_next_index(first);
        self.inventory.set_first_index(first);
        Ok(first)
    }
}

/// Returns an error if the log has lost acknowledged writes.
fn check_not_shortened(folder: &Path, synced_number: u64, last_number: u64) -> Result<()> {
    if last_number >= synced_number {
        return Ok(());
    }

    let lost_writes = synced_number - last_number;
    let message = format!(
        "the log ends with write {last_number}, but write {synced_number} was acknowledged: \
         {lost_writes} acknowledged writes are lost"
    );
    Err(StorageError::damaged(folder, message, REMEDY_REJOIN))
}

impl Drop for RocksLog {
    fn drop(&mut self) {
        self.log.state.lock().closing = true;
        self.log.wake.notify_one();

        let Some(writer) = self.writer.take() else {
            return;
        };
        // Do not let the writer thread join itself, which would happen if one of its callbacks
        // drops the last handle. The thread then ends on its own.
        if writer.thread().id() == thread::current().id() {
            return;
        }

        if writer.join().is_err() {
            tracing::error!("the log's writer thread panicked");
        }
    }
}
