//! Waiting for the end of a task or run.

use super::parameter::{Kind, Parameter};
use super::route::Input;
use crate::problem::Problem;
use sched_core::Reject;
use sched_proto::convert::is_worth_another_try;
use sched_proto::limits::WAIT_MS_MAX;
use sched_proto::v1::{WaitRequest, wait_request::Subject};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest wait of one request. Proxies often end requests earlier.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Delay before a node that cannot answer is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(250);

pub(super) const WAIT: Parameter = Parameter::new(
    "wait",
    Kind::Duration,
    "Answer when it has ended, at the latest after this time: 30s; at most 10m",
);

/// Waits until the subject has ended, if the request asks for it, for at most the requested time. A change of leader does not end the wait.
pub(super) async fn wait(input: &Input, subject: Subject) -> Result<(), Problem> {
    let Some(most) = input.values.duration(WAIT.name) else {
        return Ok(());
    };
    if most > WAIT_MAX {
        return Err(Reject::invalid(WAIT.name, "is longer than 10m; ask again instead").into());
    }
    let end = Instant::now() + most;
    let mut scheduler = input.scheduler();
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let request = WaitRequest {
            subject: Some(subject.clone()),
            timeout_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX).min(WAIT_MS_MAX),
        };
        match scheduler.wait(request).await.map_err(Problem::from) {
            Ok(reply) if reply.get_ref().ended || left.is_zero() => return Ok(()),
            Ok(_) => {}
            Err(problem) if left.is_zero() || !is_worth_another_try(problem.failure.kind()) => return Err(problem),
            Err(_) => sleep(ASK_AGAIN.min(left)).await,
        }
    }
}
