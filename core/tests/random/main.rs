//! Applies random commands, most of them valid. All invariants hold after every step, two replicas
//! that batch the log differently end in the same bytes, and rejected entries change nothing.
//!
//! Prints its seeds; `SEED=n cargo test -p sched-core --test random` replays one.
//!
//! Tier: ci.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod access;
mod calendars;
mod calls;
mod children;
mod group_keys;
mod rng;
mod workers;

use std::collections::{BTreeMap, BTreeSet};

use rng::Rng;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::check::{Checker, check_accounts};
use sched_core::command::{AssignItem, FireItem, SpoolOp, SpoolReleaseItem};
use sched_core::config::Config;
use sched_core::history::ledger::{CalendarSkippedRange, MissedRange};
use sched_core::ids::TaskRef;
use sched_core::run::reason::NoRunReason;
use sched_core::run::{LostRunOutcome, Run};
use sched_core::schedule::{Bounds, RequiredOutcome, Schedule, parse_duration};
use sched_core::tables::codec::{Kind, decode, encode};
use sched_core::tables::{
    DiskLevel, DiskState, Key, MemTables, SchedulerMetadata, StagedView, Table, View, decode_run,
    keys, read_record,
};
use sched_core::task::ExecutionLocation::{Machine, Remote, Worker};
use sched_core::task::{
    EncodedAction, NextRun, POLICIES, Policy, PolicySpec, TaskSpec, TaskStatus,
};
use sched_core::workers::fleet::select_workers;
use sched_core::{
    Command, CommandWithOrigin, Entry, Reply, RequestKey, RunId, SessionId, TaskId, Timestamp,
};

struct World {
    rng: Rng,
    now: i64,
    index: u64,
    sessions: Vec<SessionId>,
    tables: MemTables,
    requests: Vec<CommandWithOrigin>,
    /// Tokens whose revocation was acknowledged.
    revoked: BTreeSet<u64>,
}

const END_KEY: [u8; 64] = [0xff; 64];

fn default_resolved_policy(spec: &TaskSpec) -> Box<Policy> {
    Box::new(spec.resolve_policy(&Policy::default()).expect("acceptable"))
}

impl World {
    fn tasks(&self) -> Vec<(TaskId, TaskStatus)> {
        let rows = self.tables.scan(Table::Status, &[], &END_KEY, 1000).expect("readable");
        rows.iter()
            .map(|(k, v)| {
                (keys::Task::decode(k).expect("key"), decode(Kind::TaskStatus, v).expect("status"))
            })
            .collect()
    }

    fn runs(&self) -> Vec<Run> {
        let rows = self.tables.scan(Table::Runs, &[], &END_KEY, 10_000).expect("readable");
        rows.iter().map(|(_, v)| decode(Kind::Run, v).expect("run")).collect()
    }

    fn task_ref(&mut self) -> TaskRef {
        match self.rng.below(4) {
            0 => TaskRef::Name {
                namespace: "default".into(),
                name: format!("n{}", self.rng.below(6)),
            },
            1 => TaskRef::Id(TaskId(self.rng.below(60))),
            _ => {
                let tasks = self.tasks();
                TaskRef::Id(self.rng.pick(&tasks).map_or(TaskId(1), |(id, _)| id))
            }
        }
    }

    fn run_id(&mut self) -> RunId {
        let runs = self.runs();
        match self.rng.pick(&runs) {
            Some(run) if !self.rng.one_in(8) => run.id,
            _ => RunId::new(TaskId(self.rng.below(20)), self.rng.below(5)),
        }
    }

    fn future_time(&mut self) -> Timestamp {
        Timestamp::from_millis(self.now + self.rng.below(5000) as i64)
    }

