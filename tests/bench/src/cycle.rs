//! Full cycle of a task: enqueue, fire, assign, run and complete. Each step is replicated and
//! durable.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sched_proto::v1;
use sched_proto::v1::action::Kind;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::keys::Link;
use sched_tests::load::figures::{BATCH_TASKS, PAYLOAD_BYTES, submit_batch};
use sched_tests::load::{Meter, Report};
use sched_tests::stats::Samples;
use sched_tests::{Cluster, Plan, tasks};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::{Figure, Row, Settings};

/// Slots of each worker for `sample` tasks. With the default of 64, workers wait for the log more
/// than they run.
pub(super) const SLOTS: &str = "1000";
/// Accepted tasks that have not ended: enough to keep every step busy.
const TASKS_IN_FLIGHT: u64 = 2_000;
/// Interval between reads of the number of ended runs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time before the measurement starts.
const WARM_UP: Duration = Duration::from_secs(2);
/// Number of the latest runs whose duration is read.
const LATENCY_SAMPLE_RUNS: u32 = 1000;
/// The shortest process.
const TRUE_PROGRAM: &str = "/bin/true";
/// Number of processes that `xargs` starts. They take a few seconds.
const XARGS_PROCESSES: usize = 2000;

/// Builds the action of a task.
type ActionFactory = fn() -> Kind;

pub(super) async fn rows(settings: &Settings) -> Result<Vec<Row>> {
    let samples = measure_sample_tasks(settings, TASKS_IN_FLIGHT).await?;
    let rate = Figure::new("rate", samples.ops_per_second, " runs/s").at_least(10_000.0);
    // `xargs` is measured before and after the tasks, because the speed of a machine varies.
    let before = measure_xargs_rate().await?;
    let process = || tasks::command(vec![TRUE_PROGRAM.to_owned()]);
    let processes =
        measure_on_new_cluster(settings, Plan::nodes(3), process, TASKS_IN_FLIGHT).await?;
    let alone = f64::midpoint(before, measure_xargs_rate().await?);
    let share = processes.ops_per_second / alone;
    let process_figures = vec![
        Figure::new("of `xargs`", share, "").at_least(0.8),
        Figure::new("rate", processes.ops_per_second, " runs/s"),
        Figure::new("rate of `xargs`", alone, "/s"),
    ];
    Ok(vec![
        row(&format!("`sample`, {SLOTS} slots a worker"), samples, vec![rate]),
        row(&format!("a process, `{TRUE_PROGRAM}`, default settings"), processes, process_figures),
    ])
}

fn row(what: &str, report: Report, mut figures: Vec<Figure>) -> Row {
    figures.push(Figure::new("enqueue to end p50", report.latency.p50_ms, " ms"));
    figures.push(Figure::new("p99", report.latency.p99_ms, " ms"));
    let setting = format!("{what}, 2,000 under way");
    Row::from_report("full cycle", &setting, report, figures)
}

/// Measures the full cycle of `sample` tasks on a new cluster, with `under_way` tasks at a time.
pub(super) async fn measure_sample_tasks(settings: &Settings, under_way: u64) -> Result<Report> {
    let plan = Plan::nodes(3).with_option("--slots", SLOTS);
    measure_on_new_cluster(settings, plan, || tasks::sample(0, PAYLOAD_BYTES), under_way).await
}

async fn measure_on_new_cluster(
    settings: &Settings,
    plan: Plan,
    make: ActionFactory,
    under_way: u64,
) -> Result<Report> {
    let cluster = Cluster::new(plan).await?;
    let report = measure_cycle(&cluster, make, under_way, settings.duration).await?;
    eprintln!("{report}");
    Ok(report)
}

/// Returns how many processes per second `xargs` runs on all processors. It does nothing else, so a
/// scheduler can hardly be faster.
async fn measure_xargs_rate() -> Result<f64> {
    let cores = std::thread::available_parallelism()?.to_string();
    let mut command = Command::new("xargs");
    command.args(["-P", &cores, "-n1", TRUE_PROGRAM]);
    let begin = Instant::now();
    let mut child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = child.stdin.take().context("the input of xargs is piped")?;
    lines.write_all("x\n".repeat(XARGS_PROCESSES).as_bytes()).await?;
    drop(lines);
    let status = child.wait().await?;
    ensure!(status.success(), "xargs: {status}");
    let rate = XARGS_PROCESSES as f64 / begin.elapsed().as_secs_f64();
    eprintln!("xargs {TRUE_PROGRAM}: {rate:.0}/s");
    Ok(rate)
}

