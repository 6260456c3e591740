//! Arguments of `schedcli cron` and `schedcli import`, which concern the jobs of other schedulers.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use sched_proto::action::parse_user_name;

use crate::flags::parse_key_value;

#[derive(Subcommand, Clone, Copy, Debug)]
pub(crate) enum CronVerb {
    /// Show this machine's cron jobs and timers as tasks, with their runs and alerts; their files
    /// stay as they are
    On,
    /// Let the real cron start the jobs again, and stop watching the timers
    Off,
    /// List the lines of this machine's crontabs with their tasks, and the files that cron ignores
    Status,
}

#[derive(Args, Debug)]
#[command(after_help = "Shows a plan: each job, its schedule in words, the next starts there and \
                        here, and what differs. `-o yaml` writes the tasks instead, for `enqueue \
                        -f`. A second import updates the tasks of the first one.\n\n\
                        Examples:\n  schedcli import crontab /etc/cron.d/reports --apply\n  \
                        schedcli import systemd \
                        /etc/systemd/system /lib/systemd/system -o yaml > tasks.yaml\n  kubectl \
                        get cronjobs -A -o yaml | schedcli import kubernetes - --apply\n  \
                        schedcli import kubernetes cronjobs/ --as container")]
pub(crate) struct Import {
    /// The system that the files come from
    pub(crate) system: SourceSystem,
    /// Files and folders to import; - for standard input [default for crontab and systemd: this
    /// machine's]
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
    /// The cron implementation that reads the crontabs [default: this machine's]
    #[arg(long, value_name = "CRON", value_parser = ["debian", "cronie", "busybox"])]
    pub(crate) from: Option<String>,
    /// Treat the files as this user's crontabs or units [default: the user named in their paths]
    #[arg(long, value_name = "NAME", value_parser = parse_user_name, requires = "paths")]
    pub(crate) user: Option<String>,
    /// Treat the files as system-wide crontabs or units, in which each job names its user
    #[arg(long = "system", conflicts_with = "user", requires = "paths")]
    pub(crate) is_of_system: bool,
    /// For kubernetes: run each Job in Kubernetes, or as a container on a worker's machine
    /// [default: job]
    #[arg(long = "as", value_name = "WHAT", value_parser = ["job", "container"])]
    pub(crate) carrier: Option<String>,
    /// IANA time zone for schedules without a zone [default: this machine's; for kubernetes UTC]
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
    /// Only on workers with this label; may be repeated
    #[arg(long, value_name = "K=V", value_parser = parse_key_value)]
    pub(crate) require: Vec<(String, String)>,
    /// Create the new tasks, and update the existing tasks
    #[arg(long)]
    pub(crate) apply: bool,
    /// Dequeue tasks imported earlier from this system if their jobs are no longer in the files;
    /// without --apply, only list them
    #[arg(long)]
    pub(crate) prune: bool,
}

/// See [`Import::system`].
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SourceSystem {
    /// Crontabs of the system and of users, and anacrontab
    Crontab,
    /// Timers and their services
    Systemd,
    /// Manifests of CronJobs
    Kubernetes,
}
