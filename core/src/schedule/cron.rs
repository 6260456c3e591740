//! Cron expressions: five to seven fields, names, ranges, steps, lists, `L`, `W`, `#`, `+`, `?`,
//! `H` and the `@` words.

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
    /// `H` field is derived from a hash of `key`.
    ///
    /// # Errors
    /// Fails if an expression is malformed, or if it matches no day in any year.
    pub(super) fn parse(text: &str, key: &str) -> Result<Self, ScheduleError> {
        check_size("cron", "the length of the expression in bytes", text.len(), EXPR_BYTES_MAX)?;
        check_size("cron", "the number of expressions", text.split(';').count(), EXPRS_MAX)?;
        let lower = text.trim().to_ascii_lowercase();
        if let Some(duration) = lower.strip_prefix("@every") {
            return parse_duration(duration).map(Cron::Every).map_err(|_| {
                ScheduleError::invalid(
                    "cron",
                    "@every",
                    duration.trim(),
                    "a duration, for example \"@every 1h30m\"",
                )
            });
        }
        let each = text.split(';').map(|expr| ExpressionFields::parse(expr, key));
        Ok(Cron::Fields(each.collect::<Result<_, _>>()?))
    }
}

impl ExpressionFields {
    /// Parses a single expression.
    fn parse(text: &str, key: &str) -> Result<Self, ScheduleError> {
        let lower = text.trim().to_ascii_lowercase();
        let expanded = expand_cron_macro(&lower);
        if expanded.starts_with('@') {
            let expected = "one of @yearly, @annually, @monthly, @weekly, @daily, @midnight, \
                            @hourly, @every DURATION";
            return Err(ScheduleError::invalid("cron", "word", text, expected));
        }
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
        let hours = TIME_FIELDS[2].parse(hour, key)?;
        let times = TimesOfDay {
            // The hour field has at most 24 bits, so the cast is lossless.
            hours: hours.bits as u32,
            minutes: TIME_FIELDS[1].parse(minute, key)?.bits,
            seconds: TIME_FIELDS[0].parse(second, key)?.bits,
        };
        let rule = DayRule {
            // The highest month is bit 12, so the cast is lossless.
            months: MONTH.parse(month, key)?.bits as u16,
            month_days: MonthDays::parse(day, key)?,
            weekdays: Weekdays::parse(weekday.strip_prefix('+').unwrap_or(weekday), key)?,
            both: weekday.starts_with('+'),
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
        let fixed_hours = !hours.stepped && times.hours != ALL_HOURS;
        Ok(Self { days, times, fixed_hours, rule })
    }
}

/// A numeric field.
struct Field {
    name: &'static str,
    least: u8,
    most: u8,
    /// Highest value that the hash placeholder `H` can choose in this field.
    hash_most: u8,
    /// Names that can be written instead of numbers, such as `jan`. The first name stands for the
    /// number `least`.
    names: &'static [&'static str],
    example: &'static str,
}

/// Names of the months in a cron expression.
pub const CRON_MONTH_NAMES: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 8] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat", "sun"];

const TIME_FIELDS: [Field; 3] = [
    Field {
        name: "second",
        least: 0,
        most: 59,
        hash_most: 59,
        names: &[],
        example: "0 to 59, for example 0 or */10",
    },
    Field {
        name: "minute",
        least: 0,
        most: 59,
        hash_most: 59,
        names: &[],
        example: "0 to 59, for example 30 or */5",
    },
    Field {
        name: "hour",
        least: 0,
        most: 23,
        hash_most: 23,
        names: &[],
        example: "0 to 23, for example 9 or 8-18",
    },
];
const MONTH_DAY: Field = Field {
    name: "day",
    least: 1,
    most: 31,
    // The hash placeholder `H` only chooses days up to 28, because these days exist in every month.
    hash_most: 28,
    names: &[],
    example: "1 to 31, L, L-3, LW, L-3W or 15W, for example 1,15",
};
const MONTH: Field = Field {
    name: "month",
    least: 1,
    most: 12,
    hash_most: 12,
    names: &CRON_MONTH_NAMES,
    example: "1 to 12 or JAN to DEC",
};
const WEEKDAY: Field = Field {
    name: "weekday",
    least: 0,
    most: 7,
    hash_most: 6,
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
    stepped: bool,
}

