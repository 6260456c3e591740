//! Pages of the dashboard, the HTTP API and the metrics, with many tasks, failures and ended runs.
//!
//! Imitates a browser with one connection, which loads pages, and loads them again when the node
//! reports a change.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::schedule::Form;
use sched_tests::load::figures;
use sched_tests::stats::Samples;
use sched_tests::{Cluster, keys, procfs, promptly, tasks};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::{Body as _, Bytes, Service, http};
use tonic::transport::Channel;

use super::long::{FilledCluster, LongQueue};
use super::{Figure, Row, Settings};

/// Number of queued tasks for each failing one.
const QUEUED_TASKS_PER_FAILING_TASK: usize = 10;
/// Longest wait for all failures.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Loads of each page.
const ROUNDS: usize = 100;
/// Time limit for the loads of a list of pages. Slow pages are loaded less often than [`ROUNDS`].
const ROUNDS_TIME_LIMIT: Duration = Duration::from_secs(60);
/// Viewers of the dashboard at once.
const VIEWERS: usize = 20;
/// Pairs of periods without and with viewers. In a single pair, one compaction or forecast would
/// decide the result.
const VIEWER_ROUNDS: u32 = 6;
const KIB: f64 = 1024.0;

/// Paths that the first visit loads.
const FIRST_VISIT_PATHS: [&str; 4] = ["/ui/now", "/ui/style.css", "/ui/app.js", "/ui/icon.svg"];
/// Pages and filters of the dashboard.
const PAGES: [&str; 17] = [
    "/ui/now",
    "/ui/tasks",
    "/ui/tasks?show=failing",
    "/ui/tasks?show=due",
    "/ui/tasks?q=fails-7",
    "/ui/tasks?q=ails-77777",
    "/ui/tasks?sort=-last",
    "/ui/tasks/new",
    "/ui/tasks/heartbeat",
    "/ui/runs",
    "/ui/runs?state=failed",
    "/ui/runs?sort=-ran",
    "/ui/workers",
    "/ui/jobs",
    "/ui/timeline",
    "/ui/timeline?q=heartbeat",
    "/ui/cluster",
];
/// Lists and single objects of the HTTP API.
const API_PATHS: [&str; 7] = [
    "/v1/status",
    "/v1/tasks",
    "/v1/tasks?failing",
    "/v1/tasks?name=fails-7",
    "/v1/tasks/heartbeat",
    "/v1/tasks/heartbeat/runs",
    "/v1/runs?state=failed",
];

pub(super) async fn rows(settings: &Settings, long: &mut LongQueue) -> Result<Vec<Row>> {
    let FilledCluster { cluster, count, .. } = long.get_or_fill_with_runs(settings).await?;
    let failing = *count / QUEUED_TASKS_PER_FAILING_TASK;
    submit_page_fixtures(cluster, failing).await?;
    // Like most viewers, not at the leader.
    let node = cluster.follower().await?;
    let mut browser = Browser::open(cluster, node).await?;
    let mut first_visit = 0;
    for path in FIRST_VISIT_PATHS {
        first_visit += browser.load(path).await?.bytes;
    }
    let pages = browser.load_all(&PAGES).await?;
    let viewers = measure_viewer_cpu(cluster, node, settings.duration).await?;
    let api = browser.load_all(&API_PATHS).await?;
    let metrics = browser.load_all(&["/metrics"]).await?;
    let setting = format!("{count} queued tasks, {failing} failing, {count} ended runs");
    let dashboard = vec![
        Figure::new("first byte p99 of each page", pages.p99_ms, " ms").at_most(100.0),
        Figure::new("first visit", first_visit as f64 / KIB, " KiB").at_most(40.0),
        Figure::new("largest page", pages.bytes as f64 / KIB, " KiB").at_most(15.0),
        Figure::new("20 viewers", viewers, " % of a core").at_most(5.0),
    ];
    Ok(vec![
        Row::new("dashboard", &setting, dashboard)
            .with_remarks(format!("slowest: `{}`", pages.slowest)),
        Row::new(
            "HTTP API",
            &setting,
            vec![Figure::new("first byte p99 of each path", api.p99_ms, " ms").at_most(100.0)],
        )
        .with_remarks(format!("slowest: `{}`", api.slowest)),
        Row::new(
            "metrics page",
            &setting,
            vec![Figure::new("p99", metrics.p99_ms, " ms").at_most(20.0)],
        ),
    ])
}

/// Adds tasks that fail, and one that runs every second, so that the pages change.
async fn submit_page_fixtures(cluster: &Cluster, failing: usize) -> Result<()> {
    let mut api = cluster.nodes[cluster.leader().await?].api();
    let every_second = Form::Every(v1::EverySchedule { every_ms: 1000, anchor_unix_ms: None });
    let heartbeat = v1::TaskSpec {
        name: Some("heartbeat".to_owned()),
        ..tasks::task(every_second, tasks::sample(0, 0))
    };
    api.submit(tasks::submit_request(heartbeat)).await?;
    figures::submit_all(cluster, failing, tasks::failing_task).await?;
    promptly("all of them have failed", TIMEOUT, async || {
        let status = api.clone().status(v1::StatusRequest {}).await?.into_inner();
        ensure!(status.failed >= failing as u64, "{} of {failing}", status.failed);
        Ok(())
    })
    .await
}

