//! Parses cron expressions into the days and the times of day that they select.
//!
//! An expression has the fields `[second] minute hour day month weekday [year]`, or is an `@` word
//! such as `@daily`. A field is a list of items. Besides numbers, names, ranges (`1-5`), steps
//! (`*/15`) and the wildcards `*` and `?`, there are these items:
//!
//! | Item | Field | Meaning |
//! |------|-------|---------|
//! | `H`, `H(0-29)` | all but year | A value chosen by a hash, to spread tasks over time. |
//! | `L`, `L-3` | day | The last day of the month, or three days before it. |
//! | `15W`, `LW` | day | The working day (Monday to Friday) nearest to that day. |
//! | `5L`, `5#2` | weekday | The last Friday of the month, or the second one. |
//!
//! If both the day and the weekday are restricted, a date needs to match only one of them. A `+` in
//! front of the weekday field requires both.

use std::iter::StepBy;
use std::ops::RangeInclusive;

use super::civil;
use super::days::{DaySet, SelectedDays, YearKind, Years};
use super::duration::parse_duration;
use super::error::{ScheduleError, check_size, truncate_for_message};
use super::times::{ALL_HOURS, TimesOfDay};
use super::words;
use crate::hash::splitmix64_finalize;

/// Longest expression in bytes: enough for complete lists in all fields.
const EXPR_BYTES_MAX: usize = 4096;

/// Maximum number of expressions in a schedule, because each search evaluates all of them.
const EXPRS_MAX: usize = 16;

/// Range of the field for years.
const FIRST_YEAR: i64 = 1970;
const LAST_YEAR: i64 = 2199;

/// Returns the five fields that an `@` word such as `@daily` stands for. Any other string is
/// returned unchanged.
pub fn expand_cron_macro(text: &str) -> &str {
    match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ => text,
    }
}

/// A parsed cron expression.
#[derive(Clone, Debug)]
pub(super) enum Cron {
    /// `@every D`: occurs at a fixed interval, counted from the Unix epoch. The value is the
    /// interval in milliseconds.
    Every(u64),
    /// One entry for each expression in a semicolon-separated list. The schedule occurs whenever
    /// any of the expressions matches.
    Fields(Vec<ExpressionFields>),
}

/// The days and times of an expression.
#[derive(Clone, Debug)]
pub(super) struct ExpressionFields {
    /// The days.
    pub(super) days: SelectedDays,
    /// The times of day that the expression selects.
    pub(super) times: TimesOfDay,
    /// Whether the hour field names specific hours, as opposed to a wildcard or an interval. If
    /// true, the rule follows the wall clock across clock changes. If false, it follows elapsed
    /// time.
    pub(super) fixed_hours: bool,
    /// The parsed fields that select days. They are kept so that `explain` can describe the
    /// expression.
    pub(super) rule: DayRule,
}

impl Cron {
    /// Parses one cron expression, or several expressions separated by semicolons. The value of an
    /// `H` field is derived from a hash of `hash_key`.
    ///
    /// # Errors
    /// Fails if an expression is malformed, or if it matches no day in any year.
    pub(super) fn parse(text: &str, hash_key: &str) -> Result<Self, ScheduleError> {
        check_size("cron", "the length of the expression in bytes", text.len(), EXPR_BYTES_MAX)?;
        check_size("cron", "the number of expressions", text.split(';').count(), EXPRS_MAX)?;

        let lower = text.trim().to_ascii_lowercase();
        if let Some(duration) = lower.strip_prefix("@every") {
            let Ok(every_ms) = parse_duration(duration) else {
                let expected = "a duration, for example \"@every 1h30m\"";
                return Err(ScheduleError::invalid("cron", "@every", duration.trim(), expected));
            };
            return Ok(Cron::Every(every_ms));
        }

        let expressions = text
            .split(';')
            .map(|expression| ExpressionFields::parse(expression, hash_key))
            .collect::<Result<_, _>>()?;
        Ok(Cron::Fields(expressions))
    }
}

