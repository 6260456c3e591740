//! The days of a year that the BY-parts of an RRULE select.
//!
//! They are the same days as in python-dateutil, with two exceptions that follow RFC 5545:
//!
//! - BYDAY with and without ordinals (`MO,2TU`) selects days that match either. python-dateutil
//!   requires both and finds nothing.
//! - BYWEEKNO counts 1 January 2022 as week 52 of 2021. python-dateutil counts it as week 53, which
//!   2021 does not have.

use std::collections::BTreeSet;

use rrule::Frequency;

use super::civil;
use super::days::{DaySet, YearKind};
use super::parts::RruleParts;

/// Returns the days in a year of the given kind that match all of the rule's day filters (BYMONTH,
/// BYDAY and so on). BYEASTER is not applied here.
pub(super) fn matching_days(parts: &RruleParts, kind: YearKind) -> DaySet {
    let nth_weekdays: BTreeSet<_> = parts.nth_weekdays.iter().copied().collect();
    // The ordinal of a BYDAY value, such as `2MO`, counts within the month, or within the year for
    // a YEARLY rule without BYMONTH.
    let counts_in_year = parts.freq == Frequency::Yearly && parts.months == 0;
    let starts = civil::month_starts(kind.leap);
    let year_end = kind.day_count();
    let mut days = DaySet::default();
    for month in (1..=12usize).filter(|month| parts.months == 0 || parts.months & (1 << month) != 0)
    {
        let first = i64::from(starts[month - 1]);
        let end = i64::from(starts[month]);
        let (from, to) = if counts_in_year { (0, year_end) } else { (first, end) };
        for day in first..end {
            let by_month_day = (parts.month_days | parts.month_days_back) == 0
                || parts.month_days & (1 << (day - first + 1)) != 0
                || parts.month_days_back & (1 << (end - day)) != 0;
            let weekday = kind.weekday(day);
            let is_nth = |nth: i64| nth_weekdays.contains(&(nth as i16, weekday));
            let by_weekday = if nth_weekdays.is_empty() {
                parts.weekdays == 0
            } else {
                is_nth((day - from) / 7 + 1) || is_nth((day - to).div_euclid(7))
            };
            if by_month_day
                && (by_weekday || parts.weekdays & (1 << weekday) != 0)
                && allows(&parts.year_days, || [day + 1, day - year_end])
                && allows(&parts.week_numbers, || week_numbers(day, kind, parts.week_start))
            {
                days.insert(day);
            }
        }
    }
    days
}

/// Whether a sorted list is empty, or has one of the two numbers of a day or week: that from the
/// start, or that from the end.
fn allows(list: &[i16], numbers: impl FnOnce() -> [i64; 2]) -> bool {
    list.is_empty() || numbers().iter().any(|number| list.binary_search(&(*number as i16)).is_ok())
}

/// Returns the number of a day's week from the start of the year, and its negative number from the
/// end.
fn week_numbers(day: i64, kind: YearKind, week_start: u8) -> [i64; 2] {
    // The days on which week 1 begins in the previous, this and the next year. Week 1 contains 4
    // January.
    let [previous, first, next] = [-365 - i64::from(kind.after_leap), 0, kind.day_count()]
        .map(|jan1| jan1 + 3 - i64::from((kind.weekday(jan1 + 3) + 7 - week_start) % 7));
    if day < first {
        [(first - previous) / 7, -1]
    } else if day < next {
        [(day - first) / 7 + 1, (day - next).div_euclid(7)]
    } else {
        // As in python-dateutil, no negative number selects week 1 of the next year.
        [1, 1]
    }
}
