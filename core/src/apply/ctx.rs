//! The context in which command handlers run. Handlers use it to read and write records, update
//! counters and emit effects. `index.rs` adds the methods that write tasks and runs together with
//! their index entries.
//!
//! The context has only what handlers of all subjects share. A rule of one subject is a function in
//! that subject's module, and takes the context as its first argument.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::accounts::PendingAccounts;
use super::audit::PendingAuditLines;
use crate::access::{Access, Principal};
use crate::command::LeaderHint;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::{LedgerLine, LedgerLineContent, MissedRange};
use crate::history::minute::{self, start_of_minute};
use crate::ids::{AttemptToken, RotationId, RunId, TaskId, TaskRef};
use crate::jobs::CallStage;
use crate::jobs::lanes::LaneColumn;
use crate::limits;
use crate::run::Run;
use crate::run::reason::NoRunReason;
use crate::run::steps::{Subtask, SubtaskLink};
use crate::tables::codec::{Kind, encode};
use crate::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;
use crate::tables::{
    Key, LastRead, SchedulerMetadata, StagedView, Table, View, read_record, record_kind,
};
use crate::task::trace::TraceContext;
use crate::task::{OccurrenceOutcome, Task, TaskState, TaskStatus};
use crate::time::Timestamp;
use crate::workers::session::Session;

/// Delay after which a command may be retried if its log entry had no capacity left for it.
const FULL_ENTRY_RETRY_AFTER_MS: u64 = 100;

/// Position of an entry in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogPosition {
    /// Log index.
    pub index: u64,
    /// Term in which the entry was committed.
    pub term: u64,
}

/// The error of a command handler: either a rejection, which is the same on every replica, or a
/// storage fault on this node.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) enum HandlerError {
    Reject(#[from] Rejection),
    Fault(#[from] StorageFault),
}

/// The state of one log entry while it is applied.
pub(crate) struct ApplyContext<'a> {
    pub(crate) staged: &'a mut StagedView<dyn View + 'a>,
    pub(crate) meta: SchedulerMetadata,
    /// The value of `meta` before this log entry.
    stored_meta: SchedulerMetadata,
    at: LogPosition,
    /// Position within this log entry for the next attempt token.
    next_position: u32,
    effects: Vec<LeaderHint>,
    /// Number of changes that this log entry had staged before the current command began.
    changes_before: usize,
    /// True if the log entry has no timestamp, because the leader's clock was not confirmed. The
    /// state machine's time then does not advance.
    pub(crate) time_unconfirmed: bool,

    /// Caller of the current command.
    pub(crate) caller: Rc<Access>,
    /// The name to record as the creator of new tasks and runs. It is the caller's name, or the
    /// name that was stored with a spooled operation.
    pub(crate) by: String,
    /// Trace context for the tasks and runs that the current command creates.
    pub(crate) trace: Option<TraceContext>,
    /// Cached rights of the callers in this log entry.
    pub(crate) callers: BTreeMap<Principal, Rc<Access>>,
    /// The call that the previous command created, or the first run of the task that it created.
    pub(crate) submitted: Option<RunId>,

    /// Changes that this log entry makes to the accounts of namespaces.
    pub(crate) accounts: PendingAccounts,
    /// Lines for the audit log.
    pub(crate) lines: PendingAuditLines,
    /// Changes that this log entry makes to queue counters, as the queue's encoded key, the column,
    /// and the amount.
    pub(crate) queue_changes: Vec<(Vec<u8>, usize, i64)>,
    /// Changes of calls that the counters of their jobs and lanes do not show yet.
    pub(crate) call_changes: Vec<CallChange>,
    /// Rotations of jobs that may have free seats for the lanes in their lines. An entry too many
    /// does no harm, so a rollback leaves these alone.
    pub(crate) rotations_to_seat: BTreeMap<TaskId, BTreeSet<RotationId>>,
    /// Runs of jobs that have just failed, for [`crate::jobs::FAILURE_JOB`].
    pub(crate) failed_job_runs: Vec<Run>,
    /// New outcomes of subtasks that their steps do not show yet.
    pub(crate) subtask_changes: Vec<(SubtaskLink, Subtask)>,

    // Decoded copies of the records that were read last.
    last_status: LastRead<TaskStatus>,
    pub(crate) last_session: LastRead<Session>,
}

