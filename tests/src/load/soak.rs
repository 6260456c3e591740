//! Soak test: a cluster under load for a long time, with frequent snapshots and kills. Measures
//! what grows.
//!
//! One node is never killed, so growth in it is a leak. The two others are killed in turn, so that
//! it leads, follows and sends snapshots. History is limited to a small number of tasks, so that
//! the state stops growing early. Only the audit log needs hours to reach its limit.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_client::Options;
use sched_proto::v1;
use sched_proto::v1::schedule::Form;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::applications::Applications;
use crate::{Cluster, Plan, procfs, tasks};

/// Log entries between snapshots; the default is ten times as many.
const SNAPSHOT_ENTRIES: &str = "2000";
/// Number of ended tasks to keep, and of finished calls.
const RETENTION_SETTING: &str = "keep_ended_tasks=2000";
/// Recurring tasks and their interval: a hundred runs per second.
const RECURRING_TASKS: u64 = 500;
const EVERY_MS: u64 = 5_000;
/// One-shots per second, due at once.
const ONE_SHOTS_PER_SECOND: u64 = 200;
/// Callers that submit them.
const CALLERS: u64 = 8;
/// Interval between kills.
const KILL_EVERY: Duration = Duration::from_secs(30);
/// Time until a killed node restarts.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Length of the warm-up, unless that is more than three quarters of the run. By then caches are
/// full and history has its final length: memory stops growing after 14 minutes.
const WARM_UP: Duration = Duration::from_secs(20 * 60);
/// Index of the node that is never killed.
const OBSERVED_NODE: usize = 0;

/// A sample of the node that is never killed.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ResourceSample {
    /// Seconds since the start.
    pub at_s: f64,
    /// Resident memory, in MiB.
    pub resident_mib: f64,
    /// Open files.
    pub files: usize,
    /// Size of the data folder, in MiB.
    pub disk_mib: f64,
}

/// Result of a soak test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SoakResult {
    /// Samples, oldest first.
    pub looks: Vec<ResourceSample>,
    /// Number of kills.
    pub kills: u64,
    /// Acknowledged one-shots.
    pub acknowledged: u64,
    /// Calls that failed, with a timeout of 30 s.
    pub failed: u64,
    /// Finished runs.
    pub finished: u64,
    /// Failed runs.
    pub runs_failed: u64,
    /// Snapshots made by the node that is never killed.
    pub snapshots: f64,
    /// Violations that the applications found in their calls.
    pub violations: Vec<String>,
}

impl SoakResult {
    /// Returns the samples after the warm-up.
    pub fn samples_after_warm_up(&self) -> &[ResourceSample] {
        let from = self.looks.partition_point(|look| look.at_s < WARM_UP.as_secs_f64());
        &self.looks[from.min(self.looks.len() * 3 / 4)..]
    }

    /// Returns the growth of a value in percent of its mean per hour. It is the slope of a linear
    /// regression.
    pub fn slope_percent_per_hour(&self, value: impl Fn(&ResourceSample) -> f64) -> f64 {
        let looks = self.samples_after_warm_up();
        let count = looks.len() as f64;
        let mean = |of: &dyn Fn(&ResourceSample) -> f64| looks.iter().map(of).sum::<f64>() / count;
        let time = mean(&|look| look.at_s);
        let level = mean(&value);
        let along: f64 = looks.iter().map(|look| (look.at_s - time).powi(2)).sum();
        let both: f64 = looks.iter().map(|look| (look.at_s - time) * (value(look) - level)).sum();
        both / along * 3600.0 / level * 100.0
    }

    /// Returns the growth of resident memory after the warm-up, in bytes for each run of a task.
    pub fn resident_bytes_per_run(&self) -> f64 {
        let looks = self.samples_after_warm_up();
        let mean_mib = looks.iter().map(|look| look.resident_mib).sum::<f64>() / looks.len() as f64;
        let mib_per_hour = mean_mib * self.slope_percent_per_hour(|look| look.resident_mib) / 100.0;

        let runs_per_second = ONE_SHOTS_PER_SECOND + RECURRING_TASKS * 1000 / EVERY_MS;
        mib_per_hour * f64::from(1 << 20) / (3600 * runs_per_second) as f64
    }

