//! Notifications that wait to be sent.
//!
//! A command that causes a notification stores it in the same step, so it is not lost when the leader changes. The leader sends it, and
//! deletes it when the receiver has accepted it. After a change of the leader it can be sent again, with the same id.

use crate::alerts::problem::{Problem, ProblemId};
use crate::alerts::report::Report;
use crate::run::RunState;
use crate::run::reason::RunReason;
use crate::task::NotifyTarget;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// A notification for one receiver.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notification {
    /// Receiver.
    pub to: NotifyTarget,
    /// Namespace whose rules say where it may be sent; empty for alarms of the cluster.
    pub namespace: String,
    /// When it was caused.
    pub at: Timestamp,
    /// Cause.
    pub event: Event,
    /// Content.
    pub report: Report,
}

/// The cause of a notification.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Event {
    /// A problem has opened, is still open, or has closed.
    Problem {
        /// Problem.
        id: ProblemId,
        /// When it opened.
        since: Timestamp,
        /// Stage of its life.
        stage: Stage,
    },
    /// A run has ended.
    End {
        /// Final state.
        state: RunState,
        /// Explanation of the state.
        reason: RunReason,
        /// Exit code of the newest attempt.
        exit_code: Option<i32>,
        /// Number of attempts.
        attempts: u32,
        /// Due time.
        scheduled_at: Timestamp,
    },
}

/// The stages of a problem that its receivers hear of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Stage {
    /// It is new to the receiver.
    Opened,
    /// It has been open for another day.
    Reminder,
    /// It is over.
    Closed,
}

impl Stage {
    /// Returns the word used by webhooks.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Notification {
    /// Returns the notification about a stage of a problem.
    pub fn for_problem(to: &NotifyTarget, problem: &Problem, stage: Stage, at: Timestamp) -> Self {
        let (id, since) = (problem.id.clone(), problem.since);
        Self {
            to: to.clone(),
            namespace: id.namespace.clone(),
            at,
            event: Event::Problem { id, since, stage },
            report: problem.report.clone(),
        }
    }
}
