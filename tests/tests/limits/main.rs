//! Invalid input on the command line, on the wire, as raw bytes on the ports, and in the daemon's
//! flags. Errors must say what was wrong, where, and what is accepted. Nothing is stored, and the
//! node continues.
//!
//! Tier: ci.

mod backlogs;
mod command_line;
mod costs;
mod daemon;
mod expensive;
mod garbage;
mod hostile;
mod wire;
mod workers;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::{Cluster, http};

/// Timeout of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks that the cluster has `tasks` tasks, and that it accepts and runs another.
async fn check_task_count_and_health(cluster: &mut Cluster, tasks: usize) -> Result<()> {
    let listed = cluster.json(&["list", "--limit", "0"]).await?;
    let count = listed.as_array().with_context(|| format!("not a list: {listed}"))?.len();
    ensure!(count == tasks, "expected {tasks} tasks, {count} are stored: {listed:.2000}");
    for node in &mut cluster.nodes {
        node.check_alive()?;
        ensure!(http::get(&node.client, "/livez").await?.0 == 200, "{} is not alive", node.name);
        let log = node.log()?;
        ensure!(!log.contains("panicked"), "{} panicked:\n{}", node.name, node.log_tail());
    }
    cluster.run_sample_task().await
}

/// Returns the details of an error status.
fn failure(status: &tonic::Status) -> Result<v1::Failure> {
    sched_proto::convert::failure_from_status(status)
        .with_context(|| format!("an error without details: {status:?}"))
}
