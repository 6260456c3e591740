//! Ends an attempt, and decides what becomes of its run. An attempt ends when its worker reports a
//! result (`Complete`), declines to start it (`Nack`, `NotStarted`), or is gone ([`reclaim_run`]).
//!
//! An *attempt* is one assignment of a run to a worker, and a *token* identifies it. Only that
//! worker may report on it, and only a report on the run's current attempt decides anything. A
//! *try* is an attempt that counts against the task's limit on tries. Every attempt is counted when
//! it begins, and the try is *refunded* here if the attempt was postponed, declined or interrupted.
//!
//! The result of an attempt carries a [`Verdict`]:
//!
//! | Verdict | Try | What becomes of the run |
//! |---|---|---|
//! | `Success`, `Printed`, `ResultDropped`, `Unverified` | used | It finishes. |
//! | `Failure`, `Retry` | used | It is requeued after a delay, or fails if no try is left. |
//! | `GiveUp` | used | It fails. |
//! | `Terminated` | used | It ends as neither a success nor a failure. |
//! | `Snooze` | refunded | It is requeued after the delay, or fails if it has snoozed too much. |
//! | `Unfit` | refunded | It is requeued for another release. With none left, as `Failure`. |
//! | `Cancelled`, `Abandoned` | depends | See [`EndingAttempt::handle_abort`]. |
//! | `Lost` | depends | See [`EndingAttempt::handle_lost_worker`]. |
//! | `Unknown` | depends | See [`EndingAttempt::handle_unknown_outcome`]. |
//!
//! A *snooze* is the executor's request to be run again later. If the attempt has reached a
//! [step](crate::run::steps) that it must wait for, such as a sleep, a snooze *suspends* the run
//! until that step closes, and a success fails the run.
//!
//! An at-most-once action must not start twice. If it may have started and its outcome is unknown,
//! the run becomes *LOST* instead of being requeued. The attempt then stays current, so that a late
//! report can still settle the run. An action that executes remotely, such as a Kubernetes Job,
//! outlives its worker. Another worker can *reattach* to it, so the loss of the worker only
//! requeues the run. The only further tries of an at-most-once run are those that the code of a job
//! asks for with `Retry`.
//!
//! A run that is being *stopped* (`Run::stopping`), for example because it was cancelled, is never
//! requeued. Where the table says that it is requeued or fails, it ends with its stop reason.

use super::children::end_of_grace;
use super::retry::insert_sorted;
use super::{InitialRunState, end_attempt};
use crate::apply::accounts::room::shrink_report;
use crate::apply::alerts::problems::{record_health, withdraw_loss};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::jobs::end_call;
use crate::apply::jobs::enqueue::is_replaced;
use crate::apply::runs::children::{release_deferred_child, settle_parent_of, state_for_new_child};
use crate::apply::runs::group::{lacks_worker, state_for_due_run};
use crate::apply::runs::overlap::{defer_if_overlapping, place_run, release_next_deferred_run};
use crate::apply::runs::rate::hold_group;
use crate::apply::runs::{end_run, stop_run, update_task_state};
use crate::apply::workers::worker::update_reporting_session;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::LedgerLineContent;
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::jobs::ReleaseId;
use crate::limits;
use crate::run::WaitReason::{Deferred, Delayed, Ready};
use crate::run::reason::{Cause, RequeueReason, RunReason, StopReason};
use crate::run::steps::RoomWait;
use crate::run::{Attempt, AttemptEnd, Run, RunResult, RunState, Verdict, truncate_reason};
use crate::tables::Key;
use crate::task::{TaskState, TaskStatus};
use crate::time::Timestamp;
use crate::workers::session::{JournalPosition, Session};

/// The delay of a requeued run that is due at once. Such a run skips the state `Delayed`, and
/// normally keeps its place in its concurrency group.
const NO_DELAY: u64 = 0;

/// The delay of a requeued run that need not wait, but must pass through the state `Delayed`. There
/// it gives up its place in its concurrency group, and a call goes on to its job's backlog.
const REENTRY_DELAY_MS: u64 = 1;

/// A worker's report about an attempt.
pub(crate) struct AttemptReport {
    pub(crate) run: RunId,
    pub(crate) token: AttemptToken,
    pub(crate) session: SessionId,
    pub(crate) position: Option<JournalPosition>,
}

