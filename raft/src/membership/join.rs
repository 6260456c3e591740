//! Membership changes after the bootstrap: adding nodes, changing their addresses, and removing
//! them.
//!
//! A node can send its request to any member, and is redirected to the leader. Before the leader
//! changes the membership, it checks that it can reach the node at the given address. So a wrong
//! address is never stored. New nodes join as learners; the caller of this crate decides which
//! nodes become voters.
//!
//! A *hello* request asks a node for its id, cluster and key. A *join* request has three uses: a
//! new node asks to be added, a member reports a changed address, and a member that hears no leader
//! asks whether it was removed. The sender's side is [`request_membership`] for the first use and
//! [`maintain_membership`] for the other two. The leader's side is [`admit_member`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError as CoreError};
use sched_core::NodeId;
use sched_core::text::hex;
use sched_proto::peer::join_reply::Outcome;
use sched_proto::peer::{HelloReply, HelloRequest, JoinReply, JoinRequest, NotLeader};
use sched_trust::{KeyHash, Peer};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::core::{RaftGroup, not_leader_reply};
use crate::error::RaftError;
use crate::net::wire;
use crate::options::{check_address, check_name};
use crate::reads;
use crate::record::MEMBERS_MAX;
use crate::role::{BootstrapState, Role};
use crate::types::MemberInfo;

/// If a follower hears from no leader for this long, it asks the other nodes whether it is still a
/// member.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Pause between two join requests.
const JOIN_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Timeout for a membership change. It allows for two quorum rounds, and for a learner to catch up
/// before it votes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of one member's reply.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The receiver's id in a hello request that any node may answer.
pub(crate) const ANY_NODE: u64 = 0;

/// What happens to the nodes that lose their vote in a membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FormerVoters {
    StayAsLearners,
    AreRemoved,
}

/// Returns the addresses through which this node joins: the `join` option, or `initial_cluster` if
/// `join` is empty.
fn join_addresses(core: &RaftGroup) -> &[String] {
    if core.options.join.is_empty() { &core.options.initial_cluster } else { &core.options.join }
}

/// Returns the id of the cluster to join. Asks the nodes in the `join` option in turn, until one of
/// them reports a cluster id.
pub(crate) async fn find_cluster(core: &RaftGroup) -> [u8; 16] {
    loop {
        let mut waiting = Vec::new();
        for address in &core.options.join {
            match call_hello(core, address, ANY_NODE).await {
                Ok(reply) => match <[u8; 16]>::try_from(&reply.cluster[..]) {
                    Ok(cluster) => return cluster,
                    Err(_) => waiting.push(format!("{address}: belongs to no cluster yet")),
                },
                Err(reason) => waiting.push(format!("{address}: {reason}")),
            }
        }

        wait_for_nodes(core, waiting, "waiting to join the cluster", JOIN_RETRY_PAUSE).await;
    }
}

/// Publishes why this node is not a member yet, and pauses before the next try.
pub(super) async fn wait_for_nodes(
    core: &RaftGroup,
    waiting: Vec<String>,
    message: &str,
    pause: Duration,
) {
    if core.refusal_log.should_log(core.node) {
        tracing::info!(node = core.node, waiting = %waiting.join("; "), "{message}");
    }

    core.bootstrap.send_if_modified(|state| {
        let previous = std::mem::replace(state, BootstrapState::Waiting { waiting });
        previous != *state
    });

    sleep(pause).await;
}

/// Sends join requests to the configured members, and to the leader they name, until this node is a
/// member.
pub(crate) async fn request_membership(core: &RaftGroup) -> Result<(), RaftError> {
    loop {
        let mut waiting = Vec::new();
        for address in join_addresses(core) {
            match join_via(core, address, JoinKind::New).await {
                Ok(MemberStatus::Member) => return Ok(()),
                Ok(MemberStatus::Removed) => {
                    core.removed.cancel();
                    return Err(RaftError::Membership(
                        "this node was removed from the cluster".to_owned(),
                    ));
                }
                Err(reason) => waiting.push(format!("{address}: {reason}")),
            }
        }

        wait_for_nodes(core, waiting, "waiting to join the cluster", JOIN_RETRY_PAUSE).await;
    }
}

/// The leader's reply to a join request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MemberStatus {
    Member,
    Removed,
}

/// Why a node sends a join request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JoinKind {
    /// The node wants to become a member.
    New,
    /// The node has been a member before. It wants to update its address, or to check whether it is
    /// still a member.
    Returning,
}

