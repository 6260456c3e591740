//! Cluster bootstrap: creates one cluster from its initial members.
//!
//! Every initial member has the same list of addresses. Each member asks all members for their node
//! ids until all have answered, and stores the list of ids and addresses durably. This stored list
//! is the member's *agreement*, and never changes. The cluster id is a hash of the agreement. When
//! all members report the same agreement, each adopts the cluster id. Only the member with the
//! lowest node id then writes the first membership to its log; the others receive it as followers.
//!
//! A crash at any point is harmless: the agreement is read again, and a node writes the first
//! membership only if its log has never held a membership. A member that lost its data folder
//! returns with a new node id, which is not in the agreement. It joins the existing cluster as a
//! learner. So one list can never create two clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use sched_core::text::hex;
use sched_proto::peer::HelloReply;

use crate::core::RaftGroup;
use crate::error::RaftError;
use crate::membership::agreement::BootstrapAgreement;
use crate::membership::join::{self, ANY_NODE, call_hello};
use crate::net::wire;
use crate::role::BootstrapState;
use crate::types::MemberInfo;

/// Pause between two rounds of requests to the initial members.
const MEMBER_QUERY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The member with the lowest id waits for the other members to adopt the cluster id. It checks at
/// most this many times, and sleeps for a quarter of `MEMBER_QUERY_RETRY_DELAY` between checks.
const ADOPTION_WAIT_ROUNDS_MAX: u32 = 40;

/// Error text for a member that has stored a different list of initial members.
const AGREEMENT_MISMATCH_ADVICE: &str = "has agreed on different members, because a data folder \
                                         was replaced in the meantime. If the cluster was never \
                                         bootstrapped, empty the data folders of all members and \
                                         start again";

/// Loads the bootstrap agreement (the stored list of initial members) from the data folder.
pub(crate) fn load(core: &RaftGroup) -> Result<(), RaftError> {
    let Some(bytes) = core.data.read_bootstrap_agreement()? else {
        return Ok(());
    };

    let agreement = BootstrapAgreement::decode(&bytes).map_err(|error| {
        RaftError::Data(format!("FORMATION in the data folder: damaged: {error}"))
    })?;
    *core.agreed.lock() = Some(agreement);
    Ok(())
}

/// Returns the list of initial members that this node has stored, if any.
pub(crate) fn current_agreement(core: &RaftGroup) -> Option<BootstrapAgreement> {
    core.agreed.lock().clone()
}

/// Whether this node has lost its log, including the record of its votes. Such a node must not
/// answer peers, because it could vote twice in one term. Handling even one message would also hide
/// the loss, since the log would then seem to be merely behind.
pub(crate) fn has_lost_log(core: &RaftGroup) -> bool {
    let log = &core.log_store;
    let is_empty =
        log.vote().is_none() && log.last_purged_position().is_none() && log.first_index().is_none();
    // A node that rebuilds itself has given up its log on purpose, and does not vote.
    let had_log = current_agreement(core).is_some_and(|agreement| agreement.begun);
    is_empty && had_log && !core.forks.is_rebuilding()
}

fn save(core: &RaftGroup, agreement: BootstrapAgreement) -> Result<(), RaftError> {
    core.data.save_bootstrap_agreement(&agreement.encode())?;
    *core.agreed.lock() = Some(agreement);
    Ok(())
}

/// Makes this node part of a cluster. The node returns to the cluster it already belongs to,
/// bootstraps a new cluster with the initial members, or joins an existing cluster. Afterwards,
/// this task keeps the node's membership up to date.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let result = tokio::select! {
        result = bootstrap_or_join(&core) => result,
        () = core.stop.cancelled() => return,
    };

    match result {
        Ok(cluster) => {
            tracing::info!(node = core.node, cluster = %hex(&cluster), "belongs to a cluster");
            core.bootstrap.send_replace(BootstrapState::Done { cluster });
            join::maintain_membership(&core).await;
        }
        Err(error) => {
            tracing::error!(node = core.node, %error, "cluster bootstrap failed");
            core.bootstrap.send_replace(BootstrapState::Failed { reason: error.to_string() });
        }
    }
}

