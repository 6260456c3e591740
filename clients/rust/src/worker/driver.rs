//! The event loop that every worker runs. It connects the engine (the protocol's state machine) to
//! the leader, to the clock, and to a host that executes the engine's commands.
//!
//! The *engine* only decides: it takes events, and produces commands and messages for the leader.
//! The *host* ([`WorkerHost`]) does the local work, such as writing the journal and running
//! attempts. The *driver*, this module, owns the stream to the leader. Each turn of its loop:
//!
//! 1. Gives one event to the engine, and executes the commands that result.
//! 2. Does the same for the host's events that are already waiting.
//! 3. Puts messages into the stream's send queue, until none is left or the queue is full.
//! 4. Waits for the stream, the host, a read of output, space in the queue, or a timer.
//!
//! *Output* always means the text that a run has printed. The leader asks for it on behalf of a
//! client. These requests bypass the engine: the host reads the output, and the driver adds the
//! chunks to its next messages.

use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, pending};
use futures::stream::StreamExt as _;
use sched_engine::{Engine, EngineCommand, Event};
use sched_proto::worker as pb;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::link::{Connection, Dialer, OpenLeaderStream};
use crate::clock::WorkerClock;

/// Maximum number of host events to handle before the next message is sent.
const BATCHED_EVENTS_MAX: usize = 1024;

/// Longest sleep between two ticks. Timers stop while the machine is suspended, so a long sleep
/// could miss a deadline of the engine.
const SLEEP_MAX: Duration = Duration::from_millis(500);

/// How long the worker waits, after its last message, for the leader to close the stream.
const STREAM_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of output requests that are served at the same time.
const OUTPUT_READS_MAX: usize = 64;

/// Approximate size of the output in one message.
const OUTPUT_BYTES_PER_MESSAGE: usize = 1024 * 1024;

/// The local side of a worker. It stores the journal and executes runs on behalf of the engine.
pub trait WorkerHost: Send {
    /// Executes a command from the engine. Commands that dial, open or close the leader's stream do
    /// not arrive here, because the driver handles them.
    fn execute_command(&mut self, command: EngineCommand);

    /// Waits for the next event. Must be cancel-safe.
    fn next_event(&mut self) -> impl Future<Output = Event> + Send;

    /// Reads a chunk of output.
    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk>;

    /// Returns the progress to be reported now.
    fn progress(&mut self) -> Vec<pb::Progress> {
        Vec::new()
    }

    /// Returns the id of the cluster that the worker belongs to, or an empty string.
    fn cluster_id(&self) -> String {
        String::new()
    }

    /// Returns the status that goes with each heartbeat. The leader sends local tasks only to a
    /// worker that has one.
    fn machine_status(&self) -> Option<pb::MachineStatus> {
        None
    }

    /// Returns the failures that go with each `Hello`, for a node that has no quorum.
    fn unrecorded_failures(&self) -> Vec<pb::UnrecordedFailure> {
        Vec::new()
    }

    /// Lets the host inspect the engine after each step.
    fn observe_engine(&mut self, _engine: &Engine) {}
}

