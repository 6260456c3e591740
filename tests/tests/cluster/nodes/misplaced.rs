//! A node or worker with the data folder of another cluster is rejected, logs the reason and
//! advice, and does not disturb the cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, Worker, eventually, http, scenario};

use crate::SCENARIO_TIMEOUT;

/// Timeout for expected events. Nodes exchange messages several times a second.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Metric of the rejected node.
const REFUSED_BY_PEERS_METRIC: &str = "sched_refused_by_peers_total";

#[test]
fn node_with_folder_of_another_cluster_is_rejected() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let former = cluster.nodes[0].status().await?.cluster;
        cluster.enqueue(&["--name", "of-the-former", "--in", "1h", "--sample", "ok"]).await?;
        for index in 0..3 {
            cluster.sigterm(index).await?;
            std::fs::rename(&cluster.nodes[index].data, former_folder(cluster, index))?;
        }
        // Bootstrap another cluster at the same addresses.
        cluster.start_all().await?;
        let leader = cluster.leader().await?;
        let before = cluster.nodes[leader].status().await?;
        ensure!(before.cluster != former, "the same cluster again");
        let stray = cluster.follower().await?;
        cluster.sigterm(stray).await?;
        let own = cluster.file("its-own");
        std::fs::rename(&cluster.nodes[stray].data, &own)?;
        std::fs::rename(former_folder(cluster, stray), &cluster.nodes[stray].data)?;
        let seen = cluster.nodes[stray].log()?.len();
        cluster.start(stray)?;
        check_node_reports_refusal(cluster, stray, seen).await?;
        // The leader finds another node at the address of its member, reports that, and continues.
        eventually("the leader reports it", EVENT_TIMEOUT, async || {
            ensure!(
                log_has_advice(&cluster.nodes[leader].log()?),
                "the log of the leader does not"
            );
            let check = cluster.cli_at(leader, &["check"]).await?;
            ensure!(
                check.code == 1 && check.stdout.contains("refuses this node's messages"),
                "{check}"
            );
            ensure!(cluster.nodes[leader].metric(REFUSED_BY_PEERS_METRIC).await? > 0.0);
            Ok(())
        })
        .await?;
        cluster.cli_ok_at(leader, &["enqueue", "--sample", "ok", "--wait"]).await?;
        let tasks = cluster.json(&["list", "--limit", "0"]).await?;
        ensure!(crate::rows(&tasks)?.len() == 1, "tasks of another cluster: {tasks}");
        ensure!(cluster.nodes[leader].status().await?.cluster == before.cluster);

        // With its own folder, the node works again.
        cluster.sigterm(stray).await?;
        std::fs::rename(&cluster.nodes[stray].data, cluster.file("no-longer-needed"))?;
        std::fs::rename(&own, &cluster.nodes[stray].data)?;
        cluster.start_and_wait(stray).await?;
        eventually("nothing is refused any more", EVENT_TIMEOUT, async || {
            let said = cluster.cli(&["check"]).await?.stdout;
            ensure!(!said.contains("refuses"), "{said}");
            Ok(())
        })
        .await
    });
}

fn former_folder(cluster: &Cluster, index: usize) -> std::path::PathBuf {
    cluster.file(&format!("former-{index}"))
}

/// Whether a log says that a member is another node, and what to do.
fn log_has_advice(log: &str) -> bool {
    let mut lines = log.lines();
    let line = lines.find(|line| line.contains("a member refuses this node's messages"));
    line.is_some_and(|line| line.contains("its own folder") && line.contains("--join"))
}

/// Checks that the node reports the problem and advice in its log, health pages and metrics.
async fn check_node_reports_refusal(
    cluster: &mut Cluster,
    stray: usize,
    seen: usize,
) -> Result<()> {
    eventually("the node says what is wrong with it", EVENT_TIMEOUT, async || {
        let node = &mut cluster.nodes[stray];
        node.check_alive()?;
        let log = node.log()?;
        let said = log.get(seen..).context("a log only grows")?;
        ensure!(log_has_advice(said), "no advice in: {said}");
        let (status, body) = http::get(&node.client, "/readyz").await?;
        ensure!(status == 503 && body.contains("refuses this node"), "{status} {body}");
        ensure!(node.metric(REFUSED_BY_PEERS_METRIC).await? > 0.0, "it does not count them");
        Ok(())
    })
    .await?;
    let check = cluster.cli_at(stray, &["check"]).await?;
    ensure!(check.code == 1 && check.stdout.contains("refuses this node's messages"), "{check}");
    Ok(())
}

#[test]
fn worker_with_folder_of_another_cluster_is_refused_with_advice() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut other = Cluster::new(Plan::nodes(1)).await?;
        let here = cluster.nodes[0].status().await?.cluster;
        let there = other.nodes[0].status().await?.cluster;
        let mut worker = Worker::new(cluster, "a1", &[]);
        worker.start(cluster)?;
        wait_for_connected_worker(cluster).await?;
        worker.signal(rustix::process::Signal::TERM)?;
        worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;

        let mut stray = Worker::new(&other, "a1", &[]);
        stray.data.clone_from(&worker.data);
        stray.start(&mut other)?;
        eventually("the worker logs the refusal", EVENT_TIMEOUT, async || {
            let log = stray.log();
            for part in [here.as_str(), there.as_str(), "its own cluster", "empty folder"] {
                ensure!(log.contains(part), "expected {part:?} in: {log}");
            }
            ensure!(!log.contains("panicked"), "{log}");
            Ok(())
        })
        .await?;
        let workers = other.json(&["workers"]).await?;
        ensure!(crate::rows(&workers)?.iter().all(|worker| worker["name"] != "a1"), "{workers}");
        stray.kill9(&mut other).await?;
        // The folder still belongs to its cluster.
        worker.start(cluster)?;
        wait_for_connected_worker(cluster).await
    });
}

async fn wait_for_connected_worker(cluster: &Cluster) -> Result<()> {
    eventually("the worker is connected", EVENT_TIMEOUT, async || {
        let workers = cluster.json(&["workers"]).await?;
        let found = crate::rows(&workers)?
            .iter()
            .any(|worker| worker["name"] == "a1" && worker["state"] == "CONNECTED");
        ensure!(found, "{workers}");
        Ok(())
    })
    .await
}
