//! Decides who may send peer messages to this node.
//!
//! A member is recognized by the node id and key that the membership lists. Any other sender needs
//! a certificate issued by the cluster. Such a sender may want to join. It may also be a new member
//! that is still unknown here, because this node's log is behind. A new member must not be
//! rejected. Otherwise this node could never catch up with a leader that joined later, and might
//! deny its vote to the only node that can lead.
//!
//! A removed member still has a cluster certificate, but may only ask whether it is a member.

use std::sync::{Arc, Weak};

use sched_trust::Peer;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::core::RaftGroup;
use crate::transport::RemoteEnd;

/// Rejects requests from unauthenticated peers before their messages are read.
#[derive(Clone)]
pub(crate) struct PeerAuthInterceptor(Weak<RaftGroup>);

impl PeerAuthInterceptor {
    pub(crate) fn new(core: &Arc<RaftGroup>) -> Self {
        Self(Arc::downgrade(core))
    }
}

impl Interceptor for PeerAuthInterceptor {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let core = self.0.upgrade().ok_or_else(super::stopping)?;
        let remote = request.extensions().get::<RemoteEnd>();
        match authenticate_peer(&core, remote) {
            Ok(_) => Ok(request),
            Err(reason) => Err(refuse_and_close(&core, remote, reason)),
        }
    }
}

/// Returns the node at the other end of a request that [`PeerAuthInterceptor`] has let through.
pub(crate) fn request_remote<T>(request: &Request<T>) -> Result<RemoteEnd, Status> {
    let remote = request.extensions().get::<RemoteEnd>().cloned();
    remote.ok_or_else(|| Status::internal("the network does not say who sent the request"))
}

/// Checks that the claimed sender `from` is the node that opened the connection, and that this
/// sender has not been removed from the cluster.
pub(crate) fn check_member(core: &RaftGroup, remote: &RemoteEnd, from: u64) -> Result<(), Status> {
    let peer = check_sender(core, remote, from)?;
    if core.was_removed(peer.node) {
        let reason = format!("node {} was removed from the cluster", peer.node);
        return Err(refuse_and_close(core, Some(remote), reason));
    }
    Ok(())
}

/// Like [`check_member`], but also accepts a sender that was removed from the cluster.
pub(crate) fn check_sender(
    core: &RaftGroup,
    remote: &RemoteEnd,
    from: u64,
) -> Result<Peer, Status> {
    let peer = authenticate_peer(core, Some(remote))
        .map_err(|reason| refuse_and_close(core, Some(remote), reason))?;

    if peer.node != from {
        let reason = format!(
            "a message says that it comes from node {from}, but its sender has the certificate \
             of node {}",
            peer.node
        );
        return Err(refuse_and_close(core, Some(remote), reason));
    }

    remote.mark_authenticated();
    Ok(peer)
}

/// Returns the node that opened a connection. If that node is not allowed to send messages, the
/// error says why.
fn authenticate_peer(core: &RaftGroup, remote: Option<&RemoteEnd>) -> Result<Peer, String> {
    let Some(peer) = remote.and_then(RemoteEnd::peer) else {
        return Err("the sender has shown no node's certificate".to_owned());
    };

    let node = peer.node;
    match core.member_key(node) {
        Some(key) if key == peer.key => Ok(peer),
        Some(key) => Err(format!(
            "the sender's key is {}, but that of node {node} is {key}; if node {node} has lost \
             its key, remove it from the cluster, and add it again with an empty data folder",
            peer.key
        )),
        None if peer.is_certified => Ok(peer),
        None => Err(format!(
            "the sender says that it is node {node}, but has no certificate of this cluster"
        )),
    }
}

/// Closes the connection, and returns the error status that rejects the message.
fn refuse_and_close(core: &RaftGroup, remote: Option<&RemoteEnd>, reason: String) -> Status {
    core.board.counters.lock().peer_refused += 1;

    let address = remote.and_then(RemoteEnd::address);
    if core.stranger_log.should_log(address) {
        let from = address.map(tracing::field::display);
        tracing::warn!(node = core.node, from, why = reason, "a peer's connection was closed");
    }

    if let Some(remote) = remote {
        remote.close();
    }
    Status::failed_precondition(reason)
}
