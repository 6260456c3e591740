//! The error type of this crate: a [`Failure`] with an HTTP status.
//!
//! Rejections and gRPC errors convert into it and keep their message, so all front ends use the
//! same words. The API sends it as `application/problem+json` (RFC 9457), and the dashboard shows
//! the message on a page.

use axum::body::Body;
use axum::http::{Response, StatusCode, header};
use axum::response::IntoResponse;
use sched_core::Rejection;
use sched_proto::convert::{self, failure_from_status, http_status};
use sched_proto::v1::{Failure, FailureKind};
use schemars::JsonSchema;
use serde::Serialize;
use tonic::{Code, Status};

/// Content type of error responses.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// Default `Retry-After` value in seconds, used if a failure does not say how long to wait.
const RETRY_AFTER_S: u64 = 1;

/// The error of a failed request. The HTTP status is 500 if the node is at fault. Any other status
/// tells the caller how to react.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    pub(crate) status: StatusCode,
    pub(crate) failure: Box<Failure>,
}

/// Why a request failed, as in RFC 9457. Absent fields are left out.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "HttpError")]
pub(crate) struct HttpErrorBody<'a> {
    /// The status of the response.
    status: u16,
    /// The HTTP status in words.
    title: &'static str,
    /// Machine-readable error code, for example `not_found`, `invalid`, `overloaded` or
    /// `outcome_unknown`.
    code: String,
    /// What was wrong, and what would be accepted.
    detail: &'a str,
    /// The field of the request that is wrong. Field names are the same as in a task document.
    #[serde(skip_serializing_if = "str::is_empty")]
    field: &'a str,
    /// What is wrong with `field`, without the field's name.
    #[serde(skip_serializing_if = "str::is_empty")]
    field_error: &'a str,
    /// Milliseconds to wait before trying again.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// Id of the task that already uses the requested name.
    #[serde(skip_serializing_if = "Option::is_none")]
    existing_task: Option<u64>,
}

impl HttpError {
    /// Creates an error with the default HTTP status for `kind`.
    pub(crate) fn new(kind: FailureKind, detail: impl Into<String>) -> Self {
        convert::failure(kind, detail).into()
    }

    /// Creates the error for a fault of the node itself.
    pub(crate) fn internal(detail: impl ToString) -> Self {
        Self::new(FailureKind::Internal, detail.to_string())
    }

    /// Creates the error for a request that cannot be parsed. Its HTTP status is 400, whereas other
    /// invalid requests get 422.
    pub(crate) fn malformed(field: &str, detail: impl Into<String>) -> Self {
        let mut failure = convert::failure(FailureKind::Invalid, detail);
        failure.field = field.to_owned();
        failure.field_error = failure.message.clone();
        Self { status: StatusCode::BAD_REQUEST, failure: Box::new(failure) }
    }

    /// Replaces the HTTP status.
    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Whether the failure is of this kind.
    pub(crate) fn has_kind(&self, kind: FailureKind) -> bool {
        self.failure.kind() == kind
    }

    /// Returns the value of `Retry-After`, if trying again can help.
    pub(crate) fn retry_after_s(&self) -> Option<u64> {
        match self.status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                let seconds = self.failure.retry_after_ms.div_ceil(1000);
                Some(seconds.max(RETRY_AFTER_S))
            }
            _ => None,
        }
    }

    /// Returns the body of the error response.
    pub(crate) fn to_value(&self) -> serde_json::Value {
        let Self { status, failure } = self;
        let code = failure.kind().as_str_name();
        let body = HttpErrorBody {
            status: status.as_u16(),
            title: status.canonical_reason().unwrap_or_default(),
            code: code.trim_start_matches("FAILURE_KIND_").to_ascii_lowercase(),
            detail: &failure.message,
            field: &failure.field,
            field_error: &failure.field_error,
            retry_after_ms: Some(failure.retry_after_ms).filter(|ms| *ms > 0),
            existing_task: failure.existing_task,
        };

        // Serializing strings and numbers cannot fail.
        serde_json::to_value(body).unwrap_or_default()
    }
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self { status: http_status(failure.kind()), failure: Box::new(failure) }
    }
}

