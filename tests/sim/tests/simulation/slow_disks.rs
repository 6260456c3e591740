//! Elections on disks that take a long time for each sync.
//!
//! Tier: prove.

use std::sync::Arc;
use std::time::Duration;

use sched_sim::{ClusterSetup, Environment, Host};
use tokio::time::{Instant, sleep};

use crate::run::block_on_seeded_runtime;

/// Time of a slow sync: more than an election timeout.
const SLOW_SYNC_MS: u64 = 1500;
/// Interval between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a test on several clusters.
pub(crate) fn run_on_clusters(nodes: u64, test: impl AsyncFn(&[Arc<Host>])) {
    for seed in 0..5u64 {
        block_on_seeded_runtime(seed, async {
            Environment::install(seed, None);
            // The log is purged all the time.
            let setup = ClusterSetup { nodes, snapshot_entries: 5, log_keep_entries: 2 };
            let hosts: Vec<Arc<Host>> = (1..=setup.nodes).map(|id| Host::new(id, setup)).collect();
            for host in &hosts {
                host.start().await;
            }
            test(&hosts).await;
        });
    }
}

pub(crate) async fn wait_for_leader(hosts: &[Arc<Host>], within: Duration) -> &Arc<Host> {
    let until = Instant::now() + within;
    loop {
        if let Some(leader) = hosts.iter().find(|host| host.is_leader()) {
            return leader;
        }
        assert!(Instant::now() < until, "no leader within {within:?}");
        sleep(POLL_INTERVAL).await;
    }
}

#[test]
fn leader_keeps_leadership_and_confirms_heartbeats_while_all_disks_are_slow() {
    run_on_clusters(3, async |hosts| {
        let replica =
            wait_for_leader(hosts, Duration::from_secs(10)).await.replica().expect("it runs");
        let before = replica.metrics();
        for host in hosts {
            host.disk.slow_down(SLOW_SYNC_MS);
        }
        let writer = replica.clone();
        let writes = tokio::spawn(async move {
            for _ in 0..15 {
                let beat =
                    sched_core::command::CommandWithOrigin::from_leader(sched_core::Command::Beat);
                let answers = writer.propose_internal(vec![beat]).await;
                assert!(answers.iter().all(Result::is_ok), "{answers:?}");
            }
        });
        while !writes.is_finished() {
            let asked = Instant::now();
            replica.confirm_leadership().await.expect("it is confirmed");
            assert!(asked.elapsed() < Duration::from_millis(200), "{:?}", asked.elapsed());
            sleep(10 * POLL_INTERVAL).await;
        }
        writes.await.expect("all writes succeed");
        let after = replica.metrics();
        assert!(after.term == before.term && after.purged_index > before.purged_index, "{after:?}");
    });
}

#[test]
fn a_dead_leader_is_replaced_in_a_second_or_as_fast_as_the_disks_allow() {
    // Votes of the candidate, the voter and the winner, and the first entry. A split vote costs
    // another round.
    for (sync_ms, within_ms) in [(0, 1600), (SLOW_SYNC_MS, 12 * SLOW_SYNC_MS)] {
        run_on_clusters(3, async |hosts| {
            let first = wait_for_leader(hosts, Duration::from_secs(10)).await;
            sleep(Duration::from_secs(3)).await;
            for host in hosts {
                host.disk.slow_down(sync_ms);
            }
            first.crash();
            wait_for_leader(hosts, Duration::from_millis(within_ms)).await;
        });
    }
}

#[test]
fn a_single_node_leads_after_a_few_syncs() {
    run_on_clusters(1, async |hosts| {
        let host = wait_for_leader(hosts, Duration::from_secs(10)).await;
        host.crash();
        host.disk.slow_down(SLOW_SYNC_MS);
        host.start().await;
        wait_for_leader(hosts, Duration::from_millis(12 * SLOW_SYNC_MS)).await;
    });
}
