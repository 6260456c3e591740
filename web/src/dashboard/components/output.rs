//! Shows the output of runs. It renders excerpts and search results for pages, streams new lines
//! while a run is in progress, and serves the whole output as text.
//!
//! An output can be far larger than a page, and is addressed by byte offset. The URL chooses a
//! [`Window`], such as the end or a search. [`fetch_output_excerpt`] reads *chunks* of bytes from
//! there, and collects their lines in an [`OutputExcerpt`] until the page is full. Three things
//! complicate this:
//!
//! - A chunk, and so a window, can begin or end in the middle of a line.
//! - The worker may have dropped bytes, which leaves a *gap* between the offsets of two chunks.
//! - The whole output is only on the worker. The cluster stores its end, the *tail*, with the run,
//!   and only that tail is available if the worker cannot supply the output.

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
    /// The last lines.
    #[default]
    End,
    /// The lines that begin at this byte offset.
    From(u64),
    /// The lines that end at this byte offset.
    Before(u64),
    /// The line at this byte offset, with a little before it. Links to a line use this window.
    Around(u64),
    /// The lines that contain a search string. The fields are the offset at which the search
    /// starts, and the string in ASCII lower case.
    Search(u64, String),
}

impl Window {
    /// Reads the window from the first of the parameters `find`, `from`, `before` and `at` that a
    /// query has. A search starts at `from`.
    pub(crate) fn from_query(query: &Fields) -> Self {
        let offset_of = |name: &str| query.get(name).parse::<u64>().ok();

        if query.has("find") {
            let start = offset_of("from").unwrap_or(0);
            Self::Search(start, query.get("find").to_ascii_lowercase())
        } else if let Some(offset) = offset_of("from") {
            Self::From(offset)
        } else if let Some(offset) = offset_of("before") {
            Self::Before(offset)
        } else if let Some(offset) = offset_of("at") {
            Self::Around(offset)
        } else {
            Self::End
        }
    }

    /// Returns the offset at which reading begins. For `End` it is 0, because the size of the
    /// output is not known yet, and the request asks for a number of bytes from the end instead.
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

    /// Renders the lines as HTML. Outside a search, a note marks each gap in the output.
    pub(crate) fn to_html(&self, attempt: u32, clock: &ViewerClock) -> String {
        let is_search = matches!(self.window, Window::Search(..));
        let mut html = String::new();
        let mut renderer = AnsiRenderer::new(attempt, "");
        // A line that begins after the expected offset follows a gap. Only `From` says where the
        // first line must begin. For other windows, `u64::MAX` keeps it from counting as a gap.
        let mut expected_offset = match self.window {
            Window::From(offset) => offset,
            _ => u64::MAX,
        };

        for line in &self.lines {
            // Neither a search result nor the text after a gap continues the previous line.
            let follows_gap = line.offset > expected_offset;
            if (is_search || follows_gap) && renderer.is_mid_line {
                renderer.is_mid_line = false;
                html.push('\n');
            }

            if let Window::Search(_, search_text) = &self.window {
                renderer = AnsiRenderer::new(attempt, search_text);
            } else if follows_gap {
                let dropped = format_count(line.offset - expected_offset, "byte");
                html.push_str(&format!("<i>The worker has dropped {dropped} here.</i>\n"));
            }

            renderer.render(line, clock, &mut html);
            expected_offset = line.end_offset();
        }
        html
    }

    /// Adds the chunk's lines that fall into the requested window. Stops and sets `has_more` at the
    /// first line that does not fit.
    fn append_chunk(&mut self, chunk: &LogsChunk) {
        self.is_tail |= chunk.tail_only;
        self.all_attempts |= chunk.all_attempts;

        let is_search = matches!(self.window, Window::Search(..));
        let is_paging_backwards = matches!(self.window, Window::Before(_));
        for mut line in split_lines(chunk) {
            let free_bytes = self.free_bytes_for(&line);
            let is_too_long = !is_search && line.text.len() as u64 > free_bytes;
            self.has_more = free_bytes == 0 || is_too_long;

            if self.has_more {
                // A line that does not fit is normally left for the next page. The line is
                // truncated instead in two cases: if at least half of this page is still free, or
                // if the user is paging backwards. In the second case, the following page already
                // shows the rest of the line.
                let should_truncate = free_bytes >= EXCERPT_BYTES / 2 || is_paging_backwards;
                if free_bytes == 0 || !should_truncate {
                    return;
                }
                line.text.truncate(free_bytes as usize);
            }

            self.end_offset = line.end_offset();
            if let Some(line) = self.apply_search(line) {
                self.bytes += line.text.len() as u64;
                self.lines.push_back(line);
            }
            // `End` and `Before` keep the last lines. The other windows stop when they are full.
            if self.lines.len() > EXCERPT_LINES {
                self.lines.pop_front();
            }

            if self.has_more {
                return;
            }
        }
    }

    /// Returns how many bytes of `line` fit into the window.
    fn free_bytes_for(&self, line: &Line) -> u64 {
        match self.window {
            Window::End => u64::MAX,
            Window::Before(end) => end.saturating_sub(line.offset),
            Window::From(_) | Window::Around(_) | Window::Search(..) => {
                let is_full = self.lines.len() == EXCERPT_LINES;
                if is_full { 0 } else { EXCERPT_BYTES.saturating_sub(self.bytes) }
            }
        }
    }