    fn spec(&mut self) -> TaskSpec {
        let at = self.future_time();
        let parents = self.rng.below(3);
        let schedule = match self.rng.below(6) {
            5 => Schedule::After {
                each: self.rng.one_in(2),
                parents: (0..=parents).map(|_| self.task_ref()).collect(),
                on: self.rng.one_of([
                    RequiredOutcome::Success,
                    RequiredOutcome::Failure,
                    RequiredOutcome::Any,
                ]),
            },
            0 => Schedule::Now,
            1 => Schedule::Manual,
            2 => Schedule::At(at),
            _ => Schedule::Every { every_ms: 500, anchor: Timestamp::EPOCH },
        };
        let mut policy = PolicySpec::default();
        let mut set = |name: &str, text: String| policy.set(name, &text).expect(name);
        if self.rng.one_in(3) {
            set("each_worker", "true".to_owned());
            set("overlap", self.rng.one_of(["allow", "skip", "replace"]).to_owned());
            for name in ["parallel", "stop_after"] {
                if self.rng.one_in(2) {
                    set(name, (1 + self.rng.below(2)).to_string());
                }
            }
        } else {
            let overlaps = ["allow", "skip", "queue-one", "queue-all", "replace"];
            set("overlap", self.rng.one_of(overlaps).to_owned());
            if self.rng.one_in(2) {
                set("group", "g0".to_owned());
                set("rate", self.rng.one_of(["1/5s", "2/5s", "1/s"]).to_owned());
            }
        }
        // Also those that are new.
        for policy in POLICIES.iter().filter(|policy| parse_duration(policy.example).is_ok()) {
            if policy.name != "lease" && self.rng.one_in(2) {
                set(policy.name, format!("{}ms", 1 + self.rng.below(3000)));
            }
        }
        set("keep_finished", self.rng.below(4).to_string());
        set("keep_failed", self.rng.below(4).to_string());
        set("priority", (self.rng.below(7) as i8 - 3).to_string());
        if self.rng.one_in(3) {
            set("delivery", "at-most-once".to_owned());
        } else {
            set("tries", (1 + self.rng.below(3)).to_string());
        }
        set("lease", self.rng.one_of(["10s", "30s", "5m"]).to_owned());
        // Two limits in one group: each run follows the limit of its own task.
        if self.rng.one_in(2) {
            set("group", format!("g{}:{}", self.rng.below(2), 1 + self.rng.below(3)));
        }
        if self.rng.one_in(3) {
            set("require", format!("l={}", self.rng.below(2)));
        }
        let bounds = Bounds {
            count: self.rng.one_in(3).then(|| 1 + self.rng.below(6)),
            expires: self.rng.one_in(3).then(|| self.future_time()),
            calendars: (0..3).filter(|_| self.rng.one_in(4)).map(|n| format!("c{n}")).collect(),
            ..Bounds::default()
        };
        let action = EncodedAction {
            queue: Some(format!("q{}", self.rng.below(2))),
            site: self.rng.one_of([Worker, Machine, Remote]),
            ..EncodedAction::default()
        };
        TaskSpec {
            bounds,
            namespace: if self.rng.one_in(10) { "shop" } else { "default" }.into(),
            name: self.rng.one_in(2).then(|| format!("n{}", self.rng.below(6))),
            labels: BTreeMap::from([("l".to_owned(), self.rng.below(3).to_string())]),
            policy,
            ..TaskSpec::new(schedule, action)
        }
    }

    fn next_time(&mut self) -> NextRun {
        match self.rng.below(6) {
            0 => NextRun::Never,
            1 => {
                let at = self.future_time();
                NextRun::GaveUp { retry_at: at, searched_until: at }
            }
            _ => NextRun::At(self.future_time()),
        }
    }