/// Enters a cluster, and returns its id. The first row that applies decides how:
///
/// | situation | action |
/// |---|---|
/// | the data folder has a cluster id | return to that cluster |
/// | the data folder has an agreement | resume the interrupted bootstrap |
/// | the `join` option is set | join the cluster of those nodes |
/// | the `initial_cluster` option is set | bootstrap with those nodes |
/// | none of these | fail |
async fn bootstrap_or_join(core: &RaftGroup) -> Result<[u8; 16], RaftError> {
    // What the data folder holds takes precedence over the options.
    if let Some(cluster) = core.peers.cluster() {
        return rejoin_cluster(core, cluster).await;
    }
    if let Some(agreement) = current_agreement(core) {
        return create_cluster(core, agreement).await;
    }

    if !core.options.join.is_empty() {
        let cluster = join::find_cluster(core).await;
        return join_cluster(core, cluster).await;
    }
    if core.options.initial_cluster.is_empty() {
        return Err(RaftError::Bootstrap(
            "the data folder belongs to no cluster, and neither initial members nor a cluster to \
             join are configured"
                .to_owned(),
        ));
    }
    negotiate_agreement(core).await
}

/// Returns to the cluster that the data folder belongs to, and returns the cluster's id. If the
/// node stopped before its log had a membership, it resumes the bootstrap or the join.
async fn rejoin_cluster(core: &RaftGroup, cluster: [u8; 16]) -> Result<[u8; 16], RaftError> {
    if !core.forks.is_rebuilding() && !is_initialized(core).await? {
        match current_agreement(core) {
            Some(agreement) if agreement.begun => {
                let message = "groups/0/log in the data folder: the log is empty, although this \
                               node is a member of the cluster";
                return Err(RaftError::Data(message.to_owned()));
            }
            Some(agreement) if agreement.cluster_id() == cluster => {
                initialize_once(core, agreement).await?
            }
            _ => join::request_membership(core).await?,
        }
    }

    wait_for_membership_and_mark_begun(core).await?;
    Ok(cluster)
}

/// Makes this node a member of an existing cluster, and returns the cluster's id.
async fn join_cluster(core: &RaftGroup, cluster: [u8; 16]) -> Result<[u8; 16], RaftError> {
    core.data.set_cluster(cluster)?;
    core.peers.set_cluster(cluster);
    join::request_membership(core).await?;
    wait_for_membership_and_mark_begun(core).await?;
    Ok(cluster)
}

/// Asks all initial members for their node ids until all have answered, stores the agreement, and
/// creates the cluster. If the others have formed a cluster without this node, joins it instead.
/// Returns the cluster's id.
async fn negotiate_agreement(core: &RaftGroup) -> Result<[u8; 16], RaftError> {
    let addresses: BTreeSet<String> = core.options.initial_cluster.iter().cloned().collect();

    loop {
        let queries = addresses.iter().map(|address| query_member(core, address));
        let results = join_all(queries).await;

        let mut replies = Vec::new();
        let mut waiting = Vec::new();
        for (address, result) in addresses.iter().zip(results) {
            match result.and_then(|reply| check_not_bootstrapped(core, &addresses, reply)) {
                Ok(reply) => replies.push((address, reply)),
                Err(BootstrapError::Temporary(reason)) => {
                    waiting.push(format!("{address}: {reason}"))
                }
                Err(BootstrapError::Exists(cluster)) => {
                    tracing::warn!(
                        node = core.node,
                        cluster = %hex(&cluster),
                        "the cluster exists already, joining it as a new node"
                    );
                    return join_cluster(core, cluster).await;
                }
                Err(BootstrapError::Permanent(reason)) => {
                    return Err(RaftError::Bootstrap(format!("{address} {reason}")));
                }
            }
        }

        if waiting.is_empty() {
            let agreement = build_agreement(core.node, &replies)?;
            save(core, agreement.clone())?;
            return create_cluster(core, agreement).await;
        }
        wait_for_initial_members(core, waiting).await;
    }
}

/// Publishes which initial members are missing, and pauses before the next round of requests.
async fn wait_for_initial_members(core: &RaftGroup, waiting: Vec<String>) {
    let message = "waiting for the initial members";
    join::wait_for_nodes(core, waiting, message, MEMBER_QUERY_RETRY_DELAY).await;
}

