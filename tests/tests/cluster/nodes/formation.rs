//! Cluster bootstrap, and data folders that a node rejects.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, eventually, http, scenario};

use crate::SCENARIO_TIMEOUT;

/// Longest time for a node that cannot run to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn cluster_forms_in_any_order_and_despite_a_restart() {
    scenario(Plan::nodes(3).not_started(), SCENARIO_TIMEOUT, async |cluster| {
        cluster.start(2)?;
        wait_until_forming(cluster, 2).await?;
        cluster.start(0)?;
        wait_until_forming(cluster, 0).await?;
        // Nothing is decided before all three nodes are up, so a killed node loses nothing.
        cluster.kill9(2).await?;
        cluster.start(1)?;
        wait_until_forming(cluster, 1).await?;
        cluster.start_and_wait(2).await?;
        check_nodes_agree(cluster).await.map(drop)
    });
}

#[test]
fn cluster_forms_despite_kills_at_any_time() {
    scenario(Plan::nodes(3).not_started(), SCENARIO_TIMEOUT, async |cluster| {
        for index in 0..3 {
            cluster.start(index)?;
        }
        for victim in [0, 1, 2] {
            // As soon as it responds, in the middle of the bootstrap.
            wait_until_live(cluster, victim).await?;
            cluster.kill9(victim).await?;
            cluster.start(victim)?;
        }
        cluster.wait_until_ready().await?;
        check_nodes_agree(cluster).await.map(drop)
    });
}

#[test]
fn initial_members_are_ignored_with_existing_data() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let before = check_nodes_agree(cluster).await?;
        let id = cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await?.to_string();
        for index in 0..3 {
            cluster.sigterm(index).await?;
            // Only itself: with an empty data folder it would form a cluster of one.
            let alone = vec!["--initial-cluster".to_owned(), cluster.nodes[index].peer.clone()];
            cluster.nodes[index].set_arguments(alone);
        }
        cluster.start_all().await?;
        ensure!(check_nodes_agree(cluster).await? == before, "another cluster was formed");
        cluster.cli_ok(&["get", &id]).await.map(drop)
    });
}

#[test]
fn wiped_node_replaces_its_predecessor_with_the_same_settings() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let before = check_nodes_agree(cluster).await?;
        let wiped = cluster.follower().await?;
        cluster.kill9(wiped).await?;
        std::fs::remove_dir_all(&cluster.nodes[wiped].data)?;
        cluster.start(wiped)?;
        eventually("the new node has replaced the lost one", SCENARIO_TIMEOUT / 2, async || {
            let nodes = cluster.json(&["cluster", "nodes"]).await?;
            let id = cluster.nodes[wiped].id()?.to_string();
            let rows = nodes.as_array().context("no list of nodes")?;
            let votes = rows.iter().any(|row| row["id"] == id && row["role"] != "LEARNER");
            ensure!(rows.len() == 3 && votes, "{nodes}");
            // The leader can promote the node before the node has noticed that its join is
            // complete.
            ensure!(
                !cluster.nodes[wiped].status().await?.cluster.is_empty(),
                "it is still joining"
            );
            Ok(())
        })
        .await?;
        for node in &cluster.nodes[..3] {
            ensure!(node.status().await?.cluster == before, "the cluster has changed");
        }
        cluster.cli_ok(&["enqueue", "--in", "1h", "--sample", "ok"]).await.map(drop)
    });
}

#[test]
fn data_folder_in_use_or_with_foreign_files_is_rejected() {
    scenario(Plan::nodes(2).not_started(), SCENARIO_TIMEOUT, async |cluster| {
        // A second process with the data folder of the first.
        cluster.start(0)?;
        wait_until_live(cluster, 0).await?;
        let first = cluster.nodes[0].data.clone();
        let own = std::mem::replace(&mut cluster.nodes[1].data, first.clone());
        let folder = first.display().to_string();
        cluster.expect_start_failure(1, &[&folder, "in use"]).await?;

        // A folder with foreign files.
        cluster.nodes[1].data = own.clone();
        std::fs::create_dir_all(&own)?;
        std::fs::write(own.join("IDENTITY"), "not one of ours")?;
        cluster.expect_start_failure(1, &["IDENTITY"]).await?;
        std::fs::remove_file(own.join("IDENTITY"))?;
        std::fs::write(own.join("holiday.jpg"), "also not one of ours")?;
        cluster.expect_start_failure(1, &["holiday.jpg"]).await
    });
}

#[test]
fn single_node_forms_a_cluster() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["enqueue", "--in", "100ms", "--sample", "ok", "--wait"]).await?;
        cluster.kill9(0).await?;
        cluster.start_and_wait(0).await?;
        let done = cluster.json(&["list", "--state", "FINISHED"]).await?;
        ensure!(crate::rows(&done)?.len() == 1, "the finished task is gone: {done}");
        Ok(())
    });
}

/// Waits until a node responds.
async fn wait_until_live(cluster: &mut Cluster, index: usize) -> Result<()> {
    eventually("the node answers", EXIT_TIMEOUT, async || {
        cluster.nodes[index].check_alive()?;
        ensure!(http::get(&cluster.nodes[index].client, "/livez").await?.0 == 200, "not alive");
        Ok(())
    })
    .await
}

/// Waits until a node responds, and checks that it reports the bootstrap.
async fn wait_until_forming(cluster: &mut Cluster, index: usize) -> Result<()> {
    wait_until_live(cluster, index).await?;
    let (status, body) = http::get(&cluster.nodes[index].client, "/readyz").await?;
    ensure!(
        status == 503 && body.contains("forming"),
        "expected a cluster that is forming: {status} {body}"
    );
    Ok(())
}

/// Checks that all nodes report the same cluster and leader, and that all are members. Returns the
/// cluster's id.
async fn check_nodes_agree(cluster: &Cluster) -> Result<String> {
    let leader = cluster.leader().await?;
    let expected = cluster.nodes[leader].status().await?;
    ensure!(expected.nodes.len() == cluster.nodes.len(), "members: {:?}", expected.nodes);
    for node in &cluster.nodes {
        let status = node.status().await?;
        ensure!(
            status.cluster == expected.cluster,
            "{} is in cluster {}",
            node.name,
            status.cluster
        );
        ensure!(status.leader == expected.leader, "{} follows {:?}", node.name, status.leader);
    }
    Ok(expected.cluster)
}
