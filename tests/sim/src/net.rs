//! Calls between hosts. A call is one exchange of HTTP messages, as gRPC makes it. Nothing below
//! that is simulated.
//!
//! Single calls may be lost on the way there or back, repeated, and overtake each other. Streams
//! keep their order, stall while the link is cut, and break when that lasts, as TCP connections do.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use parking_lot::{Mutex, MutexGuard};
use sched_raft::{Channel, Network, RemoteEnd};
use sched_trust::{KeyHash, Peer};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Error;
use tower::Service;

use crate::body::delay_body;
use crate::environment::{Environment, env};

/// Streaming calls. All others have one message in each direction.
const STREAMING_METHODS: [&str; 5] = ["Append", "AppendStream", "Snapshot", "Connect", "Logs"];
/// Time without a link after which keep-alive closes a connection.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;
type Handler = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// The network, as one process of a host sees it.
#[derive(Clone, Debug)]
pub struct Port {
    /// The name of the host.
    pub host: Arc<str>,
    /// Cancelled when the process ends.
    pub life: CancellationToken,
}

impl Port {
    /// Returns the network of a new process.
    pub fn new(host: &str) -> Self {
        Self { host: host.into(), life: CancellationToken::new() }
    }

    /// Returns a connection to an address. Each call finds out whether it is served.
    pub fn channel(&self, address: &str) -> Channel {
        Channel::new(Connection { from: self.clone(), to: address.into() })
    }

    /// Serves an address until the process ends.
    pub(crate) fn register<S>(&self, address: &str, service: S)
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send,
    {
        let handler: Handler = Arc::new(move |request| {
            let mut service = service.clone();
            Box::pin(async move {
                // The generated services are always ready.
                let _ = std::future::poll_fn(|cx| service.poll_ready(cx)).await;
                match service.call(request).await {
                    Ok(response) => response,
                    Err(never) => match never {},
                }
            })
        });
        let served = (self.clone(), handler);
        env().net.inner().served.insert(address.to_owned(), served);
    }
}

/// Returns the node that runs on a host, with the key that it would prove. Clients and workers have
/// none.
fn peer_for_host(host: &str) -> Option<Peer> {
    let node: u64 = host.strip_prefix('n')?.parse().ok()?;
    let mut key = [0; 32];
    key[..8].copy_from_slice(&node.to_be_bytes());
    Some(Peer { node, key: KeyHash(key), is_certified: true })
}

/// Returns the address of a host for its peers.
pub(crate) fn peer_address(host: &str) -> String {
    format!("{host}:7500")
}

#[tonic::async_trait]
impl Network for Port {
    fn public_key_hash(&self) -> KeyHash {
        peer_for_host(&self.host).map(|node| node.key).unwrap_or_default()
    }

    /// Each address has one node for good, so its key is not compared.
    fn connect(&self, address: &str, _key: Option<KeyHash>) -> Result<Channel, Error> {
        Ok(self.channel(address))
    }

    async fn serve(&self, routes: Routes, stop: CancellationToken) {
        self.register(&peer_address(&self.host), routes);
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.life.cancelled() => {}
        }
    }

    /// Does nothing: there are no connections, and each message of a removed node is refused.
    fn disconnect(&self, _node: u64) {}
}

/// How bad the network is, everywhere.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// Of a thousand single calls, this many are lost in each direction.
    pub loss_permille: u64,
    /// Of a thousand single calls, this many arrive twice.
    pub repeat_permille: u64,
    /// Maximum delay in each direction, in microseconds.
    pub delay_us_max: u64,
}

impl Default for NetworkConditions {
    fn default() -> Self {
        Self { loss_permille: 0, repeat_permille: 0, delay_us_max: 2_000 }
    }
}

/// The network between all hosts.
pub(crate) struct Net {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct Inner {
    served: BTreeMap<String, (Port, Handler)>,
    /// Links that are cut, from one host to another, by the fault that cut them. Each fault heals
    /// separately.
    cut: BTreeMap<String, BTreeSet<(String, String)>>,
    weather: NetworkConditions,
}

impl Default for Net {
    fn default() -> Self {
        Self { inner: Mutex::default(), changed: watch::Sender::new(0) }
    }
}

impl Net {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn is_cut(&self, link: &Link) -> bool {
        let inner = self.inner();
        // Most of the time nothing is cut.
        !inner.cut.is_empty() && {
            let link = (link.from.to_string(), link.to.to_string());
            inner.cut.values().any(|cut| cut.contains(&link))
        }
    }

