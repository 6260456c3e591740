//! The output of a run, as text.

use axum::body::Body;
use axum::http::header;
use axum::response::IntoResponse;
use futures::{StreamExt, future, stream};
use sched_proto::v1::LogsRequest;
use schemars::JsonSchema;
use serde::Deserialize;

use super::route::{HandlerResult, ParsedRequest, Route, route};

/// Header with the number of the attempt.
const ATTEMPT_HEADER: &str = "sched-attempt";

/// Header with the offset of the response's first byte within the run's output. To resume reading,
/// a client adds the number of bytes received to this offset.
const OFFSET_HEADER: &str = "sched-offset";

/// Header that is set if only the end of the output is available, because the earlier output is
/// deleted or unreachable.
const TAIL_ONLY_HEADER: &str = "sched-tail-only";

/// Header that is set if the response has the output of all attempts, because no worker keeps them
/// apart.
const ALL_ATTEMPTS_HEADER: &str = "sched-all-attempts";

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(
            GET "/runs/{run}/output" [Logs] stream_run_output(query: OutputQuery) => String,
            "Reads the output of a run"
        )
        .with_text_response("text/plain"),
    ]
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct OutputQuery {
    /// Attempt number, starting at 1; defaults to the newest attempt
    attempt: u32,
    /// Offset of the first byte to read
    from: u64,
    /// Read only this many bytes from the end of the output
    tail: Option<u64>,
    /// Keep reading until the attempt has ended
    follow: bool,
}

/// Streams a run's output as it arrives. If an error occurs midway, the response is aborted, so
/// that it does not look complete.
async fn stream_run_output(input: &ParsedRequest, query: OutputQuery) -> HandlerResult {
    let request = LogsRequest {
        run: Some(input.path_run()?),
        attempt: query.attempt,
        offset: query.from,
        follow: query.follow,
        tail: query.tail,
    };
    let mut chunks = input.transport().stream(request).await?;

    // The first chunk supplies the headers, and is then put back in front of the others.
    let first = chunks.message().await?.unwrap_or_default();
    let rest = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
    let first_data = stream::once(future::ready(Ok(first.data)));
    let body = Body::from_stream(first_data.chain(rest));

    let content_type = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
    let position = [(ATTEMPT_HEADER, u64::from(first.attempt)), (OFFSET_HEADER, first.offset)];
    let tail_only = first.tail_only.then_some([(TAIL_ONLY_HEADER, "true")]);
    let all_attempts = first.all_attempts.then_some([(ALL_ATTEMPTS_HEADER, "true")]);
    Ok((content_type, position, tail_only, all_attempts, body).into_response())
}
