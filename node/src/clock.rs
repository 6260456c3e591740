//! The only code that reads the system clock.
//!
//! *Leader time* is the time by which the leader decides what is due. It is the wall clock at the
//! start of the term plus the time elapsed on `CLOCK_BOOTTIME`. So a jump of the wall clock during
//! a term has no effect, and time keeps advancing while the machine is suspended. If this node is
//! not the leader, or has no other voter to compare clocks with, leader time is simply the wall
//! clock.
//!
//! The leader's own clock may be wrong, so it compares leader time with the clocks of the other
//! voters (`leader/cluster/clocks.rs`), and passes two results to the [`Clock`]:
//!
//! - Leader time is *confirmed* once a majority has agreed with it, and until a majority agrees on
//!   another time. Every term begins unconfirmed. The time in the replicated state comes from the
//!   timestamps of log entries, and an entry carries leader time only while that is confirmed.
//! - A small difference from the other clocks is *slewed* away: leader time is corrected in steps
//!   so small that the order and spacing of runs are preserved.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use sched_core::Timestamp;
pub use sched_supervisor::time_since_boot;
use tokio::sync::watch;

/// Value of [`Clock::offset_ns`] while the clock follows the wall clock.
const FOLLOW_WALL_CLOCK: i64 = i64::MIN;

/// Maximum rate at which leader time is corrected, in parts per million of elapsed time.
const SLEW_PPM_MAX: i64 = 500;

const NANOS_PER_MILLI: i64 = 1_000_000;

/// The clock that provides leader time, which is the time that this node uses as the leader.
/// Reading it costs one atomic load and one system call through the vDSO.
pub struct Clock {
    boot: Box<dyn Fn() -> Duration + Send + Sync>,
    wall: Box<dyn Fn() -> Timestamp + Send + Sync>,
    /// Offset in nanoseconds that is added to the time since boot to get leader time. The special
    /// value [`FOLLOW_WALL_CLOCK`] selects the wall clock instead.
    offset_ns: AtomicI64,
    /// Whether the clocks of a majority of nodes agree with leader time. Log entries carry leader
    /// time only while this is true.
    confirmed: watch::Sender<bool>,
}

impl Default for Clock {
    /// Returns a clock that follows this machine's wall clock.
    fn default() -> Self {
        Self::new(time_since_boot, wall_clock_now)
    }
}

