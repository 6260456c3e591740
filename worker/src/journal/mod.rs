//! The worker's journal: a file that records the attempts that the worker was given, and their
//! outcomes. From it, a restarted worker learns what may have run already. The worker never starts
//! an attempt that is already in the journal.
//!
//! An attempt is identified by its *token*, and leaves these [`Record`]s:
//!
//! | Record     | Meaning                            | On disk before          |
//! |------------|------------------------------------|-------------------------|
//! | `Started`  | The attempt may have started.      | the attempt starts      |
//! | `Ended`    | The attempt has this result.       | the result is reported  |
//! | `Refused`  | The attempt will never start here. | the refusal is reported |
//! | `Recorded` | The leader has committed the end.  | (nothing waits for it)  |
//!
//! A dedicated thread writes all queued records with one sync. So attempts that start or end
//! together share a sync, and a slow disk does not block tasks that only wait for the network.
//! After any write or sync error, nothing more is written, and the worker takes no more work.
//!
//! A journal that was restored or copied may lack attempts that have already run, and so must not
//! be used. Three checks detect such a journal:
//!
//! - The records form a hash chain. A *position* consists of the journal's length and a hash over
//!   all records so far. The leader remembers the highest position that the worker has reported,
//!   and rejects a journal that is behind it.
//! - Before the worker asks the leader for a session, it records a random number, the *nonce* of
//!   that *opening*. The leader rejects a journal that lacks the nonce with which the worker's
//!   session was last opened.
//! - The file stores its own inode number, so a copy on the same machine is detected immediately.

mod file;
mod record;
mod state;
mod writer;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use file::JournalFile;
pub(crate) use file::discard;
pub use record::extend_chain;
use sched_core::Timestamp;
use sched_engine::{Event, JournalInfo, Record, RecoveredState};
pub use state::JournalState;
use tokio::sync::mpsc;
use writer::{Writer, WriterCommand};

/// The function that syncs a file to disk. Tests replace it to inject failures.
pub(crate) type SyncFn = Arc<dyn Fn(&File) -> io::Result<()> + Send + std::marker::Sync>;

/// Maximum time that a journal record stays unsynced if nothing waits for it. The delay lets
/// several records share one sync.
const SYNC_BATCH_DELAY: Duration = Duration::from_secs(1);

const LOCK_FILE: &str = "journal.lock";

/// How long to wait for the journal's lock, which a stopping worker may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the journal could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The file or its folder cannot be used.
    #[error(
        "the worker's journal {path} cannot be used: {source}; check its owner and the disk",
        path = path.display()
    )]
    Io {
        /// Path of the file or folder.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process holds the journal's lock.
    #[error(
        "the worker's journal {path} is in use by another process: two workers cannot share a \
         folder; stop the other one, or give this one a folder of its own",
        path = path.display()
    )]
    InUse {
        /// Path of the lock file.
        path: PathBuf,
    },
    /// The journal is corrupt in the middle of the file.
    #[error(
        "the worker's journal {path} is damaged at byte {offset}: {problem}. What ran here can \
         no longer be told: move the file away and start again, and the worker joins as a new \
         one. Runs it had are started elsewhere; those that start at most once are LOST until \
         `schedcli resolve` says how they ended",
        path = path.display()
    )]
    Damaged {
        /// Path of the journal file.
        path: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// Description of the damage.
        problem: String,
    },
}

/// How the journal is opened.
pub(crate) struct JournalOptions {
    pub(crate) sync: SyncFn,
    /// Whether records are written immediately, on the caller's thread. This is for tests with a
    /// simulated clock, which does not advance while another thread works.
    pub(crate) inline: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self { sync: Arc::new(File::sync_data), inline: false }
    }
}

/// The handle through which the worker sends records to the journal's writer thread, and receives
/// its events.
pub(crate) struct Journal {
    writer: Writer,
    events: mpsc::UnboundedReceiver<Event>,
    /// The journal's state as last reported by the writer thread: its id, its position, and the
    /// nonces with which the worker has requested sessions.
    state: JournalInfo,
    /// The error that made the journal unwritable.
    failure: Option<String>,
    /// Keeps other processes from opening the journal.
    _lock: File,
}

