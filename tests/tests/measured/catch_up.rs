//! A node that missed purged log entries catches up by snapshot, under load.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::load::{Arrival, Enqueue, SubmitMode};
use sched_tests::{Cluster, Plan, promptly, scenario};
use tokio_util::sync::CancellationToken;

/// Small, for a snapshot every few seconds.
const SNAPSHOT_ENTRIES: &str = "200";
/// Large tasks, because the log keeps 64 MiB behind its snapshot for nodes that were briefly away.
const PAYLOAD_BYTES: usize = 56 * 1024;
const CALLERS: usize = 8;
/// Longest time for the load, which normally ends when the node has caught up.
const LOAD_TIME_MAX: Duration = Duration::from_secs(120);

#[test]
fn node_behind_the_purged_log_catches_up_by_snapshot_under_load() {
    let plan = Plan::nodes(3).with_option("--snapshot-entries", SNAPSHOT_ENTRIES);
    scenario(plan, Duration::from_secs(180), async |cluster| {
        let away = cluster.follower().await?;
        let leader = cluster.leader().await?;
        cluster.kill9(away).await?;
        let missed = cluster.nodes[leader].metric("sched_log_last_index").await?;
        let stop = CancellationToken::new();
        let load = Enqueue {
            endpoints: vec![cluster.nodes[leader].client.clone()],
            token: cluster.keys.admin().clone(),
            callers: CALLERS,
            connections: 1,
            payload: PAYLOAD_BYTES,
            way: SubmitMode::Unary,
            arrival: Arrival::Closed,
            warm_up: Duration::ZERO,
            duration: LOAD_TIME_MAX,
            stop: stop.clone(),
            pids: Vec::new(),
        };
        let load = tokio::spawn(async move { load.run("background").await });
        wait_for_log_purge(cluster, leader, missed).await?;
        cluster.start(away)?;
        wait_for_catch_up(cluster, away, leader).await?;
        ensure!(
            !load.is_finished(),
            "the load ended before the node had caught up, so the test is inconclusive"
        );
        stop.cancel();
        let report = load.await??;
        ensure!(report.errors == 0, "the load was disturbed: {report}");
        // Entries written after its return reach it as a follower.
        wait_for_catch_up(cluster, away, leader).await?;
        wait_for_equal_task_counts(cluster).await?;
        println!("caught up by snapshot under load; meanwhile: {report}");
        Ok(())
    });
}

/// Waits until the log entries that the node missed are purged.
async fn wait_for_log_purge(cluster: &Cluster, leader: usize, missed: f64) -> Result<()> {
    promptly("what was missed is purged", Duration::from_secs(60), async || {
        let purged = cluster.nodes[leader].metric("sched_log_purged_index").await?;
        ensure!(purged > missed, "purged up to {purged} of {missed}");
        Ok(())
    })
    .await
}

async fn wait_for_catch_up(cluster: &Cluster, node: usize, leader: usize) -> Result<()> {
    let node = &cluster.nodes[node];
    let goal = cluster.nodes[leader].metric("sched_log_committed_index").await?;
    promptly("the node holds what was committed", Duration::from_secs(40), async || {
        let applied = node.metric("sched_log_applied_index").await?;
        let installed = node.metric("sched_snapshots_installed_total").await?;
        ensure!(applied >= goal, "at entry {applied} of {goal}, {installed} snapshots installed");
        ensure!(installed >= 1.0, "it caught up without a snapshot: the log was not purged");
        Ok(())
    })
    .await
}

/// Waits until all nodes have the same number of tasks.
async fn wait_for_equal_task_counts(cluster: &Cluster) -> Result<()> {
    promptly("all nodes count the same tasks", Duration::from_secs(20), async || {
        let mut counts = Vec::new();
        for node in &cluster.nodes {
            counts.push(node.metric("sched_tasks").await.context("counting")?);
        }
        ensure!(counts[0] > 0.0 && counts.iter().all(|count| *count == counts[0]), "{counts:?}");
        Ok(())
    })
    .await
}
