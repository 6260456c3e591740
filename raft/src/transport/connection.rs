//! Tracks and limits the connections accepted on the peer port.
//!
//! Anyone can complete a TLS handshake here, because a joining node has only a self-signed
//! certificate. A connection is *unauthenticated* if its peer has no certificate from this cluster,
//! and `net/senders.rs` has not yet accepted any of its messages. So that such connections cannot
//! crowd out the members, only a few may be open, and each only for a short time.
//!
//! Both limits on the number of connections are semaphores. Every connection holds a permit of the
//! first, and an unauthenticated one also holds a permit of the second.
//!
//! The gRPC server owns each accepted [`Connection`], so other code cannot drop it. Instead, the
//! connection makes its own reads fail when [`wait_for_close`] returns, and the server drops it.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use sched_trust::Peer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use super::{Identity, RemoteEnd};

/// Maximum number of connections: many times what the largest cluster needs, and far below the
/// limit of file handles.
const CONNECTIONS_MAX: usize = 512;

/// Maximum number of unauthenticated connections. Each can make this node buffer a full HTTP/2
/// flow-control window.
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 16;

/// A connection that is still unauthenticated after this time is closed. A joining node must fetch
/// the cluster key within it.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait before closing a connection, so that the last reply can still reach the peer.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

/// The open connections.
pub(super) struct Connections {
    permits: Arc<Semaphore>,
    unauthenticated_permits: Arc<Semaphore>,
    open: Mutex<Vec<RemoteEnd>>,
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            unauthenticated_permits: Arc::new(Semaphore::new(UNAUTHENTICATED_CONNECTIONS_MAX)),
            open: Mutex::default(),
        }
    }
}

impl Connections {
    /// Registers an accepted stream as a connection. Returns `None` if too many connections are
    /// open.
    pub(super) fn add(
        &self,
        stream: TlsStream<TcpStream>,
        from: SocketAddr,
        identity: &Identity,
    ) -> Option<Connection> {
        let peer = Peer::from_tls_stream(&stream, identity.cluster_fingerprint());
        let is_known = peer.is_some_and(|peer| peer.is_certified);
        let Some((permit, unauthenticated_permit)) = self.acquire_permits(is_known) else {
            tracing::debug!(%from, is_known, "too many peer connections, closed a new one");
            return None;
        };

        let address = from.ip().to_canonical();
        let remote =
            RemoteEnd::with_unauthenticated_permit(peer, Some(address), unauthenticated_permit);

        // Forget closed connections, and remember the new one.
        let mut open = self.open.lock();
        open.retain(|remote| !remote.close_cancellation_token().is_cancelled());
        open.push(remote.clone());

        Some(Connection {
            stream,
            close_signal: Box::pin(wait_for_close(remote.clone())),
            must_close: false,
            remote,
            _permit: permit,
        })
    }

    /// Returns the permit that every connection needs, and the second permit that an
    /// unauthenticated connection needs. `is_known` says whether the peer has a certificate from
    /// this cluster. Returns `None` if either limit is reached.
    fn acquire_permits(
        &self,
        is_known: bool,
    ) -> Option<(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>)> {
        let permit = self.permits.clone().try_acquire_owned().ok()?;
        if is_known {
            return Some((permit, None));
        }

        let unauthenticated_permit =
            self.unauthenticated_permits.clone().try_acquire_owned().ok()?;
        Some((permit, Some(unauthenticated_permit)))
    }

    /// Closes the connections of a node.
    pub(super) fn close(&self, node: u64) {
        let open = self.open.lock();
        for remote in open.iter() {
            if remote.peer().is_some_and(|peer| peer.node == node) {
                remote.close();
            }
        }
    }
}

/// Waits until a connection must be closed: shortly after [`RemoteEnd::close`] was called, or when
/// it has stayed unauthenticated for too long. If neither happens, this never returns.
async fn wait_for_close(remote: RemoteEnd) {
    let authentication_timeout = async {
        tokio::time::sleep(UNAUTHENTICATED_TIMEOUT).await;
        if !remote.is_unauthenticated() {
            // The peer was authenticated in time, so the timeout must never fire.
            std::future::pending().await
        }
    };

    tokio::select! {
        () = remote.close_cancellation_token().cancelled() => tokio::time::sleep(CLOSE_DELAY).await,
        () = authentication_timeout, if remote.is_unauthenticated() => {}
    }
}

/// An accepted connection.
pub(super) struct Connection {
    stream: TlsStream<TcpStream>,
    /// Completes when the connection must be closed. Every read polls it.
    close_signal: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Whether `close_signal` has completed, after which it must not be polled again.
    must_close: bool,
    remote: RemoteEnd,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Mark the connection as closed, so that `Connections::add` forgets it.
        self.remote.close();
    }
}

impl Connected for Connection {
    type ConnectInfo = RemoteEnd;

    fn connect_info(&self) -> RemoteEnd {
        self.remote.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.must_close {
            self.must_close = self.close_signal.as_mut().poll(cx).is_ready();
        }
        if self.must_close {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
