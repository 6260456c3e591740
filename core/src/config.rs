//! Replicated settings of the whole cluster: default values for task policies, and retention
//! limits.
//!
//! Defaults are copied into a task when the task is accepted, so changing a default does not affect
//! existing tasks. The default notification channels are the exception: a change to them applies to
//! all tasks immediately.

use serde::{Deserialize, Serialize};

use crate::error::{Rejection, StorageFault};
use crate::limits;
use crate::tables::{Key, View, read_record};
use crate::task::{POLICIES, Policy, PolicyField, PolicySpec};
use crate::text::{closest_match, truncate_for_message};

/// The cluster settings that were set explicitly. All other settings have their built-in values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Config {
    policy: PolicySpec,
    /// Total number of ended tasks to keep; the oldest are deleted first.
    keep_ended_tasks: Option<u64>,
    /// Default notification channels. They receive alarms, and the problems of tasks that have no
    /// channels of their own.
    notify: Option<Vec<String>>,
    /// Maximum number of caller-supplied request keys per namespace.
    request_keys_max: Option<u64>,
}

const KEEP_ENDED_TASKS: &str = "keep_ended_tasks";
const REQUEST_KEYS_MAX: &str = "request_keys_max";

/// Name of the setting that lists the default notification channels.
pub const NOTIFY: &str = "notify";

/// Returns the keys of all settings. There is one key for each policy that has a default, and a few
/// keys for settings that are not policies.
pub fn setting_keys() -> impl Iterator<Item = &'static str> {
    let policies = POLICIES.iter().filter(|policy| policy.built_in_default().is_some());
    policies.map(|policy| policy.name).chain([KEEP_ENDED_TASKS, REQUEST_KEYS_MAX, NOTIFY])
}

/// Checks the key of a setting.
///
/// # Errors
/// Fails if the key is unknown. The error lists the known keys and suggests the closest match.
pub fn check_setting_key(key: &str) -> Result<(), Rejection> {
    let known: Vec<&str> = setting_keys().collect();
    if known.contains(&key) {
        return Ok(());
    }

    let ending = match closest_match(key, &known) {
        Some(closest) => format!("; did you mean {closest:?}?"),
        None => ".".to_owned(),
    };
    let key = truncate_for_message(key);
    let known = known.join(", ");
    let message = format!("{key:?} is not a setting{ending} Known are: {known}");
    Err(Rejection::invalid("config", message))
}

impl Config {
    /// Returns the current settings.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub fn read(view: &impl View) -> Result<Self, StorageFault> {
        Ok(read_record(view, &Key::Config)?.unwrap_or_default())
    }

    /// Changes a setting. `text` is the new value, in the same syntax that a task document uses.
    ///
    /// # Errors
    /// Fails without changing anything if the key or the value is invalid. The error names the key,
    /// the given text, and the accepted values.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), Rejection> {
        check_setting_key(key)?;

        let invalid = |message: String| Rejection::invalid(format!("config.{key}"), message);
        match key {
            KEEP_ENDED_TASKS => {
                let count = parse_count(text, limits::ENDED_TASKS_DEFAULT).map_err(invalid)?;
                self.keep_ended_tasks = Some(count);
            }
            REQUEST_KEYS_MAX => {
                let count = parse_count(text, limits::REQUEST_KEYS_DEFAULT).map_err(invalid)?;
                self.request_keys_max = Some(count);
            }
            NOTIFY => {
                let names: Vec<String> =
                    text.split(',').map(|name| name.trim().to_owned()).collect();
                crate::alerts::channel::check_names(&names).map_err(invalid)?;
                self.notify = Some(names);
            }
            _ => self.policy.set(key, text).map_err(|rejection| match rejection {
                Rejection::Invalid { problem, .. } => invalid(problem),
                other => other,
            })?,
        }
        Ok(())
    }

    /// Resets a setting to its built-in default.
    pub fn unset(&mut self, key: &str) {
        match key {
            KEEP_ENDED_TASKS => self.keep_ended_tasks = None,
            REQUEST_KEYS_MAX => self.request_keys_max = None,
            NOTIFY => self.notify = None,
            _ => self.policy.unset(key),
        }
    }

    /// Copies the settings that are set in another config.
    pub fn merge(&mut self, other: &Config) {
        self.policy.merge(&other.policy);
        self.keep_ended_tasks = other.keep_ended_tasks.or(self.keep_ended_tasks);
        self.request_keys_max = other.request_keys_max.or(self.request_keys_max);
        if other.notify.is_some() {
            self.notify.clone_from(&other.notify);
        }
    }

    /// Whether a setting was set explicitly, even if it was set to its built-in value.
    pub fn is_set(&self, key: &str) -> bool {
        match key {
            KEEP_ENDED_TASKS => self.keep_ended_tasks.is_some(),
            REQUEST_KEYS_MAX => self.request_keys_max.is_some(),
            NOTIFY => self.notify.is_some(),
            _ => self.policy.get(key).is_some(),
        }
    }

    /// Returns the value of a setting as text.
    pub fn value(&self, key: &str) -> String {
        match key {
            REQUEST_KEYS_MAX => self.request_keys_max().to_string(),
            NOTIFY => self.default_channels().join(","),
            _ => match PolicyField::from_name(key) {
                Ok(field) => field.format_values(&self.policy_defaults()).concat(),
                // The remaining setting is `KEEP_ENDED_TASKS`.
                Err(_) => self.ended_tasks_max().to_string(),
            },
        }
    }

    /// Returns the default policies, which apply if a task does not specify its own.
    pub fn policy_defaults(&self) -> Policy {
        let built_in = Policy::default();
        // Fall back to the built-in defaults if the settings contain a policy that only a newer
        // release knows. Such a policy does not apply to any task that this release accepts.
        self.policy.apply_to_defaults(&built_in).unwrap_or(built_in)
    }

    /// Returns how many ended tasks are kept.
    pub fn ended_tasks_max(&self) -> u64 {
        self.keep_ended_tasks.unwrap_or(limits::ENDED_TASKS_DEFAULT)
    }

    /// Returns the maximum number of caller-supplied request keys per namespace.
    pub fn request_keys_max(&self) -> u64 {
        self.request_keys_max.unwrap_or(limits::REQUEST_KEYS_DEFAULT)
    }

    /// Returns the default notification channels. They receive alarms, and the problems of tasks
    /// that have no channels of their own.
    pub fn default_channels(&self) -> &[String] {
        self.notify.as_deref().unwrap_or_default()
    }
}

