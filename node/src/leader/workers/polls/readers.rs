//! Serves requests for run output from a polling worker. While a reader is waiting, the worker
//! includes the tail of the output in its polls, so the leader does not need to store any output.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sched_core::tables::View;
use sched_proto::convert::worker::run_id_from_wire;
use sched_proto::worker::{OutputChunk, OutputRequest, OutputStatus, OutputTail};
use tokio::time::Instant;

use super::AttemptKey;
use crate::leader::workers::link::Link;
use crate::shared::StopOnFault;
use crate::state;

/// How long to wait for a worker to send a run's output before assuming that there is no output.
/// This timeout is added to the wait time that the reader requested.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

struct Reader {
    attempt: AttemptKey,
    request: OutputRequest,
    /// The time at which the reader stops waiting for new output.
    until: Instant,
}

/// Unanswered requests for output.
pub(super) struct OutputReaders {
    link: Arc<Link>,
    waiting: Vec<Reader>,
    has_new: bool,
}

impl OutputReaders {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { link, waiting: Vec::new(), has_new: false }
    }

    /// Queues a request for the output of a running attempt. If the attempt is not running, the
    /// reply is `NotFound`, so that the reader falls back to the output in the run's record.
    pub(super) fn add(
        &mut self,
        view: &impl View,
        request: OutputRequest,
        running: &BTreeSet<AttemptKey>,
    ) {
        let attempt = requested_attempt(view, &request);
        let Some(attempt) = attempt.filter(|attempt| running.contains(attempt)) else {
            self.link.deliver_output(empty_chunk(&request, OutputStatus::NotFound));
            return;
        };

        let until = Instant::now() + Duration::from_millis(request.wait_ms.into());
        self.waiting.push(Reader { attempt, request, until });
        self.has_new = true;
    }

    /// Whether a reader was added since the last call to `announce`.
    pub(super) fn has_new(&self) -> bool {
        self.has_new
    }

    /// Returns the attempts whose output the worker is to send.
    pub(super) fn announce(&mut self) -> BTreeSet<AttemptKey> {
        self.has_new = false;
        self.waiting.iter().map(|reader| reader.attempt).collect()
    }

    /// Sends `tail` to the readers that wait for this attempt's output. A reader that already has
    /// all the output keeps waiting, until its wait time is over or the attempt ends.
    pub(super) fn deliver(&mut self, attempt: AttemptKey, tail: &OutputTail, has_ended: bool) {
        let size = tail.size.max(tail.data.len() as u64);
        let tail_offset = size - tail.data.len() as u64;
        let is_served = |reader: &mut Reader| {
            reader.attempt == attempt
                && (has_ended || reader.request.offset < size || reader.until <= Instant::now())
        };

        for Reader { request, .. } in self.waiting.extract_if(.., is_served) {
            let offset = request.offset.clamp(tail_offset, size);
            let skipped_bytes = (offset - tail_offset) as usize;
            self.link.deliver_output(OutputChunk {
                offset,
                data: tail.data.slice(skipped_bytes..),
                next_offset: size,
                end: has_ended,
                size,
                ..empty_chunk(&request, OutputStatus::Ok)
            });
        }
    }

    /// Replies `NotFound` to each reader whose attempt has ended, or whose worker has not sent any
    /// output in time.
    pub(super) fn expire(&mut self, running: &BTreeSet<AttemptKey>) {
        let is_over = |reader: &mut Reader| {
            !running.contains(&reader.attempt) || reader.until.elapsed() >= OUTPUT_TIMEOUT
        };
        for reader in self.waiting.extract_if(.., is_over) {
            self.link.deliver_output(empty_chunk(&reader.request, OutputStatus::NotFound));
        }
    }
}

/// Returns the attempt whose output is requested, if it is the newest attempt of its run.
fn requested_attempt(view: &impl View, request: &OutputRequest) -> Option<AttemptKey> {
    let id = run_id_from_wire(request.run).ok()?;
    let run = state::read_run(view, id).or_stop()?;
    if run.attempts_count != request.attempt_number {
        return None;
    }

    let newest = run.attempts.last()?;
    Some((newest.token, run.id))
}

fn empty_chunk(request: &OutputRequest, status: OutputStatus) -> OutputChunk {
    OutputChunk {
        request: request.request,
        status: status.into(),
        attempt_number: request.attempt_number,
        ..OutputChunk::default()
    }
}