    /// Waits until a link is open. Returns false if it stayed cut for too long.
    pub(crate) async fn wait_until_open(&self, link: &Link) -> bool {
        let mut changed = self.changed.subscribe();
        let open = async {
            while self.is_cut(link) {
                if changed.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::time::timeout(KEEP_ALIVE_TIMEOUT, open).await.is_ok()
    }
}

/// The link from one host to another, in one direction.
#[derive(Clone)]
pub(crate) struct Link {
    from: Arc<str>,
    to: Arc<str>,
}

impl Link {
    /// Returns the link in the other direction.
    pub(crate) fn reverse(&self) -> Self {
        Self { from: self.to.clone(), to: self.from.clone() }
    }
}

impl Environment {
    /// Sets how bad the network is.
    pub fn set_network_conditions(&self, weather: NetworkConditions) {
        self.net.inner().weather = weather;
    }

    /// Sets the links that a fault cuts, from one host to another. An empty set heals them.
    pub fn set_cut_links(&self, fault: &str, cut: BTreeSet<(String, String)>) {
        if cut.is_empty() {
            self.net.inner().cut.remove(fault);
        } else {
            self.net.inner().cut.insert(fault.to_owned(), cut);
        }
        self.net.changed.send_modify(|n| *n += 1);
    }

    /// Heals all links.
    pub fn heal_all_links(&self) {
        self.net.inner().cut.clear();
        self.net.changed.send_modify(|n| *n += 1);
    }

    /// Draws the delay of a message.
    pub(crate) fn random_delay(&self) -> Duration {
        let most = self.net.inner().weather.delay_us_max;
        Duration::from_micros(self.with_rng(|chance| 50 + chance.next_below(most.max(1))))
    }
}

/// A connection from one process to an address.
#[derive(Clone)]
struct Connection {
    from: Port,
    to: Arc<str>,
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let connection = self.clone();
        Box::pin(async move {
            let life = connection.from.life.clone();
            tokio::select! {
                biased;
                () = life.cancelled() => Err(Status::unavailable("the caller has crashed")),
                answer = connection.exchange(request) => answer,
            }
        })
    }
}

impl Connection {
    async fn exchange(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let env = env();
        let path = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let there = Link {
            from: self.from.host.clone(),
            to: self.to.split(':').next().unwrap_or_default().into(),
        };
        let back = there.reverse();
        env.trace_event(&path, hash_host_name(&there.from), hash_host_name(&there.to));
        let stream = STREAMING_METHODS.contains(&path.as_str());
        transmit(&env, &there, stream).await?;
        let served = env.net.inner().served.get(&*self.to).cloned();
        let Some((port, handler)) = served.filter(|(port, _)| !port.life.is_cancelled()) else {
            return Err(Status::unavailable("connection refused"));
        };
        let lives = [self.from.life.clone(), port.life.clone()];
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(RemoteEnd::new(peer_for_host(&self.from.host), None));
        let body = if stream {
            delay_body(body, there, lives.clone())
        } else {
            let bytes = body.collect().await?.to_bytes();
            let repeat_permille = env.net.inner().weather.repeat_permille;
            if env.with_rng(|chance| chance.chance_permille(repeat_permille)) {
                let again = Request::from_parts(parts.clone(), Body::new(Full::new(bytes.clone())));
                let env = env.clone();
                let port = port.clone();
                let handler = handler.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(env.random_delay() * 10).await;
                    drop(run_handler(&port, &handler, again).await);
                });
            }
            Body::new(Full::new(bytes))
        };
        let answer = run_handler(&port, &handler, Request::from_parts(parts, body)).await;
        let response = answer.ok_or_else(|| Status::unavailable("connection reset"))?;
        transmit(&env, &back, stream).await?;
        let (parts, body) = response.into_parts();
        let body =
            if stream { delay_body(body, back, lives) } else { Body::new(body.collect().await?) };
        Ok(Response::from_parts(parts, body))
    }
}

/// Delays a message, or the first one of a stream, in one direction. Fails if it is lost.
async fn transmit(env: &Environment, link: &Link, stream: bool) -> Result<(), Status> {
    let loss_permille = env.net.inner().weather.loss_permille;
    if !stream && env.with_rng(|chance| chance.chance_permille(loss_permille)) {
        tokio::time::sleep(Duration::from_millis(env.with_rng(|chance| chance.range(50, 6_000))))
            .await;
        return Err(Status::unavailable("connection reset"));
    }
    tokio::time::sleep(env.random_delay()).await;
    if env.net.wait_until_open(link).await {
        Ok(())
    } else {
        Err(Status::unavailable("connection timed out"))
    }
}

/// Runs a handler on its host. It ends with the host's process, not with the caller. Returns `None`
/// if the host has crashed.
async fn run_handler(
    port: &Port,
    handler: &Handler,
    request: Request<Body>,
) -> Option<Response<Body>> {
    let (sender, answer) = oneshot::channel();
    let life = port.life.clone();
    let response = handler(request);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = life.cancelled() => {}
            // The caller may have gone.
            response = response => drop(sender.send(response)),
        }
    });
    answer.await.ok()
}

fn hash_host_name(host: &str) -> u64 {
    host.bytes().fold(7, |hash, byte| hash * 31 + u64::from(byte))
}
