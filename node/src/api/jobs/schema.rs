//! Checks an answer against the JSON Schema of its wait, so that the sender learns of a mistake.
//!
//! This knows the keywords for types, fields, choices and ranges, and accepts whatever the others
//! would refuse. The job's library has the last word: it drops an answer that it cannot read.
//!
//! A worker's token chooses the schema, and the leader evaluates it. Full validators have no bound
//! on their time, because references can multiply. This one gives up after [`STEPS_MAX`] steps.

use serde_json::{Map, Value};

/// Maximum number of pairs of schema and value that one check looks at.
const STEPS_MAX: u32 = 20_000;

/// Maximum nesting of schemas, including those behind references.
const DEPTH_MAX: u32 = 64;

/// Returns why a JSON text does not fit a schema, or `None` if it may fit.
pub(super) fn find_mismatch(schema: &str, value: &str) -> Option<String> {
    let root: Value = serde_json::from_str(schema).ok()?;
    let value: Value = serde_json::from_str(value).ok()?;

    let mut checker = Checker { root: &root, steps: 0 };
    checker.check(&root, &value, "the value", 0).err()
}

struct Checker<'a> {
    root: &'a Value,
    steps: u32,
}

type Schema = Map<String, Value>;

impl<'a> Checker<'a> {
    /// Checks one value. `place` names it in the error.
    fn check(
        &mut self,
        schema: &'a Value,
        value: &Value,
        place: &str,
        depth: u32,
    ) -> Result<(), String> {
        self.steps += 1;
        if self.steps > STEPS_MAX || depth > DEPTH_MAX {
            return Ok(());
        }

        let schema = match schema {
            Value::Object(schema) => schema,
            Value::Bool(false) => return Err(format!("{place} is not expected")),
            _ => return Ok(()),
        };

        check_type(schema, value, place)?;
        check_choices(schema, value, place)?;
        check_range(schema, value, place)?;
        self.check_subschemas(schema, value, place, depth + 1)?;

        match value {
            Value::Object(fields) => self.check_fields(schema, fields, depth + 1),
            Value::Array(items) => self.check_items(schema, items, place, depth + 1),
            _ => Ok(()),
        }
    }

    fn check_subschemas(
        &mut self,
        schema: &'a Schema,
        value: &Value,
        place: &str,
        depth: u32,
    ) -> Result<(), String> {
        let reference = schema.get("$ref").and_then(Value::as_str);
        let target = reference.and_then(|text| self.root.pointer(text.strip_prefix('#')?));
        for part in target.into_iter().chain(list(schema, "allOf")) {
            self.check(part, value, place, depth)?;
        }

        // `oneOf` counts as `anyOf`, because the keywords that tell its parts apart may be unknown.
        for keyword in ["anyOf", "oneOf"] {
            let mut first_error = None;
            for part in list(schema, keyword) {
                let Err(error) = self.check(part, value, place, depth) else {
                    first_error = None;
                    break;
                };
                first_error.get_or_insert(error);
            }

            if let Some(error) = first_error {
                return Err(error);
            }
        }
        Ok(())
    }

    fn check_fields(
        &mut self,
        schema: &'a Schema,
        fields: &Map<String, Value>,
        depth: u32,
    ) -> Result<(), String> {
        for name in list(schema, "required").iter().filter_map(Value::as_str) {
            if !fields.contains_key(name) {
                return Err(format!("the field {name:?} is missing"));
            }
        }

        let properties = schema.get("properties");
        let has_patterns = schema.contains_key("patternProperties");
        let additional = if has_patterns { None } else { schema.get("additionalProperties") };

        for (name, value) in fields.iter().take(self.steps_left()) {
            self.steps += 1;
            if let Some(field) = properties.and_then(|all| all.get(name)).or(additional) {
                self.check(field, value, &format!("the field {name:.64?}"), depth)?;
            }
        }
        Ok(())
    }

    fn check_items(
        &mut self,
        schema: &'a Schema,
        items: &[Value],
        place: &str,
        depth: u32,
    ) -> Result<(), String> {
        let Some(item_schema) = schema.get("items") else { return Ok(()) };

        let place = format!("an item of {place}");
        let prefix_items = list(schema, "prefixItems").len();
        for item in items.iter().skip(prefix_items).take(self.steps_left()) {
            self.check(item_schema, item, &place, depth)?;
        }
        Ok(())
    }

