//! Settings that nodes and stand-alone workers have in common. They cover tasks, mail, traces and
//! logs.

use std::path::PathBuf;

use super::{ConfigError, LogFormat, parse_duration_within};
use crate::executors::SmtpTls;
use crate::supervisor_client::ProcessContainment;

/// Default time for runs to finish when the daemon stops.
const DRAIN_TIMEOUT_DEFAULT: &str = "10s";

/// Longest drain timeout: one day. For a longer drain, run `schedcli workers drain` before stopping
/// the daemon.
const DRAIN_MS_MAX: u64 = 24 * 60 * 60 * 1000;

crate::define_settings! {
    /// The common settings as read from one source: the file, the environment or the flags. A field
    /// is `None` if that source does not set it.
    pub struct CommonSettings {
        /// How the processes of a run are contained, so that no process outlives the run.
        /// `subreaper`, the default, relies on the run's supervisor alone. `cgroup2` and `cgroup1`
        /// (the freezer) add a cgroup, and suit workers that start few runs. `auto` selects the
        /// strongest method available.
        #[arg(long, env = "SCHED_CONTAINMENT", value_name = "HOW")]
        pub containment: Option<ProcessContainment>,

        /// How long a stopping daemon waits for the runs that depend on it, before terminating
        /// them. Normally only HTTP requests and mails depend on the daemon. All runs do if the
        /// daemon is a container's main process, or if the machine is shutting down.
        #[arg(long, env = "SCHED_DRAIN_TIMEOUT", value_name = "D")]
        pub drain_timeout: Option<String>,

        /// Actions that this worker executes: `command`, `container`, `http`, `kubernetes`, `mail`,
        /// `sample`; `any` or `none`. Unlisted actions fail on this worker, except that containers
        /// and Kubernetes Jobs wait for a worker that allows them. Default: `any`, but `none` for a
        /// node that other machines can reach and that does not run as root.
        #[arg(long, env = "SCHED_ALLOW_ACTIONS", value_name = "ACTION,…", value_delimiter = ',')]
        pub allow_actions: Option<Vec<String>>,

        /// Users that commands may run as on this worker; `any` or `none`. `any` covers existing
        /// accounts, except root and the users reserved for nodes and namespaces. The namespace's
        /// rules must also allow the user. Default: `any` for nodes, which refuse `root`, and
        /// `none` for stand-alone workers.
        #[arg(long, env = "SCHED_ALLOW_USERS", value_name = "NAME,…", value_delimiter = ',')]
        pub allow_users: Option<Vec<String>>,

        /// Whether the worker starts nothing while it has no contact with the cluster, not even its
        /// local tasks. Default: false.
        #[arg(
            long,
            env = "SCHED_ONLINE_ONLY",
            value_name = "BOOL",
            num_args = 0..=1,
            default_missing_value = "true",
            value_parser = clap::builder::BoolishValueParser::new()
        )]
        pub online_only: Option<bool>,

        /// Container engine for tasks: the socket of Docker or Podman, `auto` to detect the engine,
        /// or `none`. Access to the socket amounts to root access to this machine, but tasks get
        /// only what `container_paths` and `container_privileges` allow. Default: `none`, or `auto`
        /// if the cluster can only be reached from this machine and the worker does not run as
        /// root.
        #[arg(long, env = "SCHED_CONTAINERS", value_name = "SOCKET")]
        pub containers: Option<String>,

        /// Folders and files of this machine that containers may mount: exactly these paths, not
        /// paths below them. `:ro` allows only reading. Also `any` or `none`. Default: `any` if
        /// `containers` defaults to `auto`, otherwise `none`.
        #[arg(
            long,
            env = "SCHED_CONTAINER_PATHS",
            value_name = "PATH[:ro],…",
            value_delimiter = ','
        )]
        pub container_paths: Option<Vec<String>>,

        /// Rights that containers may ask for: `host-network`, `privileged`; `any` or `none`.
        /// Default: `any` if the setting `containers` defaults to `auto`, otherwise `none`.
        #[arg(
            long,
            env = "SCHED_CONTAINER_PRIVILEGES",
            value_name = "RIGHT,…",
            value_delimiter = ','
        )]
        pub container_privileges: Option<Vec<String>>,

        /// Kubernetes namespaces in which tasks may run Jobs, using this worker's kubeconfig or
        /// service account; `any` or `none`. Default: `any` if `containers` defaults to `auto`,
        /// otherwise `none`.
        #[arg(long, env = "SCHED_KUBERNETES", value_name = "NAMESPACE,…", value_delimiter = ',')]
        pub kubernetes: Option<Vec<String>>,

        /// Mail relay for tasks that run here, `host:port`. If it is not set, mail tasks fail.
        #[arg(long, env = "SCHED_SMTP_RELAY", value_name = "HOST:PORT")]
        pub smtp_relay: Option<String>,

        /// How to encrypt the connection to the mail relay: `none`, `starttls` (no mail is sent
        /// unless the switch to TLS succeeds) or `tls` (encrypted from the start).
        #[arg(long, env = "SCHED_SMTP_TLS", value_name = "HOW")]
        pub smtp_tls: Option<SmtpTls>,

        /// User name for the relay. Needs `smtp_password_file`.
        #[arg(long, env = "SCHED_SMTP_USER", value_name = "NAME")]
        pub smtp_user: Option<String>,

        /// File that holds only the relay's password. It is read for each mail, so the password can
        /// change without a restart.
        #[arg(long, env = "SCHED_SMTP_PASSWORD_FILE", value_name = "FILE")]
        pub smtp_password_file: Option<PathBuf>,

        /// PEM file with extra certificates to trust for the mail relay, besides the system's
        /// certificates; read for each mail.
        #[arg(long, env = "SCHED_SMTP_CA", value_name = "FILE")]
        pub smtp_ca: Option<PathBuf>,

        /// Default sender address, used if a mail task does not set a sender.
        #[arg(long, env = "SCHED_SMTP_FROM", value_name = "ADDRESS")]
        pub smtp_from: Option<String>,

        /// Address of a collector for traces, for example `http://127.0.0.1:4318` (OTLP over HTTP).
        /// Default: none, and no traces are sent.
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
    /// Fails if the value is not a duration, or is longer than a day.
    pub fn drain_ms(&self) -> Result<u64, ConfigError> {
        let value = self.drain_timeout.as_deref().unwrap_or(DRAIN_TIMEOUT_DEFAULT);
        parse_duration_within("drain_timeout", value, 0..=DRAIN_MS_MAX)
    }
}
