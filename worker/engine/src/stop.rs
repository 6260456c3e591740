//! Why and how urgently an attempt is told to end.
//!
//! An attempt that is stopped produces no result itself, so the cause of the stop decides whether
//! the attempt counts as cancelled, failed or abandoned.

use std::time::Duration;

use sched_core::run::Verdict;
use sched_core::schedule::format_duration;

/// How urgently an attempt must stop.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum StopUrgency {
    /// The attempt keeps running.
    #[default]
    None,
    /// The attempt is asked to end, with SIGTERM.
    Terminate,
    /// The attempt's whole process tree is killed with SIGKILL.
    Kill,
}

/// Why an attempt is told to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopCause {
    /// The leader requested the stop, because the run was cancelled or another attempt has replaced
    /// this attempt.
    Cancelled,
    /// The attempt exceeded its task's time limit.
    TimeLimit(Duration),
    /// The attempt reported no progress within its task's progress timeout.
    NoProgress(Duration),
    /// The worker lost contact with the leader, so the run may start elsewhere.
    ContactLost,
    /// The worker is stopping.
    Leaving,
}

impl StopCause {
    /// Returns a human-readable description of the cause.
    pub fn describe(self) -> String {
        match self {
            StopCause::Cancelled => "cancelled".to_owned(),
            StopCause::TimeLimit(limit) => {
                let limit = format_limit(limit);
                format!("killed: it ran longer than its time limit of {limit}")
            }
            StopCause::NoProgress(limit) => {
                let limit = format_limit(limit);
                format!("killed: it reported no progress for {limit}, its progress timeout")
            }
            StopCause::ContactLost => "killed: the worker lost contact with the leader".to_owned(),
            StopCause::Leaving => "killed: the worker is stopping".to_owned(),
        }
    }

    /// Returns the verdict for an attempt that was stopped for this cause and produced no result
    /// itself.
    pub fn verdict(self) -> Verdict {
        let reason = self.describe();
        match self {
            StopCause::Cancelled => Verdict::Cancelled,
            StopCause::TimeLimit(_) | StopCause::NoProgress(_) => Verdict::Failure { reason },
            StopCause::ContactLost | StopCause::Leaving => {
                Verdict::Abandoned { reason, stopping: self == StopCause::Leaving }
            }
        }
    }
}

fn format_limit(limit: Duration) -> String {
    let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    format_duration(limit_ms)
}
