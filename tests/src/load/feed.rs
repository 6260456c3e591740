//! Submits one-shots at a steady rate during faults, and reports what became of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use sched_client::{Client, Options};
use sched_core::ids::TaskRef;
use sched_proto::convert::to_wire;
use sched_proto::v1;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{Cluster, Recorder, Start, tasks};

/// Interval between due times.
pub const SUBMIT_INTERVAL: Duration = Duration::from_millis(100);
/// Time between submitting a task and its due time: longer than an election, so that late submits
/// do not delay starts.
const LEAD_TIME: Duration = Duration::from_secs(5);
/// Most tasks that have not started: those of the lead time, and of an outage of three seconds.
/// Without a limit, the backlog grows without end on a machine that is too busy for the rate.
const BACKLOG_MAX: u64 = 80;
/// Longest time for all tasks to end: a lost worker's lease and a retry, on a busy machine.
const TASKS_END_TIMEOUT: Duration = Duration::from_secs(60);
/// Label with the number of the task.
const LABEL: &str = "feed";
/// Concurrent calls while reading results.
const CONCURRENT_READS: usize = 16;

/// Submits a task every [`SUBMIT_INTERVAL`] until stopped, except while the cluster is behind.
#[derive(Debug)]
pub struct Feed {
    stop: watch::Sender<bool>,
    feeder: JoinHandle<Result<BTreeMap<u64, u64>>>,
}

impl Feed {
    /// Starts submitting tasks that are due some seconds later. Each reports to the recorder, then
    /// runs the shell script `more`.
    ///
    /// # Errors
    /// The client does not accept the addresses.
    pub fn start(cluster: &Cluster, recorder: &Arc<Recorder>, more: &'static str) -> Result<Self> {
        Self::start_with_delivery(cluster, recorder, more, |_| "at-least-once")
    }

    /// Like [`Feed::start`], with a delivery guarantee for each task number.
    ///
    /// # Errors
    /// As [`Feed::start`].
    pub fn start_with_delivery(
        cluster: &Cluster,
        recorder: &Arc<Recorder>,
        more: &'static str,
        delivery: fn(u64) -> &'static str,
    ) -> Result<Self> {
        let client = cluster.client_with(Self::options())?;
        Ok(Self::start_with_client(client, recorder, more, delivery))
    }

    /// Returns the options of the client of a feed: it waits for as long as an election can take.
    pub fn options() -> Options {
        Options { deadline: Duration::from_secs(30), ..Options::default() }
    }

    /// Like [`Feed::start_with_delivery`], through this client.
    pub fn start_with_client(
        client: Client,
        recorder: &Arc<Recorder>,
        more: &'static str,
        delivery: fn(u64) -> &'static str,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let feeder = tokio::spawn(feed(client, Arc::clone(recorder), more, delivery, stopped));
        Self { stop, feeder }
    }

    /// Stops the feed and returns the task ids by number.
    ///
    /// # Errors
    /// A task was rejected, or its call was not answered in time.
    pub async fn stop(self) -> Result<BTreeMap<u64, u64>> {
        self.stop.send_replace(true);
        self.feeder.await?
    }
}

async fn feed(
    client: Client,
    recorder: Arc<Recorder>,
    more: &'static str,
    delivery: fn(u64) -> &'static str,
    mut stopped: watch::Receiver<bool>,
) -> Result<BTreeMap<u64, u64>> {
    let mut accepted = BTreeMap::new();
    let mut ticks = interval(SUBMIT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let base = tasks::now_ms() + i64::try_from(LEAD_TIME.as_millis())?;
    for tick in 0_i64.. {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = stopped.wait_for(|stopped| *stopped) => break,
        }
        let number = accepted.len() as u64;
        let due = base + tick * i64::try_from(SUBMIT_INTERVAL.as_millis())?;
        if due < tasks::now_ms() || number >= recorder.starts().len() as u64 + BACKLOG_MAX {
            continue;
        }
        let mut task = tasks::task(
            tasks::schedule_at(due),
            tasks::command(recorder.argv_with_script(&number.to_string(), more)),
        );
        task.policy =
            vec![v1::Param::new("delivery", delivery(number)), v1::Param::new("lease", "10s")];
        task.labels.insert(LABEL.to_owned(), number.to_string());
        let submission = tasks::submission(task)?;
        // One at a time: the retries of many calls would keep a slow cluster from recovering. The
        // lead time covers an election.
        let reply = client.submit(submission).await.context("submitting a task within 30 s")?;
        accepted.insert(number, reply.id);
    }
    Ok(accepted)
}

