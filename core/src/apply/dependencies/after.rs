//! Tasks that wait for other tasks. An index lists each *downstream* task under the *upstream*
//! tasks that it waits for. With the schedule `after`, the downstream task becomes due when all
//! upstream tasks have ended, or when an upstream task ends with the wrong outcome. With
//! `after_each`, it stays in the index, and runs after every upstream run.
//!
//! A downstream task is fired like any other task. So it obeys pauses and shutdown, and its ledger
//! is updated as usual. A failure also travels down a chain one task at a time, which limits the
//! work in each step.
//!
//! The state of the wait is in the downstream task's status:
//!
//! - `kind` is `Chained` for `after_each`, and `OneShot` for `after`.
//! - `waits_for` lists the upstream tasks that remain, and `waits_on` is the outcome that they must
//!   have.
//! - `fail_reason` is set once the wait can produce no further run. The task is made due all the
//!   same, so that firing it ends it.
//! - `is_orphan` marks a chained task that ends because its upstream tasks were removed, and not
//!   because their schedules are over.

use std::mem::take;

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::follow::{
    UpstreamInput, add_input, add_run_to_follow, input_from, make_due_for_run_to_follow,
    name_or_id, record_not_followed,
};
use crate::apply::runs::record_skipped;
use crate::dependencies::needs::needing_tasks;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::limits;
use crate::run::reason::NoRunReason;
use crate::run::{Run, RunState};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::tables::{Key, keys};
use crate::task::{NextRun, ScheduleKind, Task, TaskSpec, TaskState, TaskStatus};

/// Resolves and validates a task's upstream tasks, and replaces those in `status`. The caller
/// must store `status`.
pub(crate) fn resolve_and_set_upstreams(
    ctx: &ApplyContext<'_>,
    status: &mut TaskStatus,
    upstreams: &[TaskRef],
    on: RequiredOutcome,
) -> Result<(), HandlerError> {
    let is_chained = status.kind == ScheduleKind::Chained;
    let field = if is_chained { "schedule.after_each" } else { "schedule.after" };
    let invalid = |message: String| HandlerError::from(Rejection::invalid(field, message));

    let previous_upstreams = take(&mut status.waits_for);
    let mut has_runs_to_follow = false;
    for upstream in upstreams {
        let (id, upstream_status) = find_upstream(ctx, upstream, &status.namespace, field)?;

        if upstream_status.state == TaskState::Terminated {
            return Err(invalid(format!("task {upstream} was dequeued, so it will never end")));
        }
        if is_chained && upstream_status.kind == ScheduleKind::OneShot {
            let message =
                format!("task {upstream} runs only once; use `after` to run a task once after it");
            return Err(invalid(message));
        }
        if let Some(reason) = upstream_fail_reason(id, &upstream_status, on) {
            return Err(invalid(reason.to_string()));
        }
        let is_full = upstream_status.dependents >= limits::DEPENDENTS_MAX;
        if is_full && !previous_upstreams.contains(&id) {
            return Err(invalid(NoRunReason::UpstreamFull(id).to_string()));
        }

        has_runs_to_follow |= !upstream_status.state.is_ended();
        if !status.waits_for.contains(&id) {
            status.waits_for.push(id);
        }
    }

    if is_chained && !has_runs_to_follow {
        let message = "all these tasks have ended, so there are no runs to follow";
        return Err(invalid(message.to_owned()));
    }

    status.waits_on = on;
    Ok(())
}

/// Returns the id and the status of an upstream task. It must be in `namespace`, the namespace of
/// its downstream task. A task in another namespace is reported as unknown.
fn find_upstream(
    ctx: &ApplyContext<'_>,
    upstream: &TaskRef,
    namespace: &str,
    field: &str,
) -> Result<(TaskId, TaskStatus), HandlerError> {
    match ctx.find_task(upstream) {
        Ok((id, status)) if status.namespace == namespace => Ok((id, status)),
        Ok(_) | Err(HandlerError::Reject(_)) => {
            let name = match upstream {
                TaskRef::Name { namespace: upstream_namespace, name }
                    if upstream_namespace == namespace =>
                {
                    name.clone()
                }
                other => other.to_string(),
            };
            let field = field.to_owned();
            let namespace = namespace.to_owned();
            Err(Rejection::UnknownUpstream { field, namespace, name }.into())
        }
        Err(fault) => Err(fault),
    }
}

