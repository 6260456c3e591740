//! Work on many calls of a [job](crate::jobs), in bounded steps, because a job can have more calls
//! than one command may change. There are two kinds of such work:
//!
//! - A [`Sweep`] retries or cancels the calls that match a filter. `ChangeCalls` starts it, and it
//!   leaves out the calls that are created later.
//! - A [`Refresh`] applies a pause or a change of the job to the calls that have already left the
//!   backlog. It first takes back the outdated calls (`Refresh::Calls`), and then admits calls from
//!   each lane of the backlog again (`Refresh::Lanes`).
//!
//! While a job has a record under `Key::Sweeping`, the leader proposes the command `Sweep` for it.
//! Each such command takes one step ([`take_step`]): of the refresh until that is done, and then of
//! the oldest incomplete sweep.
//!
//! Both kinds take effect at once, however many steps they need: `Assign` starts no call that a
//! later step would cancel or send back.

use crate::alerts::problem::ProblemId;
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::close_problem;
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use crate::apply::jobs::admission::{LaneWriter, wake_lines};
use crate::apply::jobs::backlog::return_call_if_outdated;
use crate::apply::jobs::failures::dismiss_call;
use crate::apply::jobs::retry_call;
use crate::apply::runs::stop_run;
use crate::apply::steps::forget_steps;
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::calls::{
    ALL_POSITIONS, FailureCause, Order, calls_with_key, scan_calls, scan_calls_of_group_key,
};
use crate::jobs::group_keys::read_counts;
use crate::jobs::lanes::{LaneColumn, LaneId};
use crate::jobs::{CallFilter, CallPosition, CallStage, Refresh, Sweep, SweepAction, not_a_job};
use crate::limits::{ITEMS_PER_COMMAND_MAX, SWEEPS_MAX};
use crate::run::reason::StopReason;
use crate::run::steps::Step;
use crate::run::{Run, RunState};
use crate::tables::{Key, Table, View, keys};
use crate::task::{Policy, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Number of complete sweeps that a job keeps when another sweep starts.
const COMPLETE_SWEEPS_KEPT: u64 = 2;

/// Number of calls in each step of a sweep after the first. It is small, because every other
/// command can have to wait for one step.
const CALLS_PER_STEP: usize = 128;

/// Time after which a request should be repeated if its job has too many sweeps.
const SWEEPS_RETRY_AFTER_MS: u64 = 1000;

/// Handles `ChangeCalls`, which starts a sweep and takes the first step. A sweep of a few calls is
/// therefore complete when the caller gets the reply.
pub(crate) fn change_calls(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    action: SweepAction,
    filter: &CallFilter,
) -> Result<Sweep, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    if action != SweepAction::Cancel {
        reject_if_dequeued(id, &old, "calls of a dequeued job cannot be retried")?;
    }

    let mut status = old.clone();
    start_sweep(ctx, id, &mut status, action, filter.clone())?;
    ctx.update_status(id, &old, &status)?;

    let new_sweep = status.job.and_then(|mut job| job.sweeps.pop());
    new_sweep.ok_or_else(|| not_a_job(task).into())
}

