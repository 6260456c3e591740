//! Backups: a restored cluster repeats nothing, incomplete files write nothing, and the cluster
//! makes backups by itself.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::cli::USAGE;
use sched_tests::{Cluster, Plan, Recorder, Site, ports, scenario};
use sched_trust::ClusterKey;
use serde_json::json;

use crate::{SCENARIO_TIMEOUT, rows, run_on_data_folder};

/// Timeout for a run that has lost its worker to start again.
const RUN_RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `schednode restore`. Returns whether it succeeded, and what it said.
async fn restore(file: &Path, data: &Path) -> Result<(bool, String)> {
    run_on_data_folder(&["restore", path_to_str(file)?], data).await
}

/// Restores a backup and starts the new cluster, which has the cluster key of the old one.
async fn start_restored_cluster(old: &Cluster, file: &Path) -> Result<Cluster> {
    let mut new = Cluster::new(Plan::empty()).await?;
    new.use_key(&ClusterKey::read(&old.keys.file()?)?.context("the cluster key")?)?;
    let ports = ports::free(2)?;
    let mut site = Site::new(format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let data = new.file("restored");
    site.data = Some(data.clone());
    new.add_initial_nodes(Plan::empty().with_sites(vec![site]))?;
    let (success, said) = restore(file, &data).await?;
    ensure!(success && said.contains("schedcli start"), "{said}");
    // It is in the backup.
    new.nodes[0].without_key();
    new.start(0)?;
    new.wait_until_ready().await?;
    Ok(new)
}

fn path_to_str(path: &Path) -> Result<&str> {
    path.to_str().context("the path is text")
}

#[test]
fn restored_cluster_waits_for_start_command_and_repeats_no_run() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let deliveries = ["at-most-once", "at-least-once"];
        for delivery in deliveries {
            let script = recorder.argv_with_script(delivery, "exec sleep 300");
            cluster.enqueue_command(&["--name", delivery, "--delivery", delivery], &script).await?;
            recorder.wait_for_starts(delivery, 1, RUN_RESTART_TIMEOUT).await?;
        }
        cluster.enqueue(&["--name", "later", "--in", "1h", "--sample", "ok"]).await?;
        let file = cluster.file("backup");
        let leader = cluster.leader().await?;
        let made = cluster.file("made");
        let reply = cluster.json_at(leader, &["cluster", "backup", path_to_str(&file)?]).await?;
        ensure!(reply["bytes"] == fs::metadata(&file)?.len(), "{reply}");
        let follower = cluster.follower().await?;
        cluster.cli_ok_at(follower, &["cluster", "backup", path_to_str(&made)?]).await?;

        // Both clusters live, and only the old one does anything.
        let new = start_restored_cluster(cluster, &file).await?;
        let status = new.json(&["status"]).await?;
        ensure!(status["state"] == "SHUTDOWN", "{status}");
        let tasks = new.json(&["list"]).await?;
        ensure!(rows(&tasks)?.len() == 3, "{tasks}");
        let lost = new.json(&["runs", "--state", "lost"]).await?;
        ensure!(rows(&lost)?.len() == 1, "{lost}");

        for node in 0..3 {
            cluster.kill9(node).await?;
        }
        new.cli_ok(&["start"]).await?;
        let starts = recorder.wait_for_starts("at-least-once", 2, RUN_RESTART_TIMEOUT).await?;
        ensure!(starts[0].token != starts[1].token, "{starts:?}");
        ensure!(recorder.starts_by_note()["at-most-once"].len() == 1, "{:?}", recorder.starts());
        new.cli_ok(&["resolve", "at-most-once:1", "--as", "finished"]).await?;
        new.run_sample_task().await
    });
}

