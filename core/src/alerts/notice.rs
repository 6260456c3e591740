//! Notifications that wait to be sent.
//!
//! A notification is stored by the same command that causes it, so a change of leader cannot lose
//! it. The leader sends the notification, and deletes it once the receiver has accepted it. A new
//! leader may send the same notification again, with the same id.

use serde::{Deserialize, Serialize};

use crate::alerts::problem::{Problem, ProblemId};
use crate::alerts::report::Report;
use crate::run::RunState;
use crate::run::reason::RunReason;
use crate::task::NotifyTarget;
use crate::time::Timestamp;

/// A notification for one receiver.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notification {
    /// Receiver.
    pub to: NotifyTarget,
    /// The namespace whose rules restrict where this notification may be sent. It is empty for
    /// alarms about the cluster itself.
    pub namespace: String,
    /// Time of the event that caused this notification.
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
        /// Time at which the problem opened.
        since: Timestamp,
        /// Whether the problem has just opened, is still open, or has closed.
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

/// The stages of a problem at which its receivers are notified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Stage {
    /// The receiver is notified of the problem for the first time.
    Opened,
    /// A daily reminder that the problem is still open.
    Reminder,
    /// The problem has closed.
    Closed,
}

impl Stage {
    /// Returns the stage's name, as it appears in webhook messages.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Notification {
    /// Returns the notification about a stage of a problem.
    pub fn for_problem(to: &NotifyTarget, problem: &Problem, stage: Stage, at: Timestamp) -> Self {
        let id = problem.id.clone();
        let since = problem.since;
        Self {
            to: to.clone(),
            namespace: id.namespace.clone(),
            at,
            event: Event::Problem { id, since, stage },
            report: problem.report.clone(),
        }
    }
}
