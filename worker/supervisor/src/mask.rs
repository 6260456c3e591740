//! Replaces secrets in output. This prevents accidents, not attacks: a command can print a secret
//! in any other form.
//!
//! Programs differ in which characters they escape, and where they break lines. So this module
//! decodes the output once for each encoding ([`Spelling`]), and searches the decoded text.
//!
//! Output arrives in chunks, and a secret can span two of them. Each chunk passes through these
//! steps:
//!
//! 1. It is appended to the *held* bytes: the input that has not been shown yet.
//! 2. One [`Scanner`] for each encoding decodes the new bytes, and feeds them to a trie of the
//!    secrets ([`Patterns`]). On a match, it flags the input bytes that encode the match.
//! 3. Each scanner says from where on the held bytes could still grow into a match.
//! 4. The bytes before the earliest such point are *released*. Each stretch of flagged bytes among
//!    them becomes one placeholder.
//!
//! So no byte is shown while it could still turn out to be part of a secret.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use data_encoding::{BASE64_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};

/// Secrets shorter than this are not masked. A short secret can occur in ordinary output by chance,
/// and a reader could then guess the secret from the text around the mask.
const SECRET_BYTES_MIN: usize = 8;

/// If a line ends with at least this many Base64 or hexadecimal digits, an encoded secret may
/// continue on the next line. The end of the line may then be held back until the next line
/// arrives. The minimum keeps ordinary words from being held back.
const WRAPPED_LINE_DIGITS_MIN: usize = 16;

/// Maximum amount of white space (a line break and indentation) that is skipped within an encoded
/// secret. This limit bounds how much output the redactor holds back while it waits for the rest of
/// a possible secret.
const GAP_BYTES_MAX: usize = 64;

/// The text that replaces a secret.
const PLACEHOLDER: &[u8] = b"***";

/// Masks secrets in text that arrives in chunks.
#[derive(Default)]
pub struct SecretRedactor {
    scanners: Vec<Scanner>,
    /// Position of `held` in the whole text.
    offset: usize,
    /// The most recent input, which is held back because it could be the beginning of a secret.
    held: Vec<u8>,
    /// For each byte of `held`, whether it belongs to a secret that was found.
    is_secret: Vec<bool>,
    /// Whether the text just before `held` ends with a secret. If so, its placeholder is already
    /// written, and also covers secret bytes at the start of `held`.
    after_secret: bool,
}

impl SecretRedactor {
    /// Creates a redactor for these secret values. It finds them in plain, percent-encoded,
    /// JSON-escaped, Base64 and hexadecimal form. Each line of a multi-line value is also masked
    /// separately, because programs may indent lines or add prefixes.
    pub fn new<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Self {
        use Spelling::{Base64, Hex, Json, Percent, Plain};
        // Trim trailing white space, because programs often print a value without its final line
        // break.
        let values: BTreeSet<&[u8]> = values.into_iter().map(<[u8]>::trim_ascii_end).collect();

        let scanners = [Plain, Percent, Json, Base64, Hex]
            .map(|spelling| Scanner::new(spelling, &values))
            .into_iter()
            .filter(|scanner| !scanner.patterns.is_empty())
            .collect();
        Self { scanners, ..Self::default() }
    }

    /// Processes the next chunk, and returns the masked text that is safe to show so far. Holds
    /// back bytes that could be the beginning of a secret.
    pub fn redact_chunk(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(chunk);
        self.is_secret.resize(self.held.len(), false);

        // Release only the bytes that every scanner is done with.
        let mut release_count = self.held.len();
        for scanner in &mut self.scanners {
            let done_count = scanner.mark_secrets(self.offset, &self.held, &mut self.is_secret);
            release_count = release_count.min(done_count);
        }

        self.drain_redacted(release_count)
    }

    /// Ends the input, and returns the masked text that was still held back.
    pub fn finish(&mut self) -> Vec<u8> {
        self.scanners.clear();
        self.drain_redacted(self.held.len())
    }