impl ExpressionFields {
    /// Parses a single expression.
    fn parse(text: &str, hash_key: &str) -> Result<Self, ScheduleError> {
        let lower = text.trim().to_ascii_lowercase();
        let expanded = expand_cron_macro(&lower);
        if expanded.starts_with('@') {
            let expected = "one of @yearly, @annually, @monthly, @weekly, @daily, @midnight, \
                            @hourly, @every DURATION";
            return Err(ScheduleError::invalid("cron", "word", text, expected));
        }

        // Fill in the optional fields: the second at the front, and the year at the end.
        let mut fields: Vec<&str> = expanded.split_ascii_whitespace().collect();
        if fields.len() == 5 {
            fields.insert(0, "0");
        }
        if fields.len() == 6 {
            fields.push("*");
        }
        let [second, minute, hour, day, month, weekday, year] = fields[..] else {
            return Err(ScheduleError::invalid(
                "cron",
                format!("expression of {} fields", fields.len()),
                text,
                "five fields (minute hour day month weekday), six (second first) or seven (year \
                 last), for example \"30 9 * * MON-FRI\"",
            ));
        };

        let hours = HOUR.parse(hour, hash_key)?;
        let times = TimesOfDay {
            // The hour field has at most 24 bits, so the cast is lossless.
            hours: hours.bits as u32,
            minutes: MINUTE.parse(minute, hash_key)?.bits,
            seconds: SECOND.parse(second, hash_key)?.bits,
        };

        let rule = DayRule {
            // The highest month is bit 12, so the cast is lossless.
            months: MONTH.parse(month, hash_key)?.bits as u16,
            month_days: MonthDays::parse(day, hash_key)?,
            weekdays: Weekdays::parse(weekday.strip_prefix('+').unwrap_or(weekday), hash_key)?,
            requires_both: weekday.starts_with('+'),
            years: parse_years(year)?,
        };
        let days = rule.days();
        if days.is_empty() {
            return Err(ScheduleError::Impossible {
                form: "cron",
                rule: truncate_for_message(text),
                why: "no year has a day that satisfies all its fields, like 30 February".to_owned(),
            });
        }

        let fixed_hours = !hours.is_interval && times.hours != ALL_HOURS;
        Ok(Self { days, times, fixed_hours, rule })
    }
}

/// A numeric field.
struct Field {
    name: &'static str,
    min: u8,
    max: u8,
    /// Highest value that the hash placeholder `H` can choose in this field.
    hash_max: u8,
    /// Names that can be written instead of numbers, such as `jan`. The first name stands for the
    /// number `min`.
    names: &'static [&'static str],
    example: &'static str,
}

/// Names of the months in a cron expression.
pub const CRON_MONTH_NAMES: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

const WEEKDAYS: [&str; 8] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat", "sun"];

const SECOND: Field = Field {
    name: "second",
    min: 0,
    max: 59,
    hash_max: 59,
    names: &[],
    example: "0 to 59, for example 0 or */10",
};

const MINUTE: Field = Field {
    name: "minute",
    min: 0,
    max: 59,
    hash_max: 59,
    names: &[],
    example: "0 to 59, for example 30 or */5",
};

const HOUR: Field = Field {
    name: "hour",
    min: 0,
    max: 23,
    hash_max: 23,
    names: &[],
    example: "0 to 23, for example 9 or 8-18",
};

const MONTH_DAY: Field = Field {
    name: "day",
    min: 1,
    max: 31,
    // The hash placeholder `H` only chooses days up to 28, because these days exist in every month.
    hash_max: 28,
    names: &[],
    example: "1 to 31, L, L-3, LW, L-3W or 15W, for example 1,15",
};

const MONTH: Field = Field {
    name: "month",
    min: 1,
    max: 12,
    hash_max: 12,
    names: &CRON_MONTH_NAMES,
    example: "1 to 12 or JAN to DEC",
};

const WEEKDAY: Field = Field {
    name: "weekday",
    min: 0,
    max: 7,
    hash_max: 6,
    names: &WEEKDAYS,
    example: "0 to 7 (0 and 7 are Sunday) or SUN to SAT, 5L or 5#2, for example MON-FRI",
};

