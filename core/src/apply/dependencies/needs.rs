//! Implements the `Release` command and the policy `needs`, which makes a run wait for runs of
//! other tasks ([`crate::dependencies::needs`]). If a function changes `status`, the caller must
//! store the changed status.
//!
//! A run has one [`Need`] for each upstream task, which goes through three stages:
//!
//! 1. [`new_needs`] creates it with only the upstream task, as `apply` cannot search schedules.
//! 2. The leader finds the upstream occurrence, and [`release`] stores its time in `at`.
//! 3. When the occurrences of all needs have finished, [`release`] sets `met_by` in each need, and
//!    the run stops waiting.
//!
//! The run fails instead if a need can never be met, or if its time for waiting runs out
//! ([`end_of_wait_for_needs`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_run_state};
use crate::apply::index::wake_releaser;
use crate::apply::runs::children::end_of_grace;
use crate::apply::runs::due::deadline;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::overlap::defer_if_overlapping;
use crate::apply::runs::{end_run, fail_run};
use crate::command::{NeededOccurrence, Reply};
use crate::dependencies::needs::{MISSING_UPSTREAM, NeedState, needing_tasks, read_need_states};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId};
use crate::limits;
use crate::run::WaitReason::Needing;
use crate::run::reason::RunReason;
use crate::run::{Need, Run, RunOrigin, RunState};
use crate::tables::{Key, keys};
use crate::task::{NextRun, Policy, ScheduleKind, TaskSpec, TaskStatus};
use crate::time::Timestamp;

const FIELD: &str = "policy.needs";

/// Records which upstream occurrences a run must wait for. If the runs for these occurrences have
/// all finished, the waiting run may start. If a needed occurrence can never have a run, the
/// waiting run fails.
pub(crate) fn release(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    generation: u64,
    time_before_jitter: Option<Timestamp>,
    needed: &[NeededOccurrence],
) -> Result<Reply, HandlerError> {
    ctx.require_entry_capacity()?;
    let old = ctx.run(id)?;
    let old_status = ctx.status(id.task)?;

    let upstreams_of_run = old.needs.iter().map(|need| need.task);
    let is_planned_for_run = upstreams_of_run.eq(needed.iter().map(|item| item.task));
    if old.state.is_terminal() || !old.has_unmet_needs() || !is_planned_for_run {
        return Err(wrong_run_state(&old, "it does not wait for these tasks").into());
    }
    require_generation(id.task, &old_status, generation)?;

    // Record the occurrences that the leader has found, unless an upstream task has changed since.
    let mut run = old.clone();
    run.time_before_jitter = old.time_before_jitter.or(time_before_jitter);
    for (need, item) in run.needs.iter_mut().zip(needed) {
        if let Some(upstream_status) = ctx.find_status(item.task)? {
            require_generation(item.task, &upstream_status, item.generation)?;
        }
        need.at = item.at;
    }

    let states = read_need_states(&ctx.staged, &run, &old_status)?;
    let impossible = states.iter().find(|state| state.status.is_none() || state.need.at.is_none());
    let mut failure = impossible.map(|state| RunReason::NeedImpossible(state.summary()));
    if failure.is_none() && states.iter().all(NeedState::is_met) {
        match needed.iter().find(|item| item.is_partial) {
            // A partial item names only one of several occurrences that the run needs. That one has
            // finished since the leader planned this command, so the leader must look for the next.
            Some(&NeededOccurrence { task, at: Some(at), .. }) => wake_releaser(ctx, task, at),
            _ => failure = meet_needs_and_copy_inputs(&mut run, states).err(),
        }
    }

    let mut status = old_status.clone();
    match failure {
        Some(reason) => end_run(ctx, &mut status, &old, run, RunState::Failed, reason)?,
        None => store_needs(ctx, &mut status, &old, run)?,
    }
    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Done)
}

