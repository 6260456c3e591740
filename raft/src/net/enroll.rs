//! Serves the `Enter` method, which gives the cluster key to nodes that lack it. This is the only
//! method that is open to nodes without a certificate from the cluster.
//!
//! `membership/enroll.rs` is the client side, and explains the cluster key and join tokens. The
//! first row that fits the sender decides the answer:
//!
//! ```text
//! sender                                          answer
//! shows no node's certificate                     refused
//! is a member, with the key that is listed        the cluster keys
//! was removed from the cluster                    refused
//! has no join token                               refused
//! has a token, and this node is not the leader    the leader's address, if known
//! has a token that the leader can redeem          the cluster keys
//! has any other token                             refused
//! ```

use std::sync::{Arc, Weak};
use std::time::Duration;

use sched_proto::peer::enter_reply::Outcome;
use sched_proto::peer::{self, ClusterKeys, EnterReply, EnterRequest};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::core::{RaftGroup, not_leader_reply};
use crate::membership::enroll::KeyHolder;
use crate::transport::RemoteEnd;

/// Maximum size of a request. This is ample, because the join token in a request has only about 100
/// characters.
pub(crate) const TOKEN_BYTES_MAX: usize = 1024;

/// Maximum number of requests at a time.
const CONCURRENT_ENROLLMENTS_MAX: usize = 8;

/// A rejected request keeps its concurrency permit for this long. With eight permits, an attacker
/// can guess at most eight tokens per second on this node.
const DELAY_AFTER_REFUSED_TOKEN: Duration = Duration::from_secs(1);

/// The gRPC service for nodes that lack the cluster key. Like the peer service, it holds only a
/// weak reference, so it does not keep a stopped replica alive.
#[derive(Clone)]
pub(crate) struct EnrollService {
    core: Weak<RaftGroup>,
    permits: Arc<Semaphore>,
}

impl EnrollService {
    pub(crate) fn new(core: &Arc<RaftGroup>) -> Self {
        Self {
            core: Arc::downgrade(core),
            permits: Arc::new(Semaphore::new(CONCURRENT_ENROLLMENTS_MAX)),
        }
    }
}

#[tonic::async_trait]
impl peer::entrance_server::Entrance for EnrollService {
    async fn enter(&self, request: Request<EnterRequest>) -> Result<Response<EnterReply>, Status> {
        let core = self.core.upgrade().filter(|core| !core.stop.is_cancelled());
        let core = core.ok_or_else(super::stopping)?;
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            return Err(Status::resource_exhausted(
                "too many nodes enter at once; try again in a second",
            ));
        };

        let remote = request.extensions().get::<RemoteEnd>().cloned();
        let token = request.into_inner().token;
        match handle_enroll(&core, remote.as_ref(), &token).await {
            Ok(outcome) => Ok(Response::new(EnterReply { outcome: Some(outcome) })),
            Err(status) => {
                log_refusal(&core, remote.as_ref(), &status);

                // Keep the permit for a while, to slow down the guessing of tokens.
                tokio::spawn(async move {
                    tokio::time::sleep(DELAY_AFTER_REFUSED_TOKEN).await;
                    drop(permit);
                });
                Err(status)
            }
        }
    }
}

/// Decides whether the sender gets the cluster keys. A member gets them from any node. A new node
/// must redeem a join token at the leader.
async fn handle_enroll(
    core: &RaftGroup,
    remote: Option<&RemoteEnd>,
    token: &str,
) -> Result<Outcome, Status> {
    let holder = core.options.key_holder.as_deref();
    let holder = holder.ok_or_else(|| Status::unavailable("this node has no cluster key"))?;
    let Some(node) = remote.and_then(RemoteEnd::peer) else {
        return Err(Status::unauthenticated("the sender has shown no node's certificate"));
    };

    let id = node.node;
    if core.member_key(id) == Some(node.key) {
        return Ok(cluster_keys_reply(holder));
    }
    if core.was_removed(id) {
        return Err(Status::permission_denied(format!(
            "node {id} was removed from the cluster; empty its data folder, and use a new token"
        )));
    }

    if token.is_empty() {
        return Err(Status::unauthenticated(format!(
            "the cluster has no node {id} with the key {}; use a join token",
            node.key
        )));
    }
    if !core.is_leader() {
        return Ok(Outcome::NotLeader(not_leader_reply(core, core.leader())));
    }

    let address = remote.and_then(RemoteEnd::address);
    holder.redeem_join_token(token, node, address).await?;
    tracing::info!(node = id, "a new node has got the cluster key");
    Ok(cluster_keys_reply(holder))
}

fn cluster_keys_reply(holder: &dyn KeyHolder) -> Outcome {
    let keys =
        holder.keys().into_iter().map(|(epoch, pem)| peer::ClusterKey { epoch, pem }).collect();
    Outcome::Keys(ClusterKeys { keys })
}

/// Logs a refused request, unless the sender's address was logged recently.
fn log_refusal(core: &RaftGroup, remote: Option<&RemoteEnd>, status: &Status) {
    let address = remote.and_then(RemoteEnd::address);
    if core.stranger_log.should_log(address) {
        let from = address.map(tracing::field::display);
        tracing::warn!(
            node = core.node,
            from,
            why = status.message(),
            "a node did not get the cluster key"
        );
    }
}