/// The numbers that a field selects.
#[derive(Clone, Copy, Default)]
struct FieldValues {
    /// Bit n is set if the number n is selected.
    bits: u64,
    /// Whether the field contains `*`, `?`, or an `H` with a step. Such a field expresses an
    /// interval instead of fixed values.
    is_interval: bool,
}

impl Field {
    fn invalid(&self, item: &str) -> ScheduleError {
        ScheduleError::invalid("cron", self.name, item, self.example)
    }

    /// Parses the field's comma-separated list of items.
    fn parse(&self, text: &str, hash_key: &str) -> Result<FieldValues, ScheduleError> {
        let mut values = FieldValues::default();
        for item in text.split(',') {
            let item_values = self.parse_item(item, hash_key)?;
            values.bits |= item_values.bits;
            values.is_interval |= item_values.is_interval;
        }
        Ok(values)
    }

    /// Parses `*`, `?`, `n`, `a-b`, `H`, `H(a-b)`, each with an optional `/step`.
    fn parse_item(&self, item: &str, hash_key: &str) -> Result<FieldValues, ScheduleError> {
        let invalid = || self.invalid(item);
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, Some(parse_step(step).ok_or_else(invalid)?)),
            None => (item, None),
        };
        if let Some(bounds) = range.strip_prefix('h') {
            return self.parse_hashed_value(bounds, step, hash_key).ok_or_else(invalid);
        }

        // In the weekday field, end open ranges at 6 instead of 7. Both 0 and 7 mean Sunday, so a
        // wildcard with a step would otherwise count Sunday twice.
        let is_weekday_field = self.max == WEEKDAY.max;
        let open_end = if is_weekday_field { 6 } else { self.max };

        let wildcard = matches!(range, "*" | "?");
        let (first, last) = if wildcard {
            (self.min, open_end)
        } else if let Some((first, last)) = range.split_once('-') {
            let first = self.parse_number(first).ok_or_else(invalid)?;
            let last = self.parse_number(last).ok_or_else(invalid)?;
            (first, last)
        } else {
            // A single number with a step, such as `5/10`, starts an open range.
            let first = self.parse_number(range).ok_or_else(invalid)?;
            let last = if step.is_some() { open_end.max(first) } else { first };
            (first, last)
        };

        let bits = if first <= last {
            range_bits(first, last, step.unwrap_or(1))
        } else if is_weekday_field && step.is_none() {
            // A range such as FRI-MON continues over the end of the week.
            range_bits(first, 6, 1) | range_bits(0, last, 1)
        } else {
            return Err(invalid());
        };
        Ok(FieldValues { bits, is_interval: wildcard })
    }

    /// Parses the part after an `H`: nothing, or a range such as `(0-29)`. The hash of `hash_key`
    /// chooses one value in the range. With a step, it chooses the first value.
    fn parse_hashed_value(
        &self,
        bounds: &str,
        step: Option<u8>,
        hash_key: &str,
    ) -> Option<FieldValues> {
        let (first, last) = if bounds.is_empty() {
            (self.min, self.hash_max)
        } else {
            let range = bounds.strip_prefix('(')?.strip_suffix(')')?;
            let (first, last) = range.split_once('-')?;
            (self.parse_number(first)?, self.parse_number(last)?)
        };

        let size = last.checked_sub(first)? + 1;
        let choices = step.map_or(size, |step| step.min(size));
        let offset = (hash_for_field(hash_key, self.name) % u64::from(choices)) as u8;
        let start = first + offset;

        Some(match step {
            None => FieldValues { bits: 1 << start, is_interval: false },
            Some(step) => {
                FieldValues { bits: range_bits(start, last, step), is_interval: bounds.is_empty() }
            }
        })
    }

    /// Parses a number, or a name that is short or written in full.
    fn parse_number(&self, text: &str) -> Option<u8> {
        let is_full_name = words::WEEKDAYS
            .iter()
            .chain(&words::MONTHS)
            .any(|name| name.eq_ignore_ascii_case(text));
        let text = if is_full_name { &text[..3] } else { text };

        if let Some(index) = self.names.iter().position(|name| *name == text) {
            // A field has at most twelve names, so the cast is lossless.
            return Some(self.min + index as u8);
        }
        parse_small_number(text).filter(|n| (self.min..=self.max).contains(n))
    }
}

