//! The other end of an accepted connection. Request handlers use it to learn who has sent a
//! request, and to mark the connection as authenticated or close it (see `connection.rs`).

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use sched_trust::Peer;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// The peer that opened a connection to this node. Clones share the same state.
#[derive(Clone, Debug)]
pub struct RemoteEnd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The node that the certificate names, or `None` if no node's certificate was shown.
    peer: Option<Peer>,
    address: Option<IpAddr>,
    /// Permit that counts this connection towards the limit on unauthenticated connections. `None`
    /// once the peer is authenticated.
    unauthenticated_permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// Cancelling this token requests that the connection be closed. The token is also cancelled
    /// when the connection is dropped.
    closed: CancellationToken,
}

impl RemoteEnd {
    /// Creates the remote end of a connection. `peer` is the identity that its certificate proves.
    /// `address` is used for logging.
    pub fn new(peer: Option<Peer>, address: Option<IpAddr>) -> Self {
        Self::with_unauthenticated_permit(peer, address, None)
    }

    pub(super) fn with_unauthenticated_permit(
        peer: Option<Peer>,
        address: Option<IpAddr>,
        unauthenticated_permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self(Arc::new(Inner {
            peer,
            address,
            unauthenticated_permit: Mutex::new(unauthenticated_permit),
            closed: CancellationToken::new(),
        }))
    }

    pub(crate) fn peer(&self) -> Option<Peer> {
        self.0.peer
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.0.address
    }

    /// Records that the peer may send messages. From then on, this connection is exempt from the
    /// limits on the number and the lifetime of unauthenticated connections.
    pub(crate) fn mark_authenticated(&self) {
        self.0.unauthenticated_permit.lock().take();
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        let permit = self.0.unauthenticated_permit.lock();
        permit.is_some()
    }

    /// Closes the connection after a short delay, so that the last reply can still reach the peer.
    pub(crate) fn close(&self) {
        self.0.closed.cancel();
    }

    pub(super) fn close_cancellation_token(&self) -> &CancellationToken {
        &self.0.closed
    }
}
