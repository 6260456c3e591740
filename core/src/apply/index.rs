//! Keeps records and indexes consistent. Only this module derives index entries from records.
//!
//! Handlers store a status with `set_status` and a run with `set_run`, or with their `update_`
//! forms, and pass the record from before and after the change. The functions at the top of this
//! file compute the index keys of either version. Keys that only the old version has are deleted,
//! and keys that only the new one has are written.
//!
//! Storing also has consequences that must follow whichever handler makes the change: it updates
//! counters and accounts, wakes the leader's loops, releases the tasks that wait for an ended task,
//! and passes a free place in a concurrency group on to the next run.

use super::ctx::{ApplyContext, HandlerError};
use super::runs::due::due_at;
use crate::alerts::report::Incident;
use crate::apply::access::namespace::update_task_count;
use crate::apply::alerts::problems::close_task_problems;
use crate::apply::dependencies::after::release_dependents;
use crate::apply::jobs::backlog::track_call;
use crate::apply::jobs::delete_job_records;
use crate::apply::jobs::failures::note_failure_of_job;
use crate::apply::jobs::sweep::request_sweeping;
use crate::apply::runs::children::update_child_counts;
use crate::apply::runs::group::update_group;
use crate::apply::runs::queue::{add_queue_counts, move_queue_count};
use crate::apply::steps::track_steps;
use crate::calendar::calendars_in_use;
use crate::command::LeaderHint;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::jobs::{CallStage, Refresh};
use crate::run::WaitReason::{Backlog, Blocked, Ready};
use crate::run::queue::QueueColumn;
use crate::run::{Run, RunOutcome, RunState};
use crate::tables::{Key, ReadyPosition, TaskList, WaitingEntry};
use crate::task::{NextRun, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Priority of backfill runs. It is lower than any priority that a task can have, so all other runs
/// go first.
const YIELDING_PRIORITY: i8 = i8::MIN;

/// Returns a task's main index key. An active task is in the waiting queue, sorted by due time. An
/// ended task is in an index of ended tasks, sorted by end time.
pub(crate) fn task_index_key(id: TaskId, status: &TaskStatus) -> Option<Key<'static>> {
    if status.state == TaskState::Spooled {
        return None;
    }
    if status.is_kept_for_name() {
        return Some(Key::NamedEndedTask(status.ended_at?, id));
    }
    if status.state.is_ended() {
        return Some(Key::EndedTask(status.ended_at?, id));
    }

    let due = match (&status.pause, status.next) {
        (Some(pause), _) => pause.until?,
        (None, NextRun::At(at)) => status.firing_time(at),
        (None, NextRun::GaveUp { retry_at, .. }) => retry_at,
        (None, NextRun::Never) => return None,
    };
    Some(Key::Waiting(status.policy.run.priority, due, WaitingEntry::Task(id)))
}

/// Returns a task's key in the expiry index, which tells retention when to look at the task next.
pub(crate) fn task_expiry_key(id: TaskId, status: &TaskStatus) -> Option<Key<'static>> {
    Some(Key::Expiry(status.next_expiry()?, id))
}

/// Returns a task's key in its queue's index of failed one-shot tasks, or `None` if it is no such
/// task.
pub(crate) fn failed_in_queue_key(id: TaskId, status: &TaskStatus) -> Option<Key<'_>> {
    let (_, column) = status.queue_counter()?;
    if column != QueueColumn::Failed {
        return None;
    }
    Some(Key::FailedInQueue(&status.namespace, status.one_shot_queue()?, status.ended_at?, id))
}

/// Returns a task's key in the index of jobs, or `None` if the task is not a job.
pub(crate) fn job_key(id: TaskId, status: &TaskStatus) -> Option<Key<'_>> {
    match (&status.job, &status.queue) {
        (Some(_), Some(queue)) => Some(Key::Job(&status.namespace, queue, id)),
        _ => None,
    }
}

/// Returns a task's key in the index of local tasks.
pub(crate) fn local_task_key(id: TaskId, status: &TaskStatus) -> Option<Key<'static>> {
    status.concerns_machines().then_some(Key::LocalTask(id, status.generation))
}

