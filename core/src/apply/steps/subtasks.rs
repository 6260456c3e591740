//! Starts, counts and cancels the subtasks of a gather.
//!
//! A *gather* is a [step](crate::run::steps) with which a run, the *parent*, starts other runs and
//! waits until all have ended. These *subtasks* are calls of jobs, or triggered runs of tasks. Each
//! links to its place in the gather, and the gather has a record with the outcome of each.
//!
//! 1. [`start_subtasks`] creates the runs. If the gather is retried, it keeps the subtasks that
//!    have finished, and *revives* the failed ones by retrying them.
//! 2. When a subtask ends, [`super::track_steps`] collects its outcome. After the command,
//!    [`count_subtasks`] adds it to the gather. The last outcome closes the gather, which wakes the
//!    parent.
//! 3. If the parent ends while the gather is open, [`cancel_subtasks`] stops its subtasks.

use crate::access::denied_error;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::jobs::enqueue::enqueue;
use crate::apply::runs::overlap::place_run;
use crate::apply::runs::retry::retry;
use crate::apply::runs::trigger::trigger_now;
use crate::apply::runs::{InitialRunState, stop_run};
use crate::apply::steps::{acts_for_application, listed_step, put_step, update_and_wake_run};
use crate::command::LeaderHint;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::NewCall;
use crate::limits::LIVE_RUNS_MAX;
use crate::run::queue::NODE_QUEUE;
use crate::run::reason::StopReason;
use crate::run::steps::SubtaskOutcome::{Failed, Finished, Open, TooLarge};
use crate::run::steps::{
    Gather, SUBTASK_LABEL, Step, StepState, Subtask, SubtaskLink, SubtaskOutcome, derive_key,
};
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::{Key, View};
use crate::task::{OverlapPolicy, TaskState, TaskStatus};

/// Number of levels in which a new subtask looks for a run of its own task, which it would wait for
/// forever.
const CHECKED_ANCESTORS_MAX: usize = 8;

/// Time after which a gather should be repeated if one of its subtasks is still stopping.
const STOPPING_RETRY_AFTER_MS: u64 = 1000;

/// Time after which a gather should be repeated if a task cannot take more runs.
const TASK_FULL_RETRY_AFTER_MS: u64 = 5000;

/// Time after which retention looks again at an expired subtask that it has spared. Each look
/// writes a record, and a parent may be kept for months.
pub(crate) const HALF_DONE_RECHECK_MS: i64 = 60 * 60 * 1000;

/// Starts the subtasks of a new step, or the failed subtasks of a step that is retried. The
/// caller must store the returned step.
pub(super) fn start_subtasks(
    ctx: &mut ApplyContext<'_>,
    parent: &Run,
    mut step: Step,
    gather: &Gather,
) -> Result<Step, HandlerError> {
    ctx.require_entry_capacity()?;
    let mut earlier_subtasks = step.read_subtasks(&ctx.staged, parent.id)?.into_iter();
    step.total = gather.subtasks.len() as u32;

    // Trigger tasks one by one, and collect the calls of jobs to enqueue them together.
    let mut new_runs = Vec::new();
    let mut call_indexes = Vec::new();
    let mut calls = Vec::new();
    for (index, new) in (0..).zip(&gather.subtasks) {
        // A retried step keeps its earlier subtask if that is possible.
        if let Some(old) = earlier_subtasks.next() {
            step.count(&old.outcome, -1);
            if let Some(subtask) = revive_subtask(ctx, old)? {
                step.count(&subtask.outcome, 1);
                ctx.put(&Key::Subtask(parent.id, &step.name, index), &subtask);
                continue;
            }
        }

        check_subtask_allowed(ctx, parent, &new.call.job)?;
        check_group_not_held(ctx, parent, &new.call.job)?;
        if let Some(params) = &new.params {
            let task = find_task_in_namespace(ctx, parent, &new.call.job)?;
            let run = trigger_now(ctx, task, params, None, Some(parent.id))?;
            new_runs.push((index, run));
        } else {
            call_indexes.push(index);
            let mut call = inherit_priority(ctx, parent, &new.call)?;
            inherit_group_key(ctx, parent, &mut call)?;
            calls.push(call);
        }
    }
    let call_ids = enqueue(ctx, &parent.namespace, &calls, &gather.new_jobs)?;
    let new_calls = call_indexes.into_iter().zip(call_ids);

    // Link each new run and the step to each other.
    let parent_key = idempotency_key(ctx, parent)?;
    for (index, id) in new_runs.into_iter().chain(new_calls) {
        let key = derive_key(&parent_key, &[&step.name_in_keys(), &index.to_string()]);
        let link = SubtaskLink {
            parent: parent.id,
            root: parent.root(),
            step: step.name.clone(),
            index,
            key,
        };
        let unlinked = ctx.listed_run(id)?;
        let run = Run { subtask: Some(Box::new(link)), ..unlinked.clone() };

        // No index entry of a new run depends on the link, so the record can be written alone.
        ctx.charge_run(Some(&unlinked), Some(&run));
        ctx.put(&Key::Run(id), &run);
        ctx.put(&Key::Subtask(parent.id, &step.name, index), &Subtask { run: id, outcome: Open });
    }
    Ok(step)
}

