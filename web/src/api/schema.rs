//! Parses a query string or request body into a request struct. The struct's JSON schema defines
//! the allowed fields and their values.
//!
//! A route's query or body can be made up of several structs, so no single struct can tell whether
//! a name is unknown. [`Schema`] therefore collects the fields of all of them. It checks the values
//! once ([`Schema::check`]), and each struct then takes its own fields ([`Schema::deserialize`]).

use std::collections::BTreeMap;

use sched_core::Rejection;
use sched_core::text::{closest_match, truncate_for_message};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use serde_path_to_error::Segment;

use crate::error::HttpError;

/// The fields that a query string or body may contain, collected from request structs.
#[derive(Clone, Default, Debug)]
pub(super) struct Schema {
    /// The schema of each field, by name.
    pub(super) fields: Map<String, Value>,
    pub(super) required: Vec<String>,
}

impl Schema {
    /// Adds the fields of a struct.
    pub(super) fn add<T: JsonSchema>(&mut self) {
        let schema = inline_schema::<T>();

        if let Some(properties) = schema["properties"].as_object() {
            for (name, field) in properties {
                let field = normalize_field_schema(field.clone());
                let previous = self.fields.insert(name.clone(), field);
                debug_assert!(previous.is_none(), "two fields are named {name}");
            }
        }

        if let Some(required) = schema["required"].as_array() {
            let names = required.iter().filter_map(Value::as_str).map(str::to_owned);
            self.required.extend(names);
        }
    }

    /// Adds one field.
    pub(super) fn add_field<T: JsonSchema>(&mut self, name: &str, help: &str) {
        let mut field = normalize_field_schema(inline_schema::<T>());
        field["description"] = help.into();
        self.fields.insert(name.to_owned(), field);
    }

    /// Parses a query string, and converts each value to the JSON type that the schema declares for
    /// it.
    ///
    /// # Errors
    /// Fails if a parameter is unknown or given twice.
    pub(super) fn read_query(&self, query: &str) -> Result<Map<String, Value>, HttpError> {
        let mut values = Map::new();
        for (name, text) in form_urlencoded::parse(query.as_bytes()) {
            let field = self.field(&name)?;

            if let Some(item) = field.get("items") {
                // A list may be repeated. A list of enum values may also be separated by commas.
                let separators: &[char] = if item.get("enum").is_some() { &[','] } else { &[] };
                let new_items = text.split(separators).map(|text| parse_query_value(item, text));
                let list = values.entry(name).or_insert(Value::Array(Vec::new()));
                if let Value::Array(items) = list {
                    items.extend(new_items);
                }
            } else {
                let previous = values.insert(name.to_string(), parse_query_value(field, &text));
                if previous.is_some() {
                    return Err(HttpError::malformed(&name, format!("{name} is given twice")));
                }
            }
        }

        self.check(values)
    }

    /// Checks values against the schema, and drops each `null`, which counts as an omitted field.
    ///
    /// # Errors
    /// Fails if a field is unknown, is required and missing, or is outside its range.
    pub(super) fn check(
        &self,
        mut values: Map<String, Value>,
    ) -> Result<Map<String, Value>, HttpError> {
        for (name, value) in &values {
            check_value(name, value, self.field(name)?)?;
        }
        values.retain(|_, value| !value.is_null());

        if let Some(name) = self.required.iter().find(|name| !values.contains_key(*name)) {
            let expected = describe_accepted_values(self.field(name)?);
            let message = format!("is missing; expected {expected}");
            return Err(Rejection::invalid(name, message).into());
        }
        Ok(values)
    }

    /// Deserializes a struct from values that were already checked against the schema.
    ///
    /// # Errors
    /// Fails if a value has the wrong type or format.
    pub(super) fn deserialize<T: DeserializeOwned>(
        &self,
        values: &Map<String, Value>,
    ) -> Result<T, HttpError> {
        serde_path_to_error::deserialize(values).map_err(|error| {
            let mut path = error.path().iter();
            let name = path.next().map(ToString::to_string).unwrap_or_default();
            let Some((value, field)) = values.get(&name).zip(self.fields.get(&name)) else {
                return Rejection::invalid("body", error.to_string()).into();
            };

            // For a list, report only the item that is wrong.
            match path.next() {
                Some(Segment::Seq { index }) => {
                    wrong_value_error(&name, &value[index], &field["items"])
                }
                _ => wrong_value_error(&name, value, field),
            }
        })
    }