/// Where a call is counted.
#[derive(PartialEq)]
pub(crate) struct CallPlace {
    pub(crate) stage: CallStage,
    /// Whether the call names a queue of its own.
    pub(crate) is_routed: bool,
    /// `None` once the call needs no more work or attention.
    pub(crate) lane: Option<LanePlace>,
}

/// The lane of a call, and the call's place in it.
#[derive(PartialEq)]
pub(crate) struct LanePlace {
    pub(crate) group_key: String,
    pub(crate) id: u64,
    pub(crate) priority: Option<i8>,
    pub(crate) queue: Option<String>,
    pub(crate) column: LaneColumn,
    pub(crate) due: Timestamp,
    pub(crate) turn: u64,
}

/// The move of a call from one place to another. `None` means that the call is created or deleted.
pub(crate) struct CallChange {
    pub(crate) run: RunId,
    pub(crate) from: Option<CallPlace>,
    pub(crate) to: Option<CallPlace>,
    pub(crate) ended_at: Timestamp,
    pub(crate) ran_ms: u64,
    /// Set if this is the call's first start.
    pub(crate) waited_ms: Option<i64>,
}

/// State that [`ApplyContext::rollback`] restores, besides the staged changes.
pub(crate) struct Savepoint {
    meta: SchedulerMetadata,
    next_position: u32,
    queue_changes: usize,
    call_changes: usize,
    failed_job_runs: usize,
    subtask_changes: usize,
}

impl<'a> ApplyContext<'a> {
    /// Starts to apply the log entry at `at`, which the leader has stamped with the time `now`.
    /// Fails if the cluster's feature level is too high for this release.
    pub(crate) fn begin(
        staged: &'a mut StagedView<dyn View + 'a>,
        at: LogPosition,
        now: Timestamp,
    ) -> Result<Self, StorageFault> {
        let stored_meta = SchedulerMetadata::read(&staged)?;
        if stored_meta.level > SUPPORTED_FEATURE_LEVEL_MAX {
            return Err(StorageFault::Release {
                used: stored_meta.level,
                known: SUPPORTED_FEATURE_LEVEL_MAX,
            });
        }

        staged.begin_entry();
        let mut meta = stored_meta.clone();
        meta.now = meta.now.max(now);

        let mut ctx = Self {
            staged,
            meta,
            stored_meta,
            at,
            next_position: 0,
            effects: Vec::new(),
            changes_before: 0,
            time_unconfirmed: now == Timestamp::MIN,
            caller: Rc::new(Access::for_leader()),
            by: String::new(),
            trace: None,
            callers: BTreeMap::new(),
            submitted: None,
            accounts: PendingAccounts::default(),
            lines: PendingAuditLines::default(),
            queue_changes: Vec::new(),
            call_changes: Vec::new(),
            rotations_to_seat: BTreeMap::new(),
            failed_job_runs: Vec::new(),
            subtask_changes: Vec::new(),
            last_status: LastRead::default(),
            last_session: LastRead::default(),
        };
        ctx.flush_minute_totals()?;
        Ok(ctx)
    }

    /// Writes the statistics of a minute once it has passed, and deletes expired minute records.
    /// Usually one record has expired, but there can be more after a period without a leader.
    fn flush_minute_totals(&mut self) -> Result<(), StorageFault> {
        let current_minute = start_of_minute(self.now());
        let previous_minute = std::mem::replace(&mut self.meta.minute_began, current_minute);
        if previous_minute == current_minute {
            return Ok(());
        }

        self.meta.has_due_call_counts = true;

        let totals = std::mem::take(&mut self.meta.minute);
        let oldest_kept = current_minute.plus_millis(-minute::RETENTION_MS);
        if previous_minute >= oldest_kept {
            self.put(&Key::Minute(previous_minute), &totals);
        }

        let (from, to) = Key::minutes_range(Timestamp::MIN, oldest_kept);
        let limit = limits::MINUTE_RECORDS_DELETED_PER_ENTRY_MAX;
        for (key, _) in self.staged.scan(Table::Meta, &from, &to, limit)? {
            self.staged.delete(Table::Meta, key);
        }
        Ok(())
    }

