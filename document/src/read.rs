//! Task files: one or many tasks in YAML or JSON.
//!
//! A file holds a task, a list of tasks, a list under `tasks`, or several YAML documents of any of
//! these. An error names the file, the number of the task in it, the line and the field.
//!
//! A document that arrives over the network is JSON. Its errors report the field's path separately
//! from the message.
//!
//! The `read` functions are for the text of a file, and the `parse` functions and [`from_json`] for
//! JSON from the network.

use std::borrow::Cow;
use std::fmt;

use sched_core::Rejection;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed as _, Deserializer, MapAccess, SeqAccess, Visitor,
};

use crate::document::{Document, SectionVisitor, TASKS_KEY};
use crate::yaml::{self, AliasPolicy};

/// Parses all tasks in a file. The extension of `name` decides between JSON and YAML. Without a
/// known extension, the text is read as JSON if it begins with `{` or `[` and parses as JSON.
///
/// # Errors
/// The error names the invalid part and its position.
pub fn read(name: &str, text: &str) -> Result<Vec<Document>, String> {
    read_with_alias_policy(name, text, AliasPolicy::Allowed)
}

/// Like [`read`], but rejects YAML aliases, because they would let input from the network expand to
/// a huge size.
///
/// # Errors
/// The error names the invalid part and its position.
pub fn read_without_aliases(name: &str, text: &str) -> Result<Vec<Document>, String> {
    read_with_alias_policy(name, text, AliasPolicy::Refused)
}

fn read_with_alias_policy(
    name: &str,
    text: &str,
    aliases: AliasPolicy,
) -> Result<Vec<Document>, String> {
    let text = strip_byte_order_marks(text);

    let lowercase_name = name.to_ascii_lowercase();
    if lowercase_name.ends_with(".json") {
        return read_json(name, &text);
    }

    // Without a known extension, try JSON first if the text looks like it.
    let is_yaml = lowercase_name.ends_with(".yaml") || lowercase_name.ends_with(".yml");
    if !is_yaml
        && text.trim_start().starts_with(['{', '['])
        && let Ok(tasks) = read_json(name, &text)
    {
        return Ok(tasks);
    }

    read_yaml(name, &text, aliases)
}

/// Removes the byte order mark that some editors put at the start of a file. If files were
/// concatenated, a mark can also appear at the start of a line.
fn strip_byte_order_marks(text: &str) -> Cow<'_, str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.contains("\n\u{feff}") {
        Cow::Owned(text.replace("\n\u{feff}", "\n"))
    } else {
        Cow::Borrowed(text)
    }
}

fn read_json(name: &str, text: &str) -> Result<Vec<Document>, String> {
    let documents = serde_json::Deserializer::from_str(text).into_iter::<Tasks>();
    collect_tasks(name, documents)
}

fn read_yaml(name: &str, text: &str, aliases: AliasPolicy) -> Result<Vec<Document>, String> {
    let add_hint = |error: String| format!("{error}{}", cron_quoting_hint(text, &error));
    let documents = yaml::parse_documents::<Tasks>(text, aliases)
        .into_iter()
        .map(|document| document.map_err(add_hint));
    collect_tasks(name, documents)
}

/// Error for JSON from the network that is not a valid task document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParseError {
    /// Path of the invalid field, for example `[3].policy.tries`. It is empty if the error concerns
    /// the whole input.
    pub field: String,
    /// Message that says what is wrong and what would be accepted.
    pub problem: String,
    /// Whether the input is not valid JSON at all.
    pub is_malformed: bool,
}

impl ParseError {
    fn new(field: String, error: &serde_json::Error) -> Self {
        Self {
            // `serde_path_to_error` writes "." for the root, and "?" for an unknown path.
            field: if [".", "?"].contains(&field.as_str()) { String::new() } else { field },
            problem: reword_parser_error(error),
            is_malformed: !error.is_data(),
        }
    }
}

/// Parses JSON that holds a single task or a list of tasks.
///
/// # Errors
/// The error names the invalid part and its position.
pub fn parse(json: &[u8]) -> Result<Vec<Document>, ParseError> {
    let Tasks(tasks) = from_json::<Tasks>(json)?;
    if tasks.is_empty() {
        return Err(ParseError {
            field: String::new(),
            problem: "holds no task; expected a task document, or a list of them".to_owned(),
            is_malformed: false,
        });
    }
    Ok(tasks)
}

/// Parses JSON that holds a single task. A list is rejected, even if it contains only one task.
///
/// # Errors
/// The error names the invalid part and its position.
pub fn parse_one(json: &[u8]) -> Result<Document, ParseError> {
    if json.trim_ascii_start().starts_with(b"{") {
        return from_json(json);
    }

    // Report any other error first. Input that parses and is not a mapping is a list.
    parse(json)?;
    let problem = "is a list; expected one task, or POST /v1/batch".to_owned();
    Err(ParseError { field: String::new(), problem, is_malformed: false })
}

