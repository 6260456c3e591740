//! The states of a run.
//!
//! All runs that have yet to start share one state, and a [`WaitReason`] says what holds them up. A feature that makes runs wait adds a
//! reason, not a state, so code that only asks whether a run has started need not know the feature.

use crate::ids::{AttemptToken, SessionId};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// State of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RunState {
    /// The run waits for its first or next attempt.
    Pending(WaitReason),
    /// Assigned to a session, but not yet granted to start ([`crate::workers::lease::needs_grant`]).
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
    /// A parent whose children have not all ended.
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

/// What a pending run waits for, in the order in which `apply` checks it. A run has only the first reason that applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WaitReason {
    /// An instant: the time of its next try, or the end of a snooze.
    Delayed {
        /// Earliest start.
        until: Timestamp,
    },
    /// An earlier run of the same task.
    Deferred,
    /// The runs of other tasks that it needs ([`crate::dependencies::needs`]).
    Needing {
        /// Time at which the run gives up and fails.
        until: Timestamp,
    },
    /// The end of an earlier unique task with the same name.
    Successor,
    /// The end of its task's pause.
    Paused,
    /// The return of its worker. Only a child run is bound to one worker.
    Absent {
        /// Time at which the run fails or is skipped.
        until: Timestamp,
    },
    /// The capacity or the rate of its group.
    Blocked,
    /// A free slot on a worker, and nothing else. The dispatcher sees only these runs.
    Ready,
}

impl RunState {
    /// Returns the state's name in API, command line and docs.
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

    /// Whether the run waits for an attempt, for any reason.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Pending(_))
    }

    /// Whether the outcome of the run's attempt is unknown.
    pub fn is_lost(self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// Whether the run uses group capacity: it has started or may start at any moment.
    pub fn uses_capacity(self) -> bool {
        self.is_ready() || matches!(self, Self::Assigned { .. } | Self::Running { .. } | Self::Expanded)
    }

    /// Whether the run has ended. Only a retry by an operator revives it.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Terminated)
    }

    /// Returns the current attempt and the session that holds it.
    pub fn current_attempt_and_session(self) -> Option<(AttemptToken, SessionId)> {
        match self {
            Self::Assigned { token, session } | Self::Running { token, session } => Some((token, session)),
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
    /// Returns the outcome's name in API and command line.
    pub fn as_str(self) -> &'static str {
        match self {
            LostRunOutcome::Failed => "failed",
            LostRunOutcome::Finished => "finished",
            LostRunOutcome::Retry => "retry",
        }
    }
}

/// The index of ended runs that a run belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RunOutcome {
    /// Finished runs.
    Finished = 1,
    /// Failed and terminated runs.
    Failed = 2,
}
