//! A simulated worker that polls and prefetches, by the four rules of
//! `docs/reference/http-workers.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sched_core::ids::{AttemptToken, RunId};
use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, VERSION_LABEL};
use sched_core::workers::lease::stop_and_kill_timeouts;
use sched_proto::action::Action;
use sched_proto::convert::worker::{
    PROTOCOL_VERSION, attempt_from_wire, attempt_to_wire, lease_from_wire,
};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{self as pb, PollReply, PollRequest, Verdict};
use sched_sim::{Environment, Mutant, Port, SeededRng, client_address, env};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::client::ClientHistory;
use crate::jobs::{POISON, QUEUE, publish_request};
use crate::recorder::{ProcessStart, Recorder};
use crate::steps;

/// Hosts of the workers.
pub(crate) const POLLER_HOSTS: [&str; 2] = ["p1", "p2"];
const SLOTS: u32 = 2;
const TICK: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_millis(2500);
/// Rule 4: no attempt starts after this time without contact.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(4);

type AttemptKey = (AttemptToken, RunId);

struct HeldAttempt {
    start: pb::Run,
    /// Absent while it is prefetched.
    ends_at: Option<Duration>,
    /// The code of a job with steps. It ends when this is dropped.
    steps: JoinSet<Verdict>,
}

impl HeldAttempt {
    fn job(&self) -> String {
        match Action::decode(&self.start.action) {
            Ok(Action::Worker(action)) => {
                String::from_utf8_lossy(&action.payload).trim_matches('"').to_owned()
            }
            other => panic!("a worker of a queue got {other:?}"),
        }
    }
}

pub(crate) struct Poller {
    env: Arc<Environment>,
    chance: SeededRng,
    recorder: Arc<Recorder>,
    history: Arc<ClientHistory>,
    /// The worker's host, and the number of nodes.
    network: (&'static str, u64),
    hello: pb::Hello,
    held: BTreeMap<AttemptKey, HeldAttempt>,
    /// Reports that are not recorded yet. A refusal has no verdict.
    ended: BTreeMap<AttemptKey, Option<Verdict>>,
    /// When the last answered poll was sent.
    contact_at: Duration,
    /// A lease ends only under a stable leader, which random cuts seldom meet. So some begin with a
    /// long job, also after the other faults.
    cut_off_until: Instant,
}

fn to_keys<'a>(
    attempts: impl IntoIterator<Item = &'a pb::Attempt>,
) -> impl Iterator<Item = AttemptKey> {
    let read = attempts.into_iter().flat_map(|attempt| attempt_from_wire(Some(attempt)));
    read.map(|(run, token)| (token, run))
}

/// Publishes the application's jobs again and again, as a worker of a library does.
async fn publish_jobs(host: &str, nodes: u64) {
    let port = Port::new(host);
    for node in (1..=nodes).cycle() {
        let mut client = SchedulerClient::new(port.channel(&client_address(node)));
        let is_published =
            matches!(timeout(POLL_TIMEOUT, client.apply_app(publish_request())).await, Ok(Ok(_)));
        sleep(Duration::from_secs(if is_published { 10 } else { 2 })).await;
    }
}

impl Poller {
    /// Starts a worker, which is killed now and then until `faults_end`.
    pub(crate) fn start(
        host: &'static str,
        nodes: u64,
        faults_end: Instant,
        recorder: &Arc<Recorder>,
        history: &Arc<ClientHistory>,
    ) {
        let poller = Self {
            env: env(),
            chance: env().fork_rng(),
            recorder: recorder.clone(),
            history: history.clone(),
            network: (host, nodes),
            hello: pb::Hello::default(),
            held: BTreeMap::new(),
            ended: BTreeMap::new(),
            contact_at: Duration::ZERO,
            cut_off_until: Instant::now(),
        };
        tokio::spawn(poller.run(host, nodes, faults_end));
        if history.uses_jobs {
            tokio::spawn(publish_jobs(host, nodes));
        }
    }

    async fn run(mut self, host: &str, nodes: u64, faults_end: Instant) {
        let port = Port::new(host);
        let mut node = 1;
        for seq in 1..u64::MAX {
            // Only a worker with contact restarts at random. Without contact it polls so often that
            // it would nearly always restart before its lease ends, and the end of a lease would
            // not be tested.
            let has_contact = self.env.uptime() - self.contact_at <= POLL_TIMEOUT;
            if seq == 1
                || has_contact && Instant::now() < faults_end && self.chance.chance_permille(10)
            {
                self.restart(format!("{host}-{seq}"));
            }
            if Instant::now() < self.cut_off_until || !self.poll(&port, node, seq).await {
                node = node % nodes + 1;
                sleep(TICK).await;
            }
            self.advance();
        }
    }