/// Maximum size of a JSON patch inside a protobuf message. The limit for a task's payload is much
/// lower.
const MESSAGE_JSON_BYTES_MAX: usize = 1024 * 1024;

/// Parses the JSON string in a field of a protobuf message.
///
/// # Errors
/// The error names the invalid part of the JSON. If the string is invalid as a whole, the error
/// names `field`.
pub fn parse_field<T: DeserializeOwned>(field: &str, json: &str) -> Result<T, Rejection> {
    if json.len() > MESSAGE_JSON_BYTES_MAX {
        let message = format!("is larger than {MESSAGE_JSON_BYTES_MAX} bytes");
        return Err(Rejection::invalid(field, message));
    }

    from_json(json.as_bytes()).map_err(|error| {
        let field = if error.field.is_empty() { field } else { &error.field };
        Rejection::invalid(field, error.problem)
    })
}

/// Parses JSON that was received over the network.
///
/// # Errors
/// The error names the invalid part and its position.
pub fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, ParseError> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = serde_path_to_error::deserialize(&mut deserializer)
        .map_err(|error| ParseError::new(error.path().to_string(), error.inner()))?;

    // Reject trailing characters.
    deserializer.end().map_err(|error| ParseError::new(String::new(), &error))?;
    Ok(value)
}

/// Rewords a parser error, replacing serde's terms "map" and "sequence" with "mapping" and "list".
fn reword_parser_error(error: &dyn fmt::Display) -> String {
    error
        .to_string()
        .replace("invalid type: map,", "found a mapping,")
        .replace("invalid type: sequence,", "found a list,")
}

/// Joins the documents of a file. An error gets the file name and the number of tasks read so far.
/// The parser's own message already has the line and, for YAML, the field.
fn collect_tasks<E: fmt::Display>(
    name: &str,
    documents: impl Iterator<Item = Result<Tasks, E>>,
) -> Result<Vec<Document>, String> {
    let mut tasks = Vec::new();
    for document in documents {
        match document.map_err(|error| reword_parser_error(&error)) {
            Ok(Tasks(document_tasks)) => tasks.extend(document_tasks),
            Err(error) if tasks.is_empty() => return Err(format!("{name}: {error}")),
            Err(error) => return Err(format!("{name}, after task {}: {error}", tasks.len())),
        }
    }

    if tasks.is_empty() {
        return Err(format!(
            "{name}: holds no task; expected a mapping with schedule and action, or a list of them"
        ));
    }
    Ok(tasks)
}

/// Returns a hint if an unquoted cron expression begins with `*` or `@`, which are special
/// characters in YAML.
fn cron_quoting_hint(text: &str, error: &str) -> &'static str {
    // Words in the errors that the parser reports for these characters.
    const ERROR_WORDS: [&str; 4] = ["alias", "anchor", "unknown value", "unexpected character"];

    let is_related_error = ERROR_WORDS.iter().any(|word| error.contains(word));
    let is_unquoted_cron = |line: &str| {
        line.split_once("cron:")
            .is_some_and(|(_, value)| value.trim_start().starts_with(['*', '@']))
    };

    if is_related_error && text.lines().any(is_unquoted_cron) {
        "; quote the expression: cron: \"*/5 * * * *\""
    } else {
        ""
    }
}

/// One task, or a list of tasks. It is deserialized in a single pass, so that errors can name the
/// line and the field.
struct Tasks(Vec<Document>);

impl<'de> Deserialize<'de> for Tasks {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OneOrMany)
    }
}

struct OneOrMany;

impl<'de> Visitor<'de> for OneOrMany {
    type Value = Tasks;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a task or a list of tasks")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Tasks, A::Error> {
        let mut task = Document::default();
        let mut tasks = None;
        let visitor = SectionVisitor { document: &mut task, prefix: "", tasks: Some(&mut tasks) };
        visitor.deserialize(MapAccessDeserializer::new(map))?;

        match tasks {
            None => Ok(Tasks(vec![task])),
            Some(tasks) if task.is_empty() => Ok(Tasks(tasks)),
            Some(_) => Err(de::Error::custom(format!(
                "`{TASKS_KEY}` stands alone; put the other fields into the tasks"
            ))),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Tasks, A::Error> {
        Vec::deserialize(de::value::SeqAccessDeserializer::new(list)).map(Tasks)
    }

    /// An empty document between two `---`.
    fn visit_unit<E>(self) -> Result<Tasks, E> {
        Ok(Tasks(Vec::new()))
    }

    /// An empty file.
    fn visit_none<E>(self) -> Result<Tasks, E> {
        Ok(Tasks(Vec::new()))
    }
}
