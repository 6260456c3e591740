//! The worker's stream to the leader. The worker connects and sends `Hello`. After that, batches of
//! messages flow in both directions.
//!
//! A node may redirect the worker to a leader that the worker cannot reach, for example because the
//! nodes are behind a load balancer. The worker then dials the redirecting node again, and asks it
//! to relay the stream. The engine does not notice the relay.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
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
/// Interval and timeout of the HTTP/2 pings that detect a dead peer.
/// The interval is longer than that of heartbeats, so a healthy connection needs no pings.
const KEEPALIVE: (Duration, Duration) = (Duration::from_millis(2500), Duration::from_secs(4));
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
    known: Arc<Mutex<DialState>>,
}

/// What the dialler remembers from earlier connections.
#[derive(Default, Debug)]
struct DialState {
    /// The last redirect, as (leader's address, redirecting node's address). If the leader is
    /// unreachable, the redirecting node serves as a relay. The addresses are kept until the
    /// redirecting node fails, because after a broken stream the worker dials the same leader first
    /// and may need the relay again.
    hint: Option<(String, String)>,
    /// Leader addresses that timed out after a redirect. Each address maps to the time at which the
    /// worker may dial it directly again.
    silent: BTreeMap<String, Instant>,
    /// The last failure reason for each address. The map is cleared when a session starts.
    failures: BTreeMap<String, String>,
    /// The connection of the current session, for as long as its stream is open.
    session: Weak<Service>,
}

impl GrpcDialer {
    /// Returns a dialler with these credentials.
    pub fn new(credentials: impl Into<WorkerCredentials>) -> Self {
        Self { credentials: credentials.into(), known: Arc::default() }
    }

    /// Writes a step over the connection of the session, so with the same credentials and through
    /// the same relay. Returns `None` if the call must be repeated later.
    ///
    /// # Errors
    /// Returns the message of a final rejection.
    pub async fn write_step(
        &self,
        request: v1::WriteStepRequest,
    ) -> Result<Option<v1::WriteStepReply>, String> {
        let Some(service) = self.known.lock().session.upgrade() else { return Ok(None) };
        let mut client = SchedulerClient::new(Arc::unwrap_or_clone(service))
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        client.write_step(request).await.map(|reply| Some(reply.into_inner())).or_else(|status| {
            let is_final = match status.code() {
                // The next connection reads the credentials again.
                Code::Unauthenticated => false,
                Code::Unimplemented | Code::OutOfRange => true,
                _ => failure_from_status(&status)
                    .is_some_and(|failure| !is_retryable(failure.kind())),
            };
            if is_final { Err(status.message().to_owned()) } else { Ok(None) }
        })
    }

    /// Logs a connection failure, and returns `reason`. The worker keeps dialling, so a failure is
    /// logged only if it differs from the previous failure at that address.
    fn record_failure(&self, address: &str, what: &str, reason: String) -> String {
        let mut known = self.known.lock();
        known.hint.take_if(|(_, via)| via == address);
        let failures = &mut known.failures;
        if failures.len() >= ADDRESSES_MAX {
            failures.pop_first();
        }
        if failures.insert(address.to_owned(), reason.clone()).as_ref() != Some(&reason) {
            tracing::warn!(address, reason, "{what}");
        }
        reason
    }

    /// Connects to `address`. If the address came from a redirect and is unreachable, this connects
    /// to the redirecting node instead, to use it as a relay.
    async fn connect_or_relay(self, address: String) -> Result<GrpcConnection, String> {
        let (via, is_silent) = {
            let mut known = self.known.lock();
            known.silent.retain(|_, until| Instant::now() < *until);
            let hint =
                known.hint.clone().filter(|(leader, via)| *leader == address && *via != address);
            (hint.map(|(_, via)| via), known.silent.contains_key(&address))
        };
        let Some(via) = via else {
            return self.connect(address, CONNECT_TIMEOUT).await;
        };
        if !is_silent {
            let began = Instant::now();
            if let Ok(connected) = self.connect(address.clone(), LEADER_HINT_CONNECT_TIMEOUT).await
            {
                return Ok(connected);
            }
            // Mark the leader as unreachable only if connecting timed out. If connecting failed
            // quickly, trying again is cheap, and the failure may only mean that the leader has
            // just died.
            let silent = &mut self.known.lock().silent;
            if began.elapsed() >= LEADER_HINT_CONNECT_TIMEOUT && silent.len() < ADDRESSES_MAX {
                silent.insert(address.clone(), began + UNREACHABLE_LEADER_BACKOFF);
            }
        }
        tracing::debug!(leader = address, via, "asking a node to pass the stream on");
        let connected = self.connect(via, CONNECT_TIMEOUT).await?;
        Ok(GrpcConnection { is_relayed: true, ..connected })
    }

