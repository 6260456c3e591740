//! The interface of a node's storage, as consensus uses it.
//!
//! [`DataDir`](crate::DataDir) implements it with files and RocksDB. The simulation implements it
//! in memory, with a simulated disk that loses unsynced data in a crash.
//!
//! A *Raft group* is one replicated state machine. A node has only one, which is stored in three
//! parts:
//!
//! - The *log* ([`LogStore`]) holds the Raft entries and this node's vote. It shrinks in two ways.
//!   To *truncate* it is to remove the newest entries, when a leader replaces them. To *purge* it
//!   is to remove the oldest entries, which a snapshot covers.
//! - The *tables* ([`StateStore`]) hold the state that results from applying the entries. They are
//!   read through a *view*, which shows them as they were when it was created.
//! - A *snapshot* ([`Snapshots`]) is a durable copy of the tables at one log position. It is a set
//!   of files, which its [`Manifest`] lists.
//!
//! A node that needs entries which the leader has purged gets a snapshot instead. The sender reads
//! it in chunks from a [`SnapshotReader`]. The receiver stores the chunks with a
//! [`SnapshotWriter`], which verifies them and becomes a [`ReceivedSnapshot`]. Installing that
//! replaces the receiver's tables.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use sched_core::tables::{Changes, View};

use crate::error::{Result, StorageError};
use crate::record::{AppliedState, Identity, LogPosition};
use crate::snapshot::Manifest;

/// A node's identity, and the storage of its Raft groups.
pub trait Storage: Send + Sync {
    /// Returns the path of the data folder.
    fn path(&self) -> &Path;

    /// Measures the disk that holds the folder. This blocks while the disk hangs.
    ///
    /// # Errors
    /// Fails if the system does not tell.
    fn space(&self) -> Result<DiskSpace>;

    /// Sets space aside, which the folder gives up if it is opened on a full disk.
    ///
    /// # Errors
    /// Fails if the disk has no room, or its file system cannot allocate space in advance.
    fn create_ballast(&self) -> Result<()>;

    /// Returns the node and cluster that own the folder.
    fn identity(&self) -> Identity;

    /// Durably assigns the folder to a cluster. Repeated calls with the same id have no effect.
    ///
    /// # Errors
    /// Fails if the folder belongs to another cluster, or could not be written.
    fn set_cluster(&self, id: [u8; 16]) -> Result<()>;

    /// Durably stores the agreed member list during cluster bootstrap.
    ///
    /// # Errors
    /// Fails if the file could not be written.
    fn save_bootstrap_agreement(&self, bytes: &[u8]) -> Result<()>;

    /// Returns the data stored by [`save_bootstrap_agreement`](Self::save_bootstrap_agreement).
    ///
    /// # Errors
    /// Fails if the file could not be read or is damaged.
    fn read_bootstrap_agreement(&self) -> Result<Option<Vec<u8>>>;

    /// Durably marks the log, tables and snapshots as part of a history that the cluster has left.
    /// The next [`open_raft_group`](Self::open_raft_group) moves them aside, and begins to rebuild.
    ///
    /// # Errors
    /// Fails if the mark could not be written.
    fn mark_forked(&self) -> Result<()>;

    /// Whether forked data was moved aside, and the node has not caught up with the leader since.
    fn is_rebuilding(&self) -> bool;

    /// Durably records that the node has caught up after forked data was moved aside.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    fn finish_rebuilding(&self) -> Result<()>;

    /// Opens the log, tables and snapshots, which must not be open already.
    ///
    /// Missing tables are rebuilt by replaying the log, starting from the newest snapshot if the
    /// log has been purged.
    ///
    /// # Errors
    /// Fails if a file is damaged; the error names the file and a remedy. Also fails if the tables
    /// end before the log's first entry and no snapshot closes the gap.
    fn open_raft_group(&self) -> Result<RaftGroupStorage>;
}

/// One measurement of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Number of bytes that an unprivileged user can still write.
    pub free_bytes: u64,
    /// Size of the disk. Some file systems report 0.
    pub size_bytes: u64,
}

