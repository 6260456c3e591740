//! Checks the invariants of the state, with one function per invariant. The check reads the whole state. Tests, the simulation and
//! operators run it.
//!
//! Indexes and counters are derived from the records, so most checks recompute them and compare the result with the stored values. A
//! [`Checker`] keeps the decoded state in memory, which makes it cheap enough to check after every step. Nothing here repairs a state.

mod audit;

pub use audit::check_audit;

use crate::access::{AccessToken, ClusterKeyRecord, Namespace, Principal, Provider, Secret};
use crate::alerts::problem::{Problem, ProblemKind};
use crate::apply::{
    failed_in_queue_key, job_key, local_task_key, need_keys, needed_by_keys, run_index_keys, task_expiry_key,
    task_index_key, task_list_sort_times,
};
use crate::calendar::{Calendar, SourceStatus, calendars_in_use};
use crate::command::SpoolOp;
use crate::error::StorageFault;
use crate::history::minute::MinuteTotals;
use crate::history::outcomes::OutcomeRecord;
use crate::ids::{RunId, TaskId};
use crate::jobs::calls::FailureCause;
use crate::jobs::{CallStage, Lane};
use crate::limits::ADMITTED_CALLS_MAX;
use crate::run::WaitReason::{Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor};
use crate::run::children::Children;
use crate::run::queue::QueueCounts;
use crate::run::rate::StartLog;
use crate::run::steps::{Step, Subtask, SubtaskOutcome};
use crate::run::{Run, RunState};
use crate::tables::codec::Kind;
use crate::tables::{
    Change, GroupCapacity, Key, KeyPrefix, SchedulerMetadata, Table, TaskList, View, decode_record, decode_run, keys,
    read_record, record_kind,
};
use crate::task::{NextRun, Task, TaskState, TaskStatus};
use crate::workers::session::{AbsentWorker, Session};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

/// All records of a state, decoded.
#[derive(Clone, PartialEq, Default)]
struct State {
    meta: SchedulerMetadata,
    tasks: BTreeMap<TaskId, Task>,
    statuses: BTreeMap<TaskId, TaskStatus>,
    runs: BTreeMap<RunId, Run>,
    spool: BTreeMap<u64, SpoolOp>,
    sessions: BTreeMap<crate::ids::SessionId, Session>,
    /// Absent workers. Like every map here with `Vec<u8>` keys, this map is keyed by the record's encoded storage key.
    absent: BTreeMap<Vec<u8>, AbsentWorker>,
    groups: BTreeMap<Vec<u8>, GroupCapacity>,
    start_logs: BTreeMap<Vec<u8>, StartLog>,
    queues: BTreeMap<Vec<u8>, QueueCounts>,
    calendars: BTreeMap<Vec<u8>, Calendar>,
    calendar_counts: BTreeMap<Vec<u8>, u64>,
    tokens: BTreeMap<u64, AccessToken>,
    task_counts: BTreeMap<Vec<u8>, u64>,
    lanes: BTreeMap<(TaskId, u64), Lane>,
    causes: BTreeMap<(TaskId, u32), FailureCause>,
    backlog_bytes: BTreeMap<Vec<u8>, u64>,
    call_keys: BTreeMap<Vec<u8>, Vec<u64>>,
    steps: BTreeMap<Vec<u8>, Step>,
    subtasks: BTreeMap<Vec<u8>, Subtask>,
    /// The keys of each table.
    indexes: [BTreeSet<Vec<u8>>; Table::ALL.len()],
}

/// Returns a description of each violated invariant.
///
/// # Errors
/// Fails if the tables cannot be read or a record cannot be decoded.
pub fn check(view: &impl View) -> Result<Vec<String>, StorageFault> {
    Ok([Checker::read(view)?.findings(), check_problems(view)?].concat())
}

/// Checks that the counters of problems are right, and that a task is reported as failing only while it fails.
fn check_problems(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let meta = SchedulerMetadata::read(view)?;
    let (mut counts, mut findings) = (ProblemKind::ALL.map(|_| 0), Vec::new());
    for Problem { id, report, .. } in keys::Problem::prefix().values(view, usize::MAX)? {
        counts[id.kind as usize] += 1;
        if let (ProblemKind::Failing | ProblemKind::Missed, Some(task)) = (id.kind, report.task) {
            let status: Option<TaskStatus> = read_record(view, &Key::Status(task))?;
            let status = status.filter(|status| status.state != TaskState::Terminated);
            if status.is_none_or(|status| id.kind == ProblemKind::Failing && status.failing_since().is_none()) {
                findings.push(format!("problem {id} is open, but its task is well or gone"));
            }
        }
    }
    if counts != meta.problems {
        findings.push(format!("counters of problems are {:?}, expected {counts:?}", meta.problems));
    }
    Ok(findings)
}

/// Checks the invariants of a state as it changes. The checker keeps its own copy of the state, so it only needs to read the changes.
#[derive(Clone, PartialEq, Default)]
pub struct Checker(State);

impl Checker {
    /// Reads a state.
    ///
    /// # Errors
    /// Fails if the tables cannot be read or a record cannot be decoded.
    pub fn read(view: &impl View) -> Result<Self, StorageFault> {
        State::read(view).map(Self)
    }

    /// Applies a change to the checker's copy of the state. `before` is the state before the change. It is needed to find the keys in a
    /// deleted range.
    ///
    /// # Errors
    /// Fails if the tables cannot be read or a record cannot be decoded.
    pub fn apply_change(&mut self, before: &impl View, change: &Change) -> Result<(), StorageFault> {
        match change {
            Change::Put { table, key, value } => self.0.set(*table, key, Some(value)),
            Change::Delete { table, key } => self.0.set(*table, key, None),
            Change::DeleteRange { table, from, to } => {
                let gone = before.scan(*table, from, to, usize::MAX)?;
                gone.iter().try_for_each(|(key, _)| self.0.set(*table, key, None))
            }
        }
    }

