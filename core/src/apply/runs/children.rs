//! Handles the `Expand` command and the life cycle of child runs ([`crate::run::children`]).
//!
//! A task that runs on every worker gets one *parent* run for each occurrence. The parent executes
//! nothing. It is *expanded* into one *child* run for each worker. One command creates all children
//! of a parent, so a change of leader cannot leave some of them out.
//!
//! Each child is bound to one worker, and is [`Absent`] while that worker cannot run it. It waits
//! for at most the task's *grace period*, and then fails or is skipped. Whenever a worker's
//! availability changes, the children that wait for this worker are updated. The overlap policy
//! applies among the task's children on the same worker.
//!
//! After a child has ended or become LOST, its parent must be *settled* ([`settle_parent`]). That
//! ends the parent in the same command as its last child, or cancels the pending children if too
//! many have failed.

use std::collections::BTreeSet;

use super::retry::begin_new_round;
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_run_state};
use crate::apply::index::run_index_keys;
use crate::apply::runs::group::{advance_due_run, state_for_due_run};
use crate::apply::runs::{end_run, fail_run, record_first_start, stop_run};
use crate::apply::steps::delete_steps;
use crate::apply::tasks::spool::reject_if_shut_down;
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
    reject_if_shut_down(ctx)?;
    ctx.require_entry_capacity()?;
    let old = ctx.run(id)?;
    if !old.state.is_ready() || !old.is_parent() {
        return Err(wrong_run_state(&old, "only a ready run for each worker gets children").into());
    }
    let old_status = ctx.status(id.task)?;
    require_generation(id.task, &old_status, generation)?;

    let starting_count = match old.children {
        Some(children) => (children.total - children.finished) as usize,
        None => workers.len(),
    };
    let unfinished_count = unfinished_children_of_task(ctx, id.task)?.len();
    let failure = if starting_count == 0 && old.children.is_none() {
        Some(RunReason::NoWorkerMatches)
    } else if starting_count > limits::CHILDREN_MAX {
        Some(RunReason::TooManyWorkers)
    } else if unfinished_count + starting_count > limits::UNFINISHED_CHILDREN_MAX {
        Some(RunReason::TooManyChildren)
    } else {
        None
    };

    let mut status = old_status.clone();
    match failure {
        Some(reason) => fail_run(ctx, &mut status, &old, reason)?,
        None => start_children(ctx, &mut status, &old, workers)?,
    }
    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Done)
}

/// Returns the end of a grace period that begins now.
pub(crate) fn end_of_grace(status: &TaskStatus, now: Timestamp) -> Timestamp {
    now.later_by(status.policy.grace_ms)
}

/// Returns the record of a new child of `parent`, which only `worker` may take.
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

    run.creator.clone_from(&parent.creator);
    run.child = Some(Child {
        parent: parent.id.number,
        worker: worker.to_owned(),
        is_skipped: false,
        lost_until: None,
    });
    run
}

/// Marks a parent run as expanded, and starts its children. The caller must store `status`.
fn start_children(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    workers: &BTreeSet<String>,
) -> Result<(), StorageFault> {
    let mut children = old.children.unwrap_or_else(|| Children {
        first: status.take_run_numbers(workers.len() as u64, ctx.meta.skipped_task_ids),
        total: workers.len() as u32,
        ..Children::default()
    });
    children.stop_after = status.policy.stop_after;
    children.is_stopped = false;

    let now = ctx.now();
    let mut parent = old.clone();
    parent.state = RunState::Expanded;
    parent.children = Some(children);
    parent.reason = RunReason::None;
    parent.times.started_at = Some(now);
    parent.times.assigned_at.get_or_insert(now);
    ctx.update_run(old, &parent)?;

    let is_retry = old.children.is_some();
    if is_retry {
        for number in children.numbers() {
            retry_child(ctx, status, &parent, number)?;
        }
    } else {
        record_first_start(ctx, status, &parent);
        for (number, worker) in children.numbers().zip(workers) {
            let child = new_child(status, &parent, number, worker);
            start_child(ctx, status, None, child)?;
        }
    }

    settle_parent(ctx, status, old.id)
}

