//! Workers that know only the four rules of `docs/reference/http-workers.md` poll through a proxy
//! that drops, repeats and delays, while leaders are killed. The checker judges the history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use sched_tests::chaos::{Clock, read};
use sched_tests::checker::{
    self, Answer, Bounds, Delivery, Evidence, Fault, FaultKind, History, Process, SubmittedTask,
    Verdict,
};
use sched_tests::{Cluster, Plan, eventually, http, is_prove_run, scenario};
use sched_trust::Token;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const TASKS_PER_ROUND: usize = 40;
/// Rule 1.
const ANSWER_MS_MAX: i64 = 4000;
const ROUND_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Mishap {
    RequestLost,
    AnswerLost,
    RequestRepeatedLater,
    AnswerDelayed,
}

const MISHAPS: [Mishap; 4] =
    [Mishap::RequestLost, Mishap::AnswerLost, Mishap::RequestRepeatedLater, Mishap::AnswerDelayed];

/// Passes each request to any node.
struct Proxy {
    nodes: Vec<String>,
    token: Token,
    is_healed: AtomicBool,
    mishaps: Mutex<BTreeMap<Mishap, u32>>,
}

impl Proxy {
    async fn forward(&self, body: &str) -> Option<Value> {
        let node = &self.nodes[rand::random_range(0..self.nodes.len())];
        let answer = http::call(
            node,
            Some(&self.token),
            self.token.cluster,
            ("POST", "/v1/poll"),
            &[],
            body,
        );
        answer.await.ok()?.json().ok()
    }

    async fn pass(self: Arc<Self>, body: String) -> Option<Value> {
        let mishap = MISHAPS
            .get(rand::random_range(0..2 * MISHAPS.len()))
            .filter(|_| !self.is_healed.load(Ordering::Relaxed));
        let Some(mishap) = mishap else {
            return self.forward(&body).await;
        };
        *self.mishaps.lock().entry(*mishap).or_default() += 1;
        let delay = Duration::from_millis(rand::random_range(0..3000));
        let answer = if *mishap == Mishap::RequestLost { None } else { self.forward(&body).await };
        match mishap {
            Mishap::RequestLost | Mishap::AnswerLost => return None,
            Mishap::AnswerDelayed => sleep(delay).await,
            Mishap::RequestRepeatedLater => drop(tokio::spawn(async move {
                sleep(delay).await;
                self.forward(&body).await
            })),
        }
        answer
    }
}

struct Handler {
    /// Its place among the processes of the history.
    process: usize,
    ends_at_ms: i64,
    stop_after_ms: i64,
}

struct Worker {
    name: String,
    clock: Clock,
    processes: Arc<Mutex<Vec<Process>>>,
    running: BTreeMap<String, Handler>,
    ended: BTreeMap<String, &'static str>,
    contact_ms: i64,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Worker {
    async fn run(mut self, proxy: Arc<Proxy>) {
        let instance = format!("{:032x}", rand::random::<u128>());
        for seq in 1..u64::MAX {
            let sent_ms = self.clock.now_ms();
            let next_end_ms = self.end_due_handlers(sent_ms).min(sent_ms + ANSWER_MS_MAX);
            let running: Value =
                self.running.keys().map(|attempt| json!({"attempt": attempt})).collect();
            let ended: Value = self
                .ended
                .iter()
                .map(|(attempt, outcome)| json!({"attempt": attempt, "outcome": outcome}))
                .collect();
            let body = json!({"worker": self.name, "instance": instance, "seq": seq,
                "queues": ["q"], "slots": 4, "running": running, "ended": ended});
            // An abandoned request continues on its way.
            let answer = tokio::spawn(proxy.clone().pass(body.to_string()));
            if let Ok(Ok(Some(answer))) =
                timeout(Duration::from_millis(next_end_ms.abs_diff(sent_ms)), answer).await
            {
                self.contact_ms = sent_ms;
                self.follow(&answer);
            }
        }
    }

    /// Returns the time at which the next handler ends.
    fn end_due_handlers(&mut self, now_ms: i64) -> i64 {
        let contact_ms = self.contact_ms;
        let end_ms = |handler: &Handler| {
            handler.ends_at_ms.min(contact_ms.saturating_add(handler.stop_after_ms))
        };
        let due = self.running.iter().filter(|(_, handler)| end_ms(handler) <= now_ms);
        for attempt in due.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            self.end(attempt);
        }
        self.running.values().map(end_ms).min().unwrap_or(i64::MAX)
    }

    fn end(&mut self, attempt: String) {
        let outcome = self.running.remove(&attempt).map_or("refused", |handler| {
            let process = &mut self.processes.lock()[handler.process];
            let now_ms = self.clock.now_ms();
            process.ended_at_ms = Some(now_ms);
            process.exit_code = (handler.ends_at_ms <= now_ms).then_some(0);
            process.exit_code.map_or("stopped", |_| "finished")
        });
        self.ended.insert(attempt, outcome);
    }