/// Returns a task's sort time for each list in [`TaskList::ALL`]. An element is `None` if the task
/// is not in that list.
pub(crate) fn task_list_sort_times(
    status: &TaskStatus,
) -> [Option<Timestamp>; TaskList::ALL.len()] {
    let state = status.state;
    TaskList::ALL.map(|list| match list {
        TaskList::Failing => status.failing_since(),
        TaskList::Missed if state != TaskState::Terminated => status.recent.missed_at,
        TaskList::Paused if !state.is_ended() => status.pause.as_ref().map(|pause| pause.since),
        TaskList::Failed if state == TaskState::Failed => status.ended_at,
        TaskList::Terminated if state == TaskState::Terminated => status.ended_at,
        TaskList::Missed | TaskList::Paused | TaskList::Failed | TaskList::Terminated => None,
    })
}

/// Returns the index keys of a run. An unfinished run is in the index of unfinished runs and in the
/// index for its state. It is also in the waiting queue if it has a timer that the `Due` command
/// must handle. A child run uses the indexes of children instead of the index of unfinished runs,
/// and has no keys once it has ended.
///
/// A call is also in its job's index of calls, and in those of its group key and its external id.
/// It joins the index of unfinished runs only when it is admitted, so that a backlog does not bury
/// the runs of other tasks.
pub(crate) fn run_index_keys(run: &Run) -> [Option<Key<'_>>; 8] {
    let stage = run.call_stage();
    let (ended, number) = run.call_position();
    let entry = |group_key| Some(Key::JobCall(run.id.task, group_key, stage?, ended, number));
    let call_key = entry(None);
    let grouped_key = if run.group_key().is_empty() { None } else { entry(Some(run.group_key())) };
    let id_key = run.external_id().map(|id| Key::ExternalId(&run.namespace, id, run.id));
    let timer_key =
        due_at(run).map(|due| Key::Waiting(run.policy.priority, due, WaitingEntry::Run(run.id)));

    if run.state.is_terminal() {
        if run.child.is_some() {
            return [timer_key, None, None, None, None, None, None, None];
        }

        let outcome = run_outcome(run.state);
        let ended_at = run.times.ended_at;
        let ended_key = ended_at.map(|at| Key::Ended(outcome, run.scheduled_at, run.id, at));
        let key_in_task = call_key.unwrap_or(Key::EndedOfTask(run.id.task, outcome, number));
        return [ended_key, Some(key_in_task), timer_key, id_key, grouped_key, None, None, None];
    }

    let worker = run.required_worker();
    let awaits_admission = matches!(stage, Some(CallStage::Scheduled | CallStage::Backlog));
    let unfinished_key = if awaits_admission {
        None
    } else if worker.is_some() {
        Some(Key::UnfinishedChild(run.id))
    } else {
        Some(Key::Unfinished(run.scheduled_at, run.id))
    };

    let is_selective = run.state.is_ready() && run.uses_capacity() && run.is_selective_in_group();
    let worker_key = match worker {
        Some(worker) if !run.state.is_lost() => Some(Key::WorkerChild(worker, run.id)),
        _ => is_selective.then_some(Key::Selective(run.id)),
    };

    let state_key = run_state_key(run, number);
    let is_blocked_call = stage.is_some() && run.state == RunState::Pending(Blocked);
    let turn_key = is_blocked_call.then(|| {
        let queue = run.queue.as_deref().unwrap_or_default();
        Key::BlockedCall(run.id.task, run.policy.priority, queue, run.turn(), number)
    });

    [call_key, unfinished_key, worker_key, state_key, timer_key, id_key, grouped_key, turn_key]
}