    /// Deserializes one field from values that were already checked against the schema. Returns the
    /// type's default if the field is absent.
    pub(super) fn deserialize_field<T: DeserializeOwned + Default>(
        &self,
        values: &Map<String, Value>,
        name: &str,
    ) -> Result<T, HttpError> {
        let mut single_field = Map::new();
        if let Some(value) = values.get(name) {
            single_field.insert(name.to_owned(), value.clone());
        }

        let mut parsed: BTreeMap<String, T> = self.deserialize(&single_field)?;
        Ok(parsed.remove(name).unwrap_or_default())
    }

    /// Returns the schema of a field. The error for an unknown name suggests the known names.
    fn field(&self, name: &str) -> Result<&Value, HttpError> {
        if let Some(field) = self.fields.get(name) {
            return Ok(field);
        }

        let name = truncate_for_message(name);
        let known_names: Vec<&str> = self.fields.keys().map(String::as_str).collect();
        let detail = if let Some(similar) = closest_match(&name, &known_names) {
            format!("unknown parameter {name:?}; did you mean {similar:?}?")
        } else if known_names.is_empty() {
            format!("unknown parameter {name:?}; this request has none")
        } else {
            format!("unknown parameter {name:?}; expected {}", known_names.join(", "))
        };
        Err(HttpError::malformed(&name, detail))
    }
}

/// Checks that a value has no nested list, and respects the `maximum` and `enum` of its field.
fn check_value(name: &str, value: &Value, field: &Value) -> Result<(), HttpError> {
    // Reject nested lists. No field has that type, but serde would accept the inner list as a
    // struct.
    if let Some(items) = value.as_array()
        && let Some(inner_list) = items.iter().find(|item| item.is_array())
    {
        let item_schema = field.get("items").unwrap_or(field);
        return Err(wrong_value_error(name, inner_list, item_schema));
    }

    let is_too_large = match (value.as_u64(), field["maximum"].as_u64()) {
        (Some(number), Some(maximum)) => number > maximum,
        _ => false,
    };
    let is_unknown_word =
        value.is_string() && field["enum"].as_array().is_some_and(|words| !words.contains(value));
    if is_too_large || is_unknown_word {
        return Err(wrong_value_error(name, value, field));
    }
    Ok(())
}

/// Returns the JSON schema of `T`, with nested types inlined instead of referenced.
fn inline_schema<T: JsonSchema>() -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    T::json_schema(&mut settings.into_generator()).to_value()
}

/// Removes the `null` type and the default value from a field's schema. For an integer field, it
/// adds an explicit maximum.
fn normalize_field_schema(mut field: Value) -> Value {
    // An optional field has a list of types, such as `["string", "null"]`.
    if let Some(kind) = field["type"].get(0).cloned() {
        field["type"] = kind;
    }
    if let Some(Value::Array(words)) = field.get_mut("enum") {
        words.retain(|word| !word.is_null());
    }

    if let Value::Object(keywords) = &mut field {
        keywords.remove("default");
        if keywords.get("type").is_some_and(|kind| kind == "integer") {
            let format = keywords.remove("format");
            let is_u32 = format.is_some_and(|format| format == "uint32");
            let maximum = if is_u32 { u64::from(u32::MAX) } else { u64::MAX };
            keywords.entry("maximum").or_insert(Value::from(maximum));
        }
    }
    field
}

/// Converts a query value to the JSON type of its field. A value that does not convert stays a
/// string, and is rejected later.
fn parse_query_value(field: &Value, text: &str) -> Value {
    match (field["type"].as_str(), text) {
        (Some("boolean"), "" | "1" | "true") => true.into(),
        (Some("boolean"), "0" | "false") => false.into(),
        (Some("integer"), _) => text.parse::<u64>().map_or_else(|_| text.into(), Value::from),
        _ => normalize_query_string(field, text).into(),
    }
}

/// Corrects the spelling of a query value that is an enum value or an instant.
fn normalize_query_string(field: &Value, text: &str) -> String {
    let is_enum = field.get("enum").is_some();
    let is_instant = matches!(field["format"].as_str(), Some("date-time" | "date-time-or-age"));

    if is_enum {
        // Accept enum values in capitals too, because responses write them that way.
        text.to_lowercase()
    } else if is_instant {
        // Turn spaces back into plus signs, because an unencoded `+` in a UTC offset arrives as a
        // space.
        text.replace(' ', "+")
    } else {
        text.to_owned()
    }
}

fn wrong_value_error(name: &str, value: &Value, field: &Value) -> HttpError {
    let actual = truncate_for_message(&value.to_string());
    let expected = describe_accepted_values(field);
    Rejection::invalid(name, format!("{actual} is not {expected}")).into()
}