/// Runs a worker until it has shut down. Dropping the future stops the worker abruptly, as a crash
/// would.
pub async fn run_worker_loop(
    mut engine: Engine,
    clock: &WorkerClock,
    dialer: &dyn Dialer,
    host: &mut impl WorkerHost,
) {
    let mut stream = Stream::Idle;
    let mut output = RequestedOutput::default();
    let mut event = Event::Tick;

    loop {
        // The host serves the requests for output, so take them before the engine gets the event.
        let output_requests = match &mut event {
            Event::Message(message) => std::mem::take(&mut message.output_requests),
            _ => Vec::new(),
        };

        engine.handle(event, clock.time_since_boot());
        engine.start_due_tasks(clock.wall_clock_time());
        execute_commands(&mut engine, dialer, host, &mut stream, &mut output);
        handle_ready_host_events(&mut engine, clock, dialer, host, &mut stream, &mut output);

        // Serve the requests for output, unless the stream has ended meanwhile.
        if stream.sender().is_some() {
            for request in output_requests {
                output.start_read(host, request);
            }
        }

        // If the send queue is full, messages may be left over, so wake up when it has space again.
        let outcome = send_pending_messages(&stream, &mut engine, clock, host, &mut output);
        let blocked_sender = match outcome {
            SendOutcome::QueueFull => stream.sender().cloned(),
            SendOutcome::Done => None,
        };

        host.observe_engine(&engine);
        if engine.is_shutdown_complete() {
            break;
        }

        let wake_in = engine.wake_at().saturating_sub(clock.time_since_boot()).min(SLEEP_MAX);
        event = tokio::select! {
            event = stream.next() => event,
            event = host.next_event() => event,
            Some(read_result) = output.reads.join_next() => {
                if let Ok(chunk) = read_result {
                    output.chunks.push_back(chunk);
                }
                Event::Tick
            }
            () = wait_for_queue_space(blocked_sender) => Event::Tick,
            () = sleep(wake_in) => Event::Tick,
        };
    }

    if let Some(message) = engine.final_shutdown_message()
        && let Stream::Open(link) = stream
    {
        // Ignore a timeout. If the leader misses the final message, the session still ends when its
        // lease expires.
        let _ = timeout(STREAM_CLOSE_TIMEOUT, send_final_message(message, link)).await;
    }
}

/// Handles the host's events that are ready now, so that their reports share one message.
fn handle_ready_host_events(
    engine: &mut Engine,
    clock: &WorkerClock,
    dialer: &dyn Dialer,
    host: &mut impl WorkerHost,
    stream: &mut Stream,
    output: &mut RequestedOutput,
) {
    for _ in 0..BATCHED_EVENTS_MAX {
        let Some(event) = host.next_event().now_or_never() else { break };
        engine.handle(event, clock.time_since_boot());
        execute_commands(engine, dialer, host, stream, output);
    }
}

/// Executes the engine's pending commands. The driver handles the commands that concern the stream,
/// and passes all others to the host.
fn execute_commands(
    engine: &mut Engine,
    dialer: &dyn Dialer,
    host: &mut impl WorkerHost,
    stream: &mut Stream,
    output: &mut RequestedOutput,
) {
    for command in engine.take_commands() {
        match command {
            EngineCommand::Dial(address) => *stream = Stream::Dialing(dialer.dial(&address)),
            EngineCommand::Hello(mut hello) => {
                hello.cluster = host.cluster_id();
                hello.unrecorded_failures = host.unrecorded_failures();
                stream.open(*hello);
            }
            EngineCommand::HangUp => {
                *stream = Stream::Idle;
                // Discard pending output, because its request ids are valid only within the stream
                // that has just closed.
                *output = RequestedOutput::default();
            }
            command => host.execute_command(command),
        }
    }
}

/// Why [`send_pending_messages`] has stopped.
enum SendOutcome {
    /// No message is left, or there is no open stream to send it on.
    Done,
    /// The send queue has no space for another message.
    QueueFull,
}

/// Sends as many pending messages as fit into the send queue. Space is reserved before a message is
/// built, because building it takes its contents out of the engine, the host and `output`.
fn send_pending_messages(
    stream: &Stream,
    engine: &mut Engine,
    clock: &WorkerClock,
    host: &mut impl WorkerHost,
    output: &mut RequestedOutput,
) -> SendOutcome {
    let Some(tx) = stream.sender() else { return SendOutcome::Done };

    while engine.is_stream_open() {
        let permit = match tx.try_reserve() {
            Ok(permit) => permit,
            Err(TrySendError::Full(())) => return SendOutcome::QueueFull,
            // A closed queue needs no handling here: the receiving half reports the end of the
            // stream.
            Err(TrySendError::Closed(())) => return SendOutcome::Done,
        };

        let mut message = engine.next_message(clock.time_since_boot()).unwrap_or_default();
        message.machine = if message.heartbeat.is_some() { host.machine_status() } else { None };
        message.progress = host.progress();
        message.output = output.take_chunks();

        if message == pb::FromWorker::default() {
            break;
        }
        permit.send(message);
    }

    SendOutcome::Done
}

