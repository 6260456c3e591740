//! Reads YAML 1.2, and writes YAML. This module has its own writer, because every string value must
//! be quoted. Without quotes, a YAML 1.1 parser would read the run id `1:2` as the number 62, and
//! `NO` as false.

use std::cell::Cell;
use std::fmt::Write as _;

use indexmap::IndexMap;
use sched_core::text::is_safe_to_display;
use serde::de::{DeserializeOwned, Deserializer};
use serde::{Deserialize, Serialize};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{DuplicateKeyPolicy, Error, Options, UserMessageFormatter};

/// Whether YAML input may repeat parts of itself with `&NAME` and `*NAME`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AliasPolicy {
    /// Aliases are allowed. This policy is used for the user's own files.
    Allowed,
    /// Aliases are rejected. This is used for input from the network, because aliases could expand
    /// it to a much larger size.
    Refused,
}

/// Parses all non-empty documents in a YAML text. Each error names the field and the line.
pub(crate) fn parse_documents<T: DeserializeOwned>(
    text: &str,
    aliases: AliasPolicy,
) -> Vec<Result<T, String>> {
    let options = parser_options(text.len(), aliases);
    let mut bytes = text.as_bytes();
    let documents = serde_saphyr::read_with_options(&mut bytes, options);
    documents
        .map(|document| document.map(|ValueWithFieldPath(value)| value).map_err(describe_error))
        .collect()
}

/// Returns the parser's options for a text whose size is `text_bytes`.
fn parser_options(text_bytes: usize, aliases: AliasPolicy) -> Options {
    let mut options = Options::default();
    options.with_snippet = false;

    // Follow YAML 1.2, and read `no`, `0700` and `1_000` as strings.
    options.strict_booleans = true;
    options.leading_zero_numbers_as_strings = true;
    options.allow_numeric_underscores = false;
    options.null_as_string = true;

    // Tell the YAML parser to accept duplicate keys. Our serde visitors reject them instead, so
    // that YAML and JSON give the same error message.
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;

    if let Some(budget) = &mut options.budget {
        // Raise the parser's limits, because a file may contain any number of tasks, and each task
        // may use an alias.
        budget.max_documents = usize::MAX;
        budget.max_nodes = budget.max_nodes.max(text_bytes);
        budget.max_events = budget.max_events.max(2 * text_bytes);
        budget.enforce_alias_anchor_ratio = false;

        if aliases == AliasPolicy::Refused {
            budget.max_aliases = 0;
            budget.max_anchors = 0;
        }
    }

    options
}

/// Returns the message for a parser error, preceded by the path of the invalid field if it is
/// known.
fn describe_error(error: Error) -> String {
    let path = FAILED_PATH.take();

    let message = match error {
        Error::Budget {
            breach: BudgetBreach::Aliases { .. } | BudgetBreach::Anchors { .. },
            ..
        } => {
            return "repeats parts of itself with &NAME and *NAME; write them out".to_owned();
        }
        // Suggest quotes, because YAML reads an unquoted `a: b` as a mapping. The visitor's
        // `expecting` text has the same advice, but the parser does not use that text for this
        // error.
        Error::Unexpected { expected: "string scalar", location } => format!(
            "found a list or a mapping at line {}, expected a text; quote one that has a colon, \
             for example \"Name: value\"",
            location.line()
        ),
        error => error.render_with_formatter(&UserMessageFormatter),
    };

    match path.as_str() {
        // `serde_path_to_error` writes "." for the root, and "?" for an unknown path.
        "" | "." | "?" => message,
        path => format!("{path}: {message}"),
    }
}

thread_local! {
    /// Path of the field that [`ValueWithFieldPath`] failed to deserialize. It is a thread-local
    /// because the parser's error type cannot carry the path.
    static FAILED_PATH: Cell<String> = const { Cell::new(String::new()) };
}

/// Wrapper that deserializes a `T`. On failure, it stores the path of the invalid field in
/// `FAILED_PATH`.
struct ValueWithFieldPath<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ValueWithFieldPath<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_path_to_error::deserialize(deserializer).map(Self).map_err(|error| {
            FAILED_PATH.set(error.path().to_string());
            error.into_inner()
        })
    }
}