    /// Masks the secrets in `bytes` as an independent input. The call does not affect the stream of
    /// chunks that this redactor is processing.
    pub fn redact_other(&self, bytes: &[u8]) -> Vec<u8> {
        let scanners = self
            .scanners
            .iter()
            .map(|scanner| Scanner::for_patterns(scanner.spelling, scanner.patterns.clone()))
            .collect();
        let mut redactor = Self { scanners, ..Self::default() };

        let head = redactor.redact_chunk(bytes);
        let tail = redactor.finish();
        [head, tail].concat()
    }

    /// Removes the first `count` bytes from `held`, and returns them with each secret replaced by
    /// the placeholder.
    fn drain_redacted(&mut self, count: usize) -> Vec<u8> {
        self.offset += count;

        let mut output = Vec::with_capacity(count);
        for (byte, is_secret) in self.held.drain(..count).zip(self.is_secret.drain(..count)) {
            if !is_secret {
                output.push(byte);
            } else if !self.after_secret {
                output.extend_from_slice(PLACEHOLDER);
            }
            self.after_secret = is_secret;
        }
        output
    }
}

/// An encoding in which a secret can appear in output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spelling {
    Plain,
    /// Percent-encoding, as in URLs and forms. `+` and a space count as equal.
    Percent,
    /// Escaped as in a JSON string.
    Json,
    /// Base64 with the standard or the URL-safe alphabet.
    Base64,
    /// Hexadecimal digits in upper or lower case.
    Hex,
}

impl Spelling {
    /// Returns the strings by which a scanner for this encoding recognizes the secret `value`.
    fn search_texts(self, value: &[u8]) -> Vec<Vec<u8>> {
        match self {
            Spelling::Plain => {
                let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
                let texts: BTreeSet<Vec<u8>> = lines.chain([value]).map(<[u8]>::to_vec).collect();
                texts.into_iter().collect()
            }
            Spelling::Json => vec![value.to_vec()],
            Spelling::Percent => vec![value.iter().copied().map(plus_to_space).collect()],
            // Base64 encodes groups of three bytes, so a value has three forms, depending on where
            // in a group it begins.
            Spelling::Base64 => (0..3).map(|before| base64_fragment(value, before)).collect(),
            Spelling::Hex => vec![HEXLOWER.encode(value).into_bytes()],
        }
    }
}

/// Finds secrets in one encoding, such as Base64.
struct Scanner {
    spelling: Spelling,
    patterns: Arc<Patterns>,
    /// Current node of the trie. It represents the longest match between the end of the decoded
    /// text and the start of a pattern.
    node: u32,
    /// The range of the input that was most recently marked as secret. The scanner remembers this
    /// range to avoid marking the same bytes repeatedly when matches overlap.
    marked: Range<usize>,
    /// Number of input bytes that have been decoded so far.
    position: usize,
    /// For each recently decoded byte, the input offset at which its encoded form starts.
    starts: Vec<usize>,
    /// Number of consecutive Base64 or hexadecimal digits that were just read.
    digits: usize,
    /// Number of white space bytes that were skipped since the last digit.
    gap: usize,
}

impl Scanner {
    fn new(spelling: Spelling, values: &BTreeSet<&[u8]>) -> Self {
        let texts = values
            .iter()
            .flat_map(|value| spelling.search_texts(value))
            .filter(|text| text.len() >= SECRET_BYTES_MIN);
        let patterns = Patterns::new(texts);
        Self::for_patterns(spelling, Arc::new(patterns))
    }

    fn for_patterns(spelling: Spelling, patterns: Arc<Patterns>) -> Self {
        Self {
            spelling,
            patterns,
            node: ROOT,
            marked: 0..0,
            position: 0,
            starts: Vec::new(),
            digits: 0,
            gap: 0,
        }
    }

