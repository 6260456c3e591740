//! The output of a run, as text.

use super::route::{Answer, Input};
use super::runs::run_of;
use crate::problem::Problem;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::IntoResponse;
use futures::{StreamExt, future, stream};
use sched_proto::v1::{LogsChunk, LogsRequest};

/// Header with the number of the attempt.
const ATTEMPT: &str = "sched-attempt";
/// Header with the position of the first byte. Reading continues at this number plus the bytes received.
const OFFSET: &str = "sched-offset";
/// Header that shows that the rest of the output is gone or out of reach.
const TAIL_ONLY: &str = "sched-tail-only";

/// Sends the output as it comes. After an error in the middle, the response is cut off, so that it does not look complete.
pub(super) async fn output(input: Input) -> Answer {
    let values = &input.values;
    let request = LogsRequest {
        run: Some(run_of(&input)?),
        attempt: values.number("attempt")?.unwrap_or(0),
        offset: values.number("from")?.unwrap_or(0),
        follow: values.has("follow"),
        tail: values.number("tail")?,
    };
    let mut chunks = input.scheduler().logs(request).await?.into_inner();
    let first: LogsChunk = chunks.message().await?.unwrap_or_default();
    let (attempt, offset, is_tail) = (first.attempt, first.offset, first.tail_only);
    let rest = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
    let data = stream::once(future::ready(Ok(first.data))).chain(rest);
    let mut response = Body::from_stream(data).into_response();
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(ATTEMPT, attempt.into());
    headers.insert(OFFSET, offset.into());
    if is_tail {
        headers.insert(TAIL_ONLY, HeaderValue::from_static("true"));
    }
    Ok::<_, Problem>(response)
}