/// Returns an unfinished run's key in the index for its state. `number` is the number from
/// [`Run::call_position`].
fn run_state_key(run: &Run, number: u64) -> Option<Key<'_>> {
    let due = run.scheduled_at;

    // Give backfill runs the lowest priority. They have the oldest due times, so they would
    // otherwise delay all regular runs until the backfill ends.
    let priority = if run.origin.yields() { YIELDING_PRIORITY } else { run.policy.priority };

    match run.state {
        RunState::Pending(Ready) => {
            let class = run.worker_requirements_key();
            Some(Key::Ready(ReadyPosition { class, priority, turn: run.turn(), due, run: run.id }))
        }
        RunState::Pending(Blocked) => {
            let group = run.policy.group.as_ref().map_or("", |group| group.name.as_str());
            Some(Key::Blocked(&run.namespace, group, priority, due, run.id))
        }
        RunState::Pending(Backlog) => {
            let lane = run.call.as_ref()?.lane();
            Some(Key::Backlog(run.id.task, run.group_key(), lane, due, number))
        }
        RunState::Pending(_) if run.awaits_room() => {
            Some(Key::AwaitsRoom(&run.namespace, run.root(), run.id))
        }
        // Other pending runs need no index, because the status of their task lists them.
        RunState::Pending(_) => None,
        RunState::Expanded => Some(Key::Expanded(run.id)),
        RunState::Assigned { session, .. } | RunState::Running { session, .. } => {
            Some(Key::Running(session, run.id))
        }
        RunState::Lost { .. } => Some(Key::Lost(run.id)),
        RunState::Finished | RunState::Failed | RunState::Terminated => None,
    }
}

/// Returns an index key for each upstream occurrence that the run still waits for. An occurrence
/// that the leader has not determined yet is indexed under `Timestamp::MIN`.
pub(crate) fn need_keys(run: &Run) -> Vec<Key<'static>> {
    if run.state.is_terminal() {
        return Vec::new();
    }
    let unmet = run.needs.iter().filter(|need| need.met_by.is_none());
    unmet.map(|need| Key::Need(need.task, need.at.unwrap_or(Timestamp::MIN), run.id)).collect()
}

/// Returns the reverse index keys for a task's policy `needs`. Each key maps the name of an
/// upstream task to this task.
pub(crate) fn needed_by_keys(id: TaskId, status: &TaskStatus) -> Vec<Key<'_>> {
    if status.state == TaskState::Terminated {
        return Vec::new();
    }
    status.policy.needs.iter().map(|name| Key::NeededBy(&status.namespace, name, id)).collect()
}

/// Returns a task's keys in the index that records which tasks use each calendar.
pub(crate) fn calendar_use_keys(id: TaskId, status: &TaskStatus) -> Vec<Key<'_>> {
    calendars_in_use(status)
        .iter()
        .map(|name| Key::CalendarUse(&status.namespace, name, id))
        .collect()
}

/// Returns the index to which an ended run belongs: finished or failed.
pub(crate) fn run_outcome(state: RunState) -> RunOutcome {
    if state == RunState::Finished { RunOutcome::Finished } else { RunOutcome::Failed }
}

