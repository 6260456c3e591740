//! Fake nodes that can inject faults, for testing clients. They serve TLS and check the token as
//! real nodes do, but have no scheduler logic. A test scripts the reply to each method that it
//! needs, and all other methods get an empty reply.
#![forbid(unsafe_code)]

mod gateway;
mod port;
mod service;

use std::sync::Arc;

use bytes::Bytes;
pub use gateway::{FakeLeader, WorkerStream};
use parking_lot::Mutex;
pub use port::{accept_tls_connections, admin_token, cluster_key, credentials};
use prost::Message;
use sched_core::api_method::ApiMethod;
use sched_proto::convert::status_from_failure;
use sched_proto::rpc::{Rpc, UnaryRpc};
use sched_proto::v1::Failure;
use sched_trust::Token;
pub use service::Fault;
use service::{Node, State};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::Status;

/// The items of a stream of replies.
type ReplyStream<T> = Vec<Result<T, Status>>;

/// A cluster of fake nodes on the loopback interface. The nodes stop when this value is dropped.
pub struct FakeCluster {
    state: Arc<Mutex<State>>,
    /// A runtime per node: dropping it ends the node's connections, as if its process was killed.
    servers: Vec<Option<Runtime>>,
}

impl FakeCluster {
    /// Starts `nodes` fake nodes. The first node is the leader.
    ///
    /// # Panics
    ///
    /// Panics if it cannot listen on a loopback port.
    pub fn start(nodes: usize) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let servers = (0..nodes).map(|index| Some(start_node(index, &state))).collect();

        let cluster = Self { state, servers };
        cluster.set_leader(Some(0));
        cluster.accept_only_token(&admin_token());

        cluster
    }

    /// Sets the function that replies to requests of type `R`. A request that repeats a request key
    /// gets the original reply. Each item of a `SubmitMany` request is handled as a separate
    /// `Submit` request.
    pub fn set_handler<R: UnaryRpc>(
        &self,
        mut handler: impl FnMut(R) -> Result<R::Reply, Failure> + Send + 'static,
    ) {
        self.set_stream_handler(move |request| Ok(vec![Ok(handler(request)?)]));
    }

    /// Makes the nodes send `reply` to every request of type `R`.
    pub fn set_fixed_reply<R: UnaryRpc>(&self, reply: R::Reply) {
        self.set_handler::<R>(move |_| Ok(reply.clone()));
    }

    /// Sets the function that produces a stream of replies for requests of type `R`. An error among
    /// the replies aborts the stream.
    pub fn set_stream_handler<R: Rpc>(
        &self,
        mut handler: impl FnMut(R) -> Result<ReplyStream<R::Reply>, Failure> + Send + 'static,
    ) {
        let mut replies_by_key = std::collections::HashMap::new();
        let script = move |request: Bytes, executed: &mut Vec<Bytes>| {
            let mut decoded =
                R::decode(request.clone()).map_err(|error| Status::internal(error.to_string()))?;

            let key = decoded.key_mut().and_then(|key| key.clone());
            if let Some(replies) = key.as_ref().and_then(|key| replies_by_key.get(key)) {
                return Ok(Vec::clone(replies));
            }

            let replies = handler(decoded).map_err(|failure| status_from_failure(&failure))?;
            let encode =
                |reply: Result<R::Reply, Status>| reply.map(|reply| reply.encode_to_vec().into());
            let replies: Vec<_> = replies.into_iter().map(encode).collect();

            if let Some(key) = key {
                replies_by_key.insert(key, replies.clone());
            }
            executed.push(request);

            Ok(replies)
        };

        self.state.lock().scripts.insert(R::METHOD, Box::new(script));
    }

    /// Returns the requests of type `R` that were not rejected, in order. If the test has set a
    /// handler for `R`, requests with the same request key appear only once.
    pub fn executed_requests<R: Rpc>(&self) -> Vec<R> {
        let requests = self.state.lock().executed.get(&R::METHOD).cloned().unwrap_or_default();
        requests.into_iter().filter_map(|request| R::decode(request).ok()).collect()
    }

    /// Returns the methods of all requests that have arrived with the right token, in order.
    pub fn received_methods(&self) -> Vec<ApiMethod> {
        self.state.lock().received.clone()
    }

    /// Returns the address of each node, in the form that a client accepts as an endpoint.
    pub fn endpoints(&self) -> Vec<String> {
        self.state.lock().addresses.iter().map(ToString::to_string).collect()
    }

    /// Makes the nodes accept only this token from now on. Initially, they accept only
    /// [`admin_token`].
    pub fn accept_only_token(&self, token: &Token) {
        self.state.lock().authorization = Some(token.to_authorization());
    }

    /// Injects faults into the next requests to this node, in order.
    pub fn inject_node_faults(&self, node: usize, faults: impl IntoIterator<Item = Fault>) {
        self.state.lock().node_faults.entry(node).or_default().extend(faults);
    }

    /// Injects a fault into the next request for `method`, whichever node receives it.
    pub fn inject_method_fault(&self, method: ApiMethod, fault: Fault) {
        self.state.lock().method_faults.entry(method).or_default().push_back(fault);
    }

    /// Makes the node with this index the leader. With `None`, the cluster has no leader.
    pub fn set_leader(&self, leader: Option<usize>) {
        self.state.lock().leader = leader;
    }

    /// Stops a node: its connections break, and new connections are refused.
    pub async fn stop(&mut self, node: usize) {
        let Some(runtime) = self.servers[node].take() else {
            return;
        };

        runtime.shutdown_background();

        // Wait until the port is closed, because the runtime closes the listener later, on a
        // background thread.
        let address = self.state.lock().addresses[node];
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        for server in self.servers.drain(..).flatten() {
            server.shutdown_background();
        }
    }
}

/// Starts a node on a free loopback port, and adds its address to `state`. Returns the runtime that
/// serves the node.
fn start_node(index: usize, state: &Arc<Mutex<State>>) -> Runtime {
    let listener =
        std::net::TcpListener::bind("127.0.0.1:0").expect("a port on the loopback device");
    listener.set_nonblocking(true).expect("a listener that does not block");
    state.lock().addresses.push(listener.local_addr().expect("the address just bound"));

    let node = Node { index, state: state.clone() };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime for a node");

    runtime.spawn(async move {
        let listener = TcpListener::from_std(listener).expect("a listener of this runtime");
        let service = tower::service_fn(move |request| node.clone().serve(request));
        tonic::transport::Server::builder()
            .serve_with_incoming(service, accept_tls_connections(listener))
            .await
            .expect("the server ends only with its runtime");
    });

    runtime
}
