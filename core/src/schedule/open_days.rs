//! Moves occurrences from closed days to open ones.
//!
//! For example, a report that is due on the last working day of a month must not fall on a holiday. The occurrence moves to the same time
//! on the nearest open day before or after it. With at most one occurrence a day, occurrences keep their order, so the first one that moves
//! past an instant is the next one.

use super::bounds::ClosedTimePolicy;
use super::civil::{DAY_S, from_unix_seconds};
use super::closed::Calendars;
use super::within::SearchStepBudget;
use super::zone::Zone;
use super::{DstPolicy, NextOccurrence, Recurrence, RecurrenceKind, to_unix_seconds};
use crate::time::Timestamp;

/// Largest distance of a move, in days. Without an open day in this range, the occurrence stays and is skipped.
const MOVE_DAYS_MAX: i64 = 366;

impl Recurrence {
    /// Returns the first occurrence strictly after `after`, moved to an open day if necessary.
    pub(super) fn next_on_open_day_after(&self, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let (Some(calendars), RecurrenceKind::Rules(set)) = (&self.calendars, &self.kind) else {
            return self.next_unadjusted_after(after, budget);
        };
        let days = OpenDayFinder { zone: &set.zone, dst: set.dst, calendars };
        let is_before = self.on_closed == ClosedTimePolicy::Before;
        // Occurrences that move back start after `after`. Those that move forward can start before the closed days around `after`.
        let mut from = if is_before { after } else { days.search_start(after) };
        loop {
            let next = self.next_unadjusted_after(from, budget);
            let NextOccurrence::At(nominal) = next else { return next };
            let moved = days.nearest_open(nominal, if is_before { -1 } else { 1 });
            if moved > after {
                return NextOccurrence::At(moved);
            }
            from = nominal;
        }
    }

    /// Returns why occurrences of this schedule cannot move to open days, or `None` if they can.
    pub(super) fn reason_cannot_move_to_open_day(&self, from: Timestamp) -> Option<&'static str> {
        let RecurrenceKind::Rules(set) = &self.kind else {
            return Some("requires occurrences at a time of day, not an interval");
        };
        let budget = SearchStepBudget::for_single_query();
        let day = |at: Timestamp| set.zone.to_local(to_unix_seconds(at)).div_euclid(DAY_S);
        let mut next = self.next_unadjusted_after(from, &budget);
        let mut last = None;
        // Enough for two weeks, to cover rules that differ by weekday.
        for _ in 0..14 {
            let NextOccurrence::At(at) = next else { break };
            if last == Some(day(at)) {
                return Some("requires at most one occurrence a day");
            }
            last = Some(day(at));
            next = self.next_unadjusted_after(at, &budget);
        }
        None
    }
}

/// The open and closed days of a schedule, in local time.
struct OpenDayFinder<'a> {
    zone: &'a Zone,
    dst: DstPolicy,
    calendars: &'a Calendars,
}

impl OpenDayFinder<'_> {
    /// Returns `at` if it is open, else the same time on the nearest open day in this direction.
    fn nearest_open(&self, at: Timestamp, direction: i64) -> Timestamp {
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
    fn search_start(&self, at: Timestamp) -> Timestamp {
        // Two extra days, because a day can be open at one time and closed at another.
        self.nearest_open(at, -1).plus_millis(-2 * DAY_S * 1000)
    }
}
