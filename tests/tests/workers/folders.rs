//! Workers with copied, shared, restored or damaged data folders report the problem and do not
//! affect other workers' runs.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, Recorder, Worker, eventually, scenario};

use crate::lifecycle::{await_worker, is_connected, plan_without_slots, start_worker};

/// Timeout for expected events: workers wait ten seconds for a lock, and as long for a lease.
const EVENT_TIMEOUT: Duration = Duration::from_secs(40);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(180);

/// A run that ends when the test says so.
struct LongRun {
    run: String,
    go: std::path::PathBuf,
}

impl LongRun {
    async fn start(cluster: &Cluster, recorder: &Recorder, label: &str) -> Result<Self> {
        let go = cluster.file("go");
        let more = format!("until [ -e '{}' ]; do sleep 0.1; done", go.display());
        let argv = recorder.argv_with_script("long", &more);
        let run = format!("{}:1", cluster.enqueue_command(&["--require", label], &argv).await?);
        recorder.wait_for_starts("long", 1, EVENT_TIMEOUT).await?;
        Ok(Self { run, go })
    }

    /// Checks that the run is still on its worker, then lets it finish.
    async fn check_and_finish(
        self,
        cluster: &Cluster,
        recorder: &Recorder,
        on: &str,
    ) -> Result<()> {
        let run = cluster.json(&["get", &self.run]).await?;
        ensure!(run["state"] == "RUNNING" && run["worker"] == on && run["attempts"] == 1, "{run}");
        std::fs::write(&self.go, "")?;
        cluster.cli_ok(&["wait", &self.run]).await?;
        let run = cluster.json(&["get", &self.run]).await?;
        ensure!(run["state"] == "FINISHED" && run["stale_reports"] == 0, "{run}");
        let starts = recorder.starts_by_note().remove("long").unwrap_or_default();
        ensure!(starts.len() == 1, "{starts:?}");
        Ok(())
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(status.success(), "cp: {status}");
    Ok(())
}

/// Starts a worker that must exit with an error that contains all `parts`.
async fn expect_start_failure(
    cluster: &mut Cluster,
    worker: &mut Worker,
    parts: &[&str],
) -> Result<()> {
    let seen = worker.log().len();
    worker.start(cluster)?;
    let status = worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
    let log = worker.log();
    let said = log.get(seen..).unwrap_or(&log);
    ensure!(status.code() == Some(1) && !said.contains("panicked"), "ended with {status}: {said}");
    for part in parts {
        ensure!(said.contains(part), "expected {part:?} in: {said}");
    }
    Ok(())
}

#[test]
fn copied_worker_folder_needs_its_own_name() {
    scenario(plan_without_slots(), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let a1 = start_worker(cluster, "a1", &["--labels", "which=original"]).await?;
        let long = LongRun::start(cluster, &recorder, "which=original").await?;
        let copied = cluster.file("copied");
        copy(&a1.data, &copied)?;

        // With the same name, which the connected original uses.
        let mut twin = Worker::new(cluster, "a1", &["--labels", "which=copy"]);
        twin.data.clone_from(&copied);
        // The original writes to the same log file.
        let seen = twin.log().len();
        twin.start(cluster)?;
        eventually("the copy is refused", EVENT_TIMEOUT, async || {
            let log = twin.log();
            let said = log.get(seen..).unwrap_or(&log);
            ensure!(said.contains("was copied or restored"), "{said}");
            ensure!(
                said.contains("another worker named \\\"a1\\\"")
                    && said.contains("a name of its own"),
                "{said}"
            );
            let leader = &cluster.nodes[cluster.leader().await?];
            ensure!(leader.metric("sched_workers_refused_total").await? > 0.0);
            ensure!(leader.log()?.contains("worker refused: its name is in use"));
            Ok(())
        })
        .await?;
        ensure!(
            copied.join("worker/journal.refused").exists(),
            "the copied journal is not set aside"
        );
        twin.signal(Signal::TERM)?;
        twin.wait_for_exit(cluster, EVENT_TIMEOUT).await?;

        // With its own name, it is a new worker and does not claim the original's runs.
        let mut a2 = Worker::new(cluster, "a2", &["--labels", "which=copy"]);
        a2.data.clone_from(&copied);
        a2.start(cluster)?;
        await_worker(cluster, "a2", "is there", is_connected).await?;
        cluster.cli_ok(&["enqueue", "--require", "which=copy", "--sample", "ok", "--wait"]).await?;
        long.check_and_finish(cluster, &recorder, "a1").await
    });
}