    /// Scans the new bytes in `held`, and flags each match in `is_secret`. `offset` is the position
    /// of `held` in the whole input. Returns how many leading bytes of `held` can be released,
    /// because no future match can include them.
    fn mark_secrets(&mut self, offset: usize, held: &[u8], is_secret: &mut [bool]) -> usize {
        let mut decoded = Vec::new();
        while let Some(length) = self.decode_next(&held[self.position - offset..], &mut decoded) {
            for byte in decoded.drain(..) {
                self.starts.push(self.position);
                self.node = self.patterns.next_node(self.node, byte);
                let match_length = self.patterns.node(self.node).match_length as usize;
                if match_length == 0 {
                    continue;
                }

                // Flag the part of the match that the previous match has not flagged already.
                let start = self.starts[self.starts.len() - match_length];
                let end = self.position + length;
                if !self.marked.contains(&start) {
                    self.marked = start..start;
                }
                is_secret[self.marked.end - offset..end - offset].fill(true);
                self.marked.end = end;
            }
            self.position += length;
        }

        // Keep only the bytes that could still grow into a match.
        self.node = self.patterns.open_node(self.node);
        let open_length = self.patterns.node(self.node).depth as usize;
        self.starts.drain(..self.starts.len() - open_length);

        let hold_from = self.starts.first().copied().unwrap_or(self.position);
        hold_from - offset
    }

    /// Decodes the first byte or escape sequence in `text`, and returns how many input bytes it
    /// used. Returns `None` if `text` is empty or ends within the escape sequence.
    fn decode_next(&mut self, text: &[u8], decoded: &mut Vec<u8>) -> Option<usize> {
        let byte = *text.first()?;
        match self.spelling {
            Spelling::Percent if byte == b'%' && fits_escape(text, b"%XX")? => {
                let bytes = decode_hex(&text[1..3]);
                decoded.extend(bytes.into_iter().map(plus_to_space));
                return Some(3);
            }
            Spelling::Percent => decoded.push(plus_to_space(byte)),
            Spelling::Json if byte == b'\\' => return decode_json_escape(text, decoded),
            Spelling::Plain | Spelling::Json => decoded.push(byte),
            Spelling::Base64 | Spelling::Hex => decoded.extend(self.normalize_digit(byte)),
        }
        Some(1)
    }

    /// Converts a digit to the form that the patterns use: lower-case hexadecimal, or standard
    /// Base64. Returns `None` for white space that should be skipped, such as the line break in
    /// wrapped Base64.
    fn normalize_digit(&mut self, byte: u8) -> Option<u8> {
        let is_hex = self.spelling == Spelling::Hex;
        let is_continued = self.digits >= WRAPPED_LINE_DIGITS_MIN || (is_hex && byte == b' ');
        if byte.is_ascii_whitespace() && is_continued && self.gap < GAP_BYTES_MAX {
            self.gap += 1;
            return None;
        }

        let (normalized, is_digit) = if is_hex {
            (byte.to_ascii_lowercase(), byte.is_ascii_hexdigit())
        } else {
            match byte {
                b'+' | b'-' => (b'+', true),
                b'/' | b'_' => (b'/', true),
                _ => (byte, byte.is_ascii_alphanumeric()),
            }
        };

        self.digits = if is_digit { self.digits + 1 } else { 0 };
        self.gap = 0;
        Some(normalized)
    }
}

fn plus_to_space(byte: u8) -> u8 {
    if byte == b'+' { b' ' } else { byte }
}

fn decode_hex(digits: &[u8]) -> Vec<u8> {
    HEXLOWER_PERMISSIVE.decode(digits).unwrap_or_default()
}

/// Whether `text` starts with the pattern `form`, in which `X` matches any hexadecimal digit.
/// Returns `None` if `text` is too short to decide.
fn fits_escape(text: &[u8], form: &[u8]) -> Option<bool> {
    let fits_so_far = text.iter().zip(form).all(|(byte, expected)| match expected {
        b'X' => byte.is_ascii_hexdigit(),
        _ => byte == expected,
    });

    if fits_so_far && text.len() < form.len() {
        return None;
    }
    Some(fits_so_far)
}

