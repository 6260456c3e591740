//! The record of cluster keys. The keys themselves are never in a log, table or snapshot.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The cluster keys that are valid. The newest one signs and encrypts; clients may still know an older one.
///
/// A rotation is in progress while a member has not stored the newest key, or a secret is encrypted with an older one. So a new leader sees
/// what is left to do.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterKeyRecord {
    /// Fingerprints by epoch. Empty until the first leader has named its key, whose epoch is 0.
    pub keys: BTreeMap<u32, [u8; 16]>,
    /// Members that have stored the newest key.
    pub stored_by: BTreeSet<NodeId>,
    /// Fingerprints of keys that were invalidated, the newest last. A node that was off meanwhile still has such a key, and must not add it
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
