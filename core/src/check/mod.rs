//! Checks the invariants of the state. The check reads the whole state. Tests, the simulation and
//! operators run it.
//!
//! Indexes and counters are derived from the records, so most checks recompute them and compare the
//! result with the stored values. A [`Checker`] keeps the decoded state in memory, which makes it
//! cheap enough to check after every step. Nothing here repairs a state.
//!
//! Each invariant is a function in `INVARIANTS`, whose name states what must hold. For each
//! violation it adds a *finding*, a sentence for people, and carries on. Only tables that cannot be
//! read or decoded cause an error.
//!
//! The invariants use terms that are explained where they are at home: the lanes and sweeps of
//! calls in [`crate::jobs`], steps and subtasks in [`crate::run::steps`], and the live, deferred
//! and yielding runs of a task in `task/status.rs`.

mod accounts;
mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};

pub use accounts::check_accounts;
use accounts::visit_table;
pub use audit::check_audit;
use serde::de::DeserializeOwned;

use crate::access::{AccessToken, ClusterKeyRecord, Namespace, Principal, Provider, Secret};
use crate::alerts::problem::{Problem, ProblemKind};
use crate::apply::index;
use crate::calendar::{Calendar, SourceStatus, calendars_in_use};
use crate::command::SpoolOp;
use crate::error::StorageFault;
use crate::history::lineage::{Lineage, LostHistory};
use crate::history::minute::MinuteTotals;
use crate::history::outcomes::OutcomeRecord;
use crate::ids::{RotationId, RunId, SessionId, TaskId};
use crate::jobs::calls::FailureCause;
use crate::jobs::group_keys::{GroupKeyLimits, GroupKeySettings};
use crate::jobs::lanes::{Lane, LaneColumn, LaneCounts, LaneId, Rotation, Standing};
use crate::jobs::{CallStage, JobStatus};
use crate::limits::REVISIONS_MAX;
use crate::run::WaitReason::{Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor};
use crate::run::answers::{Answer, HeldAnswer};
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
use crate::time::Timestamp;
use crate::workers::session::{AbsentWorker, Session};

/// Sorts after every key, because all keys are shorter than 2048 bytes.
const AFTER_ALL_KEYS: &[u8] = &[0xff; 2048];

/// A table, and an encoded key in it.
type StoredKey = (Table, Vec<u8>);

fn stored_key(key: &Key<'_>) -> StoredKey {
    (key.table(), key.encode())
}

/// Returns the smallest key that sorts after `key`.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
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
    sessions: BTreeMap<SessionId, Session>,

    /// Absent workers. Like every map here with `Vec<u8>` keys, this map is keyed by the record's
    /// encoded storage key.
    absent: BTreeMap<Vec<u8>, AbsentWorker>,
    groups: BTreeMap<Vec<u8>, GroupCapacity>,
    start_logs: BTreeMap<Vec<u8>, StartLog>,
    queues: BTreeMap<Vec<u8>, QueueCounts>,
    calendars: BTreeMap<Vec<u8>, Calendar>,
    /// The numbers of calendars and tasks in each namespace.
    usage: BTreeMap<StoredKey, u64>,
    tokens: BTreeMap<u64, AccessToken>,

    lanes: BTreeMap<(TaskId, String, u64), Lane>,
    rotations: BTreeMap<(TaskId, RotationId), Rotation>,
    group_keys: BTreeMap<(TaskId, String), GroupKeySettings>,
    causes: BTreeMap<(TaskId, u32), FailureCause>,
    call_keys: BTreeMap<Vec<u8>, Vec<u64>>,
    steps: BTreeMap<Vec<u8>, Step>,
    subtasks: BTreeMap<Vec<u8>, Subtask>,
    answers: BTreeMap<Vec<u8>, Answer>,

    /// The keys of each table, except for the `RECORD_TABLES` and `UNCHECKED_TABLES`.
    table_keys: [BTreeSet<Vec<u8>>; Table::ALL.len()],
}

/// Returns a description of each violated invariant.
///
/// # Errors
/// Fails if the tables cannot be read or a record cannot be decoded.
pub fn check(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let mut findings = Checker::read(view)?.findings();
    findings.extend(check_problems(view)?);
    findings.extend(check_accounts(view)?);
    Ok(findings)
}

