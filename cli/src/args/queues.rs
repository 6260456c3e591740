//! Arguments for the verbs that manage queues.

use clap::Subcommand;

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
