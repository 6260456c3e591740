//! Implements the `Release` command and the policy `needs`, which makes a run wait for runs of
//! other tasks ([`crate::dependencies::needs`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_run_state};
use crate::apply::index::wake_releaser;
use crate::apply::runs::children::end_of_grace;
use crate::apply::runs::due::deadline;
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::overlap::defer_if_overlapping;
use crate::apply::runs::{end_run, fail_run};
use crate::command::{NeededOccurrence, Reply};
use crate::dependencies::needs::{NeedState, needing_tasks, read_need_states};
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
    let is_planned_for_run =
        old.needs.iter().map(|need| need.task).eq(needed.iter().map(|item| item.task));
    if old.state.is_terminal() || !old.has_unmet_needs() || !is_planned_for_run {
        return Err(wrong_run_state(&old, "it does not wait for these tasks").into());
    }
    require_generation(id.task, &old_status, generation)?;
    let mut run = old.clone();
    let mut status = old_status.clone();
    run.time_before_jitter = old.time_before_jitter.or(time_before_jitter);
    for (need, item) in run.needs.iter_mut().zip(needed) {
        if let Some(status) = ctx.find_status(item.task)? {
            require_generation(item.task, &status, item.generation)?;
        }
        need.at = item.at;
    }
    let states = read_need_states(&ctx.staged, &run, &old_status)?;
    let hopeless = states.iter().find(|state| state.status.is_none() || state.need.at.is_none());
    let mut failure = hopeless.map(|state| RunReason::NeedImpossible(state.summary()));
    if failure.is_none() && states.iter().all(NeedState::is_met) {
        match needed.iter().find(|item| item.is_partial) {
            // The occurrence has finished since the leader planned this command.
            Some(&NeededOccurrence { task, at: Some(at), .. }) => wake_releaser(ctx, task, at),
            _ => failure = copy_inputs(&mut run, states).err(),
        }
    }
    match failure {
        Some(reason) => end_run(ctx, &mut status, &old, run, RunState::Failed, reason)?,
        None => store_needs(ctx, &mut status, &old, run)?,
    }
    ctx.update_status(id.task, &old_status, &status)?;
    Ok(Reply::Done)
}

/// Marks a run's needs (upstream dependencies) as met, and copies the upstream results into its
/// inputs. Returns a failure reason if the results are too large.
fn copy_inputs(run: &mut Run, states: Vec<NeedState<'_>>) -> Result<(), RunReason> {
    // If the upstream run was deleted, omit its input. A program that reads the input then fails,
    // instead of using an empty value.
    let input =
        |state: &NeedState<'_>| Some((state.name.to_owned(), state.run.as_ref()?.result.clone()));
    let inputs: BTreeMap<_, _> = states.iter().filter_map(input).collect();
    let bytes: usize = inputs.values().map(Vec::len).sum();
    if bytes > limits::INPUTS_BYTES_MAX {
        return Err(RunReason::InputsTooLarge(bytes as u64));
    }
    run.inputs = inputs.into_iter().collect();
    for (need, state) in run.needs.iter_mut().zip(states) {
        need.met_by = Some(state.run.map_or(0, |run| run.id.number));
    }
    Ok(())
}

