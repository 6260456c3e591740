//! Automatic changes to the cluster membership.
//!
//! - If a node with an empty data folder joins with a member's name and address, it replaces that
//!   member. This happens when a pod loses its volume. The old member cannot come back, because the
//!   new node now uses its address.
//! - In a [StatefulSet](crate::stateful_set), each pod becomes a voter, and members whose pods were
//!   scaled away are removed. Members that are not named after a pod are left alone.
//!
//! A change is postponed until the leader can reach a majority of the new set of voters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sched_core::NodeId;
use sched_raft::Member;

use crate::config::ordinal;
use crate::leader::LeaderTerm;
use crate::voters::{HAND_OVER_TIMEOUT, VOTERS_MAX, check_can_vote, check_quorum};

/// How often to check whether the members must change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The next step towards the desired membership.
#[derive(Clone, PartialEq, Eq, Debug)]
enum MembershipStep {
    /// Makes exactly these nodes the voters, and removes all other voters.
    Voters(BTreeSet<NodeId>),
    /// Removes a learner.
    Remove(NodeId),
    /// Hands over leadership, because the leader is the only member that remains to be removed.
    HandOver,
}

/// The inputs for planning the next membership change.
struct MembershipState<'a> {
    members: &'a [Member],
    leader: NodeId,
    /// Name and size of the StatefulSet, if they are known.
    set: Option<(&'a str, u64)>,
    /// Whether an earlier leader began to change the set of voters, but did not finish.
    is_joint: bool,
}

/// Makes automatic membership changes until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let replica = &term.replica;
    let mut logged_error = None;
    loop {
        term.clock.tick(CHECK_INTERVAL).await;

        let set = read_stateful_set(&term, &mut logged_error).await;
        let members = replica.members();
        let situation = MembershipState {
            members: &members,
            leader: replica.node(),
            set,
            is_joint: replica.is_joint_consensus(),
        };
        let Some(step) = situation.plan_next_step() else {
            continue;
        };

        tracing::info!(?step, term = term.number, "changing the membership");
        let result = match step {
            MembershipStep::Voters(voters) => {
                replica.replace_voters(voters.into_iter().collect()).await
            }
            MembershipStep::Remove(node) => replica.remove(node).await,
            MembershipStep::HandOver => replica.transfer_leadership(HAND_OVER_TIMEOUT).await,
        };
        if let Err(error) = result {
            tracing::warn!(%error, term = term.number, "membership not changed, retrying");
        }
    }
}

/// Returns the name and size of this node's StatefulSet. Returns `None` if there is no set, or if
/// its size is zero or cannot be read. `logged_error` keeps an error from being logged repeatedly.
async fn read_stateful_set<'a>(
    term: &'a LeaderTerm,
    logged_error: &mut Option<String>,
) -> Option<(&'a str, u64)> {
    let set = term.stateful_set.get()?;
    match set.replicas().await {
        Ok(replicas) => {
            *logged_error = None;
            if replicas == 0 { None } else { Some((set.name.as_str(), replicas)) }
        }
        Err(error) => {
            if logged_error.as_ref() != Some(&error) {
                tracing::warn!(
                    error,
                    "size of the StatefulSet not read; the members stay as they are"
                );
            }
            *logged_error = Some(error);
            None
        }
    }
}