    fn fire(&mut self) -> Command {
        let now = Timestamp::from_millis(self.now);
        let due: Vec<(TaskId, TaskStatus)> = self
            .tasks()
            .into_iter()
            .filter(|(_, s)| matches!(s.next, NextRun::At(at) if at <= now))
            .collect();
        let mut items = Vec::new();
        for (task, status) in due {
            let NextRun::At(cursor) = status.next else { continue };
            let mut runs = vec![cursor];
            while self.rng.one_in(2) {
                let last = *runs.last().expect("not empty");
                runs.push(last.plus_millis(1 + self.rng.below(300) as i64));
            }
            // Some plans include future occurrences, which must be rejected.
            let last = *runs.last().expect("not empty");
            let missed = self.rng.one_in(4).then_some(MissedRange {
                first: cursor,
                last: cursor,
                count: 1,
                is_count_exact: true,
                reason: NoRunReason::BeyondGrace,
            });
            if missed.is_some() {
                runs.remove(0);
            }
            let next = if self.rng.one_in(4) {
                NextRun::Never
            } else {
                NextRun::At(last.plus_millis(500))
            };
            let generation = status.generation + u64::from(self.rng.one_in(10));
            items.push(FireItem {
                task,
                generation,
                cursor,
                runs,
                missed,
                next,
                closed: None,
                calendars: self.calendar_generation(),
            });
            if self.rng.one_in(4)
                && let Some(item) = items.last_mut()
            {
                // Skipped instead; must be rejected for a task without calendars.
                item.runs = Vec::new();
                item.missed = None;
                item.closed = Some(CalendarSkippedRange {
                    first: cursor,
                    last: cursor,
                    count: 1,
                    calendar: "c0".into(),
                });
            }
        }
        let leader_since = Timestamp::from_millis(self.now - self.rng.below(3000) as i64);
        Command::Fire { leader_since, items }
    }

    fn assign(&mut self) -> Command {
        let mut items = Vec::new();
        for run in self.runs().iter().filter(|run| !run.state.is_terminal()) {
            let own = run.required_worker().filter(|_| !self.rng.one_in(5));
            let own = own
                .and_then(|name| read_record(&self.tables, &Key::Worker(name)).expect("readable"));
            let run = run.id;
            if let Some(session) = own.or_else(|| self.rng.pick(&self.sessions.clone()))
                && !self.rng.one_in(3)
            {
                let prefetch = self.rng.one_in(4);
                items.push(AssignItem { prefetch, ..AssignItem::new(run, session) });
            }
        }
        Command::Assign { items }
    }

    /// Expands a ready parent most of the time. Its workers are the suitable ones, or any.
    fn expand(&mut self) -> Command {
        let mut parents = self.runs();
        parents.retain(|run| run.is_parent() && run.state.is_ready());
        let any = (0..4).filter(|_| !self.rng.one_in(4)).map(|n| format!("w{n}")).collect();
        let (run, workers) = match self.rng.pick(&parents) {
            Some(parent) if self.rng.one_in(3) => {
                (parent.id, select_workers(&self.tables, &parent).expect("readable"))
            }
            Some(parent) => (parent.id, any),
            None => (self.run_id(), any),
        };
        let task = self.tasks().into_iter().find(|(id, _)| *id == run.task);
        let generation = task.map_or(1, |(_, status)| status.generation);
        Command::Expand { run, generation, workers }
    }

    fn drain(&mut self) -> Command {
        let rows = self.tables.scan(Table::Spool, &[], &END_KEY, 5).expect("readable");
        let mut items: Vec<SpoolReleaseItem> = Vec::new();
        for (key, value) in rows {
            let next = self.next_time();
            let op: SpoolOp = decode(Kind::SpoolOp, &value).expect("operation");
            let status = Key::Status(op.action.task());
            let status: Option<TaskStatus> = read_record(&self.tables, &status).expect("readable");
            items.push(SpoolReleaseItem {
                seq: keys::Spool::decode(&key).expect("spool key"),
                generation: status.map_or(0, |status| status.generation),
                next,
            });
        }
        Command::Drain { items }
    }

    fn update(&mut self) -> Command {
        let spec = self.spec();
        let tasks = self.tasks();
        let (task, generation) = match self.rng.pick(&tasks) {
            Some((id, status)) if !self.rng.one_in(5) => (TaskRef::Id(id), status.generation),
            _ => (self.task_ref(), 1 + self.rng.below(4)),
        };
        Command::Update {
            task,
            generation,
            policy: default_resolved_policy(&spec),
            spec: Box::new(spec),
            next: self.rng.one_in(2).then(|| self.next_time()),
            due: None,
        }
    }

