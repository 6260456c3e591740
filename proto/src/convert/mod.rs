//! Converts between the wire types and the types in `sched-core`. This is also the only place that
//! maps rejections to status codes.
//!
//! [`to_wire`] cannot fail. [`from_wire`] rejects invalid values (an absent schedule, an unknown
//! enumeration value, an instant outside the years 1 to 9999) with a [`Rejection`] that names the
//! field; the caller checks sizes afterwards, with [`sched_core::task::validate`]. [`worker`]
//! converts the messages on a worker's stream, and [`access`] converts tokens and the other access
//! control types.
//!
//! An error reaches a client in three forms. A [`Rejection`] is the reason in the terms of
//! `sched-core`. [`failure_from_reject`] turns it into a [`Failure`], the wire message, whose kind
//! determines the status code and whether a retry can help. [`status_from_failure`] wraps that in a
//! gRPC [`Status`], from which the client recovers it with [`failure_from_status`].

pub mod access;
pub mod from_wire;
pub mod to_wire;
pub mod worker;

#[cfg(test)]
mod tests;

use http::StatusCode;
use prost::Message as _;
use sched_core::Rejection;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::limits::FAILURE_MESSAGE_BYTES_MAX;
use crate::metadata;
use crate::v1::{Failure, FailureKind};

/// How a kind of failure is reported, and whether a retry can help.
struct FailureClass {
    grpc_code: Code,
    http_status: StatusCode,
    /// Whether the request may succeed on another node or a little later, with the same request
    /// key.
    is_retryable: bool,
}

fn classify_failure(kind: FailureKind) -> FailureClass {
    use FailureKind as Kind;
    let (grpc_code, http_status, is_retryable) = match kind {
        Kind::Unspecified => (Code::Unknown, StatusCode::INTERNAL_SERVER_ERROR, false),
        Kind::NotFound => (Code::NotFound, StatusCode::NOT_FOUND, false),
        Kind::NameTaken => (Code::AlreadyExists, StatusCode::CONFLICT, false),
        Kind::WrongState | Kind::RequestExpired | Kind::NoSession | Kind::OtherJournal => {
            (Code::FailedPrecondition, StatusCode::CONFLICT, false)
        }
        Kind::NotYours | Kind::Denied => (Code::PermissionDenied, StatusCode::FORBIDDEN, false),
        Kind::Unauthenticated => (Code::Unauthenticated, StatusCode::UNAUTHORIZED, false),
        Kind::Conflict => (Code::Aborted, StatusCode::PRECONDITION_FAILED, false),
        Kind::StaleAttempt => (Code::Aborted, StatusCode::CONFLICT, false),
        Kind::Invalid => (Code::InvalidArgument, StatusCode::UNPROCESSABLE_ENTITY, false),
        Kind::Overloaded => (Code::ResourceExhausted, StatusCode::TOO_MANY_REQUESTS, true),
        Kind::NotLeader
        | Kind::OutcomeUnknown
        | Kind::NoQuorum
        | Kind::WorkerUnreachable
        | Kind::Stopping => (Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE, true),
        Kind::Internal => (Code::Internal, StatusCode::INTERNAL_SERVER_ERROR, false),
        Kind::Unsupported => (Code::Unimplemented, StatusCode::NOT_IMPLEMENTED, false),
    };

    FailureClass { grpc_code, http_status, is_retryable }
}

/// Returns the gRPC status code for a kind of failure.
pub fn grpc_code(kind: FailureKind) -> Code {
    classify_failure(kind).grpc_code
}

/// Returns the HTTP status for a kind of rejection.
pub fn http_status(kind: FailureKind) -> StatusCode {
    classify_failure(kind).http_status
}

/// Whether the same request, under the same request key, may succeed at another node or a little
/// later.
pub fn is_retryable(kind: FailureKind) -> bool {
    classify_failure(kind).is_retryable
}

/// Builds a `Failure` from just a kind and a message. The message is truncated if it is too long
/// for an HTTP/2 header.
pub fn failure(kind: FailureKind, message: impl Into<String>) -> Failure {
    Failure { kind: kind.into(), message: truncate_message(message.into()), ..Failure::default() }
}

