//! The settings of the stand-alone worker. Like a node, the worker reads its settings from a file,
//! the environment and flags.
//!
//! Each source gives a [`WorkerSettings`], in which everything is optional. The sources are merged
//! and checked once, into a [`WorkerConfig`], so mistakes are reported before anything starts.
//! Settings are not reloaded while the worker runs.

mod checks;
mod common;
mod mail;
mod owner;
pub mod print;
mod source;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use checks::*;
use clap::Args as _;
pub use common::CommonSettings;
pub use mail::MailConfig;
pub use owner::{EngineChoice, OwnerRules};
use sched_core::limits::WORKER_SLOTS_MAX;
use sched_trust::is_loopback;
use serde::Serialize;

use crate::supervisor_client::ProcessContainment;

/// Default log filter.
const LOG_DEFAULT: &str = "info";

crate::define_settings! {
    /// Worker settings as read from one source: the file, the environment or the flags. A field is
    /// `None` if that source does not set it.
    ///
    /// The file is TOML, and its keys are the field names in `snake_case`. Environment variables
    /// use the same names in capitals, with the prefix `SCHED_`. A flag overrides the environment,
    /// and the environment overrides the file.
    pub struct WorkerSettings {
        /// Folder for all data of this worker: its name, its journal, and the files and output of
        /// runs. There is no default, to guard against accidental data loss.
        #[arg(long, env = "SCHED_DATA_DIR", value_name = "FOLDER")]
        pub data_dir: Option<PathBuf>,

        /// Client addresses of one or more nodes, `host:port`. Host names are resolved again for
        /// each connection.
        #[arg(long, env = "SCHED_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',')]
        pub join: Option<Vec<String>>,

        /// Name of the worker, unique in the cluster. Default: the host name and eight characters
        /// that are generated when the data folder is created.
        #[arg(long, env = "SCHED_NAME", value_name = "NAME")]
        pub name: Option<String>,

        /// File with this worker's access token, read again for each connection. The token is sent
        /// only to the cluster that issued it. Default: the token in `SCHED_TOKEN`, or the cluster
        /// key if this machine runs a node. `schedcli token create NAME --role worker` creates a
        /// token.
        #[arg(long, env = "SCHED_TOKEN_FILE", value_name = "FILE")]
        pub token_file: Option<PathBuf>,

        /// File with the cluster key, for a worker on a node's machine. Used if there is no
        /// `token_file`, and read again for each connection.
        #[arg(long, env = "SCHED_CLUSTER_KEY_FILE", value_name = "FILE")]
        pub cluster_key_file: Option<PathBuf>,

        /// Maximum number of concurrent runs.
        #[arg(long, env = "SCHED_SLOTS", value_name = "N")]
        pub slots: Option<u32>,

        /// Labels, `key=value`, by which tasks can select this worker.
        #[arg(long, env = "SCHED_LABELS", value_name = "KEY=VALUE,…", value_delimiter = ',')]
        pub labels: Option<Vec<String>>,

        /// Takes only runs of tasks that require at least one of this worker's labels
        /// (`--require`).
        #[arg(
            long,
            env = "SCHED_DEDICATED",
            value_name = "BOOL",
            num_args = 0..=1,
            require_equals = true,
            default_missing_value = "true",
            value_parser = clap::builder::BoolishValueParser::new()
        )]
        pub dedicated: Option<bool>,

        /// Makes the cluster forget this worker once the worker is gone, so that tasks with
        /// `--each-worker` do not wait for it. Use this for workers that come and go.
        #[arg(
            long,
            env = "SCHED_TEMPORARY",
            value_name = "BOOL",
            num_args = 0..=1,
            require_equals = true,
            default_missing_value = "true",
            value_parser = clap::builder::BoolishValueParser::new()
        )]
        pub temporary: Option<bool>,

        /// Makes this the machine's own worker, as the package does. It takes the host name as its
        /// first name, reports the jobs of `schedcli cron on`, and notices if the machine is a
        /// copy.
        #[arg(
            long,
            env = "SCHED_MACHINE",
            value_name = "BOOL",
            num_args = 0..=1,
            require_equals = true,
            default_missing_value = "true",
            value_parser = clap::builder::BoolishValueParser::new()
        )]
        pub machine: Option<bool>,

        /// Settings that workers and nodes have in common.
        #[command(flatten)]
        #[serde(flatten)]
        pub common: CommonSettings,
    }
}