/// Sends a join request to the member at `address`. If that member redirects to the leader, sends
/// the request there.
async fn join_via(core: &RaftGroup, address: &str, kind: JoinKind) -> Result<MemberStatus, String> {
    let reply = call_hello(core, address, ANY_NODE).await?;
    if !is_from_own_cluster(core, &reply) {
        return Err(format!("belongs to another cluster ({})", hex(&reply.cluster)));
    }

    let mut outcome = send_join(core, address, reply.node, kind).await?;
    if let Outcome::NotLeader(NotLeader { leader: Some(leader) }) = outcome {
        if leader.node == core.node {
            return Err("names this node as the leader".to_owned());
        }
        outcome = send_join(core, &leader.peer_address, leader.node, kind).await?;
    }

    match outcome {
        Outcome::Joined(_) => Ok(MemberStatus::Member),
        Outcome::Removed(_) => Ok(MemberStatus::Removed),
        Outcome::NotLeader(NotLeader { leader: Some(_) }) => {
            Err("the leader is changing".to_owned())
        }
        Outcome::NotLeader(_) => Err("no leader is known there".to_owned()),
        Outcome::Refused(reason) => Err(reason),
    }
}

/// Whether this node belongs to a cluster, and `reply` names that cluster.
fn is_from_own_cluster(core: &RaftGroup, reply: &HelloReply) -> bool {
    core.peers.cluster().is_some_and(|cluster| reply.cluster == cluster[..])
}

/// Sends a join request to one node.
async fn send_join(
    core: &RaftGroup,
    address: &str,
    node: u64,
    kind: JoinKind,
) -> Result<Outcome, String> {
    let key = core.member_key(node);
    let mut client = core.peers.dial(address, key).map_err(|error| error.to_string())?;
    let request = JoinRequest {
        route: core.peers.route(node),
        peer_address: core.options.peer_advertise.clone(),
        was_member: kind == JoinKind::Returning,
    };

    let reply = call_within(JOIN_TIMEOUT, client.join(request)).await?;
    reply.outcome.ok_or_else(|| "an empty answer".to_owned())
}

/// Handles a join request. Only a leader can add the joining node or update that node's address.
/// The key in `sender` has already been verified through the sender's TLS certificate.
pub(crate) async fn handle_request(
    core: &RaftGroup,
    sender: &Peer,
    request: &JoinRequest,
) -> JoinReply {
    let outcome = match admit_member(core, sender, request).await {
        Ok(MemberStatus::Member) => Outcome::Joined(Default::default()),
        Ok(MemberStatus::Removed) => Outcome::Removed(Default::default()),
        Err(RaftError::NotLeader { leader }) => Outcome::NotLeader(not_leader_reply(core, leader)),
        Err(error) => Outcome::Refused(error.to_string()),
    };
    JoinReply { outcome: Some(outcome) }
}

/// Adds the sender to the cluster or updates its address, unless the sender was removed.
async fn admit_member(
    core: &RaftGroup,
    sender: &Peer,
    request: &JoinRequest,
) -> Result<MemberStatus, RaftError> {
    let node = sender.node;
    let address = &request.peer_address;
    check_address("peer_address", address)?;

    // Also check `core.is_removed`, which detects a removal that is committed but not applied yet.
    let is_removed = core.was_removed(node) || (request.was_member && core.is_removed(node));
    if is_removed {
        // Confirm leadership before telling the sender that it was removed. This node may have lost
        // leadership without noticing, and a newer leader may have added the sender to the cluster.
        if reads::confirm_leadership(core).await.is_err() {
            return Err(RaftError::NotLeader { leader: core.leader() });
        }
        if core.refusal_log.should_log(node) {
            tracing::warn!(node, address, "a removed node was started again");
        }
        return Ok(MemberStatus::Removed);
    }

    let is_being_removed =
        request.was_member && core.is_leader() && core.membership().get_node(&node).is_none();
    if is_being_removed {
        let message = format!("the removal of node {node} is not committed yet");
        return Err(RaftError::Membership(message));
    }

    add_or_update_member(core, node, address, Some(sender.key)).await?;
    Ok(MemberStatus::Member)
}

