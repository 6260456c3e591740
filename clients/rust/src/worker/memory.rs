//! An in-memory journal, for workers that store nothing on disk. The journal need not survive a
//! restart, because a restarted process counts as a new worker.

use sched_engine::{AwaitedRecord, Event, JournalInfo, Record};

/// A journal in memory, with a random id.
#[derive(Debug)]
pub struct MemoryJournal {
    journal: JournalInfo,
    /// Records whose write has not been confirmed to the engine yet.
    written: Vec<AwaitedRecord>,
    /// Whether the journal was reset, and the engine has not been told yet.
    is_renewed: bool,
}

impl Default for MemoryJournal {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryJournal {
    /// Returns a new journal.
    pub fn new() -> Self {
        Self {
            journal: JournalInfo { id: rand::random(), ..JournalInfo::default() },
            written: Vec::new(),
            is_renewed: false,
        }
    }

    /// Returns the journal's identity and position, for the leader.
    pub fn journal(&self) -> JournalInfo {
        self.journal.clone()
    }

    /// Accepts a record without keeping its contents, which nothing would read back. If the engine
    /// waits for the write, [`Self::take_event`] confirms it.
    pub fn write(&mut self, record: &Record) {
        if let Some(awaited) = record.awaited_record() {
            self.written.push(awaited);
        }
    }

    /// Replaces the journal with an empty journal that has a new id, so that the cluster sees a new
    /// worker.
    pub fn reset_with_new_identity(&mut self) {
        *self = Self { is_renewed: true, ..Self::new() };
    }

    /// Returns the next event for the engine, if any. The event confirms that the journal was
    /// reset, or that the pending records were written.
    pub fn take_event(&mut self) -> Option<Event> {
        if self.is_renewed {
            self.is_renewed = false;
            return Some(Event::Renewed(self.journal()));
        }

        let written = std::mem::take(&mut self.written);
        if written.is_empty() {
            return None;
        }
        Some(Event::Written(written, self.journal()))
    }
}
