//! `Complete`, `Nack` and `NotStarted`: ends an attempt, if the worker that holds it reports its current token.

use super::children::end_of_grace;
use super::ctx::{ApplyContext, HandlerError};
use super::runs::{InitialRunState, end_attempt};
use super::session::update_reporting_session;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::limits;
use crate::run::WaitReason::{Deferred, Delayed, Ready};
use crate::run::{Attempt, AttemptEnd, LedgerLineContent, Run, RunResult, RunState, Verdict, truncate_reason};
use crate::schedule::{format_approx_duration, format_duration};
use crate::session::{JournalPosition, Session};
use crate::tables::View;
use crate::task::{TaskState, TaskStatus};

/// A worker's report about an attempt.
pub(super) struct AttemptReport {
    pub(super) run: RunId,
    pub(super) token: AttemptToken,
    pub(super) session: SessionId,
    pub(super) position: Option<JournalPosition>,
}

pub(super) fn complete<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    report: &AttemptReport,
    result: &RunResult,
) -> Result<Reply, HandlerError> {
    // Many tasks may follow the run.
    ctx.require_entry_capacity()?;
    let (id, token) = (report.run, report.token);
    let session = update_reporting_session(ctx, report.session, report.position)?;
    let Some(old) = ctx.find_run(id)? else {
        // Retention has deleted the run, so there is no record to flag.
        ctx.meta.stale_reports += 1;
        return Ok(Reply::Completed { current: false });
    };
    check_assigned_to(&old, token, &session)?;
    let current = is_current_attempt(&old, token);
    // Only a LOST run can learn more from a second report.
    if find_attempt(&old, token).is_some_and(|attempt| attempt.is_reported) && (!current || is_unknown(result)) {
        return Ok(Reply::Completed { current });
    }
    let old_status = ctx.status(id.task)?;
    let mut status = old_status.clone();
    if !current {
        record_stale_report(ctx, &mut status, &old, token, &session, result)?;
        ctx.set_status(id.task, Some(&old_status), Some(&status))?;
        return Ok(Reply::Completed { current: false });
    }
    let mut new = old.clone();
    record_result(&mut new, token, result);
    match &result.verdict {
        Verdict::Success => {
            end_attempt(&mut new, token, AttemptEnd::Success);
            ctx.end_run(&mut status, &old, new, RunState::Finished, String::new())?;
        }
        Verdict::Failure { reason } => handle_failure(ctx, &mut status, &old, new, token, truncate_reason(reason))?,
        Verdict::GiveUp { reason } => {
            end_attempt(&mut new, token, AttemptEnd::Failure);
            if !end_if_stopping(ctx, &mut status, &old, &new)? {
                ctx.end_run(&mut status, &old, new, RunState::Failed, truncate_reason(reason).to_owned())?;
            }
        }
        Verdict::Snooze { delay_ms, reason } => {
            // These are statuses of HTTP. `Retry-After` concerns all requests, but other snoozes only their run.
            if matches!(result.exit_code, Some(429 | 503)) && *delay_ms <= status.policy.tries.snooze_ms_max {
                ctx.hold_group(&old, *delay_ms)?;
            }
            snooze(ctx, &mut status, &old, new, token, (*delay_ms, truncate_reason(reason)))?;
        }
        Verdict::Cancelled | Verdict::Abandoned { .. } if old.stopping.is_some() => {
            end_attempt(&mut new, token, AttemptEnd::Cancelled);
            end_if_stopping(ctx, &mut status, &old, &new)?;
        }
        // The cluster did not request this: the worker killed the attempt itself.
        Verdict::Cancelled => {
            let reason = "killed by its worker";
            handle_abandoned_attempt(ctx, &mut status, &old, new, token, reason, false)?;
        }
        Verdict::Abandoned { reason, stopping } => {
            handle_abandoned_attempt(ctx, &mut status, &old, new, token, reason, *stopping)?
        }
        Verdict::Lost { reason } => handle_worker_loss(ctx, &mut status, &old, new, token, reason)?,
        Verdict::Unknown { reason } => handle_unknown_outcome(ctx, &mut status, &old, new, token, reason)?,
    }
    ctx.set_status(id.task, Some(&old_status), Some(&status))?;
    Ok(Reply::Completed { current: true })
}

