//! The effective configuration as text, each setting with its documentation.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Serialize, Serializer};

/// Environment variables that start with `SCHED_` but must not be reported as unknown settings.
/// They configure the command line, hold credentials, or are passed to task processes.
const NON_SETTING_VARIABLES: [&str; 26] = [
    "SCHED_CONFIG",
    "SCHED_CRON_ROOT",
    "SCHED_ENDPOINT",
    "SCHED_OUTPUT",
    "SCHED_NAMESPACE",
    "SCHED_TASK",
    "SCHED_RUN",
    "SCHED_RUN_KEY",
    "SCHED_ATTEMPT",
    "SCHED_ATTEMPT_TOKEN",
    "SCHED_TOKEN",
    "SCHED_TOKEN_FILE",
    "SCHED_TRUST",
    "SCHED_CA_FILE",
    "SCHED_STARTED_BY",
    "SCHED_SCHEDULED_AT",
    "SCHED_AFTER_RUN",
    "SCHED_AFTER_SCHEDULED_AT",
    "SCHED_RESULT",
    "SCHED_INPUTS",
    "SCHED_STEPS",
    "SCHED_STEP_KEY",
    "SCHED_NODE",
    "SCHED_WORKER",
    "SCHED_IMAGE",
    "SCHED_TIMEOUT",
];

/// Serializes labels as in the settings: a list of `key=value`.
///
/// # Errors
/// Fails if the serializer fails.
pub fn serialize_labels<S: Serializer>(
    labels: &BTreeMap<String, String>,
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(sched_core::text::format_pairs(labels))
}

/// Serializes milliseconds as in the settings, for example `10s`.
///
/// # Errors
/// Fails if the serializer fails.
pub fn serialize_duration<S: Serializer>(ms: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&sched_core::schedule::format_duration(*ms))
}

/// Returns a configuration as a TOML config file. Above each setting, a comment gives the help text
/// of the matching command-line argument.
pub fn to_documented_toml(command: &clap::Command, config: &impl Serialize) -> String {
    let values = toml::Table::try_from(config).unwrap_or_default();
    let mut text =
        String::from("# A flag wins over the environment, the environment over the file.\n");

    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        let key = arg.get_id().as_str();
        let Some(value) = values.get(key) else { continue };

        let help =
            arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
        text.push('\n');
        for line in help.lines().filter(|line| !line.trim().is_empty()) {
            let _ = writeln!(text, "# {line}");
        }

        let flag = arg.get_long().unwrap_or_default();
        let variable = arg.get_env().map(|name| name.to_string_lossy()).unwrap_or_default();
        let _ = writeln!(text, "# --{flag}, {variable}");
        let _ = writeln!(text, "{key} = {value}");
    }
    text
}

/// Returns the environment variables that start with `SCHED_` but match no argument of `command`.
pub fn find_unknown_variables(
    command: &clap::Command,
    names: impl Iterator<Item = String>,
) -> Vec<String> {
    let known: Vec<String> = command
        .get_arguments()
        .filter_map(|arg| arg.get_env())
        .map(|name| name.to_string_lossy().into_owned())
        .collect();

    let mut unknown: Vec<String> = names
        .filter(|name| name.starts_with("SCHED_") && !name.starts_with("SCHED_PARAM_"))
        .filter(|name| !known.contains(name) && !NON_SETTING_VARIABLES.contains(&name.as_str()))
        .collect();
    unknown.sort();
    unknown
}
