//! Reading and checking of settings, shared by nodes and workers.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use sched_core::limits::{LABELS_MAX, NAME_BYTES_MAX, NOTIFY_URL_BYTES_MAX};
use sched_core::schedule::{format_duration, parse_duration};
use sched_core::text::{closest_match, is_http_url};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::{LevelFilter, Targets};

/// Default number of slots (concurrent runs). It is high because most tasks spend their time
/// waiting rather than using the CPU.
pub const SLOTS_DEFAULT: u32 = 64;
/// Maximum size of a configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Log format.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// Machine-readable JSON.
    Json,
}

/// A setting that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("config file {path}: {problem}")]
    File {
        /// Config file.
        path: PathBuf,
        /// The problem, with line and column.
        problem: String,
    },
    /// A setting without a default is missing.
    #[error("{setting} is not set and has no default: {hint}")]
    Missing {
        /// Name of the setting.
        setting: &'static str,
        /// How to set it.
        hint: &'static str,
    },
    /// A value is not acceptable.
    #[error("{setting} = {value:?}: {problem}")]
    Bad {
        /// Name of the setting.
        setting: &'static str,
        /// The value as the user gave it.
        value: String,
        /// What is wrong, and what would be accepted.
        problem: String,
    },
}

/// Reads a TOML settings file. Its keys are the names of the clap arguments of `T`.
///
/// # Errors
/// Fails if the file cannot be read, or has an unknown key or a value of the wrong type. The
/// message includes the line number.
pub fn read_toml<T: DeserializeOwned + clap::Args>(path: &Path) -> Result<T, ConfigError> {
    let bad = |problem: String| ConfigError::File { path: path.to_owned(), problem };
    let size = std::fs::metadata(path).map_err(|e| bad(e.to_string()))?.len();
    if size > FILE_BYTES_MAX {
        return Err(bad(format!("has {size} bytes, the limit is {FILE_BYTES_MAX}")));
    }
    let text = std::fs::read_to_string(path).map_err(|e| bad(e.to_string()))?;
    let settings: toml::Table =
        toml::from_str(&text).map_err(|e| bad(e.to_string().trim_end().to_owned()))?;
    let arguments = T::augment_args(clap::Command::new("settings"));
    let known: Vec<&str> = arguments.get_arguments().map(|arg| arg.get_id().as_str()).collect();
    // Check each key separately: with flattened structs, serde neither rejects unknown keys nor
    // reports the line of a wrong value.
    for (key, value) in &settings {
        let alone = toml::Table::from_iter([(key.clone(), value.clone())]);
        let problem = match alone.try_into::<T>() {
            Err(e) => e.message().to_owned(),
            Ok(_) if known.contains(&key.as_str()) => continue,
            Ok(_) => match closest_match(key, &known) {
                Some(meant) => format!("there is no such setting; did you mean {meant}?"),
                None => "there is no such setting".to_owned(),
            },
        };
        return Err(bad(format!("line {}: {key}: {problem}", find_key_line(&text, key))));
    }
    settings.try_into().map_err(|e| bad(e.message().to_owned()))
}

/// Returns the number of the line that sets a key, or that begins a table with this name.
fn find_key_line(text: &str, key: &str) -> usize {
    let names_key = |line: &str| {
        let name = line.split(['=', '.']).next().unwrap_or_default();
        name.trim().trim_matches(['[', ']', '"', '\'']) == key
    };
    text.lines().position(names_key).map_or(1, |index| index + 1)
}

/// Returns the error for a value that cannot be used.
pub fn invalid_setting(
    setting: &'static str,
    value: &dyn ToString,
    problem: impl Into<String>,
) -> ConfigError {
    ConfigError::Bad { setting, value: value.to_string(), problem: problem.into() }
}

/// Parses a duration, and returns it in milliseconds.
///
/// # Errors
/// Fails if the value is not a duration, or is outside `range_ms`.
pub fn parse_duration_within(
    setting: &'static str,
    value: &str,
    range_ms: RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    let ms = parse_duration(value).ok().filter(|ms| range_ms.contains(ms));
    let least = format_duration(*range_ms.start());
    let most = format_duration(*range_ms.end());
    ms.ok_or_else(|| {
        invalid_setting(setting, &value, format!("expected a duration from {least} to {most}"))
    })
}

/// Maximum length of an address, in bytes. A DNS name has at most 253 bytes, and a port has at most
/// five digits.
pub const ADDRESS_BYTES_MAX: usize = 260;

/// Checks the syntax of an address. The host name is not resolved here, but each time a connection
/// is opened.
///
/// # Errors
/// Fails if the value is not `host:port`.
pub fn check_member_address(setting: &'static str, value: String) -> Result<String, ConfigError> {
    let value = value.trim().to_owned();
    let fine = value.len() <= ADDRESS_BYTES_MAX
        && value.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty()
                && port.parse::<u16>().is_ok_and(|port| port > 0)
                && (host.starts_with('[') && host.ends_with(']')
                    || host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c)))
        });
    if fine {
        Ok(value)
    } else {
        Err(invalid_setting(
            setting,
            &value,
            "expected host:port, for example node1.example.org:7500",
        ))
    }
}

