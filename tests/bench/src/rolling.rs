//! A rolling restart, as for an upgrade: each node is stopped cleanly and started again, one after
//! the other.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::load::Lateness;
use sched_tests::{Cluster, Plan, promptly};

use super::{Figure, Row};

/// Tasks due per second.
const RATE: f64 = 200.0;
/// Time span in which tasks are due. The restarts take a third of it.
const DURATION: Duration = Duration::from_secs(30);
/// Time to submit the tasks.
const SUBMIT_LEAD_TIME: Duration = Duration::from_secs(1);
/// Longest wait for the first task.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn rows() -> Result<Vec<Row>> {
    let mut cluster = Cluster::new(Plan::nodes(3)).await?;
    let mut api = cluster.nodes[cluster.leader().await?].api();
    let load = Lateness {
        rate: RATE,
        duration: DURATION,
        lead: SUBMIT_LEAD_TIME,
        // Processes that end cannot be measured.
        pids: Vec::new(),
    };
    let watched = api.clone();
    let load = tokio::spawn(async move { load.run(&mut api, "rolling restart").await });
    promptly("the first task has run", TIMEOUT, async || {
        let status = watched.clone().status(v1::StatusRequest {}).await?.into_inner();
        ensure!(status.finished > 0, "none has finished");
        Ok(())
    })
    .await?;
    let begin = Instant::now();
    for node in 0..cluster.nodes.len() {
        let status = cluster.sigterm(node).await?;
        ensure!(status.success(), "{} stopped with {status}", cluster.nodes[node].name);
        cluster.start_and_wait(node).await?;
    }
    let seconds = begin.elapsed().as_secs_f64();
    ensure!(
        seconds < DURATION.as_secs_f64() - 1.0,
        "the restarts took {seconds:.1} s, longer than tasks were due"
    );
    let report = load.await.context("the load panicked")??;
    eprintln!("{report}");
    let latency = &report.latency;
    let figures = vec![
        Figure::new("longest wait of a task", latency.max_ms / 1000.0, " s").at_most(1.0),
        Figure::new("p99", latency.p99_ms, " ms"),
        Figure::new("all three restarted in", seconds, " s"),
    ];
    let setting = format!("3 nodes, {RATE:.0} one-shots of `sample` due per second");
    Ok(vec![Row::new("rolling restart", &setting, figures)])
}
