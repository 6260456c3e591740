//! Outcomes of commands: replies for the proposer, and hints for the leader's duties (its
//! background loops).
//!
//! Applying a command only changes the tables. Whatever must follow outside of them, such as
//! sending a run to its worker, is returned as a `LeaderHint`. The hints of a command are also
//! called its *effects*.

use super::Reply;
use crate::error::Rejection;
use crate::ids::{AttemptToken, RunId, SessionId, TaskId};
use crate::run::RunState;
use crate::tables::ReadyPosition;
use crate::time::Timestamp;

/// A hint that tells one of the leader's duties (background loops) about new work. Losing a hint is
/// harmless, because the duty finds the work in its next round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderHint {
    /// The waiting queue has a new entry.
    Due {
        /// Its priority.
        priority: i8,
        /// Its due time.
        at: Timestamp,
    },
    /// The ticker can resume creating runs for due tasks.
    WakeTicker,
    /// A run became ready.
    RunReady(ReadyPosition),
    /// The dispatcher must look at all ready runs again, because they may now be able to start.
    WakeDispatcher,
    /// The spool contains operations that can now be carried out.
    WakeDrain,
    /// The worker must start the attempt. For an at-most-once run, the worker must first request a
    /// grant (permission to start).
    StartAttempt {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Worker session to which the attempt is assigned.
        session: SessionId,
        /// [`crate::hash::identity_hash`] of the run's namespace. The occupied worker slot is
        /// counted against this namespace.
        namespace: u64,
    },
    /// An attempt is no longer assigned to its worker session.
    AttemptEnded {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Worker session to which the attempt was assigned.
        session: SessionId,
    },
    /// The worker must kill the attempt.
    Kill {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Worker session to which the attempt is assigned.
        session: SessionId,
    },
    /// The worker must give back a prefetched attempt unless it has started, because its job was
    /// paused or changed.
    Recall {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Worker session to which the attempt is assigned.
        session: SessionId,
    },
    /// A job has work for the command `Sweep`.
    WakeSweeper,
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
    /// The task's monitoring URL must be pinged, because a run was assigned for the first time or
    /// has ended.
    Ping {
        /// Run.
        run: RunId,
        /// Whether the run has ended.
        ended: bool,
    },
    /// A run has finished or failed. The value identifies the [waiting
    /// line](crate::run::Run::queue_line) that the run belonged to.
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
        /// Number of the line that records these occurrences in the task's ledger.
        line: u64,
    },
    /// Tells the releaser to recheck the runs that are waiting for upstream tasks.
    WakeReleaser {
        /// Upstream task whose downstream runs must be checked. `None` means all tasks.
        task: Option<TaskId>,
        /// Scheduled time of the upstream occurrence that the runs wait for. `None` means all
        /// occurrences.
        at: Option<Timestamp>,
    },
    /// The workers of a local task need a new copy of it.
    LocalTaskChanged,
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
        /// Whether the worker is now drained.
        drained: bool,
    },
    /// Rights or rules have changed: requests and connections in progress must be checked again.
    AccessChanged,
    /// Marks the end of a log entry. All effects since the previous `Applied` belong to this entry.
    /// Every replica produces the effects in the same order.
    Applied {
        /// Index of the log entry that was applied.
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
