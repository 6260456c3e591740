//! Membership changes by operators: promote, demote, remove, replace, and transfer of leadership.
//!
//! A member is either a *voter*, which counts towards the quorum, or a *learner*, which only
//! receives the log. To promote or demote a member is to give or take its vote. A member is
//! *silent* while the leader does not hear from it.
//!
//! The leader handles a change in these steps ([`change_membership`]):
//!
//! 1. It waits briefly for silent members, so that a short delay does not get the change refused.
//! 2. It works out the new set of voters, and refuses a change that would leave the cluster without
//!    a quorum ([`plan_change`]).
//! 3. If it would lose its own vote, it only *hands over*, which means that it transfers the
//!    leadership. The client then repeats the request at the new leader.
//! 4. Otherwise it changes the voters, and then removes the node that leaves, if there is one.

use std::collections::BTreeSet;
use std::time::Duration;

use sched_core::api_method::ApiMethod;
use sched_core::{NodeId, Rejection};
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{ChangeMembersRequest, HandOver, ReplaceMember};
use sched_raft::Member;
use tokio::time::Instant;

use crate::api::{ApiContext, CallerApi};
use crate::status;
use crate::status::ApiError;
use crate::voters::{HAND_OVER_TIMEOUT, check_can_vote, check_quorum};

/// How long a new leader may need to hear from every running member. It is twice the longest
/// election timeout, and shorter than the time that clients wait for a reply.
const MEMBER_CONTACT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a change waits for a silent member that it needs, before it is refused. A busy machine
/// can keep a healthy member from replying for seconds. Shorter than the default deadline of a
/// request.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_secs(4);

/// How often to check whether members have replied.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Steps of a membership change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct MembershipPlan {
    /// The new set of voters, or `None` if it stays the same.
    voters: Option<BTreeSet<NodeId>>,
    /// Node to remove permanently.
    leaves: Option<NodeId>,
    /// Whether this node transfers its leadership, because the operator asked for that or because
    /// the node is about to lose its vote. Such a plan has no other steps.
    hand_over: bool,
}

/// Applies one membership change.
///
/// # Errors
/// Fails if the change is invalid or would leave the cluster without a quorum. Also fails if this
/// node is no longer the leader. In that case the client repeats the request at the new leader.
pub(super) async fn change_membership(
    api: &CallerApi,
    request: ChangeMembersRequest,
) -> Result<(), ApiError> {
    // Authorize here: a membership change is not a command, so `apply` never checks it.
    api.caller.authorize(&api.replica.view(), ApiMethod::ChangeMembers)?;
    let Some(change) = request.change else {
        let message = "none; expected promote, demote, remove, replace or hand_over";
        return Err(status::invalid_field("change", message).into());
    };

    let replica = &api.replica;
    wait_for_member_contact(api).await;
    let members = wait_for_needed_members(|| replica.members(), replica.node(), change).await;

    // Only the leader knows which members are reachable, and this node may have lost that role.
    if !api.is_leading() {
        let leader = api.remote_leader_address();
        return Err(status::not_leader(leader.as_deref()).into());
    }

    // While Raft switches from one set of voters to another (joint consensus), both the old and the
    // new node are voters. `check_roles` would refuse that, but a repeated request must be able to
    // complete the half-done replacement.
    if let Change::Replace(nodes) = change
        && !replica.is_joint_consensus()
    {
        check_roles(&members, nodes)?;
    }

    let steps = plan_change(&members, replica.node(), change)?;
    tracing::info!(?change, ?steps, by = api.caller.access.name, "changing the membership");

    if steps.hand_over {
        replica.transfer_leadership(HAND_OVER_TIMEOUT).await?;
        if matches!(change, Change::HandOver(_)) {
            return Ok(());
        }

        // Redirect the client, so that it repeats the request at the new leader, which carries out
        // the remaining steps.
        let leader = api.remote_leader_address();
        return Err(status::not_leader(leader.as_deref()).into());
    }

    if let Some(voters) = steps.voters {
        let voters = voters.into_iter().collect();
        if matches!(change, Change::Replace(_)) {
            // Add the new voter and remove the old node in a single change. With two separate
            // steps, the request could be interrupted halfway. A retry would then be rejected,
            // because it would look as if the operator had mixed up the old and the new node.
            return Ok(replica.replace_voters(voters).await?);
        }
        replica.change_voters(voters).await?;
    }
    if let Some(node) = steps.leaves {
        replica.remove(node).await?;
    }
    Ok(())
}

