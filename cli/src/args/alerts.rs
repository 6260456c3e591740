//! Flags of channels and problems.

use clap::Subcommand;
use clap::builder::PossibleValuesParser;
use sched_core::alerts::channel::Format;

#[derive(Subcommand, Debug)]
pub(crate) enum ChannelVerb {
    /// Create a channel, or give it a new address
    #[command(
        after_help = "To send it the problems of all tasks and of the cluster: schedcli config \
                      set notify=NAME\n\n\
                      Examples:\n  schedcli channel set ops \
                      https://hooks.slack.com/services/T0/B0/KEY\n  schedcli channel set phone \
                      https://push.example.org/my-topic --format ntfy\n  schedcli channel set \
                      team mailto:team@example.org"
    )]
    Set {
        /// The channel's name
        name: String,
        /// An http, https or mailto address, which is kept secret [default: ask, or read standard
        /// input]
        address: Option<String>,
        /// Message format; slack also suits Mattermost [default: detected from the address, or else
        /// webhook]
        #[arg(long, value_parser = PossibleValuesParser::new(Format::ALL.map(Format::as_str)))]
        format: Option<String>,
    },
    /// Send a test message, and print the receiver's answer
    #[command(after_help = "Example:\n  schedcli channel test ops")]
    Test {
        /// The channel
        name: String,
    },
    /// List the channels
    List,
    /// Delete a channel; tasks that name it use the default channels from now on
    #[command(after_help = "Example:\n  schedcli channel delete ops")]
    Delete {
        /// The channel
        name: String,
    },
}
