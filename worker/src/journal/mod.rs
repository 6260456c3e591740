//! The worker's journal: the attempts that it was given and what became of them, on disk before anything acts on it.
//!
//! `S token` is durable before a process starts, `X token result` before its end is reported, `R token` before a refusal is. An attempt
//! that is in the journal is never started. One thread writes: it takes whatever waits and makes it durable with one sync, so that all
//! attempts that start or end together share it, and so that a slow disk does not stop tasks that only wait for the network.
//!
//! The records are a chain: each position (length and hash over all of them) says what came before. The leader keeps the highest that
//! it was told, and refuses a journal that went backwards: it was restored or copied, and what it does not know may have run. A copy on
//! the same machine is found at once: a file knows its inode.
//!
//! The first error of a write or a sync is the last: nothing is written any more, and the worker takes no more work.

mod file;
mod record;
mod state;
mod writer;

pub use record::extend_chain;
pub use state::JournalState;

use file::JournalFile;
use sched_core::Timestamp;
use sched_engine::{Event, Record, RecoveredState};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use writer::{Writer, WriterCommand};

/// Makes what was written to a file durable. Tests let it fail.
pub(crate) type SyncFn = Arc<dyn Fn(&File) -> io::Result<()> + Send + std::marker::Sync>;

/// How long records without a waiting caller may wait for others to share a sync with.
const SYNC_BATCH_DELAY: Duration = Duration::from_secs(1);
const LOCK_FILE: &str = "journal.lock";
/// How long to wait for the journal's lock, which a stopping worker may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Why there is no journal.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The file or its folder cannot be used.
    #[error("the worker's journal {path} cannot be used: {source}; check its owner and the disk", path = path.display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Another process writes to it.
    #[error(
        "the worker's journal {path} is in use by another process: two workers cannot share a folder; stop the other one, or give \
         this one a folder of its own",
        path = path.display()
    )]
    InUse {
        /// Which file is locked.
        path: PathBuf,
    },
    /// Bytes in the middle of it are not what was written.
    #[error(
        "the worker's journal {path} is damaged at byte {offset}: {problem}. What ran here can no longer be told: move the file away \
         and start again, and the worker joins as a new one. Runs it had are started elsewhere; those that start at most once are LOST \
         until `schedcli resolve` says how they ended",
        path = path.display()
    )]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// Where.
        offset: u64,
        /// What is wrong.
        problem: String,
    },
}

/// How the journal is opened.
pub(crate) struct JournalOptions {
    pub(crate) sync: SyncFn,
    /// Write at once, in the caller's own thread: for tests whose time stands still while threads run.
    pub(crate) inline: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self { sync: Arc::new(File::sync_data), inline: false }
    }
}

/// The worker's end of the journal.
pub(crate) struct Journal {
    writer: Writer,
    events: mpsc::UnboundedReceiver<Event>,
    /// The journal's id, position and openings, as of the last event.
    state: sched_engine::JournalInfo,
    failed: Option<String>,
    /// Keeps other processes from opening the journal.
    _lock: File,
}

impl Journal {
    /// Opens the journal of a folder, or begins one. `at` becomes the end time of attempts that were lost in the restart.
    ///
    /// # Errors
    /// It is in use, damaged, or cannot be written.
    pub(crate) fn open(
        dir: &Path,
        options: JournalOptions,
        at: Timestamp,
    ) -> Result<(Self, RecoveredState), JournalError> {
        let lock = lock(dir)?;
        let mut file = JournalFile::open(dir, options.sync)?;
        let recovered = file.book.to_recovered_state(at);
        let io = |source| JournalError::Io { path: dir.to_owned(), source };
        // This first record also proves that the journal is writable.
        let number = rand::random();
        file.append(vec![Record::Opening { number }]).map_err(io)?;
        let (tx, events) = mpsc::unbounded_channel();
        let state = file.state();
        let writer = Writer::start(file, tx, options.inline).map_err(io)?;
        let journal = Self { writer, events, state, failed: None, _lock: lock };
        Ok((journal, recovered))
    }

    /// Returns the journal's id, position and openings, which the worker sends to the leader.
    pub(crate) fn state(&self) -> &sched_engine::JournalInfo {
        &self.state
    }

    /// Returns why it cannot be written any more.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Hands a record to the thread that writes.
    pub(crate) fn write(&self, record: Record) {
        // An `Opening` is urgent too, because the next Hello must contain its number.
        let is_awaited = record.awaited_record().is_some() || matches!(record, Record::Opening { .. });
        self.write_within(record, if is_awaited { Duration::ZERO } else { SYNC_BATCH_DELAY });
    }

    /// Like [`write`](Self::write), but the record waits for the next sync, or for `max_delay`.
    pub(crate) fn write_within(&self, record: Record, max_delay: Duration) {
        self.writer.submit(WriterCommand::Write(record), max_delay);
    }

    /// Records that the leader has accepted the newest opening number, and draws a new number for the next session.
    pub(crate) fn on_session_opened(&self) {
        let Some(number) = self.state.openings.last().copied() else {
            return;
        };
        self.write(Record::Opened { number });
        self.write(Record::Opening { number: rand::random() });
    }

    /// Begins the journal of a new worker in place of this one.
    pub(crate) fn replace_with_new_journal(&self) {
        self.writer.submit(WriterCommand::Renew, Duration::ZERO);
    }

    /// Waits for the next event. Cancel-safe.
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
            Event::JournalFailed(reason) => self.failed = Some(reason.clone()),
            _ => {}
        }
    }

    /// Writes the queued records, and closes the file.
    pub(crate) fn close(&mut self) {
        self.writer.close();
    }
}

/// Locks the journal of a folder against other processes, until the file is closed everywhere.
fn lock(dir: &Path) -> Result<File, JournalError> {
    let path = dir.join(LOCK_FILE);
    let io = |source| JournalError::Io { path: path.clone(), source };
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(io)?;
    match file.try_lock() {
        Ok(()) => return Ok(file),
        Err(TryLockError::Error(e)) => return Err(io(e)),
        Err(TryLockError::WouldBlock) => {}
    }
    // A lock has no timeout, so another thread waits for it. If it gets the lock later, it releases it at once.
    let (tx, rx) = std::sync::mpsc::channel();
    let waiting = file.try_clone().map_err(io)?;
    std::thread::Builder::new()
        .name("journal-lock".to_owned())
        .spawn(move || {
            let locked = waiting.lock();
            let _ = tx.send(locked);
        })
        .map_err(io)?;
    match rx.recv_timeout(LOCK_TIMEOUT) {
        Ok(Ok(())) => Ok(file),
        Ok(Err(e)) => Err(io(e)),
        Err(_) => Err(JournalError::InUse { path }),
    }
}

#[cfg(test)]
#[path = "../tests/journal.rs"]
mod tests;