/// Handles `Sweep`. A change of the job goes before its sweeps, so that a long sweep does not delay
/// a resume.
pub(crate) fn take_step(ctx: &mut ApplyContext<'_>, task: TaskId) -> Result<Reply, HandlerError> {
    let Some(refresh) = ctx.get(&Key::Sweeping(task))? else {
        return Ok(Reply::Count { count: 0, more: false });
    };
    let old = ctx.status(task)?;
    let mut status = old.clone();

    let next_refresh = match refresh {
        Refresh::Calls(first) => refresh_calls(ctx, task, &mut status, first)?,
        Refresh::Lanes(group_key, lane) => {
            fill_lanes(ctx, &status, LaneId { task, group_key: &group_key, lane })?
        }
        Refresh::Done => {
            let open_before = open_sweeps(&mut status).count();
            continue_sweep(ctx, task, &mut status, CALLS_PER_STEP)?;
            let has_sweep_ended = open_sweeps(&mut status).count() < open_before;

            // Admission stops at a call that a sweep is going to cancel. Later calls may have
            // waited behind it, so fill the lanes again when the sweep has ended.
            if has_sweep_ended && old.is_cancelling_calls() {
                Refresh::ALL_LANES
            } else {
                Refresh::Done
            }
        }
    };

    let more = next_refresh != Refresh::Done || open_sweeps(&mut status).next().is_some();
    if more {
        ctx.put(&Key::Sweeping(task), &next_refresh);
    } else {
        ctx.delete(&Key::Sweeping(task));
        wake_lines(ctx, task)?;
    }
    ctx.update_status(task, &old, &status)?;
    Ok(Reply::Count { count: 1, more })
}

/// Returns the incomplete sweeps of a job, oldest first.
fn open_sweeps(status: &mut TaskStatus) -> impl Iterator<Item = &mut Sweep> {
    status.job.iter_mut().flat_map(|job| &mut job.sweeps).filter(|sweep| sweep.next.is_some())
}

impl Sweep {
    /// Whether the sweep applies to this call.
    fn selects(&self, run: &Run) -> bool {
        let is_being_stopped = run.stopping.is_some() && !run.state.is_lost();
        self.covers_number(run.id.number) && !is_being_stopped && self.filter.matches(run)
    }

    /// Whether the call with this run number was created before the sweep was requested.
    fn covers_number(&self, number: u64) -> bool {
        let (_, last_number) = self.last;
        number <= last_number
    }

    /// Whether the sweep cancels calls, and is incomplete.
    fn is_cancelling(&self) -> bool {
        self.action == SweepAction::Cancel && self.next.is_some()
    }
}

impl TaskStatus {
    /// Whether an incomplete sweep cancels waiting calls of this job.
    pub(crate) fn is_cancelling_calls(&self) -> bool {
        self.cancelling_filters().next().is_some()
    }

    /// Whether such a sweep may select calls with this group key. A call that is retried now might
    /// be cancelled again.
    pub(crate) fn is_cancelling_calls_of(&self, group_key: &str) -> bool {
        self.cancelling_filters()
            .any(|filter| filter.group_key.as_ref().is_none_or(|key| key == group_key))
    }

    fn cancelling_filters(&self) -> impl Iterator<Item = &CallFilter> {
        let sweeps = self.job.iter().flat_map(|job| &job.sweeps);
        let filters = sweeps.filter(|sweep| sweep.is_cancelling()).map(|sweep| &sweep.filter);
        filters.filter(|filter| filter.stages.iter().any(|stage| !stage.is_ended()))
    }

    /// Whether an incomplete sweep cancels all calls in the backlog of a group key, up to this run
    /// number. Admitting them would be wasted work.
    pub(super) fn cancels_backlog_up_to(&self, group_key: &str, number: u64) -> bool {
        self.job.iter().flat_map(|job| &job.sweeps).any(|sweep| {
            let CallFilter { stages, key: None, error: None, cause: None, .. } = &sweep.filter
            else {
                return false;
            };

            let selects_key = sweep.filter.group_key.as_ref().is_none_or(|key| key == group_key);
            let selects_all = selects_key && stages.contains(&CallStage::Backlog);
            sweep.is_cancelling() && selects_all && sweep.covers_number(number)
        })
    }
}

