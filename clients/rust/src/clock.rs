//! All clocks that this crate reads.
//!
//! Leases are measured with the clock that counts the time since boot. That clock cannot be set,
//! and on Linux it keeps counting while the machine is suspended. The wall clock is used for
//! timestamps, and for starts without the cluster.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use sched_core::Timestamp;

/// The clocks that a worker reads. Tests and the simulation substitute fake clocks.
#[derive(Clone)]
pub struct WorkerClock {
    boot: Arc<dyn Fn() -> Duration + Send + Sync>,
    wall: Arc<dyn Fn() -> Timestamp + Send + Sync>,
}

impl WorkerClock {
    /// Returns the clocks of this machine.
    pub fn system() -> Self {
        Self::new(time_since_boot, wall_time)
    }

    /// Creates clocks from two functions. `boot` returns the time since boot, including time spent
    /// suspended. `wall` returns the wall clock time.
    pub fn new(
        boot: impl Fn() -> Duration + Send + Sync + 'static,
        wall: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Self {
        Self { boot: Arc::new(boot), wall: Arc::new(wall) }
    }

    /// Returns the time since boot. The worker uses it for deadlines, and to measure how long it
    /// has had no contact with the leader.
    pub fn time_since_boot(&self) -> Duration {
        (self.boot)()
    }

    /// Returns the wall clock time, for timestamps that are shown to people or written to files.
    pub fn wall_clock_time(&self) -> Timestamp {
        (self.wall)()
    }
}

impl fmt::Debug for WorkerClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WorkerClock")
    }
}

/// Returns this machine's wall clock time, which is accurate enough for display and for the expiry
/// of request keys.
pub(crate) fn wall_time() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let millis = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
    Timestamp::from_millis(millis)
}

/// Returns the time since boot. It includes time spent suspended, because a lease also expires
/// while the machine sleeps.
#[cfg(target_os = "linux")]
fn time_since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);

    // The conversions cannot fail: time since boot is never negative, and the nanoseconds are below
    // a second.
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanos)
}

/// Returns the time since this function was first called. Some systems do not count time spent
/// suspended. After such a machine wakes up, it may keep executing runs that another worker has
/// taken over, for up to one lease period.
#[cfg(not(target_os = "linux"))]
fn time_since_boot() -> Duration {
    static FIRST_CALL_INSTANT: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    FIRST_CALL_INSTANT.get_or_init(std::time::Instant::now).elapsed()
}
