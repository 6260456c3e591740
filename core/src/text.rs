//! Validation of strings, and how error messages quote them.
//!
//! Names, URLs and output come from users and end up in terminals, mails and chats. All crates
//! share these helpers, so that they all accept the same strings and display them in the same way.

use std::borrow::Cow;
use std::error::Error;
use std::fmt::Display;

use crate::limits;

/// Whether a string is a valid name. A name is neither empty nor too long, contains no control
/// characters, and does not begin or end with a space.
pub fn is_valid_name(text: &str) -> bool {
    (1..=limits::NAME_BYTES_MAX).contains(&text.len())
        && !text.chars().any(char::is_control)
        && text.trim() == text
}

/// Whether a string is a plain mail address, `local@domain`, which every relay accepts. Display
/// names, quotes and comments are rejected, so that the mail is sent to exactly the address that
/// was checked.
pub fn is_mail_address(text: &str) -> bool {
    let atom = |atom: &str| {
        !atom.is_empty()
            && atom
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&b))
    };
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    text.len() <= limits::MAIL_ADDRESS_BYTES_MAX
        && text.rsplit_once('@').is_some_and(|(local, domain)| {
            local.len() <= 64 && local.split('.').all(atom) && domain.split('.').all(label)
        })
}

/// Whether a string is an absolute http or https URL.
pub fn is_http_url(text: &str) -> bool {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let has_host = rest.is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['/', '?', '#']));
    has_host && !text.chars().any(|c| c.is_control() || c == ' ')
}

