//! Counts runs and occurrences per minute. Charts use these totals to show past activity.
//!
//! The totals of the current minute are in [`SchedulerMetadata`](crate::tables::SchedulerMetadata). When the first log entry of a later
//! minute is applied, the totals are moved into a separate record. The leader proposes at least one entry per minute, so a missing record
//! means that the cluster had no leader during that minute.

use crate::run::RunState;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Length of a minute.
pub const MINUTE_MS: i64 = 60_000;
/// How long the per-minute totals are kept. A week allows a day to be compared with the same weekday one week earlier.
pub const RETENTION_MS: i64 = 7 * 86_400_000;
/// Upper bounds, in milliseconds, of the histogram buckets that count how late runs start. An extra last bucket takes all larger values.
pub const LATENESS_BOUNDS_MS: [u64; 14] = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 15_000, 60_000];
/// Number of lateness buckets.
pub const LATENESS_BUCKETS: usize = LATENESS_BOUNDS_MS.len() + 1;

/// Returns the index of the histogram bucket for a run that started `late_ms` late.
pub fn lateness_bucket(late_ms: u64) -> usize {
    LATENESS_BOUNDS_MS.partition_point(|bound| *bound < late_ms)
}

/// Returns the beginning of the minute in which an instant lies.
pub fn start_of_minute(at: Timestamp) -> Timestamp {
    let ms = at.as_millis();
    Timestamp::from_millis(ms.saturating_sub(ms.rem_euclid(MINUTE_MS)))
}

/// Totals of one minute.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MinuteTotals {
    /// Histogram of how late runs started. A run is counted when it is first assigned to a worker.
    pub started: [u32; LATENESS_BUCKETS],
    /// Runs that finished.
    pub finished: u32,
    /// Runs that failed.
    pub failed: u32,
    /// Runs that were cancelled.
    pub cancelled: u32,
    /// Missed occurrences.
    pub missed: u64,
    /// Skipped occurrences.
    pub skipped: u64,
}

impl MinuteTotals {
    /// Counts a run as started. Called when the run is first assigned to a worker.
    pub(crate) fn count_run_start(&mut self, late_ms: i64) {
        let bucket = lateness_bucket(u64::try_from(late_ms).unwrap_or(0));
        self.started[bucket] = self.started[bucket].saturating_add(1);
    }

    /// Counts the end of a run.
    pub(crate) fn count_run_end(&mut self, state: RunState) {
        let count = match state {
            RunState::Finished => &mut self.finished,
            RunState::Failed => &mut self.failed,
            _ => &mut self.cancelled,
        };
        *count = count.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_begin_at_full_minutes_also_before_1970() {
        for (at, begins) in [(0, 0), (59_999, 0), (60_000, 60_000), (-1, -60_000), (-60_000, -60_000)] {
            assert_eq!(start_of_minute(Timestamp::from_millis(at)), Timestamp::from_millis(begins), "{at}");
        }
    }

    #[test]
    fn a_start_is_counted_in_the_bucket_of_its_lateness() {
        let mut minute = MinuteTotals::default();
        for late in [-5, 0, 1, 2, 60_000, 60_001, i64::MAX] {
            minute.count_run_start(late);
        }
        assert_eq!((minute.started[0], minute.started[1]), (3, 1));
        assert_eq!((minute.started[13], minute.started[14]), (1, 2));
    }
}
