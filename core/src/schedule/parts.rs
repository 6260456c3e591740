//! Parses RRULEs, the recurrence rules of iCalendar (RFC 5545), into their parts.
//!
//! A *part* is one `NAME=VALUE` pair, as in `FREQ=MONTHLY;INTERVAL=2;BYDAY=-1FR;BYHOUR=9`. FREQ and
//! INTERVAL say in which periods the rule occurs, here every second month. The BY-parts select the
//! days and times in each period, here the last Friday at 9. COUNT or UNTIL ends the rule. A day or
//! time that the rule leaves open is taken from its start.
//!
//! The crate `rrule` parses only the frequencies and weekdays. Its parser for whole rules (version
//! 0.14) is not used, because it rejects rules that RFC 5545 and python-dateutil allow: an INTERVAL
//! above 65535, or more than one BYEASTER value.

use jiff::civil::DateTime;
use rrule::{Frequency, NWeekday};

use super::civil::{self, DAY_S};
use super::error::{ScheduleError, check_size};
use super::times::TimesOfDay;

/// Maximum length of a rule, in bytes. This is enough to list all possible values in most parts of
/// the rule.
pub(super) const RULE_BYTES_MAX: usize = 4096;

/// Largest INTERVAL. In a SECONDLY rule, this is 68 years.
const INTERVAL_MAX: u64 = i32::MAX as u64;

/// Largest COUNT.
const COUNT_MAX: u64 = u32::MAX as u64;

/// Maximum offset from Easter, in days.
const EASTER_OFFSET_MAX: i64 = 366;

const FREQUENCIES: &str = "one of YEARLY, MONTHLY, WEEKLY, DAILY, HOURLY, MINUTELY, SECONDLY";

/// The value of an RRULE's UNTIL part, in the form in which it was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Until {
    /// A value that ends in `Z`: a UTC time, in Unix seconds.
    Instant(i64),
    /// A value without `Z`: a local time in the rule's zone, in seconds since 1970. A date without
    /// a time means midnight, as in python-dateutil.
    Local(i64),
}

/// The parsed parts of an RRULE. If the rule omits a part, its list is empty or its bit mask is 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RruleParts {
    pub(super) freq: Frequency,
    pub(super) interval: i64,
    pub(super) count: Option<u64>,
    pub(super) until: Option<Until>,
    /// WKST (Monday is 0).
    pub(super) week_start: u8,

    /// BYMONTH as a mask. Bit m selects month m (January is 1).
    pub(super) months: u16,
    /// Positive BYMONTHDAY values as a mask. Bit d selects day d of the month.
    pub(super) month_days: u32,
    /// Negative BYMONTHDAY values as a mask. Bit 1 selects the last day of the month, bit 2 the day
    /// before, and so on.
    pub(super) month_days_back: u32,
    pub(super) year_days: Vec<i16>,
    pub(super) week_numbers: Vec<i16>,
    /// BYDAY values without an ordinal, as a mask. Bit w selects weekday w (Monday is 0).
    pub(super) weekdays: u8,
    /// Weekdays with an ordinal, as (ordinal, weekday).
    pub(super) nth_weekdays: Vec<(i16, u8)>,
    pub(super) easter: Vec<i16>,

    pub(super) hours: u32,
    pub(super) minutes: u64,
    pub(super) seconds: u64,

    pub(super) positions: Vec<i16>,
}

