//! Reads log entries: recent ones from memory, older ones from disk.

use super::{Log, LogState};
use crate::error::{REJOIN, Result, StorageError};
use bytes::Bytes;

/// Result of reading from memory.
enum Step {
    /// The end of the range or the byte limit is reached.
    Done,
    /// Entries before this index are only on disk.
    Disk(u64),
    /// Entries were removed during the read, so it must restart.
    Again,
}

/// A read in progress.
pub(super) struct Read {
    /// The next index to read.
    pub(super) at: u64,
    to: u64,
    budget: usize,
    removals: u64,
    found: Vec<(u64, Bytes)>,
}

impl Read {
    fn start(state: &LogState, from: u64, to: u64, budget: usize) -> Self {
        let at = from.max(state.inventory.standing().first);
        Self {
            at,
            to: to.min(state.tail.next()),
            budget,
            removals: state.removals,
            found: Vec::new(),
        }
    }

    /// Adds the next entry, or returns false if it exceeds the remaining bytes. The first entry is always added.
    pub(super) fn take(&mut self, bytes: Bytes) -> bool {
        if !self.found.is_empty() && bytes.len() > self.budget {
            return false;
        }
        self.budget = self.budget.saturating_sub(bytes.len());
        self.found.push((self.at, bytes));
        self.at += 1;
        true
    }

    fn take_from_memory(&mut self, state: &LogState) -> Step {
        if state.removals != self.removals {
            return Step::Again;
        }
        while self.at < self.to {
            let Some(bytes) = state.tail.get(self.at) else {
                return Step::Disk(state.tail.first().min(self.to));
            };
            if !self.take(bytes.clone()) {
                break;
            }
        }
        Step::Done
    }
}

impl Log {
    /// See [`crate::LogStore::read`].
    pub(super) fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>> {
        let mut read = Read::start(&self.state.lock(), from, to, max_bytes);
        loop {
            let step = read.take_from_memory(&self.state.lock());
            match step {
                Step::Done => return Ok(read.found),
                Step::Again => read = Read::start(&self.state.lock(), from, to, max_bytes),
                Step::Disk(before) => {
                    let missing = self.disk.read(&mut read, before)?;
                    let state = self.state.lock();
                    if state.removals != read.removals {
                        // Entries were removed during the read, and may be among those found.
                        read = Read::start(&state, from, to, max_bytes);
                    } else if let Some(index) = missing {
                        let problem = format!("log entry {index} is missing");
                        return Err(StorageError::damaged(&self.disk.folder, problem, REJOIN));
                    } else if read.at < before {
                        return Ok(read.found);
                    }
                }
            }
        }
    }
}
