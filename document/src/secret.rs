//! References to secrets as people write them: `db-password`, or `Bearer {api}`, which puts a
//! prefix before the value of the secret `api`.
//!
//! A document holds only the name of a secret, so it can be exported and shared without revealing
//! the value.

use std::fmt;

use sched_core::Rejection;
use sched_proto::action::SecretRef;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, Visitor};

/// Parses a secret reference, `NAME` or `PREFIX{NAME}`. A name that contains a brace is rejected,
/// because it would be ambiguous.
pub(crate) fn read(field: &str, text: &str) -> Result<SecretRef, Rejection> {
    let prefix_and_name = text.strip_suffix('}').and_then(|rest| rest.rsplit_once('{'));
    let (prefix, name) = prefix_and_name.unwrap_or(("", text));

    if name.is_empty() || name.contains(['{', '}']) {
        let message = format!(
            "{text:?} names no secret; expected for example db-password, or Bearer {{api}}"
        );
        return Err(Rejection::invalid(field, message));
    }
    Ok(SecretRef { name: name.to_owned(), prefix: prefix.to_owned() })
}

/// Formats a secret reference as `NAME` or `PREFIX{NAME}`.
pub(crate) fn write(secret: &SecretRef) -> String {
    match secret.prefix.as_str() {
        "" => secret.name.clone(),
        prefix => format!("{prefix}{{{}}}", secret.name),
    }
}

/// Converts a secret reference from its string form to the JSON object that documents use.
pub(crate) fn to_value(text: &str) -> serde_json::Value {
    match read("", text) {
        Ok(SecretRef { name, prefix }) if prefix.is_empty() => {
            serde_json::json!({ "secret": name })
        }
        Ok(SecretRef { name, prefix }) => serde_json::json!({ "secret": name, "prefix": prefix }),
        // Keep an invalid reference as it was written, so that the user can find the mistake.
        Err(_) => serde_json::json!({ "secret": text }),
    }
}

/// A reference to a secret, as it appears in a document: `{"secret": "NAME"}`, with an optional
/// `prefix`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SecretObject {
    secret: String,
    #[serde(default)]
    prefix: String,
}

/// A value that can be a secret.
pub(crate) enum SecretOrText {
    /// The value itself.
    Text(String),
    /// A reference to a secret, in the string form that [`write()`] returns.
    Secret(String),
}

impl<'de> Deserialize<'de> for SecretOrText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SecretOrTextVisitor)
    }
}

struct SecretOrTextVisitor;

impl<'de> Visitor<'de> for SecretOrTextVisitor {
    type Value = SecretOrText;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Ask for quotes instead of accepting numbers, because the YAML parser loses a number's
        // spelling. For example, it turns 1.10 into 1.1.
        f.write_str(
            "a text, in quotes if it looks like something else, or a secret, for example \
             {secret: db-password}",
        )
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<SecretOrText, E> {
        Ok(SecretOrText::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<SecretOrText, A::Error> {
        let SecretObject { secret: name, prefix } =
            SecretObject::deserialize(MapAccessDeserializer::new(map))?;
        Ok(SecretOrText::Secret(write(&SecretRef { name, prefix })))
    }
}
