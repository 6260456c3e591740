//! Totals of each minute, for charts of the past.
//!
//! The totals of the current minute are in [`SchedulerMetadata`](crate::tables::SchedulerMetadata). With the first entry of a later minute,
//! they become a record of their own. The leader proposes an entry in each minute, so a minute without a record had no leader.

use crate::run::RunState;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Length of a minute.
pub const MINUTE_MS: i64 = 60_000;
/// How long records are kept: a week, for comparison with the same day of the week before.
pub const RETENTION_MS: i64 = 7 * 86_400_000;
/// Upper bounds of the lateness buckets, in milliseconds. One more bucket has no bound.
pub const LATENESS_BOUNDS_MS: [u64; 14] = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 15_000, 60_000];
/// Number of lateness buckets.
pub const LATENESS_BUCKETS: usize = LATENESS_BOUNDS_MS.len() + 1;

/// Returns the bucket for a lateness.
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
    /// Runs that were assigned to a worker for the first time, by how late they were.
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
    /// Counts the first assignment of a run.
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
