//! Processor time and memory of a cluster without work.
//!
//! This also measures releases with another protocol: the nodes get only arguments that every
//! release has, and no calls of the API.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, binaries, http, keys, ports, procfs, promptly};
use tokio::process::Command;
use tokio::time::{Instant, sleep_until};

use super::{Figure, Row, Settings};

const NODES: usize = 3;
/// Longest wait for the cluster to form.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before the measurement: the election and the first minute's records are over.
const WARM_UP: Duration = Duration::from_secs(5);

/// Resource use of a node without work.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdleUsage {
    /// Processor time, in percent of a core.
    pub(super) cpu_percent: f64,
    /// Resident memory of the largest node, in MiB.
    pub(super) resident_mib: f64,
}

pub(super) async fn rows(settings: &Settings) -> Result<Vec<Row>> {
    let idle = measure(&binaries::folder()?, settings.duration).await?;
    let figures = vec![
        Figure::new("processor", idle.cpu_percent, " % of a core").at_most(2.0),
        Figure::new("RSS", idle.resident_mib, " MiB").at_most(100.0),
    ];
    Ok(vec![Row::new("a node without work", "3 nodes", figures)])
}

/// Starts nodes of the programs in `folder`, and measures them.
pub(super) async fn measure(folder: &Path, duration: Duration) -> Result<IdleUsage> {
    // This cluster has no nodes. It provides the folder and the cleanup.
    let mut cluster = Cluster::new(Plan::empty()).await?;
    let ports = ports::free(2 * NODES)?;
    let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let (clients, peers) = addresses.split_at(NODES);
    let mut nodes = Vec::new();
    let mut pids = Vec::new();
    for (number, (client, peer)) in clients.iter().zip(peers).enumerate() {
        let name = format!("idle{number}");
        let mut command = Command::new(folder.join("schednode"));
        command.args(["run", "--name", &name, "--listen", client, "--peer-listen", peer]);
        command.args(["--initial-cluster", &peers.join(",")]);
        command.arg("--data-dir").arg(cluster.file(&name));
        // The nodes share a home folder, in which the first one creates the cluster key.
        keys::isolate_environment(&mut command, &cluster.file("home-idle"));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .kill_on_drop(true);
        let node = command.spawn().with_context(|| format!("starting {name}"))?;
        let pid = node.id().context("it runs")?;
        cluster.kill_at_end(pid)?;
        pids.push(pid);
        nodes.push(node);
    }
    promptly("the idle nodes are ready", TIMEOUT, async || {
        for client in clients {
            let (status, body) = http::get(client, "/readyz").await?;
            ensure!(status == 200, "{client} answers {status}: {body}");
        }
        Ok(())
    })
    .await?;
    sleep_until(Instant::now() + WARM_UP).await;
    let begin = Instant::now();
    let before = procfs::total_cpu_seconds(&pids);
    sleep_until(begin + duration).await;
    let used = procfs::total_cpu_seconds(&pids) - before;
    let resident = pids.iter().map(|pid| procfs::resident_mib(*pid));
    let resident = resident.collect::<Result<Vec<_>>>()?;
    Ok(IdleUsage {
        cpu_percent: used / duration.as_secs_f64() / NODES as f64 * 100.0,
        resident_mib: resident.into_iter().fold(0.0, f64::max),
    })
}
