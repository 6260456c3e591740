//! Random calls of one job with group keys, compared with a model of their turns and limits.
//!
//! No call starts beyond a limit of its job or its key, while its key is paused, or out of strict
//! order. Keys that wait side by side get starts in proportion to their weights. Leaders change all
//! the time, and in the end no record of a key is left.

mod crowds;
mod limits;

use std::collections::{BTreeMap, BTreeSet};

use sched_core::apply::{LogPosition, apply_entry};
use sched_core::check::{Checker, check_accounts};
use sched_core::command::AssignItem;
use sched_core::ids::TaskRef;
use sched_core::jobs::group_keys::GroupKeyChange;
use sched_core::jobs::{
    APP_LABEL, CallOptions, NAMESPACE_LABEL, NewCall, Release, ReleaseId, VERSION_LABEL,
};
use sched_core::run::WaitReason::{Backlog, Blocked, Ready};
use sched_core::run::rate::Rate;
use sched_core::run::{Run, RunResult, RunState, Verdict, WaitReason};
use sched_core::schedule::Schedule;
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{Change, MemTables, StagedView, Table, keys};
use sched_core::task::{EncodedAction, Policy, PolicySpec, TaskSpec};
use sched_core::{Command, CommandWithOrigin, Entry, Reply, RunId, SessionId, TaskId, Timestamp};

use super::rng::Rng;
use super::{default_resolved_policy, seeds};

const JOB: TaskId = TaskId(1);
/// The empty text stands for the calls without a key.
const GROUP_KEYS: [&str; 4] = ["", "ann", "bob", "eve"];
const STEPS: u64 = 300;
const SLOTS: usize = 4;

/// The policies of the job. Each seed tries them all.
const POLICIES: [&[(&str, &str)]; 6] = [
    &[],
    &[("concurrency", "2")],
    &[("rate", "3/s")],
    &[("concurrency", "3"), ("group_key_concurrency", "2")],
    &[("rate", "5/s"), ("group_key_rate", "2/s")],
    &[("concurrency", "2"), ("group_key_ordered", "true")],
];

/// The change that leaves a group key without settings.
const UNSET: GroupKeyChange = GroupKeyChange {
    weight: Some(None),
    concurrency: Some(None),
    rate: Some(None),
    is_paused: Some(false),
};

/// Returns a change of some settings of a group key.
pub(super) fn random_change(rng: &mut Rng) -> GroupKeyChange {
    GroupKeyChange {
        weight: rng.one_of([None, Some(None), Some(Some(2)), Some(Some(3))]),
        concurrency: rng.one_of([None, Some(None), Some(None), Some(Some(1))]),
        rate: rng.one_of([None, Some(None), Some(None), Some(Rate::parse("1/s"))]),
        is_paused: rng.one_of([None, Some(false), Some(false), Some(true)]),
    }
}

/// What an operator has set for a key, and what has happened since.
#[derive(Default)]
struct KeyModel {
    weight: Option<u32>,
    concurrency: Option<u32>,
    rate: Option<Rate>,
    is_paused: bool,
    /// Times of its starts under the present rate.
    starts: Vec<Timestamp>,
    /// Number of its calls that were cancelled. Each may have used up a turn that is still to come.
    cancelled_count: u32,
}

/// The lowest and the highest lead of one key over another, while both have waited without a break.
/// A start counts one divided by the weight of its key.
#[derive(Default)]
struct Race {
    lead: f64,
    lead_min: f64,
    lead_max: f64,
    /// Calls that had come back and were admitted when the race began. They may have passed others.
    head_start: f64,
    starts: u64,
}

struct World {
    rng: Rng,
    now: Timestamp,
    position: LogPosition,
    tables: MemTables,
    checker: Checker,
    session: Option<SessionId>,
    policy: Policy,
    /// A decoded copy of the unfinished calls.
    calls: BTreeMap<RunId, Run>,
    keys: BTreeMap<&'static str, KeyModel>,
    /// Times of all starts.
    starts: Vec<Timestamp>,
    races: BTreeMap<(&'static str, &'static str), Race>,
    /// Number of starts in the longest race.
    longest_race: u64,
}

fn is_on_worker(call: &Run) -> bool {
    call.state.current_attempt_and_session().is_some()
}

fn release(version: &str) -> ReleaseId {
    ReleaseId::new("default", "shop", version)
}

fn success(now: Timestamp) -> RunResult {
    RunResult::new(Verdict::Success, now, now)
}