impl Field {
    fn invalid(&self, item: &str) -> ScheduleError {
        ScheduleError::invalid("cron", self.name, item, self.example)
    }

    /// Parses the field's comma-separated list of items.
    fn parse(&self, text: &str, key: &str) -> Result<FieldValues, ScheduleError> {
        let mut numbers = FieldValues::default();
        for item in text.split(',') {
            let read = self.parse_item(item, key)?;
            numbers.bits |= read.bits;
            numbers.stepped |= read.stepped;
        }
        Ok(numbers)
    }

    /// Parses `*`, `?`, `n`, `a-b`, `H`, `H(a-b)`, each with an optional `/step`.
    fn parse_item(&self, item: &str, key: &str) -> Result<FieldValues, ScheduleError> {
        let bad = || self.invalid(item);
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => {
                (range, Some(parse_small_number(step).filter(|s| *s > 0).ok_or_else(bad)?))
            }
            None => (item, None),
        };
        if let Some(bounds) = range.strip_prefix('h') {
            return self.parse_hashed_value(bounds, step, key).ok_or_else(bad);
        }
        let wildcard = matches!(range, "*" | "?");
        // In the weekday field, end open ranges at 6 instead of 7. Both 0 and 7 mean Sunday, so a
        // wildcard with a step would otherwise count Sunday twice.
        let most = if self.most == 7 { 6 } else { self.most };
        let (first, last) = if wildcard {
            (self.least, most)
        } else if let Some((first, last)) = range.split_once('-') {
            (self.parse_number(first).ok_or_else(bad)?, self.parse_number(last).ok_or_else(bad)?)
        } else {
            let only = self.parse_number(range).ok_or_else(bad)?;
            (only, if step.is_some() { most.max(only) } else { only })
        };
        let bits = if first <= last {
            range_bits(first, last, step.unwrap_or(1))
        } else if self.most == 7 && step.is_none() {
            // A range such as FRI-MON continues over the end of the week.
            range_bits(first, 6, 1) | range_bits(0, last, 1)
        } else {
            return Err(bad());
        };
        Ok(FieldValues { bits, stepped: wildcard })
    }

    /// Parses the part after an `H`.
    fn parse_hashed_value(&self, bounds: &str, step: Option<u8>, key: &str) -> Option<FieldValues> {
        let (first, last) = match bounds {
            "" => (self.least, self.hash_most),
            _ => {
                let (first, last) = bounds.strip_prefix('(')?.strip_suffix(')')?.split_once('-')?;
                (self.parse_number(first)?, self.parse_number(last)?)
            }
        };
        let size = last.checked_sub(first)? + 1;
        let hash = |among: u8| (stable_hash(key, self.name) % u64::from(among)) as u8;
        Some(match step {
            None => FieldValues { bits: 1 << (first + hash(size)), stepped: false },
            Some(step) => FieldValues {
                bits: range_bits(first + hash(step.min(size)), last, step),
                stepped: bounds.is_empty(),
            },
        })
    }

    /// Parses a number, or a name that is short or written in full.
    fn parse_number(&self, text: &str) -> Option<u8> {
        let is_full_name = words::WEEKDAYS
            .iter()
            .chain(&words::MONTHS)
            .any(|name| name.eq_ignore_ascii_case(text));
        let text = if is_full_name { &text[..3] } else { text };
        if let Some(at) = self.names.iter().position(|name| *name == text) {
            // A field has at most twelve names, so the cast is lossless.
            return Some(self.least + at as u8);
        }
        parse_small_number(text).filter(|n| (self.least..=self.most).contains(n))
    }
}

