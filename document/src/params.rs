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
    let json: serde_json::Value = serde_json::from_slice(json).map_err(|error| {
        Rejection::invalid(
            "params",
            format!(
                "{:.80} is not JSON ({error}); expected {example}",
                String::from_utf8_lossy(json)
            ),
        )
    })?;
    let declared: Declarations = serde_path_to_error::deserialize(json).map_err(|error| {
        let field = format!("params.{}", error.path());
        Rejection::invalid(field.trim_end_matches('.'), format!("{}; {example}", error.inner()))
    })?;
    let specs = declared.into_iter().flatten().map(|(name, declared)| {
        let Declaration { help, default, choices, pattern } = declared.unwrap_or_default().0;
        (name, ParamSpec { help, default, choices, pattern })
    });
    Ok(specs.collect())
}

/// Converts the declarations to JSON for the field `params`. Returns `None` if there are no
/// parameters.
pub(crate) fn write(specs: &ParamSpecs) -> Option<serde_json::Value> {
    let declared = specs.iter().map(|(name, spec)| {
        let ParamSpec { help, default, choices, pattern } = spec.clone();
        (name, Declaration { help, default, choices, pattern })
    });
    (!specs.is_empty()).then(|| serde_json::json!(declared.collect::<BTreeMap<_, _>>()))
}
