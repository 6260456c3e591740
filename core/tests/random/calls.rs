//! Random calls of jobs, compared with a model of what callers and operators were promised.
//!
//! No acknowledged call is lost or gets other arguments. No call starts while its job is paused,
//! with outdated options, on a worker of another release, after a cancel that covers it, or beside
//! another call with its key. Everything ends once workers serve it, and retention finally leaves
//! nothing behind. Attempts write random steps, and a closed step stays as it is unless its run is
//! retried.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::apply::{LogPosition, apply_entry};
use sched_core::check::{Checker, check, check_accounts};
use sched_core::command::AssignItem;
use sched_core::ids::TaskRef;
use sched_core::jobs::group_keys::GroupKeyChange;
use sched_core::jobs::{
    APP_LABEL, CallFilter, CallOptions, CallStage, Joins, NAMESPACE_LABEL, NewCall, Release,
    ReleaseId, SweepAction, VERSION_LABEL,
};
use sched_core::limits::{
    ADMITTED_CALLS_MAX, INLINE_ARGUMENT_BYTES_MAX, ITEMS_PER_COMMAND_MAX, RESULT_BYTES_MAX,
};
use sched_core::run::reason::{RunReason, StopReason};
use sched_core::run::steps::{Gather, NewSubtask, Step, StepAction, StepKind, StepState};
use sched_core::run::{LostRunOutcome, Run, RunResult, RunState, Verdict, WaitReason};
use sched_core::schedule::Schedule;
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{
    Change, DiskLevel, DiskState, Key, MemTables, StagedView, Table, decode_run, keys, read_record,
};
use sched_core::task::{EncodedAction, NextRun, PolicySpec, TaskSpec, TaskState, TaskStatus};
use sched_core::{
    AttemptToken, Command, CommandWithOrigin, Entry, Reply, RunId, SessionId, TaskId, Timestamp,
};

use super::group_keys::random_change;
use super::rng::Rng;
use super::{default_resolved_policy, seeds};

/// The versions of the application. Each has one worker, which is named after it.
const VERSIONS: [&str; 2] = ["v1", "v2"];
const QUEUES: [&str; 2] = ["q1", "q2"];
const GROUP_KEYS: [&str; 2] = ["c0", "c1"];
const STEP_NAMES: [&str; 6] = ["run", "fail", "sleep", "wait", "gather", "gather more"];
const STEPS: u64 = 300;

struct World {
    rng: Rng,
    now: Timestamp,
    index: u64,
    tables: MemTables,
    checker: Checker,
    /// A decoded copy of the stored runs.
    runs: BTreeMap<RunId, Run>,
    /// The newest session of each worker, and the position at which it was opened.
    sessions: BTreeMap<String, (SessionId, AttemptToken)>,
    jobs: BTreeSet<TaskId>,
    /// The request that each acknowledged call must carry out.
    promised: BTreeMap<RunId, NewCall>,
    /// Calls that a cancel covers, and that have not ended yet.
    cancelled: BTreeSet<RunId>,
    /// For each job, the newest call that existed when an operator last cancelled calls.
    cancelled_up_to: BTreeMap<TaskId, u64>,
    /// The external ids that were cancelled.
    cancelled_ids: BTreeSet<String>,
    /// Calls for which a worker or an operator has reported a success.
    succeeded: BTreeSet<RunId>,
    /// Whether the one large batch is still to come. It comes late, because it makes each later
    /// step slow to check.
    is_flood_ahead: bool,
    /// The rare situations that have occurred.
    seen: BTreeSet<&'static str>,
}

fn release(version: &str) -> ReleaseId {
    ReleaseId::new("default", "shop", version)
}

fn is_unfinished(run: &Run) -> bool {
    !run.state.is_terminal() && !run.state.is_lost()
}

fn is_on_worker(run: &Run) -> bool {
    run.state.current_attempt_and_session().is_some()
}

/// Generators of commands.
impl World {
    fn status(&self, job: TaskId) -> Option<TaskStatus> {
        read_record(&self.tables, &Key::Status(job)).expect("readable")
    }

