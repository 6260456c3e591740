//! Why and how urgently an attempt is told to end.
//!
//! A stopped attempt has no verdict of its own, so the cause decides whether it counts as cancelled, failed or abandoned.

use sched_core::run::Verdict;
use sched_core::schedule::format_duration;
use std::time::Duration;

/// How urgently an attempt is to end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum StopUrgency {
    /// It continues.
    #[default]
    None,
    /// It is asked to end: SIGTERM.
    Terminate,
    /// It is killed: SIGKILL to the whole process tree.
    Kill,
}

/// Why an attempt is told to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopCause {
    /// The leader said so: the run was cancelled, or another attempt has taken its place.
    Cancelled,
    /// It ran longer than its task allows.
    TimeLimit(Duration),
    /// It reported no progress for as long as its task allows.
    NoProgress(Duration),
    /// The worker lost contact with the leader, so the run may start elsewhere.
    ContactLost,
    /// The worker is stopping.
    Leaving,
}

impl StopCause {
    /// Returns the reason for operators.
    pub fn describe(self) -> String {
        let in_words = |limit: Duration| format_duration(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
        match self {
            StopCause::Cancelled => "cancelled".to_owned(),
            StopCause::TimeLimit(limit) => {
                format!("killed: it ran longer than its time limit of {}", in_words(limit))
            }
            StopCause::NoProgress(limit) => {
                format!("killed: it reported no progress for {}, its progress timeout", in_words(limit))
            }
            StopCause::ContactLost => "killed: the worker lost contact with the leader".to_owned(),
            StopCause::Leaving => "killed: the worker is stopping".to_owned(),
        }
    }

    /// Returns the verdict on an attempt that ended for this cause, without a reply of its own.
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