/// The effective configuration of a stand-alone worker.
#[derive(Clone, Debug, Serialize, PartialEq)]
pub struct WorkerConfig {
    /// See [`WorkerSettings::data_dir`].
    pub data_dir: PathBuf,
    /// See [`WorkerSettings::join`].
    pub join: Vec<String>,
    /// See [`WorkerSettings::name`]; empty until it is read from the data folder.
    pub name: String,
    /// See [`WorkerSettings::token_file`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// See [`WorkerSettings::cluster_key_file`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_key_file: Option<PathBuf>,
    /// See [`WorkerSettings::slots`].
    pub slots: u32,
    /// See [`WorkerSettings::labels`].
    #[serde(serialize_with = "print::serialize_labels")]
    pub labels: BTreeMap<String, String>,
    /// See [`WorkerSettings::dedicated`].
    pub dedicated: bool,
    /// See [`WorkerSettings::temporary`].
    pub temporary: bool,
    /// See [`WorkerSettings::machine`].
    pub machine: bool,
    /// See [`CommonSettings::containment`].
    pub containment: ProcessContainment,
    /// Restrictions on tasks. See [`CommonSettings::allow_actions`] and the settings declared after
    /// it.
    #[serde(flatten)]
    pub owner: OwnerRules,
    /// See [`CommonSettings::drain_timeout`].
    #[serde(rename = "drain_timeout", serialize_with = "print::serialize_duration")]
    pub drain_ms: u64,
    /// Mail settings. See [`CommonSettings::smtp_relay`] and the other `smtp_*` settings.
    #[serde(flatten)]
    pub mail: MailConfig,
    /// See [`CommonSettings::otlp_endpoint`]. Empty if no traces are sent.
    pub otlp_endpoint: String,
    /// See [`CommonSettings::log`].
    pub log: String,
    /// See [`CommonSettings::log_format`].
    pub log_format: LogFormat,
}

impl WorkerConfig {
    /// Checks settings and fills in defaults.
    ///
    /// # Errors
    /// Fails if a setting is missing or invalid. The error names the first such setting, and says
    /// what would be accepted.
    pub fn resolve(settings: WorkerSettings) -> Result<Self, ConfigError> {
        let mut common = settings.common;
        // A stand-alone worker allows no users by default. Set that here, because the default in
        // `OwnerRules::resolve` is that of a node, `any`.
        common.allow_users.get_or_insert_with(|| vec!["none".to_owned()]);
        let mail = MailConfig::resolve(&common)?;

        let Some(data_dir) = non_empty_path(settings.data_dir) else {
            return Err(ConfigError::Missing {
                setting: "data_dir",
                hint: "give --data-dir FOLDER, or set SCHED_DATA_DIR",
            });
        };

        let join = check_member_addresses("join", settings.join)?;
        if join.is_empty() {
            return Err(ConfigError::Missing {
                setting: "join",
                hint: "give --join HOST:PORT,…, the client addresses of nodes of the cluster",
            });
        }

        let name = settings.name.unwrap_or_default();
        check_name(&name)?;
        let slots =
            check_at_most("slots", settings.slots.unwrap_or(SLOTS_DEFAULT), WORKER_SLOTS_MAX)?;

        let labels = parse_labels(settings.labels.unwrap_or_default())?;
        let dedicated = settings.dedicated.unwrap_or(false);
        if dedicated && labels.is_empty() {
            return Err(ConfigError::Missing {
                setting: "labels",
                hint: "a dedicated worker takes only runs that require one of its labels; give \
                       --labels KEY=VALUE",
            });
        }

        Ok(Self {
            data_dir,
            join,
            name,
            token_file: non_empty_path(settings.token_file),
            cluster_key_file: non_empty_path(settings.cluster_key_file),
            slots: check_nonzero("slots", slots)?,
            labels,
            dedicated,
            temporary: settings.temporary.unwrap_or(false),
            machine: settings.machine.unwrap_or(false),
            containment: common.containment.unwrap_or_default(),
            owner: OwnerRules::resolve(common.clone())?,
            drain_ms: common.drain_ms()?,
            mail,
            otlp_endpoint: check_http_url("otlp_endpoint", common.otlp_endpoint)?,
            log: check_log_filter(common.log.unwrap_or_else(|| LOG_DEFAULT.to_owned()))?,
            log_format: common.log_format.unwrap_or_default(),
        })
    }

    /// Returns how long runs may continue after the worker is asked to stop.
    pub fn drain_timeout(&self) -> Duration {
        Duration::from_millis(self.drain_ms)
    }