    fn pick_run(&mut self, wanted: impl Fn(&Run) -> bool) -> Option<Run> {
        self.rng.pick(&self.runs.values().filter(|run| wanted(run)).collect::<Vec<_>>()).cloned()
    }

    fn spec(&mut self, name: &str) -> TaskSpec {
        let rng = &mut self.rng;
        let policies = [
            rng.one_of([("tries", "1"), ("tries", "3"), ("delivery", "at-most-once")]),
            rng.one_of([
                ("group", "g:2"),
                ("group", "g:40"),
                ("rate", "3/s"),
                ("priority", "1"),
                ("priority", "2"),
            ]),
            rng.one_of([
                ("group_key_concurrency", "1"),
                ("group_key_concurrency", "50"),
                ("group_key_rate", "2/s"),
                ("group_key_ordered", "false"),
            ]),
            ("time_limit", rng.one_of(["1m", "2m", "3m"])),
            ("retry_delay", "300ms"),
            ("keep_for", "2s"),
            ("keep_failed_for", "20s"),
        ];
        let action = EncodedAction {
            queue: Some(rng.one_of(QUEUES).into()),
            is_job: true,
            ..EncodedAction::default()
        };
        let policy = PolicySpec::parse(policies).expect("acceptable");
        TaskSpec { name: Some(name.into()), policy, ..TaskSpec::new(Schedule::Manual, action) }
    }

    fn call(&mut self) -> NewCall {
        let rng = &mut self.rng;
        let now = self.now;
        let key = rng.one_in(2).then(|| format!("k{}", rng.below(3)));
        let replaces = key.is_some() && rng.one_in(2);
        NewCall {
            continues: None,
            is_due_relative: rng.one_in(2),
            is_expiry_relative: rng.one_in(2),
            job: rng.one_of(["a", "b"]).into(),
            arguments: vec![
                rng.next() as u8;
                rng.one_of([
                    1,
                    INLINE_ARGUMENT_BYTES_MAX,
                    INLINE_ARGUMENT_BYTES_MAX + 1
                ])
            ],
            due: rng.one_in(4).then(|| now.plus_millis(rng.below(1000) as i64)),
            wait_ms_max: (replaces && rng.one_in(2)).then_some(500),
            joins: if key.is_some() && !replaces {
                rng.one_of([Joins::Unstarted, Joins::Unfinished, Joins::Stored])
            } else {
                Joins::Unstarted
            },
            options: CallOptions {
                priority: rng.one_in(6).then_some(7),
                queue: rng.one_in(6).then(|| QUEUES[1].into()),
                tries: rng.one_in(6).then_some(2),
                expires: rng.one_in(5).then(|| now.plus_millis(1500)),
                group_key: rng.one_in(2).then(|| rng.one_of(GROUP_KEYS).into()),
                key,
                external_id: rng.one_in(3).then(|| format!("x{}", rng.below(30))),
                replaces,
                headers: replaces.then(|| ("tenant".into(), "a".into())).into_iter().collect(),
            },
        }
    }

    fn enqueue(&mut self) -> Command {
        let mut calls: Vec<_> = (0..=self.rng.below(3)).map(|_| self.call()).collect();
        if self.index > STEPS - 50 && std::mem::take(&mut self.is_flood_ahead) {
            // More calls than a lane admits and than one step of a sweep handles, in one lane or
            // each in its own.
            let has_lanes = self.rng.one_in(3);
            calls.extend((0..ITEMS_PER_COMMAND_MAX + 200).map(|number| NewCall {
                job: "a".into(),
                options: CallOptions {
                    group_key: has_lanes.then(|| format!("c{number}")),
                    ..CallOptions::default()
                },
                ..NewCall::default()
            }));
        }
        let new_jobs = ["a", "b"]
            .map(|name| self.spec(name))
            .map(|spec| (spec.clone(), *default_resolved_policy(&spec)));
        Command::Enqueue { namespace: "default".into(), calls, new_jobs: new_jobs.into() }
    }

