//! The only module that knows `core`: it reads the tables into a [`State`], and writes the leader's
//! plans as words of a script.
//!
//! The plans are those of `core::plan`. The calls around them follow the node: its API for clients'
//! commands, and its ticker, spool release and janitor for the leader's own.

use std::collections::BTreeMap;
use std::sync::Arc;

use sched_core::alerts::notice::{Event, Notification, Stage};
use sched_core::alerts::report::Incident;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::calendar::Calendar;
use sched_core::command::{DueOccurrences, FireItem, LeaderHint, SpoolAction, SpoolOp};
use sched_core::explain::{NextOccurrenceFacts, explain_task};
use sched_core::history::ledger::{
    CalendarSkippedRange, LedgerLine, LedgerLineContent, MissedRange,
};
use sched_core::history::outcomes::outcome_at;
use sched_core::history::revisions::read_revisions;
use sched_core::ids::TaskRef;
use sched_core::jobs::group_keys::GroupKeySettings;
use sched_core::plan::{self, WorkerRequirements};
use sched_core::run::WaitReason::{Absent, Blocked, Delayed, Needing, Ready};
use sched_core::run::rate::Rate;
use sched_core::run::reason::{NoRunReason, RunReason, StopReason};
use sched_core::run::steps::{Step, StepState};
use sched_core::run::{Run, RunOrigin, RunState};
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, Recurrence, Schedule, Zones};
use sched_core::tables::codec::{self, Kind as Record};
use sched_core::tables::{
    self, Key, MemTables, SchedulerMetadata, StagedView, Table, View, WaitingEntry, keys,
};
use sched_core::task::validate::validate_task_spec;
use sched_core::task::{
    NextRun, OccurrenceOutcome, OverlapPolicy, POLICIES, Policy, ScheduleKind, Task, TaskSpec,
    TaskStatus, compile_schedule,
};
use sched_core::workers::session::{DrainedWorker, Session};
use sched_core::{Command, CommandWithOrigin, Entry, RunId, TaskId, Timestamp};
use serde::de::DeserializeOwned;

use crate::script::ScriptRunner;
use crate::state::{self, Kind, Origin, Outcome, OutcomeKind, Phase, RunKey, State};

struct Utc;

impl Zones for Utc {
    fn zone(&self, _: &str) -> Option<jiff::tz::TimeZone> {
        Some(jiff::tz::TimeZone::UTC)
    }
}

pub(crate) fn policy_names() -> impl Iterator<Item = &'static str> {
    POLICIES.iter().map(|policy| policy.name)
}

/// Reads an instant as `explain` prints it.
pub(crate) fn parse_instant(text: &str) -> i64 {
    text.parse::<Timestamp>().expect("an instant").as_millis()
}

/// The stored definition of a task.
#[derive(PartialEq, Debug)]
pub(crate) struct Definition(TaskSpec);

impl Definition {
    /// Returns the occurrences from `first` to `last`. tests/schedule compares this computation
    /// with other programs.
    pub(crate) fn occurrences(&self, first: i64, last: i64) -> Vec<i64> {
        let recurrence = compile(&self.0);
        let after = |at: &i64| Some(recurrence.next_after(time(*at)).at()?.as_millis());
        let times = std::iter::successors(after(&(first - 1)), after);
        times.take_while(|at| *at <= last).collect()
    }

    /// Returns the time that an occurrence has before jitter.
    pub(crate) fn time_before_jitter(&self, at: i64) -> i64 {
        let Some(jitter) = self.0.bounds.jitter else { return at };
        let mut plain = Self(self.0.clone());
        plain.0.bounds = Default::default();
        plain.occurrences(at + 1 - jitter.ms as i64, at).pop().unwrap_or(at)
    }

    pub(crate) fn is_job(&self) -> bool {
        self.0.action.is_job
    }

    pub(crate) fn jitter_ms(&self) -> i64 {
        self.0.bounds.jitter.map_or(0, |jitter| jitter.ms as i64)
    }