/// Adds a sweep to a job, and takes one step. Does nothing if the task is not a job. The caller
/// must store `status`.
pub(crate) fn start_sweep(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    action: SweepAction,
    filter: CallFilter,
) -> Result<(), HandlerError> {
    let Some(job) = &mut status.job else { return Ok(()) };

    let number = job.sweeps.last().map_or(1, |last| last.number + 1);
    job.sweeps
        .retain(|sweep| sweep.next.is_some() || number - sweep.number <= COMPLETE_SWEEPS_KEPT);
    if job.sweeps.len() >= SWEEPS_MAX {
        let message = format!(
            "job {task} is still retrying or cancelling calls for {SWEEPS_MAX} earlier \
             requests"
        );
        return Err(Rejection::overloaded(message, SWEEPS_RETRY_AFTER_MS).into());
    }

    // The sweep leaves out the calls that are created or end from now on.
    let newest_call =
        scan_calls(&ctx.staged, task, &filter.stages, ALL_POSITIONS, Order::NewestFirst, 1)?.pop();
    let last_ended_at = newest_call.map_or(Timestamp::MIN, |(ended_at, _)| ended_at);
    let total = match &filter.group_key {
        Some(group_key) => count_calls_of_group_key(ctx, task, group_key, &filter.stages)?,
        None => job.count(&filter.stages),
    };
    job.sweeps.push(Sweep {
        number,
        action,
        filter,
        last: (last_ended_at, status.runs_created),
        next: Some(ALL_POSITIONS.start),
        total,
        examined: 0,
        changed: 0,
        skipped: 0,
    });

    if !ctx.is_command_change_limit_reached() {
        continue_sweep(ctx, task, status, ITEMS_PER_COMMAND_MAX)?;
    }
    if open_sweeps(status).next().is_some() {
        // Visit the calls on workers first. If they are to be cancelled, they must not run
        // until the sweep reaches their numbers.
        request_sweeping(ctx, task, Refresh::Calls(0));
    }
    Ok(())
}

/// Returns how many calls of a group key are in these stages. History is not counted.
fn count_calls_of_group_key(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    group_key: &str,
    stages: &[CallStage],
) -> Result<u64, StorageFault> {
    let counts = read_counts(&ctx.staged, task, group_key)?;
    let count = |stage: &CallStage| match stage {
        CallStage::Scheduled => counts.scheduled(),
        CallStage::Backlog => counts[LaneColumn::Backlog] + counts[LaneColumn::Successor],
        CallStage::Admitted => counts[LaneColumn::Admitted],
        CallStage::Running => counts[LaneColumn::Running],
        CallStage::Failed => counts[LaneColumn::Failed],
        CallStage::Finished | CallStage::Discarded => 0,
    };
    Ok(stages.iter().map(count).sum())
}

/// Cancels the calls of a job that is being dequeued. Running calls may end unless `kill` is
/// set. The caller must store `status`.
pub(crate) fn discard_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    kill: bool,
) -> Result<(), HandlerError> {
    for cause in FailureCause::read_all(&ctx.staged, task)? {
        let problem = ProblemId::for_cause(&status.namespace, task, cause.id);
        close_problem(ctx, &problem, Incident::TaskRemoved)?;
    }

    // The new sweep replaces all incomplete sweeps.
    for sweep in open_sweeps(status) {
        sweep.next = None;
    }

    let mut stages =
        vec![CallStage::Scheduled, CallStage::Backlog, CallStage::Admitted, CallStage::Failed];
    if kill {
        stages.push(CallStage::Running);
    }
    let filter = CallFilter { stages, ..CallFilter::default() };
    start_sweep(ctx, task, status, SweepAction::Cancel, filter)
}

/// Tells the leader to propose `Sweep` for a job until nothing is left to do.
pub(crate) fn request_sweeping(ctx: &mut ApplyContext<'_>, task: TaskId, refresh: Refresh) {
    ctx.put(&Key::Sweeping(task), &refresh);
    ctx.emit_effect(LeaderHint::WakeSweeper);
}

/// Makes sure that the leader takes one more step for a job. The last step gives free seats to the
/// lanes that wait for one.
pub(super) fn ensure_sweeping(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
) -> Result<(), StorageFault> {
    if ctx.get::<Refresh>(&Key::Sweeping(task))?.is_none() {
        request_sweeping(ctx, task, Refresh::Done);
    }
    Ok(())
}

