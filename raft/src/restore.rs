//! Turns tables restored from a backup into the initial state of a new cluster.
//!
//! A backup has tables but no log. This module adds what Raft needs to start from them: a
//! membership, a snapshot and a vote.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::tables::Changes;
use sched_storage::{AppliedState, RaftGroupStorage, Storage, StorageError};
use sched_trust::KeyHash;

use crate::record::{Members, encode_members, encode_vote, to_log_position};
use crate::types::{MemberInfo, Membership, StoredMembership, Vote, log_id};

/// Placeholder for the restored node's addresses. The node replaces it with its real addresses when
/// it starts.
const PLACEHOLDER_ADDRESS: &str = "localhost:1";

/// Makes this node the only member of a new cluster that starts from the state in the node's
/// tables. `cluster` is the new cluster's id, and `key` is the node's own key.
///
/// Attempt tokens and session ids derive from log positions, and the new cluster must not reuse
/// one from the restored state. So its log begins after the last applied entry, in a higher term,
/// and at an index of at least `first_index_min`.
///
/// # Errors
/// Fails if the data folder belongs to a cluster already, or cannot be written.
pub async fn create_cluster_from_restore(
    data: &dyn Storage,
    group: &RaftGroupStorage,
    cluster: [u8; 16],
    first_index_min: u64,
    key: KeyHash,
) -> Result<(), StorageError> {
    let node = data.identity().node.0;
    let last = group.state.applied_state()?.last;
    let last_term = last.map_or(0, |last| last.term);
    let last_index = last.map_or(0, |last| last.index);
    let first_term = last_term + 1;
    let first_entry = log_id(first_term, first_index_min.max(last_index + 1));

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

    // The first entry is never written to the log. The tables only record it as applied, as if it
    // had set the membership and changed nothing else.
    let members = Members {
        current: StoredMembership::new(Some(first_entry), membership),
        removed: Vec::new(),
    };
    let applied = AppliedState {
        last: Some(to_log_position(&first_entry)),
        membership: encode_members(&members),
    };
    let no_table_changes = Changes::new();
    group.state.write(no_table_changes, &applied)?;

    // Build a snapshot, because the log is empty and Raft needs a snapshot that covers the applied
    // position.
    group.snapshots.build()?;

    let vote = Vote::new(first_term, node);
    group.log.save_vote(encode_vote(&vote)).await?;
    data.set_cluster(cluster)
}
