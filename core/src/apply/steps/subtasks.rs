//! Starts, counts and cancels the subtasks of a gather.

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
use crate::limits::{LIVE_RUNS_MAX, STEPS_BYTES_MAX};
use crate::run::queue::NODE_QUEUE;
use crate::run::reason::StopReason;
use crate::run::steps::SubtaskOutcome::{Failed, Finished, Open, TooLarge};
use crate::run::steps::{
    Gather, SUBTASK_LABEL, Step, StepState, Subtask, SubtaskLink, SubtaskOutcome,
};
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::{Key, View};
use crate::task::{OverlapPolicy, TaskState, TaskStatus};

/// Number of levels in which a new subtask looks for a run of its own task, which it would wait for
/// forever.
const CHECKED_ANCESTORS_MAX: usize = 8;

/// Starts the subtasks of a new step, or the failed subtasks of a step that is retried. The
/// caller must store the returned step.
pub(super) fn start_subtasks(
    ctx: &mut ApplyContext<'_>,
    parent: &Run,
    mut step: Step,
    gather: &Gather,
) -> Result<Step, HandlerError> {
    ctx.require_entry_capacity()?;
    let mut earlier = step.read_subtasks(&ctx.staged, parent.id)?.into_iter();
    let mut started = Vec::new();
    let mut indexes = Vec::new();
    let mut calls = Vec::new();
    step.total = gather.subtasks.len() as u32;
    for (index, new) in (0..).zip(&gather.subtasks) {
        if let Some(old) = earlier.next() {
            step.count(&old.outcome, -1);
            if let Some(subtask) = revive_subtask(ctx, old)? {
                step.count(&subtask.outcome, 1);
                ctx.put(&Key::Subtask(parent.id, &step.name, index), &subtask);
                continue;
            }
        }
        check_subtask_allowed(ctx, parent, &new.call.job)?;
        if let Some(params) = &new.params {
            let task =
                TaskRef::Name { namespace: parent.namespace.clone(), name: new.call.job.clone() };
            let id = ctx.resolve_task_ref(&task)?;
            started.push((index, trigger_now(ctx, id, params, None, Some(parent.id))?));
        } else {
            indexes.push(index);
            calls.push(new.call.clone());
        }
    }
    let calls = enqueue(ctx, &parent.namespace, &calls, &gather.new_jobs, gather.default_quota)?;
    for (index, id) in started.into_iter().chain(indexes.into_iter().zip(calls)) {
        let link = SubtaskLink { parent: parent.id, step: step.name.clone(), index };
        // No index depends on the link, so the record can be written alone.
        ctx.put(&Key::Run(id), &Run { subtask: Some(Box::new(link)), ..ctx.listed_run(id)? });
        ctx.put(&Key::Subtask(parent.id, &step.name, index), &Subtask { run: id, outcome: Open });
    }
    Ok(step)
}

/// Retries a subtask that has failed, unless someone else has done so. Returns `None` if a new
/// run must replace the subtask.
fn revive_subtask(
    ctx: &mut ApplyContext<'_>,
    old: Subtask,
) -> Result<Option<Subtask>, HandlerError> {
    let run = match old.outcome {
        Finished(_) => return Ok(Some(old)),
        TooLarge => None,
        _ => ctx.find_run(old.run)?,
    };
    let outcome = match SubtaskOutcome::of(run.as_ref()) {
        Open if run.is_some_and(|run| run.stopping.is_some()) => {
            return Err(Rejection::overloaded(
                format!("subtask {} is still stopping", old.run),
                1000,
            )
            .into());
        }
        outcome @ (Open | Finished(_)) => outcome,
        Failed { .. } if ctx.status(old.run.task)?.state != TaskState::Terminated => {
            retry(ctx, old.run).map(|_| Open)?
        }
        _ => return Ok(None),
    };
    Ok(Some(Subtask { outcome, run: old.run }))
}

/// Whether an ended run is a subtask with steps that a retry of its parent would continue.
/// Limits on the number of ended runs spare it, because a new run in its place would repeat
/// those steps. Its age still counts, since a parent may be kept forever.
pub(crate) fn is_half_done(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let can_continue = |run: &Run| run.steps.is_some() && run.state != RunState::Finished;
    let Some(link) = run.subtask.as_ref().filter(|_| can_continue(run)) else {
        return Ok(false);
    };
    Ok(ctx.find_run(link.parent)?.as_ref().is_some_and(can_continue))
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
    let own = ctx.task(parent.id.task)?.spec.name.unwrap_or_else(|| parent.id.task.to_string());
    let task = ctx.resolve_task_ref(&TaskRef::Name {
        namespace: parent.namespace.clone(),
        name: name.to_owned(),
    })?;
    let label = Key::Label(&parent.namespace, SUBTASK_LABEL, &own, task);
    match ctx.staged.get(label.table(), &label.encode())? {
        Some(_) => Ok(()),
        None => Err(denied_error(format!(
            "{own} may not start task {name:?}; give that task the label {SUBTASK_LABEL}={own}"
        ))
        .into()),
    }
}

