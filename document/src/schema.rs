//! Generates the JSON schema of a task document from the table of fields.
//!
//! Text editors and the OpenAPI document use this schema. It describes only the fields' names and
//! types. Values such as schedules and durations are validated later, when the task document is
//! parsed.

use std::borrow::Cow;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};

use crate::document::{Document, TASKS_KEY};
use crate::field::{Field, ValueKind, fields, name};
use crate::params::Declarations;

impl JsonSchema for Document {
    fn schema_name() -> Cow<'static, str> {
        "TaskDocument".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema = section_schema("");
        let text = "A task, as in the files of `schedcli enqueue -f`. docs/reference/tasks.md \
                    explains the fields.";
        schema.insert("description".to_owned(), text.into());
        schema.insert("required".to_owned(), json!(["action"]));
        schema
    }
}

/// Returns the JSON Schema (draft 7) of a task file, for editors. It checks names and types, but
/// not the syntax of schedules or durations.
pub fn file_schema() -> Value {
    let task = json!({ "$ref": "#/definitions/task" });
    let list = json!({ "type": "array", "items": task });

    // Use `if` and `then` instead of `anyOf`. With `anyOf`, editors would report a misspelt field
    // as an error in the structure of the whole file.
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Tasks of sched",
        "definitions": { "task": Document::json_schema(&mut SchemaGenerator::default()) },
        "type": ["object", "array", "null"],
        "items": task,
        "if": { "type": "object" },
        "then": {
            "if": { "required": [TASKS_KEY] },
            "then": { "properties": { TASKS_KEY: list }, "additionalProperties": false },
            "else": task,
        },
    })
}

/// Returns the schema for the fields whose names begin with `prefix`, for example `schedule.`.
fn section_schema(prefix: &str) -> Schema {
    let mut properties = Map::new();
    for field in fields() {
        let Some(relative_name) = field.name.strip_prefix(prefix) else {
            continue;
        };

        match relative_name.split_once('.') {
            // A field of this section.
            None => {
                properties.insert(relative_name.to_owned(), field_schema(field));
            }
            // The first field of a subsection. The whole subsection is described here.
            Some((subsection, _)) if !properties.contains_key(subsection) => {
                let mut schema = section_schema(&format!("{prefix}{subsection}."));
                schema.insert("description".to_owned(), format!("The task's {subsection}").into());
                properties.insert(subsection.to_owned(), schema.into());
            }
            Some(_) => {}
        }
    }

    // Add the keys that a document accepts as other names for fields.
    if prefix == "action." {
        add_secret_properties(&mut properties);
    }
    if let Some(calendars) = properties.get("calendars").cloned() {
        properties.insert("calendar".to_owned(), calendars);
    }

    json_schema!({ "type": "object", "properties": properties, "additionalProperties": false })
}

/// Returns the schema of a field, with its help text as the description.
fn field_schema(field: &Field) -> Value {
    let mut schema =
        if field.name == name::PARAMS { params_schema() } else { value_schema(&field.form) };
    schema["description"] = description(field).into();
    schema
}

/// Returns the schema of a field's value. `null` stands for an absent field.
fn value_schema(form: &ValueKind) -> Value {
    match form {
        ValueKind::Text | ValueKind::Content => json!({ "type": ["string", "null"] }),
        ValueKind::Json => json!({}),
        ValueKind::Number => json!({ "type": ["number", "null"] }),
        ValueKind::Flag => json!({ "type": ["boolean", "null"] }),
        ValueKind::Word(words) => {
            let mut words: Vec<Value> = words.iter().map(|(word, _)| (*word).into()).collect();
            words.push(Value::Null);
            json!({ "enum": words })
        }
        ValueKind::Texts => json!({
            "type": ["string", "integer", "array", "null"],
            "items": { "type": ["string", "integer"] },
        }),
        ValueKind::Numbers => {
            json!({ "type": ["integer", "array", "null"], "items": { "type": "integer" } })
        }
        ValueKind::Command => json!({ "type": ["array", "null"], "items": { "type": "string" } }),
        ValueKind::Map => {
            json!({ "type": ["object", "null"], "additionalProperties": { "type": "string" } })
        }
    }
}

fn params_schema() -> Value {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().subschema_for::<Declarations>().into()
}

/// Adds the properties `env`, `headers` and `input`, which accept a reference to a secret.
fn add_secret_properties(properties: &mut Map<String, Value>) {
    let secret = json!({
        "type": "object",
        "properties": {
            "secret": { "type": "string", "description": "Name of the secret" },
            "prefix": {
                "type": "string",
                "description": "Text before its value, for example \"Bearer \"",
            },
        },
        "required": ["secret"],
        "additionalProperties": false,
    });

    let values = json!({ "anyOf": [{ "type": "string" }, secret] });
    let mappings =
        [("env", "Environment variables of the command"), ("headers", "Headers of the request")];
    for (name, text) in mappings {
        let schema =
            json!({ "type": "object", "additionalProperties": values, "description": text });
        properties.insert(name.to_owned(), schema);
    }

    let text = "A secret on the command's standard input, or as body of the request";
    let mut input = secret;
    input["description"] = text.into();
    properties.insert("input".to_owned(), input);
}

/// Returns the help text of a field without the parts that concern only a command line.
fn description(field: &Field) -> String {
    const COMMAND_LINE_PHRASES: [&str; 3] = ["@FILE", "repeat the flag", "may be repeated"];

    let help = field.help.split(", or @FILE").next().unwrap_or_default();
    let general_parts: Vec<&str> = help
        .split("; ")
        .filter(|part| !COMMAND_LINE_PHRASES.iter().any(|phrase| part.contains(phrase)))
        .collect();
    general_parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_has_a_place_in_the_schema() {
        let schema = Value::from(section_schema(""));
        for field in fields() {
            let pointer: String =
                field.name.split('.').map(|part| format!("/properties/{part}")).collect();
            let found = schema.pointer(&pointer).unwrap_or_else(|| panic!("{pointer}"));
            let text = found["description"].as_str().unwrap_or_default();
            assert!(!text.is_empty() && !text.contains("@FILE"), "{}: {text:?}", field.name);
        }
    }
}