    fn open(&self, version: &str) -> Command {
        let labels = [(NAMESPACE_LABEL, "default"), (APP_LABEL, "shop"), (VERSION_LABEL, version)];
        let held = |run: &Run| {
            Some((run.id, run.attempts.last().filter(|last| last.worker == version)?.token))
        };
        Command::SessionOpen {
            worker: version.into(),
            journal: release(version).0.into(),
            node: None,
            slots: 1000,
            labels: labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into(),
            held: self
                .runs
                .values()
                .filter(|run| !run.state.is_terminal())
                .filter_map(held)
                .collect(),
            queues: QUEUES.map(str::to_owned).into(),
            position: None,
            openings: Vec::new(),
            dedicated: false,
            temporary: false,
        }
    }

    fn publish(&self, job: TaskId, version: &str) -> Command {
        let add = Some(Release { id: release(version), definition: 0, since: self.now });
        let policy = Some(PolicySpec::default());
        Command::Publish { task: TaskRef::Id(job), add, remove: Vec::new(), policy, retires: false }
    }

    fn update(&self, job: TaskId, spec: TaskSpec) -> Option<Command> {
        let task = TaskRef::Id(job);
        let generation = self.status(job)?.generation;
        let policy = default_resolved_policy(&spec);
        Some(Command::Update {
            task,
            generation,
            spec: Box::new(spec),
            policy,
            next: None,
            due: None,
        })
    }

    fn resume(&self, job: TaskId) -> Option<Command> {
        let generation = self.status(job)?.generation;
        Some(Command::Resume {
            task: TaskRef::Id(job),
            generation,
            next: NextRun::Never,
            paused: None,
        })
    }

    fn retain(&self) -> Command {
        let jobs: Vec<_> = self.jobs.iter().copied().collect();
        Command::Retain { expired: jobs.clone(), oldest: jobs, requests_until: Timestamp::EPOCH }
    }

    fn due(&self) -> Command {
        let has_timer = |run: &&Run| {
            let expires = run.call.as_ref().is_some_and(|call| call.options.expires.is_some());
            expires
                || run.rate_timer.is_some()
                || matches!(run.state, RunState::Pending(WaitReason::Delayed { .. }))
        };
        let pending = self.runs.values().filter(|run| run.state.is_pending());
        let with_steps = self.runs.values().filter(|run| run.steps.is_some());
        Command::Due {
            runs: pending.filter(has_timer).chain(with_steps).map(|run| run.id).collect(),
        }
    }

    fn find_job(&self, name: &str) -> Option<TaskId> {
        read_record(&self.tables, &Key::Name("default", name)).expect("readable")
    }