fn assert_within_rate(starts: &[Timestamp], rate: Option<Rate>) {
    let Some((rate, now)) = rate.zip(starts.last()) else { return };
    let recent = starts.iter().filter(|at| now.millis_since(**at) < rate.window_ms);
    assert!(recent.count() <= rate.starts as usize, "{starts:?} exceed {rate}");
}

/// Commands.
impl World {
    fn new(seed: u64, policies: &[(&str, &str)]) -> Self {
        let retries = [("tries", "3"), ("retry_delay", "200ms")];
        let policy = PolicySpec::parse(policies.iter().copied().chain(retries)).expect("valid");
        let action = EncodedAction { queue: Some("q".into()), is_job: true, ..Default::default() };
        let spec =
            TaskSpec { name: Some("a".into()), policy, ..TaskSpec::new(Schedule::Manual, action) };

        let mut world = Self {
            rng: Rng(seed),
            now: Timestamp::EPOCH,
            position: LogPosition { index: 0, term: 1 },
            tables: MemTables::new(),
            checker: Checker::default(),
            session: None,
            policy: *default_resolved_policy(&spec),
            calls: BTreeMap::new(),
            keys: GROUP_KEYS.map(|key| (key, KeyModel::default())).into(),
            starts: Vec::new(),
            races: BTreeMap::new(),
            longest_race: 0,
        };
        world.deploy(spec);
        world
    }

    /// Creates the job, and connects a worker for it.
    fn deploy(&mut self, spec: TaskSpec) {
        let calls = vec![NewCall { job: "a".into(), ..NewCall::default() }];
        let new_jobs = vec![(spec, self.policy.clone())];
        self.apply(Command::Enqueue { namespace: "default".into(), calls, new_jobs });

        let id = release("v1");
        self.apply(Command::Publish {
            task: TaskRef::Id(JOB),
            add: Some(Release { id, definition: 0, since: self.now }),
            remove: Vec::new(),
            policy: None,
            retires: false,
        });

        let labels = [(NAMESPACE_LABEL, "default"), (APP_LABEL, "shop"), (VERSION_LABEL, "v1")];
        let reply = self.apply(Command::SessionOpen {
            worker: "w".into(),
            journal: 1,
            node: None,
            slots: 100,
            labels: labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into(),
            held: Vec::new(),
            queues: vec!["q".into()].into_iter().collect(),
            position: None,
            openings: Vec::new(),
            dedicated: false,
            temporary: false,
        });
        let Some(Reply::Session { id, .. }) = reply else { panic!("{reply:?}") };
        self.session = Some(id);
    }

    /// Applies a command as an entry of its own. Returns `None` if it is rejected.
    fn apply(&mut self, command: Command) -> Option<Reply> {
        self.apply_all(vec![command])
    }

    /// Applies commands as one entry. Returns the last reply, or `None` for a rejection.
    fn apply_all(&mut self, commands: Vec<Command>) -> Option<Reply> {
        self.position.index += 1;
        self.position.term += u64::from(self.rng.one_in(20));
        self.now = self.now.plus_millis(self.rng.below(40) as i64);

        let items = commands.into_iter().map(CommandWithOrigin::from_leader).collect();
        let entry = Entry { term: self.position.term, epoch: 0, now: self.now, items };
        let mut staged = StagedView::new(&self.tables);
        let mut outcomes = apply_entry(&mut staged, self.position, &entry).expect("no fault");
        let changes = staged.into_changes();

        for change in &changes {
            self.checker.apply_change(&self.tables, change).expect("readable");
            if let Change::Put { table: Table::Runs, value, .. } = change {
                let call: Run = decode(Kind::Run, value).expect("a run");
                self.calls.insert(call.id, call);
            }
        }
        self.calls.retain(|_, call| !call.state.is_terminal());
        self.tables.write(changes);

        if self.position.index.is_multiple_of(8) {
            assert_eq!(self.checker.findings(), Vec::<String>::new(), "after {entry:?}");
        }
        self.end_races_of_idle_keys();
        outcomes.pop()?.reply.ok()
    }

    fn enqueue(&mut self) {
        let group_key = Some(self.rng.one_of(GROUP_KEYS)).filter(|key| !key.is_empty());
        let options = CallOptions { group_key: group_key.map(Into::into), ..Default::default() };
        let call = NewCall { job: "a".into(), options, ..NewCall::default() };

        let calls = vec![call; self.rng.one_of([1, 2, 15])];
        self.apply(Command::Enqueue { namespace: "default".into(), calls, new_jobs: Vec::new() });
    }

