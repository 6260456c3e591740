//! Arguments for the verbs that manage queues and group keys.

use clap::{Args, Subcommand};

use super::parse_positive;

#[derive(Subcommand, Debug)]
pub(crate) enum QueuesVerb {
    /// Give all failed calls and tasks in a queue a new round of tries
    Retry {
        /// The queue's name
        queue: String,
    },
    /// Give up the failed calls and tasks in a queue; their runs are kept
    Dismiss {
        /// The queue's name
        queue: String,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "`runs`, `pause`, `resume`, `cancel`, `retry` and `dismiss` take \
                        --group-key.\n\n\
                        Examples:\n  schedcli group-keys shop.sync\n  schedcli group-keys \
                        shop.sync acme --rate 1/s")]
pub(crate) struct GroupKeys {
    /// The job
    #[arg(value_name = "ID|NAME")]
    pub(crate) job: String,
    /// Show or change only this key
    #[arg(value_name = "KEY")]
    pub(crate) group_key: Option<String>,
    /// Maximum number of keys
    #[arg(long, value_name = "N", default_value = "20", value_parser = parse_positive)]
    pub(crate) limit: u32,
    /// Let the key start N calls in each round, in place of one; at most 100
    #[arg(long, value_name = "N", requires = "group_key", value_parser = parse_positive)]
    pub(crate) weight: Option<u32>,
    /// At most N of its calls at once, in place of the job's --group-key-concurrency
    #[arg(long, value_name = "N", requires = "group_key", value_parser = parse_positive)]
    pub(crate) concurrency: Option<u32>,
    /// At most N of its starts in every window, in place of the job's --group-key-rate
    #[arg(long, value_name = "N/D", requires = "group_key")]
    pub(crate) rate: Option<String>,
    /// Return a setting to its default; may be repeated
    #[arg(long, value_name = "SETTING", requires = "group_key")]
    #[arg(value_parser = ["weight", "concurrency", "rate"])]
    pub(crate) unset: Vec<String>,
}
