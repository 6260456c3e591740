//! The JSON form of replies, which the HTTP API and `schedcli -o json` share.
//!
//! The `.proto` files define this JSON form. For each message with the option `(schema)`,
//! `build.rs` lists the properties with their comments, by the rules in `proto/json.proto`.
//! `Serialize` and `JsonSchema` both walk that list, so the OpenAPI schema always matches the JSON
//! output. Derive macros are not used, because they cannot add a property that is computed from
//! other fields.
//!
//! Nothing reads this JSON back into a message. Requests are filled field by field, by the routes
//! that accept them.

mod computed;
mod properties;

use std::borrow::Cow;

use properties::{Properties, SchemaWriter, ValueWriter};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::ser::{Serialize, SerializeMap as _, Serializer};

use crate::show::{Instant, State, params_by_key};
use crate::v1;

/// Implements `Serialize` and `JsonSchema` for a message, from a block that adds its properties.
macro_rules! object {
    (
        $type:ident,
        $schema:literal,
        $description:literal,
        |$message:ident, $out:ident| $properties:block
    ) => {
        impl v1::$type {
            #[allow(
                clippy::needless_borrows_for_generic_args,
                reason = "generated code borrows fields of all types"
            )]
            fn add_properties(&self, $out: &mut impl Properties) {
                let $message = self;
                $properties
            }
        }

        impl Serialize for v1::$type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut writer = ValueWriter(serializer.serialize_map(None));
                self.add_properties(&mut writer);
                writer.0?.end()
            }
        }

        impl JsonSchema for v1::$type {
            fn schema_name() -> Cow<'static, str> {
                $schema.into()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                let mut writer = SchemaWriter::new(generator);
                Self::default().add_properties(&mut writer);
                writer.finish($description)
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/json.rs"));

/// Whether a field differs from its default. The generated code calls this for the forms
/// `NULL_IF_EMPTY` and `OMIT_IF_EMPTY`.
fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}

/// Writes a number as a string, because most JSON parsers would lose digits. The generated code
/// calls this for the form `QUOTED`.
fn quoted(number: u64) -> String {
    number.to_string()
}
