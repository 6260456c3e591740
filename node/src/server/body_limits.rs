//! Limits the time and memory that partly received request messages may use. Each message has a
//! deadline, and all messages share a memory budget.
//!
//! Without these limits, a client could tie up memory by announcing a large message and sending
//! only half of it. When the budget runs out, the oldest incomplete message is dropped, because
//! well-behaved clients complete their messages within milliseconds.
//!
//! A *message* is what a handler needs completely before it can act. The body of a gRPC request is
//! a series of messages, each after a prefix that gives its length. Any other body counts as one
//! message. [`LimitedBody`] passes the bytes on unchanged and only counts them. It checks the
//! limits whenever it has to wait for more bytes, and fails the request if one is exceeded.
//!
//! The deadline is [`MESSAGE_TIMEOUT_MIN`] plus the time to transfer the missing bytes. In a
//! stream of messages, each has its own deadline, and the pauses between them are not limited.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Bytes, HttpBody};
use futures::channel::oneshot;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;

/// Maximum total memory for all messages that are only partly received.
pub(super) const MEMORY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Base timeout for receiving a message. Large messages get extra time.
const MESSAGE_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// Slowest accepted transfer rate. It determines how much extra time a large message gets to
/// arrive.
const BYTES_PER_SECOND_MIN: u32 = 256 * 1024;
/// Size of the prefix before each gRPC message. The prefix holds a flag byte and the message's
/// length.
const PREFIX_BYTES: usize = 5;

/// Accounts for the memory of incomplete messages.
#[derive(Debug)]
pub(super) struct MemoryBudget {
    bytes_max: usize,
    usage: Mutex<MemoryUsage>,
}

#[derive(Debug, Default)]
struct MemoryUsage {
    bytes: usize,
    /// Sequence number of the newest message.
    last_number: u64,
    /// The incomplete messages by their sequence numbers, so the oldest comes first.
    messages: BTreeMap<u64, MessageEntry>,
}

/// The budget's record of one incomplete message.
#[derive(Debug)]
struct MessageEntry {
    bytes: usize,
    /// Dropping this sender tells the reader that its message was dropped.
    _drop_signal: oneshot::Sender<()>,
}

/// Memory used by one incomplete message.
#[derive(Debug)]
struct PartialMessage {
    memory: Arc<MemoryBudget>,
    number: u64,
    /// Completes when the budget drops the message, and with it the sender.
    dropped: oneshot::Receiver<()>,
}

impl MemoryBudget {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, usage: Mutex::default() })
    }

    fn begin_message(self: &Arc<Self>) -> PartialMessage {
        let (sender, dropped) = oneshot::channel();
        let mut usage = self.usage.lock();
        usage.last_number += 1;
        let number = usage.last_number;
        usage.messages.insert(number, MessageEntry { bytes: 0, _drop_signal: sender });
        PartialMessage { memory: self.clone(), number, dropped }
    }
}

impl PartialMessage {
    /// Counts newly received bytes against the memory limit, and drops the oldest incomplete
    /// messages while that limit is exceeded.
    fn grow(&self, bytes: usize) {
        let mut usage = self.memory.usage.lock();
        if let Some(message) = usage.messages.get_mut(&self.number) {
            message.bytes += bytes;
            usage.bytes += bytes;
        }

        while usage.bytes > self.memory.bytes_max
            && let Some((_, message)) = usage.messages.pop_first()
        {
            usage.bytes -= message.bytes;
        }
    }
}

impl Drop for PartialMessage {
    fn drop(&mut self) {
        let mut usage = self.memory.usage.lock();
        if let Some(message) = usage.messages.remove(&self.number) {
            usage.bytes -= message.bytes;
        }
    }
}

/// Tracks message boundaries in the bytes of a body.
#[derive(Debug, Default)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    /// Number of bytes of `prefix` that have arrived.
    prefix_bytes: usize,
    /// Number of bytes still to be received for the current message. Set once its length prefix has
    /// arrived.
    missing: usize,
}

impl Framing {
    /// Consumes `bytes`. Returns whether they completed a message, and how many trailing bytes
    /// belong to a message that is still incomplete.
    fn consume(&mut self, mut bytes: &[u8]) -> (bool, usize) {
        let mut has_completed = false;
        let mut incomplete_bytes = 0;

        while !bytes.is_empty() {
            let consumed = if self.missing > 0 {
                self.consume_payload(bytes)
            } else {
                self.consume_prefix(bytes)
            };
            bytes = &bytes[consumed..];
            incomplete_bytes += consumed;

            let is_message_complete = self.prefix_bytes == PREFIX_BYTES && self.missing == 0;
            if is_message_complete {
                self.prefix_bytes = 0;
                has_completed = true;
                incomplete_bytes = 0;
            }
        }

        (has_completed, incomplete_bytes)
    }

