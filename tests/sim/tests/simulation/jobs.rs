//! The jobs of a simulated application, and what must hold for them: keys, limits and rates, and
//! that no call is dropped. In some seeds the application publishes and calls jobs. In the others
//! it submits the same work as tasks in a queue.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use sched_core::StorageFault;
use sched_core::ids::{AttemptToken, RunId};
use sched_core::run::reason::{RunReason, StopReason};
use sched_core::run::{Run, RunState};
use sched_core::tables::{Key, View, read_record};
use sched_proto::v1::{
    Action, ApplyAppRequest, ManualSchedule, NewCall, NowSchedule, Param, Schedule, Step, TaskSpec,
    WorkerAction, action, schedule::Form,
};
use sched_sim::{Environment, Mutant, SeededRng, env};

use crate::customers::{CUSTOMER_JOBS, check_customers, customer_policies, exceeds_concurrency};

pub(crate) const QUEUE: &str = "jobs";
const APP: &str = "shop";
/// The job that crashes its worker.
pub(crate) const POISON: &str = "poison";
/// Starts of the job `rated` in a second.
const RATE_PER_SECOND: usize = 2;
/// The jobs, each as often as it is called. A payload is the name of a job.
const JOBS: [&str; 8] =
    ["plain", "plain", crate::steps::STEPPED, "rated", "rated", "single", "keep", "replace"];

/// Returns the name of a random job.
pub(crate) fn random_job(chance: &mut SeededRng) -> &'static str {
    chance.pick(&JOBS).copied().filter(|_| !chance.chance_permille(40)).unwrap_or(POISON)
}

/// Returns a call of a job. Its arguments are the job's name as a JSON string.
pub(crate) fn new_call(job: &str) -> NewCall {
    let key = (matches!(job, "keep" | "replace") && !env().has_mutant(Mutant::KeyDropped))
        .then(|| job.to_owned());
    let args = format!("{job:?}").into();
    let replace = key.as_deref() == Some("replace");
    NewCall { job: format!("{APP}.{job}"), args, key, replace, ..NewCall::default() }
}

/// Returns the request with which a worker publishes all jobs.
pub(crate) fn publish_request() -> ApplyAppRequest {
    let define = |job: &str| {
        let mut policy = task_in_queue(job, String::new()).policy;
        policy.extend(customer_policies(job));
        let action = WorkerAction { queue: QUEUE.to_owned(), ..WorkerAction::default() };
        TaskSpec {
            name: Some(format!("{APP}.{job}")),
            description: job.to_owned(),
            schedule: Some(Schedule { form: Some(Form::Manual(ManualSchedule {})) }),
            action: Some(Action { kind: Some(action::Kind::Worker(action)) }),
            policy,
            ..TaskSpec::default()
        }
    };
    let jobs = BTreeSet::from(JOBS).into_iter().chain([POISON]).chain(CUSTOMER_JOBS);
    let tasks = jobs.map(define).collect();
    ApplyAppRequest { namespace: "default".into(), app: APP.into(), version: "v1".into(), tasks }
}

/// Returns a task that does the work of one call of a job.
pub(crate) fn task_in_queue(job: &str, mark: String) -> TaskSpec {
    let rate = RATE_PER_SECOND * if env().has_mutant(Mutant::RateRaised) { 10 } else { 1 };
    let policy = match job {
        "rated" => vec![Param::new("group", job), Param::new("rate", format!("{rate}/s"))],
        "single" => vec![Param::new("group", "single:1")],
        _ => Vec::new(),
    };
    let action = WorkerAction {
        queue: QUEUE.to_owned(),
        payload: job.to_owned().into(),
        ..WorkerAction::default()
    };
    TaskSpec {
        description: mark,
        schedule: Some(Schedule { form: Some(Form::Now(NowSchedule {})) }),
        action: Some(Action { kind: Some(action::Kind::Worker(action)) }),
        policy,
        ..TaskSpec::default()
    }
}

