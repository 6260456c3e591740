//! The life cycle of a run within its task.

pub(crate) mod assign;
pub(crate) mod backfill;
pub(crate) mod cancel;
pub(crate) mod children;
pub(crate) mod complete;
pub(crate) mod due;
pub(crate) mod group;
pub(crate) mod offline;
pub(crate) mod overlap;
pub(crate) mod queue;
pub(crate) mod rate;
pub(crate) mod resolve;
pub(crate) mod retry;
pub(crate) mod trigger;

use super::ctx::{ApplyContext, HandlerError};
use super::index::run_outcome;
use crate::apply::alerts::notice::notify_of_end;
use crate::apply::alerts::problems::{close_gap, record_health, shrink_gap};
use crate::apply::dependencies::after::update_dependents_after_run;
use crate::apply::dependencies::needs::{are_all_live_runs_needing, is_awaited, new_needs};
use crate::apply::history::outcomes::{record_outcome_without_run, record_run_outcome};
use crate::apply::index::wake_releaser;
use crate::apply::jobs::end_call;
use crate::apply::runs::children::{delete_children, end_child, settle_parent_of, stop_parent};
use crate::apply::runs::group::state_for_due_run;
use crate::apply::runs::overlap::{place_run, release_next_deferred_run};
use crate::apply::steps::subtasks::{is_half_done, place_subtask};
use crate::command::LeaderHint;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::{CalendarSkippedRange, LedgerLine, LedgerLineContent, MissedRange};
use crate::ids::{AttemptToken, RunId, TaskId};
use crate::limits;
use crate::run::WaitReason::{Deferred, Delayed};
use crate::run::reason::{NoRunReason, RunReason, StopReason};
use crate::run::{Attempt, AttemptEnd, Creator, Run, RunOrigin, RunOutcome, RunState};
use crate::tables::{Key, Table, View, keys};
use crate::task::{
    DeliveryGuarantee, ExecutionLocation, NextRun, OccurrenceOutcome, OverlapPolicy, Policy,
    RetentionCursor, ScheduleKind, Task, TaskState, TaskStatus, with_param_defaults,
};
use crate::time::Timestamp;
use crate::workers::session::Session;

/// Properties of a new run.
#[derive(Default)]
pub(crate) struct NewRun {
    pub(crate) origin: RunOrigin,
    pub(crate) scheduled_at: Timestamp,
    pub(crate) params: Vec<(String, String)>,
    pub(crate) inputs: Vec<(String, Vec<u8>)>,
}

/// Initial state of a new run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InitialRunState {
    Ready,
    Deferred,
}

/// Creates the next run of a task. The caller must store `status`.
pub(crate) fn create_run(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    new: NewRun,
    place: InitialRunState,
) -> Result<RunId, StorageFault> {
    status.runs_created += 1;
    status.newest_run = status.runs_created;
    let id = RunId::new(task, status.runs_created);
    if new.origin.yields() {
        status.yielding.push(id.number);
    } else if !status.has_regular_live_run() {
        status.held_up_at = (place == InitialRunState::Deferred).then(|| ctx.now());
    }
    let mut params = new.params;
    if status.has_params
        && let Some(stored) = ctx.get::<Task>(&Key::Task(task))?
    {
        params = with_param_defaults(&stored.spec.params, &params);
    }
    let mut run = Run {
        params,
        inputs: new.inputs,
        state: RunState::Pending(Deferred),
        creator: Creator { name: ctx.by.clone(), trace: ctx.trace },
        needs: new_needs(ctx, status, &new.origin)?,
        ..Run::new(id, status, new.origin, new.scheduled_at)
    };
    match place {
        InitialRunState::Ready => release_run(ctx, status, &mut run)?,
        InitialRunState::Deferred => status.deferred.push(id.number),
    }
    ctx.set_run(id, None, Some(&run))?;
    shrink_gap(ctx, status, &run)?;
    Ok(id)
}