/// Handles `Complete`. The result of the run's current attempt decides what happens to the run. The
/// result of an earlier attempt is only recorded as stale.
pub(crate) fn complete(
    ctx: &mut ApplyContext<'_>,
    report: &AttemptReport,
    result: &RunResult,
) -> Result<Reply, HandlerError> {
    // Check that the log entry has room for more changes, because ending a run can update many
    // downstream tasks.
    ctx.require_entry_capacity()?;

    let id = report.run;
    let token = report.token;
    let session = update_reporting_session(ctx, report.session, report.position)?;
    let Some(old) = ctx.find_run(id)? else {
        // Retention has already deleted the run, so only count the report as stale.
        ctx.meta.stale_reports += 1;
        return Ok(Reply::Completed { current: false });
    };
    check_assigned_to(&old, token, &session)?;

    // Ignore a second report on the same attempt, with one exception. If the first report had no
    // outcome and left the run LOST, the attempt is still current, and a report with an outcome
    // settles the run.
    let current = is_current_attempt(&old, token);
    let is_repeated = find_attempt(&old, token).is_some_and(|attempt| attempt.is_reported);
    if is_repeated && (!current || lacks_outcome(result)) {
        return Ok(Reply::Completed { current });
    }

    let shrunk_result = shrink_report(ctx, &old, result)?;
    let result = shrunk_result.as_ref().unwrap_or(result);

    if current {
        with_ending_attempt(ctx, &old, token, |attempt| attempt.complete(result, &session))?;
    } else {
        ctx.change_status(id.task, |ctx, status| {
            record_stale_report(ctx, status, &old, token, &session, result)
        })?;
    }
    Ok(Reply::Completed { current })
}

/// Whether the worker reports that it does not know how the attempt's action has ended.
fn lacks_outcome(result: &RunResult) -> bool {
    matches!(result.verdict, Verdict::Lost { .. } | Verdict::Unknown { .. })
}

/// Returns the cause that a worker has reported with `message`, the reason of its verdict.
fn reported_cause(message: &str, result: &RunResult) -> Cause {
    let message = truncate_reason(message).to_owned();
    match &result.error {
        Some(error) => Cause::Raised { message, error: error.clone() },
        None => Cause::Reported(message),
    }
}

/// Adds the worker's report of the attempt to the run's record.
fn record_result(run: &mut Run, token: AttemptToken, result: &RunResult) {
    if let Some(attempt) = run.attempts.iter_mut().rev().find(|attempt| attempt.token == token) {
        attempt.is_reported = true;
        attempt.usage = if lacks_outcome(result) { None } else { result.usage };
    }
    if lacks_outcome(result) {
        // The worker does not know the outcome, for example because it has restarted. In that case
        // the attempt's times and output are unknown too, so do not record them.
        return;
    }

    run.times.started_at = Some(result.started_at);
    run.times.ran_ms = u64::try_from(result.ended_at.millis_since(result.started_at)).ok();
    run.exit_code = result.exit_code;

    // After a suspension, the record still has the earlier output.
    run.output_tail.extend_from_slice(&result.output_tail);
    let excess = run.output_tail.len().saturating_sub(limits::OUTPUT_TAIL_BYTES_MAX);
    run.output_tail.drain(..excess);

    // If a failed attempt reports no result, keep the earlier result for the next attempt.
    if result.verdict.is_success() || !result.result.is_empty() {
        let length = result.result.len().min(limits::RESULT_BYTES_MAX);
        run.result = result.result[..length].to_vec();
    }
}

/// Whether `token` identifies the run's current attempt. For a LOST run, the lost attempt is still
/// current, so its late report counts.
fn is_current_attempt(run: &Run, token: AttemptToken) -> bool {
    match run.state {
        RunState::Lost { token: lost, .. } => lost == token,
        state => state.current_attempt_and_session().is_some_and(|(held, _)| held == token),
    }
}

fn find_attempt(run: &Run, token: AttemptToken) -> Option<&Attempt> {
    run.attempts.iter().rev().find(|attempt| attempt.token == token)
}

/// Whether another worker can reattach to the attempt's running action, such as a Kubernetes Job.
fn can_other_worker_reattach(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| attempt.can_reattach)
}