/// Checks that the counters of problems are right, and that a task is reported as failing only
/// while it fails.
fn check_problems(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let meta = SchedulerMetadata::read(view)?;
    let mut counts = ProblemKind::ALL.map(|_| 0);
    let mut findings = Vec::new();

    for Problem { id, report, .. } in keys::Problem::prefix().values(view, usize::MAX)? {
        counts[id.kind as usize] += 1;

        if matches!(id.kind, ProblemKind::Failing | ProblemKind::Missed)
            && let Some(task) = report.task
        {
            let status: Option<TaskStatus> = read_record(view, &Key::Status(task))?;
            let is_over = match status {
                Some(status) if status.state != TaskState::Terminated => {
                    id.kind == ProblemKind::Failing && status.failing_since().is_none()
                }
                _ => true,
            };
            if is_over {
                findings.push(format!("problem {id} is open, but its task is well or gone"));
            }
        }
    }

    report_if_different(&mut findings, "counters of problems", meta.problems, counts);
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
            visit_table(view, table, |key, value| state.set(table, key, Some(value)))?;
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
                for (key, _) in before.scan(*table, from, to, usize::MAX)? {
                    self.set(*table, &key, None)?;
                }
                Ok(())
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
fn report_if_different<T: PartialEq + Debug>(
    findings: &mut Vec<String>,
    subject: impl Display,
    stored: T,
    expected: T,
) {
    if stored != expected {
        findings.push(format!("{subject}: {stored:?}, expected {expected:?}"));
    }
}

type Invariant = fn(&Checker, &mut Vec<String>);

const INVARIANTS: [Invariant; 21] = [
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
    queue_counters_match_records,
    revisions_belong_to_a_task,
    namespaces_count_their_usage,
    jobs_count_their_calls,
    lanes_count_their_calls,
    rotations_count_and_seat_their_lanes,
    lanes_admit_what_they_may,
    jobs_leave_no_work_undone,
    call_keys_list_their_calls,
];

/// Returns the keys that follow from the records: all index entries, and the records that exist
/// only as a part of another record.
fn derived_keys(state: &Checker) -> Vec<Key<'_>> {
    let mut derived = Vec::new();
    for (&id, status) in &state.statuses {
        add_task_keys(id, status, state.tasks.get(&id), &mut derived);
    }

    for (&id, run) in &state.runs {
        derived.extend(index::run_index_keys(run).into_iter().flatten());
        derived.extend(index::need_keys(run));
        if run.has_arguments_record() {
            derived.push(Key::Arguments(id));
        }
        if run.call.as_ref().is_some_and(|call| call.has_large_result()) {
            derived.push(Key::LargeResult(id));
        }
    }

    for ((task, group_key, id), lane) in &state.lanes {
        derived.extend(LaneId { task: *task, group_key, lane: *id }.line_key(lane.standing));
    }

    for AbsentWorker { since, session } in state.absent.values() {
        if let Principal::Token(id) = session.principal {
            derived.push(Key::AbsentOfToken(id, *since, &session.worker));
        }
    }

    for (key, log) in &state.start_logs {
        if let Some((namespace, group)) = keys::StartLog::decode(key) {
            derived.push(Key::StartLogExpiry(log.expires_at(), namespace, group));
        }
    }

    for (key, calendar) in &state.calendars {
        if calendar.spec.source.is_some()
            && let Some((namespace, name)) = keys::Calendar::decode(key)
        {
            derived.push(Key::SourceStatus(namespace, name));
        }
    }

    for (&id, token) in &state.tokens {
        derived.extend(token.index_keys(id));
    }
    derived
}

/// Adds the keys that follow from a task's status and from its definition.
fn add_task_keys<'a>(
    id: TaskId,
    status: &'a TaskStatus,
    definition: Option<&'a Task>,
    derived: &mut Vec<Key<'a>>,
) {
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

    // Each list exists once for the whole cluster, and once for each namespace.
    for (list, sort_time) in TaskList::ALL.into_iter().zip(index::task_list_sort_times(status)) {
        if let Some(at) = sort_time {
            derived.push(Key::Listed(list, None, at, id));
            derived.push(Key::Listed(list, Some(status.namespace.as_str()), at, id));
        }
    }

    let Some(Task { spec, .. }) = definition else { return };
    for (label, value) in &spec.labels {
        derived.push(Key::Label(&spec.namespace, label, value, id));
    }
    if status.state != TaskState::Terminated
        && let Some(name) = &spec.name
    {
        derived.push(Key::Name(&spec.namespace, name));
    }
}

/// Checks that the tables hold exactly the [`derived_keys`], and that no two tasks have the same
/// name.
fn indexes_match_records(state: &Checker, findings: &mut Vec<String>) {
    let mut expected = BTreeSet::new();
    for key in derived_keys(state) {
        if !state.contains(&key) {
            findings.push(format!("{key:?} is missing from table {}", key.table().name()));
        }
        let is_new = expected.insert(stored_key(&key));
        if !is_new && key.table() == Table::Names {
            findings.push(format!("{key:?} belongs to two tasks"));
        }
    }

    for table in Table::ALL {
        for key in state.keys_of(table) {
            if is_derived_key(table, key) && !expected.contains(&(table, key.clone())) {
                let table = table.name();
                findings.push(format!(
                    "table {table} has entry {key:02x?}, which belongs to no record"
                ));
            }
        }
    }
}