    /// Returns a description of each violated invariant.
    pub fn findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        for invariant in INVARIANTS {
            invariant(&self.0, &mut findings);
        }
        findings
    }
}

type Invariant = fn(&State, &mut Vec<String>);

const INVARIANTS: [Invariant; 33] = [
    indexes_match_records,
    counters_match_records,
    tasks_list_their_unfinished_runs,
    tasks_list_their_lost_runs,
    tasks_list_their_yielding_runs,
    parents_count_their_children,
    children_wait_only_for_a_reason,
    retention_reaches_every_ended_run,
    tasks_count_their_outcome_records,
    deferred_runs_wait_for_a_live_run,
    task_states_fit_their_runs,
    due_runs_of_paused_tasks_are_paused,
    assigned_runs_have_a_session,
    journals_belong_to_one_session,
    tokens_list_their_absent_workers,
    spool_has_no_gaps,
    revisions_belong_to_a_task,
    names_belong_to_one_task,
    group_counters_match_runs,
    start_logs_expire,
    queues_count_their_jobs,
    upstreams_list_waiting_tasks,
    needs_are_indexed_and_hold_runs_back,
    tasks_list_the_runs_to_follow,
    calendars_list_their_tasks,
    sources_have_a_status,
    task_list_indexes_match_tasks,
    access_records_are_indexed,
    namespaces_count_their_tasks,
    jobs_count_their_calls,
    jobs_leave_no_work_undone,
    keys_list_their_calls,
    steps_match_their_runs,
];

/// Checks that each task and run has exactly the index entries that follow from its record, and that each label is indexed. Large
/// arguments and results of calls are checked like index entries.
fn indexes_match_records(state: &State, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    let mut expect = |key: Key<'_>, what: String| {
        expected.insert((key.table(), key.encode()));
        if !state.index(key.table()).contains(&key.encode()) {
            findings.push(format!("{what} is missing from table {}", key.table().name()));
        }
    };
    for (id, status) in &state.statuses {
        for key in task_index_key(*id, status)
            .into_iter()
            .chain(task_expiry_key(*id, status))
            .chain(failed_in_queue_key(*id, status))
            .chain(job_key(*id, status))
            .chain(local_task_key(*id, status))
        {
            expect(key, format!("task {id}"));
        }
    }
    for (id, run) in &state.runs {
        let arguments = run.has_arguments_record().then_some(Key::Arguments(*id));
        let result = run.call.as_ref().and_then(|call| call.has_large_result.then_some(Key::LargeResult(*id)));
        for key in run_index_keys(run).into_iter().chain([arguments, result]).flatten() {
            expect(key, format!("run {id}"));
        }
    }
    for (id, task) in &state.tasks {
        for (label, value) in &task.spec.labels {
            expect(Key::Label(&task.spec.namespace, label, value, *id), format!("label {label} of task {id}"));
        }
    }
    for table in [
        Table::Waiting,
        Table::Ready,
        Table::Running,
        Table::Ended,
        Table::Groups,
        Table::Calls,
        Table::Backlog,
        Table::Payloads,
    ] {
        // In the table `Groups`, check only the entries for blocked runs, because other invariants cover the remaining entries.
        for key in
            state.index(table).iter().filter(|key| table != Table::Groups || keys::Blocked::decode(key).is_some())
        {
            if !expected.contains(&(table, key.clone())) {
                findings.push(format!("table {} has entry {key:02x?}, which belongs to no record", table.name()));
            }
        }
    }
}

/// Checks that each step belongs to a run that counts it, that a gather counts its subtasks, and that no run waits for something that is
/// over.
fn steps_match_their_runs(state: &State, findings: &mut Vec<String>) {
    let mut records = 0;
    for (id, run, summary) in state.runs.iter().filter_map(|(id, run)| Some((*id, run, run.steps.as_ref()?))) {
        let (mut count, mut bytes, mut open) = (0, 0, BTreeMap::new());
        for step in state.keys(keys::Step::with(id)).map(|key| &state.steps[key]) {
            let mut expected = Step { total: 0, ended: 0, failed: 0, result_bytes: 0, ..step.clone() };
            for Subtask { run, outcome } in
                state.keys(keys::Subtask::with(id).with(&step.name)).map(|key| &state.subtasks[key])
            {
                expected.total += 1;
                let actual = (*outcome == SubtaskOutcome::Open).then(|| SubtaskOutcome::of(state.runs.get(run)));
                expected.count(actual.as_ref().unwrap_or(outcome), 1);
            }
            expected.close_if_over(crate::Timestamp::MIN);
            findings.extend(
                (expected != *step).then(|| format!("step {:?} of run {id} miscounts its subtasks", step.name)),
            );
            open.extend(step.suspends().then(|| (step.name.clone(), step.until)));
            (count, bytes, records) = (count + 1, bytes + step.bytes(), records + 1 + step.total as usize);
        }
        let oversleeps = run.is_suspended() && run.awaited_step().is_none_or(|(_, name)| !open.contains_key(name));
        if oversleeps || (summary.count, summary.bytes, &summary.open) != (count, bytes, &open) {
            findings.push(format!("run {id} does not match its steps"));
        }
    }
    findings.extend((records != state.index(Table::Steps).len()).then(|| "some steps belong to no run".to_owned()));
}

