//! The record of cluster keys. The keys themselves are never in a log, table or snapshot.
//!
//! The *cluster key* is the secret that the nodes share. Whoever holds it is an admin, and the keys
//! that encrypt the stored secrets are derived from it. A *rotation* adds a new cluster key with
//! the next *epoch*, its sequence number. The record identifies each key only by its fingerprint.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The valid cluster keys. The newest key signs and encrypts, but clients may still know only an
/// older key.
///
/// A key rotation is unfinished as long as some member has not stored the newest key, or some
/// secret is still encrypted with an older key. The replicated state tracks both conditions, so a
/// new leader can finish the rotation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterKeyRecord {
    /// Key fingerprints by epoch (the key's sequence number). The map is empty until the first
    /// leader records its key, which has epoch 0.
    pub keys: BTreeMap<u32, [u8; 16]>,
    /// Members that have stored the newest key.
    pub stored_by: BTreeSet<NodeId>,
    /// Fingerprints of invalidated keys, oldest first. If a node was offline when a key was
    /// invalidated, the node still has that key. This list prevents the node from adding the key
    /// again.
    pub invalid: Vec<[u8; 16]>,
}

impl ClusterKeyRecord {
    /// Returns the epoch of the newest key.
    pub fn epoch(&self) -> u32 {
        self.keys.last_key_value().map_or(0, |(epoch, _)| *epoch)
    }

    /// Returns the epoch of a valid key.
    pub fn find_epoch(&self, fingerprint: &[u8; 16]) -> Option<u32> {
        let mut newest_first = self.keys.iter().rev();
        newest_first.find(|(_, known)| *known == fingerprint).map(|(epoch, _)| *epoch)
    }

    /// Whether the key of an epoch is valid.
    pub fn accepts(&self, epoch: u32) -> bool {
        self.keys.contains_key(&epoch) || (self.keys.is_empty() && epoch == 0)
    }
}
