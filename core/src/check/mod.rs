//! Checks the invariants of the state. The check reads the whole state. Tests, the simulation and
//! operators run it.
//!
//! Indexes and counters are derived from the records, so most checks recompute them and compare the
//! result with the stored values. A [`Checker`] keeps the decoded state in memory, which makes it
//! cheap enough to check after every step. Nothing here repairs a state.

mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};

pub use audit::check_audit;
use serde::de::DeserializeOwned;

use crate::access::{AccessToken, ClusterKeyRecord, Namespace, Principal, Provider, Secret};
use crate::alerts::problem::{Problem, ProblemKind};
use crate::apply::index;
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
    Change, GroupCapacity, Key, KeyPrefix, SchedulerMetadata, Table, TaskList, View, decode_record,
    decode_run, keys, read_record, record_kind,
};
use crate::task::{NextRun, Task, TaskState, TaskStatus};
use crate::workers::session::{AbsentWorker, Session};

/// A table, and an encoded key in it.
type StoredKey = (Table, Vec<u8>);

fn stored_key(key: &Key<'_>) -> StoredKey {
    (key.table(), key.encode())
}

/// Checks the invariants of a state as it changes. The checker keeps a decoded copy of the state,
/// so it only needs to read the changes.
#[derive(Clone, PartialEq, Default)]
pub struct Checker {
    meta: SchedulerMetadata,
    tasks: BTreeMap<TaskId, Task>,
    statuses: BTreeMap<TaskId, TaskStatus>,
    runs: BTreeMap<RunId, Run>,
    spool: BTreeMap<u64, SpoolOp>,
    sessions: BTreeMap<crate::ids::SessionId, Session>,
    /// Absent workers. Like every map here with `Vec<u8>` keys, this map is keyed by the record's
    /// encoded storage key.
    absent: BTreeMap<Vec<u8>, AbsentWorker>,
    groups: BTreeMap<Vec<u8>, GroupCapacity>,
    start_logs: BTreeMap<Vec<u8>, StartLog>,
    queues: BTreeMap<Vec<u8>, QueueCounts>,
    calendars: BTreeMap<Vec<u8>, Calendar>,
    /// The numbers of calendars and tasks, and the bytes of calls, in each namespace.
    usage: BTreeMap<StoredKey, u64>,
    tokens: BTreeMap<u64, AccessToken>,
    lanes: BTreeMap<(TaskId, u64), Lane>,
    causes: BTreeMap<(TaskId, u32), FailureCause>,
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

/// Checks that the counters of problems are right, and that a task is reported as failing only
/// while it fails.
fn check_problems(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let meta = SchedulerMetadata::read(view)?;
    let mut counts = ProblemKind::ALL.map(|_| 0);
    let mut findings = Vec::new();
    for Problem { id, report, .. } in keys::Problem::prefix().values(view, usize::MAX)? {
        counts[id.kind as usize] += 1;
        if let (ProblemKind::Failing | ProblemKind::Missed, Some(task)) = (id.kind, report.task) {
            let status: Option<TaskStatus> = read_record(view, &Key::Status(task))?;
            let status = status.filter(|status| status.state != TaskState::Terminated);
            if status.is_none_or(|status| {
                id.kind == ProblemKind::Failing && status.failing_since().is_none()
            }) {
                findings.push(format!("problem {id} is open, but its task is well or gone"));
            }
        }
    }
    compare(&mut findings, "counters of problems", meta.problems, counts);
    Ok(findings)
}

impl Checker {
    /// Reads a state.
    ///
    /// # Errors
    /// Fails if the tables cannot be read or a record cannot be decoded.
    pub fn read(view: &impl View) -> Result<Self, StorageFault> {
        let mut state = Self::default();
        for table in Table::ALL.into_iter().filter(|table| !UNCHECKED_TABLES.contains(table)) {
            // A payload can have a megabyte, so read only a few at a time.
            let page_size = if table == Table::Payloads { 16 } else { 1024 };
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                // 2048 bytes of `0xff` sort after every key, because all keys are shorter than
                // that.
                let page = view.scan(table, &from, &[0xff; 2048], page_size)?;
                for (key, value) in &page {
                    state.set(table, key, Some(value))?;
                }
                next = page.get(page_size - 1).map(|(last, _)| [last.as_slice(), &[0]].concat());
            }
        }
        Ok(state)
    }

