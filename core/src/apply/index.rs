//! Keeps records and indexes consistent. Only this module derives index entries from records.

use super::ctx::{ApplyContext, HandlerError};
use super::runs::due::due_at;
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
    match status.state {
        TaskState::Spooled => None,
        _ if status.is_kept_for_name() => Some(Key::NamedEndedTask(status.ended_at?, id)),
        state if state.is_ended() => Some(Key::EndedTask(status.ended_at?, id)),
        _ => {
            let due = match (&status.pause, status.next) {
                (Some(pause), _) => pause.until?,
                (None, NextRun::At(at)) => at,
                (None, NextRun::GaveUp { retry_at, .. }) => retry_at,
                (None, NextRun::Never) => return None,
            };
            Some(Key::Waiting(status.policy.run.priority, due, WaitingEntry::Task(id)))
        }
    }
}

/// Returns a task's key in the expiry index, which tells retention when to look at the task next.
pub(crate) fn task_expiry_key(id: TaskId, status: &TaskStatus) -> Option<Key<'static>> {
    Some(Key::Expiry(status.next_expiry()?, id))
}

/// Returns a task's key in its queue's index of failed one-shot tasks, or `None` if it is no such
/// task.
pub(crate) fn failed_in_queue_key(id: TaskId, status: &TaskStatus) -> Option<Key<'_>> {
    status.queue_counter().filter(|(_, column)| *column == QueueColumn::Failed)?;
    Some(Key::FailedInQueue(&status.namespace, status.one_shot_queue()?, status.ended_at?, id))
}

/// Returns a task's key in the index of jobs, or `None` if the task is not a job.
pub(crate) fn job_key(id: TaskId, status: &TaskStatus) -> Option<Key<'_>> {
    Some(Key::Job(&status.namespace, status.job.as_ref().and(status.queue.as_ref())?, id))
}

/// Returns a task's key in the index of local tasks.
pub(crate) fn local_task_key(id: TaskId, status: &TaskStatus) -> Option<Key<'static>> {
    status.needs_local_copy().then_some(Key::LocalTask(id, status.generation))
}

/// Returns a task's sort time for each list in [`TaskList::ALL`]. An element is `None` if the task
/// is not in that list.
pub(crate) fn task_list_sort_times(
    status: &TaskStatus,
) -> [Option<Timestamp>; TaskList::ALL.len()] {
    let ended_as = |state| status.ended_at.filter(|_| status.state == state);
    let paused_since = status.pause.as_ref().map(|pause| pause.since);
    TaskList::ALL.map(|list| match list {
        TaskList::Failing => status.failing_since(),
        TaskList::Missed => {
            status.recent.missed_at.filter(|_| status.state != TaskState::Terminated)
        }
        TaskList::Paused => paused_since.filter(|_| !status.state.is_ended()),
        TaskList::Failed => ended_as(TaskState::Failed),
        TaskList::Terminated => ended_as(TaskState::Terminated),
    })
}

/// Returns the index keys of a run. An unfinished run is in the index of unfinished runs and in the
/// index for its state. It is also in the waiting queue if it has a timer that the `Due` command
/// must handle. A child run uses the indexes of children instead of the index of unfinished runs,
/// and has no keys once it has ended.
///
/// A call is also in its job's index of calls. It joins the index of unfinished runs only when it
/// is admitted, so that a backlog does not bury the runs of other tasks.
pub(crate) fn run_index_keys(run: &Run) -> [Option<Key<'_>>; 5] {
    let stage = run.call_stage();
    let (ended, number) = run.call_position();
    let call = stage.map(|stage| Key::JobCall(run.id.task, stage, ended, number));
    let policy = &run.policy;
    let at = run.scheduled_at;
    // Give backfill runs the lowest priority. They have the oldest due times, so they would
    // otherwise delay all regular runs until the backfill ends.
    let priority = if run.origin.yields() { YIELDING_PRIORITY } else { policy.priority };
    let timer =
        due_at(run).map(|due| Key::Waiting(policy.priority, due, WaitingEntry::Run(run.id)));
    let list = match run.state {
        RunState::Pending(Ready) => Some(Key::Ready(ReadyPosition {
            class: run.worker_requirements_key(),
            priority,
            due: at,
            run: run.id,
        })),
        RunState::Pending(Blocked) => {
            let group = policy.group.as_ref().map_or("", |group| group.name.as_str());
            Some(Key::Blocked(&run.namespace, group, priority, at, run.id))
        }
        RunState::Pending(Backlog) => {
            run.lane().map(|lane| Key::Backlog(run.id.task, lane, at, number))
        }
        // Other pending runs need no index, because the status of their task lists them.
        RunState::Pending(_) => None,
        RunState::Expanded => Some(Key::Expanded(run.id)),
        RunState::Assigned { session, .. } | RunState::Running { session, .. } => {
            Some(Key::Running(session, run.id))
        }
        RunState::Lost { .. } => Some(Key::Lost(run.id)),
        state if state.is_terminal() && run.child.is_some() => {
            return [timer, None, None, None, None];
        }
        RunState::Finished | RunState::Failed | RunState::Terminated => {
            let outcome = run_outcome(run.state);
            return [
                run.times.ended_at.map(|ended| Key::Ended(outcome, at, run.id, ended)),
                call.or(Some(Key::EndedOfTask(run.id.task, outcome, number))),
                timer,
                None,
                None,
            ];
        }
    };
    let worker = run.required_worker();
    let is_selective = run.state.is_ready() && run.uses_capacity() && run.is_selective_in_group();
    let is_lost = run.state.is_lost();
    let awaits_admission = matches!(stage, Some(CallStage::Scheduled | CallStage::Backlog));
    [
        call,
        (!awaits_admission)
            .then(|| worker.map_or(Key::Unfinished(at, run.id), |_| Key::UnfinishedChild(run.id))),
        worker
            .filter(|_| !is_lost)
            .map(|worker| Key::WorkerChild(worker, run.id))
            .or(is_selective.then_some(Key::Selective(run.id))),
        list,
        timer,
    ]
}