/// Gives a call the priority of its parent, unless the call or its job has one.
fn inherit_priority(
    ctx: &mut ApplyContext<'_>,
    parent: &Run,
    call: &NewCall,
) -> Result<NewCall, HandlerError> {
    let mut call = call.clone();
    if parent.policy.priority == 0 || call.options.priority.is_some() {
        return Ok(call);
    }

    let job_priority = match ctx.get(&Key::Name(&parent.namespace, &call.job))? {
        Some(job) => ctx.shared_status(job)?.policy.run.priority,
        None => 0,
    };
    if job_priority == 0 {
        call.options.priority = Some(parent.policy.priority);
    }
    Ok(call)
}

/// Gives a call the group key of its parent, unless it has one. Otherwise a customer's work would
/// escape that customer's turns and limits by fanning out.
fn inherit_group_key(
    ctx: &ApplyContext<'_>,
    parent: &Run,
    call: &mut NewCall,
) -> Result<(), HandlerError> {
    let parent_key = parent.group_key();
    if call.options.group_key.is_none() && !parent_key.is_empty() {
        call.options.group_key = Some(parent_key.to_owned());
    }
    let Some(group_key) = &call.options.group_key else { return Ok(()) };

    let Some(job) = ctx.get::<TaskId>(&Key::Name(&parent.namespace, &call.job))? else {
        return Ok(());
    };
    if !ctx.shared_status(job)?.policy.group_keys.is_ordered {
        return Ok(());
    }

    let is_ahead = |run: &Run| run.id.task == job && run.group_key() == group_key;
    if is_or_descends_from(ctx, parent.id, is_ahead)? {
        let message = "is that of an ancestor in the same job, which has \
                       `policy.group_key_ordered`, so each would wait for the other; expected \
                       another group key";
        return Err(Rejection::invalid("group_key", message).into());
    }
    Ok(())
}

/// Returns the idempotency key that the attempts of a run get.
fn idempotency_key(ctx: &ApplyContext<'_>, run: &Run) -> Result<String, StorageFault> {
    let parent = match run.parent() {
        Some(parent) => ctx.find_run(parent)?,
        None => None,
    };
    Ok(run.derived_key(parent.as_ref()).unwrap_or_else(|| run.id.to_string()))
}

/// Returns the id of the task `name` in the namespace of `parent`.
fn find_task_in_namespace(
    ctx: &ApplyContext<'_>,
    parent: &Run,
    name: &str,
) -> Result<TaskId, HandlerError> {
    let task = TaskRef::Name { namespace: parent.namespace.clone(), name: name.to_owned() };
    ctx.resolve_task_ref(&task)
}

/// Retries a subtask that has failed, unless it was retried already. Returns `None` if a new run
/// must replace the subtask.
fn revive_subtask(
    ctx: &mut ApplyContext<'_>,
    old: Subtask,
) -> Result<Option<Subtask>, HandlerError> {
    let run = match old.outcome {
        Finished(_) => return Ok(Some(old)),
        _ => ctx.find_run(old.run)?,
    };

    let outcome = match SubtaskOutcome::of(run.as_ref()).with_large_result(&ctx.staged, old.run)? {
        Open if run.is_some_and(|run| run.stopping.is_some()) => {
            let message = format!("subtask {} is still stopping", old.run);
            return Err(Rejection::overloaded(message, STOPPING_RETRY_AFTER_MS).into());
        }
        outcome @ (Open | Finished(_)) => outcome,
        Failed { .. } if ctx.status(old.run.task)?.state != TaskState::Terminated => {
            retry(ctx, old.run)?;
            Open
        }
        _ => return Ok(None),
    };
    Ok(Some(Subtask { outcome, run: old.run }))
}