    /// Writes the counters. This is called once per Raft log entry.
    pub(crate) fn finish(mut self) {
        let changes_hash = self.staged.changes_hash();
        if self.meta != self.stored_meta || changes_hash != 0 {
            self.meta.update_history_hash(&self.stored_meta, self.at.index, changes_hash);
            let key = Key::Meta;
            self.staged.put(key.table(), key.encode(), encode(Kind::Meta, &self.meta));
        }

        self.staged.savepoint();
    }

    /// Marks the start of a command, so that its changes can be rolled back.
    pub(crate) fn savepoint(&mut self) -> Savepoint {
        self.staged.savepoint();
        self.accounts.savepoint();
        self.changes_before = self.staged.change_count();
        Savepoint {
            meta: self.meta.clone(),
            next_position: self.next_position,
            queue_changes: self.queue_changes.len(),
            call_changes: self.call_changes.len(),
            failed_job_runs: self.failed_job_runs.len(),
            subtask_changes: self.subtask_changes.len(),
        }
    }

    /// Undoes the changes and effects of the current command.
    pub(crate) fn rollback(&mut self, savepoint: Savepoint) {
        self.staged.rollback();
        self.accounts.rollback();
        self.last_status = LastRead::default();
        self.last_session = LastRead::default();

        self.meta = savepoint.meta;
        self.next_position = savepoint.next_position;
        self.queue_changes.truncate(savepoint.queue_changes);
        self.call_changes.truncate(savepoint.call_changes);
        self.failed_job_runs.truncate(savepoint.failed_job_runs);
        self.subtask_changes.truncate(savepoint.subtask_changes);
        self.effects.clear();
    }

    /// Whether the current command has changed so many records that it must leave its remaining
    /// items to a later log entry. A command always handles at least one item before it reaches the
    /// limit, so it always makes progress.
    pub(crate) fn is_command_change_limit_reached(&self) -> bool {
        self.staged.change_count() - self.changes_before >= limits::CHANGES_PER_COMMAND_MAX
    }

    /// Rejects the current command with a retryable error if earlier commands in the same log entry
    /// have already changed too many records.
    pub(crate) fn require_entry_capacity(&self) -> Result<(), Rejection> {
        if self.staged.change_count() < limits::ENTRY_CHANGES_MAX {
            return Ok(());
        }
        let message = "the commands before this one change too many records at once";
        Err(Rejection::overloaded(message, FULL_ENTRY_RETRY_AFTER_MS))
    }

    /// Returns the leader time, which never runs backwards.
    pub(crate) fn now(&self) -> Timestamp {
        self.meta.now
    }

    /// Whether new operations must wait in the spool instead of taking effect. They must wait while
    /// the scheduler is shut down, and while earlier operations are still in the spool.
    pub(crate) fn is_spooling(&self) -> bool {
        self.meta.shutdown.is_some() || self.meta.spool_len() > 0
    }

    /// Returns the index of the log entry that is being applied.
    pub(crate) fn index(&self) -> u64 {
        self.at.index
    }

    /// Returns a unique attempt token. It consists of this entry's log index and a counter within
    /// the entry.
    pub(crate) fn new_attempt_token(&mut self) -> AttemptToken {
        let token = AttemptToken { index: self.at.index, position: self.next_position };
        self.next_position += 1;
        token
    }

    pub(crate) fn emit_effect(&mut self, effect: LeaderHint) {
        // Skip consecutive duplicates, because a command that changes several runs may emit the
        // same wake-up hint for each run.
        if self.effects.last() != Some(&effect) {
            self.effects.push(effect);
        }
    }

