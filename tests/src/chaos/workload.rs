//! Load on the cluster during faults, with the answers.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sched_client::{Client, ClientError, Options};
use sched_core::ids::TaskRef;
use sched_proto::convert::to_wire;
use sched_proto::v1;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::recorder::{Clock, Recorder};
use super::shim::Tools;
use crate::checker::{Answer, ApiRequest, Delivery, Operation, Plan, Reply, SubmittedTask};
use crate::{Cluster, tasks};

/// Key prefix of tasks that exist only for the calls on them. They are checked as calls, not as
/// tasks.
pub(super) const CALLS_PREFIX: &str = "call-";
/// Key prefix of tasks whose runs outlast the lease of a session.
pub(super) const LONG_LEASE_PREFIX: &str = "lasting-";
/// Length of their runs.
const LONG_LEASE_RUN_TIME: Duration = Duration::from_secs(20);
/// Retention of each task: keeps all runs.
const RETAINED_RUNS: u32 = 100_000;
/// A day: later than the end of any scenario.
const FAR_FUTURE_MS: i64 = 24 * 3600 * 1000;
/// Deadline of calls: longer than an election and shorter than some faults, so that both kinds of
/// answers occur.
const DEADLINE: Duration = Duration::from_secs(8);
/// Calls per caller on one task. Few, so that the linearizability search stays short.
const CALLS_PER_TASK: u32 = 8;

/// Load rates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rates {
    /// Periodic tasks, with intervals from 250 ms to 1 s.
    pub(super) periodic: u32,
    /// One-shots per second.
    pub(super) one_shots: f64,
    /// Submits per second of tasks that are not due during the scenario.
    pub(super) submits: f64,
    /// Runs per second that last for seconds: some are in progress whenever a node dies.
    pub(super) long: f64,
    /// Concurrent callers that change and read the same tasks.
    pub(super) callers: u32,
}

impl Rates {
    /// Rates for three nodes on two cores.
    pub(super) const DEFAULT: Self =
        Self { periodic: 20, one_shots: 12.0, submits: 250.0, long: 1.0, callers: 3 };
}

/// Calls and answers so far.
#[derive(Debug, Default)]
struct CallLog {
    tasks: Vec<SubmittedTask>,
    operations: Vec<Operation>,
}

/// State shared by all callers.
#[derive(Debug)]
struct Shared {
    clock: Clock,
    recorder: Arc<Recorder>,
    witness: PathBuf,
    client: Client,
    at_most_once: bool,
    asked: Mutex<CallLog>,
    stop: CancellationToken,
    accepted: AtomicU64,
}

/// A running load.
#[derive(Debug)]
pub(super) struct Workload {
    shared: Arc<Shared>,
    callers: JoinSet<Result<()>>,
}

impl Workload {
    /// Submits the periodic tasks, whose last occurrence is before `until_ms`, and starts the
    /// callers.
    ///
    /// # Errors
    /// A periodic task was not accepted, although there is no fault yet.
    pub(super) async fn start(
        cluster: &Cluster,
        (clock, recorder, tools): (Clock, Arc<Recorder>, &Tools),
        rates: Rates,
        until_ms: i64,
        seed: u64,
    ) -> Result<Self> {
        let options = Options { deadline: DEADLINE, ..Options::default() };
        let client = cluster.client_with(options)?;
        let shared = Arc::new(Shared {
            clock,
            recorder,
            witness: tools.witness.clone(),
            at_most_once: supports_at_most_once(&client).await?,
            client,
            asked: Mutex::default(),
            stop: CancellationToken::new(),
            accepted: AtomicU64::new(0),
        });
        for number in 0..rates.periodic {
            shared.submit_periodic(number, until_ms).await?;
        }
        let mut callers = JoinSet::new();
        callers.spawn(submit_one_shots(shared.clone(), rates.one_shots, until_ms, seed));
        callers.spawn(submit_long_runs(shared.clone(), rates.long, until_ms));
        callers.spawn(submit_future_tasks(shared.clone(), rates.submits));
        for caller in 0..rates.callers {
            callers.spawn(send_random_calls(shared.clone(), caller, seed));
        }
        Ok(Self { shared, callers })
    }

    /// Returns the number of submits acknowledged so far.
    pub(super) fn accepted_count(&self) -> u64 {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// Stops the load and returns all submitted tasks and calls.
    ///
    /// # Errors
    /// A caller has failed.
    pub(super) async fn stop(mut self) -> Result<(Vec<SubmittedTask>, Vec<Operation>)> {
        self.shared.stop.cancel();
        while let Some(ended) = self.callers.join_next().await {
            ended??;
        }
        let mut asked = self.shared.asked.lock();
        Ok((std::mem::take(&mut asked.tasks), std::mem::take(&mut asked.operations)))
    }
}

impl Shared {
    /// Makes every other task at-most-once, if nodes support that.
    fn delivery(&self, number: u64) -> Delivery {
        if number.is_multiple_of(2) || !self.at_most_once {
            Delivery::AtLeastOnce
        } else {
            Delivery::AtMostOnce
        }
    }

