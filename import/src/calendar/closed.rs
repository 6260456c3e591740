//! Converts the times of calendar events into the calendar format that the cluster stores.
//!
//! A stored calendar lists only the times in which it is *closed*, that is, in which tasks do not
//! run. It has two forms for them: whole days in its time zone, and intervals between two instants.

use sched_core::Timestamp;
use sched_core::calendar::CalendarSpec;
use sched_core::limits::CALENDAR_ENTRIES_MAX;
use sched_core::schedule::{Interval, Zones, day_bounds};

use super::event::SkippedEntry;
use super::times::{DAY_MS, epoch_day};

/// Maximum number of consecutive days stored one by one. Longer ranges are stored as a single
/// interval.
const CONSECUTIVE_DAYS_MAX: i32 = 100;

/// Decides whether events close or open a calendar. Tasks do not run while their calendar is
/// closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventEffect {
    /// The calendar is closed during the events, as for holidays.
    Close,
    /// The calendar is open only during the events, as for maintenance windows or on-call shifts.
    Open,
}

/// The times of a file's events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Events {
    /// IANA name of the time zone for all-day events.
    pub zone: String,
    /// Whether days or local times are in UTC because neither the caller nor the file names a zone.
    pub assumes_utc: bool,
    /// Number of events that pass the filters and are not cancelled, including unreadable ones.
    pub count: usize,
    /// Entries that could not be read, in the order of the file.
    pub left_out: Vec<SkippedEntry>,

    /// Ranges of all-day events: the first day, and the day after the last.
    pub(super) days: Vec<(i32, i32)>,
    pub(super) intervals: Vec<Interval>,
    /// `from` and `until` are the period that was asked for, as in [`Options`](super::Options).
    pub(super) from: Timestamp,
    pub(super) until: Timestamp,
}

/// The times of all events, in the two forms that a calendar stores.
struct EventTimes {
    /// Whole days, counted from 1970-01-01.
    days: Vec<i32>,
    intervals: Vec<Interval>,
}

impl Events {
    /// Builds a calendar from the events, and leaves its description empty. The calendar is always
    /// open during the intervals in `open`, regardless of the events.
    ///
    /// # Errors
    ///
    /// Fails if the time zone is unknown, or if there are more closed days and intervals than a
    /// calendar can hold.
    pub fn to_calendar(
        &self,
        effect: EventEffect,
        open: &[Interval],
        zones: &dyn Zones,
    ) -> Result<CalendarSpec, String> {
        let EventTimes { days, mut intervals } = self.event_times(effect, open, zones)?;

        let closed = match effect {
            EventEffect::Close => {
                let event_intervals = merge_intervals(intervals);
                let open_intervals = merge_intervals(open.to_vec());
                subtract_intervals(&event_intervals, &open_intervals)
            }
            EventEffect::Open => {
                intervals.extend_from_slice(open);
                let whole_range = Interval { from: self.from, to: self.until };
                subtract_intervals(&[whole_range], &merge_intervals(intervals))
            }
        };
        let closed = closed.into_iter().map(|interval| self.clamp_interval(interval)).collect();

        let calendar = CalendarSpec::new(String::new(), self.zone.clone(), days, closed);
        let entries = calendar.entry_count();
        if entries > CALENDAR_ENTRIES_MAX {
            return Err(self.too_many_entries_message(entries));
        }
        Ok(calendar)
    }

    /// Decides for each all-day event whether it is stored as days or as an interval.
    fn event_times(
        &self,
        effect: EventEffect,
        open: &[Interval],
        zones: &dyn Zones,
    ) -> Result<EventTimes, String> {
        let bounds_of =
            |days: &[i32]| day_bounds(days, &self.zone, zones).map_err(|error| error.to_string());

        // A range of days is stored as an interval if `effect` is `Open` or the range is long.
        // `edge_days` holds the first and the last day of each such range.
        let mut single_days = Vec::new();
        let mut edge_days = Vec::new();
        for (first, end) in self.day_ranges() {
            if effect == EventEffect::Open || end - first > CONSECUTIVE_DAYS_MAX {
                edge_days.extend([first, end - 1]);
            } else {
                single_days.extend(first..end);
            }

            let entries = single_days.len() + edge_days.len() / 2;
            if entries > CALENDAR_ENTRIES_MAX {
                return Err(self.too_many_entries_message(entries));
            }
        }

        let mut intervals = self.intervals.clone();
        for &[(from, _), (_, to)] in bounds_of(&edge_days)?.as_chunks().0 {
            intervals.push(Interval { from, to });
        }

        // A single day is stored as an interval if it overlaps an interval in `open`.
        let mut days = Vec::with_capacity(single_days.len());
        for (day, (from, to)) in single_days.iter().zip(bounds_of(&single_days)?) {
            if open.iter().any(|open| open.from < to && from < open.to) {
                intervals.push(Interval { from, to });
            } else {
                days.push(*day);
            }
        }

        Ok(EventTimes { days, intervals })
    }