impl RruleParts {
    /// Parses a rule such as `FREQ=DAILY;BYHOUR=9`. The prefix `RRULE:` is optional, and case is
    /// ignored.
    ///
    /// # Errors
    ///
    /// Fails if a part is unknown, duplicate, malformed or out of range, or if parts exclude each
    /// other.
    pub(super) fn parse(text: &str) -> Result<Self, ScheduleError> {
        check_size("rrule", "the length of a rule in bytes", text.len(), RULE_BYTES_MAX)?;

        let upper = text.trim().to_ascii_uppercase();
        let body = upper.strip_prefix("RRULE:").unwrap_or(&upper).trim_end_matches(';');
        let pairs = split_into_pairs(body)?;

        // Read FREQ first, because the check of BYDAY depends on it.
        let Some((_, freq_text)) = pairs.iter().find(|(name, _)| *name == "FREQ") else {
            return Err(rule_error(&format!(
                "FREQ is missing: expected {FREQUENCIES}, for example FREQ=DAILY"
            )));
        };
        let freq: Frequency =
            freq_text.parse().map_err(|_| invalid("FREQ", freq_text, FREQUENCIES))?;

        let mut parts = Self::with_freq(freq);
        for (name, value) in pairs {
            parts.parse_and_set(name, value)?;
        }

        if parts.count.is_some() && parts.until.is_some() {
            return Err(rule_error("COUNT and UNTIL exclude each other: give one of them"));
        }
        Ok(parts)
    }

    /// Returns a rule that has only FREQ.
    pub(super) fn with_freq(freq: Frequency) -> Self {
        Self {
            freq,
            interval: 1,
            count: None,
            until: None,
            week_start: 0,
            months: 0,
            month_days: 0,
            month_days_back: 0,
            year_days: Vec::new(),
            week_numbers: Vec::new(),
            weekdays: 0,
            nth_weekdays: Vec::new(),
            easter: Vec::new(),
            hours: 0,
            minutes: 0,
            seconds: 0,
            positions: Vec::new(),
        }
    }

    /// Parses the value of the part `name`, and stores it.
    fn parse_and_set(&mut self, name: &str, value: &str) -> Result<(), ScheduleError> {
        match name {
            "FREQ" => {}
            "INTERVAL" => self.interval = parse_number(name, value, INTERVAL_MAX)? as i64,
            "COUNT" => self.count = Some(parse_number(name, value, COUNT_MAX)?),
            "UNTIL" => self.until = Some(parse_until(value)?),
            "WKST" => self.week_start = parse_weekday(name, value)?,
            "BYMONTH" => self.months = parse_mask(name, value, 1, 12)? as u16,
            "BYMONTHDAY" => {
                for day in parse_list(name, value, 31, Zero::Rejected)? {
                    let mask =
                        if day > 0 { &mut self.month_days } else { &mut self.month_days_back };
                    *mask |= 1 << day.unsigned_abs();
                }
            }
            "BYYEARDAY" => self.year_days = parse_list(name, value, 366, Zero::Rejected)?,
            "BYWEEKNO" => self.week_numbers = parse_list(name, value, 53, Zero::Rejected)?,
            "BYEASTER" => self.easter = parse_list(name, value, EASTER_OFFSET_MAX, Zero::Allowed)?,
            "BYSETPOS" => self.positions = parse_list(name, value, 366, Zero::Rejected)?,
            "BYDAY" => self.parse_and_set_weekdays(value)?,
            "BYHOUR" => self.hours = parse_mask(name, value, 0, 23)? as u32,
            "BYMINUTE" => self.minutes = parse_mask(name, value, 0, 59)?,
            "BYSECOND" => self.seconds = parse_mask(name, value, 0, 59)?,
            _ => {
                return Err(invalid(
                    "part",
                    name,
                    "one of FREQ, INTERVAL, COUNT, UNTIL, WKST, BYMONTH, BYMONTHDAY, BYYEARDAY, \
                     BYWEEKNO, BYDAY, BYHOUR, BYMINUTE, BYSECOND, BYSETPOS, BYEASTER",
                ));
            }
        }
        Ok(())
    }