/// Places a subtask that is not a call. Unless its task allows overlaps, it waits for earlier
/// runs. It is never skipped.
pub(crate) fn place_subtask(
    ctx: &ApplyContext<'_>,
    parent: RunId,
    id: TaskId,
    status: &TaskStatus,
) -> Result<InitialRunState, HandlerError> {
    let origin = RunOrigin::Manual(None);
    if status.queue.as_deref() == Some(NODE_QUEUE) {
        return Err(denied_error(format!(
            "task {id} belongs to the cluster itself, and cannot be a subtask"
        ))
        .into());
    } else if status.state == TaskState::Spooled
        || status.count_unfinished_runs(&origin) >= LIVE_RUNS_MAX
    {
        return Err(
            Rejection::overloaded(format!("task {id} cannot take more runs now"), 5000).into()
        );
    }
    let mut next = Some(parent).filter(|_| status.policy.overlap != OverlapPolicy::Allow);
    for _ in 0..CHECKED_ANCESTORS_MAX {
        let Some(ancestor) = next else { break };
        if ancestor.task == id {
            return Err(Rejection::invalid(
                "calls",
                format!("task {id} would wait for itself; set its overlap policy to allow"),
            )
            .into());
        }
        next = ctx
            .find_run(ancestor)?
            .and_then(|run| run.parent().or(run.subtask.map(|link| link.parent)));
    }
    Ok(place_run(ctx, id, status, &origin)?)
}

/// Copies the collected outcomes of subtasks to their steps, and closes the steps whose last
/// subtask has ended.
pub(crate) fn count_subtasks(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let changes = std::mem::take(&mut ctx.subtask_changes);
    for of_step in changes.chunk_by(|(a, _), (b, _)| (a.parent, &a.step) == (b.parent, &b.step)) {
        let SubtaskLink { parent, step: name, .. } = &of_step[0].0;
        let Some(stored) =
            ctx.get(&Key::Step(*parent, name))?.filter(|step: &Step| !step.state.is_closed())
        else {
            continue;
        };
        let old = ctx.listed_run(*parent)?;
        let mut run = old.clone();
        let mut step = stored.clone();
        let room = STEPS_BYTES_MAX
            .saturating_sub(old.steps.as_ref().map_or(0, |steps| steps.bytes))
            + step.bytes();
        for (link, mut new) in of_step.iter().cloned() {
            let key = Key::Subtask(*parent, name, link.index);
            // After a retry, another run may have taken this place.
            let Some(before) = ctx.get(&key)?.filter(|before: &Subtask| before.run == new.run)
            else {
                continue;
            };
            if matches!(
                &new.outcome,
                Finished(result) if step.bytes() + result.len() as u64 > room
            ) {
                new.outcome = TooLarge;
            }
            step.count(&before.outcome, -1);
            step.count(&new.outcome, 1);
            ctx.put(&key, &new);
        }
        step.close_if_over(ctx.now());
        put_step(ctx, &mut run, Some(&stored), &step);
        update_and_wake_run(ctx, &old, &run)?;
    }
    Ok(())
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
    // Go backwards. Otherwise each cancelled subtask would hand its place to the subtask that
    // is cancelled next.
    for subtask in step
        .read_subtasks(&ctx.staged, old.id)?
        .iter()
        .rev()
        .filter(|subtask| subtask.outcome == Open)
    {
        if ctx.is_command_change_limit_reached() {
            return Ok(());
        }
        let goes_on =
            |run: &Run| !run.state.is_terminal() && (run.stopping.is_none() || run.state.is_lost());
        if let Some(run) = ctx.find_run(subtask.run)?.filter(goes_on) {
            ctx.change_status(run.id.task, |ctx, status| {
                stop_run(ctx, status, &run, StopReason::ParentEnded)
            })?;
        }
    }
    // The end of a subtask can let retention delete other runs of its task.
    let Some(mut run) = ctx.find_run(old.id)? else { return Ok(()) };
    put_step(
        ctx,
        &mut run,
        Some(&step),
        &Step { state: StepState::Retrying, ended_at: old.times.ended_at, ..step.clone() },
    );
    Ok(ctx.update_run(old, &run)?)
}
