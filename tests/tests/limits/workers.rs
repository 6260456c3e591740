//! Invalid messages and copied or restored journals of workers are rejected with a reason, logged
//! and counted, and change nothing.

use anyhow::{Context, Result, ensure};
use sched_proto::worker as pb;
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::{Cluster, Fleet, Plan, scenario};

use crate::SCENARIO_TIMEOUT;

async fn read_counter(cluster: &Cluster, name: &str) -> Result<u64> {
    cluster.nodes[0].metric(name).await.map(|value| value as u64)
}

/// Waits until the leader assigns a run to the worker.
async fn wait_for_attempt(worker: &mut FakeWorker) -> Result<pb::Attempt> {
    let heard = worker.wait_for_message("a run", |message| !message.runs.is_empty());
    heard.await?.runs[0].attempt.context("a run names its attempt")
}

#[test]
fn duplicate_reports_and_reports_for_other_workers_attempts_are_ignored() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let mut own = FakeWorker::open_session(node, admin, hello("own", 1, 1, &[1])).await?;
        let mut other = FakeWorker::open_session(node, admin, hello("other", 2, 1, &[1])).await?;
        let id = cluster.enqueue(&["--require", "impostor=own", "--sample", "ok"]).await?;
        let attempt = wait_for_attempt(&mut own).await?;
        let run = format!("{id}:1");

        // An attempt of another worker, and one that does not exist.
        other.complete(attempt).await?;
        let never = pb::Attempt { token: Some(pb::Token { index: 1, position: 9 }), ..attempt };
        own.complete(never).await?;
        // The answer is that of any report, so that the worker does not repeat it.
        let answer = other.wait_for_recorded_attempts().await?;
        ensure!(answer == [attempt], "{answer:?}");
        let answer = own.wait_for_recorded_attempts().await?;
        ensure!(answer == [never], "{answer:?}");
        let log = cluster.nodes[0].log()?;
        ensure!(log.contains("was never assigned to worker \"other\""), "{log}");
        let shown = cluster.json(&["get", &run]).await?;
        ensure!(shown["state"] == "RUNNING" && shown["stale_reports"] == 0, "{shown}");
        ensure!(read_counter(cluster, "sched_reports_refused_total").await? == 2);

        // Its own attempt, reported twice.
        for _ in 0..2 {
            own.complete(attempt).await?;
            let answer = own.wait_for_recorded_attempts().await?;
            ensure!(answer == [attempt], "{answer:?}");
        }
        let shown = cluster.json(&["get", &run]).await?;
        ensure!(shown["state"] == "FINISHED" && shown["stale_reports"] == 0, "{shown}");
        Ok(())
    });
}

#[test]
fn late_report_is_recorded_as_stale() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let mut worker =
            FakeWorker::open_silent_session(node, admin, hello("own", 1, 1, &[1])).await?;
        let id = cluster.enqueue(&["--require", "impostor=own", "--sample", "ok"]).await?;
        let old = wait_for_attempt(&mut worker).await?;
        // Without heartbeats its lease expires, and the run waits for another worker.
        worker.wait_for_refusal().await?;
        let mut worker = FakeWorker::open_session(node, admin, hello("own", 1, 2, &[1, 2])).await?;
        worker.complete(old).await?;
        worker.wait_for_recorded_attempts().await?;
        let run = format!("{id}:1");
        let shown = cluster.json(&["get", &run]).await?;
        ensure!(shown["stale_reports"] == 1, "{shown}");
        let said = cluster.cli_ok(&["explain", &id.to_string()]).await?;
        ensure!(said.contains("after the attempt had been given up"), "{said}");
        ensure!(read_counter(cluster, "sched_reports_stale_total").await? == 1);
        Ok(())
    });
}

/// A worker stops reading when it says goodbye, so it misses a run that is assigned to it
/// meanwhile.
#[test]
fn run_assigned_to_a_leaving_worker_starts_again() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let mut worker = FakeWorker::open_session(node, admin, hello("own", 1, 1, &[1])).await?;
        cluster.enqueue(&["--require", "impostor=own", "--sample", "ok"]).await?;
        let unread = wait_for_attempt(&mut worker).await?;
        worker.leave().await?;
        let mut worker = FakeWorker::open_session(node, admin, hello("own", 1, 2, &[1, 2])).await?;
        let again = wait_for_attempt(&mut worker).await?;
        ensure!(again.run == unread.run && again.token != unread.token, "{again:?}");
        Ok(())
    });
}

