//! Streams the output of a run. If the connection breaks, the stream resumes where it left off.
//!
//! The reader remembers the attempt and the offset of the next byte, and continues from that position after reconnecting. So no output is
//! repeated when the leader changes.

use crate::call::{CallLimits, RetryingCaller};
use crate::endpoint::Connection;
use crate::error::ClientError;
use futures::stream::{BoxStream, StreamExt as _};
use sched_core::ids::RunId;
use sched_proto::convert::{failure_from_status, is_retryable, to_wire};
use sched_proto::v1;
use std::sync::Arc;
use tonic::Streaming;

/// Maximum number of consecutive reconnects without receiving any output.
const RECONNECTS_MAX: u32 = 5;

/// Selects the output to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogsQuery {
    /// The run.
    pub run: RunId,
    /// Attempt number, from 1; `None` means the newest.
    pub attempt: Option<u32>,
    /// First byte to read.
    pub offset: u64,
    /// If set, read only this many bytes from the end of the output.
    pub tail: Option<u64>,
    /// Keep reading until the attempt has ended.
    pub follow: bool,
}

impl LogsQuery {
    /// Selects all current output of a run's newest attempt.
    pub fn for_run(run: RunId) -> Self {
        Self { run, attempt: None, offset: 0, tail: None, follow: false }
    }
}

/// Chunks of output, in order. Ends after the first error.
pub type LogStream = BoxStream<'static, Result<v1::LogsChunk, ClientError>>;

/// Position of a reader.
struct Reader {
    caller: Arc<RetryingCaller>,
    request: v1::LogsRequest,
    open: Option<Streaming<v1::LogsChunk>>,
    /// Number of disconnects since the last chunk.
    breaks: u32,
    done: bool,
}

pub(crate) fn open_stream(caller: Arc<RetryingCaller>, of: LogsQuery) -> LogStream {
    let request = v1::LogsRequest {
        run: Some(to_wire::run_id(of.run)),
        attempt: of.attempt.unwrap_or(0),
        offset: of.offset,
        follow: of.follow,
        tail: of.tail,
    };
    let reader = Reader { caller, request, open: None, breaks: 0, done: false };
    let chunks = futures::stream::unfold(reader, |mut reader| async move {
        let chunk = reader.next_chunk().await.transpose()?;
        reader.done |= chunk.is_err();
        Some((chunk, reader))
    });
    chunks.boxed()
}

impl Reader {
    async fn next_chunk(&mut self) -> Result<Option<v1::LogsChunk>, ClientError> {
        while !self.done {
            let stream = match self.open.take() {
                Some(stream) => stream,
                None => self.connect().await?,
            };
            if let Some(chunk) = self.read(stream).await? {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    async fn connect(&mut self) -> Result<Streaming<v1::LogsChunk>, ClientError> {
        let options = self.caller.options;
        let limits = CallLimits {
            deadline: options.deadline,
            attempt_timeout: options.attempt_timeout,
            poll: std::time::Duration::ZERO,
            changes: false,
        };
        if self.breaks > 0 {
            tokio::time::sleep(self.caller.backoff(self.breaks)).await;
        }
        let request = self.request;
        let send = |node: &Connection| node.stub().stream(tonic::Request::new(request));
        self.caller.call(limits, send).await
    }

    /// Reads one chunk. Returns `None` if the stream has ended or broken. The caller must then reopen the stream, unless `self.done` is
    /// set.
    async fn read(&mut self, mut stream: Streaming<v1::LogsChunk>) -> Result<Option<v1::LogsChunk>, ClientError> {
        match stream.message().await {
            Ok(Some(chunk)) => {
                self.breaks = 0;
                self.done = chunk.end;
                // Update the request, so that a reconnect continues in the same attempt, at the byte after this chunk.
                self.request.attempt = chunk.attempt;
                self.request.offset = chunk.offset + chunk.data.len() as u64;
                self.request.tail = None;
                self.open = Some(stream);
                Ok(Some(chunk))
            }
            // The stream has ended early, so treat this as a disconnect. With `follow`, the output is complete only after a chunk that has
            // `end` set.
            Ok(None) if self.request.follow => {
                self.handle_disconnect("the stream ended before the output did".to_owned())
            }
            Ok(None) => {
                self.done = true;
                Ok(None)
            }
            Err(status) => match failure_from_status(&status) {
                Some(failure) if !is_retryable(failure.kind()) => Err(ClientError::Refused(failure)),
                _ => self.handle_disconnect(crate::call::describe_status(&status)),
            },
        }
    }

    fn handle_disconnect(&mut self, what: String) -> Result<Option<v1::LogsChunk>, ClientError> {
        self.breaks += 1;
        if self.breaks <= RECONNECTS_MAX {
            return Ok(None);
        }
        let problem = format!("the output broke off {RECONNECTS_MAX} times in a row: {what}");
        Err(self.caller.protocol_error(problem))
    }
}