    /// Ends the program without a report, and starts a new one.
    fn restart(&mut self, worker: String) {
        self.end_all(Verdict::Lost);
        self.ended.clear();
        self.hello = pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            worker,
            journal_low: self.chance.next_u64(),
            slots: SLOTS,
            prefetch: if self.chance.chance_permille(700) { 3 } else { 0 },
            queues: vec![QUEUE.to_owned()],
            ..pb::Hello::default()
        };
        if self.history.uses_jobs {
            let own = publish_request();
            let labels = [
                (APP_LABEL, own.app),
                (NAMESPACE_LABEL, own.namespace),
                (VERSION_LABEL, own.version),
            ];
            self.hello.labels.extend(labels.map(|(label, value)| (label.to_owned(), value)));
        }
    }

    /// Sends a poll, and gives it up if an attempt ends meanwhile. Returns false if it fails.
    async fn poll(&mut self, port: &Port, node: u64, seq: u64) -> bool {
        let sent_at = self.env.uptime();
        let has_reports = !self.ended.is_empty();
        let mut client = WorkerGatewayClient::new(port.channel(&client_address(node)));
        let mut answer = Box::pin(timeout(POLL_TIMEOUT, client.poll(self.build_request(seq))));
        while has_reports || self.ended.is_empty() {
            match timeout(TICK, &mut answer).await {
                Err(_) => self.advance(),
                Ok(Ok(Ok(reply))) => {
                    self.apply(reply.into_inner(), sent_at);
                    break;
                }
                Ok(_) => return false,
            }
        }
        true
    }

    fn build_request(&self, seq: u64) -> PollRequest {
        let to_wire = |(token, run): &AttemptKey| attempt_to_wire(*run, *token);
        let held = self.held.keys().map(to_wire).collect();
        let mut request = PollRequest {
            hello: Some(pb::Hello { held, ..self.hello.clone() }),
            seq,
            ..PollRequest::default()
        };
        for (key, verdict) in &self.ended {
            let attempt = Some(to_wire(key));
            let result = verdict
                .map(|verdict| pb::Result { verdict: verdict.into(), ..pb::Result::default() });
            match result {
                Some(_) => request.completed.push(pb::Completed { attempt, result }),
                None => request.nacks.push(pb::Nack { attempt, reason: String::new() }),
            }
        }
        request
    }

    fn apply(&mut self, reply: PollReply, sent_at: Duration) {
        self.contact_at = sent_at;
        self.recorder.record_contact(&self.hello.worker, sent_at);
        for start in reply.start {
            let key = to_keys(&start.attempt).next();
            self.held.extend(
                key.map(|key| (key, HeldAttempt { start, ends_at: None, steps: JoinSet::new() })),
            );
        }
        for key in to_keys(&reply.stop) {
            self.end(key, Verdict::Stopped);
        }
        for key in to_keys(&reply.recall) {
            if self.held.get(&key).is_some_and(|held| held.ends_at.is_none()) {
                self.end(key, Verdict::Stopped);
            }
        }
        for key in to_keys(&reply.recorded) {
            self.ended.remove(&key);
        }
    }

    /// Ends, starts and gives back the attempts whose time has come.
    fn advance(&mut self) {
        let now = self.env.uptime();
        let silence = now - self.contact_at;
        let keys: Vec<_> = self.held.keys().copied().collect();
        for key in keys {
            let running = self.held.values().filter(|held| held.ends_at.is_some()).count();
            if let Some(verdict) =
                self.held.get_mut(&key).and_then(|held| held.steps.try_join_next())
            {
                self.end(key, verdict.expect("the job does not panic"));
                continue;
            }
            let held = &self.held[&key];
            let is_exclusive =
                !held.start.may_overlap && !self.env.has_mutant(Mutant::ExclusiveJobKept);
            let is_expiring =
                is_exclusive && silence >= stop_and_kill_timeouts(lease_from_wire(&held.start)).1;
            match held.ends_at {
                _ if is_expiring => self.end(key, Verdict::Stopped),
                Some(at) if at <= now && held.job() == POISON => {
                    return self.end_all(Verdict::Abandoned);
                }
                Some(at) if at <= now && held.steps.is_empty() => self.end(key, Verdict::Success),
                None if running < SLOTS as usize && silence <= CONTACT_AGE_MAX => self.begin(key),
                None if self.chance.chance_permille(50) => self.end(key, Verdict::Stopped),
                _ => {}
            }
        }
    }

    fn begin(&mut self, key @ (token, run): AttemptKey) {
        let Some(held) = self.held.get_mut(&key) else { return };
        // Some outlast a lease, while there are faults.
        let is_long = !self.history.is_closing() && self.chance.chance_permille(80);
        let ms = if is_long { 14_000 } else { self.chance.range(10, 400) };
        held.ends_at = Some(self.env.uptime() + Duration::from_millis(ms));
        if is_long && self.chance.chance_permille(if held.start.may_overlap { 100 } else { 800 }) {
            self.cut_off_until = Instant::now() + Duration::from_millis(ms);
        }
        if held.job() == steps::STEPPED {
            held.steps.spawn(steps::run_attempt(self.network, key, self.history.clone()));
        }
        let start = ProcessStart {
            run,
            token,
            worker: self.hello.worker.clone(),
            scheduled_at_ms: held.start.scheduled_at_ms,
            at_most_once: false,
            may_overlap: held.start.may_overlap,
            lease: lease_from_wire(&held.start),
        };
        self.recorder.record_start(&self.env, &start);
        self.history.jobs.record_start(&self.env, key, &held.job());
    }

    /// Ends an attempt, or refuses it if it has not started.
    fn end(&mut self, key @ (token, run): AttemptKey, verdict: Verdict) {
        let has_started = self.held.remove(&key).is_some_and(|held| held.ends_at.is_some());
        if has_started {
            self.recorder.record_end(&self.env, run, token, verdict == Verdict::Success);
            self.history.jobs.record_end(token, verdict == Verdict::Abandoned);
        }
        let report = match (has_started, verdict, self.env.mutant) {
            (false, _, Some(Mutant::PrefetchDropped)) => Some(Verdict::Success),
            (true, Verdict::Abandoned, Some(Mutant::CrashFailsNeighbours)) => {
                Some(Verdict::Failure)
            }
            _ => has_started.then_some(verdict),
        };
        self.ended.entry(key).or_insert(report);
    }

    fn end_all(&mut self, verdict: Verdict) {
        while let Some(key) = self.held.keys().next().copied() {
            self.end(key, verdict);
        }
    }
}