/// Whether a character is safe to display. Unsafe characters are control characters, bidirectional
/// controls (which reorder text), line and paragraph separators (which break lines), and zero-width
/// characters (which are invisible).
pub fn is_safe_to_display(c: char) -> bool {
    !(c.is_control()
        || matches!(
            c,
            '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        ))
}

/// Placeholder that is shown instead of a password.
pub const MASK: &str = "***";

/// Masks the passwords of the URLs in a string: `https://ann:***@example.org`.
pub fn mask_passwords(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find("://") {
        let (scheme, address) = rest.split_at(at + 3);
        shown.push_str(scheme);
        let is_end = |c: char| c.is_whitespace() || "/?#\"'".contains(c);
        let (authority, path) = address.split_at(address.find(is_end).unwrap_or(address.len()));
        let secret = authority
            .rsplit_once('@')
            .and_then(|(login, host)| Some((login.split_once(':')?.0, host)));
        match secret {
            Some((user, host)) => shown.extend([user, ":", MASK, "@", host]),
            None => shown.push_str(authority),
        }
        rest = path;
    }
    shown.push_str(rest);
    shown
}

/// Converts UTF-16 text to UTF-8, and removes a byte order mark. Editors and shells on Windows
/// write such files. Text in other encodings is returned unchanged.
pub fn decode_text_with_bom(bytes: &[u8]) -> Cow<'_, [u8]> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        let units = bytes[2..].chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        let text: String =
            char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
        text.into_bytes()
    };
    match bytes {
        [0xff, 0xfe, ..] => Cow::Owned(wide(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => Cow::Owned(wide(u16::from_be_bytes)),
        [0xef, 0xbb, 0xbf, rest @ ..] => Cow::Borrowed(rest),
        _ => Cow::Borrowed(bytes),
    }
}

/// Returns the beginning of a string, short enough for an error message.
pub fn truncate_for_message(text: &str) -> String {
    shortened_to(text, 80)
}

/// Returns the longest beginning of `text` that has at most `bytes_max` bytes.
pub fn truncate_to_bytes(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Truncates a string to `chars_max` characters, and appends `…` if anything was cut off.
pub fn shortened_to(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((cut, _)) => format!("{}…", &text[..cut]),
        None => text.to_owned(),
    }
}

/// Formats each pair as `key=value`, without quoting.
pub fn format_pairs(pairs: impl IntoIterator<Item = (impl Display, impl Display)>) -> Vec<String> {
    pairs.into_iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Writes bytes in hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats an error and its causes as one string. A cause is left out if the string already
/// contains its text.
pub fn format_error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// Returns the entry of `known` that is closest to a misspelled word. Returns `None` if that entry
/// is too different from `word`. The allowed difference is two letters or a third of the entry's
/// length, whichever is more.
pub fn closest_match<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    // Give up on a word that is longer than any known word, because the cost of a comparison is the
    // product of both lengths.
    if word.len() > 2 * limits::NAME_BYTES_MAX {
        return None;
    }
    let word = word.to_ascii_lowercase().replace('-', "_");
    let near = known
        .iter()
        .map(|other| (edit_distance(&word, &other.to_ascii_lowercase()), *other))
        .min()?;
    (near.0 <= (near.1.len() / 3).max(2)).then_some(near.1)
}

/// Returns the Levenshtein distance: the number of letters to insert, delete or replace to turn `a`
/// into `b`.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.iter().enumerate() {
            let change = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = change.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

/// Maximum length of an escape sequence. A longer sequence is shown as ordinary text.
const SEQUENCE_BYTES_MAX: usize = 64;

/// Returns a line of output without the terminal's colours and other escape sequences.
pub fn strip_escape_sequences(line: &str) -> String {
    let mut rest = line.as_bytes();
    let mut plain = Vec::new();
    while let Some(byte) = rest.first() {
        let sequence = parse_escape_sequence(rest);
        plain.extend(sequence.is_none().then_some(byte));
        rest = &rest[sequence.map_or(1, |(_, length)| length)..];
    }
    String::from_utf8_lossy(&plain).into_owned()
}

/// Parses the escape sequence at the start of `text`. Returns the bytes after the ESC character,
/// and the length of the sequence including ESC.
pub fn parse_escape_sequence(text: &[u8]) -> Option<(&[u8], usize)> {
    let after = text.strip_prefix(b"\x1b")?;
    let end = match after.first()? {
        // A CSI sequence consists of parameters and a final letter.
        b'[' => 1 + after[1..].iter().position(|byte| (0x40..=0x7e).contains(byte))?,
        // An OSC sequence (a window title or a link) ends with BEL, or before the next ESC.
        b']' => {
            let end = after.iter().position(|byte| *byte == 0x07 || *byte == 0x1b)?;
            end - usize::from(after[end] == 0x1b)
        }
        // The choice of a character set, such as `ESC ( B`, has one more byte.
        b'('..=b'+' => usize::from(after.get(1).is_some_and(u8::is_ascii_graphic)),
        _ => 0,
    };
    (end < SEQUENCE_BYTES_MAX || after.starts_with(b"]")).then(|| (&after[..=end], end + 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_mail_addresses_are_accepted() {
        for good in ["a@b", "ann.lee+x@mail.example.org", "o'neil@example.org", "x@1.example"] {
            assert!(is_mail_address(good), "{good}");
        }
        let long = format!("{}@example.org", "a".repeat(65));
        for bad in [
            "",
            "ann",
            "@example.org",
            "ann@",
            "ann@-x.org",
            "ann@x..org",
            ".ann@x.org",
            "a b@x.org",
            "Ann <ann@x.org>",
            "ann@x.org\r\nBcc: eve@x.org",
            "ann@x.org,bob@x.org",
            "änn@x.org",
            &long,
        ] {
            assert!(!is_mail_address(bad), "{bad}");
        }
    }

    #[test]
    fn passwords_of_web_addresses_are_masked() {
        for (text, shown) in [
            ("GET https://ann:pa:ss@x.org/a?b=c:d@e", "GET https://ann:***@x.org/a?b=c:d@e"),
            ("http://a:b@x http://:c@y", "http://a:***@x http://:***@y"),
            ("http://ann@x.org:80/", "http://ann@x.org:80/"),
            ("a: b@c", "a: b@c"),
        ] {
            assert_eq!(mask_passwords(text), shown);
        }
    }

    #[test]
    fn character_set_sequences_are_stripped() {
        assert_eq!(strip_escape_sequences("a\x1b(B\x1b[mb"), "ab");
    }

    #[test]
    fn only_absolute_http_urls_are_accepted() {
        assert!(is_http_url("https://example.org/a?b") && is_http_url("http://x"));
        for bad in ["", "x", "ftp://x", "https://", "http:///x", "https://a b", "http://a\nb"] {
            assert!(!is_http_url(bad), "{bad}");
        }
    }
}