impl From<Rejection> for HttpError {
    fn from(rejection: Rejection) -> Self {
        convert::failure_from_reject(&rejection).into()
    }
}

impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        match failure_from_status(&status) {
            Some(failure) => failure.into(),
            None => Self::new(to_failure_kind(status.code()), status.message()),
        }
    }
}

/// Maps a gRPC code to a kind, for errors without an attached [`Failure`], such as tonic's "message
/// too large".
fn to_failure_kind(code: Code) -> FailureKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => FailureKind::Invalid,
        Code::NotFound => FailureKind::NotFound,
        Code::AlreadyExists => FailureKind::NameTaken,
        Code::FailedPrecondition => FailureKind::WrongState,
        Code::Aborted => FailureKind::Conflict,
        Code::Unauthenticated => FailureKind::Unauthenticated,
        Code::PermissionDenied => FailureKind::Denied,
        Code::ResourceExhausted => FailureKind::Overloaded,
        Code::Unimplemented => FailureKind::Unsupported,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => FailureKind::OutcomeUnknown,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => FailureKind::Internal,
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response<Body> {
        let body = format!("{}\n", self.to_value());

        let content_type = [(header::CONTENT_TYPE, PROBLEM_JSON)];
        let retry_after = self.retry_after_s().map(|seconds| [(header::RETRY_AFTER, seconds)]);
        let needs_token = self.status == StatusCode::UNAUTHORIZED;
        let challenge = needs_token.then_some([(header::WWW_AUTHENTICATE, "Bearer")]);

        (self.status, content_type, retry_after, challenge, body).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_kind_maps_to_http_status_and_headers() {
        for (kind, status, code) in [
            (FailureKind::NotFound, 404, "not_found"),
            (FailureKind::NameTaken, 409, "name_taken"),
            (FailureKind::WrongState, 409, "wrong_state"),
            (FailureKind::Conflict, 412, "conflict"),
            (FailureKind::Invalid, 422, "invalid"),
            (FailureKind::Unauthenticated, 401, "unauthenticated"),
            (FailureKind::Denied, 403, "denied"),
            (FailureKind::Overloaded, 429, "overloaded"),
            (FailureKind::NoQuorum, 503, "no_quorum"),
            (FailureKind::OutcomeUnknown, 503, "outcome_unknown"),
            (FailureKind::Internal, 500, "internal"),
        ] {
            let error = HttpError::new(kind, "text");
            assert_eq!(error.to_value()["code"], code);

            let response = error.into_response();
            assert_eq!(response.status().as_u16(), status, "{kind:?}");
            let headers = response.headers();
            assert_eq!(
                headers.contains_key(header::RETRY_AFTER),
                [429, 503].contains(&status),
                "{kind:?}"
            );
            assert_eq!(headers.contains_key(header::WWW_AUTHENTICATE), status == 401, "{kind:?}");
        }
    }

    #[test]
    fn grpc_failure_fields_appear_in_problem_document() {
        let failure = Failure {
            field: "policy.tries".to_owned(),
            field_error: "is 9".to_owned(),
            retry_after_ms: 1200,
            ..convert::failure(FailureKind::Overloaded, "too many")
        };
        let error = HttpError::from(convert::status_from_failure(&failure));
        let expected = serde_json::json!({
            "status": 429, "title": "Too Many Requests", "code": "overloaded", "detail": "too many",
            "field": "policy.tries", "field_error": "is 9", "retry_after_ms": 1200,
        });
        assert_eq!(error.to_value(), expected);
        assert_eq!(error.into_response().headers()[header::RETRY_AFTER], "2");
        let foreign = HttpError::from(Status::out_of_range("message too large"));
        assert_eq!(foreign.status.as_u16(), 422);
    }
}