/// Builds the `Failure` that a node returns if it is not the leader and does not forward the
/// request.
pub fn not_leader(leader: Option<&str>) -> Failure {
    let message = match leader {
        Some(address) => format!("this node is not the leader; the leader is at {address}"),
        None => "this node is not the leader and knows no leader; an election may be under way"
            .to_owned(),
    };
    Failure {
        leader: leader.unwrap_or_default().to_owned(),
        ..failure(FailureKind::NotLeader, message)
    }
}

/// Maps each rejection to its form on the wire.
pub fn failure_from_reject(reject: &Rejection) -> Failure {
    let mut failure = failure(failure_kind(reject), reject.to_string());

    if let Some((field, error)) = reject.field_error() {
        failure.field = truncate_message(field.to_owned());
        failure.field_error = truncate_message(error);
    }

    // Some rejections have a detail that programs can read from a field of its own.
    match reject {
        Rejection::NameTaken { by, .. } => failure.existing_task = Some(by.0),
        Rejection::UnknownName { name, .. } | Rejection::UnknownUpstream { name, .. } => {
            failure.unknown_task = truncate_message(name.clone())
        }
        Rejection::Overloaded { retry_after_ms, .. } => failure.retry_after_ms = *retry_after_ms,
        _ => {}
    }

    failure
}

fn failure_kind(reject: &Rejection) -> FailureKind {
    match reject {
        Rejection::NotFound { .. } | Rejection::UnknownName { .. } => FailureKind::NotFound,
        Rejection::NameTaken { .. } => FailureKind::NameTaken,
        Rejection::WrongState { .. } => FailureKind::WrongState,
        Rejection::Changed { .. } => FailureKind::Conflict,
        Rejection::Invalid { .. } | Rejection::UnknownUpstream { .. } => FailureKind::Invalid,
        Rejection::RequestExpired { .. } => FailureKind::RequestExpired,
        Rejection::Overloaded { .. } => FailureKind::Overloaded,
        Rejection::StaleAttempt { .. } => FailureKind::StaleAttempt,
        Rejection::NoSession { .. } => FailureKind::NoSession,
        Rejection::OtherJournal { .. } => FailureKind::OtherJournal,
        Rejection::NotYours { .. } => FailureKind::NotYours,
        Rejection::Unauthenticated { .. } => FailureKind::Unauthenticated,
        Rejection::Denied { .. } => FailureKind::Denied,
        // The command was definitely not applied. Report `OutcomeUnknown` anyway, because that
        // makes the client retry with the next leader.
        Rejection::WrongTerm { .. } => FailureKind::OutcomeUnknown,
    }
}

/// Converts a failure to a gRPC status. The status has the failure's code and message, and carries
/// the encoded failure in a trailer.
pub fn status_from_failure(failure: &Failure) -> Status {
    let mut status = Status::new(grpc_code(failure.kind()), failure.message.clone());
    let encoded = MetadataValue::from_bytes(&failure.encode_to_vec());
    status.metadata_mut().insert_bin(metadata::FAILURE_TRAILER_KEY, encoded);
    if !failure.leader.is_empty() {
        metadata::set_leader(status.metadata_mut(), &failure.leader);
    }
    status
}

/// Converts a rejection to a gRPC status.
pub fn reject_status(refusal: &Rejection) -> Status {
    status_from_failure(&failure_from_reject(refusal))
}

/// Extracts the `Failure` from a gRPC status. Returns `None` if the status came not from a node but
/// from a proxy, the transport or another service.
pub fn failure_from_status(status: &Status) -> Option<Failure> {
    let trailer = status.metadata().get_bin(metadata::FAILURE_TRAILER_KEY)?;
    let encoded = trailer.to_bytes().ok()?;
    let failure = Failure::decode(encoded).ok()?;

    // Ignore a failure whose kind is unknown to this release, or contradicts the status code. The
    // caller then has only the status to go by.
    let kind = failure.kind();
    let matches_status = kind != FailureKind::Unspecified && grpc_code(kind) == status.code();
    matches_status.then_some(failure)
}

/// Shortens a message so that it fits into an HTTP/2 header.
fn truncate_message(mut text: String) -> String {
    if text.len() > FAILURE_MESSAGE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(FAILURE_MESSAGE_BYTES_MAX));
        text.push('…');
    }
    text
}
