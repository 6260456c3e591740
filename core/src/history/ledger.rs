//! A task's ledger records the events that are not stored in any run, such as missed occurrences.
//!
//! Each occurrence leaves a run or a ledger line, so an operator can always find out why a task did
//! not start. One line can stand for many occurrences, which keeps a long outage cheap. A task
//! keeps only its newest lines; the records in [`crate::history::outcomes`] reach further back.

use serde::{Deserialize, Serialize};

use crate::ids::{AttemptToken, RunId};
use crate::run::reason::NoRunReason;
use crate::run::{LostRunOutcome, Verdict};
use crate::time::Timestamp;

/// One line of a task's ledger. It records either an occurrence for which no run was created, or an
/// event that happened after a run's regular end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LedgerLine {
    /// Time at which the line was written, according to the leader's clock.
    pub at: Timestamp,
    /// Content.
    pub fact: LedgerLineContent,
}

/// Content of a [`LedgerLine`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LedgerLineContent {
    /// Occurrences that got no run, because they were overdue by more than the grace period or the
    /// missed-run policy dropped them.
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
    /// Consecutive occurrences that were skipped because a calendar was closed. If the next
    /// occurrence is skipped too, it is added to the same ledger line.
    Closed(CalendarSkippedRange),
    /// A worker reported a result for an attempt that the cluster had already given up on. That
    /// attempt may have run at the same time as a later attempt.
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
    /// An operator has set the outcome of a lost run.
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
    /// A spooled dequeue failed, because the task had already been dequeued.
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
    /// Whether `count` is exact. If false, counting stopped at a limit, and `count` is a lower
    /// bound.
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

/// Returns the command that runs the occurrences of a task from `first` to `last`.
pub(crate) fn backfill_command(
    task: impl std::fmt::Display,
    first: Timestamp,
    last: Timestamp,
) -> String {
    // Front ends reformat times that end in `Z` for display, and `schedcli` would not accept the
    // reformatted time.
    let [from, to] = [first, last].map(|at| at.to_string().replace('Z', "+00:00"));
    format!("schedcli backfill {task} --from {from} --to {to}")
}