    /// Consumes the leading bytes that belong to the current payload, and returns their number.
    fn consume_payload(&mut self, bytes: &[u8]) -> usize {
        let count = self.missing.min(bytes.len());
        self.missing -= count;
        count
    }

    /// Consumes the leading bytes that belong to the current prefix, and returns their number.
    fn consume_prefix(&mut self, bytes: &[u8]) -> usize {
        let unfilled = &mut self.prefix[self.prefix_bytes..];
        let count = unfilled.len().min(bytes.len());
        unfilled[..count].copy_from_slice(&bytes[..count]);
        self.prefix_bytes += count;

        if self.prefix_bytes == PREFIX_BYTES {
            let [_flag, length @ ..] = self.prefix;
            self.missing = u32::from_be_bytes(length) as usize;
        }
        count
    }

    fn is_between_messages(&self) -> bool {
        self.prefix_bytes == 0
    }
}

/// The body of a request, with the limits on time and memory applied.
pub(super) struct LimitedBody {
    inner: Body,
    /// Whether the request consists of a single message rather than a stream.
    is_single: bool,
    /// Tracks gRPC message boundaries. `None` for a non-gRPC request, whose whole body counts as
    /// one message.
    framing: Option<Framing>,
    /// The current message's share of the memory budget. `None` between messages.
    partial_message: Option<PartialMessage>,
    /// The deadline of the current message. It is set only once the body has to wait for bytes.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Whether `deadline` includes the time to transfer the message.
    has_transfer_time: bool,
    memory: Arc<MemoryBudget>,
    /// Whether the whole body was read. The flag is shared, so that it can be checked after the
    /// body is dropped.
    is_read: Arc<AtomicBool>,
}

impl LimitedBody {
    pub(super) fn new(inner: Body, is_single: bool, memory: Arc<MemoryBudget>) -> Self {
        Self {
            is_read: Arc::new(AtomicBool::new(inner.is_end_stream())),
            inner,
            is_single,
            framing: Some(Framing::default()),
            partial_message: None,
            deadline: None,
            has_transfer_time: false,
            memory,
        }
    }

    /// Applies the limits to the body of a non-gRPC request.
    pub(super) fn new_non_grpc(inner: Body, memory: Arc<MemoryBudget>) -> Self {
        let is_single = true;
        Self { framing: None, ..Self::new(inner, is_single, memory) }
    }

    /// Returns a flag that is set once the whole body was read.
    pub(super) fn fully_read_flag(&self) -> Arc<AtomicBool> {
        self.is_read.clone()
    }

    /// Updates the memory budget and the deadline after `data` has arrived.
    fn record_data(&mut self, data: &Bytes) {
        let (has_completed, incomplete_bytes) = match &mut self.framing {
            Some(framing) => framing.consume(data),
            None => (false, data.len()),
        };

        if has_completed {
            self.partial_message = None;
            // Each message of a stream gets its own deadline.
            if !self.is_single {
                self.deadline = None;
                self.has_transfer_time = false;
            }
        }

        if incomplete_bytes > 0 {
            let message = self.partial_message.get_or_insert_with(|| self.memory.begin_message());
            message.grow(incomplete_bytes);
        }
    }