/// Builds the agreement from the replies of all members.
fn build_agreement(
    node: u64,
    replies: &[(&String, HelloReply)],
) -> Result<BootstrapAgreement, RaftError> {
    let mut members = BTreeMap::new();
    for (address, reply) in replies {
        let key = wire::decode_key_hash(reply)
            .ok_or_else(|| RaftError::Bootstrap(format!("{address} has no valid key")))?;
        let addresses = MemberInfo {
            peer_address: (*address).clone(),
            client_address: reply.client_address.clone(),
            name: reply.name.clone(),
            key,
        };

        if let Some(other) = members.insert(reply.node, addresses) {
            let other = other.peer_address;
            let reason = format!("{address} and {other} are the same node; list each member once");
            return Err(RaftError::Bootstrap(reason));
        }
    }

    if !members.contains_key(&node) {
        let reason =
            "this node is not among the initial members; add its own peer address to the list";
        return Err(RaftError::Bootstrap(reason.to_owned()));
    }

    // A member that has already stored an agreement must have stored this one.
    let agreement = BootstrapAgreement::new(members);
    let cluster = agreement.cluster_id();
    for (address, reply) in replies {
        if !reply.agreed.is_empty() && reply.agreed != cluster[..] {
            return Err(RaftError::Bootstrap(format!("{address} {AGREEMENT_MISMATCH_ADVICE}")));
        }
    }
    Ok(agreement)
}

/// Why bootstrap cannot continue.
enum BootstrapError {
    /// The member may still become ready, so it is asked again.
    Temporary(String),
    /// The bootstrap fails, and an operator must act.
    Permanent(String),
    /// The member belongs to a cluster that was formed without this node.
    Exists([u8; 16]),
}

async fn query_member(core: &RaftGroup, address: &str) -> Result<HelloReply, BootstrapError> {
    call_hello(core, address, ANY_NODE).await.map_err(BootstrapError::Temporary)
}

/// Checks that an initial member belongs to no cluster yet. Unless it has already agreed, it must
/// also be configured with the same `addresses` as this node.
fn check_not_bootstrapped(
    core: &RaftGroup,
    addresses: &BTreeSet<String>,
    reply: HelloReply,
) -> Result<HelloReply, BootstrapError> {
    if reply.node == core.node {
        return Ok(reply);
    }

    // If the peer already has a cluster id, that cluster was formed without this node. A cluster
    // that includes this node cannot have an id yet, because all members must agree first, and this
    // node has not agreed.
    if !reply.cluster.is_empty() {
        let Ok(cluster) = <[u8; 16]>::try_from(&reply.cluster[..]) else {
            let reason = format!("has an invalid cluster id ({})", hex(&reply.cluster));
            return Err(BootstrapError::Permanent(reason));
        };
        return Err(BootstrapError::Exists(cluster));
    }

    let peer_addresses: BTreeSet<String> = reply.initial_cluster.iter().cloned().collect();
    if reply.agreed.is_empty() && peer_addresses != *addresses {
        let reason = format!("has other initial members: {}", reply.initial_cluster.join(","));
        return Err(BootstrapError::Temporary(reason));
    }
    Ok(reply)
}

/// Waits until all members have agreed on the same member list, then adopts the cluster id and
/// initializes the log.
async fn create_cluster(
    core: &RaftGroup,
    agreement: BootstrapAgreement,
) -> Result<[u8; 16], RaftError> {
    let cluster = agreement.cluster_id();
    wait_until_all_agree(core, &agreement, cluster).await?;

    core.data.set_cluster(cluster)?;
    core.peers.set_cluster(cluster);
    if is_initializer(core, &agreement) {
        wait_for_cluster_id_adoption(core, &agreement).await;
    }

    initialize_once(core, agreement).await?;
    wait_for_membership_and_mark_begun(core).await?;
    Ok(cluster)
}