/// Checks the URL of an HTTP service. An empty value counts as not set.
///
/// # Errors
/// Fails if the value is not an http or https URL.
pub fn check_http_url(setting: &'static str, value: Option<String>) -> Result<String, ConfigError> {
    let value = value.unwrap_or_default().trim().to_owned();
    if value.is_empty() || value.len() <= NOTIFY_URL_BYTES_MAX && is_http_url(&value) {
        return Ok(value);
    }
    let expected = "expected an http or https address, for example http://127.0.0.1:4318";
    Err(invalid_setting(setting, &value, expected))
}

/// Checks a list of addresses. Empty entries are ignored, because an environment variable can be
/// set but empty.
///
/// # Errors
/// Fails if an address is invalid or listed twice, or if there are too many addresses.
pub fn check_member_addresses(
    setting: &'static str,
    values: Option<Vec<String>>,
) -> Result<Vec<String>, ConfigError> {
    let mut found: Vec<String> = Vec::new();
    for value in values.unwrap_or_default().into_iter().filter(|value| !value.trim().is_empty()) {
        let value = check_member_address(setting, value)?;
        if found.contains(&value) {
            return Err(invalid_setting(setting, &value, "is listed twice"));
        }
        found.push(value);
    }
    if found.len() > 9 {
        return Err(invalid_setting(
            setting,
            &found.len(),
            "members are too many; three or five vote well, nine are the limit",
        ));
    }
    Ok(found)
}

/// Checks a name.
///
/// # Errors
/// Fails if the name is too long or has control characters.
pub fn check_name(value: &str) -> Result<(), ConfigError> {
    if value.len() > NAME_BYTES_MAX || value.chars().any(char::is_control) {
        return Err(invalid_setting(
            "name",
            &value,
            format!("must have at most {NAME_BYTES_MAX} bytes and no control characters"),
        ));
    }
    Ok(())
}

/// Parses labels of the form `key=value`.
///
/// # Errors
/// Fails if a label is invalid, a key is given twice, or there are too many labels.
pub fn parse_labels(values: Vec<String>) -> Result<BTreeMap<String, String>, ConfigError> {
    let mut found = BTreeMap::new();
    for value in values.into_iter().filter(|value| !value.is_empty()) {
        let Some((key, label)) = value.split_once('=').filter(|(key, _)| !key.is_empty()) else {
            return Err(invalid_setting("labels", &value, "expected key=value"));
        };
        if key.len() > NAME_BYTES_MAX
            || label.len() > NAME_BYTES_MAX
            || value.chars().any(char::is_control)
        {
            let problem = format!(
                "key and value have at most {NAME_BYTES_MAX} bytes each and no control characters"
            );
            return Err(invalid_setting("labels", &value, problem));
        }
        if found.insert(key.to_owned(), label.to_owned()).is_some() {
            return Err(invalid_setting("labels", &value, "the key is given twice"));
        }
    }
    if found.len() > LABELS_MAX {
        return Err(invalid_setting(
            "labels",
            &found.len(),
            format!("labels are too many; the limit is {LABELS_MAX}"),
        ));
    }
    Ok(found)
}

/// Checks an upper limit.
///
/// # Errors
/// Fails if `value` is greater than `most`.
pub fn check_at_most(setting: &'static str, value: u32, most: u32) -> Result<u32, ConfigError> {
    if value <= most {
        Ok(value)
    } else {
        Err(invalid_setting(setting, &value, format!("must be at most {most}")))
    }
}

/// Checks that a number is not 0.
///
/// # Errors
/// Fails if `value` is 0.
pub fn check_nonzero(setting: &'static str, value: u32) -> Result<u32, ConfigError> {
    if value >= 1 { Ok(value) } else { Err(invalid_setting(setting, &value, "must be at least 1")) }
}

/// Checks a log filter.
///
/// # Errors
/// Fails if the value is not a list of levels and targets.
pub fn check_log_filter(value: String) -> Result<String, ConfigError> {
    // `Targets` reads an unknown word, such as `warning`, as a target, and then logs no other
    // target.
    if value.split(',').any(|part| !part.contains('=') && part.parse::<LevelFilter>().is_err()) {
        return Err(invalid_setting(
            "log",
            &value,
            "expected error, warn, info, debug, trace, or target=level",
        ));
    }
    match value.parse::<Targets>() {
        Ok(_) => Ok(value),
        Err(e) => Err(invalid_setting(
            "log",
            &value,
            format!("{e}; expected for example info or schednode=debug,sched_raft=info"),
        )),
    }
}