    pub(crate) fn has_same_schedule(&self, other: &Self) -> bool {
        (&self.0.schedule, &self.0.bounds) == (&other.0.schedule, &other.0.bounds)
    }

    pub(crate) fn states(&self, policy: &str) -> bool {
        self.0.policy.get(policy).is_some()
    }

    /// Returns the tasks of `after` or `after_each`, as a script names them.
    pub(crate) fn parents_word(&self) -> Option<String> {
        let Schedule::After { parents, .. } = &self.0.schedule else {
            return None;
        };
        let word = |parent: &TaskRef| match parent {
            TaskRef::Id(id) => id.to_string(),
            TaskRef::Name { namespace, name } => format!("{namespace}/{name}"),
        };
        Some(parents.iter().map(word).collect::<Vec<_>>().join(","))
    }
}

/// The replies and effects of a line.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) is_refused: bool,
    /// The runs in the reply.
    pub(crate) runs: Vec<RunKey>,
    /// Runs that have ended, and whether each has finished. Their records may be gone already.
    pub(crate) ended: Vec<(RunKey, bool)>,
    /// Those of them that were cancelled.
    pub(crate) cancelled: Vec<RunKey>,
    /// Runs that are reported to the address of `--ping-url`.
    pub(crate) pings: Vec<RunKey>,
}

pub(crate) fn take_effects(runner: &mut ScriptRunner) -> Effects {
    let mut effects = Effects::default();
    for outcome in runner.take_outcomes() {
        effects.is_refused |= outcome.reply.is_err();
        if let Ok(sched_core::Reply::Runs(runs)) = outcome.reply {
            effects.runs.extend(runs.into_iter().map(key));
        }
        for effect in outcome.effects {
            match effect {
                LeaderHint::RunClosed { run, state } => {
                    effects.ended.push((key(run), state == RunState::Finished));
                    effects.cancelled.extend((state == RunState::Terminated).then_some(key(run)));
                }
                LeaderHint::Ping { run, .. } => effects.pings.push(key(run)),
                _ => {}
            }
        }
    }
    effects
}

/// All tables at one time.
#[derive(Default)]
pub(crate) struct Records(MemTables);

pub(crate) fn read_state(runner: &ScriptRunner, now: i64) -> State {
    Records(runner.tables().clone()).into_state(now)
}

impl Records {
    fn get<T: DeserializeOwned>(&self, key: &Key<'_>) -> Option<T> {
        tables::read_record(&self.0, key).expect("readable")
    }

    fn keys(&self, table: Table, (from, to): (Vec<u8>, Vec<u8>)) -> Vec<Vec<u8>> {
        let pairs = self.0.scan(table, &from, &to, usize::MAX).expect("readable");
        pairs.into_iter().map(|(key, _)| key).collect()
    }

    fn all<T: DeserializeOwned>(
        &self,
        table: Table,
        range: (Vec<u8>, Vec<u8>),
        kind: Record,
    ) -> Vec<(Vec<u8>, T)> {
        let pairs = self.0.scan(table, &range.0, &range.1, usize::MAX).expect("readable");
        let decoded =
            |(key, value): (_, Vec<u8>)| (key, codec::decode(kind, &value).expect("a record"));
        pairs.into_iter().map(decoded).collect()
    }

    fn meta(&self) -> SchedulerMetadata {
        self.get(&Key::Meta).unwrap_or_default()
    }

    fn task(&self, id: u64) -> Option<(TaskSpec, TaskStatus)> {
        let task: Task = self.get(&Key::Task(TaskId(id)))?;
        Some((task.spec, self.get(&Key::Status(TaskId(id)))?))
    }

