//! Leases, which ensure that an attempt is stopped before its run starts again on another worker.
//!
//! A *lease* is the time for which the leader leaves a run with a worker that it does not hear
//! from. Each acknowledged heartbeat renews it. When a lease expires, the leader may give the run
//! to another worker. So the supervisor sends SIGTERM and then SIGKILL some time before the expiry:
//!
//! ```text
//! since                       terminate_at    kill_at    since + length
//!   |------------------------------|---margin----|---margin----|
//! last acknowledged heartbeat   SIGTERM       SIGKILL        expiry
//! ```
//!
//! The margin is a fifth of the lease, but at most [`STOP_MARGIN_MAX`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Upper limit for the time from SIGTERM to SIGKILL. The same limit applies to the time from
/// SIGKILL to the end of the lease.
const STOP_MARGIN_MAX: Duration = Duration::from_secs(10);

/// A lease, counted from the time when the worker sent the last acknowledged heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// Start of the lease, as time since boot.
    pub since: Duration,
    /// Duration of the lease, as the leader counts it.
    pub length: Duration,
}

impl Lease {
    /// Returns the time after which the worker must start no new runs, which is when 40% of the
    /// lease has passed. This is meaningful only for the lease of the worker's session, not for the
    /// lease of an attempt.
    pub fn start_deadline(self) -> Duration {
        self.since + self.length * 4 / 10
    }

    /// Returns the time at which running processes are asked to terminate.
    pub fn terminate_at(self) -> Duration {
        self.kill_at() - self.stop_margin()
    }

    /// Returns the time at which running processes must be killed.
    pub fn kill_at(self) -> Duration {
        self.since + self.length - self.stop_margin()
    }

    /// Restarts the lease at `since`, the time of a contact with the leader. Has no effect if the
    /// lease already starts later.
    pub(crate) fn renew(&mut self, since: Duration) {
        self.since = self.since.max(since);
    }

    fn stop_margin(self) -> Duration {
        (self.length / 5).min(STOP_MARGIN_MAX)
    }
}
