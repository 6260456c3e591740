//! One command of each kind, and a state to which they apply.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::apply::{LogPosition, apply_entry};
use sched_core::calendar::CalendarSpec;
use sched_core::command::{AssignItem, FireItem, SpoolReleaseItem};
use sched_core::history::ledger::MissedRange;
use sched_core::ids::TaskRef;
use sched_core::run::reason::NoRunReason;
use sched_core::run::{LostRunOutcome, RunResult, Verdict};
use sched_core::schedule::{Interval, Schedule};
use sched_core::tables::{MemTables, StagedView};
use sched_core::task::{EncodedAction, NextRun, Policy, PolicySpec, TaskSpec};
use sched_core::{
    AttemptToken, Command, CommandWithOrigin, Entry, RunId, SessionId, TaskId, Timestamp,
};

/// Time at which the state was created.
pub(crate) const NOW: i64 = 1_000_000;
pub(crate) const TERM: u64 = 1;
/// The session that the second entry opens.
const SESSION: SessionId = SessionId(token(2));

fn timestamp(ms: i64) -> Timestamp {
    Timestamp::from_millis(ms)
}

const fn token(index: u64) -> AttemptToken {
    AttemptToken { index, position: 0 }
}

fn run(task: u64) -> RunId {
    RunId::new(TaskId(task), 1)
}

/// Returns a task and its settled policies.
fn task(name: &str, schedule: Schedule, delivery: &str) -> (Box<TaskSpec>, Box<Policy>) {
    let policy = [("delivery", delivery), ("overlap", "queue-all"), ("group", "g:2")];
    let spec = TaskSpec {
        name: Some(name.into()),
        labels: BTreeMap::from([("app".into(), "db".into())]),
        policy: PolicySpec::parse(policy).expect("valid"),
        ..TaskSpec::new(schedule, EncodedAction::default())
    };
    let policy = spec.resolve_policy(&Policy::default()).expect("valid");
    (Box::new(spec), Box::new(policy))
}

fn submit(name: &str, schedule: Schedule, delivery: &str) -> Command {
    let (spec, policy) = task(name, schedule, delivery);
    let first = NextRun::At(timestamp(NOW));
    Command::Submit { spec, policy, first }
}

fn every_second() -> Schedule {
    Schedule::Every { every_ms: 1_000, anchor: timestamp(0) }
}

fn result(verdict: Verdict) -> Box<RunResult> {
    Box::new(RunResult {
        verdict,
        exit_code: Some(0),
        started_at: timestamp(NOW),
        ended_at: timestamp(NOW + 1),
        output_tail: b"out".to_vec(),
        result: b"42".to_vec(),
        usage: None,
        error: None,
    })
}

/// Returns the commands that create the state, one per entry: tasks 1 to 4, a session opened by
/// entry 2, one running and one assigned run.
fn setup_commands() -> Vec<Command> {
    vec![
        submit("a", every_second(), "at-least-once"),
        Command::SessionOpen {
            worker: "w".into(),
            journal: 7,
            node: None,
            slots: 10,
            labels: BTreeMap::new(),
            held: Vec::new(),
            queues: BTreeSet::new(),
            position: None,
            openings: vec![1],
            dedicated: false,
            temporary: false,
        },
        submit("b", Schedule::Now, "at-most-once"),
        submit("c", Schedule::Manual, "at-least-once"),
        submit("d", Schedule::At(timestamp(NOW * 2)), "at-least-once"),
        fire(1, NOW),
        fire(2, NOW),
        assign(1),
        assign(2),
    ]
}

fn fire(task: u64, at: i64) -> Command {
    Command::Fire {
        leader_since: timestamp(0),
        items: vec![FireItem {
            task: TaskId(task),
            generation: 1,
            cursor: timestamp(at),
            runs: vec![timestamp(at)],
            missed: None,
            next: if task == 1 { NextRun::At(timestamp(at + 1_000)) } else { NextRun::Never },
            closed: None,
            calendars: 0,
        }],
    }
}

fn assign(task: u64) -> Command {
    Command::Assign { items: vec![AssignItem::new(run(task), SESSION)] }
}

