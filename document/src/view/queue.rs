//! Queues.

use super::{Instant, format_instant};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// A queue that has jobs or workers.
#[derive(Serialize, JsonSchema, Debug)]
pub struct QueueView {
    pub namespace: String,
    pub name: String,
    /// Jobs that are not due yet, and runs that wait for a delay.
    pub scheduled: u64,
    /// Runs that are due.
    pub waiting: u64,
    /// Runs that a worker has.
    pub running: u64,
    /// Jobs whose run has failed, until they are retried, dismissed or deleted.
    pub failed: u64,
    /// Due time of the oldest run that waits for a worker or for its group.
    pub oldest: Option<Instant>,
    /// Workers that take its runs.
    pub workers: u32,
}

impl From<v1::Queue> for QueueView {
    fn from(queue: v1::Queue) -> Self {
        Self {
            namespace: queue.namespace,
            name: queue.name,
            scheduled: queue.scheduled,
            waiting: queue.waiting,
            running: queue.running,
            failed: queue.failed,
            oldest: queue.oldest_unix_ms.map(format_instant),
            workers: queue.workers,
        }
    }
}

/// The result of retrying or dismissing the failures of a queue.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SettledQueueView {
    /// Number of jobs.
    pub jobs: u64,
}