    /// Returns a command of an operator, a deployment or retention. It must come first in its
    /// entry, where the model knows what it covers.
    fn steer(&mut self) -> Option<Command> {
        let name = self.rng.one_of(["a", "b"]);
        let version = self.rng.one_of(VERSIONS);
        let job = self.find_job(name)?;
        let task = TaskRef::Id(job);
        let key = self.rng.one_in(3).then(|| "k0".to_owned());
        let group_key = self.rng.one_in(3).then(|| GROUP_KEYS[0].to_owned());
        let filter = |stages: &[CallStage]| CallFilter {
            stages: stages.to_vec(),
            key,
            group_key,
            ..CallFilter::default()
        };
        // A large backlog exists only for a few steps, so pauses, updates and cancels are more
        // frequent then.
        let is_large = self.status(job)?.job?.count(&CallStage::UNFINISHED) > ADMITTED_CALLS_MAX;
        let choice = if is_large && self.rng.one_in(3) {
            self.rng.one_of([0, 1, 2, 7, 16, 16])
        } else {
            self.rng.below(40)
        };
        Some(match choice {
            0 if self.rng.one_in(3) => Command::Dequeue { task, kill: self.rng.one_in(2) },
            1 => Command::Pause { task, until: None, note: String::new() },
            2..7 => self.resume(job)?,
            7..9 => {
                let spec = self.spec(name);
                self.update(job, spec)?
            }
            9..15 => self.publish(job, version),
            15 => Command::Publish {
                task,
                add: None,
                remove: vec![release(version)],
                policy: None,
                retires: true,
            },
            16 => Command::ChangeCalls {
                task,
                action: SweepAction::Cancel,
                filter: filter(&CallStage::UNFINISHED),
            },
            17 => Command::ChangeCalls {
                task,
                action: SweepAction::Cancel,
                filter: filter(&[CallStage::Failed]),
            },
            18..20 => Command::ChangeCalls {
                task,
                action: SweepAction::Retry,
                filter: filter(&[CallStage::Failed]),
            },
            20 => {
                let run = self.pick_run(|_| true)?.id;
                if self.rng.one_in(2) {
                    Command::Cancel { run }
                } else {
                    Command::CancelPending { run }
                }
            }
            21 => {
                let run = self.pick_run(|run| run.external_id().is_some())?;
                Command::CancelById {
                    namespace: run.namespace.clone(),
                    external_id: run.external_id()?.to_owned(),
                    spares_started: self.rng.one_in(2),
                }
            }
            22..25 => Command::Retry {
                run: self
                    .pick_run(|run| run.state != RunState::Finished && !run.state.is_ready())?
                    .id,
                from: self.rng.one_in(4).then(|| self.rng.one_of(STEP_NAMES).into()),
            },
            25..27 => Command::Resolve {
                run: self.pick_run(|run| run.state.is_lost())?.id,
                resolution: self.rng.one_of([
                    LostRunOutcome::Retry,
                    LostRunOutcome::Failed,
                    LostRunOutcome::Finished,
                ]),
            },
            27 if self.rng.one_in(2) => Command::DeleteCall { run: self.pick_run(|_| true)?.id },
            27 => Command::DeleteCalls { task: job, count: 5 },
            28 => Command::DeleteHistory {
                task,
                runs: vec![self.pick_run(|_| true)?.id.number],
                lines_before: None,
            },
            29..32 => self.retain(),
            32 => Command::Trigger { task, params: Vec::new() },
            33 => {
                let (session, opened_at_position) = self.sessions[version];
                Command::SessionExpire { session, opened_at_position, silent_ms: 600_000 }
            }
            34 | 35 => Command::UpdateGroupKey {
                task,
                group_key: self.rng.one_of(GROUP_KEYS).into(),
                change: random_change(&mut self.rng),
            },
            _ => self.open(version),
        })
    }

    fn complete(&self, run: &Run, verdict: Verdict) -> Option<Command> {
        let last = run.attempts.last()?;
        let result = Box::new(RunResult {
            verdict,
            exit_code: None,
            started_at: self.now,
            ended_at: self.now,
            output_tail: Vec::new(),
            result: vec![
                1;
                if run.id.number.is_multiple_of(50) { RESULT_BYTES_MAX + 1 } else { 1 }
            ],
            usage: None,
            error: None,
        });
        let (session, _) = self.sessions[&last.worker];
        Some(Command::Complete { run: run.id, token: last.token, session, position: None, result })
    }

    fn report(&mut self) -> Option<Command> {
        let is_late = self.rng.one_in(10);
        let run = self
            .pick_run(|run| if is_late { !run.state.is_terminal() } else { is_on_worker(run) })?;
        let last = run.attempts.last()?;
        let token = last.token;
        let (session, _) = self.sessions[&last.worker];
        let reason = format!("Error{}: text", self.rng.below(40));
        let verdict = match self.rng.below(10) {
            0 => return Some(Command::Nack { run: run.id, token, session, reason }),
            1 => {
                return Some(Command::NotStarted {
                    run: run.id,
                    token,
                    session,
                    position: None,
                    reason,
                });
            }
            _ if matches!(run.state, RunState::Assigned { .. }) => {
                return Some(Command::Grant { run: run.id, token, session, position: None });
            }
            3.. if run.awaited_step().is_some() => Verdict::Snooze { delay_ms: 1, reason },
            2 | 3 => Verdict::Failure { reason },
            4 => Verdict::Unfit { reason },
            5 => Verdict::Lost { reason },
            6 => Verdict::Snooze { delay_ms: 100, reason },
            _ => Verdict::Success,
        };
        self.complete(&run, verdict)
    }

