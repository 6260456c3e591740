//! Commands for the whole scheduler: status, nodes, check, shutdown, spool and start.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use sched_proto::v1;
use sched_tests::{Plan, Recorder, check_delay, eventually, scenario};
use tokio::task::JoinSet;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

#[test]
fn check_at_any_node_reports_the_full_disk_of_a_follower() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let full = cluster.follower().await?;
        cluster.sigterm(full).await?;
        let mut arguments = cluster.nodes[full].arguments().to_vec();
        arguments.extend(["--disk-reserve", "9000000M"].map(str::to_owned));
        cluster.nodes[full].set_arguments(arguments);
        cluster.start_and_wait(full).await?;
        let expected = format!("the disk of node {} ", cluster.nodes[full].name);
        for index in (0..3).filter(|index| *index != full) {
            eventually("the check fails", EVENT_TIMEOUT, async || {
                let check = cluster.cli_at(index, &["check"]).await?;
                ensure!(check.code == 1 && check.stdout.contains(&expected), "{check}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn status_nodes_and_check_describe_a_healthy_cluster() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        for index in 0..3 {
            let status = cluster.json_at(index, &["status"]).await?;
            ensure!(
                status["state"] == "RUNNING"
                    && status["leader"].is_string()
                    && status["term"].is_u64(),
                "{status}"
            );
            for key in ["spooled", "waiting", "ready", "running", "failed", "finished"] {
                ensure!(status[key] == 0, "{key} in {status}");
            }
            let nodes = cluster.json_at(index, &["cluster", "nodes"]).await?;
            ensure!(rows(&nodes)?.len() == 3, "{nodes}");
            for node in rows(&nodes)? {
                text(node, "client_address")?;
                text(node, "peer_address")?;
                ensure!(
                    node["id"].is_string()
                        && node["reachable"].is_boolean()
                        && node.get("lag_entries").is_some(),
                    "{node}"
                );
            }
            let leaders = rows(&nodes)?.iter().filter(|node| node["role"] == "LEADER").count();
            ensure!(leaders == 1, "{nodes}");
            ensure!(
                !cluster.cli_ok_at(index, &["status"]).await?.is_empty(),
                "status prints a table"
            );
        }
        eventually("no findings", EVENT_TIMEOUT, async || cluster.cli_ok(&["check"]).await).await?;
        let yaml = cluster.cli_ok(&["--output", "yaml", "status"]).await?;
        let yaml: serde_json::Value = serde_saphyr::from_str(&yaml)?;
        ensure!(yaml["state"] == "RUNNING", "{yaml}");
        Ok(())
    });
}

#[test]
fn expired_calendar_is_reported() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.json(&["calendar", "set", "holidays", "--day", "2020-01-01"]).await?;
        cluster.cli_ok(&["check"]).await.context("nothing uses it yet")?;
        let task =
            ["--cron", "0 9 * * *", "--calendar", "holidays", "--name", "report", "--sample", "ok"];
        cluster.enqueue(&task).await?;
        let found = cluster.cli(&["check"]).await?.to_string();
        ensure!(
            found.contains(
                "calendar \"holidays\" in namespace \"default\" has had no closed days since \
                 2020-01-02"
            ),
            "{found}"
        );
        let why = cluster.cli_ok(&["explain", "report"]).await?;
        ensure!(why.contains("closes nothing after Thu 2020-01-02"), "{why}");
        Ok(())
    });
}

