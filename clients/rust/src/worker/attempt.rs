//! Runs one attempt: calls the handler, enforces its limits, and returns its result.
//!
//! A handler is stopped in stages, each of which is skipped if the handler has ended by then:
//!
//! 1. It is *asked* to stop, by the engine or because it has exceeded a limit.
//! 2. It is *overdue* once its grace period ends or a kill is requested. Its tokio task is then
//!    aborted, which takes effect at its next `await`.
//! 3. It is *left behind* if it blocks its thread for another [`HANDLER_ABORT_TIMEOUT`]. The
//!    attempt is then reported as ended, although the handler still runs.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sched_core::limits::{OUTPUT_TAIL_BYTES_MAX, RESULT_BYTES_MAX};
use sched_core::run::queue::storable_result;
use sched_core::run::{RunResult, Verdict};
use sched_core::{AttemptToken, RunId};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};

use super::assignment::{Assignment, AttemptOutput, HandlerResult};
use super::stop::{StopCause, StopRequester, StopUrgency};
use crate::clock;

/// Time to wait for a handler to end after it was aborted. A handler that still blocks its thread
/// after this time is abandoned.
const HANDLER_ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The function that executes a run.
pub(super) type Handler =
    Arc<dyn Fn(Assignment) -> BoxFuture<'static, HandlerResult> + Send + Sync>;

/// How long a handler may take.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct HandlerTimeLimits {
    /// Time limit of the whole attempt.
    pub(super) time: Option<Duration>,
    /// Maximum time that may pass without a progress report.
    pub(super) progress: Option<Duration>,
    /// Time that the handler gets to end after it is asked to stop.
    pub(super) grace: Duration,
}

/// Runs an attempt to its end. Dropping this future also drops the handler.
pub(super) async fn run(
    handler: Handler,
    assignment: Assignment,
    stopper: StopRequester,
    limits: HandlerTimeLimits,
) -> RunResult {
    let started_at = clock::wall_time();
    let output = assignment.output.clone();
    let run = assignment.run_id();
    let token = assignment.token();

    // Spawn the handler as a separate task, so that its time limit is noticed even if it blocks its
    // thread.
    let mut handler_task = JoinSet::new();
    handler_task.spawn(async move { handler(assignment).await });
    let mut join_result = tokio::select! {
        // Poll the handler first, so that a finished handler is never aborted.
        biased;
        join_result = handler_task.join_next() => join_result,
        () = wait_until_overdue(&stopper, &output, limits) => None,
    };

    // Abort an overdue handler. If it blocks its thread, it can only be left behind.
    let mut left_behind = false;
    if join_result.is_none() {
        handler_task.abort_all();
        match timeout(HANDLER_ABORT_TIMEOUT, handler_task.join_next()).await {
            // The handler may have finished just before the abort.
            Ok(late_result) => join_result = late_result,
            Err(_) => {
                tracing::warn!(
                    %run,
                    attempt = %token,
                    "a handler blocks its thread: its attempt is over, it is not"
                );
                left_behind = true;
                handler_task.detach_all();
            }
        }
    }

    let handler_result =
        join_result.and_then(|result| join_result_to_handler_result(result, run, token));
    let (verdict, result) = decide_verdict(handler_result, stopper.cause(), left_behind);

    output.send_modify(|output| output.buffer.end());
    let output_tail = output.borrow().buffer.tail(OUTPUT_TAIL_BYTES_MAX).to_vec();

    let ended_at = clock::wall_time();
    RunResult { output_tail, result, ..RunResult::new(verdict, started_at, ended_at) }
}

/// Converts the outcome of a handler's tokio task to a handler result. Returns `None` if the task
/// was aborted.
fn join_result_to_handler_result(
    join_result: Result<HandlerResult, JoinError>,
    run: RunId,
    token: AttemptToken,
) -> Option<HandlerResult> {
    match join_result {
        Ok(result) => Some(result),
        Err(error) if error.is_cancelled() => None,
        Err(error) => {
            tracing::error!(%run, attempt = %token, "a handler panicked");
            let panic = error.into_panic();
            let reason = format!("the handler panicked: {}", panic_message(&*panic));
            Some(HandlerResult::Failed(reason))
        }
    }
}