/// A JSON value that keeps the order of its keys.
#[derive(Deserialize)]
#[serde(untagged)]
enum Value {
    Mapping(IndexMap<String, Value>),
    Sequence(Vec<Value>),
    Text(String),
    Other(serde_json::Value),
}

/// Writes a value as one YAML document.
///
/// # Errors
/// Fails if the value has keys that are not strings.
pub fn to_string<T: Serialize>(value: &T) -> Result<String, serde_json::Error> {
    let json = serde_json::to_string(value)?;
    let tree: Value = serde_json::from_str(&json)?;

    let mut text = String::new();
    write_block(&mut text, &tree, 0);
    Ok(text)
}

/// YAML requires a `?` before a key of this length or longer.
const IMPLICIT_KEY_CHARS_MAX: usize = 1024;

/// Writes a value that begins on a line of its own.
fn write_block(text: &mut String, value: &Value, depth: usize) {
    match value {
        Value::Mapping(map) if map.is_empty() => text.push_str("{}\n"),
        Value::Sequence(list) if list.is_empty() => text.push_str("[]\n"),
        Value::Mapping(map) => {
            for (key, value) in map {
                indent(text, depth);
                write_key(text, key, depth);
                write_nested_value(text, value, depth + 1);
            }
        }
        Value::Sequence(list) => {
            for value in list {
                indent(text, depth);
                text.push('-');
                write_nested_value(text, value, depth + 1);
            }
        }
        Value::Text(value) => text.push_str(&format!("{}\n", quote_string(value))),
        Value::Other(value) => text.push_str(&format!("{value}\n")),
    }
}

/// Writes a key of a mapping and its colon. The key is quoted unless it is a plain word or path.
fn write_key(text: &mut String, key: &str, depth: usize) {
    let is_plain_char = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    let is_plain = !key.is_empty() && key.chars().all(is_plain_char);
    let key = if is_plain { key.to_owned() } else { quote_string(key) };

    if key.len() < IMPLICIT_KEY_CHARS_MAX {
        text.push_str(&key);
    } else {
        text.push_str(&format!("? {key}\n"));
        indent(text, depth);
    }
    text.push(':');
}

/// Writes the value that follows a key or a dash. A non-empty mapping or list starts on a new line.
/// Any other value stays on the same line.
fn write_nested_value(text: &mut String, value: &Value, depth: usize) {
    let separator = match value {
        Value::Mapping(map) if !map.is_empty() => '\n',
        Value::Sequence(list) if !list.is_empty() => '\n',
        _ => ' ',
    };
    text.push(separator);
    write_block(text, value, depth);
}

fn indent(text: &mut String, depth: usize) {
    for _ in 0..depth {
        text.push_str("  ");
    }
}

/// Quotes a string so that it stays on one line, with the escapes that JSON and YAML share.
fn quote_string(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');

    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            c if is_safe_to_display(c) && !matches!(c, '\u{fffe}' | '\u{ffff}') => quoted.push(c),
            // Every character that reaches this arm has a code point of at most four hex digits.
            // Writing into a `String` cannot fail.
            c => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(c));
            }
        }
    }

    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn written_yaml_parses_to_the_same_value() {
        for value in [
            json!({
                "run": "1:2",
                "no": "NO",
                "at": "2027-01-15T08:00:00.000Z",
                "n": -3,
                "f": 1.5,
                "b": true,
                "z": null,
            }),
            json!([{"a": [], "b": {}, "c": [1, [2, {"d": "x"}]]}, "x", []]),
            json!({"text": "two\nlines \"quoted\" \\ \u{1b}[31m \u{202e} ä 漢 😀 # no: comment"}),
            json!({"a: b": "key", "": "", "# c": 1}),
            json!({"\u{fffe}": "\u{ffff}"}),
            json!({"env": {"k".repeat(2000): "long", "\u{1}".repeat(300): {"a": 1}}}),
            json!([]),
            json!({}),
            json!("x"),
            json!(18_446_744_073_709_551_615_u64),
        ] {
            let text = to_string(&value).expect("writes");

            let read: serde_json::Value =
                serde_saphyr::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
            assert_eq!(read, value, "{text}");
            assert!(text.ends_with('\n') && !text.contains('\u{1b}'), "{text}");
        }
    }
}
