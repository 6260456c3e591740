//! The lease of an attempt that must end before it starts elsewhere.
//!
//! When a lease expires, the leader may give the run to another worker. So SIGTERM and SIGKILL are both due some time before that.

use std::time::Duration;

/// Longest time from SIGTERM to SIGKILL, and from SIGKILL to the end of the lease.
const STOP_MARGIN_MAX: Duration = Duration::from_secs(10);

/// A lease, counted from the time when the worker sent the last acknowledged heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// Start of the lease, as time since boot.
    pub since: Duration,
    /// Duration of the lease, as the leader counts it.
    pub length: Duration,
}

impl Lease {
    /// Returns when the worker stops starting runs, if this is the lease of its session.
    pub fn start_deadline(self) -> Duration {
        self.since + self.length * 4 / 10
    }

    /// Returns when running processes are asked to end.
    pub fn terminate_at(self) -> Duration {
        self.kill_at() - self.stop_margin()
    }

    /// Returns when running processes are killed.
    pub fn kill_at(self) -> Duration {
        self.since + self.length - self.stop_margin()
    }

    /// Counts from a later contact. An earlier one changes nothing.
    pub(crate) fn renew(&mut self, since: Duration) {
        self.since = self.since.max(since);
    }

    fn stop_margin(self) -> Duration {
        (self.length / 5).min(STOP_MARGIN_MAX)
    }
}
