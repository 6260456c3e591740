//! Settings of tasks, mail, traces and logs, which nodes and stand-alone workers have in common.

use super::{ConfigError, LogFormat, parse_duration_within};
use crate::executors::SmtpTls;
use crate::supervisor_client::ProcessContainment;
use std::path::PathBuf;

/// Default time for runs to finish when the daemon stops.
const DRAIN_TIMEOUT_DEFAULT: &str = "10s";
/// Longest drain timeout: one day. For a longer drain, run `schedcli workers drain` before the stop.
const DRAIN_MS_MAX: u64 = 24 * 60 * 60 * 1000;

crate::define_settings! {
    /// The common settings of one source. A setting that the source does not have is `None`.
    pub struct CommonSettings {
        /// How the processes of a run are contained, so that none outlives it. `subreaper`, the default, uses only their supervisor. `cgroup2`
        /// and `cgroup1` (the freezer) also use a cgroup, for workers that start few runs. `auto` selects the strongest one available.
        #[arg(long, env = "SCHED_CONTAINMENT", value_name = "HOW")]
        pub containment: Option<ProcessContainment>,

        /// How long a daemon that stops waits for runs that cannot survive it, before it terminates them: requests and mails, and
        /// all runs if it is the main process of a container or the machine shuts down.
        #[arg(long, env = "SCHED_DRAIN_TIMEOUT", value_name = "D")]
        pub drain_timeout: Option<String>,

        /// Actions that this worker executes: `command`, `container`, `http`, `kubernetes`, `mail`, `sample`; `any` or `none`. Others fail here,
        /// except containers and Jobs, which wait for a worker that runs them. Default: `any`, but `none` for a node that other
        /// machines can reach and that does not run as root.
        #[arg(long, env = "SCHED_ALLOW_ACTIONS", value_name = "ACTION,…", value_delimiter = ',')]
        pub allow_actions: Option<Vec<String>>,

        /// Users that commands may name on this worker; `any` or `none`. `any` includes only accounts, and neither root nor the users of nodes and
        /// namespaces. The rules of the namespace must allow them, too. Default: `any` for nodes, which refuse `root`, and `none` for
        /// stand-alone workers.
        #[arg(long, env = "SCHED_ALLOW_USERS", value_name = "NAME,…", value_delimiter = ',')]
        pub allow_users: Option<Vec<String>>,

        /// Container engine for tasks: the socket of Docker or Podman, `auto` for the one that this machine has, or `none`. Every user of the
        /// socket is root on this machine; tasks get only what the next two settings allow. Default: `none`, or `auto` if the cluster can only
        /// be reached from this machine and the worker does not run as root.
        #[arg(long, env = "SCHED_CONTAINERS", value_name = "SOCKET")]
        pub containers: Option<String>,

        /// Folders and files of this machine that containers may mount: exactly these paths, not paths below them. `:ro` allows only reading.
        /// Also `any` or `none`. Default: `any` in a cluster where `containers` is `auto` by default, otherwise `none`.
        #[arg(long, env = "SCHED_CONTAINER_PATHS", value_name = "PATH[:ro],…", value_delimiter = ',')]
        pub container_paths: Option<Vec<String>>,

        /// Rights that containers may ask for: `host-network`, `privileged`; `any` or `none`. Default: `any` in a cluster where `containers` is
        /// `auto` by default, otherwise `none`.
        #[arg(long, env = "SCHED_CONTAINER_PRIVILEGES", value_name = "RIGHT,…", value_delimiter = ',')]
        pub container_privileges: Option<Vec<String>>,

        /// Kubernetes namespaces in which tasks may run Jobs, with the kubeconfig or the service account of this worker; `any` or `none`.
        /// Default: `any` in a cluster where `containers` is `auto` by default, otherwise `none`.
        #[arg(long, env = "SCHED_KUBERNETES", value_name = "NAMESPACE,…", value_delimiter = ',')]
        pub kubernetes: Option<Vec<String>>,

        /// Mail relay for tasks that run here, `host:port`. Without one, mail tasks fail.
        #[arg(long, env = "SCHED_SMTP_RELAY", value_name = "HOST:PORT")]
        pub smtp_relay: Option<String>,

        /// Encryption of the connection to the relay: `none`, `starttls` (nothing is sent without it) or `tls` from the first byte.
        #[arg(long, env = "SCHED_SMTP_TLS", value_name = "HOW")]
        pub smtp_tls: Option<SmtpTls>,

        /// User name for the relay. Needs `smtp_password_file`.
        #[arg(long, env = "SCHED_SMTP_USER", value_name = "NAME")]
        pub smtp_user: Option<String>,

        /// File that holds the password and nothing else; read for each mail, so that it can be changed.
        #[arg(long, env = "SCHED_SMTP_PASSWORD_FILE", value_name = "FILE")]
        pub smtp_password_file: Option<PathBuf>,

        /// File of certificates, PEM, that are trusted for the relay in addition to the system's; read for each mail.
        #[arg(long, env = "SCHED_SMTP_CA", value_name = "FILE")]
        pub smtp_ca: Option<PathBuf>,

        /// Sender of mails whose task names none.
        #[arg(long, env = "SCHED_SMTP_FROM", value_name = "ADDRESS")]
        pub smtp_from: Option<String>,

        /// Address of a collector for traces, for example `http://127.0.0.1:4318` (OTLP over HTTP). Default: none, and no traces are sent.
        #[arg(long, env = "SCHED_OTLP_ENDPOINT", value_name = "URL")]
        pub otlp_endpoint: Option<String>,

        /// Log filter, as `level` or `target=level,…`.
        #[arg(long, env = "SCHED_LOG", value_name = "FILTER")]
        pub log: Option<String>,

        /// Log format: `text` or `json`, one line for each event, on standard error.
        #[arg(long, env = "SCHED_LOG_FORMAT", value_name = "FORM")]
        pub log_format: Option<LogFormat>,
    }
}

impl CommonSettings {
    /// Returns the setting `drain_timeout` in milliseconds.
    ///
    /// # Errors
    /// It is no duration, or longer than a day.
    pub fn drain_ms(&self) -> Result<u64, ConfigError> {
        let value = self.drain_timeout.as_deref().unwrap_or(DRAIN_TIMEOUT_DEFAULT);
        parse_duration_within("drain_timeout", value, 0..=DRAIN_MS_MAX)
    }
}
