//! Streams the output of runs. The leader fetches the output from the worker that stores it, only
//! as fast as the client reads.
//!
//! The run's *record* in the tables keeps only the last part of the output. It is the fallback for
//! an attempt that has ended, if the worker no longer has the output or cannot be reached.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::ids::{RunId, SessionId};
use sched_core::run::{Attempt, Run};
use sched_core::tables::{Key, View, read_record};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::LOGS_CHUNK_BYTES_MAX;
use sched_proto::v1::{FailureKind, LogsChunk, LogsRequest};
use sched_proto::worker::{OutputChunk, OutputRequest, OutputStatus};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::CallerApi;
use super::lists::check_at_most;
use super::reads::find_run;
use crate::leader::OutputError;
use crate::shared::StopOnFault;
use crate::shared::shares::Permit;
use crate::{state, status};

/// Stands for the attempt of a run that has had none. Attempts are numbered from 1.
const NO_ATTEMPT: u32 = 0;

/// How long a worker waits for more output before it answers.
const NEW_OUTPUT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a worker's reply. It is added to the time that the worker may wait for new output.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a busy or absent worker is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// If a worker disconnects while a reader is following an attempt's output, the reader waits this
/// long for the worker to reconnect. This timeout is longer than the worker's lease.
const WORKER_RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of bytes that a caller can request from the end of the output
/// (`LogsRequest.tail`). These bytes are kept in memory while the output is read.
const TAIL_BYTES_MAX: u64 = 1024 * 1024;

/// Buffered chunks per reader.
const BUFFERED_CHUNKS_MAX: usize = 4;

type Sender = mpsc::Sender<Result<LogsChunk, Status>>;

/// Reads the output of an attempt. `permit` is held until the reader disconnects or the output
/// ends.
pub(crate) async fn stream_attempt_output(
    api: CallerApi,
    request: LogsRequest,
    permit: Permit,
) -> Result<impl Stream<Item = Result<LogsChunk, Status>>, Status> {
    let id = from_wire::run_id(request.run).map_err(|rejection| status::from_reject(&rejection))?;
    check_at_most("tail", request.tail.unwrap_or(0), TAIL_BYTES_MAX)?;

    let (view, access) = api.read(ApiMethod::Logs).await?;
    let run = find_run(&view, &access, id)?;
    drop(view);
    check_has_attempt(&run, request.attempt)?;

    let (tx, rx) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    tokio::spawn(async move {
        let _held = permit;
        let reader = Reader {
            api,
            access,
            id,
            attempt: request.attempt,
            follow: request.follow,
            tx: tx.clone(),
        };

        let read = async {
            let attempt = reader.wait_for_attempt().await?;
            match request.tail {
                Some(tail) => reader.send_tail(attempt, tail).await,
                None => reader.send_from_offset(attempt, request.offset).await,
            }
        };
        tokio::select! {
            result = read => if let Err(status) = result {
                // Ignore a send error, because the reader may have disconnected.
                let _ = tx.send(Err(status)).await;
            },
            () = tx.closed() => {}
        }
    });
    Ok(ReceiverStream::new(rx))
}

/// Checks that `run` can have output, and that it has reached the attempt with this number.
fn check_has_attempt(run: &Run, attempt: u32) -> Result<(), Status> {
    let id = run.id;
    if run.is_parent() && run.attempts_count == 0 {
        let message = format!(
            "{id} has a child on each worker, and only those have output; name a child, or use \
             `schedcli logs {id} --worker NAME`"
        );
        return Err(status::invalid_field("run", message));
    }

    let newest = run.attempts_count;
    if attempt > newest {
        let subject = format!("attempt {attempt} of run {id} (the newest is attempt {newest})");
        return Err(status::not_found(subject));
    }
    Ok(())
}

/// Reads the output of one run, and sends it to a client.
struct Reader {
    api: CallerApi,
    /// The caller's access rights. The authenticator ends the stream if the caller loses the right
    /// to read the output.
    access: Access,
    id: RunId,
    /// Attempt number; 0 means the newest.
    attempt: u32,
    follow: bool,
    tx: Sender,
}

/// A chunk of output, from the worker or from the run's record.
enum OutputPiece {
    Chunk(OutputChunk),
    /// The output stored in the run's record. It is used if the worker has no output or is
    /// unreachable.
    Record(LogsChunk),
    /// No output yet.
    Nothing,
}