/// Asks the other members until all of them have stored `agreement`, whose id is `cluster`. Fails
/// if a member can never agree.
async fn wait_until_all_agree(
    core: &RaftGroup,
    agreement: &BootstrapAgreement,
    cluster: [u8; 16],
) -> Result<(), RaftError> {
    loop {
        let others = agreement.members.iter().filter(|(node, _)| **node != core.node);
        let queries = others.map(|(node, member)| async move {
            (*node, member, query_member(core, &member.peer_address).await)
        });
        let results = join_all(queries).await;

        let mut waiting = Vec::new();
        let mut all_agreed = false;
        for (node, member, result) in results {
            let address = &member.peer_address;
            match result.and_then(|reply| check_same_agreement(node, &cluster, &reply)) {
                // A member adopts the cluster id only after it has seen all members agree. So one
                // member that has adopted the id proves that all members have agreed.
                Ok(has_adopted_id) => all_agreed |= has_adopted_id,
                Err(BootstrapError::Temporary(reason)) => {
                    waiting.push(format!("{address}: {reason}"))
                }
                // The member belongs to a different cluster. If it belonged to the cluster that
                // this node has agreed on, `check_same_agreement` would have returned `Ok`.
                Err(BootstrapError::Exists(other_cluster)) => {
                    let reason = format!("{address} belongs to cluster {}", hex(&other_cluster));
                    return Err(RaftError::Bootstrap(reason));
                }
                Err(BootstrapError::Permanent(reason)) => {
                    return Err(RaftError::Bootstrap(format!("{address} {reason}")));
                }
            }
        }

        if waiting.is_empty() || all_agreed {
            return Ok(());
        }
        wait_for_initial_members(core, waiting).await;
    }
}

/// Whether this node writes the first membership.
fn is_initializer(core: &RaftGroup, agreement: &BootstrapAgreement) -> bool {
    agreement.members.keys().next() == Some(&core.node)
}

/// Waits briefly for the other members to adopt the cluster id. If an election started before they
/// had adopted the id, it would fail and waste a full election timeout.
async fn wait_for_cluster_id_adoption(core: &RaftGroup, agreement: &BootstrapAgreement) {
    let cluster = agreement.cluster_id();
    for _ in 0..ADOPTION_WAIT_ROUNDS_MAX {
        let others = agreement.members.iter().filter(|(node, _)| **node != core.node);
        let queries = others.map(|(_, member)| query_member(core, &member.peer_address));
        let results = join_all(queries).await;

        let has_adopted_id = |result: &Result<HelloReply, BootstrapError>| {
            result.as_ref().is_ok_and(|reply| reply.cluster == cluster[..])
        };
        if results.iter().all(has_adopted_id) {
            return;
        }
        tokio::time::sleep(MEMBER_QUERY_RETRY_DELAY / 4).await;
    }
}

/// Checks that a member has agreed on the same initial members as this node. Returns whether that
/// member has adopted the cluster id.
fn check_same_agreement(
    node: u64,
    cluster: &[u8; 16],
    reply: &HelloReply,
) -> Result<bool, BootstrapError> {
    if reply.node != node {
        return Err(BootstrapError::Permanent(format!(
            "is node {} now, but node {node} was there when the members agreed: its data folder \
             was replaced. If the cluster was never bootstrapped, empty the data folders of all \
             members and start again; otherwise let the new node join",
            reply.node
        )));
    }

    let has_adopted_id = reply.cluster == cluster[..];
    if has_adopted_id || reply.agreed == cluster[..] {
        return Ok(has_adopted_id);
    }

    if reply.agreed.is_empty() && reply.cluster.is_empty() {
        return Err(BootstrapError::Temporary("has not agreed yet".to_owned()));
    }
    Err(BootstrapError::Permanent(AGREEMENT_MISMATCH_ADVICE.to_owned()))
}

/// Writes the first membership to the log, if this node has the lowest id among the members and its
/// log is still empty.
async fn initialize_once(core: &RaftGroup, agreement: BootstrapAgreement) -> Result<(), RaftError> {
    if is_initialized(core).await? || !is_initializer(core, &agreement) {
        return Ok(());
    }

    let members = agreement.members.clone();
    tracing::info!(node = core.node, members = members.len(), "writing the first membership");
    core.raft.initialize(members).await.map_err(|error| RaftError::Bootstrap(error.to_string()))
}

async fn is_initialized(core: &RaftGroup) -> Result<bool, RaftError> {
    core.raft.is_initialized().await.map_err(RaftError::stopped)
}

/// Waits until the Raft log contains a membership, and then marks the stored bootstrap agreement as
/// `begun`. From then on, an empty log means that the log was lost: see [`has_lost_log`].
async fn wait_for_membership_and_mark_begun(core: &RaftGroup) -> Result<(), RaftError> {
    let wait = core.raft.wait(None);
    let first_membership = wait.metrics(
        |metrics| metrics.membership_config.nodes().next().is_some(),
        "the first membership",
    );
    first_membership.await.map_err(RaftError::stopped)?;

    // A node that joined after the bootstrap has no agreement, and stores an empty one.
    let agreement =
        current_agreement(core).unwrap_or_else(|| BootstrapAgreement::new(BTreeMap::new()));
    if agreement.begun {
        return Ok(());
    }
    save(core, BootstrapAgreement { begun: true, ..agreement })
}