/// One Raft group's log, tables and snapshots. Handles are cheap to clone.
#[derive(Clone)]
pub struct RaftGroupStorage {
    /// The Raft log and vote.
    pub log: Arc<dyn LogStore>,
    /// The state tables.
    pub state: Arc<dyn StateStore>,
    /// Snapshots of the tables.
    pub snapshots: Arc<dyn Snapshots>,
}

/// Callback for a write. It is called once, when the write is durable or has failed.
///
/// Callbacks run in the order of their writes. A callback must be quick and must not block.
pub type WriteCallback = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Completes when a write and all earlier ones are durable.
pub type WriteFuture = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// Stores the Raft log and this node's vote. Writes to both share one queue and are carried out in
/// order. After the first failure, all writes are rejected.
pub trait LogStore: Send + Sync {
    /// Appends entries. They must follow the last entry, unless the log is empty.
    ///
    /// They are readable when this returns, and durable when `done` is called. If `entries` is
    /// empty, `done` is called when all earlier writes are durable.
    fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteCallback);

    /// Durably stores the vote. The write is queued when this method is called, not when the future
    /// is polled.
    fn save_vote(&self, vote: Bytes) -> WriteFuture;

    /// Removes all entries after `last`, or all entries if `last` is `None`. The write is queued
    /// when this method is called, not when the future is polled.
    ///
    /// Readers no longer see the entries once this method returns. The future completes when the
    /// removal is durable.
    fn truncate_after(&self, last: Option<u64>) -> WriteFuture;

    /// Removes all entries up to and including `upto` and stores that position. The write is queued
    /// when this method is called, not when the future is polled. Has no effect if the log is
    /// already purged up to there.
    ///
    /// Purge only entries that a durable snapshot covers: see [`Snapshots`].
    fn purge(&self, upto: LogPosition) -> WriteFuture;

    /// Stores the last known committed position. Returns at once. The position is written with the
    /// next entries, so an older value may be read back after a crash.
    ///
    /// # Errors
    /// Fails if the log was closed by an earlier failure.
    fn save_committed(&self, committed: Option<LogPosition>) -> Result<()>;

    /// Returns the stored vote.
    fn vote(&self) -> Option<Bytes>;

    /// Returns the position of the last purged entry.
    fn last_purged_position(&self) -> Option<LogPosition>;

    /// Returns the last known committed position.
    fn committed(&self) -> Option<LogPosition>;

    /// Returns the index of the first entry.
    fn first_index(&self) -> Option<u64>;

    /// Returns the index and the bytes of the last entry.
    ///
    /// # Errors
    /// Fails if the entry is damaged or missing.
    fn last_entry(&self) -> Result<Option<(u64, Bytes)>>;

    /// Returns the entries with `from <= index < to` that fit into `max_bytes`. The first entry is
    /// returned even if it exceeds that limit.
    ///
    /// Ignores indexes outside the log. Blocks while it reads entries from disk.
    ///
    /// # Errors
    /// Fails if an entry in the range is missing or damaged. The error names the file.
    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>>;

    /// Returns the error for an entry that the caller could not decode.
    fn damaged_entry_error(&self, index: u64, problem: &str) -> StorageError;

    /// Returns statistics since the log was opened.
    fn stats(&self) -> LogStats;

    /// Whether the entries from this index on are in memory, so that reading them does not wait for
    /// the disk.
    fn is_cached(&self, _from: u64) -> bool {
        true
    }

    /// Writes the buffers to files, and frees their memory. Blocks.
    ///
    /// # Errors
    /// Returns an error if the database has failed.
    fn release_memory(&self) -> Result<()> {
        Ok(())
    }
}

/// Statistics since the log was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogStats {
    /// Synced batches.
    pub syncs: u64,
    /// Entries written.
    pub entries: u64,
    /// Bytes of entries written.
    pub bytes: u64,
    /// Time spent on writes and syncs, in nanoseconds.
    pub write_ns: u64,
}

/// A view of the tables.
pub type StateView = Box<dyn View + Send + Sync>;

/// The state tables. One thread writes; any number of threads read.
pub trait StateStore: Send + Sync {
    /// Writes changes and their log position in one batch.
    ///
    /// # Errors
    /// Returns an error if the database has failed, possibly while writing an earlier batch. No
    /// part of this batch is then visible.
    fn write(&self, changes: Changes, applied: &AppliedState) -> Result<()>;

