//! Channels: named receivers of notifications, for the whole cluster.
//!
//! Anyone who knows a channel's URL can post to the channel. So the URL is stored as a
//! [secret](crate::access::Secret), and like all secrets it is re-encrypted when the cluster key
//! changes.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Rejection, StorageFault};
use crate::limits::{CHANNELS_MAX, RECEIVERS_MAX};
use crate::tables::{Key, View, keys, read_record};
use crate::text::truncate_for_message;
use crate::time::Timestamp;

/// Internal namespace for the secrets that hold channel URLs. The leading space makes the name
/// invalid, so neither tasks nor the API methods for secrets can access this namespace.
pub const ADDRESS_NAMESPACE: &str = " channels";

/// The keyword that users write in place of a channel name to mean "no channel".
pub const NO_CHANNEL: &str = "none";

const NAME_BYTES_MAX: usize = 64;

/// The form of the messages that a receiver understands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Format {
    /// Machine-readable JSON, sent with the headers that the Standard Webhooks specification
    /// defines.
    Webhook,
    /// An incoming webhook of Slack or Mattermost.
    Slack,
    /// A webhook of Discord.
    Discord,
    /// A Microsoft Teams workflow.
    Teams,
    /// A topic on an ntfy push notification server.
    Ntfy,
    /// The Events API v2 of PagerDuty.
    PagerDuty,
    /// The API v2 of Prometheus Alertmanager.
    Alertmanager,
    /// A mail, sent through the mail relay that is configured on the leader.
    Mail,
    /// A check at a monitoring service, which gets no notifications. The leader pings it each
    /// minute while the scheduler works, and the service raises an alarm when that stops.
    Ping,
}

impl Format {
    /// All formats.
    pub const ALL: [Self; 9] = [
        Self::Webhook,
        Self::Slack,
        Self::Discord,
        Self::Teams,
        Self::Ntfy,
        Self::PagerDuty,
        Self::Alertmanager,
        Self::Mail,
        Self::Ping,
    ];

    /// Returns the format's name in the API and on the command line.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the receiver tracks incidents that open and close. Such a receiver has no use for a
    /// notification that a run has ended.
    pub fn tracks_incidents(self) -> bool {
        matches!(self, Self::PagerDuty | Self::Alertmanager)
    }
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let format = Self::ALL.into_iter().find(|format| format.as_str() == text);
        format.ok_or_else(|| {
            let known = Self::ALL.map(Self::as_str).join(", ");
            format!("{:?} is not one of {known}", truncate_for_message(text))
        })
    }
}

/// The record of a channel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Channel {
    /// Name.
    pub name: String,
    /// Format.
    pub format: Format,
    /// The public part of the address: scheme, host and port, or `mailto:` with the recipient.
    pub destination: String,
    /// Time of the last change.
    pub changed_at: Timestamp,
}

impl Channel {
    /// Reads a channel.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View, name: &str) -> Result<Option<Self>, StorageFault> {
        read_record(view, &Key::Channel(name))
    }

    /// Reads all channels, sorted by name.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_all(view: &impl View) -> Result<Vec<Self>, StorageFault> {
        keys::Channel::prefix().values(view, CHANNELS_MAX)
    }
}

/// Checks the field `name` of a request about a channel.
///
/// # Errors
/// Fails if the name is invalid. The error says which names are accepted.
pub fn require_name(name: &str) -> Result<(), Rejection> {
    check_name(name).map_err(|message| Rejection::invalid("name", message))
}

/// Checks the name of a channel. The allowed characters ensure that a name cannot be mistaken for a
/// URL or a list.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) && name != NO_CHANNEL {
        return Ok(());
    }

    let name = truncate_for_message(name);
    Err(format!(
        "{name:?} is not the name of a channel: 1 to {NAME_BYTES_MAX} letters, digits, - and _, \
         other than {NO_CHANNEL}"
    ))
}

/// Checks the default channels of the cluster or of a namespace.
pub(crate) fn check_names(names: &[String]) -> Result<(), String> {
    if names.len() > RECEIVERS_MAX {
        return Err(format!("{} channels, at most {RECEIVERS_MAX}", names.len()));
    }
    for name in names {
        check_name(name)?;
    }
    Ok(())
}
