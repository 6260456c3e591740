//! Nodes that are not who they say they are, and nodes without the cluster key.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_proto::peer::join_reply::Outcome;
use sched_proto::peer::peer_client::PeerClient;
use sched_proto::peer::{
    Ballot, HelloRequest, JoinRequest, Route, SnapshotHead, SnapshotPart, VoteRequest,
    snapshot_part,
};
use sched_trust::{ClusterKey, NodeCertificate, NodeKey, Peer, TrustAnchor};
use tonic::{Code, Status};
use tower::ServiceExt;

use super::support::*;
use crate::{Channel, EnrollError, KeyHolder, Replica, enroll};

/// Returns a client that can have any certificate or none.
fn client_with_certificate(
    certificate: Option<&NodeCertificate>,
    address: SocketAddr,
) -> PeerClient<Channel> {
    let trusted = TrustAnchor::Cluster(CLUSTER_KEY.fingerprint());
    let endpoint =
        sched_trust::endpoint(&address.to_string(), trusted, certificate, TEST_TIMEOUT).unwrap();
    let channel = endpoint.connect_lazy().map_err(|e| Status::from_error(e.into()));
    PeerClient::new(Channel::new(channel))
}

fn route_to(target: &Replica, from: u64) -> Option<Route> {
    Some(Route {
        cluster: target.core().peers.cluster().unwrap().to_vec().into(),
        from,
        to: target.node().0,
        ..Route::default()
    })
}

fn forged_ballot(node: u64, committed: bool) -> Option<Ballot> {
    let term = u64::MAX - 1;
    Some(Ballot { term, node, committed })
}

fn forged_vote(target: &Replica, from: u64) -> VoteRequest {
    VoteRequest {
        route: route_to(target, from),
        ballot: forged_ballot(from, false),
        last: None,
        transfer: true,
    }
}

/// Sends votes, a snapshot and a new address as node `from`. Returns the answers. Each message has
/// a connection of its own, because the first refusal closes it.
async fn send_forged_messages(
    connect: impl Fn() -> PeerClient<Channel>,
    target: &Replica,
    from: u64,
) -> Vec<Status> {
    let route = route_to(target, from);
    let vote = forged_vote(target, from);
    let head = SnapshotHead {
        route: route.clone(),
        ballot: forged_ballot(from, true),
        manifest: bytes::Bytes::new(),
    };
    let snapshot = SnapshotPart { part: Some(snapshot_part::Part::Head(head)) };
    let join = JoinRequest { route, peer_address: "127.0.0.1:1".to_owned(), was_member: false };
    vec![
        connect().vote(vote.clone()).await.unwrap_err(),
        connect().pre_vote(vote).await.unwrap_err(),
        connect().snapshot(tokio_stream::iter([snapshot])).await.unwrap_err(),
        connect().join(join).await.unwrap_err(),
    ]
}

