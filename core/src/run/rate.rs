//! Rate limits, which restrict how many of a group's runs may start within any sliding time window.
//!
//! Fixed windows and token buckets admit twice the rate around a boundary, so each group keeps a
//! log of its start times instead. Starts that are close together share one log entry, which
//! carries the time of the latest start. This bounds the size of the log. The approximation never
//! lets a run start early, and delays a run by at most 1/32 of the window.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::schedule::{format_duration, parse_duration};
use crate::time::Timestamp;

/// Number of equal slices into which a rate window is divided. Runs that start within the same
/// slice share one entry in the `StartLog`.
const SLICES_PER_WINDOW: i64 = 32;

/// Maximum number of entries in a `StartLog`. A group reaches this limit only if its tasks use many
/// different window lengths.
const ENTRIES_MAX: usize = 256;

/// Longest allowed rate window: 31 days, which is enough for a monthly quota.
const WINDOW_MS_MAX: i64 = 31 * 86_400_000;

/// A rate limit: how many runs may start per time window.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rate {
    /// Maximum number of runs that may start within one window. At least 1.
    pub starts: u32,
    /// Length of the window; at least 1.
    pub window_ms: i64,
}

impl Rate {
    /// Parses a rate such as `10/s` or `5/10s`.
    pub fn parse(text: &str) -> Option<Self> {
        let (starts, window) = text.split_once('/')?;
        let starts: u32 = starts.parse().ok()?;

        // A unit without a number, as in `10/s`, stands for one of that unit.
        let implied_number = if window.starts_with(char::is_lowercase) { "1" } else { "" };
        let window_ms = parse_duration(&format!("{implied_number}{window}")).ok()?;
        let window_ms = i64::try_from(window_ms).ok()?;

        let is_valid = starts > 0 && (1..=WINDOW_MS_MAX).contains(&window_ms);
        is_valid.then_some(Self { starts, window_ms })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let window = format_duration(self.window_ms.unsigned_abs());
        // A window of one unit is written without its number: `10/s` instead of `10/1s`.
        let unit = window.strip_prefix('1').filter(|unit| unit.chars().all(char::is_lowercase));
        write!(f, "{}/{}", self.starts, unit.unwrap_or(&window))
    }
}

/// Records when a group's runs have recently started, in order to enforce the group's rate limit.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StartLog {
    entries: Vec<Starts>,
    /// Start and end of a period in which no run may start, because a server asked for a delay with
    /// `Retry-After`.
    hold: Option<(Timestamp, Timestamp)>,
}

/// An entry of a `StartLog`, which counts starts that were close together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Starts {
    /// Time of the latest of these starts.
    last: Timestamp,
    /// Number of starts.
    count: u64,
    /// Length of the rate limit's window at the time when these runs started. The entry is removed
    /// once it reaches this age.
    window_ms: i64,
}

impl StartLog {
    /// Removes the entries that are at least one window old. Also clears `hold` if it has expired.
    ///
    /// An entry can lie in the future if the clock was set back. Such an entry is kept if it is
    /// less than one window ahead. This way, a small clock correction does not reset a monthly
    /// quota, and a large correction does not block runs for long.
    pub fn advance_to(&mut self, now: Timestamp) {
        self.entries.retain(|starts| now.millis_since(starts.last).abs() < starts.window_ms);
        self.hold = self.hold.filter(|(since, until)| (*since..*until).contains(&now));
    }

    /// Returns the earliest time at which `rate` lets a run start, given that `reserved` other runs
    /// start first. The time may lie in the past, and is [`Timestamp::MIN`] if nothing restricts
    /// the run. Returns `None` if those other runs already take all the starts that `rate` allows.
    pub fn next_start(&self, rate: Rate, reserved: u64) -> Option<Timestamp> {
        // This run and the reserved runs each take one start. The rest is the number of earlier
        // starts that may still be in the window when this run starts.
        let mut spare_starts = u64::from(rate.starts).checked_sub(reserved + 1)?;
        let held_until = self.held_until().unwrap_or(Timestamp::MIN);

        // Find the time at which each entry leaves the window.
        let expiry_and_count = |starts: &Starts| {
            let window_ms = starts.window_ms.min(rate.window_ms);
            (starts.last.plus_millis(window_ms), starts.count)
        };
        let mut expiries: Vec<_> = self.entries.iter().map(expiry_and_count).collect();
        expiries.sort_unstable();

        // The entries that expire last may stay in the window, as far as the spare starts cover
        // them. The run must wait for the first entry that is not covered.
        for (expires_at, count) in expiries.into_iter().rev() {
            if count > spare_starts {
                return Some(expires_at.max(held_until));
            }
            spare_starts -= count;
        }
        Some(held_until)
    }

