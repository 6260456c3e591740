//! The output of runs: windows of it in pages, new lines while a run is in progress, and the whole file as text.

use super::DashboardState;
use super::text::AnsiRenderer;
use super::visit::PageRequest;
use crate::problem::Problem;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use sched_core::ids::RunId;
use sched_proto::convert::to_wire;
use sched_proto::v1::{self, FailureKind, LogsChunk, LogsRequest};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Status, Streaming};

/// Output in one page. Lines without an end are cut, so that browsers stay fast.
pub(super) const EXCERPT_BYTES: u64 = 32 * 1024;
/// How long a page waits for the worker that has the output.
const TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum distance to search for the line that begins a window.
const LINE_BYTES_MAX: usize = 4096;

/// A part of the output of one attempt.
#[derive(Clone, Default, Debug)]
pub(super) struct OutputExcerpt {
    pub(super) data: Vec<u8>,
    pub(super) from: u64,
    /// More output follows it.
    pub(super) has_more: bool,
    /// The rest is gone or out of reach.
    pub(super) is_tail: bool,
}

impl OutputExcerpt {
    pub(super) fn end_offset(&self) -> u64 {
        self.from + self.data.len() as u64
    }

    /// Returns the window as HTML.
    pub(super) fn to_html(&self) -> String {
        AnsiRenderer::default().render(&self.data, self.from)
    }

    fn append_chunk(&mut self, chunk: &LogsChunk) {
        if self.data.is_empty() {
            self.from = chunk.offset;
        }
        self.is_tail |= chunk.tail_only;
        self.data.extend_from_slice(&chunk.data);
    }

    /// Cuts the window to its size, and to the beginning of a line.
    fn trim(&mut self) {
        let most = usize::try_from(EXCERPT_BYTES).unwrap_or(usize::MAX);
        self.has_more |= self.data.len() > most;
        self.data.truncate(most);
        if self.from > 0 {
            let beginning = &self.data[..self.data.len().min(LINE_BYTES_MAX)];
            let line = beginning
                .iter()
                .position(|byte| *byte == b'\n')
                .map_or(0, |end| end + 1);
            self.data.drain(..line);
            self.from += line as u64;
        }
    }
}

/// Reads the name of a run.
pub(super) fn parse_run_id(text: &str) -> Result<v1::RunId, Problem> {
    let run: Result<RunId, _> = text.parse();
    let unknown = |_| {
        Problem::new(
            FailureKind::NotFound,
            format!("{text:.40?} is not a run; expected for example 42:3"),
        )
    };
    run.map(to_wire::run_id).map_err(unknown)
}

/// Reads the output from a place on, or its end. Returns `None` if the worker that has it does not answer soon.
pub(super) async fn fetch_output_excerpt(
    visit: &PageRequest,
    run: v1::RunId,
    attempt: u32,
    from: Option<u64>,
) -> Option<OutputExcerpt> {
    let request = LogsRequest {
        run: Some(run),
        attempt,
        offset: from.unwrap_or(0),
        follow: false,
        tail: from.is_none().then_some(EXCERPT_BYTES),
    };
    let read = async {
        let mut chunks = visit.grpc_client().logs(request).await.ok()?.into_inner();
        let mut window = OutputExcerpt {
            from: from.unwrap_or(0),
            ..OutputExcerpt::default()
        };
        while let Some(chunk) = chunks.message().await.ok()? {
            window.append_chunk(&chunk);
            if window.data.len() as u64 > EXCERPT_BYTES {
                break;
            }
        }
        if from.is_some() {
            // A link leads to the beginning of a line.
            let from = std::mem::take(&mut window.from);
            window.trim();
            window.from = from;
        } else {
            window.trim();
        }
        Some(window)
    };
    timeout(TIMEOUT, read).await.ok()?
}

/// Sends output: the whole file as text, or with `lines` the new lines, as HTML for the script.
pub(super) async fn serve_run_output(
    State(ui): State<DashboardState>,
    Path(run): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    let visit = PageRequest::authenticate(ui, request.into_parts().0).await?;
    let is_html = !visit.query.get("lines").is_empty();
    let number = |name: &str| visit.query.get(name).parse::<u64>().unwrap_or(0);
    let request = LogsRequest {
        run: Some(parse_run_id(&run)?),
        attempt: u32::try_from(number("attempt")).unwrap_or(0),
        offset: number("from"),
        follow: is_html,
        tail: None,
    };
    let chunks = visit.grpc_client().logs(request).await?.into_inner();
    let (kind, body) = match is_html {
        true => ("application/x-ndjson", Body::from_stream(to_json_lines(chunks))),
        false => {
            let data = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
            ("text/plain; charset=utf-8", Body::from_stream(data))
        }
    };
    let mut response = body.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Turns chunks into lines of JSON: `[where the output continues, HTML]`.
fn to_json_lines(chunks: Streaming<LogsChunk>) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
    let mut painter = AnsiRenderer::default();
    chunks.map(move |chunk| {
        let chunk = chunk?;
        let to = chunk.offset + chunk.data.len() as u64;
        let line = serde_json::json!([to, painter.render(&chunk.data, chunk.offset)]);
        Ok(format!("{line}\n").into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_excerpt_starts_at_a_line_boundary() {
        let window = |from: u64, text: &str| {
            let mut window = OutputExcerpt::default();
            let chunk = LogsChunk {
                offset: from,
                data: text.as_bytes().to_vec().into(),
                ..LogsChunk::default()
            };
            window.append_chunk(&chunk);
            window.trim();
            window
        };
        let first = window(0, "one\ntwo");
        assert_eq!(
            (first.from, first.data.as_slice(), first.has_more),
            (0, &b"one\ntwo"[..], false)
        );
        let second = window(10, "ne\ntwo");
        assert_eq!(
            (second.from, second.data.as_slice(), second.end_offset()),
            (13, &b"two"[..], 16)
        );
        // A line of megabytes is shown in pieces.
        let endless = window(10, &"x".repeat(40_000));
        assert_eq!(
            (endless.from, endless.data.len() as u64, endless.has_more),
            (10, EXCERPT_BYTES, true)
        );
    }

    #[test]
    fn invalid_run_id_is_not_found() {
        assert_eq!(parse_run_id("42:3").unwrap(), v1::RunId { task: 42, number: 3 });
        assert_eq!(parse_run_id("<b>").unwrap_err().status.as_u16(), 404);
    }
}
