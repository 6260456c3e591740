//! Key files that others could have read or placed, and a node that has lost its key.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use anyhow::{Context, ensure};
use sched_tests::keys::Keys;
use sched_tests::{Plan, scenario};
use sched_trust::{ClusterKey, paths};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT};

#[test]
fn key_files_that_others_can_read_are_refused() {
    scenario(Plan::nodes(1).not_started(), SCENARIO_TIMEOUT, async |cluster| {
        let key = cluster.keys.file()?;
        fs::set_permissions(&key, Permissions::from_mode(0o644))?;
        cluster
            .expect_start_failure(0, &["cluster.key", "other users have access", "chmod 600"])
            .await?;
        fs::set_permissions(&key, Permissions::from_mode(0o600))?;
        // Keys in a folder of someone else.
        let data = cluster.nodes[0].data.clone();
        if data.exists() {
            fs::remove_dir_all(&data)?;
        }
        fs::create_dir(&data)?;
        let elsewhere = cluster.file("elsewhere");
        fs::create_dir(&elsewhere)?;
        symlink(&elsewhere, data.join("keys"))?;
        cluster.expect_start_failure(0, &["keys"]).await?;
        ensure!(fs::read_dir(&elsewhere)?.next().is_none(), "a key was written there");
        fs::remove_file(data.join("keys"))?;
        cluster.start_and_wait(0).await?;
        for file in [paths::cluster_key_path(&data), paths::node_key_path(&data)] {
            let mode = fs::metadata(&file)?.permissions().mode() & 0o777;
            ensure!(mode == 0o600, "{}: {mode:o}", file.display());
        }
        Ok(())
    });
}

#[test]
fn a_node_without_its_cluster_key_gets_it_from_the_leader() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let node = cluster.follower().await?;
        cluster.sigterm(node).await?;
        let file = paths::cluster_key_path(&cluster.nodes[node].data);
        fs::remove_file(&file)?;
        cluster.nodes[node].without_key();
        cluster.start_and_wait(node).await?;
        let key = ClusterKey::read(&file)?.context("the node has no cluster key")?;
        ensure!(key.fingerprint() == cluster.keys.admin().cluster, "it has another key");
        cluster.cli_ok_at(node, &["enqueue", "--sample", "ok", "--wait"]).await.map(drop)
    });
}

#[test]
fn node_with_wrong_cluster_key_logs_the_join_failure() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let stranger = cluster.add(&[])?;
        let other = Keys::save(cluster.file("other-home"), &ClusterKey::generate()?)?;
        cluster.nodes[stranger].use_keys(&other)?;
        cluster.start(stranger)?;
        let node = &cluster.nodes[stranger];
        node.wait_for_log("has another cluster key", EVENT_TIMEOUT).await
    });
}