    fn steps_left(&self) -> usize {
        STEPS_MAX.saturating_sub(self.steps) as usize
    }
}

/// Returns the array under a keyword, or nothing.
fn list<'a>(schema: &'a Schema, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn check_type(schema: &Schema, value: &Value, place: &str) -> Result<(), String> {
    let names: Vec<&str> = match schema.get("type") {
        Some(Value::String(name)) => vec![name],
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).collect(),
        _ => return Ok(()),
    };

    let has_type = |name: &&str| match *name {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => true,
    };
    if names.iter().any(has_type) {
        return Ok(());
    }

    let advice = if names.contains(&"string") { ", in double quotes" } else { "" };
    Err(format!("{place} must be of the type {}{advice}", names.join(" or ")))
}

fn check_choices(schema: &Schema, value: &Value, place: &str) -> Result<(), String> {
    let choices = schema.get("const").map_or(list(schema, "enum"), std::slice::from_ref);

    // 1 and 1.0 are the same number.
    let is_equal = |choice: &Value| {
        choice == value || (choice.is_number() && choice.as_f64() == value.as_f64())
    };
    if choices.is_empty() || choices.iter().any(is_equal) {
        return Ok(());
    }

    let texts: Vec<String> = choices.iter().take(10).map(Value::to_string).collect();
    Err(format!("{place} must be one of {}", texts.join(", ")))
}

fn check_range(schema: &Schema, value: &Value, place: &str) -> Result<(), String> {
    let Some(number) = value.as_f64() else { return Ok(()) };

    type Holds = fn(&f64, &f64) -> bool;
    let bounds: [(&str, &str, Holds); 4] = [
        ("minimum", "at least", f64::ge),
        ("maximum", "at most", f64::le),
        ("exclusiveMinimum", "above", f64::gt),
        ("exclusiveMaximum", "below", f64::lt),
    ];
    for (keyword, relation, holds) in bounds {
        if let Some(bound) = schema.get(keyword).and_then(Value::as_f64)
            && !holds(&number, &bound)
        {
            return Err(format!("{place} must be {relation} {bound}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn answer_is_refused_with_the_field_that_does_not_fit() {
        let review = json!({
            "$ref": "#/$defs/Review",
            "$defs": {"Review": {
                "type": "object",
                "required": ["stars"],
                "additionalProperties": false,
                "properties": {
                    "stars": {"type": "integer", "minimum": 1, "maximum": 5},
                    "note": {"anyOf": [{"type": "string", "pattern": "x"}, {"type": "null"}]},
                    "tags": {"type": "array", "items": {"enum": ["a", 1]}},
                },
            }},
        });

        for (value, expected) in [
            (r#"{"stars": 5.0, "note": null, "tags": ["a", 1.0]}"#, None),
            (r#"{"stars": 1, "note": "a pattern is left to the library"}"#, None),
            ("true", Some("the value must be of the type object")),
            (r#"{"star": 5}"#, Some(r#"the field "stars" is missing"#)),
            (r#"{"stars": 6}"#, Some(r#"the field "stars" must be at most 5"#)),
            (r#"{"stars": 1.5}"#, Some(r#"the field "stars" must be of the type integer"#)),
            (r#"{"stars": 1, "x": 1}"#, Some(r#"the field "x" is not expected"#)),
            (r#"{"stars": 1, "note": 1}"#, Some("must be of the type string, in double quotes")),
            (r#"{"stars": 1, "tags": ["b"]}"#, Some(r#""tags" must be one of "a", 1"#)),
        ] {
            let mismatch = find_mismatch(&review.to_string(), value);
            match expected {
                Some(text) => assert!(mismatch.is_some_and(|it| it.ends_with(text)), "{value}"),
                None => assert_eq!(mismatch, None, "{value}"),
            }
        }
    }

    #[test]
    fn check_of_a_schema_that_refers_to_itself_ends() {
        let schema = json!({"allOf": [{"$ref": "#"}, {"$ref": "#"}]});
        assert_eq!(find_mismatch(&schema.to_string(), "1"), None);
    }
}