    /// Returns the log position up to which entries have been applied to the tables.
    ///
    /// # Errors
    /// Fails if the record that stores the position is missing or damaged.
    fn applied_state(&self) -> Result<AppliedState>;

    /// Returns a consistent view of the current tables. It remains valid if the tables are
    /// replaced.
    ///
    /// Drop the view soon. While it exists, old values that it might read cannot be removed from
    /// memory or from the database.
    fn view(&self) -> StateView;

    /// Returns a view for the writing thread. Reads through this view fail instead of waiting for
    /// the disk. Returns `None` if the next [`write`](Self::write) would block.
    fn nonblocking_view(&self) -> Option<StateView>;

    /// Frees disk space by rewriting the tables in which many records were deleted. This is slow.
    /// A rewrite first needs extra space, so each file is rewritten only if `has_room` returns true
    /// for the bytes that may be written. It is first asked about `u64::MAX`, which saves counting
    /// them.
    ///
    /// Returns the names of the files that the tables use afterwards. A replaced file stays on disk
    /// while a snapshot contains it.
    ///
    /// # Errors
    /// Returns an error if the database has failed.
    fn compact(&self, _has_room: &dyn Fn(u64) -> bool) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Writes the buffers to files, and frees their memory. Blocks.
    ///
    /// # Errors
    /// Returns an error if the database has failed.
    fn release_memory(&self) -> Result<()> {
        Ok(())
    }
}

/// Snapshots of the tables. All calls block, so do not make them on async threads.
pub trait Snapshots: Send + Sync {
    /// Durably stores a snapshot that holds at least everything written so far. This is slow, and
    /// entries may be applied meanwhile. The snapshot's manifest gives the exact log position that
    /// it covers.
    ///
    /// # Errors
    /// Returns an error if the database or a disk operation fails.
    fn build(&self) -> Result<Arc<dyn SnapshotReader>>;

    /// Returns the newest stored snapshot.
    fn newest(&self) -> Option<Arc<dyn SnapshotReader>>;

    /// Starts receiving a snapshot from a peer.
    ///
    /// # Errors
    /// Returns an error if the manifest is invalid, there is not enough disk space, or a disk
    /// operation fails.
    fn begin_receive(&self, manifest: Manifest) -> Result<Box<dyn SnapshotWriter>>;
}

/// Reads a stored snapshot. The snapshot stays on disk until its last reader is dropped.
pub trait SnapshotReader: Send + Sync {
    /// Returns the snapshot's manifest.
    fn manifest(&self) -> &Manifest;

    /// Returns up to `len` bytes of a file, starting at `offset`. Returns fewer only at the end of
    /// the file.
    ///
    /// # Errors
    /// Fails if the snapshot does not contain the file, or the file is damaged. Damaged data is
    /// never returned.
    fn read(&self, file: &str, offset: u64, len: usize) -> Result<Bytes>;
}

/// Receives the chunks of a snapshot from a peer, in any order. If the writer is dropped before
/// `finish` is called, it removes the chunks.
pub trait SnapshotWriter: Send {
    /// Stores a chunk of a file. Repeated chunks are harmless.
    ///
    /// # Errors
    /// Returns an error if the manifest does not contain the file, the chunk extends past the end
    /// of the file, or a disk operation fails.
    fn write_chunk(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<()>;

    /// Verifies sizes and hashes, and syncs all files.
    ///
    /// # Errors
    /// Returns an error if a file is incomplete or altered, or a disk operation fails.
    fn finish(self: Box<Self>) -> Result<Box<dyn ReceivedSnapshot>>;
}

/// A complete, verified and durable snapshot from a peer, not yet installed. Removed on drop.
pub trait ReceivedSnapshot: Send + Sync {
    /// Atomically replaces the tables with this snapshot, which also becomes the newest stored
    /// snapshot. The change is durable when this returns.
    ///
    /// Existing views continue to read the replaced tables. If a crash interrupts the call, the
    /// node restarts with either the complete old tables or the complete new tables.
    ///
    /// # Errors
    /// Returns an error if the database or a disk operation fails, or the files do not match the
    /// manifest. The tables are then unchanged.
    fn install(self: Box<Self>) -> Result<Manifest>;
}
