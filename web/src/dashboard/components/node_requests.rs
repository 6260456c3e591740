//! Requests to the node that several pages share.

use std::time::Duration;

use sched_core::ids::TaskRef;
use sched_core::text::strip_escape_sequences;
use sched_proto::convert::{is_retryable, to_wire};
use sched_proto::v1::explain_request::Subject;
use sched_proto::v1::{self, RunState};
use tokio::time::Instant;

use super::items::task_ref_by_id;
use super::request::PageRequest;
use crate::error::HttpError;

/// How long to keep retrying a request while the cluster elects a leader.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Bounds for the delay that the node asks for before a retry.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Repeats a request while it fails with a retryable error, up to a deadline.
pub(crate) async fn retry_until<T, F: Future<Output = Result<T, HttpError>>>(
    deadline: Instant,
    send: impl Fn() -> F,
) -> Result<T, HttpError> {
    loop {
        match send().await {
            Err(error) if is_retryable(error.failure.kind()) && Instant::now() < deadline => {
                let delay = Duration::from_millis(error.failure.retry_after_ms);
                tokio::time::sleep(delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
            }
            outcome => return outcome,
        }
    }
}

impl PageRequest {
    /// Fetches a task by id or name. The reply includes the task's ledger, which records events
    /// such as missed starts.
    pub(crate) async fn fetch_task(&self, task: &str) -> Result<v1::GetTaskReply, HttpError> {
        let task_ref = TaskRef::parse(task, self.query.get("namespace"));
        let request = v1::GetTaskRequest { task: Some(to_wire::task_ref(&task_ref)) };
        self.read_local(request).await
    }

    /// Explains a task or run, with times in the viewer's zone.
    pub(crate) async fn explain(&self, subject: Subject) -> Result<Vec<String>, HttpError> {
        let request = v1::ExplainRequest { subject: Some(subject) };
        let lines = self.read_local(request).await?.lines;

        let localized_lines = lines
            .iter()
            .map(|line| self.clock.localize_instants(&strip_escape_sequences(line)))
            .collect();
        Ok(localized_lines)
    }

    /// Returns the newest runs of one task or of all tasks. An empty `states` matches every state.
    pub(crate) async fn fetch_newest_runs(
        &self,
        task: Option<u64>,
        states: &[RunState],
        limit: u32,
    ) -> Result<Vec<v1::Run>, HttpError> {
        let request = v1::ListRunsRequest {
            task: task.and_then(task_ref_by_id),
            states: states.iter().copied().map(i32::from).collect(),
            limit,
            ..v1::ListRunsRequest::default()
        };
        Ok(self.read_local(request).await?.runs)
    }

    /// Returns the run statistics for the minutes in a range of time.
    pub(crate) async fn fetch_minutes(
        &self,
        from: i64,
        to: i64,
    ) -> Result<v1::MinutesReply, HttpError> {
        self.read_local(v1::MinutesRequest { from_unix_ms: from, to_unix_ms: to }).await
    }

    /// Returns one page of workers.
    pub(crate) async fn fetch_workers(
        &self,
        limit: u32,
        cursor: &str,
    ) -> Result<v1::WorkersReply, HttpError> {
        self.read_from_leader(v1::WorkersRequest { limit, cursor: cursor.to_owned() }).await
    }
}
