//! The production network: HTTP/2 over TLS over TCP. [`connect`](Network::connect) opens all
//! outgoing peer connections, and [`serve`](Network::serve) accepts all incoming peer connections.

use std::io;
use std::time::Duration;

use futures::{Stream, stream};
use parking_lot::Mutex;
use sched_trust::{KeyHash, Listener, UntrustedServerError};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::{Error, Server};
use tower::ServiceExt;

use super::connection::{Connection, Connections};
use super::{Channel, Identity, Network};
use crate::net::{
    CONNECTION_WINDOW_BYTES, DIAL_TIMEOUT, FRAME_BYTES_MAX, KEEP_ALIVE_INTERVAL,
    KEEP_ALIVE_TIMEOUT, STREAM_WINDOW_BYTES,
};

/// Maximum number of concurrent requests per connection.
const STREAMS_MAX: u32 = 256;

/// Time for running requests to finish when the node stops.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Dials peers over TCP, and accepts their connections on a socket. Both sides show certificates.
pub struct Tcp {
    /// The listening socket. `None` once `serve` has taken it.
    listener: Mutex<Option<TcpListener>>,
    identity: Identity,
    connections: Connections,
}

impl Tcp {
    /// Creates a node's TCP transport, which accepts connections on `listener`. The caller binds
    /// the socket, so that a port conflict is reported before the node opens its stored data.
    ///
    /// # Errors
    /// Fails if the socket cannot be used by an async runtime.
    pub fn new(listener: std::net::TcpListener, identity: Identity) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        Ok(Self {
            listener: Mutex::new(Some(listener)),
            identity,
            connections: Connections::default(),
        })
    }

    /// Returns the accepted connections. A connection that exceeds a limit is closed and skipped.
    fn incoming(&self, listener: Listener) -> impl Stream<Item = io::Result<Connection>> {
        stream::unfold(listener, move |mut listener| async move {
            loop {
                let (stream, from) = listener.accept().await?;
                if let Some(connection) = self.connections.add(stream, from, &self.identity) {
                    return Some((Ok(connection), listener));
                }
            }
        })
    }
}

#[tonic::async_trait]
impl Network for Tcp {
    fn public_key_hash(&self) -> KeyHash {
        self.identity.key()
    }

    fn connect(&self, address: &str, key: Option<KeyHash>) -> Result<Channel, Error> {
        let (trusted, certificate) = self.identity.dial_credentials(key);
        let endpoint = sched_trust::endpoint(address, trusted, Some(&certificate), DIAL_TIMEOUT)?;

        let channel = endpoint
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .connect_lazy();
        Ok(Channel::new(channel.map_err(connect_error_status)))
    }

    async fn serve(&self, routes: Routes, stop: CancellationToken) {
        let Some(listener) = self.listener.lock().take() else {
            tracing::error!("the peer port is served already");
            return;
        };

        let (tls, plain) = self.identity.tls();
        let incoming = self.incoming(Listener::new(listener, tls, plain));
        let serving = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(STREAMS_MAX)
            .max_frame_size(FRAME_BYTES_MAX)
            // Ping less often than the dialling side does. Only that side must notice a dead
            // connection soon, because only it can replace the connection.
            .http2_keepalive_interval(Some(5 * KEEP_ALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());

        // After a stop, the server waits for running requests, but only for the grace period.
        let grace_period = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_GRACE_PERIOD).await;
        };
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::error!(%error, "the peer server failed");
            },
            () = grace_period => {}
        }
    }

    fn disconnect(&self, node: u64) {
        self.connections.close(node);
    }
}

/// Converts a connection error to a gRPC status. If the server has an unexpected identity, the
/// status is `FailedPrecondition`, because an operator must fix the cause. A peer returns the same
/// status when it rejects a message.
fn connect_error_status(error: Error) -> Status {
    match UntrustedServerError::find_in_error_chain(&error) {
        // Use a special error message here. The usual message advises clients to use another token
        // or fingerprint, and that advice does not help a node.
        Some(UntrustedServerError::Cluster { expected, found }) => {
            Status::failed_precondition(format!(
                "has another cluster key: its fingerprint is {found}, that of this node \
                 {expected}; all nodes need the same key, so empty the data folder of the node \
                 with the wrong one, and start it with the right --cluster-key-file"
            ))
        }
        Some(reason) => Status::failed_precondition(reason.to_string()),
        None => Status::from_error(error.into()),
    }
}
