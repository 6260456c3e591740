//! Cluster bootstrap.

use std::collections::BTreeMap;

use sched_storage::{DataDir, Storage};

use super::support::*;
use crate::membership::agreement::BootstrapAgreement;
use crate::types::MemberInfo;
use crate::{BootstrapState, RaftError};

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_works_in_any_order_and_across_restarts() {
    for order in [[0, 1, 2], [2, 0, 1]] {
        let mut cluster = Cluster::new(3, |_| {});
        cluster.start(order[0]).await;
        cluster.start(order[1]).await;
        let waiting = |f: &BootstrapState| {
            matches!(
                f,
                BootstrapState::Waiting { waiting } if waiting.len() == 1
            )
        };
        for node in &order[..2] {
            let bootstrap = cluster.replica(*node).watch_bootstrap_state();
            wait_for_value("two of three to wait for the third", bootstrap, waiting).await;
        }

        cluster.stop(order[0]).await;
        cluster.start(order[2]).await;
        cluster.start(order[0]).await;
        cluster.wait_bootstrapped().await;

        let results: Vec<_> = cluster
            .nodes
            .iter()
            .map(|n| n.replica().watch_bootstrap_state().borrow().clone())
            .collect();
        assert!(
            results.iter().all(|f| matches!(f, BootstrapState::Done { .. }) && *f == results[0]),
            "{results:?}"
        );
        for node in 0..3 {
            let members = cluster.replica(node).members();
            assert_eq!(members.iter().filter(|m| m.voter).count(), 3);
            cluster.stop(node).await;
        }

        // Once a node has data, its list of initial members is ignored.
        for node in &mut cluster.nodes {
            node.start(|options| options.initial_cluster = vec!["nowhere.invalid:1".to_owned()])
                .await;
        }
        cluster.wait_bootstrapped().await;
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_works_when_all_start_at_once() {
    let mut cluster = Cluster::new(3, |_| {});
    let list: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    let starts = cluster.nodes.iter_mut().map(|node| {
        let list = list.clone();
        node.start(move |options| options.initial_cluster = list)
    });
    drop(futures::future::join_all(starts).await);
    cluster.wait_bootstrapped().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_folder_joins_without_a_vote() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let lost = cluster.follower(leader);
    cluster.stop(lost).await;
    cluster.nodes[lost].dir = tempfile::tempdir().unwrap();
    let replica = cluster.start(lost).await;
    replica.wait_bootstrapped(TEST_TIMEOUT).await.unwrap();
    let members = cluster.replica(leader).members();
    assert!(members.iter().any(|member| member.node == replica.node() && !member.voter));
    submit_one(cluster.replica(leader)).await.unwrap();
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_or_missing_initial_members_do_not_bootstrap() {
    let mut alone = Node::new();
    let (_other, address) = bind();
    // The list names only another node, which has a different list. That difference is reported
    // first.
    let mut other = Node::new();
    let others = other.address.to_string();
    let list = vec![others.clone()];
    let theirs = other
        .start(|options| options.initial_cluster = vec![others.clone(), address.to_string()])
        .await;
    let replica = alone.start(|options| options.initial_cluster = list).await;

    let bootstrap = replica.watch_bootstrap_state();
    let waits = |f: &BootstrapState| {
        matches!(
            f,
            BootstrapState::Waiting { waiting } if waiting.iter().any(
                |w| w.contains("other initial members")
            )
        )
    };
    wait_for_value("the other list to be seen", bootstrap, waits).await;
    drop((replica, theirs));
    alone.stop().await;
    other.stop().await;

    let empty = alone.start(|_| {}).await;
    assert!(matches!(empty.wait_bootstrapped(TEST_TIMEOUT).await, Err(RaftError::Bootstrap(_))));
    drop(empty);
    alone.stop().await;
}

/// Prepares the data folders as after a crash of all nodes: `agreed` of them had stored the
/// agreement, `belong` had adopted the cluster id.
fn crash_during_bootstrap(cluster: &Cluster, agreed: usize, belong: usize, begun: bool) {
    let folders: Vec<DataDir> =
        cluster.nodes.iter().map(|n| DataDir::open(n.dir.path()).unwrap()).collect();
    let addresses = |n: &Node| MemberInfo {
        peer_address: n.address.to_string(),
        client_address: "somewhere:7400".to_owned(),
        key: node_key(n.dir.path()).hash(),
        ..MemberInfo::default()
    };
    let nodes = cluster.nodes.iter().zip(&folders);
    let member_addresses: BTreeMap<u64, MemberInfo> =
        nodes.map(|(n, folder)| (folder.identity().node.0, addresses(n))).collect();
    let mut agreement = BootstrapAgreement::new(member_addresses);
    agreement.begun = begun;

    for folder in &folders[..agreed] {
        folder.save_bootstrap_agreement(&agreement.encode()).unwrap();
    }
    for folder in &folders[..belong] {
        folder.set_cluster(agreement.cluster_id()).unwrap();
    }
}

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_at_any_step_of_bootstrap_is_harmless() {
    for (agreed, belong) in [(1, 0), (3, 0), (3, 1), (3, 3)] {
        let mut cluster = Cluster::new(3, |_| {});
        crash_during_bootstrap(&cluster, agreed, belong, false);
        for node in 0..3 {
            cluster.start(node).await;
        }
        cluster.wait_bootstrapped().await;
        let leader = cluster.leader().await;
        submit_one(cluster.replica(leader)).await.unwrap();
        cluster.stop_all().await;
    }
}

fn reports_empty_log(state: &BootstrapState) -> bool {
    matches!(state, BootstrapState::Failed { reason } if reason.contains("log is empty"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_fails_on_node_that_lost_its_log() {
    let mut cluster = Cluster::new(1, |_| {});
    crash_during_bootstrap(&cluster, 1, 1, true);
    let replica = cluster.start(0).await;
    wait_for_value("the refusal", replica.watch_bootstrap_state(), reports_empty_log).await;
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_log_neither_votes_nor_follows() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let lost = cluster.follower(leader);
    cluster.stop(lost).await;
    std::fs::remove_dir_all(cluster.nodes[lost].dir.path().join("groups")).unwrap();
    // The leader sends it messages all the time.
    let replica = cluster.start(lost).await;
    wait_for_value("the refusal", replica.watch_bootstrap_state(), reports_empty_log).await;
    assert!(replica.core().log_store.vote().is_none());
    drop(replica);
    cluster.stop_all().await;
}
