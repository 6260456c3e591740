//! Generates valid histories of many kinds, which the checker must accept.
//!
//! This code does not use the checker's deadlines: a start comes soon after it is due or, with a
//! fault in the way, soon after its heal.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sched_tests::checker::{
    Answer, Bounds, Death, Delivery, Evidence, FORMAT_VERSION, Fault, FaultKind, History, Plan,
    Process, RecordedCall, Replica, StoredRun, StoredTask, SubmittedTask, last_heal_ms,
};

use crate::calls;

const FAULT_KINDS: [FaultKind; 16] = [
    FaultKind::Kill,
    FaultKind::Stop,
    FaultKind::KillWorker,
    FaultKind::StopWorker,
    FaultKind::Partition,
    FaultKind::Loss,
    FaultKind::Delay,
    FaultKind::ClockJump,
    FaultKind::DiskFull,
    FaultKind::DiskHang,
    FaultKind::OldCopy,
    FaultKind::SyncError,
    FaultKind::PowerCut,
    FaultKind::Damage,
    FaultKind::Membership,
    FaultKind::Restart,
];
/// Time from the last heal to the end of a history, so that everything can be checked.
const FAULT_FREE_TAIL_MS: i64 = 60_000;

/// A run of a generated history, for choosing mutations.
#[derive(Clone, Debug)]
pub(crate) struct GeneratedRun {
    pub(crate) task: usize,
    pub(crate) run: String,
    /// The run was required, and its deadline was long before the end.
    pub(crate) must: bool,
    /// There is no fault near the run.
    pub(crate) calm: bool,
    pub(crate) due_ms: i64,
    /// Heal that delayed the run.
    pub(crate) healed_ms: Option<i64>,
}

pub(crate) struct GeneratedHistory {
    pub(crate) history: History,
    pub(crate) facts: Vec<GeneratedRun>,
    pub(crate) rng: StdRng,
    token: u64,
}

/// Generates the history of a seed.
pub(crate) fn history(seed: u64) -> GeneratedHistory {
    let mut rng = StdRng::seed_from_u64(seed);
    let started = 1_700_000_000_000 + rng.random_range(0..1_000_000);
    let faults = faults(&mut rng, started);
    let last = last_heal_ms(&faults).unwrap_or(started);
    let ended = last + FAULT_FREE_TAIL_MS + rng.random_range(0..30_000);
    let nodes: Vec<String> =
        (1..=if rng.random_bool(0.3) { 5 } else { 3 }).map(|n| format!("n{n}")).collect();
    let history = History {
        format: FORMAT_VERSION,
        label: "generated".to_owned(),
        seed,
        bounds: Bounds { start_ms_max: 2_000, ..Bounds::default() },
        started_at_ms: started,
        ended_at_ms: ended,
        nodes: nodes.clone(),
        tasks: Vec::new(),
        processes: Vec::new(),
        intended: faults.iter().map(|fault| fault.kind).collect(),
        faults,
        deaths: Vec::new(),
        replicas: Vec::new(),
        operations: calls::history(&mut rng, started * 1000),
    };
    let mut made = GeneratedHistory { history, facts: Vec::new(), rng, token: 10 };
    let mut found = Vec::new();
    for number in 0..made.rng.random_range(8..20) {
        found.extend(made.add_task(number));
    }
    made.add_replicas(&found);
    made
}

fn faults(rng: &mut StdRng, started: i64) -> Vec<Fault> {
    let mut at = started + rng.random_range(1_000..40_000);
    let mut faults = Vec::new();
    for _ in 0..rng.random_range(0..4) {
        let kind = FAULT_KINDS[rng.random_range(0..FAULT_KINDS.len())];
        let applied_at_ms = at;
        let healed = at + rng.random_range(100..30_000);
        let proof = kind.evidence_kinds()[rng.random_range(0..kind.evidence_kinds().len())];
        faults.push(Fault {
            kind,
            target: format!("n{}", rng.random_range(1..4)),
            applied_at_ms,
            healed_at_ms: Some(healed),
            evidence: vec![Evidence {
                at_ms: rng.random_range(applied_at_ms..=healed),
                kind: proof,
                detail: "made up".to_owned(),
            }],
        });
        // The next fault may begin before this one is over, or long after.
        at += rng.random_range(5_000..90_000);
    }
    faults
}

pub(crate) fn queued_task(key: String, id: u64, runs: Vec<StoredRun>) -> StoredTask {
    StoredTask { key, id, state: "QUEUED".to_owned(), runs, ledger: Vec::new() }
}