    /// During a search, returns `line` shortened around the match, or `None` if it does not match.
    /// Outside a search, returns `line` unchanged.
    fn apply_search(&mut self, mut line: Line) -> Option<Line> {
        let Window::Search(_, search_text) = &self.window else {
            return Some(line);
        };

        // Rejoin a line that was split between two chunks.
        let unfinished = self.unfinished.take();
        if let Some(mut start) = unfinished
            && start.end_offset() == line.offset
        {
            start.text.append(&mut line.text);
            line = start;
        }

        // Cut the line down to the match and its context. Without a match, keep the end of the
        // line, where a match may begin that continues in the next chunk.
        let match_start =
            memchr::memmem::find(&line.text.to_ascii_lowercase(), search_text.as_bytes());
        let focus = match_start.unwrap_or(line.text.len().saturating_sub(search_text.len()));
        let skipped_bytes = focus.saturating_sub(MATCH_CONTEXT_BYTES);
        line.text.truncate(focus + search_text.len() + MATCH_CONTEXT_BYTES);
        line.text.drain(..skipped_bytes);
        line.offset = line.offset.saturating_add(skipped_bytes as u64);

        if match_start.is_some() {
            return Some(line);
        }
        if !line.is_complete() {
            self.unfinished = Some(line);
        }
        None
    }

    /// Drops the first line if the excerpt begins at an arbitrary byte of the output, because that
    /// line may be incomplete. The line stays if it is the only one, if a link points to it, or if
    /// it fills at least half of the page.
    fn drop_cut_first_line(&mut self) {
        let begins_anywhere = !matches!(self.window, Window::From(_) | Window::Search(..));
        if !begins_anywhere || self.lines.len() <= 1 {
            return;
        }

        let first = &self.lines[0];
        let may_be_incomplete = first.offset > 0;
        let is_linked = matches!(self.window, Window::Around(at) if at < first.end_offset());
        let is_long = first.text.len() as u64 >= EXCERPT_BYTES / 2;
        if may_be_incomplete && !is_linked && !is_long {
            self.lines.pop_front();
        }
    }
}

/// Parses a run id, such as `42:3`.
pub(crate) fn parse_run_id(text: &str) -> Result<v1::RunId, HttpError> {
    let Ok(run) = text.parse::<RunId>() else {
        let message = format!("{text:.40?} is not a run; expected for example 42:3");
        return Err(HttpError::new(FailureKind::NotFound, message));
    };
    Ok(to_wire::run_id(run))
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
    let tail = (window == Window::End).then_some(EXCERPT_BYTES);
    let logs_request = LogsRequest { run: Some(run), attempt, offset, follow: false, tail };

    let mut excerpt = OutputExcerpt::new(window);
    let fill_excerpt = async {
        let mut chunks = request.transport().stream(logs_request).await?;
        while !excerpt.has_more
            && let Some(chunk) = chunks.message().await?
        {
            excerpt.append_chunk(&chunk);
        }
        Ok::<_, HttpError>(())
    };
    let is_complete = matches!(timeout(TIMEOUT, fill_excerpt).await, Ok(Ok(())));

    // After a timeout or an error, the page shows the lines that have arrived, if there are any.
    let has_replied = is_complete || excerpt.end_offset > offset;
    if !has_replied {
        return None;
    }
    excerpt.has_more |= !is_complete;
    excerpt.drop_cut_first_line();

    // If a search stopped in the middle of a line, move the offset back, so that the unfinished
    // line is read again when the search continues.
    if let Some(line) = excerpt.unfinished.take() {
        excerpt.end_offset = line.offset;
    }
    Some(excerpt)
}

/// Serves a run's output as plain text, from the byte offset `from`. An `attempt` of 0, or none,
/// means the newest attempt.
///
/// If the query has the parameter `lines`, it instead streams new lines as HTML for the page's
/// script. The script adds `within=1` if the output that it shows ends in the middle of a line.
pub(crate) async fn serve_run_output(
    State(ui): State<DashboardState>,
    Path(run): Path<String>,
    parts: Parts,
) -> Result<Response, HttpError> {
    let request = PageRequest::authenticate(ui, parts).await?;
    let query_number = |name: &str| request.query.get(name).parse::<u64>().unwrap_or(0);
    let is_html = request.query.has("lines");
    let run = parse_run_id(&run)?;
    let attempt = u32::try_from(query_number("attempt")).unwrap_or(0);
    let offset = query_number("from");

    let logs_request = LogsRequest { run: Some(run), attempt, offset, follow: is_html, tail: None };
    let chunks = request.transport().stream(logs_request).await?;

    let (content_type, body) = if is_html {
        let clock = request.clock.clone();
        let mut renderer = AnsiRenderer::new(attempt, "");
        renderer.is_mid_line = query_number("within") == 1;
        let lines =
            chunks.map(move |chunk| chunk.map(|chunk| to_json_line(&chunk, &mut renderer, &clock)));
        ("application/x-ndjson", Body::from_stream(lines))
    } else {
        let data = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
        ("text/plain; charset=utf-8", Body::from_stream(data))
    };

    let type_header = [(header::CONTENT_TYPE, content_type)];
    let buffering_header = [("x-accel-buffering", "no")];
    let download_header = if query_number("download") == 1 {
        let disposition = format!("attachment; filename=\"run-{}-{}.log\"", run.task, run.number);
        Some([(header::CONTENT_DISPOSITION, disposition)])
    } else {
        None
    };
    Ok((type_header, buffering_header, download_header, body).into_response())
}

/// Encodes a chunk of output as one line of JSON: `[offset of the next byte, HTML]`.
fn to_json_line(chunk: &LogsChunk, renderer: &mut AnsiRenderer, clock: &ViewerClock) -> String {
    let mut html = String::new();
    for line in split_lines(chunk) {
        renderer.render(&line, clock, &mut html);
    }

    let next_offset = chunk.offset.saturating_add(chunk.data.len() as u64);
    format!("{}\n", serde_json::json!([next_offset, html]))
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
        excerpt.drop_cut_first_line();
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