    /// Applies a change to the checker's copy of the state. `before` is the state before the
    /// change. It is needed to find the keys in a deleted range.
    ///
    /// # Errors
    /// Fails if the tables cannot be read or a record cannot be decoded.
    pub fn apply_change(
        &mut self,
        before: &impl View,
        change: &Change,
    ) -> Result<(), StorageFault> {
        match change {
            Change::Put { table, key, value } => self.set(*table, key, Some(value)),
            Change::Delete { table, key } => self.set(*table, key, None),
            Change::DeleteRange { table, from, to } => {
                let gone = before.scan(*table, from, to, usize::MAX)?;
                gone.iter().try_for_each(|(key, _)| self.set(*table, key, None))
            }
        }
    }

    /// Returns a description of each violated invariant.
    pub fn findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        for invariant in INVARIANTS {
            invariant(self, &mut findings);
        }
        findings
    }
}

/// Adds a finding if a stored value differs from the value that the records imply.
fn compare<T: PartialEq + Debug>(
    findings: &mut Vec<String>,
    what: impl Display,
    stored: T,
    expected: T,
) {
    if stored != expected {
        findings.push(format!("{what}: {stored:?}, expected {expected:?}"));
    }
}

type Invariant = fn(&Checker, &mut Vec<String>);

const INVARIANTS: [Invariant; 18] = [
    indexes_match_records,
    steps_match_their_runs,
    counters_match_records,
    tasks_list_their_runs,
    parents_count_their_children,
    children_wait_only_for_a_reason,
    tasks_count_their_outcome_records,
    runs_fit_their_states,
    tasks_fit_their_states,
    journals_belong_to_one_session,
    spool_has_no_gaps,
    group_counters_match_runs,
    queues_count_their_jobs,
    revisions_belong_to_a_task,
    namespaces_count_their_usage,
    jobs_count_their_calls,
    jobs_leave_no_work_undone,
    keys_list_their_calls,
];

/// Returns the keys that follow from the records: all index entries, and the records that exist
/// only as a part of another record.
fn derived_keys(state: &Checker) -> Vec<Key<'_>> {
    let mut derived = Vec::new();
    for (&id, status) in &state.statuses {
        derived.extend(index::task_index_key(id, status));
        derived.extend(index::task_expiry_key(id, status));
        derived.extend(index::failed_in_queue_key(id, status));
        derived.extend(index::job_key(id, status));
        derived.extend(index::local_task_key(id, status));
        derived.extend(index::needed_by_keys(id, status));
        derived.extend(index::calendar_use_keys(id, status));
        derived.extend(status.to_follow.clone().map(|number| Key::Followed(id, number)));
        if status.state != TaskState::Spooled {
            derived.extend(status.waits_for.iter().map(|upstream| Key::Dependent(*upstream, id)));
        }
        for (list, at) in TaskList::ALL.into_iter().zip(index::task_list_sort_times(status)) {
            for namespace in [None, Some(status.namespace.as_str())] {
                derived.extend(at.map(|at| Key::Listed(list, namespace, at, id)));
            }
        }
        let Some(Task { spec, .. }) = state.tasks.get(&id) else { continue };
        derived.extend(
            spec.labels.iter().map(|(label, value)| Key::Label(&spec.namespace, label, value, id)),
        );
        if status.state != TaskState::Terminated {
            derived.extend(spec.name.iter().map(|name| Key::Name(&spec.namespace, name)));
        }
    }
    for (&id, run) in &state.runs {
        derived.extend(index::run_index_keys(run).into_iter().flatten());
        derived.extend(index::need_keys(run));
        derived.extend(run.has_arguments_record().then_some(Key::Arguments(id)));
        derived.extend(
            run.call.iter().filter(|call| call.has_large_result).map(|_| Key::LargeResult(id)),
        );
    }
    for AbsentWorker { since, session } in state.absent.values() {
        if let Principal::Token(id) = session.principal {
            derived.push(Key::AbsentOfToken(id, *since, &session.worker));
        }
    }
    for (key, log) in &state.start_logs {
        derived.extend(
            keys::StartLog::decode(key)
                .map(|(namespace, group)| Key::StartLogExpiry(log.expires_at(), namespace, group)),
        );
    }
    for (key, _) in state.calendars.iter().filter(|(_, calendar)| calendar.spec.source.is_some()) {
        derived.extend(
            keys::Calendar::decode(key).map(|(namespace, name)| Key::SourceStatus(namespace, name)),
        );
    }
    for (&id, token) in &state.tokens {
        derived.extend(token.index_keys(id));
    }
    derived
}

