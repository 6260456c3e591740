//! Verbs that change a task's definition, its history, and the cluster's settings.

use clap::{Args, Subcommand};
use sched_document::{SCHEDULE_FIELDS, request};

use super::TimeZoneArgs;
use crate::flags::{
    TASK_FLAGS_GROUP, TaskFlags, exclusive_action_fields, parse_integer, parse_key_value,
};

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("when").args(SCHEDULE_FIELDS)),
    group(clap::ArgGroup::new("kind").args(exclusive_action_fields())),
    mut_args(sched_manual::short_help(super::COMMON_TASK_FLAGS)),
    after_help = "Only the given fields and keys change. Attempts in progress continue as they \
                  were started.\n\n\
                  Examples:\n  schedcli update report --cron '0 10 * * 1-5' --tries 3\n  \
                  schedcli update 42 --unset policy.group --unset labels.team -- /usr/bin/report \
                  --weekly"
)]
pub(crate) struct UpdateTaskArgs {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) id: String,
    /// Edit the task as a document, in $VISUAL or $EDITOR
    #[arg(long, conflicts_with_all = [TASK_FLAGS_GROUP, "unset", "to_revision"])]
    pub(crate) edit: bool,
    /// Remove a field from the task: tries, schedule.until, labels.team; a job's policy returns to
    /// the value in its code; may be repeated
    #[arg(long, value_name = "FIELD")]
    pub(crate) unset: Vec<String>,
    /// Restore this earlier definition, see `schedcli revisions`; other flags then change it
    #[arg(long, value_name = "N", value_parser = parse_integer::<u64>)]
    pub(crate) to_revision: Option<u64>,
    #[command(flatten)]
    pub(crate) task: TaskFlags,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  schedcli revisions report\n  schedcli revisions report --diff 1"
)]
pub(crate) struct RevisionsArgs {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    /// Print this revision as a document
    #[arg(value_parser = parse_integer::<u64>)]
    pub(crate) revision: Option<u64>,
    /// Show the changes from revision N to REVISION, which defaults to the current revision
    #[arg(long, value_name = "N", value_parser = parse_integer::<u64>)]
    pub(crate) diff: Option<u64>,
}

#[derive(Args, Debug)]
#[command(after_help = "The task and its runs that have not ended are kept.\n\n\
                        Example:\n  schedcli delete-history report --before 2027-03-01T00:00:00Z \
                        --state finished --yes")]
pub(crate) struct DeleteHistory {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    #[command(flatten)]
    pub(crate) request: request::DeleteHistory,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ConfigVerb {
    /// List all settings
    List,
    /// Set retention limits, and default policies for tasks accepted from now on
    #[command(after_help = "Keys and values are as in the policy of a task document; \
                            keep_ended_tasks is the number of ended tasks to keep, \
                            request_keys_max the number of request keys that each namespace may \
                            use within a day, and notify lists the default channels of all tasks \
                            and alarms. A task gets its other defaults when it is accepted: \
                            existing tasks do not change.\n\n\
                            Example:\n  schedcli config set tries=3 retry_delay=30s time_limit=2h")]
    Set {
        /// Settings with their new values
        #[arg(value_name = "KEY=VALUE", required = true, value_parser = parse_key_value)]
        settings: Vec<(String, String)>,
    },
    /// Reset settings to their built-in values
    #[command(after_help = "Example:\n  schedcli config unset tries retry_delay")]
    Unset {
        /// The settings
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
    },
}
