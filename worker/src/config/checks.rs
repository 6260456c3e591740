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

/// Maximum number of addresses in a list of members.
const MEMBER_ADDRESSES_MAX: usize = 9;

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
    let file_error = |problem: String| ConfigError::File { path: path.to_owned(), problem };

    let size = std::fs::metadata(path).map_err(|error| file_error(error.to_string()))?.len();
    if size > FILE_BYTES_MAX {
        return Err(file_error(format!("has {size} bytes, the limit is {FILE_BYTES_MAX}")));
    }

    let text = std::fs::read_to_string(path).map_err(|error| file_error(error.to_string()))?;
    let settings: toml::Table = toml::from_str(&text)
        .map_err(|error| file_error(error.to_string().trim_end().to_owned()))?;

    // Check each key separately: with flattened structs, serde neither rejects unknown keys nor
    // reports the line of a wrong value.
    let command = T::augment_args(clap::Command::new("settings"));
    let known_keys: Vec<&str> = command.get_arguments().map(|arg| arg.get_id().as_str()).collect();
    for (key, value) in &settings {
        if let Err(message) = check_entry::<T>(key, value, &known_keys) {
            let line = find_key_line(&text, key);
            return Err(file_error(format!("line {line}: {key}: {message}")));
        }
    }

    settings.try_into().map_err(|error| file_error(error.message().to_owned()))
}

/// Checks that an entry of a settings file has a value that `T` accepts, and a known key.
fn check_entry<T: DeserializeOwned>(
    key: &str,
    value: &toml::Value,
    known_keys: &[&str],
) -> Result<(), String> {
    let single_entry = toml::Table::from_iter([(key.to_owned(), value.clone())]);
    single_entry.try_into::<T>().map_err(|error| error.message().to_owned())?;

    if known_keys.contains(&key) {
        return Ok(());
    }
    match closest_match(key, known_keys) {
        Some(suggestion) => Err(format!("there is no such setting; did you mean {suggestion}?")),
        None => Err("there is no such setting".to_owned()),
    }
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
    if let Ok(duration_ms) = parse_duration(value)
        && range_ms.contains(&duration_ms)
    {
        return Ok(duration_ms);
    }

    let shortest = format_duration(*range_ms.start());
    let longest = format_duration(*range_ms.end());
    let message = format!("expected a duration from {shortest} to {longest}");
    Err(invalid_setting(setting, &value, message))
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
    if value.len() <= ADDRESS_BYTES_MAX && is_host_and_port(&value) {
        return Ok(value);
    }

    let message = "expected host:port, for example node1.example.org:7500";
    Err(invalid_setting(setting, &value, message))
}

fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };

    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let is_plain_name =
        !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port > 0);
    (is_bracketed || is_plain_name) && is_valid_port
}

/// Checks the URL of an HTTP service. An empty value counts as not set.
///
/// # Errors
/// Fails if the value is not an http or https URL.
pub fn check_http_url(setting: &'static str, value: Option<String>) -> Result<String, ConfigError> {
    let value = value.unwrap_or_default().trim().to_owned();
    if value.is_empty() || (value.len() <= NOTIFY_URL_BYTES_MAX && is_http_url(&value)) {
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
    let mut addresses: Vec<String> = Vec::new();
    for value in values.unwrap_or_default() {
        if value.trim().is_empty() {
            continue;
        }

        let address = check_member_address(setting, value)?;
        if addresses.contains(&address) {
            return Err(invalid_setting(setting, &address, "is listed twice"));
        }
        addresses.push(address);
    }

    if addresses.len() > MEMBER_ADDRESSES_MAX {
        let message = "members are too many; three or five vote well, nine are the limit";
        return Err(invalid_setting(setting, &addresses.len(), message));
    }
    Ok(addresses)
}

/// Checks a name.
///
/// # Errors
/// Fails if the name is too long or has control characters.
pub fn check_name(value: &str) -> Result<(), ConfigError> {
    if value.len() > NAME_BYTES_MAX || value.chars().any(char::is_control) {
        let message = format!("must have at most {NAME_BYTES_MAX} bytes and no control characters");
        return Err(invalid_setting("name", &value, message));
    }
    Ok(())
}

/// Parses labels of the form `key=value`.
///
/// # Errors
/// Fails if a label is invalid, a key is given twice, or there are too many labels.
pub fn parse_labels(values: Vec<String>) -> Result<BTreeMap<String, String>, ConfigError> {
    let mut labels = BTreeMap::new();
    for text in values.into_iter().filter(|text| !text.is_empty()) {
        let (key, value) = parse_label(&text)?;
        let earlier_value = labels.insert(key.to_owned(), value.to_owned());
        if earlier_value.is_some() {
            return Err(invalid_setting("labels", &text, "the key is given twice"));
        }
    }

    if labels.len() > LABELS_MAX {
        let message = format!("labels are too many; the limit is {LABELS_MAX}");
        return Err(invalid_setting("labels", &labels.len(), message));
    }
    Ok(labels)
}

/// Splits one label into its key and value, and checks both.
fn parse_label(text: &str) -> Result<(&str, &str), ConfigError> {
    let Some((key, value)) = text.split_once('=').filter(|(key, _)| !key.is_empty()) else {
        return Err(invalid_setting("labels", &text, "expected key=value"));
    };

    let is_too_long = key.len() > NAME_BYTES_MAX || value.len() > NAME_BYTES_MAX;
    if is_too_long || text.chars().any(char::is_control) {
        let message = format!(
            "key and value have at most {NAME_BYTES_MAX} bytes each and no control characters"
        );
        return Err(invalid_setting("labels", &text, message));
    }
    Ok((key, value))
}

/// Checks an upper limit.
///
/// # Errors
/// Fails if `value` is greater than `max`.
pub fn check_at_most(setting: &'static str, value: u32, max: u32) -> Result<u32, ConfigError> {
    if value <= max {
        Ok(value)
    } else {
        Err(invalid_setting(setting, &value, format!("must be at most {max}")))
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
    let is_unknown_word = |part: &str| !part.contains('=') && part.parse::<LevelFilter>().is_err();
    if value.split(',').any(is_unknown_word) {
        let message = "expected error, warn, info, debug, trace, or target=level";
        return Err(invalid_setting("log", &value, message));
    }

    if let Err(error) = value.parse::<Targets>() {
        let message =
            format!("{error}; expected for example info or schednode=debug,sched_raft=info");
        return Err(invalid_setting("log", &value, message));
    }
    Ok(value)
}
