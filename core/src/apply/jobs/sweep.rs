//! Work on many calls of a job, in bounded steps. `ChangeCalls` starts a [`Sweep`], and the
//! leader's command `Sweep` continues it. That command also applies a pause or a change of the job
//! to the calls that were admitted before.
//!
//! Both take effect at once, however many steps they need: `Assign` starts no call that a later
//! step would cancel or send back.

use crate::alerts::problem::ProblemId;
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::close_problem;
use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use crate::apply::jobs::backlog::{admit_calls, return_call_if_outdated};
use crate::apply::jobs::failures::dismiss_call;
use crate::apply::jobs::retry_call;
use crate::apply::runs::stop_run;
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::calls::{ALL_POSITIONS, FailureCause, Order, calls_with_key, scan_calls};
use crate::jobs::{CallFilter, CallStage, Refresh, Sweep, SweepAction, not_a_job};
use crate::limits::{ADMITTED_CALLS_MAX, ITEMS_PER_COMMAND_MAX, SWEEPS_MAX};
use crate::run::reason::StopReason;
use crate::run::{Run, RunState};
use crate::tables::{Key, Table, View, decode_record, keys};
use crate::task::{TaskState, TaskStatus};
use crate::time::Timestamp;

/// Number of complete sweeps that a job keeps when another sweep starts.
const COMPLETE_SWEEPS_KEPT: u64 = 2;
/// Number of calls in each step of a sweep after the first. It is small, because every other
/// command can have to wait for one step.
const CALLS_PER_STEP: usize = 128;

/// Starts a sweep, and takes the first step. A sweep of a few calls is therefore complete when the
/// caller gets the reply.
pub(crate) fn change_calls(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    action: SweepAction,
    filter: &CallFilter,
) -> Result<Sweep, HandlerError> {
    let (id, old) = ctx.find_task(task)?;
    if action == SweepAction::Retry {
        reject_if_dequeued(id, &old, "calls of a dequeued job cannot be retried")?;
    }
    let mut status = old.clone();
    start_sweep(ctx, id, &mut status, action, filter.clone())?;
    ctx.update_status(id, &old, &status)?;
    Ok(status.job.and_then(|mut job| job.sweeps.pop()).ok_or_else(|| not_a_job(task))?)
}

/// Handles `Sweep`. A change of the job goes before its sweeps, so that a long sweep does not delay
/// a resume.
pub(crate) fn take_step(ctx: &mut ApplyContext<'_>, task: TaskId) -> Result<Reply, HandlerError> {
    let Some(refresh) = ctx.get(&Key::Sweeping(task))? else {
        return Ok(Reply::Count { count: 0, more: false });
    };
    let old = ctx.status(task)?;
    let mut status = old.clone();
    let refresh = match refresh {
        Refresh::Calls(first) => refresh_calls(ctx, task, &mut status, first)?,
        Refresh::Lanes(first) => fill_lanes(ctx, task, &status, first)?,
        Refresh::Done => {
            let open = open_sweeps(&mut status).count();
            continue_sweep(ctx, task, &mut status, CALLS_PER_STEP)?;
            // Later calls may have waited behind the cancelled ones.
            if old.is_cancelling_calls() && open_sweeps(&mut status).count() < open {
                Refresh::Lanes(0)
            } else {
                Refresh::Done
            }
        }
    };
    let more = refresh != Refresh::Done || open_sweeps(&mut status).next().is_some();
    if more {
        ctx.put(&Key::Sweeping(task), &refresh);
    } else {
        ctx.delete(&Key::Sweeping(task));
    }
    ctx.update_status(task, &old, &status)?;
    Ok(Reply::Count { count: 1, more })
}

fn open_sweeps(status: &mut TaskStatus) -> impl Iterator<Item = &mut Sweep> {
    status.job.iter_mut().flat_map(|job| &mut job.sweeps).filter(|sweep| sweep.next.is_some())
}

