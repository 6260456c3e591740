//! The Raft log: entries, vote, purged position and committed position.
//!
//! - Appended entries are readable at once, even before they are durable.
//! - All writes form one stream. One thread takes all waiting writes, writes them as one batch,
//!   syncs once, and completes them in order. Many writers share one sync.
//! - The log rejects all writes after the first failure, because the disk contents after a failed
//!   sync are unknown. The process must restart.
//! - There is no gap between the first and the last entry.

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
    failure: Option<StorageError>,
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
            let problem = "the file is missing although there are tables, so the log and its \
                           vote may be lost";
            return Err(StorageError::damaged(&sync_marker_path, problem, REMEDY_REJOIN));
        }
        if create {
            files::make_dir(&folder)?;
        }
        let db = ctx.shared.open_log(&folder, create)?;
        let disk = LogDb { db, folder };
        let standing = disk.read_summary()?;
        let number = standing.number;
        let sync_marker = match sync_marker {
            Some((sync_marker, seen)) => {
                check_not_shortened(&disk.folder, seen, number)?;
                sync_marker
            }
            None if number == 0 => SyncMarker::create(&sync_marker_path)?,
            None => {
                let problem = "the file is missing, but the log is not empty";
                return Err(StorageError::damaged(&sync_marker_path, problem, REMEDY_REJOIN));
            }
        };
        let state = disk.load(&standing, ctx.shared.options().log_cache_bytes)?;
        let log = Arc::new(Log {
            disk,
            state: Mutex::new(state),
            wake: Condvar::new(),
            stats: Mutex::default(),
            _context: ctx.clone(),
        });
        let writer = Writer { log: Arc::clone(&log), sync_marker };
        let spawned =
            thread::Builder::new().name("raft-log".to_owned()).spawn(move || writer.run());
        let writer = spawned.context(&log.disk.folder, "start writer thread")?;
        Ok(Self { log, writer: Some(writer) })
    }

    /// Applies a change in memory and queues its write, atomically. If `change` returns `None`,
    /// there is nothing to write.
    fn submit_change(
        &self,
        change: impl FnOnce(&mut LogState) -> Result<Option<Change>>,
    ) -> WriteFuture {
        let log = &self.log;
        let folder = log.disk.folder.clone();
        let mut state = log.state.lock();
        let changed = match state.closed_error() {
            Some(e) => Err(e),
            None => change(&mut state),
        };
        let reply = changed.map(|change| {
            // If nothing changed, queue an empty append anyway. This guarantees that all earlier
            // writes are durable when the future completes, which the caller may rely on.
            let change = change
                .unwrap_or(Change::Append { first: state.tail.next_index(), entries: Vec::new() });
            let (sender, reply) = oneshot::channel();
            // The receiver may be gone; that is not an error.
            log.enqueue_write(
                &mut state,
                change,
                Box::new(move |result| drop(sender.send(result))),
            );
            reply
        });
        Box::pin(async move {
            // The reply can be missing only if a callback panicked. In all other cases the writer
            // thread replies to every write, even if the thread's own code panics (see
            // `writer::CloseOnExit`).
            let gone = |_| {
                StorageError::precondition_violated(
                    &folder,
                    "the log's writer thread ended without a reply",
                )
            };
            reply?.await.map_err(gone)?
        })
    }
}