/// Adds a node to the membership, or updates its address. First checks that the node at
/// `peer_address` has the expected id, and also the expected `key` if a key is given.
pub(crate) async fn add_or_update_member(
    core: &RaftGroup,
    node: u64,
    peer_address: &str,
    key: Option<KeyHash>,
) -> Result<(), RaftError> {
    if !core.is_leader() {
        return Err(RaftError::NotLeader { leader: core.leader() });
    }

    let was_member = core.membership().get_node(&node).is_some();
    let addresses = verify_address(core, node, peer_address).await?;
    if key.is_some_and(|key| key != addresses.key) {
        let reason = format!("{peer_address}: node {node} has another key there");
        return Err(RaftError::Membership(reason));
    }

    let members = core.member_addresses();
    let change = if let Some(listed) = members.get(&node) {
        if *listed == addresses {
            return Ok(());
        }
        ChangeMembers::SetNodes(BTreeMap::from([(node, addresses)]))
    } else {
        // The removal may have happened while the address was checked.
        if was_member || core.was_removed(node) {
            return Err(RaftError::Membership(format!("node {node} was removed from the cluster")));
        }
        if members.len() >= MEMBERS_MAX {
            let message = format!("the cluster already has the maximum of {MEMBERS_MAX} members");
            return Err(RaftError::Membership(message));
        }
        ChangeMembers::AddNodes(BTreeMap::from([(node, addresses)]))
    };

    commit_change(core, change, FormerVoters::StayAsLearners).await
}

/// Checks that the expected node answers at an address. With a wrong address, two different nodes
/// could vote under the same id.
async fn verify_address(
    core: &RaftGroup,
    node: u64,
    peer_address: &str,
) -> Result<MemberInfo, RaftError> {
    check_address("peer_address", peer_address)?;
    let refusal = |reason: String| RaftError::Membership(format!("{peer_address}: {reason}"));

    let reply = call_hello(core, peer_address, node).await.map_err(refusal)?;
    if reply.node != node {
        return Err(refusal(format!("is node {}, not {node}", reply.node)));
    }
    if !reply.cluster.is_empty() && !is_from_own_cluster(core, &reply) {
        return Err(refusal(format!("belongs to another cluster ({})", hex(&reply.cluster))));
    }

    check_address("client_address", &reply.client_address)?;
    check_name(&reply.name)?;
    let key =
        wire::decode_key_hash(&reply).ok_or_else(|| refusal("has no valid key".to_owned()))?;

    Ok(MemberInfo {
        peer_address: peer_address.to_owned(),
        client_address: reply.client_address,
        name: reply.name,
        key,
    })
}

/// Updates the membership when this node's name or address has changed. If this node hears from no
/// leader, it also asks whether it is still a member. The node has to ask, because it gets no
/// notification if it is removed while it is down.
pub(crate) async fn maintain_membership(core: &RaftGroup) {
    let mut roles = core.roles.subscribe();
    let mut previous_contacts = 0;

    loop {
        let is_address_current = core.is_membership_current();
        let contacts = core.leader_contacts.load(Ordering::Relaxed);
        let has_leader_contact = contacts != previous_contacts || core.is_leader();
        previous_contacts = contacts;

        let status = if is_address_current && has_leader_contact {
            Ok(MemberStatus::Member)
        } else if core.is_leader() {
            update_own_addresses(core).await
        } else {
            query_own_membership(core).await
        };

        match status {
            Ok(MemberStatus::Member) => {}
            Ok(MemberStatus::Removed) => {
                tracing::error!(node = core.node, "this node was removed from the cluster");
                core.removed.cancel();
                return;
            }
            Err(reason) if is_address_current => {
                tracing::debug!(node = core.node, why = %reason, "no messages from a leader");
            }
            Err(reason) => {
                tracing::warn!(
                    node = core.node,
                    why = %reason,
                    "the membership has an old name, address or key of this node"
                );
            }
        }

        let pause = if is_address_current { CONTACT_CHECK_INTERVAL } else { JOIN_RETRY_PAUSE };
        tokio::select! {
            () = sleep(pause) => {}
            // Retry as soon as the leader changes, because the new leader may accept this node's
            // new address.
            changed = roles.changed(), if !is_address_current => if changed.is_err() { return },
            () = core.stop.cancelled() => return,
        }
    }
}

/// Stores the leader's own name, addresses and key in the membership.
async fn update_own_addresses(core: &RaftGroup) -> Result<MemberStatus, String> {
    let addresses = core.own_addresses();
    let key = Some(addresses.key);
    match add_or_update_member(core, core.node, &addresses.peer_address, key).await {
        Ok(()) => Ok(MemberStatus::Member),
        Err(error) => Err(error.to_string()),
    }
}

/// Finds out whether this node is still a member. Asks the other members in turn, following
/// redirects to the leader, until it gets a reply.
async fn query_own_membership(core: &RaftGroup) -> Result<MemberStatus, String> {
    let mut failures = Vec::new();
    for (node, addresses) in core.member_addresses() {
        if node == core.node {
            continue;
        }
        match join_via(core, &addresses.peer_address, JoinKind::Returning).await {
            Ok(status) => return Ok(status),
            Err(reason) => failures.push(format!("{}: {reason}", addresses.peer_address)),
        }
    }
    Err(failures.join("; "))
}

