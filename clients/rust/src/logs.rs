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
    /// The request that continues at the next unread byte.
    request: v1::LogsRequest,
    /// The open stream, if there is one.
    stream: Option<Streaming<v1::LogsChunk>>,
    done: bool,
}

impl Client {
    /// Reads the output of a run, and follows it if requested. After a change of leader, the stream
    /// continues where it was.
    pub fn logs(&self, request: v1::LogsRequest) -> LogStream {
        let reader = Reader { client: self.clone(), request, stream: None, done: false };
        futures::stream::try_unfold(reader, Reader::next_chunk).boxed()
    }
}

impl Reader {
    /// Reads the next chunk, and reconnects if the stream breaks. Returns the chunk with the
    /// advanced reader, or `None` at the end of the output.
    async fn next_chunk(mut self) -> Result<Option<(v1::LogsChunk, Self)>, ClientError> {
        let caller = &self.client.caller;
        let request = self.request;
        let mut reconnects = 0;

        while !self.done {
            let send = move |node: &Connection| node.stub().stream(tonic::Request::new(request));
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => caller.call(self.client.limits(ApiMethod::Logs), send).await?,
            };

            let message = stream.message().await;
            let break_reason = match message {
                Ok(Some(chunk)) => {
                    // A reconnect continues in the same attempt, at the byte after this chunk.
                    let offset = chunk.offset + chunk.data.len() as u64;
                    self.request =
                        v1::LogsRequest { attempt: chunk.attempt, offset, tail: None, ..request };
                    self.stream = Some(stream);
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

            reconnects += 1;
            if reconnects > RECONNECTS_MAX {
                let description =
                    format!("the output broke off {RECONNECTS_MAX} times in a row: {break_reason}");
                return Err(caller.protocol_error(description));
            }
            tokio::time::sleep(caller.backoff(reconnects)).await;
        }

        Ok(None)
    }
}
