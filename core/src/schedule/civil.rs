//! Days, years and Easter of the proleptic Gregorian calendar, as integers.
//!
//! A *day* is a number of days since 1970-01-01; a *local second* is a number of seconds since
//! 1970-01-01T00:00:00 on a zone's local clock.

use crate::time::Timestamp;

/// Seconds in a day.
pub(super) const DAY_S: i64 = 86_400;

/// The last day of year 9999: searches end here.
pub(super) const LAST_DAY: i64 = 2_932_896;

/// The first day of year 1.
pub(super) const FIRST_DAY: i64 = -719_162;

/// Days in 400 years, after which the pattern of leap years repeats.
const DAYS_PER_400_YEARS: i64 = 146_097;

/// Days before each month of a common year and of a leap year; the last entry is the length of the
/// year.
const MONTH_STARTS: [[u16; 13]; 2] = [
    [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365],
    [0, 31, 60, 91, 121, 152, 182, 213, 244, 274, 305, 335, 366],
];

/// Returns the weekday (Monday is 0).
pub(super) fn weekday_from_day(day: i64) -> u8 {
    // Add 3 because 1970-01-01 was a Thursday. The cast is safe, because the remainder is below 7.
    (day + 3).rem_euclid(7) as u8
}

/// Whether the year has 366 days.
pub(super) fn is_leap(year: i64) -> bool {
    (year % 4 == 0 && year % 100 != 0) || year % 400 == 0
}

/// Returns the number of days in a leap year or a common year.
pub(super) fn year_length(leap: bool) -> i64 {
    if leap { 366 } else { 365 }
}

/// Returns the day of the year on which each month starts. A 13th entry holds the number of days in
/// the year.
pub(super) fn month_starts(leap: bool) -> &'static [u16; 13] {
    &MONTH_STARTS[usize::from(leap)]
}

/// Returns 1 January of `year`, in days since 1970-01-01.
pub(super) fn year_start(year: i64) -> i64 {
    let past_years = year - 1;
    let leap_days =
        past_years.div_euclid(4) - past_years.div_euclid(100) + past_years.div_euclid(400);
    FIRST_DAY + past_years * 365 + leap_days
}

/// Returns the first day of `month`, which is a number of months since January of year 0.
pub(super) fn month_start(month: i64) -> i64 {
    let year = month.div_euclid(12);
    // The index is in range, because the remainder is below 12.
    let month_index = month.rem_euclid(12) as usize;
    let day_of_year = month_starts(is_leap(year))[month_index];
    year_start(year) + i64::from(day_of_year)
}

/// Returns the year that contains a day.
pub(super) fn year_from_day(day: i64) -> i64 {
    // Estimate the year from the average length of a year. The estimate is off by one year at most.
    let cycles = (day - FIRST_DAY).div_euclid(DAYS_PER_400_YEARS);
    let day_of_cycle = (day - FIRST_DAY).rem_euclid(DAYS_PER_400_YEARS);
    let year = cycles * 400 + day_of_cycle * 400 / DAYS_PER_400_YEARS + 1;

    if year_start(year) > day {
        year - 1
    } else if year_start(year + 1) <= day {
        year + 1
    } else {
        year
    }
}

/// Returns the month that contains `day`, as a number of months since January of year 0.
pub(super) fn month_from_day(day: i64) -> i64 {
    let (year, month, _) = date_from_day(day);
    year * 12 + i64::from(month) - 1
}

/// Returns the year, the month (1 to 12) and the day of the month (1 to 31) of a day.
pub(super) fn date_from_day(day: i64) -> (i64, u8, u8) {
    let year = year_from_day(day);
    let day_of_year = day - year_start(year);
    let starts = month_starts(is_leap(year));

    let mut month = 12;
    while i64::from(starts[month - 1]) > day_of_year {
        month -= 1;
    }
    let day_of_month = day_of_year - i64::from(starts[month - 1]) + 1;

    // The casts are safe, because the month is at most 12 and the day at most 31.
    (year, month as u8, day_of_month as u8)
}

/// Returns the day of Western Easter Sunday.
pub(super) fn easter(year: i64) -> i64 {
    // This is the well-known "anonymous Gregorian algorithm" for the date of Easter.
    let golden = year % 19;
    let century = year / 100;
    let epact = (century - century / 4 - (8 * century + 13) / 25 + 19 * golden + 15).rem_euclid(30);
    let correction =
        epact - (epact / 28) * (1 - (epact / 28) * (29 / (epact + 1)) * ((21 - golden) / 11));
    let weekday = (year + year / 4 + correction + 2 - century + century / 4).rem_euclid(7);
    let days_after_march_28 = correction - weekday;

    let starts = month_starts(is_leap(year));
    let march_28 = year_start(year) + i64::from(starts[2]) + 27;
    march_28 + days_after_march_28
}

/// Returns the whole seconds since the epoch, rounded down.
pub fn to_unix_seconds(at: Timestamp) -> i64 {
    at.as_millis().div_euclid(1000)
}

/// Returns the instant that is this many seconds after the epoch.
pub fn from_unix_seconds(seconds: i64) -> Timestamp {
    Timestamp::from_millis(seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use chrono::Datelike as _;

    use super::*;

    #[test]
    fn agrees_with_chrono_on_every_day() {
        let epoch = chrono::NaiveDate::from_ymd_opt(1970, 1, 1).expect("a date");
        for day in (FIRST_DAY..=LAST_DAY).step_by(7).chain(-1000..40_000) {
            let date = epoch + chrono::Duration::days(day);
            let year = year_from_day(day);
            assert_eq!(year, i64::from(date.year()), "{date}");
            assert_eq!(
                u32::from(weekday_from_day(day)),
                date.weekday().num_days_from_monday(),
                "{date}"
            );

            let (_, month, dom) = date_from_day(day);
            assert_eq!((u32::from(month), u32::from(dom)), (date.month(), date.day()), "{date}");
            assert_eq!(month_from_day(day), year * 12 + i64::from(month) - 1);
            assert!(
                month_start(month_from_day(day)) <= day
                    && day < month_start(month_from_day(day) + 1)
            );
        }

        assert_eq!([FIRST_DAY, LAST_DAY, LAST_DAY + 1].map(year_from_day), [1, 9999, 10_000]);
    }

    #[test]
    fn easter_matches_published_dates() {
        for (year, month, day) in [
            (1818, 3, 22),
            (1943, 4, 25),
            (1954, 4, 18),
            (1981, 4, 19),
            (2000, 4, 23),
            (2008, 3, 23),
            (2019, 4, 21),
            (2024, 3, 31),
            (2025, 4, 20),
            (2026, 4, 5),
            (2038, 4, 25),
            (2285, 3, 22),
        ] {
            assert_eq!(date_from_day(easter(year)), (year, month, day), "{year}");
        }
    }
}