    fn step(&mut self) -> Option<Command> {
        let name = self.rng.one_of(STEP_NAMES).to_owned();
        let value = self.rng.below(9).to_string();
        if self.rng.one_in(6) {
            return Some(Command::Answer {
                run: self.pick_run(|run| run.steps.is_some() && is_unfinished(run))?.id,
                name: "wait".into(),
                value,
            });
        }
        // Leave calls without steps too, because only those can be replaced.
        let run = self.pick_run(|run| is_on_worker(run) && run.id.number % 2 == 0)?;
        let action = match name.as_str() {
            "run" if self.rng.one_in(3) => StepAction::Start,
            "run" => StepAction::Finish { value, ran_ms: self.rng.below(500) },
            "fail" => {
                StepAction::Fail { error: value, error_type: "E".into(), ran_ms: 0, retry: None }
            }
            "sleep" => StepAction::Sleep(self.rng.below(2000)),
            "wait" => StepAction::Wait(sched_core::run::steps::Wait {
                timeout_ms: self.rng.below(4000),
                prompt: value,
                ..Default::default()
            }),
            _ => {
                let call =
                    NewCall { job: self.rng.one_of(["a", "b"]).into(), ..NewCall::default() };
                let subtasks = vec![NewSubtask { call, params: None }; run.id.number as usize % 3];
                StepAction::Gather(Gather { subtasks, new_jobs: Vec::new() })
            }
        };
        Some(Command::Step { run: run.id, token: run.attempts.last()?.token, name, action })
    }

    /// Returns the commands of an entry. `Assign` comes last, so that the state after the entry
    /// shows the conditions of each start.
    fn entry(&mut self) -> Vec<Command> {
        let mut commands = Vec::from_iter(self.steer());
        if self.rng.one_in(40) {
            let disks = DiskState { default_quota: None, level: DiskLevel::Low };
            commands.push(Command::SetDiskState(disks));
        } else if self.rng.one_in(3) {
            commands.extend(make_room());
        }
        for _ in 0..self.rng.below(8) {
            commands.extend(match self.rng.below(13) {
                10.. => self.step(),
                0 | 1 => Some(self.enqueue()),
                2 => Some(self.due()),
                3 | 4 => self
                    .rng
                    .pick(&Vec::from_iter(self.jobs.clone()))
                    .map(|task| Command::Sweep { task }),
                _ => self.report(),
            });
        }
        let mut items = Vec::new();
        for _ in 0..self.rng.below(5) {
            let (session, _) = self.sessions[self.rng.one_of(VERSIONS)];
            let prefetch = self.rng.one_in(4);
            let is_stale = self.rng.one_in(5);
            let run =
                self.pick_run(|run| run.state.is_ready() || is_stale && run.state.is_pending());
            let grant = self.rng.one_in(2);
            items.extend(run.map(|run| AssignItem { run: run.id, session, prefetch, grant }));
        }
        commands.extend((!items.is_empty()).then_some(Command::Assign { items }));
        commands
    }
}

/// The model and its checks.
impl World {
    fn apply(&mut self, commands: impl IntoIterator<Item = Command>) {
        self.index += 1;
        self.now = self.now.plus_millis(1 + self.rng.below(300) as i64);
        let items = commands.into_iter().map(CommandWithOrigin::from_leader).collect();
        let entry = Entry { term: 1, epoch: 0, now: self.now, items };
        let mut staged = StagedView::new(&self.tables);
        let outcomes = apply_entry(&mut staged, LogPosition { index: self.index, term: 1 }, &entry)
            .expect("no fault");
        let changes = staged.into_changes();
        let mut started = Vec::new();
        for (item, outcome) in entry.items.iter().zip(outcomes) {
            match (&item.command, outcome.reply) {
                (Command::Assign { items }, Ok(Reply::Assigned(tokens))) => {
                    started.extend(
                        items
                            .iter()
                            .zip(tokens)
                            .filter_map(|(item, token)| token.map(|_| item.run)),
                    );
                }
                (command, Ok(reply)) => self.record_promise(command, reply),
                (_, Err(_)) => {}
            }
        }
        let mut written = BTreeSet::new();
        for change in &changes {
            self.checker.apply_change(&self.tables, change).expect("readable");
            match change {
                Change::Put { table: Table::Runs, value, .. } => {
                    let run: Run = decode(Kind::Run, value).expect("a run");
                    written.insert(run.id);
                    self.runs.insert(run.id, run);
                }
                Change::Put { table: Table::Steps, key, value } => {
                    self.check_step(&entry, key, value)
                }
                Change::Delete { table: Table::Runs, key } => {
                    let id = decode_run(key).expect("a key");
                    let run = self.runs.remove(&id);
                    let call = self.promised.remove(&id);
                    assert!(
                        call.is_none() || run.is_some_and(|run| !is_unfinished(&run)),
                        "call {id} is lost"
                    );
                }
                _ => {}
            }
        }
        self.tables.write(changes);
        // Serving a backlog under a small limit takes many entries that are alike, so only some of
        // those are checked.
        let is_checked = self.index <= STEPS || self.index.is_multiple_of(16);
        let mut findings = Vec::new();
        if is_checked {
            findings = self.checker.findings();
            findings.extend(check_accounts(&self.tables).expect("readable"));
        }
        assert!(findings.is_empty(), "step {}: {findings:#?}\n{entry:?}", self.index);
        assert!(
            self.promised.keys().all(|id| self.runs.contains_key(id)),
            "an acknowledged call is not stored"
        );
        for id in started.into_iter() {
            self.check_start(id);
        }
        for id in written.into_iter() {
            self.check_method(id);
        }
    }

