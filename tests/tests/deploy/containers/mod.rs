//! The image and the compose file on a real container engine: tasks continue when the leader's
//! container is killed.
//!
//! No registry is needed: `debootstrap` makes the base image, and the binaries are those of this
//! build. If no engine runs, the test starts one in new namespaces, so that nothing of it remains.

mod compose;
mod engine;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use compose::Compose;
use engine::Engine;
use sched_tests::eventually;
use serde_json::Value;

use crate::support::{list_at, skip_test, text_at, value_at};

/// Longest time for three containers to form a cluster, or for one to rejoin it.
const CLUSTER_LIMIT: Duration = Duration::from_secs(90);
/// Longest time for a due task to finish, despite the loss of the leader.
const TASK_LIMIT: Duration = Duration::from_secs(60);
/// One-shots that are due while there is no leader.
const DUE_WITHOUT_LEADER: usize = 8;
/// Runs that show that the periodic task continues: more than could have been in progress.
const PERIODIC_RUNS_AFTER_KILL: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn tasks_continue_when_the_leader_container_is_killed() -> Result<()> {
    let engine = match Engine::find_or_start().await? {
        Ok(engine) => engine,
        Err(reason) => return skip_test(reason),
    };
    engine.build_image().await?;
    let compose = Compose::up(&engine).await?;
    let outcome = kill_leader_and_check_tasks(&compose).await;
    // Add the logs to the error, because they are deleted with the containers.
    outcome.map_err(|error| error.context(compose.logs()))
}

async fn kill_leader_and_check_tasks(compose: &Compose<'_>) -> Result<()> {
    let all = compose.services();
    let reachable = async |wanted: usize| {
        eventually(&format!("{wanted} nodes reachable"), CLUSTER_LIMIT, async || {
            let status = compose.schedcli(&["status"]).await?;
            let nodes = list_at(&status, "/nodes")?;
            let up = nodes
                .iter()
                .filter(|node| node.get("reachable") == Some(&Value::Bool(true)))
                .count();
            if up != wanted {
                bail!("{up} reachable in {status}");
            }
            Ok(status)
        })
        .await
    };
    let status = reachable(all.len()).await?;
    let leader = service_of_leader(&status)?;

    // A task before the failure, a periodic task that must continue, and tasks that are due without
    // a leader.
    wait_until_finished(compose, &enqueue(compose, &["--in", "1s", "--sample", "ok"]).await?)
        .await?;
    check_commands_are_separate(compose).await?;
    let beat = enqueue(compose, &["--every", "1s", "--name", "beat", "--sample", "ok"]).await?;
    let mut due = Vec::new();
    for _ in 0..DUE_WITHOUT_LEADER {
        due.push(enqueue(compose, &["--in", "3s", "--sample", "ok"]).await?);
    }
    let beats_before = count_finished_runs(compose, &beat).await?;
    compose.docker(&["kill", &compose.container(&leader).await?]).await?;

    for id in &due {
        wait_until_finished(compose, id).await?;
    }
    let command = enqueue(compose, &["--in", "1s", "--", "/bin/sh", "-c", "id -u"]).await?;
    wait_until_finished(compose, &command).await?;
    eventually("the periodic task runs on", TASK_LIMIT, async || {
        let now = count_finished_runs(compose, &beat).await?;
        if now < beats_before + PERIODIC_RUNS_AFTER_KILL {
            bail!("{beats_before} runs before, {now} now");
        }
        Ok(())
    })
    .await?;
    let new_leader = service_of_leader(&compose.schedcli(&["status"]).await?)?;
    assert_ne!(new_leader, leader, "a killed container still leads");

    // The container restarts with its volume and rejoins.
    compose.docker(&["start", &compose.container(&leader).await?]).await?;
    reachable(all.len()).await?;

    // On SIGTERM, the leader exits successfully.
    let container = compose.container(&new_leader).await?;
    compose.docker(&["stop", "--time", "30", &container]).await?;
    let exit = compose.docker(&["inspect", "--format", "{{.State.ExitCode}}", &container]).await?;
    assert_eq!(exit.trim(), "0", "the leader did not end cleanly on SIGTERM");
    wait_until_finished(compose, &enqueue(compose, &["--in", "1s", "--sample", "ok"]).await?).await
}

/// Checks that a command runs in the worker's container, and cannot reach the cluster key or the
/// worker.
async fn check_commands_are_separate(compose: &Compose<'_>) -> Result<()> {
    let script = include_str!("../../../separation.sh");
    let key = "/etc/sched/cluster.key";
    let worker = compose.container("worker").await?;
    compose.docker(&["exec", &worker, "test", "-s", key]).await?;
    // A node that takes commands would get this one.
    compose.docker(&["stop", &worker]).await?;
    let id = enqueue(compose, &["--", "/bin/sh", "-c", script, "sh", key]).await?;
    compose.docker(&["start", &worker]).await?;
    if let Err(error) = wait_until_finished(compose, &id).await {
        let node = compose.container("node1").await?;
        let output = compose.docker(&["exec", &node, "schedcli", "logs", &id]).await;
        bail!("{error:#}\n{output:?}");
    }
    Ok(())
}

/// Enqueues a task and returns its id.
async fn enqueue(compose: &Compose<'_>, arguments: &[&str]) -> Result<String> {
    let answer = compose.schedcli(&[&["enqueue"], arguments].concat()).await?;
    Ok(value_at(&answer, "/id")?.to_string())
}

/// Waits until a one-shot has finished successfully.
async fn wait_until_finished(compose: &Compose<'_>, id: &str) -> Result<()> {
    eventually(&format!("task {id} is finished"), TASK_LIMIT, async || {
        let task = compose.schedcli(&["get", id]).await?;
        match text_at(&task, "/state")? {
            "FINISHED" => Ok(()),
            state => bail!("{state}: {task}"),
        }
    })
    .await
}

/// Returns the number of successful runs of a task.
async fn count_finished_runs(compose: &Compose<'_>, id: &str) -> Result<usize> {
    let runs = compose.schedcli(&["runs", id, "--limit", "1000"]).await?;
    let list =
        runs.as_array().or_else(|| runs.get("runs")?.as_array()).context("runs is not a list")?;
    Ok(list
        .iter()
        .filter(|run| run.get("state").and_then(Value::as_str) == Some("FINISHED"))
        .count())
}

/// Returns the leader's compose service, whose name is the host of its advertised address.
fn service_of_leader(status: &Value) -> Result<String> {
    let leader = value_at(status, "/leader")?;
    let nodes = list_at(status, "/nodes")?;
    let node = nodes
        .iter()
        .find(|node| node.get("id") == Some(leader))
        .with_context(|| format!("no leader in {status}"))?;
    let address = text_at(node, "/client_address")?;
    let (host, _) = address.split_once(':').with_context(|| format!("no port in {address}"))?;
    Ok(host.to_owned())
}
