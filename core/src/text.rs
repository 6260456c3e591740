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
    const LOCAL_PART_BYTES_MAX: usize = 64;

    if text.len() > limits::MAIL_ADDRESS_BYTES_MAX {
        return false;
    }
    let Some((local, domain)) = text.rsplit_once('@') else {
        return false;
    };

    local.len() <= LOCAL_PART_BYTES_MAX
        && local.split('.').all(is_mail_atom)
        && domain.split('.').all(is_domain_label)
}

/// Whether a string may stand between the dots in the local part of a mail address.
fn is_mail_atom(atom: &str) -> bool {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    !atom.is_empty() && atom.bytes().all(is_allowed)
}

/// Whether a string may stand between the dots of a domain name.
fn is_domain_label(label: &str) -> bool {
    const LABEL_BYTES_MAX: usize = 63;

    let has_outer_hyphen = label.starts_with('-') || label.ends_with('-');
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && !has_outer_hyphen
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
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
    let is_format_character = matches!(
        c,
        '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
    );
    !c.is_control() && !is_format_character
}

/// Placeholder that is shown instead of a password.
pub const MASK: &str = "***";

/// Masks the passwords of the URLs in a string: `https://ann:***@example.org`.
pub fn mask_passwords(text: &str) -> String {
    let ends_authority = |c: char| c.is_whitespace() || "/?#\"'".contains(c);

    let mut masked = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(separator) = rest.find("://") {
        let (scheme, address) = rest.split_at(separator + "://".len());
        let authority_end = address.find(ends_authority).unwrap_or(address.len());
        let (authority, path) = address.split_at(authority_end);

        masked.push_str(scheme);
        if let Some((login, host)) = authority.rsplit_once('@')
            && let Some((user, _password)) = login.split_once(':')
        {
            masked.extend([user, ":", MASK, "@", host]);
        } else {
            masked.push_str(authority);
        }
        rest = path;
    }

    masked.push_str(rest);
    masked
}

/// Converts UTF-16 text to UTF-8, and removes a byte order mark. Editors and shells on Windows
/// write such files. Text in other encodings is returned unchanged.
pub fn decode_text_with_bom(bytes: &[u8]) -> Cow<'_, [u8]> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => Cow::Owned(utf16_to_utf8(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(utf16_to_utf8(rest, u16::from_be_bytes)),
        [0xef, 0xbb, 0xbf, rest @ ..] => Cow::Borrowed(rest),
        _ => Cow::Borrowed(bytes),
    }
}

/// Converts UTF-16 to UTF-8, and replaces invalid characters. `read_unit` sets the byte order.
fn utf16_to_utf8(bytes: &[u8], read_unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let (pairs, _odd_byte) = bytes.as_chunks();
    let units = pairs.iter().copied().map(read_unit);
    let text: String =
        char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
    text.into_bytes()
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
    let (distance, closest) = known
        .iter()
        .map(|entry| (edit_distance(&word, &entry.to_ascii_lowercase()), *entry))
        .min()?;

    let distance_max = (closest.len() / 3).max(2);
    (distance <= distance_max).then_some(closest)
}

/// Returns the Levenshtein distance: the number of letters to insert, delete or replace to turn `a`
/// into `b`.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();

    // `row[j]` is the distance between the letters of `a` so far and the first `j` letters of `b`.
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, a_letter) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;

        for (j, b_letter) in b.iter().enumerate() {
            let by_replacing = if a_letter == *b_letter { diagonal } else { diagonal + 1 };
            let by_inserting = row[j] + 1;
            let by_deleting = row[j + 1] + 1;

            diagonal = row[j + 1];
            row[j + 1] = by_replacing.min(by_inserting).min(by_deleting);
        }
    }
    row[b.len()]
}

const ESC: u8 = 0x1b;
const BEL: u8 = 0x07;

/// Maximum length of an escape sequence. A longer sequence is shown as ordinary text. The limit
/// does not apply to OSC sequences, which can hold a whole link.
const SEQUENCE_BYTES_MAX: usize = 64;

/// Returns a line of output without the terminal's colours and other escape sequences.
pub fn strip_escape_sequences(line: &str) -> String {
    let mut rest = line.as_bytes();
    let mut plain = Vec::new();
    while let Some(byte) = rest.first() {
        match parse_escape_sequence(rest) {
            Some((_, length)) => rest = &rest[length..],
            None => {
                plain.push(*byte);
                rest = &rest[1..];
            }
        }
    }
    String::from_utf8_lossy(&plain).into_owned()
}

/// Parses the escape sequence at the start of `text`. Returns the bytes after the ESC character,
/// and the length of the sequence including ESC.
pub fn parse_escape_sequence(text: &[u8]) -> Option<(&[u8], usize)> {
    let body = text.strip_prefix(&[ESC])?;
    let last_index = match body.first()? {
        // A CSI sequence consists of parameters and a final letter.
        b'[' => 1 + body[1..].iter().position(|byte| (0x40..=0x7e).contains(byte))?,
        // An OSC sequence (a window title or a link) ends with BEL, or before the next ESC.
        b']' => {
            let terminator = body.iter().position(|byte| *byte == BEL || *byte == ESC)?;
            if body[terminator] == ESC { terminator - 1 } else { terminator }
        }
        // The choice of a character set, such as `ESC ( B`, has one more byte.
        b'('..=b'+' if body.get(1).is_some_and(u8::is_ascii_graphic) => 1,
        _ => 0,
    };

    let is_osc = body.starts_with(b"]");
    if last_index >= SEQUENCE_BYTES_MAX && !is_osc {
        return None;
    }

    let sequence = &body[..=last_index];
    Some((sequence, 1 + sequence.len()))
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
