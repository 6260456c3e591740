//! Messages to the leader. Under load they are few and large; otherwise everything is sent at once.

use crate::Engine;
use sched_core::run::RunResult;
use sched_proto::convert::worker::{journal_position_to_wire, result_to_wire};
use sched_proto::worker as pb;
use std::time::Duration;

/// Approximate size of a message. A report has up to 32 KiB, and the leader accepts messages of 4 MiB.
const BATCH_BYTES: usize = 1024 * 1024;
/// Size that every attempt in a message counts for at least, so that a message has at most 2048 of them.
pub(crate) const BYTES_PER_ATTEMPT_MIN: usize = 512;

impl Engine {
    /// Returns the next message for the open stream, or `None` if there is nothing to say. Call it when the message can be sent, because
    /// contact counts from here.
    pub fn next_message(&mut self, now: Duration) -> Option<pb::FromWorker> {
        if !self.is_stream_open() {
            return None;
        }
        let mut batch = pb::FromWorker::default();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(token) = self.held.untold.pop_first()
        {
            bytes += self.held.add_to_batch(token, now, &mut batch);
        }
        // The goodbye is sent only after all reports.
        if self.held.untold.is_empty() && std::mem::take(&mut self.goodbye) {
            batch.goodbye = Some(pb::Goodbye { reason: "draining".to_owned(), ..pb::Goodbye::default() });
        }
        if std::mem::take(&mut self.heartbeat) {
            let seq = self.contact.on_heartbeat_sent(now);
            batch.heartbeat = Some(pb::Heartbeat { seq });
        }
        if batch == pb::FromWorker::default() {
            return None;
        }
        let position = self.journal.position.filter(|_| !self.held.has_journal_failed());
        batch.journal_position = position.map(journal_position_to_wire);
        Some(batch)
    }

    /// Returns the last message of a worker that leaves and holds only detached attempts. The leader ends the stream after it.
    pub fn final_shutdown_message(&self) -> Option<pb::FromWorker> {
        let goodbye = pb::Goodbye { empty: true, reason: String::new(), kept: self.held.attempts_for_hello() };
        (self.is_stream_open() && self.held.is_all_recorded())
            .then(|| pb::FromWorker { goodbye: Some(goodbye), ..pb::FromWorker::default() })
    }
}

/// Adds the report of an attempt that ended. Returns its approximate size in bytes.
pub(crate) fn add_completion_report(batch: &mut pb::FromWorker, attempt: pb::Attempt, result: &RunResult) -> usize {
    let result = result_to_wire(result);
    let bytes = BYTES_PER_ATTEMPT_MIN + result.output_tail.len() + result.result.len() + result.reason.len();
    batch.completed.push(pb::Completed { attempt: Some(attempt), result: Some(result) });
    bytes
}