impl Reader {
    /// Sends all output from an offset on.
    async fn send_from_offset(&self, attempt: u32, mut offset: u64) -> Result<(), Status> {
        if attempt == NO_ATTEMPT {
            return self.send(LogsChunk { offset, end: true, ..Default::default() }).await;
        }

        loop {
            match self.read(attempt, offset, self.follow).await? {
                OutputPiece::Chunk(chunk) => {
                    offset = chunk.next_offset.max(chunk.offset + chunk.data.len() as u64);

                    // Without `follow`, an empty chunk means that all current output was read.
                    let end = chunk.end || (!self.follow && chunk.data.is_empty());
                    if end || !chunk.data.is_empty() {
                        self.forward(attempt, chunk, end).await?;
                    }
                    if end {
                        return Ok(());
                    }
                }
                OutputPiece::Record(record) => {
                    let size = record.data.len();
                    let from = if record.tail_only && offset > 0 {
                        size
                    } else {
                        offset.min(size as u64) as usize
                    };
                    let data = record.data.slice(from..);
                    return self.send(LogsChunk { attempt, offset, data, ..record }).await;
                }
                OutputPiece::Nothing if self.follow => {}
                OutputPiece::Nothing => {
                    let last = LogsChunk { attempt, offset, end: true, ..Default::default() };
                    return self.send(last).await;
                }
            }
        }
    }

    /// Sends the last `bytes` bytes of the output, then keeps sending new output if `follow` is
    /// set. If the worker reports the output's size, earlier bytes are skipped. If the worker
    /// reports no size, the whole output is read. Reading it all is cheap, because workers that
    /// report no size keep little output.
    async fn send_tail(&self, attempt: u32, bytes: u64) -> Result<(), Status> {
        let mut offset = 0;
        let mut tail = VecDeque::new();
        let mut ended = attempt == NO_ATTEMPT;
        let mut first_size = None;

        // Read up to the current end of the output, and keep only its last bytes.
        let wait = false;
        while !ended {
            let chunk = match self.read(attempt, offset, wait).await? {
                OutputPiece::Chunk(chunk) => chunk,
                OutputPiece::Record(record) => {
                    let from = record.data.len().saturating_sub(bytes as usize);
                    let offset = if record.tail_only { 0 } else { from as u64 };
                    let data = record.data.slice(from..);
                    return self.send(LogsChunk { attempt, offset, data, ..record }).await;
                }
                OutputPiece::Nothing => break,
            };

            // Use the output size that the first chunk reports, and ignore later growth.
            // Otherwise this loop would never catch up with a run that writes fast.
            let size = *first_size.get_or_insert(chunk.size);
            let chunk_end = chunk.offset.max(offset).saturating_add(chunk.data.len() as u64);
            offset = chunk.next_offset.max(chunk_end).max(size.saturating_sub(bytes));
            ended = chunk.end;
            if chunk.data.is_empty() {
                break;
            }

            tail.push_back(chunk);
            let tail_start = offset.max(size).saturating_sub(bytes);
            drop_output_before(&mut tail, tail_start);
            if size > 0 && offset >= size {
                break;
            }
        }

        let ended = ended || !self.follow;
        if tail.is_empty() {
            self.send(LogsChunk { attempt, offset, end: ended, ..Default::default() }).await?;
        }
        while let Some(chunk) = tail.pop_front() {
            let is_last = ended && tail.is_empty();
            self.forward(attempt, chunk, is_last).await?;
        }

        if ended { Ok(()) } else { self.send_from_offset(attempt, offset).await }
    }

    /// Passes a worker's chunk on to the reader.
    async fn forward(&self, attempt: u32, chunk: OutputChunk, end: bool) -> Result<(), Status> {
        let OutputChunk { offset, data, line, times, .. } = chunk;
        self.send(LogsChunk { offset, data, attempt, end, line, times, ..Default::default() }).await
    }

    async fn send(&self, mut chunk: LogsChunk) -> Result<(), Status> {
        if chunk.offset == 0 && !chunk.tail_only {
            chunk.line = 1;
        }
        // Ignore a send error, because `stream_attempt_output` detects a disconnected reader.
        let _ = self.tx.send(Ok(chunk)).await;
        Ok(())
    }

    fn load_run(&self) -> Result<Run, Status> {
        find_run(&self.api.replica.view(), &self.access, self.id)
    }

