//! Renders the output of runs as HTML. Each line gets its time and a line number that links to the
//! line. Terminal colours become CSS classes. Everything else is shown as plain text.

use std::fmt::Write as _;

use sched_core::text::{is_safe_to_display, parse_escape_sequence};
use sched_proto::v1::LogsChunk;

use super::format::{ViewerClock, escape, normalize_line_ends};

/// The byte that begins an escape sequence.
const ESCAPE: u8 = 0x1b;

/// A line of output, or the part of it that is in one chunk.
#[derive(Debug)]
pub(crate) struct Line {
    /// Position of the line's first byte in the whole output.
    pub(crate) offset: u64,
    /// Line number, counted from 1. It is 0 if the number is unknown.
    pub(crate) number: u64,
    pub(crate) unix_ms: Option<i64>,
    pub(crate) text: Vec<u8>,
}

impl Line {
    pub(crate) fn end_offset(&self) -> u64 {
        self.offset.saturating_add(self.text.len() as u64)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.text.ends_with(b"\n")
    }
}

/// Splits a chunk into lines.
pub(crate) fn split_lines(chunk: &LogsChunk) -> impl Iterator<Item = Line> {
    let mut offset = chunk.offset;
    chunk.data.split_inclusive(|byte| *byte == b'\n').zip(0..).map(move |(text, index)| {
        // A line gets the last time that was recorded at or before its offset.
        let earlier_count = chunk.times.partition_point(|time| time.offset <= offset);
        let unix_ms = chunk.times[..earlier_count].last().and_then(|time| time.unix_ms);
        let number = if chunk.line == 0 { 0 } else { chunk.line.saturating_add(index) };

        let line = Line { offset, number, unix_ms, text: text.to_vec() };
        offset = line.end_offset();
        line
    })
}

/// Turns output into HTML, line by line.
#[derive(Default, Debug)]
pub(crate) struct AnsiRenderer {
    /// Number of the attempt whose output is rendered. It is used to build the link for each output
    /// line.
    attempt: u32,
    /// Text to highlight, with ASCII letters in lower case.
    search_text: String,

    /// Foreground colour, 0 to 7.
    colour: Option<u8>,
    is_bold: bool,
    /// Whether the previous chunk ended in the middle of a line.
    pub(crate) is_mid_line: bool,
}

impl AnsiRenderer {
    /// Creates a renderer that highlights `search_text`, or nothing if that is empty.
    pub(crate) fn new(attempt: u32, search_text: &str) -> Self {
        Self { attempt, search_text: search_text.to_ascii_lowercase(), ..Self::default() }
    }

    /// Appends a line. The line gets an anchor, unless it continues the previous one.
    pub(crate) fn render(&mut self, line: &Line, clock: &ViewerClock, html: &mut String) {
        if !self.is_mid_line {
            self.render_anchor(line, clock, html);
        }
        self.render_line(&line.text, html);
        self.is_mid_line = !line.is_complete();
    }

    /// Appends the line's number as a link to the line. The line's time goes into an attribute, so
    /// that it is not copied with the text.
    fn render_anchor(&self, line: &Line, clock: &ViewerClock, html: &mut String) {
        let at = line.offset;
        let attempt = self.attempt;
        let _ = write!(
            html,
            "<a id=\"o{at}\" href=\"?attempt={attempt}&amp;at={at}#o{at}\" tabindex=\"-1\""
        );

        if let Some(unix_ms) = line.unix_ms {
            let time = clock.format_with(unix_ms, "%H:%M:%S");
            let _ = write!(html, " data-at=\"{time}\"");
        }

        let _ = match line.number {
            0 => write!(html, ">#</a>"),
            number => write!(html, ">{number}</a>"),
        };
    }

    /// Appends the text of a line, and applies the escape sequences in it.
    fn render_line(&mut self, line: &[u8], html: &mut String) {
        let mut rest = line;
        while !rest.is_empty() {
            let text_end = rest.iter().position(|byte| *byte == ESCAPE).unwrap_or(rest.len());
            self.render_text(&rest[..text_end], html);
            rest = &rest[text_end..];

            if let Some((sequence, length)) = parse_escape_sequence(rest) {
                self.apply_style_sequence(sequence);
                rest = &rest[length..];
            } else if let Some(after_escape) = rest.get(1..) {
                // Skip an escape character that does not begin a complete escape sequence.
                rest = after_escape;
            }
        }
    }

    /// Appends text that has no escape sequences, in the current colour and font weight. Replaces
    /// characters that are not safe to display.
    fn render_text(&self, bytes: &[u8], html: &mut String) {
        if bytes.is_empty() {
            return;
        }

        // Progress bars redraw their line with CR. Show each version on a line of its own.
        let text = normalize_line_ends(&String::from_utf8_lossy(bytes));
        let is_safe = |c: char| c == '\n' || c == '\t' || is_safe_to_display(c);
        let safe_text: String =
            text.chars().map(|c| if is_safe(c) { c } else { '\u{fffd}' }).collect();
        let content = self.highlight(&safe_text);

        if let Some(colour) = self.colour {
            let _ = write!(html, "<span class=\"c{colour}\">");
        }
        if self.is_bold {
            let _ = write!(html, "<b>{content}</b>");
        } else {
            html.push_str(&content);
        }
        if self.colour.is_some() {
            html.push_str("</span>");
        }
    }

