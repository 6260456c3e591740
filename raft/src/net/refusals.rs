//! Tracks the members that reject this node's messages.
//!
//! A member rejects the messages if that member or this node was started with another node's data
//! folder or address. This module suppresses repeated log lines, because openraft retries forever.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::MemberInfo;

/// Time before a log line about the same node is repeated.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum interval between log lines about unknown callers from the same IP address.
pub(crate) const UNKNOWN_PEER_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of senders to remember. A limit is needed because a sender can put arbitrary node
/// ids into its messages.
const SENDERS_MAX: usize = 64;

/// Records why members reject this node's messages, keyed by the member's node id.
#[derive(Default)]
pub(crate) struct Refusals {
    known: Mutex<BTreeMap<u64, String>>,
    logged: LogRateLimiter,
}

impl Refusals {
    /// Records that a member refused a message.
    pub(crate) fn record(&self, member: u64, address: &str, reason: &str) {
        self.known.lock().insert(member, reason.to_owned());
        if self.logged.should_log(member) {
            tracing::warn!(member, address, why = reason, "a member refuses this node's messages");
        }
    }

    /// Records that a member accepted a message.
    pub(crate) fn clear(&self, member: u64) {
        self.known.lock().remove(&member);
    }

    /// Returns why a member currently refuses this node.
    pub(crate) fn reason(&self, member: u64) -> Option<String> {
        self.known.lock().get(&member).cloned()
    }

    /// Forgets nodes that are no longer members.
    pub(crate) fn retain_members(&self, members: &BTreeMap<u64, MemberInfo>) {
        self.known.lock().retain(|member, _| members.contains_key(member));
    }
}

/// Suppresses repeated log lines. It allows one line per subject in each `interval`.
pub(crate) struct LogRateLimiter<T = u64> {
    interval: Duration,
    logged: Mutex<BTreeMap<T, Instant>>,
}

impl<T> Default for LogRateLimiter<T> {
    fn default() -> Self {
        Self::with_interval(LOG_INTERVAL)
    }
}

impl<T> LogRateLimiter<T> {
    pub(crate) fn with_interval(interval: Duration) -> Self {
        let logged = Mutex::new(BTreeMap::new());
        Self { interval, logged }
    }
}

impl<T: Ord> LogRateLimiter<T> {
    /// Whether to log a line about this subject now.
    pub(crate) fn should_log(&self, subject: T) -> bool {
        let mut logged = self.logged.lock();
        if logged.get(&subject).is_some_and(|at| at.elapsed() < self.interval) {
            return false;
        }

        if logged.len() >= SENDERS_MAX {
            logged.clear();
        }
        logged.insert(subject, Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_are_logged_rarely_and_kept_until_cleared() {
        let refusals = Refusals::default();
        refusals.record(1, "a:1", "no");
        refusals.record(2, "b:1", "neither");
        assert_eq!(refusals.reason(1).as_deref(), Some("no"));
        assert!(
            !refusals.logged.should_log(1)
                && !refusals.logged.should_log(2)
                && refusals.logged.should_log(3)
        );
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(refusals.logged.should_log(1));
        refusals.clear(1);
        refusals.retain_members(&BTreeMap::new());
        assert_eq!((refusals.reason(1), refusals.reason(2)), (None, None));
        // The memory is bounded, however many nodes there are.
        assert!((0..1000).all(|about| about < 4 || refusals.logged.should_log(about)));
        assert!(refusals.logged.logged.lock().len() <= SENDERS_MAX);
    }
}
