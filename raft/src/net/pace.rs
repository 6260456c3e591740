//! The leader's batching delay. It applies to commands that are not urgent, and to the commit index
//! that followers get.
//!
//! A message costs far more than a command, so both travel with the next entry. The leader knows
//! its own watchers. A follower reports its watchers in its read requests, and the delay is then
//! short.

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

    pub(super) fn is_watched(&self) -> bool {
        self.watched_at.lock().is_some_and(|at| at.elapsed() < WATCHER_REPORT_LIFETIME)
    }

    pub(crate) fn delay(&self) -> Duration {
        if self.is_watched() { DELAY_WITH_WATCHERS } else { DELAY }
    }
}
