//! The typed methods of the client.
//!
//! The generic method `Client::call` can send any request. It chooses the time limits based on the
//! API method. Separate methods exist only for common requests, and for operations that need
//! validation or several messages. The `call` module handles retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use sched_core::Timestamp;
use sched_core::api_method::{ApiMethod, ExpectedDuration};
use sched_core::ids::{RunId, TaskRef};
use sched_core::task::validate;
use sched_proto::convert::{failure, status_from_failure, to_wire};
use sched_proto::limits::{PAGE_ITEMS_MAX, WAIT_MS_MAX};
use sched_proto::rpc::{PagedRpc, Stub, UnaryRpc};
use sched_proto::v1;
use sched_proto::v1::wait_request::Subject;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::call::{Options, RequestLimits, RetryingCaller};
use crate::endpoint::{Connection, Service};
use crate::error::ClientError;
use crate::request::{Page, Submission, WaitOutcome, caller_request_key, generate_request_key};

/// Talks to a cluster. Cheap to clone; clones share connections and the leader's address.
///
/// [`call`](Self::call) sends any request. The named methods are for common requests, and for
/// operations that need more than one message. They return the same errors as `call`.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) caller: Arc<RetryingCaller>,
}

mod access;
mod calendars;
mod definitions;
mod maintenance;
mod pages;

impl Client {
    /// Returns the time limits for a request. They depend on the client's options and on whether
    /// the API method is expected to be slow.
    pub(crate) fn limits(&self, method: ApiMethod) -> RequestLimits {
        let Options { deadline, attempt_timeout, .. } = self.caller.options;
        let is_slow = method.length() == ExpectedDuration::Slow;

        RequestLimits {
            deadline,
            attempt_timeout: if is_slow { deadline } else { attempt_timeout },
            poll: Duration::ZERO,
            changes: method.changes_state(),
        }
    }

    /// Sends a request and returns the reply. This works for every API method that does not stream.
    /// If the request has no request key, this method generates a key, so that the cluster executes
    /// the request at most once.
    ///
    /// ```no_run
    /// # async fn example(client: sched_client::Client) -> Result<(), sched_client::ClientError> {
    /// let nodes = client.call(sched_client::v1::NodesRequest {}).await?.nodes;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the cluster rejects the request, or no node responds. The `.proto` files say what
    /// each API method rejects.
    pub async fn call<R: UnaryRpc>(&self, request: R) -> Result<R::Reply, ClientError> {
        self.call_within(self.limits(R::METHOD), request).await
    }

    /// Works like [`call`](Self::call), but with the given time limits.
    async fn call_within<R: UnaryRpc>(
        &self,
        limits: RequestLimits,
        request: R,
    ) -> Result<R::Reply, ClientError> {
        let request = request.with_request_key(generate_request_key);
        let encoded = Bytes::from(request.encode_to_vec());

        let reply = self.call_encoded(limits, R::PATH, encoded).await?;
        R::Reply::decode(reply).map_err(|error| self.caller.protocol_error(error.to_string()))
    }

    /// Sends an encoded request. It is not generic, so the retry logic is compiled only once.
    async fn call_encoded(
        &self,
        limits: RequestLimits,
        path: &'static str,
        request: Bytes,
    ) -> Result<Bytes, ClientError> {
        let send = |node: &Connection| {
            node.stub().unary_encoded(path, tonic::Request::new(request.clone()))
        };
        self.caller.call(limits, send).await
    }

    /// Reads all entries of a list, page by page.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`call`](Self::call).
    pub async fn list_all<R: PagedRpc>(&self, request: R) -> Result<Vec<R::Item>, ClientError> {
        let (entries, _cursor) = self.list(request, Page::default(), |_| true).await?;
        Ok(entries)
    }