/// Like [`Scanner::decode_next`], for a text that begins with a backslash.
fn decode_json_escape(text: &[u8], decoded: &mut Vec<u8>) -> Option<usize> {
    if fits_escape(text, br"\uXXXX")? {
        return decode_unicode_escape(text, decoded);
    }

    let (byte, length) = match *text.get(1)? {
        b'b' => (0x08, 2),
        b'f' => (0x0c, 2),
        b'n' => (b'\n', 2),
        b'r' => (b'\r', 2),
        b't' => (b'\t', 2),
        byte @ (b'"' | b'\\' | b'/') => (byte, 2),
        _ => (b'\\', 1),
    };
    decoded.push(byte);
    Some(length)
}

/// Like [`Scanner::decode_next`], for a text that begins with `\uXXXX`. A surrogate pair takes two
/// such escapes.
fn decode_unicode_escape(text: &[u8], decoded: &mut Vec<u8>) -> Option<usize> {
    const ESCAPE_BYTES: usize = br"\uXXXX".len();
    const HIGH_SURROGATES: Range<u16> = 0xd800..0xdc00;

    let first = parse_code_unit(text);
    let is_pair = HIGH_SURROGATES.contains(&first) && fits_escape(text, br"\uXXXX\uXXXX")?;
    let units =
        if is_pair { vec![first, parse_code_unit(&text[ESCAPE_BYTES..])] } else { vec![first] };

    decoded.extend_from_slice(String::from_utf16_lossy(&units).as_bytes());
    Some(ESCAPE_BYTES * units.len())
}

/// Returns the UTF-16 code unit of the `\uXXXX` with which `text` begins.
fn parse_code_unit(text: &[u8]) -> u16 {
    let bytes = decode_hex(&text[2..6]);
    bytes.into_iter().fold(0u16, |unit, byte| (unit << 8) | u16::from(byte))
}

/// Base64-encodes `value` as if `before` other bytes preceded it, like the password in
/// `user:password`. Returns only the characters that do not depend on the surrounding bytes.
fn base64_fragment(value: &[u8], before: usize) -> Vec<u8> {
    let padding = vec![0_u8; before];
    let text = BASE64_NOPAD.encode(&[padding.as_slice(), value].concat());

    // Each Base64 character encodes six bits.
    let first = (before * 8).div_ceil(6);
    let last = (before + value.len()) * 8 / 6;
    text.as_bytes()[first.min(last)..last].to_vec()
}

/// Index of the trie's root. The root is never a child or sibling, so this value means "none" in
/// `first_child` and `next_sibling`.
const ROOT: u32 = 0;

/// A trie of the strings to find, for the Aho-Corasick algorithm (1975). The algorithm reads each
/// input byte once, so the input can arrive in chunks of any size. Its running time does not grow
/// with the number of strings.
struct Patterns {
    nodes: Vec<Node>,
}

/// A node of the trie: a prefix of one or more patterns.
#[derive(Default)]
struct Node {
    /// Last byte of the prefix.
    byte: u8,
    /// Length of the prefix.
    depth: u32,
    first_child: u32,
    next_sibling: u32,
    /// The failure link. To find its target, drop bytes from the front of this node's text until
    /// the rest is also in the trie. For example, the node for `abc` links to the node for `bc`, if
    /// that exists.
    failure_link: u32,
    /// Length of the longest pattern that is a suffix of this trie node's text, or 0 if there is no
    /// such pattern.
    match_length: u32,
}

impl Patterns {
    fn new(texts: impl Iterator<Item = Vec<u8>>) -> Self {
        let mut trie = Self { nodes: vec![Node::default()] };
        for text in texts {
            let mut node = ROOT;
            for &byte in &text {
                node = trie.get_or_add_child(node, byte);
            }
            trie.nodes[node as usize].match_length = trie.node(node).depth;
        }

        trie.set_failure_links();
        trie
    }