    fn record_promise(&mut self, command: &Command, reply: Reply) {
        match (command, reply) {
            (
                Command::SessionOpen { worker, .. },
                Reply::Session { id, opened_at_position, .. },
            ) => {
                self.sessions.insert(worker.clone(), (id, opened_at_position));
            }
            (Command::Enqueue { calls, .. }, Reply::Runs(runs)) => {
                assert_eq!(calls.len(), runs.len());
                for (call, id) in calls.iter().zip(runs) {
                    self.jobs.insert(id.task);
                    assert!(
                        !self.cancelled.contains(&id),
                        "a new call was merged into the cancelled call {id}"
                    );
                    let promised = self.promised.entry(id).or_insert_with(|| call.clone());
                    assert_eq!(
                        (&promised.job, &promised.options.key),
                        (&call.job, &call.options.key)
                    );
                    if call.options.replaces {
                        promised.clone_from(call);
                    }
                }
            }
            (
                Command::ChangeCalls {
                    task: TaskRef::Id(job),
                    action: SweepAction::Cancel,
                    filter,
                },
                Reply::Sweep(sweep),
            ) => {
                let calls = || self.runs.values().filter(|run| run.id.task == *job);
                self.cancelled.extend(
                    calls()
                        .filter(|run| is_unfinished(run) && filter.matches(run))
                        .map(|run| run.id),
                );
                self.cancelled_up_to
                    .insert(*job, calls().map(|run| run.id.number).max().unwrap_or(0));
                self.seen.extend(sweep.next.map(|_| "a cancel in several steps"));
            }
            (Command::CancelById { external_id, .. }, _) => {
                self.cancelled_ids.insert(external_id.clone());
            }
            (Command::Cancel { run } | Command::CancelPending { run }, _) => {
                self.cancelled.insert(*run);
                let newest = self.cancelled_up_to.entry(run.task).or_default();
                *newest = run.number.max(*newest);
            }
            (Command::Complete { run, result, .. }, _) if result.verdict == Verdict::Success => {
                self.succeeded.insert(*run);
            }
            (Command::Resolve { run, resolution: LostRunOutcome::Finished }, _) => {
                _ = self.succeeded.insert(*run)
            }
            _ => {}
        }
    }

    fn check_step(&mut self, entry: &Entry, key: &[u8], value: &[u8]) {
        let Some((run, name)) = keys::Step::decode(key) else { return };
        let new: Step = decode(Kind::Step, value).expect("a step");
        let old: Option<Step> = read_record(&self.tables, &Key::Step(run, name)).expect("readable");
        if let Some(old) = old.filter(|old| old.state.is_closed()) {
            let is_forgotten =
                matches!(entry.items[0].command, Command::Retry { from: Some(_), .. });
            let is_retried = old.state != StepState::Finished && !new.state.is_closed();
            assert!(is_forgotten || is_retried, "{old:?} of {run} is written again: {new:?}");
        }
        self.seen.extend(match (new.kind, new.state) {
            (StepKind::Gather, StepState::Finished) if new.total > 0 => Some("a join"),
            (StepKind::Gather, StepState::Retrying) => Some("an abandoned gather"),
            (_, StepState::TimedOut) => Some("a timeout"),
            _ => None,
        });
    }

