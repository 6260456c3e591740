//! Support for tasks that run on every worker. Such a task's *parent* run has one *child* run for
//! each suitable worker.
//!
//! Only the parent appears in the task's lists of runs. A child is an ordinary run that only one
//! specific worker may take. A parent's children have consecutive run numbers, in the order of
//! their workers' names, and are deleted together with the parent.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::ids::{RunId, TaskId};
use crate::run::{Run, RunState};
use crate::time::Timestamp;

/// The part of a run's record that only a child has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Child {
    /// Run number of the parent run.
    pub parent: u64,
    /// Name of the only worker that may take this child run.
    pub worker: String,
    /// Whether the child run was skipped on purpose. A skipped child is TERMINATED, but its parent
    /// can still finish successfully.
    pub is_skipped: bool,
    /// Time at which the child run fails if it is still LOST.
    pub lost_until: Option<Timestamp>,
}

/// Counts a parent run's children by state. A child that is still waiting or running is counted
/// only in `total`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Children {
    /// Run number of the first child.
    pub first: u64,
    /// All children.
    pub total: u32,
    /// Finished children.
    pub finished: u32,
    /// Failed children.
    pub failed: u32,
    /// Cancelled children.
    pub cancelled: u32,
    /// Skipped children.
    pub skipped: u32,
    /// Number of LOST children. A LOST child does not count as ended.
    pub lost: u32,
    /// Copy of the task's `stop_after` policy, taken when the parent run was started or retried.
    pub stop_after: Option<u32>,
    /// Whether the policy `stop_after` has cancelled the waiting children.
    pub is_stopped: bool,
}

impl Children {
    /// Returns the run numbers of the children.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.first + u64::from(self.total)
    }

    /// Whether all children have ended.
    pub fn have_ended(&self) -> bool {
        self.finished + self.failed + self.cancelled + self.skipped == self.total
    }

    /// Returns the counter for the state that `child` is in, or `None` if the child is still
    /// waiting or running.
    pub fn count_mut(&mut self, child: &Run) -> Option<&mut u32> {
        match child.state {
            RunState::Finished => Some(&mut self.finished),
            RunState::Failed => Some(&mut self.failed),
            RunState::Terminated if child.is_skipped() => Some(&mut self.skipped),
            RunState::Terminated => Some(&mut self.cancelled),
            RunState::Lost { .. } => Some(&mut self.lost),
            _ => None,
        }
    }

    /// Returns the final state of the parent run. If all children were skipped, no work was done,
    /// so the state is `Terminated` instead of `Finished`.
    pub fn outcome(&self) -> RunState {
        if self.failed > 0 {
            RunState::Failed
        } else if self.cancelled > 0 || self.finished == 0 {
            RunState::Terminated
        } else {
            RunState::Finished
        }
    }
}

impl Run {
    /// Whether this is a parent run. A parent run is never assigned to a worker, because its child
    /// runs do the work.
    pub fn is_parent(&self) -> bool {
        self.policy.each_worker || self.children.is_some()
    }

    /// Returns the parent of a child.
    pub fn parent(&self) -> Option<RunId> {
        self.child.as_ref().map(|child| RunId::new(self.id.task, child.parent))
    }

    /// Returns the only worker that may take this child run, or `None` if the run is not a child.
    pub fn required_worker(&self) -> Option<&str> {
        self.child.as_ref().map(|child| child.worker.as_str())
    }

    /// Whether this run is a child run that was skipped on purpose.
    pub fn is_skipped(&self) -> bool {
        self.child.as_ref().is_some_and(|child| child.is_skipped)
    }
}

/// Returns the name of the concurrency group that enforces the policy `parallel` for a task's child
/// runs.
pub fn parallel_group_name(task: TaskId) -> String {
    format!("task-{task}/parallel")
}