/// Takes one step of the job's oldest incomplete sweep, which examines up to `limit` calls.
fn continue_sweep(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    limit: usize,
) -> Result<(), StorageFault> {
    let Some(mut sweep) = open_sweeps(status).next().cloned() else { return Ok(()) };

    // The call after the last one of this step is where the next step begins.
    let page = next_calls_of_sweep(ctx, task, &sweep, limit + 1)?;
    sweep.next = page.get(limit).copied();

    // Go backwards. Otherwise each cancelled call would hand its place in a group to the call
    // that is cancelled next.
    for (_, number) in page.into_iter().take(limit).rev() {
        let run = ctx.listed_run(RunId::new(task, number))?;
        sweep.examined += 1;
        if !sweep.selects(&run) {
            continue;
        }

        let has_changed = match &sweep.action {
            SweepAction::Retry => retry_unless_superseded(ctx, &status.policy, &run, None)?,
            SweepAction::RetryFrom(step) => {
                retry_unless_superseded(ctx, &status.policy, &run, Some(step))?
            }
            SweepAction::Cancel => cancel_call(ctx, status, &run)?,
        };
        if has_changed {
            sweep.changed += 1;
        } else {
            sweep.skipped += 1;
        }
    }

    if let Some(stored) = open_sweeps(status).next() {
        *stored = sweep;
    }
    Ok(())
}

/// Returns the positions of the calls that a sweep examines next, in order. The scans for
/// unfinished and for ended calls each return up to `limit` calls.
///
/// A call's position is its end time and its number. An unfinished call has `Timestamp::MIN` as its
/// end time, and so sorts before all ended calls. The two kinds are read apart, in order to skip
/// the calls that were created after the request. Otherwise a steady stream of new calls could keep
/// the sweep from reaching the ended calls.
fn next_calls_of_sweep(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    sweep: &Sweep,
    limit: usize,
) -> Result<Vec<CallPosition>, StorageFault> {
    let from = sweep.next.unwrap_or(sweep.last);
    let (last_ended_at, last_number) = sweep.last;
    let first_ended = (Timestamp::MIN.plus_millis(1), 0);
    let unfinished_range = from..(Timestamp::MIN, last_number + 1);
    let ended_range = from.max(first_ended)..(last_ended_at, last_number + 1);

    let stages = &sweep.filter.stages;
    let scope = (task, sweep.filter.group_key.as_deref());
    let scan = |range| {
        scan_calls_of_group_key(&ctx.staged, scope, stages, range, Order::OldestFirst, limit)
    };
    let mut page: Vec<CallPosition> = match &sweep.filter.key {
        Some(key) => calls_with_key(&ctx.staged, task, key)?
            .iter()
            .map(Run::call_position)
            .filter(|position| unfinished_range.contains(position))
            .collect(),
        None => scan(unfinished_range)?,
    };
    page.extend(scan(ended_range)?);
    Ok(page)
}

/// Retries a call unless a later call has used its key, because the old arguments could undo
/// the later call's work.
fn retry_unless_superseded(
    ctx: &mut ApplyContext<'_>,
    policy: &Policy,
    run: &Run,
    from: Option<&str>,
) -> Result<bool, StorageFault> {
    let holds_key = match run.call_key() {
        Some(key) => {
            let calls = calls_with_key(&ctx.staged, run.id.task, key)?;
            calls.last().is_some_and(|newest| newest.id == run.id)
        }
        None => true,
    };
    if !holds_key || !matches!(run.state, RunState::Failed | RunState::Terminated) {
        return Ok(false);
    }

    // A parent that has finished without this subtask may have made up for it, as by a refund.
    if let Some(link) = &run.subtask
        && ctx.find_run(link.parent)?.is_some_and(|parent| parent.state == RunState::Finished)
    {
        return Ok(false);
    }

    // A sweep has no caller, who could be counted as a starter or checked against the approvers.
    if policy.no_self_approval && run.state == RunState::Terminated {
        return Ok(false);
    }

    let Some(first_step) = from else {
        retry_call(ctx, run)?;
        return Ok(true);
    };

    let has_step = ctx.get::<Step>(&Key::Step(run.id, first_step))?.is_some();
    if !has_step || policy.controls_answers() || run.abandoned_gather().is_some() {
        return Ok(false);
    }

    let rewound = forget_steps(ctx, run, first_step)?;
    retry_call(ctx, &rewound)?;
    Ok(true)
}

