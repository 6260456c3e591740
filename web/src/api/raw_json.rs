//! Reads and writes parts of JSON verbatim. Payloads and results therefore pass through a node unchanged, and a result is never parsed into
//! a tree.
//!
//! serde_json's `RawValue` does the same, but `.cargo/deny.toml` forbids the Cargo feature that enables it.

use serde::Serialize;
use serde::de::IgnoredAny;

/// Returns the raw elements of a JSON array. For a JSON object, it returns keys and values alternately. `json` must be valid.
pub(super) fn elements(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = json;
    std::iter::from_fn(move || {
        // Skip the bracket, comma or colon that precedes each element.
        let start = rest.trim_ascii_start().get(1..)?.trim_ascii_start();
        let mut values = serde_json::Deserializer::from_slice(start).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (element, after) = start.split_at_checked(values.byte_offset())?;
        rest = after;
        Some(element)
    })
}

/// Returns the raw value that a JSON object has for the key `name`. `object` must be valid JSON.
pub(super) fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut parts = elements(object);
    loop {
        let (key, value) = (parts.next()?, parts.next()?);
        if serde_json::from_slice::<String>(key).is_ok_and(|key| key == name) {
            return Some(value);
        }
    }
}

/// Serializes a non-empty struct. If `value` is given, inserts it verbatim as the first member, under `name`.
pub(super) fn write_with_member(fields: &impl Serialize, name: &str, value: Option<&str>) -> String {
    // All keys are strings, so serializing cannot fail.
    let object = serde_json::to_string(fields).unwrap_or_default();
    match value.zip(object.strip_prefix('{')) {
        Some((value, rest)) => ["{\"", name, "\":", value, ",", rest].concat(),
        None => object,
    }
}

/// Returns a copy of a serialized struct in which `name` is the last member, and has the raw `value`.
pub(super) fn set_member(object: &[u8], name: &str, value: &[u8]) -> Vec<u8> {
    let (name, parts) = (format!("\"{name}\""), Vec::from_iter(elements(object)));
    let mut pieces: Vec<&[u8]> = vec![b"{"];
    for [key, value] in parts.as_chunks().0.iter().filter(|[key, _]| *key != name.as_bytes()) {
        pieces.extend([*key, b":", value, b","]);
    }
    pieces.extend([name.as_bytes(), b":", value, b"}"]);
    pieces.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_read_and_written_with_its_own_spelling() {
        for value in ["1.10", "null", "[]", r#"{"b": 18446744073709551616, "a": "}"}"#, r#""\ud83d""#] {
            let object = format!(r#" {{ "a" : "x" , "b": {{"x": 0}}, "\u0078" : {value}}} "#);
            assert_eq!(member(object.as_bytes(), "x"), Some(value.as_bytes()));
            assert_eq!(member(object.as_bytes(), "y"), None);
            let written = write_with_member(&serde_json::json!({"a": 1}), "x", Some(value));
            assert_eq!(written, format!(r#"{{"x":{value},"a":1}}"#));
            for before in [r#"{"x":null,"a":1}"#, r#"{"a":1}"#] {
                let expected = format!(r#"{{"a":1,"x":{value}}}"#);
                assert_eq!(set_member(before.as_bytes(), "x", value.as_bytes()), expected.as_bytes());
            }
        }
    }
}
