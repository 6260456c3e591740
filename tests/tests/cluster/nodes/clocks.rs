//! A node's wall clock is years off: it is reported, does not affect the cluster's time, and
//! nothing starts early or is lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::chaos::shim::{self, Shim};
use sched_tests::cluster::loopback_sites;
use sched_tests::tasks::now_ms;
use sched_tests::{Cluster, Plan, Recorder, eventually, scenario};
use serde_json::json;

use crate::EVENT_TIMEOUT;

/// Three years and half a day, so that the number of whole days is the same with small differences
/// in either direction.
const CLOCK_SKEW_MS: i64 = 3 * 365 * 86_400_000 + 43_200_000;
/// Node with the wrong clock.
const SKEWED_NODE: usize = 0;
/// Timeout of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(240);
/// Maximum deviation of leader time from true time.
const CLOCK_ERROR_MS_MAX: i64 = 500;
/// Time in which the leader compares the clocks several times.
const CLOCK_CHECK_TIMEOUT: Duration = Duration::from_secs(40);
/// Logged by a leader that cannot tell which of two clocks is right.
const NO_CLOCK_MAJORITY_MESSAGE: &str = "no majority of the voters' clocks agrees";

#[test]
fn node_clock_three_years_ahead_does_not_affect_the_cluster() {
    run_skewed_clock_scenario(CLOCK_SKEW_MS, "ahead");
}

#[test]
fn node_clock_three_years_behind_does_not_affect_the_cluster() {
    run_skewed_clock_scenario(-CLOCK_SKEW_MS, "behind");
}

#[test]
fn single_node_continues_after_a_clock_correction() {
    run_clock_correction_scenario(1);
}

#[test]
fn three_nodes_continue_after_a_clock_correction() {
    run_clock_correction_scenario(3);
}

#[test]
fn clock_jump_on_the_leader_is_reported() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let library = shim::compile_library(cluster.folder())?;
        let mut sites = loopback_sites(3)?;
        let mut shims = Vec::new();
        for (site, name) in sites.iter_mut().zip(["clock0", "clock1", "clock2"]) {
            let shim = Shim::new(cluster.file(name))?;
            site.environment = shim.environment(&library);
            shims.push(shim);
        }
        cluster.add_initial_nodes(Plan::nodes(3).with_sites(sites).not_started())?;
        cluster.start_all().await?;
        cluster.run_sample_task().await?;
        let leader = cluster.leader().await?;
        let id = cluster.nodes[leader].status().await?.node.to_string();
        shims[leader].set_clock(CLOCK_SKEW_MS)?;
        check_skew_reported(cluster, &id, "ahead").await
    });
}

/// All clocks start a year ahead, as on machines without a battery, and NTP corrects them later.
/// The cluster must not wait a year for occurrences planned with the wrong clocks, and must run new
/// tasks at the true time.
fn run_clock_correction_scenario(nodes: usize) {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let library = shim::compile_library(cluster.folder())?;
        let shim = Shim::new(cluster.file("clock"))?;
        shim.set_clock(365 * 86_400_000)?;
        let mut sites = loopback_sites(nodes)?;
        for site in &mut sites {
            site.environment = shim.environment(&library);
        }
        cluster.add_initial_nodes(Plan::nodes(nodes).with_sites(sites).not_started())?;
        cluster.start_all().await?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let every = recorder.argv("every");
        // The request ids of a client with a correct clock have expired by the cluster's time. An
        // id set by the user does not expire.
        let flags = ["--every", "1s", "--request-id", "first"];
        cluster.enqueue_command(&flags, &every).await?;
        recorder.wait_for_starts("every", 2, EVENT_TIMEOUT).await?;

        shim.set_clock(0)?;
        let before = recorder.starts_by_note()["every"].len();
        let patience = CLOCK_CHECK_TIMEOUT * 2;
        recorder.wait_for_starts("every", before + 3, patience).await?;
        for node in 0..nodes {
            eventually("a new task runs at the true time", patience, async || {
                let once =
                    cluster.cli_at(node, &["enqueue", "--in", "1s", "--sample", "ok", "--wait"]);
                once.await?.expect_success().map(drop)
            })
            .await?;
        }
        let newest = cluster.json(&["list", "--limit", "1000"]).await?;
        let last = crate::rows(&newest)?.iter().max_by_key(|task| task["id"].as_u64());
        let created = last.and_then(|task| task["created_at"].as_str());
        let created =
            created.context("no creation time")?.parse::<sched_core::Timestamp>()?.as_millis();
        ensure!((created - now_ms()).abs() < CLOCK_CHECK_TIMEOUT.as_millis() as i64, "{newest}");
        Ok(())
    });
}

