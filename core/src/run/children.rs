//! Runs on each worker: a *parent* run has a *child* run for each suitable worker.
//!
//! The task knows only the parent. A child is an ordinary run that only one worker may take. The children of a parent have consecutive
//! numbers, in the order of their workers' names, and are deleted with it.

use crate::ids::{RunId, TaskId};
use crate::run::{Run, RunState};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The part of a run's record that only a child has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Child {
    /// Number of the parent.
    pub parent: u64,
    /// Name of the only worker that may take it.
    pub worker: String,
    /// Whether it was left out on purpose. It is then TERMINATED, and its parent can still finish.
    pub is_skipped: bool,
    /// Time at which it fails if it is still LOST.
    pub lost_until: Option<Timestamp>,
}

/// The children of a parent. A child that still waits or runs is counted only in `total`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Children {
    /// Number of the first child.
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
    /// LOST children. They have not ended.
    pub lost: u32,
    /// The policy `stop_after` of the task when the parent was started or retried.
    pub stop_after: Option<u32>,
    /// Whether the policy `stop_after` has cancelled the waiting children.
    pub is_stopped: bool,
}

impl Children {
    /// Returns the run numbers.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.first + u64::from(self.total)
    }

    /// Whether all have ended.
    pub fn have_ended(&self) -> bool {
        self.finished + self.failed + self.cancelled + self.skipped == self.total
    }

    /// Returns the count that includes a child.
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

    /// Returns the state in which the parent ends. A parent whose children were all skipped has done nothing, so it has not finished.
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
    /// Whether children do the run's work, so that no worker gets the run itself.
    pub fn is_parent(&self) -> bool {
        self.policy.each_worker || self.children.is_some()
    }

    /// Returns the parent of a child.
    pub fn parent(&self) -> Option<RunId> {
        self.child.as_ref().map(|child| RunId::new(self.id.task, child.parent))
    }

    /// Returns the worker of a child.
    pub fn required_worker(&self) -> Option<&str> {
        self.child.as_ref().map(|child| child.worker.as_str())
    }

    /// Whether it is a child that was left out on purpose.
    pub fn is_skipped(&self) -> bool {
        self.child.as_ref().is_some_and(|child| child.is_skipped)
    }
}

/// Returns the name of the group that limits a task's children under the policy `parallel`.
pub fn parallel_group_name(task: TaskId) -> String {
    format!("task-{task}/parallel")
}
