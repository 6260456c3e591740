//! Reads log entries: recent ones from memory, older ones from disk.

use super::{Log, LogState};
use crate::error::Result;
use bytes::Bytes;

/// Result of reading from memory.
enum MemoryReadResult {
    /// The read has reached the end of the range or the byte limit.
    Done,
    /// Entries before this index are only on disk.
    Disk(u64),
    /// The read must restart, because entries were removed while it was in progress.
    Again,
}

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
        Self { at, to: to.min(state.tail.next_index()), budget, removals: state.removals, found: Vec::new() }
    }

    /// Adds the next entry, or returns false if it would exceed the byte limit. The first entry is always added.
    pub(super) fn try_push(&mut self, bytes: Bytes) -> bool {
        if !self.found.is_empty() && bytes.len() > self.budget {
            return false;
        }
        self.budget = self.budget.saturating_sub(bytes.len());
        self.found.push((self.at, bytes));
        self.at += 1;
        true
    }

    fn read_from_memory(&mut self, state: &LogState) -> MemoryReadResult {
        if state.removals != self.removals {
            return MemoryReadResult::Again;
        }
        while self.at < self.to {
            let Some(bytes) = state.tail.get(self.at) else {
                return MemoryReadResult::Disk(state.tail.first_index().min(self.to));
            };
            if !self.try_push(bytes.clone()) {
                break;
            }
        }
        MemoryReadResult::Done
    }
}

impl Log {
    /// See [`crate::LogStore::read`].
    pub(super) fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>> {
        let mut read = RangeRead::start(&self.state.lock(), from, to, max_bytes);
        loop {
            let step = read.read_from_memory(&self.state.lock());
            match step {
                MemoryReadResult::Done => return Ok(read.found),
                MemoryReadResult::Again => read = RangeRead::start(&self.state.lock(), from, to, max_bytes),
                MemoryReadResult::Disk(before) => {
                    let missing = self.disk.read(&mut read, before)?;
                    let state = self.state.lock();
                    if state.removals != read.removals {
                        // Restart the read, because entries were removed meanwhile and the result may contain some of them.
                        read = RangeRead::start(&state, from, to, max_bytes);
                    } else if let Some(index) = missing {
                        return Err(self.disk.damaged_error(format!("log entry {index} is missing")));
                    } else if read.at < before {
                        return Ok(read.found);
                    }
                }
            }
        }
    }
}