#[test]
fn restored_or_copied_journals_and_duplicate_names_are_rejected() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let first = FakeWorker::open_session(node, admin, hello("w", 1, 10, &[1])).await?;
        // Another worker with the same name, while the first is connected.
        let (reason, new_journal) = FakeWorker::connect(node, admin, hello("w", 2, 1, &[1]))
            .await?
            .wait_for_refusal()
            .await?;
        ensure!(reason.contains("another worker named \"w\"") && !new_journal, "{reason}");
        // A restored journal is shorter than the session knows. For a copied one, another copy has
        // opened the session since.
        let second = FakeWorker::open_session(node, admin, hello("w", 1, 12, &[1, 2])).await?;
        for (records, openings, problem) in [
            (11, &[1, 2][..], "has 11 records, but had 12 before"),
            (13, &[1, 3], "does not contain the newest opening"),
        ] {
            let mut copy =
                FakeWorker::connect(node, admin, hello("w", 1, records, openings)).await?;
            let (reason, new_journal) = copy.wait_for_refusal().await?;
            ensure!(reason.contains(problem) && new_journal, "{reason}");
        }
        ensure!(read_counter(cluster, "sched_journals_refused_total").await? == 2);
        ensure!(read_counter(cluster, "sched_workers_refused_total").await? == 1);
        let log = cluster.nodes[0].log()?;
        ensure!(log.contains("worker journal refused"), "{log}");
        drop((first, second));
        Ok(())
    });
}

#[test]
fn worker_of_another_cluster_is_rejected() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let own = cluster.nodes[0].status().await?.cluster;
        let of =
            |cluster: &str| pb::Hello { cluster: cluster.to_owned(), ..hello("w", 1, 1, &[1]) };
        // Any cluster name is rejected. A long one is not repeated in full.
        for other in [
            "00112233445566778899aabbccddeeff".to_owned(),
            "no cluster".to_owned(),
            "x".repeat(1 << 20),
        ] {
            let (reason, new_journal) =
                FakeWorker::connect(node, admin, of(&other)).await?.wait_for_refusal().await?;
            for part in [own.as_str(), &other[..10], "its own cluster", "empty folder"] {
                ensure!(reason.contains(part), "expected {part:?} in: {reason:.2000}");
            }
            ensure!(reason.len() < 100_000 && !new_journal, "{} bytes", reason.len());
        }
        ensure!(read_counter(cluster, "sched_workers_refused_total").await? == 3);
        ensure!(cluster.nodes[0].log()?.contains("worker of another cluster refused"));
        let workers = cluster.json(&["workers"]).await?;
        ensure!(
            workers.as_array().is_some_and(|all| all.iter().all(|w| w["name"] != "w")),
            "{workers}"
        );
        FakeWorker::open_session(node, admin, of(&own)).await.map(drop)
    });
}

/// A worker whose folder was copied joins as a new worker.
#[test]
fn copied_worker_folder_registers_as_a_new_worker() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.run_sample_task().await?;
        let status = cluster.sigterm(0).await?;
        ensure!(status.success(), "stopped with {status}");
        let folder = cluster.nodes[0].data.join("worker");
        let journal = folder.join("journal");
        let copy = folder.join("copy");
        std::fs::copy(&journal, &copy)?;
        std::fs::rename(&copy, &journal)?;
        cluster.start_and_wait(0).await?;
        cluster.run_sample_task().await?;
        ensure!(folder.join("journal.refused").exists());
        ensure!(cluster.nodes[0].log()?.contains("was copied or restored"));
        // A damaged journal keeps the worker away, and the log gives advice.
        let status = cluster.sigterm(0).await?;
        ensure!(status.success(), "stopped with {status}");
        let mut bytes = std::fs::read(&journal)?;
        bytes[40] ^= 1;
        let file = std::fs::OpenOptions::new().write(true).open(&journal)?;
        std::os::unix::fs::FileExt::write_all_at(&file, &bytes, 0)?;
        cluster.start_and_wait(0).await?;
        let log = cluster.nodes[0].log()?;
        ensure!(log.contains("is damaged at byte") && log.contains("move the file away"), "{log}");
        Ok(())
    });
}

#[test]
fn more_workers_connect_than_the_soft_limit_of_open_files() {
    scenario(Plan::nodes(1).not_started(), SCENARIO_TIMEOUT, async |cluster| {
        let prefix = ["sh", "-c", "ulimit -Sn 128 && exec \"$@\"", "sh"];
        cluster.nodes[0].set_prefix(prefix.map(str::to_owned).to_vec());
        cluster.start_and_wait(0).await?;
        Fleet::start(cluster, 150, 1).wait_until_connected(SCENARIO_TIMEOUT / 2).await
    });
}