    fn follow(&mut self, answer: &Value) {
        let list = |name: &str| answer[name].as_array().into_iter().flatten();
        self.ended.retain(|attempt, _| !list("recorded").any(|recorded| recorded == attempt));
        list("stop").for_each(|attempt| self.end(text(attempt)));
        for job in list("start") {
            let attempt = text(&job["attempt"]);
            let started_at_ms = self.clock.now_ms();
            let mut processes = self.processes.lock();
            processes.push(Process {
                key: text(&job["name"]),
                run: text(&job["run"]),
                attempt: job["attempt_number"].as_u64().unwrap_or(0) as u32,
                token: attempt.rsplit('@').next().unwrap_or_default().to_owned(),
                scheduled_at_ms: job["scheduled_at_ms"].as_i64().unwrap_or(0),
                started_at_ms,
                ended_at_ms: None,
                exit_code: None,
                worker: self.name.clone(),
            });
            let handler = Handler {
                process: processes.len() - 1,
                ends_at_ms: started_at_ms + rand::random_range(0..1000),
                stop_after_ms: job["stop_after_ms"].as_i64().unwrap_or(i64::MAX),
            };
            self.running.insert(attempt, handler);
        }
    }
}

async fn submit(cluster: &Cluster, clock: &Clock, number: usize) -> Result<SubmittedTask> {
    let (delivery, word) =
        [(Delivery::AtLeastOnce, "at-least-once"), (Delivery::AtMostOnce, "at-most-once")]
            [number % 2];
    let key = format!("job-{number}");
    let asked_at_ms = clock.now_ms();
    let task = cluster
        // A concurrency limit makes the run exclusive.
        .enqueue(&[
            "--name",
            &key,
            "--group",
            &format!("{key}:1"),
            "--queue",
            "q",
            "--delivery",
            word,
        ])
        .await?;
    let answer = Answer::Accepted { task, at_ms: clock.now_ms() };
    let plan = checker::Plan::Times(vec![asked_at_ms]);
    let task = json!({
        "key": key,
        "asked_at_ms": asked_at_ms,
        "answer": answer,
        "delivery": delivery,
        "lease_ms": 10_000,
        "plan": plan,
    });
    Ok(serde_json::from_value(task)?)
}

/// Returns a fault that ends now.
fn healed_fault(kind: FaultKind, applied_at_ms: i64, clock: &Clock, detail: String) -> Fault {
    let at_ms = clock.now_ms();
    let evidence = vec![Evidence { at_ms, kind: kind.evidence_kinds()[0], detail: detail.clone() }];
    Fault { kind, target: detail, applied_at_ms, healed_at_ms: Some(at_ms), evidence }
}

#[test]
fn polling_workers_keep_all_guarantees_behind_a_faulty_proxy() {
    let rounds = if is_prove_run() { 20 } else { 2 };
    scenario(Plan::nodes(3), ROUND_TIMEOUT * (rounds + 1), async |cluster| {
        let clock = Clock::start();
        let processes = Arc::new(Mutex::new(Vec::new()));
        let mut workers = JoinSet::new();
        let started_at_ms = clock.now_ms();
        let mut tasks = Vec::new();
        let mut faults = Vec::new();
        let proxy = Arc::new(Proxy {
            nodes: cluster.endpoints(),
            token: cluster.keys.admin().clone(),
            is_healed: AtomicBool::new(false),
            mishaps: Mutex::default(),
        });
        for name in ["a", "b", "c"].map(str::to_owned) {
            let processes = processes.clone();
            let running = BTreeMap::new();
            let ended = BTreeMap::new();
            workers.spawn(
                Worker { name, clock, processes, running, ended, contact_ms: 0 }.run(proxy.clone()),
            );
        }
        for _ in 0..rounds {
            for _ in 0..TASKS_PER_ROUND {
                tasks.push(submit(cluster, &clock, tasks.len()).await?);
            }
            let killed_at_ms = clock.now_ms();
            let leader = cluster.kill_leader().await?;
            cluster.start_and_wait(leader).await?;
            faults.push(healed_fault(
                FaultKind::Kill,
                killed_at_ms,
                &clock,
                cluster.nodes[leader].name.clone(),
            ));
            eventually(
                "most jobs have started, after each kind of mishap",
                ROUND_TIMEOUT,
                async || {
                    ensure!(
                        processes.lock().len() >= tasks.len() * 9 / 10
                            && proxy.mishaps.lock().len() == MISHAPS.len()
                    );
                    Ok(())
                },
            )
            .await?;
        }
        proxy.is_healed.store(true, Ordering::Relaxed);
        faults.push(healed_fault(
            FaultKind::Loss,
            started_at_ms,
            &clock,
            format!("{:?}", proxy.mishaps.lock()),
        ));
        // The checker's deadline for all that is due.
        let bounds = Bounds::default();
        sleep_until(Instant::now() + Duration::from_millis(bounds.heal_ms_max.unsigned_abs()))
            .await;
        let replicas = futures::future::try_join_all(
            cluster.nodes.iter().map(|node| read::replica(node, &clock)),
        )
        .await?;
        workers.shutdown().await;
        let report = checker::check(&History {
            format: checker::FORMAT_VERSION,
            label: "polls".to_owned(),
            seed: 0,
            bounds,
            started_at_ms,
            ended_at_ms: clock.now_ms(),
            nodes: replicas.iter().map(|replica| replica.node.clone()).collect(),
            tasks,
            processes: processes.lock().clone(),
            intended: vec![FaultKind::Kill, FaultKind::Loss],
            faults,
            deaths: Vec::new(),
            replicas,
            operations: Vec::new(),
        });
        println!("{report}\n{:?}", proxy.mishaps.lock());
        ensure!(report.verdict() == Verdict::Passed, "{report}");
        Ok(())
    });
}
