//! The two readers of a message's list of properties: one writes their values, the other their schema.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde::ser::SerializeMap;
use serde_json::{Map, Value};

/// Receives the properties of a message. Each must be added whatever its value, because the schema is made from an empty message.
pub(super) trait Properties {
    fn add<T: Serialize + JsonSchema>(&mut self, name: &'static str, description: &str, value: T);

    /// Adds a property that is left out while it has no value.
    fn add_if_some<T: Serialize + JsonSchema>(&mut self, name: &'static str, description: &str, value: Option<T>);
}

/// Writes values into a map, until the first error takes its place.
pub(super) struct ValueWriter<M: SerializeMap>(pub(super) Result<M, M::Error>);

impl<M: SerializeMap> Properties for ValueWriter<M> {
    fn add<T: Serialize>(&mut self, name: &'static str, _: &str, value: T) {
        if let Ok(map) = &mut self.0
            && let Err(error) = map.serialize_entry(name, &value)
        {
            self.0 = Err(error);
        }
    }

    fn add_if_some<T: Serialize + JsonSchema>(&mut self, name: &'static str, description: &str, value: Option<T>) {
        if let Some(value) = value {
            self.add(name, description, value);
        }
    }
}

/// Collects types and descriptions.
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
