//! The worker's stream to the leader. The worker connects and sends `Hello`. After that, batches of
//! messages flow in both directions.
//!
//! A node may redirect the worker to a leader that the worker cannot reach, for example because the
//! nodes are behind a load balancer. The worker then dials the redirecting node again, and asks it
//! to relay the stream. The engine, the worker's state machine in `sched-engine`, names the address
//! to dial and does not notice the relay. The dialler chooses the route:
//!
//! 1. An address that the last redirect did not name is dialled directly.
//! 2. The leader that it named is dialled with a short timeout. If that fails, the redirecting node
//!    relays the stream.
//! 3. A leader whose dial has timed out is *silent* for five minutes, in which the worker goes
//!    straight to the relay.
//!
//! A *session* begins when the leader answers `Hello` with `Welcome`, and ends with the stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use sched_core::text::format_error_chain;
use sched_proto::convert::{failure_from_status, is_retryable};
use sched_proto::metadata::WORKER_RELAY_KEY;
use sched_proto::v1::{self, scheduler_client::SchedulerClient};
use sched_proto::worker as pb;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_trust::{TrustAnchor, UntrustedServerError};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request};

use super::credentials::WorkerCredentials;
use crate::endpoint::{BearerInterceptor, Service};

/// Timeout for connecting, name resolution included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for connecting to the leader after a redirect. It is short, because the redirecting node
/// can relay the stream instead.
const LEADER_HINT_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// If a direct connection to the leader times out, the worker stops dialling the leader for this
/// long, and lets another node relay its stream.
const UNREACHABLE_LEADER_BACKOFF: Duration = Duration::from_secs(300);

/// Maximum number of addresses whose failures the dialler remembers. This is ample, because a
/// cluster has few nodes.
const ADDRESSES_MAX: usize = 64;

/// Timeout for the leader to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval of the HTTP/2 pings that detect a dead peer. It is longer than the interval of
/// heartbeats, so a healthy connection needs no pings.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(2500);

/// Timeout for the reply to such a ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum size of a message from the leader. A message can carry many runs of up to 64 KiB each.
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Size of the HTTP/2 flow control windows. They are large, so that a burst of runs does not wait
/// for window updates.
const HTTP2_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Maximum number of batches that wait to be sent. It is small, so that further messages accumulate
/// into larger batches.
const SEND_QUEUE_CAPACITY: usize = 2;

/// Environment variable through which `schedcli step` reaches the worker of its command: a ticket,
/// a colon, and the path of a socket.
pub const STEPS_VARIABLE: &str = "SCHED_STEPS";

/// Maximum size of a request on that socket. It has room for the largest gather.
pub const STEP_REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The only key of the object that stands for a step's value which could not be stored. Its value
/// is the reason.
pub const UNSTORED_KEY: &str = "$unstored";

/// An open stream.
pub struct OpenLeaderStream {
    /// Sends batches to the leader. Dropping this sender ends the stream.
    pub tx: mpsc::Sender<pb::FromWorker>,
    /// Receives batches from the leader. The stream ends after an error.
    pub rx: BoxStream<'static, Result<pb::ToWorker, String>>,
}

/// A connection on which a stream can be opened.
pub trait Connection: Send {
    /// Opens the stream, with Hello as its first batch.
    fn open(
        self: Box<Self>,
        hello: pb::FromWorker,
    ) -> BoxFuture<'static, Result<OpenLeaderStream, String>>;
}

/// Connects to a leader. Opening the stream is a separate step, so that the engine builds `Hello`
/// and starts its contact timer only after the connection is established.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to a leader's client address, `host:port`. The name is resolved at each call.
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>>;
}

/// Dials over gRPC and TLS.
#[derive(Clone, Debug)]
pub struct GrpcDialer {
    credentials: WorkerCredentials,
    state: Arc<Mutex<DialState>>,
}

/// What the dialler remembers from earlier connections.
#[derive(Default, Debug)]
struct DialState {
    /// The last redirect. If the leader is unreachable, the redirecting node serves as a relay. The
    /// addresses are kept until the redirecting node fails, because after a broken stream the
    /// worker dials the same leader first and may need the relay again.
    hint: Option<LeaderHint>,
    /// Leader addresses that timed out after a redirect. Each address maps to the time at which the
    /// worker may dial it directly again.
    silent: BTreeMap<String, Instant>,
    /// The last failure reason for each address. The map is cleared when a session starts.
    failures: BTreeMap<String, String>,
    /// The connection of the current session, for as long as its stream is open.
    session: Weak<Service>,
}

/// The addresses of a redirect.
#[derive(Debug)]
struct LeaderHint {
    leader: String,
    /// The node that sent the redirect.
    via: String,
}