fn run_skewed_clock_scenario(ahead_ms: i64, way: &str) {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let begun_ms = now_ms();
        let off = start_skewed_cluster(cluster, ahead_ms).await?.to_string();
        wait_for_unskewed_leader(cluster).await?;
        check_skew_reported(cluster, &off, way).await?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let canary = cluster.enqueue(&["--in", "365d", "--sample", "ok"]).await?;
        // Submitted through each node, also the one with the wrong clock, which runs them.
        for node in 0..3 {
            check_task_runs_on_time(cluster, &recorder, node).await?;
        }
        check_backup_timestamp(cluster).await?;

        let late = recorder.argv("late");
        let id = cluster.enqueue_command(&["--in", "10s"], &late).await?.to_string();
        let due = tokio::time::Instant::now() + Duration::from_secs(10);

        // Kill the leader, which would go on by its confirmed time. The remaining two clocks
        // contradict each other, so no later leader's time is confirmed.
        let dead = cluster.leader().await?;
        cluster.kill9(dead).await?;
        let right = 3 - SKEWED_NODE - dead;
        wait_for_leader(cluster, right).await?;
        check_leadership_stable(cluster, right).await?;
        // The node with the wrong clock may lead for a moment, but starts nothing.
        eventually("the other node leads for a moment", CLOCK_CHECK_TIMEOUT, async || {
            if !cluster.nodes[SKEWED_NODE].log()?.contains(NO_CLOCK_MAJORITY_MESSAGE) {
                let _ = cluster.cli(&["cluster", "hand-over"]).await?;
            }
            ensure!(
                cluster.nodes[SKEWED_NODE].log()?.contains(NO_CLOCK_MAJORITY_MESSAGE),
                "it has not led"
            );
            Ok(())
        })
        .await?;
        wait_for_leader(cluster, right).await?;
        let status = cluster.cli_ok(&["status"]).await?;
        ensure!(status.contains("no scheduled task starts"), "{status}");
        // A relative time would be computed from a clock that may be wrong, permanently.
        let refused =
            cluster.cli(&["enqueue", "--deadline=5s", "--in", "1s", "--sample", "ok"]).await?;
        ensure!(
            refused.code != 0 && refused.stderr.contains("do not confirm the leader's"),
            "{refused}"
        );
        // A task without a due time needs no clock.
        cluster.run_sample_task().await?;
        check_leadership_stable(cluster, right).await?;
        tokio::time::sleep_until(due + Duration::from_secs(1)).await;
        ensure!(!recorder.starts_by_note().contains_key("late"), "started by an unconfirmed clock");

        cluster.start_and_wait(dead).await?;
        recorder.wait_for_starts("late", 1, CLOCK_CHECK_TIMEOUT).await?;
        cluster.cli_ok(&["wait", &id]).await?;
        for (note, starts) in recorder.starts_by_note() {
            ensure!(starts.len() == 1, "{note} started {} times", starts.len());
        }
        check_task_timestamps(cluster, begun_ms, canary).await
    });
}

/// Starts three nodes, one of them with a wrong clock, and returns the id of that one.
async fn start_skewed_cluster(cluster: &mut Cluster, ahead_ms: i64) -> Result<u64> {
    let library = shim::compile_library(cluster.folder())?;
    let shim = Shim::new(cluster.file("clock"))?;
    shim.set_clock(ahead_ms)?;
    let mut sites = loopback_sites(3)?;
    sites[SKEWED_NODE].environment = shim.environment(&library);
    cluster.add_initial_nodes(Plan::nodes(3).with_sites(sites).not_started())?;
    let mut labelled = cluster.nodes[SKEWED_NODE].arguments().to_vec();
    labelled.extend(["--labels".to_owned(), "clock=off".to_owned()]);
    cluster.nodes[SKEWED_NODE].set_arguments(labelled);
    cluster.start_all().await?;
    ensure!(shim.clock_reads()? > 0, "the node does not read the other clock");
    Ok(cluster.nodes[SKEWED_NODE].status().await?.node)
}

async fn wait_for_unskewed_leader(cluster: &Cluster) -> Result<()> {
    eventually("a node leads whose clock is right", EVENT_TIMEOUT, async || {
        ensure!(cluster.leader().await? != SKEWED_NODE, "the node with the wrong clock leads");
        Ok(())
    })
    .await
}

async fn wait_for_leader(cluster: &Cluster, right: usize) -> Result<()> {
    eventually("the node whose clock is right leads", CLOCK_CHECK_TIMEOUT, async || {
        let leader = cluster.leader().await?;
        ensure!(leader == right, "{} leads", cluster.nodes[leader].name);
        Ok(())
    })
    .await
}

/// Checks that a leader which cannot tell the right clock keeps checking and stays leader.
async fn check_leadership_stable(cluster: &Cluster, right: usize) -> Result<()> {
    let looks = |cluster: &Cluster| {
        Ok::<_, anyhow::Error>(
            cluster.nodes[right].log()?.matches(NO_CLOCK_MAJORITY_MESSAGE).count(),
        )
    };
    let before = looks(cluster)?;
    let term = cluster.nodes[right].status().await?.term;
    eventually("it has looked twice more", CLOCK_CHECK_TIMEOUT, async || {
        let now = looks(cluster)?;
        ensure!(now >= before + 2, "{now} looks, {before} before");
        Ok(())
    })
    .await?;
    let after = cluster.nodes[right].status().await?.term;
    // Allow for elections on a busy machine.
    ensure!(after <= term + 3, "leadership went back and forth: term {term}, then {after}");
    Ok(())
}

