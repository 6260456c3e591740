//! Operations that were accepted but are not yet carried out.
//!
//! While the scheduler is shut down, new tasks and requests to run or dequeue one wait in the
//! *spool*, a numbered queue in the tables. Once the scheduler is started again, the leader
//! proposes `Drain`, which carries them out in order.

use serde::{Deserialize, Serialize};

use crate::ids::{RequestKey, TaskId};
use crate::task::NextRun;
use crate::task::trace::TraceContext;
use crate::time::Timestamp;

/// A spooled operation.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SpoolOp {
    /// Time at which the operation was accepted, according to the leader's clock.
    pub accepted_at: Timestamp,
    /// Namespace of the task. It is charged for the operation, which may outlast the task.
    pub namespace: String,
    /// Caller.
    pub principal: String,
    /// Trace of the caller.
    pub trace: Option<TraceContext>,
    /// Action.
    pub action: SpoolAction,
}

/// What a spooled operation does.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum SpoolAction {
    /// Queues a task, whose record already exists.
    Enqueue(TaskId),
    /// Dequeues a task.
    Dequeue {
        /// Task.
        task: TaskId,
        /// Also cancels runs that have started.
        kill: bool,
    },
    /// Runs a task once.
    Trigger {
        /// Task.
        task: TaskId,
        /// Parameters of the run.
        params: Vec<(String, String)>,
        /// Idempotency key of the request.
        request: Option<RequestKey>,
    },
}

impl SpoolAction {
    /// Returns the task that the operation concerns.
    pub fn task(&self) -> TaskId {
        match self {
            SpoolAction::Enqueue(task)
            | SpoolAction::Dequeue { task, .. }
            | SpoolAction::Trigger { task, .. } => *task,
        }
    }

    /// Returns the action's name as it appears in the API and on the command line.
    pub fn kind(&self) -> &'static str {
        match self {
            SpoolAction::Enqueue(_) => "enqueue",
            SpoolAction::Dequeue { .. } => "dequeue",
            SpoolAction::Trigger { .. } => "run",
        }
    }
}

/// One operation of [`super::Command::Drain`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SpoolReleaseItem {
    /// Sequence number of the operation in the spool.
    pub seq: u64,
    /// Generation that the task had when the leader computed `next`. If the task has changed since,
    /// an `enqueue` operation stays in the spool.
    pub generation: u64,
    /// Recomputed next run time, for an `enqueue`.
    pub next: NextRun,
}