/// Parses the year field. Returns `None` if the field allows all years.
fn parse_years(text: &str) -> Result<Option<Years>, ScheduleError> {
    if matches!(text, "*" | "?") {
        return Ok(None);
    }
    let mut years = Years::default();
    for item in text.split(',') {
        let bad = || {
            ScheduleError::invalid(
                "cron",
                "year",
                item,
                "1970 to 2199, for example 2027 or 2027-2030",
            )
        };
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let year =
            |text: &str| text.parse().ok().filter(|year| (FIRST_YEAR..=LAST_YEAR).contains(year));
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (year(first), year(last)),
            None if range == "*" => (Some(FIRST_YEAR), Some(LAST_YEAR)),
            None if range.len() == item.len() => (year(range), year(range)),
            None => (year(range), Some(LAST_YEAR)),
        };
        let first = first.ok_or_else(bad)?;
        let last = last.ok_or_else(bad)?;
        let step = parse_small_number(step).filter(|step| *step > 0).ok_or_else(bad)?;
        if first > last {
            return Err(bad());
        }
        years.extend((first..=last).step_by(usize::from(step)));
    }
    Ok(Some(years))
}

/// Whether `text`, a day-of-month or weekday field, is a wildcard. If one of these two fields is a
/// wildcard, the other field alone selects the days. A step such as `*/2` is not a wildcard: it
/// selects every odd day, whatever the weekday field says. Most schedulers treat steps this way,
/// but Vixie cron does not.
fn is_wildcard(text: &str) -> bool {
    matches!(text, "*" | "?" | "*/1" | "?/1")
}

/// Parses a number of one or two digits.
fn parse_small_number(text: &str) -> Option<u8> {
    ((1..=2).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_digit()))
        .then(|| text.parse().ok())
        .flatten()
}

/// Returns a mask in which every `step`th bit from `first` to `last` is set. `last` must be at
/// most 63.
pub fn range_bits(first: u8, last: u8, step: u8) -> u64 {
    (first..=last).step_by(usize::from(step)).fold(0, |bits, n| bits | 1 << n)
}