impl MembershipState<'_> {
    /// Returns the next change, if one is needed and safe. The voters change first, then surplus
    /// learners are removed, and the leader leaves last.
    fn plan_next_step(&self) -> Option<MembershipStep> {
        let current_voters: BTreeSet<NodeId> =
            self.members.iter().filter(|member| member.voter).map(|member| member.node).collect();
        let mut voters = self.desired_voters(&current_voters);

        let must_finish_change = self.is_joint && self.set.is_some();
        if voters != current_voters || must_finish_change {
            if !self.has_quorum(&voters) {
                return None;
            }
            return Some(MembershipStep::Voters(voters));
        }

        let surplus_learner =
            self.members.iter().find(|member| !member.voter && self.must_leave(member));
        if let Some(learner) = surplus_learner {
            return Some(MembershipStep::Remove(learner.node));
        }

        voters.remove(&self.leader);
        let must_leader_leave =
            self.members.iter().any(|member| member.node == self.leader && self.must_leave(member));
        if must_leader_leave && self.has_quorum(&voters) {
            return Some(MembershipStep::HandOver);
        }
        None
    }

    /// Returns the members that should be the voters.
    fn desired_voters(&self, current_voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut voters = current_voters.clone();

        // Give the vote of each lost voter to its replacement.
        for old in self.members {
            if let Some(new) = self.find_replacement(old)
                && voters.contains(&old.node)
            {
                voters.remove(&old.node);
                voters.insert(new.node);
            }
        }

        // Remove the voters whose pods were scaled away, except for the leader.
        for member in self.members {
            if member.node != self.leader && self.has_pod_in_set(member) == Some(false) {
                voters.remove(&member.node);
            }
        }

        // Promote the pods of the set that have no vote yet.
        for member in self.members {
            if self.has_pod_in_set(member) != Some(true) {
                continue;
            }
            let pod_has_vote =
                self.members.iter().any(|other| other.voter && other.name == member.name);
            if !pod_has_vote && is_ready_to_vote(member) && voters.len() < VOTERS_MAX {
                voters.insert(member.node);
            }
        }

        voters
    }

    /// Whether the leader can reach a majority of these voters.
    fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        check_quorum(self.members, self.leader, voters).is_ok()
    }

    /// Whether the member's pod was scaled away, or another member has replaced it.
    fn must_leave(&self, member: &Member) -> bool {
        self.has_pod_in_set(member) == Some(false) || self.find_replacement(member).is_some()
    }

    /// Whether the member's pod ordinal is within the StatefulSet's current size. Returns `None` if
    /// no StatefulSet is known, or if the member is not named after one of the set's pods.
    fn has_pod_in_set(&self, member: &Member) -> Option<bool> {
        let (set, replicas) = self.set?;
        Some(ordinal(set, &member.name)? < replicas)
    }

    /// If the member `old` is lost, returns the new member that has taken over its name and
    /// address.
    ///
    /// `old` counts as lost only if the node at its address rejects messages meant for `old`. It is
    /// not enough that `old` is marked as unreachable, because that mark can be briefly out of
    /// date.
    fn find_replacement(&self, old: &Member) -> Option<&Member> {
        let is_lost = old.reachable == Some(false) && old.refuses.is_some() && !old.name.is_empty();
        if !is_lost {
            return None;
        }

        self.members.iter().find(|new| {
            new.name == old.name && new.peer_address == old.peer_address && is_ready_to_vote(new)
        })
    }
}