impl Clock {
    /// Creates a clock from two time sources. `wall` gives the wall clock time. `boot` gives the
    /// time since boot, including time spent suspended, and is used to measure durations.
    pub fn new(
        boot: impl Fn() -> Duration + Send + Sync + 'static,
        wall: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Self {
        Self {
            boot: Box::new(boot),
            wall: Box::new(wall),
            offset_ns: AtomicI64::new(FOLLOW_WALL_CLOCK),
            confirmed: watch::Sender::new(false),
        }
    }

    /// Returns the time since boot, including suspended time.
    pub fn since_boot(&self) -> Duration {
        (self.boot)()
    }

    /// Returns the time until the next multiple of `interval` since boot. A multiple that is very
    /// near is skipped, because the caller's previous timer may have fired a little early by this
    /// clock.
    pub(crate) fn until_tick(&self, interval: Duration) -> Duration {
        let margin = interval / 50;
        let since_tick_ns = (self.since_boot() + margin).as_nanos() % interval.as_nanos();
        interval + margin - Duration::from_nanos(since_tick_ns as u64)
    }

    /// Waits for the next multiple of `interval` since boot. Periodic checks use this, so that they
    /// wake an idle node together.
    pub(crate) async fn tick(&self, interval: Duration) {
        tokio::time::sleep(self.until_tick(interval)).await;
    }

    fn boot_ns(&self) -> i64 {
        i64::try_from(self.since_boot().as_nanos()).unwrap_or(i64::MAX)
    }

    /// Computes the `offset_ns` that sets leader time to the wall clock time `now`.
    fn offset_from(&self, now: Timestamp) -> i64 {
        now.as_millis().saturating_mul(NANOS_PER_MILLI).saturating_sub(self.boot_ns())
    }

    /// Returns the timestamp for a new log entry. This is leader time if the clocks of a majority
    /// of nodes agree with it. Otherwise it is `Timestamp::MIN`, so that a leader with a wrong
    /// clock cannot advance the state machine's time.
    pub fn entry_timestamp(&self) -> Timestamp {
        if self.is_confirmed() { self.now() } else { Timestamp::MIN }
    }

    /// Whether a majority of the nodes' clocks has confirmed leader time.
    pub(crate) fn is_confirmed(&self) -> bool {
        *self.confirmed.borrow()
    }

    /// Records whether the clocks of a majority of nodes agree with leader time.
    pub fn set_confirmed(&self, confirmed: bool) {
        self.confirmed.send_replace(confirmed);
    }

    /// Returns a watch receiver that is true while the clocks of a majority of nodes agree with
    /// leader time.
    pub fn watch_confirmed(&self) -> watch::Receiver<bool> {
        self.confirmed.subscribe()
    }

    /// Returns leader time if this node leads, otherwise the wall clock.
    pub fn now(&self) -> Timestamp {
        match self.offset_ns.load(Ordering::Relaxed) {
            FOLLOW_WALL_CLOCK => (self.wall)(),
            offset => {
                let now_ns = self.boot_ns().saturating_add(offset);
                Timestamp::from_millis(now_ns.div_euclid(NANOS_PER_MILLI))
            }
        }
    }

    /// Returns how far the wall clock is ahead of leader time.
    pub fn wall_ahead_ms(&self) -> i64 {
        (self.wall)().millis_since(self.now())
    }

    /// Makes this clock return the wall clock time from now on, even while this node is the leader.
    pub fn follow_wall_clock(&self) {
        self.offset_ns.store(FOLLOW_WALL_CLOCK, Ordering::Relaxed);
    }

    /// Undoes [`follow_wall_clock`](Self::follow_wall_clock) during a term. Leader time continues
    /// from the current wall clock.
    pub fn detach_from_wall_clock(&self) {
        // The exchange fails if the clock is already detached, and leader time then stays as it is.
        let offset = self.offset_from((self.wall)());
        let _ = self.offset_ns.compare_exchange(
            FOLLOW_WALL_CLOCK,
            offset,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }

    /// Starts a leader term and returns the current wall clock time. From now on, leader time is
    /// this start time plus the elapsed time.
    pub fn begin_term(&self) -> Timestamp {
        self.set_confirmed(false);
        let now = (self.wall)();
        self.offset_ns.store(self.offset_from(now), Ordering::Relaxed);
        now
    }

    /// Ends a term and follows the wall clock again.
    pub fn end_term(&self) {
        self.set_confirmed(false);
        self.offset_ns.store(FOLLOW_WALL_CLOCK, Ordering::Relaxed);
    }

    /// Corrects leader time by up to `ahead_ms`. The correction is capped at `SLEW_PPM_MAX` parts
    /// per million of `elapsed`. Has no effect outside a leader term.
    pub fn slew(&self, ahead_ms: i64, elapsed: Duration) {
        let elapsed_us = i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX);
        let step_ns_max = elapsed_us.saturating_mul(SLEW_PPM_MAX) / 1_000;
        let step_ns = ahead_ms.saturating_mul(NANOS_PER_MILLI).clamp(-step_ns_max, step_ns_max);

        // Use compare-and-exchange, so that the correction is dropped if a term ends or begins
        // concurrently.
        let offset = self.offset_ns.load(Ordering::Relaxed);
        if offset != FOLLOW_WALL_CLOCK {
            let _ = self.offset_ns.compare_exchange(
                offset,
                offset.saturating_add(step_ns),
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
    }
}

/// Returns the wall clock time. Reads the clock through the C library, so that a test can fake the
/// time for a single process.
pub fn wall_clock_now() -> Timestamp {
    let unix_ms = match SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_millis()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_millis()).map_or(i64::MIN, |ms| -ms),
    };
    Timestamp::from_millis(unix_ms)
}

/// Returns the wall clock time in seconds since 1970, for certificates.
pub(crate) fn unix_seconds_now() -> u64 {
    wall_clock_now().as_millis().max(0).unsigned_abs() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_time_starts_at_the_wall_clock_and_advances_with_boot_time() {
        let clock = Clock::default();
        assert!(clock.now().millis_since(wall_clock_now()).abs() < 1000);
        let start = clock.begin_term();
        let boot_before = clock.boot_ns();
        clock.offset_ns.store(1_000_000_000_000 - boot_before, Ordering::Relaxed);
        let now = clock.now();
        assert!((1_000_000..1_001_000).contains(&now.as_millis()), "{now}, started at {start}");
        clock.end_term();
        assert!(clock.now().millis_since(wall_clock_now()).abs() < 1000);
    }

    #[test]
    fn clock_correction_is_rate_limited_and_applies_only_while_leading() {
        let clock = Clock::default();
        let offset_ns = || clock.offset_ns.load(Ordering::Relaxed);
        clock.slew(1000, Duration::from_secs(10));
        assert_eq!(offset_ns(), FOLLOW_WALL_CLOCK);
        clock.begin_term();
        let before = offset_ns();
        clock.slew(1000, Duration::from_secs(10));
        assert_eq!(offset_ns() - before, 5_000_000, "500 ppm of 10 s");
        clock.slew(-2, Duration::from_secs(10));
        assert_eq!(offset_ns() - before, 3_000_000, "no more than requested");
    }
}