/// Checks that the tables hold exactly the [`derived_keys`], and that no two tasks have the same
/// name.
fn indexes_match_records(state: &Checker, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    for key in derived_keys(state) {
        if !state.contains(&key) {
            findings.push(format!("{key:?} is missing from table {}", key.table().name()));
        }
        if !expected.insert(stored_key(&key)) && key.table() == Table::Names {
            findings.push(format!("{key:?} belongs to two tasks"));
        }
    }
    for table in Table::ALL {
        for key in state.index(table) {
            if let None
            | Some(Kind::NameEntry | Kind::Payload | Kind::FollowedRun | Kind::SourceStatus) =
                record_kind(table, key)
                && !expected.contains(&(table, key.clone()))
            {
                findings.push(format!(
                    "table {} has entry {key:02x?}, which belongs to no record",
                    table.name()
                ));
            }
        }
    }
}

/// Checks that each step belongs to a run that counts it, that a gather counts its subtasks, and
/// that no run waits for something that is over.
fn steps_match_their_runs(state: &Checker, findings: &mut Vec<String>) {
    let mut records = 0;
    for (id, run, summary) in
        state.runs.iter().filter_map(|(id, run)| Some((*id, run, run.steps.as_ref()?)))
    {
        let mut count = 0;
        let mut bytes = 0;
        let mut open = BTreeMap::new();
        for step in state.keys(keys::Step::with(id)).map(|key| &state.steps[key]) {
            let mut expected =
                Step { total: 0, ended: 0, failed: 0, result_bytes: 0, ..step.clone() };
            for Subtask { run, outcome } in
                state.keys(keys::Subtask::with(id).with(&step.name)).map(|key| &state.subtasks[key])
            {
                expected.total += 1;
                let actual = (*outcome == SubtaskOutcome::Open)
                    .then(|| SubtaskOutcome::of(state.runs.get(run)));
                expected.count(actual.as_ref().unwrap_or(outcome), 1);
            }
            expected.close_if_over(crate::Timestamp::MIN);
            findings.extend(
                (expected != *step)
                    .then(|| format!("step {:?} of run {id} miscounts its subtasks", step.name)),
            );
            open.extend(step.suspends().then(|| (step.name.clone(), step.until)));
            count += 1;
            bytes += step.bytes();
            records += 1 + step.total as usize;
        }
        let oversleeps = run.is_suspended()
            && run.awaited_step().is_none_or(|(_, name)| !open.contains_key(name));
        if oversleeps || (summary.count, summary.bytes, &summary.open) != (count, bytes, &open) {
            findings.push(format!("run {id} does not match its steps"));
        }
    }
    findings.extend(
        (records != state.index(Table::Steps).len())
            .then(|| "some steps belong to no run".to_owned()),
    );
}