/// Returns an index key for each upstream occurrence that the run still waits for.
pub(crate) fn need_keys(run: &Run) -> Vec<Key<'static>> {
    let unmet = run.needs.iter().filter(|need| need.met_by.is_none() && !run.state.is_terminal());
    unmet.map(|need| Key::Need(need.task, need.at.unwrap_or(Timestamp::MIN), run.id)).collect()
}

/// Returns the reverse index keys for a task's policy `needs`. Each key maps the name of an
/// upstream task to this task.
pub(crate) fn needed_by_keys(id: TaskId, status: &TaskStatus) -> Vec<Key<'_>> {
    let names = status.policy.needs.iter().filter(|_| status.state != TaskState::Terminated);
    names.map(|name| Key::NeededBy(&status.namespace, name, id)).collect()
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
        let before = old.and_then(|status| task_index_key(id, status));
        let after = new.and_then(|status| task_index_key(id, status));
        move_key(self, &before, &after);
        // If the task is due, wake the ticker even though the task's index key has not changed. The
        // ticker may already have scanned past that key, for example if a pause ends exactly at a
        // run time.
        if let Some(Key::Waiting(priority, at, _)) = after
            && before == after
            && at <= self.now()
        {
            self.emit_effect(LeaderHint::Due { priority, at });
        }
        let expiry = |status: Option<&TaskStatus>| task_expiry_key(id, status?);
        move_key(self, &expiry(old), &expiry(new));
        let [failed_before, failed] = [old, new].map(|status| failed_in_queue_key(id, status?));
        move_key(self, &failed_before, &failed);
        let [local_before, local] = [old, new].map(|status| local_task_key(id, status?));
        if local_before != local {
            move_key(self, &local_before, &local);
            self.emit_effect(LeaderHint::LocalTaskChanged);
        }
        move_queue_count(
            self,
            old.and_then(TaskStatus::queue_counter),
            new.and_then(TaskStatus::queue_counter),
        );
        match new {
            Some(status) if status.has_final_outcome() && status.dependents > 0 => {
                release_dependents(self, id, status)?;
                self.put(&Key::Status(id), &TaskStatus { dependents: 0, ..status.clone() });
            }
            Some(status) => self.put(&Key::Status(id), status),
            None => self.delete(&Key::Status(id)),
        }
        update_job_indexes(self, id, old, new);
        let [used_before, used] =
            [old, new].map(|status| status.map(|status| calendar_use_keys(id, status)));
        move_keys(self, &used_before.unwrap_or_default(), &used.unwrap_or_default());
        let [needed_before, needed] =
            [old, new].map(|status| status.map(|status| needed_by_keys(id, status)));
        move_keys(self, &needed_before.unwrap_or_default(), &needed.unwrap_or_default());
        let schedule = |status: &TaskStatus| (status.generation, status.next == NextRun::Never);
        if old.is_some_and(|old| old.is_needed) && old.map(schedule) != new.map(schedule) {
            let task = Some(id);
            let at = None;
            self.emit_effect(LeaderHint::WakeReleaser { task, at });
        }
        update_task_list_indexes(self, id, old, new);
        update_task_count(self, old, new)?;
        if let Some(old) = old.filter(|_| new.is_none_or(|new| new.state == TaskState::Terminated))
        {
            close_task_problems(self, id, new.unwrap_or(old))?;
        }
        for (key, change) in [(after, 1), (before, -1)] {
            let count = match key {
                Some(Key::Waiting(..)) => &mut self.meta.waiting,
                Some(Key::EndedTask(..)) => &mut self.meta.ended_tasks,
                Some(Key::NamedEndedTask(..)) => &mut self.meta.named_ended_tasks,
                _ => continue,
            };
            *count = count.wrapping_add_signed(change);
        }
        self.meta.tasks = self.meta.tasks + u64::from(new.is_some()) - u64::from(old.is_some());
        if old.map(|s| (s.state, s.next)) != new.map(|s| (s.state, s.next)) {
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
        // The end of a call leaves its job's status as it is, so the write can be saved.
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
        let before = old.map(run_index_keys).unwrap_or_default();
        let after = new.map(run_index_keys).unwrap_or_default();
        for key in
            before.iter().flatten().filter(|key| !after.iter().flatten().any(|new| new == *key))
        {
            self.delete(key);
        }
        for key in
            after.iter().flatten().filter(|key| !before.iter().flatten().any(|old| old == *key))
        {
            put_index_key(self, key);
        }
        move_keys(
            self,
            &old.map(need_keys).unwrap_or_default(),
            &new.map(need_keys).unwrap_or_default(),
        );
        let holder = |run: Option<&Run>| run?.state.current_attempt_and_session();
        if let Some((token, session)) = holder(old).filter(|_| holder(old) != holder(new)) {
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

pub(crate) fn move_key(
    ctx: &mut ApplyContext<'_>,
    before: &Option<Key<'_>>,
    after: &Option<Key<'_>>,
) {
    move_keys(ctx, before.as_slice(), after.as_slice());
}

fn move_keys(ctx: &mut ApplyContext<'_>, before: &[Key<'_>], after: &[Key<'_>]) {
    before.iter().filter(|key| !after.contains(key)).for_each(|key| ctx.delete(key));
    after.iter().filter(|key| !before.contains(key)).for_each(|key| put_index_key(ctx, key));
}

/// Writes an index entry, and wakes the leader's background loop that reads this index.
fn put_index_key(ctx: &mut ApplyContext<'_>, key: &Key<'_>) {
    ctx.put_key(key);
    match *key {
        Key::Waiting(priority, at, _) => ctx.emit_effect(LeaderHint::Due { priority, at }),
        Key::Ready(place) => ctx.emit_effect(LeaderHint::RunReady(place)),
        Key::Need(task, at, _) if at == Timestamp::MIN => wake_releaser(ctx, task, at),
        _ => {}
    }
}

/// Wakes the leader's releaser, so that it rechecks the runs that wait for the occurrence of
/// `task` at the time `at`.
pub(crate) fn wake_releaser(ctx: &mut ApplyContext<'_>, task: TaskId, at: Timestamp) {
    let task = Some(task);
    let at = Some(at);
    ctx.emit_effect(LeaderHint::WakeReleaser { task, at });
}

/// Updates a task's entries in the task lists (failing, paused and so on). Each list exists
/// once per namespace and once for the whole cluster.
fn update_task_list_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let times = |status: Option<&TaskStatus>| status.map(task_list_sort_times).unwrap_or_default();
    let before = times(old);
    let after = times(new);
    let Some(status) = new.or(old).filter(|_| before != after) else {
        return;
    };
    for (list, (before, after)) in TaskList::ALL.into_iter().zip(before.into_iter().zip(after)) {
        for namespace in [None, Some(status.namespace.as_str())] {
            let key = |at| Key::Listed(list, namespace, at, id);
            move_key(ctx, &before.map(key), &after.map(key));
        }
        let count = match list {
            TaskList::Failing => &mut ctx.meta.failing,
            TaskList::Paused => &mut ctx.meta.paused,
            TaskList::Missed | TaskList::Failed | TaskList::Terminated => continue,
        };
        *count = *count + u64::from(after.is_some()) - u64::from(before.is_some());
    }
}

/// Updates the index of jobs and the counters of a job's queue. If the job has changed, asks
/// the leader to update its calls.
fn update_job_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) {
    let [before, after] = [old, new].map(|status| job_key(id, status?));
    move_key(ctx, &before, &after);
    let [before, after] = [old, new].map(|status| status?.queue_counts_of_calls());
    if before != after {
        add_queue_counts(ctx, after, 1);
        add_queue_counts(ctx, before, -1);
    }
    let Some((old, job)) = old.and_then(|old| Some((old, old.job.as_ref()?))) else { return };
    match new {
        None => delete_job_records(ctx, id),
        Some(new) if new.generation != old.generation && job.count(&CallStage::UNFINISHED) > 0 => {
            request_sweeping(ctx, id, Refresh::Calls(0));
        }
        Some(_) => {}
    }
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
