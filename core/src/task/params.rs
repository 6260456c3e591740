//! A task's declared parameters: the values that a person may choose for one run. The checks for
//! parameters are in `sched-proto`, because they need regular expressions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The declaration of a parameter. Its value is a string.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ParamSpec {
    /// Explanation for the person who chooses the value.
    pub help: String,
    /// Default value, used if a run is started without this parameter. If there is no default, the
    /// parameter is required.
    pub default: Option<String>,
    /// Allowed values. An empty list does not restrict the value.
    pub choices: Vec<String>,
    /// Regular expression that must match the whole value.
    pub pattern: Option<String>,
}

/// The parameters of a task, by name.
pub type ParamSpecs = BTreeMap<String, ParamSpec>;

/// Returns a value for each declared parameter: the value in `chosen`, or else the parameter's
/// default.
pub fn with_param_defaults(
    declared: &ParamSpecs,
    chosen: &[(String, String)],
) -> Vec<(String, String)> {
    let mut params = Vec::new();
    for (name, spec) in declared {
        let chosen_value = chosen.iter().find(|(key, _)| key == name).map(|(_, value)| value);
        if let Some(value) = chosen_value.or(spec.default.as_ref()) {
            params.push((name.clone(), value.clone()));
        }
    }
    params
}