    /// Reads a list page by page, up to the given limit, and keeps the entries that `keep` selects.
    /// Also returns the cursor from which to continue. The cursor is empty if the list has no more
    /// entries.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`call`](Self::call).
    pub async fn list<R: PagedRpc>(
        &self,
        mut request: R,
        Page { limit, mut cursor }: Page,
        keep: impl Fn(&R::Item) -> bool,
    ) -> Result<(Vec<R::Item>, String), ClientError> {
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let mut entries = Vec::new();

        loop {
            let page_size = (limit - entries.len()).min(PAGE_ITEMS_MAX as usize);
            request.set_page(page_size as u32, cursor)?;

            let reply = self.call(request.clone()).await?;
            let (page, next_cursor) = R::split_page(reply);
            entries.extend(page.into_iter().filter(&keep));

            if next_cursor.is_empty() || entries.len() >= limit {
                return Ok((entries, next_cursor));
            }
            cursor = next_cursor;
        }
    }

    /// Submits one task.
    ///
    /// # Errors
    ///
    /// Fails if the client or the cluster rejects the task as invalid, or if no node responds.
    pub async fn submit(&self, submission: Submission) -> Result<v1::TaskReply, ClientError> {
        self.call(submission.to_wire()?).await
    }

    pub(crate) fn protocol_error(&self, message: &str) -> ClientError {
        self.caller.protocol_error(message.to_owned())
    }

    /// Removes a task from the queue. If `kill` is set, this also cancels the task's unfinished
    /// runs.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or has ended, or if no node responds.
    pub async fn dequeue(&self, task: &TaskRef, kill: bool) -> Result<v1::TaskReply, ClientError> {
        let task = Some(to_wire::task_ref(task));
        self.call(v1::DequeueRequest { request: None, task, kill }).await
    }

    /// Creates a run of the task now. `key` is an optional request id that the caller chooses; it
    /// is scoped to the namespace `default`.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or has ended, if a parameter is invalid, or if no node
    /// responds.
    pub async fn trigger(
        &self,
        task: &TaskRef,
        params: &[(String, String)],
        key: Option<&str>,
    ) -> Result<v1::RunReply, ClientError> {
        validate::validate_trigger_params(params)?;
        let key = caller_request_key("default", key)?;

        let request = v1::TriggerRequest {
            request: Some(key),
            task: Some(to_wire::task_ref(task)),
            params: to_wire::trigger_params(params),
        };
        self.call(request).await
    }

    /// Gives a failed or terminated run a new round of tries.
    ///
    /// # Errors
    ///
    /// Fails if the run does not exist or has not failed, or if no node responds.
    pub async fn retry(&self, run: RunId) -> Result<v1::RunReply, ClientError> {
        let run = Some(to_wire::run_id(run));
        self.call(v1::RetryRequest { request: None, run, from: None }).await
    }

    /// Cancels a run that has not ended.
    ///
    /// # Errors
    ///
    /// Fails if the run does not exist or has ended, or if no node responds.
    pub async fn cancel(&self, run: RunId) -> Result<v1::RunReply, ClientError> {
        let run = Some(to_wire::run_id(run));
        self.call(v1::CancelRequest { request: None, run, only_pending: false }).await
    }

    /// Stops firing a task, until it is resumed or until the given instant.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or has ended, or if no node responds.
    pub async fn pause(
        &self,
        task: &TaskRef,
        until: Option<Timestamp>,
        note: &str,
    ) -> Result<v1::TaskReply, ClientError> {
        validate::validate_text("note", note)?;

        let request = v1::PauseRequest {
            request: None,
            task: Some(to_wire::task_ref(task)),
            until_unix_ms: until.map(Timestamp::as_millis),
            note: note.to_owned(),
        };
        self.call(request).await
    }

    /// Resumes a paused task, so that it fires on its schedule again.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or is not paused, or if no node responds.
    pub async fn resume(&self, task: &TaskRef) -> Result<v1::TaskReply, ClientError> {
        let task = Some(to_wire::task_ref(task));
        self.call(v1::ResumeRequest { request: None, task }).await
    }

    /// Reads one task.
    pub async fn task(&self, task: &TaskRef) -> Result<v1::GetTaskReply, ClientError> {
        let task = Some(to_wire::task_ref(task));
        self.call(v1::GetTaskRequest { task }).await
    }

