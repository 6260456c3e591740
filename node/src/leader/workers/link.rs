//! The leader's side of a worker connection. The leader uses it to send messages to the worker, and
//! to fetch the output of runs from the worker.
//!
//! Queued messages count against the [share](super::memory) of the worker's token. A start that
//! finds no room is *postponed*: the link keeps only its id, and its message is built when there is
//! room. All starts of a polling worker are postponed until it polls.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use prost::Message as _;
use sched_core::ids::{AttemptToken, RunId};
use sched_proto::worker::{Attempt, MachineFault, OutputChunk, OutputRequest, Run, ToWorker};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::history_marks;
use super::memory::{ByteCount, Charge, TokenMemory};
use crate::shared::SharedNodeState;
use crate::shared::shares::{Pool, QuotaKey};

/// Maximum number of queued messages per worker. A worker that reads too slowly is disconnected,
/// and gets the missed messages after it reconnects.
const LINK_MESSAGES_MAX: usize = 4096;

/// Bytes on their way to the workers of one token, from which further starts are postponed. This
/// keeps a fast network busy, and is a small part of a node's memory.
const TOKEN_START_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The same limit for one connection, so that a slow worker leaves room for the token's others.
const LINK_START_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Bytes on their way to the workers of one token, from which those that are behind are
/// disconnected. Only starts can be postponed, so this bounds all other messages.
const TOKEN_BYTES_MAX: usize = 2 * TOKEN_START_BYTES_MAX;

/// A worker with more unread bytes than this is behind. Its socket could have buffered as much.
const BEHIND_BYTES: usize = 256 * 1024;

/// Size from which a message takes no further start. It is far below the limit of 16 MiB.
const MESSAGE_BYTES_TARGET: usize = 1024 * 1024;

/// Interval at which a link with postponed starts looks for room.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(5);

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

/// Identifies an attempt. The token comes first, so that attempts sort in the order in which they
/// were assigned.
pub(crate) type AttemptKey = (AttemptToken, RunId);

/// Marks a link as having an open poll, until it is dropped.
pub(super) struct OpenPoll(Arc<Link>);

impl OpenPoll {
    pub(super) fn new(link: Arc<Link>) -> Self {
        link.is_poll_open.store(true, Ordering::Relaxed);
        Self(link)
    }
}

impl Drop for OpenPoll {
    fn drop(&mut self) {
        self.0.is_poll_open.store(false, Ordering::Relaxed);
    }
}

/// A worker connection.
pub(crate) struct Link {
    tx: mpsc::Sender<(ToWorker, OutgoingBytes)>,
    /// Cancelled to close the connection.
    gone: CancellationToken,

    /// The counts of the worker's token. They are set when its session is opened.
    pub(super) token_memory: OnceLock<TokenMemory>,
    /// Bytes on their way to this worker.
    outgoing: ByteCount,
    postponed_starts: Mutex<BTreeSet<AttemptKey>>,
    start_postponed: Notify,

    /// Where to deliver the reply to each pending output request, by request id.
    outputs: Mutex<HashMap<u64, oneshot::Sender<OutputChunk>>>,
    next_output: AtomicU64,
    waiting_outputs: Pool,

    /// Whether the worker polls. Its starts are then built when a poll is answered.
    pub(super) is_polled: AtomicBool,
    /// Whether an [`OpenPoll`] exists.
    is_poll_open: AtomicBool,
    /// Whether the worker holds back further results until its reports are recorded.
    pub(crate) awaits_reports: AtomicBool,
    /// The version of its local tasks that the worker has named in its newest heartbeat.
    pub(crate) local_version: Mutex<Option<u64>>,
    /// Set for the own worker of a machine.
    pub(crate) machine: OnceLock<MachineIdentity>,
    /// What this leader has last published of that machine's jobs.
    pub(crate) published_jobs: Mutex<Option<PublishedJobs>>,
    /// Whether that heartbeat has said that the worker cannot write its journal.
    pub(crate) is_journal_stalled: AtomicBool,
    /// The node whose history marks the worker keeps. Unset for a worker that polls.
    pub(super) marked_node: OnceLock<Weak<SharedNodeState>>,
}

/// What tells a machine from a running copy of its disk.
pub(crate) struct MachineIdentity {
    pub(crate) journal: u128,
    /// A hash of the id of its boot.
    pub(crate) boot: u64,
    pub(crate) address: Option<IpAddr>,
}