    fn record_task(&self, task: SubmittedTask) {
        if matches!(task.answer, Answer::Accepted { .. }) {
            self.accepted.fetch_add(1, Ordering::Relaxed);
        }
        self.asked.lock().tasks.push(task);
    }

    /// Returns a named task whose process reports to the recorder.
    fn recorded_task_spec(
        &self,
        key: &str,
        form: v1::schedule::Form,
        hold: Duration,
        delivery: Delivery,
    ) -> v1::TaskSpec {
        let mut task =
            tasks::task(form, tasks::command(self.recorder.argv(&self.witness, key, hold, 0)));
        task.name = Some(key.to_owned());
        let delivery = match delivery {
            Delivery::AtLeastOnce => "at-least-once",
            Delivery::AtMostOnce => "at-most-once",
        };
        task.policy = vec![
            v1::Param::new("delivery", delivery),
            v1::Param::new("lease", format!("{}ms", lease_ms(key))),
            v1::Param::new("overlap", "allow"),
            v1::Param::new("missed", "all:1000"),
            v1::Param::new("keep_finished", RETAINED_RUNS.to_string()),
            v1::Param::new("keep_failed", RETAINED_RUNS.to_string()),
        ];
        task
    }

    async fn submit_periodic(&self, number: u32, until_ms: i64) -> Result<()> {
        let key = format!("every-{number}");
        let every_ms = 250 * (1 + i64::from(number % 4));
        let asked_at_ms = self.clock.now_ms();
        // Soon, and at a different time for each task.
        let first_ms = asked_at_ms + 2000 + 37 * i64::from(number);
        let delivery = self.delivery((number / 4).into());
        let form = v1::schedule::Form::Every(v1::EverySchedule {
            every_ms: every_ms.unsigned_abs(),
            anchor_unix_ms: Some(first_ms),
        });
        let mut task = self.recorded_task_spec(
            &key,
            form,
            Duration::from_millis(u64::from(number % 3) * 20),
            delivery,
        );
        task.bounds = Some(v1::Bounds {
            not_before_unix_ms: Some(first_ms),
            until_unix_ms: Some(until_ms),
            ..v1::Bounds::default()
        });
        let reply = self.client.submit(tasks::submission(task)?).await;
        let reply = reply.with_context(|| format!("{key}, before any fault"))?;
        let answer = Answer::Accepted { task: reply.id, at_ms: self.clock.now_ms() };
        let plan = Plan::Every { first_ms, every_ms, last_ms: Some(until_ms) };
        self.record_task(submitted_task(key, asked_at_ms, answer, delivery, plan));
        Ok(())
    }

    /// Submits a one-shot task.
    async fn submit_one_shot(
        self: Arc<Self>,
        key: String,
        due_ms: i64,
        hold: Duration,
        delivery: Delivery,
    ) -> Result<()> {
        let asked_at_ms = self.clock.now_ms();
        let mut task = self.recorded_task_spec(&key, tasks::schedule_at(due_ms), hold, delivery);
        // The task still runs if it is accepted late.
        task.policy.push(v1::Param::new("grace", "1h"));
        let answer = self.classify_reply(&self.client.submit(tasks::submission(task)?).await);
        self.record_task(submitted_task(
            key,
            asked_at_ms,
            answer,
            delivery,
            Plan::Times(vec![due_ms]),
        ));
        Ok(())
    }

