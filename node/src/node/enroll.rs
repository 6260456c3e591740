//! Decides which new nodes get the cluster key: those with a join token.
//!
//! The token is redeemed through the log, so its limits hold whichever member is asked. The transport is in `sched-raft`, and the new
//! node's side in `keys/obtain.rs`.

use crate::auth::authenticate;
use crate::keys::Keys;
use crate::shared::SharedNodeState;
use sched_core::NodeId;
use sched_core::command::{AccessChange, Command, CommandWithOrigin};
use sched_core::ids::RequestKey;
use sched_proto::convert;
use sched_raft::{CommandOrigin, KeyHolder, ProposeError};
use sched_trust::Peer;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use tonic::Status;

/// Gives this node's cluster keys to others.
pub(crate) struct EnrollmentService {
    keys: Arc<Keys>,
    /// Set once the services run. Weak, because they own the replica, which owns this.
    shared: OnceLock<Weak<SharedNodeState>>,
}

impl EnrollmentService {
    /// Returns the service for a node that is still starting: members get the keys, and new nodes have to wait.
    pub(crate) fn new(keys: Arc<Keys>) -> Self {
        let shared = OnceLock::new();
        Self { keys, shared }
    }

    /// Lets new nodes in.
    pub(crate) fn start_admitting_nodes(&self, shared: &Arc<SharedNodeState>) {
        // Called once.
        let _ = self.shared.set(Arc::downgrade(shared));
    }
}

#[tonic::async_trait]
impl KeyHolder for EnrollmentService {
    async fn redeem_join_token(&self, token: &str, node: Peer, address: Option<IpAddr>) -> Result<(), Status> {
        let shared = self.shared.get().and_then(Weak::upgrade);
        let shared = shared.ok_or_else(|| Status::unavailable("the node is starting or stopping"))?;
        let access = authenticate(&shared, token)?;
        // The request key is the same in each attempt of a node, so that the node can repeat a call whose reply was lost. `apply` decides
        // whether the token allows joining.
        let request = RequestKey::Caller { namespace: String::new(), key: format!("enter {} {}", node.node, node.key) };
        let change = AccessChange::Enter { node: NodeId(node.node) };
        let item = CommandWithOrigin {
            request: Some(request),
            content: 0,
            principal: access.principal,
            address,
            trace: None,
            command: Command::Access(Box::new(change)),
        };
        match shared.propose(CommandOrigin::default(), vec![item]).await.pop() {
            Some(Ok(_)) => Ok(()),
            Some(Err(ProposeError::Reject(reject))) => Err(convert::reject_status(&reject)),
            Some(Err(error)) => Err(Status::unavailable(error.to_string())),
            None => Err(Status::unavailable("the node is stopping")),
        }
    }

    fn keys(&self) -> Vec<(u32, String)> {
        let keys = self.keys.all_cluster_keys().into_iter();
        keys.map(|(epoch, key)| (epoch, key.to_pem().to_string())).collect()
    }
}
