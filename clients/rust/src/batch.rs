//! Many tasks at once: in one batch, or batch after batch.
//!
//! A batch shares one round trip, which makes it much faster than single calls. It is not a transaction: each task has its own request key
//! and its own result.

use crate::client::Client;
use crate::endpoint::Connection;
use crate::error::ClientError;
use crate::request::Submission;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use sched_core::call::Call;
use sched_proto::convert::{self, is_retryable};
use sched_proto::limits::{BATCH_BYTES_TARGET, SUBMIT_MANY_ITEMS_MAX};
use sched_proto::v1;

/// Batches of [`Client::submit_all`] in flight at once: enough to keep a leader busy while one reply travels.
const BATCHES_IN_FLIGHT: usize = 4;

impl Client {
    /// Submits tasks in one batch. Each is accepted or rejected on its own, and the results have the order of the input.
    ///
    /// # Errors
    ///
    /// When no task got a reply. All other errors are in the results of the tasks that they concern.
    pub async fn submit_many(
        &self,
        submissions: &[Submission],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let mut results: Vec<Option<Result<v1::TaskReply, ClientError>>> = Vec::with_capacity(submissions.len());
        let mut items = Vec::with_capacity(submissions.len());
        for submission in submissions {
            match submission.to_wire() {
                Ok(item) => {
                    items.push(item);
                    results.push(None);
                }
                Err(error) => results.push(Some(Err(error))),
            }
        }
        let mut replies = Vec::with_capacity(items.len());
        let mut rest = items.as_slice();
        while !rest.is_empty() {
            let (batch, after) = rest.split_at(batch_len(rest));
            match self.submit_batch(batch).await {
                Ok(results) => replies.extend(results),
                // Keep the earlier replies: a caller that repeated those tasks under new keys would create them twice.
                Err(error) if !replies.is_empty() => {
                    replies.extend(rest.iter().map(|_| Err(error.clone())));
                    break;
                }
                Err(error) => return Err(error),
            }
            rest = after;
        }
        let mut replies = replies.into_iter();
        let in_order = |result: Option<_>| {
            result.or_else(|| replies.next()).unwrap_or_else(|| Err(self.protocol_error("an item has no result")))
        };
        Ok(results.into_iter().map(in_order).collect())
    }

    async fn submit_batch(
        &self,
        batch: &[v1::SubmitRequest],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let request = v1::SubmitManyRequest { items: batch.to_vec() };
        // The last reply for each item: accepted items stay accepted when the others run out of time.
        let last: Mutex<Option<v1::SubmitManyReply>> = Mutex::default();
        let send = |node: &Connection| {
            let (reply, last) = (node.stub().unary(tonic::Request::new(request.clone())), &last);
            async move {
                let reply = reply.await?;
                *last.lock() = Some(reply.get_ref().clone());
                // An item that a node could not decide is not rejected: the batch goes to the next node, like a failed call. Under the same
                // request keys, accepted items get the same reply as before.
                match reply.get_ref().results.iter().find_map(retryable_failure) {
                    Some(failure) => Err(convert::status_from_failure(failure)),
                    None => Ok(reply),
                }
            }
        };
        let reply = match self.caller.call(self.limits(Call::SubmitMany), send).await {
            Ok(reply) => reply,
            Err(error) => {
                let last = last.into_inner();
                let reply = last.filter(|last| last.results.len() == batch.len()).ok_or(error.clone())?;
                return Ok(item_results(reply, || error.clone()));
            }
        };
        if reply.results.len() != batch.len() {
            let (got, sent) = (reply.results.len(), batch.len());
            return Err(self.protocol_error(&format!("{got} results for {sent} tasks")));
        }
        Ok(item_results(reply, || self.protocol_error("a result is empty")))
    }

    /// Submits a stream of tasks in batches, several of them in flight at once, and returns the results in order.
    ///
    /// Each result belongs to the task at the same position in the input. A batch that got no reply gives its error to each of its tasks,
    /// and the stream continues: whether to stop is the caller's decision.
    pub fn submit_all<S>(&self, submissions: S) -> impl Stream<Item = Result<v1::TaskReply, ClientError>>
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

/// Returns how many of the items make one batch: bounded in number and in bytes, at least one.
fn batch_len(items: &[v1::SubmitRequest]) -> usize {
    let mut bytes = 0;
    let fits = items.iter().take(SUBMIT_MANY_ITEMS_MAX).take_while(|item| {
        bytes += item.encoded_len();
        bytes <= BATCH_BYTES_TARGET
    });
    fits.count().max(1)
}

/// Returns why an item of a batch is neither accepted nor rejected for good.
fn retryable_failure(result: &v1::SubmitResult) -> Option<&v1::Failure> {
    match &result.result {
        Some(v1::submit_result::Result::Refused(failure)) if is_retryable(failure.kind()) => Some(failure),
        _ => None,
    }
}

/// Returns the result of each item. Items that were neither accepted nor rejected for good get the error `undecided`.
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