    /// Sets each node's failure link, and takes over the match of the link's target if it is
    /// longer. The walk is breadth-first, because a link always points to a shallower node.
    fn set_failure_links(&mut self) {
        let mut parents: VecDeque<u32> = self.children(ROOT).collect();
        while let Some(parent) = parents.pop_front() {
            let children: Vec<u32> = self.children(parent).collect();
            for child in children {
                let target = self.next_node(self.node(parent).failure_link, self.node(child).byte);
                let target_match_length = self.node(target).match_length;

                let node = &mut self.nodes[child as usize];
                node.failure_link = target;
                node.match_length = node.match_length.max(target_match_length);
                parents.push_back(child);
            }
        }
    }

    fn get_or_add_child(&mut self, parent: u32, byte: u8) -> u32 {
        if let Some(child) = self.child(parent, byte) {
            return child;
        }

        // Put the new node at the front of its parent's list of children.
        let child = self.nodes.len() as u32;
        let depth = self.node(parent).depth + 1;
        let next_sibling = self.node(parent).first_child;
        self.nodes[parent as usize].first_child = child;
        self.nodes.push(Node { byte, depth, next_sibling, ..Node::default() });
        child
    }

    fn is_empty(&self) -> bool {
        self.nodes.len() == 1
    }

    fn node(&self, node: u32) -> &Node {
        &self.nodes[node as usize]
    }

    fn children(&self, parent: u32) -> impl Iterator<Item = u32> {
        let first = Some(self.node(parent).first_child);
        std::iter::successors(first, |child| Some(self.node(*child).next_sibling))
            .take_while(|child| *child != ROOT)
    }

    fn child(&self, parent: u32, byte: u8) -> Option<u32> {
        self.children(parent).find(|child| self.node(*child).byte == byte)
    }

    /// Returns the node that `byte` leads to from `node`. Follows failure links until a node has a
    /// child for `byte`.
    fn next_node(&self, mut node: u32, byte: u8) -> u32 {
        loop {
            match self.child(node, byte) {
                Some(child) => return child,
                None if node == ROOT => return ROOT,
                None => node = self.node(node).failure_link,
            }
        }
    }