impl LogStore for RocksLog {
    fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteCallback) {
        let log = &self.log;
        // Hash the entries before taking the lock, so that readers and the writer thread are not
        // blocked meanwhile.
        let prints: Vec<u64> =
            entries.iter().map(|(index, bytes)| hash_entry(*index, bytes)).collect();
        let mut state = log.state.lock();
        let first = match state.prepare_append(&log.disk.folder, &entries) {
            Ok(first) => first,
            Err(e) => {
                drop(state);
                return done(Err(e));
            }
        };
        let number = state.inventory.summary().number + 1;
        let mut list = Vec::with_capacity(entries.len());
        for ((_, bytes), print) in entries.into_iter().zip(prints) {
            state.inventory.append(print);
            state.tail.push(bytes.clone(), number);
            list.push(bytes);
        }
        log.enqueue_write(&mut state, Change::Append { first, entries: list }, done);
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
            if state.inventory.summary().purged.is_some_and(|purged| from <= purged.index) {
                return Err(StorageError::precondition_violated(
                    &folder,
                    format!("cannot remove entries from {from} on: they are already purged"),
                ));
            }
            state.tail.truncate(from);
            state.inventory.truncate(from);
            state.removals += 1;
            Ok(Some(Change::Truncate { from, to: next }))
        })
    }

    fn purge(&self, upto: LogPosition) -> WriteFuture {
        self.submit_change(|state| {
            let standing = state.inventory.summary();
            if standing.purged.is_some_and(|purged| purged.index >= upto.index) {
                return Ok(None);
            }
            let first = standing.first;
            state.tail.purge(upto.index + 1);
            state.inventory.purge(upto);
            state.removals += 1;
            Ok(Some(Change::Purge { first, upto: upto.index }))
        })
    }

    fn save_committed(&self, committed: Option<LogPosition>) -> Result<()> {
        let log = &self.log;
        let mut state = log.state.lock();
        if let Some(e) = state.closed_error() {
            return Err(e);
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
        Ok(self.read(next - 1, next, 0)?.pop())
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
    /// Queues a write whose change is already visible to readers.
    fn enqueue_write(&self, state: &mut LogState, change: Change, done: WriteCallback) {
        debug_assert_eq!(
            state.tail.next_index(),
            state.inventory.summary().next,
            "tail and inventory agree"
        );
        let standing = state.inventory.next_write_summary();
        state.queue.push_back(QueuedWrite { standing, change, done });
        self.wake.notify_one();
    }
}

impl LogState {
    fn closed_error(&self) -> Option<StorageError> {
        self.failure.as_ref().map(|first| StorageError::Closed(Arc::new(first.clone())))
    }

    /// Checks that entries follow the end of the log without a gap. Returns the index of the first
    /// new entry.
    fn prepare_append(&mut self, folder: &Path, entries: &[(u64, Bytes)]) -> Result<u64> {
        if let Some(e) = self.closed_error() {
            return Err(e);
        }
        let next = self.tail.next_index();
        let Some((first, _)) = entries.first() else {
            return Ok(next);
        };
        let may_begin = self.inventory.is_empty() && self.inventory.summary().purged.is_none();
        let hole = entries.windows(2).find(|w| w[1].0 != w[0].0 + 1);
        let problem = match hole {
            Some(w) => {
                format!("cannot append entries with a gap between {} and {}", w[0].0, w[1].0)
            }
            None if *first != next && !may_begin => {
                format!("cannot append entry {first}: expected entry {next}")
            }
            None => {
                if *first != next {
                    self.tail.set_next_index(*first);
                    self.inventory.set_first_index(*first);
                }
                return Ok(*first);
            }
        };
        Err(StorageError::precondition_violated(folder, problem))
    }
}

/// Returns an error if the log has lost acknowledged writes.
fn check_not_shortened(folder: &Path, seen: u64, number: u64) -> Result<()> {
    if number >= seen {
        return Ok(());
    }
    let problem = format!(
        "the log ends with write {number}, but write {seen} was acknowledged: {} acknowledged \
         writes are lost",
        seen - number
    );
    Err(StorageError::damaged(folder, problem, REMEDY_REJOIN))
}

impl Drop for RocksLog {
    fn drop(&mut self) {
        self.log.state.lock().closing = true;
        self.log.wake.notify_one();
        if let Some(writer) = self.writer.take() {
            // Do not let the writer thread join itself, which would happen if one of its callbacks
            // drops the last handle. The thread then ends on its own.
            if writer.thread().id() != thread::current().id() && writer.join().is_err() {
                tracing::error!("the log's writer thread panicked");
            }
        }
    }
}