impl DialState {
    /// Returns the node that can relay a stream to `address`, if another node has redirected the
    /// worker to that address.
    fn relay_for(&self, address: &str) -> Option<String> {
        let hint = self.hint.as_ref()?;
        if hint.leader == address && hint.via != address { Some(hint.via.clone()) } else { None }
    }
}

impl GrpcDialer {
    /// Returns a dialler with these credentials.
    pub fn new(credentials: impl Into<WorkerCredentials>) -> Self {
        Self { credentials: credentials.into(), state: Arc::default() }
    }

    /// Writes a step over the connection of the session, so with the same credentials and through
    /// the same relay. Returns `None` if the request must be repeated later.
    ///
    /// # Errors
    /// Returns the message of a final rejection.
    pub async fn write_step(
        &self,
        request: v1::WriteStepRequest,
    ) -> Result<Option<v1::WriteStepReply>, String> {
        let Some(service) = self.state.lock().session.upgrade() else { return Ok(None) };
        let mut client = SchedulerClient::new(Arc::unwrap_or_clone(service))
            .max_decoding_message_size(sched_proto::limits::REPLY_BYTES_MAX);

        match client.write_step(request).await {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if is_final_rejection(&status) => Err(status.message().to_owned()),
            Err(_) => Ok(None),
        }
    }

    /// Logs a connection failure, and returns `reason`. The worker keeps dialling, so a failure is
    /// logged only if it differs from the previous failure at that address.
    fn record_failure(&self, address: &str, summary: &str, reason: String) -> String {
        let mut state = self.state.lock();

        // A node that has failed can no longer serve as a relay.
        if state.hint.as_ref().is_some_and(|hint| hint.via == address) {
            state.hint = None;
        }

        if state.failures.len() >= ADDRESSES_MAX {
            state.failures.pop_first();
        }
        let previous_reason = state.failures.insert(address.to_owned(), reason.clone());
        if previous_reason.as_ref() != Some(&reason) {
            tracing::warn!(address, reason, "{summary}");
        }

        reason
    }

    /// Connects to `address`. If the address came from a redirect and is unreachable, this connects
    /// to the redirecting node instead, to use it as a relay.
    async fn connect_or_relay(self, address: String) -> Result<GrpcConnection, String> {
        let (relay, is_leader_silent) = {
            let mut state = self.state.lock();
            state.silent.retain(|_, until| Instant::now() < *until);
            (state.relay_for(&address), state.silent.contains_key(&address))
        };
        let Some(via) = relay else {
            return self.connect(address, CONNECT_TIMEOUT).await;
        };

        // Prefer a direct connection to the leader, unless one has timed out recently.
        if !is_leader_silent {
            let began = Instant::now();
            let direct = self.connect(address.clone(), LEADER_HINT_CONNECT_TIMEOUT).await;
            if let Ok(connection) = direct {
                return Ok(connection);
            }

            // Mark the leader as unreachable only if connecting timed out. If connecting failed
            // quickly, trying again is cheap, and the failure may only mean that the leader has
            // just died.
            let silent = &mut self.state.lock().silent;
            let has_timed_out = began.elapsed() >= LEADER_HINT_CONNECT_TIMEOUT;
            if has_timed_out && silent.len() < ADDRESSES_MAX {
                silent.insert(address.clone(), began + UNREACHABLE_LEADER_BACKOFF);
            }
        }

        tracing::debug!(leader = address, via, "asking a node to pass the stream on");
        let connection = self.connect(via, CONNECT_TIMEOUT).await?;
        Ok(GrpcConnection { is_relayed: true, ..connection })
    }

    /// Connects to `address` within `limit`, with freshly read credentials. Records any failure.
    async fn connect(&self, address: String, limit: Duration) -> Result<GrpcConnection, String> {
        let refused = |reason| self.record_failure(&address, NO_ACCESS_MESSAGE, reason);
        let unreachable = |reason| self.record_failure(&address, NO_CONNECTION_MESSAGE, reason);

        let (token, certificate) =
            self.credentials.read().map_err(|error| refused(error.to_string()))?;

        let anchor = TrustAnchor::Cluster(token.cluster);
        let endpoint =
            sched_trust::endpoint(&address, anchor, certificate.as_deref(), CONNECT_TIMEOUT)
                .map_err(|error| unreachable(format_error_chain(&error)))?
                .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
                .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
                .keep_alive_while_idle(true)
                .initial_connection_window_size(HTTP2_WINDOW_BYTES)
                .initial_stream_window_size(HTTP2_WINDOW_BYTES);

        match timeout(limit, endpoint.connect()).await {
            Ok(Ok(channel)) => Ok(GrpcConnection {
                service: InterceptedService::new(channel, BearerInterceptor::new(&token)),
                dialler: self.clone(),
                address,
                is_relayed: false,
            }),
            Ok(Err(error)) => match UntrustedServerError::find_in_error_chain(&error) {
                Some(reason) => Err(refused(reason.to_string())),
                None => Err(unreachable(format_error_chain(&error))),
            },
            Err(_) => Err(unreachable(format!("no connection within {limit:?}"))),
        }
    }