/// Checks that each stored counter equals the actual number of records, and that no access token
/// has an id above the last issued id.
fn counters_match_records(state: &Checker, findings: &mut Vec<String>) {
    let counted =
        || state.runs.values().filter(|run| run.child.is_none() || !run.state.is_terminal());
    let runs =
        |wanted: fn(&RunState) -> bool| counted().filter(|run| wanted(&run.state)).count() as u64;
    let task_keys =
        state.statuses.iter().filter_map(|(id, status)| index::task_index_key(*id, status));
    let waiting = task_keys.filter(|key| matches!(key, Key::Waiting(..))).count() as u64;
    let listed = |list| state.count(keys::Listed::with(list).with(None));
    let meta = &state.meta;
    let counts = [
        ("named ended tasks", meta.named_ended_tasks, state.count(keys::NamedEndedTask::prefix())),
        ("ended tasks", meta.ended_tasks, state.count(keys::EndedTask::prefix())),
        ("failing", meta.failing, listed(TaskList::Failing)),
        ("paused", meta.paused, listed(TaskList::Paused)),
        ("calendars", meta.calendars, state.calendars.len() as u64),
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
        ("namespaces", meta.namespaces, state.count(keys::Namespace::prefix())),
        ("secrets", meta.secrets, state.count(keys::Secret::prefix())),
    ];
    for (name, counted, actual) in counts {
        compare(findings, format_args!("counter {name}"), counted, actual);
    }
    let newest = state.tokens.keys().copied().fold(meta.last_access_token, u64::max);
    compare(findings, "newest token", meta.last_access_token, newest);
}

/// Checks each task's lists of unfinished runs and counters of ended runs. Every unfinished run is
/// in exactly one of `live`, `deferred` and `lost`.
fn tasks_list_their_runs(state: &Checker, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let [mut live, mut deferred, mut lost, mut yielding]: [Vec<u64>; 4] = Default::default();
        let mut finished = 0;
        let mut failed = 0;
        for run in state.runs_of(*id) {
            let number = run.id.number;
            match run.state {
                RunState::Finished => finished += 1,
                RunState::Failed | RunState::Terminated => failed += 1,
                RunState::Pending(Deferred) => deferred.push(number),
                RunState::Lost { .. } => lost.push(number),
                _ => live.push(number),
            }
            if run.origin.yields() && !run.state.is_terminal() {
                yielding.push(number);
            }
        }
        compare(
            findings,
            format_args!("live, deferred, lost, yielding, finished and failed runs of task {id}"),
            (
                &status.live,
                &status.deferred,
                &status.lost,
                &status.yielding,
                status.finished_kept,
                status.failed_kept,
            ),
            (&live, &deferred, &lost, &yielding, finished, failed),
        );
    }
}

/// Checks that a parent run has exactly one child run per selected worker, and that the parent's
/// counters match its children. The parent must be `Expanded` if and only if some child has not
/// ended. A child may only be assigned to the worker that it was created for.
fn parents_count_their_children(state: &Checker, findings: &mut Vec<String>) {
    let mut families: BTreeMap<RunId, Vec<&Run>> = BTreeMap::new();
    for (id, run) in &state.runs {
        let Some(parent) = run.parent() else { continue };
        families.entry(parent).or_default().push(run);
        if run.attempts.iter().any(|attempt| run.required_worker() != Some(&attempt.worker)) {
            findings.push(format!("child {id} was assigned to another worker than its own"));
        }
    }
    for (id, run) in &state.runs {
        let counted = run.children.unwrap_or_default();
        let children = families.remove(id).unwrap_or_default();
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
        if actual != counted
            || !is_in_order
            || !children.iter().map(|child| child.id.number).eq(counted.numbers())
        {
            findings.push(format!(
                "run {id} counts {counted:?}, expected one child per worker and {actual:?}"
            ));
        }
        if (run.state == RunState::Expanded) == actual.have_ended() {
            findings.push(format!("run {id} is {:?} with children {actual:?}", run.state));
        }
    }
    for id in families.keys() {
        findings.push(format!("run {id} has children but no record"));
    }
}