/// The outcome of the publication of a machine's jobs.
#[derive(Clone)]
pub(crate) struct PublishedJobs {
    /// The version of the list, or 0 if the worker has to send it again.
    pub(crate) version: u64,
    pub(crate) faults: Vec<MachineFault>,
}

/// Bytes on their way to a worker, which count for its link and for its token.
pub(super) struct OutgoingBytes([Charge; 2]);

impl OutgoingBytes {
    pub(super) fn grow(&mut self, bytes: usize) {
        for charge in &mut self.0 {
            charge.grow(bytes);
        }
    }
}

/// The messages of a link, in the order in which they were queued.
pub(crate) struct LinkReceiver {
    rx: mpsc::Receiver<(ToWorker, OutgoingBytes)>,
    /// The size of the message that was taken last. The transport holds that message until it asks
    /// for the next.
    in_transit: Option<OutgoingBytes>,
}

impl LinkReceiver {
    /// Returns the next message if one is queued.
    pub(crate) fn try_recv(&mut self) -> Option<ToWorker> {
        self.in_transit = None;
        let (message, _) = self.rx.try_recv().ok()?;
        Some(message)
    }
}

impl Stream for LinkReceiver {
    type Item = Result<ToWorker, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.in_transit = None;
        let Some((message, bytes)) = ready!(self.rx.poll_recv(cx)) else {
            return Poll::Ready(None);
        };

        self.in_transit = Some(bytes);
        Poll::Ready(Some(Ok(message)))
    }
}

/// Collects starts, kills and recalls for one worker, and sends them in few messages.
pub(crate) struct Orders {
    pub(crate) link: Arc<Link>,
    pub(crate) kills: Vec<Attempt>,
    pub(crate) recalls: Vec<Attempt>,
    starts: Vec<Run>,
    start_bytes: usize,
    charge: OutgoingBytes,
}

