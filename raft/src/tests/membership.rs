//! Joining, moving and removing members.

use std::sync::Arc;

use sched_core::NodeId;
use sched_proto::peer::{Route, VoteRequest};
use sched_trust::KeyHash;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::Request;
use tonic::service::Routes;
use tower::ServiceExt;

use super::support::*;
use crate::{Channel, Network, RaftError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_node_replaces_a_voter() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let replica = cluster.replica(leader).clone();
    let task = submit_one(&replica).await.unwrap();

    // Any member works, as it names the leader.
    let asked = cluster.nodes[cluster.follower(leader)].address;
    let mut new = Node::new();
    let joined = new.join(asked).await;
    assert!(is_member(&replica, joined.node()));
    assert!(!replica.members().iter().any(|m| m.node == joined.node() && m.voter));
    wait_for_task(&joined, task).await;

    let leaves = cluster.follower(leader);
    let old = cluster.replica(leaves).node();
    let voters = members_except(&replica, old);
    replica.change_voters(voters).await.unwrap();
    replica.remove(old).await.unwrap();
    assert!(!is_member(&replica, old));
    cluster.stop(leaves).await;
    submit_one(&replica).await.unwrap();
    assert!(
        matches!(replica.remove(old).await, Err(RaftError::Membership(_))),
        "it is already removed"
    );

    let stranger = replica.change_voters(vec![NodeId(77)]).await;
    assert!(matches!(stranger, Err(RaftError::Membership(_))), "{stranger:?}");
    drop((joined, replica));
    new.stop().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_learner_verifies_the_address() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let replica = cluster.replica(0).clone();
    let own = cluster.nodes[0].address.to_string();
    let wrong = replica.add_learner(NodeId(4711), own).await;
    assert!(matches!(wrong, Err(RaftError::Membership(_))), "{wrong:?}");
    let (silent, address) = bind();
    let nobody = replica.add_learner(NodeId(4711), address.to_string()).await;
    assert!(matches!(nobody, Err(RaftError::Membership(_))), "{nobody:?}");
    assert!(matches!(
        replica.add_learner(NodeId(1), "no address".to_owned()).await,
        Err(RaftError::Option { .. })
    ));
    drop((silent, replica));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_updates_its_address_in_membership() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let moves = cluster.follower(leader);
    cluster.stop(moves).await;
    let (listener, address) = bind();
    let node = &mut cluster.nodes[moves];
    node.address = address;
    node.listener = Some(listener);
    let moved = node.start(|_| {}).await;
    let replica = cluster.replica(leader).clone();

    wait_or_panic("the new address in the membership", async {
        let mut metrics = replica.core().raft.server_metrics();
        use openraft::async_runtime::watch::WatchReceiver;
        while !replica
            .members()
            .iter()
            .any(|m| m.node == moved.node() && m.peer_address == address.to_string())
        {
            metrics.changed().await.unwrap();
        }
    })
    .await;

    let task = submit_one(&replica).await.unwrap();
    wait_until_readable(&moved).await;
    assert!(has_task(&moved, task));
    drop((moved, replica));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_catches_up_only_after_leader_contact() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.stop(follower).await;
    // It listens elsewhere, like a pod whose old address is still in a cache of names.
    cluster.nodes[follower].listener = Some(bind().0);
    let unreached = cluster.start(follower).await;
    let patience = std::time::Duration::from_secs(1);
    assert!(tokio::time::timeout(patience, unreached.wait_caught_up()).await.is_err());
    drop(unreached);
    cluster.stop(follower).await;
    let reached = cluster.start(follower).await;
    wait_or_panic("the node has caught up", reached.wait_caught_up()).await;
    drop(reached);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_knows_whether_members_have_its_new_address() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    cluster.stop_all().await;
    let (listener, address) = bind();
    let node = &mut cluster.nodes[0];
    node.address = address;
    node.listener = Some(listener);
    let moved = cluster.start(0).await;
    wait_until("the old address from the log; alone, it can tell no leader", || {
        !moved.is_own_address_published()
    })
    .await;
    for node in 1..3 {
        cluster.start(node).await;
    }
    wait_until("the new address in the membership", || moved.is_own_address_published()).await;
    drop(moved);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_from_another_cluster_is_refused_with_short_advice() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let replica = cluster.replica(0).clone();
    let own = replica.core().peers.cluster().unwrap().to_vec();
    let mut client =
        replica.core().peers.dial(&cluster.nodes[0].address.to_string(), None).unwrap();
    let to = replica.node().0;

    for (cluster, to, problem) in [
        (vec![7; 16], to, "07070707070707070707070707070707"),
        (vec![], to, "of cluster ;"),
        // A long cluster id is not repeated in full.
        (vec![7; 1 << 20], to, "07070707070707070707070707070707;"),
        (own, to + 1, "this is node"),
    ] {
        let route = Route { cluster: cluster.into(), from: 4711, to, ..Route::default() };
        let request = VoteRequest { route: Some(route), ..VoteRequest::default() };
        let refused = client.vote(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        let why = refused.message();
        assert!(why.contains(problem) && why.contains("--join") && why.len() < 500, "{why}");
    }

    assert_eq!(replica.metrics().peer_refused, 4);
    drop((client, replica));
    cluster.stop_all().await;
}

/// A network on which new log streams wait while `is_open` is false. Votes and heartbeats pass.
struct GatedLogNetwork {
    inner: Arc<dyn Network>,
    is_open: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Network for GatedLogNetwork {
    fn public_key_hash(&self) -> KeyHash {
        self.inner.public_key_hash()
    }

    fn connect(
        &self,
        address: &str,
        key: Option<KeyHash>,
    ) -> Result<Channel, tonic::transport::Error> {
        let channel = self.inner.connect(address, key)?;
        let is_open = self.is_open.clone();
        Ok(Channel::new(tower::service_fn(move |request: Request<_>| {
            let is_log = request.uri().path().ends_with("/AppendStream");
            let call = channel.clone().oneshot(request);
            let is_open = is_open.clone();
            async move {
                wait_for_value("the gate to open", is_open, |is_open| *is_open || !is_log).await;
                call.await
            }
        })))
    }

    async fn serve(&self, routes: Routes, stop: CancellationToken) {
        self.inner.serve(routes, stop).await;
    }

    fn disconnect(&self, node: u64) {
        self.inner.disconnect(node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_changes_members_only_after_its_first_commit() {
    let (gate, is_open) = watch::channel(true);
    let mut cluster = Cluster::start_and_bootstrap(2, move |options| {
        let inner = options.network.clone();
        let is_open = is_open.clone();
        options.network = Arc::new(GatedLogNetwork { inner, is_open });
    })
    .await;
    let leader = cluster.leader().await;
    let old = cluster.replica(leader);
    let new = cluster.replica(cluster.follower(leader));
    wait_for_task(new, submit_one(old).await.unwrap()).await;

    gate.send_replace(false);
    old.transfer_leadership(TEST_TIMEOUT).await.unwrap();
    let is_confirmed = || new.core().is_leader() && new.confirmed_at(new.metrics().term).is_some();
    wait_until("a quorum to answer the new leader", is_confirmed).await;

    let mut change = Box::pin(new.change_voters(vec![new.node()]));
    assert!(futures::poll!(&mut change).is_pending());
    // openraft handles requests in order, so this one sees the change if it was proposed.
    let raft = &new.core().raft;
    let members = raft.with_raft_state(|state| state.membership_state.clone());
    let members = members.await.unwrap();
    assert_eq!(members.effective().log_id(), members.committed().log_id());
    gate.send_replace(true);
    change.await.unwrap();
    cluster.stop_all().await;
}
