//! The leader's side of a worker connection. The leader uses it to send messages to the worker, and
//! to fetch the output of runs from the worker.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sched_proto::worker::{MachineStatus, OutputChunk, OutputRequest, ToWorker};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::history_marks;
use crate::shared::SharedNodeState;
use crate::shared::shares::{Pool, QuotaKey};

/// Maximum number of queued messages per worker. A worker that reads too slowly is disconnected,
/// and gets the missed messages after it reconnects.
const LINK_MESSAGES_MAX: usize = 4096;

/// Maximum number of pending output requests per worker.
const PENDING_OUTPUT_REQUESTS_MAX: usize = 256;

/// A request for output can wait at the worker until there is new output. This is the maximum
/// number of such waiting requests per namespace. A worker handles 64 requests concurrently, and
/// this value keeps the total for all namespaces below that limit.
const WAITING_OUTPUT_REQUESTS_SHARE: usize = 24;

/// A request for new output normally waits at the worker. If its namespace already has
/// `WAITING_OUTPUT_REQUESTS_SHARE` requests waiting there, the leader delays the request by this
/// long instead.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A worker connection.
pub(crate) struct Link {
    tx: mpsc::Sender<Result<ToWorker, Status>>,
    /// Cancelled to close the connection.
    gone: CancellationToken,

    /// Where to deliver the reply to each pending output request, by request id.
    outputs: Mutex<HashMap<u64, oneshot::Sender<OutputChunk>>>,
    next_output: AtomicU64,
    waiting_outputs: Pool,

    /// Whether the worker polls. Large arguments are then left out of the queued messages, and are
    /// read when a poll is answered.
    pub(super) is_polled: AtomicBool,
    /// Whether the worker holds back further results until its reports are recorded.
    pub(crate) awaits_reports: AtomicBool,
    /// What the worker has sent with its newest heartbeat.
    pub(crate) machine: Mutex<Option<MachineStatus>>,
    /// Whether that heartbeat has said that the worker cannot write its journal.
    pub(crate) is_journal_stalled: AtomicBool,
    /// The node whose history marks the worker keeps. Unset for a worker that polls.
    pub(super) marked_node: OnceLock<Weak<SharedNodeState>>,
}

/// Why output could not be read from a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OutputError {
    /// The worker is not connected, or the connection ended.
    Unreachable,
    /// Too many requests are pending.
    Busy,
}

impl Link {
    /// Returns a connection and the receiver of its outgoing messages.
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<Result<ToWorker, Status>>) {
        let (tx, rx) = mpsc::channel(LINK_MESSAGES_MAX);
        let link = Self {
            tx,
            gone: CancellationToken::new(),
            outputs: Mutex::default(),
            next_output: AtomicU64::new(1),
            waiting_outputs: Pool::new(WAITING_OUTPUT_REQUESTS_SHARE),
            is_polled: AtomicBool::new(false),
            awaits_reports: AtomicBool::new(false),
            machine: Mutex::default(),
            is_journal_stalled: AtomicBool::new(false),
            marked_node: OnceLock::new(),
        };
        (Arc::new(link), rx)
    }

    /// Queues a message. If the queue is full, the connection is closed; the worker gets what it
    /// missed after its next Hello.
    pub(crate) fn send(&self, mut message: ToWorker) {
        // A grant has a mark because it lets an at-most-once run start, which must be remembered.
        let needs_mark = message.welcome.is_some()
            || message.heartbeat_ack.is_some()
            || !message.granted.is_empty();
        if needs_mark && let Some(node) = self.marked_node.get().and_then(Weak::upgrade) {
            message.history_mark = history_marks::issue(&node).into();
        }

        if self.tx.try_send(Ok(message)).is_err() {
            self.gone.cancel();
        }
    }

    /// Queues a last message and closes the connection.
    pub(crate) fn send_and_close(&self, message: ToWorker) {
        self.send(message);
        self.gone.cancel();
    }

    /// Closes the connection.
    pub(crate) fn close(&self) {
        self.gone.cancel();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.gone.is_cancelled()
    }

    /// Waits until the connection is to be closed.
    pub(crate) async fn wait_closed(&self) {
        self.gone.cancelled().await;
    }

    /// Asks the worker for a chunk of output and waits for the reply. This function assigns the
    /// request's id.
    pub(crate) async fn request_output(
        &self,
        namespace: &str,
        mut request: OutputRequest,
    ) -> Result<OutputChunk, OutputError> {
        let permit = self.waiting_outputs.try_take(QuotaKey::from_name(namespace));
        if permit.is_none() && request.wait_ms > 0 {
            request.wait_ms = 0;
            tokio::time::sleep(OUTPUT_POLL_INTERVAL).await;
        }

        let (tx, rx) = oneshot::channel();
        let id = self.next_output.fetch_add(1, Ordering::Relaxed);
        request.request = id;
        {
            let mut outputs = self.outputs.lock();
            outputs.retain(|_, waiting| !waiting.is_closed());
            if outputs.len() >= PENDING_OUTPUT_REQUESTS_MAX {
                return Err(OutputError::Busy);
            }
            outputs.insert(id, tx);
        }

        self.send(ToWorker { output_requests: vec![request], ..ToWorker::default() });
        tokio::select! {
            chunk = rx => chunk.map_err(|_| OutputError::Unreachable),
            () = self.wait_closed() => Err(OutputError::Unreachable),
        }
    }

    /// Delivers a chunk of output to its requester.
    pub(crate) fn deliver_output(&self, chunk: OutputChunk) {
        if let Some(waiting) = self.outputs.lock().remove(&chunk.request) {
            // Ignore a send error, because the requester may have stopped waiting.
            let _ = waiting.send(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_beyond_the_share_of_their_namespace_do_not_wait_at_the_worker() {
        let (link, mut rx) = Link::new();
        let within = [("shop", 10_000); WAITING_OUTPUT_REQUESTS_SHARE];
        for (namespace, expected_ms) in within.into_iter().chain([("shop", 0), ("bank", 10_000)]) {
            let link = link.clone();
            let request = OutputRequest { wait_ms: 10_000, ..OutputRequest::default() };
            tokio::spawn(async move { link.request_output(namespace, request).await });
            assert_eq!(rx.recv().await.unwrap().unwrap().output_requests[0].wait_ms, expected_ms);
        }
    }

    #[test]
    fn a_worker_that_does_not_read_is_disconnected() {
        let (link, _rx) = Link::new();
        for _ in 0..LINK_MESSAGES_MAX {
            link.send(ToWorker::default());
        }
        assert!(!link.gone.is_cancelled());
        link.send(ToWorker::default());
        assert!(link.gone.is_cancelled());
    }
}