    /// Whether all addresses of the cluster are loopback addresses.
    pub(crate) fn joins_by_loopback(&self) -> bool {
        self.join.iter().all(|address| is_loopback(address))
    }

    /// Returns the configuration as a TOML config file, with a documentation comment above each
    /// setting.
    pub fn to_toml(&self) -> String {
        print::to_documented_toml(&settings_command(), self)
    }

    /// Returns the configuration as JSON, one line.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Treats an empty path as not set.
fn non_empty_path(path: Option<PathBuf>) -> Option<PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty())
}

pub(crate) fn settings_command() -> clap::Command {
    WorkerSettings::augment_args(clap::Command::new("schedworker"))
}

/// Returns the environment variables that look like a setting of a worker but are unknown.
pub fn unknown_variables(names: impl Iterator<Item = String>) -> Vec<String> {
    print::find_unknown_variables(&settings_command(), names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(join: &str) -> WorkerSettings {
        WorkerSettings {
            data_dir: Some("/d".into()),
            join: Some(join.split(',').map(str::to_owned).collect()),
            ..WorkerSettings::default()
        }
    }

    fn resolve_error(settings: WorkerSettings) -> String {
        WorkerConfig::resolve(settings).unwrap_err().to_string()
    }

    #[test]
    fn boolean_settings_accept_one_for_true() {
        let command = <WorkerSettings as clap::Args>::augment_args(clap::Command::new("worker"));
        let given =
            command.try_get_matches_from(["worker", "--dedicated=1", "--online-only=1"]).unwrap();
        assert_eq!(given.get_one::<bool>("online_only"), Some(&true));
    }

    #[test]
    fn only_data_dir_and_join_are_required() {
        let config =
            WorkerConfig::resolve(settings("127.0.0.1:7400,[::1]:7400,localhost:1")).unwrap();
        assert_eq!(
            (config.slots, config.drain_ms, config.name.as_str()),
            (SLOTS_DEFAULT, 10_000, "")
        );
        assert!(config.joins_by_loopback());
        let no_dir = WorkerSettings { data_dir: None, ..settings("127.0.0.1:1") };
        assert!(resolve_error(no_dir).contains("data_dir is not set"));
        assert!(resolve_error(settings("")).contains("join is not set"));
        assert!(resolve_error(settings("nonsense")).contains("expected host:port"));
    }

    #[test]
    fn out_of_range_slots_and_drain_time_are_refused() {
        let none = WorkerSettings { slots: Some(0), ..settings("127.0.0.1:1") };
        assert!(resolve_error(none).contains("slots"));
        let long = WorkerSettings {
            common: CommonSettings {
                drain_timeout: Some("2d".into()),
                ..CommonSettings::default()
            },
            ..settings("127.0.0.1:1")
        };
        assert!(resolve_error(long).contains("from 0s to 1d"));
    }

    #[test]
    fn log_filter_with_unknown_level_is_refused() {
        for (filter, is_valid) in [
            ("warning", false),
            ("warning,x=debug", false),
            ("WARN", true),
            ("info,schednode=debug", true),
        ] {
            assert_eq!(check_log_filter(filter.to_owned()).is_ok(), is_valid, "{filter}");
        }
    }

    #[test]
    fn printed_config_parses_to_same_config() {
        let mut settings = settings("127.0.0.1:7400");
        settings.name = Some("a".into());
        settings.labels = Some(vec!["gpu=yes".into()]);
        settings.token_file = Some("/run/secrets/token".into());
        settings.common.allow_users = Some(vec!["www".into(), "db".into()]);
        settings.common.containers = Some("unix:///run/podman/podman.sock".into());
        settings.common.container_paths = Some(vec!["none".into()]);
        let config = WorkerConfig::resolve(settings).unwrap();

        let text = config.to_toml();
        assert!(text.contains("# --drain-timeout, SCHED_DRAIN_TIMEOUT"), "{text}");
        let again: WorkerSettings = toml::from_str(&text).unwrap();
        assert_eq!(WorkerConfig::resolve(again).unwrap(), config);

        let names = "SCHED_SLOTS SCHED_LISTEN SCHED_STARTED_BY SCHED_CA_FILE PATH";
        let unknown = unknown_variables(names.split(' ').map(str::to_owned));
        assert_eq!(unknown, ["SCHED_LISTEN"], "a setting of nodes means nothing here");
    }
}