/// Whether a member is reachable and could become a voter without slowing down the cluster.
fn is_ready_to_vote(member: &Member) -> bool {
    member.refuses.is_none() && member.reachable == Some(true) && check_can_vote(member).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::healthy_voter;

    /// Parses `ID:NAME:FLAGS`. The flags are `v` for a voter, `d` for down, `r` for refusing, and
    /// `b` for far behind.
    fn member(text: &str) -> Member {
        let [node, name, flags] = text.split(':').collect::<Vec<_>>()[..] else {
            panic!("{text}");
        };
        Member {
            voter: flags.contains('v'),
            reachable: Some(!flags.contains('d')),
            lag_entries: Some(if flags.contains('b') { 1_000_000 } else { 0 }),
            refuses: flags.contains('r').then(|| "another node answers".to_owned()),
            ..healthy_voter(node.parse().unwrap(), name)
        }
    }

    /// Returns the step of leader 1.
    fn plan(members: &str, replicas: Option<u64>, is_joint: bool) -> Option<MembershipStep> {
        let situation = MembershipState {
            members: &members.split(' ').map(member).collect::<Vec<_>>(),
            leader: NodeId(1),
            set: replicas.map(|replicas| ("s", replicas)),
            is_joint,
        };
        situation.plan_next_step()
    }

    fn voters(nodes: &[u64]) -> Option<MembershipStep> {
        Some(MembershipStep::Voters(nodes.iter().copied().map(NodeId).collect()))
    }

    #[test]
    fn lost_node_is_replaced_only_by_one_with_same_name_and_address() {
        for (members, expected) in [
            ("1:a:v 2:b:vdr 3:c:v", None),
            ("1:a:v 2:b:vdr 3:c:v 4:d:", None),
            ("1:a:v 2:b:vdr 3:c:v 4:b:b", None),
            ("1:a:v 2:b:vdr 3:c:v 4:b:", voters(&[1, 3, 4])),
            ("1:a:v 2:b:dr 3:c:v 4:b:", Some(MembershipStep::Remove(NodeId(2)))),
            ("1:a:v 2:b:vd 3:c:v 4:b:", None),
            // The old one has just died, and the new one has not answered yet.
            ("1:a:v 2:b:v 4:b:d", None),
            ("1:a:v 2:b:vr 4:b:d", None),
        ] {
            assert_eq!(plan(members, None, false), expected, "{members}");
        }
    }

    #[test]
    fn membership_follows_the_stateful_set_size() {
        for (members, replicas, expected) in [
            ("1:s-0:v 2:s-1:v 3:s-2:v", 3, None),
            ("1:s-0:v 2:s-1:v 3:s-2:v", 5, None),
            ("1:s-0:v 2:s-1:v 3:s-2:v 4:s-3: 5:s-4:", 5, voters(&[1, 2, 3, 4, 5])),
            ("1:s-0:v 2:s-1:v 3:s-2:v 4:s-3:b 5:s-4:d", 5, None),
            ("1:s-0:v 2:s-1:v 3:s-2:v 4:s-3:v 5:s-4:vd", 3, voters(&[1, 2, 3])),
            ("1:s-0:v 2:s-1:v 3:s-2:v", 1, voters(&[1])),
            ("1:s-0:v 2:s-1:v 3:s-2:v 4:s-3:", 3, Some(MembershipStep::Remove(NodeId(4)))),
            // The leader leaves last, so that its successor is one that stays.
            ("1:s-4:v 2:s-1:v 3:s-2:v 4:s-3:v 5:s-0:v", 3, voters(&[1, 2, 3, 5])),
            ("1:s-4:v 2:s-1:v 3:s-2:v 5:s-0:v", 3, Some(MembershipStep::HandOver)),
            // The remaining pods would have no quorum.
            ("1:s-0:v 2:s-1:vd 3:s-2:vd 4:s-3:v 5:s-4:v", 3, None),
            ("1:s-1:v 2:s-0:vd", 1, None),
            // A pod has one vote, also before its lost node has refused a message.
            ("1:s-0:v 2:s-1:vd 3:s-2:v 4:s-1:", 3, None),
            ("1:s-0:v 2:s-1:vdr 3:s-2:v 4:s-1:", 3, voters(&[1, 3, 4])),
            ("1:s-0:v 2:outside:v 3:elsewhere:", 1, None),
            ("1:s-0:v 2:s-1:v 3:s-2:v 4:s-3:v 5:s-4:v 6:s-5:", 6, None),
        ] {
            assert_eq!(plan(members, Some(replicas), false), expected, "{members} of {replicas}");
        }
    }

    #[test]
    fn interrupted_joint_consensus_change_is_completed() {
        assert_eq!(plan("1:s-0:v 2:s-1:v 3:s-2:v", Some(3), true), voters(&[1, 2, 3]));
        assert_eq!(plan("1:a:v 2:b:vdr 3:c:v 4:b:v", None, true), voters(&[1, 3, 4]));
    }
}
