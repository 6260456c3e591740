//! Enqueue load, as fast as tasks are acknowledged or at a given rate.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_trust::Token;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;

use super::{Meter, Report};
use crate::keys::{self, Link};
use crate::stats::Samples;
use crate::tasks;

/// Time until the tasks are due: far ahead, because only enqueues are measured.
const DUE_IN_MS: i64 = 30 * 24 * 3600 * 1000;
/// Timeout of a call.
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// Pause after a rejected call, to spare an overloaded cluster.
const BACK_OFF: Duration = Duration::from_millis(5);

/// Kind of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitMode {
    /// One call per task.
    Unary,
    /// Calls with this many tasks.
    Batch(usize),
}

/// Timing of calls.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Arrival {
    /// Each caller sends the next task when the previous one is acknowledged.
    Closed,
    /// This many calls per second over all callers, whether acknowledged or not. Latency counts
    /// from the intended start, so that a stalled cluster is charged for everything that had to
    /// wait.
    Open(f64),
}

/// An enqueue load.
#[derive(Clone, Debug)]
pub struct Enqueue {
    /// `host:port` of the nodes. Connections are distributed over them.
    pub endpoints: Vec<String>,
    /// Token of the callers.
    pub token: Token,
    /// Concurrent callers.
    pub callers: usize,
    /// Connections shared by the callers.
    pub connections: usize,
    /// Payload of each task in bytes.
    pub payload: usize,
    /// Kind of calls.
    pub way: SubmitMode,
    /// Timing of calls.
    pub arrival: Arrival,
    /// Time before the measurement.
    pub warm_up: Duration,
    /// Length of the measurement, unless it is stopped earlier.
    pub duration: Duration,
    /// Stops the load early.
    pub stop: CancellationToken,
    /// Processes whose cost is measured.
    pub pids: Vec<u32>,
}

/// Results of a caller.
#[derive(Default)]
struct CallerStats {
    ops: u64,
    errors: u64,
    last_error: Option<String>,
    latency: Samples,
}

impl CallerStats {
    fn add(&mut self, other: Self) {
        self.ops += other.ops;
        self.errors += other.errors;
        self.last_error = other.last_error.or(self.last_error.take());
        self.latency.add(&other.latency);
    }
}

/// State shared by all callers.
struct LoadContext {
    /// Start of the measurement.
    from: Instant,
    /// End of the load.
    to: Instant,
    stop: CancellationToken,
    due_ms: i64,
    payload: usize,
}

impl LoadContext {
    fn request(&self) -> v1::SubmitRequest {
        tasks::submit_request(tasks::task(
            tasks::schedule_at(self.due_ms),
            tasks::sample(0, self.payload),
        ))
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.to || self.stop.is_cancelled()
    }

    /// Counts `ops` successes that started at `start` and ended now.
    fn record_successes(&self, seen: &mut CallerStats, start: Instant, ops: u64) {
        let end = Instant::now();
        if start >= self.from && end <= self.to {
            seen.ops += ops;
            seen.latency.record(end - start);
        }
    }

    fn record_error(&self, seen: &mut CallerStats, error: impl std::fmt::Display) {
        seen.errors += 1;
        seen.last_error = Some(error.to_string());
    }
}

impl Enqueue {
    /// Runs the load.
    ///
    /// # Errors
    /// No connection, or invalid settings.
    pub async fn run(&self, name: &str) -> Result<Report> {
        ensure!(
            self.callers > 0 && self.connections > 0 && !self.endpoints.is_empty(),
            "callers, connections and endpoints are needed"
        );
        let links = self.connect().await?;
        let from = Instant::now() + self.warm_up;
        let course = Arc::new(LoadContext {
            from,
            to: from + self.duration,
            stop: self.stop.clone(),
            due_ms: tasks::now_ms() + DUE_IN_MS,
            payload: self.payload,
        });
        let mut callers = JoinSet::new();
        for index in 0..self.callers {
            let client = SchedulerClient::new(links[index % links.len()].clone());
            callers.spawn(self.caller(index, client, Arc::clone(&course)));
        }
        sleep_until(from).await;
        let meter = Meter::start(&self.pids)?;
        tokio::select! {
            () = sleep_until(course.to) => {}
            () = self.stop.cancelled() => {}
        }
        let seconds = from.elapsed().as_secs_f64();
        let mut total = CallerStats::default();
        while let Some(seen) = callers.join_next().await {
            total.add(seen.context("a caller panicked")?);
        }
        // The last answers arrive after the end: their cost is included, but they are not counted.
        let (_, cost) = meter.stop(total.ops)?;
        Ok(Report {
            name: name.to_owned(),
            seconds,
            ops: total.ops,
            errors: total.errors,
            last_error: total.last_error,
            ops_per_second: total.ops as f64 / seconds,
            latency: total.latency.summary(),
            cost,
        })
    }

