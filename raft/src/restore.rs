//! Turns tables restored from a backup into the initial state of a new cluster.
//!
//! A backup has tables but no log. This module adds what Raft needs to start from them: a
//! membership, a snapshot and a vote.

use std::collections::{BTreeMap, BTreeSet};

use sched_storage::{AppliedState, LogPosition, RaftGroupStorage, Storage, StorageError};
use sched_trust::KeyHash;

use crate::record::{Members, encode_members, encode_vote, to_log_id};
use crate::types::{MemberInfo, Membership, StoredMembership, Vote};

/// Placeholder for the restored node's addresses. The node replaces it with its real addresses when
/// it starts.
const PLACEHOLDER_ADDRESS: &str = "localhost:1";

/// Makes this node the only member of a new cluster that starts from the state in the node's
/// tables. `key` is the node's own key.
///
/// The log of the new cluster begins at `index`, or after the last applied entry if that is later.
/// The new cluster's first term is higher than the last applied entry's term. Attempt tokens and
/// session ids derive from log positions, so the new cluster cannot reuse a token or id from the
/// restored state.
///
/// # Errors
/// Fails if the data folder belongs to a cluster already, or cannot be written.
pub async fn create_cluster_from_restore(
    data: &dyn Storage,
    group: &RaftGroupStorage,
    cluster: [u8; 16],
    index: u64,
    key: KeyHash,
) -> Result<(), StorageError> {
    let node = data.identity().node.0;
    let last = group.state.applied_state()?.last;
    let last_term = last.map_or(0, |last| last.term);
    let last_index = last.map_or(0, |last| last.index);
    let begin = LogPosition { term: last_term + 1, node: 0, index: index.max(last_index + 1) };

    let member = MemberInfo {
        peer_address: PLACEHOLDER_ADDRESS.to_owned(),
        client_address: PLACEHOLDER_ADDRESS.to_owned(),
        name: String::new(),
        key,
    };
    let voters = BTreeSet::from([node]);
    let nodes = BTreeMap::from([(node, member)]);
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| StorageError::precondition_violated(data.path(), error.to_string()))?;

    // Store the membership as if it had been applied at `begin`.
    let members = Members {
        current: StoredMembership::new(Some(to_log_id(&begin)), membership),
        removed: Vec::new(),
    };
    let applied = AppliedState { last: Some(begin), membership: encode_members(&members) };
    group.state.write(Vec::new(), &applied)?;

    // Build a snapshot, because the log is empty and Raft needs a snapshot that covers the applied
    // position.
    group.snapshots.build()?;

    let vote = Vote::new(begin.term, node);
    group.log.save_vote(encode_vote(&vote)).await?;
    data.set_cluster(cluster)
}
