//! Arguments for the verbs that manage queues.

use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub(crate) enum QueuesVerb {
    /// Give all failed jobs of a queue a new round of tries
    Retry {
        /// The queue's name
        queue: String,
    },
    /// Stop counting the failed jobs of a queue as failures; their runs are kept
    Dismiss {
        /// The queue's name
        queue: String,
    },
}