/// Whether a stored key is an index entry, or a record that exists only as a part of another
/// record.
fn is_derived_key(table: Table, key: &[u8]) -> bool {
    matches!(
        record_kind(table, key),
        None | Some(Kind::NameEntry | Kind::Payload | Kind::FollowedRun | Kind::SourceStatus)
    )
}

/// Checks that each step belongs to a run that counts it, that a gather counts its subtasks, and
/// that no run waits for something that is over.
fn steps_match_their_runs(state: &Checker, findings: &mut Vec<String>) {
    let mut records = 0;
    for (&id, run) in &state.runs {
        let Some(summary) = &run.steps else { continue };

        // Recompute the run's summary from the records of its steps.
        let mut count = 0;
        let mut bytes = 0;
        let mut open = BTreeMap::new();
        for key in state.keys(keys::Step::with(id)) {
            let step = &state.steps[key];
            if recount_subtasks(state, id, step) != *step {
                findings.push(format!("step {:?} of run {id} miscounts its subtasks", step.name));
            }

            if step.suspends() {
                open.insert(step.name.clone(), step.until);
            }
            count += 1;
            bytes += step.bytes();
            records += 1 + step.total as usize;
        }

        let mut unread = Vec::new();
        for key in state.keys(keys::Answer::with(id)) {
            let answer = &state.answers[key];
            unread.push(&answer.name);
            bytes += answer.bytes();
            records += 1;
        }
        if !summary.mailbox.unread.iter().map(|answer| &answer.name).eq(unread) {
            findings.push(format!("run {id} does not match its mailbox"));
        }

        let waits_in_vain = run.is_suspended()
            && !run.awaits_room()
            && run.awaited_step().is_none_or(|(_, name)| !open.contains_key(name));
        if waits_in_vain || (summary.count, summary.bytes, &summary.open) != (count, bytes, &open) {
            findings.push(format!("run {id} does not match its steps"));
        }
    }

    if records != state.keys_of(Table::Steps).len() {
        findings.push("some steps belong to no run".to_owned());
    }
}

/// Returns a step of the run `parent` with the counters and the state that its subtasks imply.
fn recount_subtasks(state: &Checker, parent: RunId, step: &Step) -> Step {
    let mut expected = Step { total: 0, ended: 0, failed: 0, result_bytes: 0, ..step.clone() };
    for key in state.keys(keys::Subtask::with(parent).with(&step.name)) {
        let Subtask { run, outcome } = &state.subtasks[key];
        expected.total += 1;
        if *outcome == SubtaskOutcome::Open {
            // Use the run's own outcome, to detect an end that the subtask has not recorded.
            let run_outcome = SubtaskOutcome::of(state.runs.get(run));
            expected.count(&run_outcome, 1);
        } else {
            expected.count(outcome, 1);
        }
    }

    // With the earliest time, no timer has expired. So only a gather closes here, and only if all
    // its subtasks have ended.
    expected.close_if_over(Timestamp::MIN);
    expected
}

/// Checks that each stored counter equals the actual number of records, and that no access token
/// has an id above the last issued id.
fn counters_match_records(state: &Checker, findings: &mut Vec<String>) {
    let runs = |is_wanted: fn(&RunState) -> bool| count_runs(state, is_wanted);
    let listed = |list| state.count(keys::Listed::with(list).with(None));
    let waiting = state
        .statuses
        .iter()
        .filter_map(|(id, status)| index::task_index_key(*id, status))
        .filter(|key| matches!(key, Key::Waiting(..)))
        .count() as u64;

    // Each row has the name of a counter, its stored value and the actual number.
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
    for (name, stored, actual) in counts {
        report_if_different(findings, format_args!("counter {name}"), stored, actual);
    }

    let newest = state.tokens.keys().copied().fold(meta.last_access_token, u64::max);
    report_if_different(findings, "newest token", meta.last_access_token, newest);
}

/// Counts the runs in the wanted states. Child runs that have ended are left out.
fn count_runs(state: &Checker, is_wanted: fn(&RunState) -> bool) -> u64 {
    state
        .runs
        .values()
        .filter(|run| run.child.is_none() || !run.state.is_terminal())
        .filter(|run| is_wanted(&run.state))
        .count() as u64
}