/// Marks a run's needs (upstream dependencies) as met, and copies the upstream results into its
/// inputs. Returns a failure reason if the results are too large.
fn meet_needs_and_copy_inputs(run: &mut Run, states: Vec<NeedState<'_>>) -> Result<(), RunReason> {
    // If the upstream run was deleted, omit its input. A program that reads the input then fails,
    // instead of using an empty value.
    let mut inputs = BTreeMap::new();
    for state in &states {
        if let Some(upstream_run) = &state.run {
            inputs.insert(state.name.to_owned(), upstream_run.result.clone());
        }
    }

    let bytes: usize = inputs.values().map(Vec::len).sum();
    if bytes > limits::INPUTS_BYTES_MAX {
        return Err(RunReason::InputsTooLarge(bytes as u64));
    }

    run.inputs = inputs.into_iter().collect();
    for (need, state) in run.needs.iter_mut().zip(states) {
        // The run number 0 stands for an upstream run that was deleted.
        need.met_by = Some(state.run.map_or(0, |run| run.id.number));
    }
    Ok(())
}

/// Validates the policy `needs` of a new or changed task. For an update, `old` holds the
/// previous definition and policies.
pub(crate) fn check_needs(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    spec: &TaskSpec,
    policy: &Policy,
    old: Option<(&TaskSpec, &Policy)>,
) -> Result<(), HandlerError> {
    check_downstream_needs(ctx, spec, old.map(|(old_spec, _)| old_spec))?;

    if !spec.schedule.is_periodic() && !policy.needs.is_empty() {
        let message = "goes with a schedule that recurs: every, cron or rrule";
        return Err(Rejection::invalid(FIELD, message).into());
    }

    for name in &policy.needs {
        let is_new = old.is_none_or(|(_, old_policy)| !old_policy.needs.contains(name));
        if is_new {
            check_new_need(ctx, &spec.namespace, name)?;
        }
    }

    reject_cycle_of_needs(ctx, id, spec, policy)
}

/// Rejects a definition that does not suit the tasks that need this task.
fn check_downstream_needs(
    ctx: &ApplyContext<'_>,
    spec: &TaskSpec,
    old_spec: Option<&TaskSpec>,
) -> Result<(), HandlerError> {
    let recurs = spec.schedule.is_periodic();
    if recurs && spec.name.is_some() {
        return Ok(());
    }

    // A task that others need must keep a name and a recurring schedule.
    if let Some(old_spec) = old_spec
        && old_spec.schedule.is_periodic()
        && let Some(old_name) = &old_spec.name
        && let Some(downstream) = needing_tasks(&ctx.staged, &spec.namespace, old_name)?.first()
    {
        let field = if recurs { "name" } else { "schedule" };
        let message =
            format!("task {downstream} needs this task, so it must recur and have a name");
        return Err(Rejection::invalid(field, message).into());
    }

    // A task must recur if another task lists its name in `needs`. This also applies to a new
    // or renamed task: its name may have belonged to a dequeued task, and still be listed in
    // `needs`.
    if !recurs
        && let Some(name) = &spec.name
        && let Some(downstream) = needing_tasks(&ctx.staged, &spec.namespace, name)?.first()
    {
        let message =
            format!("task {downstream} needs a task with this name, which must therefore recur");
        return Err(Rejection::invalid("name", message).into());
    }
    Ok(())
}

