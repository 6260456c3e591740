//! Builds the messages to the leader. Under load, reports are batched into a few large messages.
//! Otherwise each report is sent immediately.

use std::time::Duration;

use sched_core::run::RunResult;
use sched_proto::convert::worker::{journal_position_to_wire, result_to_wire};
use sched_proto::worker as pb;

use crate::Engine;

/// Approximate maximum size of a message to the leader. For comparison, one attempt's report takes
/// up to 32 KiB, and the leader accepts messages of up to 4 MiB.
const BATCH_BYTES: usize = 1024 * 1024;

/// When the size of a message is calculated, each attempt counts as at least this many bytes. This
/// limits a message to 2048 attempts.
pub(crate) const BYTES_PER_ATTEMPT_MIN: usize = 512;

impl Engine {
    /// Returns the next message for the open stream, or `None` if there is nothing to send. Call it
    /// only when the message can be sent at once, because `now` is recorded as the heartbeat's send
    /// time.
    pub fn next_message(&mut self, now: Duration) -> Option<pb::FromWorker> {
        if !self.is_stream_open() {
            return None;
        }

        let mut batch = pb::FromWorker::default();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(token) = self.held.pending_messages.pop_first()
        {
            bytes += self.held.add_to_batch(token, now, &mut batch);
        }
        let bytes_left = BATCH_BYTES.saturating_sub(bytes);
        self.held.offline.add_reports(&mut batch, bytes_left, now);

        // Send the `Goodbye` message only after all reports have been sent.
        if self.is_goodbye_due && self.held.pending_messages.is_empty() {
            self.is_goodbye_due = false;
            let reason = "draining".to_owned();
            batch.goodbye = Some(pb::Goodbye { reason, ..pb::Goodbye::default() });
        }

        if self.is_heartbeat_due {
            self.is_heartbeat_due = false;
            let seq = self.contact.on_heartbeat_sent(now);
            let is_journal_stalled = self.held.is_journal_unusable();
            batch.heartbeat = Some(pb::Heartbeat { seq, is_journal_stalled });
        }

        if batch == pb::FromWorker::default() {
            return None;
        }
        if !self.held.is_journal_unusable() {
            batch.journal_position = self.journal.position.map(journal_position_to_wire);
        }
        Some(batch)
    }

    /// Returns the final `Goodbye` message for a worker that shuts down. The leader closes the
    /// stream after this message. Returns `None` if no stream is open, or if the worker still has
    /// attempts. Detached attempts do not count, because they continue without the worker.
    pub fn final_shutdown_message(&self) -> Option<pb::FromWorker> {
        if !self.is_stream_open() || !self.held.is_all_recorded() {
            return None;
        }

        let goodbye = pb::Goodbye {
            empty: true,
            reason: String::new(),
            kept: self.held.attempts_for_hello(),
        };
        Some(pb::FromWorker { goodbye: Some(goodbye), ..pb::FromWorker::default() })
    }
}

/// Adds the report of an attempt that ended. Returns its approximate size in bytes.
pub(crate) fn add_completion_report(
    batch: &mut pb::FromWorker,
    attempt: pb::Attempt,
    result: &RunResult,
) -> usize {
    let result = result_to_wire(result);
    let payload_bytes = result.output_tail.len() + result.result.len() + result.reason.len();

    batch.completed.push(pb::Completed { attempt: Some(attempt), result: Some(result) });
    BYTES_PER_ATTEMPT_MIN + payload_bytes
}