fn is_unknown(result: &RunResult) -> bool {
    matches!(result.verdict, Verdict::Lost { .. } | Verdict::Unknown { .. })
}

/// Adds the worker's report of the attempt to the run's record.
fn record_result(run: &mut Run, token: AttemptToken, result: &RunResult) {
    if let Some(attempt) = run.attempts.iter_mut().rev().find(|attempt| attempt.token == token) {
        attempt.is_reported = true;
        attempt.usage = result.usage.filter(|_| !is_unknown(result));
    }
    if is_unknown(result) {
        // A restarted worker knows nothing about the attempt.
        return;
    }
    run.started_at = Some(result.started_at);
    run.ran_ms = u64::try_from(result.ended_at.millis_since(result.started_at)).ok();
    run.exit_code = result.exit_code;
    let tail = &result.output_tail;
    run.output_tail = tail[tail.len().saturating_sub(limits::OUTPUT_TAIL_BYTES_MAX)..].to_vec();
    // An attempt without a result leaves the earlier one to the next attempt.
    if result.verdict == Verdict::Success || !result.result.is_empty() {
        run.result = result.result[..result.result.len().min(limits::RESULT_BYTES_MAX)].to_vec();
    }
}

/// A late report of the lost attempt itself is still current.
fn is_current_attempt(run: &Run, token: AttemptToken) -> bool {
    match run.state {
        RunState::Lost { token: lost, .. } => lost == token,
        state => state.current_attempt_and_session().is_some_and(|(held, _)| held == token),
    }
}

fn find_attempt(run: &Run, token: AttemptToken) -> Option<&Attempt> {
    run.attempts.iter().rev().find(|attempt| attempt.token == token)
}

/// Whether an attempt is at-most-once. The record always describes the current attempt.
fn is_at_most_once(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| attempt.at_most_once)
}

/// Whether another worker can follow the action of an attempt.
fn can_other_worker_reattach(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| attempt.can_be_followed)
}

/// Notes that the action of the current try may exist, so that the next attempt does not start an at-most-once action again.
fn mark_try_as_possibly_started(run: &mut Run, token: AttemptToken) {
    if can_other_worker_reattach(run, token) && is_at_most_once(run, token) {
        run.followed_try = Some(run.tries);
    }
}

/// Checks that the attempt was assigned to the worker that reports it. Attempts too old for the record are accepted: they only change a
/// counter.
fn check_assigned_to(run: &Run, token: AttemptToken, session: &Session) -> Result<(), Rejection> {
    let forgotten = usize::try_from(run.attempts_count).unwrap_or(usize::MAX) > run.attempts.len();
    let older = run.attempts.first().is_none_or(|oldest| token < oldest.token);
    let given = match find_attempt(run, token) {
        Some(attempt) => attempt.journal == session.journal,
        None => forgotten && older,
    };
    if given && session.namespaces.allows(&run.namespace) {
        return Ok(());
    }
    Err(Rejection::NotYours { run: run.id, token, worker: session.worker.clone() })
}

/// Records a report with an outdated token once; repeated reports are only acknowledged. The caller writes `status`.
fn record_stale_report<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    token: AttemptToken,
    session: &Session,
    result: &RunResult,
) -> Result<(), StorageFault> {
    // Two workers that follow the same action are no overlap.
    if is_result_recorded(old, token) || can_other_worker_reattach(old, token) {
        return Ok(());
    }
    ctx.meta.stale_reports += 1;
    let mut new = old.clone();
    new.stale_reports = new.stale_reports.saturating_add(1);
    let has_crashed = is_unknown(result) || matches!(result.verdict, Verdict::Abandoned { stopping: false, .. });
    if old.application_queue().is_some() && !has_crashed {
        new.take_back_loss(token);
    }
    end_attempt(&mut new, token, AttemptEnd::ReportedLate);
    ctx.set_run(old.id, Some(old), Some(&new))?;
    let fact = LedgerLineContent::StaleReport {
        run: old.id,
        token,
        worker: session.worker.clone(),
        verdict: result.verdict.as_str().to_owned(),
    };
    ctx.append_ledger_line(old.id.task, status, fact);
    Ok(())
}

