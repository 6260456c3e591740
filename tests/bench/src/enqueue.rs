//! Rate and latency of acknowledged enqueues: one caller, many callers, and batches.

use anyhow::Result;
use sched_tests::load::figures::{WRITERS, closed_load};
use sched_tests::load::{Report, SubmitMode};
use sched_tests::{Cluster, Plan};

use super::{Figure, Row, Settings};

/// Unacknowledged tasks over all batches, as in the load generators of the peers.
const TASKS_IN_FLIGHT: usize = 8 * 128;

/// Runs a closed load on the leader of a new cluster and returns the median of the rounds.
pub(super) async fn measure_closed_loop(
    settings: &Settings,
    callers: usize,
    way: SubmitMode,
) -> Result<Report> {
    let cluster = Cluster::new(Plan::nodes(3)).await?;
    let mut rounds = Vec::new();
    for _ in 0..settings.rounds.max(1) {
        let load = closed_load(&cluster, callers, way, settings.duration).await?;
        let report = load.run("enqueue").await?;
        eprintln!("{report}");
        rounds.push(report);
    }
    rounds.sort_by(|a, b| a.ops_per_second.total_cmp(&b.ops_per_second));
    Ok(rounds.swap_remove(rounds.len() / 2))
}

pub(super) async fn rows(settings: &Settings) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let alone = measure_closed_loop(settings, 1, SubmitMode::Unary).await?;
    let figures = vec![
        Figure::new("p50", alone.latency.p50_ms, " ms"),
        Figure::new("p99", alone.latency.p99_ms, " ms"),
    ];
    rows.push(Row::from_report(
        "acknowledged enqueue",
        "1 caller, a call each, 256 B",
        alone,
        figures,
    ));
    let table = [
        (WRITERS, SubmitMode::Unary, "256 callers, a call each, 256 B"),
        (8, SubmitMode::Batch(WRITERS / 8), "8 callers, batches of 32, 256 B"),
        (8, SubmitMode::Batch(TASKS_IN_FLIGHT / 8), "8 callers, batches of 128, 256 B"),
    ];
    for (callers, way, setting) in table {
        let report = measure_closed_loop(settings, callers, way).await?;
        let figures = vec![
            Figure::new("rate", report.ops_per_second, "/s"),
            Figure::new("p50", report.latency.p50_ms, " ms"),
            Figure::new("p99", report.latency.p99_ms, " ms"),
            Figure::new("p99.9", report.latency.p999_ms, " ms"),
        ];
        rows.push(Row::from_report("acknowledged enqueue", setting, report, figures));
    }
    Ok(rows)
}