/// Returns a run whose first attempt has succeeded.
pub(crate) fn finished_run(run: String, scheduled_at_ms: i64, manual: bool) -> StoredRun {
    StoredRun {
        run,
        state: "FINISHED".to_owned(),
        scheduled_at_ms,
        manual,
        waits: false,
        attempts: 1,
        success_token: None,
        stale_reports: 0,
        losses: 0,
    }
}

impl GeneratedHistory {
    fn chance(&mut self, share: f64) -> bool {
        self.rng.random_bool(share)
    }

    fn random_between(&mut self, from: i64, to: i64) -> i64 {
        self.rng.random_range(from..to.max(from + 1))
    }

    fn next_token(&mut self) -> String {
        self.token += self.rng.random_range(1..5);
        format!("{}.{}", self.token, self.rng.random_range(0..4))
    }

    /// Returns the heal that delays a start at this time. It covers all faults in progress or just
    /// healed, and those that begin before that heal.
    fn blocking_fault_end(&self, at: i64) -> Option<i64> {
        let mut healed = None;
        for fault in &self.history.faults {
            let applied = fault.applied_at_ms;
            let heal = fault.healed_at_ms?;
            let until = healed.unwrap_or(at + 300);
            if applied <= until && heal >= at {
                healed = Some(heal.max(until));
            }
        }
        healed
    }

    fn is_far_from_faults(&self, at: i64) -> bool {
        self.history.faults.iter().all(|fault| {
            fault.applied_at_ms > at + 40_000
                || fault.healed_at_ms.is_some_and(|healed| healed < at - 40_000)
        })
    }

    /// Returns the start of something that may start from `at` on, and the heal that delayed it.
    fn pick_start_time(&mut self, at: i64) -> (i64, Option<i64>) {
        match self.blocking_fault_end(at) {
            Some(healed) if self.chance(0.7) => {
                (healed + self.random_between(0, 10_000), Some(healed))
            }
            Some(healed) => (at + self.random_between(0, 200), Some(healed)),
            None => (at + self.random_between(0, 300), None),
        }
    }

    fn add_task(&mut self, number: usize) -> Option<StoredTask> {
        let from = self.history.started_at_ms;
        let to = self.history.ended_at_ms;
        // One task runs during the whole history, so that the cluster is never idle during a fault.
        let steady = number == 0;
        let asked = if steady { from } else { self.random_between(from, to - FAULT_FREE_TAIL_MS) };
        let key = format!("task-{number}");
        let id = number as u64 * 3 + 1;
        let answer = match self.rng.random_range(0..10) {
            0 if !steady => Answer::Refused { reason: "made up".to_owned() },
            1 if !steady => Answer::Unknown,
            _ => Answer::Accepted { task: id, at_ms: self.pick_start_time(asked).0 + 5 },
        };
        let since = match &answer {
            Answer::Accepted { at_ms, .. } => *at_ms,
            _ => asked,
        };
        let delivery = if self.chance(0.5) { Delivery::AtMostOnce } else { Delivery::AtLeastOnce };
        let plan = self.random_plan(asked, since, steady);
        let task = SubmittedTask {
            key: key.clone(),
            asked_at_ms: asked,
            answer: answer.clone(),
            delivery,
            lease_ms: 10_000,
            plan,
            watched: steady || self.chance(0.85),
            success_codes: vec![0],
            tries_max: if self.chance(0.2) { 3 } else { 1 },
            may_skip: self.chance(0.2),
            retry_delay_ms_max: if self.chance(0.3) { 4_000 } else { 0 },
            dequeued: None,
            triggers: Vec::new(),
        };
        self.history.tasks.push(task);
        let carried_out = match answer {
            Answer::Accepted { .. } => true,
            Answer::Refused { .. } => false,
            Answer::Unknown => self.chance(0.5),
        };
        carried_out.then(|| self.generate_stored_task(number, id, since))
    }

    fn random_plan(&mut self, asked: i64, since: i64, steady: bool) -> Plan {
        let ended = self.history.ended_at_ms;
        match if steady { 3 } else { self.rng.random_range(0..4) } {
            0 => Plan::Times(vec![asked]),
            1 => Plan::Times(vec![self.random_between(since, ended - 20_000)]),
            2 => Plan::Manual,
            _ => Plan::Every {
                first_ms: since + self.random_between(0, 5_000),
                every_ms: self.random_between(1_000, if steady { 9_000 } else { 20_000 }),
                last_ms: (!steady && self.chance(0.5)).then_some(ended - 50_000),
            },
        }
    }

