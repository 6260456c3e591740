//! The list of initial members that a node stores during the
//! [bootstrap](crate::membership::bootstrap).
//!
//! The cluster id is a hash of this list. So two nodes have the same id only if they agree on all
//! members.

use std::collections::BTreeMap;

use sched_core::tables::codec::{self, Kind};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::types::MemberInfo;

/// The list of initial members on which the nodes agree during bootstrap. This is version 1 of the
/// stored format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapAgreement {
    /// The initial members, by node id. The map is empty on a node that joined after the bootstrap.
    pub(crate) members: BTreeMap<u64, MemberInfo>,
    /// Set once a cluster membership has been written to this node's log. If this is set and the
    /// log is empty, the log was lost.
    pub(crate) begun: bool,
}

impl BootstrapAgreement {
    pub(crate) fn new(members: BTreeMap<u64, MemberInfo>) -> Self {
        Self { members, begun: false }
    }

    /// Returns the cluster id, a hash of each member's node id, peer address and key. Nodes with
    /// the same cluster id therefore also agree on all keys. Names and client addresses are left
    /// out, because they may change.
    pub(crate) fn cluster_id(&self) -> [u8; 16] {
        let mut hash = Sha256::new();
        hash.update(b"sched cluster 1\n");
        for (node, MemberInfo { peer_address, key, .. }) in &self.members {
            hash.update(format!("{node} {peer_address} {key}\n"));
        }

        let mut id = [0; 16];
        id.copy_from_slice(&hash.finalize()[..16]);
        id
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(Kind::Identity, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, codec::DecodeError> {
        codec::decode(Kind::Identity, bytes)
    }
}