    fn has_cancelled_id(&self, run: &Run) -> bool {
        run.external_id().is_some_and(|id| self.cancelled_ids.contains(id))
    }

    fn check_start(&self, id: RunId) {
        let run = &self.runs[&id];
        let status = self.status(id.task).expect("a job");
        let attempt = run.attempts.last().expect("an attempt");
        assert!(
            status.pause.is_none() && status.state != TaskState::Terminated,
            "{id} starts while its job is stopped"
        );
        assert!(
            status.releases().expect("a job").contains(&release(&attempt.worker)),
            "{id} starts on another release"
        );
        let Some(NewCall { options, .. }) = self.promised.get(&id) else { return };
        assert!(!self.cancelled.contains(&id), "{id} starts after it was cancelled");
        assert!(
            !self.has_cancelled_id(run) || run.tries.before_retry.is_some(),
            "{id} starts after its external id was cancelled"
        );
        let mut policy = status.policy.run;
        policy.priority = options.priority.unwrap_or(policy.priority);
        assert_eq!(
            (&run.policy, &run.queue, attempt.time_limit_ms),
            (&policy, &options.queue.clone().or(status.queue), status.policy.time_limit_ms),
            "{id} starts with outdated options"
        );
        let is_first = run.attempts_count == 1 && run.tries.before_retry.is_none();
        assert!(
            !is_first || options.expires.is_none_or(|at| self.now < at),
            "{id} starts after its expiry"
        );
        let shares_key = |other: &&Run| {
            other.id.task == id.task && is_on_worker(other) && other.call_key() == run.call_key()
        };
        assert!(
            options.key.is_none() || self.runs.values().filter(shares_key).count() == 1,
            "{id} shares its key"
        );
    }

    fn check_method(&mut self, id: RunId) {
        let Some((run, call)) = self.runs.get(&id).zip(self.promised.get(&id)) else { return };
        let is_justified = match (run.state, &run.reason) {
            (RunState::Finished, _) => self.succeeded.contains(&id),
            (_, RunReason::Stopped(StopReason::Cancelled)) => {
                self.cancelled_up_to.get(&id.task) >= Some(&id.number) || self.has_cancelled_id(run)
            }
            (_, RunReason::Stopped(StopReason::Replaced)) => {
                call.options.key.is_some() && run.attempts_count > 0
            }
            (_, RunReason::Expired(at)) => call.options.expires == Some(*at) && *at <= self.now,
            (RunState::Terminated, _) => self.find_job(&call.job) != Some(id.task),
            (RunState::Failed, _) => run.attempts_count > 0,
            _ => true,
        };
        assert!(is_justified, "a call has ended without a reason: {run:?}");
        if run.state != RunState::Finished {
            assert_eq!(
                run.read_arguments(&self.tables).expect("readable").as_ref(),
                Some(&call.arguments),
                "{id}"
            );
        }
        if !is_unfinished(run) {
            self.cancelled.remove(&id);
        }
        self.seen.extend(match (run.state, &run.reason) {
            (RunState::Lost { .. }, _) => Some("a LOST call"),
            (RunState::Pending(WaitReason::Successor), _) => Some("a successor"),
            (_, RunReason::Stopped(StopReason::Replaced)) => Some("a replaced call"),
            (_, RunReason::Expired(_)) => Some("an expired call"),
            (_, RunReason::Retried) => Some("a retried call"),
            _ => None,
        });
    }

