//! Damaged files are detected by checksum and reported with their name and advice. The other nodes
//! continue.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::load::{SubmitMode, figures};
use sched_tests::{Cluster, Plan, Recorder, eventually, scenario};

use crate::{SCENARIO_TIMEOUT, run_on_data_folder};

/// Longest time for a node that cannot run to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn damaged_log_stops_only_its_node() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        figures::measure_enqueues(
            cluster,
            "something to damage",
            SubmitMode::Batch(32),
            Duration::from_secs(1),
        )
        .await?;
        let damaged = cluster.follower().await?;
        cluster.kill9(damaged).await?;
        ensure!(check(cluster, damaged).await?.0, "an undamaged folder passes the check");
        let file = largest_data_file(&cluster.nodes[damaged].data.join("groups/0/log"))?;
        flip_bits(&file)?;

        let name = file
            .file_name()
            .and_then(|name| name.to_str())
            .context("a file has a name")?
            .to_owned();
        let (fine, said) = check(cluster, damaged).await?;
        ensure!(!fine && said.contains(&name), "the check must name {name}: {said}");
        let seen = cluster.nodes[damaged].log()?.len();
        cluster.start(damaged)?;
        let status = cluster.wait_for_exit(damaged, EXIT_TIMEOUT).await?;
        let log = cluster.nodes[damaged].log()?;
        let said = log.get(seen..).context("a log only grows")?;
        ensure!(!status.success() && !said.contains("panicked"), "ended with {status}: {said}");
        ensure!(said.contains(&name), "the message must name {name}: {said}");
        cluster.run_sample_task().await
    });
}

/// With a damaged journal, a node's worker stays away. The node continues as a voter and gives
/// advice.
#[test]
fn damaged_journal_stops_only_the_worker() {
    let plan = Plan::nodes(3).not_started();
    scenario(plan, Duration::from_secs(240), async |cluster| {
        let mut labelled = cluster.nodes[0].arguments().to_vec();
        labelled.extend(["--labels".to_owned(), "journal=damaged".to_owned()]);
        cluster.nodes[0].set_arguments(labelled);
        cluster.start_all().await?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let once = recorder.argv_with_script("once", "exec sleep 600");
        let flags = ["--lease", "10s", "--require", "journal=damaged"];
        let once = format!("{}:1", cluster.enqueue_command(&flags, &once).await?);
        recorder.wait_for_starts("once", 1, EXIT_TIMEOUT).await?;
        cluster.kill9(0).await?;
        let journal = cluster.nodes[0].data.join("worker/journal");
        damage_journal(&journal)?;
        cluster.start_and_wait(0).await?;

        let log = cluster.nodes[0].log()?;
        ensure!(log.contains("worker not started") && log.contains("is damaged at byte"), "{log}");
        let path = journal.display().to_string();
        eventually("every page says it", EXIT_TIMEOUT, async || {
            for line in [&["status"][..], &["check"], &["workers"]] {
                let said = cluster.cli(line).await?;
                for part in
                    [path.as_str(), "is damaged at byte", "move the file away", "schedcli resolve"]
                {
                    ensure!(said.stdout.contains(part), "expected {part:?}: {said}");
                }
            }
            let worker = worker(cluster, "n1").await?;
            ensure!(worker["state"] == "FAULTY", "{worker}");
            Ok(())
        })
        .await?;
        ensure!(cluster.cli(&["check"]).await?.code == 1, "the check finds nothing wrong");
        for (node, faulty) in [(0, 1.0), (1, 0.0)] {
            ensure!(cluster.nodes[node].metric("sched_worker_faulty").await? == faulty);
        }
        // The run starts at most once.
        cluster.wait_for_state(&once, "LOST", EXIT_TIMEOUT).await?;
        // The node's vote is needed for a quorum.
        cluster.kill9(1).await?;
        cluster.run_sample_task().await?;
        cluster.start(1)?;

        // Follow the advice: move the file away and restart.
        cluster.sigterm(0).await?;
        std::fs::rename(&journal, cluster.file("journal.damaged"))?;
        cluster.start_and_wait(0).await?;
        eventually("its worker is back, as a new one", EXIT_TIMEOUT, async || {
            let worker = worker(cluster, "n1").await?;
            ensure!(worker["state"] == "CONNECTED" && worker["fault"].is_null(), "{worker}");
            ensure!(cluster.nodes[0].metric("sched_worker_faulty").await? == 0.0);
            Ok(())
        })
        .await?;
        let line = ["enqueue", "--require", "journal=damaged", "--sample", "ok", "--wait"];
        cluster.cli_ok(&line).await?;
        cluster.cli_ok(&["resolve", &once, "--as", "failed"]).await?;
        let run = cluster.json(&["get", &once]).await?;
        ensure!(run["state"] == "FAILED", "{run}");
        ensure!(recorder.starts().len() == 1, "started again: {:?}", recorder.starts());
        Ok(())
    });
}

async fn worker(cluster: &Cluster, name: &str) -> Result<serde_json::Value> {
    let workers = cluster.json(&["workers"]).await?;
    let found = crate::rows(&workers)?.iter().find(|worker| worker["name"] == name);
    found.cloned().with_context(|| format!("no {name} among {workers}"))
}

/// Flips a bit in the first block, in place: a new file would count as a copy.
fn damage_journal(journal: &Path) -> Result<()> {
    let mut bytes = std::fs::read(journal)?;
    bytes[40] ^= 1;
    let file = std::fs::OpenOptions::new().write(true).open(journal)?;
    Ok(std::os::unix::fs::FileExt::write_all_at(&file, &bytes, 0)?)
}

/// Runs `schednode check` on a node's folder.
async fn check(cluster: &Cluster, node: usize) -> Result<(bool, String)> {
    run_on_data_folder(&["check"], &cluster.nodes[node].data).await
}

/// Returns the largest data file.
fn largest_data_file(folder: &Path) -> Result<PathBuf> {
    let mut found = Vec::new();
    walk(folder, &mut found)?;
    found.sort();
    found.pop().map(|(_, path)| path).with_context(|| format!("no files in {}", folder.display()))
}

fn walk(folder: &Path, found: &mut Vec<(u64, PathBuf)>) -> Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            walk(&path, found)?;
        } else if path.extension().is_some_and(|ending| ending == "log" || ending == "sst") {
            found.push((std::fs::metadata(&path)?.len(), path));
        }
    }
    Ok(())
}

/// Flips some bits in the middle of a file.
fn flip_bits(file: &Path) -> Result<()> {
    let mut bytes = std::fs::read(file)?;
    let middle = bytes.len() / 2;
    ensure!(middle > 1024, "{} has only {} bytes", file.display(), bytes.len());
    bytes[middle] ^= 0x55;
    Ok(std::fs::write(file, bytes)?)
}