    fn update_key(&mut self, group_key: &'static str, change: GroupKeyChange) {
        let task = TaskRef::Id(JOB);
        let update = Command::UpdateGroupKey { task, group_key: group_key.into(), change };
        if self.apply(update).is_none() {
            return;
        }

        let key = self.keys.get_mut(group_key).expect("a known key");
        key.weight = change.weight.unwrap_or(key.weight);
        key.concurrency = change.concurrency.unwrap_or(key.concurrency);
        key.is_paused = change.is_paused.unwrap_or(key.is_paused);
        if let Some(rate) = change.rate.filter(|rate| *rate != key.rate) {
            key.rate = rate;
            key.starts.clear();
        }
        self.races.retain(|(one, other), _| ![*one, *other].contains(&group_key));
    }

    /// Does what the leader does when timers end, and after a job has changed.
    fn tick(&mut self) {
        let has_timer = |call: &&Run| match call.state {
            RunState::Pending(WaitReason::Delayed { until }) => until <= self.now,
            _ => call.rate_timer.is_some_and(|at| at <= self.now),
        };
        let runs = self.calls.values().filter(has_timer).map(|call| call.id).collect();
        self.apply(Command::Due { runs });
        self.apply(Command::Sweep { task: JOB });
    }

    /// Starts the call whose turn it is, if a slot is free.
    fn start_next(&mut self) {
        let ready = self.tables.dump(Table::Ready);
        let positions = ready.iter().map(|(key, _)| keys::Ready::decode(key).expect("ready key"));
        let Some(first) = positions.min_by_key(|at| (at.turn, at.due, at.run)) else { return };
        if self.calls.values().filter(|call| is_on_worker(call)).count() == SLOTS {
            return;
        }

        let items = vec![AssignItem::new(first.run, self.session.expect("a session"))];
        self.apply(Command::Assign { items });
        if is_on_worker(&self.calls[&first.run]) {
            self.check_start(first.run);
        }
    }

    fn complete_one(&mut self) {
        let running: Vec<_> = self.calls.values().filter(|call| is_on_worker(call)).collect();
        let Some(call) = self.rng.pick(&running) else { return };
        let (token, session) = call.state.current_attempt_and_session().expect("an attempt");

        if self.rng.one_in(10) {
            self.apply(Command::Nack { run: call.id, token, session, reason: "no room".into() });
            return;
        }

        let mut result = Box::new(success(self.now));
        if call.attempts_count < 3 && self.rng.one_in(5) {
            result.verdict = Verdict::Failure { reason: "no".into() };
        }
        self.apply(Command::Complete { run: call.id, token, session, position: None, result });
    }

    fn cancel_one(&mut self) {
        let waiting = self.calls.values().filter(|call| !is_on_worker(call)).map(|call| call.id);
        let Some(run) = self.rng.pick(&waiting.collect::<Vec<_>>()) else { return };

        let group_key = self.calls[&run].group_key().to_owned();
        self.keys.get_mut(group_key.as_str()).expect("a known key").cancelled_count += 1;
        self.races.retain(|(one, other), _| *one != group_key && *other != group_key);
        self.apply(Command::Cancel { run });
    }

    fn take_random_step(&mut self) {
        match self.rng.below(100) {
            0..10 => self.enqueue(),
            10..13 => {
                let group_key = GROUP_KEYS[1 + self.rng.below(3) as usize];
                let change = random_change(&mut self.rng);
                self.update_key(group_key, change);
            }
            13 => self.cancel_one(),
            _ => self.work(),
        }
    }

    fn work(&mut self) {
        match self.rng.below(5) {
            0 => self.tick(),
            1 | 2 => self.start_next(),
            _ => self.complete_one(),
        }
    }

    /// Unsets all settings, and works until no call is left.
    fn drain(&mut self) {
        for group_key in &GROUP_KEYS[1..] {
            self.update_key(group_key, UNSET);
        }

        for _ in 0..20_000 {
            if self.calls.is_empty() {
                return;
            }
            self.now = self.now.plus_millis(100);
            self.work();
        }
        panic!("calls do not end: {:?}", self.calls.first_key_value());
    }
}

/// The model.
impl World {
    /// Checks the state after all calls have ended and all settings were unset.
    fn assert_nothing_is_left(&self) {
        assert_eq!(self.checker.findings(), Vec::<String>::new());
        assert_eq!(check_accounts(&self.tables), Ok(Vec::new()));
        assert_eq!(self.tables.dump(Table::Backlog), []);

        let left = self.tables.dump(Table::Jobs);
        for (from, to) in [keys::Lane::all(), keys::Rotation::all(), keys::GroupKey::all()] {
            assert!(!left.iter().any(|(key, _)| (&from..&to).contains(&key)));
        }
    }

