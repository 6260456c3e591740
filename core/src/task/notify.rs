//! The receivers of a task's notifications.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::alerts::channel::{NO_CHANNEL, check_name};
use crate::limits::NOTIFY_URL_BYTES_MAX;
use crate::text::{is_http_url, is_mail_address, truncate_for_message};

/// Maximum number of secrets that sign one webhook. During a rotation, both the new and the old
/// secret are used.
const SIGNING_SECRETS_MAX: usize = 2;

/// Receiver of a notification.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, strum::Display)]
pub enum NotifyTarget {
    /// A [channel](crate::alerts::channel), by name.
    #[strum(transparent)]
    Channel(String),
    /// An `http`, `https` or `mailto` address. The rules of the task's namespace must allow it.
    #[strum(transparent)]
    Address(String),
}

impl NotifyTarget {
    /// Returns the name of the channel, or `None` if the receiver is an address.
    pub fn channel(&self) -> Option<&str> {
        match self {
            Self::Channel(name) => Some(name),
            Self::Address(_) => None,
        }
    }
}

/// Checks the form of an address.
///
/// # Errors
/// Fails if the address is not a valid `http`, `https` or `mailto` URL. The error says what is
/// accepted.
pub fn check_address(address: &str) -> Result<(), String> {
    if let Some(recipient) = address.strip_prefix("mailto:") {
        if !is_mail_address(recipient) {
            return Err(format!("{:?} is not a mail address", truncate_for_message(recipient)));
        }
        return Ok(());
    }

    if !is_http_url(address) || address.len() > NOTIFY_URL_BYTES_MAX {
        return Err(format!(
            "{:?} is not an http or https address of at most {NOTIFY_URL_BYTES_MAX} bytes, or \
             mailto:",
            truncate_for_message(address)
        ));
    }
    Ok(())
}

/// Returns the names of the secrets that sign a webhook. The names are in the fragment of its URL,
/// which is never sent: `https://example.org/hook#secret=new,old`.
///
/// # Errors
/// Fails if the fragment has any other form.
pub fn signing_secrets(address: &str) -> Result<Vec<&str>, String> {
    let fragment = match address.split_once('#') {
        Some((_, fragment)) if is_http_url(address) => fragment,
        _ => return Ok(Vec::new()),
    };

    // A fragment without the prefix gives one empty name, which is rejected.
    let list = fragment.strip_prefix("secret=").unwrap_or_default();
    let names: Vec<&str> = list.split(',').collect();
    if names.len() > SIGNING_SECRETS_MAX || names.contains(&"") {
        return Err(format!(
            "{fragment:?} after # is not secret=NAME, the secret that signs the notification"
        ));
    }
    Ok(names)
}

/// An item of the policy `notify`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, strum::Display)]
pub enum NotifyRule {
    /// A rule that is just a receiver, without a prefix such as `end=`. The receiver is notified of
    /// the task's [problems](crate::alerts::problem).
    #[strum(transparent)]
    Problems(NotifyTarget),
    /// `end=TO`: the receiver is notified whenever a run ends.
    #[strum(to_string = "end={0}")]
    End(NotifyTarget),
    /// The rule `none`, which turns off notifications to the default channels.
    #[strum(to_string = "none")]
    NoDefault,
}

impl NotifyRule {
    /// Returns the receiver of the notifications, if the rule names one.
    pub fn target(&self) -> Option<&NotifyTarget> {
        match self {
            Self::Problems(to) | Self::End(to) => Some(to),
            Self::NoDefault => None,
        }
    }
}

impl FromStr for NotifyTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_address = text.contains([':', '@', '/']);
        if is_address {
            check_address(text)?;
            signing_secrets(text)?;
            Ok(Self::Address(text.to_owned()))
        } else {
            check_name(text)?;
            Ok(Self::Channel(text.to_owned()))
        }
    }
}

impl FromStr for NotifyRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == NO_CHANNEL {
            return Ok(Self::NoDefault);
        }

        // An `=` that follows a `:` belongs to an address, and does not end the name of an event.
        match text.split_once('=').filter(|(event, _)| !event.contains(':')) {
            Some(("end", to)) => to.trim().parse().map(Self::End),
            Some((event, _)) => Err(format!(
                "{:?} is not an event: TO alone gets failures, recoveries and other problems, \
                 and end=TO gets every run",
                truncate_for_message(event)
            )),
            None => text.parse().map(Self::Problems),
        }
    }
}
