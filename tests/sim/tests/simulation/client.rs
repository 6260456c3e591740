//! Simulated clients. They submit, trigger, pause and dequeue tasks, and shut down and start the
//! scheduler. Each call is repeated under its request key until it is answered.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sched_core::ids::{RunId, TaskId};
use sched_proto::convert;
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{
    Action, AtSchedule, ClearSpoolRequest, ClientKey, DequeueRequest, EnqueueRequest,
    EverySchedule, Failure, FailureKind, InSchedule, ManualSchedule, NamespaceRules, NowSchedule,
    Param, PauseRequest, RequestKey, ResumeRequest, SampleAction, Schedule, SetNamespaceRequest,
    ShutdownRequest, StartRequest, SubmitRequest, TaskRef, TaskReply, TaskSpec, TaskState,
    TriggerRequest, action::Kind, request_key, schedule::Form, task_ref,
};
use sched_raft::Channel;
use sched_sim::{Environment, Port, SeededRng, client_address, env};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::customers::random_customer_calls;
use crate::faults::FaultFocus;
use crate::jobs::{JobHistory, new_call, random_job, task_in_queue};

/// Timeout of one try of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// A quota that the jobs and a few tasks fill.
const SQUEEZED_QUOTA_BYTES: u64 = 20_000;
/// Lifetime of a request key, as in the client library. Calls end before.
const REQUEST_KEY_LIFETIME_MS: i64 = 9 * 60 * 1000;
/// Maximum number of recurring tasks of a client, because their load never ends.
const RECURRING_TASKS_MAX: usize = 2;

/// What a client knows of a task.
#[derive(Clone, Debug)]
pub(crate) struct AcknowledgedTask {
    /// Text in the task that identifies it, even if the client has no id.
    pub(crate) mark: String,
    /// Absent if the answer had none.
    pub(crate) id: Option<TaskId>,
    pub(crate) spooled: bool,
    /// True time of the first request and of the answer, in milliseconds.
    pub(crate) asked_ms: i64,
    pub(crate) answered_ms: i64,
    /// Delay of the schedule, if it has one, in milliseconds.
    pub(crate) in_ms: Option<u64>,
    /// Interval of the schedule, if it recurs, in milliseconds.
    pub(crate) every_ms: Option<u64>,
    /// It was never paused or dequeued, so its occurrences have no gap.
    pub(crate) untouched: bool,
    pub(crate) manual: bool,
    /// Set if a dequeue was acknowledged: whether it went to the spool.
    pub(crate) dequeued: Option<bool>,
    /// Acknowledged runs.
    pub(crate) triggered: Vec<RunId>,
}

/// What all clients know.
#[derive(Default)]
pub(crate) struct ClientHistory {
    told: Mutex<BTreeMap<String, AcknowledgedTask>>,
    /// The spool was cleared, or may have been.
    pub(crate) cleared: AtomicBool,
    /// Clients make no new calls.
    pub(crate) closing: AtomicBool,
    /// Number of clients that still run.
    pub(crate) busy: AtomicUsize,
    pub(crate) calls: AtomicUsize,
    pub(crate) jobs: JobHistory,
    /// Whether the application publishes and calls jobs, instead of submitting tasks to its queue.
    pub(crate) uses_jobs: bool,
}

impl ClientHistory {
    pub(crate) fn new(seed: u64) -> Self {
        Self { uses_jobs: seed % 4 == 3, ..Self::default() }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::SeqCst)
    }

    pub(crate) fn lock_tasks(&self) -> MutexGuard<'_, BTreeMap<String, AcknowledgedTask>> {
        self.told.lock()
    }
}

/// A client.
pub(crate) struct Client {
    name: String,
    port: Port,
    nodes: u64,
    focus: FaultFocus,
    chance: SeededRng,
    env: Arc<Environment>,
    answers: Arc<ClientHistory>,
    /// Also shuts down and starts the scheduler.
    operator: bool,
    submitted: u64,
    mine: Vec<String>,
}

fn action(duration_ms: u64, succeed: bool) -> Action {
    let sample = SampleAction { succeed, duration_ms, ..SampleAction::default() };
    Action { kind: Some(Kind::Sample(sample)) }
}

fn task_ref_by_id(id: TaskId) -> Option<TaskRef> {
    Some(TaskRef { by: Some(task_ref::By::Id(id.0)) })
}