impl ApplyContext<'_> {
    /// Writes a task's status, or deletes it if `new` is `None`, and updates the task's index
    /// entries.
    ///
    /// If the task has ended and its outcome is known, tasks that wait for it are updated too.
    pub(crate) fn set_status(
        &mut self,
        id: TaskId,
        old: Option<&TaskStatus>,
        new: Option<&TaskStatus>,
    ) -> Result<(), StorageFault> {
        let old_key = old.and_then(|status| task_index_key(id, status));
        let new_key = new.and_then(|status| task_index_key(id, status));
        move_key(self, &old_key, &new_key);

        // If the task is due, wake the ticker even though the task's index key has not changed. The
        // ticker may already have scanned past that key, for example if a pause ends exactly at a
        // run time.
        if let Some(Key::Waiting(priority, at, _)) = new_key
            && old_key == new_key
            && at <= self.now()
        {
            self.emit_effect(LeaderHint::Due { priority, at });
        }

        update_secondary_indexes(self, id, old, new);
        self.charge_task(old, new);
        let old_counter = old.and_then(TaskStatus::queue_counter);
        let new_counter = new.and_then(TaskStatus::queue_counter);
        move_queue_count(self, old_counter, new_counter);

        match new {
            Some(status) if status.has_final_outcome() && status.dependents > 0 => {
                release_dependents(self, id, status)?;
                self.put(&Key::Status(id), &TaskStatus { dependents: 0, ..status.clone() });
            }
            Some(status) => self.put(&Key::Status(id), status),
            None => self.delete(&Key::Status(id)),
        }

        update_job_indexes(self, id, old, new)?;
        update_reference_indexes(self, id, old, new);
        wake_releaser_if_rescheduled(self, id, old, new);
        update_task_list_indexes(self, id, old, new);
        update_task_count(self, old, new)?;

        let is_removed = new.is_none_or(|new| new.state == TaskState::Terminated);
        if is_removed && let Some(old) = old {
            close_task_problems(self, id, new.unwrap_or(old), Incident::TaskRemoved)?;
        }

        add_to_index_counter(self, &new_key, 1);
        add_to_index_counter(self, &old_key, -1);
        match (old, new) {
            (None, Some(_)) => self.meta.tasks += 1,
            (Some(_), None) => self.meta.tasks -= 1,
            _ => {}
        }

        let progress = |status: &TaskStatus| (status.state, status.next);
        if old.map(progress) != new.map(progress) {
            self.emit_effect(LeaderHint::TaskChanged { task: id });
        }
        Ok(())
    }

    /// Replaces the stored status of a task.
    pub(crate) fn update_status(
        &mut self,
        id: TaskId,
        old: &TaskStatus,
        new: &TaskStatus,
    ) -> Result<(), StorageFault> {
        self.set_status(id, Some(old), Some(new))
    }

    /// Reads the status of a task, lets `change` work on it, and writes it back.
    pub(crate) fn change_status(
        &mut self,
        id: TaskId,
        change: impl FnOnce(&mut Self, &mut TaskStatus) -> Result<(), StorageFault>,
    ) -> Result<(), HandlerError> {
        let old = self.shared_status(id)?;
        let mut status = (*old).clone();
        change(self, &mut status)?;

        // The end of a call leaves its job's status as it is, so the write can be skipped.
        if status.job.is_some() && status == *old {
            return Ok(());
        }
        Ok(self.update_status(id, &old, &status)?)
    }

    /// Writes a run, or deletes it if `new` is `None`, and updates its index entries. If the change
    /// frees a place in a concurrency group, the next blocked run gets that place.
    pub(crate) fn set_run(
        &mut self,
        id: RunId,
        old: Option<&Run>,
        new: Option<&Run>,
    ) -> Result<(), StorageFault> {
        update_run_indexes(self, old, new);
        self.charge_run(old, new);

        let old_attempt = old.and_then(|run| run.state.current_attempt_and_session());
        let new_attempt = new.and_then(|run| run.state.current_attempt_and_session());
        if let Some((token, session)) = old_attempt
            && old_attempt != new_attempt
        {
            self.emit_effect(LeaderHint::AttemptEnded { run: id, token, session });
        }

        match new {
            Some(run) => self.put(&Key::Run(id), run),
            None => self.delete(&Key::Run(id)),
        }

        if let Some(counter) = old.and_then(|run| run_counter_mut(self, run)) {
            *counter -= 1;
        }
        if let Some(counter) = new.and_then(|run| run_counter_mut(self, run)) {
            *counter += 1;
        }
        if old.map(|run| run.state) != new.map(|run| run.state) {
            self.emit_effect(LeaderHint::RunChanged { run: id });
        }

        // Update the records that depend on the run.
        move_queue_count(self, old.and_then(Run::queue_counter), new.and_then(Run::queue_counter));
        update_child_counts(self, old, new)?;
        note_failure_of_job(self, old, new);
        track_steps(self, old, new)?;
        track_call(self, old, new)?;
        update_group(self, old, new)
    }

    /// Replaces a stored run.
    pub(crate) fn update_run(&mut self, old: &Run, new: &Run) -> Result<(), StorageFault> {
        self.set_run(old.id, Some(old), Some(new))
    }
}