impl Journal {
    /// Opens the journal in `dir`, or creates it. Also returns what the journal knows from before
    /// the worker's restart. `at` becomes the end time of attempts that were lost in that restart.
    ///
    /// # Errors
    /// Fails if the journal is in use by another process, is damaged, or cannot be written.
    pub(crate) fn open(
        dir: &Path,
        options: JournalOptions,
        at: Timestamp,
    ) -> Result<(Self, RecoveredState), JournalError> {
        let lock = lock(dir)?;
        let mut file = JournalFile::open(dir, options.sync)?;
        let recovered = file.state.to_recovered_state(at);

        // Record the nonce that the worker sends when it opens its first session. This write also
        // proves that the journal is writable.
        let io_error = |source| JournalError::Io { path: dir.to_owned(), source };
        let number = rand::random();
        file.append(vec![Record::Opening { number }]).map_err(io_error)?;

        let state = file.info();
        let (event_sender, events) = mpsc::unbounded_channel();
        let writer = Writer::start(file, event_sender, options.inline).map_err(io_error)?;

        let journal = Self { writer, events, state, failure: None, _lock: lock };
        Ok((journal, recovered))
    }

    /// Returns the journal's id, position and session-opening nonces, which the worker sends to the
    /// leader.
    pub(crate) fn state(&self) -> &JournalInfo {
        &self.state
    }

    /// Returns the error that made the journal unwritable, if there was such an error.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Queues a record for the writer thread, and returns without waiting for the disk. If the
    /// engine waits for the record, it is synced at once, and [`Event::Written`] reports that.
    /// Other records may wait for up to [`SYNC_BATCH_DELAY`].
    pub(crate) fn write(&self, record: Record) {
        // Also sync an `Opening` record without delay, because the worker's next `Hello` to the
        // leader must contain its nonce.
        let is_awaited =
            record.awaited_record().is_some() || matches!(record, Record::Opening { .. });
        let max_delay = if is_awaited { Duration::ZERO } else { SYNC_BATCH_DELAY };
        self.write_within(record, max_delay);
    }

    /// Like [`write`](Self::write), but lets the record wait up to `max_delay` to share a sync with
    /// other records.
    pub(crate) fn write_within(&self, record: Record, max_delay: Duration) {
        self.writer.submit(WriterCommand::Write(record), max_delay);
    }

    /// Records that the leader has opened a session with the newest nonce, and generates a new
    /// nonce for the next session.
    pub(crate) fn on_session_opened(&self) {
        let Some(number) = self.state.openings.last().copied() else {
            return;
        };
        self.write(Record::Opened { number });
        self.write(Record::Opening { number: rand::random() });
    }

    /// Replaces the journal with an empty journal that has a new id, so that this worker joins as a
    /// new worker.
    pub(crate) fn replace_with_new_journal(&self) {
        self.writer.submit(WriterCommand::Renew, Duration::ZERO);
    }

    /// Waits for the writer thread's next event, and updates [`state`](Self::state()) and
    /// [`failure`](Self::failure()) from it. Once that thread has ended, waits for ever.
    /// Cancel-safe.
    pub(crate) async fn next_event(&mut self) -> Event {
        let Some(event) = self.events.recv().await else {
            // The writer thread has ended, and has already reported why.
            return std::future::pending().await;
        };
        self.apply_event(&event);
        event
    }

    fn apply_event(&mut self, event: &Event) {
        match event {
            Event::Written(_, state) | Event::Renewed(state) => self.state = state.clone(),
            Event::JournalFailed(reason) => self.failure = Some(reason.clone()),
            _ => {}
        }
    }

    /// Writes the queued records, and closes the file.
    pub(crate) fn close(&mut self) {
        self.writer.close();
    }
}

/// Locks the journal in `dir` against other processes. The lock lasts until the returned file and
/// all its duplicates are closed.
fn lock(dir: &Path) -> Result<File, JournalError> {
    let path = dir.join(LOCK_FILE);
    let io_error = |source| JournalError::Io { path: path.clone(), source };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error)?;

    match file.try_lock() {
        Ok(()) => return Ok(file),
        Err(TryLockError::Error(error)) => return Err(io_error(error)),
        Err(TryLockError::WouldBlock) => {}
    }

    // Wait for the lock on another thread, because `File::lock` has no timeout. If that thread gets
    // the lock after the timeout, it releases the lock immediately.
    let (sender, receiver) = std::sync::mpsc::channel();
    let duplicate = file.try_clone().map_err(io_error)?;
    std::thread::Builder::new()
        .name("journal-lock".to_owned())
        .spawn(move || {
            let outcome = duplicate.lock();
            let _ = sender.send(outcome);
        })
        .map_err(io_error)?;

    match receiver.recv_timeout(LOCK_TIMEOUT) {
        Ok(Ok(())) => Ok(file),
        Ok(Err(error)) => Err(io_error(error)),
        Err(_) => Err(JournalError::InUse { path }),
    }
}

#[cfg(test)]
#[path = "../tests/journal.rs"]
mod tests;