#[test]
fn restore_lists_or_revokes_tokens_and_repeats_no_id() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let create = ["token", "create", "leaver", "--role", "admin", "--program"];
        cluster.cli_ok(&create).await?;
        let file = cluster.file("backup");
        cluster.cli_ok(&["cluster", "backup", path_to_str(&file)?]).await?;
        let task = cluster.enqueue(&["--manual", "--sample", "ok"]).await?;
        let token = cluster.json(&create).await?["id"].as_u64();

        let (success, said) = restore(&file, &cluster.file("kept")).await?;
        ensure!(success && said.contains("\"leaver\" (admin)"), "{said}");
        let revoking = ["restore", path_to_str(&file)?, "--revoke-tokens"];
        let (success, said) = run_on_data_folder(&revoking, &cluster.file("revoked")).await?;
        ensure!(success && !said.contains("leaver"), "{said}");

        let new = start_restored_cluster(cluster, &file).await?;
        let next = new.enqueue(&["--manual", "--sample", "ok"]).await?;
        ensure!(next > task, "task {next} after task {task}");
        let next = new.json(&create).await?["id"].as_u64();
        ensure!(next > token, "token {next:?} after token {token:?}");
        Ok(())
    });
}

#[test]
fn incomplete_and_existing_files_are_refused() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let file = cluster.file("backup");
        let new = cluster.file("new");
        cluster.cli_ok(&["cluster", "backup", path_to_str(&file)?]).await?;
        let again = cluster.cli(&["cluster", "backup", path_to_str(&file)?]).await?;
        again.expect_failure(USAGE, &["exists already"])?;
        let printed = cluster.cli_ok(&["cluster", "backup", "-"]).await?;
        ensure!(printed.starts_with("sched backup 1\n"), "{printed:.100}");

        let (success, said) = restore(&file, &cluster.nodes[0].data).await?;
        ensure!(!success && said.contains("empty folder"), "{said}");
        let bytes = fs::read(&file)?;
        fs::write(&file, &bytes[..bytes.len() / 2])?;
        let (success, said) = restore(&file, &new).await?;
        ensure!(!success && said.contains("cut off") && !new.exists(), "{said}");
        Ok(())
    });
}

#[test]
fn last_surviving_node_can_make_a_restorable_backup() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--name", "later", "--in", "1h", "--sample", "ok"]).await?;
        // It led, so it has everything that was acknowledged.
        let last = cluster.leader().await?;
        for node in (0..3).filter(|node| *node != last) {
            cluster.kill9(node).await?;
        }
        let file = cluster.file("backup");
        cluster.cli_ok_at(last, &["cluster", "backup", path_to_str(&file)?]).await?;
        cluster.kill9(last).await?;
        let new = start_restored_cluster(cluster, &file).await?;
        new.cli_ok(&["start"]).await?;
        new.cli_ok(&["get", "later"]).await.map(drop)
    });
}

#[test]
fn the_cluster_makes_backups_and_keeps_the_newest() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let folder = cluster.file("backups");
        let order = json!({"backup": folder, "keep": 2}).to_string();
        let line = ["--name", "nightly", "--manual", "--queue", "sched.node", "--payload", &order];
        cluster.enqueue(&line).await?;
        for _ in 0..3 {
            cluster.cli_ok(&["run", "nightly", "--wait"]).await?;
        }
        let mut files: Vec<_> =
            fs::read_dir(&folder)?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
        files.sort();
        ensure!(files.len() == 2, "{files:?}");
        let said = cluster.cli_ok(&["logs", "nightly"]).await?;
        ensure!(said.contains("deleted"), "{said}");
        let new = start_restored_cluster(cluster, &files[1]).await?;
        let tasks = new.json(&["list"]).await?;
        ensure!(rows(&tasks)?.len() == 1, "{tasks}");

        let wrong =
            ["--queue", "sched.node", "--payload", r#"{"backup": "relative"}"#, "--tries", "1"];
        let id = cluster.enqueue(&wrong).await?.to_string();
        cluster.cli(&["wait", &id]).await?;
        let run = cluster.json(&["get", &format!("{id}:1")]).await?.to_string();
        ensure!(run.contains("absolute folder"), "{run}");
        Ok(())
    });
}