/// Checks each task's lists of unfinished runs and counters of ended runs. Every unfinished run is
/// in exactly one of `live`, `deferred` and `lost`.
fn tasks_list_their_runs(state: &Checker, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let mut live = Vec::new();
        let mut deferred = Vec::new();
        let mut lost = Vec::new();
        let mut yielding = Vec::new();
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

        let stored = (
            &status.live,
            &status.deferred,
            &status.lost,
            &status.yielding,
            status.finished_kept,
            status.failed_kept,
        );
        let expected = (&live, &deferred, &lost, &yielding, finished, failed);
        report_if_different(
            findings,
            format_args!("live, deferred, lost, yielding, finished and failed runs of task {id}"),
            stored,
            expected,
        );
    }
}

/// Checks that a parent run has exactly one child run per selected worker, and that the parent's
/// counters match its children. The parent must be `Expanded` if and only if some child has not
/// ended. A child may only be assigned to the worker that it was created for.
fn parents_count_their_children(state: &Checker, findings: &mut Vec<String>) {
    let mut children_by_parent: BTreeMap<RunId, Vec<&Run>> = BTreeMap::new();
    for (id, run) in &state.runs {
        let Some(parent) = run.parent() else { continue };
        children_by_parent.entry(parent).or_default().push(run);
        if run.attempts.iter().any(|attempt| run.required_worker() != Some(&attempt.worker)) {
            findings.push(format!("child {id} was assigned to another worker than its own"));
        }
    }

    for (id, run) in &state.runs {
        let stored = run.children.unwrap_or_default();
        let children = children_by_parent.remove(id).unwrap_or_default();
        let actual = recount_children(&stored, &children);

        let is_in_order = children.is_sorted_by(|a, b| a.required_worker() < b.required_worker());
        let numbers = children.iter().map(|child| child.id.number);
        if actual != stored || !is_in_order || !numbers.eq(stored.numbers()) {
            findings.push(format!(
                "run {id} counts {stored:?}, expected one child per worker and {actual:?}"
            ));
        }

        let is_expanded = run.state == RunState::Expanded;
        let has_unfinished_children = !actual.have_ended();
        if is_expanded != has_unfinished_children {
            findings.push(format!("run {id} is {:?} with children {actual:?}", run.state));
        }
    }

    // The loop above has removed every parent that exists.
    for id in children_by_parent.keys() {
        findings.push(format!("run {id} has children but no record"));
    }
}

/// Returns a parent's `stored` record of its children, with the counters recomputed from the runs.
fn recount_children(stored: &Children, children: &[&Run]) -> Children {
    let mut actual = Children {
        first: stored.first,
        total: children.len() as u32,
        stop_after: stored.stop_after,
        is_stopped: stored.is_stopped,
        ..Children::default()
    };
    for child in children {
        if let Some(count) = actual.count_mut(child) {
            *count += 1;
        }
    }
    actual
}