    /// Returns a table that differs, apart from those that record the time or the request itself.
    pub(crate) fn changed_table(&self, other: &Self) -> Option<&'static str> {
        let mut tables = Table::ALL.into_iter();
        let is_exempt = |table| matches!(table, Table::Meta | Table::Audit | Table::Lists);
        let changed =
            tables.find(|table| !is_exempt(*table) && self.0.dump(*table) != other.0.dump(*table));
        changed.map(Table::name)
    }

    fn into_state(self, now: i64) -> State {
        let everything = || (Vec::new(), vec![0xff; 32]);
        let sessions = self.all::<Session>(Table::Sessions, keys::Session::all(), Record::Session);
        let drained =
            self.all::<DrainedWorker>(Table::Sessions, keys::Drained::all(), Record::Drained);
        let is_in_contact = |session: &Session| !session.closing && session.silence.is_none();
        let is_drained =
            |session: &Session| drained.iter().any(|(_, drained)| drained.worker == session.worker);
        let sessions = || sessions.iter().map(|(_, session)| session);
        let usable: Vec<_> = sessions().filter(|s| is_in_contact(s) && !is_drained(s)).collect();
        let ids = self.keys(Table::Status, everything());
        let ids = ids.iter().map(|key| tables::keys::Task::decode(key).expect("a task").0);
        let runs = self.all::<Run>(Table::Runs, everything(), Record::Run);
        let notifications =
            self.all::<Notification>(Table::Notices, keys::Notice::all(), Record::Notice);
        let event = |(_, notification): (_, Notification)| match notification.event {
            Event::Problem { id, stage: Stage::Closed, .. }
                if matches!(notification.report.incident, Incident::Recovered(_)) =>
            {
                Some((id.subject.parse().ok()?, "recovery"))
            }
            _ => None,
        };
        State {
            now,
            is_shut_down: self.meta().shutdown.is_some(),
            tasks: ids.map(|id| (id, self.show_task(id))).collect(),
            runs: runs
                .iter()
                .map(|(_, run)| (key(run.id), show_run(&self.0, run, &usable)))
                .collect(),
            workers: sessions().map(|s| (s.worker.clone(), is_in_contact(s))).collect(),
            notifications: notifications.into_iter().filter_map(event).collect(),
            records: self,
        }
    }

    fn show_task(&self, id: u64) -> state::Task {
        let task: Task = self.get(&Key::Task(TaskId(id))).expect("a task");
        let status: TaskStatus = self.get(&Key::Status(TaskId(id))).expect("a task");
        let revision = task.last_change().revision;
        let spec = task.spec;
        let is_counted_out = status.next == NextRun::Never && spec.bounds.count.is_some();
        let lines = self.all::<LedgerLine>(
            Table::Ledger,
            keys::Ledger::with(TaskId(id)).all(),
            Record::LedgerLine,
        );
        let numbered = |(key, line): (Vec<u8>, LedgerLine)| {
            Some((tables::decode_trailing_number(&key)?, show_line(line.fact)?))
        };
        state::Task {
            namespace: spec.namespace.clone(),
            name: spec.name.clone(),
            state: status.state.as_str(),
            kind: match status.kind {
                ScheduleKind::OneShot => Kind::Once,
                ScheduleKind::Periodic => Kind::Recurring,
                ScheduleKind::Manual => Kind::Manual,
                ScheduleKind::Chained => Kind::Follower,
            },
            generation: status.generation,
            is_paused: status.pause.is_some(),
            next: match status.next {
                NextRun::At(at) | NextRun::GaveUp { retry_at: at, .. } => Some(at.as_millis()),
                NextRun::Never => None,
            },
            parents: status.waits_for.iter().map(|id| id.0).collect(),
            failing_since: status.recent.failing_since.map(Timestamp::as_millis),
            runs_created: status.runs_created,
            newest_run: status.newest_run,
            ledger: lines.into_iter().filter_map(numbered).collect(),
            ledger_lines: status.ledger_lines,
            count: spec.bounds.count,
            tries: status.policy.tries.max,
            may_overlap: status.policy.overlap == OverlapPolicy::Allow,
            group: status.policy.run.group.map(|group| (group.name, group.limit)),
            concurrency: status.policy.concurrency,
            each_group_key: state::GroupKey {
                concurrency: status.policy.group_keys.concurrency,
                rate: status.policy.group_keys.rate.map(show_rate),
                ..state::GroupKey::default()
            },
            has_strict_order: status.policy.group_keys.is_ordered,
            group_keys: self.show_group_keys(id),
            needs: status.policy.needs,
            counted_out_at: is_counted_out
                .then(|| status.last_scheduled.map_or(-1, Timestamp::as_millis)),
            revision,
            definition: Definition(spec),
        }
    }

    fn show_group_keys(&self, id: u64) -> BTreeMap<String, state::GroupKey> {
        let range = keys::GroupKey::with(TaskId(id)).all();
        let records = self.all::<GroupKeySettings>(Table::Jobs, range, Record::GroupKeySettings);

        let mut group_keys = BTreeMap::new();
        for (key, settings) in records {
            let (_, name) = keys::GroupKey::decode(&key).expect("a group key");
            let shown = state::GroupKey {
                weight: settings.weight,
                concurrency: settings.concurrency,
                rate: settings.rate.map(show_rate),
                is_paused: settings.paused_since.is_some(),
            };
            group_keys.insert(name.to_owned(), shown);
        }
        group_keys
    }

    fn calendars(&self, spec: &TaskSpec) -> Calendars {
        let compiled = |name: &String| {
            let calendar: Calendar = self.get(&Key::Calendar(&spec.namespace, name))?;
            let times = ClosedTimes::compile(&calendar.spec, &Utc).expect("a valid calendar");
            Some((name.clone(), Arc::new(times)))
        };
        let named = spec.bounds.calendars.iter().filter_map(compiled).collect();
        Calendars::new(named, self.meta().calendar_generation)
    }

    /// Returns those of some times that no calendar of a task closes.
    pub(crate) fn open_times(&self, definition: &Definition, mut times: Vec<i64>) -> Vec<i64> {
        let calendars = self.calendars(&definition.0);
        times.retain(|at| calendars.closed_interval_at(time(*at)).is_none());
        times
    }

    /// Returns the kept earlier definitions of a task by their numbers, newest first.
    pub(crate) fn revisions(&self, id: u64) -> Vec<(u64, Definition)> {
        let task: Task = self.get(&Key::Task(TaskId(id))).expect("a task");
        let earlier = read_revisions(&self.0, TaskId(id), &task).expect("readable");
        let numbered = |(task, _): (Task, _)| (task.last_change().revision, Definition(task.spec));
        earlier.into_iter().map(numbered).collect()
    }

    /// Whether a task's schedule was changed after `at`.
    pub(crate) fn is_moved_after(&self, id: u64, at: i64) -> bool {
        let task: Task = self.get(&Key::Task(TaskId(id))).expect("a task");
        time(at).max(task.created_at) < task.last_change().schedule_set_at
    }

    /// Returns the occurrence of the task `id` with which the leader has paired a run.
    pub(crate) fn paired_occurrence(&self, of: (u64, u64), id: u64) -> Option<i64> {
        let run: Run = self.get(&Key::Run(RunId::new(TaskId(of.0), of.1)))?;
        run.needs.iter().find(|need| need.task.0 == id)?.at.map(Timestamp::as_millis)
    }

    /// Returns the remembered outcome of an occurrence.
    pub(crate) fn outcome(&self, id: u64, at: i64) -> Option<&'static str> {
        Some(match outcome_at(&self.0, TaskId(id), time(at)).expect("readable")? {
            OccurrenceOutcome::Finished | OccurrenceOutcome::Unverified => "finished",
            OccurrenceOutcome::Failed => "failed",
            OccurrenceOutcome::Cancelled => "cancelled",
            OccurrenceOutcome::Missed => "missed",
            OccurrenceOutcome::Skipped => "skipped",
        })
    }

    fn first_run(&self, spec: &TaskSpec, now: i64) -> Option<NextRun> {
        let policy = validate_task_spec(spec, &Policy::default()).ok()?;
        let recurrence = compile_schedule(spec, &Utc).ok()?;
        let calendars = self.calendars(spec);
        let occurrences = Occurrences::new(&recurrence, &calendars);
        plan::first_run(&spec.schedule, &occurrences, &policy, false, time(now)).ok()
    }

    /// Returns the first run time of the words that follow `submit`, or `None` if the API refuses
    /// them.
    pub(crate) fn plan_first_run(&self, words: &str, now: i64) -> Option<String> {
        self.first_run(&ScriptRunner::parse_spec(words), now).map(next_word)
    }

    /// Returns the last words of a `move` to this definition, or `None` if the API refuses it.
    pub(crate) fn plan_move(&self, id: u64, words: &str, now: i64) -> Option<String> {
        let (stored, status) = self.task(id)?;
        let next = self.first_run(&ScriptRunner::parse_spec(words), now)?;
        let recurrence = compile(&stored);
        let calendars = self.calendars(&stored);
        let due = plan::due_before_reschedule(
            &status,
            &mut Occurrences::new(&recurrence, &calendars),
            next,
            time(now),
        );
        let words = |due: DueOccurrences| {
            format!(" due={} handled={}", missed_word(&due.range), due.handled)
        };
        let generation = status.generation;
        let due = due.map(words).unwrap_or_default();
        Some(format!("gen={generation} next={}{due}", next_word(next)))
    }

    /// Returns the last words of an `update` to this definition, or `None` if the API refuses it.
    pub(crate) fn plan_update(&self, id: u64, words: &str, now: i64) -> Option<String> {
        let (stored, status) = self.task(id)?;
        let spec = ScriptRunner::parse_spec(words);
        validate_task_spec(&spec, &Policy::default()).ok()?;
        let is_renamed = spec.name != stored.name && matches!(spec.schedule, Schedule::Cron { .. });
        if !is_renamed && (&spec.schedule, &spec.bounds) == (&stored.schedule, &stored.bounds) {
            return Some(format!("gen={}", status.generation));
        }
        let planned = self.plan_move(id, words, now)?;
        let recurrence = compile(&spec);
        let calendars = self.calendars(&spec);
        if plan::keeps_due_cursor(
            &status,
            (&stored, &spec),
            &Occurrences::new(&recurrence, &calendars),
            time(now),
        ) {
            return Some(format!("gen={} next={}", status.generation, next_word(status.next)));
        }
        Some(planned)
    }

    pub(crate) fn plan_resume(&self, id: u64, now: i64) -> Option<String> {
        let (spec, status) = self.task(id)?;
        let recurrence = compile(&spec);
        let calendars = self.calendars(&spec);
        let mut due = Occurrences::new(&recurrence, &calendars);
        let next = next_word(plan::run_time_on_resume(&due, time(now)));
        let missed = plan::missed_during_pause(&status, &mut due, time(now));
        let missed = missed.map(|range| format!(" paused={}", missed_word(&range)));
        let generation = status.generation;
        let missed = missed.unwrap_or_default();
        Some(format!("resume {id} gen={generation} next={next}{missed}"))
    }

    pub(crate) fn plan_backfill(&self, id: u64, from: i64, to: i64, now: i64) -> Option<String> {
        let (spec, status) = self.task(id)?;
        let recurrence = compile(&spec);
        let calendars = self.calendars(&spec);
        let occurrences = Occurrences::new(&recurrence, &calendars);
        let times = plan::plan_backfill(&occurrences, time(from), time(to), time(now)).ok()?;
        let generation = status.generation;
        let times = times_word(&times);
        Some(format!("backfill {id} gen={generation} times={times}"))
    }

    /// Returns the times and entries of the waiting queue.
    fn waiting(&self) -> Vec<(Timestamp, WaitingEntry)> {
        let (from, to) = Key::waiting_range_until(Timestamp::MAX);
        let pairs = tables::scan_waiting_queue(&self.0, &from, &to, 100_000).expect("readable");
        let entry =
            |(key, _): (Vec<u8>, _)| tables::decode_waiting_queue_key(&key).expect("an entry");
        pairs.into_iter().map(entry).collect()
    }

    /// Returns when the ticker wakes up next.
    pub(crate) fn next_due(&self) -> Option<i64> {
        let first = self.waiting().into_iter().map(|(at, _)| at.as_millis()).min();
        first.filter(|_| self.meta().shutdown.is_none())
    }

    /// Returns one round of the leader's duties: a sweep, the oldest operation of the spool, or all
    /// that is due. Each line has its task.
    pub(crate) fn plan_round(&self, leader_since: i64, now: i64) -> Vec<(Option<u64>, String)> {
        if let Some(key) = self.keys(Table::Jobs, keys::Sweeping::all()).first() {
            let job = keys::Sweeping::decode(key).expect("a job");
            return vec![(Some(job.0), format!("sweep {job}"))];
        }
        let meta = self.meta();
        if meta.shutdown.is_some() {
            return Vec::new();
        }
        if let Some(op) = self.get::<SpoolOp>(&Key::Spool(meta.spool_head)) {
            let task = match op.action {
                SpoolAction::Enqueue(id) => self.task(id.0),
                _ => None,
            };
            let (next, generation) = task.map_or((NextRun::Never, 0), |(spec, status)| {
                let recurrence = compile(&spec);
                let calendars = self.calendars(&spec);
                let next =
                    plan::run_time_on_resume(&Occurrences::new(&recurrence, &calendars), time(now));
                (next, status.generation)
            });
            let line = format!("drain {}>{} gen={generation}", meta.spool_head, next_word(next));
            return vec![(None, line)];
        }
        let due = self.waiting().into_iter().filter(|(at, _)| *at <= time(now));
        let line = |(_, entry)| match entry {
            WaitingEntry::Run(run) => (Some(run.task.0), format!("due {run}")),
            WaitingEntry::Task(id) => (Some(id.0), self.plan_due_task(id, leader_since, now)),
        };
        // As in an entry of the ticker, fires come first.
        let mut lines: Vec<_> = due.map(line).collect();
        lines.sort_by_key(|(_, line)| !line.starts_with("fire"));
        lines
    }

    fn plan_due_task(&self, id: TaskId, leader_since: i64, now: i64) -> String {
        let (spec, status) = self.task(id.0).expect("a waiting task has a record");
        if status.pause.is_some() {
            return self.plan_resume(id.0, now).expect("a task");
        }
        let recurrence = compile(&spec);
        let calendars = self.calendars(&spec);
        let mut due = Occurrences::new(&recurrence, &calendars);
        if let NextRun::GaveUp { searched_until, .. } = status.next {
            let next =
                next_word(plan::next_run(due.first_from(searched_until.plus_millis(1)), time(now)));
            return format!("searched-again {id} gen={} next={next}", status.generation);
        }
        let item = match status.kind {
            ScheduleKind::Periodic => plan::plan_fire(id, &status, &mut due, time(now)),
            _ => plan::plan_single_occurrence(id, &status, &calendars, NextRun::Never, time(now)),
        };
        fire_line(&item.expect("a due task can be fired"), leader_since)
    }

    /// Returns the janitor's line, if anything has expired.
    pub(crate) fn plan_retention(&self, now: i64) -> Option<String> {
        let keys = self.keys(Table::Ended, keys::Expiry::until(time(now)));
        let id = |key: &Vec<u8>| tables::decode_trailing_task_id(key).expect("a task").to_string();
        (!keys.is_empty())
            .then(|| format!("retain {}", keys.iter().map(id).collect::<Vec<_>>().join(" ")))
    }

    pub(crate) fn explain(&self, id: u64) -> Option<String> {
        let (spec, status) = self.task(id)?;
        let recurrence = compile(&spec);
        let calendars = self.calendars(&spec);
        let ahead =
            NextOccurrenceFacts::compute(&status, &mut Occurrences::new(&recurrence, &calendars));
        Some(
            explain_task(&self.0, TaskId(id), status.state.as_str(), &ahead)
                .expect("readable")?
                .join("\n"),
        )
    }

    /// Submits the stored definitions of tasks to an empty cluster, each as soon as it is accepted,
    /// and without calendars.
    pub(crate) fn export_to_empty_cluster(&self, mut ids: Vec<u64>, now: i64) -> State {
        let mut empty = MemTables::new();
        let mut index = 0;
        for _ in 0..ids.len() {
            ids.retain(|id| {
                let (mut spec, mut status) = self.task(*id).expect("a task");
                spec.bounds.calendars.clear();
                // A need outlives its task, and then no file can state it.
                status
                    .policy
                    .needs
                    .retain(|name| self.get::<TaskId>(&Key::Name(&spec.namespace, name)).is_some());
                let spec = Box::new(spec);
                let policy = Box::new(status.policy);
                let first = NextRun::At(time(now + 1));
                let items =
                    vec![CommandWithOrigin::from_leader(Command::Submit { spec, policy, first })];
                let term = 1;
                let now = time(now);
                index += 1;
                let mut staged = StagedView::new(&empty);
                let outcomes = apply_entry(
                    &mut staged,
                    LogPosition { index, term },
                    &Entry { term, epoch: 0, now, items },
                );
                let changes = staged.into_changes();
                empty.write(changes);
                outcomes.expect("readable")[0].reply.is_err()
            });
        }
        Self(empty).into_state(now)
    }
}