/// Lets a run proceed once no other run of its task holds it up. The run becomes ready or
/// blocked. A catch-up run may be delayed instead, to keep the minimum interval between
/// catch-up runs. The caller must store `status` and `run`.
pub(crate) fn release_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &mut Run,
) -> Result<(), StorageFault> {
    status.add_live_run(run);
    if run.origin == RunOrigin::CatchUp {
        let every = status.policy.catch_up_every_ms;
        let now = ctx.now();
        let until = status.caught_up_at.map_or(now, |last| last.later_by(every).max(now));
        status.caught_up_at = Some(until);
        if until > now {
            run.state = RunState::Pending(Delayed { until });
            run.reason = RunReason::CatchUpInterval(every);
            return Ok(());
        }
    }
    run.state = state_for_due_run(ctx, status, run)?;
    Ok(())
}

/// Applies the overlap policy to a run that an operator starts or retries. Runs that are
/// waiting for upstream tasks do not block the operator's run. A subtask, which has a `parent`,
/// follows its own rule. The run must not be a call.
pub(crate) fn manual_run_state(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
    origin: &RunOrigin,
    parent: Option<RunId>,
) -> Result<InitialRunState, HandlerError> {
    if let Some(parent) = parent {
        return place_subtask(ctx, parent, id, status);
    }
    if status.count_unfinished_runs(origin) >= limits::LIVE_RUNS_MAX {
        let what = format!(
            "task {id} has {} unfinished runs, which is the maximum",
            limits::LIVE_RUNS_MAX
        );
        return Err(Rejection::overloaded(what, 1000).into());
    }
    if !origin.yields() && are_all_live_runs_needing(ctx, id, status)? {
        return Ok(InitialRunState::Ready);
    }
    let busy = |expected: &str| Rejection::wrong_state(format!("task {id}"), "RUNNING", expected);
    match status.policy.task_overlap() {
        OverlapPolicy::Skip if !origin.yields() && status.count_unfinished_runs(origin) > 0 => {
            Err(busy("its overlap policy is skip: wait for the run to end, or cancel it").into())
        }
        OverlapPolicy::QueueOne
            if !origin.yields() && status.regular_runs(&status.deferred).next().is_some() =>
        {
            Err(busy("its overlap policy is queue-one, and one run is already waiting").into())
        }
        _ => Ok(place_run(ctx, id, status, origin)?),
    }
}

/// Counts the first start of a run, and pings the task's monitoring URL.
pub(crate) fn record_first_start(ctx: &mut ApplyContext<'_>, status: &TaskStatus, run: &Run) {
    ctx.meta.minute.started = ctx.meta.minute.started.saturating_add(1);
    if status.policy.ping_url.is_some() && status.shows_health(run) {
        ctx.emit_effect(LeaderHint::Ping { run: run.id, ended: false });
    }
}