    fn generate_stored_task(&mut self, number: usize, id: u64, since: i64) -> StoredTask {
        let ended = self.history.ended_at_ms;
        self.add_triggers_and_dequeue(number, since);
        let task = self.history.tasks[number].clone();
        let gone = task.dequeued.as_ref().map(|asked| asked.at_ms);
        let mut due: Vec<(i64, bool)> = match &task.plan {
            Plan::Times(times) => times.iter().map(|at| ((*at).max(since), false)).collect(),
            Plan::Manual => Vec::new(),
            Plan::Every { first_ms, every_ms, last_ms } => {
                let last = last_ms.unwrap_or(ended);
                (0..)
                    .map(|n| (first_ms + n * every_ms, false))
                    .take_while(|(at, _)| *at <= last)
                    .collect()
            }
        };
        due.retain(|(at, _)| gone.is_none_or(|gone| *at < gone));
        due.extend(task.triggers.iter().filter_map(|asked| match asked.answer {
            Answer::Accepted { at_ms, .. } => Some((at_ms, true)),
            Answer::Unknown | Answer::Refused { .. } => None,
        }));
        due.sort_unstable();
        let mut found = queued_task(task.key.clone(), id, Vec::new());
        if gone.is_some() {
            found.state = "TERMINATED".to_owned();
        }
        for (at, manual) in due {
            if task.may_skip && !manual && self.chance(0.2) {
                found.ledger.push((at, at));
                continue;
            }
            let run = format!("{id}:{}", found.runs.len() + 1);
            if let Some(run) = self.generate_run(number, &run, at, manual, gone.unwrap_or(i64::MAX))
            {
                found.runs.push(run);
            }
        }
        found
    }

    /// Adds triggers and a dequeue.
    fn add_triggers_and_dequeue(&mut self, number: usize, since: i64) {
        let id = number as u64 * 3 + 1;
        let until = self.history.ended_at_ms - FAULT_FREE_TAIL_MS;
        let ask = |made: &mut Self, at: i64| {
            let answered = made.pick_start_time(at).0 + 5;
            RecordedCall {
                at_ms: at,
                answer: if made.chance(0.8) {
                    Answer::Accepted { task: id, at_ms: answered }
                } else {
                    Answer::Unknown
                },
            }
        };
        let accepted = matches!(self.history.tasks[number].answer, Answer::Accepted { .. });
        if accepted && number > 0 && since + 60_000 < until && self.chance(0.2) {
            let at = self.random_between(since + 50_000, until);
            let asked = ask(self, at);
            // After an unknown answer, the task may or may not be gone. Here it always is.
            self.history.tasks[number].dequeued = Some(asked);
        }
        let latest = self.history.tasks[number]
            .dequeued
            .as_ref()
            .map_or(until, |asked| asked.at_ms - 45_000);
        if accepted && since < latest {
            for _ in 0..self.rng.random_range(0..3) {
                let at = self.random_between(since, latest);
                let asked = ask(self, at);
                self.history.tasks[number].triggers.push(asked);
            }
        }
    }

    fn generate_run(
        &mut self,
        number: usize,
        run: &str,
        due: i64,
        manual: bool,
        gone: i64,
    ) -> Option<StoredRun> {
        let task = self.history.tasks[number].clone();
        let (start, healed_ms) = self.pick_start_time(due);
        let ended = self.history.ended_at_ms;
        let calm = self.is_far_from_faults(due);
        // Runs that had not started when the task was dequeued never do, unless a worker already
        // had them.
        if start >= gone && self.chance(0.8) {
            return Some(StoredRun {
                state: "TERMINATED".to_owned(),
                attempts: 0,
                ..finished_run(run.to_owned(), due, manual)
            });
        }
        if start >= ended {
            return None;
        }
        // A fault may move the deadline after the dequeue.
        let stops = gone < i64::MAX && !calm || due.saturating_add(45_000) > gone;
        let scheduled_at_ms = match &task.plan {
            Plan::Times(times) if !manual && times[0] > task.asked_at_ms => times[0],
            _ => due,
        };
        self.facts.push(GeneratedRun {
            task: number,
            run: run.to_owned(),
            must: !stops
                && due + 45_000 < ended
                && start + 30_000 < ended
                && matches!(task.answer, Answer::Accepted { .. }),
            calm,
            due_ms: due,
            healed_ms,
        });
        let mut found = finished_run(run.to_owned(), scheduled_at_ms, manual);
        if !task.watched {
            return Some(found);
        }
        // The worker dies between grant and process start: the run is LOST.
        if !calm && task.delivery == Delivery::AtMostOnce && self.chance(0.1) {
            found.state = "LOST".to_owned();
            self.facts.pop();
            return Some(found);
        }
        let before = self.history.processes.len();
        self.generate_attempts(&task, &mut found, start);
        self.add_deaths_for_kills(&task, before);
        Some(found)
    }

