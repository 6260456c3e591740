//! Reads log entries: recent ones from memory, older ones from disk.

use bytes::Bytes;

use super::{Log, LogState};
use crate::error::Result;

/// A read in progress.
pub(super) struct RangeRead {
    /// The next index to read.
    pub(super) at: u64,
    /// The index after the last entry to read.
    to: u64,
    bytes_left: usize,
    /// The value of `LogState::removals` when the read started.
    removals: u64,
    entries: Vec<(u64, Bytes)>,
}

impl RangeRead {
    fn start(state: &LogState, from: u64, to: u64, max_bytes: usize) -> Self {
        Self {
            at: from.max(state.inventory.summary().first),
            to: to.min(state.tail.next_index()),
            bytes_left: max_bytes,
            removals: state.removals,
            entries: Vec::new(),
        }
    }

    /// Adds the next entry, or returns false if it would exceed the byte limit. The first entry is
    /// always added.
    pub(super) fn try_push(&mut self, bytes: Bytes) -> bool {
        if !self.entries.is_empty() && bytes.len() > self.bytes_left {
            return false;
        }

        self.bytes_left = self.bytes_left.saturating_sub(bytes.len());
        self.entries.push((self.at, bytes));
        self.at += 1;
        true
    }

    /// Adds the entries that are in memory. If the next entry is only on disk, returns the index
    /// before which the disk must be read.
    fn read_from_memory(&mut self, state: &LogState) -> Option<u64> {
        while self.at < self.to {
            let Some(bytes) = state.tail.get(self.at) else {
                return Some(state.tail.first_index().min(self.to));
            };
            if !self.try_push(bytes.clone()) {
                break;
            }
        }
        None
    }
}

impl Log {
    /// See [`crate::LogStore::read`].
    pub(super) fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>> {
        let mut state = self.state.lock();
        let mut read = RangeRead::start(&state, from, to, max_bytes);

        while let Some(before) = read.read_from_memory(&state) {
            // The next entries are only on disk. Read them without holding the lock.
            drop(state);
            let missing_index = self.disk.read(&mut read, before)?;
            state = self.state.lock();

            if state.removals != read.removals {
                // The log was truncated or purged meanwhile, so the entries read so far may be
                // outdated.
                read = RangeRead::start(&state, from, to, max_bytes);
            } else if let Some(index) = missing_index {
                return Err(self.disk.damaged_error(format!("log entry {index} is missing")));
            } else if read.at < before {
                // The byte limit is reached.
                break;
            }
        }

        Ok(read.entries)
    }
}
