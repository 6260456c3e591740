//! Reproduces how APScheduler's `CronTrigger` finds its next run time, including a flaw that loses
//! runs after the clock is set forward.
//!
//! The search matches the time part by part, from the year to the second. To advance to the next
//! day, for example, it computes the difference between two local times and adds it to an instant.
//! If the clock is set forward in between, the search overshoots by the same amount, and never
//! checks the times that it jumped over.

use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use sched_core::Timestamp;
use sched_core::schedule::{from_unix_seconds, to_unix_seconds};

use crate::clock::{is_repeated_local_time, to_jiff_timestamp};
use crate::fields::Fields;

/// Maximum number of steps in one search. Without this limit, the search would continue to the last
/// supported date if the trigger never matches.
const SEARCH_STEPS_MAX: usize = 20_000;

/// Index of the weekday among the fields that the search checks. The weekday is checked after the
/// day and before the hour.
const WEEKDAY_POSITION: usize = 3;
/// Number of fields that the search checks: the six parts of a time, and the weekday.
const FIELD_COUNT: usize = 7;

/// The times that an APScheduler `CronTrigger` matches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Trigger {
    pub(crate) fields: Fields,
    /// Whether the last day of the month matches.
    pub(crate) last_day: bool,
}

/// A local time. It may not exist in its time zone, because a clock change can skip it.
#[derive(Clone, Copy)]
struct LocalTime {
    /// Year, month, day, hour, minute and second.
    parts: [i64; 6],
    /// Whether this is the second occurrence of a local time that repeats when the clock is set
    /// back.
    again: bool,
}

impl LocalTime {
    fn from_instant(zone: &TimeZone, at: i64) -> Self {
        let local = zone.to_datetime(to_jiff_timestamp(at));
        Self {
            parts: [
                local.year().into(),
                local.month().into(),
                local.day().into(),
                local.hour().into(),
                local.minute().into(),
                local.second().into(),
            ],
            again: is_repeated_local_time(zone, from_unix_seconds(at)),
        }
    }

    fn to_datetime(self) -> Option<DateTime> {
        let [year, month, day, hour, minute, second] = self.parts;
        // The casts to `i8` cannot overflow, because every part except the year is below 60.
        let date =
            jiff::civil::Date::new(i16::try_from(year).ok()?, month as i8, day as i8).ok()?;
        Some(date.at(hour as i8, minute as i8, second as i8, 0))
    }

    /// Converts the local time to Unix seconds. A time that a clock change skips uses the UTC
    /// offset from before the change.
    fn to_instant(self, zone: &TimeZone) -> Option<i64> {
        let local = self.to_datetime()?;
        let offset = match zone.to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => offset,
            AmbiguousOffset::Gap { after, .. } | AmbiguousOffset::Fold { after, .. }
                if self.again =>
            {
                after
            }
            AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. } => before,
        };
        Some(offset.to_timestamp(local).ok()?.as_second())
    }

    fn days_in_month(&self) -> i64 {
        self.to_datetime().map_or(31, |local| local.date().days_in_month().into())
    }

    /// Sets one part, and resets all smaller parts to their minimum.
    fn with_part(mut self, part: usize, value: i64) -> Self {
        self.parts[part] = value;
        self.parts[part + 1..].copy_from_slice(&[1, 1, 1, 0, 0, 0][part + 1..]);
        self
    }

    /// Increments one part of the time, with carry. Also returns the index of the part that
    /// increased. For example, incrementing the month December increases the year.
    fn increment_part(self, part: usize) -> (Self, usize) {
        let most = [i64::MAX, 12, self.days_in_month(), 23, 59, 59];
        let part = (0..=part).rev().find(|part| self.parts[*part] < most[*part]).unwrap_or(0);
        (self.with_part(part, self.parts[part] + 1), part)
    }

    /// Advances this time towards `to` as APScheduler does: computes the wall-clock difference
    /// between `self` and `to`, and lets that much real time pass. If a clock change lies in
    /// between, the result differs from `to`.
    fn advance_to(&self, zone: &TimeZone, to: &LocalTime) -> Option<LocalTime> {
        let utc = |reading: &LocalTime| {
            Some(Offset::UTC.to_timestamp(reading.to_datetime()?).ok()?.as_second())
        };
        Some(LocalTime::from_instant(zone, self.to_instant(zone)? + utc(to)? - utc(self)?))
    }
}

impl Trigger {
    /// Returns the first run after an instant.
    pub(crate) fn next_after(&self, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
        let mut at = LocalTime::from_instant(zone, to_unix_seconds(after) + 1);
        let mut position = 0;
        for _ in 0..SEARCH_STEPS_MAX {
            if position == FIELD_COUNT {
                return at.to_instant(zone).map(from_unix_seconds);
            }
            let part = if position < WEEKDAY_POSITION { position } else { position - 1 };
            let found = match position {
                WEEKDAY_POSITION => {
                    let weekday = at.to_datetime()?.weekday().to_sunday_zero_offset();
                    (self.fields.weekdays.numbers >> weekday & 1 == 1).then_some(at.parts[part])
                }
                _ => self.next_matching_value(part, &at),
            };
            if let Some(value) = found {
                if value != at.parts[part] {
                    at = at.with_part(part, value);
                }
                position += 1;
                continue;
            }
            let (next, reached) =
                at.increment_part(if position == WEEKDAY_POSITION { part } else { part - 1 });
            at = at.advance_to(zone, &next)?;
            position = if reached < WEEKDAY_POSITION { reached } else { reached + 1 };
        }
        None
    }

    /// Returns the next value of one date or time component that matches the trigger. `part`
    /// selects the component, such as the month or the hour. The search starts at the component's
    /// value in `at`, inclusive.
    fn next_matching_value(&self, part: usize, at: &LocalTime) -> Option<i64> {
        let last = at.days_in_month();
        let numbers = match part {
            0 => return Some(at.parts[0]),
            1 => self.fields.months.numbers,
            2 => {
                self.fields.days.numbers & ((1 << (last + 1)) - 1)
                    | u64::from(self.last_day) << last
            }
            3 => self.fields.hours.numbers,
            4 => self.fields.minutes.numbers,
            _ => 1,
        };
        let rest = numbers >> at.parts[part] << at.parts[part];
        (rest != 0).then(|| rest.trailing_zeros().into())
    }
}
