//! Handles the `Expand` command and the life cycle of child runs ([`crate::run::children`]).
//!
//! One command creates all children of a parent, so a change of leader cannot leave some of them
//! out. The parent ends in the same step as its last child. Each child is bound to one worker, and
//! is [`Absent`] while that worker cannot run it. Whenever a worker's availability changes, the
//! children that wait for this worker are updated.

use std::collections::BTreeSet;

use super::retry::begin_new_round;
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_run_state};
use crate::apply::index::run_index_keys;
use crate::command::{LeaderHint, Reply};
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::limits;
use crate::run::WaitReason::{Absent, Blocked, Deferred, Ready};
use crate::run::children::{Child, Children, parallel_group_name};
use crate::run::reason::{RunReason, StopReason};
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::{Key, KeyRange, Table, View, decode_run};
use crate::task::{ConcurrencyGroup, OverlapPolicy, TaskStatus};
use crate::time::Timestamp;
use crate::workers::fleet::find_worker_absence;

/// Maximum number of child runs that are deleted individually. If a parent has more children, they
/// are deleted as a key range, which counts as one change but slows later reads.
const CHILDREN_DELETED_SINGLY_MAX: u32 = 64;

/// Creates a child run for each of `workers`, under a parent run that is ready. If the parent is
/// being retried, it keeps its original workers, and only the children that did not succeed run
/// again.
pub(crate) fn expand(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    generation: u64,
    workers: &BTreeSet<String>,
) -> Result<Reply, HandlerError> {
    ctx.reject_if_shut_down()?;
    ctx.require_entry_capacity()?;
    let old = ctx.run(id)?;
    if !old.state.is_ready() || !old.is_parent() {
        return Err(wrong_run_state(&old, "only a ready run for each worker gets children").into());
    }
    let old_status = ctx.status(id.task)?;
    require_generation(id.task, &old_status, generation)?;
    let mut status = old_status.clone();
    let count = old
        .children
        .map_or(workers.len(), |children| (children.total - children.finished) as usize);
    let unfinished = ctx.unfinished_children_of_task(id.task)?.len();
    let problem = if count == 0 && old.children.is_none() {
        Some(RunReason::NoWorkerMatches)
    } else if count > limits::CHILDREN_MAX {
        Some(RunReason::TooManyWorkers)
    } else if unfinished + count > limits::UNFINISHED_CHILDREN_MAX {
        Some(RunReason::TooManyChildren)
    } else {
        None
    };
    match problem {
        Some(reason) => ctx.fail_run(&mut status, &old, reason)?,
        None => ctx.start_children(&mut status, &old, workers)?,
    }
    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Done)
}

/// Returns the end of a grace period that begins now.
pub(crate) fn end_of_grace(status: &TaskStatus, now: Timestamp) -> Timestamp {
    now.later_by(status.policy.grace_ms)
}

fn new_child(status: &TaskStatus, parent: &Run, number: u64, worker: &str) -> Run {
    let id = RunId::new(parent.id.task, number);
    let mut run = Run::new(id, status, parent.origin.clone(), parent.scheduled_at);
    // A child does not inherit the concurrency group, deadline, parameters or inputs, because the
    // parent run holds them.
    run.policy.group = status
        .policy
        .parallel
        .map(|limit| ConcurrencyGroup { name: parallel_group_name(id.task), limit });
    run.policy.rate = None;
    run.policy.each_worker = false;
    run.policy.finish_within_ms = None;
    run.policy.placement.require.clone_from(&parent.policy.placement.require);
    run.policy.placement.prefer.clear();
    run.queue.clone_from(&parent.queue);
    run.by.clone_from(&parent.by);
    run.trace = parent.trace;
    run.child = Some(Child {
        parent: parent.id.number,
        worker: worker.to_owned(),
        is_skipped: false,
        lost_until: None,
    });
    run
}

