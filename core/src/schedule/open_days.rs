//! Moves an occurrence to an open day if a calendar is closed on its original day.
//!
//! For example, a report that is due on the last working day of a month must not fall on a holiday.
//! The occurrence moves to the same time on the nearest open day before or after it. Such a
//! schedule has at most one occurrence per day, so moving never changes the order of the
//! occurrences. A search can therefore stop at the first occurrence whose moved time is late
//! enough.

use super::civil::{DAY_S, from_unix_seconds, to_unix_seconds};
use super::closed::Calendars;
use super::dst::DstPolicy;
use super::zone::Zone;
use crate::time::Timestamp;

/// Maximum number of days by which an occurrence is moved. If there is no open day within this
/// distance, the occurrence keeps its time and is skipped.
const MOVE_DAYS_MAX: i64 = 366;

/// The direction in which to search for an open day. The value is the step in days.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Backwards = -1,
    Forwards = 1,
}

/// The open and closed days of a schedule, in local time.
pub(super) struct OpenDayFinder<'a> {
    pub(super) zone: &'a Zone,
    pub(super) dst: DstPolicy,
    pub(super) calendars: &'a Calendars,
}

impl OpenDayFinder<'_> {
    /// Returns `at` if all calendars are open then. Otherwise returns the same local time on the
    /// nearest open day in `direction`.
    pub(super) fn nearest_open(&self, at: Timestamp, direction: Direction) -> Timestamp {
        if self.calendars.closed_interval_at(at).is_none() {
            return at;
        }

        let local = self.zone.to_local(to_unix_seconds(at));
        let step = (direction as i64) * DAY_S;
        for days in 1..=MOVE_DAYS_MAX {
            let Some(instant) = self.zone.local_to_instant(local + days * step, self.dst) else {
                continue;
            };
            let candidate = from_unix_seconds(instant);
            if self.calendars.closed_interval_at(candidate).is_none() {
                return candidate;
            }
        }
        at
    }

    /// Returns where to start searching for the occurrences after `at`. The result is earlier than
    /// `at`, because a calendar can postpone an earlier occurrence until after `at`. It is early
    /// enough for the search to find all such occurrences.
    pub(super) fn search_start(&self, at: Timestamp) -> Timestamp {
        // Start two days earlier as a margin, because a calendar can be closed for only part of a
        // day.
        self.nearest_open(at, Direction::Backwards).plus_millis(-2 * DAY_S * 1000)
    }
}