    /// Parses and stores BYDAY, a list of weekdays that may have ordinals, such as `MO,-1FR`.
    fn parse_and_set_weekdays(&mut self, value: &str) -> Result<(), ScheduleError> {
        for item in value.split(',').map(str::trim) {
            let name_start = item.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(item.len());
            let (ordinal, day) = item.split_at(name_start);
            let Ok(weekday) = parse_weekday("BYDAY", day) else {
                let expected = "weekdays such as MO or, monthly and yearly, 2MO or -1FR";
                return Err(invalid("BYDAY", item, expected));
            };
            if ordinal.is_empty() {
                self.weekdays |= 1 << weekday;
                continue;
            }

            let Some(nth) = parse_signed(ordinal).filter(|n| *n != 0 && n.abs() <= 53) else {
                let expected = "an ordinal of -53 to 53 without 0, for example 2MO or -1FR";
                return Err(invalid("BYDAY", item, expected));
            };
            if !matches!(self.freq, Frequency::Yearly | Frequency::Monthly) {
                return Err(rule_error(&format!(
                    "BYDAY={item} has an ordinal, which only MONTHLY and YEARLY rules count: \
                     write BYDAY={day}, or FREQ=MONTHLY"
                )));
            }

            // The ordinal is within ±53, so the cast is lossless.
            let nth_weekday = (nth as i16, weekday);
            if !self.nth_weekdays.contains(&nth_weekday) {
                self.nth_weekdays.push(nth_weekday);
            }
        }
        Ok(())
    }

    /// Whether the rule selects days by anything other than a positive BYMONTHDAY.
    pub(super) fn has_other_day_parts(&self) -> bool {
        self.month_days_back != 0
            || self.weekdays != 0
            || !self.nth_weekdays.is_empty()
            || !self.year_days.is_empty()
            || !self.week_numbers.is_empty()
            || !self.easter.is_empty()
    }

    /// If the rule specifies no days, derives the day from the rule's start date, as
    /// python-dateutil does. `local` is the rule's start in local time, in seconds since 1970.
    pub(super) fn fill_in_days(&mut self, local: i64) {
        if self.month_days != 0 || self.has_other_day_parts() {
            return;
        }

        let day = local.div_euclid(DAY_S);
        let (_, month, month_day) = civil::date_from_day(day);

        if self.freq == Frequency::Yearly && self.months == 0 {
            self.months = 1 << month;
        }
        match self.freq {
            Frequency::Yearly | Frequency::Monthly => self.month_days = 1 << month_day,
            Frequency::Weekly => self.weekdays = 1 << civil::weekday_from_day(day),
            _ => {}
        }
    }

    /// Returns the times of day of the rule. A missing hour, minute or second is taken from
    /// `local`, which is the rule's start in local time.
    pub(super) fn times_of_day(&self, local: i64) -> TimesOfDay {
        let second = local.rem_euclid(DAY_S);
        let mask_or_start = |mask: u64, value: i64| if mask != 0 { mask } else { 1 << value };
        TimesOfDay {
            // The cast is lossless, because the hour mask has only 24 bits.
            hours: mask_or_start(u64::from(self.hours), second / 3600) as u32,
            minutes: mask_or_start(self.minutes, second / 60 % 60),
            seconds: mask_or_start(self.seconds, second % 60),
        }
    }
}

/// Splits a rule such as `FREQ=DAILY;BYHOUR=9` into the name and the value of each part. Fails if a
/// name occurs twice.
fn split_into_pairs(rule: &str) -> Result<Vec<(&str, &str)>, ScheduleError> {
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    for part in rule.split(';') {
        let Some((name, value)) = part.split_once('=') else {
            return Err(invalid("part", part, "NAME=VALUE, for example FREQ=DAILY"));
        };
        let name = match name.trim() {
            "BYWEEKDAY" => "BYDAY",
            name => name,
        };

        if pairs.iter().any(|(earlier_name, _)| *earlier_name == name) {
            let message = format!("{name} is given twice: give all its values in one list");
            return Err(rule_error(&message));
        }
        pairs.push((name, value.trim()));
    }
    Ok(pairs)
}

fn invalid(part: &str, value: &str, expected: impl std::fmt::Display) -> ScheduleError {
    ScheduleError::invalid("rrule", part, value, expected)
}

fn rule_error(message: &str) -> ScheduleError {
    ScheduleError::Invalid(format!("rrule: {message}"))
}