#[cfg(test)]
mod tests {
    use sched_trust::KeyHash;

    use super::*;

    fn member_addresses(nodes: &[(u64, &str)]) -> BTreeMap<u64, MemberInfo> {
        let addresses = |address: &str| MemberInfo {
            peer_address: address.to_owned(),
            ..MemberInfo::default()
        };
        nodes.iter().map(|(node, address)| (*node, addresses(address))).collect()
    }

    #[test]
    fn cluster_id_depends_only_on_node_ids_peer_addresses_and_keys() {
        let one = BootstrapAgreement::new(member_addresses(&[(2, "b:1"), (1, "a:1")]));
        let mut other = BootstrapAgreement::new(member_addresses(&[(1, "a:1"), (2, "b:1")]));
        other.members.entry(1).or_default().client_address = "elsewhere:1".to_owned();
        other.begun = true;
        assert_eq!(one.cluster_id(), other.cluster_id());
        for different in [&[(1, "a:1"), (3, "b:1")][..], &[(1, "a:1"), (2, "c:1")], &[(1, "a:1")]] {
            assert_ne!(
                one.cluster_id(),
                BootstrapAgreement::new(member_addresses(different)).cluster_id()
            );
        }
        other.members.entry(1).or_default().key = KeyHash([7; 32]);
        assert_ne!(one.cluster_id(), other.cluster_id());
    }

    #[test]
    fn invalid_initial_members_are_rejected() {
        let reply = |node, agreed: &[u8]| HelloReply {
            node,
            agreed: agreed.to_vec().into(),
            key: vec![7; 32].into(),
            ..HelloReply::default()
        };
        let a = "a:1".to_owned();
        let b = "b:1".to_owned();

        let good = build_agreement(1, &[(&a, reply(1, &[])), (&b, reply(2, &[]))]).unwrap();
        let again =
            build_agreement(2, &[(&a, reply(1, &good.cluster_id())), (&b, reply(2, &[]))]).unwrap();
        assert_eq!(good, again);

        assert!(
            build_agreement(1, &[(&a, reply(1, &[])), (&b, reply(1, &[]))]).is_err(),
            "one node twice"
        );
        assert!(
            build_agreement(3, &[(&a, reply(1, &[])), (&b, reply(2, &[]))]).is_err(),
            "not this node"
        );
        assert!(
            build_agreement(1, &[(&a, reply(1, &[])), (&b, reply(2, &[7; 16]))]).is_err(),
            "others agreed on"
        );
        let without_key = HelloReply { key: vec![7; 31].into(), ..reply(2, &[]) };
        assert!(build_agreement(1, &[(&a, reply(1, &[])), (&b, without_key)]).is_err());
    }

    #[test]
    fn initial_member_agreement_round_trips() {
        let agreement = BootstrapAgreement::new(member_addresses(&[(7, "a:1")]));
        assert_eq!(BootstrapAgreement::decode(&agreement.encode()), Ok(agreement.clone()));
        assert!(BootstrapAgreement::decode(&agreement.encode()[1..]).is_err());
    }

    #[test]
    fn different_node_at_agreed_address_fails_bootstrap() {
        let cluster = [7; 16];
        let reply = |node, agreed: &[u8], of: &[u8]| HelloReply {
            node,
            agreed: agreed.to_vec().into(),
            cluster: of.to_vec().into(),
            ..HelloReply::default()
        };

        assert!(matches!(check_same_agreement(1, &cluster, &reply(1, &cluster, &[])), Ok(false)));
        assert!(matches!(check_same_agreement(1, &cluster, &reply(1, &[], &cluster)), Ok(true)));
        assert!(matches!(
            check_same_agreement(1, &cluster, &reply(1, &[], &[])),
            Err(BootstrapError::Temporary(_))
        ));
        assert!(matches!(
            check_same_agreement(1, &cluster, &reply(2, &cluster, &[])),
            Err(BootstrapError::Permanent(_))
        ));
        assert!(matches!(
            check_same_agreement(1, &cluster, &reply(1, &[8; 16], &[])),
            Err(BootstrapError::Permanent(_))
        ));
    }
}
