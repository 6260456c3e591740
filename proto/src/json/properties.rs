//! Two visitors for a message's JSON properties: `ValueWriter` writes the values, and
//! `SchemaWriter` writes the schema.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde::ser::SerializeMap;
use serde_json::{Map, Value};

/// Receives the JSON properties of a message. A message must add every property regardless of its
/// value, because the schema is generated from an empty message.
pub(super) trait Properties {
    fn add<T: Serialize + JsonSchema>(&mut self, name: &'static str, description: &str, value: T);

    /// Adds a property that is omitted from the JSON if `value` is `None`.
    fn add_if_some<T: Serialize + JsonSchema>(
        &mut self,
        name: &'static str,
        description: &str,
        value: Option<T>,
    );
}

/// Serializes property values into a map. After the first error, it holds that error instead of the
/// map, and ignores further values.
pub(super) struct ValueWriter<M: SerializeMap>(pub(super) Result<M, M::Error>);

impl<M: SerializeMap> Properties for ValueWriter<M> {
    fn add<T: Serialize>(&mut self, name: &'static str, _: &str, value: T) {
        if let Ok(map) = &mut self.0
            && let Err(error) = map.serialize_entry(name, &value)
        {
            self.0 = Err(error);
        }
    }

    fn add_if_some<T: Serialize + JsonSchema>(
        &mut self,
        name: &'static str,
        description: &str,
        value: Option<T>,
    ) {
        if let Some(value) = value {
            self.add(name, description, value);
        }
    }
}

/// Builds a JSON schema from the types and descriptions of a message's properties.
pub(super) struct SchemaWriter<'a> {
    generator: &'a mut SchemaGenerator,
    properties: Map<String, Value>,
    required: Vec<&'static str>,
}

impl<'a> SchemaWriter<'a> {
    pub(super) fn new(generator: &'a mut SchemaGenerator) -> Self {
        Self { generator, properties: Map::new(), required: Vec::new() }
    }

    pub(super) fn finish(self, description: &str) -> Schema {
        json_schema!({
            "type": "object",
            "description": description,
            "properties": self.properties,
            "required": self.required,
        })
    }
}

impl Properties for SchemaWriter<'_> {
    fn add<T: Serialize + JsonSchema>(&mut self, name: &'static str, description: &str, value: T) {
        self.required.push(name);
        self.add_if_some(name, description, Some(value));
    }

    fn add_if_some<T: JsonSchema>(&mut self, name: &'static str, description: &str, _: Option<T>) {
        let mut schema = self.generator.subschema_for::<T>();
        schema.insert("description".to_owned(), description.into());
        self.properties.insert(name.to_owned(), schema.to_value());
    }
}
