//! Input and result of a handler.

use super::output::OutputBuffer;
use super::stop::{StopCause, StopSignal, StopUrgency};
use bytes::Bytes;
use parking_lot::Mutex;
use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;
use sched_core::trace::TraceContext;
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

/// Longest wait of a reader for more output.
const READ_WAIT_MAX: Duration = Duration::from_secs(30);
/// Largest chunk of output.
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// One attempt of a run, as its handler sees it. Clones are the same attempt.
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

    /// Returns the payload as it was submitted; empty when there was none.
    pub fn payload(&self) -> &[u8] {
        &self.info.action.payload
    }

    /// Reads the payload as JSON; none stands for `null`.
    ///
    /// # Errors
    ///
    /// It is not JSON, or not of this shape. A handler that passes this on with `?` fails the attempt.
    pub fn payload_as_json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        match self.payload() {
            [] => serde_json::from_str("null"),
            payload => serde_json::from_slice(payload),
        }
    }

    /// Returns the run: the same for all attempts, so that it serves as a key against doing the same work twice.
    pub fn run_id(&self) -> RunId {
        self.info.job.run
    }

    /// Returns which attempt of the run this is, from 1.
    pub fn attempt(&self) -> u32 {
        self.info.job.attempt_number
    }

    /// Returns the attempt's token. Tokens of later attempts, of whatever run, are greater: a system that keeps the greatest token it has
    /// seen can reject requests of attempts that were given up.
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

    /// Returns the run's scheduled time, however late it started.
    pub fn scheduled_at(&self) -> Timestamp {
        self.info.job.scheduled_at
    }

    /// Returns when the task's time limit is over, if it has one: then the handler is asked to stop, and dropped after the worker's grace.
    pub fn deadline(&self) -> Option<Instant> {
        self.info.deadline
    }

    /// Returns the longest time without [`progress`](Self::report_progress), if the task sets one. After it, the handler is asked to stop,
    /// and dropped after the worker's grace. Log lines do not count as progress.
    pub fn progress_timeout(&self) -> Option<Duration> {
        self.info.action.progress_timeout_ms.map(Duration::from_millis)
    }

    /// Returns the parameters of a manual trigger, or those of the upstream run.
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

    /// Returns the trace to which the attempt belongs. Its text is the value of the header `traceparent`, for the handler's own spans and
    /// calls.
    pub fn trace(&self) -> Option<TraceContext> {
        self.info.job.trace
    }

    /// Reports progress: `schedcli get` and `schedcli runs` show the newest, `schedcli logs` all.
    ///
    /// It is cheap: if reports come faster than they can be sent, only the newest is sent. `percent` is cut to 100, the message to 4 KiB.
    pub fn report_progress(&self, percent: impl Into<Option<u32>>, message: impl Into<String>) {
        self.output.report_progress(percent.into(), message.into());
    }

    /// Writes a line of output, for `schedcli logs`. The last 64 KiB are kept while it runs, the last 16 KiB with the run.
    pub fn log(&self, line: impl AsRef<str>) {
        self.output.log(line.as_ref());
    }

    /// Whether the handler has been asked to stop.
    pub fn is_stopped(&self) -> bool {
        self.stop.urgency() > StopUrgency::None
    }

    /// Waits until the handler must stop, and returns the cause. A handler that needs to clean up waits for this alongside its work; it is
    /// dropped when the worker's grace is over. A handler that blocks its thread cannot be dropped, and must check
    /// [`is_stopped`](Self::is_stopped). If it does not, its attempt still ends, with the reason that it was left behind.
    pub async fn wait_for_stop_request(&self) -> StopCause {
        let mut stop = self.stop.clone();
        stop.wait_for_urgency(StopUrgency::Terminate).await;
        // The cause is set together with the urgency, so the fallback is never used.
        stop.cause().unwrap_or(StopCause::Cancelled)
    }
}

/// Result of a handler.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandlerResult {
    /// Success. The bytes are recorded with the run, at most 16 KiB.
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

    /// Returns a success with this value as JSON.
    ///
    /// # Errors
    ///
    /// The value cannot be written as JSON.
    pub fn json(value: &impl Serialize) -> Result<Self, serde_json::Error> {
        Ok(HandlerResult::Done(serde_json::to_vec(value)?))
    }

    /// Returns a snooze: the run starts again after a delay.
    pub fn snooze(delay: Duration, reason: impl Into<String>) -> Self {
        HandlerResult::Snooze { delay, reason: reason.into() }
    }
}

/// Return types of a handler: nothing, an [`HandlerResult`], or a `Result` of either, whose error fails the attempt.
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

/// The attempts whose newest progress the leader has not heard.
#[derive(Debug, Default)]
pub(super) struct PendingProgress {
    tokens: Mutex<BTreeSet<AttemptToken>>,
    any: Notify,
}

impl PendingProgress {
    /// Adds an attempt.
    pub(super) fn insert(&self, token: AttemptToken) {
        self.tokens.lock().insert(token);
        self.any.notify_one();
    }

    /// Waits until some attempt has unsent progress and `until` has passed. Cancel-safe.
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
    /// Time of the last progress report; before the first one, the start of the attempt.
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

    /// Returns the time of the last progress report; before the first one, the start of the attempt.
    pub(super) fn last_progress_at(&self) -> Instant {
        self.inner.lock().progressed_at
    }

    /// Ends the output, and returns the part that is kept with the run.
    pub(super) fn finish(&self) -> Vec<u8> {
        let tail = {
            let output = &mut self.inner.lock().output;
            output.end();
            output.tail(OUTPUT_TAIL_BYTES_MAX).to_vec()
        };
        self.written.notify_waiters();
        tail
    }

    /// Reads a chunk of output. At the end of the current output, waits for more, as long as the reader wants.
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
                    offset: chunk.offset,
                    data: chunk.data,
                    next_offset: chunk.next_offset,
                    end: chunk.end,
                    attempt_number,
                    ..Default::default()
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
