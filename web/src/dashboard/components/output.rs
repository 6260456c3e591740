//! Shows the output of runs. It renders excerpts and search results for pages, streams new lines
//! while a run is in progress, and serves the whole output as text.

use std::collections::VecDeque;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use sched_core::ids::RunId;
use sched_proto::convert::to_wire;
use sched_proto::v1::{self, FailureKind, LogsChunk, LogsRequest};
use tokio::time::timeout;

use super::fields::Fields;
use super::format::{ViewerClock, format_count};
use super::request::{DashboardState, PageRequest};
use super::text::{AnsiRenderer, Line, split_lines};
use crate::error::HttpError;

/// Maximum number of bytes of a run's output that one page shows. A line that exceeds this size is
/// truncated, so that browsers stay fast.
const EXCERPT_BYTES: u64 = 32 * 1024;
/// Maximum number of lines on one page, because each line adds a link element.
const EXCERPT_LINES: usize = 500;
/// If a link points to a line of output, the page also shows this many bytes before that line. The
/// value is less than [`EXCERPT_LINES`], so the linked line fits on the page even if every byte is
/// a line break.
const CONTEXT_BYTES: u64 = 400;
/// How long a page waits for the worker that has the output. After this timeout, a search shows the
/// matches found so far.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes that a search result shows on each side of the match in a long line.
const MATCH_CONTEXT_BYTES: usize = 300;

/// The part of an output that a page shows.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) enum Window {
    #[default]
    End,
    From(u64),
    Before(u64),
    Around(u64),
    /// The lines that contain a search string. The fields are the offset at which the search
    /// starts, and the string in ASCII lower case.
    Search(u64, String),
}

impl Window {
    pub(crate) fn from_query(query: &Fields) -> Self {
        let [from, before, at] = ["from", "before", "at"].map(|name| query.get(name).parse().ok());
        match query.get("find") {
            "" => from
                .map(Self::From)
                .or(before.map(Self::Before))
                .or(at.map(Self::Around))
                .unwrap_or_default(),
            text => Self::Search(from.unwrap_or(0), text.to_ascii_lowercase()),
        }
    }

    fn first_offset(&self) -> u64 {
        match self {
            Self::End => 0,
            Self::From(offset) | Self::Search(offset, _) => *offset,
            Self::Before(offset) => offset.saturating_sub(EXCERPT_BYTES),
            Self::Around(offset) => offset.saturating_sub(CONTEXT_BYTES),
        }
    }
}

/// A part of the output of one attempt.
#[derive(Default, Debug)]
pub(crate) struct OutputExcerpt {
    pub(crate) window: Window,
    pub(crate) lines: VecDeque<Line>,
    /// Byte offset at which the next read continues.
    pub(crate) end_offset: u64,
    /// Whether more output follows this excerpt.
    pub(crate) has_more: bool,
    /// Only the end of the output is available; the rest is deleted or unreachable.
    pub(crate) is_tail: bool,
    /// Whether the output is that of all attempts, because no worker keeps them apart.
    pub(crate) all_attempts: bool,
    /// Total size of `lines`, in bytes.
    bytes: u64,
    /// The last bytes of a line that continues in the next chunk. A search keeps these bytes so
    /// that it can find a match that spans two chunks.
    unfinished: Option<Line>,
}

impl OutputExcerpt {
    fn new(window: Window) -> Self {
        Self { end_offset: window.first_offset(), window, ..Self::default() }
    }

    /// Builds an excerpt from the tail of the output that is stored with the run.
    pub(crate) fn from_record(data: Bytes) -> Self {
        let mut excerpt = Self::default();
        excerpt.append_chunk(&LogsChunk { data, tail_only: true, ..LogsChunk::default() });
        excerpt
    }

    pub(crate) fn to_html(&self, attempt: u32, clock: &ViewerClock) -> String {
        let mut html = String::new();
        let mut painter = AnsiRenderer::new(attempt, "");
        let mut expected = match self.window {
            Window::From(offset) => offset,
            _ => u64::MAX,
        };
        for line in &self.lines {
            let is_search = matches!(self.window, Window::Search(..));
            if (is_search || line.offset > expected) && std::mem::take(&mut painter.is_within) {
                html.push('\n');
            }
            if let Window::Search(_, wanted) = &self.window {
                painter = AnsiRenderer::new(attempt, wanted);
            } else if line.offset > expected {
                let dropped = format_count(line.offset - expected, "byte");
                html.push_str(&format!("<i>The worker has dropped {dropped} here.</i>\n"));
            }
            painter.render(line, clock, &mut html);
            expected = line.end_offset();
        }
        html
    }

