//! Replaces members whose data is lost by the nodes that have taken their place.
//!
//! A pod of a StatefulSet keeps its name and address when its volume is lost. It then starts as a new node and joins (`rejoin`), while the cluster
//! still counts the old one. The old one cannot come back: another node answers at its address. So the new one gets its vote.

use super::Term;
use crate::shared::Shared;
use sched_core::NodeId;
use sched_raft::Member;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between two looks.
const PERIOD: Duration = Duration::from_secs(2);
/// Maximum lag of a new voter. With more, it would delay every write as soon as its vote counts.
const LAG_ENTRIES_MAX: u64 = 1000;

/// Replaces lost members until the term ends.
pub(super) async fn run(shared: Arc<Shared>, term: Arc<Term>) {
    loop {
        sleep(PERIOD).await;
        let members = shared.replica.members();
        let Some((old, new)) = find(&members) else { continue };
        tracing::warn!(%old, %new, term = term.number, "replacing a member that has lost its data");
        if let Some(voters) = voters(&members, old, new)
            && let Err(e) = shared.replica.change_voters(voters).await
        {
            tracing::warn!(error = %e, term = term.number, "voters not changed, retrying");
            continue;
        }
        if let Err(e) = shared.replica.remove(old).await {
            tracing::warn!(error = %e, term = term.number, "lost member not removed, retrying");
        }
    }
}

/// Returns a lost member and the one that has its name and address.
///
/// Only a refusal shows which is which. For a moment, the lost one still counts as reachable, and the new one not yet.
fn find(members: &[Member]) -> Option<(NodeId, NodeId)> {
    let is_ready = |new: &&Member| {
        new.refuses.is_none()
            && new.reachable == Some(true)
            && new.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
            && !new.name.is_empty()
    };
    members.iter().filter(is_ready).find_map(|new| {
        let is_place = |old: &&Member| {
            let same = old.name == new.name && old.peer_address == new.peer_address;
            old.node != new.node && same && old.reachable == Some(false) && old.refuses.is_some()
        };
        members.iter().find(is_place).map(|old| (old.node, new.node))
    })
}

/// Returns the new voters, if the lost member was one.
fn voters(members: &[Member], old: NodeId, new: NodeId) -> Option<Vec<NodeId>> {
    let voters = members.iter().filter(|member| member.voter).map(|member| member.node);
    let mut voters: Vec<NodeId> = voters.collect();
    let place = voters.iter().position(|voter| *voter == old)?;
    if voters.contains(&new) {
        voters.remove(place);
    } else {
        voters[place] = new;
    }
    Some(voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64, name: &str, voter: bool, reachable: bool, lag: u64) -> Member {
        Member {
            node: NodeId(node),
            name: name.to_owned(),
            peer_address: format!("{name}:7500"),
            client_address: format!("{name}:7400"),
            voter,
            reachable: Some(reachable),
            lag_entries: Some(lag),
            needs_snapshot: false,
            refuses: (!reachable).then(|| "another node answers at this address".to_owned()),
        }
    }

    #[test]
    fn only_a_node_at_the_same_place_replaces_a_lost_one() {
        let mut members = vec![
            member(1, "a", true, true, 0),
            member(2, "b", true, false, 9),
            member(3, "c", true, true, 0),
        ];
        assert_eq!(find(&members), None);
        members.push(member(4, "d", false, true, 0));
        assert_eq!(find(&members), None, "another name");
        members.push(member(5, "b", false, true, LAG_ENTRIES_MAX + 1));
        assert_eq!(find(&members), None, "too far behind");
        members[4].lag_entries = Some(3);
        assert_eq!(find(&members), Some((NodeId(2), NodeId(5))));
        let expected = [1, 5, 3].map(NodeId).to_vec();
        assert_eq!(voters(&members, NodeId(2), NodeId(5)), Some(expected));
        members[1].voter = false;
        assert_eq!(voters(&members, NodeId(2), NodeId(5)), None);
        members[1].reachable = Some(true);
        assert_eq!(find(&members), None);
    }

    #[test]
    fn a_member_that_has_just_died_does_not_replace_its_successor() {
        let (mut dead, mut successor) = (member(2, "b", true, true, 0), member(5, "b", false, false, 0));
        successor.refuses = None;
        assert_eq!(find(&[dead.clone(), successor.clone()]), None);
        dead.refuses = Some("another node answers at this address".to_owned());
        assert_eq!(find(&[dead, successor]), None);
    }
}
