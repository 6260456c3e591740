//! Numbers, days and times in plain English, for [`explain`](super::explain()).

use super::civil::{self, DAY_S};
use super::cron::range_bits;
use super::times::{ALL_HOURS, ALL_MINUTES_OR_SECONDS, TimesOfDay};
use crate::time::Timestamp;

/// Names of the weekdays, from Monday.
pub(super) const WEEKDAYS: [&str; 7] =
    ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// Names of the months, from January.
pub(super) const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

/// Monday to Friday.
const WORKDAYS: u8 = 0b1_1111;

/// Saturday and Sunday.
const WEEKEND: u8 = 0b110_0000;

/// Largest number of times of day to list one by one.
const LISTED_TIMES_MAX: u64 = 6;

/// Mask of seconds that selects only second 0.
const ONLY_SECOND_ZERO: u64 = 1;

/// Joins items into an English list such as `a, b and c`. `conjunction` precedes the last item.
pub(super) fn format_list(items: &[String], conjunction: &str) -> String {
    match items {
        [] => String::new(),
        [item] => item.clone(),
        [first_items @ .., last] => format!("{} {conjunction} {last}", first_items.join(", ")),
    }
}

/// Formats a number as an ordinal, such as `1st`, `2nd` or `11th`. Negative numbers count from the
/// end: `last`, `2nd last`.
pub(super) fn format_ordinal(n: i64) -> String {
    if n == -1 {
        return "last".to_owned();
    }

    let size = n.unsigned_abs();
    let ending = match (size % 10, size % 100) {
        (_, 11..=13) => "th",
        (1, _) => "st",
        (2, _) => "nd",
        (3, _) => "rd",
        _ => "th",
    };
    let from_end = if n < 0 { " last" } else { "" };
    format!("{size}{ending}{from_end}")
}

/// Returns the positions of the set bits, in ascending order.
pub(super) fn set_bits(mask: u64) -> impl Iterator<Item = u32> {
    (0..u64::BITS).filter(move |bit| (mask >> *bit) & 1 == 1)
}

/// Returns the `name` of each set bit. Three or more consecutive bits are written as one range: the
/// first name, `separator`, and the last name.
pub fn bit_ranges(bits: u64, separator: &str, name: impl Fn(u32) -> String) -> Vec<String> {
    let mut items = Vec::new();
    let mut rest = bits;
    while rest != 0 {
        let first = rest.trailing_zeros();
        let length = (rest >> first).trailing_ones();
        let end = first + length;

        if length >= 3 {
            items.push(format!("{}{separator}{}", name(first), name(end - 1)));
        } else {
            items.extend((first..end).map(&name));
        }

        // Clear the bits below `end`.
        rest = if end > 63 { 0 } else { (rest >> end) << end };
    }
    items
}

/// Formats the set bits as `1, 3 to 5 and 9`.
fn format_bit_ranges(bits: u64, name: impl Fn(u32) -> String) -> String {
    format_list(&bit_ranges(bits, " to ", name), "and")
}

/// Formats a unit with its selected values, for example `minute 5` or `minutes 0 and 30`.
pub(super) fn format_unit_values(unit: &str, bits: u64) -> String {
    let plural = if bits.count_ones() == 1 { "" } else { "s" };
    let values = format_bit_ranges(bits, |n| n.to_string());
    format!("{unit}{plural} {values}")
}

/// Formats the weekdays that are set in `mask`. Bit 0 is Monday.
pub(super) fn format_weekdays(mask: u8) -> String {
    match mask {
        WORKDAYS => "weekdays".to_owned(),
        WEEKEND => "weekends".to_owned(),
        _ => format_bit_ranges(u64::from(mask), |day| WEEKDAYS[day as usize].to_owned()),
    }
}

/// Formats the months of a mask; bit 1 is January.
pub(super) fn format_months(mask: u16) -> String {
    format_bit_ranges(u64::from(mask), |month| MONTHS[month as usize - 1].to_owned())
}

/// Formats `every minute` or `every 5 minutes`.
pub(super) fn format_interval(interval: i64, unit: &str) -> String {
    match interval {
        1 => format!("every {unit}"),
        n => format!("every {n} {unit}s"),
    }
}

