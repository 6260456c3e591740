//! Commands that would change very many records in one entry do a part of it, and later entries the
//! rest.

use std::cell::Cell;

use super::{LogPosition, apply_entry};
use crate::check::check;
use crate::command::{
    AssignItem, Command, CommandWithOrigin, Entry, FireItem, Reply, SpoolReleaseItem,
};
use crate::error::{Rejection, StorageFault};
use crate::history::outcomes::{list_outcomes, outcome_at};
use crate::ids::{AttemptToken, RequestKey, RunId, SessionId, TaskId, TaskRef};
use crate::limits::{
    CHANGES_PER_COMMAND_MAX, DEPENDENTS_MAX, ENTRY_CHANGES_MAX, ITEMS_PER_COMMAND_MAX,
    LIVE_RUNS_MAX, RUNS_PER_SESSION_EXPIRY_MAX, RUNS_PER_TASK_FIRING_MAX,
};
use crate::run::{RunResult, Verdict};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::tables::{
    Change, Key, MemTables, Pair, SchedulerMetadata, StagedView, Table, View, keys, read_record,
};
use crate::task::{EncodedAction, NextRun, OccurrenceOutcome, OverlapPolicy, Policy, TaskSpec};
use crate::time::Timestamp;
use crate::workers::session::HeldAttemptAction;

/// Most records that the end of a task changes, with all its runs.
const TASK_CHANGES_MAX: usize = 6 * LIVE_RUNS_MAX;
/// Most records that the last item of any other round changes.
const ITEM_CHANGES_MAX: usize = 500;
const DAY_MS: i64 = 86_400_000;

fn at_ms(ms: i64) -> Timestamp {
    Timestamp::from_millis(ms)
}

/// A state in memory.
struct State {
    tables: MemTables,
    index: u64,
    now: i64,
    /// Reads of single records, and scans.
    reads: Cell<(usize, usize)>,
}

struct CountingView<'a>(&'a MemTables, &'a Cell<(usize, usize)>);

impl View for CountingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        self.1.update(|(gets, scans)| (gets + 1, scans));
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.1.update(|(gets, scans)| (gets, scans + 1));
        self.0.scan(table, from, to, limit)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.1.update(|(gets, scans)| (gets, scans + 1));
        self.0.scan_back(table, from, to, limit)
    }
}

impl State {
    fn new() -> Self {
        Self { tables: MemTables::new(), index: 0, now: 1000, reads: Cell::default() }
    }

    fn meta(&self) -> SchedulerMetadata {
        read_record(&self.tables, &Key::Meta).unwrap().unwrap()
    }

    /// Applies an entry. Returns the replies and the number of changed records.
    fn apply(&mut self, items: Vec<CommandWithOrigin>) -> (Vec<Result<Reply, Rejection>>, usize) {
        self.index += 1;
        let entry = Entry { term: 1, epoch: 0, now: at_ms(self.now), items };
        let position = LogPosition { index: self.index, term: 1 };
        let mut staged = StagedView::new(CountingView(&self.tables, &self.reads));
        let outcomes = apply_entry(&mut staged, position, &entry).unwrap();
        let changes = staged.into_changes();
        let ranges = changes.iter().filter(|c| matches!(c, Change::DeleteRange { .. }));
        assert!(ranges.count() <= entry.items.len(), "many range deletions slow down reads");
        let count = changes.len();
        self.tables.write(changes);
        (outcomes.into_iter().map(|outcome| outcome.reply).collect(), count)
    }

    fn apply_one(&mut self, command: Command) -> (Reply, usize) {
        let (mut replies, changes) = self.apply(vec![CommandWithOrigin::from_leader(command)]);
        (replies.remove(0).unwrap(), changes)
    }

    fn submit(&mut self, schedule: Schedule, policy: Policy, first: NextRun) -> TaskId {
        let submit = Command::Submit {
            spec: Box::new(TaskSpec::new(schedule, EncodedAction::default())),
            policy: Box::new(policy),
            first,
        };
        match self.apply_one(submit).0 {
            Reply::Task { id, .. } => id,
            other => panic!("{other:?}"),
        }
    }