#[test]
fn operations_stay_spooled_until_start() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv("spooled");
        let command: Vec<&str> = argv.iter().map(String::as_str).collect();

        cluster.cli_ok(&["shutdown", "--message", "moving house"]).await?;
        let status = cluster.json(&["status"]).await?;
        ensure!(
            status["state"] == "SHUTDOWN" && status.to_string().contains("moving house"),
            "{status}"
        );
        let reply = cluster
            .json(&[&["enqueue", "--name", "kept", "--in", "200ms", "--"], &command[..]].concat())
            .await?;
        ensure!(reply["state"] == "SPOOLED" && reply["id"].is_u64(), "{reply}");
        let spool = cluster.json(&["show", "spool"]).await?;
        ensure!(rows(&spool)?.len() == 1 && spool.to_string().contains("kept"), "{spool}");
        ensure!(cluster.json(&["status"]).await?["spooled"] == 1, "status counts the spool");

        // The spool survives a killed leader, and the name stays reserved.
        let leader = cluster.kill_leader().await?;
        cluster.start_and_wait(leader).await?;
        ensure!(cluster.count(&["show", "spool"]).await? == 1, "the spool has survived");
        let taken = cluster.cli(&["enqueue", "--name", "kept", "--sample", "ok"]).await?;
        taken.expect_failure(sched_tests::cli::REFUSED, &["kept"])?;
        ensure!(recorder.starts().is_empty(), "something was started while shut down");

        cluster.cli_ok(&["start"]).await?;
        recorder.wait_for_starts("spooled", 1, EVENT_TIMEOUT).await?;
        ensure!(cluster.count(&["show", "spool"]).await? == 0, "the spool is worked off");
        Ok(())
    });
}

#[test]
fn clear_spool_reports_the_number_removed() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["shutdown"]).await?;
        for _ in 0..3 {
            cluster.cli_ok(&["enqueue", "--in", "1h", "--sample", "ok"]).await?;
        }
        // Without a terminal to ask for confirmation, it needs `--yes`.
        let asked = cluster.cli(&["clear-spool"]).await?;
        ensure!(asked.code != 0 && asked.stderr.contains("--yes"), "{asked}");
        ensure!(cluster.count(&["show", "spool"]).await? == 3, "nothing was removed");
        let cleared = cluster.cli_ok(&["clear-spool", "--yes"]).await?;
        ensure!(cleared.contains('3'), "{cleared}");
        ensure!(cluster.count(&["show", "spool"]).await? == 0, "the spool is empty");
        cluster.cli_ok(&["start"]).await?;
        ensure!(cluster.json(&["status"]).await?["waiting"] == 0, "cleared tasks do not come back");
        Ok(())
    });
}

#[test]
fn clean_stop_of_all_nodes_loses_nothing() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        for _ in 0..20 {
            cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await?;
        }
        for index in 0..3 {
            let status = cluster.sigterm(index).await?;
            ensure!(status.success(), "{} ended with {status}", cluster.nodes[index].name);
        }
        for index in [2, 0, 1] {
            cluster.start(index)?;
        }
        cluster.wait_until_ready().await?;
        ensure!(cluster.count(&["list"]).await? == 20, "twenty tasks were acknowledged");
        Ok(())
    });
}

/// A stopped leader accepts connections and never answers. Reads that wait for it must not delay
/// later ones.
#[test]
fn followers_of_a_stopped_leader_answer_reads_promptly() {
    /// Time for an election. A read that waits for the old leader takes 5 s.
    const READ_DELAY_MAX: Duration = Duration::from_secs(3);
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let leader = cluster.leader().await?;
        let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        // Keep one read in progress on each follower at all times.
        let mut readers = JoinSet::new();
        for node in &followers {
            let mut api = cluster.nodes[*node].api();
            readers.spawn(async move {
                loop {
                    // Reads may fail without a leader.
                    let _ = api.list_tasks(v1::ListTasksRequest::default()).await;
                }
            });
        }
        cluster.enqueue(&["--sample", "ok", "--wait"]).await?;
        cluster.sigstop(leader)?;
        let stopped = Instant::now();
        for node in followers {
            eventually("a read is answered", EVENT_TIMEOUT, async || {
                let asked =
                    cluster.nodes[node].api().list_tasks(v1::ListTasksRequest::default()).await;
                Ok(asked.map(drop)?)
            })
            .await?;
            check_delay("read at a follower", stopped.elapsed(), READ_DELAY_MAX)?;
        }
        cluster.sigcont(leader)
    });
}