/// Checks that a child run is deferred only if another child run for the same task and worker is
/// ahead of it. Also checks that a child run is ready or blocked only while its worker has an open
/// session.
fn children_wait_only_for_a_reason(state: &Checker, findings: &mut Vec<String>) {
    let children = || state.runs.values().filter_map(|run| Some((run, run.required_worker()?)));
    let is_ahead = |run: &Run| {
        !run.state.is_terminal()
            && !matches!(run.state, RunState::Pending(Deferred) | RunState::Lost { .. })
    };
    let ahead: BTreeSet<_> = children()
        .filter(|(run, _)| is_ahead(run))
        .map(|(run, worker)| (run.id.task, worker))
        .collect();
    let open = state.sessions.values().filter(|session| !session.closing);
    let present: BTreeSet<&str> = open.map(|session| session.worker.as_str()).collect();
    for (run, worker) in children() {
        let has_reason = match run.state {
            RunState::Pending(Deferred) => ahead.contains(&(run.id.task, worker)),
            RunState::Pending(Ready | Blocked) => present.contains(worker),
            _ => true,
        };
        if !has_reason {
            findings.push(format!(
                "child {} is {:?}, which does not fit worker {worker}",
                run.id, run.state
            ));
        }
    }
}

/// Checks that each outcome record belongs to an existing task, and that each task's
/// `outcome_records` counter is right.
fn tasks_count_their_outcome_records(state: &Checker, findings: &mut Vec<String>) {
    let owners = state
        .index(Table::Outcomes)
        .iter()
        .map(|key| keys::Outcomes::decode(key).map(|(task, ..)| task));
    let counted =
        |(id, status): (&TaskId, &TaskStatus)| vec![Some(*id); status.outcome_records as usize];
    if !owners.eq(state.statuses.iter().flat_map(counted)) {
        findings.push("the records of outcomes differ from the counters of the tasks".to_owned());
    }
}

/// Checks that each run's state fits its task, its session and its needs.
fn runs_fit_their_states(state: &Checker, findings: &mut Vec<String>) {
    for (id, run) in &state.runs {
        let mut report =
            |problem: &str| findings.push(format!("run {id} is {:?}, but {problem}", run.state));
        let Some(status) = state.statuses.get(&id.task) else {
            report("its task does not exist");
            continue;
        };
        // The calls of a paused job wait in the backlog instead.
        let is_due =
            matches!(run.state, RunState::Pending(Ready | Blocked | Paused)) && run.call.is_none();
        if is_due && status.pause.is_some() != (run.state == RunState::Pending(Paused)) {
            report(&format!("the pause of its task is {:?}", status.pause));
        }
        // Without the session, the run's lease could never expire.
        if let Some((_, session)) = run.state.current_attempt_and_session()
            && !state.sessions.contains_key(&session)
        {
            report("its session does not exist");
        }
        // Retention would never reach a run before the run that the task records as its oldest.
        let oldest = status.oldest[usize::from(run.state != RunState::Finished)];
        if run.state.is_terminal()
            && is_listed_by_task(run)
            && oldest.is_none_or(|oldest| oldest.number > id.number)
        {
            report(&format!("retention starts at {oldest:?}"));
        }
        // A run with unmet needs has no attempts, and is `Needing` once it is due.
        let fits_needs = match run.state {
            RunState::Pending(Needing { .. }) => run.has_unmet_needs(),
            RunState::Pending(Deferred | Delayed { .. })
            | RunState::Failed
            | RunState::Terminated => true,
            _ => !run.has_unmet_needs(),
        };
        if !fits_needs || run.has_unmet_needs() && run.attempts_count > 0 {
            report(&format!("has the needs {:?}", run.needs));
        }
    }
}