/// Hashes a task's name together with a cron field's name, using FNV-1a followed by a bit mixer.
/// Never change this function, because every task that uses `H` would get different run times.
fn stable_hash(key: &str, field: &str) -> u64 {
    splitmix64_finalize(crate::hash::stable_hash(format!("{field}\0{key}").as_bytes()))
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
    fn parse(text: &str, key: &str) -> Result<Self, ScheduleError> {
        let mut field = Self { wildcard: is_wildcard(text), ..Self::default() };
        for item in text.split(',') {
            let bad = || MONTH_DAY.invalid(item);
            let item = if item == "wl" { "lw" } else { item };
            if let Some(back) = item.strip_prefix('l') {
                let (back, days) = match back.strip_suffix('w') {
                    Some(back) => (back, &mut field.nearest_back),
                    None => (back, &mut field.back),
                };
                let back = match back.strip_prefix('-') {
                    Some(days) => parse_small_number(days).filter(|n| *n <= 30).ok_or_else(bad)?,
                    None if back.is_empty() => 0,
                    None => return Err(bad()),
                };
                *days |= 1 << back;
            } else if let Some(day) = item.strip_suffix('w') {
                field.nearest |= 1 << MONTH_DAY.parse_number(day).ok_or_else(bad)?;
            } else {
                // The highest day is bit 31, so the cast is lossless.
                field.days |= MONTH_DAY.parse_item(item, key)?.bits as u32;
            }
        }
        Ok(field)
    }

    /// Whether the field selects `day` in a month that has `length` days. Days are numbered from 1.
    /// `weekday_of` returns a day's weekday (Monday is 0).
    fn selects(&self, day: i64, length: i64, weekday_of: impl Fn(i64) -> u8) -> bool {
        let nearest = |wanted: i64| match weekday_of(wanted) {
            5 if wanted > 1 => wanted - 1,
            5 => wanted + 2,
            6 if wanted < length => wanted + 1,
            6 => wanted - 2,
            _ => wanted,
        };
        let is_nearest = |wanted: i64| {
            (self.nearest & (1 << wanted) != 0 || self.nearest_back & (1 << (length - wanted)) != 0)
                && nearest(wanted) == day
        };
        self.days & (1 << day) != 0
            || self.back & (1 << (length - day)) != 0
            || ((self.nearest | self.nearest_back) != 0 && (1..=length).any(is_nearest))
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
    fn parse(text: &str, key: &str) -> Result<Self, ScheduleError> {
        let mut field = Self { wildcard: is_wildcard(text), ..Self::default() };
        // Convert the weekday number, because cron uses 0 for Sunday and this crate uses 0 for
        // Monday.
        let ours = |cron: u8| (cron + 6) % 7;
        for item in text.split(',') {
            let bad = || WEEKDAY.invalid(item);
            if let Some((day, nth)) = item.split_once('#') {
                let day = WEEKDAY.parse_number(day).ok_or_else(bad)?;
                let nth =
                    parse_small_number(nth).filter(|n| (1..=5).contains(n)).ok_or_else(bad)?;
                field.nth[usize::from(ours(day))] |= 1 << nth;
            } else if let Some(day) = item.strip_suffix('l') {
                field.last |= 1 << ours(WEEKDAY.parse_number(day).ok_or_else(bad)?);
            } else {
                let bits = WEEKDAY.parse_item(item, key)?.bits;
                (0..=7u8)
                    .filter(|day| bits & (1 << day) != 0)
                    .for_each(|day| field.days |= 1 << ours(day));
            }
        }
        Ok(field)
    }

    /// Whether the field selects `day` in a month that has `length` days. Days are numbered from 1.
    fn selects(&self, day: i64, length: i64, weekday: u8) -> bool {
        self.days & (1 << weekday) != 0
            || (self.last & (1 << weekday) != 0 && day + 7 > length)
            || self.nth[usize::from(weekday)] & (1 << ((day - 1) / 7 + 1)) != 0
    }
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
    pub(super) both: bool,
    /// The selected years, or `None` if the expression allows all years.
    pub(super) years: Option<Years>,
}

impl DayRule {
    /// Computes the selected days for all years. A month's selected days depend only on its length
    /// and its first weekday, so each such combination is computed once.
    fn days(&self) -> SelectedDays {
        let by_shape = [28, 29, 30, 31]
            .map(|length| [0, 1, 2, 3, 4, 5, 6].map(|first| self.days_in_month(length, first)));
        let of_year = |kind: YearKind| {
            let starts = civil::month_starts(kind.leap);
            let mut days = DaySet::default();
            for month in (1..=12usize).filter(|month| self.months & (1 << month) != 0) {
                let first = i64::from(starts[month - 1]);
                let end = i64::from(starts[month]);
                let of_length = by_shape[(end - first - 28) as usize];
                days.insert_month(first, of_length[usize::from(kind.weekday(first))]);
            }
            days
        };
        SelectedDays::new(of_year, Vec::new()).with_years(self.years.clone())
    }

    /// Returns a month's selected days as a mask, where bit 0 is the first day. If both the
    /// day-of-month field and the weekday field are restricted, a day needs to match only one of
    /// them, as in every cron. With a `+` in front of the weekday field, a day must match both.
    fn days_in_month(&self, length: i64, first_weekday: i64) -> u32 {
        let both = self.both || self.month_days.wildcard || self.weekdays.wildcard;
        let weekday_of = |day: i64| (first_weekday + day - 1).rem_euclid(7) as u8;
        let is_selected = |day: &i64| {
            let by_day = self.month_days.selects(*day, length, weekday_of);
            let by_weekday = self.weekdays.selects(*day, length, weekday_of(*day));
            if both { by_day && by_weekday } else { by_day || by_weekday }
        };
        (1..=length).filter(is_selected).fold(0, |days, day| days | 1 << (day - 1))
    }
}