/// Parses the year field. Returns `None` if the field allows all years.
fn parse_years(text: &str) -> Result<Option<Years>, ScheduleError> {
    if matches!(text, "*" | "?") {
        return Ok(None);
    }

    let mut years = Years::default();
    for item in text.split(',') {
        let Some(item_years) = parse_year_item(item) else {
            let expected = "1970 to 2199, for example 2027 or 2027-2030";
            return Err(ScheduleError::invalid("cron", "year", item, expected));
        };
        years.extend(item_years);
    }
    Ok(Some(years))
}

/// Parses `*`, a year or a range of years, each with an optional `/step`. Returns the selected
/// years, or `None` if the item is invalid.
fn parse_year_item(item: &str) -> Option<StepBy<RangeInclusive<i64>>> {
    let has_step = item.contains('/');
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let step = parse_step(step)?;

    let (first, last) = if range == "*" {
        (FIRST_YEAR, LAST_YEAR)
    } else if let Some((first, last)) = range.split_once('-') {
        (parse_year(first)?, parse_year(last)?)
    } else {
        let first = parse_year(range)?;
        let last = if has_step { LAST_YEAR } else { first };
        (first, last)
    };
    if first > last {
        return None;
    }

    Some((first..=last).step_by(usize::from(step)))
}

/// Parses a year in the range of the year field.
fn parse_year(text: &str) -> Option<i64> {
    text.parse::<i64>().ok().filter(|year| (FIRST_YEAR..=LAST_YEAR).contains(year))
}

/// Whether `text`, a day-of-month or weekday field, is a wildcard. If one of these two fields is a
/// wildcard, the other field alone selects the days. A step such as `*/2` is not a wildcard: it
/// selects every odd day, whatever the weekday field says. Most schedulers treat steps this way,
/// but Vixie cron does not.
fn is_wildcard(text: &str) -> bool {
    matches!(text, "*" | "?" | "*/1" | "?/1")
}

/// Parses the step after a `/`, which must be at least 1.
fn parse_step(text: &str) -> Option<u8> {
    parse_small_number(text).filter(|step| *step > 0)
}

/// Parses a number of one or two digits.
fn parse_small_number(text: &str) -> Option<u8> {
    let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    if !has_only_digits || !(1..=2).contains(&text.len()) {
        return None;
    }
    text.parse().ok()
}

/// Returns a mask in which every `step`th bit from `first` to `last` is set. `last` must be at
/// most 63.
pub fn range_bits(first: u8, last: u8, step: u8) -> u64 {
    (first..=last).step_by(usize::from(step)).fold(0, |bits, n| bits | (1 << n))
}

/// Returns the hash from which `H` chooses its value in the field named `field`. It is FNV-1a,
/// followed by a bit mixer. Never change this function, because every task that uses `H` would get
/// different run times.
fn hash_for_field(hash_key: &str, field: &str) -> u64 {
    let input = format!("{field}\0{hash_key}");
    splitmix64_finalize(crate::hash::stable_hash(input.as_bytes()))
}

/// The day-of-month field.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MonthDays {
    /// Whether the field allows all days.
    pub(super) wildcard: bool,
    /// Bit d is set if day d of the month is selected.
    pub(super) days: u32,
    /// Bit n selects the day that lies n days before the last day of the month. `L` sets bit 0.
    pub(super) back: u32,
    /// Bit d selects the working day nearest to day d. For example, `15W` sets bit 15.
    pub(super) nearest: u32,
    /// Bit n counts n days back from the last day of the month, and selects the working day nearest
    /// to that day. `LW` sets bit 0, and `L-3W` sets bit 3.
    pub(super) nearest_back: u32,
}