/// Checks that each task's state fits its runs, and that the task waits for nothing that has ended
/// or does not exist.
fn tasks_fit_their_states(state: &Checker, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let mut report = |problem: &str| {
            findings.push(format!("task {id} is {:?}, but {problem}", status.state))
        };
        let TaskStatus { live, deferred, turn, ended_at, dependents, .. } = status;
        if status.state != TaskState::Terminated
            && status.is_busy() != (status.state == TaskState::Running)
        {
            report(&format!("has the live runs {live:?}"));
        }
        if !deferred.is_empty() && live.is_empty() {
            report(&format!("defers runs {deferred:?} without a live run"));
        }
        if let Some(turn) = turn.filter(|turn| !live.contains(turn)) {
            report(&format!("gives the turn to run {turn}, which is not live"));
        }
        if status.state.is_ended() != ended_at.is_some() {
            report(&format!("has the end time {ended_at:?}"));
        }
        if status.state.is_ended() && !status.to_follow.is_empty() {
            report("still has runs to follow");
        }
        if !state.tasks.contains_key(id) {
            report("has no definition");
        }
        let waiting = state.count(keys::Dependent::with(*id));
        if u64::from(*dependents) != waiting {
            report(&format!("counts {dependents} waiting tasks, expected {waiting}"));
        }
        for upstream in &status.waits_for {
            if status.state != TaskState::Spooled
                && state.statuses.get(upstream).is_none_or(TaskStatus::has_final_outcome)
            {
                report(&format!("waits for task {upstream}, which has ended"));
            }
        }
        for name in calendars_in_use(status) {
            if status.next != NextRun::Never
                && !state.contains(&Key::Calendar(&status.namespace, name))
            {
                report(&format!("uses calendar {name:?}, which does not exist"));
            }
        }
    }
    for id in state.tasks.keys().filter(|id| !state.statuses.contains_key(id)) {
        findings.push(format!("task {id} has a definition but no state"));
    }
}

/// Checks that no two sessions share a worker journal. If they did, runs could stay assigned to a
/// worker's old session after the worker has moved to a new session.
fn journals_belong_to_one_session(state: &Checker, findings: &mut Vec<String>) {
    let mut journals = BTreeSet::new();
    for (id, session) in &state.sessions {
        if !journals.insert(session.journal) {
            findings.push(format!("session {id} has the same journal as another one"));
        }
    }
}

/// The spool is numbered from its head to its tail without gaps.
fn spool_has_no_gaps(state: &Checker, findings: &mut Vec<String>) {
    let expected = state.meta.spool_head..state.meta.spool_tail;
    if !state.spool.keys().copied().eq(expected.clone()) {
        findings.push(format!("the spool holds {:?}, expected {expected:?}", state.spool.keys()));
    }
}

/// Checks that a group's counters match its runs. A group may have blocked runs only while other
/// runs use its capacity, or while a blocked run has a rate limit timer.
fn group_counters_match_runs(state: &Checker, findings: &mut Vec<String>) {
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
    compare(findings, "counters of groups", &state.groups, &expected);
    for (key, room) in &state.groups {
        if room.taken == 0 && room.blocked > 0 && !timed.contains(key) {
            findings.push(format!(
                "{} runs are blocked by group {key:02x?}, which is empty",
                room.blocked
            ));
        }
    }
}

/// Checks that each queue's counters match the actual numbers of jobs and runs in that queue.
fn queues_count_their_jobs(state: &Checker, findings: &mut Vec<String>) {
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
    compare(findings, "counters of queues", &state.queues, &expected);
}

/// Checks the stored revisions (earlier task definitions). Each must belong to an existing task,
/// and must be at most `REVISIONS_MAX` revisions behind the task's current definition.
fn revisions_belong_to_a_task(state: &Checker, findings: &mut Vec<String>) {
    for key in state.index(Table::Revisions) {
        let age =
            |id: RunId| state.tasks.get(&id.task)?.last_change().revision.checked_sub(id.number);
        if !matches!(decode_run(key).and_then(age), Some(1..=crate::limits::REVISIONS_MAX)) {
            findings.push(format!("the earlier definition {key:?} belongs to no task"));
        }
    }
}

/// Checks the counters that the quotas of a namespace apply to: tasks, calendars, and bytes of
/// calls.
fn namespaces_count_their_usage(state: &Checker, findings: &mut Vec<String>) {
    let mut expected = BTreeMap::<_, u64>::new();
    let mut add =
        |key: Key<'_>, count: u64| *expected.entry(stored_key(&key)).or_default() += count;
    for status in state.statuses.values() {
        add(Key::TaskCount(&status.namespace), status.uses_task_quota().into());
    }
    for (namespace, _) in state.calendars.keys().filter_map(|key| keys::Calendar::decode(key)) {
        add(Key::CalendarCount(namespace), 1);
    }
    for (run, _) in state.calls() {
        add(Key::BacklogBytes(&run.namespace), run.backlog_bytes());
    }
    expected.retain(|_, count| *count > 0);
    compare(findings, "counters of namespaces", &state.usage, &expected);
}