/// Registers a task as a dependent of each upstream task that has no final outcome yet. The
/// upstream tasks are checked again, because they may have changed while the task was in the spool.
/// If nothing is left to wait for, or the wait cannot succeed, the task becomes due. The caller
/// must store `status`.
pub(crate) fn wait_for_upstreams(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    for upstream in take(&mut status.waits_for) {
        let Some(old) = ctx.find_status(upstream)? else {
            status.fail_reason = Some(NoRunReason::UpstreamDeleted(upstream));
            continue;
        };

        if let Some(reason) = upstream_fail_reason(upstream, &old, status.waits_on) {
            status.fail_reason = Some(reason);
        } else if status.kind == ScheduleKind::Chained && old.kind == ScheduleKind::OneShot {
            // The upstream task was changed to a one-shot task while this task was in the
            // spool.
            status.fail_reason = Some(NoRunReason::UpstreamRunsOnce(upstream));
        } else if old.dependents >= limits::DEPENDENTS_MAX {
            // The limit can be reached here even though it was checked at submission, because
            // that check did not count the downstream tasks that were still in the spool.
            status.fail_reason = Some(NoRunReason::UpstreamFull(upstream));
        } else if !old.has_final_outcome() {
            status.waits_for.push(upstream);
            ctx.put_key(&Key::Dependent(upstream, id));
            let mut new = old.clone();
            new.dependents += 1;
            ctx.update_status(upstream, &old, &new)?;
        } else if status.kind != ScheduleKind::Chained
            && let Some(input) = input_from_ended_task(ctx, upstream, &old)?
        {
            add_input(ctx, id, status, &input)?;
        }
    }

    if status.kind != ScheduleKind::Chained {
        return make_due_if_done_waiting(ctx, id, status);
    }

    if let Some(reason) = status.fail_reason.clone() {
        status.is_orphan = true;
        let missed = MissedRange::single(ctx.now(), reason);
        record_not_followed(ctx, id, status, missed)?;
    } else if status.waits_for.is_empty() {
        status.fail_reason = Some(NoRunReason::AllUpstreamEnded);
    }

    make_due_if_done_waiting(ctx, id, status)?;
    make_due_for_run_to_follow(ctx, id, status)
}

