//! Replaces secrets in output. This prevents accidents, not attacks: a command can print a secret in any other form.

use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD, Encoding};
use std::collections::BTreeSet;

/// Shorter values occur by chance, and replacing them would show where they do.
const SECRET_BYTES_MIN: usize = 8;
/// Takes the place of a secret.
const PLACEHOLDER: &[u8] = b"***";

/// Replaces secrets in a text that arrives in parts.
#[derive(Default)]
pub struct SecretRedactor {
    patterns: Vec<Pattern>,
    /// The end of the text so far, as long as it can be the beginning of a secret.
    held: Vec<u8>,
    /// Which bytes of it belong to a secret that is complete.
    is_secret: Vec<bool>,
    /// Whether the text before it ends with a secret.
    after_secret: bool,
}

impl SecretRedactor {
    /// Returns a mask for these values, also in Base64.
    pub fn new<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut texts = BTreeSet::new();
        // Programs often print a value without the line break at its end.
        for value in values.into_iter().map(<[u8]>::trim_ascii_end) {
            texts.insert(value.to_vec());
            for encoding in [&BASE64_NOPAD, &BASE64URL_NOPAD] {
                texts.extend((0..3).map(|before| base64_fragment(encoding, value, before)));
            }
        }
        let texts = texts.into_iter().filter(|text| text.len() >= SECRET_BYTES_MIN);
        Self {
            patterns: texts.map(Pattern::new).collect(),
            ..Self::default()
        }
    }

    /// Takes the next part of the text, and returns what can be shown so far.
    pub fn redact_chunk(&mut self, part: &[u8]) -> Vec<u8> {
        let begin = self.held.len();
        self.held.extend_from_slice(part);
        self.is_secret.resize(self.held.len(), false);
        for pattern in &mut self.patterns {
            for (at, byte) in part.iter().enumerate() {
                if pattern.feed_byte(*byte) {
                    let end = begin + at + 1;
                    self.is_secret[end - pattern.text.len()..end].fill(true);
                }
            }
        }
        let open = self.patterns.iter().map(|pattern| pattern.matched).max();
        self.drain_redacted(self.held.len() - open.unwrap_or(0))
    }

    /// Returns the rest of the text.
    pub fn finish(&mut self) -> Vec<u8> {
        self.drain_redacted(self.held.len())
    }

    /// Returns a whole text without secrets.
    pub fn redact_text(mut self, text: &str) -> String {
        let mut shown = self.redact_chunk(text.as_bytes());
        shown.extend(self.finish());
        String::from_utf8_lossy(&shown).into_owned()
    }

    /// Returns the first `count` bytes, with each secret replaced.
    fn drain_redacted(&mut self, count: usize) -> Vec<u8> {
        let mut shown = Vec::with_capacity(count);
        for (byte, is_secret) in self.held.drain(..count).zip(self.is_secret.drain(..count)) {
            if !is_secret {
                shown.push(byte);
            } else if !self.after_secret {
                shown.extend_from_slice(PLACEHOLDER);
            }
            self.after_secret = is_secret;
        }
        shown
    }
}

/// Returns the part of an encoded text that depends only on `value`, when so many other bytes are encoded before it, as in `user:password`.
fn base64_fragment(encoding: &Encoding, value: &[u8], before: usize) -> Vec<u8> {
    let text = encoding.encode(&[&vec![0; before], value].concat());
    // Each character stands for six bits.
    let (first, last) = ((before * 8).div_ceil(6), (before + value.len()) * 8 / 6);
    text.as_bytes()[first.min(last)..last].to_vec()
}

/// A text to find, by the algorithm of Knuth, Morris and Pratt: it looks at each byte once, so that parts can have any size.
struct Pattern {
    text: Vec<u8>,
    /// For each length of a match, the length of the next shorter one.
    shorter: Vec<usize>,
    /// Length of the beginning of `text` with which the text so far ends.
    matched: usize,
}

impl Pattern {
    /// Returns a pattern for a text that is not empty.
    fn new(text: Vec<u8>) -> Self {
        let mut shorter = vec![0; text.len() + 1];
        let mut matched = 0;
        for at in 1..text.len() {
            while matched > 0 && text[at] != text[matched] {
                matched = shorter[matched];
            }
            matched += usize::from(text[at] == text[matched]);
            shorter[at + 1] = matched;
        }
        Self {
            text,
            shorter,
            matched: 0,
        }
    }

    /// Takes the next byte, and returns whether the text is complete with it.
    fn feed_byte(&mut self, byte: u8) -> bool {
        while self.matched > 0 && self.text[self.matched] != byte {
            self.matched = self.shorter[self.matched];
        }
        self.matched += usize::from(self.text[self.matched] == byte);
        let is_complete = self.matched == self.text.len();
        if is_complete {
            self.matched = self.shorter[self.matched];
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use data_encoding::{BASE64, BASE64URL};

    fn redact_in_chunks(secrets: &[&str], text: &[u8], step: usize) -> String {
        let mut mask = SecretRedactor::new(secrets.iter().map(|secret| secret.as_bytes()));
        let mut shown: Vec<u8> = text.chunks(step).flat_map(|part| mask.redact_chunk(part)).collect();
        shown.extend(mask.finish());
        String::from_utf8(shown).unwrap()
    }

    #[test]
    fn secrets_are_masked_across_chunk_boundaries() {
        let table: [(&[&str], &str, &str); 9] = [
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
            (&["short"], "short", "short"),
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
    fn mask_buffers_only_a_possible_secret_prefix() {
        let mut mask = SecretRedactor::new([&b"0123456789"[..]]);
        assert_eq!(mask.redact_chunk(b"Password: "), b"Password: ");
        assert_eq!(mask.redact_chunk(b"x012"), b"x");
        assert_eq!(mask.redact_chunk(b"x"), b"012x");
        assert_eq!(mask.redact_text("key 0123456789 is wrong"), "key *** is wrong");
    }
}
