//! Input and result of a handler.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sched_core::task::trace::TraceContext;
use sched_core::{AttemptToken, RunId, Timestamp};
use sched_proto::action::WorkerAction;
use sched_proto::worker as pb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::output::OutputBuffer;
use super::stop::{StopCause, StopSignal, StopUrgency};

/// Maximum time that a read request waits for more output.
const READ_WAIT_MAX: Duration = Duration::from_secs(30);

/// One attempt of a run, as its handler sees it. Clones refer to the same attempt.
#[derive(Clone, Debug)]
pub struct Assignment {
    pub(super) info: Arc<AssignmentInfo>,
    pub(super) stop: StopSignal,
    pub(super) output: watch::Sender<AttemptOutput>,
}

/// The data of an attempt that does not change while it runs.
#[derive(Debug)]
pub(super) struct AssignmentInfo {
    pub(super) assignment: sched_proto::convert::worker::Assignment,
    pub(super) action: WorkerAction,
    pub(super) deadline: Option<Instant>,
}

impl Assignment {
    /// Returns the queue that the assignment came from.
    pub fn queue(&self) -> &str {
        &self.info.action.queue
    }

    /// Returns the payload as it was submitted. The slice is empty if the task has no payload.
    pub fn payload(&self) -> &[u8] {
        &self.info.action.payload
    }

    /// Parses the payload as JSON. An empty payload is parsed as `null`.
    ///
    /// # Errors
    ///
    /// Fails if the payload is not JSON or does not match `T`. If a handler returns this error with
    /// `?`, the attempt fails.
    pub fn payload_as_json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        match self.payload() {
            [] => serde_json::from_str("null"),
            payload => serde_json::from_slice(payload),
        }
    }

    /// Returns the run's id. All attempts of a run share this id.
    pub fn run_id(&self) -> RunId {
        self.info.assignment.run
    }

    /// Returns a key for systems that must act only once. All attempts of a run share it, and so
    /// does a run that replaces a subtask.
    pub fn idempotency_key(&self) -> String {
        self.info.assignment.idempotency_key()
    }

    /// Returns the number of this attempt within its run. The first attempt is 1.
    pub fn attempt(&self) -> u32 {
        self.info.assignment.attempt_number
    }

    /// Returns the attempt's token, which can serve as a fencing token. A later attempt always has
    /// a greater token, even if it belongs to another run. An external system can remember the
    /// greatest token it has seen, and so reject requests from abandoned attempts.
    pub fn token(&self) -> AttemptToken {
        self.info.assignment.token
    }

    /// Returns the task's namespace.
    pub fn namespace(&self) -> &str {
        &self.info.assignment.namespace
    }

    /// Returns the task's name, if it has one.
    pub fn task_name(&self) -> Option<&str> {
        self.info.assignment.task_name.as_deref()
    }

    /// Returns the time for which the run was scheduled. The run may have started later.
    pub fn scheduled_at(&self) -> Timestamp {
        self.info.assignment.scheduled_at
    }

    /// Returns the instant when the task's time limit expires, or `None` if there is no limit. At
    /// that instant, the handler is asked to stop. The handler's future is dropped after the
    /// worker's grace period.
    pub fn deadline(&self) -> Option<Instant> {
        self.info.deadline
    }

    /// Returns how long the handler may go without reporting [`progress`](Self::report_progress),
    /// if the task sets such a timeout. When the timeout expires, the handler is asked to stop, and
    /// it is dropped after the worker's grace period. Log lines do not count as progress.
    pub fn progress_timeout(&self) -> Option<Duration> {
        self.info.action.progress_timeout_ms.map(Duration::from_millis)
    }

    /// Returns the run's parameters. They come from a manual trigger or from the upstream run.
    pub fn params(&self) -> &[(String, String)] {
        &self.info.assignment.params
    }

    /// Returns the results of the upstream runs, by task name.
    pub fn inputs(&self) -> &BTreeMap<String, Bytes> {
        &self.info.assignment.inputs
    }

    /// Returns the upstream run that caused this run, if the task has `after_each`.
    pub fn follows(&self) -> Option<RunId> {
        self.info.assignment.follows
    }

    /// Returns the attempt's trace context. Formatted as a string, it is a value for the
    /// `traceparent` header, which the handler can use in its own spans and requests.
    pub fn trace(&self) -> Option<TraceContext> {
        self.info.assignment.trace
    }

    /// Reports progress. `schedcli get` and `schedcli runs` show the newest report, and
    /// `schedcli logs` shows all reports.
    ///
    /// Calling this often is cheap: if reports come faster than they can be sent, only the newest
    /// is sent. `percent` is capped at 100, and the message is truncated to 4 KiB.
    pub fn report_progress(&self, percent: impl Into<Option<u32>>, message: impl Into<String>) {
        self.output.send_modify(|output| output.report_progress(percent.into(), message.into()));
    }

    /// Writes a line of output, which `schedcli logs` shows. While the attempt runs, up to the last
    /// 64 KiB of output are kept. When it ends, the last 16 KiB are stored with the run.
    pub fn log(&self, line: impl AsRef<str>) {
        self.output.send_modify(|output| output.buffer.push_line(line.as_ref()));
    }

    /// Whether the handler has been asked to stop.
    pub fn is_stopped(&self) -> bool {
        self.stop.urgency() > StopUrgency::None
    }

    /// Waits until the handler is asked to stop, and returns the cause. A handler that needs to
    /// clean up should await this alongside its work, because the handler is dropped when the
    /// worker's grace period ends.
    ///
    /// A handler that blocks its thread cannot be dropped, so it must check
    /// [`is_stopped`](Self::is_stopped). Otherwise its attempt ends while the handler keeps
    /// running, and the reported reason says that the handler was left behind.
    pub async fn wait_for_stop_request(&self) -> StopCause {
        let mut stop = self.stop.clone();
        stop.requested().await;

        // The fallback is never used, because a stop request sets its cause and its urgency
        // together.
        stop.cause().unwrap_or(StopCause::Cancelled)
    }
}