    /// Finds the longest suffix of `node`'s text that could still grow into a pattern with more
    /// input. Returns the trie node for that suffix.
    fn open_node(&self, mut node: u32) -> u32 {
        while node != ROOT && self.node(node).first_child == ROOT {
            node = self.node(node).failure_link;
        }
        node
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::{BASE64, BASE64URL};

    use super::*;

    fn redact_in_chunks(secrets: &[&str], text: &[u8], step: usize) -> String {
        let mut mask = SecretRedactor::new(secrets.iter().map(|secret| secret.as_bytes()));
        let mut shown: Vec<u8> =
            text.chunks(step).flat_map(|part| mask.redact_chunk(part)).collect();
        shown.extend(mask.finish());
        String::from_utf8(shown).unwrap()
    }

    #[test]
    fn secrets_are_masked_across_chunk_boundaries() {
        let table: [(&[&str], &str, &str); 12] = [
            (&["correct horse"], "a correct horse b", "a *** b"),
            (&["correct horse\n"], "correct horse", "***"),
            (&["correct horse"], "correct hors", "correct hors"),
            (&["correct horse"], "correct correct horse", "correct ***"),
            // Both ends are found again in their middle.
            (&["abcabcabcd"], "abcabcabcabcd", "abc***"),
            (&["abababab"], "xababababababx", "x***x"),
            // The second begins within the first.
            (&["0123456789", "6789abcdef"], "0123456789abcdef.", "***."),
            (&["0123456789", "6789abcdef"], "0123456789abcde.", "***abcde."),
            // The second lies within the first.
            (&["-0123456789-", "12345678"], ".-0123456789-.", ".***."),
            (&["-0123456789-", "12345678"], ".-0123456789.", ".-0***9."),
            (&["short"], "short", "short"),
            (
                &["first line\r\n  second line\n}"],
                "> first line\n> second line\n> }",
                "> ***\n> ***\n> }",
            ),
        ];

        for (secrets, text, expected) in table {
            for step in 1..=text.len() {
                assert_eq!(
                    redact_in_chunks(secrets, text.as_bytes(), step),
                    expected,
                    "{secrets:?} by {step}"
                );
            }
        }
    }

    #[test]
    fn secrets_are_found_in_base64() {
        let secret = "pa?ssw>ord~~";
        for before in ["", "a", "ab", "abc", "user:"] {
            for after in ["", "x", "xy"] {
                let text = format!("{before}{secret}{after}");
                for encoded in [BASE64.encode(text.as_bytes()), BASE64URL.encode(text.as_bytes())] {
                    let shown = redact_in_chunks(&[secret], encoded.as_bytes(), 5);
                    assert!(
                        shown.contains("***") && shown.len() <= encoded.len() - 12,
                        "{text}: {shown}"
                    );
                }
            }
        }
    }

    #[test]
    fn secrets_are_found_in_wrapped_base64_at_any_alignment() {
        let secret: String = (0..100u8).map(|n| char::from(b'!' + n % 94)).collect();
        for before in 0..60 {
            let text = BASE64.encode(format!("{}{secret}", " ".repeat(before)).as_bytes());
            for (width, gap) in [(76, "\n"), (64, "\r\n"), (16, "\n    ")] {
                let lines: Vec<&[u8]> = text.as_bytes().chunks(width).collect();
                for step in [1, 7, 1000] {
                    let shown = redact_in_chunks(&[&secret], &lines.join(gap.as_bytes()), step);
                    let digits = shown.bytes().filter(u8::is_ascii_alphanumeric).count();
                    assert!(digits <= before * 4 / 3 + 2, "{before}, {width}, {step}: {shown}");
                }
            }
        }
    }

    #[test]
    fn secrets_are_found_in_escapes_and_hexadecimal() {
        let secret = "p@s/\"\\ +ä\n😀%41";
        for spelled in [
            "p%40s%2F%22%5C%20%2B%C3%A4%0A%F0%9F%98%80%2541",
            "p%40s/%22%5c+%2b%c3%a4%0a%f0%9f%98%80%2541",
            "%70@s/%22\\%20+ä%0A😀%2541",
            r#"p@s/\"\\ +ä\n😀%41"#,
            r"p@s\/\u0022\\ \u002B\u00e4\n\ud83d\uDE00%41",
            "7040732f225c202bc3a40af09f9880253431",
            "7040732F225C202BC3A4\n0AF09F9880253431",
            "70 40 73 2f 22 5c 20 2b c3 a4 0a f0 9f 98 80 25\n 34 31",
        ] {
            let text = format!("5% \\x <{spelled}> \\ud83d %4");
            for step in 1..=text.len() {
                let shown = redact_in_chunks(&[secret], text.as_bytes(), step);
                assert_eq!(shown, "5% \\x <***> \\ud83d %4", "{spelled} by {step}");
            }
        }
    }

    #[test]
    fn lines_of_words_are_shown_at_once() {
        // Its Base64 begins with M, its hexadecimal with 3.
        let mut mask = SecretRedactor::new([&b"0123456789"[..]]);
        for line in ["9 PM\n", "step 13\n", "100%\n"] {
            assert_eq!(mask.redact_chunk(line.as_bytes()), line.as_bytes());
        }
    }

    #[test]
    fn mask_buffers_only_a_possible_secret_prefix() {
        let mut mask = SecretRedactor::new([&b"0123456789"[..]]);
        assert_eq!(mask.redact_chunk(b"Password: "), b"Password: ");
        assert_eq!(mask.redact_chunk(b"x012"), b"x");
        assert_eq!(mask.redact_chunk(b"x"), b"012x");
        assert_eq!(mask.redact_other(b"key 0123456789 is wrong"), b"key *** is wrong");
    }
}