/// Keeps `under_way` tasks in progress for `duration` and counts those that end.
async fn measure_cycle(
    cluster: &Cluster,
    make: ActionFactory,
    under_way: u64,
    duration: Duration,
) -> Result<Report> {
    let leader = cluster.leader().await?;
    let mut api = cluster.nodes[leader].api();
    let feed = TaskFeed::start(cluster.nodes[leader].api(), make);
    let before = count_finished_runs(&mut api).await?;
    let mut looks = interval(POLL_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let begin = Instant::now();
    let mut measured = None;
    let mut submitted = 0;
    let mut done = 0;
    while begin.elapsed() < WARM_UP + duration {
        looks.tick().await;
        done = count_finished_runs(&mut api).await? - before;
        if measured.is_none() && begin.elapsed() >= WARM_UP {
            measured = Some((Meter::start(&cluster.pids())?, done));
        }
        while submitted < done + under_way {
            feed.more.send(()).await.context("a submit has failed")?;
            submitted += 1;
        }
    }
    let (meter, from) = measured.context("the warm-up is shorter than the measurement")?;
    let ops = done - from;
    let (seconds, cost) = meter.stop(ops)?;
    feed.finish().await?;
    Ok(Report {
        name: "full cycle".to_owned(),
        seconds,
        ops,
        errors: 0,
        last_error: None,
        ops_per_second: ops as f64 / seconds,
        latency: read_run_latencies(&mut api).await?.summary(),
        cost,
    })
}

/// Returns the number of ended runs. It only grows during the benchmark, since retention is a week.
async fn count_finished_runs(api: &mut SchedulerClient<Link>) -> Result<u64> {
    let status = api.status(v1::StatusRequest {}).await?.into_inner();
    if status.failed > 0 {
        let request = v1::ListRunsRequest {
            states: vec![v1::RunState::Failed.into()],
            limit: 1,
            ..v1::ListRunsRequest::default()
        };
        let one = api.list_runs(request).await?.into_inner().runs.pop();
        let why = one.map(|run| run.reason);
        bail!("{} runs failed, one of them because: {why:?}", status.failed);
    }
    Ok(status.finished)
}

/// Returns the time from acceptance to end of the latest runs.
async fn read_run_latencies(api: &mut SchedulerClient<Link>) -> Result<Samples> {
    let request = v1::ListRunsRequest {
        states: vec![v1::RunState::Finished.into()],
        limit: LATENCY_SAMPLE_RUNS,
        ..v1::ListRunsRequest::default()
    };
    let reply = api.list_runs(request).await?.into_inner();
    let took = reply.runs.iter().map(|run| {
        let ended = run.ended_at_unix_ms.unwrap_or(run.scheduled_at_unix_ms);
        Duration::from_millis(u64::try_from(ended - run.scheduled_at_unix_ms).unwrap_or(0))
    });
    Ok(took.collect())
}

/// Submits one task for each message it receives, in batches, and checks that each is accepted.
struct TaskFeed {
    more: mpsc::Sender<()>,
    answers: JoinHandle<Result<()>>,
}

impl TaskFeed {
    fn start(api: SchedulerClient<Link>, make: ActionFactory) -> Self {
        let (more, mut received) = mpsc::channel(4096);
        let answers = tokio::spawn(async move {
            let mut wanted = Vec::new();
            let mut calls = JoinSet::new();
            while received.recv_many(&mut wanted, BATCH_TASKS).await > 0 {
                let specs =
                    wanted.drain(..).map(|()| tasks::task(Form::Now(v1::NowSchedule {}), make()));
                calls.spawn(submit_batch(api.clone(), specs.collect()));
                while let Some(result) = calls.try_join_next() {
                    result??;
                }
            }
            calls.join_all().await.into_iter().try_for_each(|result| result.map(drop))
        });
        Self { more, answers }
    }

    async fn finish(self) -> Result<()> {
        drop(self.more);
        self.answers.await?
    }
}
