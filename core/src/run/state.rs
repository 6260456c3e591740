//! The states of a run.
//!
//! All runs that have yet to start share one state, and a [`WaitReason`] says what holds them up. A
//! new feature that makes runs wait adds a reason instead of a state. Existing checks for whether a
//! run has started therefore need no change.

use serde::{Deserialize, Serialize};

use crate::ids::{AttemptToken, SessionId};
use crate::time::Timestamp;

/// State of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RunState {
    /// The run waits for its first or next attempt.
    Pending(WaitReason),
    /// The run is assigned to a worker, but the cluster has not yet granted permission to start it
    /// ([`crate::workers::lease::needs_grant`]).
    Assigned {
        /// Attempt.
        token: AttemptToken,
        /// Session of the worker.
        session: SessionId,
    },
    /// Started, as far as the cluster knows.
    Running {
        /// Attempt.
        token: AttemptToken,
        /// Session of the worker.
        session: SessionId,
    },
    /// The run is a parent run that waits for its child runs to end.
    Expanded,
    /// Outcome unknown: the worker was lost after it started an at-most-once attempt.
    Lost {
        /// Attempt.
        token: AttemptToken,
    },
    /// Succeeded.
    Finished,
    /// Failed, with no tries left.
    Failed,
    /// Cancelled.
    Terminated,
}

/// The reason why a pending run is waiting. `apply` checks the reasons in the order of the
/// variants, and stores only the first reason that applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WaitReason {
    /// The run waits for the time of its next try, or for the end of a snooze.
    Delayed {
        /// Earliest start.
        until: Timestamp,
    },
    /// The run waits for an earlier run of the same task to end.
    Deferred,
    /// The run waits for the upstream runs that it depends on ([`crate::dependencies::needs`]).
    Needing {
        /// Time at which the run stops waiting and fails.
        until: Timestamp,
    },
    /// The run is a call that waits for the end of an earlier call with the same key.
    Successor,
    /// The run is a call that waits in the backlog of its job ([`crate::jobs`]), which may be
    /// paused.
    Backlog,
    /// The run waits for its paused task to be resumed.
    Paused,
    /// The run waits for its worker to return. This applies only to child runs, because only they
    /// are bound to a specific worker.
    Absent {
        /// If the worker has not returned by this time, the run fails or is skipped.
        until: Timestamp,
    },
    /// The run waits because its group has reached its concurrency limit or rate limit.
    Blocked,
    /// The run waits only for a free slot on a worker. The dispatcher considers only runs in this
    /// state.
    Ready,
}

impl Default for RunState {
    fn default() -> Self {
        Self::Pending(WaitReason::Ready)
    }
}

impl RunState {
    /// Returns the state's name as it appears in the API, on the command line and in the docs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending(_) => "PENDING",
            Self::Assigned { .. } => "ASSIGNED",
            Self::Running { .. } | Self::Expanded => "RUNNING",
            Self::Lost { .. } => "LOST",
            Self::Finished => "FINISHED",
            Self::Failed => "FAILED",
            Self::Terminated => "TERMINATED",
        }
    }

    /// Whether the run waits only for a free slot.
    pub fn is_ready(self) -> bool {
        self == Self::Pending(WaitReason::Ready)
    }

    /// Whether the run is waiting for its first or next attempt, regardless of the reason for the
    /// wait.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Pending(_))
    }

    /// Whether the outcome of the run's attempt is unknown.
    pub fn is_lost(self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// Whether the run uses group capacity: it has started or may start at any moment.
    pub fn uses_capacity(self) -> bool {
        self.is_ready()
            || matches!(self, Self::Assigned { .. } | Self::Running { .. } | Self::Expanded)
    }

    /// Whether the run has ended. Only a retry by an operator revives it.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Terminated)
    }

    /// Returns the current attempt and the session that holds it.
    pub fn current_attempt_and_session(self) -> Option<(AttemptToken, SessionId)> {
        match self {
            Self::Assigned { token, session } | Self::Running { token, session } => {
                Some((token, session))
            }
            _ => None,
        }
    }
}

/// Outcome of a lost run, set by an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostRunOutcome {
    /// The run failed.
    Failed,
    /// The run succeeded.
    Finished,
    /// The run starts again, whatever happened before.
    Retry,
}

impl LostRunOutcome {
    /// Returns the name that the API and the command line use for this outcome.
    pub fn as_str(self) -> &'static str {
        match self {
            LostRunOutcome::Failed => "failed",
            LostRunOutcome::Finished => "finished",
            LostRunOutcome::Retry => "retry",
        }
    }
}

/// Selects one of the two indexes of ended runs. A run's outcome determines which index lists the
/// run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RunOutcome {
    /// Finished runs.
    Finished = 1,
    /// Failed and terminated runs.
    Failed = 2,
}