    async fn connect(&self) -> Result<Vec<Link>> {
        let mut links = Vec::with_capacity(self.connections);
        for address in self.endpoints.iter().cycle().take(self.connections) {
            let endpoint = keys::endpoint(address, self.token.cluster, None)?;
            let channel = endpoint.connect_timeout(CALL_LIMIT).connect().await;
            let channel = channel.with_context(|| format!("connecting to {address}"))?;
            links.push(InterceptedService::new(channel, (&self.token).into()));
        }
        Ok(links)
    }

    fn caller(
        &self,
        index: usize,
        client: SchedulerClient<Link>,
        course: Arc<LoadContext>,
    ) -> impl Future<Output = CallerStats> + use<> {
        let way = self.way;
        let arrival = self.arrival;
        let callers = self.callers;
        async move {
            match (way, arrival) {
                (SubmitMode::Unary, Arrival::Open(rate)) => {
                    run_open_loop(client, course, index, rate, callers).await
                }
                (SubmitMode::Unary, Arrival::Closed) => run_closed_loop(client, course).await,
                (SubmitMode::Batch(size), _) => run_batches(client, course, size).await,
            }
        }
    }
}

/// Sends one call after the other.
async fn run_closed_loop(
    mut client: SchedulerClient<Link>,
    course: Arc<LoadContext>,
) -> CallerStats {
    let mut seen = CallerStats::default();
    while !course.is_over() {
        let start = Instant::now();
        match timeout(CALL_LIMIT, client.submit(course.request())).await {
            Ok(Ok(_)) => course.record_successes(&mut seen, start, 1),
            Ok(Err(status)) => {
                course.record_error(&mut seen, status);
                sleep_until(Instant::now() + BACK_OFF).await;
            }
            Err(elapsed) => course.record_error(&mut seen, elapsed),
        }
    }
    seen
}

/// Calls at fixed times, which are spread over the callers. Late calls are sent at once. A caller
/// sends one call at a time, so the rate needs enough callers.
async fn run_open_loop(
    mut client: SchedulerClient<Link>,
    course: Arc<LoadContext>,
    index: usize,
    rate: f64,
    callers: usize,
) -> CallerStats {
    let mut seen = CallerStats::default();
    let step = Duration::from_secs_f64(callers as f64 / rate);
    let mut intended = Instant::now() + step.mul_f64(index as f64 / callers as f64);
    while intended < course.to && !course.stop.is_cancelled() {
        sleep_until(intended).await;
        match timeout(CALL_LIMIT, client.submit(course.request())).await {
            Ok(Ok(_)) => course.record_successes(&mut seen, intended, 1),
            Ok(Err(status)) => course.record_error(&mut seen, status),
            Err(elapsed) => course.record_error(&mut seen, elapsed),
        }
        intended += step;
    }
    seen
}

async fn run_batches(
    mut client: SchedulerClient<Link>,
    course: Arc<LoadContext>,
    size: usize,
) -> CallerStats {
    let mut seen = CallerStats::default();
    while !course.is_over() {
        let start = Instant::now();
        let items = (0..size).map(|_| course.request()).collect();
        match timeout(CALL_LIMIT, client.submit_many(v1::SubmitManyRequest { items })).await {
            Ok(Ok(reply)) => {
                let mut accepted = 0;
                for result in reply.into_inner().results {
                    match result.result {
                        Some(v1::submit_result::Result::Accepted(_)) => accepted += 1,
                        Some(v1::submit_result::Result::Refused(failure)) => {
                            course.record_error(&mut seen, failure.message)
                        }
                        None => course.record_error(&mut seen, "an empty result"),
                    }
                }
                course.record_successes(&mut seen, start, accepted);
            }
            Ok(Err(status)) => {
                course.record_error(&mut seen, status);
                sleep_until(Instant::now() + BACK_OFF).await;
            }
            Err(elapsed) => course.record_error(&mut seen, elapsed),
        }
    }
    seen
}
