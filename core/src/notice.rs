//! Notifications that wait to be sent, and alarms.
//!
//! A command that causes a notification stores it in the same step, so it is not lost when the leader changes. The leader sends it, and deletes
//! it when the receiver has accepted it. After a change of the leader it can be sent again, with the same id.

use crate::ids::{RunId, TaskId};
use crate::run::RunState;
use crate::task::{NotifyEvent, NotifyTarget};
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
    /// What happened.
    pub event: Event,
}

/// What a notification reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Event {
    /// A run ended or was lost.
    Run {
        /// Event that the receiver asked for.
        on: NotifyEvent,
        /// Run.
        run: RunId,
        /// State at that time.
        state: RunState,
        /// Explanation of the state.
        reason: String,
        /// Exit code of the newest attempt.
        exit_code: Option<i32>,
        /// Number of attempts.
        attempts: u32,
        /// Due time.
        scheduled_at: Timestamp,
        /// When the run ended.
        ended_at: Option<Timestamp>,
    },
    /// Occurrences were missed or skipped.
    Miss {
        /// Task.
        task: TaskId,
        /// Number of the ledger line.
        line: u64,
        /// First occurrence.
        first: Timestamp,
        /// Last occurrence.
        last: Timestamp,
        /// Number of occurrences.
        count: u64,
        /// Reason.
        reason: String,
    },
    /// An alarm was raised, or is over.
    Alarm {
        /// Alarm.
        alarm: Alarm,
        /// Whether it is over.
        over: bool,
    },
}

/// A problem of the cluster that needs an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Alarm {
    /// Kind and subject, for example `behind:n3`. There is one alarm of a name at a time.
    pub name: String,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub advice: String,
    /// When it was raised.
    pub since: Timestamp,
}