    /// Adds a recurring task whose runs may overlap.
    fn add_recurring_task(&mut self, finish_within_ms: Option<u64>) -> TaskId {
        let schedule = Schedule::Every { every_ms: 1000, anchor: Timestamp::EPOCH };
        let mut policy = Policy { overlap: OverlapPolicy::Allow, ..Policy::default() };
        policy.retention.failed_max = 10_000;
        policy.run.finish_within_ms = finish_within_ms;
        self.submit(schedule, policy, NextRun::At(at_ms(1000)))
    }

    /// Adds a task with as many unfinished runs as it can have.
    fn add_task_with_max_runs(&mut self) -> TaskId {
        let task = self.add_recurring_task(None);
        let backfill = Command::Backfill {
            task: TaskRef::Id(task),
            generation: 1,
            times: (0..LIVE_RUNS_MAX as i64).map(at_ms).collect(),
            at_once: true,
            repeat: false,
        };
        self.apply_one(backfill);
        task
    }

    /// Adds a task that follows any outcome of `parent`: once, or after each of its runs.
    fn add_dependent(&mut self, parent: TaskId, each: bool) {
        let parents = vec![TaskRef::Id(parent)];
        let on = RequiredOutcome::Any;
        self.submit(Schedule::After { parents, on, each }, Policy::default(), NextRun::Never);
    }

    /// Adds a task with 320 runs that are ready, and tasks that follow each of them.
    fn add_task_with_dependents(
        &mut self,
        finish_within_ms: Option<u64>,
        followers: usize,
    ) -> Vec<RunId> {
        let task = self.add_recurring_task(finish_within_ms);
        for _ in 0..followers {
            self.add_dependent(task, true);
        }

        let mut runs = Vec::new();
        for _ in 0..5 {
            let items = vec![full_fire_item(task, self.now)];
            self.now += 1000;
            let (Reply::Fired { runs: created, .. }, _) = self.apply_one(fire(items)) else {
                panic!("not fired");
            };
            runs.extend(created);
        }
        assert_eq!(runs.len(), 5 * RUNS_PER_TASK_FIRING_MAX);
        runs
    }

