//! The time since boot.
//!
//! All processes of a machine share this clock, and nobody can set it. So a worker and its
//! supervisors can use this clock for the deadlines that they send each other.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot, including time suspended. Used for leases and deadlines.
pub fn time_since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(time.tv_sec.unsigned_abs(), nanos)
}
