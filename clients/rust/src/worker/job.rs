//! Input and result of a handler.

use super::output::OutputBuffer;
use super::stop::{StopCause, StopSignal, StopUrgency};
use bytes::Bytes;
use parking_lot::Mutex;
use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;
use sched_core::task::trace::TraceContext;
use sched_core::{AttemptToken, RunId, Timestamp};
use sched_proto::action::WorkerAction;
use sched_proto::worker as pb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Maximum time that a read request waits for more output.
const READ_WAIT_MAX: Duration = Duration::from_secs(30);
/// Largest chunk of output.
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// One attempt of a run, as its handler sees it. Clones refer to the same attempt.
#[derive(Clone, Debug)]
pub struct Job {
    pub(super) info: Arc<JobInfo>,
    pub(super) stop: StopSignal,
    pub(super) output: Arc<AttemptOutput>,
}

/// The data of an attempt that does not change while it runs.
#[derive(Debug)]
pub(super) struct JobInfo {
    pub(super) job: sched_proto::convert::worker::Job,
    pub(super) action: WorkerAction,
    pub(super) deadline: Option<Instant>,
}

impl Job {
    /// Returns the queue that the job came from.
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
    /// Fails if the payload is not JSON or does not match `T`. If a handler returns this error with `?`, the attempt fails.
    pub fn payload_as_json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        match self.payload() {
            [] => serde_json::from_str("null"),
            payload => serde_json::from_slice(payload),
        }
    }

    /// Returns the run's id. All attempts of a run share this id, so you can use it as an idempotency key.
    pub fn run_id(&self) -> RunId {
        self.info.job.run
    }

    /// Returns the number of this attempt within its run. The first attempt is 1.
    pub fn attempt(&self) -> u32 {
        self.info.job.attempt_number
    }

    /// Returns the attempt's token, which can serve as a fencing token. A later attempt always has a greater token, even if it belongs to
    /// another run. An external system can remember the greatest token it has seen, and so reject requests from abandoned attempts.
    pub fn token(&self) -> AttemptToken {
        self.info.job.token
    }

    /// Returns the task's namespace.
    pub fn namespace(&self) -> &str {
        &self.info.job.namespace
    }

    /// Returns the task's name, if it has one.
    pub fn task_name(&self) -> Option<&str> {
        self.info.job.task_name.as_deref()
    }

    /// Returns the time for which the run was scheduled. The run may have started later.
    pub fn scheduled_at(&self) -> Timestamp {
        self.info.job.scheduled_at
    }

    /// Returns the instant when the task's time limit expires, or `None` if there is no limit. At that instant, the handler is asked to
    /// stop. The handler's future is dropped after the worker's grace period.
    pub fn deadline(&self) -> Option<Instant> {
        self.info.deadline
    }

    /// Returns how long the handler may go without reporting [`progress`](Self::report_progress), if the task sets such a timeout. When the
    /// timeout expires, the handler is asked to stop, and it is dropped after the worker's grace period. Log lines do not count as
    /// progress.
    pub fn progress_timeout(&self) -> Option<Duration> {
        self.info.action.progress_timeout_ms.map(Duration::from_millis)
    }

    /// Returns the run's parameters. They come from a manual trigger or from the upstream run.
    pub fn params(&self) -> &[(String, String)] {
        &self.info.job.params
    }

    /// Returns the results of the upstream runs, by task name.
    pub fn inputs(&self) -> &BTreeMap<String, Bytes> {
        &self.info.job.inputs
    }

    /// Returns the upstream run that caused this run, if the task has `after_each`.
    pub fn follows(&self) -> Option<RunId> {
        self.info.job.follows
    }

    /// Returns the attempt's trace context. Formatted as a string, it is a value for the `traceparent` header, which the handler can use in
    /// its own spans and calls.
    pub fn trace(&self) -> Option<TraceContext> {
        self.info.job.trace
    }

    /// Reports progress. `schedcli get` and `schedcli runs` show the newest report, and `schedcli logs` shows all reports.
    ///
    /// Calling this often is cheap: if reports come faster than they can be sent, only the newest is sent. `percent` is capped at 100, and
    /// the message is truncated to 4 KiB.
    pub fn report_progress(&self, percent: impl Into<Option<u32>>, message: impl Into<String>) {
        self.output.report_progress(percent.into(), message.into());
    }

    /// Writes a line of output, which `schedcli logs` shows. While the attempt runs, up to the last 64 KiB of output are kept. When it
    /// ends, the last 16 KiB are stored with the run.
    pub fn log(&self, line: impl AsRef<str>) {
        self.output.log(line.as_ref());
    }

    /// Whether the handler has been asked to stop.
    pub fn is_stopped(&self) -> bool {
        self.stop.urgency() > StopUrgency::None
    }

    /// Waits until the handler is asked to stop, and returns the cause. A handler that needs to clean up should await this alongside its
    /// work, because the handler is dropped when the worker's grace period ends.
    ///
    /// A handler that blocks its thread cannot be dropped, so it must check [`is_stopped`](Self::is_stopped). Otherwise its attempt ends
    /// while the handler keeps running, and the reported reason says that the handler was left behind.
    pub async fn wait_for_stop_request(&self) -> StopCause {
        let mut stop = self.stop.clone();
        stop.wait_for_urgency(StopUrgency::Terminate).await;
        // The fallback is never used, because a stop request sets its cause and its urgency together.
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

/// A type that a handler may return: `()`, a [`HandlerResult`], or a `Result` that wraps either type. An `Err` fails the attempt.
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

/// The attempts whose newest progress has not been sent to the leader yet.
#[derive(Debug, Default)]
pub(super) struct PendingProgress {
    tokens: Mutex<BTreeSet<AttemptToken>>,
    any: Notify,
}

impl PendingProgress {
    /// Marks an attempt as having unsent progress.
    pub(super) fn insert(&self, token: AttemptToken) {
        self.tokens.lock().insert(token);
        self.any.notify_one();
    }

    /// Waits until some attempt has unsent progress, and then sleeps until the instant `until`. Cancel-safe.
    pub(super) async fn wait(&self, until: Instant) {
        while self.tokens.lock().is_empty() {
            self.any.notified().await;
        }
        sleep_until(until).await;
    }

    /// Removes and returns the attempts with unsent progress.
    pub(super) fn take(&self) -> BTreeSet<AttemptToken> {
        std::mem::take(&mut *self.tokens.lock())
    }
}

/// The newest progress and the output of an attempt.
#[derive(Debug)]
pub(super) struct AttemptOutput {
    token: AttemptToken,
    pending_progress: Arc<PendingProgress>,
    inner: Mutex<AttemptOutputState>,
    /// Notified when the output has grown or ended.
    written: Notify,
}

#[derive(Debug)]
struct AttemptOutputState {
    progress: Option<(Option<u32>, String)>,
    /// Time of the last progress report, or the attempt's start time if there has been no report yet.
    progressed_at: Instant,
    output: OutputBuffer,
}

impl AttemptOutput {
    pub(super) fn new(token: AttemptToken, pending_progress: Arc<PendingProgress>) -> Self {
        Self {
            token,
            pending_progress,
            inner: Mutex::new(AttemptOutputState {
                progress: None,
                progressed_at: Instant::now(),
                output: OutputBuffer::default(),
            }),
            written: Notify::new(),
        }
    }

    fn report_progress(&self, percent: Option<u32>, message: String) {
        let percent = percent.map(|percent| percent.min(100));
        {
            let mut inner = self.inner.lock();
            let line = match (percent, message.as_str()) {
                (None, message) => message.to_owned(),
                (Some(percent), "") => format!("{percent} %"),
                (Some(percent), message) => format!("{percent} % {message}"),
            };
            inner.output.push_line(&line);
            inner.progress = Some((percent, message));
            inner.progressed_at = Instant::now();
        }
        self.written.notify_waiters();
        self.pending_progress.insert(self.token);
    }

    fn log(&self, line: &str) {
        self.inner.lock().output.push_line(line);
        self.written.notify_waiters();
    }

    /// Returns the newest progress.
    pub(super) fn latest_progress(&self) -> Option<(Option<u32>, String)> {
        self.inner.lock().progress.clone()
    }

    /// Returns the time of the last progress report, or the attempt's start time if there has been no report yet.
    pub(super) fn last_progress_at(&self) -> Instant {
        self.inner.lock().progressed_at
    }

    /// Marks the output as complete, and returns its tail, which is stored with the run.
    pub(super) fn finish(&self) -> Vec<u8> {
        let tail = {
            let output = &mut self.inner.lock().output;
            output.end();
            output.tail(OUTPUT_TAIL_BYTES_MAX).to_vec()
        };
        self.written.notify_waiters();
        tail
    }

    /// Reads a chunk of output. If there is no output at the requested offset yet, this waits up to `request.wait_ms` for more.
    pub(super) async fn read(self: Arc<Self>, request: pb::OutputRequest, attempt_number: u32) -> pb::OutputChunk {
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(READ_WAIT_MAX);
        let limit = match usize::try_from(request.limit).unwrap_or(usize::MAX) {
            0 => CHUNK_BYTES_MAX,
            limit => limit.min(CHUNK_BYTES_MAX),
        };
        let mut written = pin!(self.written.notified());
        loop {
            // Register for the notification before reading, so that no write in between is missed.
            written.as_mut().enable();
            let chunk = self.inner.lock().output.read(request.offset, limit);
            if !chunk.data.is_empty() || chunk.end || timeout_at(until, written.as_mut()).await.is_err() {
                return pb::OutputChunk {
                    request: request.request,
                    status: pb::OutputStatus::Ok.into(),
                    attempt_number,
                    ..chunk
                };
            }
            written.set(self.written.notified());
        }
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
        let pending_progress = Arc::new(PendingProgress::default());
        let token = AttemptToken { index: 3, position: 1 };
        let output = AttemptOutput::new(token, pending_progress.clone());
        for percent in 0..200 {
            output.report_progress(Some(percent), "x".into());
        }
        assert_eq!(pending_progress.take(), BTreeSet::from([token]));
        assert_eq!(pending_progress.take(), BTreeSet::new());
        assert_eq!(output.latest_progress(), Some((Some(100), "x".into())), "there is nothing beyond 100");
    }
}
