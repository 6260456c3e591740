//! The days of a year that the BY-parts of an RRULE select.
//!
//! They are the same days as in python-dateutil, with two exceptions that follow RFC 5545:
//!
//! - BYDAY with and without ordinals (`MO,2TU`) selects days that match either. python-dateutil
//!   requires both and finds nothing.
//! - BYWEEKNO counts 1 January 2022 as week 52 of 2021. python-dateutil counts it as week 53, which
//!   2021 does not have.

use std::collections::BTreeSet;
use std::ops::Range;

use rrule::Frequency;

use super::civil;
use super::days::{DaySet, YearKind};
use super::parts::RruleParts;

/// Returns the days in a year of the given kind that match all of the rule's day filters (BYMONTH,
/// BYDAY and so on). BYEASTER is not applied here.
pub(super) fn matching_days(parts: &RruleParts, kind: YearKind) -> DaySet {
    let nth_weekdays: BTreeSet<_> = parts.nth_weekdays.iter().copied().collect();
    let starts = civil::month_starts(kind.leap);
    let year_end = kind.day_count();
    let is_selected_month = |month: &usize| parts.months == 0 || parts.months & (1 << *month) != 0;

    // The ordinal of a BYDAY value, such as `2MO`, counts within the month, or within the year for
    // a YEARLY rule without BYMONTH.
    let counts_in_year = parts.freq == Frequency::Yearly && parts.months == 0;

    let mut days = DaySet::default();
    for month in (1..=12usize).filter(is_selected_month) {
        let first = i64::from(starts[month - 1]);
        let end = i64::from(starts[month]);
        let ordinal_period = if counts_in_year { 0..year_end } else { first..end };

        for day in first..end {
            let matches_all = matches_month_day(parts, day, first..end)
                && matches_weekday(parts.weekdays, &nth_weekdays, kind, day, &ordinal_period)
                && allows(&parts.year_days, || [day + 1, day - year_end])
                && allows(&parts.week_numbers, || week_numbers(day, kind, parts.week_start));
            if matches_all {
                days.insert(day);
            }
        }
    }
    days
}

/// Whether BYMONTHDAY allows `day`, which lies in `month`. Both are given as days of the year.
fn matches_month_day(parts: &RruleParts, day: i64, month: Range<i64>) -> bool {
    if parts.month_days == 0 && parts.month_days_back == 0 {
        return true;
    }

    let from_start = day - month.start + 1;
    let from_end = month.end - day;
    parts.month_days & (1 << from_start) != 0 || parts.month_days_back & (1 << from_end) != 0
}

/// Whether BYDAY allows `day`. `weekdays` is the mask of the values without an ordinal. The
/// ordinals in `nth_weekdays` count within `period`.
fn matches_weekday(
    weekdays: u8,
    nth_weekdays: &BTreeSet<(i16, u8)>,
    kind: YearKind,
    day: i64,
    period: &Range<i64>,
) -> bool {
    let weekday = kind.weekday(day);
    if weekdays & (1 << weekday) != 0 {
        return true;
    }
    if nth_weekdays.is_empty() {
        // A rule without BYDAY allows every day.
        return weekdays == 0;
    }

    let ordinal_from_start = (day - period.start) / 7 + 1;
    let ordinal_from_end = (day - period.end).div_euclid(7);
    nth_weekdays.contains(&(ordinal_from_start as i16, weekday))
        || nth_weekdays.contains(&(ordinal_from_end as i16, weekday))
}

/// Whether a sorted list, such as BYYEARDAY, allows a day or a week. An empty list allows all.
/// `numbers` returns the position of the day or week, counted from the start and from the end of
/// the year.
fn allows(list: &[i16], numbers: impl FnOnce() -> [i64; 2]) -> bool {
    let is_listed = |number: &i64| list.binary_search(&(*number as i16)).is_ok();
    list.is_empty() || numbers().iter().any(is_listed)
}

/// Returns the number of a day's week from the start of the year, and its negative number from the
/// end.
fn week_numbers(day: i64, kind: YearKind, week_start: u8) -> [i64; 2] {
    // Week 1 is the week that contains 4 January.
    let start_of_week_1 = |jan1: i64| {
        let jan4 = jan1 + 3;
        let days_into_week = (kind.weekday(jan4) + 7 - week_start) % 7;
        jan4 - i64::from(days_into_week)
    };
    let previous_start = start_of_week_1(-civil::year_length(kind.after_leap));
    let start = start_of_week_1(0);
    let next_start = start_of_week_1(kind.day_count());

    if day < start {
        // The day belongs to the last week of the previous year.
        [(start - previous_start) / 7, -1]
    } else if day < next_start {
        [(day - start) / 7 + 1, (day - next_start).div_euclid(7)]
    } else {
        // As in python-dateutil, no negative number selects week 1 of the next year.
        [1, 1]
    }
}