/// Checks that the attempt was assigned to the worker that reports it. The check also passes if the
/// attempt is so old that the run no longer lists it. That exception is harmless, because a report
/// about such an attempt is only counted as stale.
fn check_assigned_to(run: &Run, token: AttemptToken, session: &Session) -> Result<(), Rejection> {
    let is_assigned = match find_attempt(run, token) {
        Some(attempt) => attempt.journal == session.journal,
        None => {
            let attempts_count = usize::try_from(run.attempts_count).unwrap_or(usize::MAX);
            let has_dropped_attempts = attempts_count > run.attempts.len();
            has_dropped_attempts && run.attempts.first().is_none_or(|oldest| token < oldest.token)
        }
    };

    if is_assigned && session.namespaces.allows(&run.namespace) {
        return Ok(());
    }
    Err(Rejection::NotYours { run: run.id, token, worker: session.worker.clone() })
}

/// Records a report whose attempt token is outdated. If the same report arrives again, it is not
/// recorded twice. The caller must store `status`.
fn record_stale_report(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    token: AttemptToken,
    session: &Session,
    result: &RunResult,
) -> Result<(), StorageFault> {
    // Skip a report that is already recorded. Also skip it if another worker can reattach to the
    // attempt. In that case both workers report on the same execution, so nothing has run twice.
    if is_result_recorded(old, token) || can_other_worker_reattach(old, token) {
        return Ok(());
    }

    ctx.meta.stale_reports += 1;
    let mut new = old.clone();
    new.stale_reports = new.stale_reports.saturating_add(1);
    let has_crashed = lacks_outcome(result)
        || matches!(result.verdict, Verdict::Abandoned { stopping: false, .. });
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
    ctx.append_ledger_line(old.id.task, status, fact)?;
    Ok(())
}

/// Whether the run has already recorded a worker's result for this attempt.
pub(crate) fn is_result_recorded(run: &Run, token: AttemptToken) -> bool {
    find_attempt(run, token).is_some_and(|attempt| {
        !matches!(
            attempt.ended,
            None | Some(AttemptEnd::WorkerLost | AttemptEnd::Refused | AttemptEnd::Resolved)
        )
    })
}

