//! `Complete`, `Nack` and `NotStarted`: ends an attempt, if the worker that holds it reports its current token.

use super::children::end_of_grace;
use super::{InitialRunState, end_attempt};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::workers::worker::update_reporting_session;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::LedgerLineContent;
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::limits;
use crate::run::WaitReason::{Deferred, Delayed, Ready};
use crate::run::reason::{Cause, RequeueReason, RunReason, StopReason};
use crate::run::{Attempt, AttemptEnd, Run, RunResult, RunState, Verdict, truncate_reason};
use crate::task::{TaskState, TaskStatus};
use crate::workers::session::{JournalPosition, Session};

/// A worker's report about an attempt.
pub(crate) struct AttemptReport {
    pub(crate) run: RunId,
    pub(crate) token: AttemptToken,
    pub(crate) session: SessionId,
    pub(crate) position: Option<JournalPosition>,
}

pub(crate) fn complete(
    ctx: &mut ApplyContext<'_>,
    report: &AttemptReport,
    result: &RunResult,
) -> Result<Reply, HandlerError> {
    // The end of a run can change many downstream tasks, so the entry needs capacity for that.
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
    // Ignore a repeated report, unless it tells the outcome of a LOST run.
    if find_attempt(&old, token).is_some_and(|attempt| attempt.is_reported) && (!current || is_unknown(result)) {
        return Ok(Reply::Completed { current });
    }
    if current {
        with_ending_attempt(ctx, &old, token, |attempt| attempt.complete(result))?;
    } else {
        ctx.change_status(id.task, |ctx, status| record_stale_report(ctx, status, &old, token, &session, result))?;
    }
    Ok(Reply::Completed { current })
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
    // If a failed attempt reports no result, keep the earlier result for the next attempt.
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

/// Whether another worker can reattach to the action of an attempt.
fn can_other_worker_reattach(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| attempt.can_reattach)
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
fn record_stale_report(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    token: AttemptToken,
    session: &Session,
    result: &RunResult,
) -> Result<(), StorageFault> {
    // If another worker has reattached, both report the same action, so nothing has run twice.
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
    ctx.update_run(old, &new)?;
    let fact = LedgerLineContent::StaleReport {
        run: old.id,
        token,
        worker: session.worker.clone(),
        verdict: result.verdict.clone(),
    };
    ctx.append_ledger_line(old.id.task, status, fact);
    Ok(())
}

/// Whether the record of the run contains the reported end of an attempt.
pub(crate) fn is_result_recorded(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| {
        !matches!(attempt.ended, None | Some(AttemptEnd::WorkerLost | AttemptEnd::Refused | AttemptEnd::Resolved))
    })
}

/// Requeues a run that its worker did not and will not start. This uses up no try. With `reconcile` it also applies to lost runs. The
/// worker's journal must not have lost the record of the start.
pub(crate) fn requeue_unstarted_run(
    ctx: &mut ApplyContext<'_>,
    report: &AttemptReport,
    reason: &str,
    reconcile: bool,
) -> Result<Reply, HandlerError> {
    // A run that was cancelled ends here, which can change many downstream tasks.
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
    with_ending_attempt(ctx, &old, token, |mut attempt| {
        attempt.end_without_try(AttemptEnd::Refused);
        attempt.requeue(0, RequeueReason::Refused(truncate_reason(reason).to_owned()))
    })?;
    Ok(Reply::Completed { current: true })
}

/// Takes a run back from a worker that has left, or whose lease has expired.
pub(crate) fn reclaim_run(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    token: AttemptToken,
    cause: Cause,
) -> Result<(), HandlerError> {
    with_ending_attempt(ctx, run, token, |attempt| attempt.lose_worker(cause))
}

