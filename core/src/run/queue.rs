//! The queues of applications, and their counters. A *job* is a task of such a queue that runs once.
//!
//! A queue is only a name on tasks and workers, so nobody creates or deletes it. `apply` keeps counters for each queue, so that listing
//! queues reads no jobs. This module also decides how to isolate a job that may be killing its workers.

use crate::hash::identity_hash;
use crate::ids::TaskId;
use crate::limits::{RESULT_BYTES_MAX, SUSPECT_LOSSES_MIN, WORKER_LOSSES_MAX};
use crate::run::WaitReason::Delayed;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{ConcurrencyGroup, OccurrenceOutcome, OverlapPolicy, ScheduleKind, TaskSpec, TaskState, TaskStatus};
use crate::workers::session::{ACTION_KIND_QUEUE_PREFIX, NODE_QUEUE};

/// The label with the name of a job's function.
pub const JOB_LABEL: &str = "job";

/// What a queue counts. The order is part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueColumn {
    /// Jobs that are not due yet, and delayed runs.
    Scheduled,
    /// Runs that are due.
    Waiting,
    /// Runs that a worker has.
    Running,
    /// Jobs that have failed or were missed, until they are retried, dismissed or deleted.
    Failed,
}

/// A number for each [`QueueColumn`]. A queue has this record while one of them is not 0.
pub type QueueCounts = [u64; 4];

/// The key of a queue's counters, and one of them.
pub(crate) type QueueCounter<'a> = (Key<'a>, QueueColumn);

/// Whether a queue is one of an application, and not of the cluster or of a kind of action.
pub fn is_application_queue(name: &str) -> bool {
    !name.starts_with(ACTION_KIND_QUEUE_PREFIX) && name != NODE_QUEUE
}

/// Returns the result of a job as it is stored. A result that is too large gives way to `{"$unstored": REASON}`, because the work is done,
/// and a failure would repeat it.
pub fn storable_result(result: Vec<u8>) -> Vec<u8> {
    match result.len() {
        ..=RESULT_BYTES_MAX => result,
        bytes => format!(r#"{{"$unstored":"result: has {bytes} bytes; expected at most {RESULT_BYTES_MAX}"}}"#).into(),
    }
}

/// How a *suspect* is kept from other runs. The jobs of a worker die together, so a run that keeps losing workers may be the cause or a
/// victim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Isolation {
    /// The run goes to a worker that has no other suspect. An innocent run can finish there, and no slot stays empty for it.
    Apart,
    /// Its worker takes no further run, and finishes its others first. This is the run's last attempt, so it fails only by its own fault.
    Alone,
}

impl Run {
    /// Returns its queue, if that is one of an application.
    pub fn application_queue(&self) -> Option<&str> {
        self.queue.as_deref().filter(|name| is_application_queue(name))
    }

    /// Returns how the run is kept from others, if it is suspected of killing its workers.
    pub fn isolation(&self) -> Option<Isolation> {
        if self.losses < SUSPECT_LOSSES_MIN || self.application_queue().is_none() {
            None
        } else if self.losses + 1 < WORKER_LOSSES_MAX {
            Some(Isolation::Apart)
        } else {
            Some(Isolation::Alone)
        }
    }

    /// Whether its group limits the number of runs at once.
    pub(crate) fn has_concurrency_limit(&self) -> bool {
        let group = self.policy.group.as_ref();
        group.is_some_and(|group| group.limit != ConcurrencyGroup::UNLIMITED)
    }

    /// Whether its attempts must not overlap, so that a worker without contact has to stop them. The author of a job asks for that with a
    /// limit, a key, or a schedule without overlaps.
    pub fn is_exclusive(&self, task: &TaskStatus) -> bool {
        self.application_queue().is_none()
            || self.has_concurrency_limit()
            || task.policy.if_exists.is_some()
            || task.kind != ScheduleKind::OneShot && task.policy.overlap != OverlapPolicy::Allow
    }

    /// Returns the id of the *line* in which the run waits for a slot: a hash of its application's queue.
    pub fn queue_line(&self) -> Option<u64> {
        Some(identity_hash(&Key::Queue(&self.namespace, self.application_queue()?).encode()))
    }

    /// Returns the id of the line in which the run waits for its group: a hash of the group's key.
    pub fn group_line(&self) -> Option<u64> {
        Some(identity_hash(&Key::Group(&self.namespace, &self.policy.group.as_ref()?.name).encode()))
    }

    /// Returns the counter that includes the run.
    pub(crate) fn queue_counter(&self) -> Option<QueueCounter<'_>> {
        let queue = self.application_queue()?;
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
    /// Returns the queue of a job.
    pub fn job_queue(&self) -> Option<&str> {
        self.queue.as_deref().filter(|name| self.kind == ScheduleKind::OneShot && is_application_queue(name))
    }

    /// Returns the counter that includes a job while it has no live run.
    pub(crate) fn queue_counter(&self) -> Option<QueueCounter<'_>> {
        let is_cancelled = self.recent.strip.outcomes().next() == Some(OccurrenceOutcome::Cancelled);
        let column = match self.state {
            TaskState::Spooled | TaskState::Queued => QueueColumn::Scheduled,
            TaskState::Failed if self.recent.failing_since.is_some() && self.lost.is_empty() && !is_cancelled => {
                QueueColumn::Failed
            }
            _ => return None,
        };
        Some((Key::Queue(&self.namespace, self.job_queue()?), column))
    }
}

impl TaskSpec {
    /// Whether it has the policy `if_exists`.
    pub fn is_unique(&self) -> bool {
        self.policy.get("if_exists").is_some()
    }

    /// Returns what stands for the name of a job: its queue and its function, as in `shop/send_invoice`.
    pub fn job_title(&self) -> Option<String> {
        let queue = self.action.queue.as_deref().filter(|name| is_application_queue(name))?;
        Some(match self.labels.get(JOB_LABEL) {
            Some(job) => format!("{queue}/{job}"),
            None => queue.to_owned(),
        })
    }
}

/// Returns what people call a task: its name, or else its [title](TaskSpec::job_title) and id.
pub fn display_name(name: Option<&str>, job_title: Option<&str>, id: TaskId) -> String {
    name.map_or_else(|| format!("{} {id}", job_title.unwrap_or("task")), str::to_owned)
}