fn show_step(tables: &MemTables, run: RunId, step: Step) -> (String, state::RunStep) {
    let subtasks = step.read_subtasks(tables, run).expect("readable");
    let shown = state::RunStep {
        is_closed: step.state.is_closed(),
        value: (step.state == StepState::Finished).then(|| format!("{} {subtasks:?}", step.value)),
        number: step.number,
        until: step.until.map(Timestamp::as_millis),
        subtasks: subtasks.iter().map(|subtask| key(subtask.run)).collect(),
    };
    (step.name, shown)
}

fn show_run(tables: &MemTables, run: &Run, sessions: &[&Session]) -> state::Run {
    let origin = match run.origin {
        RunOrigin::Call => Origin::Call,
        RunOrigin::Manual(_) => Origin::Hand,
        RunOrigin::Backfill(_) => Origin::Backfill,
        RunOrigin::Scheduled | RunOrigin::CatchUp | RunOrigin::After { .. } => Origin::Schedule,
    };
    let phase = match run.state {
        RunState::Pending(Ready) => Phase::Ready,
        RunState::Pending(Delayed { until }) => Phase::Delayed(until.as_millis()),
        RunState::Pending(Needing { until }) => Phase::Needing(until.as_millis()),
        RunState::Pending(Absent { until }) => Phase::Absent(until.as_millis()),
        RunState::Pending(Blocked) => Phase::Blocked,
        RunState::Assigned { .. } | RunState::Running { .. } | RunState::Expanded => {
            Phase::Executing
        }
        RunState::Lost { .. } => Phase::Lost,
        RunState::Finished => Phase::Finished,
        RunState::Failed | RunState::Terminated => Phase::Failed,
        _ => Phase::Waiting,
    };
    let attempt = run.attempts.last().filter(|_| matches!(phase, Phase::Executing | Phase::Lost));
    let requirements = WorkerRequirements::from_run(run);
    let suitable =
        sessions.iter().filter(|s| !run.state.is_terminal() && requirements.allows_session(s));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let steps = Step::read_all(tables, run).expect("readable");
    state::Run {
        origin,
        is_backfill: run.origin.is_backfill(),
        key: run.call_key().map(str::to_owned),
        group_key: run.call.as_ref().and_then(|call| call.options.group_key.clone()),
        turn: run.call.as_ref().map_or(0, |call| call.admission.turn),
        has_missed_deadline: matches!(run.reason, RunReason::Stopped(StopReason::Deadline(_))),
        is_catch_up: run.origin == RunOrigin::CatchUp,
        scheduled_at: run.scheduled_at.as_millis(),
        day: run.occurrence_time().as_millis(),
        paired_by: run.time_before_jitter.map(Timestamp::as_millis),
        phase,
        follows: run.upstream_run().map(key),
        is_needing: run.has_unmet_needs() && !run.state.is_terminal(),
        result: text(&run.result),
        inputs: run.inputs.iter().map(|(name, result)| (name.clone(), text(result))).collect(),
        attempts: run.attempts_count,
        attempt: attempt.map(|attempt| (attempt.token.to_string(), attempt.worker.clone())),
        is_stopping: run.stopping.is_some(),
        is_suspended: run.is_suspended(),
        needs_grant: matches!(run.state, RunState::Assigned { .. }),
        group: run.policy.group.clone().map(|group| (group.name, group.limit)),
        rate: run.policy.rate.map(show_rate),
        rate_timer: run.rate_timer.map(Timestamp::as_millis),
        parent: run.parent().map(|parent| parent.number),
        is_parent: run.is_parent(),
        has_children: run.children.is_some(),
        workers: suitable.map(|session| session.worker.clone()).collect(),
        steps: steps.into_iter().map(|step| show_step(tables, run.id, step)).collect(),
        must_suspend: run.awaited_step().is_some(),
    }
}

