//! Notification settings of a task: events and receivers.

use serde::{Deserialize, Serialize};

/// The events of a notification.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NotifyEvent {
    /// A run failed, or is LOST: an operator may have to set its outcome.
    Failure,
    /// A run finished, the first one after one that failed or was LOST.
    Recovery,
    /// Occurrences were missed or skipped: one notification for each such ledger line.
    Miss,
    /// A run ended, however.
    End,
}

impl NotifyEvent {
    /// All events, in display order.
    pub const ALL: [NotifyEvent; 4] = [
        NotifyEvent::Failure,
        NotifyEvent::Recovery,
        NotifyEvent::Miss,
        NotifyEvent::End,
    ];

    /// Returns the word used by API, command line and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            NotifyEvent::Failure => "failure",
            NotifyEvent::Recovery => "recovery",
            NotifyEvent::Miss => "miss",
            NotifyEvent::End => "end",
        }
    }
}

/// Receiver of a notification.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NotifyTarget {
    /// A POST of JSON.
    Webhook {
        /// Absolute `http` or `https` address.
        url: String,
    },
    /// A mail through the relay of the leader's node.
    Mail {
        /// The address.
        to: String,
    },
}

/// Maximum number of secrets that sign one webhook: the new and the old one, while they are exchanged.
const SIGNING_SECRETS_MAX: usize = 2;

impl NotifyTarget {
    /// Returns the names of the secrets that sign a webhook. They follow its address, in the part that is never sent:
    /// `https://example.org/hook#secret=new,old`.
    ///
    /// # Errors
    /// That part has another form.
    pub fn signing_secrets(&self) -> Result<Vec<&str>, String> {
        let NotifyTarget::Webhook { url } = self else {
            return Ok(Vec::new());
        };
        let Some((_, part)) = url.split_once('#') else {
            return Ok(Vec::new());
        };
        let names: Vec<&str> = part.strip_prefix("secret=").unwrap_or_default().split(',').collect();
        if names.len() > SIGNING_SECRETS_MAX || names.contains(&"") {
            return Err(format!(
                "{part:?} after # is not secret=NAME, the secret that signs the notification"
            ));
        }
        Ok(names)
    }
}

/// A receiver of notifications about a task's runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NotifyRule {
    /// Of what.
    pub on: NotifyEvent,
    /// Receiver.
    pub to: NotifyTarget,
}
