//! The records that a worker writes to its journal.
//!
//! They tell a restarted worker which attempts may have started, so that it never starts an attempt
//! twice. The program that drives the engine decides how to store the records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sched_core::run::RunResult;
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

/// A journal record. The order of the variants is part of the on-disk format, so add new variants
/// only at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record {
    /// Record `S`, written just before an attempt starts. Once it is on disk, the worker must
    /// assume that the attempt may have started.
    Started {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
    },
    /// Record `X`: the attempt has ended.
    Ended {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
        /// Its result.
        result: Arc<RunResult>,
    },
    /// Record `R`: the worker has refused the attempt, so the attempt has not started and never
    /// will.
    Refused {
        /// The run.
        run: RunId,
        /// The attempt.
        token: AttemptToken,
        /// Human-readable reason for the refusal.
        reason: String,
    },
    /// The leader has recorded the end of the attempt.
    Recorded {
        /// The attempt.
        token: AttemptToken,
    },
    /// The worker is about to request a session with this nonce.
    Opening {
        /// The random nonce.
        number: u64,
    },
    /// The leader has opened a session for this nonce. The worker no longer expects replies for
    /// earlier nonces.
    Opened {
        /// The nonce that the leader accepted.
        number: u64,
    },
    /// An occurrence of a local task may have started, so neither it nor an earlier one starts
    /// offline. It is written before `Started`.
    Occurrence {
        /// The task.
        task: TaskId,
        /// The due time.
        at: Timestamp,
    },
    /// The cluster has reached the state that this mark identifies.
    HistoryMark {
        /// The mark, which only the cluster can read.
        mark: Vec<u8>,
    },
}

/// Identifies a journal record that must be on disk before the engine continues with the attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AwaitedRecord {
    /// [`Record::Started`].
    Started(AttemptToken),
    /// [`Record::Ended`] or [`Record::Refused`].
    Over(AttemptToken),
}

impl Record {
    /// Returns the value that the host passes to the engine once this record is on disk. Returns
    /// `None` for a record that can be lost without harm, because the engine does not wait for such
    /// a record.
    pub fn awaited_record(&self) -> Option<AwaitedRecord> {
        match self {
            Record::Started { token, .. } => Some(AwaitedRecord::Started(*token)),
            Record::Ended { token, .. } | Record::Refused { token, .. } => {
                Some(AwaitedRecord::Over(*token))
            }
            Record::Recorded { .. }
            | Record::Opening { .. }
            | Record::Opened { .. }
            | Record::Occurrence { .. }
            | Record::HistoryMark { .. } => None,
        }
    }
}

/// The state that a worker reads from its journal at startup.
#[derive(Debug, Default)]
pub struct RecoveredState {
    /// The latest journal record for each attempt whose end the leader has not recorded yet.
    pub open: Vec<Record>,
    /// Tokens of the attempts whose end the leader has recorded.
    pub settled: BTreeSet<AttemptToken>,
    /// The largest token that was dropped from `settled`.
    pub forgotten: Option<AttemptToken>,
    /// The worker's start time. It becomes the end time of attempts that were lost in the restart.
    pub at: Timestamp,
    /// Attempts that kept running while the worker was down, and that the worker now adopts. The
    /// value is the attempt's lease, or `None` if the attempt keeps running even without contact
    /// with the leader.
    pub followed: BTreeMap<AttemptToken, Option<Duration>>,
    /// The latest [`Record::Occurrence`] of each task.
    pub occurrences: BTreeMap<TaskId, Timestamp>,
    /// The latest [`Record::HistoryMark`], or nothing.
    pub history_mark: Vec<u8>,
}