impl Client {
    pub(crate) fn start(number: u64, nodes: u64, focus: FaultFocus, answers: &Arc<ClientHistory>) {
        let env = env();
        let client = Self {
            name: format!("c{number}"),
            port: Port::new(&format!("c{number}")),
            nodes,
            focus,
            chance: env.fork_rng(),
            env,
            answers: answers.clone(),
            operator: number == 1,
            submitted: 0,
            mine: Vec::new(),
        };
        answers.busy.fetch_add(1, Ordering::SeqCst);
        if client.operator && answers.uses_jobs {
            tokio::spawn(squeeze_quota(nodes));
        }
        tokio::spawn(client.run());
    }

    async fn run(mut self) {
        let pace = self.chance.range(100, 900);
        while !self.answers.is_closing() {
            let pause = self.chance.next_below(pace);
            sleep(Duration::from_millis(pause)).await;
            // Calls come in bursts, so that some wait.
            while self.chance.chance_permille(400) {
                if self.answers.uses_jobs {
                    self.call_job().await
                } else {
                    self.submit_to_queue().await
                }
            }
            match self.chance.next_below(100) {
                0..55 => self.submit(None).await,
                55..70 => self.trigger().await,
                70..80 => self.pause().await,
                80..90 => self.dequeue().await,
                _ if self.operator => self.shut_down().await,
                _ => {}
            }
        }
        if self.operator {
            self.start_scheduler().await;
        }
        self.answers.busy.fetch_sub(1, Ordering::SeqCst);
    }

    fn new_request_key(&mut self) -> Option<RequestKey> {
        let client = ClientKey {
            expires_at_unix_ms: self.env.now_ms() + REQUEST_KEY_LIFETIME_MS,
            nonce_high: self.chance.next_u64(),
            nonce_low: self.chance.next_u64(),
        };
        Some(RequestKey { key: Some(request_key::Key::Client(client)) })
    }

