//! The state that results from applying all records of a journal.
//!
//! An attempt passes through three stages here, so that the state stays small:
//!
//! 1. It is *open* from its first record until the leader has committed its end. Its latest record
//!    is kept, because a restarted worker must still report on the attempt.
//! 2. It is then *settled*. Only its token is kept, so that a repeated request cannot start it.
//! 3. When too many attempts are settled, the lowest token is *forgotten*. Only the highest
//!    forgotten token is kept, as a bound for all of them.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::limits::SESSION_OPENINGS_MAX;
use sched_core::{AttemptToken, TaskId, Timestamp};
use sched_engine::{Record, RecoveredState};

/// Maximum number of attempt tokens that are remembered after the leader has committed the
/// attempts' ends. Beyond this number, the lowest tokens are dropped.
const COMPLETED_TOKENS_MAX: usize = 4096;

/// Once the journal knows the occurrences of more tasks than this, it forgets those older than
/// [`OCCURRENCE_AGE_MS_MAX`].
const OCCURRENCES_KEPT_MIN: usize = 4096;

/// Age after which an occurrence may be forgotten. An occurrence is remembered so that the worker
/// does not start it again from its stored due times, and no stored due time is this old.
const OCCURRENCE_AGE_MS_MAX: i64 = 8 * 24 * 3_600_000;

/// What a journal knows: its attempts, the nonces of its requests for a session, and which
/// occurrences of local tasks may have started.
#[derive(Debug, Default)]
pub struct JournalState {
    /// The latest journal record of each open attempt. An attempt is open until the leader has
    /// committed its end.
    pub open: BTreeMap<AttemptToken, Record>,
    /// Attempts whose end the leader has committed.
    pub settled: BTreeSet<AttemptToken>,
    /// The highest token that was dropped from `settled`.
    pub forgotten: Option<AttemptToken>,
    /// Each request to open a session carries a nonce. This list holds the nonce of the last
    /// request that a leader accepted, and the nonces of all later requests.
    pub openings: Vec<u64>,
    /// The latest occurrence of each local task that may have started.
    pub occurrences: BTreeMap<TaskId, Timestamp>,
    /// The mark of the newest state that the cluster is known to have reached, or nothing.
    pub history_mark: Vec<u8>,
}

impl JournalState {
    /// Updates the state with a record.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::Started { token, .. }
            | Record::Ended { token, .. }
            | Record::Refused { token, .. } => {
                self.open.insert(*token, record.clone());
            }
            Record::Recorded { token } => self.settle(*token),
            Record::Occurrence { task, at } => self.note_occurrence(*task, *at),
            Record::HistoryMark { mark } => self.history_mark.clone_from(mark),
            Record::Opening { number } => {
                self.openings.push(*number);
                if self.openings.len() > SESSION_OPENINGS_MAX {
                    self.openings.remove(0);
                }
            }
            Record::Opened { number } => {
                if let Some(accepted) = self.openings.iter().position(|nonce| nonce == number) {
                    self.openings.drain(..accepted);
                }
            }
        }
    }

    /// Moves an attempt from `open` to `settled`, which drops its lowest token if it is full.
    fn settle(&mut self, token: AttemptToken) {
        self.open.remove(&token);
        self.settled.insert(token);

        if self.settled.len() > COMPLETED_TOKENS_MAX {
            let lowest = self.settled.pop_first();
            self.forgotten = self.forgotten.max(lowest);
        }
    }

    /// Keeps the latest occurrence of a task, and forgets old occurrences if there are many.
    fn note_occurrence(&mut self, task: TaskId, at: Timestamp) {
        let latest = self.occurrences.entry(task).or_insert(at);
        *latest = at.max(*latest);

        if self.occurrences.len() > OCCURRENCES_KEPT_MIN {
            self.occurrences.retain(|_, other| at.millis_since(*other) < OCCURRENCE_AGE_MS_MAX);
        }
    }

    /// Returns the state from which the engine resumes after a restart. `at` is the time of the
    /// restart.
    pub fn to_recovered_state(&self, at: Timestamp) -> RecoveredState {
        RecoveredState {
            open: self.open.values().cloned().collect(),
            settled: self.settled.clone(),
            forgotten: self.forgotten,
            at,
            followed: BTreeMap::new(),
            occurrences: self.occurrences.clone(),
            history_mark: self.history_mark.clone(),
        }
    }

    /// Returns the records to keep when the journal file is rewritten. Applying them restores this
    /// state.
    pub(super) fn records_to_carry_over(&self) -> impl Iterator<Item = Record> + '_ {
        let settled = self.settled.iter().map(|token| Record::Recorded { token: *token });
        let openings = self.openings.iter().map(|number| Record::Opening { number: *number });
        let occurrences =
            self.occurrences.iter().map(|(&task, &at)| Record::Occurrence { task, at });
        let has_mark = !self.history_mark.is_empty();
        let mark = has_mark.then(|| Record::HistoryMark { mark: self.history_mark.clone() });

        self.open.values().cloned().chain(settled).chain(openings).chain(occurrences).chain(mark)
    }
}