    fn configure(&mut self) -> Command {
        let mut set = Config::default();
        let kept = if self.rng.one_in(2) { "3" } else { "1000" };
        set.set("keep_ended_tasks", kept).expect("a number");
        let unset = vec!["keep_ended_tasks".to_owned(); self.rng.below(2) as usize];
        let set = Box::new(set);
        Command::Configure { set, unset }
    }

    /// Returns a command about quotas or disks.
    fn room(&mut self) -> Command {
        match self.rng.below(4) {
            0 => Command::DeleteEarly {
                runs: (0..4).map(|_| self.run_id()).collect(),
                tasks: (0..2).map(|_| self.run_id().task).collect(),
            },
            1 if self.rng.one_in(3) => Command::SetDiskState(DiskState {
                default_quota: Some(self.rng.one_of([20_000, 1 << 30])),
                level: self.rng.one_of([DiskLevel::Tight, DiskLevel::Low]),
            }),
            _ => Command::SetDiskState(DiskState::default()),
        }
    }

    fn command(&mut self) -> Command {
        match self.rng.below(54) {
            51..=53 => self.room(),
            47..=50 => self.expand(),
            40..=42 => self.calendar(),
            43 => self.search_result_command(),
            46 if self.rng.below(2) == 0 => Command::Beat,
            46 => Command::Burst { has_more: self.rng.below(4) > 0 },
            0..=5 => {
                let spec = self.spec();
                Command::Submit {
                    policy: default_resolved_policy(&spec),
                    spec: Box::new(spec),
                    first: self.next_time(),
                }
            }
            6 => Command::Dequeue { task: self.task_ref(), kill: self.rng.one_in(2) },
            7 => {
                let spec = self.spec();
                let generation = 1 + self.rng.below(3);
                Command::Move {
                    task: self.task_ref(),
                    generation,
                    schedule: spec.schedule,
                    next: self.next_time(),
                    due: None,
                }
            }
            8 | 9 => Command::Trigger { task: self.task_ref(), params: vec![] },
            10 if self.rng.one_in(2) => Command::SettleQueue {
                namespace: "default".into(),
                queue: format!("q{}", self.rng.below(2)),
                retry: self.rng.one_in(2),
                until: self.future_time(),
            },
            10 => Command::Retry { run: self.run_id(), from: None },
            11 if self.rng.one_in(20) => Command::ResetClock {
                to: Timestamp::from_millis(self.now - self.rng.below(20) as i64),
            },
            11 => Command::Resolve {
                run: self.run_id(),
                resolution: self.rng.one_of([
                    LostRunOutcome::Failed,
                    LostRunOutcome::Finished,
                    LostRunOutcome::Retry,
                ]),
            },
            12 => match self.run_id() {
                run if run.number % 3 == 0 => Command::CancelAll {
                    task: TaskRef::Id(run.task),
                    only_backfills: run.number % 2 == 0,
                },
                run => Command::Cancel { run },
            },
            13 => {
                let until = self.rng.one_in(2).then(|| self.future_time());
                Command::Pause { task: self.task_ref(), until, note: String::new() }
            }
            14 => {
                let generation = 1 + self.rng.below(4);
                Command::Resume {
                    task: self.task_ref(),
                    generation,
                    next: self.next_time(),
                    paused: None,
                }
            }
            15 => Command::ClearSpool {
                upto: if self.rng.one_in(2) { u64::MAX } else { self.rng.below(20) },
            },
            16 if self.rng.one_in(3) => Command::Shutdown { message: "m".into() },
            16 | 17 => Command::Start,
            18 => self.drain(),
            19..=22 => self.fire(),
            23 => Command::Due { runs: self.runs().iter().map(|run| run.id).collect() },
            24 | 25 => self.assign(),
            26 => {
                let (run, token, session) = self.attempt();
                let position = self.position();
                Command::Grant { run, token, session, position }
            }
            27 | 28 => {
                let (run, token, holder) = self.attempt();
                Command::Complete {
                    run,
                    token,
                    session: self.reporting_session(holder),
                    position: self.position(),
                    result: Box::new(self.result()),
                }
            }
            29 => {
                let (run, token, holder) = self.attempt();
                let session = self.reporting_session(holder);
                let position = self.position();
                let reason = "no".into();
                if self.rng.one_in(2) {
                    Command::Nack { run, token, session, reason }
                } else {
                    Command::NotStarted { run, token, session, position, reason }
                }
            }
            30 => self.open(),
            31 => {
                let (session, opened_at_position) = self.session_and_open_token();
                let silent_ms = self.rng.one_of([11_000, 31_000, 400_000]);
                Command::SessionExpire { session, opened_at_position, silent_ms }
            }
            32 => {
                let (session, opened_at_position) = self.session_and_open_token();
                let kept = (0..self.rng.below(4)).map(|_| self.run_id()).collect();
                Command::SessionClose { session, opened_at_position, kept }
            }
            44 | 45 => workers::drain_or_undrain_command(&mut self.rng),
            33 => Command::Backfill {
                task: self.task_ref(),
                generation: 1 + self.rng.below(3),
                times: (0..self.rng.below(5)).map(|n| Timestamp::from_millis(n as i64)).collect(),
                at_once: self.rng.one_in(2),
                repeat: self.rng.one_in(2),
            },
            34 | 35 => self.update(),
            36 => self.configure(),
            37 => Command::DeleteHistory {
                task: self.task_ref(),
                runs: (0..self.rng.below(6)).collect(),
                lines_before: self.rng.one_in(2).then(|| self.future_time()),
            },
            _ => {
                let (expired, oldest) =
                    self.tasks().iter().map(|(id, _)| *id).partition(|id| id.0 % 2 == 0);
                Command::Retain { expired, oldest, requests_until: self.future_time() }
            }
        }
    }

