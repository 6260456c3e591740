//! Describes the figures of a job for people.

use super::format_count;
use crate::v1;

impl v1::Job {
    /// Says how many group keys are paused, if any are, as in `2 group keys paused`.
    pub fn describe_paused_keys(&self) -> Option<String> {
        if self.paused_group_keys == 0 {
            return None;
        }
        Some(format_count(self.paused_group_keys.into(), "group key") + " paused")
    }
}

impl v1::GroupKey {
    /// Returns the key, or a name for the calls without one.
    pub fn label(&self) -> &str {
        if self.group_key.is_empty() { "(none)" } else { &self.group_key }
    }

    /// Whether the key has a call that is unfinished, or has failed and needs attention.
    pub fn has_open_calls(&self) -> bool {
        [self.scheduled, self.waiting, self.running, self.failed] != [0; 4]
    }

    /// Describes what holds the key back or favours it, such as `paused, 2 at once`.
    pub fn describe_limits(&self) -> Option<String> {
        let mut parts = Vec::new();
        if self.paused_since_unix_ms.is_some() {
            parts.push("paused".to_owned());
        }
        if self.weight > 1 {
            parts.push(format!("weight {}", self.weight));
        }
        parts.extend(self.concurrency.map(|count| format!("{count} at once")));
        parts.extend(self.rate.clone());

        if parts.is_empty() { None } else { Some(parts.join(", ")) }
    }
}