/// What no stranger may change.
fn consensus_state(replica: &Replica) -> (u64, u64, Vec<(u64, String)>) {
    let metrics = replica.metrics();
    let members = replica.members().into_iter().map(|m| (m.node.0, m.peer_address));
    (metrics.term, metrics.last_log_index, members.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_from_unauthenticated_peers_are_refused() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let member = (leader + 1) % 3;
    let posed_as = (leader + 2) % 3;
    let replica = cluster.replica(leader).clone();
    let number = |node: usize| cluster.replica(node).node().0;
    let key = node_key(cluster.nodes[member].dir.path());
    let before = consensus_state(&replica);

    let other = ClusterKey::generate().unwrap();
    let of_other_cluster = other.issue_node_certificate(&key, number(member)).unwrap();
    let unknown = NodeKey::generate().unwrap();
    let own = CLUSTER_KEY.issue_node_certificate(&key, number(member)).unwrap();
    let forged = CLUSTER_KEY.issue_node_certificate(&key, number(posed_as)).unwrap();

    for (what, certificate, from, expected) in [
        ("no certificate", None, number(member), "no node's certificate"),
        (
            "a certificate of its own",
            Some(unknown.self_signed_certificate(4711).unwrap()),
            4711,
            "no certificate of this cluster",
        ),
        (
            "another cluster's certificate",
            Some(other.issue_node_certificate(&unknown, 4711).unwrap()),
            4711,
            "no certificate of this cluster",
        ),
        ("another member's number", Some(own), number(posed_as), "has the certificate of node"),
        ("a certificate for another member", Some(forged), number(posed_as), "the sender's key is"),
    ] {
        let connect =
            || client_with_certificate(certificate.as_ref(), cluster.nodes[leader].address);
        for refused in send_forged_messages(connect, &replica, from).await {
            assert_eq!(refused.code(), Code::FailedPrecondition, "{what}: {refused}");
            assert!(refused.message().contains(expected), "{what}: {refused}");
        }
    }
    assert_eq!(consensus_state(&replica), before);

    // A member is known by its key, whatever authority has certified it.
    let mut client =
        client_with_certificate(Some(&of_other_cluster), cluster.nodes[leader].address);
    client.hello(HelloRequest::default()).await.unwrap();
    drop((client, replica));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_can_only_query_its_membership() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let leaves = cluster.follower(leader);
    let replica = cluster.replica(leader).clone();
    let removed = cluster.replica(leaves).node();
    let certificate = CLUSTER_KEY
        .issue_node_certificate(&node_key(cluster.nodes[leaves].dir.path()), removed.0)
        .unwrap();
    let mut client = client_with_certificate(Some(&certificate), cluster.nodes[leader].address);
    client.hello(HelloRequest::default()).await.unwrap();

    cluster.stop(leaves).await;
    let voters = members_except(&replica, removed);
    replica.change_voters(voters).await.unwrap();
    replica.remove(removed).await.unwrap();
    let before = consensus_state(&replica);

    let route = route_to(&replica, removed.0);
    let vote = forged_vote(&replica, removed.0);
    let mut client = client_with_certificate(Some(&certificate), cluster.nodes[leader].address);
    let refused = client.vote(vote).await.unwrap_err();
    assert!(refused.message().contains("was removed from the cluster"), "{refused}");

    for was_member in [true, false] {
        let request = JoinRequest {
            route: route.clone(),
            peer_address: "127.0.0.1:1".to_owned(),
            was_member,
        };
        let mut client = client_with_certificate(Some(&certificate), cluster.nodes[leader].address);
        let answer = client.join(request).await.unwrap().into_inner();
        assert!(matches!(answer.outcome, Some(Outcome::Removed(_))), "{answer:?}");
    }
    assert_eq!(consensus_state(&replica), before);

    // A restart forgets nothing.
    drop((client, replica));
    cluster.stop(leader).await;
    let replica = cluster.start(leader).await;
    let known = replica.core().board.removed.subscribe();
    wait_for_value("the removal", known, |known| known.contains(&removed.0)).await;
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_agree_on_their_keys() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let expected: BTreeMap<String, _> = cluster
        .nodes
        .iter()
        .map(|node| (node.address.to_string(), node_key(node.dir.path()).hash()))
        .collect();

    for node in &cluster.nodes {
        let mut others = expected.clone();
        others.remove(&node.address.to_string());
        assert_eq!(node.replica().peers().into_iter().collect::<BTreeMap<_, _>>(), others);
        for other in &cluster.nodes {
            let peer = Peer {
                node: other.replica().node().0,
                key: node_key(other.dir.path()).hash(),
                is_certified: false,
            };
            assert!(node.replica().is_member(&peer));
            let number_of_another = Peer { node: 4711, ..peer };
            assert!(!node.replica().is_member(&number_of_another));
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_refuses_server_with_another_cluster_key() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let key = NodeKey::generate().unwrap();
    let other = ClusterKey::generate().unwrap();
    let certificate = Arc::new(other.issue_node_certificate(&key, 5).unwrap());
    let identity =
        crate::Identity::new(key.hash(), certificate, &other, other.fingerprint()).unwrap();
    let mut client = client_with_identity(identity, cluster.nodes[0].address);
    let refused = client.hello(HelloRequest::default()).await.unwrap_err();
    let theirs = CLUSTER_KEY.fingerprint();
    let own = other.fingerprint();
    let expected =
        format!("has another cluster key: its fingerprint is {theirs}, that of this node {own}");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().starts_with(&expected), "{refused}");
    cluster.stop_all().await;
}

/// Has one join token, which works once.
#[derive(Default)]
struct SingleTokenKeyHolder(Mutex<Option<Peer>>);

#[tonic::async_trait]
impl KeyHolder for SingleTokenKeyHolder {
    async fn redeem_join_token(
        &self,
        token: &str,
        node: Peer,
        address: Option<IpAddr>,
    ) -> Result<(), Status> {
        assert!(address.is_some_and(|address| address.is_loopback()));
        match (token, *self.0.lock().get_or_insert(node)) {
            ("token", by) if by == node => Ok(()),
            ("token", _) => Err(Status::unauthenticated("the token was already used")),
            _ => Err(Status::unauthenticated("no such token")),
        }
    }

    fn keys(&self) -> Vec<(u32, String)> {
        vec![(0, CLUSTER_KEY.to_pem().to_string())]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_token_is_valid_for_only_one_node() {
    let holder = Arc::new(SingleTokenKeyHolder::default());
    let mut cluster =
        Cluster::start_and_bootstrap(3, move |options| options.key_holder = Some(holder.clone()))
            .await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[cluster.follower(leader)];
    let address = follower.address.to_string();
    let trusted = TrustAnchor::Cluster(CLUSTER_KEY.fingerprint());
    let [first, second] =
        [7, 8].map(|node| NodeKey::generate().unwrap().self_signed_certificate(node).unwrap());

    // The follower names the leader. A node that did not get the answer asks again.
    for _ in 0..2 {
        let keys = enroll(&address, trusted, &first, "token").await.unwrap();
        let key = ClusterKey::from_pem(&keys[0].1).unwrap();
        assert_eq!((keys.len(), keys[0].0, key.fingerprint()), (1, 0, CLUSTER_KEY.fingerprint()));
    }

    for (token, expected) in [("token", "already used"), ("", "use a join token")] {
        let refused = enroll(&address, trusted, &second, token).await.unwrap_err();
        assert!(
            matches!(&refused, EnrollError::Refused(problem) if problem.contains(expected)),
            "{refused}"
        );
    }

    let other = TrustAnchor::Cluster(ClusterKey::generate().unwrap().fingerprint());
    let refused = enroll(&address, other, &second, "token").await.unwrap_err();
    assert!(
        matches!(&refused, EnrollError::Refused(problem) if problem.contains("does not belong")),
        "{refused}"
    );

    // A member that has lost the cluster key still has its own.
    let key = node_key(follower.dir.path());
    let itself = key.self_signed_certificate(follower.replica().node().0).unwrap();
    let leader = &cluster.nodes[leader];
    let trusted = TrustAnchor::Node(node_key(leader.dir.path()).hash());
    let keys = enroll(&leader.address.to_string(), trusted, &itself, "").await.unwrap();
    assert_eq!(keys.len(), 1);
    cluster.stop_all().await;
}

/// A new node gets the log from the beginning, when the members were others than now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_accepts_a_leader_that_joined_after_the_start_of_the_log() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let first = cluster.replica(0).clone();
    let mut second = Node::new();
    let leader = second.join(cluster.nodes[0].address).await;
    first.change_voters(vec![first.node(), leader.node()]).await.unwrap();
    first.transfer_leadership(Duration::from_secs(30)).await.unwrap();
    wait_for_value("the second node to lead", leader.watch_role(), |role| role.leading).await;
    let task = submit_one(&leader).await.unwrap();

    let mut third = Node::new();
    let joined = third.join(second.address).await;
    wait_for_task(&joined, task).await;
    drop((first, leader, joined));
    third.stop().await;
    second.stop().await;
    cluster.stop_all().await;
}

/// A node that sees its own removal asks whether it is still a member. The removal can commit while
/// the leader checks its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_that_still_answers_is_not_added_again() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let leaves = cluster.follower(leader);
    let replica = cluster.replica(leader);
    let removed = cluster.replica(leaves).node();
    replica.remove(removed).await.unwrap();
    let refused =
        replica.add_learner(removed, cluster.nodes[leaves].address.to_string()).await.unwrap_err();
    assert!(refused.to_string().contains("was removed"), "{refused}");
    cluster.stop_all().await;
}