    /// Returns the lowest and highest value after the warm-up.
    pub fn range(&self, value: impl Fn(&ResourceSample) -> f64) -> (f64, f64) {
        let values = self.samples_after_warm_up().iter().map(value);
        values
            .fold((f64::MAX, f64::MIN), |(least, most), value| (least.min(value), most.max(value)))
    }
}

/// Runs a soak test on a cluster of three nodes.
///
/// # Errors
/// A node ended or failed, or the cluster did not do its work.
pub async fn soak(length: Duration) -> Result<SoakResult> {
    let mut cluster =
        Cluster::new(Plan::nodes(3).with_option("--snapshot-entries", SNAPSHOT_ENTRIES)).await?;
    let result = load_and_kill(&mut cluster, length).await;
    if result.is_err() {
        eprintln!("{}", cluster.log_tails());
        cluster.keep_folder_if_requested();
    }
    result
}

async fn load_and_kill(cluster: &mut Cluster, length: Duration) -> Result<SoakResult> {
    cluster.cli_ok(&["config", "set", RETENTION_SETTING]).await?;
    submit_recurring_tasks(cluster).await?;
    let applications = Applications::start(cluster, 1, true).await?;
    let load = Load::start(cluster)?;
    let mut soaked = SoakResult::default();
    let start = Instant::now();
    let mut looks = interval(SAMPLE_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut next_kill = start + KILL_EVERY;
    while start.elapsed() < length {
        looks.tick().await;
        soaked.looks.push(sample_resources(cluster, start)?);
        if Instant::now() >= next_kill {
            let victim = 1 + usize::try_from(soaked.kills % 2)?;
            cluster.kill9(victim).await?;
            sleep(RESTART_DELAY).await;
            cluster.start_and_wait(victim).await?;
            soaked.kills += 1;
            next_kill = Instant::now() + KILL_EVERY;
        }
        for node in &mut cluster.nodes {
            node.check_alive()?;
        }
    }
    (soaked.acknowledged, soaked.failed) = load.end().await?;
    soaked.violations = applications.finish().await?;
    let status = cluster.nodes[cluster.leader().await?].status().await?;
    soaked.finished = status.finished;
    soaked.runs_failed = status.failed;
    let witness = &cluster.nodes[OBSERVED_NODE];
    soaked.snapshots = witness.metric("sched_snapshots_built_total").await?;
    for node in &cluster.nodes {
        let log = node.log()?;
        for fatal in ["panicked at", "the replica failed"] {
            ensure!(!log.contains(fatal), "{} says {fatal:?}: {}", node.name, node.log_tail());
        }
    }
    Ok(soaked)
}

/// Submits the recurring tasks.
async fn submit_recurring_tasks(cluster: &Cluster) -> Result<()> {
    let client = cluster.client()?;
    for number in 0..RECURRING_TASKS {
        let anchor = i64::try_from(number * EVERY_MS / RECURRING_TASKS)?;
        let form =
            Form::Every(v1::EverySchedule { every_ms: EVERY_MS, anchor_unix_ms: Some(anchor) });
        let task = tasks::task(form, tasks::sample(0, 0));
        client.submit(tasks::submission(task)?).await.context("a recurring task")?;
    }
    Ok(())
}

fn sample_resources(cluster: &Cluster, start: Instant) -> Result<ResourceSample> {
    let witness = &cluster.nodes[OBSERVED_NODE];
    let pid = witness.pid()?;
    Ok(ResourceSample {
        at_s: start.elapsed().as_secs_f64(),
        resident_mib: procfs::resident_mib(pid)?,
        files: std::fs::read_dir(format!("/proc/{pid}/fd"))?.count(),
        disk_mib: folder_size_bytes(&witness.data) as f64 / f64::from(1 << 20),
    })
}

/// Returns the size of all files in a folder, without those deleted meanwhile.
fn folder_size_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => folder_size_bytes(&entry.path()),
            Ok(meta) => meta.len(),
            Err(_) => 0,
        })
        .sum()
}

