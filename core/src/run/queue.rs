//! Application queues and their counters. They hold plain tasks, and the calls of
//! [jobs](crate::jobs).
//!
//! A queue is only a name that tasks and workers refer to, so it is never created or deleted. An
//! *application queue* is one whose name a user chose, in contrast to the built-in [`NODE_QUEUE`]
//! and the names that begin with [`ACTION_KIND_QUEUE_PREFIX`].
//!
//! `apply` keeps counters for each application queue, so that queues can be listed without reading
//! their runs. Three things add to the counters, and no work is counted twice:
//!
//! - a one-shot task, while it is not due yet or after it has failed
//! - a run that is not a call, or a call that names its queue, while it waits or runs
//! - a job, with the numbers of its other calls in each stage
//!
//! This module also decides how to isolate a run that may be killing its workers ([`Isolation`]).

use crate::hash::identity_hash;
use crate::ids::TaskId;
use crate::jobs::CallStage;
use crate::limits::{SUSPECT_LOSSES_MIN, WORKER_LOSSES_MAX};
use crate::run::WaitReason::Delayed;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{
    ConcurrencyGroup, OccurrenceOutcome, OverlapPolicy, ScheduleKind, TaskState, TaskStatus,
};

/// Queue for the work of the cluster itself, such as backups. The worker that is built into each
/// node serves this queue in addition to its other runs. Only admins can submit tasks to it.
pub const NODE_QUEUE: &str = "sched.node";

/// Prefix of queue names such as `@container`. Each such queue is for a kind of action that only
/// some workers can run.
pub const ACTION_KIND_QUEUE_PREFIX: &str = "@";

/// The categories in which a queue counts its one-shot tasks and its runs. The order of the
/// variants is part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueColumn {
    /// Tasks that are not due yet, and delayed runs.
    Scheduled,
    /// Runs that are due.
    Waiting,
    /// Runs that are assigned to a worker.
    Running,
    /// Tasks and calls that have failed or were missed. They are counted here until they are
    /// retried, dismissed or deleted.
    Failed,
}

/// A queue's counters, indexed by [`QueueColumn`]. The record is stored only while at least one
/// counter is not 0.
pub type QueueCounts = [u64; 4];

/// Identifies one counter of a queue: the key of the queue's `QueueCounts` record, and the column
/// in that record.
pub(crate) type QueueCounter<'a> = (Key<'a>, QueueColumn);

/// Whether `name` is a queue that an application defines. The other queues are built in: the nodes'
/// own queue, and the queues for specific kinds of action.
pub fn is_application_queue(name: &str) -> bool {
    !name.starts_with(ACTION_KIND_QUEUE_PREFIX) && name != NODE_QUEUE
}

/// Returns a job's result in the form in which it is stored. A result that is too large is replaced
/// with `{"$unstored": REASON}`. The job does not fail in that case, because a retry would repeat
/// work that is already done.
pub fn storable_result(result: Vec<u8>, bytes_max: usize) -> Vec<u8> {
    let bytes = result.len();
    if bytes <= bytes_max {
        return result;
    }
    format!(r#"{{"$unstored":"result: has {bytes} bytes; expected at most {bytes_max}"}}"#).into()
}

/// How a *suspect* run, which has repeatedly lost its workers, is kept apart from other runs. All
/// runs on a worker die when the worker crashes, so without isolation it is unclear whether the run
/// caused the crashes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Isolation {
    /// The run is assigned to a worker that has no other suspect run. So the run can finish, unless
    /// it is the one that causes the crashes. The worker keeps using all its slots.
    Apart,
    /// The run has a worker to itself: the worker first finishes its other runs, and takes no new
    /// runs. This is used for the run's last attempt, so that the run cannot fail because of
    /// another run.
    Alone,
}

impl Run {
    /// Returns the run's queue, or `None` if the run is not in an application queue.
    pub fn application_queue(&self) -> Option<&str> {
        self.queue.as_deref().filter(|name| is_application_queue(name))
    }

    /// Returns how the run is isolated from other runs, or `None` if the run is not suspected of
    /// crashing its workers.
    pub fn isolation(&self) -> Option<Isolation> {
        if self.tries.losses < SUSPECT_LOSSES_MIN || self.application_queue().is_none() {
            None
        } else if self.tries.losses + 1 < WORKER_LOSSES_MAX {
            Some(Isolation::Apart)
        } else {
            Some(Isolation::Alone)
        }
    }

    /// Whether the run's group or group key limits the number of concurrent runs.
    pub(crate) fn has_concurrency_limit(&self) -> bool {
        let group = self.policy.group.as_ref();
        group.is_some_and(|group| group.limit != ConcurrencyGroup::UNLIMITED)
            || self.call.as_ref().is_some_and(|call| call.admission.has_concurrency_limit)
    }