/// If one of these methods changes `status`, the caller must store it.
impl ApplyContext<'_> {
    fn start_children(
        &mut self,
        status: &mut TaskStatus,
        old: &Run,
        workers: &BTreeSet<String>,
    ) -> Result<(), StorageFault> {
        let (id, now) = (old.id, self.now());
        let mut children = old.children.unwrap_or(Children {
            first: status.runs_created + 1,
            total: workers.len() as u32,
            ..Children::default()
        });
        children.stop_after = status.policy.stop_after;
        children.is_stopped = false;
        let mut parent = old.clone();
        parent.state = RunState::Expanded;
        parent.children = Some(children);
        parent.reason = RunReason::None;
        parent.started_at = Some(now);
        parent.assigned_at.get_or_insert(now);
        self.update_run(old, &parent)?;
        if old.children.is_some() {
            for number in children.numbers() {
                let ended = self.listed_run(RunId::new(id.task, number))?;
                if let Some(worker) =
                    ended.required_worker().filter(|_| ended.state != RunState::Finished)
                {
                    let fresh = new_child(status, &parent, number, worker);
                    let mut run = ended.clone();
                    begin_new_round(&mut run);
                    run.policy = fresh.policy;
                    run.queue = fresh.queue;
                    run.child = fresh.child;
                    self.start_child(status, Some(&ended), run)?;
                }
            }
        } else {
            status.runs_created += u64::from(children.total);
            self.record_first_start(status, &parent);
            for (number, worker) in children.numbers().zip(workers) {
                self.start_child(status, None, new_child(status, &parent, number, worker))?;
            }
        }
        self.settle_parent(status, id)
    }

    /// Gives a new parent a single child, which is ready whatever the policies say, and returns the
    /// child.
    pub(crate) fn create_only_child(
        &mut self,
        status: &mut TaskStatus,
        old: &Run,
        worker: &str,
    ) -> Result<Run, StorageFault> {
        status.runs_created += 1;
        let children =
            Some(Children { first: status.runs_created, total: 1, ..Children::default() });
        self.update_run(
            old,
            &Run { state: RunState::Expanded, children, needs: Vec::new(), ..old.clone() },
        )?;
        let child = new_child(status, old, status.runs_created, worker);
        self.set_run(child.id, None, Some(&child))?;
        Ok(child)
    }

    /// Returns the first failed child of a parent.
    pub(crate) fn first_failed_child(&self, parent: &Run) -> Result<Option<Run>, StorageFault> {
        let numbers = parent.children.unwrap_or_default().numbers();
        let mut children =
            numbers.map(|number| self.listed_run(RunId::new(parent.id.task, number)));
        children
            .find(|child| !child.as_ref().is_ok_and(|child| child.state != RunState::Failed))
            .transpose()
    }

    /// Stores a new or retried child run. If the task has other child runs on the same worker, this
    /// method applies the overlap policy.
    fn start_child(
        &mut self,
        status: &mut TaskStatus,
        old: Option<&Run>,
        mut run: Run,
    ) -> Result<(), StorageFault> {
        let manual_parent = run
            .parent()
            .filter(|_| run.origin == RunOrigin::Manual(None))
            .map(|id| self.listed_run(id));
        let is_subtask = manual_parent.transpose()?.is_some_and(|parent| parent.subtask.is_some());
        let is_occurrence = old.is_none() && !run.origin.is_sequential() && !is_subtask;
        // With the overlap policy `queue-all`, the new child queues behind the earlier children and
        // does not affect them.
        let is_occurrence = is_occurrence && status.policy.overlap != OverlapPolicy::QueueAll;
        let (overlap, mut obstacle) = (status.policy.overlap, None);
        for id in self.children_on_same_worker(&run)? {
            // Ending an earlier child in this loop may have ended or deleted this child, too.
            let Some(other) = self.find_run(id)?.filter(|other| {
                is_occurrence && !other.state.is_terminal() && !other.origin.yields()
            }) else {
                continue;
            };
            if matches!(other.state, RunState::Pending(Absent { .. })) {
                self.end_wait_for_worker(status, &other)?;
            } else if overlap == OverlapPolicy::Replace {
                self.stop_run(status, &other, StopReason::Replaced)?;
            } else if overlap != OverlapPolicy::Allow && other.state != RunState::Pending(Deferred)
            {
                obstacle.get_or_insert(id);
            }
        }
        let absence =
            find_worker_absence(&self.staged, &run)?.filter(|absence| absence.skips_child);
        if let Some(reason) =
            absence.map(RunReason::WorkerAbsent).or(obstacle.map(RunReason::Overlap))
        {
            return self.skip_child(status, old, run, reason);
        }
        run.state = self.state_for_new_child(status, &run)?;
        self.set_run(run.id, old, Some(&run))
    }

    /// Returns the initial state for a child run that starts waiting for its worker. This function
    /// is used for new children, and for LOST or ended children that run again.
    pub(crate) fn state_for_new_child(
        &self,
        status: &TaskStatus,
        run: &Run,
    ) -> Result<RunState, StorageFault> {
        if status.policy.overlap != OverlapPolicy::Allow
            && !self.children_on_same_worker(run)?.is_empty()
        {
            return Ok(RunState::Pending(Deferred));
        }
        self.state_for_due_run(status, run)
    }

    /// Returns the time until which a child run waits for its unavailable worker, or `None` if the
    /// worker is available. If the child is to be skipped instead of waiting, this returns the
    /// current time.
    pub(crate) fn end_of_wait_for_worker(
        &self,
        status: &TaskStatus,
        run: &Run,
    ) -> Result<Option<Timestamp>, StorageFault> {
        let absence = find_worker_absence(&self.staged, run)?;
        Ok(absence.map(|absence| {
            if absence.skips_child { self.now() } else { end_of_grace(status, self.now()) }
        }))
    }

    /// Ends a child run's wait for its worker. If the worker is still unavailable, the child is
    /// skipped or fails.
    pub(crate) fn end_wait_for_worker(
        &mut self,
        status: &mut TaskStatus,
        old: &Run,
    ) -> Result<(), StorageFault> {
        let new = old.clone();
        match find_worker_absence(&self.staged, old)? {
            Some(absence) if absence.skips_child => {
                self.skip_child(status, Some(old), new, RunReason::WorkerAbsent(absence))?
            }
            Some(absence) => self.end_child(
                status,
                Some(old),
                new,
                RunState::Failed,
                RunReason::WorkerAbsent(absence),
            )?,
            // The worker is available again, so let the child proceed. When the worker returned,
            // only a limited number of child runs were updated, so this child may have been left
            // waiting.
            None => self.advance_due_run(status, old)?,
        }
        self.settle_parent_of(status, old)
    }

    /// Updates the child runs that wait for a worker, after the worker has connected, left, or been
    /// drained or undrained.
    pub(crate) fn update_children_of_worker(&mut self, worker: &str) -> Result<(), StorageFault> {
        for id in self.scan_run_ids(Key::worker_children_range(worker, None))? {
            let (old, Some(status)) = (self.listed_run(id)?, self.find_status(id.task)?) else {
                return Err(StorageFault::Inconsistent(format!("child {id} has no task")));
            };
            let state = self.state_for_worker_presence(&status, &old)?;
            if state != old.state {
                self.update_run(&old, &Run { state, ..old.clone() })?;
            }
        }
        Ok(())
    }

    /// Copies a task's new queue and required labels to its pending child runs. The children keep
    /// their worker, priority and group.
    pub(crate) fn requeue_waiting_children(
        &mut self,
        task: TaskId,
        status: &TaskStatus,
    ) -> Result<(), StorageFault> {
        for id in self.unfinished_children_of_task(task)? {
            let old = self.listed_run(id)?;
            if !old.state.is_pending() {
                continue;
            }
            let mut new = old.clone();
            new.queue.clone_from(&status.queue);
            new.policy.placement.require.clone_from(&status.policy.run.placement.require);
            new.state = self.state_for_worker_presence(status, &new)?;
            self.update_run(&old, &new)?;
        }
        Ok(())
    }

    /// Returns the state that a child run should have, given its worker's current availability.
    fn state_for_worker_presence(
        &self,
        status: &TaskStatus,
        run: &Run,
    ) -> Result<RunState, StorageFault> {
        Ok(match (run.state, self.end_of_wait_for_worker(status, run)?) {
            (RunState::Pending(Ready | Blocked), Some(until)) => {
                RunState::Pending(Absent { until })
            }
            (RunState::Pending(Absent { until: earlier }), Some(until)) if until < earlier => {
                RunState::Pending(Absent { until })
            }
            (RunState::Pending(Absent { .. }), None) => self.state_for_due_run(status, run)?,
            (state, _) => state,
        })
    }

    fn skip_child(
        &mut self,
        status: &TaskStatus,
        old: Option<&Run>,
        mut new: Run,
        reason: RunReason,
    ) -> Result<(), StorageFault> {
        if let Some(child) = &mut new.child {
            child.is_skipped = true;
        }
        self.end_child(status, old, new, RunState::Terminated, reason)
    }

    /// Ends a child run. The caller must then call `settle_parent`, which ends the parent if this
    /// was its last child.
    pub(crate) fn end_child(
        &mut self,
        status: &TaskStatus,
        old: Option<&Run>,
        mut new: Run,
        state: RunState,
        reason: RunReason,
    ) -> Result<(), StorageFault> {
        new.state = state;
        new.stopping = None;
        new.reason = reason;
        new.ended_at = Some(self.now());
        let excess = new.output_tail.len().saturating_sub(new.output_tail_bytes_max());
        new.output_tail.drain(..excess);
        self.set_run(new.id, old, Some(&new))?;
        self.emit_effect(LeaderHint::RunClosed { run: new.id, state });
        self.release_deferred_child(status, &new)
    }

    /// Call this after the child run `ended` has ended or been lost. If the task has deferred child
    /// runs on the same worker, this lets the next one proceed.
    pub(crate) fn release_deferred_child(
        &mut self,
        status: &TaskStatus,
        ended: &Run,
    ) -> Result<(), StorageFault> {
        let mut deferred = Vec::new();
        for id in self.children_on_same_worker(ended)? {
            let run = self.listed_run(id)?;
            if run.state != RunState::Pending(Deferred) {
                return Ok(());
            }
            deferred.push(run);
        }
        let next = deferred.into_iter().min_by_key(|run| run.origin.yields());
        next.map_or(Ok(()), |run| self.advance_due_run(status, &run))
    }

    /// Stops all unfinished children of a parent run. The parent ends when its last child has
    /// ended.
    pub(crate) fn stop_parent(
        &mut self,
        status: &mut TaskStatus,
        old: &Run,
        reason: StopReason,
    ) -> Result<(), StorageFault> {
        for id in self.unfinished_children(old)? {
            let child = self.listed_run(id)?;
            match child.state.current_attempt_and_session() {
                Some(_) => self.stop_run(status, &child, reason)?,
                None => self.end_child(
                    status,
                    Some(&child),
                    child.clone(),
                    reason.end_state(),
                    RunReason::Stopped(reason),
                )?,
            }
        }
        self.settle_parent(status, old.id)
    }

    /// Cancels a parent run's pending children. Assigned, running and LOST children are not
    /// affected. If no unfinished child remains, the parent ends too.
    pub(crate) fn cancel_waiting_children(
        &mut self,
        status: &mut TaskStatus,
        parent: &Run,
        reason: StopReason,
    ) -> Result<(), StorageFault> {
        for id in self.unfinished_children(parent)? {
            let child = self.listed_run(id)?;
            if child.state.is_pending() {
                self.end_child(
                    status,
                    Some(&child),
                    child.clone(),
                    RunState::Terminated,
                    RunReason::Stopped(reason),
                )?;
            }
        }
        self.settle_parent(status, parent.id)
    }

    /// Re-evaluates the parent run after `child` has ended or been lost. This may end the parent or
    /// cancel its pending children.
    pub(crate) fn settle_parent_of(
        &mut self,
        status: &mut TaskStatus,
        child: &Run,
    ) -> Result<(), StorageFault> {
        child.parent().map_or(Ok(()), |parent| self.settle_parent(status, parent))
    }

    /// Ends a parent run if all its children have ended. If some children are unfinished and the
    /// number of failures has reached `stop_after`, cancels the pending children.
    fn settle_parent(&mut self, status: &mut TaskStatus, id: RunId) -> Result<(), StorageFault> {
        let old = self.listed_run(id)?;
        let Some(mut children) = old.children else {
            return Ok(());
        };
        let mut new = old.clone();
        if children.have_ended() {
            new.ran_ms =
                old.started_at.and_then(|at| u64::try_from(self.now().millis_since(at)).ok());
            let stop = old.stopping.filter(|_| children.outcome() != RunState::Finished);
            let state = stop.map_or(children.outcome(), StopReason::end_state);
            return self.end_run(
                status,
                &old,
                new,
                state,
                RunReason::ChildrenEnded(children, stop),
            );
        }
        // Count LOST children as failures, so that a job that crashes its machine does not go on to
        // crash the next machine.
        let failures = children.failed + children.lost;
        if children.is_stopped || children.stop_after.is_none_or(|limit| failures < limit) {
            return Ok(());
        }
        children.is_stopped = true;
        new.children = Some(children);
        self.update_run(&old, &new)?;
        self.cancel_waiting_children(status, &new, StopReason::SiblingsFailed(failures))
    }

    /// Updates a parent run's counts of children by state, when a child changes from `old` to
    /// `new`.
    pub(crate) fn update_child_counts(
        &mut self,
        old: Option<&Run>,
        new: Option<&Run>,
    ) -> Result<(), StorageFault> {
        let is_counted = |run: &Run| Children::default().count_mut(run).is_some();
        let Some(id) = old.into_iter().chain(new).find(|run| is_counted(run)).and_then(Run::parent)
        else {
            return Ok(());
        };
        let mut parent = self.listed_run(id)?;
        if let Some(children) = &mut parent.children {
            if let Some(count) = old.and_then(|run| children.count_mut(run)) {
                *count -= 1;
            }
            if let Some(count) = new.and_then(|run| children.count_mut(run)) {
                *count += 1;
            }
        }
        // Write the record directly instead of using `update_run`, because no index entry depends
        // on the counts.
        self.put(&Key::Run(id), &parent);
        Ok(())
    }

    /// Deletes the children of an ended parent.
    pub(crate) fn delete_children(&mut self, parent: &Run) -> Result<(), StorageFault> {
        let Some(children) = parent.children else { return Ok(()) };
        let (key, numbers) =
            (|number| Key::Run(RunId::new(parent.id.task, number)), children.numbers());
        let [from, to] = [numbers.start, numbers.end]
            .map(|number| Key::Step(RunId::new(parent.id.task, number), "").encode());
        if !self.staged.scan(Table::Steps, &from, &to, 1)?.is_empty() {
            // Only children with steps have further records, or an index entry.
            for id in numbers.clone().map(|number| RunId::new(parent.id.task, number)) {
                run_index_keys(&self.listed_run(id)?)
                    .iter()
                    .flatten()
                    .for_each(|key| self.delete(key));
                self.delete_steps(id)?;
            }
        }
        if children.total > CHILDREN_DELETED_SINGLY_MAX {
            self.staged.delete_range(
                Table::Runs,
                key(numbers.start).encode(),
                key(numbers.end).encode(),
            );
        } else {
            numbers.for_each(|number| self.delete(&key(number)));
        }
        Ok(())
    }

    /// Returns the task's unfinished child runs.
    pub(crate) fn unfinished_children_of_task(
        &self,
        task: TaskId,
    ) -> Result<Vec<RunId>, StorageFault> {
        self.scan_run_ids(Key::unfinished_children_range(task, 0..u64::MAX))
    }

    fn unfinished_children(&self, parent: &Run) -> Result<Vec<RunId>, StorageFault> {
        self.scan_run_ids(Key::unfinished_children_range(
            parent.id.task,
            parent.children.unwrap_or_default().numbers(),
        ))
    }

    /// Returns the task's other child runs on the same worker as `run`. Ended and LOST children are
    /// left out.
    fn children_on_same_worker(&self, run: &Run) -> Result<Vec<RunId>, StorageFault> {
        let worker = run.required_worker().unwrap_or_default();
        let mut others =
            self.scan_run_ids(Key::worker_children_range(worker, Some(run.id.task)))?;
        others.retain(|id| *id != run.id);
        Ok(others)
    }

    pub(crate) fn scan_run_ids(&self, (from, to): KeyRange) -> Result<Vec<RunId>, StorageFault> {
        let keys = self.staged.scan(Table::Running, &from, &to, limits::UNFINISHED_CHILDREN_MAX)?;
        keys.iter()
            .map(|(key, _)| decode_run(key).ok_or_else(|| Table::Running.invalid_key()))
            .collect()
    }
}
