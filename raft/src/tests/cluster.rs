//! Proposals, reads, elections, snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft::storage::RaftLogStorage;

use super::support::*;
use crate::core::RaftGroup;
use crate::forks::guard::Standing;
use crate::types::Vote;
use crate::{CommandOrigin, ProposeError, election};

fn keep_default_options(_: &mut crate::Options) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_keeps_acknowledged_tasks_after_restart() {
    let mut cluster = Cluster::start_and_bootstrap(1, keep_default_options).await;
    let tasks = submit_many(cluster.replica(0), 10).await;
    cluster.stop(0).await;
    cluster.start(0).await;
    cluster.leader().await;
    cluster.replica(0).read_barrier().await.unwrap();
    assert!(tasks.iter().all(|task| has_task(cluster.replica(0), *task)));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_entries_and_replicas_agree() {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    let leader = cluster.leader().await;
    let replica = cluster.replica(leader).clone();
    let before = replica.metrics();

    let callers = (0..64).map(|_| {
        let replica = replica.clone();
        tokio::spawn(async move {
            submit_many(&replica, 10).await;
        })
    });
    for caller in futures::future::join_all(callers).await {
        caller.unwrap();
    }

    let after = replica.metrics();
    assert_eq!(after.proposed_items - before.proposed_items, 640);
    assert!(
        after.proposed_entries - before.proposed_entries < 320,
        "commands must share entries under load: {after:?}"
    );

    for node in &cluster.nodes {
        node.replica().read_barrier().await.unwrap();
        assert_eq!(meta(node.replica()), meta(&replica));
        assert_eq!(meta(node.replica()).tasks, 640);
    }
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_call_is_answered_in_order() {
    let mut cluster = Cluster::start_and_bootstrap(1, keep_default_options).await;
    let replica = cluster.replica(0).clone();
    let again = new_request_key();
    let mut items: Vec<_> = (0..3000).map(|_| submit_item(new_request_key(), 10)).collect();
    items[0] = submit_item(again.clone(), 10);
    items[2999] = submit_item(again, 10);

    let tasks: Vec<_> = replica
        .propose(CommandOrigin::default(), items)
        .await
        .into_iter()
        .map(|a| task_id_from_reply(a).unwrap().0)
        .collect();
    assert_eq!(tasks[0], tasks[2999], "the same request is executed once");
    assert!(tasks[..2999].is_sorted());
    assert_eq!(meta(&replica).tasks, 2999);
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failure_neither_loses_nor_repeats_commands() {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    let mut acknowledged = Vec::new();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let replica = cluster.replica(leader).clone();
        let key = new_request_key();
        let first =
            task_id_from_reply(propose_one(&replica, submit_item(key.clone(), 10)).await).unwrap();
        acknowledged.push(first);
        acknowledged.extend(submit_many(&replica, 20).await);
        drop(replica);
        cluster.stop(leader).await;
        assert_eq!(
            submit_until_done(&cluster, key).await,
            first,
            "the answer is remembered by the next leader"
        );
        cluster.start(leader).await;
    }

    cluster.wait_bootstrapped().await;
    for node in &cluster.nodes {
        wait_until_readable(node.replica()).await;
        assert!(acknowledged.iter().all(|task| has_task(node.replica(), *task)));
        assert_eq!(meta(node.replica()).tasks, acknowledged.len() as u64);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_read_sees_acknowledged_tasks() {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    let leader = cluster.leader().await;
    let follower = cluster.replica(cluster.follower(leader)).clone();
    for _ in 0..50 {
        let task = submit_one(cluster.replica(leader)).await.unwrap();
        follower.read_barrier().await.unwrap();
        assert!(has_task(&follower, task));
    }
    let answer = propose_one(&follower, submit_item(new_request_key(), 10)).await;
    let expected = cluster.replica(leader).node();
    assert!(
        matches!(answer, Err(ProposeError::NotLeader { leader: Some(l) }) if l.node == expected)
    );
    drop(follower);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_succeeds_without_quorum() {
    let mut cluster = Cluster::start_and_bootstrap(3, |options| {
        options.propose_timeout_ms = 1_500;
        options.read_timeout_ms = 1_500;
    })
    .await;
    let leader = cluster.leader().await;
    for node in 0..3 {
        if node != leader {
            cluster.stop(node).await;
        }
    }
    let replica = cluster.replica(leader).clone();

    let answer = propose_one(&replica, submit_item(new_request_key(), 10)).await;
    assert!(
        matches!(answer, Err(ProposeError::Unknown { .. } | ProposeError::NotLeader { .. })),
        "{answer:?}"
    );
    assert!(replica.read_barrier().await.is_err());
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_begins_no_term() {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    let leader = cluster.leader().await;
    cluster.stop_all().await;

    let shortest_timeouts = |options: &mut crate::Options| {
        options.heartbeat_ms = 1;
        options.election_timeout_ms_min = 3;
        options.election_timeout_ms_max = 4;
    };
    let alone = cluster.nodes[leader].start(shortest_timeouts).await;
    let mut roles = alone.core().roles.subscribe();
    let term = roles.wait_for(|role| role.term > 0).await.unwrap().term;

    // openraft 0.10.2 has an election timer that ignores `enable_tick`. With these options, it
    // would fire every 48 ms.
    let election = roles.wait_for(|role| role.term > term);
    assert!(tokio::time::timeout(Duration::from_secs(1), election).await.is_err());
    drop(alone);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_needs_no_election_timeout() {
    let mut cluster = Cluster::start_and_bootstrap(3, |options| {
        options.election_timeout_ms_min = 600_000;
        options.election_timeout_ms_max = 700_000;
    })
    .await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        submit_one(cluster.replica(leader)).await.unwrap();
        cluster.replica(leader).transfer_leadership(Duration::from_secs(5)).await.unwrap();
        assert_ne!(cluster.leader().await, leader);
    }
    cluster.stop_all().await;
}

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_catches_up_by_snapshot_under_load() {
    let mut cluster = Cluster::start_and_bootstrap(3, |options| {
        options.snapshot_entries = 100;
        options.log_keep_entries = 10;
    })
    .await;
    let leader = cluster.leader().await;
    let away = cluster.follower(leader);
    cluster.stop(away).await;
    let replica = cluster.replica(leader).clone();

    submit_many(&replica, 400).await;
    replica.snapshot_now().await.unwrap().unwrap();
    wait_or_panic("the purge", async {
        let mut applied = replica.core().board.applied.subscribe();
        while replica.metrics().purged_index < 300 {
            submit_one(&replica).await.unwrap();
            let _ = applied.borrow_and_update();
        }
    })
    .await;

    let done = Arc::new(AtomicUsize::new(0));
    let load: Vec<_> = (0..8)
        .map(|_| {
            let replica = replica.clone();
            let done = done.clone();
            tokio::spawn(async move {
                for _ in 0..100 {
                    submit_one(&replica).await.unwrap();
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    let back = cluster.start(away).await;
    for task in load {
        task.await.unwrap();
    }

    wait_applied(&back, replica.metrics().applied_index).await;
    assert!(back.metrics().snapshots_installed >= 1, "{:?}", back.metrics());
    assert_eq!(meta(&back), meta(&replica));

    // The installed snapshot survives a restart.
    drop(back);
    cluster.stop(away).await;
    let back = cluster.start(away).await;
    wait_applied(&back, replica.metrics().applied_index).await;
    assert_eq!(meta(&back), meta(&replica));
    drop((back, replica));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn effects_reach_every_node() {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    let leader = cluster.leader().await;
    let mut effects: Vec<_> =
        cluster.nodes.iter().map(|node| node.replica().subscribe_to_effects()).collect();
    let task = submit_one(cluster.replica(leader)).await.unwrap();
    for effects in &mut effects {
        wait_or_panic("the hint", async {
            let changed = sched_core::LeaderHint::TaskChanged { task };
            while !effects.recv().await.unwrap().contains(&changed) {}
        })
        .await;
    }
    cluster.stop_all().await;
}

/// Makes the election timeout longer than any test.
fn disable_election_timeout(options: &mut crate::Options) {
    options.election_timeout_ms_min = 3_600_000;
    options.election_timeout_ms_max = 7_200_000;
}

/// Returns a cluster of three stopped nodes, and their indexes with the last leader at the end.
async fn stopped_cluster() -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::start_and_bootstrap(3, keep_default_options).await;
    for node in &cluster.nodes {
        wait_until_readable(node.replica()).await;
    }

    let leader = cluster.leader().await;
    let order = [(leader + 1) % 3, (leader + 2) % 3, leader];
    for node in order {
        cluster.stop(node).await;
    }
    (cluster, order)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_leader_needs_no_election_timeout_after_a_restart_of_all() {
    let (mut cluster, order @ [.., former_leader]) = stopped_cluster().await;

    for node in order {
        cluster.nodes[node].start(disable_election_timeout).await;
    }

    assert_eq!(cluster.leader().await, former_leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_vote_waits_until_the_voter_has_compared_itself_with_the_others() {
    let (mut cluster, [voter, slow_node, _]) = stopped_cluster().await;

    // A node binds its port before it opens its data, so the voter waits for its reply.
    let _silent_port = cluster.nodes[slow_node].bind_again().await;
    let core = cluster.nodes[voter].start(disable_election_timeout).await.core().clone();

    assert!(grants_pre_vote_to_former_leader(&core).await);
    drop(core);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_vote_is_denied_if_the_comparison_never_ends() {
    let (mut cluster, [voter, ..]) = stopped_cluster().await;
    let core = cluster.nodes[voter].start(keep_default_options).await.core().clone();

    // The comparison runs only once, so nothing changes this standing again.
    core.forks.wait_until_checked().await;
    core.forks.set_standing(Standing::Unchecked);

    assert!(!grants_pre_vote_to_former_leader(&core).await);
    drop(core);
    cluster.stop_all().await;
}

/// Asks a voter for a pre-vote in the name of its last leader, with a log that equals its own.
async fn grants_pre_vote_to_former_leader(core: &RaftGroup) -> bool {
    let former_leader = *core.timers.vote().unwrap().leader_id();
    let vote = Vote::new(former_leader.term + 1, former_leader.voted_for);
    let last_log = core.log.clone().get_log_state().await.unwrap().last_log_id;

    election::answer_pre_vote(core, &VoteRequest::new(vote, last_log)).await.vote_granted
}

// On one thread, no other async task runs between the end of the start and the assertion.
#[tokio::test(flavor = "current_thread")]
async fn replica_knows_its_voters_as_soon_as_it_has_started() {
    let (mut cluster, [node, ..]) = stopped_cluster().await;

    let replica = cluster.nodes[node].start(disable_election_timeout).await;

    assert_eq!(replica.core().membership().voter_ids().count(), 3);
    drop(replica);
    cluster.stop_all().await;
}
