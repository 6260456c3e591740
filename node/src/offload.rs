//! Moves blocking work off the async threads.
//!
//! A long scan would otherwise delay every request that shares its thread.

use sched_proto::v1::FailureKind;
use tonic::Status;

use crate::status;

/// Runs a long computation or a large read off the async threads, using [`sched_storage::offload`].
///
/// # Errors
/// Fails if `work` panics. A panic is a bug, and the work is not retried.
pub(crate) async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    sched_storage::offload(work).await.map_err(|error| {
        tracing::error!(%error, "offloaded work panicked");
        status::failure(FailureKind::Internal, "internal error; see the node's log")
    })
}
