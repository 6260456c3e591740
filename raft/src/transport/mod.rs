//! The network layer, which carries messages between peers.
//!
//! A replica calls its peers and serves their requests through a [`Network`]. The production
//! implementation is [`Tcp`]. Only `Tcp` opens and accepts connections, so it also handles
//! encryption. The simulation passes its own implementation. An implementation only identifies the
//! sender of a request ([`RemoteEnd`]). `net/senders.rs` decides what the sender may do.

mod connection;
mod identity;
mod remote;
mod tcp;

pub use identity::Identity;
pub use remote::RemoteEnd;
use sched_trust::KeyHash;
pub use tcp::Tcp;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::Error;
use tower::util::BoxCloneSyncService;

/// A connection to one address, for the generated gRPC clients.
pub type Channel = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;

/// The network, as one node sees it.
#[tonic::async_trait]
pub trait Network: Send + Sync {
    /// Returns the hash of this node's public key, by which its peers recognize it.
    fn public_key_hash(&self) -> KeyHash;

    /// Returns a connection to an address, `host:port`. The address is resolved and dialled on
    /// first use, and again after a failure.
    ///
    /// The hash of the server's public key must equal `key`. If `key` is `None`, the server may be
    /// any node of the cluster.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    fn connect(&self, address: &str, key: Option<KeyHash>) -> Result<Channel, Error>;

    /// Serves requests from peers until `stop` is cancelled. Each request's extensions include the
    /// [`RemoteEnd`].
    async fn serve(&self, routes: Routes, stop: CancellationToken);

    /// Closes the connections of a node that was removed from the cluster.
    fn disconnect(&self, node: u64);
}
