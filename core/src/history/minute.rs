//! Counts started and failed runs per minute. Charts use these totals to show past activity.
//!
//! The totals of the current minute are in [`SchedulerMetadata`](crate::tables::SchedulerMetadata).
//! When the first log entry of a later minute is applied, the totals are moved into a separate
//! record. The leader proposes at least one entry per minute, so a missing record means that the
//! cluster had no leader during that minute.

use serde::{Deserialize, Serialize};

use crate::run::RunState;
use crate::time::Timestamp;

/// Length of a minute.
pub const MINUTE_MS: i64 = 60_000;

/// How long the per-minute totals are kept. A week allows a day to be compared with the same
/// weekday one week earlier.
pub const RETENTION_MS: i64 = 7 * 86_400_000;

/// Returns the beginning of the minute in which an instant lies.
pub fn start_of_minute(at: Timestamp) -> Timestamp {
    let ms = at.as_millis();
    Timestamp::from_millis(ms.saturating_sub(ms.rem_euclid(MINUTE_MS)))
}

/// Totals of one minute.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MinuteTotals {
    /// Runs that started. A run is counted when it is first assigned to a worker.
    pub started: u32,
    /// Runs that failed.
    pub failed: u32,
}

impl MinuteTotals {
    /// Counts the end of a run, if the run has failed.
    pub(crate) fn count_run_end(&mut self, state: RunState) {
        if state == RunState::Failed {
            self.failed = self.failed.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_begin_at_full_minutes_also_before_1970() {
        for (at, begins) in
            [(0, 0), (59_999, 0), (60_000, 60_000), (-1, -60_000), (-60_000, -60_000)]
        {
            assert_eq!(
                start_of_minute(Timestamp::from_millis(at)),
                Timestamp::from_millis(begins),
                "{at}"
            );
        }
    }
}
