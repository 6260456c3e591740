//! Measures the promised figures on a cluster of three nodes. `bench` uses it in full, a test in
//! short.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use serde::Serialize;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::keys::Link;
use crate::load::{Arrival, Enqueue, Lateness, Report, SubmitMode};
use crate::{Cluster, binaries, http, promptly, tasks};

/// Concurrent writers.
pub const WRITERS: usize = 256;
/// Payload of each task in bytes.
pub const PAYLOAD_BYTES: usize = 256;
/// Connections shared by the writers. The load generators of the peers use as many.
const CONNECTIONS: usize = 8;
/// Runs due per second for measuring lateness.
pub const RUNS_PER_SECOND: f64 = 200.0;
/// Parallel callers that submit many tasks.
const BATCH_CALLERS: usize = 8;
/// Tasks in each of their calls.
pub const BATCH_TASKS: usize = 128;
/// Enqueues per second beside other work.
pub const BACKGROUND_ENQUEUES_PER_SECOND: f64 = 200.0;
/// How long enqueues are watched before and during backups, in each round.
const BACKUP_MEASUREMENT_TIME: Duration = Duration::from_secs(3);
/// Rounds of that. A single pause of the machine decides the 99th percentile of a round, but not
/// the median of all.
const BACKUP_ROUNDS: usize = 5;
/// Longest time for a node to serve after a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures acknowledged enqueues of [`WRITERS`] writers at the leader.
///
/// # Errors
/// There is no leader, or the load failed.
pub async fn measure_enqueues(
    cluster: &Cluster,
    name: &str,
    way: SubmitMode,
    duration: Duration,
) -> Result<Report> {
    let callers = match way {
        SubmitMode::Unary => WRITERS,
        SubmitMode::Batch(size) => WRITERS / size,
    };
    closed_load(cluster, callers, way, duration).await?.run(name).await
}

/// Describes a load on the leader whose callers submit as fast as it acknowledges.
///
/// # Errors
/// There is no leader.
pub async fn closed_load(
    cluster: &Cluster,
    callers: usize,
    way: SubmitMode,
    duration: Duration,
) -> Result<Enqueue> {
    let leader = cluster.leader().await?;
    Ok(Enqueue {
        endpoints: vec![cluster.nodes[leader].client.clone()],
        token: cluster.keys.admin().clone(),
        callers,
        connections: CONNECTIONS.min(callers),
        payload: PAYLOAD_BYTES,
        way,
        arrival: Arrival::Closed,
        warm_up: Duration::from_secs(2),
        duration,
        stop: CancellationToken::new(),
        pids: cluster.pids(),
    })
}

/// Measures the lateness of `sample` runs at [`RUNS_PER_SECOND`].
///
/// # Errors
/// There is no leader, or a task did not run.
pub async fn measure_lateness(cluster: &Cluster, duration: Duration) -> Result<Report> {
    let leader = cluster.leader().await?;
    let load = Lateness {
        rate: RUNS_PER_SECOND,
        duration,
        lead: Duration::from_secs(2),
        pids: cluster.pids(),
    };
    load.run(&mut cluster.nodes[leader].api(), "lateness of 200 runs/s").await
}

/// Times from start to serving, for restarted nodes.
#[derive(Clone, Debug, Serialize)]
pub struct RestartTimes {
    /// Tasks in the queue.
    pub tasks: usize,
    /// Seconds from process start to the first answered call, for a killed follower.
    pub follower_seconds: f64,
    /// The same for the leader, which becomes a follower.
    pub leader_seconds: f64,
    /// The same after all three nodes were killed at once.
    pub all_seconds: f64,
}

/// Fills the queue, then kills and restarts nodes and measures the time until they serve.
///
/// # Errors
/// A task was rejected, or a node does not serve in time.
pub async fn fill_and_measure_restarts(
    cluster: &mut Cluster,
    count: usize,
) -> Result<RestartTimes> {
    let id = fill_queue(cluster, count).await?;
    measure_restarts(cluster, count, id).await
}

