//! Reads and writes parts of JSON verbatim. Payloads and results therefore pass through a node
//! unchanged, and a result is never parsed into a tree.
//!
//! serde_json's `RawValue` does the same, but `.cargo/deny.toml` forbids the Cargo feature that
//! enables it.

use sched_document::ParseError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Like [`sched_document::from_json`], for frequent requests. Tracking the path of a field copies
/// every key, so only a failure pays for it.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, ParseError> {
    serde_json::from_slice(json).or_else(|_| sched_document::from_json(json))
}

/// Returns the raw elements of a JSON array. For a JSON object, it returns keys and values
/// alternately. Nothing is checked, so the elements of invalid JSON have no meaning.
pub(super) fn elements(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = json;
    std::iter::from_fn(move || {
        // Skip the bracket, comma or colon that precedes each element.
        let start = rest.trim_ascii_start().get(1..)?.trim_ascii_start();
        let len = value_len(start)?;
        if len == 0 {
            return None;
        }

        let (element, after) = start.split_at_checked(len)?;
        rest = after;
        Some(element)
    })
}

/// Returns the length of the element at the start of `json`, or `None` if nothing follows it.
fn value_len(json: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut depth = 0usize;
    loop {
        match json.get(at)? {
            b']' | b'}' | b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' if depth == 0 => {
                return Some(at);
            }
            b']' | b'}' => depth -= 1,
            b'[' | b'{' => depth += 1,
            b'"' => at = find_closing_quote(json, at)?,
            _ => {}
        }
        at += 1;
    }
}

/// Returns the index of the quote that closes a string, given the index of its opening quote.
fn find_closing_quote(json: &[u8], opening_quote: usize) -> Option<usize> {
    let mut at = opening_quote;
    loop {
        let rest = json.get(at + 1..)?;
        at += 1 + memchr::memchr2(b'"', b'\\', rest)?;
        if json[at] == b'"' {
            return Some(at);
        }

        // Skip the escaped character.
        at += 1;
    }
}

/// Returns the raw value that a JSON object has for the key `name`. `object` must be valid JSON.
pub(super) fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut parts = elements(object);
    loop {
        let key = parts.next()?;
        let value = parts.next()?;
        if serde_json::from_slice::<String>(key).is_ok_and(|key| key == name) {
            return Some(value);
        }
    }
}

/// Appends a non-empty struct to `json`. If `value` is given, adds it verbatim as the last member,
/// under `name`.
pub(super) fn write_with_member(
    json: &mut Vec<u8>,
    fields: &impl Serialize,
    name: &str,
    value: Option<&[u8]>,
) {
    // All keys are strings, so serializing cannot fail.
    let _ = serde_json::to_writer(&mut *json, fields);

    if let Some(value) = value {
        // Reopen the object by removing its closing brace.
        json.pop();
        for piece in [b",\"", name.as_bytes(), b"\":", value, b"}"] {
            json.extend_from_slice(piece);
        }
    }
}

/// Returns a copy of a serialized struct in which `name` is the last member, and has the raw
/// `value`.
pub(super) fn set_member(object: &[u8], name: &str, value: &[u8]) -> Vec<u8> {
    let quoted_name = format!("\"{name}\"");
    let keys_and_values: Vec<_> = elements(object).collect();
    let (members, _) = keys_and_values.as_chunks::<2>();

    let mut pieces: Vec<&[u8]> = vec![b"{"];
    for &[key, old_value] in members {
        if key != quoted_name.as_bytes() {
            pieces.extend([key, b":", old_value, b","]);
        }
    }
    pieces.extend([quoted_name.as_bytes(), b":", value, b"}"]);

    pieces.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_read_and_written_with_its_own_spelling() {
        for value in
            ["1.10", "null", "[]", r#"{"b": 18446744073709551616, "a": "}"}"#, r#""\ud83d""#]
        {
            let object = format!(r#" {{ "a" : "x" , "b": {{"x": 0}}, "\u0078" : {value}}} "#);
            assert_eq!(member(object.as_bytes(), "x"), Some(value.as_bytes()));
            assert_eq!(member(object.as_bytes(), "y"), None);

            let mut written = Vec::new();
            let expected = format!(r#"{{"a":1,"x":{value}}}"#);
            write_with_member(
                &mut written,
                &serde_json::json!({"a": 1}),
                "x",
                Some(value.as_bytes()),
            );
            assert_eq!(written, expected.as_bytes());

            for before in [r#"{"x":null,"a":1}"#, r#"{"a":1}"#] {
                assert_eq!(
                    set_member(before.as_bytes(), "x", value.as_bytes()),
                    expected.as_bytes()
                );
            }
        }
    }

    #[test]
    fn elements_agree_with_the_parser_on_all_short_lists() {
        const ALPHABET: &[u8] = br#"[]"\,1 "#;
        let mut valid = 0;
        for number in 0..ALPHABET.len().pow(6) {
            let inside =
                (0..6).map(|place| ALPHABET[number / ALPHABET.len().pow(place) % ALPHABET.len()]);
            let json: Vec<_> = (*b"[").into_iter().chain(inside).chain(*b"]").collect();

            let found: Vec<_> = elements(&json).collect();
            if let Ok(expected) = serde_json::from_slice::<Vec<serde_json::Value>>(&json) {
                let parse = |raw| serde_json::from_slice::<serde_json::Value>(raw).unwrap();
                assert_eq!(
                    found.into_iter().map(parse).collect::<Vec<_>>(),
                    expected,
                    "{}",
                    json.escape_ascii()
                );
                valid += 1;
            }
        }

        assert!(valid > 1000, "{valid}");
    }
}