/// Returns one command of each kind for that state.
pub(crate) fn one_of_each_kind() -> Vec<Command> {
    let a = TaskRef::Id(TaskId(1));
    let d = TaskRef::Id(TaskId(4));
    let (spec, policy) = task("a", every_second(), "at-most-once");
    let range = MissedRange {
        first: timestamp(NOW),
        last: timestamp(NOW + 5_000),
        count: 6,
        is_count_exact: true,
        reason: NoRunReason::BeyondGrace,
    };
    let mut all = setup_commands();
    all.extend([
        fire(1, NOW + 1_000),
        Command::Dequeue { task: a.clone(), kill: true },
        Command::Move {
            task: d.clone(),
            generation: 1,
            schedule: Schedule::At(timestamp(NOW * 3)),
            next: NextRun::At(timestamp(NOW * 3)),
            due: None,
        },
        Command::Trigger { task: TaskRef::Id(TaskId(3)), params: vec![("K".into(), "v".into())] },
        Command::Retry { run: run(1), from: None },
        Command::Answer { run: run(1), name: "a".into(), value: "1".into() },
        Command::Cancel { run: run(2) },
        Command::CancelAll { task: a.clone(), only_backfills: false },
        Command::Expand {
            run: RunId::new(TaskId(1), 1),
            generation: 1,
            workers: ["w".into()].into(),
        },
        Command::ForgetWorker { worker: "w".into() },
        Command::Pause { task: a.clone(), until: Some(timestamp(NOW * 9)), note: "n".into() },
        Command::Resume {
            task: a.clone(),
            generation: 1,
            next: NextRun::At(timestamp(NOW * 2)),
            paused: Some(range.clone()),
        },
        Command::ClearSpool { upto: 9 },
        Command::Shutdown { message: "m".into() },
        Command::Start,
        Command::Drain {
            items: vec![SpoolReleaseItem { seq: 1, generation: 2, next: NextRun::Never }],
        },
        Command::Due { runs: vec![run(1)] },
        Command::Grant { run: run(2), token: token(9), session: SESSION, position: None },
        Command::Nack { run: run(2), token: token(9), session: SESSION, reason: "r".into() },
        Command::NotStarted {
            run: run(2),
            token: token(9),
            session: SESSION,
            position: None,
            reason: "r".into(),
        },
        Command::Resolve { run: run(1), resolution: LostRunOutcome::Retry },
        Command::ResetClock { to: timestamp(NOW - 1) },
        Command::SetZoneData { version: "2026f".into() },
        Command::SessionExpire {
            session: SESSION,
            opened_at_position: token(2),
            silent_ms: 11_000,
        },
        Command::SessionAbandon { session: SESSION },
        Command::SessionClose {
            session: SESSION,
            opened_at_position: token(2),
            kept: Default::default(),
        },
        Command::AssignSubmitted { session: SESSION, grant: false },
        Command::Retain {
            expired: vec![TaskId(1)],
            oldest: vec![TaskId(2)],
            requests_until: timestamp(NOW),
        },
        Command::Backfill {
            task: a.clone(),
            generation: 1,
            times: vec![timestamp(1_000), timestamp(2_000)],
            at_once: false,
            repeat: false,
        },
        Command::Update {
            task: a.clone(),
            generation: 1,
            spec,
            policy,
            next: Some(NextRun::At(timestamp(NOW * 2))),
            due: None,
        },
        Command::Configure { set: Box::default(), unset: Vec::new() },
        Command::SearchedAgain {
            task: TaskId(1),
            generation: 1,
            next: NextRun::At(timestamp(NOW * 2)),
        },
        Command::SetCalendar {
            namespace: "default".into(),
            name: "c".into(),
            calendar: Box::new(CalendarSpec::new(
                "d".into(),
                "UTC".into(),
                vec![1],
                vec![Interval { from: timestamp(1), to: timestamp(2) }],
            )),
            generation: Some(0),
        },
        Command::DeleteCalendar { namespace: "default".into(), name: "c".into(), generation: None },
        Command::DeleteHistory { task: a, runs: vec![1], lines_before: Some(timestamp(NOW)) },
    ]);
    let verdicts = [
        Verdict::Success,
        Verdict::Failure { reason: "r".into() },
        Verdict::Snooze { delay_ms: 1_000, reason: "r".into() },
        Verdict::Cancelled,
        Verdict::Abandoned { reason: "r".into(), stopping: true },
        Verdict::Lost { reason: "r".into() },
    ];
    all.extend(verdicts.map(|verdict| Command::Complete {
        run: run(1),
        token: token(8),
        session: SESSION,
        position: None,
        result: result(verdict),
    }));
    all
}

/// Returns an entry with one command.
pub(crate) fn entry(command: Command) -> Entry {
    Entry {
        term: TERM,
        epoch: 0,
        now: timestamp(NOW),
        items: vec![CommandWithOrigin::from_leader(command)],
    }
}

/// Returns the state to which the commands apply.
pub(crate) fn initial_state() -> MemTables {
    let mut tables = MemTables::new();
    for (index, command) in (1..).zip(setup_commands()) {
        let mut staged = StagedView::new(&tables);
        let position = LogPosition { index, term: TERM };
        let outcomes =
            apply_entry(&mut staged, position, &entry(command.clone())).expect("no fault");
        assert!(outcomes[0].reply.is_ok(), "{command:?}: {:?}", outcomes[0].reply);
        let changes = staged.into_changes();
        tables.write(changes);
    }
    tables
}
