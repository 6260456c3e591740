//! Raw requests to the HTTP API. The other methods are typed calls.

use super::Client;
use crate::call::CallLimits;
use crate::endpoint::{Connection, Service};
use crate::error::ClientError;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Uri, Version};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use sched_core::Rejection;
use sched_core::call::Call;
use sched_proto::convert::{failure, status_from_failure};
use sched_proto::v1::{Failure, FailureKind};
use serde::Deserialize;
use std::future::poll_fn;
use std::time::Duration;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::{Response, Status};

/// Longest answer that is kept, in bytes: a page of a thousand large tasks fits.
const ANSWER_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The machine-readable fields of a problem document.
#[derive(Deserialize)]
struct HttpProblemDetails {
    code: String,
    detail: String,
    #[serde(default)]
    field: String,
    #[serde(default)]
    retry_after_ms: u64,
    existing_task: Option<u64>,
}

impl Client {
    /// Sends a request to the HTTP API of the cluster, and returns the body of the answer. `path` begins with `/v1/` and can have a query.
    /// With a body it is a `POST`, which is carried out once however often it is sent; otherwise a `GET`. `wait` is how long the request
    /// asks the node to wait, and zero if it does not.
    ///
    /// # Errors
    ///
    /// When the path is invalid, the cluster refuses, or no node responds.
    pub async fn send_http_request(
        &self,
        path: &str,
        body: Option<&serde_json::Value>,
        wait: Duration,
    ) -> Result<Bytes, ClientError> {
        let uri = path.parse::<Uri>().ok().filter(|_| path.starts_with('/'));
        let uri =
            uri.ok_or_else(|| Rejection::invalid("path", "is invalid or too long; expected for example /v1/tasks"))?;
        let limits = CallLimits {
            poll: wait,
            changes: body.is_some(),
            ..self.limits(Call::Status)
        };
        let body = body.map(|body| Bytes::from(body.to_string()));
        let key = HeaderValue::from(rand::random::<u64>());
        let send = |node: &Connection| {
            let request = build_request(&uri, body.clone(), &key);
            send_request(node.service(), request)
        };
        self.caller.call(limits, send).await
    }
}

fn build_request(uri: &Uri, body: Option<Bytes>, key: &HeaderValue) -> Request<Body> {
    let mut request = Request::default();
    *request.uri_mut() = uri.clone();
    *request.version_mut() = Version::HTTP_2;
    if let Some(body) = body {
        *request.method_mut() = Method::POST;
        *request.body_mut() = Body::new(Full::new(body));
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert("idempotency-key", key.clone());
    }
    request
}

/// Makes one attempt. Its errors are those of a gRPC call.
async fn send_request(mut service: Service, request: Request<Body>) -> Result<Response<Bytes>, Status> {
    let lost = |error: tonic::transport::Error| Status::from_error(error.into());
    poll_fn(|context| <Service as GrpcService<Body>>::poll_ready(&mut service, context))
        .await
        .map_err(lost)?;
    let response = <Service as GrpcService<Body>>::call(&mut service, request)
        .await
        .map_err(lost)?;
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| match error.is::<LengthLimitError>() {
        true => status_from_failure(&failure(
            FailureKind::Invalid,
            format!("the answer is larger than {ANSWER_BYTES_MAX} bytes; ask for less at a time"),
        )),
        false => Status::from_error(error),
    })?;
    let body = body.to_bytes();
    if parts.status.is_success() {
        return Ok(Response::new(body));
    }
    Err(parse_problem_document(&body)
        .unwrap_or_else(|| Status::unimplemented(format!("no HTTP API here: {}", parts.status))))
}

/// Returns the refusal in a problem document; `None` if no node of this release has written it.
fn parse_problem_document(body: &[u8]) -> Option<Status> {
    let problem: HttpProblemDetails = serde_json::from_slice(body).ok()?;
    let kind = FailureKind::from_str_name(&format!("FAILURE_KIND_{}", problem.code.to_uppercase()))?;
    Some(status_from_failure(&Failure {
        field: problem.field,
        retry_after_ms: problem.retry_after_ms,
        existing_task: problem.existing_task,
        ..failure(kind, problem.detail)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use sched_proto::convert::failure_from_status;

    #[test]
    fn problem_document_converts_to_call_failure() {
        let text = br#"{"status":429,"title":"Too Many Requests","code":"overloaded","detail":"too many","retry_after_ms":70}"#;
        let expected = Failure {
            retry_after_ms: 70,
            ..failure(FailureKind::Overloaded, "too many")
        };
        assert_eq!(
            parse_problem_document(text).and_then(|status| failure_from_status(&status)),
            Some(expected)
        );
        for foreign in [
            &b"404 page not found"[..],
            b"{}",
            br#"{"code":"teapot","detail":"short and stout"}"#,
        ] {
            assert!(parse_problem_document(foreign).is_none());
        }
    }
}