    fn item(&mut self) -> CommandWithOrigin {
        if self.rng.one_in(12)
            && let Some(item) = self.rng.pick(&self.requests.clone())
        {
            return item;
        }
        let request = match self.rng.below(4) {
            0 => Some(RequestKey::Client {
                expires_at: self.future_time(),
                nonce: self.rng.next().into(),
            }),
            1 => Some(RequestKey::Caller {
                namespace: "default".into(),
                key: self.rng.below(500).to_string(),
            }),
            _ => None,
        };
        let command = if self.rng.one_in(12) { self.access() } else { self.command() };
        let item = CommandWithOrigin {
            request,
            content: u64::from(self.rng.one_in(8)),
            principal: self.principal(&command),
            address: None,
            trace: None,
            command,
        };
        if item.request.is_some() {
            self.requests.push(item.clone());
        }
        item
    }
}

fn step(
    tables: &mut MemTables,
    checker: &mut Checker,
    entries: &[(LogPosition, Entry)],
) -> Vec<sched_core::Outcome> {
    let mut staged = StagedView::new(&*tables);
    let mut outcomes = Vec::new();
    for (position, entry) in entries {
        outcomes.extend(apply_entry(&mut staged, *position, entry).expect("no fault in memory"));
    }
    let changes = staged.into_changes();
    for change in changes {
        checker.apply_change(tables, &change).expect("readable");
        tables.write(vec![change]);
    }
    outcomes
}

