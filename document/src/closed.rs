//! Parses the days and intervals that users enter for calendars. A calendar lists *closed* times,
//! in which the tasks that use it do not run.
//!
//! `sched-core`, not this module, decides which occurrences a calendar blocks.

use std::ops::RangeInclusive;

use jiff::tz::TimeZone;
use sched_core::schedule::{Interval, Zones, day_bounds};
use sched_proto::show::parse_epoch_day;

use crate::parse_instant;

/// Maximum number of days in a range. This is more than a calendar can hold. The limit only keeps a
/// mistyped range from using too much memory.
const RANGE_DAYS_MAX: i32 = 10_000;

/// Parses a single day, or a range such as `2027-12-24..2027-12-26`. The result is in days since
/// 1970-01-01.
///
/// # Errors
/// The error describes the problem and gives an example.
pub fn parse_day_range(text: &str) -> Result<RangeInclusive<i32>, String> {
    let invalid = |reason: &str| format!("{text:?} {reason}");

    let parse_day = |day: &str| {
        parse_epoch_day(day.trim()).ok_or_else(|| {
            invalid("is not a day; expected for example 2027-01-01, or 2027-12-24..2027-12-26")
        })
    };
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let first = parse_day(first)?;
    let last = parse_day(last)?;

    if first > last {
        return Err(invalid("ends before it begins; expected for example 2027-12-24..2027-12-26"));
    }
    if last - first >= RANGE_DAYS_MAX {
        return Err(invalid(
            "is longer than a calendar may be; expected for example 2027-12-24..2027-12-26",
        ));
    }

    Ok(first..=last)
}

/// Reads an interval, `FROM/TO`. Local times are in `zone`.
///
/// # Errors
/// The error describes the problem and gives an example.
pub fn parse_interval(text: &str, zone: &TimeZone) -> Result<Interval, String> {
    let invalid = |reason: &str| {
        format!("{text:?} {reason}; expected for example 2027-03-01T18:00:00Z/2027-03-02T06:00:00Z")
    };
    let parse_bound = |bound: &str| {
        parse_instant(bound, Some(zone))
            .map_err(|error| invalid(&format!("does not read: {error}")))
    };

    let (from, to) = text.split_once('/').ok_or_else(|| invalid("is not FROM/TO"))?;
    let from = parse_bound(from)?;
    let to = parse_bound(to)?;

    if from >= to {
        return Err(invalid("ends before it begins"));
    }
    Ok(Interval { from, to })
}

/// Parses the days and intervals in which tasks may run even if the calendar's source file blocks
/// them.
///
/// # Errors
/// Fails if a string is neither a day range nor an interval, or if the time zone is unknown.
pub fn parse_open_times(
    texts: &[String],
    zone: &str,
    zones: &dyn Zones,
) -> Result<Vec<Interval>, String> {
    let time_zone = zones.zone(zone).ok_or_else(|| format!("{zone:?} is not a known time zone"))?;

    let mut intervals = Vec::new();
    for text in texts {
        if text.contains('/') {
            intervals.push(parse_interval(text, &time_zone)?);
            continue;
        }

        let days: Vec<i32> = parse_day_range(text)?.collect();
        let bounds = day_bounds(&days, zone, zones).map_err(|error| error.to_string())?;
        intervals.extend(bounds.into_iter().map(|(from, to)| Interval { from, to }));
    }
    Ok(intervals)
}