/// Gives a child a new round of tries with the task's current policies, unless it has succeeded.
fn retry_child(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    parent: &Run,
    number: u64,
) -> Result<(), StorageFault> {
    let old = ctx.listed_run(RunId::new(parent.id.task, number))?;
    let Some(worker) = old.required_worker() else { return Ok(()) };
    if old.state == RunState::Finished {
        return Ok(());
    }

    let template = new_child(status, parent, number, worker);
    let mut run = old.clone();
    begin_new_round(&mut run);
    run.policy = template.policy;
    run.queue = template.queue;
    run.child = template.child;
    start_child(ctx, status, Some(&old), run)
}

/// Gives a new parent a single child, which is ready whatever the policies say, and returns the
/// child.
pub(crate) fn create_only_child(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    worker: &str,
) -> Result<Run, StorageFault> {
    let number = status.take_run_numbers(1, ctx.meta.skipped_task_ids);
    let children = Some(Children { first: number, total: 1, ..Children::default() });
    let parent = Run { state: RunState::Expanded, children, needs: Vec::new(), ..old.clone() };
    ctx.update_run(old, &parent)?;

    let child = new_child(status, old, number, worker);
    ctx.set_run(child.id, None, Some(&child))?;
    Ok(child)
}

/// Returns the first failed child of a parent.
pub(crate) fn first_failed_child(
    ctx: &ApplyContext<'_>,
    parent: &Run,
) -> Result<Option<Run>, StorageFault> {
    for number in parent.children.unwrap_or_default().numbers() {
        let child = ctx.listed_run(RunId::new(parent.id.task, number))?;
        if child.state == RunState::Failed {
            return Ok(Some(child));
        }
    }
    Ok(None)
}

/// Stores a new or retried child run. If the task has other child runs on the same worker, this
/// function applies the overlap policy, which may end those runs. The child is stored as skipped if
/// one of them is in its way, or if its worker is absent for a reason that skips children.
fn start_child(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: Option<&Run>,
    mut run: Run,
) -> Result<(), StorageFault> {
    let is_subtask = is_child_of_subtask(ctx, &run)?;
    let is_occurrence = old.is_none() && !run.origin.is_sequential() && !is_subtask;
    // With the overlap policy `queue-all`, the new child queues behind the earlier children and
    // does not affect them.
    let overlap = status.policy.overlap;
    let affects_others = is_occurrence && overlap != OverlapPolicy::QueueAll;

    // End the earlier children that this child replaces, and find the first that is in its way.
    let mut obstacle = None;
    for id in children_on_same_worker(ctx, &run)? {
        // Ending an earlier child in this loop may have ended or deleted this child, too.
        let Some(other) = ctx.find_run(id)? else { continue };
        if !affects_others || other.state.is_terminal() || other.origin.yields() {
            continue;
        }

        if matches!(other.state, RunState::Pending(Absent { .. })) {
            end_wait_for_worker(ctx, status, &other)?;
        } else if overlap == OverlapPolicy::Replace {
            stop_run(ctx, status, &other, StopReason::Replaced)?;
        } else if overlap != OverlapPolicy::Allow && other.state != RunState::Pending(Deferred) {
            obstacle.get_or_insert(id);
        }
    }

    if let Some(absence) = find_worker_absence(&ctx.staged, &run)?
        && absence.skips_child
    {
        return skip_child(ctx, status, old, run, RunReason::WorkerAbsent(absence));
    }
    if let Some(obstacle) = obstacle {
        return skip_child(ctx, status, old, run, RunReason::Overlap(obstacle));
    }

    run.state = state_for_new_child(ctx, status, &run)?;
    ctx.set_run(run.id, old, Some(&run))
}

/// Whether the parent of `child` is a subtask.
fn is_child_of_subtask(ctx: &ApplyContext<'_>, child: &Run) -> Result<bool, StorageFault> {
    let Some(parent) = child.parent() else { return Ok(false) };
    // Only a manual run without a request key can be a subtask.
    if child.origin != RunOrigin::Manual(None) {
        return Ok(false);
    }
    Ok(ctx.listed_run(parent)?.subtask.is_some())
}

