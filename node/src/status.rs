//! Converts rejections and failures into gRPC statuses for clients.
//!
//! Each status carries a typed failure, from which a client decides whether to retry and where.

use sched_core::Rejection;
use sched_proto::convert;
use sched_proto::v1::{Failure, FailureKind};
use sched_raft::{ProposeError, RaftError};
use tonic::Status;

/// Error type of the API handlers. `?` converts a `Rejection`, a `ProposeError` or a `Status` into
/// this type.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) Status);

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl From<Rejection> for ApiError {
    fn from(reject: Rejection) -> Self {
        Self(from_reject(&reject))
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        Self(from_propose_error(&error))
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.0
    }
}

/// Returns the failure that a client gets for a failed proposal.
pub(crate) fn to_failure(error: &ProposeError) -> Failure {
    match error {
        ProposeError::Reject(reject) => convert::failure_from_reject(reject),
        ProposeError::NotLeader { leader } => {
            convert::not_leader(leader.as_ref().map(|leader| leader.client_address.as_str()))
        }
        ProposeError::Unknown { .. } => {
            convert::failure(FailureKind::OutcomeUnknown, error.to_string())
        }
        ProposeError::Overloaded { retry_after_ms, .. } => Failure {
            retry_after_ms: *retry_after_ms,
            ..convert::failure(FailureKind::Overloaded, error.to_string())
        },
        ProposeError::TooLarge { .. } => convert::failure(FailureKind::Invalid, error.to_string()),
        ProposeError::Stalled(_) => convert::failure(FailureKind::NoQuorum, error.to_string()),
        ProposeError::Stopped => convert::failure(FailureKind::Stopping, error.to_string()),
    }
}

/// Builds a gRPC status from a failure kind and a message.
pub(crate) fn failure(kind: FailureKind, text: impl Into<String>) -> Status {
    convert::status_from_failure(&convert::failure(kind, text))
}

/// Returns the status for a failed proposal.
pub(crate) fn from_propose_error(error: &ProposeError) -> Status {
    convert::status_from_failure(&to_failure(error))
}

/// Returns the status for a read that no quorum confirmed.
pub(crate) fn no_quorum(error: &ProposeError) -> Status {
    match error {
        ProposeError::Stopped | ProposeError::Stalled(_) => from_propose_error(error),
        _ => {
            let text = format!("no quorum confirmed that this node is up to date: {error}");
            failure(FailureKind::NoQuorum, text)
        }
    }
}

/// Returns the status for a rejection.
pub(crate) fn from_reject(reject: &Rejection) -> Status {
    convert::reject_status(reject)
}

/// Returns the status for something that does not exist.
pub(crate) fn not_found(subject: impl Into<String>) -> Status {
    from_reject(&Rejection::not_found(subject))
}

/// Returns the status for an invalid field.
pub(crate) fn invalid_field(field: &str, message: impl Into<String>) -> Status {
    from_reject(&Rejection::invalid(field, message))
}

/// Returns the status for an internal error, and logs it.
pub(crate) fn internal_error(text: &str) -> Status {
    tracing::error!(text, "internal error");
    failure(FailureKind::Internal, text)
}

/// Returns the status for requests to a node that is stopping.
pub(crate) fn node_stopping() -> Status {
    from_propose_error(&ProposeError::Stopped)
}

/// Returns the gRPC status for a request that is rejected because it exceeds a limit.
pub(crate) fn overloaded(reason: &str, retry_after_ms: u64) -> Status {
    from_reject(&Rejection::overloaded(reason, retry_after_ms))
}

/// Returns the gRPC status that redirects a client to the leader. `address` is `None` if the
/// leader's address is unknown.
pub(crate) fn not_leader(address: Option<&str>) -> Status {
    convert::status_from_failure(&convert::not_leader(address))
}

impl From<RaftError> for ApiError {
    fn from(error: RaftError) -> Self {
        let kind = match &error {
            RaftError::NotLeader { leader } => {
                let address = leader.as_ref().map(|leader| leader.client_address.as_str());
                return Self(not_leader(address));
            }
            RaftError::Timeout { .. } => FailureKind::OutcomeUnknown,
            RaftError::Stopped(_) => FailureKind::Stopping,
            _ => FailureKind::WrongState,
        };
        Self(failure(kind, error.to_string()))
    }
}
