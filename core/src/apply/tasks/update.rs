//! Handles `Update`, which replaces a task's definition. The command states the generation (version
//! number) on which the change is based, and is rejected if the task has changed since.
//!
//! An attempt that has started keeps the old definition. Later tries, waiting runs and future
//! occurrences use the new definition, and waiting runs are requeued accordingly.

use std::collections::BTreeSet;

use super::move_task::{record_due_occurrences, reschedule};
use super::submit::{task_reply, with_dependents};
use super::watched;
use crate::access::account::definition_bytes;
use crate::apply::access::channel::require_task_channels;
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::apply::dependencies::after::{
    dependent_names, find_chained_downstream, rename_upstream, resolve_and_set_upstreams,
};
use crate::apply::dependencies::needs::{check_needs, rename_in_needs, update_needs_of_runs};
use crate::apply::history::revisions::replace_definition;
use crate::apply::runs::children::requeue_waiting_children;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::overlap::apply_changed_overlap;
use crate::apply::tasks::calendar::require_calendars;
use crate::command::{DueOccurrences, Reply};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::limits;
use crate::run::WaitReason::{Blocked, Paused, Ready};
use crate::run::{Run, RunState};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::tables::Key;
use crate::task::{NextRun, Policy, ScheduleKind, Task, TaskSpec, TaskState, TaskStatus};

/// Replaces a task's definition and policies. `next` is set only if the task gets a new schedule.
pub(crate) fn update(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    generation: u64,
    spec: &TaskSpec,
    policy: &Policy,
    next: Option<NextRun>,
    due: Option<&DueOccurrences>,
) -> Result<Reply, HandlerError> {
    require_task_channels(ctx, policy)?;
    let (id, old) = ctx.find_task(task)?;
    let stored = ctx.task(id)?;
    if !old.state.is_ended() {
        require_generation(id, &old, generation)?;
    }

    let has_new_schedule = next.is_some();
    if !has_new_schedule && *spec == stored.spec && *policy == old.policy {
        // Return success although nothing changes, so that the reply is stored. A retry of this
        // request then gets the stored reply, and cannot undo changes that other callers made in
        // between.
        return Ok(Reply::Task {
            id,
            name: stored.spec.name,
            state: old.state,
            next: old.next,
            generation: old.generation,
            unchanged: true,
            dependents: Vec::new(),
        });
    }

    watched::check_update(ctx, (&stored.spec, &old.policy), (spec, policy))?;
    check_update(ctx, id, &old, &stored, spec, has_new_schedule)?;
    check_needs(ctx, id, spec, policy, Some((&stored.spec, &old.policy)))?;
    rename_in_needs(ctx, &stored.spec, spec)?;
    let waits_for = resolve_new_upstreams(ctx, id, &old, spec, has_new_schedule)?;

    // Store the new definition.
    update_name_and_label_indexes(ctx, id, &stored.spec, spec);
    rename_upstream(ctx, id, &stored.spec, spec)?;
    let is_renamed = stored.spec.name != spec.name;
    let has_job_gone = spec.is_gone_job() && !stored.spec.is_gone_job();
    let task = replace_definition(ctx, id, stored, spec.clone())?;

    let mut status = old.clone();
    status.generation += 1;
    status.policy = policy.clone();
    status.definition_bytes = definition_bytes(&task, spec, policy);
    status.is_named = spec.name.is_some();
    status.has_params = !spec.params.is_empty();
    status.bounds = spec.bounds.clone();
    status.queue = spec.action.queue.clone();

    // Bring the task's runs and its schedule into line with the new definition.
    apply_changed_policies(ctx, id, &old, &mut status)?;
    if let Some(next) = next {
        record_due_occurrences(ctx, id, &mut status, due)?;
        reschedule(ctx, id, &mut status, &spec.schedule, waits_for, next)?;
    }
    if !old.policy.needs.is_empty() {
        update_needs_of_runs(ctx, id, &mut status)?;
    }
    if has_job_gone {
        watched::forget_failures(ctx, id, &mut status)?;
    }
    ctx.update_status(id, &old, &status)?;

    let reply = task_reply(id, task.spec.name, &status);
    if is_renamed {
        let dependents = dependent_names(ctx, id)?;
        return Ok(with_dependents(reply, dependents));
    }
    Ok(reply)
}

/// Applies the policies and the queue in `status` to the task's unfinished runs, where they differ
/// from `old`. The caller must store `status`.
fn apply_changed_policies(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: &TaskStatus,
    status: &mut TaskStatus,
) -> Result<(), HandlerError> {
    if old.policy.run != status.policy.run || old.queue != status.queue {
        requeue_waiting_runs(ctx, id, status)?;
        requeue_waiting_children(ctx, id, status)?;
    }
    if old.policy.task_overlap() != status.policy.task_overlap() {
        apply_changed_overlap(ctx, status, id)?;
    }
    if old.policy.tries != status.policy.tries {
        crate::apply::runs::retry::apply_changed_tries(ctx, id, status, old.policy.tries)?;
    }
    Ok(())
}