impl MonthDays {
    /// Parses the field's list of items. Besides numbers and ranges, an item can be `L`, `L-3`,
    /// `LW`, `L-3W` or `15W`.
    fn parse(text: &str, hash_key: &str) -> Result<Self, ScheduleError> {
        let mut field = Self { wildcard: is_wildcard(text), ..Self::default() };
        for item in text.split(',') {
            let invalid = || MONTH_DAY.invalid(item);
            let item = if item == "wl" { "lw" } else { item };

            if let Some(after_l) = item.strip_prefix('l') {
                let offset = after_l.strip_suffix('w').unwrap_or(after_l);
                let days_back = parse_days_back(offset).ok_or_else(invalid)?;
                if after_l.ends_with('w') {
                    field.nearest_back |= 1 << days_back;
                } else {
                    field.back |= 1 << days_back;
                }
            } else if let Some(day) = item.strip_suffix('w') {
                let day = MONTH_DAY.parse_number(day).ok_or_else(invalid)?;
                field.nearest |= 1 << day;
            } else {
                // The highest day is bit 31, so the cast is lossless.
                field.days |= MONTH_DAY.parse_item(item, hash_key)?.bits as u32;
            }
        }
        Ok(field)
    }

    /// Whether the field selects `day` in a month that has `length` days. Days are numbered from 1.
    /// `weekday_of` returns a day's weekday (Monday is 0).
    fn selects(&self, day: i64, length: i64, weekday_of: impl Fn(i64) -> u8) -> bool {
        if self.days & (1 << day) != 0 || self.back & (1 << (length - day)) != 0 {
            return true;
        }
        if self.nearest == 0 && self.nearest_back == 0 {
            return false;
        }

        // The day is also selected if it is the working day nearest to the target of a `W` item.
        (1..=length).any(|target: i64| {
            let is_target = self.nearest & (1 << target) != 0
                || self.nearest_back & (1 << (length - target)) != 0;
            is_target && nearest_working_day(target, weekday_of(target), length) == day
        })
    }
}

/// Parses the offset after an `L`, such as `-3`. An empty offset is 0.
fn parse_days_back(offset: &str) -> Option<u8> {
    if offset.is_empty() {
        return Some(0);
    }
    let digits = offset.strip_prefix('-')?;
    parse_small_number(digits).filter(|days| *days <= 30)
}

/// Returns the working day nearest to `day`, which falls on `weekday`. The result stays within the
/// month, which has `length` days.
fn nearest_working_day(day: i64, weekday: u8, length: i64) -> i64 {
    const SATURDAY: u8 = 5;
    const SUNDAY: u8 = 6;

    match weekday {
        SATURDAY if day > 1 => day - 1,
        SATURDAY => day + 2,
        SUNDAY if day < length => day + 1,
        SUNDAY => day - 2,
        _ => day,
    }
}

/// The weekday field.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weekdays {
    /// Whether the field allows all weekdays.
    pub(super) wildcard: bool,
    /// Bit w is set if weekday w is selected (Monday is 0).
    pub(super) days: u8,
    /// Bit w selects the last occurrence of weekday w in the month, such as the last Friday.
    pub(super) last: u8,
    /// One mask per weekday. Bit n selects the nth occurrence of that weekday in the month, such as
    /// the second Friday.
    pub(super) nth: [u8; 7],
}

impl Weekdays {
    /// Parses the field's list of items. Besides weekdays and ranges, an item can be `5#2` (the
    /// second Friday) or `5L` (the last Friday).
    fn parse(text: &str, hash_key: &str) -> Result<Self, ScheduleError> {
        let mut field = Self { wildcard: is_wildcard(text), ..Self::default() };
        for item in text.split(',') {
            let invalid = || WEEKDAY.invalid(item);
            if let Some((day, nth)) = item.split_once('#') {
                let day = WEEKDAY.parse_number(day).ok_or_else(invalid)?;
                let nth =
                    parse_small_number(nth).filter(|n| (1..=5).contains(n)).ok_or_else(invalid)?;
                field.nth[usize::from(weekday_from_cron(day))] |= 1 << nth;
            } else if let Some(day) = item.strip_suffix('l') {
                let day = WEEKDAY.parse_number(day).ok_or_else(invalid)?;
                field.last |= 1 << weekday_from_cron(day);
            } else {
                let bits = WEEKDAY.parse_item(item, hash_key)?.bits;
                for day in (0..=7u8).filter(|day| bits & (1 << *day) != 0) {
                    field.days |= 1 << weekday_from_cron(day);
                }
            }
        }
        Ok(field)
    }

