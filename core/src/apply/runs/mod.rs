//! The life cycle of a run within its task. This file creates, stops, ends and deletes runs.
//!
//! 1. [`create_run`] creates the run. It is *deferred* while it must wait for other runs of its
//!    task ([`overlap`]). After [`release_run`] it is *live*, although it may still wait for
//!    other things, such as a place in its concurrency group ([`group`]).
//! 2. [`assign`] gives the run to a worker, which begins an attempt. [`complete`] ends the
//!    attempt, and requeues the run, ends it, or marks it LOST because its outcome is unknown.
//! 3. [`end_run`] stores the final state, and updates the task and the tasks that depend on it.
//!    [`stop_run`] leads there too, but first has a worker kill the run if one holds it.
//! 4. [`delete_run`] removes the record when it exceeds the task's retention limits.
//!
//! The task's status lists the numbers of its deferred, live and LOST runs, and these lists must
//! change together with the runs. Two kinds of runs are in none of them: the [`children`] of a run
//! that executes on every worker, and the calls of a [job](crate::jobs).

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
use crate::apply::alerts::problems::{close_gap, record_health, record_usual_end, shrink_gap};
use crate::apply::dependencies::after::update_dependents_after_run;
use crate::apply::dependencies::needs::{are_all_live_runs_needing, is_awaited, new_needs};
use crate::apply::history::outcomes::{record_outcome_without_run, record_run_outcome};
use crate::apply::index::wake_releaser;
use crate::apply::jobs::end_call;
use crate::apply::jobs::failures::awaits_failure_job;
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

/// Time after which a request should be repeated if its task has too many unfinished runs.
const TOO_MANY_RUNS_RETRY_AFTER_MS: u64 = 1000;

/// Properties of a new run.
#[derive(Default)]
pub(crate) struct NewRun {
    pub(crate) origin: RunOrigin,
    pub(crate) scheduled_at: Timestamp,
    pub(crate) params: Vec<(String, String)>,
    pub(crate) inputs: Vec<(String, Vec<u8>)>,
    /// See [`Creator::other_starters`].
    pub(crate) other_starters: Vec<String>,
}