/// Checks that each stored counter equals the actual number of records.
fn counters_match_records(state: &State, findings: &mut Vec<String>) {
    let counted = || state.runs.values().filter(|run| run.child.is_none() || !run.state.is_terminal());
    let runs = |wanted: fn(&RunState) -> bool| counted().filter(|run| wanted(&run.state)).count() as u64;
    let task_keys = || state.statuses.iter().filter_map(|(id, status)| task_index_key(*id, status));
    let waiting = task_keys().filter(|key| matches!(key, Key::Waiting(..))).count() as u64;
    let ended = task_keys().filter(|key| matches!(key, Key::EndedTask(..))).count() as u64;
    let named = task_keys().filter(|key| matches!(key, Key::NamedEndedTask(..))).count() as u64;
    let meta = &state.meta;
    let counts = [
        ("named ended tasks", meta.named_ended_tasks, named),
        ("ended tasks", meta.ended_tasks, ended),
        ("tasks", meta.tasks, state.statuses.len() as u64),
        ("waiting", meta.waiting, waiting),
        ("ready", meta.ready, runs(|s| s.is_ready())),
        ("delayed", meta.delayed, runs(|s| s.is_pending() && !s.is_ready())),
        ("running", meta.running, runs(|s| s.current_attempt_and_session().is_some())),
        ("lost", meta.lost, runs(|s| s.is_lost())),
        ("finished", meta.finished, runs(|s| matches!(s, RunState::Finished))),
        ("failed", meta.failed, runs(|s| matches!(s, RunState::Failed | RunState::Terminated))),
        ("sessions", meta.sessions, state.sessions.len() as u64),
        ("slots", meta.slots, state.sessions.values().map(|session| session.user_slots()).sum()),
        ("spooled", meta.spool_len(), state.spool.len() as u64),
        ("tokens", meta.access_tokens, state.tokens.len() as u64),
        ("namespaces", meta.namespaces, state.keys(keys::Namespace::prefix()).count() as u64),
        ("secrets", meta.secrets, state.keys(keys::Secret::prefix()).count() as u64),
    ];
    for (name, counted, actual) in counts {
        if counted != actual {
            findings.push(format!("counter {name} is {counted}, expected {actual}"));
        }
    }
    for (id, status) in &state.statuses {
        let of_task =
            |wanted: fn(&RunState) -> bool| state.runs_of(*id).filter(|run| wanted(&run.state)).count() as u32;
        let finished = of_task(|s| matches!(s, RunState::Finished));
        let failed = of_task(|s| matches!(s, RunState::Failed | RunState::Terminated));
        if (finished, failed) != (status.finished_kept, status.failed_kept) {
            findings.push(format!(
                "task {id} counts {}+{} ended runs, expected {finished}+{failed}",
                status.finished_kept, status.failed_kept
            ));
        }
    }
}

/// Checks that each unfinished run is in exactly one of its task's two lists, `live` and `deferred`. Ended runs, lost runs, child runs
/// and calls must be in neither list.
fn tasks_list_their_unfinished_runs(state: &State, findings: &mut Vec<String>) {
    let mut listed: BTreeMap<RunId, bool> = BTreeMap::new();
    for (id, status) in &state.statuses {
        let lists = status.live.iter().map(|n| (*n, false)).chain(status.deferred.iter().map(|n| (*n, true)));
        for (number, held) in lists {
            if listed.insert(RunId::new(*id, number), held).is_some() {
                findings.push(format!("run {id}:{number} is listed twice by its task"));
            }
        }
    }
    for (id, run) in &state.runs {
        let expected = match run.state {
            state if state.is_terminal() || !is_listed_by_task(run) => None,
            RunState::Pending(Deferred) => Some(true),
            RunState::Lost { .. } => None,
            _ => Some(false),
        };
        if listed.remove(id) != expected {
            findings.push(format!("run {id} is {}, but its task does not list it accordingly", run.state.as_str()));
        }
    }
    for id in listed.keys() {
        findings.push(format!("run {id} is listed by its task but has no record"));
    }
}

/// Checks that each task's list of lost runs is complete and correct.
fn tasks_list_their_lost_runs(state: &State, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let actual: Vec<_> = state.runs_of(*id).filter(|run| run.state.is_lost()).map(|run| run.id.number).collect();
        if status.lost != actual {
            findings.push(format!("task {id} lists lost runs {:?}, expected {actual:?}", status.lost));
        }
    }
}

/// Checks that a task's `yielding` list contains exactly the unfinished runs that give way to the task's other runs. Also checks that
/// `turn`, if set, names a live run.
fn tasks_list_their_yielding_runs(state: &State, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let runs = state.runs_of(*id).filter(|run| run.origin.yields() && !run.state.is_terminal());
        let (listed, turn) = (&status.yielding, status.turn);
        if !runs.map(|run| &run.id.number).eq(listed) || turn.is_some_and(|turn| !status.live.contains(&turn)) {
            findings.push(format!("task {id} has wrong yielding runs {listed:?} or turn {turn:?}"));
        }
    }
}

/// Checks that a parent run has exactly one child run per selected worker, and that the parent's counters match its children. The parent
/// must be `Expanded` if and only if some child has not ended. A child may only be assigned to the worker that it was created for.
fn parents_count_their_children(state: &State, findings: &mut Vec<String>) {
    let mut families: BTreeMap<RunId, Vec<&Run>> = BTreeMap::new();
    for (id, run) in &state.runs {
        let Some(parent) = run.parent() else { continue };
        families.entry(parent).or_default().push(run);
        if run.attempts.iter().any(|attempt| run.required_worker() != Some(&attempt.worker)) {
            findings.push(format!("child {id} was assigned to another worker than its own"));
        }
    }
    for (id, run) in &state.runs {
        let (counted, children) = (run.children.unwrap_or_default(), families.remove(id).unwrap_or_default());
        let mut actual = Children {
            first: counted.first,
            total: children.len() as u32,
            stop_after: counted.stop_after,
            is_stopped: counted.is_stopped,
            ..Children::default()
        };
        for child in &children {
            if let Some(count) = actual.count_mut(child) {
                *count += 1;
            }
        }
        let is_in_order = children.is_sorted_by(|a, b| a.required_worker() < b.required_worker());
        if actual != counted || !is_in_order || !children.iter().map(|child| child.id.number).eq(counted.numbers()) {
            findings.push(format!("run {id} counts {counted:?}, expected one child per worker and {actual:?}"));
        }
        if (run.state == RunState::Expanded) == actual.have_ended() {
            findings.push(format!("run {id} is {:?} with children {actual:?}", run.state));
        }
    }
    for id in families.keys() {
        findings.push(format!("run {id} has children but no record"));
    }
}

