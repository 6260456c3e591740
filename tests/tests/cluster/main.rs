//! User-level tests on real clusters, driven by the command line tool.
//!
//! Tier: ci, with commands.

mod alerts;
mod backup;
mod calendars;
mod changes;
mod dashboard;
mod definitions;
mod docs;
mod files;
mod followers;
mod front_ends;
mod history;
mod http;
mod needs;
mod nodes;
mod policies;
mod polls;
mod queues;
mod runs;
mod scheduler;
mod schedules;
mod tasks;
mod watch;
mod workers;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, binaries, cli, eventually};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

/// Default timeout of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for something that is due now.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the entries of a JSON list.
fn rows(document: &Value) -> Result<&Vec<Value>> {
    document.as_array().with_context(|| format!("expected a list: {document}"))
}

/// Returns a string field of a JSON document.
fn text<'a>(document: &'a Value, key: &str) -> Result<&'a str> {
    document[key].as_str().with_context(|| format!("no text {key:?} in {document}"))
}

/// Waits until the output of `explain` contains a text.
async fn wait_for_explanation(cluster: &Cluster, what: &str, expected: &str) -> Result<()> {
    eventually(expected, EVENT_TIMEOUT, async || {
        let said = cluster.cli_ok(&["explain", what]).await?;
        ensure!(said.contains(expected), "{said}");
        Ok(())
    })
    .await
}

/// Pauses a task until two seconds from now. Tries again if that time has passed when the call
/// arrives.
async fn pause_briefly(cluster: &Cluster, task: &str) -> Result<()> {
    eventually("the pause is accepted", EVENT_TIMEOUT, async || {
        let until = sched_tests::tasks::rfc3339(sched_tests::tasks::now_ms() + 2000);
        cluster.cli_ok(&["pause", task, "--until", &until]).await.map(drop)
    })
    .await
}

/// Runs a command of `schednode` on a data folder. Returns whether it succeeded, and what it said.
async fn run_on_data_folder(arguments: &[&str], data: &Path) -> Result<(bool, String)> {
    let mut command = Command::new(binaries::path("schednode")?);
    command.args(arguments).arg("--data-dir").arg(data).kill_on_drop(true);
    let output = timeout(Duration::from_secs(30), command.output()).await;
    let output = output.with_context(|| format!("{arguments:?} does not end"))??;
    let said = cli::combined_output(&output);
    ensure!(!said.contains("panicked"), "{arguments:?} panicked: {said}");
    Ok((output.status.success(), said))
}

/// Runs a task on the worker of each node, to its end. Returns the parent run, and the names of the
/// workers in order.
async fn run_on_each_node(cluster: &Cluster) -> Result<(String, Vec<String>)> {
    // A node is ready before its own worker is connected.
    let workers = eventually("all workers are connected", EVENT_TIMEOUT, async || {
        let list = cluster.json(&["workers"]).await?;
        let workers = rows(&list)?;
        ensure!(workers.len() == cluster.nodes.len(), "{list}");
        let names = workers.iter().map(|worker| Ok(text(worker, "name")?.to_owned()));
        names.collect::<Result<Vec<String>>>()
    })
    .await?;
    let task = cluster.enqueue(&["--each-worker", "--sample", "ok"]).await?;
    let parent = format!("{task}:1");
    cluster.wait_for_state(&parent, "FINISHED", EVENT_TIMEOUT).await?;
    Ok((parent, workers))
}
