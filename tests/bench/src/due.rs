//! Lateness of starts: tasks due at a steady rate, and recurring.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::keys::Link;
use sched_tests::load::{Lateness, Meter, Report, figures};
use sched_tests::stats::Samples;
use sched_tests::{Cluster, Plan, promptly, tasks};
use tokio::time::{Instant, sleep_until};

use super::{Figure, Row, Settings};

/// Slots of each worker.
const SLOTS: &str = "1000";
/// Runs per page.
const PAGE_SIZE: u32 = 1000;
/// Interval and number of the recurring tasks.
const RECURRING_INTERVAL: Duration = Duration::from_secs(10);
const RECURRING_TASKS: usize = 10_000;
/// Maximum number of runs whose lateness is read, the newest ones.
const SAMPLED_RUNS_MAX: u64 = 50_000;

pub(super) async fn lateness_rows(settings: &Settings) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for rate in [200.0, 5_000.0] {
        let cluster = Cluster::new(Plan::nodes(3).with_option("--slots", SLOTS)).await?;
        let leader = cluster.leader().await?;
        let load = Lateness {
            rate,
            duration: settings.duration,
            lead: Duration::from_secs(3),
            pids: cluster.pids(),
        };
        let report = load.run(&mut cluster.nodes[leader].api(), "lateness").await?;
        eprintln!("{report}");
        let figures = vec![
            Figure::new("p50", report.latency.p50_ms, " ms"),
            Figure::new("p99", report.latency.p99_ms, " ms").at_most(50.0),
            Figure::new("max", report.latency.max_ms, " ms"),
        ];
        let setting = format!("one-shots of `sample`, {rate:.0} due per second");
        rows.push(Row::from_report("lateness of starts", &setting, report, figures));
    }
    Ok(rows)
}

pub(super) async fn recurring_rows(settings: &Settings) -> Result<Vec<Row>> {
    let cluster = Cluster::new(Plan::nodes(3).with_option("--slots", SLOTS)).await?;
    submit_recurring_tasks(&cluster, RECURRING_TASKS, RECURRING_INTERVAL).await?;
    // Skip two intervals: the first overlaps with submitting the tasks.
    sleep_until(Instant::now() + RECURRING_INTERVAL * 2).await;
    let (report, mut figures) = measure_recurring(&cluster, settings.duration).await?;
    figures.push(Figure::new("rate", report.ops_per_second, " runs/s").at_least(990.0));
    let setting =
        format!("{RECURRING_TASKS} tasks every 10 s for {:.0} s", settings.duration.as_secs_f64());
    Ok(vec![Row::from_report("recurring", &setting, report, figures)])
}

/// Creates `count` tasks that recur after `every`, with due times spread evenly over it. Returns
/// the highest id.
async fn submit_recurring_tasks(cluster: &Cluster, count: usize, every: Duration) -> Result<u64> {
    let every_ms = u64::try_from(every.as_millis())?;
    submit_sample_tasks(cluster, count, move |index| {
        let anchor = (index as u64 * every_ms / count as u64) as i64;
        Form::Every(v1::EverySchedule { every_ms, anchor_unix_ms: Some(anchor) })
    })
    .await
}

/// Measures recurring tasks for some time. Returns the report, and the figures that do not depend
/// on the number of tasks.
async fn measure_recurring(cluster: &Cluster, duration: Duration) -> Result<(Report, Vec<Figure>)> {
    let mut api = cluster.nodes[cluster.leader().await?].api();
    let pids = cluster.pids();
    let begin = Instant::now();
    let meter = Meter::start(&pids)?;
    let before = api.status(v1::StatusRequest {}).await?.into_inner();
    sleep_until(begin + duration).await;
    let after = api.status(v1::StatusRequest {}).await?.into_inner();
    let ops = after.finished - before.finished;
    let (seconds, cost) = meter.stop(ops)?;
    let late = read_recent_lateness(&mut api, usize::try_from(ops.min(SAMPLED_RUNS_MAX))?).await?;
    let report = Report {
        name: "recurring".to_owned(),
        seconds,
        ops,
        errors: after.failed,
        last_error: None,
        ops_per_second: ops as f64 / seconds,
        latency: late.summary(),
        cost,
    };
    eprintln!("{report}");
    let lost = (after.missed + after.skipped) - (before.missed + before.skipped);
    let figures = vec![
        Figure::new("missed or skipped", lost as f64, "").at_most(0.0),
        Figure::new("p99", report.latency.p99_ms, " ms").at_most(50.0),
    ];
    Ok((report, figures))
}

/// Submits `count` tasks with the `sample` action, and returns the highest id.
async fn submit_sample_tasks(
    cluster: &Cluster,
    count: usize,
    form: impl Fn(usize) -> Form + Clone + Send + 'static,
) -> Result<u64> {
    figures::submit_all(cluster, count, move |index| tasks::task(form(index), tasks::sample(0, 0)))
        .await
}

/// Waits until `count` runs have finished.
pub(super) async fn wait_for_finished_runs(
    api: &mut SchedulerClient<Link>,
    count: u64,
    limit: Duration,
) -> Result<()> {
    promptly("every task has run", limit, async || {
        let status = api.clone().status(v1::StatusRequest {}).await?.into_inner();
        ensure!(status.finished >= count, "{} of {count}", status.finished);
        Ok(())
    })
    .await
}

/// Reads the latest finished runs, at least `most` of them if there are as many.
async fn read_recent_lateness(api: &mut SchedulerClient<Link>, most: usize) -> Result<Samples> {
    let mut late = Samples::default();
    let mut cursor = String::new();
    loop {
        let request = v1::ListRunsRequest {
            states: vec![v1::RunState::Finished.into()],
            limit: PAGE_SIZE,
            cursor,
            ..v1::ListRunsRequest::default()
        };
        let reply = api.list_runs(request).await?.into_inner();
        for run in reply.runs {
            let ms = run.late_ms.context("a finished run says how late it was")?;
            late.record(Duration::from_millis(u64::try_from(ms).unwrap_or(0)));
        }
        cursor = reply.cursor;
        if cursor.is_empty() || late.len() >= most {
            return Ok(late);
        }
    }
}
