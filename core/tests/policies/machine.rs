//! The real scheduler: the leader's plan and `apply` on tables in memory, and a worker with enough
//! slots for all runs.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::command::AssignItem;
use sched_core::history::ledger::{LedgerLine, LedgerLineContent, MissedRange};
use sched_core::plan::plan_fire;
use sched_core::run::{Run, RunResult, Verdict};
use sched_core::schedule::{Calendars, Occurrences, Recurrence, Schedule, Zones};
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{Key, MemTables, Table, View, keys, read_record};
use sched_core::task::{
    EncodedAction, MissedRunPolicy, NextRun, OverlapPolicy, Policy, TaskSpec, TaskStatus,
};
use sched_core::{
    AttemptToken, Command, CommandWithOrigin, LeaderHint, Reply, RunId, SessionId, TaskId,
    Timestamp,
};

use crate::{GRACE, INTERVAL, Outcome, World};

const TASK: TaskId = TaskId(1);

struct Utc;
impl Zones for Utc {
    fn zone(&self, _: &str) -> Option<jiff::tz::TimeZone> {
        Some(jiff::tz::TimeZone::UTC)
    }
}

pub(crate) struct Machine {
    tables: MemTables,
    index: u64,
    recurrence: Recurrence,
    length: i64,
    session: SessionId,
    /// End time and token of each run on the worker.
    running: BTreeMap<RunId, (i64, AttemptToken)>,
    started: BTreeMap<i64, i64>,
    killed: Vec<(RunId, AttemptToken)>,
}

impl Machine {
    pub(crate) fn new(missed: MissedRunPolicy, overlap: OverlapPolicy, length: i64) -> Self {
        let schedule = Schedule::Every { every_ms: INTERVAL as u64, anchor: Timestamp::EPOCH };
        let mut machine = Self {
            tables: MemTables::new(),
            index: 0,
            recurrence: Recurrence::compile(&schedule, "t", &Utc).expect("compiles"),
            length,
            session: SessionId::default(),
            running: BTreeMap::new(),
            started: BTreeMap::new(),
            killed: Vec::new(),
        };
        let mut policy = Policy { missed, overlap, grace_ms: GRACE as u64, ..Policy::default() };
        policy.retention.finished_max = 10_000;
        policy.retention.failed_max = 10_000;
        let spec = Box::new(TaskSpec::new(schedule, EncodedAction::default()));
        let policy = Box::new(policy);
        let first = NextRun::At(Timestamp::from_millis(INTERVAL));
        machine.apply(0, Command::Submit { spec, policy, first });
        let open = Command::SessionOpen {
            worker: "w".into(),
            journal: 1,
            node: None,
            slots: 10_000,
            labels: BTreeMap::new(),
            held: Vec::new(),
            queues: BTreeSet::new(),
            position: None,
            openings: Vec::new(),
            dedicated: false,
            temporary: false,
        };
        if let Reply::Session { id, .. } = machine.apply(0, open) {
            machine.session = id;
        }
        machine
    }

    fn apply(&mut self, now: i64, command: Command) -> Reply {
        self.index += 1;
        let items = vec![CommandWithOrigin::from_leader(command)];
        let outcomes = self.tables.apply(self.index, Timestamp::from_millis(now), items);
        let outcome = outcomes.expect("no faults in memory").remove(0);
        for effect in &outcome.effects {
            if let LeaderHint::Kill { run, token, .. } = effect {
                self.killed.push((*run, *token));
            }
        }
        outcome.reply.expect("accepted")
    }

    fn complete(&mut self, now: i64, run: RunId, token: AttemptToken, verdict: Verdict) {
        self.running.remove(&run);
        let at = Timestamp::from_millis(now);
        let result = Box::new(RunResult::new(verdict, at, at));
        let complete =
            Command::Complete { run, token, session: self.session, position: None, result };
        self.apply(now, complete);
    }

    fn runs(&self) -> Vec<Run> {
        let [from, to] = [0, u64::MAX].map(|number| Key::Run(RunId::new(TASK, number)).encode());
        let rows = self.tables.scan(Table::Runs, &from, &to, 100_000).expect("readable");
        rows.iter().map(|(_, value)| decode(Kind::Run, value).expect("a run")).collect()
    }

    fn fire(&mut self, now: i64, leader_since: i64) {
        loop {
            let status: TaskStatus =
                read_record(&self.tables, &Key::Status(TASK)).expect("readable").expect("the task");
            let none = Calendars::default();
            let mut due = Occurrences::new(&self.recurrence, &none);
            let Some(item) = plan_fire(TASK, &status, &mut due, Timestamp::from_millis(now)) else {
                break;
            };
            let leader_since = Timestamp::from_millis(leader_since);
            let items = vec![item];
            self.apply(now, Command::Fire { leader_since, items });
            for (run, token) in std::mem::take(&mut self.killed) {
                self.complete(now, run, token, Verdict::Cancelled);
            }
        }
    }

    /// Assigns every ready run to the worker, which starts it at once.
    fn assign(&mut self, now: i64) {
        let session = self.session;
        let ready = self.runs().into_iter().filter(|run| run.state.is_ready());
        let ready: Vec<(RunId, i64)> =
            ready.map(|run| (run.id, run.scheduled_at.as_millis())).collect();
        for (run, scheduled_at) in ready {
            let items = vec![AssignItem::new(run, session)];
            let Reply::Assigned(tokens) = self.apply(now, Command::Assign { items }) else {
                panic!("not assigned");
            };
            let token = tokens[0].expect("assigned");
            self.running.insert(run, (now + self.length, token));
            self.started.insert(scheduled_at, now);
        }
    }
}

impl World for Machine {
    fn step(&mut self, now: i64, leader_since: i64) {
        let over: Vec<(RunId, AttemptToken)> = self
            .running
            .iter()
            .filter(|(_, (end, _))| *end <= now)
            .map(|(run, (_, token))| (*run, *token))
            .collect();
        for (run, token) in over {
            self.complete(now, run, token, Verdict::Success);
        }
        self.assign(now);
        self.fire(now, leader_since);
        self.assign(now);
        let findings = sched_core::check::check(&self.tables).expect("readable");
        assert!(findings.is_empty(), "{findings:#?}");
    }

    fn outcome(self) -> Outcome {
        let mut outcome = Outcome::default();
        for run in self.runs() {
            let at = run.scheduled_at.as_millis();
            outcome.runs.insert(at, self.started.get(&at).copied());
        }
        let (from, to) = keys::Ledger::with(TASK).all();
        for (_, value) in self.tables.scan(Table::Ledger, &from, &to, 100_000).expect("readable") {
            let line: LedgerLine = decode(Kind::LedgerLine, &value).expect("a line");
            match line.fact {
                LedgerLineContent::Missed(MissedRange { first, last, count, .. }) => {
                    outcome.missed.push((first.as_millis(), last.as_millis(), count));
                }
                LedgerLineContent::Skipped { scheduled_at, .. } => {
                    outcome.skipped.push(scheduled_at.as_millis())
                }
                fact => panic!("{fact:?}"),
            }
        }
        outcome
    }
}
