//! The record types that this crate decodes itself. They identify the data folder, and say which
//! positions the log and the tables have reached.
//!
//! Log entries, votes and memberships are opaque bytes here, so this crate does not depend on the
//! Raft library.

use sched_core::ids::NodeId;
use serde::{Deserialize, Serialize};

/// A position in the Raft log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// Always 0, because the term identifies the leader.
    pub node: u64,
    /// The index of the entry.
    pub index: u64,
}

/// The log position up to which entries have been applied to the tables. It is written in the same
/// batch as the changes that those entries made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedState {
    /// The last applied entry.
    pub last: Option<LogPosition>,
    /// The membership as of the last applied entry, in the Raft layer's encoding.
    pub membership: Vec<u8>,
}

impl AppliedState {
    /// Returns the index of the last applied entry.
    pub fn index(&self) -> Option<u64> {
        self.last.map(|last| last.index)
    }
}

/// Identifies the node and cluster that a data folder belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// Format version of the folder.
    pub format: u32,
    /// The node id: random, created with the folder, never reused.
    pub node: NodeId,
    /// The cluster id, once the node belongs to a cluster.
    pub cluster: Option<[u8; 16]>,
}

#[cfg(test)]
mod tests {
    use sched_core::tables::codec::{Kind, encode};
    use sched_core::text::hex;

    use super::*;

    /// These bytes are on the disks of released versions. If they differ, add a new version of the
    /// record instead of changing this one.
    #[test]
    fn record_encoding_is_stable() {
        let identity = Identity { format: 3, node: NodeId(9), cluster: Some([7; 16]) };
        let golden = "2515030901070707070707070707070707070707073fbf7c31";
        assert_eq!(hex(&encode(Kind::Identity, &identity)), golden);
        let applied = AppliedState {
            last: Some(LogPosition { term: 7, node: 0, index: 42 }),
            membership: vec![1, 2],
        };
        assert_eq!(hex(&encode(Kind::Applied, &applied)), "23150107002a020102ce8bb069");
    }
}
