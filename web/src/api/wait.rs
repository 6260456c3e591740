//! Waiting for the end of a task or run.

use std::time::Duration;

use sched_core::Rejection;
use sched_document::request;
use sched_proto::convert::is_retryable;
use sched_proto::limits::WAIT_MS_MAX;
use sched_proto::v1::WaitRequest;
use sched_proto::v1::wait_request::Subject;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::route::ParsedRequest;
use crate::error::HttpError;

/// Maximum time that one request may wait. Proxies often time out sooner than this.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// Delay before a request is repeated after a retryable error.
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Deserialize, JsonSchema)]
pub(super) struct WaitQuery {
    /// Maximum time to wait for the task or run to end, such as 30s; at most 10m
    wait: Option<request::Duration>,
}

impl WaitQuery {
    /// Waits until the task or run `subject` has ended, or the time in the `wait` parameter has
    /// passed. Returns at once if the request has no such parameter. The wait continues across a
    /// change of leader.
    pub(super) async fn until_ended(
        &self,
        input: &ParsedRequest,
        subject: Subject,
    ) -> Result<(), HttpError> {
        let Some(wait) = self.wait else {
            return Ok(());
        };
        let timeout = Duration::from_millis(wait.ms);
        if timeout > WAIT_MAX {
            return Err(Rejection::invalid("wait", "is longer than 10m; ask again instead").into());
        }

        let deadline = Instant::now() + timeout;
        // The node limits one `Wait` request to `WAIT_MS_MAX`, so a longer wait takes several.
        // Reaching the deadline is not an error: the caller then reads the state as it is.
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let remaining_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
            let is_last_request = remaining.is_zero();

            let request = WaitRequest {
                subject: Some(subject.clone()),
                timeout_ms: remaining_ms.min(WAIT_MS_MAX),
            };
            match input.call_grpc(request).await {
                Ok(reply) if reply.ended || is_last_request => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    if is_last_request || !is_retryable(error.failure.kind()) {
                        return Err(error);
                    }
                    sleep(RETRY_DELAY.min(remaining)).await;
                }
            }
        }
    }
}