/// Checks that the task `name` exists, recurs, and can have one more downstream task.
fn check_new_need(ctx: &ApplyContext<'_>, namespace: &str, name: &str) -> Result<(), HandlerError> {
    let Some((_, upstream)) = find_named(ctx, namespace, name)? else {
        let rejection = Rejection::UnknownUpstream {
            field: FIELD.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        return Err(rejection.into());
    };

    if upstream.kind != ScheduleKind::Periodic {
        let message = format!("task {name} does not recur; expected one with every, cron or rrule");
        return Err(Rejection::invalid(FIELD, message).into());
    }

    let limit = limits::DEPENDENTS_MAX as usize;
    if needing_tasks(&ctx.staged, namespace, name)?.len() >= limit {
        let message = format!("{limit} tasks need task {name} already, which is the maximum");
        return Err(Rejection::invalid(FIELD, message).into());
    }
    Ok(())
}

/// Rejects a policy with which the task would need itself. Even a new task can create a cycle, if
/// it reuses the name of a dequeued task that other tasks still need.
fn reject_cycle_of_needs(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    spec: &TaskSpec,
    policy: &Policy,
) -> Result<(), HandlerError> {
    let mut to_visit = policy.needs.clone();
    let mut seen = BTreeSet::new();
    while let Some(name) = to_visit.pop() {
        let upstream = find_named(ctx, &spec.namespace, &name)?;
        let has_same_name = spec.name.as_ref() == Some(&name);
        let has_same_id = upstream.as_ref().is_some_and(|(upstream_id, _)| *upstream_id == id);
        if has_same_name || has_same_id {
            let message = format!("task {name} would need itself, directly or through others");
            return Err(Rejection::invalid(FIELD, message).into());
        }

        let Some((upstream_id, upstream_status)) = upstream else {
            continue;
        };
        if !seen.insert(upstream_id) {
            continue;
        }
        to_visit.extend(upstream_status.policy.needs);

        let limit = limits::CYCLE_SEARCH_MAX;
        if seen.len() > limit {
            let message =
                format!("leads to more than {limit} tasks, too many to check for a cycle");
            return Err(Rejection::invalid(FIELD, message).into());
        }
    }
    Ok(())
}

fn find_named(
    ctx: &ApplyContext<'_>,
    namespace: &str,
    name: &str,
) -> Result<Option<(TaskId, TaskStatus)>, StorageFault> {
    let Some(id) = ctx.get(&Key::Name(namespace, name))? else {
        return Ok(None);
    };
    Ok(ctx.find_status(id)?.map(|status| (id, status)))
}

/// Returns the initial dependencies of a run: one unmet `Need` for each task in the policy
/// `needs`. A manually triggered run has no needs. This also marks each upstream task as needed, so
/// that retention keeps the runs that are waited for.
pub(crate) fn new_needs(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    origin: &RunOrigin,
) -> Result<Vec<Need>, StorageFault> {
    if matches!(origin, RunOrigin::Manual(_)) {
        return Ok(Vec::new());
    }

    let mut needs = Vec::new();
    for name in &status.policy.needs {
        let upstream = find_named(ctx, &status.namespace, name)?;
        let task = upstream.as_ref().map_or(MISSING_UPSTREAM, |(id, _)| *id);
        needs.push(Need { task, at: None, met_by: None });

        if let Some((_, mut upstream_status)) = upstream
            && !upstream_status.is_needed
        {
            // No index depends on this flag, so the record is written directly.
            upstream_status.is_needed = true;
            ctx.put(&Key::Status(task), &upstream_status);
        }
    }
    Ok(needs)
}

/// Returns the deadline for a run that now starts to wait for its upstream runs.
pub(crate) fn end_of_wait_for_needs(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Timestamp {
    if let Some(deadline) = deadline(run) {
        return deadline;
    }

    let now = ctx.now();
    if let NextRun::At(next) = status.next
        && run.waits_until_next_occurrence()
        && next > now
    {
        return next;
    }

    // Wait for a minimum time even if the grace period is zero, so that the leader can check
    // whether the run's upstream dependencies are met.
    let earliest_end = now.plus_millis(limits::MISSED_THRESHOLD_MS);
    end_of_grace(status, now).max(earliest_end)
}

/// Stores a run whose needs (upstream dependencies) have changed. If the run was waiting and
/// all its needs are now met, it stops waiting.
fn store_needs(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    mut run: Run,
) -> Result<(), StorageFault> {
    let is_released =
        matches!(run.state, RunState::Pending(Needing { .. })) && !run.has_unmet_needs();
    if is_released {
        let is_deferred = defer_if_overlapping(ctx, status, &mut run)?;
        if !is_deferred {
            run.state = state_for_due_run(ctx, status, &run)?;
        }
    }
    ctx.update_run(old, &run)
}

/// Whether a task has the policy `needs`, and all its live runs are waiting for upstream runs.
pub(crate) fn are_all_live_runs_needing(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<bool, StorageFault> {
    if status.policy.needs.is_empty() {
        return Ok(false);
    }
    let runs = read_runs(ctx, task, &status.live)?;
    Ok(runs.iter().all(|run| matches!(run.state, RunState::Pending(Needing { .. }))))
}

fn read_runs(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    numbers: &[u64],
) -> Result<Vec<Run>, StorageFault> {
    let runs = numbers.iter().map(|number| ctx.find_run(RunId::new(task, *number)));
    runs.filter_map(Result::transpose).collect()
}

/// Returns the task's runs that still wait for upstream runs. Deferred runs are listed before
/// live runs, because ending a live run would change the state of the deferred runs.
fn read_waiting_runs(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<Vec<RunId>, StorageFault> {
    let numbers = [&status.deferred[..], &status.live].concat();
    let runs = read_runs(ctx, task, &numbers)?;
    Ok(runs.iter().filter(|run| run.has_unmet_needs()).map(|run| run.id).collect())
}

/// Whether a run's time limit for waiting on upstream runs has expired.
pub(crate) fn is_wait_for_needs_over(ctx: &ApplyContext<'_>, run: &Run) -> bool {
    if let RunState::Pending(Needing { until }) = run.state {
        return until <= ctx.now();
    }
    deadline(run).is_some_and(|until| run.has_unmet_needs() && until <= ctx.now())
}

/// Fails a run because the upstream runs that it needs did not finish in time.
pub(crate) fn end_wait_for_needs(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let states = read_need_states(&ctx.staged, run, status)?;
    let unmet = states.iter().filter(|state| !state.is_met()).map(NeedState::summary).collect();
    fail_run(ctx, status, run, RunReason::NeedsUnmet(unmet))
}

/// Fails the runs that have waited too long for upstream runs. Call this before applying the
/// overlap policy to the new occurrences in `times`.
///
/// Some runs may wait only until their task's next occurrence. This function fails those runs
/// too, but only if the new occurrence fires on time. A late (catch-up) occurrence does not end
/// their wait.
pub(crate) fn end_waits_before_firing(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    times: &[Timestamp],
) -> Result<(), HandlerError> {
    if status.policy.needs.is_empty() {
        return Ok(());
    }
    let Some(newest) = times.last() else {
        return Ok(());
    };

    let delay_ms = ctx.meta.backlog_start_or_now(ctx.now()).millis_since(*newest);
    let is_on_time = delay_ms < limits::MISSED_THRESHOLD_MS;
    for id in read_waiting_runs(ctx, task, status)? {
        let run = ctx.run(id)?;
        let is_superseded = is_on_time && run.waits_until_next_occurrence();
        if is_superseded || is_wait_for_needs_over(ctx, &run) {
            end_wait_for_needs(ctx, status, &run)?;
        }
    }
    Ok(())
}

/// Recomputes the needs (upstream dependencies) of a task's waiting runs, after the task's
/// definition has changed.
pub(crate) fn update_needs_of_runs(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
) -> Result<(), HandlerError> {
    for id in read_waiting_runs(ctx, task, status)? {
        let old = ctx.run(id)?;
        let mut run = old.clone();
        run.needs = new_needs(ctx, status, &run.origin)?;
        if let RunState::Pending(Needing { .. }) = run.state {
            let until = end_of_wait_for_needs(ctx, status, &run);
            run.state = RunState::Pending(Needing { until });
        }
        store_needs(ctx, status, &old, run)?;
    }
    Ok(())
}

/// After a task is renamed, updates its name in the `needs` policy of each downstream task.
pub(crate) fn rename_in_needs(
    ctx: &mut ApplyContext<'_>,
    old: &TaskSpec,
    new: &TaskSpec,
) -> Result<(), HandlerError> {
    let Some(old_name) = &old.name else { return Ok(()) };
    let Some(new_name) = &new.name else { return Ok(()) };
    if old_name == new_name {
        return Ok(());
    }

    for id in needing_tasks(&ctx.staged, &old.namespace, old_name)? {
        let mut task = ctx.task(id)?;
        let old_status = ctx.status(id)?;
        let mut status = old_status.clone();

        // Increase the generation, so that an update based on the old definition is rejected.
        // Such an update would put the upstream task's old name back into `needs`.
        status.generation += 1;

        for name in status.policy.needs.iter_mut().filter(|name| *name == old_name) {
            name.clone_from(new_name);
        }
        task.spec.policy.set("needs", &status.policy.needs.join(","))?;

        ctx.put(&Key::Task(id), &task);
        ctx.update_status(id, &old_status, &status)?;
    }
    Ok(())
}

/// Whether retention must keep `run` for a waiting downstream run. That is the case if the
/// downstream run needs this occurrence, or if the leader has not yet determined which
/// occurrence the downstream run needs. A run also stays until its subtasks are cancelled.
pub(crate) fn is_awaited(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    if status.is_needed {
        // A need whose occurrence is not yet determined is indexed under `Timestamp::MIN`.
        for at in [Timestamp::MIN, run.scheduled_at] {
            let waiting_runs = keys::Need::with(run.id.task).with(at).scan(&ctx.staged, 1)?;
            if !waiting_runs.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(run.abandoned_gather().is_some())
}