fn show_rate(rate: Rate) -> (u32, i64) {
    (rate.starts, rate.window_ms)
}

fn show_line(line: LedgerLineContent) -> Option<Outcome> {
    use NoRunReason::*;
    let (first, last, count, kind) = match line {
        // This line is about a task that a follower has lost, and not about a run.
        LedgerLineContent::Missed(MissedRange {
            reason:
                UpstreamDeleted(_) | UpstreamRunsOnce(_) | UpstreamFull(_) | UpstreamOutcome(..)
                | UpstreamEnded(..),
            ..
        }) => {
            return None;
        }
        LedgerLineContent::Missed(MissedRange { first, last, count, .. }) => {
            (first, last, count, OutcomeKind::Missed)
        }
        LedgerLineContent::Closed(CalendarSkippedRange { first, last, count, .. }) => {
            (first, last, count, OutcomeKind::Skipped)
        }
        LedgerLineContent::Skipped {
            scheduled_at: at,
            reason: Overlap(_) | OneQueued | Unserved(_),
        } => (at, at, 1, OutcomeKind::Overlap),
        LedgerLineContent::Skipped { scheduled_at: at, .. } => (at, at, 1, OutcomeKind::Skipped),
        _ => return None,
    };
    let first = first.as_millis();
    let last = last.as_millis();
    Some(Outcome { first, last, count, kind })
}

