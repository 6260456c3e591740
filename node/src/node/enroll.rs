//! Gives the cluster key to new nodes that present a join token.
//!
//! The token is redeemed through the Raft log, so the token's limits apply no matter which member
//! the new node asks. The transport is in `sched-raft`, and the code for the new node is in
//! `keys/obtain.rs`.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use sched_core::NodeId;
use sched_core::command::{AccessChange, CommandWithOrigin};
use sched_core::ids::RequestKey;
use sched_proto::convert;
use sched_raft::{CommandOrigin, KeyHolder, ProposeError};
use sched_trust::Peer;
use tonic::Status;

use crate::auth::authenticate;
use crate::keys::Keys;
use crate::shared::SharedNodeState;

/// Hands out the cluster keys to other nodes.
pub(crate) struct EnrollmentService {
    keys: Arc<Keys>,
    /// Set once the node's services are running. The reference is weak to avoid a cycle: the
    /// services own the replica, which owns this struct.
    shared: OnceLock<Weak<SharedNodeState>>,
}

impl EnrollmentService {
    /// Creates the service while this node is still starting. Existing members can already fetch
    /// the keys, but new nodes have to wait.
    pub(crate) fn new(keys: Arc<Keys>) -> Self {
        Self { keys, shared: OnceLock::new() }
    }

    /// Lets new nodes in.
    pub(crate) fn start_admitting_nodes(&self, shared: &Arc<SharedNodeState>) {
        // `set` cannot fail, because this method is called only once.
        let _ = self.shared.set(Arc::downgrade(shared));
    }
}

#[tonic::async_trait]
impl KeyHolder for EnrollmentService {
    async fn redeem_join_token(
        &self,
        token: &str,
        node: Peer,
        address: Option<IpAddr>,
    ) -> Result<(), Status> {
        let Some(shared) = self.shared.get().and_then(Weak::upgrade) else {
            return Err(Status::unavailable("the node is starting or stopping"));
        };
        let access = authenticate(&shared, token).await?;

        // A joining node gets the same request key on every try, so it can safely retry if a reply
        // was lost. `apply` decides whether the token allows joining.
        let request = RequestKey::Caller {
            namespace: String::new(),
            key: format!("enter {} {}", node.node, node.key),
        };
        let change = AccessChange::Enter { node: NodeId(node.node) };
        let item = CommandWithOrigin {
            request: Some(request),
            // The key already names the node and its node key, so no hash of the request is needed.
            content: 0,
            principal: access.principal,
            address,
            trace: None,
            command: change.into(),
        };

        let mut replies = shared.propose(CommandOrigin::default(), vec![item]).await;
        match replies.pop() {
            Some(Ok(_)) => Ok(()),
            Some(Err(ProposeError::Reject(reject))) => Err(convert::reject_status(&reject)),
            Some(Err(error)) => Err(Status::unavailable(error.to_string())),
            None => Err(Status::unavailable("the node is stopping")),
        }
    }

    fn keys(&self) -> Vec<(u32, String)> {
        self.keys.to_pem()
    }
}