/// Returns the result of an ended task's last run, as an input for downstream tasks. Returns
/// `None` if that run was deleted or is a backfill. Returning an empty input instead would be
/// misleading, because it could be mistaken for the real result.
fn input_from_ended_task(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<Option<UpstreamInput>, StorageFault> {
    let newest_id = RunId::new(id, status.newest_run);
    let newest = ctx.find_run(newest_id)?.filter(|run| !run.origin.is_backfill());
    if newest.is_none() && status.newest_run > 0 {
        return Ok(None);
    }
    input_from(ctx, id, newest.as_ref()).map(Some)
}

/// Makes a task due if it has no upstream task left to wait for, or if its wait can no longer
/// succeed.
fn make_due_if_done_waiting(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    if status.fail_reason.is_some() {
        stop_waiting(ctx, id, status)?;
    }
    status.next = if status.waits_for.is_empty() { NextRun::At(ctx.now()) } else { NextRun::Never };
    Ok(())
}

/// Unregisters a task as a dependent of its upstream tasks. The caller must store `status`.
pub(crate) fn stop_waiting(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    for upstream in take(&mut status.waits_for) {
        ctx.delete(&Key::Dependent(upstream, id));
        if let Some(old) = ctx.find_status(upstream)? {
            let mut new = old.clone();
            new.dependents = new.dependents.saturating_sub(1);
            ctx.update_status(upstream, &old, &new)?;
        }
    }
    Ok(())
}

/// Returns the downstream tasks that wait for `upstream`.
fn dependents(ctx: &ApplyContext<'_>, upstream: TaskId) -> Result<Vec<TaskId>, StorageFault> {
    keys::Dependent::with(upstream).ids(&ctx.staged, limits::DEPENDENTS_MAX as usize)
}

/// Returns the names of the tasks that depend on a task.
pub(crate) fn dependent_names(
    ctx: &ApplyContext<'_>,
    upstream: TaskId,
) -> Result<Vec<String>, HandlerError> {
    let spec = ctx.task(upstream)?.spec;
    let mut ids = dependents(ctx, upstream)?;
    if let Some(name) = &spec.name {
        ids.extend(needing_tasks(&ctx.staged, &spec.namespace, name)?);
    }
    ids.into_iter().map(|id| Ok(name_or_id(ctx, id)?)).collect()
}

/// Returns a task that runs after each run of `upstream`, if there is any.
pub(crate) fn find_chained_downstream(
    ctx: &ApplyContext<'_>,
    upstream: TaskId,
) -> Result<Option<TaskId>, StorageFault> {
    for id in dependents(ctx, upstream)? {
        if dependent_status(ctx, id)?.kind == ScheduleKind::Chained {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

fn dependent_status(
    ctx: &ApplyContext<'_>,
    downstream: TaskId,
) -> Result<TaskStatus, StorageFault> {
    let missing = || StorageFault::Inconsistent(format!("waiting task {downstream} has no record"));
    ctx.find_status(downstream)?.ok_or_else(missing)
}

/// Updates the downstream tasks after `upstream` has ended. The caller must set the upstream
/// task's `dependents` to 0.
pub(crate) fn release_dependents(
    ctx: &mut ApplyContext<'_>,
    upstream: TaskId,
    ended: &TaskStatus,
) -> Result<(), StorageFault> {
    let input = input_from_ended_task(ctx, upstream, ended)?;
    let name = name_or_id(ctx, upstream)?;

    for downstream in dependents(ctx, upstream)? {
        let old = dependent_status(ctx, downstream)?;
        let mut new = old.clone();
        if old.kind == ScheduleKind::Chained {
            stop_following(ctx, downstream, &mut new, upstream, &name, ended)?;
        } else {
            let input = input.as_ref();
            end_wait_for_upstream(ctx, downstream, &mut new, upstream, ended.state, input)?;
        }
        ctx.update_status(downstream, &old, &new)?;
    }
    Ok(())
}

/// Records that a task with an `after_each` schedule no longer follows the task `upstream`, which
/// has ended with the status `ended`. The caller must store `status`.
fn stop_following(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    upstream: TaskId,
    upstream_name: &str,
    ended: &TaskStatus,
) -> Result<(), StorageFault> {
    ctx.delete(&Key::Dependent(upstream, id));
    status.waits_for.retain(|other| *other != upstream);
    let reason = || NoRunReason::UpstreamEnded(upstream_name.to_owned(), ended.state);

    // Report a problem if the upstream task was dequeued or orphaned, because the downstream task's
    // owner does not expect that. In contrast, it is normal for a downstream task to end when the
    // upstream schedule has no more occurrences.
    let is_dequeued = ended.state == TaskState::Terminated;
    let is_upstream_removed = is_dequeued || ended.is_orphan;
    if is_upstream_removed {
        status.is_orphan = status.waits_for.is_empty();
        let missed = MissedRange::single(ctx.now(), reason());
        record_not_followed(ctx, id, status, missed)?;
    }

    if status.waits_for.is_empty() {
        // The downstream task does not end yet. It first runs once for each upstream run that is
        // still in its backlog.
        status.fail_reason = Some(reason());
        status.is_orphan = is_upstream_removed;
        if status.next == NextRun::Never {
            status.next = NextRun::At(ctx.now());
        }
    } else if is_dequeued {
        // Remove the dequeued task from the downstream task's definition. Otherwise the definition
        // would appear to refer to a later task that reuses the name.
        let references = [TaskRef::Id(upstream), TaskRef::parse(upstream_name, &ended.namespace)];
        edit_upstreams(ctx, id, |upstreams| upstreams.retain(|other| !references.contains(other)))?;
        status.generation += 1;
    }
    Ok(())
}

/// Records that a task with an `after` schedule no longer waits for the task `upstream`. The
/// caller must store `status`.
fn end_wait_for_upstream(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    upstream: TaskId,
    ended: TaskState,
    input: Option<&UpstreamInput>,
) -> Result<(), StorageFault> {
    ctx.delete(&Key::Dependent(upstream, id));
    status.waits_for.retain(|other| *other != upstream);
    status.fail_reason = outcome_fail_reason(upstream, ended, status.waits_on);

    if let Some(input) = input {
        add_input(ctx, id, status, input)?;
    }
    make_due_if_done_waiting(ctx, id, status)
}

/// Updates the downstream tasks after an upstream run has ended. `kind` is the upstream task's
/// kind of schedule. Returns the number of downstream tasks that keep waiting.
pub(crate) fn update_dependents_after_run(
    ctx: &mut ApplyContext<'_>,
    kind: ScheduleKind,
    run: &Run,
) -> Result<u32, StorageFault> {
    let upstream = run.id.task;
    let is_success = run.state == RunState::Finished;
    let ended = if is_success { TaskState::Finished } else { TaskState::Failed };
    let input = input_from(ctx, upstream, Some(run))?;

    // A recurring upstream task may never end, so a downstream task with `after` waits only for
    // the next upstream run. A backfill run does not end the wait, because it is for a past
    // occurrence.
    let ends_wait = kind != ScheduleKind::OneShot && !run.origin.is_backfill();

    let mut still_waiting = 0;
    for downstream in dependents(ctx, upstream)? {
        let old = dependent_status(ctx, downstream)?;
        let mut new = old.clone();

        let is_chained = old.kind == ScheduleKind::Chained;
        if is_chained && old.waits_on.is_met_by(is_success) {
            add_run_to_follow(ctx, downstream, &mut new, run, &input)?;
        } else if is_chained {
            let reason = NoRunReason::UpstreamRunOutcome(run.id, run.state, old.waits_on);
            let at = if run.origin.is_backfill() { run.occurrence_time() } else { ctx.now() };
            record_skipped(ctx, downstream, &mut new, at, reason)?;
        } else if ends_wait {
            end_wait_for_upstream(ctx, downstream, &mut new, upstream, ended, Some(&input))?;
        }

        if new.waits_for.contains(&upstream) {
            still_waiting += 1;
        }
        if new != old {
            ctx.update_status(downstream, &old, &new)?;
        }
    }
    Ok(still_waiting)
}

/// Writes the new name of a task into the definitions of the tasks that wait for it.
pub(crate) fn rename_upstream(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: &TaskSpec,
    new: &TaskSpec,
) -> Result<(), StorageFault> {
    if old.name.is_none() || old.name == new.name {
        return Ok(());
    }

    let old_reference = reference_to(id, old);
    let new_reference = reference_to(id, new);
    for downstream in dependents(ctx, id)? {
        edit_upstreams(ctx, downstream, |upstreams| {
            for upstream in upstreams.iter_mut().filter(|upstream| **upstream == old_reference) {
                upstream.clone_from(&new_reference);
            }
        })?;

        // Increase the downstream task's generation, so that any update based on its old
        // definition is rejected. Such an update would put the old upstream name back into the
        // definition.
        let old_status = dependent_status(ctx, downstream)?;
        let mut status = old_status.clone();
        status.generation += 1;
        ctx.update_status(downstream, &old_status, &status)?;
    }
    Ok(())
}

/// Updates the upstream names in a task's definition when the task leaves the spool. This is
/// needed because renaming an upstream task does not update spooled tasks.
pub(crate) fn refresh_upstream_names(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    upstreams: &[TaskId],
) -> Result<(), StorageFault> {
    let mut current_references = Vec::new();
    for upstream in upstreams {
        if let Some(task) = ctx.get::<Task>(&Key::Task(*upstream))? {
            current_references.push(reference_to(*upstream, &task.spec));
        }
    }
    if current_references.is_empty() {
        return Ok(());
    }

    edit_upstreams(ctx, id, |references| {
        // Pair old and new names by position. Skip the update if the two lists differ in
        // length, which happens if an upstream task was deleted or is listed twice.
        if references.len() != current_references.len() {
            return;
        }
        for (reference, current) in references.iter_mut().zip(current_references) {
            if matches!(reference, TaskRef::Name { .. }) {
                *reference = current;
            }
        }
    })
}

/// Lets `edit` change the list of upstream tasks in a task's definition, and stores the result.
fn edit_upstreams(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    edit: impl FnOnce(&mut Vec<TaskRef>),
) -> Result<(), StorageFault> {
    if let Some(mut task) = ctx.get::<Task>(&Key::Task(id))?
        && let Schedule::After { parents, .. } = &mut task.spec.schedule
    {
        edit(parents);
        ctx.put(&Key::Task(id), &task);
    }
    Ok(())
}

/// Returns a reference to a task, for use in another task's definition. It uses the task's name, or
/// its id if it has no name.
fn reference_to(id: TaskId, spec: &TaskSpec) -> TaskRef {
    match &spec.name {
        Some(name) => TaskRef::Name { namespace: spec.namespace.clone(), name: name.clone() },
        None => TaskRef::Id(id),
    }
}

/// Returns why a downstream task can never run, if its upstream task has ended with the wrong
/// outcome.
fn upstream_fail_reason(
    upstream: TaskId,
    status: &TaskStatus,
    on: RequiredOutcome,
) -> Option<NoRunReason> {
    if status.has_final_outcome() { outcome_fail_reason(upstream, status.state, on) } else { None }
}

/// Returns why a downstream task cannot run, if the state `ended` does not meet the outcome `on`. A
/// dequeued upstream task meets no outcome.
fn outcome_fail_reason(
    upstream: TaskId,
    ended: TaskState,
    on: RequiredOutcome,
) -> Option<NoRunReason> {
    let is_met = ended != TaskState::Terminated && on.is_met_by(ended == TaskState::Finished);
    (!is_met).then_some(NoRunReason::UpstreamOutcome(upstream, ended, on))
}