/// Sends the last message, and waits for the leader to close the stream. Dropping the stream at
/// once could lose that message.
async fn send_final_message(message: pb::FromWorker, link: OpenLeaderStream) {
    let OpenLeaderStream { tx, mut rx } = link;
    if tx.send(message).await.is_err() {
        return;
    }

    // End the worker's half of the stream, and discard messages until the leader ends its half.
    drop(tx);
    while let Some(Ok(_)) = rx.next().await {}
}

/// The output of runs that the leader has asked for, and that has not been sent yet.
#[derive(Default)]
struct RequestedOutput {
    /// The reads that the host is still working on.
    reads: JoinSet<pb::OutputChunk>,
    /// The replies that wait for a message to carry them.
    chunks: VecDeque<pb::OutputChunk>,
}

impl RequestedOutput {
    /// Starts to read the requested output. If too many reads are in progress, this queues a `Busy`
    /// reply instead.
    fn start_read(&mut self, host: &impl WorkerHost, request: pb::OutputRequest) {
        if self.reads.len() < OUTPUT_READS_MAX {
            self.reads.spawn(host.read_output(request));
            return;
        }

        let reason = format!("{OUTPUT_READS_MAX} requests for output are waiting");
        self.chunks.push_back(output_error_chunk(&request, pb::OutputStatus::Busy, reason));
    }

    /// Removes and returns the output chunks for the next message to the leader.
    fn take_chunks(&mut self) -> Vec<pb::OutputChunk> {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        while bytes < OUTPUT_BYTES_PER_MESSAGE
            && let Some(chunk) = self.chunks.pop_front()
        {
            bytes += chunk.data.len();
            chunks.push(chunk);
        }
        chunks
    }
}

/// Builds the error reply for an output request that cannot be served.
pub fn output_error_chunk(
    request: &pb::OutputRequest,
    status: pb::OutputStatus,
    reason: String,
) -> pb::OutputChunk {
    pb::OutputChunk {
        request: request.request,
        status: status.into(),
        attempt_number: request.attempt_number,
        reason,
        ..Default::default()
    }
}

/// The stream to the leader. It passes through these states in order: the engine's `Dial` command
/// starts the dialing, and its `Hello` the opening. An error or `HangUp` makes it idle again.
enum Stream {
    Idle,
    Dialing(BoxFuture<'static, Result<Box<dyn Connection>, String>>),
    Connected(Box<dyn Connection>),
    Opening(BoxFuture<'static, Result<OpenLeaderStream, String>>),
    Open(OpenLeaderStream),
}

impl Stream {
    /// Starts to open the stream with `hello`. Without a new connection, the stream becomes idle.
    fn open(&mut self, hello: pb::Hello) {
        let previous = std::mem::replace(self, Stream::Idle);
        if let Stream::Connected(connection) = previous {
            let first_message = pb::FromWorker { hello: Some(hello), ..Default::default() };
            *self = Stream::Opening(connection.open(first_message));
        }
    }

    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self) -> Event {
        match self.advance().await {
            Ok(event) => event,
            Err(reason) => {
                *self = Stream::Idle;
                Event::Disconnected(reason)
            }
        }
    }

    /// Moves the stream through its states until there is an event for the engine. Fails with the
    /// reason if the stream cannot be opened, or ends.
    async fn advance(&mut self) -> Result<Event, String> {
        loop {
            match self {
                Stream::Idle | Stream::Connected(_) => return pending().await,
                Stream::Dialing(connection) => {
                    *self = Stream::Connected(connection.await?);
                    return Ok(Event::Connected);
                }
                Stream::Opening(link) => *self = Stream::Open(link.await?),
                Stream::Open(link) => {
                    let message = link.rx.next().await.ok_or("the leader ended the stream")?;
                    return Ok(Event::Message(Box::new(message?)));
                }
            }
        }
    }

    fn sender(&self) -> Option<&mpsc::Sender<pb::FromWorker>> {
        match self {
            Stream::Open(link) => Some(&link.tx),
            _ => None,
        }
    }
}

/// Waits until the sender's queue has space. Without a sender it waits forever, so that its branch
/// of the loop's `select!` is never taken.
async fn wait_for_queue_space(blocked_sender: Option<mpsc::Sender<pb::FromWorker>>) {
    let Some(tx) = blocked_sender else { return pending().await };

    // Release the permit at once, because `send_pending_messages` reserves its own.
    let _ = tx.reserve().await;
}