/// Returns n if `mask` contains exactly the multiples of n from 0 to 59, and n divides 60. For
/// example, a mask with 0, 15, 30 and 45 gives 15.
fn uniform_step(mask: u64) -> Option<u8> {
    (1..=30).find(|n| 60 % n == 0 && range_bits(0, 59, *n) == mask)
}

/// Formats times of day: `at 02:30`, `every 15 minutes in hours 9 to 17`.
pub(super) fn format_times(times: TimesOfDay) -> String {
    let TimesOfDay { hours, minutes, seconds } = times;
    if hours == ALL_HOURS {
        let within_hour = format_minutes_and_seconds(minutes, seconds);
        if has_uniform_step(times) {
            return within_hour;
        }
        return format!("every hour {within_hour}");
    }

    if is_listed(times) {
        let clock_times = format_each_time(times);
        return format!("at {}", format_list(&clock_times, "and"));
    }

    let within_hour = format_minutes_and_seconds(minutes, seconds);
    let hour_values = format_unit_values("hour", u64::from(hours));
    format!("{within_hour} in {hour_values}")
}

/// Formats each time in the set, such as `02:30`. The seconds are omitted if they are all 0.
fn format_each_time(times: TimesOfDay) -> Vec<String> {
    let mut clock_times = Vec::new();
    for hour in set_bits(u64::from(times.hours)) {
        for minute in set_bits(times.minutes) {
            for second in set_bits(times.seconds) {
                clock_times.push(match times.seconds {
                    ONLY_SECOND_ZERO => format!("{hour:02}:{minute:02}"),
                    _ => format!("{hour:02}:{minute:02}:{second:02}"),
                });
            }
        }
    }
    clock_times
}

/// Whether [`format_times`] gives an interval, as in `every 15 minutes`, and not single times.
pub(super) fn is_interval(times: TimesOfDay) -> bool {
    times.hours == ALL_HOURS || (!is_listed(times) && has_uniform_step(times))
}

/// Whether the times are few enough to list each of them.
fn is_listed(times: TimesOfDay) -> bool {
    times.len() <= LISTED_TIMES_MAX
}

/// Whether the minutes or the seconds are evenly spaced.
fn has_uniform_step(times: TimesOfDay) -> bool {
    uniform_step(times.minutes).is_some() || uniform_step(times.seconds).is_some()
}

/// Describes the minutes and seconds at which a schedule runs within an hour. Both arguments are
/// bit masks.
fn format_minutes_and_seconds(minutes: u64, seconds: u64) -> String {
    let minute_values = || format_unit_values("minute", minutes);
    let second_values = || format_unit_values("second", seconds);

    if let Some(step) = uniform_step(seconds) {
        let interval = format_interval(i64::from(step), "second");
        if minutes == ALL_MINUTES_OR_SECONDS {
            return interval;
        }
        return format!("{interval} in {}", minute_values());
    }

    if let Some(step) = uniform_step(minutes) {
        let interval = format_interval(i64::from(step), "minute");
        if seconds == ONLY_SECOND_ZERO {
            return interval;
        }
        return format!("{interval} at {}", second_values());
    }

    if seconds == ONLY_SECOND_ZERO {
        return format!("at {}", minute_values());
    }
    format!("at {}, {}", minute_values(), second_values())
}

/// Formats the date part of `local`, a local time in seconds since 1970.
pub(super) fn format_date(local: i64) -> String {
    let (year, month, day) = civil::date_from_day(local.div_euclid(DAY_S));
    format!("{year:04}-{month:02}-{day:02}")
}

/// Formats the time of day in `local`, a local time in seconds since 1970. The seconds are omitted
/// if they are 0.
pub(super) fn format_time(local: i64) -> String {
    let second_of_day = local.rem_euclid(DAY_S);
    let hour = second_of_day / 3600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;

    match second {
        0 => format!("{hour:02}:{minute:02}"),
        _ => format!("{hour:02}:{minute:02}:{second:02}"),
    }
}

/// Formats an instant, without milliseconds if they are 0.
pub fn format_instant(at: Timestamp) -> String {
    at.to_string().replace(".000Z", "Z")
}