    fn check_start(&mut self, id: RunId) {
        let call = self.calls[&id].clone();
        let (group_key, _) = self.keys.get_key_value(call.group_key()).expect("a known key");
        let group_key = *group_key;

        let running = self.calls.values().filter(|call| is_on_worker(call)).count() as u32;
        assert!(self.policy.concurrency.is_none_or(|limit| running <= limit), "{id}: {running}");
        self.starts.push(self.now);
        assert_within_rate(&self.starts, self.policy.run.rate);

        if !group_key.is_empty() {
            self.check_limits_of_key(&call, group_key);
        }
        self.check_turns(group_key);
    }

    fn check_limits_of_key(&mut self, call: &Run, group_key: &'static str) {
        let id = call.id;
        let policy = self.policy.group_keys;
        let key = self.keys.get_mut(group_key).expect("a known key");
        assert!(!key.is_paused, "{id} starts while its key is paused");

        let mut calls_of_key = self.calls.values().filter(|call| call.group_key() == group_key);
        let running = calls_of_key.clone().filter(|call| is_on_worker(call)).count() as u32;
        let limit = key.concurrency.or(policy.concurrency);
        assert!(limit.is_none_or(|limit| running <= limit), "{id} is one of {running}");

        key.starts.push(self.now);
        assert_within_rate(&key.starts, key.rate.or(policy.rate));

        if policy.is_ordered {
            assert_eq!(calls_of_key.next().map(|first| first.id), Some(id), "out of order");
        }
    }

    /// Returns the keys that have due calls, and no limit that could hold them back.
    fn competing_keys(&self) -> BTreeSet<&'static str> {
        let competes = |group_key: &str, key: &KeyModel| {
            let is_due =
                |call: &Run| matches!(call.state, RunState::Pending(Backlog | Blocked | Ready));
            let has_own_limit = key.is_paused || key.concurrency.is_some() || key.rate.is_some();
            let has_limit = has_own_limit || self.policy.group_keys != Default::default();
            !has_limit
                && self.calls.values().any(|call| call.group_key() == group_key && is_due(call))
        };
        self.keys.iter().filter(|(name, key)| competes(name, key)).map(|(name, _)| *name).collect()
    }

    fn end_races_of_idle_keys(&mut self) {
        let competing = self.competing_keys();
        self.races.retain(|(one, other), _| competing.contains(one) && competing.contains(other));
    }

    /// Counts a start in the races of its key.
    fn check_turns(&mut self, starter: &'static str) {
        // Fair queueing is off by one call of each key. Calls that already hold capacity of the job
        // start before a key that comes later.
        let reserved = self.policy.concurrency.or(self.policy.run.rate.map(|rate| rate.starts));
        let spread_max = 2.001 + f64::from(reserved.unwrap_or(0));

        // The starter's call is on the worker by now.
        let has_come_back = |call: &&Run| {
            let is_admitted = matches!(call.state, RunState::Pending(Blocked | Ready));
            call.attempts_count > u32::from(is_on_worker(call))
                && (is_admitted || is_on_worker(call))
        };
        let head_start = self.calls.values().filter(has_come_back).count() as f64;

        let share = 1.0 / f64::from(self.keys[starter].weight.unwrap_or(1));
        for other in self.competing_keys().into_iter().filter(|other| *other != starter) {
            let pair = (starter.min(other), starter.max(other));
            let race = self.races.entry(pair).or_insert(Race { head_start, ..Race::default() });
            race.lead += if starter < other { share } else { -share };
            race.lead_min = race.lead_min.min(race.lead);
            race.lead_max = race.lead_max.max(race.lead);
            race.starts += 1;

            let lost_turns = self.keys[starter].cancelled_count + self.keys[other].cancelled_count;
            let spread = race.lead_max - race.lead_min - race.head_start - f64::from(lost_turns);
            assert!(spread <= spread_max, "{pair:?} are {spread} rounds apart");
            self.longest_race = self.longest_race.max(race.starts);
        }
        self.end_races_of_idle_keys();
    }
}

#[test]
fn random_calls_keep_turns_and_limits() {
    let mut longest_race = 0;
    for seed in seeds() {
        for policies in POLICIES {
            println!("seed {seed} with {policies:?}");
            let mut world = World::new(seed, policies);
            for _ in 0..STEPS {
                world.take_random_step();
            }
            world.drain();
            longest_race = longest_race.max(world.longest_race);

            world.assert_nothing_is_left();
        }
    }
    assert!(longest_race >= 20, "keys have competed for only {longest_race} starts");
}