/// Kills and restarts nodes and measures the time until they serve. The queue holds `count` tasks,
/// the last of them `id`.
///
/// # Errors
/// A node does not serve in time.
pub async fn measure_restarts(
    cluster: &mut Cluster,
    count: usize,
    id: u64,
) -> Result<RestartTimes> {
    let follower = cluster.follower().await?;
    let follower_seconds = time_restart(cluster, &[follower], id).await?;
    let leader = cluster.leader().await?;
    let leader_seconds = time_restart(cluster, &[leader], id).await?;
    let all_seconds = time_restart(cluster, &[0, 1, 2], id).await?;
    Ok(RestartTimes { tasks: count, follower_seconds, leader_seconds, all_seconds })
}

/// Times of a backup and of a restore, and what a backup costs others.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BackupFigures {
    /// Size of the file.
    pub bytes: u64,
    /// Longest time that a backup took.
    pub backup_seconds: f64,
    /// Time to make a new cluster from it.
    pub restore_seconds: f64,
    /// 99th percentile of the latency of enqueues before the backups: the median of the rounds.
    pub before_p99_ms: f64,
    /// The same while backups are made, one after the other.
    pub during_p99_ms: f64,
}

/// Watches enqueues without and with backups in turns, and restores the last backup.
///
/// # Errors
/// A backup or the restore fails, or a task was rejected.
pub async fn measure_backup(cluster: &Cluster) -> Result<BackupFigures> {
    // The files stay until the cluster's folder goes: deleting one delays the syncs of the nodes
    // more than making it.
    let mut files = Vec::new();
    let mut before_p99_ms = [0.0; BACKUP_ROUNDS];
    let mut during_p99_ms = [0.0; BACKUP_ROUNDS];
    let mut backup_seconds = 0.0_f64;
    for round in 0..BACKUP_ROUNDS {
        let before =
            background_load(cluster, BACKUP_MEASUREMENT_TIME, CancellationToken::new()).await?;
        before_p99_ms[round] = before.run("before a backup").await?.latency.p99_ms;
        let stop = CancellationToken::new();
        let load = background_load(cluster, RESTART_TIMEOUT, stop.clone()).await?;
        let load = tokio::spawn(async move { load.run("beside backups").await });
        let begin = Instant::now();
        while begin.elapsed() < BACKUP_MEASUREMENT_TIME {
            let file = cluster.file(&format!("{}.backup", files.len()));
            let path = file.to_str().context("the path is text")?;
            let start = Instant::now();
            cluster.cli_ok(&["cluster", "backup", path]).await?;
            backup_seconds = backup_seconds.max(start.elapsed().as_secs_f64());
            files.push(file);
        }
        stop.cancel();
        let during = load.await??;
        ensure!(during.errors == 0, "{during}");
        during_p99_ms[round] = during.latency.p99_ms;
    }
    let file = files.last().context("no backup was made")?;
    let start = Instant::now();
    let mut restore = Command::new(binaries::path("schednode")?);
    restore
        .arg("restore")
        .arg(file)
        .arg("--data-dir")
        .arg(cluster.file("restored"))
        .kill_on_drop(true);
    let restored = restore.output().await?;
    ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    let restore_seconds = start.elapsed().as_secs_f64();
    let median = |mut rounds: [f64; BACKUP_ROUNDS]| {
        rounds.sort_by(f64::total_cmp);
        rounds[BACKUP_ROUNDS / 2]
    };
    Ok(BackupFigures {
        bytes: std::fs::metadata(file)?.len(),
        backup_seconds,
        restore_seconds,
        before_p99_ms: median(before_p99_ms),
        during_p99_ms: median(during_p99_ms),
    })
}

