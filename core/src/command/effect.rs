//! Outcomes of commands, for the proposer and the leader's duties.

use super::Reply;
use crate::error::Rejection;
use crate::ids::{AttemptToken, RunId, SessionId, TaskId};
use crate::run::RunState;
use crate::tables::ReadyPosition;
use crate::time::Timestamp;

/// A hint for one of the leader's duties. If it is lost, the duty's next round finds the work again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderHint {
    /// The waiting queue has a new entry.
    Due {
        /// Its priority.
        priority: i8,
        /// Its due time.
        at: Timestamp,
    },
    /// Due tasks may be fired again.
    WakeTicker,
    /// A run became ready.
    RunReady(ReadyPosition),
    /// All ready runs may start again.
    WakeDispatcher,
    /// The spool has operations to release.
    WakeDrain,
    /// The worker must start the attempt, or request its grant.
    StartAttempt {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that holds it.
        session: SessionId,
        /// [`crate::hash::identity_hash`] of the namespace, for which the slot counts.
        namespace: u64,
    },
    /// A session no longer holds the attempt.
    AttemptEnded {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that held it.
        session: SessionId,
    },
    /// The worker must kill the attempt.
    Kill {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that holds it.
        session: SessionId,
    },
    /// A run changed its state.
    RunChanged {
        /// Run.
        run: RunId,
    },
    /// A task changed its state or next run time.
    TaskChanged {
        /// Task.
        task: TaskId,
    },
    /// A run was assigned for the first time or has ended, and its task has a monitoring URL to ping.
    Heartbeat {
        /// Run.
        run: RunId,
        /// Whether it has ended.
        ended: bool,
    },
    /// A run has finished or failed in the [line](crate::run::Run::queue_line) with this id.
    LineAdvanced(u64),
    /// A run ended.
    RunClosed {
        /// Run.
        run: RunId,
        /// Its final state.
        state: RunState,
    },
    /// Occurrences were missed or skipped.
    OccurrencesMissed {
        /// Task.
        task: TaskId,
        /// Number of the ledger line.
        line: u64,
    },
    /// Runs with unmet needs must be looked at again.
    WakeReleaser {
        /// Needed task; absent for all.
        task: Option<TaskId>,
        /// Needed occurrence; absent for all.
        at: Option<Timestamp>,
    },
    /// A notification waits to be sent.
    WakeNotifier,
    /// A session ended.
    SessionEnded {
        /// Session.
        session: SessionId,
    },
    /// A worker was drained or undrained.
    WorkerDrained {
        /// Worker name.
        worker: String,
        /// Whether it is drained now.
        drained: bool,
    },
    /// Rights or rules have changed: calls and connections in progress must be checked again.
    AccessChanged,
    /// The end of a log entry. The effects since the last one are those of this entry. Each replica has them in the same order.
    Applied {
        /// Index of the entry.
        index: u64,
    },
}

/// The outcome of one command.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// Reply for the proposer.
    pub reply: Result<Reply, Rejection>,
    /// Hints for the leader's duties.
    pub effects: Vec<LeaderHint>,
}
