//! Tasks that wait for other tasks. An index lists each *downstream* task under the *upstream*
//! tasks that it waits for. With the schedule `after`, the downstream task becomes due when all
//! upstream tasks have ended, or when an upstream task ends with the wrong outcome. With
//! `after_each`, it stays in the index, and runs after every upstream run.
//!
//! A downstream task is fired like any other task. So it obeys pauses and shutdown, and its ledger
//! is updated as usual. A failure also travels down a chain one task at a time, which limits the
//! work in each step.

use std::mem::take;

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::follow::{
    add_input, add_run_to_follow, input_from, make_due_for_run_to_follow, name_or_id,
    record_not_followed,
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
pub(crate) fn find_upstreams(
    ctx: &ApplyContext<'_>,
    status: &mut TaskStatus,
    upstreams: &[TaskRef],
    on: RequiredOutcome,
) -> Result<(), HandlerError> {
    let field = match status.kind {
        ScheduleKind::Chained => "schedule.after_each",
        _ => "schedule.after",
    };
    let invalid = |problem: String| Rejection::invalid(field, problem);
    let previous = take(&mut status.waits_for);
    let mut has_runs_to_follow = false;
    for upstream in upstreams {
        let (id, upstream_status) = match ctx.find_task(upstream) {
            // An upstream task must be in the same namespace as its downstream task. A task in
            // another namespace is reported as unknown.
            Ok((id, found)) if found.namespace == status.namespace => (id, found),
            Ok(_) | Err(HandlerError::Reject(_)) => {
                let name = match upstream {
                    TaskRef::Name { namespace, name } if *namespace == status.namespace => {
                        name.clone()
                    }
                    other => other.to_string(),
                };
                let field = field.to_owned();
                let namespace = status.namespace.clone();
                return Err(Rejection::UnknownUpstream { field, namespace, name }.into());
            }
            Err(fault) => return Err(fault),
        };
        if upstream_status.state == TaskState::Terminated {
            return Err(
                invalid(format!("task {upstream} was dequeued, so it will never end")).into()
            );
        }
        if status.kind == ScheduleKind::Chained && upstream_status.kind == ScheduleKind::OneShot {
            let problem =
                format!("task {upstream} runs only once; use `after` to run a task once after it");
            return Err(invalid(problem).into());
        }
        has_runs_to_follow |= !upstream_status.state.is_ended();
        if let Some(problem) = upstream_fail_reason(id, &upstream_status, on) {
            return Err(invalid(problem.to_string()).into());
        }
        if upstream_status.dependents >= limits::DEPENDENTS_MAX && !previous.contains(&id) {
            return Err(invalid(NoRunReason::UpstreamFull(id).to_string()).into());
        }
        if !status.waits_for.contains(&id) {
            status.waits_for.push(id);
        }
    }
    if status.kind == ScheduleKind::Chained && !has_runs_to_follow {
        return Err(invalid(
            "all these tasks have ended, so there are no runs to follow".to_owned(),
        )
        .into());
    }
    status.waits_on = on;
    Ok(())
}

/// Registers a task as a dependent of each of its upstream tasks. The caller must store
/// `status`.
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
        if let Some(problem) = upstream_fail_reason(upstream, &old, status.waits_on) {
            status.fail_reason = Some(problem);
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
        record_not_followed(ctx, id, status, MissedRange::single(ctx.now(), reason))?;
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
) -> Result<Option<(String, Vec<u8>)>, StorageFault> {
    let newest = ctx.find_run(RunId::new(id, status.newest_run))?;
    let newest = newest.filter(|run| !run.origin.is_backfill());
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
    let is_dequeued = ended.state == TaskState::Terminated;
    let name = &name_or_id(ctx, upstream)?;
    // Report a problem if the upstream task was dequeued or orphaned, because the downstream
    // task's owner does not expect that. In contrast, it is normal for a downstream task to end
    // when the upstream schedule has no more occurrences.
    let is_lost = is_dequeued || ended.is_orphan;
    let reason = NoRunReason::UpstreamEnded(name.clone(), ended.state);
    for downstream in dependents(ctx, upstream)? {
        let old = dependent_status(ctx, downstream)?;
        let mut new = old.clone();
        if old.kind != ScheduleKind::Chained {
            end_wait_for_upstream(
                ctx,
                downstream,
                &mut new,
                upstream,
                ended.state,
                input.as_ref(),
            )?;
            ctx.update_status(downstream, &old, &new)?;
            continue;
        }
        ctx.delete(&Key::Dependent(upstream, downstream));
        new.waits_for.retain(|id| *id != upstream);
        if is_lost {
            new.is_orphan = new.waits_for.is_empty();
            record_not_followed(
                ctx,
                downstream,
                &mut new,
                MissedRange::single(ctx.now(), reason.clone()),
            )?;
        }
        if new.waits_for.is_empty() {
            // The downstream task does not end yet. It first runs once for each upstream run
            // that is still in its backlog.
            new.fail_reason = Some(reason.clone());
            new.is_orphan = is_lost;
            if new.next == NextRun::Never {
                new.next = NextRun::At(ctx.now());
            }
        } else if is_dequeued {
            // Remove the dequeued task from the downstream task's definition. Otherwise the
            // definition would appear to refer to a later task that reuses the name.
            let references = [TaskRef::Id(upstream), TaskRef::parse(name, &ended.namespace)];
            edit_upstreams(ctx, downstream, |upstreams| {
                upstreams.retain(|other| !references.contains(other))
            })?;
            new.generation += 1;
        }
        ctx.update_status(downstream, &old, &new)?;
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
    input: Option<&(String, Vec<u8>)>,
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
    let mut left = 0;
    for downstream in dependents(ctx, upstream)? {
        let old = dependent_status(ctx, downstream)?;
        let mut new = old.clone();
        match old.kind {
            ScheduleKind::Chained if old.waits_on.is_met_by(is_success) => {
                add_run_to_follow(ctx, downstream, &mut new, run, &input)?;
            }
            ScheduleKind::Chained => {
                let reason = NoRunReason::UpstreamRunOutcome(run.id, run.state, old.waits_on);
                let day = run.origin.is_backfill().then(|| run.occurrence_time());
                record_skipped(ctx, downstream, &mut new, day.unwrap_or(ctx.now()), reason);
            }
            _ if ends_wait => {
                end_wait_for_upstream(ctx, downstream, &mut new, upstream, ended, Some(&input))?
            }
            _ => {}
        }
        left += u32::from(new.waits_for.contains(&upstream));
        if new != old {
            ctx.update_status(downstream, &old, &new)?;
        }
    }
    Ok(left)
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
    let before = reference_to(id, old);
    let after = reference_to(id, new);
    for downstream in dependents(ctx, id)? {
        edit_upstreams(ctx, downstream, |upstreams| {
            let named = upstreams.iter_mut().filter(|upstream| **upstream == before);
            named.for_each(|upstream| upstream.clone_from(&after));
        })?;
        // Increase the downstream task's generation, so that any update based on its old
        // definition is rejected. Such an update would put the old upstream name back into the
        // definition.
        let old = dependent_status(ctx, downstream)?;
        let mut new = old.clone();
        new.generation += 1;
        ctx.update_status(downstream, &old, &new)?;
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
    let mut present = Vec::new();
    for upstream in upstreams {
        let task: Option<Task> = ctx.get(&Key::Task(*upstream))?;
        present.extend(task.map(|task| reference_to(*upstream, &task.spec)));
    }
    if present.is_empty() {
        return Ok(());
    }
    edit_upstreams(ctx, id, |written| {
        // Pair old and new names by position. Skip the update if the two lists differ in
        // length, which happens if an upstream task was deleted or is listed twice.
        if written.len() == present.len() {
            let named = written
                .iter_mut()
                .zip(present)
                .filter(|(old, _)| matches!(old, TaskRef::Name { .. }));
            named.for_each(|(old, new)| *old = new);
        }
    })
}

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
    let namespace = spec.namespace.clone();
    spec.name.clone().map_or(TaskRef::Id(id), |name| TaskRef::Name { namespace, name })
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

fn outcome_fail_reason(
    upstream: TaskId,
    ended: TaskState,
    on: RequiredOutcome,
) -> Option<NoRunReason> {
    let is_met = ended != TaskState::Terminated && on.is_met_by(ended == TaskState::Finished);
    (!is_met).then_some(NoRunReason::UpstreamOutcome(upstream, ended, on))
}