/// Whether the record of the run contains the reported end of an attempt.
pub(super) fn is_result_recorded(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| {
        !matches!(attempt.ended, None | Some(AttemptEnd::WorkerLost | AttemptEnd::Refused | AttemptEnd::Resolved))
    })
}

/// Ends a run if it was asked to stop, and returns whether it was.
fn end_if_stopping<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    new: &Run,
) -> Result<bool, StorageFault> {
    let Some(end) = old.stopping else { return Ok(false) };
    ctx.end_run(status, old, new.clone(), end, old.reason.clone())?;
    Ok(true)
}

fn handle_failure<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    reason: &str,
) -> Result<(), StorageFault> {
    end_attempt(&mut new, token, AttemptEnd::Failure);
    if end_if_stopping(ctx, status, old, &new)? {
        return Ok(());
    }
    let done = new.tries.saturating_sub(new.tries_before.unwrap_or(0));
    if done < status.policy.tries.max && !is_at_most_once(old, token) {
        let delay = status.policy.tries.delay_after(old.id, done);
        let reason = format!("try {done} of {} failed: {reason}", status.policy.tries.max);
        return requeue(ctx, status, old, new, delay, reason);
    }
    ctx.end_run(status, old, new, RunState::Failed, reason.to_owned())
}

/// Postpones a run at its executor's request. This uses up no try, but the number of snoozes and their total time are limited.
fn snooze<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    (delay_ms, reason): (u64, &str),
) -> Result<(), StorageFault> {
    end_attempt(&mut new, token, AttemptEnd::Snoozed);
    mark_try_as_possibly_started(&mut new, token);
    new.tries = new.tries.saturating_sub(1);
    new.snoozes = new.snoozes.saturating_add(1);
    let delay = delay_ms.clamp(limits::SNOOZE_MS_MIN, limits::DURATION_MS_MAX);
    let now = ctx.now();
    let since = *new.snoozed_since.get_or_insert(now);
    let most = status.policy.tries.snooze_ms_max;
    let total = u64::try_from(now.millis_since(since)).unwrap_or(0).saturating_add(delay);
    if old.stopping.is_none() && (total > most || new.snoozes > limits::SNOOZES_MAX) {
        let reason = format!(
            "snoozed too often: {} times over {}, the limits are {} times and {}: {reason}",
            new.snoozes,
            format_approx_duration(total),
            limits::SNOOZES_MAX,
            format_duration(most)
        );
        return ctx.end_run(status, old, new, RunState::Failed, reason);
    }
    let reason = format!("snoozed for {}: {reason}", format_duration(delay));
    requeue(ctx, status, old, new, delay, reason)
}

