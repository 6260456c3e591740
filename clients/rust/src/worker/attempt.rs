//! Runs one attempt: calls the handler, enforces its limits, and returns its result.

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
    let mut work = JoinSet::new();
    work.spawn(async move { handler(assignment).await });
    let mut ended = tokio::select! {
        // Poll the handler first, so that a finished handler is never aborted.
        biased;
        ended = work.join_next() => ended,
        () = wait_until_overdue(&stopper, &output, limits) => None,
    };
    let mut left_behind = false;
    if ended.is_none() {
        work.abort_all();
        match timeout(HANDLER_ABORT_TIMEOUT, work.join_next()).await {
            // The handler may have finished just before the abort.
            Ok(late) => ended = late,
            Err(_) => {
                tracing::warn!(
                    %run,
                    attempt = %token,
                    "a handler blocks its thread: its attempt is over, it is not"
                );
                left_behind = true;
                work.detach_all();
            }
        }
    }
    let returned = ended.and_then(|ended| join_result_to_handler_result(ended, run, token));
    let (verdict, result) = decide_verdict(returned, stopper.cause(), left_behind);
    output.send_modify(|output| output.buffer.end());
    let output_tail = output.borrow().buffer.tail(OUTPUT_TAIL_BYTES_MAX).to_vec();
    RunResult { output_tail, result, ..RunResult::new(verdict, started_at, clock::wall_time()) }
}

/// Converts the outcome of a handler's tokio task to a handler result. Returns `None` if the task
/// was aborted.
fn join_result_to_handler_result(
    ended: Result<HandlerResult, JoinError>,
    run: RunId,
    token: AttemptToken,
) -> Option<HandlerResult> {
    match ended {
        Ok(returned) => Some(returned),
        Err(error) if error.is_cancelled() => None,
        Err(error) => {
            tracing::error!(%run, attempt = %token, "a handler panicked");
            let panic = error.into_panic();
            Some(HandlerResult::Failed(format!("the handler panicked: {}", panic_message(&*panic))))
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
    let over = async {
        let limit = limits.time?;
        sleep(limit).await;
        Some(StopCause::TimeLimit(limit))
    };
    let silent = async {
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
        Some(cause) = over => cause,
        Some(cause) = silent => cause,
        else => std::future::pending().await,
    }
}

/// Returns the attempt's verdict and result bytes. The verdict comes from the handler's return
/// value. If the handler did not return, the verdict depends on why the attempt was stopped
/// (`cause`).
fn decide_verdict(
    returned: Option<HandlerResult>,
    cause: Option<StopCause>,
    left_behind: bool,
) -> (Verdict, Vec<u8>) {
    let verdict = match returned {
        Some(HandlerResult::Done(result)) => {
            return (Verdict::Success, storable_result(result, RESULT_BYTES_MAX));
        }
        Some(HandlerResult::Failed(reason)) => Verdict::Failure { reason },
        Some(HandlerResult::GiveUp(reason)) => Verdict::GiveUp { reason },
        Some(HandlerResult::Snooze { delay, reason }) => Verdict::Snooze {
            delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
            reason,
        },
        None => {
            let mut verdict = cause.unwrap_or(StopCause::Cancelled).verdict();
            if let Verdict::Failure { reason } | Verdict::Abandoned { reason, .. } = &mut verdict
                && left_behind
            {
                reason.push_str("; it blocks its thread and was left behind");
            }
            verdict
        }
    };
    (verdict, Vec::new())
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("without a message")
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
