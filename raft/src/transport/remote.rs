//! The other end of a connection.

use parking_lot::Mutex;
use sched_trust::Peer;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// Who has opened a connection to this node. Clones share its state.
#[derive(Clone, Debug)]
pub struct RemoteEnd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    peer: Option<Peer>,
    address: Option<IpAddr>,
    /// Place among the strangers; `None` once the node is known.
    stranger: Mutex<Option<OwnedSemaphorePermit>>,
    /// Cancelled when the connection must be closed, and when it is.
    closed: CancellationToken,
}

impl RemoteEnd {
    /// Returns the other end of a connection: what it has proved by its certificate, and its address for the log.
    pub fn new(peer: Option<Peer>, address: Option<IpAddr>) -> Self {
        Self::with_unauthenticated_permit(peer, address, None)
    }

    pub(super) fn with_unauthenticated_permit(
        peer: Option<Peer>,
        address: Option<IpAddr>,
        stranger: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self(Arc::new(Inner { peer, address, stranger: Mutex::new(stranger), closed: CancellationToken::new() }))
    }

    pub(crate) fn peer(&self) -> Option<Peer> {
        self.0.peer
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.0.address
    }

    /// Records that the node may send messages. So it no longer counts as a stranger, whose time is limited.
    pub(crate) fn mark_authenticated(&self) {
        self.0.stranger.lock().take();
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        let stranger = self.0.stranger.lock();
        stranger.is_some()
    }

    /// Closes the connection soon, so that the last reply still arrives.
    pub(crate) fn close(&self) {
        self.0.closed.cancel();
    }

    pub(super) fn close_cancellation_token(&self) -> &CancellationToken {
        &self.0.closed
    }
}
