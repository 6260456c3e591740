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

// Indexes into `LocalTime::parts`. The last part is the second.
const YEAR: usize = 0;
const MONTH: usize = 1;
const DAY: usize = 2;
const HOUR: usize = 3;
const MINUTE: usize = 4;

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
    is_second_pass: bool,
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
            is_second_pass: is_repeated_local_time(zone, from_unix_seconds(at)),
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
            AmbiguousOffset::Gap { before, after } | AmbiguousOffset::Fold { before, after } => {
                if self.is_second_pass {
                    after
                } else {
                    before
                }
            }
        };
        Some(offset.to_timestamp(local).ok()?.as_second())
    }

    fn days_in_month(&self) -> i64 {
        self.to_datetime().map_or(31, |local| local.date().days_in_month().into())
    }

    /// Sets one part, and resets all smaller parts to their minimum.
    fn with_part(mut self, part: usize, value: i64) -> Self {
        const MINIMUMS: [i64; 6] = [1, 1, 1, 0, 0, 0];

        self.parts[part] = value;
        self.parts[part + 1..].copy_from_slice(&MINIMUMS[part + 1..]);
        self
    }

    /// Increments one part of the time, with carry. Also returns the index of the part that
    /// increased. For example, incrementing the month December increases the year.
    fn increment_part(self, part: usize) -> (Self, usize) {
        let maximums = [i64::MAX, 12, self.days_in_month(), 23, 59, 59];
        let can_increase = |index: &usize| self.parts[*index] < maximums[*index];
        let increased_part = (YEAR..=part).rev().find(can_increase).unwrap_or(YEAR);

        let value = self.parts[increased_part] + 1;
        (self.with_part(increased_part, value), increased_part)
    }

    /// Advances this time towards `to` as APScheduler does: computes the wall-clock difference
    /// between `self` and `to`, and lets that much real time pass. If a clock change lies in
    /// between, the result differs from `to`.
    fn advance_to(&self, zone: &TimeZone, to: &LocalTime) -> Option<LocalTime> {
        let start = self.to_instant(zone)?;
        let difference = to.wall_clock_seconds()? - self.wall_clock_seconds()?;
        Some(LocalTime::from_instant(zone, start + difference))
    }

    /// Converts the local time to Unix seconds as if it were in UTC.
    fn wall_clock_seconds(&self) -> Option<i64> {
        let instant = Offset::UTC.to_timestamp(self.to_datetime()?).ok()?;
        Some(instant.as_second())
    }
}

impl Trigger {
    /// Returns the first run after an instant.
    ///
    /// `at` is the candidate time, and `position` is the field to check next, in the order year,
    /// month, day, weekday, hour, minute, second. If the field has a matching value at or after its
    /// current one, `at` moves there and the next field is checked. Otherwise a larger part is
    /// incremented, and the checks resume at that part. The candidate is a run once all fields
    /// match.
    pub(crate) fn next_after(&self, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
        let mut at = LocalTime::from_instant(zone, to_unix_seconds(after) + 1);
        let mut position = 0;

        for _ in 0..SEARCH_STEPS_MAX {
            if position == FIELD_COUNT {
                return at.to_instant(zone).map(from_unix_seconds);
            }

            // The weekday has no part of its own, and shares the day's part.
            let is_weekday = position == WEEKDAY_POSITION;
            let part = if position < WEEKDAY_POSITION { position } else { position - 1 };
            let matching_value = if is_weekday {
                let weekday = at.to_datetime()?.weekday().to_sunday_zero_offset();
                self.fields.weekdays.contains(weekday).then_some(at.parts[DAY])
            } else {
                self.next_matching_value(part, &at)
            };

            if let Some(value) = matching_value {
                if value != at.parts[part] {
                    at = at.with_part(part, value);
                }
                position += 1;
                continue;
            }

            // No value matches. Go to the next day if the weekday is wrong, and otherwise increment
            // the next larger part. Then check again from the part that increased.
            let larger_part = if is_weekday { DAY } else { part - 1 };
            let (next, increased_part) = at.increment_part(larger_part);
            at = at.advance_to(zone, &next)?;
            position =
                if increased_part < WEEKDAY_POSITION { increased_part } else { increased_part + 1 };
        }
        None
    }

    /// Returns the next value of one date or time component that matches the trigger. `part`
    /// selects the component, such as the month or the hour. The search starts at the component's
    /// value in `at`, inclusive.
    fn next_matching_value(&self, part: usize, at: &LocalTime) -> Option<i64> {
        let numbers = match part {
            YEAR => return Some(at.parts[YEAR]),
            MONTH => self.fields.months.numbers,
            DAY => self.matching_days(at.days_in_month()),
            HOUR => self.fields.hours.numbers,
            MINUTE => self.fields.minutes.numbers,
            // Only second 0 matches, so only bit 0 is set.
            _ => 1,
        };

        // Clear the bits below the current value.
        let current = at.parts[part];
        let remaining = (numbers >> current) << current;
        (remaining != 0).then(|| remaining.trailing_zeros().into())
    }

    /// Returns the bit set of the days that match in a month of the given length.
    fn matching_days(&self, days_in_month: i64) -> u64 {
        let existing_days = (1_u64 << (days_in_month + 1)) - 1;
        let mut days = self.fields.days.numbers & existing_days;
        if self.last_day {
            days |= 1_u64 << days_in_month;
        }
        days
    }
}