    /// Returns an error once the message has been dropped to free memory, or has missed its
    /// deadline.
    fn poll_limits(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if let Some(message) = &mut self.partial_message
            && Pin::new(&mut message.dropped).poll(cx).is_ready()
        {
            let text = "too many incomplete messages are being received; send this one again";
            return Poll::Ready(Status::resource_exhausted(text));
        }

        // A stream may pause between its messages for any length of time.
        if !self.is_single && self.framing.as_ref().is_some_and(Framing::is_between_messages) {
            return Poll::Pending;
        }

        let missing_bytes = match &self.framing {
            Some(framing) => framing.missing,
            None => usize::try_from(self.inner.size_hint().lower()).unwrap_or(usize::MAX),
        };
        let missing_bytes = u32::try_from(missing_bytes).unwrap_or(u32::MAX);

        // The headers often arrive before the length prefix, so the first deadline may have been
        // set without knowing the message's size. Replace it once, now that the size is known.
        if missing_bytes > 0 && !self.has_transfer_time {
            self.deadline = None;
            self.has_transfer_time = true;
        }

        let transfer_time = Duration::from_secs(1) * missing_bytes / BYTES_PER_SECOND_MIN;
        let deadline = self.deadline.get_or_insert_with(|| {
            let expires_at = Instant::now() + MESSAGE_TIMEOUT_MIN + transfer_time;
            Box::pin(tokio::time::sleep_until(expires_at))
        });

        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded("the request did not arrive in time"))
    }
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.record_data(data);
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Pending => self.poll_limits(cx).map(|status| Some(Err(status))),
            Poll::Ready(None) => {
                self.is_read.store(true, Ordering::Release);
                Poll::Ready(None)
            }
            failed => failed,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use http_body_util::BodyExt;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    fn message(length: u32, sent: usize) -> Bytes {
        let mut bytes = vec![0];
        bytes.extend(length.to_be_bytes());
        bytes.resize(PREFIX_BYTES + sent, 7);
        bytes.into()
    }

    #[test]
    fn framing_counts_only_bytes_of_incomplete_messages() {
        let two = [message(3, 3), message(4, 4)].concat();
        for split in 0..=two.len() {
            let mut framing = Framing::default();
            framing.consume(&two[..split]);
            framing.consume(&two[split..]);
            assert!(framing.is_between_messages(), "split at {split}");
        }
        let mut framing = Framing::default();
        assert_eq!(
            framing.consume(&[message(3, 3), message(100, 40)].concat()),
            (true, PREFIX_BYTES + 40)
        );
        assert_eq!(framing.missing, 60);
        assert_eq!(framing.consume(&[7; 61]), (true, 1), "the last byte begins another one");
    }

    fn body(
        memory: &Arc<MemoryBudget>,
        is_single: bool,
    ) -> (mpsc::Sender<Result<Bytes, axum::Error>>, LimitedBody) {
        let (tx, rx) = mpsc::channel(8);
        let inner = Body::new(axum::body::Body::from_stream(ReceiverStream::new(rx)));
        (tx, LimitedBody::new(inner, is_single, memory.clone()))
    }

    async fn error(body: &mut LimitedBody) -> String {
        let error = body.frame().await.unwrap().unwrap_err();
        error.message().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_message_times_out() {
        let memory = MemoryBudget::new(1000);
        let begun = Instant::now();
        let (tx, mut half) = body(&memory, true);
        tx.send(Ok(message(100, 50))).await.unwrap();
        half.frame().await.unwrap().unwrap();
        assert!(error(&mut half).await.contains("in time"));
        assert!(
            begun.elapsed() >= MESSAGE_TIMEOUT_MIN && begun.elapsed() < 2 * MESSAGE_TIMEOUT_MIN
        );

        let (_tx, mut silent) = body(&memory, true);
        assert!(error(&mut silent).await.contains("in time"));

        let (tx, mut stream) = body(&memory, false);
        tokio::spawn(async move {
            tokio::time::sleep(100 * MESSAGE_TIMEOUT_MIN).await;
            let _ = tx.send(Ok(message(1, 1))).await;
        });
        stream.frame().await.unwrap().expect("a stream may pause between messages");
    }

    #[tokio::test(start_paused = true)]
    async fn large_message_gets_its_extra_time_if_it_begins_after_the_headers() {
        const TRANSFER_SECONDS: u32 = 16;
        let memory = MemoryBudget::new(MEMORY_BYTES_MAX);
        let (tx, mut slow) = body(&memory, true);
        assert!(slow.frame().now_or_never().is_none());

        let begun = Instant::now();
        tx.send(Ok(message(TRANSFER_SECONDS * BYTES_PER_SECOND_MIN, 0))).await.unwrap();
        slow.frame().await.unwrap().unwrap();

        assert!(error(&mut slow).await.contains("in time"));
        let expected = MESSAGE_TIMEOUT_MIN + Duration::from_secs(TRANSFER_SECONDS.into());
        assert_eq!(begun.elapsed().as_secs(), expected.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn non_grpc_body_counts_as_one_message() {
        let memory = MemoryBudget::new(1000);
        let (tx, rx) = mpsc::channel(8);
        let inner = Body::new(axum::body::Body::from_stream(ReceiverStream::new(rx)));
        let mut half = LimitedBody::new_non_grpc(inner, memory.clone());
        let begun = Instant::now();
        // Its first bytes would announce a huge message of gRPC.
        tx.send(Ok::<_, axum::Error>(Bytes::from_static(b"{\"name\": "))).await.unwrap();
        half.frame().await.unwrap().unwrap();
        assert_eq!(memory.usage.lock().bytes, 9);
        assert!(error(&mut half).await.contains("in time"));
        assert!(begun.elapsed() < 2 * MESSAGE_TIMEOUT_MIN);
        drop(half);
        assert_eq!(memory.usage.lock().bytes, 0);
    }

    #[tokio::test]
    async fn oldest_incomplete_message_is_dropped_at_the_memory_limit() {
        let memory = MemoryBudget::new(1000);
        let mut bodies = Vec::new();
        for _ in 0..3 {
            let (tx, mut body) = body(&memory, true);
            tx.send(Ok(message(900, 400))).await.unwrap();
            body.frame().await.unwrap().unwrap();
            bodies.push((tx, body));
        }
        assert!(error(&mut bodies[0].1).await.contains("too many incomplete messages"));
        let (tx, body) = &mut bodies[2];
        tx.send(Ok(vec![7; 500].into())).await.unwrap();
        body.frame().await.unwrap().expect("the newest is complete");
        bodies.clear();
        assert_eq!(memory.usage.lock().bytes, 0);
    }
}