/// Result of a handler.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandlerResult {
    /// Success, with a result of at most 16 KiB that is stored with the run.
    Done(Vec<u8>),
    /// Failure; the run is tried again if tries are left.
    Failed(String),
    /// Failure that is not tried again.
    GiveUp(String),
    /// Snooze: run again after a delay, without using up a try.
    Snooze {
        /// Delay before the next attempt.
        delay: Duration,
        /// Explanation that is shown with the run.
        reason: String,
    },
}

impl HandlerResult {
    /// Returns a success without a result.
    pub fn done() -> Self {
        HandlerResult::Done(Vec::new())
    }

    /// Returns a success whose result is `value`, serialized as JSON.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be serialized.
    pub fn json(value: &impl Serialize) -> Result<Self, serde_json::Error> {
        Ok(HandlerResult::Done(serde_json::to_vec(value)?))
    }

    /// Returns a snooze: the run starts again after a delay.
    pub fn snooze(delay: Duration, reason: impl Into<String>) -> Self {
        HandlerResult::Snooze { delay, reason: reason.into() }
    }
}

/// A type that a handler may return: `()`, a [`HandlerResult`], or a `Result` that wraps either
/// type. An `Err` fails the attempt.
pub trait IntoHandlerResult {
    /// Converts the handler's return value.
    fn into_handler_result(self) -> HandlerResult;
}

impl IntoHandlerResult for HandlerResult {
    fn into_handler_result(self) -> HandlerResult {
        self
    }
}

impl IntoHandlerResult for () {
    fn into_handler_result(self) -> HandlerResult {
        HandlerResult::done()
    }
}

impl<T: IntoHandlerResult, E: fmt::Display> IntoHandlerResult for Result<T, E> {
    fn into_handler_result(self) -> HandlerResult {
        match self {
            Ok(returned) => returned.into_handler_result(),
            Err(error) => HandlerResult::Failed(error.to_string()),
        }
    }
}

/// The newest progress and the output of an attempt.
#[derive(Debug, Default)]
pub(super) struct AttemptOutput {
    pub(super) percent: Option<u32>,
    pub(super) message: String,
    /// Time of the last progress report, if there was one.
    pub(super) progressed_at: Option<Instant>,
    pub(super) buffer: OutputBuffer,
}

impl AttemptOutput {
    fn report_progress(&mut self, percent: Option<u32>, message: String) {
        self.percent = percent.map(|percent| percent.min(100));

        let prefix = self.percent.map(|percent| format!("{percent} % ")).unwrap_or_default();
        let line = prefix + &message;
        self.buffer.push_line(&line);

        self.message = message;
        self.progressed_at = Some(Instant::now());
    }
}

/// Reads a chunk of output. If there is no output at the requested offset yet, this waits up to
/// `request.wait_ms` for more.
pub(super) async fn read_chunk(
    mut output: watch::Receiver<AttemptOutput>,
    request: pb::OutputRequest,
    attempt_number: u32,
) -> pb::OutputChunk {
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let wait = Duration::from_millis(request.wait_ms.into()).min(READ_WAIT_MAX);

    // Read again at each change, until there is data or the output ends. After a timeout, the
    // reply is the empty chunk of the last read.
    let mut chunk = pb::OutputChunk::default();
    let try_read = |output: &AttemptOutput| {
        chunk = output.buffer.read(request.offset, limit);
        chunk.end || !chunk.data.is_empty()
    };
    let _ = timeout(wait, output.wait_for(try_read)).await;

    pb::OutputChunk {
        request: request.request,
        status: pb::OutputStatus::Ok.into(),
        attempt_number,
        ..chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn return_values_convert_to_handler_results() {
        let fine: Result<(), std::io::Error> = Ok(());
        assert_eq!(fine.into_handler_result(), HandlerResult::Done(Vec::new()));
        let bad: Result<HandlerResult, &str> = Err("no disk");
        assert_eq!(bad.into_handler_result(), HandlerResult::Failed("no disk".into()));
        let later = HandlerResult::snooze(Duration::from_secs(1), "busy");
        assert_eq!(Ok::<_, String>(later.clone()).into_handler_result(), later);
        assert_eq!(
            HandlerResult::json(&[1, 2]).map(IntoHandlerResult::into_handler_result).ok(),
            Some(HandlerResult::Done(b"[1,2]".to_vec()))
        );
    }

    #[test]
    fn progress_reports_of_one_attempt_are_coalesced() {
        let mut output = AttemptOutput::default();
        for percent in 0..200 {
            output.report_progress(Some(percent), "x".into());
        }
        assert_eq!(
            (output.percent, output.message.as_str()),
            (Some(100), "x"),
            "there is nothing beyond 100"
        );
    }
}
