//! The list of initial members that a node stores during the [bootstrap](crate::membership::bootstrap).
//!
//! The cluster id is a hash of this list. So two nodes have the same id only if they agree on all members.

use crate::types::MemberInfo;
use sched_core::tables::codec::{self, Kind};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// Version 1 of the agreement of the initial members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapAgreement {
    /// The members, by node id. Empty on a node that joined later.
    pub(crate) members: BTreeMap<u64, MemberInfo>,
    /// Set once this node's log has held a membership. An empty log then means that the log was lost.
    pub(crate) begun: bool,
}

impl BootstrapAgreement {
    pub(crate) fn new(members: BTreeMap<u64, MemberInfo>) -> Self {
        Self { members, begun: false }
    }

    /// Returns the cluster id. It does not depend on names and client addresses, which may change. So the members also agree on their keys.
    pub(crate) fn cluster_id(&self) -> [u8; 16] {
        let mut hash = Sha256::new();
        hash.update(b"sched cluster 1\n");
        for (node, MemberInfo { peer_address, key, .. }) in &self.members {
            hash.update(format!("{node} {peer_address} {key}\n"));
        }
        let mut name = [0; 16];
        name.copy_from_slice(&hash.finalize()[..16]);
        name
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(Kind::Identity, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, codec::DecodeError> {
        codec::decode(Kind::Identity, bytes)
    }
}