/// Submits one-shots at a steady rate.
struct Load {
    acknowledged: Arc<AtomicU64>,
    stop: CancellationToken,
    callers: JoinSet<Result<u64>>,
}

impl Load {
    fn start(cluster: &Cluster) -> Result<Self> {
        let options = Options { deadline: Duration::from_secs(30), ..Options::default() };
        let client = cluster.client_with(options)?;
        let acknowledged = Arc::new(AtomicU64::new(0));
        let stop = CancellationToken::new();
        let mut callers = JoinSet::new();
        for _ in 0..CALLERS {
            let client = client.clone();
            let acknowledged = acknowledged.clone();
            let stop = stop.clone();
            callers.spawn(async move {
                let mut failed = 0;
                let mut ticks =
                    interval(Duration::from_millis(1000 * CALLERS / ONE_SHOTS_PER_SECOND));
                ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
                while !stop.is_cancelled() {
                    ticks.tick().await;
                    let task = tasks::task(
                        tasks::schedule_at(tasks::now_ms() + 100),
                        tasks::sample(0, 64),
                    );
                    match client.submit(tasks::submission(task)?).await {
                        Ok(_) => drop(acknowledged.fetch_add(1, Ordering::Relaxed)),
                        Err(_) => failed += 1,
                    }
                }
                Ok(failed)
            });
        }
        Ok(Self { acknowledged, stop, callers })
    }

    /// Stops and returns the number of acknowledged and failed calls.
    async fn end(mut self) -> Result<(u64, u64)> {
        self.stop.cancel();
        let mut failed = 0;
        while let Some(caller) = self.callers.join_next().await {
            failed += caller.context("a caller panicked")??;
        }
        Ok((self.acknowledged.load(Ordering::Relaxed), failed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a run with a sample every five seconds. `level` gives the memory of each.
    fn run_of(minutes: u32, level: fn(u32) -> f64) -> SoakResult {
        SoakResult {
            looks: (0..minutes * 12)
                .map(|n| ResourceSample {
                    at_s: f64::from(n) * 5.0,
                    resident_mib: level(n),
                    files: 100,
                    disk_mib: 1.0,
                })
                .collect(),
            ..SoakResult::default()
        }
    }

    #[test]
    fn warm_up_is_twenty_minutes_or_three_quarters_of_a_short_run() {
        let minutes_judged =
            |minutes| run_of(minutes, f64::from).samples_after_warm_up().len() / 12;
        assert_eq!([12, 30, 100].map(minutes_judged), [3, 10, 80]);
    }

    #[test]
    fn growth_is_divided_among_the_runs() {
        // 1,500 runs pass between two samples.
        let leaking = run_of(18, |n| 100.0 + f64::from(n) * 1500.0 * 400.0 / f64::from(1 << 20));
        assert!((leaking.resident_bytes_per_run() - 400.0).abs() < 1.0);
    }

    #[test]
    fn slope_shows_growth_but_not_oscillation() {
        let slope = |level| run_of(40, level).slope_percent_per_hour(|look| look.resident_mib);
        // It rises by 200 MiB an hour, and the mean after the warm-up is 200.
        assert!((slope(|n| 100.0 + f64::from(n) / 3.6) - 100.0).abs() < 1.0);
        assert!(slope(|n| 100.0 + f64::from(n % 2)).abs() < 0.1);
        // Growth during the warm-up is ignored.
        assert!(slope(|n| if n < 100 { f64::from(n) } else { 100.0 }).abs() < 1e-9);
    }
}