/// Waits until the handler must be aborted. It first waits for a stop request, which comes from a
/// user or from an exceeded limit, and then for the end of the grace period.
async fn wait_until_overdue(
    stopper: &StopRequester,
    output: &watch::Sender<AttemptOutput>,
    limits: HandlerTimeLimits,
) {
    let mut signal = stopper.signal();
    tokio::select! {
        () = signal.requested() => {}
        cause = wait_for_limit(output, limits) => stopper.escalate(StopUrgency::Terminate, cause),
    }

    // Wait for the end of the grace period or a kill request, whichever comes first.
    let _ = timeout(limits.grace, signal.wait_for_urgency(StopUrgency::Kill)).await;
}

/// Waits until the time limit or the progress timeout is reached.
async fn wait_for_limit(
    output: &watch::Sender<AttemptOutput>,
    limits: HandlerTimeLimits,
) -> StopCause {
    // Each future returns `None` at once if its limit is not set.
    let time_limit = async {
        let limit = limits.time?;
        sleep(limit).await;
        Some(StopCause::TimeLimit(limit))
    };

    let progress_timeout = async {
        let limit = limits.progress?;
        let mut silence = Duration::ZERO;
        while silence < limit {
            sleep(limit.saturating_sub(silence)).await;
            silence = output.borrow().progressed_at.map_or(limit, |at| at.elapsed());
        }
        Some(StopCause::NoProgress(limit))
    };

    tokio::select! {
        biased;
        Some(cause) = time_limit => cause,
        Some(cause) = progress_timeout => cause,
        else => std::future::pending().await,
    }
}

/// Returns the attempt's verdict and result bytes. The verdict comes from the handler's return
/// value. If the handler did not return, the verdict depends on why the attempt was stopped
/// (`cause`).
fn decide_verdict(
    handler_result: Option<HandlerResult>,
    cause: Option<StopCause>,
    left_behind: bool,
) -> (Verdict, Vec<u8>) {
    let verdict = match handler_result {
        Some(HandlerResult::Done(result)) => {
            return (Verdict::Success, storable_result(result, RESULT_BYTES_MAX));
        }
        Some(HandlerResult::Failed(reason)) => Verdict::Failure { reason },
        Some(HandlerResult::GiveUp(reason)) => Verdict::GiveUp { reason },
        Some(HandlerResult::Snooze { delay, reason }) => {
            let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
            Verdict::Snooze { delay_ms, reason }
        }
        None => aborted_handler_verdict(cause, left_behind),
    };

    (verdict, Vec::new())
}

/// Returns the verdict for a handler that was stopped before it returned.
fn aborted_handler_verdict(cause: Option<StopCause>, left_behind: bool) -> Verdict {
    let mut verdict = cause.unwrap_or(StopCause::Cancelled).verdict();
    if left_behind
        && let Verdict::Failure { reason } | Verdict::Abandoned { reason, .. } = &mut verdict
    {
        reason.push_str("; it blocks its thread and was left behind");
    }
    verdict
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    if let Some(message) = panic.downcast_ref::<&str>() {
        message
    } else if let Some(message) = panic.downcast_ref::<String>() {
        message.as_str()
    } else {
        "without a message"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_depends_on_handler_result_and_stop_cause() {
        let failure = |reason: &str| Verdict::Failure { reason: reason.into() };
        let limit = StopCause::TimeLimit(Duration::from_millis(5));

        // result, cause -> verdict
        let rows = [
            (Some(HandlerResult::done()), None, Verdict::Success),
            // It finished although it was asked to stop.
            (Some(HandlerResult::done()), Some(StopCause::Cancelled), Verdict::Success),
            (Some(HandlerResult::Failed("x".into())), None, failure("x")),
            (None, Some(StopCause::Cancelled), Verdict::Cancelled),
            (None, Some(limit), failure(&limit.describe())),
            (None, Some(StopCause::Leaving), StopCause::Leaving.verdict()),
        ];
        for (returned, cause, verdict) in rows {
            let shown = format!("{returned:?} {cause:?}");
            assert_eq!(decide_verdict(returned, cause, false).0, verdict, "{shown}");
        }

        let (verdict, result) =
            decide_verdict(Some(HandlerResult::Done(vec![0; 16_385])), None, false);
        assert_eq!(verdict, Verdict::Success);
        assert!(result.starts_with(br#"{"$unstored":"result: has 16385 bytes"#));
    }
}
