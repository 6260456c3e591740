//! Streams the output of a run. If the connection breaks, the stream resumes where it left off.
//!
//! The reader remembers the attempt and the offset of the next byte, and continues from that
//! position after reconnecting. So no output is repeated when the leader changes.

use futures::stream::{BoxStream, StreamExt as _};
use sched_core::api_method::ApiMethod;
use sched_proto::convert::{failure_from_status, is_retryable};
use sched_proto::v1;
use tonic::Streaming;

use crate::call::describe_status;
use crate::client::Client;
use crate::endpoint::Connection;
use crate::error::ClientError;

/// Maximum number of consecutive reconnects without receiving any output.
const RECONNECTS_MAX: u32 = 5;

/// Chunks of output, in order. Ends after the first error.
pub type LogStream = BoxStream<'static, Result<v1::LogsChunk, ClientError>>;

/// Position of a reader.
struct Reader {
    client: Client,
    request: v1::LogsRequest,
    open: Option<Streaming<v1::LogsChunk>>,
    done: bool,
}

impl Client {
    /// Reads the output of a run, and follows it if requested. After a change of leader, the stream
    /// continues where it was.
    pub fn logs(&self, request: v1::LogsRequest) -> LogStream {
        let reader = Reader { client: self.clone(), request, open: None, done: false };
        futures::stream::try_unfold(reader, Reader::next_chunk).boxed()
    }
}

impl Reader {
    async fn next_chunk(mut self) -> Result<Option<(v1::LogsChunk, Self)>, ClientError> {
        let caller = &self.client.caller;
        let request = self.request;
        let mut breaks = 0;
        while !self.done {
            let send = move |node: &Connection| node.stub().stream(tonic::Request::new(request));
            let mut stream = match self.open.take() {
                Some(stream) => stream,
                None => caller.call(self.client.limits(ApiMethod::Logs), send).await?,
            };
            let message = stream.message().await;
            let what = match message {
                Ok(Some(chunk)) => {
                    // A reconnect continues in the same attempt, at the byte after this chunk.
                    let offset = chunk.offset + chunk.data.len() as u64;
                    self.request =
                        v1::LogsRequest { attempt: chunk.attempt, offset, tail: None, ..request };
                    self.open = Some(stream);
                    self.done = chunk.end;
                    return Ok(Some((chunk, self)));
                }
                // With `follow`, the output is complete only after a chunk that has `end` set.
                Ok(None) if request.follow => "the stream ended before the output did".to_owned(),
                Ok(None) => break,
                Err(status) => match failure_from_status(&status) {
                    Some(failure) if !is_retryable(failure.kind()) => {
                        return Err(ClientError::Refused(failure));
                    }
                    _ => describe_status(&status),
                },
            };
            breaks += 1;
            if breaks > RECONNECTS_MAX {
                return Err(caller.protocol_error(format!(
                    "the output broke off {RECONNECTS_MAX} times in a row: {what}"
                )));
            }
            tokio::time::sleep(caller.backoff(breaks)).await;
        }
        Ok(None)
    }
}
