//! Reads log entries: recent ones from memory, older ones from disk.

use bytes::Bytes;

use super::{Log, LogState};
use crate::error::Result;

/// A read in progress.
pub(super) struct RangeRead {
    /// The next index to read.
    pub(super) at: u64,
    to: u64,
    budget: usize,
    removals: u64,
    found: Vec<(u64, Bytes)>,
}

impl RangeRead {
    fn start(state: &LogState, from: u64, to: u64, budget: usize) -> Self {
        let at = from.max(state.inventory.summary().first);
        Self {
            at,
            to: to.min(state.tail.next_index()),
            budget,
            removals: state.removals,
            found: Vec::new(),
        }
    }

    /// Adds the next entry, or returns false if it would exceed the byte limit. The first entry is
    /// always added.
    pub(super) fn try_push(&mut self, bytes: Bytes) -> bool {
        if !self.found.is_empty() && bytes.len() > self.budget {
            return false;
        }
        self.budget = self.budget.saturating_sub(bytes.len());
        self.found.push((self.at, bytes));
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
            drop(state);
            let missing = self.disk.read(&mut read, before)?;
            state = self.state.lock();
            if state.removals != read.removals {
                // Entries were truncated or purged meanwhile, so those that were read may be
                // outdated.
                read = RangeRead::start(&state, from, to, max_bytes);
            } else if let Some(index) = missing {
                return Err(self.disk.damaged_error(format!("log entry {index} is missing")));
            } else if read.at < before {
                break;
            }
        }
        Ok(read.found)
    }
}