    /// Updates the dialler's state from a message that `address` sent. A welcome clears the
    /// recorded failures, and marks the connection of the session. A redirect is remembered.
    fn observe_message(&self, address: &str, service: &Arc<Service>, message: &pb::ToWorker) {
        if message.welcome.is_some() {
            self.state.lock().failures.clear();
            self.state.lock().session = Arc::downgrade(service);
        }

        if let Some(redirect) = &message.redirect {
            let hint = LeaderHint { leader: redirect.leader.clone(), via: address.to_owned() };
            self.state.lock().hint = Some(hint);
        }
    }
}

impl Dialer for GrpcDialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let connecting = self.clone().connect_or_relay(address.to_owned());
        async move {
            let connection = connecting.await?;
            Ok(Box::new(connection) as Box<dyn Connection>)
        }
        .boxed()
    }
}

const NO_ACCESS_MESSAGE: &str = "no access to the cluster";
const NO_CONNECTION_MESSAGE: &str = "node not reached";

/// An established connection to a node, on which the stream is not open yet.
struct GrpcConnection {
    service: Service,
    dialler: GrpcDialer,
    address: String,
    /// Whether the connected node is asked to relay the stream to the leader.
    is_relayed: bool,
}

impl Connection for GrpcConnection {
    fn open(
        self: Box<Self>,
        hello: pb::FromWorker,
    ) -> BoxFuture<'static, Result<OpenLeaderStream, String>> {
        self.open_stream(hello).boxed()
    }
}

impl GrpcConnection {
    /// Opens the stream, and waits until the node accepts it. Records any failure in the dialler.
    async fn open_stream(self, hello: pb::FromWorker) -> Result<OpenLeaderStream, String> {
        let GrpcConnection { service, dialler, address, is_relayed } = self;

        // Queue `Hello` before sending the request, because the leader may not reply until it has
        // received `Hello`. `try_send` cannot fail, because a new channel is neither full nor
        // closed.
        let (tx, outgoing) = mpsc::channel(SEND_QUEUE_CAPACITY);
        tx.try_send(hello).map_err(|error| error.to_string())?;

        let mut request = Request::new(ReceiverStream::new(outgoing));
        if is_relayed {
            request.metadata_mut().insert(WORKER_RELAY_KEY, MetadataValue::from_static("1"));
        }

        // The incoming stream owns this copy, so `DialState::session` is valid as long as it lives.
        let session = Arc::new(service.clone());
        let mut client =
            WorkerGatewayClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);

        let (summary, reason) = match timeout(OPEN_TIMEOUT, client.connect(request)).await {
            Ok(Ok(response)) => {
                let incoming = response.into_inner().map(move |item| {
                    let message = item.map_err(|status| describe_status(&status))?;
                    dialler.observe_message(&address, &session, &message);
                    Ok(message)
                });
                return Ok(OpenLeaderStream { tx, rx: incoming.boxed() });
            }
            Ok(Err(status)) => match status.code() {
                Code::Unauthenticated | Code::PermissionDenied => {
                    let reason = status.message().to_owned();
                    dialler.record_failure(&address, NO_ACCESS_MESSAGE, reason.clone());
                    if failure_from_status(&status).is_none() {
                        return Err(reason);
                    }

                    // A refusal is no outage, so the worker must not go on alone.
                    let no_tasks = Some(pb::LocalTasks::default());
                    let message = pb::ToWorker { local_tasks: no_tasks, ..Default::default() };
                    let rx = stream::iter([Ok(message), Err(reason)]).boxed();
                    return Ok(OpenLeaderStream { tx, rx });
                }
                _ => (NO_CONNECTION_MESSAGE, describe_status(&status)),
            },
            Err(_) => {
                let reason = format!("the stream was not accepted within {OPEN_TIMEOUT:?}");
                (NO_CONNECTION_MESSAGE, reason)
            }
        };

        // If the failed connection went through a relaying node, that node may be overloaded. So
        // allow direct connections to the leader again.
        if is_relayed {
            dialler.state.lock().silent.clear();
        }
        Err(dialler.record_failure(&address, summary, reason))
    }
}

/// Whether a request would fail again if it were repeated.
fn is_final_rejection(status: &tonic::Status) -> bool {
    match status.code() {
        // The next connection reads the credentials again.
        Code::Unauthenticated => false,
        Code::Unimplemented | Code::OutOfRange => true,
        _ => failure_from_status(status).is_some_and(|failure| !is_retryable(failure.kind())),
    }
}

fn describe_status(status: &tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
