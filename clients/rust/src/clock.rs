//! The clocks that this crate reads, all of them here.
//!
//! Leases are measured in time since boot, which cannot be set and on Linux includes suspension. The wall clock is used only for
//! timestamps.

use sched_core::Timestamp;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The clocks of a worker. Tests and the simulation have their own.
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

    /// Returns clocks that read the time since boot, suspension included, and the wall clock from these functions.
    pub fn new(
        boot: impl Fn() -> Duration + Send + Sync + 'static,
        wall: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Self {
        Self { boot: Arc::new(boot), wall: Arc::new(wall) }
    }

    /// Returns the time since boot, which measures contact and deadlines.
    pub fn time_since_boot(&self) -> Duration {
        (self.boot)()
    }

    /// Returns the wall clock time, for people and files.
    pub fn wall_clock_time(&self) -> Timestamp {
        (self.wall)()
    }
}

impl fmt::Debug for WorkerClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WorkerClock")
    }
}

/// Returns this machine's wall clock time, which is accurate enough for display and for the expiry of request keys.
pub(crate) fn wall_time() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_millis(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

/// Returns the time since boot, suspension included: a lease runs out while a machine sleeps, too.
#[cfg(target_os = "linux")]
fn time_since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    // The conversions cannot fail: time since boot is never negative, and the nanoseconds are below a second.
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Returns the time since the first call. Some systems do not count suspension. After sleeping, such a machine may continue for up to one
/// lease with runs that another worker has taken over.
#[cfg(not(target_os = "linux"))]
fn time_since_boot() -> Duration {
    static FIRST_CALL_INSTANT: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    FIRST_CALL_INSTANT.get_or_init(std::time::Instant::now).elapsed()
}
