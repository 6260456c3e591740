//! The leader's batching delay.
//!
//! A message costs far more than a command. So two things wait, up to this delay, to travel with
//! the next log entry: commands that are not urgent, and the commit index that followers get.
//!
//! A *watcher* is a caller that waits for a change of a node's tables, and so would notice the
//! delay. A follower reports its watchers in its read requests, and the leader then uses a short
//! delay for a while. Watchers on the leader itself do not change this delay.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::spare::SpareFollowers;

/// The usual delay. From four entries a second on, nothing needs a message of its own.
const DELAY: Duration = Duration::from_millis(250);

/// The delay while a follower has watchers.
const DELAY_WITH_WATCHERS: Duration = Duration::from_millis(30);

/// How long a follower's report of watchers holds.
const WATCHER_REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// What this node knows about how soon its followers need entries and commits.
#[derive(Default)]
pub(crate) struct Pace {
    /// Whether this node has a watcher that it has not reported yet.
    pub(crate) has_own_watcher: AtomicBool,
    /// When a follower last reported a watcher to this node.
    watched_at: Mutex<Option<Instant>>,
    pub(crate) spares: SpareFollowers,
}

impl Pace {
    pub(crate) fn new(spares: SpareFollowers) -> Self {
        Self { spares, ..Self::default() }
    }

    pub(crate) fn record_follower_watcher(&self) {
        *self.watched_at.lock() = Some(Instant::now());
    }

    /// Whether a follower has recently reported a watcher.
    pub(super) fn is_watched(&self) -> bool {
        self.watched_at.lock().is_some_and(|at| at.elapsed() < WATCHER_REPORT_LIFETIME)
    }

    pub(crate) fn delay(&self) -> Duration {
        if self.is_watched() { DELAY_WITH_WATCHERS } else { DELAY }
    }
}
