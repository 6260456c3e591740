//! The output of runs as HTML: each line with its place, which is a link, and the terminal's colours as classes. All else is plain text.

use super::format::escape;
use sched_core::text::is_safe_to_display;
use std::fmt::Write as _;

/// Longest escape sequence that is recognized. What is longer is shown as text.
const SEQUENCE_BYTES_MAX: usize = 64;

/// Turns output into HTML, piece by piece.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct AnsiRenderer {
    /// Foreground colour, 0 to 7.
    colour: Option<u8>,
    is_bold: bool,
    /// The last piece ended within a line.
    is_within: bool,
}

impl AnsiRenderer {
    /// Returns a piece of output as HTML. `offset` is its place in the whole output.
    pub(super) fn render(&mut self, piece: &[u8], offset: u64) -> String {
        let mut html = String::with_capacity(piece.len() * 2);
        let mut at = offset;
        for line in piece.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_within {
                let _ = write!(html, "<a id=\"o{at}\" href=\"?from={at}#o{at}\">{at}</a>");
            }
            self.render_line(line, &mut html);
            self.is_within = !line.ends_with(b"\n");
            at += line.len() as u64;
        }
        html
    }

    fn render_line(&mut self, line: &[u8], html: &mut String) {
        let mut rest = line;
        while !rest.is_empty() {
            let text = rest.iter().position(|byte| *byte == 0x1b).unwrap_or(rest.len());
            self.render_text(&rest[..text], html);
            rest = &rest[text..];
            if let Some((sequence, length)) = parse_escape_sequence(rest) {
                self.apply_style_sequence(sequence);
                rest = &rest[length..];
            } else if let Some(after) = rest.get(1..) {
                // An escape character alone, or the end of the text.
                rest = after;
            }
        }
    }

    fn render_text(&self, text: &[u8], html: &mut String) {
        if text.is_empty() {
            return;
        }
        let text = String::from_utf8_lossy(text);
        // Programs that draw a progress bar return to the beginning of the line.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let shown = |c: char| {
            if c == '\n' || c == '\t' || is_safe_to_display(c) {
                c
            } else {
                '\u{fffd}'
            }
        };
        let text = escape(&text.chars().map(shown).collect::<String>());
        let colour = self.colour.map(|colour| format!("<span class=\"c{colour}\">"));
        let bold = if self.is_bold { ("<b>", "</b>") } else { ("", "") };
        let end = if colour.is_some() { "</span>" } else { "" };
        let _ = write!(html, "{}{}{text}{}{end}", colour.unwrap_or_default(), bold.0, bold.1);
    }

    /// Applies colour and weight from `ESC [ … m`. Other sequences move the cursor or clear the screen.
    fn apply_style_sequence(&mut self, sequence: &[u8]) {
        let Some(codes) = sequence.strip_prefix(b"[").and_then(|codes| codes.strip_suffix(b"m")) else {
            return;
        };
        for code in codes.split(|byte| *byte == b';' || *byte == b':') {
            let code = std::str::from_utf8(code).unwrap_or_default();
            match code.parse::<u8>().unwrap_or(0) {
                0 => (self.colour, self.is_bold) = (None, false),
                1 => self.is_bold = true,
                22 => self.is_bold = false,
                code @ (30..=37 | 90..=97) => self.colour = Some(code % 10),
                39 => self.colour = None,
                // A colour by number: the rest of the sequence says which.
                38 | 48 => return,
                _ => {}
            }
        }
    }
}

/// Returns the escape sequence at the beginning of a text without its first character, and its whole length.
fn parse_escape_sequence(text: &[u8]) -> Option<(&[u8], usize)> {
    let after = text.strip_prefix(b"\x1b")?;
    let end = match after.first()? {
        // Parameters, and a letter.
        b'[' => 1 + after[1..].iter().position(|byte| (0x40..=0x7e).contains(byte))?,
        // A title or link, up to the bell or before the next sequence.
        b']' => {
            let end = after.iter().position(|byte| *byte == 0x07 || *byte == 0x1b)?;
            end - usize::from(after[end] == 0x1b)
        }
        _ => 0,
    };
    (end < SEQUENCE_BYTES_MAX || after.starts_with(b"]")).then(|| (&after[..=end], end + 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_without_anchor(text: &str) -> String {
        let html = AnsiRenderer::default().render(text.as_bytes(), 0);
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
    fn each_line_gets_anchor_with_its_byte_offset() {
        let mut painter = AnsiRenderer::default();
        let first = painter.render(b"one\n\x1b[34mtw", 100);
        let line = |at: u64| format!("<a id=\"o{at}\" href=\"?from={at}#o{at}\">{at}</a>");
        let blue = "<span class=\"c4\">";
        assert_eq!(first, format!("{}one\n{}{blue}tw</span>", line(100), line(104)));
        let second = painter.render(b"o\nthree", 111);
        assert_eq!(second, format!("{blue}o\n</span>{}{blue}three</span>", line(113)));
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
        let tags = ["<a id=\"o", "</a>", "<span class=\"c", "</span>", "<b>", "</b>"];
        let mut random = 1_u64;
        for _ in 0..20_000 {
            let mut painter = AnsiRenderer::default();
            let mut offset = 0;
            for _ in 0..3 {
                let mut output = Vec::new();
                for _ in 0..12 {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    output.extend_from_slice(pieces[(random >> 33) as usize % pieces.len()]);
                }
                let html = painter.render(&output, offset);
                offset += output.len() as u64;
                for (at, _) in html.match_indices('<') {
                    let is_own = tags.iter().any(|tag| html[at..].starts_with(tag));
                    assert!(is_own, "{output:?}: {html}");
                }
            }
        }
    }
}
