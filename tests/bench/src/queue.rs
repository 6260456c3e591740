//! A long queue: memory and disk use, restart times, and the snapshot for a new node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::load::figures::{
    self, BACKGROUND_ENQUEUES_PER_SECOND, PAYLOAD_BYTES, background_load,
};
use sched_tests::{Cluster, procfs, promptly};
use tokio_util::sync::CancellationToken;

use super::long::{LongQueue, disk_bytes};
use super::{Figure, Row, Settings};

/// Longest wait for a snapshot to be installed.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
const MIB: f64 = 1024.0 * 1024.0;

pub(super) async fn rows(settings: &Settings, long: &mut LongQueue) -> Result<Vec<Row>> {
    let filled = long.get_or_fill(settings).await?;
    let cluster = &mut filled.cluster;
    let count = filled.count;
    let rate = filled.rate;
    let resident: Vec<f64> =
        cluster.pids().iter().filter_map(|pid| procfs::resident_mib(*pid).ok()).collect();
    let largest = resident.iter().copied().fold(0.0, f64::max);
    // The size of the log is bounded by its settings. The size of the tables is the cost per task.
    let tables = disk_bytes(&cluster.nodes[0].data.join("groups/0/state"))?;
    let all = disk_bytes(&cluster.nodes[0].data)? - filled.empty;
    let each = tables / count as f64 - PAYLOAD_BYTES as f64;
    let setting = format!("{count} queued tasks, {PAYLOAD_BYTES} B each");
    let mut rows = vec![
        Row::new(
            "memory and disk of a node",
            &setting,
            vec![
                Figure::new("RSS", largest, " MiB").at_most(200.0 * (count as f64 / 1e6).max(1.0)),
                Figure::new("tables beyond payload", each, " B each").at_most(400.0),
            ],
        )
        .with_remarks(format!(
            "filled at {rate:.0}/s; {:.0} MiB on disk with log and snapshots",
            all / MIB
        )),
    ];
    rows.push(measure_snapshot_install(cluster, &setting).await?);
    rows.push(measure_backup(cluster, &setting).await?);
    let restart = figures::measure_restarts(cluster, count, filled.last).await?;
    rows.push(Row::new(
        "restart until it serves",
        &setting,
        vec![
            Figure::new("follower", restart.follower_seconds, " s").at_most(3.0),
            Figure::new("leader", restart.leader_seconds, " s").at_most(3.0),
            Figure::new("all three at once", restart.all_seconds, " s").at_most(3.0),
        ],
    ));
    Ok(rows)
}

/// Adds a fourth node and measures enqueues while it installs a snapshot.
async fn measure_snapshot_install(cluster: &mut Cluster, setting: &str) -> Result<Row> {
    let quiet = background_load(cluster, Duration::from_secs(5), CancellationToken::new()).await?;
    let quiet = quiet.run("before a snapshot").await?;
    let new = cluster.add(&[])?;
    let stop = CancellationToken::new();
    let load = tokio::spawn({
        let load = background_load(cluster, INSTALL_TIMEOUT, stop.clone()).await?;
        async move { load.run("beside a snapshot").await }
    });
    let begin = Instant::now();
    cluster.start(new)?;
    let address = cluster.nodes[new].client.clone();
    let leader = cluster.leader().await?;
    promptly("the new node has everything", INSTALL_TIMEOUT, async || {
        let reply = cluster.nodes[leader].api().nodes(v1::NodesRequest {}).await?.into_inner();
        let node = reply.nodes.iter().find(|node| node.client_address == address);
        let lag =
            node.context("it is no member yet")?.lag_entries.context("its lag is not known")?;
        ensure!(lag < 100, "{lag} entries behind");
        Ok(())
    })
    .await?;
    let seconds = begin.elapsed().as_secs_f64();
    stop.cancel();
    let report = load.await??;
    let before = quiet.latency.p99_ms;
    let during = report.latency.p99_ms;
    let id = cluster.nodes[new].status().await?.node;
    cluster.json(&["cluster", "remove", &id.to_string()]).await?;
    cluster.kill9(new).await?;
    let figures = vec![
        Figure::new("installed in", seconds, " s").at_most(30.0),
        Figure::new("p99 of enqueues during it", during / before.max(0.001), "× before")
            .at_most(2.0),
    ];
    Ok(Row::from_report("snapshot to a new node", setting, report, figures).with_remarks(format!(
        "enqueues at {BACKGROUND_ENQUEUES_PER_SECOND:.0}/s beside it: p99 {before:.1} ms before, \
         {during:.1} ms during"
    )))
}

/// Makes backups beside enqueues, and restores one.
async fn measure_backup(cluster: &Cluster, setting: &str) -> Result<Row> {
    let done = figures::measure_backup(cluster).await?;
    let before = done.before_p99_ms;
    let during = done.during_p99_ms;
    let figures = vec![
        Figure::new("backup", done.backup_seconds, " s").at_most(10.0),
        Figure::new("restore", done.restore_seconds, " s").at_most(30.0),
        Figure::new("p99 of enqueues during backups", during / before.max(0.001), "× before")
            .at_most(1.5),
    ];
    Ok(Row::new("backup and restore", setting, figures).with_remarks(format!(
        "{:.0} MiB; enqueues at {BACKGROUND_ENQUEUES_PER_SECOND:.0}/s beside it: p99 {before:.1} \
         ms before, {during:.1} ms during",
        done.bytes as f64 / MIB
    )))
}