/// Updates the task's lists after a lost run has returned. The caller writes `status`.
pub(crate) fn restore_lost_run(status: &mut TaskStatus, run: &Run) {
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

/// Lets `decide` end the current attempt of a run, and writes the status of its task afterwards.
fn with_ending_attempt(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    token: AttemptToken,
    decide: impl FnOnce(EndingAttempt<'_, '_>) -> Result<(), StorageFault>,
) -> Result<(), HandlerError> {
    ctx.change_status(old.id.task, |ctx, status| decide(EndingAttempt { ctx, status, old, new: old.clone(), token }))
}

/// The current attempt of a run, while its end is applied. Each method that consumes it decides what becomes of the run, and writes the
/// run.
struct EndingAttempt<'a, 'c> {
    ctx: &'a mut ApplyContext<'c>,
    status: &'a mut TaskStatus,
    /// The run as it is stored.
    old: &'a Run,
    /// The run as it will be stored.
    new: Run,
    token: AttemptToken,
}

impl EndingAttempt<'_, '_> {
    fn complete(mut self, result: &RunResult) -> Result<(), StorageFault> {
        record_result(&mut self.new, self.token, result);
        let reported = |message| Cause::Reported(truncate_reason(message).to_owned());
        match (&result.verdict, self.old.stopping) {
            (Verdict::Success, _) => {
                self.end(AttemptEnd::Success);
                self.end_run(RunState::Finished, RunReason::None)
            }
            (Verdict::Failure { reason }, _) => self.fail_try(reported(reason)),
            (Verdict::GiveUp { reason }, _) => {
                self.end(AttemptEnd::Failure);
                self.fail_run(RunReason::Failed(reported(reason)))
            }
            (Verdict::Snooze { delay_ms, reason }, _) => {
                // With these HTTP statuses the delay is a `Retry-After`, which concerns all requests of the group.
                if matches!(result.exit_code, Some(429 | 503)) && *delay_ms <= self.status.policy.tries.snooze_ms_max {
                    self.ctx.hold_group(self.old, *delay_ms)?;
                }
                self.snooze(*delay_ms, truncate_reason(reason).to_owned())
            }
            (Verdict::Cancelled | Verdict::Abandoned { .. }, Some(stop)) => {
                self.end(AttemptEnd::Cancelled);
                self.stop_run(stop)
            }
            (Verdict::Cancelled, None) => self.abandon(Cause::Killed, false),
            (Verdict::Abandoned { reason, stopping }, None) => self.abandon(reported(reason), *stopping),
            (Verdict::Lost { reason }, _) => self.lose_worker(reported(reason)),
            (Verdict::Unknown { reason }, _) => self.lose_outcome(reported(reason)),
        }
    }

    fn is_at_most_once(&self) -> bool {
        find_attempt(self.old, self.token).is_some_and(|attempt| attempt.at_most_once)
    }

    fn can_reattach(&self) -> bool {
        can_other_worker_reattach(self.old, self.token)
    }

    fn end(&mut self, end: AttemptEnd) {
        end_attempt(&mut self.new, self.token, end);
    }

    /// Ends the attempt, and gives the run its try back.
    fn end_without_try(&mut self, end: AttemptEnd) {
        self.end(end);
        self.new.tries = self.new.tries.saturating_sub(1);
    }

    /// Ends an attempt whose try goes on in the next one. Its action may exist, so an at-most-once action must not be started again.
    fn interrupt(&mut self, end: AttemptEnd) {
        if self.can_reattach() && self.is_at_most_once() {
            self.new.reattach_try = Some(self.new.tries);
        }
        self.end_without_try(end);
    }

    fn end_run(self, state: RunState, reason: RunReason) -> Result<(), StorageFault> {
        self.ctx.end_run(self.status, self.old, self.new, state, reason)
    }

    fn stop_run(self, stop: StopReason) -> Result<(), StorageFault> {
        self.end_run(stop.end_state(), RunReason::Stopped(stop))
    }

    /// Fails the run. If the cluster was stopping it, that is the reason for its end instead.
    fn fail_run(self, reason: RunReason) -> Result<(), StorageFault> {
        match self.old.stopping {
            Some(stop) => self.stop_run(stop),
            None => self.end_run(RunState::Failed, reason),
        }
    }

    fn fail_try(mut self, cause: Cause) -> Result<(), StorageFault> {
        self.end(AttemptEnd::Failure);
        let policy = self.status.policy.tries;
        let done = self.new.tries.saturating_sub(self.new.tries_before.unwrap_or(0));
        if done >= policy.max || self.is_at_most_once() {
            return self.fail_run(RunReason::Failed(cause));
        }
        let delay_ms = policy.delay_after(self.old.id, done);
        self.requeue(delay_ms, RequeueReason::TryFailed { done, max: policy.max, cause })
    }

    /// Postpones the run at its executor's request. This uses up no try, but the number of snoozes and their total time are limited.
    fn snooze(mut self, delay_ms: u64, message: String) -> Result<(), StorageFault> {
        self.interrupt(AttemptEnd::Snoozed);
        let count = self.new.snoozes.saturating_add(1);
        self.new.snoozes = count;
        let delay_ms = delay_ms.clamp(limits::SNOOZE_MS_MIN, limits::DURATION_MS_MAX);
        let now = self.ctx.now();
        let since = *self.new.snoozed_since.get_or_insert(now);
        let limit_ms = self.status.policy.tries.snooze_ms_max;
        let total_ms = u64::try_from(now.millis_since(since)).unwrap_or(0).saturating_add(delay_ms);
        if total_ms > limit_ms || count > limits::SNOOZES_MAX {
            return self.fail_run(RunReason::SnoozedTooOften { count, total_ms, limit_ms, message });
        }
        self.requeue(delay_ms, RequeueReason::Snoozed { delay_ms, message })
    }

    /// Handles an attempt that its worker ended by itself. No process is left, and the task itself has no outcome.
    fn abandon(mut self, cause: Cause, is_shutdown: bool) -> Result<(), StorageFault> {
        if self.is_at_most_once() && !self.can_reattach() {
            // The action has started and must not start again.
            return self.fail_try(cause);
        }
        if !is_shutdown {
            return self.lose_worker(cause);
        }
        self.interrupt(AttemptEnd::WorkerStopped);
        self.requeue(0, RequeueReason::Interrupted(cause))
    }

    /// Handles the loss of the worker. If another worker can reattach to the action, the action goes on, and the run has lost nothing.
    fn lose_worker(mut self, cause: Cause) -> Result<(), StorageFault> {
        if !self.can_reattach() || !matches!(self.old.state, RunState::Running { .. }) {
            return self.lose_outcome(cause);
        }
        self.interrupt(AttemptEnd::WorkerLost);
        self.requeue(0, RequeueReason::AwaitsReattach(cause))
    }

    /// Handles an attempt whose outcome is unknown. Losses are counted and limited apart from tries.
    fn lose_outcome(mut self, cause: Cause) -> Result<(), StorageFault> {
        if self.old.state.is_lost() {
            self.new.reason = RunReason::OutcomeUnknown(cause);
            return self.ctx.update_run(self.old, &self.new);
        }
        let is_granted = matches!(self.old.state, RunState::Running { .. });
        if is_granted && self.is_at_most_once() {
            // This uses up the try: the action may have been carried out, and may still be reported.
            self.end(AttemptEnd::WorkerLost);
            return self.mark_run_lost(cause);
        }
        self.end_without_try(AttemptEnd::WorkerLost);
        if !is_granted {
            return self.requeue(0, RequeueReason::Interrupted(cause));
        }
        if find_attempt(self.old, self.token).is_some_and(|attempt| attempt.is_prefetched) {
            return self.requeue(0, RequeueReason::PrefetchLost(cause));
        }
        self.new.losses += 1;
        match self.new.losses {
            limits::WORKER_LOSSES_MAX.. => self.fail_run(RunReason::WorkerLost),
            losses => self.requeue(0, RequeueReason::AttemptLost(losses, cause)),
        }
    }

    /// Lets the run wait for another attempt, after a delay.
    fn requeue(self, delay_ms: u64, reason: RequeueReason) -> Result<(), StorageFault> {
        if let Some(stop) = self.old.stopping {
            return self.stop_run(stop);
        }
        if self.status.state == TaskState::Terminated {
            // A dequeued task's run may finish, but not start again.
            return self.end_run(RunState::Terminated, RunReason::Dequeued(reason));
        }
        let Self { ctx, status, old, mut new, .. } = self;
        let mut delay = i64::try_from(delay_ms).unwrap_or(i64::MAX);
        // An action that goes on needs a worker that can reattach to it, so the run keeps its queue and placement.
        let goes_on = delay == 0 && new.attempts.last().is_some_and(|last| last.can_reattach);
        if new.child.is_none() && !goes_on {
            new.adopt_policy(status);
        }
        if new.policy.group != old.policy.group {
            // The delay frees the capacity of its old group.
            delay = delay.max(1);
        }
        let until = ctx.now().plus_millis(delay);
        let (task, was_lost) = (new.id.task, old.state.is_lost());
        let is_deferred = if was_lost {
            // The lost run no longer counts towards limits, and other runs may have taken its place.
            ctx.place_run(task, status, &new.origin)? == InitialRunState::Deferred
        } else {
            delay == 0 && ctx.defer_if_overlapping(status, &mut new)?
        };
        new.has_lost_turn = was_lost && delay > 0 && new.child.is_none() && new.origin.yields();
        new.state = match (delay, old.state) {
            (0, RunState::Lost { .. }) if new.child.is_some() => ctx.state_for_new_child(status, &new)?,
            // A child is bound to one worker, which may be gone by now.
            (0, _) if new.child.is_some() => ctx.state_for_due_run(status, &new)?,
            (0, _) if is_deferred => RunState::Pending(Deferred),
            // The run still uses the group capacity it got when it became ready.
            (0, state) if state.uses_capacity() && status.pause.is_none() && !ctx.lacks_worker(&new)? => {
                RunState::Pending(Ready)
            }
            (0, _) => ctx.state_for_due_run(status, &new)?,
            _ => RunState::Pending(Delayed { until }),
        };
        new.reason = RunReason::Requeued(reason);
        ctx.update_run(old, &new)?;
        if was_lost {
            restore_lost_run(status, &new);
            ctx.update_task_state(status, None);
        }
        // If this run belongs to a backfill and is delayed now, a deferred regular run may overtake it.
        ctx.release_next_deferred_run(status, task)
    }

    /// Marks the run as lost: an at-most-once attempt has started, and its outcome is unknown. A one-shot task counts as failed until the
    /// outcome is reported.
    fn mark_run_lost(self, cause: Cause) -> Result<(), StorageFault> {
        let Self { ctx, status, old, mut new, token } = self;
        new.state = RunState::Lost { token };
        new.reason = RunReason::Lost(cause);
        if let Some(child) = &mut new.child {
            // A LOST child fails after the grace period, so that its parent can end.
            child.lost_until = Some(end_of_grace(status, ctx.now()));
            ctx.update_run(old, &new)?;
            ctx.release_deferred_child(status, &new)?;
            return ctx.settle_parent_of(status, &new);
        }
        ctx.update_run(old, &new)?;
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
                ctx.stop_run(status, &run, StopReason::NeverReported)?;
            }
        }
        ctx.update_task_state(status, Some(new.state));
        Ok(())
    }
}