/// Whether a run that is new, or runs again, must wait for other runs of its task.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InitialRunState {
    /// No other run of the task holds it up. It may still have to wait for other things.
    Ready,
    /// It waits until the overlap policy lets it proceed.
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
    status.newest_run = status.take_run_numbers(1, ctx.meta.skipped_task_ids);
    let id = RunId::new(task, status.newest_run);

    let is_occurrence = new.origin.is_scheduled() || new.origin.is_backfill();
    if is_occurrence && status.kind == ScheduleKind::Periodic {
        status.latest_with_run = status.latest_with_run.max(Some(new.scheduled_at));
    }

    if new.origin.yields() {
        status.yielding.push(id.number);
    } else if !status.has_regular_live_run() {
        status.held_up_at = match place {
            InitialRunState::Ready => None,
            InitialRunState::Deferred => Some(ctx.now()),
        };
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
        creator: Creator {
            name: ctx.by.clone(),
            trace: ctx.trace,
            other_starters: new.other_starters,
        },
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
        let interval_ms = status.policy.catch_up_every_ms;
        let now = ctx.now();
        let until = status.caught_up_at.map_or(now, |last| last.later_by(interval_ms).max(now));
        status.caught_up_at = Some(until);
        if until > now {
            run.state = RunState::Pending(Delayed { until });
            run.delayed_since = Some(now);
            run.reason = RunReason::CatchUpInterval(interval_ms);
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

    let unfinished_runs = status.count_unfinished_runs(origin);
    if unfinished_runs >= limits::LIVE_RUNS_MAX {
        let message = format!(
            "task {id} has {} unfinished runs, which is the maximum",
            limits::LIVE_RUNS_MAX
        );
        return Err(Rejection::overloaded(message, TOO_MANY_RUNS_RETRY_AFTER_MS).into());
    }

    if origin.yields() {
        return Ok(place_run(ctx, id, status, origin)?);
    }
    if are_all_live_runs_needing(ctx, id, status)? {
        return Ok(InitialRunState::Ready);
    }

    let busy = |expected: &str| Rejection::wrong_state(format!("task {id}"), "RUNNING", expected);
    match status.policy.task_overlap() {
        OverlapPolicy::Skip if unfinished_runs > 0 => {
            Err(busy("its overlap policy is skip: wait for the run to end, or cancel it").into())
        }
        OverlapPolicy::QueueOne if status.regular_runs(&status.deferred).next().is_some() => {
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

/// Ends a run and updates its task: counters, retention, and the next deferred run. A child run
/// updates its parent instead, and a call is left to [`end_call`]. `old` is the run as it is
/// stored, and `new` has the caller's changes. The caller must store `status`.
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
        for line in [old.queue_line(), old.group_line()].into_iter().flatten() {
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

    report_run_end(ctx, status, old, &new)?;
    move_to_history(ctx, status, &new)?;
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

/// Adds the end of a run to its task's health and to the statistics, and sends the notices and
/// hints about it. `old` is the run as it was before it ended.
fn report_run_end(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    new: &Run,
) -> Result<(), StorageFault> {
    let shows_health = status.shows_health(old);
    if shows_health {
        let ended_at = new.actual_end(ctx.now());
        status.recent.record_run_end(new.state, &new.reason, new.times.ran_ms, ended_at);
        shrink_gap(ctx, status, new)?;
        close_gap(ctx, status, new, new.scheduled_at)?;
        if new.state != RunState::Terminated {
            record_health(ctx, status, new)?;
        } else if status.is_watched() && new.has_reached_usual_end() {
            record_usual_end(ctx, status, new)?;
        }
    }
    ctx.meta.minute.count_run_end(new.state);

    notify_of_end(ctx, status, new)?;
    if status.policy.ping_url.is_some() && shows_health {
        ctx.emit_effect(LeaderHint::Ping { run: new.id, ended: true });
    }
    ctx.emit_effect(LeaderHint::RunClosed { run: new.id, state: new.state });
    if status.is_needed && new.state == RunState::Finished {
        wake_releaser(ctx, new.id.task, new.scheduled_at);
    }
    Ok(())
}

/// Removes an ended run from its task's lists of unfinished runs, and counts it among the ended
/// runs.
fn move_to_history(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let number = run.id.number;
    status.remove_live_run(number);
    status.deferred.retain(|other| *other != number);
    status.yielding.retain(|other| *other != number);
    status.lost.retain(|other| *other != number);

    record_run_outcome(ctx, status, run)?;
    status.update_current_runs(run, ctx.now());

    let outcome = run_outcome(run.state);
    let cursor = status.retention_cursor_mut(outcome);
    *cursor = Some(RetentionCursor { number, ended_at: ctx.now() }.merge(*cursor));
    match outcome {
        RunOutcome::Finished => {
            status.finished += 1;
            status.finished_kept += 1;
        }
        RunOutcome::Failed => {
            status.failed += 1;
            status.failed_kept += 1;
        }
    }
    Ok(())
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

    status.state = next_task_state(status, ended);
    if status.state.is_ended() {
        status.ended_at.get_or_insert(ctx.now());
    } else {
        status.ended_at = None;
    }
}

/// Returns the state that follows from a task's runs and schedule.
fn next_task_state(status: &TaskStatus, ended: Option<RunState>) -> TaskState {
    if status.is_busy() {
        return TaskState::Running;
    }
    // A job takes calls even after its schedule is over.
    if status.next != NextRun::Never || status.job.is_some() {
        return TaskState::Queued;
    }

    let waits_for_upstream = !status.waits_for.is_empty();
    match status.kind {
        ScheduleKind::Manual => TaskState::Queued,
        ScheduleKind::Chained | ScheduleKind::OneShot if waits_for_upstream => TaskState::Queued,
        ScheduleKind::Chained | ScheduleKind::Periodic => TaskState::Finished,
        ScheduleKind::OneShot => match ended {
            Some(RunState::Finished) => TaskState::Finished,
            None if status.state == TaskState::Finished => TaskState::Finished,
            Some(_) | None => TaskState::Failed,
        },
    }
}

/// Deletes the oldest ended runs that exceed the task's retention limits. Normally, one old run
/// is deleted each time a run ends. If the limits were lowered, only a part of the excess is
/// deleted each time. The run that has just ended is kept regardless of the limits, and so are the
/// runs that [`is_exempt_from_pruning`] names.
fn prune_ended_runs(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    ended: RunId,
) -> Result<(), StorageFault> {
    let retention = status.policy.retention;
    for (outcome, kept, max) in [
        (RunOutcome::Finished, status.finished_kept, retention.finished_max),
        (RunOutcome::Failed, status.failed_kept, retention.failed_max),
    ] {
        // Keep at least one run, because `get` and `wait` read the newest run.
        let excess = kept.saturating_sub(max.max(1)).min(limits::PRUNED_RUNS_MAX) as usize;
        if excess == 0 {
            continue;
        }
        let Some(mut cursor) = *status.retention_cursor_mut(outcome) else { continue };
        let runs = oldest_ended_runs(ctx, ended.task, outcome, cursor.number, excess)?;

        // The cursor is the run number at which the next search for old runs begins. Move it past
        // these runs, but not past a run that stays.
        if let Some(last) = runs.last() {
            cursor.number = last.id.number + 1;
        }
        for run in &runs {
            if run.id == ended || is_exempt_from_pruning(ctx, status, run)? {
                cursor.number = cursor.number.min(run.id.number);
            } else {
                delete_run(ctx, status, run)?;
            }
        }
        *status.retention_cursor_mut(outcome) = Some(cursor);
    }
    Ok(())
}

/// Reads up to `limit` of the task's runs that ended with `outcome`, from the number `first` on.
fn oldest_ended_runs(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    outcome: RunOutcome,
    first: u64,
    limit: usize,
) -> Result<Vec<Run>, StorageFault> {
    // Avoid an index scan in the common case, where only one run must be deleted and the retention
    // cursor points at that run.
    if let Some(run) = ctx.find_run(RunId::new(task, first))? {
        let is_in_index = run.state.is_terminal() && run.child.is_none() && run.call.is_none();
        if limit == 1 && is_in_index && run_outcome(run.state) == outcome {
            return Ok(vec![run]);
        }
    }

    let numbers = ended_run_numbers(ctx, task, outcome, first, limit)?;
    numbers.into_iter().map(|number| ctx.listed_run(RunId::new(task, number))).collect()
}

/// Whether an ended run stays although it exceeds the retention limits. This applies to the task's
/// newest ended runs (`TaskStatus::current`), recently retried runs, awaited runs, half-done
/// subtasks, and runs that the failure job has yet to read.
pub(crate) fn is_exempt_from_pruning(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    let is_current = status.current.iter().flatten().any(|current| current.number == run.id.number);
    let retried_since = ctx.now().plus_millis(-limits::RETRIED_RUN_KEPT_MS);
    let is_recently_retried =
        run.tries.before_retry.is_some() && run.times.ended_at > Some(retried_since);
    if is_current || is_recently_retried {
        return Ok(true);
    }

    Ok(is_awaited(ctx, status, run)? || is_half_done(ctx, run)? || awaits_failure_job(ctx, run)?)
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
    let entries = ctx.staged.scan(Table::Ended, &from, &to, limit)?;
    entries
        .iter()
        .map(|(key, _)| keys::EndedOfTask::parts(key).map(|(.., number)| number))
        .collect()
}

/// Deletes the record of an ended run, with its children. The caller must store `status`.
pub(crate) fn delete_run(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    ctx.set_run(run.id, Some(run), None)?;
    delete_children(ctx, run)?;

    // A job counts its calls separately.
    if run.call.is_some() {
        return Ok(());
    }
    match run_outcome(run.state) {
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
        let new = Run { stopping: Some(stop), reason, ..old.clone() };
        ctx.update_run(old, &new)?;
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

    ctx.append_ledger_line(task, status, LedgerLineContent::Missed(range.clone()))?;
    let occurrences = (range.first, range.last, range.count);
    record_outcome_without_run(ctx, task, status, occurrences, OccurrenceOutcome::Missed)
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
    let newest_line = match status.ledger_lines.checked_sub(1) {
        Some(number) => ctx.get::<LedgerLine>(&Key::Ledger(task, number))?,
        None => None,
    };
    let mut merged = range.clone();
    if let Some(LedgerLineContent::Closed(earlier)) = newest_line.map(|line| line.fact)
        && status.last_scheduled == Some(earlier.last)
        && earlier.calendar == range.calendar
    {
        merged.first = earlier.first;
        merged.count = earlier.count.saturating_add(range.count);
        // The merged line overwrites the newest line.
        status.ledger_lines -= 1;
    }

    status.last_scheduled = status.last_scheduled.max(Some(range.last));
    status.occurrences = status.occurrences.saturating_add(range.count);
    ctx.count_skipped(status, range.count);

    ctx.append_ledger_line(task, status, LedgerLineContent::Closed(merged))?;
    let occurrences = (range.first, range.last, range.count);
    record_outcome_without_run(ctx, task, status, occurrences, OccurrenceOutcome::Skipped)
}

/// Records a skipped occurrence. The caller must store `status`.
pub(crate) fn record_skipped(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    scheduled_at: Timestamp,
    reason: NoRunReason,
) -> Result<(), StorageFault> {
    ctx.append_ledger_line(task, status, LedgerLineContent::Skipped { scheduled_at, reason })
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
        Some(steps) => {
            steps.awaited.clear();
            steps.failed_tries.clear();
            steps.room_wait = None;
        }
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