    /// Repeats a call until it is answered. Sometimes repeats it once more, which must give the
    /// same answer.
    async fn call<T, F>(
        &mut self,
        what: &str,
        make: impl Fn(SchedulerClient<Channel>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Status>>,
        T: PartialEq + std::fmt::Debug,
    {
        let mut first: Option<T> = None;
        self.answers.calls.fetch_add(1, Ordering::SeqCst);
        loop {
            let node = 1 + self.chance.next_below(self.nodes);
            let channel = self.port.channel(&client_address(node));
            let answer = timeout(CALL_TIMEOUT, make(SchedulerClient::new(channel))).await;
            let status = match answer {
                Ok(Ok(reply)) => {
                    if let Some(first) = &first
                        && *first != reply
                    {
                        self.env.record_finding(format!(
                            "{}: {what} repeated under its key: {first:?}, then {reply:?}",
                            self.name
                        ));
                    }
                    let again = first.is_none() && self.chance.chance_permille(150);
                    if !again {
                        return Ok(first.unwrap_or(reply));
                    }
                    first = Some(reply);
                    continue;
                }
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            if let Some(status) = status
                && let Some(failure) = convert::failure_from_status(&status)
                && !convert::is_retryable(failure.kind())
            {
                if let Some(first) = first {
                    let refusal = failure.message;
                    self.env.record_finding(format!(
                        "{}: {what} repeated under its key: {first:?}, then {refusal}",
                        self.name
                    ));
                    return Ok(first);
                }
                return Err(failure);
            }
            let pause = self.chance.range(50, 600);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    fn random_policy(&mut self) -> Vec<Param> {
        if self.chance.chance_permille(300) {
            vec![Param::new("tries", "3"), Param::new("retry_delay", "300ms")]
        } else {
            Vec::new()
        }
    }

    /// Returns the number of recurring tasks of this client.
    fn recurring_task_count(&self) -> usize {
        let told = self.answers.lock_tasks();
        let mine = self.mine.iter().filter_map(|mark| told.get(mark));
        mine.filter(|told| told.every_ms.is_some() && told.dequeued.is_none()).count()
    }

    /// Submits a task, with a random schedule by default.
    async fn submit(&mut self, wanted: Option<Form>) {
        self.submitted += 1;
        let mark = format!("{}-{}", self.name, self.submitted);
        let mut duration_ms = self.chance.range(50, 1_500);
        if self.chance.chance_permille(self.focus.long_run_permille()) {
            duration_ms = self.chance.range(3_000, 14_000);
        }
        let mut policy = self.random_policy();
        if policy.is_empty() && self.chance.chance_permille(600) {
            policy.push(Param::new("delivery", "at-most-once"));
        }
        if self.chance.chance_permille(500) {
            policy.push(Param::new(
                "lease",
                if self.chance.chance_permille(500) { "16s" } else { "5m" },
            ));
            // Long enough to outlive the lease of a session.
            if duration_ms > 10_000 {
                duration_ms *= 2;
            }
        }
        if self.chance.chance_permille(120) {
            policy.push(Param::new("each_worker", "true"));
            for name in ["parallel", "stop_after"] {
                if self.chance.chance_permille(400) {
                    policy.push(Param::new(name, "1"));
                }
            }
        }
        let periodic = self.recurring_task_count();
        let form = wanted.unwrap_or_else(|| match self.chance.next_below(10) {
            0..4 => Form::Now(NowSchedule {}),
            4 => Form::At(AtSchedule {
                at_unix_ms: self.env.now_ms()
                    + i64::try_from(self.chance.range(1_000, 9_000)).unwrap_or(0),
            }),
            5 => Form::In(InSchedule { delay_ms: self.chance.range(1_000, 9_000) }),
            6..8 => Form::Manual(ManualSchedule {}),
            _ if periodic < RECURRING_TASKS_MAX => Form::Every(EverySchedule {
                every_ms: self.chance.range(1, 4) * 1000,
                ..EverySchedule::default()
            }),
            _ => Form::Now(NowSchedule {}),
        });
        let (in_ms, every_ms) = match &form {
            Form::In(form) => (Some(form.delay_ms), None),
            Form::Every(every) => (None, Some(every.every_ms)),
            _ => (None, None),
        };
        if every_ms.is_some() {
            // Recurring work must leave slots for the backlog of a fault, also with three tries or
            // on three workers.
            let factors =
                policy.iter().filter(|param| matches!(param.key.as_str(), "tries" | "each_worker"));
            duration_ms = duration_ms.min(factors.fold(1_500, |ms, _| ms / 3));
            policy.extend([Param::new("overlap", "allow"), Param::new("missed", "all:1000")]);
        }
        let manual = matches!(form, Form::Manual(_));
        let request = SubmitRequest {
            request: self.new_request_key(),
            task: Some(TaskSpec {
                name: self.chance.chance_permille(500).then(|| mark.clone()),
                description: mark.clone(),
                schedule: Some(Schedule { form: Some(form) }),
                action: Some(action(duration_ms, self.chance.chance_permille(850))),
                policy,
                ..TaskSpec::default()
            }),
            late_ok: true,
            advise: false,
        };
        let sent = request.clone();
        let asked_ms = self.env.now_ms();
        let answer = self
            .call("submit", move |mut client| {
                let request = sent.clone();
                async move { Ok(client.submit(request).await?.into_inner()) }
            })
            .await;
        match answer {
            Ok(reply) => {
                self.env.log_event(format!("{mark}: accepted as {}", reply.id));
                self.record_accepted(AcknowledgedTask {
                    id: (reply.id > 0).then_some(TaskId(reply.id)),
                    spooled: reply.state() == TaskState::Spooled,
                    mark,
                    asked_ms,
                    answered_ms: self.env.now_ms(),
                    in_ms,
                    every_ms,
                    untouched: true,
                    manual,
                    dequeued: None,
                    triggered: Vec::new(),
                });
            }
            Err(failure) if failure.kind() == FailureKind::NameTaken => {
                self.env
                    .record_finding(format!("{mark}: its own name is taken: {}", failure.message));
            }
            Err(failure) => {
                self.env.record_finding(format!("{mark}: refused: {}", failure.message))
            }
        }
    }

    async fn call_job(&mut self) {
        let calls = if self.chance.chance_permille(100) {
            random_customer_calls(&mut self.chance)
        } else {
            vec![new_call(random_job(&mut self.chance))]
        };
        let job = calls[0].job.clone();

        let asked_ms = self.env.now_ms();
        let request =
            EnqueueRequest { request: self.new_request_key(), namespace: String::new(), calls };
        let enqueue = move |mut client: SchedulerClient<Channel>| {
            let request = request.clone();
            async move { Ok(client.enqueue(request).await?.into_inner()) }
        };
        let runs = match self.call("enqueue", enqueue).await {
            Ok(reply) => reply.runs,
            Err(failure) => {
                return self
                    .env
                    .record_finding(format!("a call of {job} was refused: {}", failure.message));
            }
        };

        for run in &runs {
            self.answers.jobs.record_call(RunId::new(TaskId(run.task), run.number), asked_ms);
        }
        if self.operator && self.chance.chance_permille(100) {
            self.pause_and_resume(TaskId(runs[0].task)).await;
        }
    }

    async fn submit_to_queue(&mut self) {
        self.submitted += 1;
        let mark = format!("{}-{}", self.name, self.submitted);
        let asked_ms = self.env.now_ms();
        // Only calls have keys.
        let job = Some(random_job(&mut self.chance))
            .filter(|job| !["keep", "replace"].contains(job))
            .unwrap_or("single");
        let request = SubmitRequest {
            request: self.new_request_key(),
            task: Some(task_in_queue(job, mark.clone())),
            ..SubmitRequest::default()
        };
        let submit = move |mut client: SchedulerClient<Channel>| {
            let request = request.clone();
            async move { Ok(client.submit(request).await?.into_inner()) }
        };
        match self.call("call", submit).await {
            // The operator may clear the spool.
            Ok(reply) if reply.state() == TaskState::Spooled => {}
            Ok(reply) => self.answers.jobs.record_call(RunId::new(TaskId(reply.id), 1), asked_ms),
            Err(failure) => {
                self.env.record_finding(format!("{mark}: refused: {}", failure.message))
            }
        }
    }

    fn record_accepted(&mut self, told: AcknowledgedTask) {
        self.mine.push(told.mark.clone());
        self.answers.lock_tasks().insert(told.mark.clone(), told);
    }

    /// Picks one of this client's tasks at random.
    fn pick_task(
        &mut self,
        wanted: impl Fn(&AcknowledgedTask) -> bool,
    ) -> Option<(String, TaskId)> {
        let told = self.answers.lock_tasks();
        let fitting: Vec<(String, TaskId)> = self
            .mine
            .iter()
            .filter_map(|mark| told.get(mark))
            .filter(|told| wanted(told))
            .filter_map(|told| Some((told.mark.clone(), told.id?)))
            .collect();
        drop(told);
        self.chance.pick(&fitting).cloned()
    }

    async fn trigger(&mut self) {
        let Some((mark, id)) = self.pick_task(|told| told.manual && told.dequeued.is_none()) else {
            return;
        };
        self.trigger_task(mark, id).await;
    }

    async fn trigger_task(&mut self, mark: String, id: TaskId) {
        let request = TriggerRequest {
            request: self.new_request_key(),
            task: task_ref_by_id(id),
            params: Vec::new(),
        };
        let answer = self
            .call("trigger", move |mut client| {
                let request = request.clone();
                async move { Ok(client.trigger(request).await?.into_inner()) }
            })
            .await;
        if let Ok(reply) = answer
            && let Some(run) = reply.run
            && let Some(told) = self.answers.lock_tasks().get_mut(&mark)
        {
            told.triggered.push(RunId { task: TaskId(run.task), number: run.number });
        }
    }

    async fn pause(&mut self) {
        let Some((mark, id)) =
            self.pick_task(|told| told.every_ms.is_some() && told.dequeued.is_none())
        else {
            return;
        };
        if let Some(told) = self.answers.lock_tasks().get_mut(&mark) {
            told.untouched = false;
        }
        self.pause_and_resume(id).await;
    }

    async fn pause_and_resume(&mut self, id: TaskId) {
        let request = PauseRequest {
            request: self.new_request_key(),
            task: task_ref_by_id(id),
            ..PauseRequest::default()
        };
        let paused = self
            .call("pause", move |mut client| {
                let request = request.clone();
                async move { Ok(without_condition(client.pause(request).await?.into_inner())) }
            })
            .await;
        let pause = self.chance.next_below(3_000);
        sleep(Duration::from_millis(pause)).await;
        if paused.is_ok() {
            let request =
                ResumeRequest { request: self.new_request_key(), task: task_ref_by_id(id) };
            // Rejected if the task was dequeued or cleared meanwhile.
            let _ = self
                .call("resume", move |mut client| {
                    let request = request.clone();
                    async move { Ok(without_condition(client.resume(request).await?.into_inner())) }
                })
                .await;
        }
    }

    async fn dequeue(&mut self) {
        let Some((mark, id)) = self.pick_task(|told| told.dequeued.is_none()) else {
            return;
        };
        self.dequeue_task(mark, id).await;
    }

    async fn dequeue_task(&mut self, mark: String, id: TaskId) {
        let request = DequeueRequest {
            request: self.new_request_key(),
            task: task_ref_by_id(id),
            kill: self.chance.chance_permille(500),
        };
        if let Some(told) = self.answers.lock_tasks().get_mut(&mark) {
            told.untouched = false;
        }
        let answer = self
            .call("dequeue", move |mut client| {
                let request = request.clone();
                async move { Ok(without_condition(client.dequeue(request).await?.into_inner())) }
            })
            .await;
        if let Ok(reply) = answer {
            // If the operation was spooled, the answer shows the task unchanged, and clearing the
            // spool would keep it.
            let spooled = reply.state() != TaskState::Terminated;
            self.env.log_event(format!(
                "{mark}: dequeued, {}",
                if spooled { "spooled" } else { "at once" }
            ));
            if let Some(told) = self.answers.lock_tasks().get_mut(&mark) {
                told.dequeued = Some(spooled);
            }
        }
    }

    /// Shuts down the scheduler, fills the spool, and starts it again.
    async fn shut_down(&mut self) {
        if !self.chance.chance_permille(400) {
            return;
        }
        let request =
            ShutdownRequest { request: self.new_request_key(), message: "for a while".into() };
        let down = self
            .call("shutdown", move |mut client| {
                let request = request.clone();
                async move { Ok(client.shutdown(request).await?.into_inner()) }
            })
            .await;
        if down.is_ok() {
            self.env.log_event("the scheduler is shut down");
            for _ in 0..self.chance.range(1, 4) {
                self.submit_then_dequeue().await;
            }
            if self.chance.chance_permille(150) {
                self.clear_spool().await;
            }
        }
        self.start_scheduler().await;
    }

    /// Two operations whose order in the spool matters.
    async fn submit_then_dequeue(&mut self) {
        let every = Form::Every(EverySchedule { every_ms: 2_000, ..EverySchedule::default() });
        self.submit(Some(every)).await;
        let newest = self.mine.last().cloned();
        let Some(mark) = newest else { return };
        let id = self.answers.lock_tasks().get(&mark).and_then(|told| told.id);
        if let Some(id) = id {
            self.dequeue_task(mark, id).await;
        }
    }

    async fn clear_spool(&mut self) {
        self.answers.cleared.store(true, Ordering::SeqCst);
        let request = ClearSpoolRequest { request: self.new_request_key() };
        // Whatever the answer, spooled operations may be gone.
        let _ = self
            .call("clear-spool", move |mut client| {
                let request = request.clone();
                async move { Ok(client.clear_spool(request).await?.into_inner()) }
            })
            .await;
        self.env.log_event("the spool is cleared");
    }

    async fn start_scheduler(&mut self) {
        let request = StartRequest { request: self.new_request_key() };
        // Rejected if it is not shut down.
        let _ = self
            .call("start", move |mut client| {
                let request = request.clone();
                async move { Ok(client.start(request).await?.into_inner()) }
            })
            .await;
    }
}

/// The node reads a task's condition anew for each reply, so a run that starts between two replies
/// changes it.
fn without_condition(reply: TaskReply) -> TaskReply {
    TaskReply { condition: String::new(), ..reply }
}

/// Gives the default namespace a quota that refuses nearly all new work, and later lifts it.
async fn squeeze_quota(nodes: u64) {
    let port = Port::new("admin");
    let mut chance = env().fork_rng();

    // The first request names a generation, so that a late copy of it cannot undo the second.
    for (backlog_bytes_max, generation) in [(Some(SQUEEZED_QUOTA_BYTES), Some(0)), (None, None)] {
        sleep(Duration::from_millis(chance.range(2_000, 8_000))).await;

        let key = ClientKey {
            expires_at_unix_ms: env().now_ms() + REQUEST_KEY_LIFETIME_MS,
            nonce_high: chance.next_u64(),
            nonce_low: 0,
        };
        let request = SetNamespaceRequest {
            request: Some(RequestKey { key: Some(request_key::Key::Client(key)) }),
            name: "default".to_owned(),
            rules: Some(NamespaceRules { backlog_bytes_max, ..NamespaceRules::default() }),
            generation,
        };
        for node in (1..=nodes).cycle() {
            let mut client = AccessClient::new(port.channel(&client_address(node)));
            if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, client.set_namespace(request.clone())).await {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        env().log_event(format!("the quota is {backlog_bytes_max:?}"));
    }
}