    /// Records that a run started at `now`.
    pub fn add(&mut self, rate: Rate, now: Timestamp) {
        let window_ms = rate.window_ms;
        let slice_ms = (window_ms / SLICES_PER_WINDOW).max(1);
        let slice_of = |at: Timestamp| at.as_millis() / slice_ms;

        // Starts in the same slice share an entry. A full log adds each start to its last entry.
        let shared_entry = if self.entries.len() >= ENTRIES_MAX {
            self.entries.last_mut()
        } else {
            self.entries.iter_mut().rfind(|starts| {
                starts.window_ms == window_ms && slice_of(starts.last) == slice_of(now)
            })
        };

        match shared_entry {
            Some(starts) => {
                starts.count += 1;
                starts.last = now;
                starts.window_ms = starts.window_ms.max(window_ms);
            }
            None => self.entries.push(Starts { last: now, count: 1, window_ms }),
        }
    }

    /// Prevents runs from starting during the next `delay_ms`. If an existing hold ends later, its
    /// end time is kept.
    pub fn hold(&mut self, now: Timestamp, delay_ms: u64) {
        let delay_ms = i64::try_from(delay_ms).unwrap_or(i64::MAX).min(WINDOW_MS_MAX);
        let current_end = self.held_until().unwrap_or(now);
        let until = now.plus_millis(delay_ms).max(current_end);
        self.hold = Some((now, until));
    }

    /// Returns the time until which `hold` prevents runs from starting, if any.
    pub fn held_until(&self) -> Option<Timestamp> {
        self.hold.map(|(_, until)| until)
    }

    /// Returns the time at which this log of run starts no longer affects the rate limit, and can
    /// be deleted.
    pub fn expires_at(&self) -> Timestamp {
        let ends = self.entries.iter().map(|starts| starts.last.plus_millis(starts.window_ms));
        ends.chain(self.held_until()).max().unwrap_or(Timestamp::MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::splitmix64_finalize;

    #[test]
    fn rates_are_read_and_written() {
        let canonical = |text| Rate::parse(text).map(|rate| rate.to_string());
        for text in ["10/s", "100/m", "5/10s", "1/1h30m", "3/100ms", "9/31d"] {
            assert_eq!(canonical(text).as_deref(), Some(text));
        }
        assert_eq!(canonical("2/60s").as_deref(), Some("2/m"));
        for text in ["", "10", "0/s", "-1/s", "1.5/s", "1/0s", "1/", "1/32d", "1/x"] {
            assert_eq!(canonical(text), None, "{text}");
        }
    }

    #[test]
    fn clock_that_is_set_back_keeps_the_starts_within_a_window() {
        let rate = Rate::parse("1/31d").unwrap();
        let day_ms = 86_400_000;
        let started_at = Timestamp::from_millis(1000 * day_ms);
        for (back_ms, is_blocked) in [(1, true), (30 * day_ms, true), (365 * day_ms, false)] {
            let mut log = StartLog::default();
            let now = started_at.plus_millis(-back_ms);
            log.add(rate, started_at);
            log.advance_to(now);
            assert_eq!(log.next_start(rate, 0) > Some(now), is_blocked, "{back_ms}");
        }
    }

    #[test]
    fn backlog_keeps_the_rate_in_every_window_and_nearly_reaches_it() {
        for text in ["1/s", "2/10ms", "10/s", "500/m"] {
            let rate = Rate::parse(text).unwrap();
            let mut log = StartLog::default();
            let mut now = Timestamp::EPOCH;
            let count = rate.starts as usize;
            let mut times = Vec::new();

            for step in 0..5000 {
                let pause_ms = splitmix64_finalize(step) % (rate.window_ms as u64 / count as u64);
                now = now.plus_millis(pause_ms as i64).max(log.next_start(rate, 0).unwrap());
                log.advance_to(now);
                log.add(rate, now);
                times.push(now.as_millis());
                assert!(log.entries.len() <= 35, "{text}");
            }

            assert!(
                times.windows(count + 1).all(|run| run[count] - run[0] >= rate.window_ms),
                "{text}"
            );
            assert!(now.as_millis() < 5200 * rate.window_ms / count as i64, "{text}");
        }
    }
}
