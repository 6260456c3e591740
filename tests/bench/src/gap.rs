//! Time without acknowledgements after the leader is killed under load.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use sched_client::Options;
use sched_tests::stats::Samples;
use sched_tests::{Cluster, Plan, tasks};
use tokio::task::JoinSet;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use super::{Figure, Row, Settings};

/// Enqueues per second.
const RATE: f64 = 2_000.0;
/// Callers that share the rate: enough to keep calling while many of them wait for the election.
const CALLERS: usize = 64;
/// Pause before and after each kill, in which the cluster recovers.
const RECOVERY_PAUSE: Duration = Duration::from_secs(4);

pub(super) async fn rows(settings: &Settings) -> Result<Vec<Row>> {
    let kills = settings.rounds.max(1) * 4;
    let mut cluster = Cluster::new(Plan::nodes(3)).await?;
    let mut gaps = Samples::default();
    let load = SteadyLoad::start(&cluster)?;
    for _ in 0..kills {
        sleep_until(tokio::time::Instant::now() + RECOVERY_PAUSE).await;
        let leader = cluster.leader().await?;
        let killed = Instant::now();
        cluster.kill9(leader).await?;
        sleep_until(tokio::time::Instant::now() + RECOVERY_PAUSE).await;
        gaps.record(load.longest_gap_since(killed));
        cluster.start_and_wait(leader).await?;
    }
    let (acknowledged, failed) = load.finish().await?;
    let summary = gaps.summary();
    let figures = vec![
        Figure::new("gap p50", summary.p50_ms / 1000.0, " s"),
        Figure::new("gap p99", summary.p99_ms / 1000.0, " s").at_most(2.0),
    ];
    let setting = format!("leader killed with -9, {RATE:.0} enqueues/s, {kills} kills");
    let row = Row::new("failover", &setting, figures);
    Ok(vec![
        row.with_remarks(format!("{acknowledged} acknowledged, {failed} calls failed in 30 s")),
    ])
}

/// Submits tasks at a steady rate and records the time of each acknowledgement.
struct SteadyLoad {
    at: Arc<Mutex<Vec<Instant>>>,
    stop: CancellationToken,
    callers: JoinSet<usize>,
}

impl SteadyLoad {
    fn start(cluster: &Cluster) -> Result<Self> {
        let options = Options { deadline: Duration::from_secs(30), ..Options::default() };
        let client = cluster.client_with(options)?;
        let at = Arc::new(Mutex::new(Vec::new()));
        let stop = CancellationToken::new();
        let mut callers = JoinSet::new();
        let step = Duration::from_secs_f64(CALLERS as f64 / RATE);
        for _ in 0..CALLERS {
            let client = client.clone();
            let at = Arc::clone(&at);
            let stop = stop.clone();
            callers.spawn(async move {
                let mut failed = 0;
                let mut next = tokio::time::Instant::now();
                while !stop.is_cancelled() {
                    sleep_until(next).await;
                    next += step;
                    let due = tasks::now_ms() + 3_600_000;
                    let Ok(submission) = tasks::submission(tasks::task(
                        tasks::schedule_at(due),
                        tasks::sample(0, 0),
                    )) else {
                        failed += 1;
                        continue;
                    };
                    match client.submit(submission).await {
                        Ok(_) => at.lock().push(Instant::now()),
                        Err(_) => failed += 1,
                    }
                    // Skip the calls missed during an election.
                    next = next.max(tokio::time::Instant::now());
                }
                failed
            });
        }
        Ok(Self { at, stop, callers })
    }

    /// Returns the longest gap between acknowledgements since `from`.
    fn longest_gap_since(&self, from: Instant) -> Duration {
        let at = self.at.lock();
        let mut at: Vec<Instant> = at.iter().copied().filter(|at| *at >= from).collect();
        at.sort();
        let mut longest = Duration::ZERO;
        let mut before = from;
        for instant in at {
            longest = longest.max(instant - before);
            before = instant;
        }
        longest.max(before.elapsed().saturating_sub(RECOVERY_PAUSE))
    }

    async fn finish(mut self) -> Result<(usize, usize)> {
        self.stop.cancel();
        let mut failed = 0;
        while let Some(caller) = self.callers.join_next().await {
            failed += caller.context("a caller panicked")?;
        }
        let count = self.at.lock().len();
        Ok((count, failed))
    }
}
