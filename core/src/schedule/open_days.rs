//! Moves occurrences from closed days to open ones.
//!
//! For example, a report that is due on the last working day of a month must not fall on a holiday. The occurrence moves to the same time
//! on the nearest open day before or after it. With at most one occurrence a day, occurrences keep their order, so the first one that moves
//! past an instant is the next one.

use super::civil::{DAY_S, from_unix_seconds, to_unix_seconds};
use super::closed::Calendars;
use super::dst::DstPolicy;
use super::zone::Zone;
use crate::time::Timestamp;

/// Largest distance of a move, in days. Without an open day in this range, the occurrence stays and is skipped.
const MOVE_DAYS_MAX: i64 = 366;

/// The open and closed days of a schedule, in local time.
pub(super) struct OpenDayFinder<'a> {
    pub(super) zone: &'a Zone,
    pub(super) dst: DstPolicy,
    pub(super) calendars: &'a Calendars,
}

impl OpenDayFinder<'_> {
    /// Returns `at` if it is open, else the same time on the nearest open day in this direction.
    pub(super) fn nearest_open(&self, at: Timestamp, direction: i64) -> Timestamp {
        if self.calendars.closed_interval_at(at).is_none() {
            return at;
        }
        let local = self.zone.to_local(to_unix_seconds(at));
        let others = (1..=MOVE_DAYS_MAX).filter_map(|days| {
            let instant = self.zone.local_to_instant(local + direction * days * DAY_S, self.dst)?;
            Some(from_unix_seconds(instant))
        });
        let mut open = others.filter(|at| self.calendars.closed_interval_at(*at).is_none());
        open.next().unwrap_or(at)
    }

    /// Returns an instant before which no occurrence moves past `at`.
    pub(super) fn search_start(&self, at: Timestamp) -> Timestamp {
        // Two extra days, because a day can be open at one time and closed at another.
        self.nearest_open(at, -1).plus_millis(-2 * DAY_S * 1000)
    }
}