/// Describes the values that a field accepts.
fn describe_accepted_values(field: &Value) -> String {
    if let Some(title) = field["title"].as_str() {
        return title.to_owned();
    }
    if let Some(words) = field["enum"].as_array() {
        let words: Vec<&str> = words.iter().filter_map(Value::as_str).collect();
        return format!("one of {}", words.join(", "));
    }

    match field["type"].as_str() {
        Some("boolean") => "true or false".to_owned(),
        Some("integer") if field["maximum"] == u64::MAX => {
            "a whole number, for example 10".to_owned()
        }
        Some("integer") => format!("a whole number up to {}", field["maximum"]),
        Some("array") => format!("a list, each item {}", describe_accepted_values(&field["items"])),
        Some("object") => "names with texts, for example {\"size\": \"large\"}".to_owned(),
        _ => "a text".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use sched_document::request::{Backfill, ListRuns, ListTasks, RequestScope};
    use sched_proto::v1::{ListRunsRequest, RunState};
    use serde_json::json;

    use super::*;

    #[derive(serde::Deserialize, JsonSchema)]
    struct Limit {
        #[schemars(range(max = 1000))]
        #[serde(rename = "limit")]
        _limit: Option<u32>,
    }

    fn query<T: JsonSchema + DeserializeOwned>(text: &str) -> Result<T, HttpError> {
        let mut schema = Schema::default();
        schema.add::<T>();
        schema.deserialize(&schema.read_query(text)?)
    }

    fn runs(text: &str) -> Result<ListRunsRequest, HttpError> {
        let now = Timestamp::from_millis(100_000_000);
        Ok(query::<ListRuns>(text)?.to_message(&RequestScope {
            namespace: None,
            now,
            zone: None,
        })?)
    }

    #[test]
    fn query_string_converts_to_grpc_message() {
        let request = runs(
            "since=1h&until=1970-01-02T01:00:00+01:00&state=FAILED,lost&label=a=b,c%3Dd&label=e=",
        )
        .unwrap();
        assert_eq!(
            (request.since_unix_ms, request.until_unix_ms),
            (Some(96_400_000), Some(86_400_000))
        );
        assert_eq!(request.states().collect::<Vec<_>>(), [RunState::Failed, RunState::Lost]);
        assert_eq!(json!(request.labels), json!({ "a": "b,c=d", "e": "" }));
        assert!(query::<ListTasks>("failing&paused=false").is_ok());
    }

    #[test]
    fn wrong_query_names_the_parameter_and_the_accepted_values() {
        for (error, field, status, part) in [
            (runs("tas=x").err(), "tas", 400, "did you mean \"task\"?"),
            (runs("x").err(), "x", 400, "since, state"),
            (runs("task=a&task=b").err(), "task", 400, "twice"),
            (runs("since=soon").err(), "since", 422, "2027-03-01T09:00:00Z"),
            (
                runs("state=failed,dead").err(),
                "state",
                422,
                "\"dead\" is not one of pending, assigned",
            ),
            (runs("label=x").err(), "label", 422, "KEY=VALUE"),
            (query::<Limit>("limit=-1").err(), "limit", 422, "a whole number"),
            (query::<Limit>("limit=1001").err(), "limit", 422, "up to 1000"),
            (query::<ListTasks>("failing=perhaps").err(), "failing", 422, "true or false"),
        ] {
            let HttpError { status: given, failure, .. } = error.expect(part);
            assert_eq!((given.as_u16(), failure.field.as_str()), (status, field), "{part}");
            assert!(failure.message.contains(part), "{}", failure.message);
        }
    }

    #[test]
    fn body_fields_need_their_json_types() {
        let mut schema = Schema::default();
        schema.add::<Backfill>();
        let read = |body: Value| {
            schema.deserialize::<Backfill>(&schema.check(body.as_object().unwrap().clone())?)
        };

        assert!(read(json!({ "from": "a", "to": "b", "at_once": null })).is_ok());

        for (body, field, status) in [
            (json!({ "from": 7, "to": "b" }), "from", 422),
            (json!({ "from": "a", "to": null }), "to", 422),
            (json!({ "from": "a", "to": "b", "at_once": "true" }), "at_once", 422),
            (json!({ "form": "a" }), "form", 400),
        ] {
            let error = read(body.clone()).unwrap_err();
            assert_eq!(
                (error.failure.field.as_str(), error.status.as_u16()),
                (field, status),
                "{body}"
            );
        }
    }

    #[test]
    fn query_value_of_an_instant_gets_its_plus_sign_back_whatever_its_title() {
        use sched_document::request::{InstantOrAge, Time};

        for schema in [schemars::schema_for!(Time), schemars::schema_for!(InstantOrAge)] {
            let mut field = schema.to_value();
            field["title"] = "a time".into();
            let value = parse_query_value(&field, "2027-03-01T09:00:00 01:00");
            assert_eq!(value, "2027-03-01T09:00:00+01:00");
        }
    }
}