    /// Reads one run with the tail of its output.
    pub async fn run(&self, run: RunId) -> Result<v1::GetRunReply, ClientError> {
        let run = Some(to_wire::run_id(run));
        self.call(v1::GetRunRequest { run }).await
    }

    /// Waits until a task has ended, or until `timeout` has passed.
    pub async fn wait_task(
        &self,
        task: &TaskRef,
        timeout: Option<Duration>,
    ) -> Result<WaitOutcome, ClientError> {
        self.wait(Subject::Task(to_wire::task_ref(task)), timeout).await
    }

    /// Waits until a run has ended, or until `timeout` has passed.
    pub async fn wait_run(
        &self,
        run: RunId,
        timeout: Option<Duration>,
    ) -> Result<WaitOutcome, ClientError> {
        self.wait(Subject::Run(to_wire::run_id(run)), timeout).await
    }

    /// Sends long polls until the task or run has ended, or `timeout` has passed. The node limits
    /// how long each poll lasts. The poll's duration is added to the normal timeout for a reply.
    async fn wait(
        &self,
        subject: Subject,
        timeout: Option<Duration>,
    ) -> Result<WaitOutcome, ClientError> {
        let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));

        loop {
            let time_left = match until {
                Some(until) => until.saturating_duration_since(Instant::now()),
                None => Duration::MAX,
            };
            let poll = time_left.min(Duration::from_millis(WAIT_MS_MAX));

            let limits = RequestLimits { poll, ..self.limits(ApiMethod::Wait) };
            let request = v1::WaitRequest {
                subject: Some(subject.clone()),
                // Round up to whole milliseconds, so that the last poll does not end early and
                // cause a busy loop. The value is at most `WAIT_MS_MAX`.
                timeout_ms: poll.as_micros().div_ceil(1000) as u64,
            };

            let began = Instant::now();
            let reply = self.call_within(limits, request).await?;
            let has_timed_out = until.is_some_and(|until| Instant::now() >= until);
            if reply.ended || has_timed_out {
                return Ok(reply);
            }

            // Sleep after an early reply, to avoid a busy loop. A node replies early if it is
            // stopping or has lost leadership.
            if began.elapsed() < poll / 2 {
                let pause = self.caller.backoff(0).min(time_left);
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Returns the status of the cluster, from a node that a quorum has confirmed to be up to date.
    /// Use this instead of [`status`](Self::status) if you base a change on the result.
    ///
    /// # Errors
    ///
    /// Fails if no node with a quorum responds.
    pub async fn confirmed_status(&self) -> Result<v1::StatusReply, ClientError> {
        let send = |node: &Connection| request_confirmed_status(node.stub());
        self.caller.call(self.limits(ApiMethod::Status), send).await
    }

    /// Returns the status of the cluster. A node replies even if it has no quorum, so the status
    /// may be out of date.
    pub async fn status(&self) -> Result<v1::StatusReply, ClientError> {
        self.call(v1::StatusRequest {}).await
    }

    /// Shuts the scheduler down: nothing is fired until it is started again.
    ///
    /// # Errors
    ///
    /// Fails if the scheduler is already shut down, or if no node responds.
    pub async fn shutdown(&self, message: &str) -> Result<(), ClientError> {
        validate::validate_text("message", message)?;
        let message = message.to_owned();
        self.call(v1::ShutdownRequest { request: None, message }).await?;
        Ok(())
    }
}

/// Asks one node for the status. An unconfirmed status becomes a `NoQuorum` failure, so that the
/// request is retried.
async fn request_confirmed_status(
    stub: Stub<Service>,
) -> Result<Response<v1::StatusReply>, Status> {
    let response = stub.unary(tonic::Request::new(v1::StatusRequest {})).await?;
    if response.get_ref().confirmed {
        return Ok(response);
    }

    let message = "no quorum confirmed that this node is up to date";
    let no_quorum = failure(v1::FailureKind::NoQuorum, message);
    Err(status_from_failure(&no_quorum))
}