/// Parses a weekday without an ordinal. Monday is 0.
fn parse_weekday(part: &str, value: &str) -> Result<u8, ScheduleError> {
    // `rrule` ignores invalid characters before a weekday, so pass it only two-letter strings.
    let has_two_letters = value.len() == 2 && value.is_ascii();
    if has_two_letters && let Ok(NWeekday::Every(weekday)) = value.parse::<NWeekday>() {
        return Ok(weekday as u8);
    }
    Err(invalid(part, value, "one of MO, TU, WE, TH, FR, SA, SU"))
}

/// Parses a number from 1 to `max`.
fn parse_number(part: &str, value: &str, max: u64) -> Result<u64, ScheduleError> {
    let has_only_digits = value.bytes().all(|byte| byte.is_ascii_digit());
    if has_only_digits
        && let Ok(number) = value.parse::<u64>()
        && (1..=max).contains(&number)
    {
        return Ok(number);
    }

    let expected = format!("a whole number of 1 to {max}, for example {part}=2");
    Err(invalid(part, value, expected))
}

/// Parses a whole number of up to six digits, with an optional sign.
fn parse_signed(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let has_only_digits = digits.bytes().all(|byte| byte.is_ascii_digit());
    if !has_only_digits || !(1..=6).contains(&digits.len()) {
        return None;
    }
    text.parse().ok()
}

/// Whether a list of numbers may contain 0.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Zero {
    Allowed,
    Rejected,
}

/// Parses a list of numbers from `-max` to `max`, sorts it, and removes duplicates.
fn parse_list(part: &str, value: &str, max: i64, zero: Zero) -> Result<Vec<i16>, ScheduleError> {
    let allows_zero = zero == Zero::Allowed;
    let is_in_range = |number: &i64| number.abs() <= max && (allows_zero || *number != 0);

    let mut list = Vec::new();
    for item in value.split(',').map(str::trim) {
        let Some(number) = parse_signed(item).filter(is_in_range) else {
            let exception = if allows_zero { "" } else { " without 0" };
            let expected =
                format!("numbers of -{max} to {max}{exception}, for example {part}=1,-1");
            return Err(invalid(part, item, expected));
        };
        // The number is within ±366, so the cast is lossless.
        list.push(number as i16);
    }

    list.sort_unstable();
    list.dedup();
    Ok(list)
}

/// Parses a list of numbers from `min` to `max` into a bit mask. `max` must not exceed 63.
fn parse_mask(part: &str, value: &str, min: i64, max: i64) -> Result<u64, ScheduleError> {
    let mut mask = 0u64;
    for item in value.split(',').map(str::trim) {
        let Some(number) = parse_signed(item).filter(|n| (min..=max).contains(n)) else {
            let expected = format!("numbers of {min} to {max}, for example {part}={min},{max}");
            return Err(invalid(part, item, expected));
        };
        mask |= 1 << number;
    }
    Ok(mask)
}

/// Parses UNTIL, which is a UTC time, a local time or a date.
fn parse_until(value: &str) -> Result<Until, ScheduleError> {
    let expected = "20261231T235959Z, 20261231T235959 (local time) or 20261231 (its midnight)";
    let is_utc = value.ends_with('Z');
    let text = value.strip_suffix('Z').unwrap_or(value);

    // Check the form here, because jiff also accepts other forms of ISO 8601, leap seconds, and the
    // year 0.
    let shape = text.replace(|c: char| c.is_ascii_digit(), "0");
    let is_date = shape == "00000000" && !is_utc;
    let is_date_and_time = shape == "00000000T000000" && !text.ends_with("60");
    let time = match text.parse::<DateTime>() {
        Ok(time) if (is_date || is_date_and_time) && time.year() > 0 => time,
        _ => return Err(invalid("UNTIL", value, expected)),
    };

    let epoch = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
    let seconds = time.duration_since(epoch).as_secs();
    Ok(if is_utc { Until::Instant(seconds) } else { Until::Local(seconds) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonexistent_dates_are_rejected() {
        for text in [
            "20260229",
            "20260431",
            "20261301",
            "20260001",
            "20260100",
            "00000101",
            "20260101T000060",
        ] {
            assert!(parse_until(text).is_err(), "{text}");
        }
        assert_eq!(parse_until("19700102"), Ok(Until::Local(DAY_S)));
    }
}