    /// Adds the chunk's lines that fall into the requested window. Stops and sets `has_more` at the
    /// first line that does not fit.
    fn append_chunk(&mut self, chunk: &LogsChunk) {
        self.is_tail |= chunk.tail_only;
        self.all_attempts |= chunk.all_attempts;
        for mut line in split_lines(chunk) {
            let room = match self.window {
                Window::End => u64::MAX,
                Window::Before(end) => end.saturating_sub(line.offset),
                _ if self.lines.len() == EXCERPT_LINES => 0,
                _ => EXCERPT_BYTES.saturating_sub(self.bytes),
            };
            let is_search = matches!(self.window, Window::Search(..));
            self.has_more = room == 0 || (!is_search && line.text.len() as u64 > room);
            if self.has_more {
                // A line that does not fit is normally left for the next page. The line is
                // truncated instead in two cases: if at least half of this page is still free, or
                // if the user is paging backwards. In the second case, the following page already
                // shows the rest of the line.
                if room == 0
                    || (room < EXCERPT_BYTES / 2 && !matches!(self.window, Window::Before(_)))
                {
                    return;
                }
                line.text.truncate(room as usize);
            }
            self.end_offset = line.end_offset();
            if let Some(line) = self.keep_if_wanted(line) {
                self.bytes += line.text.len() as u64;
                self.lines.push_back(line);
            }
            if self.lines.len() > EXCERPT_LINES {
                self.lines.pop_front();
            }
            if self.has_more {
                return;
            }
        }
    }

    /// During a search, returns `line` shortened around the match, or `None` if it does not match.
    /// Outside a search, returns `line` unchanged.
    fn keep_if_wanted(&mut self, mut line: Line) -> Option<Line> {
        let Window::Search(_, wanted) = &self.window else {
            return Some(line);
        };
        if let Some(mut start) =
            self.unfinished.take().filter(|start| start.end_offset() == line.offset)
        {
            start.text.append(&mut line.text);
            line = start;
        }
        let found = memchr::memmem::find(&line.text.to_ascii_lowercase(), wanted.as_bytes());
        let at = found.unwrap_or(line.text.len().saturating_sub(wanted.len()));
        let skipped = at.saturating_sub(MATCH_CONTEXT_BYTES);
        line.text.truncate(at + wanted.len() + MATCH_CONTEXT_BYTES);
        line.text.drain(..skipped);
        line.offset = line.offset.saturating_add(skipped as u64);
        if found.is_none() {
            self.unfinished = Some(line).filter(|line| !line.is_complete());
            return None;
        }
        Some(line)
    }

    /// Drops the first line if the excerpt begins at an arbitrary byte of the output, because that
    /// line may be incomplete.
    fn trim(&mut self) {
        let is_arbitrary = !matches!(self.window, Window::From(_) | Window::Search(..));
        let is_rest = |line: &Line| {
            let is_linked = matches!(self.window, Window::Around(at) if at < line.end_offset());
            line.offset > 0 && !is_linked && (line.text.len() as u64) < EXCERPT_BYTES / 2
        };
        if is_arbitrary && self.lines.len() > 1 && self.lines.front().is_some_and(is_rest) {
            self.lines.pop_front();
        }
    }
}

/// Parses a run id, such as `42:3`.
pub(crate) fn parse_run_id(text: &str) -> Result<v1::RunId, HttpError> {
    let run: Result<RunId, _> = text.parse();
    let unknown = |_| {
        HttpError::new(
            FailureKind::NotFound,
            format!("{text:.40?} is not a run; expected for example 42:3"),
        )
    };
    run.map(to_wire::run_id).map_err(unknown)
}

/// Reads a part of a run's output. Returns `None` if the worker that stores the output does not
/// reply in time.
pub(crate) async fn fetch_output_excerpt(
    request: &PageRequest,
    run: v1::RunId,
    attempt: u32,
    window: Window,
) -> Option<OutputExcerpt> {
    let offset = window.first_offset();
    let call = LogsRequest {
        run: Some(run),
        attempt,
        offset,
        follow: false,
        tail: (window == Window::End).then_some(EXCERPT_BYTES),
    };
    let mut excerpt = OutputExcerpt::new(window);
    let read = async {
        let mut chunks = request.transport().stream(call).await?;
        while !excerpt.has_more
            && let Some(chunk) = chunks.message().await?
        {
            excerpt.append_chunk(&chunk);
        }
        Ok::<_, HttpError>(())
    };
    let is_complete = matches!(timeout(TIMEOUT, read).await, Ok(Ok(())));
    excerpt.has_more |= !is_complete;
    excerpt.trim();
    let has_answered = is_complete || excerpt.end_offset > offset;
    // If a search stopped in the middle of a line, move the offset back, so that the unfinished
    // line is read again when the search continues.
    if let Some(line) = excerpt.unfinished.take() {
        excerpt.end_offset = line.offset;
    }
    has_answered.then_some(excerpt)
}