/// Returns the processor time of all nodes for the viewers of a page, in percent of a core.
async fn measure_viewer_cpu(cluster: &Cluster, node: usize, duration: Duration) -> Result<f64> {
    let mut total = 0.0;
    for _ in 0..VIEWER_ROUNDS {
        let quiet = measure_cpu(cluster, Vec::new(), duration).await?;
        let mut viewers = Vec::new();
        for _ in 0..VIEWERS {
            viewers.push(Browser::open(cluster, node).await?);
        }
        let watched = measure_cpu(cluster, viewers, duration).await?;
        eprintln!("nodes: {quiet:.1} % of a core without viewers, {watched:.1} % with them");
        total += watched - quiet;
    }
    Ok(total / f64::from(VIEWER_ROUNDS))
}

/// Returns the processor time of all nodes while these viewers watch, in percent of a core.
async fn measure_cpu(cluster: &Cluster, viewers: Vec<Browser>, duration: Duration) -> Result<f64> {
    let pids = cluster.pids();
    let end = Instant::now() + duration;
    let before = procfs::total_cpu_seconds(&pids);
    let mut watching: JoinSet<_> = viewers.into_iter().map(|viewer| viewer.watch(end)).collect();
    tokio::time::sleep_until(end).await;
    while let Some(loads) = watching.join_next().await {
        ensure!(loads.context("a viewer panicked")?? > 0, "a viewer has loaded no page");
    }
    Ok((procfs::total_cpu_seconds(&pids) - before) / duration.as_secs_f64() * 100.0)
}

/// A client with one connection, which sends a token and accepts compressed answers.
struct Browser {
    channel: Channel,
    authorization: String,
}

/// A loaded page.
struct PageLoad {
    /// Time to the first byte.
    waited: Duration,
    /// Size of the body as it was sent.
    bytes: usize,
}

/// The results for several pages.
#[derive(Default)]
struct PageLoadSummary {
    /// 99th percentile of the slowest page.
    p99_ms: f64,
    slowest: String,
    /// Size of the largest page.
    bytes: usize,
}

impl Browser {
    async fn open(cluster: &Cluster, node: usize) -> Result<Self> {
        let token = cluster.keys.admin();
        let endpoint = keys::endpoint(&cluster.nodes[node].client, token.cluster, None)?;
        Ok(Self {
            channel: endpoint.connect().await?,
            authorization: format!("Bearer {}", *token.to_text()),
        })
    }

    /// Sends a request, and returns the response when it begins.
    async fn get(&mut self, path: &str) -> Result<Body> {
        let request = http::Request::get(path)
            .header("authorization", &self.authorization)
            .header("accept-encoding", "gzip")
            .body(Body::empty())?;
        poll_fn(|cx| self.channel.poll_ready(cx)).await?;
        let response = self.channel.call(request).await?;
        ensure!(response.status() == http::StatusCode::OK, "{path}: {}", response.status());
        Ok(response.into_body())
    }

    async fn load(&mut self, path: &str) -> Result<PageLoad> {
        let begin = Instant::now();
        let mut body = self.get(path).await?;
        let waited = begin.elapsed();
        let mut bytes = 0;
        while let Some(part) = next_body_chunk(&mut body).await? {
            bytes += part.len();
        }
        Ok(PageLoad { waited, bytes })
    }

    /// Loads pages again and again, in turns.
    async fn load_all(&mut self, paths: &[&str]) -> Result<PageLoadSummary> {
        let mut waited = vec![Samples::default(); paths.len()];
        let mut all = PageLoadSummary::default();
        let end = Instant::now() + ROUNDS_TIME_LIMIT;
        for round in 0..ROUNDS {
            for (path, waited) in paths.iter().zip(&mut waited) {
                // A new URL each time, because the node keeps a rendered page for a second.
                let mark = if path.contains('?') { '&' } else { '?' };
                let path = if path.starts_with("/ui/") {
                    format!("{path}{mark}round={round}")
                } else {
                    (*path).to_owned()
                };
                let loaded = self.load(&path).await?;
                waited.record(loaded.waited);
                all.bytes = all.bytes.max(loaded.bytes);
            }
            if Instant::now() >= end {
                break;
            }
        }
        for (path, waited) in paths.iter().zip(&waited) {
            let summary = waited.summary();
            eprintln!("{path}: {summary}");
            let p99_ms = summary.p99_ms;
            if p99_ms > all.p99_ms {
                all.p99_ms = p99_ms;
                all.slowest = (*path).to_owned();
            }
        }
        Ok(all)
    }

    /// Loads a page after each change that the node reports. Returns the number of loads.
    async fn watch(mut self, until: Instant) -> Result<usize> {
        let mut events = self.get("/ui/events").await?;
        let mut loads = 0;
        while let Ok(event) = timeout_at(until, next_body_chunk(&mut events)).await {
            event?.context("the node has ended the stream of changes")?;
            self.load("/ui/now").await?;
            loads += 1;
        }
        Ok(loads)
    }
}

/// Returns the next part of a body.
async fn next_body_chunk(body: &mut Body) -> Result<Option<Bytes>> {
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        if let Ok(data) = frame?.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}