#[test]
fn workers_cannot_share_a_folder_or_journal() {
    scenario(plan_without_slots(), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let a1 = start_worker(cluster, "a1", &["--labels", "which=first"]).await?;
        let long = LongRun::start(cluster, &recorder, "which=first").await?;
        let mut second = Worker::new(cluster, "a2", &[]);
        second.data.clone_from(&a1.data);
        expect_start_failure(
            cluster,
            &mut second,
            &["is in use by another worker", "a folder of its own"],
        )
        .await?;
        // A separate folder that contains the first worker's journal, by a symbolic link, which
        // data folders never have, or by hard links.
        let mut third = Worker::new(cluster, "a3", &[]);
        std::fs::create_dir(&third.data)?;
        std::os::unix::fs::symlink(a1.data.join("worker"), third.data.join("worker"))?;
        let parts = ["is in use by another process", "two workers cannot share a folder"];
        expect_start_failure(cluster, &mut third, &["worker: is a symbolic link"]).await?;
        let mut fourth = Worker::new(cluster, "a4", &[]);
        std::fs::create_dir_all(fourth.data.join("worker"))?;
        for file in ["journal", "journal.lock"] {
            let of = |worker: &Worker| worker.data.join("worker").join(file);
            std::fs::hard_link(of(&a1), of(&fourth))?;
        }
        expect_start_failure(cluster, &mut fourth, &parts).await?;
        long.check_and_finish(cluster, &recorder, "a1").await
    });
}

#[test]
fn worker_with_restored_old_journal_registers_as_a_new_worker() {
    scenario(plan_without_slots(), SCENARIO_TIMEOUT, async |cluster| {
        let mut a1 = start_worker(cluster, "a1", &[]).await?;
        let journal = a1.data.join("worker/journal");
        let old = std::fs::read(&journal)?;
        for _ in 0..3 {
            cluster.run_sample_task().await?;
        }
        a1.kill9(cluster).await?;
        // Write in place, as on a restored disk: the worker itself would detect a new file.
        let file = std::fs::OpenOptions::new().write(true).open(&journal)?;
        file.write_all_at(&old, 0)?;
        file.set_len(old.len().try_into()?)?;
        drop(file);
        a1.start(cluster)?;
        eventually("the journal is refused", EVENT_TIMEOUT, async || {
            let leader = &cluster.nodes[cluster.leader().await?];
            ensure!(leader.metric("sched_journals_refused_total").await? == 1.0);
            ensure!(leader.log()?.contains("worker journal refused"));
            ensure!(a1.log().contains("this worker joins as a new one"), "{}", a1.log());
            Ok(())
        })
        .await?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        cluster.run_sample_task().await?;
        ensure!(a1.data.join("worker/journal.refused").exists(), "it is not set aside");
        Ok(())
    });
}

#[test]
fn worker_with_damaged_journal_exits_with_advice() {
    scenario(plan_without_slots(), SCENARIO_TIMEOUT, async |cluster| {
        let mut a1 = start_worker(cluster, "a1", &[]).await?;
        cluster.run_sample_task().await?;
        a1.kill9(cluster).await?;
        let journal = a1.data.join("worker/journal");
        let byte = std::fs::read(&journal)?.get(40).copied().context("a journal is longer")?;
        let file = std::fs::OpenOptions::new().write(true).open(&journal)?;
        file.write_all_at(&[byte ^ 1], 40)?;
        let path = journal.display().to_string();
        let parts = [&path, "is damaged at byte", "move the file away", "schedcli resolve"];
        expect_start_failure(cluster, &mut a1, &parts).await?;
        // Follow the advice.
        std::fs::rename(&journal, cluster.file("journal.damaged"))?;
        a1.start(cluster)?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        cluster.run_sample_task().await
    });
}
