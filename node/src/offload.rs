//! Moves blocking work off the async threads.
//!
//! A long scan would otherwise delay every call that shares its thread.

use crate::status;
use sched_proto::v1::FailureKind;
use tonic::Status;

/// Runs long computations or large reads as [`sched_storage::offload`] does.
///
/// # Errors
/// The work panicked. This is a bug; the work is not repeated.
pub(crate) async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    sched_storage::offload(work).await.map_err(|e| {
        tracing::error!(error = %e, "offloaded work panicked");
        status::failure(FailureKind::Internal, "internal error; see the node's log")
    })
}