/// Returns the initial state for a child run that starts waiting for its worker. This function
/// is used for new children, and for LOST or ended children that run again.
pub(crate) fn state_for_new_child(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<RunState, StorageFault> {
    if status.policy.overlap != OverlapPolicy::Allow
        && !children_on_same_worker(ctx, run)?.is_empty()
    {
        return Ok(RunState::Pending(Deferred));
    }
    state_for_due_run(ctx, status, run)
}

/// Returns the time until which a child run waits for its unavailable worker, or `None` if the
/// worker is available. If the child is to be skipped instead of waiting, this returns the
/// current time.
pub(crate) fn end_of_wait_for_worker(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<Option<Timestamp>, StorageFault> {
    let Some(absence) = find_worker_absence(&ctx.staged, run)? else { return Ok(None) };
    let until = if absence.skips_child { ctx.now() } else { end_of_grace(status, ctx.now()) };
    Ok(Some(until))
}

/// Ends a child run's wait for its worker. If the worker is still unavailable, the child is
/// skipped or fails.
pub(crate) fn end_wait_for_worker(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
) -> Result<(), StorageFault> {
    match find_worker_absence(&ctx.staged, old)? {
        Some(absence) if absence.skips_child => {
            let reason = RunReason::WorkerAbsent(absence);
            skip_child(ctx, status, Some(old), old.clone(), reason)?;
        }
        Some(absence) => {
            let reason = RunReason::WorkerAbsent(absence);
            end_child(ctx, status, Some(old), old.clone(), RunState::Failed, reason)?;
        }
        // The worker is available again, so let the child proceed. When the worker returned,
        // only a limited number of child runs were updated, so this child may have been left
        // waiting.
        None => advance_due_run(ctx, status, old)?,
    }

    settle_parent_of(ctx, status, old)
}

/// Updates the child runs that wait for a worker, after the worker has connected, left, or been
/// drained or undrained.
pub(crate) fn update_children_of_worker(
    ctx: &mut ApplyContext<'_>,
    worker: &str,
) -> Result<(), StorageFault> {
    for id in scan_run_ids(ctx, Key::worker_children_range(worker, None))? {
        let old = ctx.listed_run(id)?;
        let Some(status) = ctx.find_status(id.task)? else {
            return Err(StorageFault::Inconsistent(format!("child {id} has no task")));
        };

        let state = state_for_worker_presence(ctx, &status, &old)?;
        if state != old.state {
            ctx.update_run(&old, &Run { state, ..old.clone() })?;
        }
    }
    Ok(())
}

/// Copies a task's new queue and required labels to its pending child runs. The children keep
/// their worker, priority and group.
pub(crate) fn requeue_waiting_children(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<(), StorageFault> {
    for id in unfinished_children_of_task(ctx, task)? {
        let old = ctx.listed_run(id)?;
        if !old.state.is_pending() {
            continue;
        }

        let mut new = old.clone();
        new.queue.clone_from(&status.queue);
        new.policy.placement.require.clone_from(&status.policy.run.placement.require);
        new.state = state_for_worker_presence(ctx, status, &new)?;
        ctx.update_run(&old, &new)?;
    }
    Ok(())
}

/// Returns the state that a child run should have, given its worker's current availability.
fn state_for_worker_presence(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<RunState, StorageFault> {
    let end_of_wait = end_of_wait_for_worker(ctx, status, run)?;
    Ok(match (run.state, end_of_wait) {
        (RunState::Pending(Ready | Blocked), Some(until)) => RunState::Pending(Absent { until }),
        (RunState::Pending(Absent { until: earlier }), Some(until)) if until < earlier => {
            RunState::Pending(Absent { until })
        }
        (RunState::Pending(Absent { .. }), None) => state_for_due_run(ctx, status, run)?,
        (state, _) => state,
    })
}

fn skip_child(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: Option<&Run>,
    mut new: Run,
    reason: RunReason,
) -> Result<(), StorageFault> {
    if let Some(child) = &mut new.child {
        child.is_skipped = true;
    }
    end_child(ctx, status, old, new, RunState::Terminated, reason)
}

/// Ends a child run. The caller must then call `settle_parent`, which ends the parent if this
/// was its last child.
pub(crate) fn end_child(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: Option<&Run>,
    mut new: Run,
    state: RunState,
    reason: RunReason,
) -> Result<(), StorageFault> {
    new.state = state;
    new.stopping = None;
    new.reason = reason;
    new.times.ended_at = Some(ctx.now());
    let excess = new.output_tail.len().saturating_sub(new.output_tail_bytes_max());
    new.output_tail.drain(..excess);

    ctx.set_run(new.id, old, Some(&new))?;
    ctx.emit_effect(LeaderHint::RunClosed { run: new.id, state });
    release_deferred_child(ctx, status, &new)
}

/// Call this after the child run `ended` has ended or been lost. If the task has deferred child
/// runs on the same worker, this lets the next one proceed.
pub(crate) fn release_deferred_child(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    ended: &Run,
) -> Result<(), StorageFault> {
    let mut deferred_children = Vec::new();
    for id in children_on_same_worker(ctx, ended)? {
        let run = ctx.listed_run(id)?;
        if run.state != RunState::Pending(Deferred) {
            return Ok(());
        }
        deferred_children.push(run);
    }

    // Regular runs go before backfill runs.
    match deferred_children.into_iter().min_by_key(|run| run.origin.yields()) {
        Some(next) => advance_due_run(ctx, status, &next),
        None => Ok(()),
    }
}

/// Stops all unfinished children of a parent run. The parent ends when its last child has
/// ended.
pub(crate) fn stop_parent(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    stop: StopReason,
) -> Result<(), StorageFault> {
    for id in unfinished_children(ctx, old)? {
        let child = ctx.listed_run(id)?;
        if child.state.current_attempt_and_session().is_some() {
            stop_run(ctx, status, &child, stop)?;
        } else {
            let reason = RunReason::Stopped(stop);
            end_child(ctx, status, Some(&child), child.clone(), stop.end_state(), reason)?;
        }
    }

    settle_parent(ctx, status, old.id)
}

/// Cancels a parent run's pending children. Assigned, running and LOST children are not
/// affected. If no unfinished child remains, the parent ends too.
pub(crate) fn cancel_waiting_children(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    parent: &Run,
    stop: StopReason,
) -> Result<(), StorageFault> {
    for id in unfinished_children(ctx, parent)? {
        let child = ctx.listed_run(id)?;
        if child.state.is_pending() {
            let reason = RunReason::Stopped(stop);
            end_child(ctx, status, Some(&child), child.clone(), RunState::Terminated, reason)?;
        }
    }

    settle_parent(ctx, status, parent.id)
}

/// Re-evaluates the parent run after `child` has ended or been lost. This may end the parent or
/// cancel its pending children.
pub(crate) fn settle_parent_of(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    child: &Run,
) -> Result<(), StorageFault> {
    let Some(parent) = child.parent() else { return Ok(()) };
    settle_parent(ctx, status, parent)
}

/// Ends a parent run if all its children have ended. If some children are unfinished and the
/// number of failures has reached `stop_after`, cancels the pending children.
fn settle_parent(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    id: RunId,
) -> Result<(), StorageFault> {
    let old = ctx.listed_run(id)?;
    let Some(mut children) = old.children else {
        return Ok(());
    };
    let mut new = old.clone();

    if children.have_ended() {
        let elapsed_ms = old.times.started_at.map(|at| ctx.now().millis_since(at));
        new.times.ran_ms = elapsed_ms.and_then(|ms| u64::try_from(ms).ok());

        // A parent that is being stopped still finishes if its children have succeeded.
        let outcome = children.outcome();
        let stop = if outcome == RunState::Finished { None } else { old.stopping };
        let state = stop.map_or(outcome, StopReason::end_state);
        return end_run(ctx, status, &old, new, state, RunReason::ChildrenEnded(children, stop));
    }

    // Count LOST children as failures, so that a task that crashes its machine does not go on to
    // crash the next machine.
    let failures = children.failed + children.lost;
    if children.is_stopped || children.stop_after.is_none_or(|limit| failures < limit) {
        return Ok(());
    }

    children.is_stopped = true;
    new.children = Some(children);
    ctx.update_run(&old, &new)?;
    cancel_waiting_children(ctx, status, &new, StopReason::SiblingsFailed(failures))
}

/// Updates a parent run's counts of children by state, when a child changes from `old` to
/// `new`.
pub(crate) fn update_child_counts(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    // The counts change only if the child has ended or is LOST, before or after the change.
    let is_counted = |run: &Run| Children::default().count_mut(run).is_some();
    let counted_run = [old, new].into_iter().flatten().find(|run| is_counted(run));
    let Some(id) = counted_run.and_then(Run::parent) else { return Ok(()) };

    let mut parent = ctx.listed_run(id)?;
    if let Some(children) = &mut parent.children {
        if let Some(count) = old.and_then(|run| children.count_mut(run)) {
            *count -= 1;
        }
        if let Some(count) = new.and_then(|run| children.count_mut(run)) {
            *count += 1;
        }
    }

    // Write the record directly instead of using `update_run`, because no index entry and no
    // charge depends on the counts.
    ctx.put(&Key::Run(id), &parent);
    Ok(())
}

/// Deletes the children of an ended parent.
pub(crate) fn delete_children(
    ctx: &mut ApplyContext<'_>,
    parent: &Run,
) -> Result<(), StorageFault> {
    let Some(children) = parent.children else { return Ok(()) };
    let child_id = |number| RunId::new(parent.id.task, number);
    let numbers = children.numbers();

    for id in children.numbers().map(child_id) {
        let child = ctx.listed_run(id)?;
        ctx.charge_run(Some(&child), None);

        // Only children with steps have further records, or an index entry.
        if child.steps.is_some() {
            for key in run_index_keys(&child).iter().flatten() {
                ctx.delete(key);
            }
            delete_steps(ctx, id)?;
        }
    }

    if children.total > CHILDREN_DELETED_SINGLY_MAX {
        let from = Key::Run(child_id(numbers.start)).encode();
        let to = Key::Run(child_id(numbers.end)).encode();
        ctx.staged.delete_range(Table::Runs, from, to);
    } else {
        for number in numbers {
            ctx.delete(&Key::Run(child_id(number)));
        }
    }
    Ok(())
}

/// Returns the task's unfinished child runs.
pub(crate) fn unfinished_children_of_task(
    ctx: &ApplyContext<'_>,
    task: TaskId,
) -> Result<Vec<RunId>, StorageFault> {
    scan_run_ids(ctx, Key::unfinished_children_range(task, 0..u64::MAX))
}

fn unfinished_children(ctx: &ApplyContext<'_>, parent: &Run) -> Result<Vec<RunId>, StorageFault> {
    let numbers = parent.children.unwrap_or_default().numbers();
    scan_run_ids(ctx, Key::unfinished_children_range(parent.id.task, numbers))
}

/// Returns the task's other child runs on the same worker as `run`. Ended and LOST children are
/// left out.
fn children_on_same_worker(ctx: &ApplyContext<'_>, run: &Run) -> Result<Vec<RunId>, StorageFault> {
    let worker = run.required_worker().unwrap_or_default();
    let mut others = scan_run_ids(ctx, Key::worker_children_range(worker, Some(run.id.task)))?;
    others.retain(|id| *id != run.id);
    Ok(others)
}

/// Returns the runs that an index in [`Table::Running`] lists in this range of keys.
pub(crate) fn scan_run_ids(
    ctx: &ApplyContext<'_>,
    (from, to): KeyRange,
) -> Result<Vec<RunId>, StorageFault> {
    let keys = ctx.staged.scan(Table::Running, &from, &to, limits::UNFINISHED_CHILDREN_MAX)?;
    keys.iter()
        .map(|(key, _)| decode_run(key).ok_or_else(|| Table::Running.invalid_key()))
        .collect()
}
