//! What a worker writes to its journal.
//!
//! The records let a restarted worker know which attempts may have started, so that it starts none twice. The host decides how to store
//! them.

use sched_core::run::RunResult;
use sched_core::{AttemptToken, RunId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A record of the journal. The order of the variants is on disk: append new ones.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record {
    /// `S`: from here on the attempt may have started, whatever happens.
    Started {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
    },
    /// `X`: the attempt has ended.
    Ended {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
        /// Its result.
        result: Arc<RunResult>,
    },
    /// `R`: the attempt has not started and never will.
    Refused {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
        /// For operators.
        reason: String,
    },
    /// The leader has recorded the end of the attempt.
    Recorded {
        /// The attempt.
        token: AttemptToken,
    },
    /// A session is about to be opened under this random number.
    Opening {
        /// The number.
        number: u64,
    },
    /// A session was opened under this number. Earlier ones are answered.
    Opened {
        /// The number.
        number: u64,
    },
}

/// A record that the engine waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AwaitedRecord {
    /// [`Record::Started`].
    Started(AttemptToken),
    /// [`Record::Ended`] or [`Record::Refused`].
    Over(AttemptToken),
}

impl Record {
    /// Returns what the host reports to the engine once this record is on disk. Records that return `None` may be lost without harm.
    pub fn awaited_record(&self) -> Option<AwaitedRecord> {
        match self {
            Record::Started { token, .. } => Some(AwaitedRecord::Started(*token)),
            Record::Ended { token, .. } | Record::Refused { token, .. } => Some(AwaitedRecord::Over(*token)),
            Record::Recorded { .. } | Record::Opening { .. } | Record::Opened { .. } => None,
        }
    }
}

/// What a journal says when its worker starts.
#[derive(Debug)]
pub struct RecoveredState {
    /// The last record of each attempt whose end is not recorded.
    pub open: Vec<Record>,
    /// Attempts that are recorded.
    pub settled: BTreeSet<AttemptToken>,
    /// The largest token that was dropped from `settled`.
    pub forgotten: Option<AttemptToken>,
    /// When the worker started. It becomes the end time of attempts that were lost in the restart.
    pub at: Timestamp,
    /// Started attempts that went on without the worker, and that it adopts. Each has its lease, or `None` if it is never stopped
    /// for lack of contact.
    pub followed: BTreeMap<AttemptToken, Option<Duration>>,
}

impl RecoveredState {
    /// Returns the contents of a new journal.
    pub fn empty() -> Self {
        Self {
            open: Vec::new(),
            settled: BTreeSet::new(),
            forgotten: None,
            at: Timestamp::EPOCH,
            followed: BTreeMap::new(),
        }
    }
}