/// Serves a run's output as plain text. If the query has the parameter `lines`, it instead streams
/// new lines as HTML for the page's script.
pub(crate) async fn serve_run_output(
    State(ui): State<DashboardState>,
    Path(run): Path<String>,
    parts: Parts,
) -> Result<Response, HttpError> {
    let request = PageRequest::authenticate(ui, parts).await?;
    let is_html = request.query.has("lines");
    let number = |name: &str| request.query.get(name).parse::<u64>().unwrap_or(0);
    let run = parse_run_id(&run)?;
    let attempt = u32::try_from(number("attempt")).unwrap_or(0);
    let call = LogsRequest {
        run: Some(run),
        attempt,
        offset: number("from"),
        follow: is_html,
        tail: None,
    };
    let chunks = request.transport().stream(call).await?;
    let (kind, body) = if is_html {
        let mut painter = AnsiRenderer::new(attempt, "");
        let clock = request.clock.clone();
        painter.is_within = number("within") == 1;
        let lines =
            chunks.map(move |chunk| chunk.map(|chunk| to_json_line(&chunk, &mut painter, &clock)));
        ("application/x-ndjson", Body::from_stream(lines))
    } else {
        let data = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
        ("text/plain; charset=utf-8", Body::from_stream(data))
    };
    let file = format!("attachment; filename=\"run-{}-{}.log\"", run.task, run.number);
    let download = (number("download") == 1).then_some([(header::CONTENT_DISPOSITION, file)]);
    Ok(([(header::CONTENT_TYPE, kind)], [("x-accel-buffering", "no")], download, body)
        .into_response())
}

/// Encodes a chunk of output as one line of JSON: `[offset of the next byte, HTML]`.
fn to_json_line(chunk: &LogsChunk, painter: &mut AnsiRenderer, clock: &ViewerClock) -> String {
    let mut html = String::new();
    split_lines(chunk).for_each(|line| painter.render(&line, clock, &mut html));
    let to = chunk.offset.saturating_add(chunk.data.len() as u64);
    format!("{}\n", serde_json::json!([to, html]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a window of a text that arrives in chunks of a size.
    fn read(text: &str, window: Window, size: usize) -> OutputExcerpt {
        let first = window.first_offset();
        let mut excerpt = OutputExcerpt::new(window);
        for (data, offset) in
            text.as_bytes()[first as usize..].chunks(size).zip((first..).step_by(size))
        {
            if !excerpt.has_more {
                excerpt.append_chunk(&LogsChunk {
                    offset,
                    data: data.to_vec().into(),
                    ..LogsChunk::default()
                });
            }
        }
        excerpt.trim();
        excerpt
    }

    fn text_of(excerpt: &OutputExcerpt) -> String {
        excerpt.lines.iter().map(|line| String::from_utf8_lossy(&line.text)).collect()
    }

    #[test]
    fn paging_in_either_direction_shows_each_byte_once() {
        let numbers: String = (0..3000).map(|line| format!("{line}\n")).collect();
        let text = format!("{numbers}{}\n{numbers}end", "x".repeat(100_000));
        let mut forwards = String::new();
        let mut backwards = String::new();
        while forwards.len() < text.len() {
            let page = text_of(&read(&text, Window::From(forwards.len() as u64), 65_536));
            assert!((1..=EXCERPT_BYTES).contains(&(page.len() as u64)));
            forwards.push_str(&page);
        }
        while backwards.len() < text.len() {
            let page = text_of(&read(
                &text,
                Window::Before((text.len() - backwards.len()) as u64),
                65_536,
            ));
            assert!((1..=EXCERPT_BYTES).contains(&(page.len() as u64)));
            backwards.insert_str(0, &page);
        }
        assert!(forwards == text && backwards == text);
    }

    #[test]
    fn search_finds_a_text_that_spans_chunks() {
        let text = format!("one\nDisk full\ndisk\n full\n{}disk FULL", "x".repeat(5000));
        for size in [1, 7, 65_536] {
            let found = read(&text, Window::Search(0, "disk full".to_owned()), size);
            assert_eq!((found.lines.len(), found.lines[0].offset), (2, 4), "by {size}");
            assert!(found.lines[1].text.ends_with(b"xdisk FULL") && found.bytes < 1000);
        }
    }

    #[test]
    fn invalid_run_id_is_not_found() {
        assert_eq!(parse_run_id("42:3").unwrap(), v1::RunId { task: 42, number: 3 });
        assert_eq!(parse_run_id("<b>").unwrap_err().status.as_u16(), 404);
    }
}
