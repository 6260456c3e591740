//! Structs that must be written as JSON objects.
//!
//! A derived `Deserialize` also accepts a JSON array for a struct, and fills the fields in order.
//! The field order would then become part of the API, and a list that was sent by mistake would be
//! accepted. To prevent both problems, structs that are parsed from users' JSON are wrapped in
//! [`Object`].

use std::fmt;
use std::marker::PhantomData;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};

// This struct has no doc comment, because a doc comment would replace the description of `T` in the
// JSON schema.
#[allow(missing_docs, reason = "the module explains it")]
#[derive(JsonSchema, Default, Debug)]
#[schemars(transparent)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData)).map(Self)
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}