    pub(crate) fn take_effects(&mut self) -> Vec<LeaderHint> {
        std::mem::take(&mut self.effects)
    }

    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        key: &Key<'_>,
    ) -> Result<Option<T>, StorageFault> {
        read_record(&self.staged, key)
    }

    pub(crate) fn put<T: Serialize>(&mut self, key: &Key<'_>, value: &T) {
        self.drop_cached_copy(key);

        let table = key.table();
        let key = key.encode();
        // No input can make `expect` panic, because the record kind depends only on which variant
        // of `Key` the calling code has chosen.
        let kind = record_kind(table, &key).expect("the key of a record names its kind");
        self.staged.put(table, key, encode(kind, value));
    }

    /// Writes a record, or deletes it if `value` equals the default. Use this for records that are
    /// read as their default value when absent.
    pub(crate) fn put_or_delete<T: Serialize + Default + PartialEq>(
        &mut self,
        key: &Key<'_>,
        value: &T,
    ) {
        if *value == T::default() {
            self.delete(key);
        } else {
            self.put(key, value);
        }
    }

    /// Adds to a counter that has a record of its own, and returns the new count.
    pub(crate) fn add_to_count(&mut self, key: &Key<'_>, change: i64) -> Result<u64, StorageFault> {
        let count = self.get(key)?.unwrap_or(0u64).saturating_add_signed(change);
        self.put_or_delete(key, &count);
        Ok(count)
    }

    /// Writes an index entry, which has a key but no value.
    pub(crate) fn put_key(&mut self, key: &Key<'_>) {
        self.staged.put(key.table(), key.encode(), Vec::new());
    }

    pub(crate) fn delete(&mut self, key: &Key<'_>) {
        self.drop_cached_copy(key);
        self.staged.delete(key.table(), key.encode());
    }

    /// Drops the decoded copy of a record that is about to change.
    fn drop_cached_copy(&mut self, key: &Key<'_>) {
        match key {
            Key::Status(_) => self.last_status = LastRead::default(),
            Key::Namespace(_) => self.accounts.forget_quotas(),
            Key::Session(_) => self.last_session = LastRead::default(),
            _ => {}
        }
    }

    pub(crate) fn resolve_task_ref(&self, task: &TaskRef) -> Result<TaskId, HandlerError> {
        match task {
            TaskRef::Id(id) => Ok(*id),
            TaskRef::Name { namespace, name } => {
                self.caller.check_namespace(namespace)?;
                let id = self.get(&Key::Name(namespace, name))?;
                id.ok_or_else(|| Rejection::unknown_task(task).into())
            }
        }
    }

    pub(crate) fn task(&self, id: TaskId) -> Result<Task, HandlerError> {
        self.get(&Key::Task(id))?.ok_or_else(|| task_not_found(id))
    }

    pub(crate) fn find_status(&self, id: TaskId) -> Result<Option<TaskStatus>, StorageFault> {
        self.get(&Key::Status(id))
    }

    /// Returns a task's status. If the caller has no access to the task's namespace, the task is
    /// reported as not found.
    pub(crate) fn status(&self, id: TaskId) -> Result<TaskStatus, HandlerError> {
        let status = self.find_status(id)?;
        let visible = status.filter(|status| self.caller.rights.reaches(&status.namespace));
        visible.ok_or_else(|| task_not_found(id))
    }

    /// Returns the id and the [status](Self::status) of the task that a command names.
    pub(crate) fn find_task(&self, task: &TaskRef) -> Result<(TaskId, TaskStatus), HandlerError> {
        let id = self.resolve_task_ref(task)?;
        Ok((id, self.status(id)?))
    }

    /// Like [`Self::status`], but cheap if it is called for the same task again.
    pub(crate) fn shared_status(&self, id: TaskId) -> Result<Rc<TaskStatus>, HandlerError> {
        let status = self.last_status.read(&self.staged, Key::Status(id))?;
        status
            .filter(|status| self.caller.rights.reaches(&status.namespace))
            .ok_or_else(|| task_not_found(id))
    }

    pub(crate) fn find_run(&self, id: RunId) -> Result<Option<Run>, StorageFault> {
        self.get(&Key::Run(id))
    }

    /// Returns the names of the callers that count as starters of a run. For a subtask, these
    /// include the starters of its root.
    pub(crate) fn starters(&self, run: &Run) -> Result<Vec<String>, StorageFault> {
        let mut names: Vec<String> = run.creator.starters().cloned().collect();

        if run.root() != run.id
            && let Some(root) = self.find_run(run.root())?
        {
            names.extend(root.creator.starters().cloned());
        }
        Ok(names)
    }

    /// Returns a run that must exist, because an index, a task or another run refers to it. A
    /// missing run is a storage fault.
    pub(crate) fn listed_run(&self, id: RunId) -> Result<Run, StorageFault> {
        self.find_run(id)?
            .ok_or_else(|| StorageFault::Inconsistent(format!("run {id} has no record")))
    }

    /// Returns a run. If the caller has no access to the run's namespace, the run is reported as
    /// not found.
    pub(crate) fn run(&self, id: RunId) -> Result<Run, HandlerError> {
        let visible = self.find_run(id)?.filter(|run| self.caller.rights.reaches(&run.namespace));
        visible.ok_or_else(|| Rejection::not_found(format!("run {id}")).into())
    }

    /// Appends a line to a task's ledger (its log of missed occurrences and similar events). If the
    /// ledger is full, this deletes the oldest line.
    pub(crate) fn append_ledger_line(
        &mut self,
        task: TaskId,
        status: &mut TaskStatus,
        fact: LedgerLineContent,
    ) -> Result<(), StorageFault> {
        match &fact {
            LedgerLineContent::Missed(MissedRange { count, reason, .. }) => {
                self.meta.missed = self.meta.missed.saturating_add(*count);

                // The newest outcomes show whether a machine reports. A pause says nothing on that.
                let outcome = match reason {
                    NoRunReason::Paused(_) if status.is_watched() => OccurrenceOutcome::Skipped,
                    _ => OccurrenceOutcome::Missed,
                };
                status.recent.record_occurrences_without_run(outcome, *count);
            }
            LedgerLineContent::Skipped { .. } => self.count_skipped(status, 1),
            // Nothing is counted here. Occurrences that a calendar excludes (`Closed`) are counted
            // in `record_calendar_skipped_occurrences`, because only that function knows how many
            // of them are new.
            _ => {}
        }

        if matches!(fact, LedgerLineContent::Missed { .. } | LedgerLineContent::Skipped { .. }) {
            let line = status.ledger_lines;
            self.emit_effect(LeaderHint::OccurrencesMissed { task, line });
        }

        let line = LedgerLine { at: self.now(), fact };
        self.put_charged(&status.namespace, &Key::Ledger(task, status.ledger_lines), &line)?;
        if let Some(oldest) = status.ledger_lines.checked_sub(limits::LEDGER_LINES_MAX) {
            self.delete_charged(&status.namespace, &Key::Ledger(task, oldest))?;
        }
        status.ledger_lines += 1;
        Ok(())
    }

    /// Counts skipped occurrences for the cluster and the task.
    pub(crate) fn count_skipped(&mut self, status: &mut TaskStatus, count: u64) {
        self.meta.skipped = self.meta.skipped.saturating_add(count);
        status.recent.record_occurrences_without_run(OccurrenceOutcome::Skipped, count);
    }
}