    /// Opens the session of a worker that holds these attempts. Returns the session, its opening,
    /// and what to do with each attempt.
    fn open_session(
        &mut self,
        held: &[(RunId, AttemptToken)],
    ) -> (SessionId, AttemptToken, Vec<HeldAttemptAction>) {
        let open = Command::SessionOpen {
            worker: "w".into(),
            journal: 1,
            node: None,
            slots: 1000,
            labels: Default::default(),
            held: held.to_vec(),
            queues: Default::default(),
            position: None,
            openings: Vec::new(),
            dedicated: false,
            temporary: false,
        };

        match self.apply_one(open).0 {
            Reply::Session { id, opened_at_position, dispositions } => {
                let each = dispositions.into_iter().map(|(_, _, disposition)| disposition);
                (id, opened_at_position, each.collect())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Assigns ready runs to a session. Returns the attempts.
    fn assign(&mut self, runs: &[RunId], session: SessionId) -> Vec<(RunId, AttemptToken)> {
        let mut attempts = Vec::new();
        for part in runs.chunks(ITEMS_PER_COMMAND_MAX) {
            let items = part.iter().map(|run| AssignItem::new(*run, session)).collect();
            let (Reply::Assigned(tokens), _) = self.apply_one(Command::Assign { items }) else {
                panic!("not assigned");
            };
            attempts.extend(part.iter().copied().zip(tokens.into_iter().flatten()));
        }
        assert_eq!(attempts.len(), runs.len());
        attempts
    }

    /// Returns the command that releases the oldest operations of the spool.
    fn drain_command(&self, items_max: usize, generation: u64) -> Command {
        let meta = self.meta();
        let next = NextRun::Never;
        let oldest = (meta.spool_head..meta.spool_tail).take(items_max);
        let items = oldest.map(|seq| SpoolReleaseItem { seq, generation, next }).collect();
        Command::Drain { items }
    }

    fn check(&self) {
        assert_eq!(check(&self.tables).unwrap(), Vec::<String>::new());
    }
}

/// The most runs that one task can get at once, all from the second after `from`.
fn full_fire_item(task: TaskId, from: i64) -> FireItem {
    FireItem {
        task,
        generation: 1,
        cursor: at_ms(from),
        runs: (0..RUNS_PER_TASK_FIRING_MAX as i64).map(|n| at_ms(from + n)).collect(),
        missed: None,
        next: NextRun::At(at_ms(from + 1000)),
        closed: None,
        calendars: 0,
    }
}

fn fire(items: Vec<FireItem>) -> Command {
    Command::Fire { leader_since: Timestamp::EPOCH, items }
}

fn expire(session: SessionId, opened_at_position: AttemptToken, silent_ms: u64) -> Command {
    Command::SessionExpire { session, opened_at_position, silent_ms }
}

/// The report of an attempt that started and succeeded at `at`.
fn report_success(
    run: RunId,
    token: AttemptToken,
    session: SessionId,
    at: Timestamp,
) -> CommandWithOrigin {
    CommandWithOrigin::from_leader(Command::Complete {
        run,
        token,
        session,
        position: None,
        result: Box::new(RunResult::new(Verdict::Success, at, at)),
    })
}

#[track_caller]
fn assert_changes_at_most(changes: usize, changes_max: usize) {
    assert!(changes <= changes_max, "{changes} changes in one entry");
}

fn dequeue(task: TaskId) -> Command {
    Command::Dequeue { task: TaskRef::Id(task), kill: false }
}

/// Repeats a command until nothing is left. Returns how much was done, and in how many entries.
fn repeat_until_done(state: &mut State, command: &Command, changes_max: usize) -> (u64, u32) {
    let mut done = 0;
    let mut entries = 0;
    loop {
        let (reply, changes) = state.apply_one(command.clone());
        assert_changes_at_most(changes, changes_max);
        let Reply::Count { count, more } = reply else {
            panic!("{reply:?}");
        };
        assert!(count > 0, "each entry makes progress");
        done += count;
        entries += 1;
        if !more {
            return (done, entries);
        }
    }
}

// Tier: ci.
#[test]
fn retention_deletes_many_runs_in_several_entries() {
    let mut state = State::new();
    let tasks: Vec<TaskId> = (0..20).map(|_| state.add_task_with_max_runs()).collect();
    for task in &tasks {
        state.apply_one(dequeue(*task));
    }

    state.now += 30 * DAY_MS;
    let retain =
        Command::Retain { expired: tasks, oldest: Vec::new(), requests_until: Timestamp::EPOCH };
    let most = CHANGES_PER_COMMAND_MAX + ITEM_CHANGES_MAX;
    let (_, entries) = repeat_until_done(&mut state, &retain, most);
    assert!(entries > 1);

    // A task with more runs than one step deletes needs several.
    while state.meta().tasks > 0 {
        repeat_until_done(&mut state, &retain, most);
    }
    assert_eq!(state.meta().failed, 0);
    state.check();
}

#[test]
fn tasks_that_are_due_with_many_runs_are_fired_in_several_entries() {
    let mut state = State::new();
    let tasks: Vec<TaskId> = (0..150).map(|_| state.add_recurring_task(None)).collect();
    let items: Vec<FireItem> = tasks.iter().map(|task| full_fire_item(*task, 1000)).collect();
    state.now = 2000;
    let mut created = 0;
    for is_first in [true, false] {
        let (reply, changes) = state.apply_one(fire(items.clone()));
        assert_changes_at_most(changes, CHANGES_PER_COMMAND_MAX + ITEM_CHANGES_MAX);
        let Reply::Fired { runs, refused, .. } = reply else {
            panic!("{reply:?}");
        };
        assert!(refused > 0 && !runs.is_empty(), "first: {is_first}");
        created += runs.len();
    }
    assert_eq!(created, tasks.len() * RUNS_PER_TASK_FIRING_MAX);
    state.check();
}

#[test]
fn a_spool_with_large_operations_is_released_in_several_entries() {
    let mut state = State::new();
    let tasks: Vec<TaskId> = (0..8).map(|_| state.add_task_with_max_runs()).collect();
    state.apply_one(Command::Shutdown { message: String::new() });
    for task in tasks {
        state.apply_one(dequeue(task));
    }
    state.apply_one(Command::Start);
    let drain = state.drain_command(usize::MAX, 0);
    let (done, entries) =
        repeat_until_done(&mut state, &drain, CHANGES_PER_COMMAND_MAX + TASK_CHANGES_MAX);
    assert!(done == 8 && entries > 1, "{done} in {entries}");
    state.check();
}

#[test]
fn dependent_can_be_updated_at_the_limit_of_dependents() {
    let mut state = State::new();
    let parent = state.submit(Schedule::Now, Policy::default(), NextRun::At(at_ms(1000)));
    for _ in 0..DEPENDENTS_MAX {
        state.add_dependent(parent, false);
    }

    let schedule = Schedule::After {
        parents: vec![TaskRef::Id(parent)],
        on: RequiredOutcome::default(),
        each: false,
    };
    let (reply, _) = state.apply_one(Command::Update {
        task: TaskRef::Id(TaskId(parent.0 + 1)),
        generation: 1,
        spec: Box::new(TaskSpec::new(schedule, EncodedAction::default())),
        policy: Box::default(),
        next: Some(NextRun::Never),
        due: None,
    });

    assert!(matches!(reply, Reply::Task { next: NextRun::Never, .. }), "{reply:?}");
    state.check();
}

#[test]
fn tasks_from_the_spool_cannot_exceed_the_limit_of_dependents() {
    let mut state = State::new();
    let parent = state.submit(Schedule::Now, Policy::default(), NextRun::At(at_ms(1000)));
    state.apply_one(Command::Shutdown { message: String::new() });
    for _ in 0..=DEPENDENTS_MAX {
        state.add_dependent(parent, false);
    }
    state.apply_one(Command::Start);
    for _ in 0..DEPENDENTS_MAX.div_ceil(ITEMS_PER_COMMAND_MAX as u32) {
        state.apply_one(state.drain_command(ITEMS_PER_COMMAND_MAX, 1));
    }
    assert_eq!(state.meta().waiting, 1, "the last one is due, in order to fail");
    state.apply_one(dequeue(parent));
    assert_eq!(state.meta().waiting, u64::from(DEPENDENTS_MAX) + 1);
    state.check();
}

#[test]
fn overdue_runs_with_many_dependents_are_stopped_in_several_entries() {
    let mut state = State::new();
    let runs = state.add_task_with_dependents(Some(1000), 50);
    state.now += 10_000;
    let due = Command::Due { runs: runs.clone() };
    let (reply, changes) = state.apply_one(due.clone());
    assert_changes_at_most(changes, CHANGES_PER_COMMAND_MAX + ITEM_CHANGES_MAX);
    let Reply::Count { count: first, more: true } = reply else {
        panic!("{reply:?}");
    };
    // Those that have ended do not count again.
    let (Reply::Count { count, more: false }, _) = state.apply_one(due) else {
        panic!("more than two entries");
    };
    assert_eq!(first + count, runs.len() as u64);
    state.check();
}

// Tier: ci.
#[test]
fn session_expiry_with_many_dependents_spans_several_entries() {
    let mut state = State::new();
    let runs = state.add_task_with_dependents(None, 100);
    let (session, opened_at_position, _) = state.open_session(&[]);
    state.assign(&runs, session);
    let cancel =
        runs.iter().map(|run| CommandWithOrigin::from_leader(Command::Cancel { run: *run }));
    state.apply(cancel.collect());
    let expire = expire(session, opened_at_position, u64::MAX);
    let (done, entries) =
        repeat_until_done(&mut state, &expire, CHANGES_PER_COMMAND_MAX + ITEM_CHANGES_MAX);
    assert!(done == runs.len() as u64 && entries > 1, "{done} in {entries}");
    state.check();
}

#[test]
fn session_expiry_resumes_after_runs_with_unexpired_leases() {
    let mut state = State::new();
    let policy =
        Policy { lease_ms: Some(60_000), overlap: OverlapPolicy::Allow, ..Policy::default() };
    let task = state.submit(Schedule::Manual, policy, NextRun::Never);
    let trigger = || {
        CommandWithOrigin::from_leader(Command::Trigger {
            task: TaskRef::Id(task),
            params: Vec::new(),
        })
    };
    state.apply((0..LIVE_RUNS_MAX).map(|_| trigger()).collect());

    let runs: Vec<RunId> = (1..=LIVE_RUNS_MAX as u64).map(|n| RunId::new(task, n)).collect();
    let (session, opened_at_position, _) = state.open_session(&[]);
    let held = state.assign(&runs, session);
    let granted = RUNS_PER_SESSION_EXPIRY_MAX + 10;
    let grant = |&(run, token): &(RunId, AttemptToken)| {
        let position = None;
        CommandWithOrigin::from_leader(Command::Grant { run, token, session, position })
    };
    state.apply(held[..granted].iter().map(grant).collect());

    let first = RUNS_PER_SESSION_EXPIRY_MAX as u64;
    let rest = (runs.len() - granted) as u64;
    // The leases end between the two parts of the second pass, so a third one follows.
    for (silent_ms, count, more) in [
        (11_000, 0, true),
        (11_000, rest, false),
        (60_000, 0, true),
        (62_000, 10, true),
        (62_000, first, false),
    ] {
        let (reply, _) = state.apply_one(expire(session, opened_at_position, silent_ms));
        assert_eq!(reply, Reply::Count { count, more });
    }
    state.check();
}

#[test]
fn worker_reconnecting_during_expiry_keeps_unreclaimed_runs() {
    let mut state = State::new();
    let task = state.add_task_with_max_runs();
    let runs: Vec<RunId> = (1..=LIVE_RUNS_MAX as u64).map(|n| RunId::new(task, n)).collect();
    let (session, opened_at_position, _) = state.open_session(&[]);
    let held = state.assign(&runs, session);

    let expire = expire(session, opened_at_position, u64::MAX);
    let (Reply::Count { more: true, .. }, _) = state.apply_one(expire.clone()) else {
        panic!("expired in one entry");
    };

    let mut expected = vec![HeldAttemptAction::Stale; RUNS_PER_SESSION_EXPIRY_MAX];
    expected.resize(runs.len(), HeldAttemptAction::Continue);
    // The worker may lose its connection again, and the rest of the expiry comes late.
    for _ in 0..2 {
        let (reopened, _, dispositions) = state.open_session(&held);
        assert!(reopened == session && dispositions == expected, "{dispositions:?}");
        let (replies, _) = state.apply(vec![CommandWithOrigin::from_leader(expire.clone())]);
        assert!(matches!(replies[..], [Err(Rejection::WrongState { .. })]), "{replies:?}");
    }

    assert_eq!(state.meta().running, (runs.len() - RUNS_PER_SESSION_EXPIRY_MAX) as u64);
    state.check();
}

// Tier: ci.
#[test]
fn run_reports_with_many_dependents_are_recorded_in_several_entries() {
    let mut state = State::new();
    let runs = state.add_task_with_dependents(None, 200);
    let (session, ..) = state.open_session(&[]);
    let report = |(run, token)| report_success(run, token, session, at_ms(1000));
    let mut reports: Vec<CommandWithOrigin> =
        state.assign(&runs, session).into_iter().map(report).collect();

    let (replies, _) = state.apply(reports.clone());
    let recorded = replies.iter().take_while(|reply| reply.is_ok()).count();
    assert!(recorded > 0 && recorded < runs.len(), "{recorded} in one entry");
    for reply in &replies[recorded..] {
        assert!(matches!(reply, Err(Rejection::Overloaded { .. })), "{reply:?}");
    }

    let (replies, _) = state.apply(reports.split_off(recorded));
    for reply in replies {
        assert_eq!(reply, Ok(Reply::Completed { current: true }));
    }
    assert_eq!(state.meta().running, 0);
    state.check();
}

#[test]
fn large_parameters_for_many_followers_are_copied_in_several_entries() {
    let mut state = State::new();
    let policy = Policy { overlap: OverlapPolicy::Allow, ..Policy::default() };
    let task = state.submit(Schedule::Manual, policy, NextRun::Never);
    for _ in 0..DEPENDENTS_MAX {
        state.add_dependent(task, true);
    }

    let params = |count: usize| -> Vec<_> {
        (0..count).map(|n| (format!("P{n}"), "x".repeat(4000))).collect()
    };
    assert!(crate::task::validate::validate_trigger_params(&params(4)).is_ok());
    assert!(crate::task::validate::validate_trigger_params(&params(5)).is_err());

    let runs: Vec<RunId> = (1..=10).map(|n| RunId::new(task, n)).collect();
    for _ in &runs {
        let task = TaskRef::Id(task);
        let params = params(4);
        state.apply_one(Command::Trigger { task, params });
    }

    let (session, ..) = state.open_session(&[]);
    let report = |(run, token)| report_success(run, token, session, at_ms(1000));
    let reports = state.assign(&runs, session).into_iter().map(report).collect();
    let (replies, _) = state.apply(reports);

    // Each report writes 16 MB.
    let recorded = replies.iter().filter(|reply| reply.is_ok()).count();
    assert!((1..=7).contains(&recorded), "{recorded} in one entry");
}

// Tier: ci.
#[test]
fn requests_beyond_the_limit_of_an_entry_are_refused_and_can_be_repeated() {
    let mut state = State::new();
    let tasks: Vec<TaskId> = (0..25).map(|_| state.add_task_with_max_runs()).collect();
    let requests: Vec<CommandWithOrigin> = (0..)
        .zip(&tasks)
        .map(|(nonce, task)| CommandWithOrigin {
            request: Some(RequestKey::Client { expires_at: at_ms(60_000), nonce }),
            ..CommandWithOrigin::from_leader(dequeue(*task))
        })
        .collect();

    let (replies, changes) = state.apply(requests.clone());
    assert_changes_at_most(changes, ENTRY_CHANGES_MAX + TASK_CHANGES_MAX);
    let refused: Vec<&Rejection> =
        replies.iter().filter_map(|reply| reply.as_ref().err()).collect();
    assert!(!refused.is_empty() && refused.len() < tasks.len());
    assert!(
        refused.iter().all(|reject| matches!(reject, Rejection::Overloaded { .. })),
        "{refused:?}"
    );

    let (replies, _) = state.apply(requests);
    assert!(replies.iter().all(Result::is_ok), "{replies:?}");
    state.check();
}

// Tier: ci.
#[test]
fn a_run_with_a_full_history_costs_a_few_reads_and_no_scan() {
    const TASKS: usize = 100;
    let mut state = State::new();
    let tasks: Vec<TaskId> = (0..TASKS).map(|_| state.add_recurring_task(None)).collect();
    let (session, ..) = state.open_session(&[]);

    let mut cost = ((0, 0), 0);
    for round in 0..=Policy::default().retention.finished_max {
        state.reads.take();
        let now = state.now;
        let once =
            |task: &TaskId| FireItem { runs: vec![at_ms(now)], ..full_fire_item(*task, now) };
        let runs: Vec<RunId> =
            tasks.iter().map(|task| RunId::new(*task, u64::from(round) + 1)).collect();
        let items = runs.iter().map(|run| AssignItem::new(*run, session)).collect();
        let start = [fire(tasks.iter().map(once).collect()), Command::Assign { items }];
        let (mut replies, started) = state.apply(start.map(CommandWithOrigin::from_leader).into());
        let Some(Ok(Reply::Assigned(tokens))) = replies.pop() else {
            panic!("not assigned");
        };

        let complete = |(run, token): (RunId, Option<AttemptToken>)| {
            report_success(run, token.unwrap(), session, at_ms(now))
        };
        let (_, ended) = state.apply(runs.into_iter().zip(tokens).map(complete).collect());

        let (gets, scans) = state.reads.get();
        cost = ((gets / TASKS, scans), (started + ended) / TASKS);
        state.now += 1000;
    }

    // Six writes put and delete the keys of an unfinished run. They cancel out in the write-back
    // buffer.
    assert_eq!(cost, ((5, 0), 18), "(reads of a run, scans of all), writes of a run");
}

/// Gives occurrences an outcome, in this order: `Finished` or `Failed`.
fn end_occurrences(
    state: &mut State,
    task: TaskId,
    session: SessionId,
    outcomes: &[(Timestamp, OccurrenceOutcome)],
) {
    let backfill = Command::Backfill {
        task: TaskRef::Id(task),
        generation: 1,
        times: outcomes.iter().map(|(at, _)| *at).collect(),
        at_once: true,
        repeat: true,
    };
    let (Reply::Backfilled { runs, .. }, _) = state.apply_one(backfill) else {
        panic!("not backfilled");
    };

    let runs: Vec<RunId> = runs.into_iter().map(|(run, _)| run).collect();
    for ((run, token), (at, outcome)) in state.assign(&runs, session).into_iter().zip(outcomes) {
        let verdict = match outcome {
            OccurrenceOutcome::Finished => Verdict::Success,
            _ => Verdict::Failure { reason: String::new() },
        };
        state.apply_one(Command::Complete {
            run,
            token,
            session,
            position: None,
            result: Box::new(RunResult::new(verdict, *at, *at)),
        });
    }
}

fn outcome_bytes(state: &State) -> usize {
    let records = state.tables.scan(Table::Outcomes, &[], &[0xff], usize::MAX).unwrap();
    records.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[test]
fn outcomes_in_any_order_match_a_plain_map() {
    let mut state = State::new();
    let task = state.add_recurring_task(None);
    let session = state.open_session(&[]).0;

    let mut expected = std::collections::BTreeMap::new();
    for round in 0..6u64 {
        let pick = |n: u64| {
            let random = crate::hash::splitmix64_finalize(round * 1000 + n);
            let outcome = [OccurrenceOutcome::Finished, OccurrenceOutcome::Failed]
                [usize::from(random >> 62 == 0)];
            (at_ms((random % 800) as i64), outcome)
        };
        let outcomes: Vec<_> = (0..200).map(pick).collect();
        end_occurrences(&mut state, task, session, &outcomes);
        expected.extend(outcomes);

        for at in (0..800).map(at_ms) {
            assert_eq!(
                outcome_at(&state.tables, task, at).unwrap(),
                expected.get(&at).copied(),
                "{at}"
            );
        }
    }

    let listed = list_outcomes(&state.tables, task, at_ms(400)).unwrap().spans;
    let count: u64 = listed.iter().map(|span| span.count).sum();
    assert_eq!(count, expected.range(..=at_ms(400)).count() as u64);
    state.check();
}

#[test]
fn outcomes_take_ten_bytes_at_worst_and_stay_for_400_days() {
    let mut state = State::new();
    let task = state.add_recurring_task(None);
    let session = state.open_session(&[]).0;
    let add_minutes = |state: &mut State, count: i64| {
        let outcome =
            |n: i64| [OccurrenceOutcome::Finished, OccurrenceOutcome::Failed][(n % 2) as usize];
        let minute = |n: i64| (at_ms(state.now + n * 60_000 + n * n % 50_000), outcome(n));
        let outcomes: Vec<_> = (0..count).map(minute).collect();
        state.now += count * 60_000;
        end_occurrences(state, task, session, &outcomes);
        outcomes[0].0
    };

    state.now = 20_000 * DAY_MS;
    let first = add_minutes(&mut state, 1000);
    assert!(outcome_bytes(&state) <= 10_000, "{}", outcome_bytes(&state));

    for (days, expected) in [(399, Some(OccurrenceOutcome::Finished)), (2, None)] {
        state.now += days * DAY_MS;
        add_minutes(&mut state, 100);
        assert_eq!(outcome_at(&state.tables, task, first).unwrap(), expected);
    }
    state.check();
}

#[test]
fn kept_runs_and_named_tasks_give_the_janitor_no_work() {
    let mut state = State::new();
    let task = state.add_recurring_task(None);
    let session = state.open_session(&[]).0;
    let outcomes = [(at_ms(1), OccurrenceOutcome::Finished), (at_ms(2), OccurrenceOutcome::Failed)];
    end_occurrences(&mut state, task, session, &outcomes);

    let spec = TaskSpec {
        name: Some("once".into()),
        ..TaskSpec::new(Schedule::Now, EncodedAction::default())
    };
    state.apply_one(Command::Submit {
        spec: Box::new(spec),
        policy: Box::default(),
        first: NextRun::Never,
    });
    let run = RunId::new(TaskId(2), 1);
    state.apply_one(Command::Cancel { run });

    state.now += 30 * DAY_MS;
    state.apply_one(Command::Retain {
        expired: vec![task, run.task],
        oldest: Vec::new(),
        requests_until: Timestamp::EPOCH,
    });

    let meta = state.meta();
    assert_eq!((meta.tasks, meta.finished, meta.failed, meta.ended_tasks), (2, 1, 2, 0));
    let (from, to) = keys::Expiry::until(at_ms(state.now + 9999 * DAY_MS));
    assert_eq!(state.tables.scan(Table::Ended, &from, &to, 1).unwrap(), []);
    state.check();
}

// Tier: ci.
#[test]
fn backlog_behind_a_rate_costs_nothing_while_it_waits() {
    let mut state = State::new();
    let (session, ..) = state.open_session(&[]);
    let mut spec = Box::new(TaskSpec::new(Schedule::Now, EncodedAction::default()));
    spec.policy = crate::task::PolicySpec::parse([("group", "g"), ("rate", "10/s")]).unwrap();
    let policy = Box::new(spec.resolve_policy(&Policy::default()).unwrap());
    let first = NextRun::Never;
    let submit = CommandWithOrigin::from_leader(Command::Submit { spec, policy, first });

    for _ in 0..100 {
        state.apply(vec![submit.clone(); 1000]);
    }
    assert!(state.reads.take().1 < 10, "an arrival does not scan the backlog");

    let run = |task| RunId::new(TaskId(task), 1);
    for first in [1, 11, 21] {
        assert_eq!((state.meta().ready, state.meta().delayed), (10, 100_000 - 9 - first));
        let items = (first..first + 10).map(|task| AssignItem::new(run(task), session)).collect();
        state.apply_one(Command::Assign { items });
        assert_eq!((state.meta().ready, state.tables.dump(Table::Waiting).len()), (0, 1));

        state.now += 1000;
        let (_, changes) = state.apply_one(Command::Due { runs: vec![run(first + 10)] });
        let (gets, scans) = state.reads.take();
        assert!(changes < 50 && gets + scans < 100, "{changes} {gets} {scans}");
    }
}