/// Handles `Nack` and `NotStarted`, with which a worker reports that it has not started an attempt
/// and never will. The try is refunded, and the run is requeued unless it must get no further
/// attempt ([`EndingAttempt::requeue_or_end`]).
///
/// A LOST run is requeued only if `requeue_if_lost` is set. `NotStarted` sets it, because that
/// report rests on the worker's journal, in which the worker records each start beforehand.
pub(crate) fn requeue_unstarted_run(
    ctx: &mut ApplyContext<'_>,
    report: &AttemptReport,
    reason: &str,
    requeue_if_lost: bool,
) -> Result<Reply, HandlerError> {
    // Check that the log entry has room for more changes. `requeue_or_end` below ends a run that
    // was cancelled in the meantime, and ending a run can update many downstream tasks.
    ctx.require_entry_capacity()?;

    let id = report.run;
    let token = report.token;
    let session = update_reporting_session(ctx, report.session, report.position)?;
    let Some(old) = ctx.find_run(id)? else {
        return Ok(Reply::Completed { current: false });
    };
    check_assigned_to(&old, token, &session)?;

    let stays_lost = old.state.is_lost() && !requeue_if_lost;
    if !is_current_attempt(&old, token) || stays_lost {
        return Ok(Reply::Completed { current: false });
    }

    // When the cluster granted the start, it noted the length of the worker's journal. If the
    // journal is shorter now, it has lost records, perhaps the one of this start. The worker may
    // then have run the action without remembering it, so its report cannot be trusted.
    let length_at_grant = find_attempt(&old, token).map_or(0, |attempt| attempt.journal_length);
    let length_now = session.position.map_or(0, |position| position.length);
    if length_now < length_at_grant {
        let message = format!(
            "is shorter than the {length_at_grant} records it had when the start was granted"
        );
        let worker = session.worker.clone();
        return Err(Rejection::OtherJournal { worker, problem: message }.into());
    }

    with_ending_attempt(ctx, &old, token, |mut attempt| {
        attempt.note_end_and_refund_try(AttemptEnd::Refused);
        let message = truncate_reason(reason).to_owned();
        attempt.requeue_or_end(NO_DELAY, RequeueReason::Refused(message))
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
    with_ending_attempt(ctx, run, token, |attempt| attempt.handle_lost_worker(cause))
}

/// Moves a formerly LOST run back into its task's list of live or deferred runs. The caller must
/// store `status`.
pub(crate) fn restore_lost_run(status: &mut TaskStatus, run: &Run) {
    if run.child.is_some() || run.call.is_some() {
        return;
    }

    let number = run.id.number;
    status.lost.retain(|lost| *lost != number);
    if run.state != RunState::Pending(Deferred) {
        status.add_live_run(run);
    } else if !status.deferred.contains(&number) {
        insert_sorted(&mut status.deferred, number);
    }
}

/// Calls `decide` to end a run's current attempt, and then stores the status of the run's task.
fn with_ending_attempt(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    token: AttemptToken,
    decide: impl FnOnce(EndingAttempt<'_, '_>) -> Result<(), StorageFault>,
) -> Result<(), HandlerError> {
    ctx.change_status(old.id.task, |ctx, status| {
        decide(EndingAttempt { ctx, status, old, new: old.clone(), token })
    })
}

/// Working state for ending a run's current attempt. The methods are of three kinds:
///
/// - `note_*` methods only edit `new`.
/// - `store_*` methods write the run in its next state, and update its task.
/// - The other methods that take `self` by value decide. Each path through them ends in one
///   `store_*` method, or writes the run itself.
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
    /// Records the worker's result, and acts on its verdict.
    fn complete(mut self, result: &RunResult, session: &Session) -> Result<(), StorageFault> {
        record_result(&mut self.new, self.token, result);

        // The attempt has reached a step that it must wait for, and was told to snooze. If it
        // reports success instead, it has ignored that step, so the run fails. All other verdicts
        // have their usual meaning.
        //
        // A step that was put off for lack of room comes first, because it may be what closes the
        // awaited step.
        let has_put_off_step = matches!(self.old.room_wait(), Some(RoomWait::ForStep(_)));
        if !has_put_off_step && let Some((wakes_at, name)) = self.old.awaited_step() {
            if matches!(result.verdict, Verdict::Snooze { .. }) {
                return self.suspend(name, wakes_at);
            }
            if result.verdict.is_success() {
                self.note_end(AttemptEnd::Failure);
                return self.store_failed_run(RunReason::StepIgnored(name.clone()));
            }
        }

        // The same holds for an attempt that was told to wait for room, except that it may succeed
        // if all its steps are stored.
        if let Some(room_wait) = self.old.room_wait() {
            if matches!(result.verdict, Verdict::Snooze { .. }) {
                self.note_end_and_refund_try(AttemptEnd::Suspended);
                return self.requeue_or_end(limits::DURATION_MS_MAX, RequeueReason::AwaitsRoom);
            }
            if let RoomWait::ForStep(name) = room_wait
                && result.verdict.is_success()
            {
                self.note_end(AttemptEnd::Failure);
                return self.store_failed_run(RunReason::StepIgnored(name.clone()));
            }
        }

        // The cluster has asked the worker to stop the run, and the attempt was aborted. The stop
        // is then complete, whether the worker has obeyed or has aborted for a reason of its own.
        if let Some(stop) = self.old.stopping
            && matches!(result.verdict, Verdict::Cancelled | Verdict::Abandoned { .. })
        {
            self.note_end(AttemptEnd::Cancelled);
            return self.store_stopped_run(stop);
        }

        self.apply_verdict(result, session)
    }

    /// Ends the attempt in the way that its verdict asks for. The module's header has the table.
    fn apply_verdict(mut self, result: &RunResult, session: &Session) -> Result<(), StorageFault> {
        let cause = |message| reported_cause(message, result);
        match &result.verdict {
            Verdict::Success => {
                self.note_end(AttemptEnd::Success);
                self.set_aside_large_result(&result.result);
                self.store_ended_run(RunState::Finished, RunReason::None)
            }
            Verdict::Printed => {
                self.note_end(AttemptEnd::Success);
                self.store_ended_run(RunState::Finished, RunReason::Printed)
            }
            Verdict::ResultDropped => {
                self.note_end(AttemptEnd::Success);
                self.store_ended_run(RunState::Finished, RunReason::ResultDropped)
            }
            Verdict::Unverified { has_printed } => {
                self.note_end(AttemptEnd::Success);
                let reason = RunReason::Unverified { has_printed: *has_printed };
                self.store_ended_run(RunState::Finished, reason)
            }
            Verdict::Failure { reason } => self.retry_or_fail(cause(reason), None),
            Verdict::Retry { delay_ms, reason } => {
                self.retry_or_fail(cause(reason), Some(*delay_ms))
            }
            Verdict::Unfit { reason } => self.pass_to_other_release(session, reason, result),
            Verdict::Terminated { reason } => self.handle_termination(reason),
            Verdict::GiveUp { reason } => {
                self.note_end(AttemptEnd::Failure);
                self.store_failed_run(RunReason::Failed(cause(reason)))
            }
            Verdict::Snooze { delay_ms, reason } => {
                // With HTTP status 429 or 503, the delay comes from `Retry-After`. That delay
                // applies to all requests in the run's group, so pause the whole group.
                let is_retry_after = matches!(result.exit_code, Some(429 | 503));
                if is_retry_after && *delay_ms <= self.status.policy.tries.snooze_ms_max {
                    hold_group(self.ctx, self.old, *delay_ms)?;
                }
                self.snooze(*delay_ms, truncate_reason(reason).to_owned())
            }
            Verdict::Cancelled => {
                let is_shutdown = false;
                self.handle_abort(Cause::Killed, is_shutdown)
            }
            Verdict::Abandoned { reason, stopping } => self.handle_abort(cause(reason), *stopping),
            Verdict::Lost { reason } => self.handle_lost_worker(cause(reason)),
            Verdict::Unknown { reason } => self.handle_unknown_outcome(cause(reason)),
        }
    }

    /// Suspends the run until `wakes_at`, to wait for the step `name`. If that time has come
    /// already, the run is requeued without a delay.
    fn suspend(mut self, name: &str, wakes_at: Timestamp) -> Result<(), StorageFault> {
        self.note_end_and_refund_try(AttemptEnd::Suspended);

        let now = self.ctx.now();
        if wakes_at <= now {
            return self.requeue_or_end(NO_DELAY, RequeueReason::Woken(now));
        }
        let delay_ms = wakes_at.millis_since(now).unsigned_abs().min(limits::DURATION_MS_MAX);
        self.requeue_or_end(delay_ms, RequeueReason::Suspended(name.to_owned()))
    }

    /// Ends the run as neither a success nor a failure. A child run counts as skipped.
    fn handle_termination(mut self, message: &str) -> Result<(), StorageFault> {
        self.note_end(AttemptEnd::Cancelled);
        withdraw_loss(self.ctx, self.status, self.old)?;
        if let Some(child) = &mut self.new.child {
            child.is_skipped = true;
        }

        let reason = RunReason::Terminated(truncate_reason(message).to_owned());
        self.store_ended_run(RunState::Terminated, reason)
    }

    /// Gives the result of a call a record of its own if it does not fit into the run's record.
    fn set_aside_large_result(&mut self, result: &[u8]) {
        if result.len() > limits::RESULT_BYTES_MAX
            && let Some(call) = &mut self.new.call
        {
            call.large_result_bytes = result.len() as u64;
            self.new.result = Vec::new();
            self.ctx.put(&Key::LargeResult(self.old.id), &serde_bytes::Bytes::new(result));
        }
    }

    /// Handles a call whose arguments do not fit the function in its worker's release, which is one
    /// version of the application. The call remembers the releases that have refused it, and uses a
    /// try only if no other release is left that might accept it.
    fn pass_to_other_release(
        mut self,
        session: &Session,
        message: &str,
        result: &RunResult,
    ) -> Result<(), StorageFault> {
        let releases = self.status.releases().unwrap_or_default();
        if let Some(call) = &mut self.new.call
            && let Some(worker_release) = ReleaseId::of_worker(&session.labels)
        {
            call.unfit = releases
                .iter()
                .copied()
                .filter(|release| *release == worker_release || call.unfit.contains(release))
                .collect();

            if call.unfit.len() < releases.len() {
                self.note_end_and_refund_try(AttemptEnd::Refused);
                let reason = RequeueReason::Unfit(truncate_reason(message).to_owned());
                // The short delay sends the call through the backlog, so that the number of
                // admitted calls stays bounded.
                return self.requeue_or_end(REENTRY_DELAY_MS, reason);
            }
        }

        self.retry_or_fail(reported_cause(message, result), None)
    }

    fn is_at_most_once(&self) -> bool {
        find_attempt(self.old, self.token).is_some_and(|attempt| attempt.at_most_once)
    }

    fn can_reattach(&self) -> bool {
        can_other_worker_reattach(self.old, self.token)
    }

    fn note_end(&mut self, end: AttemptEnd) {
        end_attempt(&mut self.new, self.token, end);
    }

    /// Notes how the attempt has ended, and takes back the try that was counted when it began.
    fn note_end_and_refund_try(&mut self, end: AttemptEnd) {
        self.note_end(end);
        self.new.tries.count = self.new.tries.count.saturating_sub(1);
    }

    /// Notes how the attempt has ended and refunds its try, so that the next attempt continues the
    /// same try. The attempt's action may still exist remotely. If the run is at-most-once, the
    /// next attempt may only reattach to that action, and must not start the action again.
    fn note_interruption(&mut self, end: AttemptEnd) {
        if self.can_reattach() && self.is_at_most_once() {
            self.new.tries.to_reattach = Some(self.new.tries.count);
        }
        self.note_end_and_refund_try(end);
    }

    fn store_ended_run(self, state: RunState, reason: RunReason) -> Result<(), StorageFault> {
        end_run(self.ctx, self.status, self.old, self.new, state, reason)
    }

    /// Ends the run in the state that belongs to the stop reason.
    fn store_stopped_run(self, stop: StopReason) -> Result<(), StorageFault> {
        self.store_ended_run(stop.end_state(), RunReason::Stopped(stop))
    }

    /// Fails the run. If the run was already being stopped, for example by a cancellation, it ends
    /// with that stop reason instead.
    fn store_failed_run(self, reason: RunReason) -> Result<(), StorageFault> {
        match self.old.stopping {
            Some(stop) => self.store_stopped_run(stop),
            None => self.store_ended_run(RunState::Failed, reason),
        }
    }

    /// Ends the attempt as a failure, and fails the run if it has no try left. Otherwise the next
    /// try starts after `delay_ms`, or after the policy's delay if that is `None`.
    fn retry_or_fail(mut self, cause: Cause, delay_ms: Option<u64>) -> Result<(), StorageFault> {
        self.note_end(AttemptEnd::Failure);
        // Only the code of a job chooses a delay. It thereby says that it may start again.
        let is_asked_for = delay_ms.is_some() && self.status.job.is_some();
        let has_try_left = if is_asked_for {
            self.new.tries_in_round() < self.new.tries_max(self.status)
        } else {
            self.new.has_try_left(self.status)
        };
        if !has_try_left {
            return self.store_failed_run(RunReason::Failed(cause));
        }

        let done = self.new.tries_in_round();
        let max = self.old.tries_max(self.status);
        let is_backoff = delay_ms.is_none();
        let delay_ms = match delay_ms {
            Some(ms) => ms.min(limits::DURATION_MS_MAX),
            None => self.status.policy.tries.delay_after(self.old.id, done),
        };
        self.requeue_or_end(delay_ms, RequeueReason::TryFailed { done, max, cause, is_backoff })
    }

    /// Postpones the run at its executor's request. This uses up no try, but the number of snoozes
    /// and their total time are limited.
    fn snooze(mut self, delay_ms: u64, message: String) -> Result<(), StorageFault> {
        self.note_interruption(AttemptEnd::Snoozed);
        let delay_ms = delay_ms.clamp(limits::SNOOZE_MS_MIN, limits::DURATION_MS_MAX);

        let now = self.ctx.now();
        let count = self.new.snoozes.count.saturating_add(1);
        self.new.snoozes.count = count;
        let since = *self.new.snoozes.since.get_or_insert(now);

        let elapsed_ms = u64::try_from(now.millis_since(since)).unwrap_or(0);
        let total_ms = elapsed_ms.saturating_add(delay_ms);
        let limit_ms = self.status.policy.tries.snooze_ms_max;
        if total_ms > limit_ms || count > limits::SNOOZES_MAX {
            let reason = RunReason::SnoozedTooOften { count, total_ms, limit_ms, message };
            return self.store_failed_run(reason);
        }

        self.requeue_or_end(delay_ms, RequeueReason::Snoozed { delay_ms, message })
    }

    /// Handles an attempt that the worker aborted on its own initiative. The attempt's processes
    /// are gone, and the action has produced no outcome.
    ///
    /// An at-most-once run fails, unless another worker can reattach to its action. Otherwise an
    /// orderly shutdown of the worker only requeues the run, and any other abort is treated like
    /// the loss of the worker.
    fn handle_abort(mut self, cause: Cause, is_shutdown: bool) -> Result<(), StorageFault> {
        if self.is_at_most_once() && !self.can_reattach() {
            // Fail the run, because its at-most-once action has started and must not start again.
            return self.retry_or_fail(cause, None);
        }
        if !is_shutdown {
            return self.handle_lost_worker(cause);
        }

        self.note_interruption(AttemptEnd::WorkerStopped);
        self.requeue_or_end(NO_DELAY, RequeueReason::Interrupted(cause))
    }

    /// Handles the loss of the worker. If another worker can reattach to the action, the action
    /// keeps running, and the run is requeued with its counts of tries and lost workers unchanged.
    /// Otherwise nobody can tell how the action has ended.
    fn handle_lost_worker(mut self, cause: Cause) -> Result<(), StorageFault> {
        if !self.can_reattach() || !matches!(self.old.state, RunState::Running { .. }) {
            return self.handle_unknown_outcome(cause);
        }

        self.note_interruption(AttemptEnd::WorkerLost);
        self.requeue_or_end(NO_DELAY, RequeueReason::AwaitsReattach(cause))
    }

    /// Handles an attempt whose outcome is unknown. The first case that applies decides:
    ///
    /// 1. The run is LOST already. Only its reason changes.
    /// 2. The attempt was still waiting for its *grant*, the cluster's permission to start. It has
    ///    not started, so the run is requeued.
    /// 3. The attempt is at-most-once. The run becomes LOST.
    /// 4. The attempt was *prefetched*: it was sent to a worker without a free slot, and may never
    ///    have started. The run is requeued.
    /// 5. The run may be what kills its workers, so it counts a *loss*. It is requeued, or fails if
    ///    it has reached the limit on losses.
    ///
    /// Cases 2, 4 and 5 refund the try.
    fn handle_unknown_outcome(mut self, cause: Cause) -> Result<(), StorageFault> {
        if self.old.state.is_lost() {
            self.new.reason = RunReason::OutcomeUnknown(cause);
            return self.ctx.update_run(self.old, &self.new);
        }

        let is_granted = matches!(self.old.state, RunState::Running { .. });
        if is_granted && self.is_at_most_once() {
            // Count this attempt as a try, because the worker may have carried out the action and
            // may still report its result.
            self.note_end(AttemptEnd::WorkerLost);
            return self.store_lost_run(cause);
        }

        self.note_end_and_refund_try(AttemptEnd::WorkerLost);
        if !is_granted {
            return self.requeue_or_end(NO_DELAY, RequeueReason::Interrupted(cause));
        }
        if find_attempt(self.old, self.token).is_some_and(|attempt| attempt.is_prefetched) {
            return self.requeue_or_end(NO_DELAY, RequeueReason::PrefetchLost(cause));
        }

        self.new.tries.losses += 1;
        let losses = self.new.tries.losses;
        if losses >= limits::WORKER_LOSSES_MAX {
            return self.store_failed_run(RunReason::WorkerLost);
        }
        self.requeue_or_end(NO_DELAY, RequeueReason::AttemptLost(losses, cause))
    }

    /// Requeues the run, so that its next attempt can start after `delay_ms`. The run ends instead
    /// if it is being stopped, if its task was dequeued, or if a later call has replaced it.
    fn requeue_or_end(
        mut self,
        mut delay_ms: u64,
        reason: RequeueReason,
    ) -> Result<(), StorageFault> {
        if let Some(stop) = self.old.stopping {
            return self.store_stopped_run(stop);
        }
        if self.status.state == TaskState::Terminated {
            // Terminate the run, because a dequeued task must not start new attempts.
            return self.store_ended_run(RunState::Terminated, RunReason::Dequeued(reason));
        }
        if is_replaced(self.ctx, self.old)? {
            return self.store_stopped_run(StopReason::Replaced);
        }

        // The next attempt normally gets the task's current policies. But if the action may still
        // be running remotely, keep the run's queue and placement, because the next worker must be
        // able to reattach to the action.
        let is_running_remotely =
            delay_ms == NO_DELAY && self.new.attempts.last().is_some_and(|last| last.can_reattach);
        if self.new.child.is_none() && !is_running_remotely {
            self.new.adopt_policy(self.status);
        }
        if self.new.policy.group != self.old.policy.group {
            // The run has moved to another concurrency group. Force a short delay, because delaying
            // the run frees its place in the old group.
            delay_ms = delay_ms.max(REENTRY_DELAY_MS);
        }

        self.store_requeued_run(delay_ms, reason)
    }

    /// Stores the run as pending, and updates its task's lists of runs.
    fn store_requeued_run(self, delay_ms: u64, reason: RequeueReason) -> Result<(), StorageFault> {
        let Self { ctx, status, old, mut new, .. } = self;
        let task = new.id.task;
        let was_lost = old.state.is_lost();
        let is_delayed = delay_ms != NO_DELAY;

        let is_deferred = if was_lost {
            // Apply the overlap policy again, because other runs may have started while this run
            // was LOST.
            place_run(ctx, task, status, &new.origin)? == InitialRunState::Deferred
        } else if is_delayed {
            false
        } else {
            defer_if_overlapping(ctx, status, &mut new)?
        };

        // Backfill runs take turns (see `overlap`). A LOST one has given up its turn, and must
        // queue for it again when its delay ends.
        let takes_turns = new.child.is_none() && new.origin.yields();
        new.has_lost_turn = was_lost && is_delayed && takes_turns;
        new.state = if is_delayed {
            new.delayed_since = Some(ctx.now());
            let until = ctx.now().later_by(delay_ms);
            RunState::Pending(Delayed { until })
        } else {
            state_without_delay(ctx, status, old, &new, is_deferred)?
        };
        new.reason = RunReason::Requeued(reason);
        ctx.update_run(old, &new)?;

        if was_lost {
            restore_lost_run(status, &new);
            update_task_state(ctx, status, None);
        }
        // If this run belongs to a backfill and is delayed now, a deferred regular run may overtake
        // it.
        release_next_deferred_run(ctx, status, task)
    }

    /// Marks the run as lost: an at-most-once attempt has started, and its outcome is unknown. A
    /// one-shot task counts as failed until the outcome is reported.
    fn store_lost_run(self, cause: Cause) -> Result<(), StorageFault> {
        let Self { ctx, status, old, mut new, token } = self;
        new.state = RunState::Lost { token };
        new.reason = RunReason::Lost(cause);

        if new.call.is_some() {
            return end_call(ctx, status, old, new);
        }
        if let Some(child) = &mut new.child {
            // A LOST child fails after the grace period, so that its parent can end.
            child.lost_until = Some(end_of_grace(status, ctx.now()));
            ctx.update_run(old, &new)?;
            release_deferred_child(ctx, status, &new)?;
            return settle_parent_of(ctx, status, &new);
        }

        ctx.update_run(old, &new)?;
        insert_sorted(&mut status.lost, new.id.number);
        if status.shows_health(old) {
            status.recent.failing_since.get_or_insert(ctx.now());
            record_health(ctx, status, &new)?;
        }

        status.remove_live_run(new.id.number);
        release_next_deferred_run(ctx, status, new.id.task)?;

        // If the task has too many LOST runs, give up on the oldest.
        if status.lost.len() > limits::LOST_RUNS_MAX {
            let oldest = RunId { number: status.lost[0], ..new.id };
            if let Some(run) = ctx.find_run(oldest)? {
                stop_run(ctx, status, &run, StopReason::NeverReported)?;
            }
        }

        update_task_state(ctx, status, Some(new.state));
        Ok(())
    }
}

/// Returns the state of a run that is requeued without a delay.
fn state_without_delay(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    old: &Run,
    new: &Run,
    is_deferred: bool,
) -> Result<RunState, StorageFault> {
    if new.child.is_some() {
        if old.state.is_lost() {
            return state_for_new_child(ctx, status, new);
        }
        // Compute the state again, because a child run is bound to one worker, which may be gone by
        // now.
        return state_for_due_run(ctx, status, new);
    }
    if is_deferred {
        return Ok(RunState::Pending(Deferred));
    }

    // The run can be ready at once if it still holds its place in the concurrency group. A call
    // must be admitted again, under the present limits of its group key.
    let keeps_place = new.call.is_none() && old.state.uses_capacity();
    if keeps_place && status.pause.is_none() && !lacks_worker(ctx, new)? {
        return Ok(RunState::Pending(Ready));
    }
    state_for_due_run(ctx, status, new)
}