/// Replaces the set of voters. Each new voter must be a member already.
pub(crate) async fn change_voters(
    core: &RaftGroup,
    voters: &[NodeId],
    former_voters: FormerVoters,
) -> Result<(), RaftError> {
    let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
    let members = core.member_addresses();
    if let Some(unknown) = voters.iter().find(|node| !members.contains_key(node)) {
        return Err(RaftError::Membership(format!(
            "node {unknown} is not a member; add it as a learner first"
        )));
    }

    commit_change(core, ChangeMembers::ReplaceAllVoters(voters), former_voters).await
}

/// See [`crate::Replica::remove`].
pub(crate) async fn remove(core: &RaftGroup, node: NodeId) -> Result<(), RaftError> {
    let membership = core.membership();
    if membership.get_node(&node.0).is_none() {
        return Err(RaftError::Membership(format!("node {node} is not a member")));
    }

    let nodes = BTreeSet::from([node.0]);
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    if voters == nodes {
        return Err(RaftError::Membership(format!(
            "node {node} is the only voter; make another node a voter first"
        )));
    }

    let change = if voters.contains(&node.0) {
        ChangeMembers::RemoveVoters(nodes)
    } else {
        ChangeMembers::RemoveNodes(nodes)
    };
    commit_change(core, change, FormerVoters::AreRemoved).await
}

/// Waits until this leader has committed an entry in its own term.
///
/// Until then, a membership change is unsafe, because an earlier leader's change could still be
/// committed instead. If the two changes each ended the joint consensus phase with a different set
/// of voters, two disjoint quorums could both commit entries. openraft guards against this by
/// rejecting the change, so this function waits first.
async fn wait_for_first_commit(core: &RaftGroup) -> Result<(), RaftError> {
    let is_elected =
        |role: &Role| role.leader.as_ref().is_some_and(|leader| leader.node.0 == core.node);
    let mut roles = core.roles.subscribe();

    match roles.wait_for(|role| role.leading || !is_elected(role)).await {
        Ok(role) if role.leading => Ok(()),
        Ok(role) => Err(RaftError::NotLeader { leader: role.leader.clone() }),
        Err(_) => Err(RaftError::NotLeader { leader: None }),
    }
}

/// Proposes a membership change, and waits until it is committed.
async fn commit_change(
    core: &RaftGroup,
    change: ChangeMembers<u64, MemberInfo>,
    former_voters: FormerVoters,
) -> Result<(), RaftError> {
    let retain = former_voters == FormerVoters::StayAsLearners;
    let commit = async {
        wait_for_first_commit(core).await?;
        Ok::<_, RaftError>(core.raft.change_membership(change, retain).await)
    };

    let outcome = tokio::select! {
        outcome = timeout(CHANGE_TIMEOUT, commit) => outcome,
        () = core.stop.cancelled() => return Err(RaftError::stopped("shutdown was requested")),
    };
    let Ok(result) = outcome else {
        let after_ms = CHANGE_TIMEOUT.as_millis() as u64;
        return Err(RaftError::Timeout { what: "membership change", after_ms });
    };

    match result? {
        Ok(_) => Ok(()),
        Err(CoreError::APIError(ClientWriteError::ForwardToLeader(_))) => {
            let leader = core.leader().filter(|leader| leader.node.0 != core.node);
            Err(RaftError::NotLeader { leader })
        }
        Err(CoreError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
        Err(CoreError::Fatal(error)) => Err(RaftError::stopped(error)),
    }
}

/// Asks the node at `address` for its node id and cluster. `to` is the expected node id, or
/// [`ANY_NODE`]. The request fails if the node has a different id, or lacks the key that the
/// membership lists for `to`.
pub(crate) async fn call_hello(
    core: &RaftGroup,
    address: &str,
    to: u64,
) -> Result<HelloReply, String> {
    let key = core.member_key(to);
    let mut client = core.peers.dial(address, key).map_err(|error| error.to_string())?;
    call_within(HELLO_TIMEOUT, client.hello(HelloRequest { to })).await
}

/// Waits up to `limit` for the reply to a request. The error explains a missing reply.
async fn call_within<T>(
    limit: Duration,
    request: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, String> {
    let status = match timeout(limit, request).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => return Err(format!("no answer within {} ms", limit.as_millis())),
    };

    match status.code() {
        Code::Unimplemented => {
            let advice =
                "is not a peer port; give the node's --peer-listen address, not that of --listen";
            Err(advice.to_owned())
        }
        Code::FailedPrecondition => Err(status.message().to_owned()),
        code => Err(format!("{code}: {}", status.message())),
    }
}