/// Checks that a child run is deferred only if another child run for the same task and worker is ahead of it. Also checks that a child run
/// is ready or blocked only while its worker has an open session.
fn children_wait_only_for_a_reason(state: &State, findings: &mut Vec<String>) {
    let children = || state.runs.values().filter_map(|run| Some((run, run.required_worker()?)));
    let is_ahead = |run: &Run| {
        !run.state.is_terminal() && !matches!(run.state, RunState::Pending(Deferred) | RunState::Lost { .. })
    };
    let ahead: BTreeSet<_> =
        children().filter(|(run, _)| is_ahead(run)).map(|(run, worker)| (run.id.task, worker)).collect();
    let open = state.sessions.values().filter(|session| !session.closing);
    let present: BTreeSet<&str> = open.map(|session| session.worker.as_str()).collect();
    for (run, worker) in children() {
        let has_reason = match run.state {
            RunState::Pending(Deferred) => ahead.contains(&(run.id.task, worker)),
            RunState::Pending(Ready | Blocked) => present.contains(worker),
            _ => true,
        };
        if !has_reason {
            findings.push(format!("child {} is {:?}, which does not fit worker {worker}", run.id, run.state));
        }
    }
}

/// Checks that retention (the deletion of old runs) can reach every ended run. Retention starts at the run that the task records as its
/// oldest, so no ended run may have a lower number.
fn retention_reaches_every_ended_run(state: &State, findings: &mut Vec<String>) {
    for (id, run) in state.runs.iter().filter(|(_, run)| run.state.is_terminal() && is_listed_by_task(run)) {
        let status = state.statuses.get(&id.task);
        let oldest = status.and_then(|status| status.oldest[usize::from(run.state != RunState::Finished)]);
        if oldest.is_none_or(|oldest| oldest.number > id.number) {
            findings.push(format!("run {id} has ended, but retention starts at {oldest:?}"));
        }
    }
}

/// Checks that each outcome record belongs to an existing task, and that each task's `outcome_records` counter is right.
fn tasks_count_their_outcome_records(state: &State, findings: &mut Vec<String>) {
    let owners = state.index(Table::Outcomes).iter().map(|key| keys::Outcomes::decode(key).map(|(task, ..)| task));
    let counted = |(id, status): (&TaskId, &TaskStatus)| vec![Some(*id); status.outcome_records as usize];
    if !owners.eq(state.statuses.iter().flat_map(counted)) {
        findings.push("the records of outcomes differ from the counters of the tasks".to_owned());
    }
}

/// Checks that every task with deferred runs also has a live run.
fn deferred_runs_wait_for_a_live_run(state: &State, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        if !status.deferred.is_empty() && status.live.is_empty() {
            findings.push(format!("task {id} defers runs {:?} without a live run", status.deferred));
        }
    }
}

/// Checks that a due run is paused if and only if its task is paused. Calls wait in the backlog instead.
fn due_runs_of_paused_tasks_are_paused(state: &State, findings: &mut Vec<String>) {
    for (id, run) in &state.runs {
        let is_due = matches!(run.state, RunState::Pending(Ready | Blocked | Paused));
        let is_paused = state.statuses.get(&id.task).is_some_and(|task| task.pause.is_some());
        if is_due && run.call.is_none() && is_paused != (run.state == RunState::Pending(Paused)) {
            findings.push(format!("run {id} is {:?}, but the pause of its task is {is_paused}", run.state));
        }
    }
}

/// Checks that a task is RUNNING if and only if it has a live run, and that it has an end time if and only if it has ended.
fn task_states_fit_their_runs(state: &State, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let name = status.state.as_str();
        let alive = status.is_busy();
        let fits = match status.state {
            TaskState::Running => alive,
            TaskState::Terminated => true,
            TaskState::Queued | TaskState::Spooled | TaskState::Failed | TaskState::Finished => !alive,
        };
        if !fits {
            findings.push(format!("task {id} is {name} with live runs {:?}", status.live));
        }
        if status.state.is_ended() != status.ended_at.is_some() {
            findings.push(format!("task {id} is {name} with end time {:?}", status.ended_at));
        }
        if !state.tasks.contains_key(id) {
            findings.push(format!("task {id} has a state but no definition"));
        }
    }
    for id in state.tasks.keys().filter(|id| !state.statuses.contains_key(id)) {
        findings.push(format!("task {id} has a definition but no state"));
    }
}

/// Checks that the session of each assigned run exists. Without the session, the run's lease could never expire.
fn assigned_runs_have_a_session(state: &State, findings: &mut Vec<String>) {
    for (id, run) in &state.runs {
        if let Some((_, session)) = run.state.current_attempt_and_session()
            && !state.sessions.contains_key(&session)
        {
            findings.push(format!("run {id} is assigned to session {session}, which does not exist"));
        }
    }
}

/// Checks that no two sessions share a worker journal. If they did, runs could stay assigned to a worker's old session after the worker has
/// moved to a new session.
fn journals_belong_to_one_session(state: &State, findings: &mut Vec<String>) {
    let mut journals = BTreeSet::new();
    for (id, session) in &state.sessions {
        if !journals.insert(session.journal) {
            findings.push(format!("session {id} has the same journal as another one"));
        }
    }
}

/// Checks the index that lists absent workers by access token. Each absent worker must be listed under the access token that opened its
/// last session, and there must be no other entries.
fn tokens_list_their_absent_workers(state: &State, findings: &mut Vec<String>) {
    let entry = |absent: &AbsentWorker| match absent.session.principal {
        Principal::Token(id) => Some(Key::AbsentOfToken(id, absent.since, &absent.session.worker).encode()),
        Principal::Leader | Principal::Key { .. } => None,
    };
    let expected: BTreeSet<Vec<u8>> = state.absent.values().filter_map(entry).collect();
    if !state.keys(keys::AbsentOfToken::prefix()).eq(&expected) {
        findings.push("the index of absent workers by token differs from their records".to_owned());
    }
}