/// Checks that the wrong clock is reported by status, check, metrics and log.
async fn check_skew_reported(cluster: &Cluster, id: &str, way: &str) -> Result<()> {
    let said = eventually("the clock is reported", EVENT_TIMEOUT, async || {
        let status = cluster.cli_ok(&["status"]).await?;
        let row = status.lines().rfind(|line| line.contains(id)).context("no such node")?;
        let name = row.split(' ').next().unwrap_or_default();
        let said = format!("the clock of node {name} is 1095 days {way}");
        ensure!(status.contains("ALARM") && status.contains(&said), "{status}");
        let leader = &cluster.nodes[cluster.leader().await?];
        let (_, page) = leader.get("/metrics").await?;
        let name = format!("sched_voter_clock_ahead_seconds{{node=\"{id}\"}} ");
        let value = page.lines().find_map(|line| line.strip_prefix(&name)).context("no metric")?;
        let apart_ms = value.parse::<f64>()?.abs() * 1000.0 - CLOCK_SKEW_MS as f64;
        ensure!(apart_ms.abs() < CLOCK_ERROR_MS_MAX as f64, "{value}");
        ensure!(
            leader.log()?.contains("a voter's clock differs from leader time"),
            "not in the log"
        );
        Ok(said)
    })
    .await?;
    let check = cluster.cli(&["check"]).await?;
    ensure!(check.code == 1 && check.stdout.contains(&said), "{check}");
    Ok(())
}

/// Enqueues a task through a node, and checks that it runs once and on time on the node with the
/// wrong clock.
async fn check_task_runs_on_time(
    cluster: &Cluster,
    recorder: &Recorder,
    through: usize,
) -> Result<()> {
    let note = format!("through-{through}");
    let argv = recorder.argv(&note);
    let line = ["enqueue", "--in", "2s", "--require", "clock=off", "--"];
    let line: Vec<&str> = line.into_iter().chain(argv.iter().map(String::as_str)).collect();
    let asked = tokio::time::Instant::now();
    let reply = cluster.json_at(through, &line).await?;
    let heard = recorder.wait_for_starts(&note, 1, Duration::from_secs(2) + EVENT_TIMEOUT).await?;
    ensure!(heard[0].heard - asked >= Duration::from_secs(2), "started early: {heard:?}");
    let id = reply["id"].as_u64().context("an id")?.to_string();
    cluster.cli_ok(&["wait", &id]).await?;
    let runs = cluster.json(&["runs", &id]).await?;
    ensure!(runs[0]["state"] == "FINISHED" && runs[0]["attempts"] == 1, "{runs}");
    Ok(())
}

/// Lets the node with the wrong clock make a backup, and checks that its name has the true time:
/// the oldest names are deleted first.
async fn check_backup_timestamp(cluster: &Cluster) -> Result<()> {
    let folder = cluster.file("backups");
    let order = json!({"backup": folder}).to_string();
    let line = [
        "enqueue",
        "--wait",
        "--require",
        "clock=off",
        "--queue",
        "sched.node",
        "--payload",
        &order,
    ];
    cluster.cli_ok(&line).await?;
    let file = std::fs::read_dir(&folder)?.next().context("no backup")??.file_name();
    let name = file.to_string_lossy();
    let at_ms = name.trim_end_matches(".backup").rsplit('-').next().unwrap_or_default();
    // The cluster's time is that of its newest log entry.
    let apart_ms = now_ms() - at_ms.parse::<i64>()?;
    ensure!(apart_ms.abs() < CLOCK_CHECK_TIMEOUT.as_millis() as i64, "{name}");
    Ok(())
}

/// Checks that the times of all tasks are true, also for the task that is due in a year.
async fn check_task_timestamps(cluster: &Cluster, begun_ms: i64, canary: u64) -> Result<()> {
    let leader = cluster.leader().await?;
    let reply = cluster.nodes[leader].api().list_tasks(v1::ListTasksRequest::default()).await?;
    let true_time = begun_ms - CLOCK_ERROR_MS_MAX..now_ms() + CLOCK_ERROR_MS_MAX;
    let tasks = reply.into_inner().tasks;
    ensure!(tasks.len() == 7, "{} tasks", tasks.len());
    for task in tasks {
        for stamp in [Some(task.created_at_unix_ms), task.ended_at_unix_ms].into_iter().flatten() {
            ensure!(true_time.contains(&stamp), "task {}: {stamp}, not in {true_time:?}", task.id);
        }
        let due = task.next_run.and_then(|next| next.next);
        match due {
            Some(v1::next_run::Next::AtUnixMs(due)) if task.id == canary => {
                let year = 365 * 86_400_000;
                ensure!(true_time.contains(&(due - year)), "due at {due}");
            }
            _ => ensure!(task.id != canary && task.state() == v1::TaskState::Finished, "{task:?}"),
        }
    }
    Ok(())
}