    async fn connect(&self, address: String, limit: Duration) -> Result<GrpcConnection, String> {
        let refused = |reason| self.record_failure(&address, NO_ACCESS_MESSAGE, reason);
        let unreachable = |reason| self.record_failure(&address, NO_CONNECTION_MESSAGE, reason);
        let (token, certificate) = self.credentials.read().map_err(|e| refused(e.to_string()))?;
        let trusted = TrustAnchor::Cluster(token.cluster);
        let endpoint =
            sched_trust::endpoint(&address, trusted, certificate.as_deref(), CONNECT_TIMEOUT);
        let endpoint = endpoint
            .map_err(|e| unreachable(format_error_chain(&e)))?
            .http2_keep_alive_interval(KEEPALIVE.0)
            .keep_alive_timeout(KEEPALIVE.1)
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
            Ok(Err(e)) => Err(match UntrustedServerError::find_in_error_chain(&e) {
                Some(reason) => refused(reason.to_string()),
                None => unreachable(format_error_chain(&e)),
            }),
            Err(_) => Err(unreachable(format!("no connection within {limit:?}"))),
        }
    }

    /// Updates the dialler's state from a message that `address` sent. A welcome clears the
    /// recorded failures, and marks the connection of the session. A redirect is remembered.
    fn observe_message(&self, address: &str, service: &Arc<Service>, message: &pb::ToWorker) {
        if message.welcome.is_some() {
            self.known.lock().failures.clear();
            self.known.lock().session = Arc::downgrade(service);
        }
        if let Some(redirect) = &message.redirect {
            self.known.lock().hint = Some((redirect.leader.clone(), address.to_owned()));
        }
    }
}

impl Dialer for GrpcDialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let connected = self.clone().connect_or_relay(address.to_owned());
        async move { Ok(Box::new(connected.await?) as Box<dyn Connection>) }.boxed()
    }
}

const NO_ACCESS_MESSAGE: &str = "no access to the cluster";
const NO_CONNECTION_MESSAGE: &str = "node not reached";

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
        let GrpcConnection { service, dialler, address, is_relayed } = *self;
        async move {
            let (tx, rx) = mpsc::channel(SEND_QUEUE_CAPACITY);
            // Queue `Hello` before making the call, because the leader may not reply until it has
            // received `Hello`. `try_send` cannot fail, because a new channel is neither full nor
            // closed.
            tx.try_send(hello).map_err(|e| e.to_string())?;
            let mut request = Request::new(ReceiverStream::new(rx));
            if is_relayed {
                request.metadata_mut().insert(WORKER_RELAY_KEY, MetadataValue::from_static("1"));
            }
            let shared = Arc::new(service.clone());
            let mut client =
                WorkerGatewayClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let (what, reason) = match timeout(OPEN_TIMEOUT, client.connect(request)).await {
                Ok(Ok(response)) => {
                    let rx = response.into_inner().map(move |item| {
                        let message = item.map_err(|status| describe_status(&status))?;
                        dialler.observe_message(&address, &shared, &message);
                        Ok(message)
                    });
                    return Ok(OpenLeaderStream { tx, rx: rx.boxed() });
                }
                Ok(Err(status))
                    if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) =>
                {
                    (NO_ACCESS_MESSAGE, status.message().to_owned())
                }
                Ok(Err(status)) => (NO_CONNECTION_MESSAGE, describe_status(&status)),
                Err(_) => (
                    NO_CONNECTION_MESSAGE,
                    format!("the stream was not accepted within {OPEN_TIMEOUT:?}"),
                ),
            };
            // If the failed connection went through a relaying node, that node may be overloaded.
            // So allow direct connections to the leader again.
            if is_relayed {
                dialler.known.lock().silent.clear();
            }
            Err(dialler.record_failure(&address, what, reason))
        }
        .boxed()
    }
}

fn describe_status(status: &tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