impl Sweep {
    fn selects(&self, run: &Run) -> bool {
        let is_being_stopped = run.stopping.is_some() && !run.state.is_lost();
        run.id.number <= self.last.1 && !is_being_stopped && self.filter.matches(run)
    }
}

impl TaskStatus {
    /// Whether an incomplete sweep cancels waiting calls of this job. A call that is retried now
    /// might be cancelled again.
    pub(crate) fn is_cancelling_calls(&self) -> bool {
        self.job.iter().flat_map(|job| &job.sweeps).any(|sweep| {
            let selects_unfinished = sweep.filter.stages.iter().any(|stage| !stage.is_ended());
            sweep.next.is_some() && sweep.action == SweepAction::Cancel && selects_unfinished
        })
    }

    /// Whether an incomplete sweep cancels all calls in the backlog up to this run number.
    /// Admitting them would be wasted work.
    pub(super) fn cancels_backlog_up_to(&self, number: u64) -> bool {
        self.job.iter().flat_map(|job| &job.sweeps).any(|sweep| {
            let CallFilter { stages, key: None, error: None, cause: None } = &sweep.filter else {
                return false;
            };
            let selects_all = stages.contains(&CallStage::Backlog);
            sweep.next.is_some()
                && sweep.action == SweepAction::Cancel
                && selects_all
                && number <= sweep.last.1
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
        let what = format!(
            "job {task} is still retrying or cancelling calls for {SWEEPS_MAX} earlier \
             requests"
        );
        return Err(Rejection::overloaded(what, 1000).into());
    }
    let newest =
        scan_calls(&ctx.staged, task, &filter.stages, ALL_POSITIONS, Order::NewestFirst, 1)?.pop();
    let last = (newest.map_or(Timestamp::MIN, |(ended, _)| ended), status.runs_created);
    let next = Some(ALL_POSITIONS.start);
    let total = job.count(&filter.stages);
    job.sweeps.push(Sweep {
        number,
        action,
        filter,
        last,
        next,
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

/// Cancels the calls of a job that is being dequeued. Running calls may end unless `kill` is
/// set. The caller must store `status`.
pub(crate) fn discard_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    kill: bool,
) -> Result<(), HandlerError> {
    for cause in FailureCause::read_all(&ctx.staged, task)? {
        close_problem(
            ctx,
            &ProblemId::for_cause(&status.namespace, task, cause.id),
            Incident::TaskRemoved,
        )?;
    }
    open_sweeps(status).for_each(|sweep| sweep.next = None);
    let mut stages =
        vec![CallStage::Scheduled, CallStage::Backlog, CallStage::Admitted, CallStage::Failed];
    stages.extend(kill.then_some(CallStage::Running));
    start_sweep(
        ctx,
        task,
        status,
        SweepAction::Cancel,
        CallFilter { stages, ..CallFilter::default() },
    )
}

/// Tells the leader to propose `Sweep` for a job until nothing is left to do.
pub(crate) fn request_sweeping(ctx: &mut ApplyContext<'_>, task: TaskId, refresh: Refresh) {
    ctx.put(&Key::Sweeping(task), &refresh);
    ctx.emit_effect(LeaderHint::WakeSweeper);
}

/// Takes one step of the job's oldest incomplete sweep, which examines up to `most` calls.
fn continue_sweep(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    most: usize,
) -> Result<(), StorageFault> {
    let Some(mut sweep) = open_sweeps(status).next().cloned() else { return Ok(()) };
    let from = sweep.next.unwrap_or(sweep.last);
    // Unfinished calls sort before ended calls. Read the two kinds apart, in order to skip the
    // calls that were created after the request. Otherwise a steady stream of new calls could
    // keep the sweep from reaching the ended calls.
    let first_ended = (Timestamp::from_millis(Timestamp::MIN.as_millis() + 1), 0);
    let end = |at| (at, sweep.last.1 + 1);
    let scan = |range| {
        scan_calls(&ctx.staged, task, &sweep.filter.stages, range, Order::OldestFirst, most + 1)
    };
    let unfinished = from..end(Timestamp::MIN);
    let mut page = match &sweep.filter.key {
        Some(key) => calls_with_key(&ctx.staged, task, key)?
            .iter()
            .map(Run::call_position)
            .filter(|position| unfinished.contains(position))
            .collect(),
        None => scan(unfinished)?,
    };
    page.extend(scan(from.max(first_ended)..end(sweep.last.0))?);
    sweep.next = page.get(most).copied();
    // Go backwards. Otherwise each cancelled call would hand its place in a group to the call
    // that is cancelled next.
    for (_, number) in page.into_iter().take(most).rev() {
        let run = ctx.listed_run(RunId::new(task, number))?;
        sweep.examined += 1;
        if sweep.selects(&run) {
            let has_changed = match sweep.action {
                SweepAction::Retry => retry_unless_superseded(ctx, &run)?,
                SweepAction::Cancel => cancel_call(ctx, status, &run)?,
            };
            sweep.changed += u64::from(has_changed);
            sweep.skipped += u64::from(!has_changed);
        }
    }
    if let Some(stored) = open_sweeps(status).next() {
        *stored = sweep;
    }
    Ok(())
}

/// Retries a call unless a later call has used its key, because the old arguments could undo
/// the later call's work.
fn retry_unless_superseded(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let holds_key = match run.call_key() {
        Some(key) => calls_with_key(&ctx.staged, run.id.task, key)?
            .pop()
            .is_some_and(|last| last.id == run.id),
        None => true,
    };
    if !holds_key || !matches!(run.state, RunState::Failed | RunState::Terminated) {
        return Ok(false);
    }
    retry_call(ctx, run).map(|()| true)
}

fn cancel_call(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    match run.state {
        RunState::Failed if run.failure_cause().is_some() => dismiss_call(ctx, run)?,
        state if state.is_terminal() => return Ok(false),
        _ if status.state == TaskState::Terminated => {
            stop_run(ctx, status, run, StopReason::Dequeued)?
        }
        _ => stop_run(ctx, status, run, StopReason::Cancelled)?,
    }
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
    let page = scan_calls(
        &ctx.staged,
        task,
        &stages,
        range,
        Order::OldestFirst,
        ITEMS_PER_COMMAND_MAX + 1,
    )?;
    // Go backwards, for the same reason as `continue_sweep`.
    for (_, number) in page.iter().take(ITEMS_PER_COMMAND_MAX).rev() {
        let run = ctx.listed_run(RunId::new(task, *number))?;
        match run.state.current_attempt_and_session() {
            _ if cancel_ahead_of_sweep(ctx, status, &run)? => {}
            None => _ = return_call_if_outdated(ctx, status, &run)?,
            Some((token, session)) if run.must_be_recalled(status) => {
                ctx.emit_effect(LeaderHint::Recall { run: run.id, token, session });
            }
            Some(_) => {}
        }
    }
    Ok(page.get(ITEMS_PER_COMMAND_MAX).map_or(Refresh::Lanes(0), |(_, next)| Refresh::Calls(*next)))
}

/// Admits calls in the lanes from `first` on, until the step has done enough work.
fn fill_lanes(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    first: u64,
) -> Result<Refresh, StorageFault> {
    if status.pause.is_some() || status.state == TaskState::Terminated {
        return Ok(Refresh::Done);
    }
    let (from, to) = keys::Lane::with(task).starting_at(first);
    let mut work = 0;
    for (key, value) in ctx.staged.scan(Table::Jobs, &from, &to, ITEMS_PER_COMMAND_MAX + 1)? {
        let (_, id) = keys::Lane::parts(&key)?;
        if work >= ITEMS_PER_COMMAND_MAX {
            return Ok(Refresh::Lanes(id));
        }
        let lane = decode_record(Table::Jobs, &key, &value)?;
        work += 1 + admit_calls(ctx, task, status, id, lane, ADMITTED_CALLS_MAX)?;
    }
    Ok(Refresh::Done)
}