/// Replaces the index entry `before` with `after`, unless they are equal.
pub(crate) fn move_key(
    ctx: &mut ApplyContext<'_>,
    before: &Option<Key<'_>>,
    after: &Option<Key<'_>>,
) {
    move_keys(ctx, before.as_slice(), after.as_slice());
}

/// Deletes the index entries that are only in `before`, and writes the entries that are only in
/// `after`.
fn move_keys(ctx: &mut ApplyContext<'_>, before: &[Key<'_>], after: &[Key<'_>]) {
    for key in before.iter().filter(|key| !after.contains(key)) {
        ctx.delete(key);
    }
    for key in after.iter().filter(|key| !before.contains(key)) {
        put_index_key(ctx, key);
    }
}

/// Writes an index entry, and wakes the leader's background loop that reads this index.
fn put_index_key(ctx: &mut ApplyContext<'_>, key: &Key<'_>) {
    ctx.put_key(key);
    match *key {
        Key::Waiting(priority, at, _) => ctx.emit_effect(LeaderHint::Due { priority, at }),
        Key::Ready(place) => ctx.emit_effect(LeaderHint::RunReady(place)),
        // The leader has yet to determine the occurrence for this need (see `need_keys`).
        Key::Need(task, at, _) if at == Timestamp::MIN => wake_releaser(ctx, task, at),
        _ => {}
    }
}

/// Wakes the leader's releaser, so that it rechecks the runs that wait for the occurrence of
/// `task` at the time `at`.
pub(crate) fn wake_releaser(ctx: &mut ApplyContext<'_>, task: TaskId, at: Timestamp) {
    ctx.emit_effect(LeaderHint::WakeReleaser { task: Some(task), at: Some(at) });
}

/// Updates a task's entries in the indexes of expiry times, failed one-shot tasks and local tasks.
fn update_secondary_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let old_expiry = old.and_then(|status| task_expiry_key(id, status));
    let new_expiry = new.and_then(|status| task_expiry_key(id, status));
    move_key(ctx, &old_expiry, &new_expiry);

    let old_failed = old.and_then(|status| failed_in_queue_key(id, status));
    let new_failed = new.and_then(|status| failed_in_queue_key(id, status));
    move_key(ctx, &old_failed, &new_failed);

    let old_local = old.and_then(|status| local_task_key(id, status));
    let new_local = new.and_then(|status| local_task_key(id, status));
    if old_local != new_local {
        move_key(ctx, &old_local, &new_local);
        ctx.emit_effect(LeaderHint::LocalTaskChanged);
    }
}

/// Updates the indexes of the calendars that a task uses, and of the tasks that it needs.
fn update_reference_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let old_calendars = old.map(|status| calendar_use_keys(id, status)).unwrap_or_default();
    let new_calendars = new.map(|status| calendar_use_keys(id, status)).unwrap_or_default();
    move_keys(ctx, &old_calendars, &new_calendars);

    let old_needs = old.map(|status| needed_by_keys(id, status)).unwrap_or_default();
    let new_needs = new.map(|status| needed_by_keys(id, status)).unwrap_or_default();
    move_keys(ctx, &old_needs, &new_needs);
}

/// Has the leader recheck the runs that need a task, if the task's schedule may have changed.
fn wake_releaser_if_rescheduled(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let is_needed = old.is_some_and(|old| old.is_needed);
    let schedule = |status: &TaskStatus| (status.generation, status.next == NextRun::Never);
    if is_needed && old.map(schedule) != new.map(schedule) {
        ctx.emit_effect(LeaderHint::WakeReleaser { task: Some(id), at: None });
    }
}

/// Adds `change` to the number of tasks in the index of `key`, which comes from [`task_index_key`].
fn add_to_index_counter(ctx: &mut ApplyContext<'_>, key: &Option<Key<'_>>, change: i64) {
    let counter = match key {
        Some(Key::Waiting(..)) => &mut ctx.meta.waiting,
        Some(Key::EndedTask(..)) => &mut ctx.meta.ended_tasks,
        Some(Key::NamedEndedTask(..)) => &mut ctx.meta.named_ended_tasks,
        _ => return,
    };
    *counter = counter.wrapping_add_signed(change);
}

