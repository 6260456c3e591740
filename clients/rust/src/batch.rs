//! Submits many tasks at once, as a single batch or as a stream of batches.
//!
//! A batch shares one round trip, which makes it much faster than single requests. It is not a
//! transaction: each task has its own result, and its own request key, by which the cluster
//! recognises a task that is sent again.

use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use sched_core::api_method::ApiMethod;
use sched_proto::convert::{self, is_retryable};
use sched_proto::limits::{BATCH_BYTES_TARGET, SUBMIT_MANY_ITEMS_MAX};
use sched_proto::rpc::Stub;
use sched_proto::v1;
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::endpoint::{Connection, Service};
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
        // Only the valid tasks are sent. The others keep their validation error as their result.
        let mut items = Vec::with_capacity(submissions.len());
        let mut validation_errors = Vec::with_capacity(submissions.len());
        for submission in submissions {
            match submission.to_wire() {
                Ok(item) => {
                    items.push(item);
                    validation_errors.push(None);
                }
                Err(error) => validation_errors.push(Some(error)),
            }
        }

        let mut replies = self.submit_in_batches(&items).await?.into_iter();

        // Merge the validation errors and the replies, in the order of the input.
        let results = validation_errors.into_iter().map(|validation_error| {
            if let Some(error) = validation_error {
                return Err(error);
            }
            replies.next().unwrap_or_else(|| Err(self.protocol_error("an item has no result")))
        });
        Ok(results.collect())
    }

    /// Splits the items into batches that respect the limits, and sends one batch after another.
    /// Returns a result for each item. Fails only if the first batch fails.
    async fn submit_in_batches(
        &self,
        items: &[v1::SubmitRequest],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let mut replies = Vec::with_capacity(items.len());
        let mut remaining = items;

        while !remaining.is_empty() {
            let (batch, later_items) = remaining.split_at(batch_len(remaining));
            match self.submit_batch(batch).await {
                Ok(results) => replies.extend(results),
                Err(error) if replies.is_empty() => return Err(error),
                // Return the replies to the earlier batches despite the error. Otherwise the caller
                // might submit those tasks again with new request keys, and create them twice.
                Err(error) => {
                    replies.extend(remaining.iter().map(|_| Err(error.clone())));
                    break;
                }
            }
            remaining = later_items;
        }

        Ok(replies)
    }

    /// Sends one batch, with retries, and returns a result for each of its items.
    async fn submit_batch(
        &self,
        batch: &[v1::SubmitRequest],
    ) -> Result<Vec<Result<v1::TaskReply, ClientError>>, ClientError> {
        let request = v1::SubmitManyRequest { items: batch.to_vec() };

        // Remember the latest reply, so that accepted items are still reported as accepted if the
        // retries for other items time out.
        let latest_reply: Mutex<Option<v1::SubmitManyReply>> = Mutex::default();
        let send = |node: &Connection| send_batch(node.stub(), request.clone(), &latest_reply);
        let outcome = self.caller.call(self.limits(ApiMethod::SubmitMany), send).await;

        match outcome {
            Ok(reply) if reply.results.len() == batch.len() => {
                Ok(item_results(reply, || self.protocol_error("a result is empty")))
            }
            Ok(reply) => {
                let message = format!("{} results for {} tasks", reply.results.len(), batch.len());
                Err(self.protocol_error(&message))
            }
            Err(error) => match latest_reply.into_inner() {
                Some(reply) if reply.results.len() == batch.len() => {
                    Ok(item_results(reply, || error.clone()))
                }
                _ => Err(error),
            },
        }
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

/// Sends a batch to one node, and stores a copy of the node's reply in `latest_reply`.
async fn send_batch(
    stub: Stub<Service>,
    request: v1::SubmitManyRequest,
    latest_reply: &Mutex<Option<v1::SubmitManyReply>>,
) -> Result<Response<v1::SubmitManyReply>, Status> {
    let response = stub.unary(Request::new(request)).await?;
    *latest_reply.lock() = Some(response.get_ref().clone());

    // If any item has a retryable failure, treat the whole request as failed, so that the batch
    // goes to the next node. Resending the batch is safe, because the request keys stay the same:
    // an item that was already accepted just gets its earlier reply again.
    match response.get_ref().results.iter().find_map(retryable_failure) {
        Some(failure) => Err(convert::status_from_failure(failure)),
        None => Ok(response),
    }
}

/// Returns how many leading items fit into one batch, within the limits on count and bytes. The
/// result is at least 1.
fn batch_len(items: &[v1::SubmitRequest]) -> usize {
    let mut count: usize = 0;
    let mut bytes = 0;
    for item in items.iter().take(SUBMIT_MANY_ITEMS_MAX) {
        bytes += item.encoded_len();
        if bytes > BATCH_BYTES_TARGET {
            break;
        }
        count += 1;
    }

    count.max(1)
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
    reply
        .results
        .into_iter()
        .map(|item| match item.result {
            Some(v1::submit_result::Result::Accepted(accepted)) => Ok(accepted),
            Some(v1::submit_result::Result::Refused(failure)) if !is_retryable(failure.kind()) => {
                Err(ClientError::Refused(failure))
            }
            _ => Err(undecided()),
        })
        .collect()
}
