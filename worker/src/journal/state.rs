//! What the records of a journal amount to.

use sched_core::limits::SESSION_OPENINGS_MAX;
use sched_core::{AttemptToken, Timestamp};
use sched_engine::{Record, RecoveredState};
use std::collections::{BTreeMap, BTreeSet};

/// Recorded attempts that are remembered one by one across files; what lies below the others cannot be told from new any more.
const COMPLETED_TOKENS_MAX: usize = 4096;

/// The attempts that are not recorded, each with its last record, and what is known of the others.
#[derive(Debug, Default)]
pub struct JournalState {
    /// Attempts that are not recorded.
    pub open: BTreeMap<AttemptToken, Record>,
    /// Attempts that are recorded.
    pub settled: BTreeSet<AttemptToken>,
    /// The highest attempt that was recorded and is no longer among them.
    pub forgotten: Option<AttemptToken>,
    /// Numbers of openings: the last that was answered, and those after it.
    pub openings: Vec<u64>,
}

impl JournalState {
    /// Takes a record.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::Started { token, .. } | Record::Ended { token, .. } | Record::Refused { token, .. } => {
                self.open.insert(*token, record.clone());
            }
            Record::Recorded { token } => {
                self.open.remove(token);
                self.settled.insert(*token);
                if self.settled.len() > COMPLETED_TOKENS_MAX {
                    self.forgotten = self.forgotten.max(self.settled.pop_first());
                }
            }
            Record::Opening { number } => {
                self.openings.push(*number);
                if self.openings.len() > SESSION_OPENINGS_MAX {
                    self.openings.remove(0);
                }
            }
            Record::Opened { number } => {
                if let Some(at) = self.openings.iter().position(|known| known == number) {
                    self.openings.drain(..at);
                }
            }
        }
    }

    /// Returns what a worker that starts at `at` must know.
    pub fn to_recovered_state(&self, at: Timestamp) -> RecoveredState {
        RecoveredState {
            open: self.open.values().cloned().collect(),
            settled: self.settled.clone(),
            forgotten: self.forgotten,
            at,
            followed: BTreeMap::new(),
        }
    }

    /// Returns what the next file takes over.
    pub(super) fn records_to_carry_over(&self) -> impl Iterator<Item = Record> + '_ {
        let settled = self.settled.iter().map(|token| Record::Recorded { token: *token });
        let openings = self.openings.iter().map(|number| Record::Opening { number: *number });
        self.open.values().cloned().chain(settled).chain(openings)
    }
}