/// If this node was just elected leader, waits briefly until it has heard from all members. Before
/// that, it does not know which members are reachable or how far their logs lag behind.
pub(crate) async fn wait_for_member_contact(api: &ApiContext) {
    let until = Instant::now() + MEMBER_CONTACT_TIMEOUT;
    let this = api.replica.node();
    let is_silent = |member: &Member| {
        member.reachable != Some(true) || (member.lag_entries.is_none() && member.node != this)
    };

    while is_new_leader(api)
        && Instant::now() < until
        && api.replica.members().iter().any(is_silent)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the leader's view of the members as soon as no silent member stands in the way of
/// `change`, or after [`SILENT_MEMBER_TIMEOUT`].
async fn wait_for_needed_members(
    read_members: impl Fn() -> Vec<Member>,
    this: NodeId,
    change: Change,
) -> Vec<Member> {
    let deadline = Instant::now() + SILENT_MEMBER_TIMEOUT;
    loop {
        let members = read_members();
        if !needs_silent_member(&members, this, change) || Instant::now() >= deadline {
            return members;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether `change` is refused now, but would be accepted if all members were reachable.
fn needs_silent_member(members: &[Member], this: NodeId, change: Change) -> bool {
    let as_reachable = |member: &Member| Member { reachable: Some(true), ..member.clone() };
    let all_reachable: Vec<Member> = members.iter().map(as_reachable).collect();
    plan_change(members, this, change).is_err() && plan_change(&all_reachable, this, change).is_ok()
}

/// Whether this node became leader so recently that it may not have heard from all running members
/// yet.
fn is_new_leader(api: &ApiContext) -> bool {
    match api.leadership.term() {
        Some(term) => term.began.elapsed() < MEMBER_CONTACT_TIMEOUT,
        // This node is not running the leader's duties. If Raft nevertheless names this node as
        // leader, the node was only just elected.
        None => api.role().leader.is_some_and(|leader| leader.node == api.replica.node()),
    }
}

/// Plans the steps of a membership change. `this` is the leader's id, and `members` is the leader's
/// view of the cluster.
fn plan_change(
    members: &[Member],
    this: NodeId,
    change: Change,
) -> Result<MembershipPlan, Rejection> {
    let voters: BTreeSet<NodeId> =
        members.iter().filter(|member| member.voter).map(|member| member.node).collect();
    let mut new_voters = voters.clone();
    let mut leaves = None;

    match change {
        Change::Promote(node) => {
            check_can_vote(find_member(members, node)?)?;
            new_voters.insert(NodeId(node));
        }
        Change::Demote(node) => {
            find_member(members, node)?;
            new_voters.remove(&NodeId(node));
        }
        Change::Remove(node) => {
            find_member(members, node)?;
            new_voters.remove(&NodeId(node));
            leaves = Some(NodeId(node));
        }
        Change::Replace(ReplaceMember { old, new }) if old == new => {
            let message = format!("node {old} is both the old and the new one; name two nodes");
            return Err(Rejection::invalid("change", message));
        }
        Change::Replace(ReplaceMember { old, new }) => {
            check_can_vote(find_member(members, new)?)?;
            new_voters.insert(NodeId(new));
            // It is not an error if the old node is already gone. In that case, this request is a
            // retry of an earlier one whose reply was lost.
            if find_member(members, old).is_ok() {
                new_voters.remove(&NodeId(old));
                leaves = Some(NodeId(old));
            }
        }
        // Require the id of the current leader. Without it, a repeated request would transfer the
        // leadership a second time.
        Change::HandOver(HandOver { from: 0 }) => {
            let message = "is missing; expected the number of the node that leads now";
            return Err(Rejection::invalid("from", message));
        }
        Change::HandOver(HandOver { from }) => {
            return Ok(MembershipPlan {
                hand_over: NodeId(from) == this,
                ..MembershipPlan::default()
            });
        }
    }

    check_quorum(members, this, &new_voters)?;

    // A leader that loses its vote only hands over. The next leader makes the change.
    if voters.contains(&this) && !new_voters.contains(&this) {
        return Ok(MembershipPlan { hand_over: true, ..MembershipPlan::default() });
    }

    let voters_change = new_voters != voters;
    Ok(MembershipPlan { voters: voters_change.then_some(new_voters), leaves, hand_over: false })
}

/// Checks that `old` is a voter and `new` is a learner. Without this check, an operator who swapped
/// the two arguments would remove the healthy node permanently.
fn check_roles(
    members: &[Member],
    ReplaceMember { old, new }: ReplaceMember,
) -> Result<(), Rejection> {
    let new = find_member(members, new)?;
    let old = match find_member(members, old) {
        Ok(old) if old.node != new.node => old,
        Err(unknown) if !new.voter => return Err(unknown),
        // Two cases remain. If the old node is gone and the new node is a voter, this request
        // repeats a completed replacement. If both ids are equal, `plan_change` rejects it later.
        _ => return Ok(()),
    };

    let old_name = &old.name;
    let new_name = &new.name;
    let message = match (old.voter, new.voter) {
        (true, false) => return Ok(()),
        (false, true) => format!(
            "{new_name} votes and {old_name} does not; name the node that leaves first: `schedcli \
             cluster replace {new_name} {old_name}`"
        ),
        (true, true) => format!(
            "{new_name} votes already; for one voter less, use `schedcli cluster remove {old_name}`"
        ),
        (false, false) => {
            format!("{old_name} has no vote to pass on; use `schedcli cluster remove` or `promote`")
        }
    };
    Err(Rejection::invalid("change", message))
}

fn find_member(members: &[Member], node: u64) -> Result<&Member, Rejection> {
    let member = members.iter().find(|member| member.node.0 == node);
    member.ok_or_else(|| Rejection::not_found(format!("node {node}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::healthy_voter;

    /// Voters 1 to 3, of which 3 is down, and learners 4 (near) and 5 (far behind). Node 1 leads.
    fn members() -> Vec<Member> {
        let member = |node, voter, reachable, lag| Member {
            voter,
            reachable: Some(reachable),
            lag_entries: Some(lag),
            ..healthy_voter(node, &format!("n{node}"))
        };
        vec![
            member(1, true, true, 0),
            member(2, true, true, 1),
            member(3, true, false, 900_000),
            member(4, false, true, 7),
            member(5, false, true, 5_000),
        ]
    }

    fn ids(nodes: &[u64]) -> Option<BTreeSet<NodeId>> {
        Some(nodes.iter().copied().map(NodeId).collect())
    }

    fn refusal_message(members: &[Member], change: Change) -> String {
        plan_change(members, NodeId(1), change).unwrap_err().to_string()
    }

    #[test]
    fn changes_take_as_few_steps_as_possible() {
        let replace = |old, new| Change::Replace(ReplaceMember { old, new });
        type Expected = (Change, Option<BTreeSet<NodeId>>, Option<u64>, bool);
        let table: &[Expected] = &[
            (Change::Promote(4), ids(&[1, 2, 3, 4]), None, false),
            // Already done.
            (Change::Promote(2), None, None, false),
            (Change::Demote(4), None, None, false),
            (Change::Demote(3), ids(&[1, 2]), None, false),
            (Change::Remove(3), ids(&[1, 2]), Some(3), false),
            (Change::Remove(5), None, Some(5), false),
            (replace(3, 4), ids(&[1, 2, 4]), Some(3), false),
            (replace(77, 2), None, None, false),
            // The leader leaves: another node takes over first and does the rest.
            (replace(1, 4), None, None, true),
            (Change::HandOver(HandOver { from: 1 }), None, None, true),
            // Already done: the reply to an earlier request was lost.
            (Change::HandOver(HandOver { from: 2 }), None, None, false),
        ];

        for (change, voters, leaves, hand_over) in table {
            let expected = MembershipPlan {
                voters: voters.clone(),
                leaves: leaves.map(NodeId),
                hand_over: *hand_over,
            };
            assert_eq!(plan_change(&members(), NodeId(1), *change), Ok(expected), "{change:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn change_waits_only_for_a_silent_member_that_it_needs() {
        let soon = Duration::from_secs(2);
        let never = Duration::MAX;

        // The change, how long node 3 is silent, how long the request waits, and whether it is
        // accepted.
        for (change, silence, wait, is_accepted) in [
            (Change::Remove(1), soon, soon, true),
            (Change::Demote(2), soon, soon, true),
            (Change::Remove(1), never, SILENT_MEMBER_TIMEOUT, false),
            (Change::Remove(3), never, Duration::ZERO, true),
            (Change::Promote(9), never, Duration::ZERO, false),
        ] {
            let began = Instant::now();
            let read_members = || {
                let mut members = members();
                members[2].reachable = Some(began.elapsed() >= silence);
                members
            };

            let seen = wait_for_needed_members(read_members, NodeId(1), change).await;

            assert_eq!(began.elapsed(), wait, "{change:?}");
            assert_eq!(plan_change(&seen, NodeId(1), change).is_ok(), is_accepted, "{change:?}");
        }
    }

    #[test]
    fn only_a_learner_replaces_a_voter() {
        let check = |old, new| check_roles(&members(), ReplaceMember { old, new });
        assert_eq!(check(3, 4), Ok(()));
        assert_eq!(check(77, 2), Ok(()), "a repeated call");
        for (old, new, why) in [
            (4, 3, "`schedcli cluster replace n3 n4`"),
            (3, 2, "n2 votes already"),
            (5, 4, "n5 has no vote"),
            (77, 4, "node 77 does not exist"),
        ] {
            let error = check(old, new).unwrap_err().to_string();
            assert!(error.contains(why), "{old} by {new}: {error}");
        }
    }

    #[test]
    fn a_transfer_of_leadership_names_the_leader() {
        let unnamed = Change::HandOver(HandOver { from: 0 });
        let error = refusal_message(&members(), unnamed);
        assert!(error.starts_with("from: is missing"), "{error}");
    }

    #[test]
    fn changes_that_would_cost_the_quorum_are_rejected() {
        let replace = |old, new| Change::Replace(ReplaceMember { old, new });
        let table = [
            (Change::Promote(9), "node 9 does not exist"),
            (Change::Promote(5), "5000 entries behind"),
            // Two voters would be left, of which one is down.
            (Change::Demote(2), "reaches 1, a majority is 2"),
            (Change::Remove(2), "reaches 1, a majority is 2"),
            (replace(3, 5), "5000 entries behind"),
            (replace(3, 9), "node 9 does not exist"),
            (replace(2, 2), "name two nodes"),
        ];

        for (change, why) in table {
            let error = refusal_message(&members(), change);
            assert!(error.contains(why), "{change:?}: {error}");
        }

        let alone = &members()[..1];
        let error = refusal_message(alone, Change::Remove(1));
        assert!(error.contains("no voter would be left"), "{error}");

        let mut new = members();
        new[3].lag_entries = None;
        let error = refusal_message(&new, Change::Promote(4));
        assert!(error.contains("without data"), "{error}");

        let mut down = members();
        down[3].reachable = Some(false);
        let error = refusal_message(&down, Change::Promote(4));
        assert!(error.contains("not reachable"), "{error}");
    }
}