    /// Returns the number of the attempt to read. If the run has no attempt yet and `follow` is
    /// set, this waits for the first attempt. Returns [`NO_ATTEMPT`] if there is none to read.
    async fn wait_for_attempt(&self) -> Result<u32, Status> {
        let watch = self.api.watchers.watch_run(&self.load_run()?);
        loop {
            let changed = watch.changed();
            let run = self.load_run()?;
            if self.attempt > 0 {
                return Ok(self.attempt);
            }
            if run.attempts_count > 0 || run.state.is_terminal() || !self.follow {
                return Ok(run.attempts_count);
            }

            tokio::select! {
                () = changed => {}
                () = self.api.stopping.cancelled() => return Err(status::node_stopping()),
            }
        }
    }

    /// Reads the chunk at `offset`. If `wait` is set, waits until output is available.
    async fn read(&self, attempt: u32, offset: u64, wait: bool) -> Result<OutputPiece, Status> {
        let mut absent_for = Duration::ZERO;
        loop {
            let run = self.load_run()?;
            let is_newest = attempt == run.attempts_count;
            // An attempt has ended if its run is no longer assigned to a worker session.
            let is_live = is_newest && run.state.current_attempt_and_session().is_some();
            let wait_for_output = wait && is_live;

            // The run's record is the fallback if the worker cannot give the output.
            let all_attempts = run.steps.is_some() && run.attempts_count > 1;
            let is_in_record = is_newest || all_attempts;
            let record = || {
                let tail = is_in_record.then(|| run.output_tail.clone());
                piece_from_record(tail, run.output_tail_bytes_max(), all_attempts)
            };

            match self.request_output(&run, attempt, offset, wait_for_output).await {
                Ok(chunk) => match chunk.status() {
                    OutputStatus::Ok => return Ok(OutputPiece::Chunk(chunk)),
                    // The attempt is about to start, or has no output.
                    OutputStatus::NotFound if wait_for_output => self.wait_for_change().await?,
                    OutputStatus::NotFound if is_live => return Ok(OutputPiece::Nothing),
                    OutputStatus::NotFound => return Ok(record()),
                    OutputStatus::Busy => sleep(RETRY_DELAY).await,
                    OutputStatus::Failed | OutputStatus::Unspecified => {
                        let text = format!(
                            "the worker cannot read the output of run {}: {}",
                            self.id, chunk.reason
                        );
                        return Err(status::failure(FailureKind::WorkerUnreachable, text));
                    }
                },
                Err(OutputError::Busy) => sleep(RETRY_DELAY).await,
                Err(OutputError::Unreachable) => {
                    if !is_live && is_in_record {
                        return Ok(record());
                    }
                    if !wait_for_output || absent_for >= WORKER_RECONNECT_TIMEOUT {
                        return Err(self.unreachable_error(&run, attempt));
                    }

                    sleep(RETRY_DELAY).await;
                    absent_for += RETRY_DELAY;
                }
            }
        }
    }

    /// Explains why no worker gives the output of an attempt: its worker is silent, or is gone.
    fn unreachable_error(&self, run: &Run, attempt: u32) -> Status {
        let output = format!("the output of attempt {attempt} of run {}", self.id);
        let cause = match find_attempt(run, attempt) {
            Some(Attempt { worker, .. }) => {
                let session = find_session_with_output(&self.api.replica.view(), run, attempt);
                if session.is_some() {
                    let text = format!("worker {worker:?}, which has {output}, does not answer");
                    return status::failure(FailureKind::WorkerUnreachable, text);
                }
                format!("worker {worker:?} has left the cluster")
            }
            None => "its worker is no longer known".to_owned(),
        };

        let text = format!(
            "{output} is gone: {cause}, and the run keeps only the output of its newest attempt"
        );
        status::failure(FailureKind::NotFound, text)
    }

    /// Waits briefly for the run to change. New output does not count as a change.
    async fn wait_for_change(&self) -> Result<(), Status> {
        let watch = self.api.watchers.watch_run(&self.load_run()?);
        tokio::select! {
            _ = timeout(RETRY_DELAY, watch.changed()) => Ok(()),
            () = self.api.stopping.cancelled() => Err(status::node_stopping()),
        }
    }