    /// Escapes `text` for HTML, and wraps each match of the search text in `<mark>`.
    fn highlight(&self, text: &str) -> String {
        if self.search_text.is_empty() {
            return escape(text);
        }

        let mut html = String::new();
        let mut previous_end = 0;
        for (start, _) in text.to_ascii_lowercase().match_indices(&self.search_text) {
            let end = start + self.search_text.len();
            let plain_text = escape(&text[previous_end..start]);
            let marked_text = escape(&text[start..end]);
            let _ = write!(html, "{plain_text}<mark>{marked_text}</mark>");
            previous_end = end;
        }

        html + &escape(&text[previous_end..])
    }

    /// Applies the colour and font weight from an `ESC [ … m` sequence. Ignores other sequences,
    /// such as cursor movements or clearing the screen.
    fn apply_style_sequence(&mut self, sequence: &[u8]) {
        let Some(codes) = sequence.strip_prefix(b"[").and_then(|codes| codes.strip_suffix(b"m"))
        else {
            return;
        };

        for code in codes.split(|byte| *byte == b';' || *byte == b':') {
            let code = std::str::from_utf8(code).unwrap_or_default();
            match code.parse::<u8>().unwrap_or(0) {
                0 => {
                    self.colour = None;
                    self.is_bold = false;
                }
                1 => self.is_bold = true,
                22 => self.is_bold = false,
                code @ (30..=37 | 90..=97) => self.colour = Some(code % 10),
                39 => self.colour = None,
                // Codes 38 and 48 select extended colours, which are not supported. Stop here,
                // because the next numbers describe the colour and must not be read as codes.
                38 | 48 => return,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(renderer: &mut AnsiRenderer, data: &[u8], offset: u64, line: u64) -> String {
        let clock = ViewerClock { zone: jiff::tz::TimeZone::UTC, name: "UTC".to_owned(), now: 0 };
        let times = vec![sched_proto::v1::OutputTime { offset: 104, unix_ms: Some(61_000) }];
        let chunk =
            LogsChunk { offset, line, times, data: data.to_vec().into(), ..LogsChunk::default() };
        let mut html = String::new();
        for line in split_lines(&chunk) {
            renderer.render(&line, &clock, &mut html);
        }
        html
    }

    fn render_without_anchor(text: &str) -> String {
        let html = render(&mut AnsiRenderer::default(), text.as_bytes(), 0, 1);
        let end = html.find("</a>").map_or(0, |end| end + 4);
        html[end..].to_owned()
    }

    #[test]
    fn output_cannot_become_markup() {
        for (text, html) in [
            ("<script>alert(1)</script>", "&lt;script&gt;alert(1)&lt;/script&gt;"),
            ("\x1b[31mred\x1b[0m plain", "<span class=\"c1\">red</span> plain"),
            (
                "\x1b[1;92mok\x1b[22m!",
                "<span class=\"c2\"><b>ok</b></span><span class=\"c2\">!</span>",
            ),
            ("\x1b[38;5;196mx", "x"),
            ("\x1b[2J\x1b[Hx", "x"),
            ("\x1b]0;title\x07x", "x"),
            ("\x1b]8;;javascript:alert(1)\x1b\\link", "link"),
            ("a\x1b", "a"),
            ("\x1b[", "["),
            ("\x1b[31", "[31"),
            ("10 %\r20 %\r\n", "10 %\n20 %\n"),
            ("\u{202e}\x07\0", "\u{fffd}\u{fffd}\u{fffd}"),
        ] {
            assert_eq!(render_without_anchor(text), html, "{text:?}");
        }

        let long = format!("\x1b[{}m", "1;".repeat(100));
        assert!(render_without_anchor(&long).starts_with("[1;1;"));
        assert_eq!(render_without_anchor("\u{1b}ä"), "\u{fffd}", "half a character");
    }

    #[test]
    fn each_line_gets_its_number_and_its_time() {
        let mut renderer = AnsiRenderer::new(2, "ON");
        let first = render(&mut renderer, b"One\n\x1b[34mtw", 100, 7);
        let link = |at: u64| {
            format!("<a id=\"o{at}\" href=\"?attempt=2&amp;at={at}#o{at}\" tabindex=\"-1\"")
        };
        let blue = "<span class=\"c4\">";
        let time = "data-at=\"00:01:01\"";
        assert_eq!(
            first,
            format!(
                "{}>7</a><mark>On</mark>e\n{} {time}>8</a>{blue}tw</span>",
                link(100),
                link(104)
            )
        );

        let second = render(&mut renderer, b"o\nthree", 111, 8);
        assert_eq!(second, format!("{blue}o\n</span>{} {time}>9</a>{blue}three</span>", link(113)));
    }

    #[test]
    fn any_bytes_become_harmless_markup() {
        let pieces: [&[u8]; 14] = [
            b"\x1b",
            b"[",
            b"]",
            b"m",
            b";",
            b"31",
            b"1",
            b"<b onclick=x>",
            b"&",
            b"\r",
            b"\n",
            b"\xc3",
            b"\x07",
            b"a",
        ];
        let tags =
            ["<a id=\"o", "</a>", "<span class=\"c", "</span>", "<b>", "</b>", "<mark>", "</mark>"];

        let mut random = 1_u64;
        for _ in 0..20_000 {
            let mut renderer = AnsiRenderer::new(1, "<B");
            let mut offset = 0;
            for _ in 0..3 {
                let mut output = Vec::new();
                for _ in 0..12 {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    output.extend_from_slice(pieces[(random >> 33) as usize % pieces.len()]);
                }

                let html = render(&mut renderer, &output, offset, 1);
                offset += output.len() as u64;
                for (at, _) in html.match_indices('<') {
                    let is_own = tags.iter().any(|tag| html[at..].starts_with(tag));
                    assert!(is_own, "{output:?}: {html}");
                }
            }
        }
    }
}