/// The spool is numbered from its head to its tail without gaps.
fn spool_has_no_gaps(state: &State, findings: &mut Vec<String>) {
    let expected = state.meta.spool_head..state.meta.spool_tail;
    if !state.spool.keys().copied().eq(expected.clone()) {
        findings.push(format!("the spool holds {:?}, expected {expected:?}", state.spool.keys()));
    }
}

/// Checks that each name in the name table belongs to exactly one task that is not terminated.
fn names_belong_to_one_task(state: &State, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    for (id, task) in &state.tasks {
        let terminated = state.statuses.get(id).is_some_and(|s| s.state == TaskState::Terminated);
        if let Some(name) = task.spec.name.as_deref().filter(|_| !terminated) {
            let key = Key::Name(&task.spec.namespace, name);
            if !expected.insert(key.encode()) {
                findings.push(format!("name {name:?} belongs to two tasks, one of them {id}"));
            }
        }
    }
    if state.index(Table::Names) != &expected {
        findings.push("the table of names differs from the names of the tasks".to_owned());
    }
}

/// Checks that a group's counters match its runs. A group may have blocked runs only while other runs use its capacity, or while a blocked
/// run has a rate limit timer.
fn group_counters_match_runs(state: &State, findings: &mut Vec<String>) {
    let mut expected: BTreeMap<Vec<u8>, GroupCapacity> = BTreeMap::new();
    let mut timed = BTreeSet::new();
    for run in state.runs.values() {
        let Some(group) = &run.policy.group else { continue };
        let key = Key::Group(&run.namespace, &group.name).encode();
        if run.state == RunState::Pending(Blocked) && run.rate_timer.is_some() {
            timed.insert(key.clone());
        }
        let room = expected.entry(key).or_default();
        room.reserved += u64::from(run.reserves_start());
        room.taken += u64::from(run.uses_capacity());
        room.blocked += u64::from(run.state == RunState::Pending(Blocked));
    }
    expected.retain(|_, room| *room != GroupCapacity::default());
    if expected != state.groups {
        findings.push(format!("groups count {:?}, expected {expected:?}", state.groups));
    }
    for (key, room) in &state.groups {
        if room.taken == 0 && room.blocked > 0 && !timed.contains(key) {
            findings.push(format!("{} runs are blocked by group {key:02x?}, which is empty", room.blocked));
        }
    }
}

/// Checks that each queue's counters match the actual numbers of jobs and runs in that queue.
fn queues_count_their_jobs(state: &State, findings: &mut Vec<String>) {
    let mut expected: BTreeMap<Vec<u8>, QueueCounts> = BTreeMap::new();
    let jobs = state.statuses.values().filter_map(TaskStatus::queue_counter);
    for (key, column) in jobs.chain(state.runs.values().filter_map(Run::queue_counter)) {
        expected.entry(key.encode()).or_default()[column as usize] += 1;
    }
    for (key, counts) in state.statuses.values().filter_map(TaskStatus::queue_counts_of_calls) {
        for (column, count) in counts.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            expected.entry(key.encode()).or_default()[column] += count;
        }
    }
    if expected != state.queues {
        findings.push(format!("queues count {:?}, expected {expected:?}", state.queues));
    }
}

/// Checks that each start log (a group's recent starts, kept for its rate limit) has exactly one entry in the expiry index.
fn start_logs_expire(state: &State, findings: &mut Vec<String>) {
    let expected: BTreeSet<_> = state
        .start_logs
        .iter()
        .filter_map(|(key, log)| {
            let (namespace, group) = keys::StartLog::decode(key)?;
            Some(Key::StartLogExpiry(log.expires_at(), namespace, group).encode())
        })
        .collect();
    if !state.keys(keys::StartLogExpiry::prefix()).eq(&expected) {
        findings.push("the expiries of start logs differ from the logs".to_owned());
    }
}

/// Checks that each upstream task lists and counts exactly the tasks that wait for it, and that no task waits for an upstream task that has
/// ended.
fn upstreams_list_waiting_tasks(state: &State, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    let mut counts: BTreeMap<TaskId, u32> = BTreeMap::new();
    for (id, status) in &state.statuses {
        if status.state == TaskState::Spooled {
            continue;
        }
        for upstream in &status.waits_for {
            expected.insert(Key::Dependent(*upstream, *id).encode());
            *counts.entry(*upstream).or_default() += 1;
            if state.statuses.get(upstream).is_none_or(|upstream| upstream.has_final_outcome()) {
                findings.push(format!("task {id} waits for task {upstream}, which has ended"));
            }
        }
    }
    if !state.keys(keys::Dependent::prefix()).eq(&expected) {
        findings.push("the index of waiting tasks differs from the tasks".to_owned());
    }
    for (id, status) in &state.statuses {
        let waiting = counts.get(id).copied().unwrap_or(0);
        if status.dependents != waiting {
            findings.push(format!("task {id} counts {} waiting tasks, expected {waiting}", status.dependents));
        }
    }
}

/// Checks that the indexes of needs (dependencies on other tasks' runs) match the tasks and runs. A run with unmet needs must have no
/// attempts, and must be in the state `Needing` once it is due.
fn needs_are_indexed_and_hold_runs_back(state: &State, findings: &mut Vec<String>) {
    let of_tasks = state.statuses.iter().flat_map(|(id, status)| needed_by_keys(*id, status));
    let mut expected: BTreeSet<Vec<u8>> = of_tasks.map(|key| key.encode()).collect();
    for (id, run) in &state.runs {
        expected.extend(need_keys(run).iter().map(Key::encode));
        let fits = match run.state {
            RunState::Pending(Needing { .. }) => run.has_unmet_needs(),
            RunState::Pending(Deferred | Delayed { .. }) | RunState::Failed | RunState::Terminated => true,
            _ => !run.has_unmet_needs(),
        };
        if !fits || run.has_unmet_needs() && run.attempts_count > 0 {
            findings.push(format!("run {id} is {:?} with needs {:?}", run.state, run.needs));
        }
    }
    let (from, to) = (keys::NeededBy::all().0, keys::Need::all().1);
    if !state.index(Table::Groups).range(from..to).eq(&expected) {
        findings.push("the indexes of needs differ from tasks and runs".to_owned());
    }
}

