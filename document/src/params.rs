//! Parameter declarations, in the form that users write in task documents.
//!
//! This module only converts them from and to JSON. `sched_proto::params` checks declarations and
//! values.

use std::collections::BTreeMap;

use sched_core::Rejection;
use sched_core::task::{ParamSpec, ParamSpecs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::object::Object;

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Declaration {
    /// Explanation for the person who chooses the value
    #[serde(skip_serializing_if = "String::is_empty")]
    help: String,
    /// Value used if a run does not set the parameter; a parameter without a default is required
    #[serde(skip_serializing_if = "Option::is_none")]
    default: Option<String>,
    /// Allowed values
    #[serde(skip_serializing_if = "Vec::is_empty")]
    choices: Vec<String>,
    /// Regular expression that must match the whole value
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern: Option<String>,
}

/// Value of the field `params`. An entry `NAME:` with no value declares a required string
/// parameter.
pub(crate) type Declarations = Option<BTreeMap<String, Option<Object<Declaration>>>>;

/// Parses the field `params` from JSON. `json` is empty if the field is absent.
pub(crate) fn read(json: &[u8]) -> Result<ParamSpecs, Rejection> {
    if json.is_empty() {
        return Ok(ParamSpecs::new());
    }

    let example = r#"for example {"LIMIT": {"default": "100"}}"#;
    let value: serde_json::Value = serde_json::from_slice(json).map_err(|error| {
        let text = String::from_utf8_lossy(json);
        let message = format!("{text:.80} is not JSON ({error}); expected {example}");
        Rejection::invalid("params", message)
    })?;

    let declarations: Declarations = serde_path_to_error::deserialize(value).map_err(|error| {
        let field = format!("params.{}", error.path());
        let message = format!("{}; {example}", error.inner());
        Rejection::invalid(field.trim_end_matches('.'), message)
    })?;

    let specs = declarations.unwrap_or_default().into_iter().map(|(name, declaration)| {
        let Object(Declaration { help, default, choices, pattern }) =
            declaration.unwrap_or_default();
        (name, ParamSpec { help, default, choices, pattern })
    });
    Ok(specs.collect())
}

/// Converts the declarations to JSON for the field `params`. Returns `None` if there are no
/// parameters.
pub(crate) fn write(specs: &ParamSpecs) -> Option<serde_json::Value> {
    if specs.is_empty() {
        return None;
    }

    let mut declarations = BTreeMap::new();
    for (name, spec) in specs {
        let ParamSpec { help, default, choices, pattern } = spec.clone();
        declarations.insert(name, Declaration { help, default, choices, pattern });
    }
    Some(serde_json::json!(declarations))
}