    /// Whether the field selects `day` in a month that has `length` days. Days are numbered from 1.
    fn selects(&self, day: i64, length: i64, weekday: u8) -> bool {
        let is_last_in_month = day + 7 > length;
        let ordinal = (day - 1) / 7 + 1;

        self.days & (1 << weekday) != 0
            || (is_last_in_month && self.last & (1 << weekday) != 0)
            || self.nth[usize::from(weekday)] & (1 << ordinal) != 0
    }
}

/// Converts the number of a weekday, because cron uses 0 for Sunday and this crate uses 0 for
/// Monday.
fn weekday_from_cron(cron_weekday: u8) -> u8 {
    (cron_weekday + 6) % 7
}

/// The fields that select days.
#[derive(Clone, Debug)]
pub(super) struct DayRule {
    /// Bit m is set if month m is selected (January is 1).
    pub(super) months: u16,
    pub(super) month_days: MonthDays,
    pub(super) weekdays: Weekdays,
    /// Whether a day must match both the day-of-month field and the weekday field. A `+` in front
    /// of the weekday field requests this.
    pub(super) requires_both: bool,
    /// The selected years, or `None` if the expression allows all years.
    pub(super) years: Option<Years>,
}

/// The selected days of a month, for each length from 28 to 31 days and each first weekday.
type MonthMasks = [[u32; 7]; 4];

impl DayRule {
    /// Computes the selected days for all years. A month's selected days depend only on its length
    /// and its first weekday, so each such combination is computed once.
    fn days(&self) -> SelectedDays {
        let month_masks: MonthMasks = [28, 29, 30, 31].map(|length| {
            [0, 1, 2, 3, 4, 5, 6].map(|first_weekday| self.days_in_month(length, first_weekday))
        });

        let days = SelectedDays::new(|kind| self.days_in_year(kind, &month_masks), Vec::new());
        days.with_years(self.years.clone())
    }

    /// Returns the selected days in a year of the given kind.
    fn days_in_year(&self, kind: YearKind, month_masks: &MonthMasks) -> DaySet {
        let starts = civil::month_starts(kind.leap);
        let mut days = DaySet::default();
        for month in (1..=12usize).filter(|month| self.months & (1 << month) != 0) {
            let first = i64::from(starts[month - 1]);
            let length = usize::from(starts[month] - starts[month - 1]);
            let first_weekday = usize::from(kind.weekday(first));
            days.insert_month(first, month_masks[length - 28][first_weekday]);
        }
        days
    }

    /// Returns a month's selected days as a mask, where bit 0 is the first day. If both the
    /// day-of-month field and the weekday field are restricted, a day needs to match only one of
    /// them, as in every cron. With a `+` in front of the weekday field, a day must match both.
    fn days_in_month(&self, length: i64, first_weekday: i64) -> u32 {
        let requires_both =
            self.requires_both || self.month_days.wildcard || self.weekdays.wildcard;
        let weekday_of = |day: i64| (first_weekday + day - 1).rem_euclid(7) as u8;

        let mut days = 0u32;
        for day in 1..=length {
            let by_day = self.month_days.selects(day, length, weekday_of);
            let by_weekday = self.weekdays.selects(day, length, weekday_of(day));
            let is_selected =
                if requires_both { by_day && by_weekday } else { by_day || by_weekday };
            if is_selected {
                days |= 1 << (day - 1);
            }
        }
        days
    }
}