fn fire_line(item: &FireItem, leader_since: i64) -> String {
    let cursor = item.cursor.as_millis();
    let next = next_word(item.next);
    let mut line =
        format!("fire {} gen={} cursor={cursor} next={next}", item.task, item.generation);
    if !item.runs.is_empty() {
        line += &format!(" runs={}", times_word(&item.runs));
    }
    if let Some(range) = &item.missed {
        line += &format!(" missed={}", missed_word(range));
    }
    if let Some(range) = &item.closed {
        let first = range.first.as_millis();
        let last = range.last.as_millis();
        line += &format!(" closed={}:{first}..{last}/{}", range.calendar, range.count);
    }
    if item.calendars > 0 {
        line += &format!(" calendars={}", item.calendars);
    }
    if leader_since > 0 {
        line += &format!(" leader_since={leader_since}");
    }
    line
}

fn compile(spec: &TaskSpec) -> Recurrence {
    compile_schedule(spec, &Utc).expect("a stored schedule compiles")
}

fn time(ms: i64) -> Timestamp {
    Timestamp::from_millis(ms)
}

fn key(run: RunId) -> RunKey {
    (run.task.0, run.number)
}

fn next_word(next: NextRun) -> String {
    match next {
        NextRun::At(at) => at.as_millis().to_string(),
        NextRun::Never => "never".into(),
        NextRun::GaveUp { .. } => panic!("the search gave up on a simple schedule"),
    }
}

fn times_word(times: &[Timestamp]) -> String {
    let words: Vec<_> = times.iter().map(|at| at.as_millis().to_string()).collect();
    words.join(",")
}

fn missed_word(range: &MissedRange) -> String {
    format!("{}..{}/{}", range.first.as_millis(), range.last.as_millis(), range.count)
}