    /// Lets the machine of each killed process die, from this process on, unless its lease has run
    /// out in a fault.
    fn add_deaths_for_kills(&mut self, task: &SubmittedTask, first: usize) {
        let History { processes, faults, deaths, .. } = &mut self.history;
        for process in processes[first..].iter().filter(|process| process.exit_code.is_none()) {
            let Some(ended) = process.ended_at_ms else { continue };
            let outlasts = |fault: &Fault| {
                fault.applied_at_ms + 6_000 <= ended && fault.healed_at_ms >= Some(ended)
            };
            if task.delivery == Delivery::AtMostOnce || !faults.iter().any(outlasts) {
                deaths.push(Death {
                    worker: process.worker.clone(),
                    from_ms: ended - 20,
                    to_ms: ended,
                });
            }
        }
    }

    fn generate_attempts(&mut self, task: &SubmittedTask, found: &mut StoredRun, mut start: i64) {
        let ended = self.history.ended_at_ms;
        loop {
            let token = self.next_token();
            let length = self.random_between(10, 3_000);
            let mut process = Process {
                key: task.key.clone(),
                run: found.run.clone(),
                attempt: found.attempts,
                token: token.clone(),
                scheduled_at_ms: found.scheduled_at_ms,
                started_at_ms: start,
                ended_at_ms: Some(start + length),
                exit_code: Some(0),
                worker: format!("worker of {token}"),
            };
            found.state = "FINISHED".to_owned();
            found.success_token = self.chance(0.5).then(|| token.clone());
            if start + length >= ended - 20_000 {
                // The process still runs when the state is read.
                process.ended_at_ms = None;
                process.exit_code = None;
                found.state = "RUNNING".to_owned();
                found.success_token = None;
                self.history.processes.push(process);
                return;
            }
            let fate = self.rng.random_range(0..10);
            let again = match (fate, task.delivery) {
                // The process fails; there may be more tries.
                (0, _) => {
                    process.exit_code = Some(3);
                    found.state = "FAILED".to_owned();
                    found.success_token = None;
                    found.attempts < task.tries_max
                }
                // The worker dies with the process.
                (1, Delivery::AtLeastOnce) => {
                    process.exit_code = None;
                    found.losses += 1;
                    true
                }
                (1, Delivery::AtMostOnce) => {
                    process.exit_code = None;
                    found.state = "LOST".to_owned();
                    found.success_token = None;
                    false
                }
                _ => false,
            };
            let over = start + length;
            self.history.processes.push(process);
            if !again || over + 60_000 > ended {
                if again {
                    found.state = "FAILED".to_owned();
                    found.success_token = None;
                }
                return;
            }
            found.attempts += 1;
            let lost = fate == 1;
            let flagged = lost && self.chance(0.2);
            start =
                self.pick_start_time(over + if lost { 11_000 } else { task.retry_delay_ms_max }).0;
            if flagged {
                // The worker had not died, and reports when it returns.
                if let Some(process) = self.history.processes.last_mut() {
                    process.ended_at_ms = Some(start + 500);
                }
                found.stale_reports = 1;
            }
        }
    }

    fn add_replicas(&mut self, found: &[StoredTask]) {
        let applied = self.chance(0.5).then_some(4_711);
        for node in self.history.nodes.clone() {
            let mut tasks = found.to_vec();
            let read_at_ms = self.history.ended_at_ms - self.random_between(0, 1_000);
            if applied.is_none() {
                // Replicas are read at different times: a running run may have finished meanwhile.
                for run in tasks.iter_mut().flat_map(|task| &mut task.runs) {
                    if run.state == "RUNNING" && self.rng.random_bool(0.3) {
                        run.state = "FINISHED".to_owned();
                    }
                }
            }
            self.history.replicas.push(Replica {
                node,
                read_at_ms,
                applied,
                state_hash: applied.map(|_| "abcdef".to_owned()),
                tasks,
            });
        }
        // The checker uses the first replica, which was read first.
        self.history.replicas[0].tasks = found.to_vec();
    }
}