    /// Merges overlapping and adjacent ranges of days, and drops past days. Returns each range as
    /// `(first, end)`, where `end` is exclusive.
    fn day_ranges(&self) -> Vec<(i32, i32)> {
        // Keep yesterday (in UTC) too, because that day may not have ended yet in the calendar's
        // time zone.
        let earliest = epoch_day(self.from.plus_millis(-DAY_MS));
        let mut days: Vec<(i32, i32)> =
            self.days.iter().map(|(first, end)| (*first.max(&earliest), *end)).collect();
        days.sort_unstable();

        let mut merged: Vec<(i32, i32)> = Vec::new();
        for (first, end) in days.into_iter().filter(|(first, end)| first < end) {
            match merged.last_mut() {
                Some((_, last)) if *last >= first => *last = end.max(*last),
                _ => merged.push((first, end)),
            }
        }
        merged
    }

    /// Trims `interval`, removing the parts that lie in the past or outside the cluster's supported
    /// range of years.
    fn clamp_interval(&self, interval: Interval) -> Interval {
        Interval {
            from: interval.from.max(self.from).max(Timestamp::MIN.plus_millis(1)),
            to: interval.to.min(Timestamp::MAX.plus_millis(-1)),
        }
    }

    fn too_many_entries_message(&self, entries: usize) -> String {
        format!(
            "{entries} or more days and intervals from {} to {}, at most {CALENDAR_ENTRIES_MAX} \
             in one calendar; choose fewer events, an earlier end, or several calendars: a task \
             may name several",
            self.from, self.until
        )
    }
}

/// Sorts intervals and merges overlapping or adjacent intervals, in the same way as a stored
/// calendar does.
fn merge_intervals(intervals: Vec<Interval>) -> Vec<Interval> {
    CalendarSpec::new(String::new(), String::new(), Vec::new(), intervals).intervals
}

/// Returns the intervals in `closed` minus the intervals in `open`. Both lists must already be
/// sorted and merged.
fn subtract_intervals(closed: &[Interval], open: &[Interval]) -> Vec<Interval> {
    let mut remaining = Vec::new();
    for interval in closed {
        let mut from = interval.from;
        let next = open.partition_point(|gap| gap.to <= interval.from);
        for gap in open[next..].iter().take_while(|gap| gap.from < interval.to) {
            // This interval is empty if `gap` begins before `from`. That is harmless, because
            // `CalendarSpec::new` drops empty intervals later.
            remaining.push(Interval { from, to: gap.from });
            from = gap.to;
        }
        remaining.push(Interval { from, to: interval.to });
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_times_are_cut_out_of_closed_ones() {
        let interval = |(from, to): (i64, i64)| Interval {
            from: Timestamp::from_millis(from),
            to: Timestamp::from_millis(to),
        };
        let intervals = |pairs: &[(i64, i64)]| -> Vec<Interval> {
            pairs.iter().copied().map(interval).collect()
        };

        for (closed, open, expected) in [
            (&[(10, 20), (30, 40)][..], &[][..], &[(10, 20), (30, 40)][..]),
            (
                &[(10, 20), (30, 40)],
                &[(0, 12), (15, 16), (18, 35)],
                &[(12, 15), (16, 18), (35, 40)],
            ),
            (&[(10, 20)], &[(10, 20)], &[]),
            (&[(10, 20)], &[(0, 5), (20, 30)], &[(10, 20)]),
            (&[(10, 20)], &[(0, 99)], &[]),
        ] {
            let left = merge_intervals(subtract_intervals(&intervals(closed), &intervals(open)));
            assert_eq!(left, intervals(expected), "{closed:?} without {open:?}");
        }
    }
}
