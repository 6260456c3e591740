//! Nodes that are restored from snapshots of different ages. The simulation tries the orders and
//! ages. This test shows the wiring: the restart, the folder that is kept, and the alarm.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use sched_tests::{Cluster, Plan, eventually, scenario};

use crate::SCENARIO_TIMEOUT;

const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

// Tier: ci.
#[test]
fn node_with_a_later_copy_keeps_its_data_aside_and_follows_the_majority() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        create_task(cluster, "kept").await?;
        stop_all(cluster).await?;
        let copies = [copy_data(cluster, 0)?, copy_data(cluster, 1)?];

        cluster.start_all().await?;
        let lost_id = create_task(cluster, "lost").await?;
        cluster.cli_ok_at(2, &["get", "lost"]).await?;
        stop_all(cluster).await?;

        // Two nodes go on from their copies, and only then does the third one start.
        for (index, copy) in copies.iter().enumerate() {
            std::fs::remove_dir_all(&cluster.nodes[index].data)?;
            std::fs::rename(copy, &cluster.nodes[index].data)?;
            cluster.start(index)?;
        }
        cluster.wait_until_ready().await?;
        create_task(cluster, "new").await?;
        cluster.start(2)?;
        cluster.nodes[2].wait_for_log("this node has rebuilt itself", EVENT_TIMEOUT).await?;

        let names = cluster.cli_ok_at(2, &["list"]).await?;
        let is_majoritys =
            names.contains("kept") && names.contains("new") && !names.contains("lost");
        ensure!(is_majoritys, "{names}");
        ensure!(create_task(cluster, "later").await? > lost_id + 1, "no ids were skipped");
        ensure!(cluster.nodes[2].data.join("forked/1/groups/0/log").is_dir(), "nothing was kept");

        let status = cluster.cli(&["status"]).await?.stdout;
        ensure!(status.contains("the cluster has lost its changes"), "{status}");
        cluster.cli_ok(&["dismiss", "cluster:lost"]).await?;
        eventually("the alarm ends", EVENT_TIMEOUT, async || {
            let status = cluster.cli(&["status"]).await?.stdout;
            ensure!(!status.contains("has lost its changes"), "{status}");
            Ok(())
        })
        .await
    });
}

async fn create_task(cluster: &Cluster, name: &str) -> Result<u64> {
    cluster.enqueue(&["--name", name, "--in", "1h", "--sample", "ok"]).await
}

async fn stop_all(cluster: &mut Cluster) -> Result<()> {
    for index in 0..cluster.nodes.len() {
        cluster.sigterm(index).await?;
    }
    Ok(())
}

/// Copies the data folder of a stopped node, and returns the path of the copy.
fn copy_data(cluster: &Cluster, index: usize) -> Result<PathBuf> {
    let data: &Path = &cluster.nodes[index].data;
    let copy = cluster.file(&format!("copy-{index}"));

    let status = Command::new("cp").arg("-a").arg(data).arg(&copy).status()?;
    ensure!(status.success(), "cp: {status}");
    Ok(copy)
}
