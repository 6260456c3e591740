//! Overload: more callers than the cluster can serve, and fairness between a light and a heavy
//! client.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use sched_tests::load::figures::{PAYLOAD_BYTES, WRITERS, closed_load};
use sched_tests::load::{Enqueue, SubmitMode};
use sched_tests::{Cluster, Plan};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::{Figure, Row, Settings};

/// Callers per connection.
const CALLERS_PER_CONNECTION: usize = 80;
/// Callers, as multiples of those at the peak. The last exceeds `--requests-max`.
const OVERLOAD_FACTORS: [usize; 2] = [10, 20];
/// Lowest throughput under overload, as a fraction of the peak.
const GOODPUT_MIN: f64 = 0.8;
/// Heavy clients that run beside a client with one caller.
const FLOODS: [(&str, usize, SubmitMode); 3] = [
    ("1 caller beside a client with 256", WRITERS, SubmitMode::Unary),
    ("1 caller beside a client with 2,560", 10 * WRITERS, SubmitMode::Unary),
    ("1 caller beside a client with 8 batches of 1,000 under way", 8, SubmitMode::Batch(1000)),
];

pub(super) async fn rows(settings: &Settings) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let cluster = Cluster::new(Plan::nodes(3)).await?;
    let peak = build_load(&cluster, WRITERS, settings.duration).await?.run("peak").await?;
    eprintln!("{peak}");
    let term = leader_term(&cluster).await?;
    for times in OVERLOAD_FACTORS {
        let callers = WRITERS * times;
        let report =
            build_load(&cluster, callers, settings.duration).await?.run("overload").await?;
        eprintln!("{report}");
        let elections = self::leader_term(&cluster).await? - term;
        let goodput = report.ops_per_second / peak.ops_per_second;
        let figures = vec![
            Figure::new("of the peak", goodput, "").at_least(GOODPUT_MIN),
            Figure::new("elections", elections as f64, "").at_most(0.0),
            Figure::new("p99", report.latency.p99_ms, " ms"),
        ];
        let setting = format!("{callers} callers, a call each, {times} times those of the peak");
        rows.push(Row::from_report("overload", &setting, report, figures));
    }
    for (setting, callers, way) in FLOODS {
        rows.push(measure_fairness(settings, setting, callers, way).await?);
    }
    Ok(rows)
}

/// Returns the term, which grows with each election.
pub(super) async fn leader_term(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.nodes[cluster.leader().await?].status().await?.term)
}

async fn build_load(cluster: &Cluster, callers: usize, duration: Duration) -> Result<Enqueue> {
    Ok(Enqueue {
        connections: callers.div_ceil(CALLERS_PER_CONNECTION),
        ..closed_load(cluster, callers, SubmitMode::Unary, duration).await?
    })
}

/// Measures one caller alone, then beside a heavy client.
async fn measure_fairness(
    settings: &Settings,
    setting: &str,
    callers: usize,
    way: SubmitMode,
) -> Result<Row> {
    let cluster = Cluster::new(Plan::nodes(3)).await?;
    let mut one = build_load(&cluster, 1, settings.duration).await?;
    let alone = one.run("alone").await?;
    eprintln!("{alone}");
    let flood = Flood::start(&cluster, callers, way, settings.duration).await?;
    // Counted with the nodes, so that the heavy client is not reported as foreign load. This row
    // reports no cost per call.
    one.pids.extend(flood.process.id());
    let beside = one.run("beside a flood").await?;
    let flooded = flood.finish().await?;
    eprintln!("{beside}");
    let ratio = beside.latency.p99_ms / alone.latency.p99_ms;
    let figures = vec![
        Figure::new("p99, of that alone", ratio, ""),
        Figure::new("p99 alone", alone.latency.p99_ms, " ms"),
        Figure::new("p50", beside.latency.p50_ms, " ms"),
        Figure::new("p99", beside.latency.p99_ms, " ms"),
        Figure::new("p99 of the flood", flooded.p99_ms, " ms"),
        Figure::new("rate of the flood", flooded.per_second, "/s"),
    ];
    Ok(Row::from_report("fairness", setting, beside, figures).with_remarks(""))
}

/// A heavy client in its own process: in this one, both clients would wait for the same thread.
struct Flood {
    process: Child,
}

/// Results of the heavy client.
struct FloodReport {
    per_second: f64,
    p99_ms: f64,
}

impl Flood {
    /// Loads the leader while the light client warms up and is measured, and one second longer.
    async fn start(
        cluster: &Cluster,
        callers: usize,
        way: SubmitMode,
        duration: Duration,
    ) -> Result<Self> {
        let (mode, window) = match way {
            SubmitMode::Unary => ("unary", 1),
            SubmitMode::Batch(size) => ("batch", size),
        };
        let leader = &cluster.nodes[cluster.leader().await?].client;
        // Cargo builds it beside this program; SCHED_TEST_BINARIES may name another folder for the
        // nodes.
        let program = std::env::current_exe()
            .context("the path of the running program")?
            .with_file_name("load");
        let process = Command::new(program)
            .arg(mode)
            .args(["--endpoint", leader])
            .args(["--callers", &callers.to_string()])
            .args(["--connections", &callers.div_ceil(CALLERS_PER_CONNECTION).to_string()])
            .args(["--payload", &PAYLOAD_BYTES.to_string()])
            .args(["--window", &window.to_string()])
            .args(["--seconds", &(duration.as_secs() + 1).to_string()])
            .env("SCHED_TOKEN", cluster.keys.admin().to_text().as_str())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("starting the flood")?;
        Ok(Self { process })
    }

    /// Waits for the process to end.
    async fn finish(self) -> Result<FloodReport> {
        let output = self.process.wait_with_output().await?;
        let report: Value =
            serde_json::from_slice(&output.stdout).context("what the flood printed")?;
        let figure = |figure: &Value| figure.as_f64().context("a figure of the flood");
        Ok(FloodReport {
            per_second: figure(&report["ops_per_second"])?,
            p99_ms: figure(&report["latency"]["p99_ms"])?,
        })
    }
}