impl Orders {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        Self {
            charge: link.charge(),
            link,
            kills: Vec::new(),
            recalls: Vec::new(),
            starts: Vec::new(),
            start_bytes: 0,
        }
    }

    /// Adds a start. The caller must have checked that the link has room.
    pub(crate) fn start(&mut self, run: Run) {
        let bytes = size_of::<Run>() + run.encoded_len();
        self.charge.grow(bytes);
        self.start_bytes += bytes;
        self.starts.push(run);

        if self.start_bytes >= MESSAGE_BYTES_TARGET {
            let runs = std::mem::take(&mut self.starts);
            let charge = std::mem::replace(&mut self.charge, self.link.charge());
            self.start_bytes = 0;
            self.link.queue(ToWorker { runs, ..ToWorker::default() }, charge);
        }
    }

    /// Sends what is left. Kills go last, because a worker ignores the kill of an attempt that it
    /// has not received yet.
    pub(crate) fn send(self) {
        let Self { link, kills, recalls, starts: runs, mut charge, .. } = self;
        if runs.is_empty() && kills.is_empty() && recalls.is_empty() {
            return;
        }

        charge.grow((kills.len() + recalls.len()) * size_of::<Attempt>());
        link.queue(ToWorker { runs, kills, recalls, ..ToWorker::default() }, charge);
    }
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
    /// Whether the worker is waiting for the reply to a poll, which can carry its next runs.
    pub(super) fn has_open_poll(&self) -> bool {
        self.is_poll_open.load(Ordering::Relaxed)
    }

    /// Returns a connection and the receiver of its outgoing messages.
    pub(crate) fn new() -> (Arc<Self>, LinkReceiver) {
        let (tx, rx) = mpsc::channel(LINK_MESSAGES_MAX);
        let link = Self {
            tx,
            gone: CancellationToken::new(),
            token_memory: OnceLock::new(),
            outgoing: ByteCount::default(),
            postponed_starts: Mutex::default(),
            start_postponed: Notify::new(),
            outputs: Mutex::default(),
            next_output: AtomicU64::new(1),
            waiting_outputs: Pool::new(WAITING_OUTPUT_REQUESTS_SHARE),
            is_polled: AtomicBool::new(false),
            is_poll_open: AtomicBool::new(false),
            awaits_reports: AtomicBool::new(false),
            local_version: Mutex::default(),
            machine: OnceLock::new(),
            published_jobs: Mutex::default(),
            is_journal_stalled: AtomicBool::new(false),
            marked_node: OnceLock::new(),
        };
        (Arc::new(link), LinkReceiver { rx, in_transit: None })
    }

    /// Returns the counts of the worker's token.
    pub(super) fn memory(&self) -> &TokenMemory {
        self.token_memory.get_or_init(TokenMemory::default)
    }

    /// Returns an empty charge for bytes on their way to this worker.
    pub(super) fn charge(&self) -> OutgoingBytes {
        OutgoingBytes([self.outgoing.charge(0), self.memory().outgoing.charge(0)])
    }

    /// Queues a message. If the worker has left too much unread, the connection is closed; the
    /// worker gets what it missed after its next Hello.
    pub(crate) fn send(&self, mut message: ToWorker) {
        // A grant has a mark because it lets an at-most-once run start, which must be remembered.
        let needs_mark = message.welcome.is_some()
            || message.heartbeat_ack.is_some()
            || !message.granted.is_empty();
        if needs_mark && let Some(node) = self.marked_node.get().and_then(Weak::upgrade) {
            message.history_mark = history_marks::issue(&node).into();
        }

        let is_behind = self.outgoing.get() > BEHIND_BYTES;
        if is_behind && self.memory().outgoing.get() > TOKEN_BYTES_MAX {
            self.gone.cancel();
            return;
        }

        // An attempt takes much more memory than its encoded form.
        let attempts = message.recorded.len() + message.granted.len() + message.kills.len();
        let mut charge = self.charge();
        charge.grow(message.encoded_len() + attempts * size_of::<Attempt>());
        self.queue(message, charge);
    }

    fn queue(&self, message: ToWorker, mut charge: OutgoingBytes) {
        charge.grow(size_of::<ToWorker>());
        if self.tx.try_send((message, charge)).is_err() {
            self.gone.cancel();
        }
    }

    /// Whether the token's share allows another start.
    pub(super) fn has_token_room(&self) -> bool {
        self.memory().outgoing.get() < TOKEN_START_BYTES_MAX
    }

    /// Whether another start may be queued on a stream.
    pub(crate) fn has_room(&self) -> bool {
        self.outgoing.get() < LINK_START_BYTES_MAX && self.has_token_room()
    }

    /// Whether a new start may be queued at once. It must not overtake postponed starts.
    pub(crate) fn takes_start_now(&self) -> bool {
        !self.is_polled.load(Ordering::Relaxed) && self.has_room() && !self.has_postponed_starts()
    }

    /// Notes that the worker has yet to get the start of an attempt.
    pub(crate) fn postpone_start(&self, attempt: AttemptKey) {
        let mut postponed = self.postponed_starts.lock();
        if postponed.is_empty() {
            self.start_postponed.notify_one();
        }
        postponed.insert(attempt);
    }

    fn has_postponed_starts(&self) -> bool {
        !self.postponed_starts.lock().is_empty()
    }

    /// Removes and returns the oldest postponed start.
    pub(super) fn take_postponed_start(&self) -> Option<AttemptKey> {
        self.postponed_starts.lock().pop_first()
    }

    /// Waits until a start is postponed.
    pub(super) async fn wait_for_postponed_start(&self) {
        while !self.has_postponed_starts() {
            self.start_postponed.notified().await;
        }
    }

    /// Waits until `has_room` holds. Room comes from many places, and is rarely short, so this
    /// checks at intervals.
    pub(super) async fn wait_for_room(&self, has_room: fn(&Self) -> bool) {
        while !has_room(self) {
            tokio::time::sleep(ROOM_CHECK_INTERVAL).await;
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
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_beyond_the_share_of_their_namespace_do_not_wait_at_the_worker() {
        let (link, mut rx) = Link::new();
        let within = [("shop", 10_000); WAITING_OUTPUT_REQUESTS_SHARE];
        for (namespace, expected_ms) in within.into_iter().chain([("shop", 0), ("bank", 10_000)]) {
            let link = link.clone();
            let request = OutputRequest { wait_ms: 10_000, ..OutputRequest::default() };
            tokio::spawn(async move { link.request_output(namespace, request).await });
            assert_eq!(rx.next().await.unwrap().unwrap().output_requests[0].wait_ms, expected_ms);
        }
    }

    #[test]
    fn unread_messages_are_limited_in_bytes() {
        let (link, _rx) = Link::new();
        let recorded = vec![Attempt::default(); 20_000];
        for _ in 0..100 {
            link.send(ToWorker { recorded: recorded.clone(), ..ToWorker::default() });
        }
        assert!(link.is_closed(), "the link holds two million acknowledgements");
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