/// Results of all tasks of a feed.
#[derive(Debug)]
pub struct FeedResults {
    /// Runs by task number.
    pub runs: BTreeMap<u64, v1::Run>,
    /// Recorded starts by task number.
    pub starts: BTreeMap<u64, Vec<Start>>,
}

impl FeedResults {
    /// Waits until every task has ended, and checks that each exists once and has exactly one run.
    ///
    /// # Errors
    /// A task is missing, exists twice, or does not end in time.
    pub async fn collect(
        accepted: &BTreeMap<u64, u64>,
        cluster: &Cluster,
        recorder: &Recorder,
    ) -> Result<Self> {
        let client = cluster.bulk_read_client()?;
        check_stored_once(&client, accepted).await?;
        let end = Instant::now() + TASKS_END_TIMEOUT;
        let runs = stream::iter(accepted.iter().map(|(number, id)| (*number, *id)))
            .map(|(number, id)| wait_for_single_run(client.clone(), number, id, end))
            .buffer_unordered(CONCURRENT_READS)
            .try_collect()
            .await?;
        let mut starts: BTreeMap<u64, Vec<Start>> = BTreeMap::new();
        for start in recorder.starts() {
            starts
                .entry(start.note.parse().context("a note is a number")?)
                .or_default()
                .push(start);
        }
        Ok(Self { runs, starts })
    }

    /// Checks that every task started, and that a second start belongs to a second attempt.
    ///
    /// # Errors
    /// Names a task that did not start, or started too often.
    pub fn check_all_started(&self) -> Result<()> {
        for (number, run) in &self.runs {
            let heard = self.starts.get(number).map_or(&[][..], Vec::as_slice);
            ensure!(!heard.is_empty(), "task {number} never started: {run:?}");
            ensure!(
                run.state() == v1::RunState::Finished,
                "run of task {number} has not finished: {run:?}"
            );
            let attempts = usize::try_from(run.attempts_count)?;
            ensure!(
                heard.len() <= attempts,
                "task {number} started {} times in {attempts} attempts: {run:?}",
                heard.len()
            );
            let mut tokens: Vec<_> = heard.iter().map(|start| &start.token).collect();
            tokens.sort();
            tokens.dedup();
            ensure!(
                tokens.len() == heard.len(),
                "task {number}: one attempt started twice: {heard:?}"
            );
        }
        Ok(())
    }

    /// Returns the runs with more than one attempt.
    pub fn repeated_runs(&self) -> impl Iterator<Item = (u64, &v1::Run)> {
        self.runs
            .iter()
            .filter(|(_, run)| run.attempts_count > 1)
            .map(|(number, run)| (*number, run))
    }

    /// Returns the times of all starts, in order.
    pub fn start_times(&self) -> Vec<Instant> {
        let mut heard: Vec<Instant> =
            self.starts.values().flatten().map(|start| start.heard).collect();
        heard.sort();
        heard
    }
}

/// Checks that the cluster has each accepted task once. A request that was carried out twice would
/// show as a second task with the same number.
async fn check_stored_once(client: &Client, accepted: &BTreeMap<u64, u64>) -> Result<()> {
    let mut held = BTreeMap::new();
    for task in client.list_all(v1::ListTasksRequest::default()).await? {
        let spec = task.spec.context("a task without its definition")?;
        if let Some(number) = spec.labels.get(LABEL) {
            let before = held.insert(number.parse::<u64>()?, task.id);
            ensure!(before.is_none(), "task {number} exists twice, as {before:?} and {}", task.id);
        }
    }
    ensure!(
        held == *accepted,
        "accepted and held differ: accepted {}, held {}",
        accepted.len(),
        held.len()
    );
    Ok(())
}

async fn wait_for_single_run(
    client: Client,
    number: u64,
    id: u64,
    end: Instant,
) -> Result<(u64, v1::Run)> {
    let task = TaskRef::Id(sched_core::ids::TaskId(id));
    let limit = end.saturating_duration_since(Instant::now());
    let waited = client
        .wait_task(&task, Some(limit))
        .await
        .with_context(|| format!("waiting for task {number}"))?;
    ensure!(waited.ended, "task {number} (id {id}) has not ended in time: {:?}", waited.run);
    let task = Some(to_wire::task_ref(&task));
    let mut runs = client.list_all(v1::ListRunsRequest { task, ..Default::default() }).await?;
    ensure!(runs.len() == 1, "task {number} (id {id}) has {} runs", runs.len());
    Ok((number, runs.remove(0)))
}