/// Ends a run and updates its task: counters, retention, and the next deferred run. The caller
/// must store `status`.
pub(crate) fn end_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    state: RunState,
    reason: RunReason,
) -> Result<(), StorageFault> {
    debug_assert!(state.is_terminal());
    if state != RunState::Terminated {
        for line in old.queue_line().into_iter().chain(old.group_line()) {
            ctx.emit_effect(LeaderHint::LineAdvanced(line));
        }
    }
    if old.child.is_some() {
        end_child(ctx, status, Some(old), new, state, reason)?;
        return settle_parent_of(ctx, status, old);
    }
    new.state = state;
    new.stopping = None;
    new.reason = reason;
    new.times.ended_at = Some(ctx.now());
    if new.call.is_some() {
        return end_call(ctx, status, old, new);
    }
    ctx.update_run(old, &new)?;
    let now = ctx.now();
    let shows_health = status.shows_health(old);
    if shows_health {
        status.recent.record_run_end(state, new.times.ran_ms, now);
        shrink_gap(ctx, status, &new)?;
        close_gap(ctx, status, &new, new.scheduled_at)?;
    }
    if shows_health && state != RunState::Terminated {
        record_health(ctx, status, &new)?;
    }
    ctx.meta.minute.count_run_end(state);
    notify_of_end(ctx, status, &new)?;
    if status.policy.ping_url.is_some() && shows_health {
        ctx.emit_effect(LeaderHint::Ping { run: new.id, ended: true });
    }
    ctx.emit_effect(LeaderHint::RunClosed { run: new.id, state });
    if status.is_needed && state == RunState::Finished {
        wake_releaser(ctx, new.id.task, new.scheduled_at);
    }
    status.remove_live_run(new.id.number);
    status.deferred.retain(|number| *number != new.id.number);
    status.yielding.retain(|number| *number != new.id.number);
    status.lost.retain(|number| *number != new.id.number);
    record_run_outcome(ctx, status, &new)?;
    status.update_current_runs(&new, now);
    let number = new.id.number;
    let oldest = status.retention_cursor_mut(run_outcome(state));
    *oldest = Some(RetentionCursor { number, ended_at: now }.merge(*oldest));
    match run_outcome(state) {
        RunOutcome::Finished => {
            status.finished += 1;
            status.finished_kept += 1;
        }
        RunOutcome::Failed => {
            status.failed += 1;
            status.failed_kept += 1;
        }
    }
    release_next_deferred_run(ctx, status, new.id.task)?;
    update_task_state(ctx, status, Some(state));
    // A backfill run that was cancelled before it started does not change its occurrence's
    // outcome, so it triggers no downstream run.
    let is_withdrawn =
        state == RunState::Terminated && new.origin.is_backfill() && !new.has_started();
    if status.dependents > 0 && status.state != TaskState::Terminated && !is_withdrawn {
        status.dependents = update_dependents_after_run(ctx, status.kind, &new)?;
    }
    prune_ended_runs(ctx, status, new.id)
}

/// Updates a task's state from its runs and schedule. `ended` is the final state of a run that
/// has just ended.
pub(crate) fn update_task_state(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    ended: Option<RunState>,
) {
    if matches!(status.state, TaskState::Terminated | TaskState::Spooled) {
        return;
    }
    status.state = match (status.is_busy(), status.next, status.kind) {
        (true, ..) => TaskState::Running,
        // A job takes calls even after its schedule is over.
        _ if status.job.is_some() => TaskState::Queued,
        (false, NextRun::At(_) | NextRun::GaveUp { .. }, _) => TaskState::Queued,
        (false, NextRun::Never, ScheduleKind::Manual) => TaskState::Queued,
        (false, NextRun::Never, ScheduleKind::Chained) if !status.waits_for.is_empty() => {
            TaskState::Queued
        }
        (false, NextRun::Never, ScheduleKind::Periodic | ScheduleKind::Chained) => {
            TaskState::Finished
        }
        (false, NextRun::Never, ScheduleKind::OneShot) if !status.waits_for.is_empty() => {
            TaskState::Queued
        }
        (false, NextRun::Never, ScheduleKind::OneShot) => match ended {
            Some(RunState::Finished) => TaskState::Finished,
            None if status.state == TaskState::Finished => TaskState::Finished,
            Some(_) | None => TaskState::Failed,
        },
    };
    status.ended_at =
        if status.state.is_ended() { Some(status.ended_at.unwrap_or(ctx.meta.now)) } else { None };
}