/// Requeues a run after a delay.
fn requeue<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    delay_ms: u64,
    reason: String,
) -> Result<(), StorageFault> {
    if end_if_stopping(ctx, status, old, &new)? {
        return Ok(());
    }
    if status.state == TaskState::Terminated {
        // A dequeued task's run may finish, but not start again.
        let reason = format!("task was dequeued; {reason}");
        return ctx.end_run(status, old, new, RunState::Terminated, reason);
    }
    let mut delay = i64::try_from(delay_ms).unwrap_or(i64::MAX);
    // An action that goes on needs a worker that can follow it.
    let goes_on = delay == 0 && new.attempts.last().is_some_and(|last| last.can_be_followed);
    if new.child.is_none() && !goes_on {
        new.adopt_policy(status);
    }
    if new.policy.group != old.policy.group {
        // The delay frees the capacity of its old group.
        delay = delay.max(1);
    }
    let until = ctx.now().plus_millis(delay);
    let (task, was_lost) = (new.id.task, old.state.is_lost());
    let is_deferred = match was_lost {
        // The lost run no longer counts towards limits, and other runs may have taken its place.
        true => ctx.place_run(task, status, &new.origin)? == InitialRunState::Deferred,
        false => delay == 0 && ctx.defer_if_overlapping(status, &mut new)?,
    };
    new.has_lost_turn = was_lost && delay > 0 && new.child.is_none() && new.origin.yields();
    new.state = match (delay, old.state) {
        (0, RunState::Lost { .. }) if new.child.is_some() => ctx.state_for_new_child(status, &new)?,
        // Its worker may be gone.
        (0, _) if new.child.is_some() => ctx.state_for_due_run(status, &new)?,
        (0, _) if is_deferred => RunState::Pending(Deferred),
        // The run still uses the group capacity it got when it became ready.
        (0, state) if state.uses_capacity() && status.pause.is_none() && !ctx.lacks_worker(&new)? => {
            RunState::Pending(Ready)
        }
        (0, _) => ctx.state_for_due_run(status, &new)?,
        _ => RunState::Pending(Delayed { until }),
    };
    new.reason = reason;
    ctx.set_run(new.id, Some(old), Some(&new))?;
    if was_lost {
        restore_lost_run(status, &new);
        ctx.update_task_state(status, None);
    }
    // Regular runs pass a delayed run of a backfill.
    ctx.release_next_deferred_run(status, task)
}

/// Updates the task's lists after a lost run has returned. The caller writes `status`.
pub(super) fn restore_lost_run(status: &mut TaskStatus, run: &Run) {
    if run.child.is_some() {
        return;
    }
    let number = run.id.number;
    status.lost.retain(|lost| *lost != number);
    if run.state != RunState::Pending(Deferred) {
        status.add_live_run(run);
    } else if !status.deferred.contains(&number) {
        super::retry::insert_sorted(&mut status.deferred, number);
    }
}

/// Handles an attempt that its worker ended by itself. No process is left, and the task itself has no outcome.
fn handle_abandoned_attempt<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    reason: &str,
    stopping: bool,
) -> Result<(), StorageFault> {
    if is_at_most_once(old, token) && !can_other_worker_reattach(old, token) {
        // It has started and must not start again.
        return handle_failure(ctx, status, old, new, token, reason);
    }
    if !stopping {
        return handle_worker_loss(ctx, status, old, new, token, reason);
    }
    end_attempt(&mut new, token, AttemptEnd::WorkerStopped);
    mark_try_as_possibly_started(&mut new, token);
    new.tries = new.tries.saturating_sub(1);
    requeue(ctx, status, old, new, 0, reason.to_owned())
}

/// Handles an attempt whose worker is lost. If another worker can follow its action, that goes on, and the run has lost nothing.
pub(super) fn handle_worker_loss<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    reason: &str,
) -> Result<(), StorageFault> {
    if !can_other_worker_reattach(old, token) || !matches!(old.state, RunState::Running { .. }) {
        return handle_unknown_outcome(ctx, status, old, new, token, reason);
    }
    end_attempt(&mut new, token, AttemptEnd::WorkerLost);
    mark_try_as_possibly_started(&mut new, token);
    new.tries = new.tries.saturating_sub(1);
    let reason = format!("continues, and waits for a worker to follow it: {reason}");
    requeue(ctx, status, old, new, 0, reason)
}

/// Handles an attempt whose outcome is unknown. Losses are counted and limited apart from tries.
fn handle_unknown_outcome<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    reason: &str,
) -> Result<(), StorageFault> {
    if old.state.is_lost() {
        // The worker has returned but does not know the outcome either.
        new.reason = format!("{reason}; the outcome is unknown");
        return ctx.set_run(new.id, Some(old), Some(&new));
    }
    end_attempt(&mut new, token, AttemptEnd::WorkerLost);
    let granted = matches!(old.state, RunState::Running { .. });
    // A loss uses up no try, except after an at-most-once start, which may have been carried out and may still be reported.
    if !(granted && is_at_most_once(old, token)) {
        new.tries = new.tries.saturating_sub(1);
    }
    if !granted {
        // The start was never granted, so it never happened.
        return requeue(ctx, status, old, new, 0, reason.to_owned());
    }
    if is_at_most_once(old, token) {
        return mark_run_lost(ctx, status, old, new, token, reason);
    }
    if find_attempt(old, token).is_some_and(|attempt| attempt.is_prefetched) {
        let reason = format!("worker lost after it prefetched the run: {reason}");
        return requeue(ctx, status, old, new, 0, reason);
    }
    new.losses += 1;
    if new.losses >= limits::WORKER_LOSSES_MAX && old.stopping.is_none() {
        return ctx.end_run(status, old, new, RunState::Failed, "worker_lost".to_owned());
    }
    let reason = format!("worker lost ({} of {}): {reason}", new.losses, limits::WORKER_LOSSES_MAX);
    requeue(ctx, status, old, new, 0, reason)
}