    fn classify_reply(&self, reply: &Result<v1::TaskReply, ClientError>) -> Answer {
        match reply {
            Ok(reply) => Answer::Accepted { task: reply.id, at_ms: self.clock.now_ms() },
            Err(error) if is_outcome_unknown(error) => Answer::Unknown,
            Err(error) => Answer::Refused { reason: error.to_string() },
        }
    }
}

/// Returns the lease of a task. The long one outlasts every fault, and ends within a scenario.
fn lease_ms(key: &str) -> i64 {
    if key.starts_with(LONG_LEASE_PREFIX) { 50_000 } else { 10_000 }
}

fn submitted_task(
    key: String,
    asked_at_ms: i64,
    answer: Answer,
    delivery: Delivery,
    plan: Plan,
) -> SubmittedTask {
    SubmittedTask {
        lease_ms: lease_ms(&key),
        ..SubmittedTask::new(key, asked_at_ms, answer, delivery, plan)
    }
}

/// Tests for support with a task that is not part of the history.
async fn supports_at_most_once(client: &Client) -> Result<bool> {
    let mut task =
        tasks::task(tasks::schedule_at(tasks::now_ms() + FAR_FUTURE_MS), tasks::sample(0, 0));
    task.name = Some(format!("{CALLS_PREFIX}at-most-once"));
    task.policy = vec![v1::Param::new("delivery", "at-most-once")];
    match client.submit(tasks::submission(task)?).await {
        Ok(_) => Ok(true),
        Err(error)
            if error.refusal() == Some(v1::FailureKind::Invalid)
                || matches!(error, ClientError::Invalid(_)) =>
        {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a failed call may have been carried out.
fn is_outcome_unknown(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { outcome_unknown, .. } => *outcome_unknown,
        ClientError::Protocol { .. } => true,
        ClientError::Endpoint { .. }
        | ClientError::Credentials(_)
        | ClientError::Invalid(_)
        | ClientError::Untrusted { .. }
        | ClientError::Refused(_) => false,
    }
}

fn interval_for_rate(rate: f64) -> tokio::time::Interval {
    let mut ticks = interval(Duration::from_secs_f64(1.0 / rate.max(0.01)));
    // After an outage, continue at the same rate instead of catching up.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Waits for all tasks, or until one fails.
async fn join_all(mut under_way: JoinSet<Result<()>>) -> Result<()> {
    while let Some(done) = under_way.join_next().await {
        done??;
    }
    Ok(())
}

async fn submit_one_shots(shared: Arc<Shared>, rate: f64, until_ms: i64, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut ticks = interval_for_rate(rate);
    let mut under_way = JoinSet::new();
    for number in 0_u64.. {
        tokio::select! {
            () = shared.stop.cancelled() => break,
            _ = ticks.tick() => {}
        }
        let due_ms = shared.clock.now_ms() + rng.random_range(1500..5000);
        if due_ms >= until_ms {
            break;
        }
        let hold = Duration::from_millis(rng.random_range(0..150));
        under_way.spawn(shared.clone().submit_one_shot(
            format!("once-{number}"),
            due_ms,
            hold,
            shared.delivery(number),
        ));
    }
    join_all(under_way).await
}

/// Submits runs of some seconds. Every third one lasts longer and has a long lease, with either
/// delivery.
async fn submit_long_runs(shared: Arc<Shared>, rate: f64, until_ms: i64) -> Result<()> {
    let mut ticks = interval_for_rate(rate);
    let mut under_way = JoinSet::new();
    for number in 0_u64.. {
        tokio::select! {
            () = shared.stop.cancelled() => break,
            _ = ticks.tick() => {}
        }
        let due_ms = shared.clock.now_ms() + 1500;
        if due_ms >= until_ms {
            break;
        }
        let (key, hold, delivery) = if number.is_multiple_of(3) {
            (format!("{LONG_LEASE_PREFIX}{number}"), LONG_LEASE_RUN_TIME, shared.delivery(number))
        } else {
            (format!("long-{number}"), Duration::from_secs(4), Delivery::AtLeastOnce)
        };
        under_way.spawn(shared.clone().submit_one_shot(key, due_ms, hold, delivery));
    }
    join_all(under_way).await
}

/// Submits tasks that must exist at the end, in batches. Each task is acknowledged separately.
async fn submit_future_tasks(shared: Arc<Shared>, rate: f64) -> Result<()> {
    const BATCH: u64 = 25;
    let mut ticks = interval_for_rate(rate / BATCH as f64);
    let mut under_way = JoinSet::new();
    for batch in 0_u64.. {
        tokio::select! {
            () = shared.stop.cancelled() => break,
            _ = ticks.tick() => {}
        }
        while under_way.len() >= 8 {
            if let Some(done) = under_way.join_next().await {
                done??;
            }
        }
        under_way.spawn(submit_batch(shared.clone(), batch * BATCH..(batch + 1) * BATCH));
    }
    join_all(under_way).await
}

async fn submit_batch(shared: Arc<Shared>, numbers: std::ops::Range<u64>) -> Result<()> {
    let asked_at_ms = shared.clock.now_ms();
    let due_ms = asked_at_ms + FAR_FUTURE_MS;
    let mut keys = Vec::new();
    let mut submissions = Vec::new();
    for number in numbers {
        let key = format!("kept-{number}");
        let mut task = tasks::task(tasks::schedule_at(due_ms), tasks::sample(0, 16));
        task.name = Some(key.clone());
        submissions.push(tasks::submission(task)?);
        keys.push(key);
    }
    let results = match shared.client.submit_many(&submissions).await {
        Ok(results) => results,
        Err(error) => keys.iter().map(|_| Err(error.clone())).collect(),
    };
    for (key, result) in keys.into_iter().zip(results) {
        let answer = shared.classify_reply(&result);
        let task = submitted_task(
            key,
            asked_at_ms,
            answer,
            Delivery::AtLeastOnce,
            Plan::Times(vec![due_ms]),
        );
        shared.record_task(SubmittedTask { watched: false, ..task });
    }
    Ok(())
}

/// Changes and reads tasks that other callers use at the same time, one call after the other.
async fn send_random_calls(shared: Arc<Shared>, caller: u32, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed ^ (u64::from(caller) << 32));
    let far = shared.clock.now_ms() + FAR_FUTURE_MS;
    for round in 0_u32.. {
        let key = format!("{CALLS_PREFIX}{round}");
        for number in 0..CALLS_PER_TASK {
            if shared.stop.is_cancelled() {
                return Ok(());
            }
            let request = format!("{caller}-{round}-{number}");
            let call = random_call(&mut rng, request, far, number == 0);
            let called_at_us = shared.clock.now_us();
            let reply = execute_call(&shared.client, &key, &call).await?;
            let answered_at_us = (reply != Reply::Unknown).then(|| shared.clock.now_us());
            let operation = Operation {
                key: key.clone(),
                client: caller,
                called_at_us,
                answered_at_us,
                call,
                reply,
            };
            shared.asked.lock().operations.push(operation);
            // Let callers meet at the same task, and leave capacity for other load.
            sleep(Duration::from_millis(rng.random_range(0..120))).await;
        }
    }
    Ok(())
}

fn random_call(rng: &mut StdRng, request: String, far: i64, first: bool) -> ApiRequest {
    let at_ms = far + rng.random_range(0..3_600_000);
    match rng.random_range(0..10) {
        _ if first => ApiRequest::Submit { request, at_ms: Some(at_ms) },
        0 => ApiRequest::Submit { request, at_ms: Some(at_ms) },
        1 | 2 => ApiRequest::Pause { note: request.clone(), request },
        3 => ApiRequest::Resume { request },
        4 => ApiRequest::Dequeue { request },
        5 | 6 => ApiRequest::Move { request, at_ms, generation: None },
        _ => ApiRequest::Get,
    }
}

async fn execute_call(client: &Client, key: &str, request: &ApiRequest) -> Result<Reply> {
    let task = TaskRef::Name { namespace: "default".to_owned(), name: key.to_owned() };
    let changed = match request {
        ApiRequest::Submit { at_ms, .. } => {
            let form = match at_ms {
                Some(at_ms) => tasks::schedule_at(*at_ms),
                None => v1::schedule::Form::Manual(v1::ManualSchedule {}),
            };
            let mut spec = tasks::task(form, tasks::sample(0, 0));
            spec.name = Some(key.to_owned());
            client.submit(tasks::submission(spec)?).await.map(|reply| reply.id)
        }
        ApiRequest::Get => return Ok(reply_from_get(client.task(&task).await)),
        ApiRequest::Pause { note, .. } => {
            client.pause(&task, None, note).await.map(|reply| reply.id)
        }
        ApiRequest::Resume { .. } => client.resume(&task).await.map(|reply| reply.id),
        ApiRequest::Dequeue { .. } => client.dequeue(&task, false).await.map(|reply| reply.id),
        ApiRequest::Move { at_ms, generation, .. } => {
            let to = v1::MoveRequest {
                request: None,
                task: Some(to_wire::task_ref(&task)),
                start: Some(v1::move_request::Start::AtUnixMs(*at_ms)),
                late_ok: false,
                generation: *generation,
            };
            client.call(to).await.map(|reply| reply.id)
        }
    };
    Ok(match changed {
        Ok(id) => Reply::Done { id },
        Err(error) => reply_from_error(&error),
    })
}

fn reply_from_get(reply: Result<v1::GetTaskReply, ClientError>) -> Reply {
    let task = match reply {
        Ok(reply) => reply.task.unwrap_or_default(),
        Err(error) => return reply_from_error(&error),
    };
    let at_ms = task.spec.and_then(|spec| spec.schedule).and_then(|schedule| match schedule.form {
        Some(v1::schedule::Form::At(at)) => Some(at.at_unix_ms),
        _ => None,
    });
    Reply::Found {
        id: task.id,
        generation: task.generation,
        paused: task.pause.map(|pause| pause.note),
        at_ms,
    }
}

fn reply_from_error(error: &ClientError) -> Reply {
    let ClientError::Refused(failure) = error else {
        return if is_outcome_unknown(error) { Reply::Unknown } else { Reply::NotDone };
    };
    match failure.kind() {
        v1::FailureKind::NotFound => Reply::NotFound,
        v1::FailureKind::NameTaken => {
            Reply::NameTaken { by: failure.existing_task.unwrap_or_default() }
        }
        v1::FailureKind::WrongState => Reply::WrongState,
        _ => Reply::NotDone,
    }
}