    /// Whether the run's attempts must never overlap. If so, a worker that loses contact with the
    /// cluster must stop its attempt. A run in an application queue is exclusive only if it has a
    /// concurrency limit, a key, or a schedule that forbids overlaps.
    pub fn is_exclusive(&self, task: &TaskStatus) -> bool {
        if self.call.is_some() {
            return self.has_concurrency_limit() || self.call_key().is_some();
        }

        let forbids_overlaps =
            task.kind != ScheduleKind::OneShot && task.policy.overlap != OverlapPolicy::Allow;
        self.application_queue().is_none() || self.has_concurrency_limit() || forbids_overlaps
    }

    /// Runs that wait for a worker slot in the same application queue form a *line*. Returns the id
    /// of this run's line, which is a hash of the queue's key. Each job has a line of its own.
    pub fn queue_line(&self) -> Option<u64> {
        let queue = self.application_queue()?;
        let key = if self.releases.is_some() {
            Key::Task(self.id.task)
        } else {
            Key::Queue(&self.namespace, queue)
        };
        Some(identity_hash(&key.encode()))
    }

    /// Runs that wait for capacity in the same group form a *line*. Returns the id of this run's
    /// line, which is a hash of the group's key.
    pub fn group_line(&self) -> Option<u64> {
        let group = self.policy.group.as_ref()?;
        let key = Key::Group(&self.namespace, &group.name);
        Some(identity_hash(&key.encode()))
    }

    /// Returns the queue counter in which this run is currently counted, if any.
    pub(crate) fn queue_counter(&self) -> Option<QueueCounter<'_>> {
        // A call without a queue of its own is counted through its job, because in the backlog it
        // does not know the job's queue.
        let queue = match &self.call {
            Some(call) => call.options.queue.as_deref()?,
            None => self.application_queue()?,
        };
        let column = match self.state {
            RunState::Finished | RunState::Failed | RunState::Terminated => return None,
            RunState::Expanded | RunState::Lost { .. } => return None,
            RunState::Assigned { .. } | RunState::Running { .. } => QueueColumn::Running,
            RunState::Pending(Delayed { .. }) => QueueColumn::Scheduled,
            _ => QueueColumn::Waiting,
        };
        Some((Key::Queue(&self.namespace, queue), column))
    }
}

impl TaskStatus {
    /// Returns the key of a job's queue, and what the job's calls add to the queue's counters.
    pub(crate) fn queue_counts_of_calls(&self) -> Option<(Key<'_>, QueueCounts)> {
        let job = self.job.as_ref()?;
        let queue = self.queue.as_ref()?;

        // The stages of calls that each `QueueColumn` counts.
        let columns: [&[CallStage]; 4] = [
            &[CallStage::Scheduled],
            &CallStage::WAITING,
            &[CallStage::Running],
            &[CallStage::Failed],
        ];
        let routed = |stage: &CallStage| job.routed.get(*stage as usize).copied().unwrap_or(0);
        let counts =
            columns.map(|stages| job.count(stages) - stages.iter().map(routed).sum::<u64>());
        Some((Key::Queue(&self.namespace, queue), counts))
    }

    /// Returns the task's queue if the task is a one-shot task in an application queue.
    pub fn one_shot_queue(&self) -> Option<&str> {
        if self.kind != ScheduleKind::OneShot {
            return None;
        }
        self.queue.as_deref().filter(|name| is_application_queue(name))
    }

    /// Returns the queue counter in which this task is counted, if any. While the task has a live
    /// run, the run is counted instead.
    pub(crate) fn queue_counter(&self) -> Option<QueueCounter<'_>> {
        let queue = self.one_shot_queue()?;

        // A failed task leaves the column `Failed` when it is dismissed, which clears
        // `failing_since`.
        let last_outcome = self.recent.strip.outcomes().next();
        let counts_as_failed = self.recent.failing_since.is_some()
            && self.lost.is_empty()
            && last_outcome != Some(OccurrenceOutcome::Cancelled);

        let column = match self.state {
            TaskState::Spooled | TaskState::Queued => QueueColumn::Scheduled,
            TaskState::Failed if counts_as_failed => QueueColumn::Failed,
            _ => return None,
        };
        Some((Key::Queue(&self.namespace, queue), column))
    }
}

/// Returns a task's name, or a text such as `task 7` if it has none.
pub fn display_name(name: Option<&str>, id: TaskId) -> String {
    name.map_or_else(|| format!("task {id}"), str::to_owned)
}