/// Parses a number of at least 1. The error message suggests `example`.
fn parse_count(text: &str, example: u64) -> Result<u64, String> {
    match text.trim().parse::<u64>() {
        Ok(count) if count >= 1 => Ok(count),
        _ => Err(format!("{text:?} is not a number from 1; expected for example {example}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_error_lists_valid_keys_and_suggests_closest() {
        for (key, meant) in [
            ("trys", Some("tries")),
            ("retry-delay", Some("retry_delay")),
            ("keepfinished", Some("keep_finished")),
            ("OVERLAP", Some("overlap")),
            ("sleep_interval", None),
            // A policy without a default.
            ("require", None),
            ("", None),
        ] {
            let problem = check_setting_key(key).unwrap_err().to_string();
            assert!(problem.contains("retry_delay, retry_factor"), "{problem}");
            match meant {
                Some(meant) => {
                    assert!(problem.contains(&format!("did you mean {meant:?}?")), "{problem}")
                }
                None => assert!(!problem.contains("did you mean"), "{problem}"),
            }
        }

        for key in setting_keys() {
            assert_eq!(check_setting_key(key), Ok(()));
        }
    }

    #[test]
    fn invalid_setting_values_are_rejected() {
        let mut config = Config::default();
        for (key, text, expected) in [
            ("tries", "0", "config.tries: \"0\" is not a whole number from 1 to 1000"),
            ("keep_ended_tasks", "0", "config.keep_ended_tasks: \"0\" is not a number from 1"),
            ("group", "a:1", "is not a setting"),
        ] {
            let problem = config.set(key, text).unwrap_err().to_string();
            assert!(problem.contains(expected), "{problem}");
        }
        assert_eq!(config, Config::default());
    }

    #[test]
    fn merge_overrides_settings_and_unset_restores_defaults() {
        let set = |pairs: &[(&str, &str)]| {
            let mut config = Config::default();
            for (key, text) in pairs {
                config.set(key, text).unwrap();
            }
            config
        };
        let mut config = set(&[("tries", "3"), ("keep_for", "1d")]);
        config.merge(&set(&[("tries", "4"), ("keep_ended_tasks", "10")]));
        assert_eq!(config.policy_defaults().tries.max, 4);
        assert_eq!(config.value("keep_failed_for"), "1d");
        assert_eq!(config.ended_tasks_max(), 10);
        for key in ["tries", "keep_for", "keep_ended_tasks"] {
            config.unset(key);
        }
        assert_eq!(config, Config::default());
    }

    #[test]
    fn default_receivers_are_names_of_channels() {
        let mut config = Config::default();
        let text = "ops,pager";
        config.set(NOTIFY, &text.replace(',', " , ")).unwrap();
        assert!(config.is_set(NOTIFY) && config.value(NOTIFY) == text);
        for bad in ["", ",", "ann@example.org", "ftp://x", "a,b,c,d,e"] {
            let problem = config.set(NOTIFY, bad).unwrap_err().to_string();
            assert!(problem.starts_with("config.notify: "), "{problem}");
        }
        assert_eq!(config.value(NOTIFY), text, "bad values change nothing");
        config.unset(NOTIFY);
        assert_eq!(config, Config::default());
    }
}