/// Checks that the stored copies of upstream runs match the `to_follow` ranges of the downstream tasks. For a task that has ended, this
/// range must be empty.
fn tasks_list_the_runs_to_follow(state: &State, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    for (id, status) in &state.statuses {
        expected.extend(status.to_follow.clone().map(|number| Key::Followed(*id, number).encode()));
        if status.state.is_ended() && !status.to_follow.is_empty() {
            findings.push(format!("task {id} has ended, but still has runs to follow"));
        }
    }
    if !state.keys(keys::Followed::prefix()).eq(&expected) {
        findings.push("the runs to follow differ from the lists of the tasks".to_owned());
    }
}

/// Checks that each calendar lists exactly the tasks that may still need it, and that no such task refers to a missing calendar. Also
/// checks the calendar counters.
fn calendars_list_their_tasks(state: &State, findings: &mut Vec<String>) {
    let mut uses = BTreeSet::new();
    for (id, status) in &state.statuses {
        for name in calendars_in_use(status) {
            uses.insert(Key::CalendarUse(&status.namespace, name, *id).encode());
            let known = Key::Calendar(&status.namespace, name).encode();
            if status.next != NextRun::Never && !state.calendars.contains_key(&known) {
                findings.push(format!("task {id} uses calendar {name:?}, which does not exist"));
            }
        }
    }
    if !state.keys(keys::CalendarUse::prefix()).eq(&uses) {
        findings.push("the index of calendar users differs from the tasks".to_owned());
    }
    let mut counts: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for (namespace, _) in state.calendars.keys().filter_map(|key| keys::Calendar::decode(key)) {
        *counts.entry(Key::CalendarCount(namespace).encode()).or_default() += 1;
    }
    if counts != state.calendar_counts || state.meta.calendars != state.calendars.len() as u64 {
        findings.push(format!(
            "calendar counters are {} in total and {:?}, expected {counts:?}",
            state.meta.calendars, state.calendar_counts
        ));
    }
}

/// Checks the stored revisions (earlier task definitions). Each must belong to an existing task, and must be at most `REVISIONS_MAX`
/// revisions behind the task's current definition.
fn revisions_belong_to_a_task(state: &State, findings: &mut Vec<String>) {
    for key in state.index(Table::Revisions) {
        let age = |id: RunId| state.tasks.get(&id.task)?.last_change().revision.checked_sub(id.number);
        if !matches!(decode_run(key).and_then(age), Some(1..=crate::limits::REVISIONS_MAX)) {
            findings.push(format!("the earlier definition {key:?} belongs to no task"));
        }
    }
}

/// Checks that a calendar has a `SourceStatus` record if and only if it has a source.
fn sources_have_a_status(state: &State, findings: &mut Vec<String>) {
    let with_source = state.calendars.iter().filter(|(_, calendar)| calendar.spec.source.is_some());
    let with_status = state.keys(keys::SourceStatus::prefix()).map(|key| keys::SourceStatus::decode(key));
    if !with_status.eq(with_source.map(|(key, _)| keys::Calendar::decode(key))) {
        findings.push("the records of readings differ from the calendars with a source".to_owned());
    }
}

/// Checks that each `TaskList` index contains exactly the tasks that belong in it. Such a task has two entries: one in the cluster-wide
/// list and one in its namespace's list. Also checks the counters of failing and paused tasks.
fn task_list_indexes_match_tasks(state: &State, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    let (mut failing, mut paused) = (0, 0);
    for (id, status) in &state.statuses {
        for (list, at) in TaskList::ALL.into_iter().zip(task_list_sort_times(status)) {
            let Some(at) = at else { continue };
            failing += u64::from(list == TaskList::Failing);
            paused += u64::from(list == TaskList::Paused);
            for namespace in [None, Some(status.namespace.as_str())] {
                expected.insert(Key::Listed(list, namespace, at, *id).encode());
            }
        }
    }
    if state.index(Table::Lists) != &expected {
        findings.push("the lists of tasks differ from the tasks".to_owned());
    }
    let counted = (state.meta.failing, state.meta.paused);
    if counted != (failing, paused) {
        findings
            .push(format!("counters of failing and paused tasks are {counted:?}, expected {:?}", (failing, paused)));
    }
}

/// Checks that no access token has an id above the last issued id. Also checks that both token indexes (by expiry time and by person) match
/// the stored tokens.
fn access_records_are_indexed(state: &State, findings: &mut Vec<String>) {
    let (meta, tokens) = (&state.meta, &state.tokens);
    if let Some((newest, _)) = tokens.last_key_value().filter(|(id, _)| **id > meta.last_access_token) {
        let last = meta.last_access_token;
        findings.push(format!("token {newest} is newer than the newest one, {last}"));
    }
    let expiry = |(id, token): (&u64, &AccessToken)| Some(Key::TokenExpiry(token.expires_at?, *id).encode());
    let expected: BTreeSet<Vec<u8>> = tokens.iter().filter_map(expiry).collect();
    if !state.keys(keys::TokenExpiry::prefix()).eq(&expected) {
        findings.push("the index of expiries differs from the tokens".to_owned());
    }
    let people = tokens.iter().filter_map(|(id, token)| Some((*id, token.person.as_ref()?)));
    let expected: BTreeSet<_> =
        people.map(|(id, person)| Key::PersonToken(&person.provider, &person.subject, id).encode()).collect();
    if !state.keys(keys::PersonToken::prefix()).eq(&expected) {
        findings.push("the index of people differs from the tokens".to_owned());
    }
}