/// Returns the first starts that are more than `per_second` within a second.
pub(crate) fn find_excess_starts(mut times_ms: Vec<i64>, per_second: usize) -> Option<Vec<i64>> {
    times_ms.sort_unstable();
    let is_too_fast = |starts: &&[i64]| starts[per_second] - starts[0] < 1000;
    times_ms.windows(per_second + 1).find(is_too_fast).map(Vec::from)
}

/// What callers and workers have seen, in true time.
#[derive(Default)]
pub(crate) struct JobHistory(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// The run that stands for each acknowledged call, and when its newest call was made.
    calls: BTreeMap<RunId, i64>,
    /// Newest start of each run.
    starts: BTreeMap<RunId, i64>,
    /// The job of each attempt that runs.
    running: BTreeMap<AttemptToken, String>,
    /// Attempts of healthy jobs that a crash has ended.
    victims: BTreeSet<AttemptToken>,
    /// Each closed step, as the first attempt has got it.
    steps: BTreeMap<(RunId, String), Step>,
}

impl JobHistory {
    pub(crate) fn record_call(&self, run: RunId, asked_ms: i64) {
        let calls = &mut self.0.lock().calls;
        let newest = calls.entry(run).or_default();
        *newest = asked_ms.max(*newest);
    }

    /// Records a start, and checks the keys and the limits on calls at once.
    pub(crate) fn record_start(
        &self,
        env: &Environment,
        (token, run): (AttemptToken, RunId),
        job: &str,
    ) {
        let mut inner = self.0.lock();
        let runs_alone = matches!(job, "single" | "keep" | "replace");
        let has_rival = runs_alone && inner.running.values().any(|other| other == job);
        if has_rival || exceeds_concurrency(job, inner.running.values()) {
            env.record_finding(format!("run {run} starts beside another call of {job}"));
        }
        inner.running.insert(token, job.to_owned());
        inner.starts.insert(run, env.now_ms());
    }

    pub(crate) fn record_step(&self, env: &Environment, run: RunId, step: Step) {
        if *self.0.lock().steps.entry((run, step.name.clone())).or_insert_with(|| step.clone())
            != step
        {
            env.record_finding(format!("a step of run {run} has changed to {step:?}"));
        }
    }

    pub(crate) fn record_end(&self, token: AttemptToken, is_crash: bool) {
        let mut inner = self.0.lock();
        if inner.running.remove(&token).is_some_and(|job| job != POISON) && is_crash {
            inner.victims.insert(token);
        }
    }

    /// Checks that each call has run after it was made, that no crash has failed a healthy job, and
    /// that rates and turns have held. Returns the number of prefetched attempts.
    pub(crate) fn check(&self, env: &Environment, view: &impl View) -> Result<u64, StorageFault> {
        let inner = self.0.lock();
        let mut rated_ms = Vec::new();
        let mut prefetched = 0;
        let mut runs = Vec::new();
        for (id, asked_ms) in &inner.calls {
            let Some(run) = read_record::<Run>(view, &Key::Run(*id))? else {
                env.record_finding(format!("the call {id} was acknowledged, and has no run"));
                continue;
            };
            let is_victim =
                run.attempts.last().is_some_and(|last| inner.victims.contains(&last.token));
            let is_right = match run.state {
                RunState::Finished => {
                    inner.starts.get(id) >= Some(asked_ms) && run.tries.count == 1
                }
                // A later call has taken over the work, and that call is checked too.
                _ if run.reason == RunReason::Stopped(StopReason::Replaced) => {
                    let next = RunId::new(id.task, id.number + 1);
                    run.call_key() == Some("replace") && inner.calls.contains_key(&next)
                }
                _ => run.reason == RunReason::WorkerLost && !is_victim,
            };
            if !is_right {
                env.record_finding(format!("the call of {asked_ms} has ended wrongly: {run:?}"));
            }
            for attempt in &run.attempts {
                prefetched += u64::from(attempt.is_prefetched);
                rated_ms.extend(run.rate().map(|_| attempt.assigned_at.as_millis()));
            }
            runs.push(run);
        }

        if let Some(starts) = find_excess_starts(rated_ms, RATE_PER_SECOND) {
            env.record_finding(format!("the starts at {starts:?} exceed their rate"));
        }
        check_customers(env, &runs);
        Ok(prefetched)
    }
}