/// Returns a load of few enqueues, which shows the effect of other work on them.
///
/// # Errors
/// There is no leader.
pub async fn background_load(
    cluster: &Cluster,
    duration: Duration,
    stop: CancellationToken,
) -> Result<Enqueue> {
    Ok(Enqueue {
        connections: 4,
        arrival: Arrival::Open(BACKGROUND_ENQUEUES_PER_SECOND),
        warm_up: Duration::ZERO,
        stop,
        ..closed_load(cluster, 32, SubmitMode::Unary, duration).await?
    })
}

/// Enqueues `count` tasks that are due in a month, and returns the highest id.
///
/// # Errors
/// A task was rejected.
pub async fn fill_queue(cluster: &Cluster, count: usize) -> Result<u64> {
    let due = tasks::now_ms() + 30 * 24 * 3600 * 1000;
    submit_all(cluster, count, move |_| {
        tasks::task(tasks::schedule_at(due), tasks::sample(0, PAYLOAD_BYTES))
    })
    .await
}

/// Submits the tasks that `make` returns for the numbers below `count`, and returns the highest id.
/// It uses batches, the fastest way.
///
/// # Errors
/// A task was rejected.
pub async fn submit_all(
    cluster: &Cluster,
    count: usize,
    make: impl Fn(usize) -> v1::TaskSpec + Clone + Send + 'static,
) -> Result<u64> {
    let api = cluster.nodes[cluster.leader().await?].api();
    let mut callers = JoinSet::new();
    for first in 0..BATCH_CALLERS.min(count) {
        let api = api.clone();
        let make = make.clone();
        callers.spawn(async move {
            let numbers: Vec<_> = (first..count).step_by(BATCH_CALLERS).collect();
            let mut last = 0;
            for batch in numbers.chunks(BATCH_TASKS) {
                let specs = batch.iter().copied().map(&make).collect();
                last = last.max(submit_batch(api.clone(), specs).await?);
            }
            anyhow::Ok(last)
        });
    }
    let mut last = 0;
    while let Some(of_caller) = callers.join_next().await {
        last = last.max(of_caller.context("a caller panicked")??);
    }
    Ok(last)
}

/// Submits tasks in one call, and returns the highest id.
///
/// # Errors
/// A task was rejected.
pub async fn submit_batch(mut api: SchedulerClient<Link>, specs: Vec<v1::TaskSpec>) -> Result<u64> {
    let expected = specs.len();
    let items = specs.into_iter().map(tasks::submit_request).collect();
    let reply =
        api.submit_many(v1::SubmitManyRequest { items }).await.context("submitting many tasks")?;
    let results = reply.into_inner().results;
    ensure!(results.len() == expected, "{} of {expected} tasks were answered", results.len());
    results.into_iter().try_fold(0, |last, result| match result.result {
        Some(v1::submit_result::Result::Accepted(reply)) => Ok(reply.id.max(last)),
        refused => anyhow::bail!("a task was not accepted: {refused:?}"),
    })
}

/// Kills and restarts nodes, and returns the seconds until the first of them answers a call.
async fn time_restart(cluster: &mut Cluster, nodes: &[usize], id: u64) -> Result<f64> {
    for node in nodes {
        cluster.kill9(*node).await?;
    }
    let start = Instant::now();
    for node in nodes {
        cluster.start(*node)?;
    }
    let node = nodes[0];
    promptly("the node serves", RESTART_TIMEOUT, async || {
        cluster.nodes[node].check_alive()?;
        let (status, body) = http::get(&cluster.nodes[node].client, "/readyz").await?;
        ensure!(status == 200, "{status}: {body}");
        let by = Some(v1::task_ref::By::Id(id));
        let task = v1::GetTaskRequest { task: Some(v1::TaskRef { by }) };
        let reply =
            cluster.nodes[node].api().get_task(task).await.context("reading the last task")?;
        ensure!(reply.into_inner().task.is_some_and(|task| task.id == id), "another task");
        Ok(())
    })
    .await?;
    let seconds = start.elapsed().as_secs_f64();
    cluster.wait_until_ready().await?;
    Ok(seconds)
}