/// Marks a run as lost: an at-most-once attempt has started, and its outcome is unknown. A one-shot task counts as failed until the outcome
/// is reported.
fn mark_run_lost<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    status: &mut TaskStatus,
    old: &Run,
    mut new: Run,
    token: AttemptToken,
    reason: &str,
) -> Result<(), StorageFault> {
    new.state = RunState::Lost { token };
    new.reason = format!("{reason}; the start was granted, the outcome is unknown");
    if let Some(child) = &mut new.child {
        // Its parent cannot wait for ever.
        child.lost_until = Some(end_of_grace(status, ctx.now()));
        ctx.set_run(new.id, Some(old), Some(&new))?;
        ctx.release_deferred_child(status, &new)?;
        return ctx.settle_parent_of(status, &new);
    }
    ctx.set_run(new.id, Some(old), Some(&new))?;
    super::retry::insert_sorted(&mut status.lost, new.id.number);
    if status.shows_health(old) {
        status.recent.failing_since.get_or_insert(ctx.now());
        ctx.record_health(status, &new)?;
    }
    status.remove_live_run(new.id.number);
    ctx.release_next_deferred_run(status, new.id.task)?;
    if status.lost.len() > limits::LOST_RUNS_MAX {
        let oldest = RunId { number: status.lost[0], ..new.id };
        if let Some(run) = ctx.find_run(oldest)? {
            let reason = "lost, and no result was reported".to_owned();
            ctx.end_run(status, &run, run.clone(), RunState::Failed, reason)?;
        }
    }
    ctx.update_task_state(status, Some(new.state));
    Ok(())
}

/// Requeues a run that its worker did not and will not start. This uses up no try. With `reconcile` it also applies to lost runs. The
/// worker's journal must not have lost the record of the start.
pub(super) fn requeue_unstarted_run<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    report: &AttemptReport,
    reason: &str,
    reconcile: bool,
) -> Result<Reply, HandlerError> {
    // A run that was cancelled ends here, and many tasks may follow it.
    ctx.require_entry_capacity()?;
    let (id, token) = (report.run, report.token);
    let session = update_reporting_session(ctx, report.session, report.position)?;
    let Some(old) = ctx.find_run(id)? else {
        return Ok(Reply::Completed { current: false });
    };
    check_assigned_to(&old, token, &session)?;
    let lost = old.state.is_lost();
    if !is_current_attempt(&old, token) || (lost && !reconcile) {
        return Ok(Reply::Completed { current: false });
    }
    let granted_at = find_attempt(&old, token).map_or(0, |attempt| attempt.journal_length);
    if session.position.map_or(0, |position| position.length) < granted_at {
        return Err(Rejection::OtherJournal {
            worker: session.worker,
            problem: format!("is shorter than the {granted_at} records it had when the start was granted"),
        }
        .into());
    }
    let old_status = ctx.status(id.task)?;
    let mut status = old_status.clone();
    let mut new = old.clone();
    end_attempt(&mut new, token, AttemptEnd::Refused);
    new.tries = new.tries.saturating_sub(1);
    let reason = format!("refused by its worker: {}", truncate_reason(reason));
    requeue(ctx, &mut status, &old, new, 0, reason)?;
    ctx.set_status(id.task, Some(&old_status), Some(&status))?;
    Ok(Reply::Completed { current: true })
}