fn task_not_found(id: TaskId) -> HandlerError {
    Rejection::not_found(format!("task {id}")).into()
}

/// Builds the rejection for a command that is not allowed in the task's current state.
pub(crate) fn wrong_task_state(id: TaskId, status: &TaskStatus, expected: &str) -> Rejection {
    Rejection::wrong_state(format!("task {id}"), status.state.as_str(), expected)
}

/// Builds the rejection for a command that is not allowed in the run's current state.
pub(crate) fn wrong_run_state(run: &Run, expected: &str) -> Rejection {
    Rejection::wrong_state(format!("run {}", run.id), run.state.as_str(), expected)
}

/// Rejects a command if the task's generation (version number) is not `expected`, which means that
/// the task has changed since the command was prepared.
pub(crate) fn require_generation(
    id: TaskId,
    status: &TaskStatus,
    expected: u64,
) -> Result<(), Rejection> {
    let actual = status.generation;
    if actual != expected {
        return Err(Rejection::Changed { what: format!("task {id}"), expected, actual });
    }
    Ok(())
}

/// Rejects a command if a named record, such as a calendar, does not have the expected generation
/// (version number). If `expected` is `None`, any generation is accepted.
pub(crate) fn require_unchanged(
    kind: &str,
    name: &str,
    expected: Option<u64>,
    actual: u64,
) -> Result<(), Rejection> {
    match expected {
        Some(expected) if expected != actual => {
            Err(Rejection::Changed { what: format!("{kind} {name:?}"), expected, actual })
        }
        _ => Ok(()),
    }
}

/// Rejects a command for a task that was dequeued.
pub(crate) fn reject_if_dequeued(
    id: TaskId,
    status: &TaskStatus,
    expected: &str,
) -> Result<(), Rejection> {
    if status.state == TaskState::Terminated {
        return Err(wrong_task_state(id, status, expected));
    }
    Ok(())
}