/// Whether an ended run is a subtask with steps that a retry of its parent would continue.
/// Retention spares it, because a new run in its place would repeat those steps.
pub(crate) fn is_half_done(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let can_continue = |run: &Run| run.steps.is_some() && run.state != RunState::Finished;
    let Some(link) = &run.subtask else { return Ok(false) };
    if !can_continue(run) {
        return Ok(false);
    }

    let Some(parent) = ctx.find_run(link.parent)?.filter(can_continue) else { return Ok(false) };

    // An ended run of a dequeued task cannot be retried. It may stay until its task is deleted,
    // which in turn waits for the calls of that task.
    let status = ctx.find_status(parent.id.task)?;
    let is_dequeued = status.is_none_or(|status| status.state == TaskState::Terminated);
    Ok(!(is_dequeued && parent.state.is_terminal()))
}

/// Checks that `parent` may start the task `name`. Without this check, the token of any worker
/// could start any task.
fn check_subtask_allowed(
    ctx: &ApplyContext<'_>,
    parent: &Run,
    name: &str,
) -> Result<(), HandlerError> {
    if acts_for_application(ctx, parent) {
        return Ok(());
    }

    let parent_task = ctx.task(parent.id.task)?;
    let parent_name = parent_task.spec.name.unwrap_or_else(|| parent.id.task.to_string());
    let task = find_task_in_namespace(ctx, parent, name)?;
    let label = Key::Label(&parent.namespace, SUBTASK_LABEL, &parent_name, task);
    if ctx.staged.get(label.table(), &label.encode())?.is_some() {
        return Ok(());
    }

    let message = format!(
        "{parent_name} may not start task {name:?}; give that task the label \
         {SUBTASK_LABEL}={parent_name}"
    );
    Err(denied_error(message).into())
}

/// Checks that no ancestor holds a place in the concurrency group of the task `name`. A suspended
/// run gives up its place, but a run on each worker keeps it until its last child has ended.
fn check_group_not_held(
    ctx: &ApplyContext<'_>,
    parent: &Run,
    name: &str,
) -> Result<(), HandlerError> {
    // Only a child or a subtask has ancestors.
    if parent.child.is_none() && parent.subtask.is_none() {
        return Ok(());
    }

    let Some(task) = ctx.get::<TaskId>(&Key::Name(&parent.namespace, name))? else { return Ok(()) };
    let status = ctx.shared_status(task)?;
    let Some(group) = &status.policy.run.group else { return Ok(()) };

    let holds_place = |run: &Run| {
        let is_in_group = run.policy.group.as_ref().is_some_and(|own| own.name == group.name);
        is_in_group && run.state == RunState::Expanded
    };
    if is_or_descends_from(ctx, parent.id, holds_place)? {
        let message = format!(
            "task {task} could wait forever for the group {:?}, which a run on each worker holds \
             until this step has ended; give one of them another group",
            group.name
        );
        return Err(Rejection::invalid("calls", message).into());
    }
    Ok(())
}

/// Places a subtask that is not a call. Unless its task allows overlaps, it waits for earlier
/// runs. It is never skipped.
pub(crate) fn place_subtask(
    ctx: &ApplyContext<'_>,
    parent: RunId,
    id: TaskId,
    status: &TaskStatus,
) -> Result<InitialRunState, HandlerError> {
    if status.queue.as_deref() == Some(NODE_QUEUE) {
        let message = format!("task {id} belongs to the cluster itself, and cannot be a subtask");
        return Err(denied_error(message).into());
    }

    let origin = RunOrigin::Manual(None);
    if status.state == TaskState::Spooled || status.count_unfinished_runs(&origin) >= LIVE_RUNS_MAX
    {
        let message = format!("task {id} cannot take more runs now");
        return Err(Rejection::overloaded(message, TASK_FULL_RETRY_AFTER_MS).into());
    }

    let is_of_task = |run: &Run| run.id.task == id;
    if status.policy.overlap != OverlapPolicy::Allow
        && is_or_descends_from(ctx, parent, is_of_task)?
    {
        let message = format!("task {id} would wait for itself; set its overlap policy to allow");
        return Err(Rejection::invalid("calls", message).into());
    }

    Ok(place_run(ctx, id, status, &origin)?)
}

