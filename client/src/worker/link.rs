//! The stream to a leader: dialled, opened with Hello, and then two queues of batches.

use super::credentials::WorkerCredentials;
use crate::endpoint::{Bearer, Service};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use sched_core::text::chain;
use sched_proto::worker as pb;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_trust::{Trusted, Untrusted};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::service::interceptor::InterceptedService;

/// Timeout for connecting, name resolution included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the leader to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// A peer that answers no ping for this long is gone.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(4));
/// Largest batch from a leader: many runs of 64 KiB each.
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// HTTP/2 windows: a burst of runs must not wait for round trips.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Batches that wait for the connection. Few, so that further messages are gathered into larger batches.
const QUEUE: usize = 2;

/// An open stream.
pub struct Link {
    /// Batches to the leader. Dropping it ends the stream.
    pub tx: mpsc::Sender<pb::FromWorker>,
    /// Batches from the leader; an error is the last.
    pub rx: BoxStream<'static, Result<pb::ToWorker, String>>,
}

/// A connection on which a stream can be opened.
pub trait Connection: Send {
    /// Opens the stream, with Hello as its first batch.
    fn open(self: Box<Self>, hello: pb::FromWorker) -> BoxFuture<'static, Result<Link, String>>;
}

/// How a leader is reached. Two steps, so that Hello is built, and contact counted, once the connection is established.
pub trait Dial: Send + Sync + 'static {
    /// Connects to a leader's client address, `host:port`. The name is resolved at each call.
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>>;
}

/// Dials over gRPC and TLS.
#[derive(Debug)]
pub struct Grpc {
    credentials: WorkerCredentials,
    refusals: Refusals,
}

impl Grpc {
    /// Returns a dialler with these credentials.
    pub fn new(credentials: impl Into<WorkerCredentials>) -> Self {
        Self {
            credentials: credentials.into(),
            refusals: Refusals::default(),
        }
    }
}

impl Dial for Grpc {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let (credentials, refusals, address) = (self.credentials.clone(), self.refusals.clone(), address.to_owned());
        async move {
            let read = credentials.read();
            let (token, certificate) = read.map_err(|e| refusals.log(e.to_string()))?;
            let trusted = Trusted::Cluster(token.cluster);
            let endpoint = sched_trust::endpoint(&address, trusted, certificate.as_deref(), CONNECT_TIMEOUT);
            let endpoint = endpoint
                .map_err(|e| chain(&e))?
                .http2_keep_alive_interval(KEEPALIVE.0)
                .keep_alive_timeout(KEEPALIVE.1)
                .keep_alive_while_idle(true)
                .initial_connection_window_size(WINDOW_BYTES)
                .initial_stream_window_size(WINDOW_BYTES);
            match timeout(CONNECT_TIMEOUT, endpoint.connect()).await {
                Ok(Ok(channel)) => {
                    let service = InterceptedService::new(channel, Bearer::new(&token));
                    Ok(Box::new(Connected { service, refusals }) as Box<dyn Connection>)
                }
                Ok(Err(e)) => Err(match Untrusted::find(&e) {
                    Some(reason) => refusals.log(reason.to_string()),
                    None => chain(&e),
                }),
                Err(_) => Err(format!("no connection within {} s", CONNECT_TIMEOUT.as_secs())),
            }
        }
        .boxed()
    }
}

/// The last reason why the worker had no access. The worker keeps dialling, and the reason is logged once.
#[derive(Clone, Default, Debug)]
struct Refusals(Arc<Mutex<Option<String>>>);

impl Refusals {
    fn log(&self, reason: String) -> String {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref() != Some(&reason) {
            tracing::warn!(reason, "no access to the cluster");
            *last = Some(reason.clone());
        }
        reason
    }

    fn end(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

struct Connected {
    service: Service,
    refusals: Refusals,
}

impl Connection for Connected {
    fn open(self: Box<Self>, hello: pb::FromWorker) -> BoxFuture<'static, Result<Link, String>> {
        let Connected { service, refusals } = *self;
        async move {
            let (tx, rx) = mpsc::channel(QUEUE);
            // Cannot be full or closed: it is new. Before the call, as the leader may want it before it answers.
            tx.try_send(hello).map_err(|e| e.to_string())?;
            let mut client = WorkerGatewayClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
            match timeout(OPEN_TIMEOUT, client.connect(ReceiverStream::new(rx))).await {
                Ok(Ok(response)) => {
                    refusals.end();
                    let rx = response
                        .into_inner()
                        .map(|item| item.map_err(|status| describe(&status)))
                        .boxed();
                    Ok(Link { tx, rx })
                }
                Ok(Err(status)) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                    Err(refusals.log(status.message().to_owned()))
                }
                Ok(Err(status)) => Err(describe(&status)),
                Err(_) => Err(format!(
                    "the stream was not accepted within {} s",
                    OPEN_TIMEOUT.as_secs()
                )),
            }
        }
        .boxed()
    }
}

fn describe(status: &tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