/// Checks the counters of calls: by stage, by lane and by cause of failure.
fn jobs_count_their_calls(state: &Checker, findings: &mut Vec<String>) {
    let mut stages = BTreeMap::new();
    let mut causes = BTreeMap::new();
    let mut lanes = BTreeMap::<_, Lane>::new();
    for (run, stage) in state.calls() {
        let task = run.id.task;
        stages.entry(task).or_insert([0; CallStage::ALL.len()])[stage as usize] += 1;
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
    let counted =
        state.statuses.iter().filter_map(|(id, status)| Some((*id, status.job.as_ref()?.counts)));
    for (name, is_right) in [
        ("stage", counted.filter(|(_, counts)| counts.iter().any(|count| *count > 0)).eq(stages)),
        ("cause", state.causes.iter().map(|(id, cause)| (*id, cause.count)).eq(causes)),
        ("lane", state.lanes == lanes),
    ] {
        if !is_right {
            findings.push(format!("the counters of calls by {name} differ from the calls"));
        }
    }
}

/// Checks that a job has asked the leader for `Sweep` if it has an incomplete sweep, an outdated
/// admitted call, or a lane that could admit more calls. Also checks that retention reaches every
/// ended call, and that a deleted job leaves no records.
fn jobs_leave_no_work_undone(state: &Checker, findings: &mut Vec<String>) {
    let is_sweeping = |task| state.contains(&Key::Sweeping(task));
    for (run, stage) in state.calls() {
        let task = run.id.task;
        let Some(status @ TaskStatus { job: Some(job), .. }) = state.statuses.get(&task) else {
            continue;
        };
        let lane = run.lane().and_then(|id| state.lanes.get(&(task, id)));
        let needs_sweep = match stage {
            _ if status.state == TaskState::Terminated => run.state.is_pending(),
            CallStage::Admitted => status.pause.is_some() || run.generation != status.generation,
            _ => {
                status.pause.is_none()
                    && lane.is_some_and(|lane| lane.admitted < ADMITTED_CALLS_MAX)
            }
        };
        let oldest = CallStage::ENDED
            .iter()
            .position(|ended| *ended == stage)
            .map(|index| job.oldest[index]);
        let escapes_retention =
            oldest.is_some_and(|oldest| oldest.is_none_or(|at| at > run.call_position().0));
        if escapes_retention || needs_sweep && !is_sweeping(task) {
            findings.push(format!("call {} is stuck in the stage {stage:?}", run.id));
        }
    }
    for (id, status) in &state.statuses {
        if status.job.iter().flat_map(|job| &job.sweeps).any(|sweep| sweep.next.is_some())
            && !is_sweeping(*id)
        {
            findings.push(format!("a sweep of job {id} is stuck"));
        }
    }
    for key in state.index(Table::Jobs) {
        let owner = keys::Published::decode(key)
            .or(keys::Sweeping::decode(key))
            .or(keys::JobMinute::decode(key).map(|(task, _)| task));
        if let Some(task) = owner.filter(|task| !state.statuses.contains_key(task)) {
            findings.push(format!("the deleted job {task} has left the record {key:02x?}"));
        }
    }
}

/// Checks that each key lists only calls that have it, among them all unfinished ones. Only the
/// second call of a key is a successor.
fn keys_list_their_calls(state: &Checker, findings: &mut Vec<String>) {
    let mut listed = 0;
    for (run, stage) in state.calls() {
        let Some(key) = run.call_key() else { continue };
        let numbers = state
            .call_keys
            .get(&Key::CallKey(run.id.task, key).encode())
            .map_or(&[][..], Vec::as_slice);
        let place = numbers.iter().position(|number| *number == run.id.number);
        listed += usize::from(place.is_some());
        let fits = match run.state {
            _ if stage.is_ended() => place.is_none() || numbers.len() == 1,
            RunState::Pending(Delayed { .. }) => matches!(place, Some(0 | 1)),
            other => place == Some(usize::from(other == RunState::Pending(Successor))),
        };
        if !fits {
            findings
                .push(format!("call {} is {:?}, but its key lists {numbers:?}", run.id, run.state));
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

/// Tables that the functions in `INVARIANTS` do not need. [`check_audit`] reads `Audit` directly,
/// and [`check_problems`] reads `Notices` directly.
const UNCHECKED_TABLES: [Table; 4] = [Table::Ledger, Table::Requests, Table::Audit, Table::Notices];
/// Tables that contain only records and no index entries. Their keys are not copied into
/// `Checker::indexes`, because the decoded records are enough.
const RECORD_TABLES: [Table; 5] =
    [Table::Tasks, Table::Status, Table::Runs, Table::Spool, Table::Meta];

impl Checker {
    /// Inserts or replaces a record, or deletes it if there is no value.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageFault> {
        let write = Write { table, key, value };
        match record_kind(table, key) {
            Some(Kind::Task) if table == Table::Tasks => {
                write.apply(&mut self.tasks, keys::Task::parts(key)?)?
            }
            Some(Kind::TaskStatus) => write.apply(&mut self.statuses, keys::Status::parts(key)?)?,
            Some(Kind::Run) => write.apply(&mut self.runs, keys::Run::parts(key)?)?,
            Some(Kind::SpoolOp) => write.apply(&mut self.spool, keys::Spool::parts(key)?)?,
            Some(Kind::Session) => write.apply(&mut self.sessions, keys::Session::parts(key)?)?,
            Some(Kind::AccessToken) => {
                write.apply(&mut self.tokens, keys::AccessToken::parts(key)?)?
            }
            Some(Kind::Absent) => write.apply(&mut self.absent, key.to_vec())?,
            Some(Kind::GroupCapacity) => write.apply(&mut self.groups, key.to_vec())?,
            Some(Kind::QueueCounts) => write.apply(&mut self.queues, key.to_vec())?,
            Some(Kind::StartLog) => write.apply(&mut self.start_logs, key.to_vec())?,
            Some(Kind::Calendar) => write.apply(&mut self.calendars, key.to_vec())?,
            Some(Kind::CalendarCount | Kind::TaskCount | Kind::BacklogBytes) => {
                write.apply(&mut self.usage, (table, key.to_vec()))?
            }
            Some(Kind::Lane) => write.apply(&mut self.lanes, keys::Lane::parts(key)?)?,
            Some(Kind::FailureCause) => {
                write.apply(&mut self.causes, keys::FailureCause::parts(key)?)?
            }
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

    /// Returns a task's runs. Child runs and calls are left out, because the task's lists and
    /// counters do not include them either.
    fn runs_of(&self, task: TaskId) -> impl Iterator<Item = &Run> {
        self.runs
            .range(RunId::new(task, 0)..=RunId::new(task, u64::MAX))
            .map(|(_, run)| run)
            .filter(|run| is_listed_by_task(run))
    }

    fn calls(&self) -> impl Iterator<Item = (&Run, CallStage)> {
        self.runs.values().filter_map(|run| Some((run, run.call_stage()?)))
    }

    fn contains(&self, key: &Key<'_>) -> bool {
        self.index(key.table()).contains(&key.encode())
    }

    fn count<Rest>(&self, prefix: KeyPrefix<Rest>) -> u64 {
        self.keys(prefix).count() as u64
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
    fn apply<K: Ord, T: DeserializeOwned>(
        &self,
        records: &mut BTreeMap<K, T>,
        id: K,
    ) -> Result<(), StorageFault> {
        match self.decode()? {
            Some(record) => records.insert(id, record),
            None => records.remove(&id),
        };
        Ok(())
    }
}