/// Checks that each namespace's task counter equals the number of tasks that count against the namespace's quota.
fn namespaces_count_their_tasks(state: &State, findings: &mut Vec<String>) {
    let mut expected: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for status in state.statuses.values().filter(|status| status.uses_task_quota()) {
        *expected.entry(Key::TaskCount(&status.namespace).encode()).or_default() += 1;
    }
    if expected != state.task_counts {
        let counted = &state.task_counts;
        findings.push(format!("namespaces count {counted:?} tasks, expected {expected:?}"));
    }
}

/// Checks the counters of calls: by stage, by lane, by cause of failure, and their bytes by namespace.
fn jobs_count_their_calls(state: &State, findings: &mut Vec<String>) {
    let (mut stages, mut causes, mut bytes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let mut lanes = BTreeMap::<_, Lane>::new();
    for (run, stage) in state.calls() {
        let task = run.id.task;
        stages.entry(task).or_insert([0; CallStage::ALL.len()])[stage as usize] += 1;
        *bytes.entry(Key::BacklogBytes(&run.namespace).encode()).or_insert(0) += run.backlog_bytes();
        if let Some(id) = run.failure_cause() {
            *causes.entry((task, id)).or_insert(0) += 1;
        }
        if let Some(id) = run.lane() {
            let front = state.lanes.get(&(task, id)).map(|lane| lane.front).unwrap_or_default();
            if stage == CallStage::Backlog && (run.scheduled_at, run.id.number) < front {
                findings.push(format!("call {} is before the front of its lane", run.id));
            }
            let lane = lanes.entry((task, id)).or_insert(Lane { front, ..Lane::default() });
            lane.backlog += u64::from(stage == CallStage::Backlog);
            lane.admitted += u64::from(stage == CallStage::Admitted);
        }
    }
    bytes.retain(|_, bytes| *bytes > 0);
    let counted = state.statuses.iter().filter_map(|(id, status)| Some((*id, status.job.as_ref()?.counts)));
    for (name, is_right) in [
        ("stage", counted.filter(|(_, counts)| counts.iter().any(|count| *count > 0)).eq(stages)),
        ("cause", state.causes.iter().map(|(id, cause)| (*id, cause.count)).eq(causes)),
        ("lane", state.lanes == lanes),
        ("namespace", state.backlog_bytes == bytes),
    ] {
        if !is_right {
            findings.push(format!("the counters of calls by {name} differ from the calls"));
        }
    }
}

/// Checks that a job has asked the leader for `Sweep` if it has an incomplete sweep, an outdated admitted call, or a lane that could admit
/// more calls. Also checks that retention reaches every ended call, and that a deleted job leaves no records.
fn jobs_leave_no_work_undone(state: &State, findings: &mut Vec<String>) {
    let is_sweeping = |task| state.index(Table::Jobs).contains(&Key::Sweeping(task).encode());
    for (run, stage) in state.calls() {
        let task = run.id.task;
        let Some(status @ TaskStatus { job: Some(job), .. }) = state.statuses.get(&task) else { continue };
        let lane = run.lane().and_then(|id| state.lanes.get(&(task, id)));
        let needs_sweep = match stage {
            _ if status.state == TaskState::Terminated => run.state.is_pending(),
            CallStage::Admitted => status.pause.is_some() || run.generation != status.generation,
            _ => status.pause.is_none() && lane.is_some_and(|lane| lane.admitted < ADMITTED_CALLS_MAX),
        };
        let oldest = CallStage::ENDED.iter().position(|ended| *ended == stage).map(|index| job.oldest[index]);
        let escapes_retention = oldest.is_some_and(|oldest| oldest.is_none_or(|at| at > run.call_position().0));
        if escapes_retention || needs_sweep && !is_sweeping(task) {
            findings.push(format!("call {} is stuck in the stage {stage:?}", run.id));
        }
    }
    for (id, status) in &state.statuses {
        if status.job.iter().flat_map(|job| &job.sweeps).any(|sweep| sweep.next.is_some()) && !is_sweeping(*id) {
            findings.push(format!("a sweep of job {id} is stuck"));
        }
    }
    for key in state.index(Table::Jobs) {
        let owner = keys::Published::decode(key)
            .or(keys::Sweeping::decode(key))
            .or(keys::JobMinute::decode(key).map(|(task, _)| task))
            .or(keys::Job::decode(key).map(|(.., task)| task));
        if let Some(task) = owner.filter(|task| !state.statuses.contains_key(task)) {
            findings.push(format!("the deleted job {task} has left the record {key:02x?}"));
        }
    }
}

/// Checks that each key lists only calls that have it, among them all unfinished ones. Only the second call of a key is a successor.
fn keys_list_their_calls(state: &State, findings: &mut Vec<String>) {
    let mut listed = 0;
    for (run, stage) in state.calls() {
        let Some(key) = run.call_key() else { continue };
        let numbers = state.call_keys.get(&Key::CallKey(run.id.task, key).encode()).map_or(&[][..], Vec::as_slice);
        let place = numbers.iter().position(|number| *number == run.id.number);
        listed += usize::from(place.is_some());
        let fits = match run.state {
            _ if stage.is_ended() => place.is_none() || numbers.len() == 1,
            RunState::Pending(Delayed { .. }) => matches!(place, Some(0 | 1)),
            other => place == Some(usize::from(other == RunState::Pending(Successor))),
        };
        if !fits {
            findings.push(format!("call {} is {:?}, but its key lists {numbers:?}", run.id, run.state));
        }
    }
    if listed != state.call_keys.values().flatten().count() {
        findings.push("a key lists a call that does not have it".to_owned());
    }
}

/// Whether the lists and counters of runs in the task's status include this run.
fn is_listed_by_task(run: &Run) -> bool {
    run.child.is_none() && run.call.is_none()
}

/// Tables that the functions in `INVARIANTS` do not need. [`check_audit`] reads `Audit` directly, and [`check_problems`] reads `Notices`
/// directly.
const UNCHECKED_TABLES: [Table; 4] = [Table::Ledger, Table::Requests, Table::Audit, Table::Notices];
/// Tables that contain only records and no index entries. Their keys are not copied into `State::indexes`, because the decoded records are
/// enough.
const RECORD_TABLES: [Table; 5] = [Table::Tasks, Table::Status, Table::Runs, Table::Spool, Table::Meta];

impl State {
    fn read(view: &impl View) -> Result<Self, StorageFault> {
        let mut state = Self::default();
        for table in Table::ALL.into_iter().filter(|table| !UNCHECKED_TABLES.contains(table)) {
            // A payload can have a megabyte, so read only a few at a time.
            let page_size = if table == Table::Payloads { 16 } else { 1024 };
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                // 2048 bytes of `0xff` sort after every key, because all keys are shorter than that.
                let page = view.scan(table, &from, &[0xff; 2048], page_size)?;
                for (key, value) in &page {
                    state.set(table, key, Some(value))?;
                }
                next = page.get(page_size - 1).map(|(last, _)| [last.as_slice(), &[0]].concat());
            }
        }
        Ok(state)
    }

    /// Inserts or replaces a record, or deletes it if there is no value.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageFault> {
        let write = Write { table, key, value };
        match record_kind(table, key) {
            Some(Kind::Task) if table == Table::Tasks => write.apply(&mut self.tasks, keys::Task::parts(key)?)?,
            Some(Kind::TaskStatus) => write.apply(&mut self.statuses, keys::Status::parts(key)?)?,
            Some(Kind::Run) => write.apply(&mut self.runs, keys::Run::parts(key)?)?,
            Some(Kind::SpoolOp) => write.apply(&mut self.spool, keys::Spool::parts(key)?)?,
            Some(Kind::Session) => write.apply(&mut self.sessions, keys::Session::parts(key)?)?,
            Some(Kind::AccessToken) => write.apply(&mut self.tokens, keys::AccessToken::parts(key)?)?,
            Some(Kind::Absent) => write.apply(&mut self.absent, key.to_vec())?,
            Some(Kind::GroupCapacity) => write.apply(&mut self.groups, key.to_vec())?,
            Some(Kind::QueueCounts) => write.apply(&mut self.queues, key.to_vec())?,
            Some(Kind::StartLog) => write.apply(&mut self.start_logs, key.to_vec())?,
            Some(Kind::Calendar) => write.apply(&mut self.calendars, key.to_vec())?,
            Some(Kind::CalendarCount) => write.apply(&mut self.calendar_counts, key.to_vec())?,
            Some(Kind::TaskCount) => write.apply(&mut self.task_counts, key.to_vec())?,
            Some(Kind::Lane) => write.apply(&mut self.lanes, keys::Lane::parts(key)?)?,
            Some(Kind::FailureCause) => write.apply(&mut self.causes, keys::FailureCause::parts(key)?)?,
            Some(Kind::BacklogBytes) => write.apply(&mut self.backlog_bytes, key.to_vec())?,
            Some(Kind::CallKey) => write.apply(&mut self.call_keys, key.to_vec())?,
            Some(Kind::Step) => write.apply(&mut self.steps, key.to_vec())?,
            Some(Kind::Subtask) => write.apply(&mut self.subtasks, key.to_vec())?,
            Some(Kind::Meta) => self.meta = write.decode()?.unwrap_or_default(),
            // No invariant reads these records. They are decoded only to find damage.
            Some(Kind::SourceStatus) => _ = write.decode::<SourceStatus>()?,
            Some(Kind::Outcomes) => _ = write.decode::<OutcomeRecord>()?,
            Some(Kind::Minute) => _ = write.decode::<MinuteTotals>()?,
            Some(Kind::Namespace) => _ = write.decode::<Namespace>()?,
            Some(Kind::Secret) => _ = write.decode::<Secret>()?,
            Some(Kind::Provider) => _ = write.decode::<Provider>()?,
            Some(Kind::Trust) => _ = write.decode::<ClusterKeyRecord>()?,
            _ => {}
        }
        let index = &mut self.indexes[table as usize];
        if value.is_none() {
            index.remove(key);
        } else if !RECORD_TABLES.contains(&table) && !UNCHECKED_TABLES.contains(&table) {
            index.insert(key.to_vec());
        }
        Ok(())
    }

    /// Returns a task's runs. Child runs and calls are left out, because the task's lists and counters do not include them either.
    fn runs_of(&self, task: TaskId) -> impl Iterator<Item = &Run> {
        self.runs
            .range(RunId::new(task, 0)..=RunId::new(task, u64::MAX))
            .map(|(_, run)| run)
            .filter(|run| is_listed_by_task(run))
    }

    fn calls(&self) -> impl Iterator<Item = (&Run, CallStage)> {
        self.runs.values().filter_map(|run| Some((run, run.call_stage()?)))
    }

    fn index(&self, table: Table) -> &BTreeSet<Vec<u8>> {
        &self.indexes[table as usize]
    }

    /// Returns the stored keys with a prefix, in order.
    fn keys<Rest>(&self, prefix: KeyPrefix<Rest>) -> impl Iterator<Item = &Vec<u8>> {
        let index = self.index(prefix.table);
        let (from, to) = prefix.all();
        index.range(from..to)
    }
}

/// A write to one key. If `value` is `None`, the key is deleted.
struct Write<'a> {
    table: Table,
    key: &'a [u8],
    value: Option<&'a [u8]>,
}

impl Write<'_> {
    fn decode<T: DeserializeOwned>(&self) -> Result<Option<T>, StorageFault> {
        self.value.map(|value| decode_record(self.table, self.key, value)).transpose()
    }

    /// Inserts, replaces or removes the decoded record in a map.
    fn apply<K: Ord, T: DeserializeOwned>(&self, records: &mut BTreeMap<K, T>, id: K) -> Result<(), StorageFault> {
        match self.decode()? {
            Some(record) => records.insert(id, record),
            None => records.remove(&id),
        };
        Ok(())
    }
}
