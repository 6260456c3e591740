//! The days of a year that the BY-parts of an RRULE select.
//!
//! They are the same days as in python-dateutil, with two exceptions that follow RFC 5545:
//!
//! - BYDAY with and without ordinals (`MO,2TU`) selects days that match either. python-dateutil requires both and finds nothing.
//! - BYWEEKNO counts 1 January 2022 as week 52 of 2021. python-dateutil counts it as week 53, which 2021 does not have.

use super::civil;
use super::days::{DaySet, YearKind};
use super::parts::RruleParts;
use rrule::Frequency;

/// Returns the days in a year of the given kind that match all of the rule's day filters (BYMONTH, BYDAY and so on). BYEASTER is not
/// applied here.
pub(super) fn matching_days(parts: &RruleParts, kind: YearKind) -> DaySet {
    let mut days: DaySet = month_ranges(parts.months, kind).flat_map(|(first, last)| first..=last).collect();
    if parts.month_days != 0 || parts.month_days_back != 0 {
        days = days.intersection(days_by_month_day(parts, kind));
    }
    if !parts.year_days.is_empty() {
        let day = |number: &i16| i64::from(*number) + if *number > 0 { -1 } else { kind.day_count() };
        days = days.intersection(parts.year_days.iter().map(day).collect());
    }
    if !parts.week_numbers.is_empty() {
        days = days.intersection(days_by_week_number(parts, kind));
    }
    if parts.weekdays != 0 || !parts.nth_weekdays.is_empty() {
        let on_weekdays = (0..kind.day_count()).filter(|day| parts.weekdays & (1 << kind.weekday(*day)) != 0);
        days = days.intersection(days_by_nth_weekday(parts, kind).union(on_weekdays.collect()));
    }
    days
}

/// Returns the first and the last day of each month in the mask, or of all months if the mask is 0.
fn month_ranges(mask: u16, kind: YearKind) -> impl Iterator<Item = (i64, i64)> {
    let starts = civil::month_starts(kind.leap);
    (1..=12usize)
        .filter(move |month| mask == 0 || mask & (1 << month) != 0)
        .map(move |month| (i64::from(starts[month - 1]), i64::from(starts[month]) - 1))
}

fn days_by_month_day(parts: &RruleParts, kind: YearKind) -> DaySet {
    let mut days = DaySet::default();
    for (first, last) in month_ranges(0, kind) {
        for day in first..=last {
            let forward = parts.month_days & (1 << (day - first + 1)) != 0;
            let back = parts.month_days_back & (1 << (last - day + 1)) != 0;
            if forward || back {
                days.insert(day);
            }
        }
    }
    days
}

/// Returns the days selected by BYDAY values that have an ordinal, such as `2MO` (the second Monday). The ordinal counts within the month,
/// or within the year for a YEARLY rule without BYMONTH.
fn days_by_nth_weekday(parts: &RruleParts, kind: YearKind) -> DaySet {
    let mut days = DaySet::default();
    let mut mark = |first: i64, last: i64| {
        for (nth, weekday) in &parts.nth_weekdays {
            let nth = i64::from(*nth);
            let day = if nth < 0 {
                let latest = last + (nth + 1) * 7;
                latest - i64::from((kind.weekday(latest) + 7 - weekday) % 7)
            } else {
                let earliest = first + (nth - 1) * 7;
                earliest + i64::from((weekday + 7 - kind.weekday(earliest)) % 7)
            };
            if (first..=last).contains(&day) {
                days.insert(day);
            }
        }
    };
    if parts.freq == Frequency::Yearly && parts.months == 0 {
        mark(0, kind.day_count() - 1);
    } else {
        month_ranges(parts.months, kind).for_each(|(first, last)| mark(first, last));
    }
    days
}

/// The week numbering of one year. Weeks start on the weekday that the rule's WKST part names.
struct Weeks {
    /// Day of the year on which week 1 begins, or 0 if week 1 began in the previous year.
    first: i64,
    /// The day of the year on which the first full week starts. For example, this is the year's first Monday if the rule has `WKST=MO`.
    first_start: i64,
    /// Number of weeks.
    count: i64,
}

impl Weeks {
    fn new(kind: YearKind, start: u8) -> Self {
        let first_start = i64::from((7 + start - kind.jan1) % 7);
        let (first, days) = if first_start >= 4 {
            (0, kind.day_count() + i64::from((7 + kind.jan1 - start) % 7))
        } else {
            (first_start, kind.day_count() - first_start)
        };
        Self { first, first_start, count: days / 7 + days % 7 / 4 }
    }

    /// Returns the day of the year on which week `number` begins. Returns 0 for a week 1 that began in the previous year.
    fn start(&self, number: i64) -> i64 {
        let shifted = if self.first != self.first_start { 7 - self.first_start } else { 0 };
        if number > 1 { self.first + (number - 1) * 7 - shifted } else { self.first }
    }
}

/// Returns the days of the year that BYWEEKNO selects, including days in weeks that span the turn of the year.
fn days_by_week_number(parts: &RruleParts, kind: YearKind) -> DaySet {
    let mut days = DaySet::default();
    let start = parts.week_start;
    let weeks = Weeks::new(kind, start);
    let mut mark = |from: i64| {
        for day in from..from + 7 {
            if day < kind.day_count() {
                days.insert(day);
            }
            if kind.weekday(day + 1) == start {
                break;
            }
        }
    };
    let has = |number: i64| parts.week_numbers.iter().any(|n| i64::from(*n) == number);
    for number in parts.week_numbers.iter().map(|n| i64::from(*n)) {
        let number = if number < 0 { number + weeks.count + 1 } else { number };
        if (1..=weeks.count).contains(&number) {
            mark(weeks.start(number));
        }
    }
    if has(1) {
        // Week 1 of the next year can start in this year.
        mark(weeks.start(weeks.count + 1));
    }
    // The first days of this year can belong to the last week of the year before.
    if weeks.first > 0 && (has(-1) || has(weeks_in_previous_year(kind, start))) {
        (0..weeks.first).for_each(|day| days.insert(day));
    }
    days
}

/// Returns the number of weeks in the previous year.
fn weeks_in_previous_year(kind: YearKind, start: u8) -> i64 {
    let days = 365 + i64::from(kind.after_leap);
    let before = YearKind {
        jan1: kind.weekday(-days),
        leap: kind.after_leap,
        // `Weeks::new` does not read this field.
        after_leap: false,
    };
    Weeks::new(before, start).count
}