    /// Lets healthy workers serve all jobs until no call is left.
    fn serve_all_calls(&mut self) {
        self.apply(VERSIONS.map(|version| self.open(version)));
        for job in self.jobs.clone() {
            self.apply(
                self.resume(job)
                    .into_iter()
                    .chain(VERSIONS.map(|version| self.publish(job, version))),
            );
        }
        for job in self.jobs.clone() {
            self.apply(GROUP_KEYS.map(|group_key| Command::UpdateGroupKey {
                task: TaskRef::Id(job),
                group_key: group_key.into(),
                change: GroupKeyChange { is_paused: Some(false), ..GroupKeyChange::default() },
            }));
        }
        if let Some(job) = self.find_job("a") {
            // This job may have the large batch, which would take too many rounds under a limit.
            let mut spec = self.spec("a");
            for name in ["group", "rate"].into_iter() {
                spec.policy.unset(name);
            }
            self.apply(self.update(job, spec));
        }
        let mut idle_rounds = 0;
        while let Some(waiting) = self.runs.values().find(|run| is_unfinished(run)) {
            assert!(idle_rounds < 20, "a call does not end: {waiting:?}");
            let running = self.runs.values().filter(|run| is_on_worker(run));
            let mut commands: Vec<_> =
                running.filter_map(|run| self.complete(run, Verdict::Success)).collect();
            // The outcome of a LOST subtask is unknown, so its parent waits for an operator.
            let lost =
                self.runs.values().filter(|run| run.state.is_lost() && run.subtask.is_some());
            commands.extend(
                lost.map(|run| Command::Resolve {
                    run: run.id,
                    resolution: LostRunOutcome::Finished,
                }),
            );
            commands.extend(self.jobs.iter().map(|&task| Command::Sweep { task }));
            commands.extend(make_room());
            let (session, _) = self.sessions[VERSIONS[self.index as usize % VERSIONS.len()]];
            let ready =
                self.runs.values().filter(|run| run.state.is_ready()).take(ITEMS_PER_COMMAND_MAX);
            let items = ready.map(|run| AssignItem::new(run.id, session)).collect();
            commands.extend([self.due(), Command::Assign { items }]);
            let succeeded = self.succeeded.len();
            self.now = self.now.plus_millis(1000);
            self.apply(commands);
            idle_rounds = if self.succeeded.len() > succeeded { 0 } else { idle_rounds + 1 };
        }
    }

    fn delete_all_jobs(&mut self) {
        self.apply(
            self.jobs
                .clone()
                .into_iter()
                .map(|job| Command::Dequeue { task: TaskRef::Id(job), kill: true }),
        );
        // Retention looks at a subtask that it has spared only once an hour.
        for _ in 0..10 {
            self.now = self.now.plus_millis(3_600_000);
            self.apply([self.retain()]);
        }
        for table in [
            Table::Status,
            Table::Runs,
            Table::Jobs,
            Table::Calls,
            Table::Backlog,
            Table::Payloads,
            Table::Steps,
        ] {
            assert!(self.tables.dump(table).is_empty(), "retention has left records in {table:?}");
        }
    }
}

#[test]
fn random_calls_keep_their_promises() {
    let seeds = seeds();
    let mut seen = BTreeSet::new();
    for seed in &seeds {
        println!("seed {seed}");
        let mut world = World {
            rng: Rng(*seed),
            now: Timestamp::EPOCH,
            index: 0,
            tables: MemTables::new(),
            checker: Checker::default(),
            runs: BTreeMap::new(),
            sessions: BTreeMap::new(),
            jobs: BTreeSet::new(),
            promised: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            cancelled_up_to: BTreeMap::new(),
            cancelled_ids: BTreeSet::new(),
            succeeded: BTreeSet::new(),
            is_flood_ahead: true,
            seen,
        };
        world.apply(VERSIONS.map(|version| world.open(version)));
        for _ in 0..STEPS {
            let commands = world.entry();
            world.apply(commands);
        }
        assert_eq!(check(&world.tables), Ok(Vec::new()));
        world.serve_all_calls();
        world.delete_all_jobs();
        assert_eq!(check(&world.tables), Ok(Vec::new()));
        seen = world.seen;
        // The first four seeds are fixed, so this check does not depend on luck.
        assert!(
            seeds.get(3) != Some(seed) || seen.len() == 9,
            "the seeds have shown only {seen:?}"
        );
    }
}

/// Returns the commands with which the leader ends a shortage of disk space.
fn make_room() -> [Command; 2] {
    let namespace = "default".to_owned();
    [Command::SetDiskState(DiskState::default()), Command::WakeForRoom { namespace }]
}