    /// Asks the attempt's worker for the chunk at `offset`. If `wait` is set, the worker waits for
    /// new output before it replies.
    async fn request_output(
        &self,
        run: &Run,
        attempt: u32,
        offset: u64,
        wait: bool,
    ) -> Result<OutputChunk, OutputError> {
        let session = find_session_with_output(&self.api.replica.view(), run, attempt);
        let term = self.api.leadership.term().ok_or(OutputError::Unreachable)?;
        let link = session
            .and_then(|id| term.registry.session_link(id))
            .ok_or(OutputError::Unreachable)?;

        // The worker knows an attempt that it started offline by a provisional run id.
        let is_offline =
            find_attempt(run, attempt).is_some_and(|attempt| attempt.token.is_offline());
        let (id, attempt_number) = if is_offline {
            (RunId::provisional(run.id.task, run.scheduled_at), 1)
        } else {
            (self.id, attempt)
        };

        let wait_time = if wait { NEW_OUTPUT_WAIT_TIMEOUT } else { Duration::ZERO };
        let request = OutputRequest {
            request: 0,
            run: Some(to_wire::run_id(id)),
            attempt_number,
            offset,
            limit: u32::try_from(LOGS_CHUNK_BYTES_MAX).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait_time.as_millis()).unwrap_or(u32::MAX),
        };
        let reply = link.request_output(&run.namespace, request);
        let Ok(result) = timeout(wait_time + REPLY_TIMEOUT, reply).await else {
            return Err(OutputError::Unreachable);
        };
        let mut chunk = result?;

        // Truncate the chunk if the worker sent more than was requested. This limits the size of
        // the messages that are sent to the client.
        if chunk.data.len() > LOGS_CHUNK_BYTES_MAX {
            chunk.data.truncate(LOGS_CHUNK_BYTES_MAX);
            chunk.next_offset = chunk.offset + chunk.data.len() as u64;
            chunk.end = false;
        }
        if chunk.offset == 0 {
            chunk.line = 1;
        }
        Ok(chunk)
    }
}

/// Removes all bytes before `offset` from `chunks`, which must be sorted by offset.
fn drop_output_before(chunks: &mut VecDeque<OutputChunk>, offset: u64) {
    chunks.retain(|chunk| chunk.offset.saturating_add(chunk.data.len() as u64) > offset);

    if let Some(first) = chunks.front_mut()
        && first.offset < offset
    {
        let dropped = first.data.split_to((offset - first.offset) as usize);
        first.offset = offset;
        if first.line > 0 {
            let lines = dropped.iter().filter(|byte| **byte == b'\n').count();
            first.line = first.line.saturating_add(lines as u64);
        }
    }
}

/// Returns the worker session whose journal contains the attempt. The lookup does not use the
/// worker's name, because a worker with a different access token may be using that name by now.
fn find_session_with_output(view: &impl View, run: &Run, attempt: u32) -> Option<SessionId> {
    let journal = Key::Journal(find_attempt(run, attempt)?.journal);
    let id = read_record(view, &journal).or_stop()?;
    let session = state::session(view, id).or_stop()?;
    session.namespaces.allows(&run.namespace).then_some(id)
}

/// Returns an attempt by its number, if the run's record still has it.
fn find_attempt(run: &Run, attempt: u32) -> Option<&Attempt> {
    let later_attempts = usize::try_from(run.attempts_count.checked_sub(attempt)?).ok()?;
    let index = run.attempts.len().checked_sub(1 + later_attempts)?;
    run.attempts.get(index)
}

/// Returns the output stored in the run's record. The record holds only the last part of the
/// output, or the whole output if it is short. It comes from the newest attempt, or from all
/// attempts if the run has steps.
fn piece_from_record(tail: Option<Vec<u8>>, bytes_max: usize, all_attempts: bool) -> OutputPiece {
    let data = Bytes::from(tail.unwrap_or_default());
    let tail_only = data.is_empty() || data.len() >= bytes_max;
    OutputPiece::Record(LogsChunk {
        data,
        tail_only,
        all_attempts,
        end: true,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;

    use super::*;

    #[test]
    fn a_short_output_in_the_record_is_complete() {
        for (tail, expected) in [
            (Some(b"hi\n".to_vec()), false),
            (Some(vec![b'x'; OUTPUT_TAIL_BYTES_MAX - 1]), false),
            (Some(vec![b'x'; OUTPUT_TAIL_BYTES_MAX]), true),
            (Some(Vec::new()), true),
            (None, true),
        ] {
            let len = tail.as_ref().map_or(0, Vec::len);
            let OutputPiece::Record(record) = piece_from_record(tail, OUTPUT_TAIL_BYTES_MAX, false)
            else {
                panic!("{len} bytes are not from the record")
            };
            assert_eq!((record.data.len(), record.tail_only), (len, expected));
        }
    }
}