/// Deletes the oldest ended runs that exceed the task's retention limits. Normally, one old run
/// is deleted each time a run ends. If the limits were lowered, each call deletes only a part
/// of the excess. Some runs are kept regardless of the limits: the run that has just ended, the
/// task's newest ended runs (`TaskStatus::current`), recently retried runs, and half-done
/// subtasks.
fn prune_ended_runs(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    ended: RunId,
) -> Result<(), StorageFault> {
    let retention = status.policy.retention;
    let retried_since = ctx.now().plus_millis(-limits::RETRIED_RUN_KEPT_MS);
    for (outcome, kept, max) in [
        (RunOutcome::Finished, status.finished_kept, retention.finished_max),
        (RunOutcome::Failed, status.failed_kept, retention.failed_max),
    ] {
        // Keep at least one run, because `get` and `wait` read the newest run.
        let excess = kept.saturating_sub(max.max(1)).min(limits::PRUNED_RUNS_MAX) as usize;
        let Some(oldest) = status.retention_cursor_mut(outcome).filter(|_| excess > 0) else {
            continue;
        };
        // Avoid an index scan in the common case, where only one run must be deleted and the
        // retention cursor points at that run.
        let is_listed = |run: &Run| {
            run.child.is_none()
                && run.call.is_none()
                && run.state.is_terminal()
                && run_outcome(run.state) == outcome
        };
        let runs: Vec<Run> = match ctx.find_run(RunId::new(ended.task, oldest.number))? {
            Some(run) if excess == 1 && is_listed(&run) => vec![run],
            _ => {
                let numbers = ended_run_numbers(ctx, ended.task, outcome, oldest.number, excess)?;
                let read = |number| ctx.listed_run(RunId::new(ended.task, number));
                numbers.into_iter().map(read).collect::<Result<_, _>>()?
            }
        };
        let mut number = runs.last().map_or(oldest.number, |run| run.id.number + 1);
        for run in &runs {
            let is_current =
                status.current.iter().flatten().any(|current| current.number == run.id.number);
            let is_retried =
                run.tries.before_retry.is_some() && run.times.ended_at > Some(retried_since);
            if run.id == ended
                || is_current
                || is_retried
                || is_awaited(ctx, status, run)?
                || is_half_done(ctx, run)?
            {
                number = number.min(run.id.number);
            } else {
                delete_run(ctx, status, run)?;
            }
        }
        *status.retention_cursor_mut(outcome) = Some(RetentionCursor { number, ..oldest });
    }
    Ok(())
}

/// Returns up to `limit` run numbers, starting at `first`, for the task's runs that ended with
/// `outcome`.
pub(crate) fn ended_run_numbers(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    outcome: RunOutcome,
    first: u64,
    limit: usize,
) -> Result<Vec<u64>, StorageFault> {
    let (from, to) = keys::EndedOfTask::with(task).with(outcome).starting_at(first);
    let keys = ctx.staged.scan(Table::Ended, &from, &to, limit)?;
    keys.iter().map(|(key, _)| keys::EndedOfTask::parts(key).map(|(.., number)| number)).collect()
}

/// Deletes the record of an ended run, with its children. The caller must store `status`.
pub(crate) fn delete_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    ctx.set_run(run.id, Some(run), None)?;
    delete_children(ctx, run)?;
    match run_outcome(run.state) {
        _ if run.call.is_some() => {}
        RunOutcome::Finished => status.finished_kept = status.finished_kept.saturating_sub(1),
        RunOutcome::Failed => status.failed_kept = status.failed_kept.saturating_sub(1),
    }
    Ok(())
}

/// Fails a run that is not assigned to a worker. The caller must store `status`.
pub(crate) fn fail_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
    reason: RunReason,
) -> Result<(), StorageFault> {
    end_run(ctx, status, run, run.clone(), RunState::Failed, reason)
}

/// Stops a run. A pending or lost run ends at once. If the run is assigned, its worker is told
/// to kill it. If it is a parent run, its children are stopped. The caller must store `status`.
pub(crate) fn stop_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    stop: StopReason,
) -> Result<(), StorageFault> {
    let reason = RunReason::Stopped(stop);
    let attempt = old.state.current_attempt_and_session();
    if attempt.is_none() && old.state != RunState::Expanded {
        return end_run(ctx, status, old, old.clone(), stop.end_state(), reason);
    }
    if old.stopping.is_none() {
        ctx.update_run(old, &Run { stopping: Some(stop), reason, ..old.clone() })?;
    }
    let Some((token, session)) = attempt else {
        return stop_parent(ctx, status, old, stop);
    };
    ctx.emit_effect(LeaderHint::Kill { run: old.id, token, session });
    Ok(())
}