/// If one of these methods changes `status`, the caller must store the changed status.
/// Validates the policy `needs` of a new or changed task. For an update, `old` holds the
/// previous definition and policies.
pub(crate) fn check_needs(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    spec: &TaskSpec,
    policy: &Policy,
    old: Option<(&TaskSpec, &Policy)>,
) -> Result<(), HandlerError> {
    let refuse = |field: &str, problem: String| Err(Rejection::invalid(field, problem).into());
    let namespace = &spec.namespace;
    let recurs = spec.schedule.is_periodic();
    if let Some((old, _)) =
        old.filter(|(old, _)| old.schedule.is_periodic() && (!recurs || spec.name.is_none()))
        && let Some(name) = &old.name
        && let Some(by) = needing_tasks(&ctx.staged, namespace, name)?.first()
    {
        let field = if recurs { "name" } else { "schedule" };
        return refuse(
            field,
            format!("task {by} needs this task, so it must recur and have a name"),
        );
    }
    // A task must recur if another task lists its name in `needs`. This also applies to a new
    // or renamed task: its name may have belonged to a dequeued task, and still be listed in
    // `needs`.
    if let Some(name) = spec.name.as_ref().filter(|_| !recurs)
        && let Some(by) = needing_tasks(&ctx.staged, namespace, name)?.first()
    {
        return refuse(
            "name",
            format!("task {by} needs a task with this name, which must therefore recur"),
        );
    }
    if !recurs && !policy.needs.is_empty() {
        return refuse(FIELD, "goes with a schedule that recurs: every, cron or rrule".to_owned());
    }
    for name in
        policy.needs.iter().filter(|name| old.is_none_or(|(_, old)| !old.needs.contains(name)))
    {
        let Some((_, needed)) = find_named(ctx, namespace, name)? else {
            let field = FIELD.to_owned();
            let namespace = namespace.clone();
            let name = name.clone();
            return Err(Rejection::UnknownUpstream { field, namespace, name }.into());
        };
        if needed.kind != ScheduleKind::Periodic {
            return refuse(
                FIELD,
                format!("task {name} does not recur; expected one with every, cron or rrule"),
            );
        }
        let most = limits::DEPENDENTS_MAX as usize;
        if needing_tasks(&ctx.staged, namespace, name)?.len() >= most {
            return refuse(
                FIELD,
                format!("{most} tasks need task {name} already, which is the maximum"),
            );
        }
    }
    // Search for a dependency cycle. Even a new task can create a cycle, if it reuses the name
    // of a dequeued task that other tasks still need.
    let mut open = policy.needs.clone();
    let mut seen = BTreeSet::new();
    while let Some(name) = open.pop() {
        let found = find_named(ctx, namespace, &name)?;
        if spec.name.as_ref() == Some(&name)
            || found.as_ref().is_some_and(|(needed, _)| *needed == id)
        {
            return refuse(
                FIELD,
                format!("task {name} would need itself, directly or through others"),
            );
        }
        open.extend(
            found
                .filter(|(needed, _)| seen.insert(*needed))
                .into_iter()
                .flat_map(|(_, status)| status.policy.needs),
        );
        if seen.len() > limits::CYCLE_SEARCH_MAX {
            return refuse(
                FIELD,
                format!(
                    "leads to more than {} tasks, too many to check for a cycle",
                    limits::CYCLE_SEARCH_MAX
                ),
            );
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
/// `needs`. A manually triggered run has no needs.
pub(crate) fn new_needs(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    origin: &RunOrigin,
) -> Result<Vec<Need>, StorageFault> {
    let mut needs = Vec::new();
    for name in status.policy.needs.iter().filter(|_| !matches!(origin, RunOrigin::Manual(_))) {
        let found = find_named(ctx, &status.namespace, name)?;
        let task = found.as_ref().map_or(TaskId(0), |(id, _)| *id);
        needs.push(Need { task, at: None, met_by: None });
        if let Some((_, mut needed)) = found.filter(|(_, needed)| !needed.is_needed) {
            // No index depends on this flag, so the record is written directly.
            needed.is_needed = true;
            ctx.put(&Key::Status(task), &needed);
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
    deadline(run).unwrap_or_else(|| match status.next {
        NextRun::At(next) if run.waits_until_next_occurrence() && next > ctx.now() => next,
        // Wait for a minimum time even if the grace period is zero, so that the leader can
        // check whether the run's upstream dependencies are met.
        _ => {
            end_of_grace(status, ctx.now()).max(ctx.now().plus_millis(limits::MISSED_THRESHOLD_MS))
        }
    })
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
    if is_released && !defer_if_overlapping(ctx, status, &mut run)? {
        run.state = state_for_due_run(ctx, status, &run)?;
    }
    ctx.update_run(old, &run)
}

/// Whether a task has the policy `needs`, and all its live runs are waiting for upstream runs.
pub(crate) fn are_all_live_runs_needing(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<bool, StorageFault> {
    let is_needing = |run: &Run| matches!(run.state, RunState::Pending(Needing { .. }));
    Ok(!status.policy.needs.is_empty()
        && read_runs(ctx, task, &status.live)?.iter().all(is_needing))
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
    let runs = read_runs(ctx, task, &[&status.deferred[..], &status.live].concat())?;
    Ok(runs.iter().filter(|run| run.has_unmet_needs()).map(|run| run.id).collect())
}

/// Whether a run's time limit for waiting on upstream runs has expired.
pub(crate) fn is_wait_for_needs_over(ctx: &ApplyContext<'_>, run: &Run) -> bool {
    let until = match run.state {
        RunState::Pending(Needing { until }) => Some(until),
        _ => deadline(run).filter(|_| run.has_unmet_needs()),
    };
    until.is_some_and(|until| until <= ctx.now())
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
/// Some runs may wait only until their task's next occurrence. This method fails those runs
/// too, but only if the new occurrence fires on time. A late (catch-up) occurrence does not end
/// their wait.
pub(crate) fn end_waits_before_firing(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    times: &[Timestamp],
) -> Result<(), HandlerError> {
    let Some(newest) = times.last().filter(|_| !status.policy.needs.is_empty()) else {
        return Ok(());
    };
    let is_on_time = ctx.meta.backlog_start_or_now(ctx.now()).millis_since(*newest)
        < limits::MISSED_THRESHOLD_MS;
    for id in read_waiting_runs(ctx, task, status)? {
        let run = ctx.run(id)?;
        if is_on_time && run.waits_until_next_occurrence() || is_wait_for_needs_over(ctx, &run) {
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
    let names = old.name.as_ref().zip(new.name.as_ref());
    let Some((from, to)) = names.filter(|(from, to)| from != to) else {
        return Ok(());
    };
    for id in needing_tasks(&ctx.staged, &old.namespace, from)? {
        let mut task = ctx.task(id)?;
        let old = ctx.status(id)?;
        let mut status = old.clone();
        // Increase the generation, so that an update based on the old definition is rejected.
        // Such an update would put the upstream task's old name back into `needs`.
        status.generation += 1;
        status
            .policy
            .needs
            .iter_mut()
            .filter(|name| *name == from)
            .for_each(|name| name.clone_from(to));
        task.spec.policy.set("needs", &status.policy.needs.join(","))?;
        ctx.put(&Key::Task(id), &task);
        ctx.update_status(id, &old, &status)?;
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
    for at in [Timestamp::MIN, run.scheduled_at].into_iter().filter(|_| status.is_needed) {
        if !keys::Need::with(run.id.task).with(at).scan(&ctx.staged, 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(run.abandoned_gather().is_some())
}