/// Cancels a call that has not ended, or dismisses a failed call. Returns whether it did either.
fn cancel_call(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    if run.state == RunState::Failed && run.failure_cause().is_some() {
        dismiss_call(ctx, run)?;
        return Ok(true);
    }
    if run.state.is_terminal() {
        return Ok(false);
    }

    let is_dequeued = status.state == TaskState::Terminated;
    let reason = if is_dequeued { StopReason::Dequeued } else { StopReason::Cancelled };
    stop_run(ctx, status, run, reason)?;
    Ok(true)
}

/// Cancels an unfinished call now if a sweep would cancel it later. Returns whether it did so.
/// The caller must store `status`.
pub(super) fn cancel_ahead_of_sweep(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    let Some(sweep) =
        open_sweeps(status).find(|sweep| sweep.action == SweepAction::Cancel && sweep.selects(run))
    else {
        return Ok(false);
    };

    sweep.examined += 1;
    sweep.changed += 1;
    cancel_call(ctx, status, run)
}

/// Takes back a batch of the calls that were admitted or prefetched before the job changed, or
/// that a sweep is going to cancel.
fn refresh_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    first: u64,
) -> Result<Refresh, StorageFault> {
    let stages = [CallStage::Admitted, CallStage::Running];
    let range = (Timestamp::MIN, first)..ALL_POSITIONS.end;
    let limit = ITEMS_PER_COMMAND_MAX;
    let page = scan_calls(&ctx.staged, task, &stages, range, Order::OldestFirst, limit + 1)?;

    // Go backwards. Otherwise each call that is taken back would hand its place in a group to the
    // call that is taken back next.
    for (_, number) in page.iter().take(limit).rev() {
        let run = ctx.listed_run(RunId::new(task, *number))?;
        let is_cancelled = cancel_ahead_of_sweep(ctx, status, &run)?;
        if is_cancelled {
            continue;
        }

        match run.state.current_attempt_and_session() {
            None => {
                return_call_if_outdated(ctx, status, &run)?;
            }
            Some((token, session)) if run.must_be_recalled(status) => {
                ctx.emit_effect(LeaderHint::Recall { run: run.id, token, session });
            }
            Some(_) => {}
        }
    }

    match page.get(limit) {
        Some((_, next_number)) => Ok(Refresh::Calls(*next_number)),
        None => Ok(Refresh::ALL_LANES),
    }
}

/// Admits calls in the lanes from `first` on, until the step has done enough work.
fn fill_lanes(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    first: LaneId<'_>,
) -> Result<Refresh, StorageFault> {
    if status.pause.is_some() || status.state == TaskState::Terminated {
        return Ok(Refresh::Done);
    }

    let (_, to) = keys::Lane::with(first.task).all();
    let page =
        ctx.staged.scan(Table::Jobs, &first.key().encode(), &to, ITEMS_PER_COMMAND_MAX + 1)?;

    let mut lanes = LaneWriter::new(first.task, status);
    let mut next_step = Refresh::Done;
    let mut work = 0;
    for (key, _) in &page {
        let (task, group_key, lane) = keys::Lane::parts(key)?;
        if work >= ITEMS_PER_COMMAND_MAX as u64 {
            next_step = Refresh::Lanes(group_key.to_owned(), lane);
            break;
        }
        work += 1 + lanes.fill(ctx, LaneId { task, group_key, lane })?;
    }

    lanes.finish(ctx);
    Ok(next_step)
}