/// Records occurrences that were missed for the same reason. The caller must store `status`.
pub(crate) fn record_missed_occurrences(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    range: &MissedRange,
) -> Result<(), StorageFault> {
    status.last_scheduled = status.last_scheduled.max(Some(range.last));
    status.occurrences += range.count;
    status.recent.missed_at = Some(ctx.now());
    ctx.append_ledger_line(task, status, LedgerLineContent::Missed(range.clone()));
    record_outcome_without_run(
        ctx,
        task,
        status,
        (range.first, range.last, range.count),
        OccurrenceOutcome::Missed,
    )
}

/// Records occurrences that were skipped because a calendar excludes them. The newest ledger
/// line may already cover the occurrences just before these. If it names the same calendar,
/// this function extends that line instead of adding a new one. The caller must store `status`.
pub(crate) fn record_calendar_skipped_occurrences(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    range: &CalendarSkippedRange,
) -> Result<(), StorageFault> {
    let newest = match status.ledger_lines.checked_sub(1) {
        Some(number) => ctx.get::<LedgerLine>(&Key::Ledger(task, number))?,
        None => None,
    };
    let mut merged = range.clone();
    if let Some(LedgerLineContent::Closed(earlier)) = newest.map(|line| line.fact)
        && status.last_scheduled == Some(earlier.last)
        && earlier.calendar == range.calendar
    {
        merged.first = earlier.first;
        merged.count = earlier.count.saturating_add(range.count);
        status.ledger_lines -= 1;
    }
    status.last_scheduled = status.last_scheduled.max(Some(range.last));
    status.occurrences = status.occurrences.saturating_add(range.count);
    ctx.count_skipped(status, range.count);
    ctx.append_ledger_line(task, status, LedgerLineContent::Closed(merged));
    record_outcome_without_run(
        ctx,
        task,
        status,
        (range.first, range.last, range.count),
        OccurrenceOutcome::Skipped,
    )
}

/// Records a skipped occurrence. The caller must store `status`.
pub(crate) fn record_skipped(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    scheduled_at: Timestamp,
    reason: NoRunReason,
) {
    ctx.append_ledger_line(task, status, LedgerLineContent::Skipped { scheduled_at, reason });
}

/// Adds an attempt to a run, and clears the previous attempt's times, exit code and output. If the
/// list of attempts is full, the oldest attempt is dropped.
pub(crate) fn begin_attempt(
    run: &mut Run,
    token: AttemptToken,
    session: &Session,
    policy: &Policy,
    lease_ms: u64,
    is_prefetched: bool,
    now: Timestamp,
) {
    run.attempts_count += 1;
    run.tries.count += 1;
    run.times.assigned_at.get_or_insert(now);
    run.times.started_at = None;
    run.times.ran_ms = None;
    run.exit_code = None;
    // The attempts of a run with steps do different parts of its work, so its record keeps the
    // output of all of them.
    match &mut run.steps {
        Some(steps) => steps.awaited.clear(),
        None => run.output_tail = Vec::new(),
    }
    if run.attempts.len() == limits::ATTEMPTS_KEPT_MAX {
        run.attempts.remove(0);
    }
    run.attempts.push(Attempt {
        token,
        worker: session.worker.clone(),
        assigned_at: now,
        ended: None,
        at_most_once: policy.delivery == Some(DeliveryGuarantee::AtMostOnce),
        can_reattach: policy.site == ExecutionLocation::Remote,
        lease_ms,
        time_limit_ms: policy.time_limit_ms,
        journal: session.journal,
        journal_length: 0,
        is_prefetched,
        is_reported: false,
        usage: None,
    });
}

/// Records how an attempt ended. Does nothing if the run no longer lists that attempt.
pub(crate) fn end_attempt(run: &mut Run, token: AttemptToken, end: AttemptEnd) {
    if let Some(attempt) = run.attempts.iter_mut().rev().find(|attempt| attempt.token == token) {
        attempt.ended = Some(end);
    }
}