/// Updates a task's entries in the task lists (failing, paused and so on). Each list exists
/// once per namespace and once for the whole cluster.
fn update_task_list_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let Some(status) = new.or(old) else {
        return;
    };
    let old_times = old.map(task_list_sort_times).unwrap_or_default();
    let new_times = new.map(task_list_sort_times).unwrap_or_default();
    if old_times == new_times {
        return;
    }

    for (position, list) in TaskList::ALL.into_iter().enumerate() {
        let old_time = old_times[position];
        let new_time = new_times[position];
        for namespace in [None, Some(status.namespace.as_str())] {
            let key = |at| Key::Listed(list, namespace, at, id);
            move_key(ctx, &old_time.map(key), &new_time.map(key));
        }

        let counter = match list {
            TaskList::Failing => &mut ctx.meta.failing,
            TaskList::Paused => &mut ctx.meta.paused,
            TaskList::Missed | TaskList::Failed | TaskList::Terminated => continue,
        };
        match (old_time, new_time) {
            (None, Some(_)) => *counter += 1,
            (Some(_), None) => *counter -= 1,
            _ => {}
        }
    }
}

/// Updates the index of jobs and the counters of a job's queue. If the job has changed, asks
/// the leader to update its calls.
fn update_job_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) -> Result<(), StorageFault> {
    let old_key = old.and_then(|status| job_key(id, status));
    let new_key = new.and_then(|status| job_key(id, status));
    move_key(ctx, &old_key, &new_key);

    let old_counts = old.and_then(TaskStatus::queue_counts_of_calls);
    let new_counts = new.and_then(TaskStatus::queue_counts_of_calls);
    if old_counts != new_counts {
        add_queue_counts(ctx, new_counts, 1);
        add_queue_counts(ctx, old_counts, -1);
    }

    let Some(old) = old else { return Ok(()) };
    let Some(job) = &old.job else { return Ok(()) };
    match new {
        None => delete_job_records(ctx, id, &old.namespace)?,
        Some(new) if new.generation != old.generation && job.count(&CallStage::UNFINISHED) > 0 => {
            request_sweeping(ctx, id, Refresh::Calls(0));
        }
        Some(_) => {}
    }
    Ok(())
}

/// Replaces the index entries of the run `old` with the entries of `new`.
fn update_run_indexes(ctx: &mut ApplyContext<'_>, old: Option<&Run>, new: Option<&Run>) {
    let old_keys = old.map(run_index_keys).unwrap_or_default();
    let new_keys = new.map(run_index_keys).unwrap_or_default();
    for key in old_keys.iter().flatten() {
        let stays = new_keys.iter().flatten().any(|new_key| new_key == key);
        if !stays {
            ctx.delete(key);
        }
    }
    for key in new_keys.iter().flatten() {
        let exists = old_keys.iter().flatten().any(|old_key| old_key == key);
        if !exists {
            put_index_key(ctx, key);
        }
    }

    let old_needs = old.map(need_keys).unwrap_or_default();
    let new_needs = new.map(need_keys).unwrap_or_default();
    move_keys(ctx, &old_needs, &new_needs);
}

/// Returns the cluster-wide counter for the run's state, or `None` if the run is not counted. A
/// child run is counted until it ends. A parent run is counted only while it has no unfinished
/// children.
fn run_counter_mut<'c>(ctx: &'c mut ApplyContext<'_>, run: &Run) -> Option<&'c mut u64> {
    Some(match run.state {
        RunState::Expanded => return None,
        state if state.is_terminal() && run.child.is_some() => return None,
        RunState::Pending(Ready) => &mut ctx.meta.ready,
        RunState::Pending(_) => &mut ctx.meta.delayed,
        RunState::Assigned { .. } | RunState::Running { .. } => &mut ctx.meta.running,
        RunState::Lost { .. } => &mut ctx.meta.lost,
        RunState::Finished => &mut ctx.meta.finished,
        RunState::Failed | RunState::Terminated => &mut ctx.meta.failed,
    })
}
