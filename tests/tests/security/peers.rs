//! Strangers at the peer port. Their messages end at the connection: no vote, log entry or address
//! changes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream;
use sched_proto::peer::peer_client::PeerClient;
use sched_proto::peer::snapshot_part::Part;
use sched_proto::peer::{
    AppendRequest, Ballot, JoinRequest, Position, Route, SnapshotHead, SnapshotPart,
    TransferLeaderRequest, VoteRequest,
};
use sched_tests::{Cluster, Node, Plan, eventually, keys, scenario};
use sched_trust::{ClusterKey, Fingerprint, NodeCertificate, NodeKey};

use crate::EVENT_TIMEOUT;

/// Elections that a busy machine may have during the test. A single accepted message would add far
/// more terms.
const ELECTIONS_MAX: u64 = 100;

/// Someone who is not the node that it claims to be.
struct UntrustedPeer {
    what: &'static str,
    certificate: Option<NodeCertificate>,
    /// Claimed number.
    from: u64,
}

#[test]
fn peer_messages_from_non_members_are_rejected() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let removed = removed_member(cluster).await?;
        let key = ClusterKey::read(&cluster.keys.file()?)?.context("the cluster key")?;
        let other = ClusterKey::generate()?;
        let ann = &cluster.nodes[0];
        let bob = &cluster.nodes[1];
        let victim = bob.id()?;
        let stranger = |what, certificate| UntrustedPeer { what, certificate, from: victim };
        let strangers = [
            stranger("nobody", None),
            stranger(
                "a node that certifies itself",
                Some(NodeKey::generate()?.self_signed_certificate(victim)?),
            ),
            stranger(
                "a node of another cluster",
                Some(other.issue_node_certificate(&NodeKey::generate()?, victim)?),
            ),
            stranger(
                "a new node with a member's number",
                Some(key.issue_node_certificate(&NodeKey::generate()?, victim)?),
            ),
            stranger("a member that poses as another", Some(ann.certificate()?)),
            removed,
        ];
        let name = cluster_name_bytes(cluster).await?;
        let (term, members) = term_and_members(cluster).await?;
        for stranger in &strangers {
            for node in cluster.nodes.iter().filter(|node| node.is_running()) {
                attack(node, key.fingerprint(), &name, stranger).await?;
            }
        }
        // The messages are well-formed: a member gets an answer.
        let mut peer = PeerClient::new(
            keys::endpoint(&ann.peer, key.fingerprint(), Some(&bob.certificate()?))?.connect_lazy(),
        );
        let vote = VoteRequest {
            route: Some(route(ann, &name, victim)?),
            ballot: Some(Ballot { node: victim, ..Ballot::default() }),
            ..VoteRequest::default()
        };
        let reply = peer.vote(vote).await.context("the vote of a member")?.into_inner();
        ensure!(!reply.granted, "{reply:?}");

        let (now, same) = term_and_members(cluster).await?;
        ensure!(now <= term + ELECTIONS_MAX, "term {term} before, {now} now");
        ensure!(members == same, "{members:?} before, {same:?} now");
        cluster.run_sample_task().await
    });
}

/// Adds a node and removes it again. It keeps its keys.
async fn removed_member(cluster: &mut Cluster) -> Result<UntrustedPeer> {
    let index = cluster.add(&[])?;
    cluster.start_and_wait(index).await?;
    let from = cluster.nodes[index].id()?;
    let certificate = cluster.nodes[index].certificate()?;
    eventually("the new node is a member", EVENT_TIMEOUT, async || {
        let (_, members) = term_and_members(cluster).await?;
        ensure!(members.iter().any(|(member, _)| *member == from), "{members:?}");
        Ok(())
    })
    .await?;
    cluster.json(&["cluster", "remove", &from.to_string()]).await?;
    cluster.wait_for_exit(index, EVENT_TIMEOUT).await?;
    Ok(UntrustedPeer { what: "a removed member", certificate: Some(certificate), from })
}

/// Returns the cluster's name, as peers send it.
async fn cluster_name_bytes(cluster: &Cluster) -> Result<Vec<u8>> {
    let text = cluster.nodes[0].status().await?.cluster;
    let name = u128::from_str_radix(&text, 16).with_context(|| format!("the name {text:?}"))?;
    Ok(name.to_be_bytes().to_vec())
}

/// Returns the term, and the number and peer address of each member.
async fn term_and_members(cluster: &Cluster) -> Result<(u64, Vec<(u64, String)>)> {
    let status = cluster.nodes[cluster.leader().await?].status().await?;
    let members = status.nodes.into_iter().map(|node| (node.id, node.peer_address));
    let mut members: Vec<_> = members.collect();
    members.sort();
    Ok((status.term, members))
}

fn route(to: &Node, cluster: &[u8], from: u64) -> Result<Route> {
    Ok(Route { cluster: cluster.to_vec().into(), from, to: to.id()?, ..Route::default() })
}

/// Claims the highest term in every way, and another address for a voter.
async fn attack(
    node: &Node,
    key: Fingerprint,
    name: &[u8],
    stranger: &UntrustedPeer,
) -> Result<()> {
    let endpoint = keys::endpoint(&node.peer, key, stranger.certificate.as_ref())?;
    let mut peer = PeerClient::new(endpoint.connect_lazy());
    let route = Some(route(node, name, stranger.from)?);
    let ballot = Some(Ballot { term: u64::MAX, node: stranger.from, committed: true });
    let last = Some(Position { term: u64::MAX, index: u64::MAX });
    let vote = VoteRequest { route: route.clone(), ballot, last, transfer: true };
    let append =
        AppendRequest { route: route.clone(), ballot, committed: last, ..AppendRequest::default() };
    let transfer =
        TransferLeaderRequest { route: route.clone(), from: ballot, to: stranger.from, last };
    let head = SnapshotHead { route: route.clone(), ballot, ..SnapshotHead::default() };
    let snapshot = SnapshotPart { part: Some(Part::Head(head)) };
    let outcomes = [
        ("pre-vote", peer.pre_vote(vote.clone()).await.map(drop)),
        ("vote", peer.vote(vote).await.map(drop)),
        ("append", peer.append(futures::stream::iter([append])).await.map(drop)),
        ("transfer of leadership", peer.transfer_leader(transfer).await.map(drop)),
        ("snapshot", peer.snapshot(stream::iter([snapshot])).await.map(drop)),
    ];
    for (message, outcome) in outcomes {
        ensure!(outcome.is_err(), "{} accepted the {message} of {}", node.name, stranger.what);
    }
    let join = JoinRequest { route, peer_address: "127.0.0.1:9".to_owned(), was_member: true };
    // Its answer can be a reason. The list of members shows whether it had an effect.
    let _ = peer.join(join).await;
    Ok(())
}
