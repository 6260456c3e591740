//! The ledger of a task: what happened that no run records.
//!
//! Each occurrence leaves a run or a ledger line, so an operator can always find out why a task did not start. One line can stand for many
//! occurrences, which keeps a long outage cheap. A task keeps only its newest lines; [`crate::history::outcomes`] reach further back.

use crate::ids::{AttemptToken, RunId};
use crate::run::reason::NoRunReason;
use crate::run::{LostRunOutcome, Verdict};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// A ledger line: an occurrence that got no run, or an event after the regular end of a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LedgerLine {
    /// Leader time at which it was written.
    pub at: Timestamp,
    /// Content.
    pub fact: LedgerLineContent,
}

/// Content of a [`LedgerLine`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LedgerLineContent {
    /// Occurrences that were later than the grace period, or dropped by the missed-run policy.
    Missed(MissedRange),
    /// An occurrence that was skipped on purpose.
    Skipped {
        /// Due time.
        scheduled_at: Timestamp,
        /// Reason.
        reason: NoRunReason,
    },
    /// A spooled operation that failed.
    DrainFailed(SpoolFailure),
    /// Consecutive occurrences skipped because of a calendar. The line is extended while they continue.
    Closed(CalendarSkippedRange),
    /// A report of an attempt that had been given up. It may have overlapped with a later attempt.
    StaleReport {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Name of the reporting worker.
        worker: String,
        /// Reported verdict.
        verdict: Verdict,
    },
    /// A lost run whose outcome an operator set.
    Resolved {
        /// Run.
        run: RunId,
        /// Outcome.
        resolution: LostRunOutcome,
        /// The operator.
        principal: String,
    },
}

/// Why an operation failed when it left the spool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpoolFailure {
    /// The task of a dequeue was dequeued already.
    Dequeue,
    /// A manual run could not be created.
    Run(NoRunReason),
}

/// Due occurrences that are skipped because of a calendar.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CalendarSkippedRange {
    /// First occurrence.
    pub first: Timestamp,
    /// Last occurrence.
    pub last: Timestamp,
    /// Number of occurrences.
    pub count: u64,
    /// Name of the calendar.
    pub calendar: String,
}

/// Due occurrences that do not run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MissedRange {
    /// First occurrence.
    pub first: Timestamp,
    /// Last occurrence.
    pub last: Timestamp,
    /// Number of occurrences.
    pub count: u64,
    /// Whether `count` includes all of them. Counting stops at a limit.
    pub is_count_exact: bool,
    /// Reason.
    pub reason: NoRunReason,
}

impl MissedRange {
    /// Returns the range of a single occurrence.
    pub fn single(at: Timestamp, reason: NoRunReason) -> Self {
        Self { first: at, last: at, count: 1, is_count_exact: true, reason }
    }
}
