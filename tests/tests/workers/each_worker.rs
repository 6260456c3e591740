//! A task for each worker, while workers and the leader come and go.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, eventually, scenario};

use crate::lifecycle::{await_worker, is_connected, plan_without_slots, start_worker};

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
const WEB: [&str; 2] = ["--labels", "role=web"];

/// Returns the children of a run as `WORKER STATE`.
async fn child_states(cluster: &Cluster, parent: &str) -> Result<Vec<String>> {
    let children = cluster.json(&["runs", "--parent", parent]).await?;
    let children = children.as_array().context("a list")?.iter();
    Ok(children
        .map(|child| format!("{} {}", child["worker"], child["state"]).replace('"', ""))
        .collect())
}

#[test]
fn rolling_run_reaches_each_worker_once_and_reports_the_others() {
    scenario(plan_without_slots(), Duration::from_secs(240), async |cluster| {
        let mut workers = Vec::new();
        for name in ["web1", "web2", "web3", "web4", "web5"] {
            workers.push(start_worker(cluster, name, &WEB).await?);
        }
        let _other = start_worker(cluster, "db", &["--labels", "role=db", "--dedicated"]).await?;
        let mut pod =
            start_worker(cluster, "pod", &["--labels", "role=web", "--temporary"]).await?;
        pod.signal(Signal::TERM)?;
        pod.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        workers[0].kill9(cluster).await?;
        cluster.cli_ok(&["workers", "drain", "web3"]).await?;
        await_worker(cluster, "web1", "is remembered", |worker| worker["state"] == "GONE").await?;

        // Each command holds its place until the gate exists.
        let file = cluster.file("names");
        let gate = cluster.file("gate");
        let script = format!(
            "echo \"+$SCHED_WORKER\" >>{file:?}; until [ -e {gate:?} ]; do sleep 0.1; done; echo \
             \"$SCHED_PARAM_WORD $SCHED_WORKER\"; echo \"-$SCHED_WORKER\" >>{file:?}"
        );
        let flags = [
            "--name",
            "clean",
            "--manual",
            "--params",
            r#"{"WORD": {"default": ""}}"#,
            "--require",
            "role=web",
            "--each-worker",
            "--parallel",
            "2",
        ];
        let task =
            cluster.enqueue_command(&flags, &["/bin/sh".into(), "-c".into(), script]).await?;
        let parent = format!("{task}:1");
        cluster.cli_ok(&["run", "clean", "--param", "WORD=cleaned"]).await?;
        eventually("two workers have started", EVENT_TIMEOUT, async || {
            let names = std::fs::read_to_string(&file)?;
            ensure!(names.contains("+web2") && names.contains("+web4"), "{names}");
            Ok(())
        })
        .await?;
        let states = child_states(cluster, &parent).await?;
        ensure!(
            states
                == [
                    "web1 PENDING",
                    "web2 RUNNING",
                    "web3 TERMINATED",
                    "web4 RUNNING",
                    "web5 PENDING"
                ],
            "{states:?}"
        );
        ensure!(
            cluster.count(&["runs", "--state", "running"]).await? == 1,
            "the parent stands for its children"
        );

        let _late = start_worker(cluster, "web6", &WEB).await?;
        cluster.kill_leader().await?;
        cluster.leader().await?;
        std::fs::write(&gate, "")?;
        cluster.wait_for_state(&format!("{task}:6"), "FINISHED", EVENT_TIMEOUT).await?;
        let shown = cluster.cli_ok(&["get", &parent]).await?;
        ensure!(
            shown.contains("worker web1 has not been connected since")
                && shown.contains("worker web3 is drained"),
            "{shown}"
        );

        // The machine is repaired within the grace period.
        workers[0].start(cluster)?;
        await_worker(cluster, "web1", "is back", is_connected).await?;
        let ended = cluster.wait_for_state(&parent, "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(
            ended["reason"] == "4 of 5 workers finished, 1 skipped"
                && ended["children"]["finished"] == 4,
            "{ended}"
        );
        let names = std::fs::read_to_string(&file)?;
        let mut started: Vec<&str> =
            names.lines().filter_map(|line| line.strip_prefix('+')).collect();
        started.sort_unstable();
        ensure!(started == ["web1", "web2", "web4", "web5"], "{names}");
        let mut running = 0;
        for line in names.lines() {
            running += if line.starts_with('+') { 1 } else { -1 };
            ensure!(running <= 2, "more than two at once:\n{names}");
        }
        ensure!(cluster.cli_ok(&["logs", "clean", "--worker", "web4"]).await? == "cleaned web4\n");
        cluster.cli_fails(&["logs", "clean"], 1, &["--worker"]).await?;
        ensure!(
            cluster.count(&["runs", "clean"]).await? == 1 && cluster.count(&["runs"]).await? == 1
        );

        workers[4].signal(Signal::TERM)?;
        await_worker(cluster, "web5", "is remembered", |worker| worker["state"] == "GONE").await?;
        cluster.cli_ok(&["workers", "forget", "web5"]).await?;
        cluster.cli_ok(&["run", "clean", "--wait"]).await?;
        let states = child_states(cluster, &format!("{task}:7")).await?;
        ensure!(
            states
                == [
                    "web1 FINISHED",
                    "web2 FINISHED",
                    "web3 TERMINATED",
                    "web4 FINISHED",
                    "web6 FINISHED"
                ],
            "{states:?}"
        );
        Ok(())
    });
}