/// Returns the numbers of revoked tokens, of started children, and of children that a retry has
/// moved to another group.
fn run_seed(seed: u64, steps: u64) -> (usize, usize, usize) {
    let mut world = World {
        rng: Rng(seed),
        now: 1_000_000,
        index: 0,
        sessions: Vec::new(),
        tables: MemTables::new(),
        requests: Vec::new(),
        revoked: BTreeSet::new(),
    };
    let mut checker = Checker::default();
    let mut batching = MemTables::new();
    let mut batching_checker = Checker::default();
    let mut batch = Vec::new();
    let mut children = BTreeSet::new();
    let mut groups = BTreeMap::new();
    let mut regrouped = 0;
    for _ in 0..steps {
        world.now += world.rng.below(400) as i64;
        world.index += 1;
        let mut items: Vec<_> = (0..1 + world.rng.below(3)).map(|_| world.item()).collect();
        if !world.rng.one_in(3) {
            items.extend(world.each_worker_item());
        }
        let term = 1 + world.index / 50;
        let proposer = if world.rng.one_in(40) { term - 1 } else { term };
        let entry =
            Entry { term: proposer, epoch: 0, now: Timestamp::from_millis(world.now), items };
        // The log stores bytes, so apply the decoded entry.
        let entry: Entry = decode(Kind::Entry, &encode(Kind::Entry, &entry)).expect("own entry");
        let position = LogPosition { index: world.index, term };
        let before = world.tables.clone();
        let outcomes = step(&mut world.tables, &mut checker, &[(position, entry.clone())]);
        if outcomes.iter().all(|outcome| outcome.reply.is_err()) {
            assert_eq!(
                dump_tables_except_meta(&before),
                dump_tables_except_meta(&world.tables),
                "seed {seed}: a rejected entry changed the tables: {entry:?}"
            );
        }
        world.check_revocations(&entry.items, &outcomes);
        for outcome in &outcomes {
            if let Ok(Reply::Session { id, .. }) = &outcome.reply {
                world.sessions.push(*id);
            }
        }
        let mut findings = checker.findings();
        findings.extend(check_accounts(&world.tables).expect("readable"));
        let place = format!("seed {seed}, step {}", world.index);
        assert!(findings.is_empty(), "{place}: {entry:#?}\n{findings:#?}");
        for run in world.runs().into_iter().filter(|run| run.child.is_some()) {
            let earlier = groups.insert(run.id, run.policy.group.clone());
            regrouped += usize::from(earlier.is_some_and(|group| group != run.policy.group));
        }
        batch.push((position, entry));
        if world.rng.one_in(7) {
            step(&mut batching, &mut batching_checker, &std::mem::take(&mut batch));
            assert!(batching == world.tables, "{place}: replicas differ");
            let started = world
                .runs()
                .into_iter()
                .filter(|run| run.child.is_some() && run.attempts_count > 0);
            children.extend(started.map(|run| run.id));
            assert!(
                checker == batching_checker
                    && checker == Checker::read(&world.tables).expect("readable"),
                "{place}: the incremental checker differs from one that reads the tables"
            );
        }
    }
    assert_eq!(sched_core::check::check_audit(&world.tables), Ok(Vec::new()), "seed {seed}");
    // Ensures that not all commands were rejected.
    let meta: SchedulerMetadata =
        read_record(&world.tables, &Key::Meta).expect("readable").expect("written");
    assert!(meta.last_task > steps / 40, "seed {seed}: only {} tasks", meta.last_task);
    (world.revoked.len(), children.len(), regrouped)
}

/// All tables except `Meta`, whose time changes with every entry.
fn dump_tables_except_meta(tables: &MemTables) -> Vec<Vec<(Vec<u8>, Vec<u8>)>> {
    Table::ALL
        .iter()
        .filter(|table| **table != Table::Meta)
        .map(|table| tables.dump(*table))
        .collect()
}

fn seeds() -> Vec<u64> {
    match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().expect("SEED is a number")],
        Err(_) => {
            let fresh = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
            // `make prove` sets `PROVE` and runs five times as many.
            let most = if std::env::var_os("PROVE").is_some() { 20 } else { 4 };
            (1..=most).chain(fresh..fresh + most / 2).collect()
        }
    }
}

#[test]
fn random_commands_keep_every_invariant() {
    let seeds = seeds();
    let mut revoked = 0;
    let mut children = 0;
    let mut regrouped = 0;
    for seed in &seeds {
        println!("seed {seed}");
        let counts = run_seed(*seed, 400);
        revoked += counts.0;
        children += counts.1;
        regrouped += counts.2;
    }
    assert!(revoked > 0 || seeds.len() == 1, "no token was revoked");
    assert!(children > 0 || seeds.len() == 1, "no child was started");
    assert!(regrouped > 0 || seeds.len() == 1, "no child was retried under a new limit");
}

#[test]
fn run_ids_in_keys_round_trip() {
    let id = RunId::new(TaskId(7), 9);
    assert_eq!(decode_run(&Key::Run(id).encode()), Some(id));
}