/// Whether the run `id`, or one of its nearest ancestors, is a wanted one.
fn is_or_descends_from(
    ctx: &ApplyContext<'_>,
    mut id: RunId,
    is_wanted: impl Fn(&Run) -> bool,
) -> Result<bool, StorageFault> {
    for _ in 0..CHECKED_ANCESTORS_MAX {
        let Some(run) = ctx.find_run(id)? else { break };
        if is_wanted(&run) {
            return Ok(true);
        }

        let subtask_parent = run.subtask.as_ref().map(|link| link.parent);
        let Some(parent) = run.parent().or(subtask_parent) else { break };
        id = parent;
    }
    Ok(false)
}

/// Copies the collected outcomes of subtasks to their steps, and closes the steps whose last
/// subtask has ended.
pub(crate) fn count_subtasks(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let changes = std::mem::take(&mut ctx.subtask_changes);
    let by_step = changes.chunk_by(|(a, _), (b, _)| a.parent == b.parent && a.step == b.step);
    for step_changes in by_step {
        let (link, _) = &step_changes[0];
        count_subtasks_of_step(ctx, link.parent, &link.step, step_changes)?;
    }
    Ok(())
}

/// Copies new outcomes of subtasks to the step `name` of `parent`, unless that step is closed or
/// deleted.
fn count_subtasks_of_step(
    ctx: &mut ApplyContext<'_>,
    parent: RunId,
    name: &str,
    changes: &[(SubtaskLink, Subtask)],
) -> Result<(), StorageFault> {
    let Some(stored) = ctx.get::<Step>(&Key::Step(parent, name))? else { return Ok(()) };
    if stored.state.is_closed() {
        return Ok(());
    }

    // The step may grow by as many bytes as the run has left for its steps.
    let old = ctx.listed_run(parent)?;
    let run_bytes_max = ctx.usage(&old.namespace)?.steps_bytes_max();
    let used_bytes = old.steps.as_ref().map_or(0, |steps| steps.bytes);
    let step_bytes_max = run_bytes_max.saturating_sub(used_bytes) + stored.bytes();

    let mut step = stored.clone();
    for (link, subtask) in changes {
        let key = Key::Subtask(parent, name, link.index);
        let Some(before) = ctx.get::<Subtask>(&key)? else { continue };
        // After a retry, another run may have taken this place.
        if before.run != subtask.run {
            continue;
        }

        let outcome = subtask.outcome.clone().with_large_result(&ctx.staged, subtask.run)?;
        let mut after = Subtask { run: subtask.run, outcome };
        if let Finished(result) = &after.outcome
            && step.bytes() + result.len() as u64 > step_bytes_max
        {
            after.outcome = TooLarge;
        }
        step.count(&before.outcome, -1);
        step.count(&after.outcome, 1);
        ctx.put(&key, &after);
    }
    step.close_if_over(ctx.now());

    let mut run = old.clone();
    put_step(ctx, &mut run, Some(&stored), &step);
    update_and_wake_run(ctx, &old, &run)
}

/// Cancels the subtasks of one step of a run that has ended. A retry of the run revives them.
pub(crate) fn cancel_subtasks(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    name: &str,
) -> Result<(), HandlerError> {
    // If work is left, the run keeps its entry in the waiting queue, which the ticker has
    // already passed.
    ctx.emit_effect(LeaderHint::Due {
        priority: old.policy.priority,
        at: old.times.ended_at.unwrap_or_default(),
    });

    let step = listed_step(ctx, old.id, name)?;
    let subtasks = step.read_subtasks(&ctx.staged, old.id)?;
    // Go backwards. Otherwise each cancelled subtask would hand its place to the subtask that
    // is cancelled next.
    for subtask in subtasks.iter().rev().filter(|subtask| subtask.outcome == Open) {
        if ctx.is_command_change_limit_reached() {
            return Ok(());
        }

        let Some(run) = ctx.find_run(subtask.run)? else { continue };
        let is_being_stopped = run.stopping.is_some() && !run.state.is_lost();
        if !run.state.is_terminal() && !is_being_stopped {
            ctx.change_status(run.id.task, |ctx, status| {
                stop_run(ctx, status, &run, StopReason::ParentEnded)
            })?;
        }
    }

    // Read the parent again. The end of a subtask can let retention delete other runs of its task,
    // and the parent may be one of them.
    let Some(mut run) = ctx.find_run(old.id)? else { return Ok(()) };
    let stored = run.clone();
    let retrying_step =
        Step { state: StepState::Retrying, ended_at: old.times.ended_at, ..step.clone() };
    put_step(ctx, &mut run, Some(&step), &retrying_step);
    ctx.update_run(&stored, &run)?;
    Ok(())
}