/// Rejects an update that the task's state does not allow, or whose new definition is invalid.
fn check_update(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
    stored: &Task,
    spec: &TaskSpec,
    has_new_schedule: bool,
) -> Result<(), HandlerError> {
    if status.state.is_ended() {
        let expected = "only a task that can still run can be changed; enqueue a new one";
        return Err(wrong_task_state(id, status, expected).into());
    }

    if has_new_schedule
        && status.kind == ScheduleKind::OneShot
        && status.state == TaskState::Running
    {
        let expected =
            "it has started, so its schedule can no longer be changed; everything else can";
        return Err(wrong_task_state(id, status, expected).into());
    }
    if has_new_schedule
        && ScheduleKind::from_schedule(&spec.schedule) == ScheduleKind::OneShot
        && let Some(downstream) = find_chained_downstream(ctx, id)?
    {
        let message = format!(
            "task {downstream} follows each run of this task, so it cannot run only once; change \
             that task first"
        );
        return Err(Rejection::invalid("schedule", message).into());
    }

    reject_if(
        job_name(spec) != job_name(&stored.spec),
        "action.job",
        format_args!(
            "cannot be added to task {id} or removed from it, and a job cannot be renamed; \
             dequeue the task first"
        ),
    )?;
    reject_if(
        spec.namespace != stored.spec.namespace,
        "namespace",
        format_args!(
            "task {id} is in namespace {:?} and stays there; enqueue a new one in {:?}",
            stored.spec.namespace, spec.namespace
        ),
    )?;

    if spec.name != stored.spec.name
        && let Some(name) = &spec.name
        && let Some(by) = ctx.get(&Key::Name(&spec.namespace, name))?
    {
        return Err(Rejection::NameTaken { name: name.clone(), by }.into());
    }

    require_calendars(ctx, &spec.namespace, &spec.bounds)
}

/// Returns the name of a job, or `None` if the task is not a job.
fn job_name(spec: &TaskSpec) -> Option<&str> {
    if spec.action.is_job { spec.name.as_deref() } else { None }
}

/// If the update sets a new schedule, returns the upstream tasks that this schedule waits for, and
/// the outcome that they must have.
fn resolve_new_upstreams(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
    spec: &TaskSpec,
    has_new_schedule: bool,
) -> Result<(Vec<TaskId>, RequiredOutcome), HandlerError> {
    match &spec.schedule {
        Schedule::After { parents, on, each: _ } if has_new_schedule => {
            let mut new_status = status.clone();
            new_status.kind = ScheduleKind::from_schedule(&spec.schedule);
            resolve_and_set_upstreams(ctx, &mut new_status, parents, *on)?;
            reject_dependency_cycle(ctx, id, &new_status)?;
            Ok((new_status.waits_for, new_status.waits_on))
        }
        _ => Ok((Vec::new(), RequiredOutcome::default())),
    }
}

/// Updates the index of names and labels.
fn update_name_and_label_indexes(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: &TaskSpec,
    new: &TaskSpec,
) {
    if old.name != new.name {
        if let Some(name) = &old.name {
            ctx.delete(&Key::Name(&old.namespace, name));
        }
        if let Some(name) = &new.name {
            ctx.put(&Key::Name(&new.namespace, name), &id);
        }
    }

    if old.labels != new.labels {
        for (label, value) in &old.labels {
            ctx.delete(&Key::Label(&old.namespace, label, value, id));
        }
        for (label, value) in &new.labels {
            ctx.put_key(&Key::Label(&new.namespace, label, value, id));
        }
    }
}

/// Requeues the task's waiting runs according to its new policies and queue.
/// [`limits::LIVE_RUNS_MAX`] limits the number of these runs.
pub(crate) fn requeue_waiting_runs(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<(), StorageFault> {
    for number in status.live.iter().chain(&status.deferred) {
        let id = RunId::new(task, *number);
        let old = ctx.listed_run(id)?;
        if !old.state.is_pending() {
            continue;
        }

        // Pause the run for a moment. That frees its place in the old concurrency group, so that
        // another run, or this run itself, can take that place.
        let paused = Run { state: RunState::Pending(Paused), ..old.clone() };
        ctx.update_run(&old, &paused)?;

        let mut new = old;
        new.adopt_policy(status);
        if matches!(new.state, RunState::Pending(Ready | Blocked)) {
            new.state = state_for_due_run(ctx, status, &new)?;
        }
        ctx.update_run(&paused, &new)?;
    }
    Ok(())
}

/// Rejects an update that would make tasks wait for each other forever. New tasks cannot cause
/// this, because no task waits for them yet.
fn reject_dependency_cycle(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    new_status: &TaskStatus,
) -> Result<(), HandlerError> {
    let mut seen: BTreeSet<TaskId> = BTreeSet::new();
    let mut to_visit: Vec<TaskId> = new_status.waits_for.clone();
    while let Some(upstream) = to_visit.pop() {
        if upstream == id {
            let message = format!("task {id} would wait for itself, directly or through others");
            return Err(Rejection::invalid("schedule.after", message).into());
        }
        if !seen.insert(upstream) {
            continue;
        }

        let limit = limits::CYCLE_SEARCH_MAX;
        if seen.len() > limit {
            let message = format!(
                "more than {limit} tasks would have to end first, too many to check for a cycle; \
                 enqueue a new task instead"
            );
            return Err(Rejection::invalid("schedule.after", message).into());
        }

        if let Some(status) = ctx.find_status(upstream)? {
            to_visit.extend(status.waits_for);
        }
    }
    Ok(())
}