/// Checks that a child run is deferred only if another child run for the same task and worker is
/// ahead of it. Also checks that a child run is ready or blocked only while its worker has an open
/// session.
fn children_wait_only_for_a_reason(state: &Checker, findings: &mut Vec<String>) {
    let children = || state.runs.values().filter_map(|run| Some((run, run.required_worker()?)));

    // The pairs of task and worker that have a child run for which other children must wait.
    let mut occupied = BTreeSet::new();
    for (run, worker) in children() {
        let is_ahead = !run.state.is_terminal()
            && !matches!(run.state, RunState::Pending(Deferred) | RunState::Lost { .. });
        if is_ahead {
            occupied.insert((run.id.task, worker));
        }
    }

    let present_workers: BTreeSet<&str> = state
        .sessions
        .values()
        .filter(|session| !session.closing)
        .map(|session| session.worker.as_str())
        .collect();

    for (run, worker) in children() {
        let has_reason = match run.state {
            RunState::Pending(Deferred) => occupied.contains(&(run.id.task, worker)),
            RunState::Pending(Ready | Blocked) => present_workers.contains(worker),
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
    // Both sequences are sorted by task, and name a task once for each of its records.
    let owners = state
        .keys_of(Table::Outcomes)
        .iter()
        .map(|key| keys::Outcomes::decode(key).map(|(task, ..)| task));
    let counted_owners = state
        .statuses
        .iter()
        .flat_map(|(id, status)| vec![Some(*id); status.outcome_records as usize]);

    if !owners.eq(counted_owners) {
        findings.push("the records of outcomes differ from the counters of the tasks".to_owned());
    }
}

/// Checks that each run's state fits its task, its session and its needs.
fn runs_fit_their_states(state: &Checker, findings: &mut Vec<String>) {
    for (id, run) in &state.runs {
        let mut report =
            |mismatch: &str| findings.push(format!("run {id} is {:?}, but {mismatch}", run.state));
        let Some(status) = state.statuses.get(&id.task) else {
            report("its task does not exist");
            continue;
        };

        // The calls of a paused job wait in the backlog instead.
        let is_due =
            matches!(run.state, RunState::Pending(Ready | Blocked | Paused)) && run.call.is_none();
        let is_paused = run.state == RunState::Pending(Paused);
        if is_due && is_paused != status.pause.is_some() {
            report(&format!("the pause of its task is {:?}", status.pause));
        }

        // Without the session, the run's lease could never expire.
        if let Some((_, session)) = run.state.current_attempt_and_session()
            && !state.sessions.contains_key(&session)
        {
            report("its session does not exist");
        }

        // Retention would never reach a run before the run that the task records as its oldest.
        let [oldest_finished, oldest_failed] = status.oldest;
        let oldest = if run.state == RunState::Finished { oldest_finished } else { oldest_failed };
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
        if !fits_needs || (run.has_unmet_needs() && run.attempts_count > 0) {
            report(&format!("has the needs {:?}", run.needs));
        }
    }
}

/// Checks that each task's state fits its runs, and that the task waits for nothing that has ended
/// or does not exist.
fn tasks_fit_their_states(state: &Checker, findings: &mut Vec<String>) {
    for (id, status) in &state.statuses {
        let mut report = |mismatch: &str| {
            findings.push(format!("task {id} is {:?}, but {mismatch}", status.state))
        };
        let TaskStatus { live, deferred, turn, ended_at, dependents, .. } = status;

        let is_running = status.state == TaskState::Running;
        if status.state != TaskState::Terminated && is_running != status.is_busy() {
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

/// Checks that the spool is numbered from its head to its tail without gaps.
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
    let mut groups_with_timer = BTreeSet::new();
    for run in state.runs.values() {
        let Some(group) = &run.policy.group else { continue };
        let key = Key::Group(&run.namespace, &group.name).encode();
        let is_blocked = run.state == RunState::Pending(Blocked);
        if is_blocked && run.rate_timer.is_some() {
            groups_with_timer.insert(key.clone());
        }

        let capacity = expected.entry(key).or_default();
        if run.reserves_start() {
            capacity.reserved += 1;
        }
        if run.uses_capacity() {
            capacity.taken += 1;
        }
        if is_blocked {
            capacity.blocked += 1;
        }
    }

    expected.retain(|_, capacity| *capacity != GroupCapacity::default());
    report_if_different(findings, "counters of groups", &state.groups, &expected);

    for (key, capacity) in &state.groups {
        if capacity.taken == 0 && capacity.blocked > 0 && !groups_with_timer.contains(key) {
            findings.push(format!(
                "{} runs are blocked by group {key:02x?}, which is empty",
                capacity.blocked
            ));
        }
    }
}

/// Checks that each queue's counters match the actual numbers of its tasks, runs and calls.
fn queue_counters_match_records(state: &Checker, findings: &mut Vec<String>) {
    let mut expected: BTreeMap<Vec<u8>, QueueCounts> = BTreeMap::new();
    let task_counters = state.statuses.values().filter_map(TaskStatus::queue_counter);
    let run_counters = state.runs.values().filter_map(Run::queue_counter);
    for (key, column) in task_counters.chain(run_counters) {
        expected.entry(key.encode()).or_default()[column as usize] += 1;
    }

    for (key, counts) in state.statuses.values().filter_map(TaskStatus::queue_counts_of_calls) {
        for (column, count) in counts.into_iter().enumerate() {
            if count > 0 {
                expected.entry(key.encode()).or_default()[column] += count;
            }
        }
    }

    report_if_different(findings, "counters of queues", &state.queues, &expected);
}

/// Checks the stored revisions (earlier task definitions). Each must belong to an existing task,
/// and must be at most `REVISIONS_MAX` revisions behind the task's current definition.
fn revisions_belong_to_a_task(state: &Checker, findings: &mut Vec<String>) {
    for key in state.keys_of(Table::Revisions) {
        if !matches!(revision_age(state, key), Some(1..=REVISIONS_MAX)) {
            findings.push(format!("the earlier definition {key:?} belongs to no task"));
        }
    }
}

/// Returns how many revisions a stored revision is behind its task's definition. Returns `None` if
/// the key is damaged, the task does not exist, or the revision is ahead of the definition.
fn revision_age(state: &Checker, key: &[u8]) -> Option<u64> {
    // The key has the same form as a run's, with the revision in place of the run number.
    let id = decode_run(key)?;
    let task = state.tasks.get(&id.task)?;
    task.last_change().revision.checked_sub(id.number)
}

/// Checks the counters that the quotas of a namespace apply to: tasks and calendars.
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

    expected.retain(|_, count| *count > 0);
    report_if_different(findings, "counters of namespaces", &state.usage, &expected);
}

/// Checks the counters of calls: by stage and by cause of failure.
fn jobs_count_their_calls(state: &Checker, findings: &mut Vec<String>) {
    let mut stages = BTreeMap::new();
    let mut causes = BTreeMap::new();

    for (run, stage) in state.calls() {
        let task = run.id.task;
        let stage_counts = stages.entry(task).or_insert([0; CallStage::ALL.len()]);
        stage_counts[stage as usize] += 1;
        if let Some(cause) = run.failure_cause() {
            *causes.entry((task, cause)).or_insert(0) += 1;
        }
    }

    let stored_stages = state
        .statuses
        .iter()
        .filter_map(|(id, status)| Some((*id, status.job.as_ref()?.counts)))
        .filter(|(_, counts)| counts.iter().any(|count| *count > 0));
    let stored_causes = state.causes.iter().map(|(id, cause)| (*id, cause.count));
    for (name, is_right) in
        [("stage", stored_stages.eq(stages)), ("cause", stored_causes.eq(causes))]
    {
        if !is_right {
            findings.push(format!("the counters of calls by {name} differ from the calls"));
        }
    }
}

/// Checks the counters of lanes, and of the group keys with settings.
fn lanes_count_their_calls(state: &Checker, findings: &mut Vec<String>) {
    let mut counts = BTreeMap::<_, LaneCounts>::new();
    for run in state.runs.values() {
        let Some((call, column)) = run.call.as_ref().zip(run.lane_column()) else { continue };
        let id = (run.id.task, run.group_key().to_owned(), call.lane());

        // A lane's *front* is a lower bound for the calls in its backlog.
        let front = state.lanes.get(&id).map(|lane| lane.front).unwrap_or_default();
        if column == LaneColumn::Backlog && (run.scheduled_at, run.id.number) < front {
            findings.push(format!("call {} is before the front of its lane", run.id));
        }
        counts.entry(id).or_default()[column] += 1;
    }
    let stored_counts = state.lanes.iter().map(|(id, lane)| (id.clone(), lane.counts)).collect();
    report_if_different(findings, "counters of lanes", stored_counts, counts);

    for (id @ (task, group_key, lane_id), lane) in &state.lanes {
        let (due, number) = lane.front;
        let front = Key::Backlog(*task, group_key, *lane_id, due, number);
        if lane.has_call_at_front && !state.contains(&front) {
            findings.push(format!("lane {id:?} has no call at its front"));
        }
    }

    let mut configured = BTreeMap::new();
    for (task, _) in state.group_keys.keys() {
        *configured.entry(*task).or_default() += 1;
    }
    let stored_configured = state
        .statuses
        .iter()
        .filter_map(|(id, status)| Some((*id, status.job.as_ref()?.configured_group_keys)))
        .filter(|(_, count)| *count > 0)
        .collect();
    report_if_different(findings, "group keys with settings", stored_configured, configured);
}

/// Checks the standings of lanes and the counters of their rotations. No lane waits for a seat
/// while all are free, unless its job is paused or the leader has yet to fill it.
fn rotations_count_and_seat_their_lanes(state: &Checker, findings: &mut Vec<String>) {
    let mut recounted = BTreeMap::<_, Rotation>::new();
    for (id @ (task, ..), lane) in &state.lanes {
        let has_admitted = lane.counts[LaneColumn::Admitted] > 0;
        let waits_in_vain = lane.standing.is_in_line() && lane.counts[LaneColumn::Backlog] == 0;
        if lane.standing.has_admitted() != has_admitted || waits_in_vain {
            findings.push(format!("lane {id:?} has the wrong standing: {lane:?}"));
        }
        if let Some(rotation) = lane.standing.rotation() {
            recounted.entry((*task, rotation)).or_default().add_lane(lane.standing);
        }
    }

    let counters = |rotations: &BTreeMap<(TaskId, RotationId), Rotation>| -> Vec<_> {
        rotations.iter().map(|(id, one)| (*id, one.lanes, one.seated, one.in_line)).collect()
    };
    let stored = counters(&state.rotations);
    report_if_different(findings, "lanes of rotations", stored, counters(&recounted));

    for (id @ (task, _), rotation) in state.rotations.iter().filter(|(_, one)| one.in_line > 0) {
        if recounted.get(id).is_some_and(|real| real.line_front < rotation.line_front) {
            findings.push(format!("a lane of job {task} is before the front of its line"));
        }
        if rotation.seated == 0 && state.should_have_admitted(*task) {
            findings.push(format!("a line of job {task} is stuck: {rotation:?}"));
        }
    }
}

/// Checks that a lane with a backlog has an admitted call or waits for a seat, unless a pause or a
/// limit of its group key holds it back, or the leader has yet to fill it. A key that waits for its
/// rate has a timer.
fn lanes_admit_what_they_may(state: &Checker, findings: &mut Vec<String>) {
    let mut key_counts = BTreeMap::<_, LaneCounts>::new();
    for ((task, group_key, _), lane) in &state.lanes {
        let counts = key_counts.entry((*task, group_key.as_str())).or_default();
        *counts += lane.counts;
        counts[LaneColumn::Admitted] += u64::from(lane.standing.is_in_line());
    }

    let has_timer =
        |run: &&Run| run.lane_column() == Some(LaneColumn::Backlog) && run.rate_timer.is_some();
    let keys_with_timer: BTreeSet<_> =
        state.runs.values().filter(has_timer).map(|run| (run.id.task, run.group_key())).collect();

    for ((task, group_key, id), lane) in &state.lanes {
        let Some(status) = state.statuses.get(task) else { continue };
        let is_idle = lane.counts[LaneColumn::Backlog] > 0 && lane.standing == Standing::Idle;
        if !is_idle || !state.should_have_admitted(*task) {
            continue;
        }

        let settings = state.group_keys.get(&(*task, group_key.clone()));
        let limits = GroupKeyLimits::new(status, group_key, settings.copied().unwrap_or_default());
        let key = (*task, group_key.as_str());
        let counts = key_counts[&key];

        let will_wake = keys_with_timer.contains(&key) || counts[LaneColumn::Admitted] > 0;
        let awaits_rate = limits.rate.is_some() && will_wake;
        if !limits.is_paused && limits.free_capacity(&counts) > 0 && !awaits_rate {
            findings.push(format!("lane {id} of job {task} and key {group_key:?} is stuck"));
        }
    }
}

/// Checks that a job has asked the leader for `Sweep` if it has an incomplete sweep or an outdated
/// admitted call. Also checks that retention reaches every ended call, and that a deleted job
/// leaves no records.
fn jobs_leave_no_work_undone(state: &Checker, findings: &mut Vec<String>) {
    let is_sweeping = |task| state.contains(&Key::Sweeping(task));

    for (run, stage) in state.calls() {
        let task = run.id.task;
        let Some(status) = state.statuses.get(&task) else { continue };
        let Some(job) = &status.job else { continue };

        let misses_sweep = needs_sweep(status, run, stage) && !is_sweeping(task);
        if misses_sweep || escapes_retention(job, run, stage) {
            findings.push(format!("call {} is stuck in the stage {stage:?}", run.id));
        }
    }

    for (id, status) in &state.statuses {
        let Some(job) = &status.job else { continue };
        let has_incomplete_sweep = job.sweeps.iter().any(|sweep| sweep.next.is_some());
        if has_incomplete_sweep && !is_sweeping(*id) {
            findings.push(format!("a sweep of job {id} is stuck"));
        }
    }

    for key in state.keys_of(Table::Jobs) {
        let owner = keys::Published::decode(key)
            .or(keys::Sweeping::decode(key))
            .or(keys::JobMinute::decode(key).map(|(task, _)| task));
        if let Some(task) = owner
            && !state.statuses.contains_key(&task)
        {
            findings.push(format!("the deleted job {task} has left the record {key:02x?}"));
        }
    }
}

/// Whether a `Sweep` has work to do for a call. `status` is the status of the call's job.
fn needs_sweep(status: &TaskStatus, run: &Run, stage: CallStage) -> bool {
    if status.state == TaskState::Terminated {
        return run.state.is_pending();
    }

    let is_outdated = status.pause.is_some() || run.generation != status.generation;
    stage == CallStage::Admitted && is_outdated
}

/// Whether a call has ended before the time that its job records as the oldest in the call's stage,
/// or the job records no such time. Retention would never reach that call.
fn escapes_retention(job: &JobStatus, run: &Run, stage: CallStage) -> bool {
    let Some(index) = CallStage::ENDED.iter().position(|ended| *ended == stage) else {
        return false;
    };
    let (ended_at, _) = run.call_position();
    job.oldest[index].is_none_or(|oldest| oldest > ended_at)
}

/// Checks the records of call keys. A caller can give calls a key, so that they do not run at the
/// same time. The key's record must list only calls that have the key, and all of them that are
/// unfinished. Only the second call in the list can be a *successor*, which waits for the first.
fn call_keys_list_their_calls(state: &Checker, findings: &mut Vec<String>) {
    let mut listed_calls = 0;
    for (run, stage) in state.calls() {
        let Some(key) = run.call_key() else { continue };
        let record = state.call_keys.get(&Key::CallKey(run.id.task, key).encode());
        let numbers = record.map(Vec::as_slice).unwrap_or_default();
        let position = numbers.iter().position(|number| *number == run.id.number);
        if position.is_some() {
            listed_calls += 1;
        }

        let fits = if stage.is_ended() {
            position.is_none() || numbers.len() == 1
        } else {
            match run.state {
                RunState::Pending(Delayed { .. }) => matches!(position, Some(0 | 1)),
                RunState::Pending(Successor) => position == Some(1),
                _ => position == Some(0),
            }
        };
        if !fits {
            let id = run.id;
            findings.push(format!("call {id} is {:?}, but its key lists {numbers:?}", run.state));
        }
    }

    if listed_calls != state.call_keys.values().flatten().count() {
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
/// `Checker::table_keys`, because the decoded records are enough.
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
            Some(Kind::CalendarCount | Kind::TaskCount) => {
                write.apply(&mut self.usage, (table, key.to_vec()))?
            }
            Some(Kind::Lane) => {
                let (task, group_key, id) = keys::Lane::parts(key)?;
                write.apply(&mut self.lanes, (task, group_key.to_owned(), id))?
            }
            Some(Kind::Rotation) => {
                write.apply(&mut self.rotations, keys::Rotation::parts(key)?)?
            }
            Some(Kind::GroupKeySettings) => {
                let (task, group_key) = keys::GroupKey::parts(key)?;
                write.apply(&mut self.group_keys, (task, group_key.to_owned()))?
            }
            Some(Kind::FailureCause) => {
                write.apply(&mut self.causes, keys::FailureCause::parts(key)?)?
            }
            Some(Kind::CallKey) => write.apply(&mut self.call_keys, key.to_vec())?,
            Some(Kind::Step) => write.apply(&mut self.steps, key.to_vec())?,
            Some(Kind::Subtask) => write.apply(&mut self.subtasks, key.to_vec())?,
            Some(Kind::Answer) => write.apply(&mut self.answers, key.to_vec())?,
            Some(Kind::Meta) => self.meta = write.decode()?.unwrap_or_default(),

            // No invariant reads these records. They are decoded only to find damage.
            Some(Kind::SourceStatus) => _ = write.decode::<SourceStatus>()?,
            Some(Kind::HeldAnswers) => _ = write.decode::<Vec<HeldAnswer>>()?,
            Some(Kind::Outcomes) => _ = write.decode::<OutcomeRecord>()?,
            Some(Kind::Lineage) => _ = write.decode::<Lineage>()?,
            Some(Kind::LostHistory) => _ = write.decode::<LostHistory>()?,
            Some(Kind::Minute) => _ = write.decode::<MinuteTotals>()?,
            Some(Kind::Namespace) => _ = write.decode::<Namespace>()?,
            Some(Kind::Secret) => _ = write.decode::<Secret>()?,
            Some(Kind::Provider) => _ = write.decode::<Provider>()?,
            Some(Kind::Trust) => _ = write.decode::<ClusterKeyRecord>()?,
            _ => {}
        }

        let table_keys = &mut self.table_keys[table as usize];
        if value.is_none() {
            table_keys.remove(key);
        } else if !RECORD_TABLES.contains(&table) && !UNCHECKED_TABLES.contains(&table) {
            table_keys.insert(key.to_vec());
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

    /// Whether a job is neither paused nor waits for the leader to fill its lanes.
    fn should_have_admitted(&self, task: TaskId) -> bool {
        let is_paused = self.statuses.get(&task).is_none_or(|status| status.pause.is_some());
        !is_paused && !self.contains(&Key::Sweeping(task))
    }

    fn calls(&self) -> impl Iterator<Item = (&Run, CallStage)> {
        self.runs.values().filter_map(|run| Some((run, run.call_stage()?)))
    }

    fn contains(&self, key: &Key<'_>) -> bool {
        self.keys_of(key.table()).contains(&key.encode())
    }

    fn count<Rest>(&self, prefix: KeyPrefix<Rest>) -> u64 {
        self.keys(prefix).count() as u64
    }

    fn keys_of(&self, table: Table) -> &BTreeSet<Vec<u8>> {
        &self.table_keys[table as usize]
    }

    /// Returns the stored keys with a prefix, in order.
    fn keys<Rest>(&self, prefix: KeyPrefix<Rest>) -> impl Iterator<Item = &Vec<u8>> {
        let table_keys = self.keys_of(prefix.table);
        let (from, to) = prefix.all();
        table_keys.range(from..to)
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
