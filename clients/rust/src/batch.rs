//! Submits many tasks at once, as a single batch or as a stream of batches.
//!
//! A batch shares one round trip, which makes it much faster than single calls. It is not a
//! transaction: each task has its own request key and its own result.

use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use sched_core::api_method::ApiMethod;
use sched_proto::convert::{self, is_retryable};
use sched_proto::limits::{BATCH_BYTES_TARGET, SUBMIT_MANY_ITEMS_MAX};
use sched_proto::v1;

use crate::client::Client;
use crate::endpoint::Connection;
use crate::error::ClientError;
use crate::request::Submission;

/// Number of batches that [`Client::submit_all`] keeps in flight. It is enough to keep the leader
/// busy while a reply is on its way.
const BATCHES_IN_FLIGHT: usize = 4;

impl Client {
    /// Submits tasks in one batch. Each task is accepted or rejected separately, and the results
    /// are in the order of the input.
    ///
    /// # Errors
    ///
    /// Fails only if no task got a reply. Any other error is returned as the result of the task
    /// that it concerns.
    pub async fn submit_many(
        &self,
        submissions: &[Submission],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let mut items = Vec::with_capacity(submissions.len());
        let checked: Vec<_> =
            submissions.iter().map(|task| task.to_wire().map(|item| items.push(item))).collect();
        let mut replies = Vec::with_capacity(items.len());
        let mut rest = items.as_slice();
        while !rest.is_empty() {
            let (batch, after) = rest.split_at(batch_len(rest));
            match self.submit_batch(batch).await {
                Ok(results) => replies.extend(results),
                // Return the replies to the earlier batches despite the error. Otherwise the caller
                // might submit those tasks again with new request keys, and create them twice.
                Err(error) if !replies.is_empty() => {
                    replies.extend(rest.iter().map(|_| Err(error.clone())));
                    break;
                }
                Err(error) => return Err(error),
            }
            rest = after;
        }
        let mut replies = replies.into_iter();
        let mut next_reply =
            || replies.next().unwrap_or_else(|| Err(self.protocol_error("an item has no result")));
        Ok(checked.into_iter().map(|checked| checked.and_then(|()| next_reply())).collect())
    }

    async fn submit_batch(
        &self,
        batch: &[v1::SubmitRequest],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let request = v1::SubmitManyRequest { items: batch.to_vec() };
        // Remember the latest reply, so that accepted items are still reported as accepted if the
        // retries for other items time out.
        let last: Mutex<Option<v1::SubmitManyReply>> = Mutex::default();
        let send = |node: &Connection| {
            let reply = node.stub().unary(tonic::Request::new(request.clone()));
            let last = &last;
            async move {
                let reply = reply.await?;
                *last.lock() = Some(reply.get_ref().clone());
                // If any item has a retryable failure, treat the whole call as failed, so that the
                // batch goes to the next node. Resending the batch is safe, because the request
                // keys stay the same: an item that was already accepted just gets its earlier reply
                // again.
                match reply.get_ref().results.iter().find_map(retryable_failure) {
                    Some(failure) => Err(convert::status_from_failure(failure)),
                    None => Ok(reply),
                }
            }
        };
        let reply = match self.caller.call(self.limits(ApiMethod::SubmitMany), send).await {
            Ok(reply) => reply,
            Err(error) => {
                let last = last.into_inner();
                let reply =
                    last.filter(|last| last.results.len() == batch.len()).ok_or(error.clone())?;
                return Ok(item_results(reply, || error.clone()));
            }
        };
        if reply.results.len() != batch.len() {
            let got = reply.results.len();
            let sent = batch.len();
            return Err(self.protocol_error(&format!("{got} results for {sent} tasks")));
        }
        Ok(item_results(reply, || self.protocol_error("a result is empty")))
    }

    /// Submits a stream of tasks in batches, several of them in flight at once, and returns the
    /// results in order.
    ///
    /// Each result belongs to the task at the same position in the input. If a batch gets no reply,
    /// each task in the batch gets that error as its result. The stream continues, so the caller
    /// decides whether to stop.
    pub fn submit_all<S>(
        &self,
        submissions: S,
    ) -> impl Stream<Item = Result<v1::TaskReply, ClientError>>
    where
        S: Stream<Item = Submission>,
    {
        submissions
            .ready_chunks(SUBMIT_MANY_ITEMS_MAX)
            .map(move |batch| async move {
                self.submit_many(&batch).await.unwrap_or_else(|error| vec![Err(error); batch.len()])
            })
            .buffered(BATCHES_IN_FLIGHT)
            .flat_map(futures::stream::iter)
    }
}

/// Returns how many leading items fit into one batch, within the limits on count and bytes. The
/// result is at least 1.
fn batch_len(items: &[v1::SubmitRequest]) -> usize {
    let mut bytes = 0;
    let fits = items.iter().take(SUBMIT_MANY_ITEMS_MAX).take_while(|item| {
        bytes += item.encoded_len();
        bytes <= BATCH_BYTES_TARGET
    });
    fits.count().max(1)
}

/// Returns a batch item's failure if it is temporary, so that a retry may succeed.
fn retryable_failure(result: &v1::SubmitResult) -> Option<&v1::Failure> {
    match &result.result {
        Some(v1::submit_result::Result::Refused(failure)) if is_retryable(failure.kind()) => {
            Some(failure)
        }
        _ => None,
    }
}

/// Returns the result of each item. If an item was neither accepted nor permanently rejected, it
/// gets the error that `undecided` returns.
fn item_results(
    reply: v1::SubmitManyReply,
    undecided: impl Fn() -> ClientError,
) -> Vec<Result<v1::TaskReply, ClientError>> {
    let outcome = |item: v1::SubmitResult| match item.result {
        Some(v1::submit_result::Result::Accepted(accepted)) => Ok(accepted),
        Some(v1::submit_result::Result::Refused(failure)) if !is_retryable(failure.kind()) => {
            Err(ClientError::Refused(failure))
        }
        _ => Err(undecided()),
    };
    reply.results.into_iter().map(outcome).collect()
}
