//! Parses the fields of another system's cron expression, and writes them in native syntax.
//!
//! A field becomes a set of numbers, so each dialect only has to define how it parses one list
//! item. The original spelling is kept wherever it means the same in native syntax.
//!
//! The set is a `u64` in which bit n stands for the number n: the hours `1-3` are `0b1110`. Items
//! that have no fixed number, such as `L` for the last day of the month, are *special items*, and
//! are kept as text beside the set. "Native" syntax is the cron syntax of this scheduler.

use sched_core::schedule::{
    CRON_MONTH_NAMES, DstPolicy, RepeatedTimePolicy, Schedule, SkippedTimePolicy, bit_ranges,
    range_bits,
};

use crate::error::TranslationError;

/// Describes one field of a cron expression, such as the hour: its name and its range of valid
/// numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FieldSpec {
    pub(crate) name: &'static str,
    pub(crate) min: u8,
    pub(crate) max: u8,
    /// The highest number that a wildcard covers. An open-ended step such as `5/15` also stops at
    /// this number.
    pub(crate) end: u8,
    /// Names that can be used instead of numbers, such as `jan`. The first name stands for the
    /// lowest valid number, `min`.
    pub(crate) names: &'static [&'static str],
}

pub(crate) const SECOND: FieldSpec =
    FieldSpec { name: "second", min: 0, max: 59, end: 59, names: &[] };
pub(crate) const MINUTE: FieldSpec = FieldSpec { name: "minute", ..SECOND };
pub(crate) const HOUR: FieldSpec = FieldSpec { name: "hour", max: 23, end: 23, ..SECOND };
pub(crate) const MONTH_DAY: FieldSpec =
    FieldSpec { name: "day", min: 1, max: 31, end: 31, names: &[] };
pub(crate) const MONTH: FieldSpec =
    FieldSpec { name: "month", min: 1, max: 12, end: 12, names: &CRON_MONTH_NAMES };

/// Sunday is 0.
pub(crate) const WEEKDAY: FieldSpec = FieldSpec {
    name: "weekday",
    min: 0,
    max: 6,
    end: 6,
    names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
};

/// Weekday field in which both 0 and 7 mean Sunday. A wildcard covers 0 to 6.
pub(crate) const WEEKDAY_SUNDAY_0_OR_7: FieldSpec = FieldSpec { max: 7, ..WEEKDAY };

/// Weekday field in which both 0 and 7 mean Sunday. Wildcards and open-ended steps such as `1/2`
/// extend to 7.
pub(crate) const WEEKDAY_WILDCARD_INCLUDES_7: FieldSpec =
    FieldSpec { end: 7, ..WEEKDAY_SUNDAY_0_OR_7 };

/// Full names of the weekdays, from Monday.
pub(crate) const WEEKDAY_NAMES: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// Cron implementations interpret some syntax differently. These rules say how one dialect
/// interprets it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyntaxRules {
    /// The characters that act as a wildcard.
    pub(crate) wildcards: &'static str,
    /// How to treat an item such as `5/15`, which has a start and a step but no end.
    pub(crate) step_without_end: StepWithoutEndRule,
    /// `22-2`: a range whose end is before its start.
    pub(crate) reversed: ReversedRange,
}

/// See [`SyntaxRules::step_without_end`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StepWithoutEndRule {
    Rejected,
    /// The step is ignored, so only the start value matches.
    StartOnly,
    /// A step without an end, such as `5/15`, continues up to the field's highest value.
    ToEnd,
}

/// How to treat a range whose start is greater than its end. See [`SyntaxRules::reversed`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReversedRange {
    Rejected,
    /// The range is accepted, but matches nothing.
    Empty,
    /// The range wraps around from the last number of the field to the first.
    Wrapping,
}

/// The rules of our own cron syntax.
pub(crate) const NATIVE_SYNTAX: SyntaxRules = SyntaxRules {
    wildcards: "*?",
    step_without_end: StepWithoutEndRule::ToEnd,
    reversed: ReversedRange::Rejected,
};

/// Like [`NATIVE_SYNTAX`], but `?` is not a wildcard.
pub(crate) const STAR_ONLY_SYNTAX: SyntaxRules = SyntaxRules { wildcards: "*", ..NATIVE_SYNTAX };

impl FieldSpec {
    pub(crate) fn invalid_value_error(&self, text: &str) -> TranslationError {
        TranslationError::Refused(format!("{} {text:?} is not valid there", self.name))
    }

    /// Reads a number or a name.
    pub(crate) fn parse_number(&self, text: &str) -> Result<u8, TranslationError> {
        let lower = text.to_ascii_lowercase();
        if let Some(index) = self.names.iter().position(|name| *name == lower) {
            // A field has at most twelve names, so the cast is lossless.
            return Ok(self.min + index as u8);
        }

        let is_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse::<u8>() {
            Ok(number) if is_digits && (self.min..=self.max).contains(&number) => Ok(number),
            _ => Err(self.invalid_value_error(text)),
        }
    }

    /// Returns the bit set of all numbers that a wildcard matches.
    pub(crate) fn wildcard_bits(&self) -> u64 {
        range_bits(self.min, self.end, 1)
    }

    /// Reads one item of a list: a wildcard, a number or a range, each with or without a step.
    /// Returns the bit set of the numbers that it matches.
    pub(crate) fn parse_item(
        &self,
        text: &str,
        syntax: SyntaxRules,
    ) -> Result<u64, TranslationError> {
        let (range, step) = match text.split_once('/') {
            Some((range, step)) => (range, Some(self.parse_step(step, text)?)),
            None => (text, None),
        };

        let is_wildcard = range.len() == 1 && syntax.wildcards.contains(range);
        let (first, last) = if is_wildcard {
            (self.min, self.end)
        } else if let Some((first, last)) = range.split_once('-') {
            (self.parse_number(first)?, self.parse_number(last)?)
        } else {
            let first = self.parse_number(range)?;
            match (step, syntax.step_without_end) {
                (None, _) | (_, StepWithoutEndRule::StartOnly) => (first, first),
                (Some(_), StepWithoutEndRule::ToEnd) => (first, self.end.max(first)),
                (Some(_), StepWithoutEndRule::Rejected) => {
                    return Err(self.invalid_value_error(text));
                }
            }
        };

        let step = step.unwrap_or(1);
        if first <= last {
            return Ok(range_bits(first, last, step));
        }

        match syntax.reversed {
            ReversedRange::Rejected => Err(self.invalid_value_error(text)),
            ReversedRange::Empty => Ok(0),
            ReversedRange::Wrapping => Ok(self.wrapping_range_bits(first, last, step)),
        }
    }

    /// Returns the bit set of a range such as `22-2`, which continues at the start of the field.
    fn wrapping_range_bits(&self, first: u8, last: u8, step: u8) -> u64 {
        let min = usize::from(self.min);
        let size = usize::from(self.end - self.min) + 1;
        let unwrapped_range = usize::from(first)..=usize::from(last) + size;

        let mut bits = 0_u64;
        for number in unwrapped_range.step_by(usize::from(step)) {
            let wrapped_number = min + (number - min) % size;
            bits |= 1 << wrapped_number;
        }
        bits
    }

    /// Parses the step after a `/`. The step is capped at 255, which is so large that only the
    /// first number of the range matches.
    pub(crate) fn parse_step(&self, step: &str, item: &str) -> Result<u8, TranslationError> {
        match step.parse::<u32>() {
            Ok(number @ 1..) => Ok(u8::try_from(number).unwrap_or(u8::MAX)),
            _ => Err(self.invalid_value_error(item)),
        }
    }

    /// Reads a list with a dialect's own parser for the items.
    pub(crate) fn parse_list(
        &self,
        text: &str,
        parse_item: impl Fn(&Self, &str) -> Result<u64, TranslationError>,
    ) -> Result<Field, TranslationError> {
        let mut numbers = 0;
        for item in text.split(',') {
            numbers |= parse_item(self, item)?;
        }
        Ok(self.field_from_bits(text, numbers))
    }

    /// Parses the number after `#`, such as the 2 in `MON#2` (the second Monday of the month). An
    /// error quotes `item`.
    pub(crate) fn parse_nth(&self, nth: &str, item: &str) -> Result<u8, TranslationError> {
        match nth.parse::<u8>() {
            Ok(number @ 1..=5) => Ok(number),
            _ => Err(self.invalid_value_error(item)),
        }
    }

    /// Returns the field `*`.
    pub(crate) fn wildcard(&self) -> Field {
        self.field_from_bits("*", self.wildcard_bits())
    }

    /// Parses a comma-separated list into a `Field`, using the rules in `syntax`.
    pub(crate) fn parse_field(
        &self,
        text: &str,
        syntax: SyntaxRules,
    ) -> Result<Field, TranslationError> {
        self.parse_list(text, |spec, item| spec.parse_item(item, syntax))
    }

    /// Creates a `Field` from the bit set `numbers`. `text` is the field's original spelling in the
    /// other system.
    pub(crate) fn field_from_bits(&self, text: &str, numbers: u64) -> Field {
        // Map weekday 7 to 0, because both mean Sunday.
        let numbers = if self.name == "weekday" {
            (numbers | (numbers >> 7)) & WEEKDAY.wildcard_bits()
        } else {
            numbers
        };
        Field { numbers, special: Vec::new(), text: text.to_owned() }
    }

    /// Formats a set of numbers in our cron syntax. The original `text` is kept if it has the same
    /// meaning in our syntax.
    fn write(&self, text: &str, numbers: u64) -> String {
        if numbers == self.wildcard_bits() {
            return "*".to_owned();
        }

        // Our own cron syntax accepts 7 for Sunday, and only numbers with one or two digits.
        let native_spec = if self.max == WEEKDAY.max { &WEEKDAY_SUNDAY_0_OR_7 } else { self };
        let has_short_numbers =
            text.split(|c: char| !c.is_ascii_digit()).all(|number| number.len() <= 2);
        if has_short_numbers
            && let Ok(native_field) = native_spec.parse_field(text, NATIVE_SYNTAX)
            && native_field.numbers == numbers
        {
            return text.to_owned();
        }

        let matching_step =
            (2..=self.end / 2).find(|step| range_bits(self.min, self.end, *step) == numbers);
        if let Some(step) = matching_step {
            return format!("*/{step}");
        }

        bit_ranges(numbers, "-", |number| number.to_string()).join(",")
    }
}

/// The `text` of a [`Field`] whose original spelling must not be kept. Such a field is written from
/// its numbers.
pub(crate) const NO_SPELLING: &str = "";

/// The numbers that a field contains.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Field {
    /// Bit n is set if the field matches the number n.
    pub(crate) numbers: u64,
    /// Items that are not fixed numbers, in our cron syntax: `L`, `15W`, `5#2`, `H(0-9)`.
    pub(crate) special: Vec<String>,
    /// The original spelling of `numbers` in the other system's expression.
    pub(crate) text: String,
}

impl Field {
    /// Creates a field that has only a special item, such as `L` or `15W`, and no plain numbers.
    pub(crate) fn from_special_item(form: impl Into<String>) -> Self {
        Self { numbers: 0, special: vec![form.into()], text: String::new() }
    }

    /// Merges the numbers and special forms of `other`, another item in the same comma-separated
    /// list, into this field.
    pub(crate) fn add(&mut self, other: Field) {
        self.numbers |= other.numbers;
        self.special.extend(other.special);

        if !self.text.is_empty() && !other.text.is_empty() {
            self.text.push(',');
        }
        self.text.push_str(&other.text);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers == 0 && self.special.is_empty()
    }

    /// Whether `number` is one of the field's numbers. Special items are ignored.
    pub(crate) fn contains(&self, number: i8) -> bool {
        (self.numbers >> number) & 1 == 1
    }

    /// Formats the field in our cron syntax: first the numbers, then the special items.
    fn write(&self, spec: &FieldSpec) -> String {
        if self.numbers == 0 {
            return self.special.join(",");
        }

        let mut text = spec.write(&self.text, self.numbers);
        for item in &self.special {
            text.push(',');
            text.push_str(item);
        }
        text
    }
}

impl FromIterator<Field> for Field {
    fn from_iter<I: IntoIterator<Item = Field>>(items: I) -> Self {
        let mut field = Self::default();
        for item in items {
            field.add(item);
        }
        field
    }
}

/// All fields of an expression.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fields {
    pub(crate) seconds: Field,
    pub(crate) minutes: Field,
    pub(crate) hours: Field,
    pub(crate) days: Field,
    pub(crate) months: Field,
    pub(crate) weekdays: Field,

    /// The year field in native syntax; `None` for every year.
    pub(crate) years: Option<String>,
    /// Whether a date must match both `days` and `weekdays`. If false, a match in either field is
    /// enough.
    pub(crate) needs_day_and_weekday: bool,
}

/// A cron expression in our own syntax.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct NativeCron {
    text: String,
    /// Whether the hour field has no wildcard. The DST policies `shift` and `skip` apply only to
    /// such expressions.
    fixed_hours: bool,
}

impl Fields {
    /// Parses the six fields of a cron expression by calling `parse` on each field. `weekdays` says
    /// how the dialect numbers the weekdays.
    pub(crate) fn parse(
        [second, minute, hour, day, month, weekday]: [&str; 6],
        weekdays: &FieldSpec,
        parse: impl Fn(&FieldSpec, &str) -> Result<Field, TranslationError>,
    ) -> Result<Self, TranslationError> {
        Ok(Self {
            seconds: parse(&SECOND, second)?,
            minutes: parse(&MINUTE, minute)?,
            hours: parse(&HOUR, hour)?,
            days: parse(&MONTH_DAY, day)?,
            months: parse(&MONTH, month)?,
            weekdays: parse(weekdays, weekday)?,
            years: None,
            needs_day_and_weekday: true,
        })
    }

    /// Formats the fields as a cron expression in our own syntax.
    ///
    /// # Errors
    /// Fails if a field matches no value, because the expression would never run.
    pub(crate) fn to_native_cron(&self) -> Result<NativeCron, TranslationError> {
        let (day, weekday) = self.day_fields();
        let other_fields = [&self.seconds, &self.minutes, &self.hours, &self.months];
        if other_fields.into_iter().any(Field::is_empty) || day.is_empty() || weekday.is_empty() {
            return Err(TranslationError::Never);
        }

        let minute = self.minutes.write(&MINUTE);
        let hour = self.hours.write(&HOUR);
        let month = self.months.write(&MONTH);
        let fixed_hours = !hour.contains('*');
        let mut fields = vec![minute, hour, day, month, weekday];

        // The seconds can be omitted if they are 0, unless the expression has a year.
        let is_second_zero = self.seconds.numbers == 1 && self.seconds.special.is_empty();
        if self.years.is_some() || !is_second_zero {
            fields.insert(0, self.seconds.write(&SECOND));
        }
        if let Some(years) = &self.years {
            fields.push(years.clone());
        }

        Ok(NativeCron { text: fields.join(" "), fixed_hours })
    }

    /// Whether the job runs on `date`. Special items such as `L` or `15W` are ignored.
    pub(crate) fn runs_on_day(&self, date: jiff::civil::Date) -> bool {
        if !self.months.contains(date.month()) {
            return false;
        }

        let has_day = self.days.contains(date.day());
        let has_weekday = self.weekdays.contains(date.weekday().to_sunday_zero_offset());
        if self.needs_day_and_weekday { has_day && has_weekday } else { has_day || has_weekday }
    }

    /// Formats the day-of-month field and the weekday field. If either returned string is empty,
    /// the expression matches no day at all.
    fn day_fields(&self) -> (String, String) {
        let days = self.days.write(&MONTH_DAY);
        let weekdays = self.weekdays.write(&WEEKDAY);
        let wildcard = "*".to_owned();

        // A `+` before the weekdays makes a date match both fields.
        if self.needs_day_and_weekday {
            let needs_plus = days != wildcard && weekdays != wildcard && !weekdays.is_empty();
            let weekdays = if needs_plus { format!("+{weekdays}") } else { weekdays };
            return (days, weekdays);
        }

        // One matching field is enough, so a wildcard matches every day, and an empty field leaves
        // the decision to the other field.
        match (days.as_str(), weekdays.as_str()) {
            ("*", _) | (_, "*") => (wildcard.clone(), wildcard),
            ("", _) => (wildcard, weekdays),
            (_, "") => (days, wildcard),
            _ => (days, weekdays),
        }
    }
}

/// Joins cron expressions into one schedule. `gap` says how to handle local times that a clock
/// change skips, and `fold` how to handle repeated local times. The schedule gets the simplest DST
/// policy with that behaviour.
pub(crate) fn cron_schedule(
    crons: &[NativeCron],
    zone: &str,
    (gap, fold): (SkippedTimePolicy, RepeatedTimePolicy),
) -> Schedule {
    let all_fixed = crons.iter().all(|cron| cron.fixed_hours);
    let none_fixed = crons.iter().all(|cron| !cron.fixed_hours);
    // `Shift` is the default policy, and UTC has no clock changes for a policy to act on.
    // Elsewhere, `Shift` and `Skip` act only on fixed hours. Under either, an expression with a
    // wildcard hour follows real time: it has no run in a gap, and runs in both passes of a fold.
    let dst = if zone == "UTC" {
        DstPolicy::Shift
    } else {
        match (gap, fold) {
            (SkippedTimePolicy::Shift, RepeatedTimePolicy::First) if all_fixed => DstPolicy::Shift,
            (SkippedTimePolicy::Skip, RepeatedTimePolicy::First) if all_fixed => DstPolicy::Skip,
            (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both) if none_fixed => DstPolicy::Shift,
            _ => DstPolicy::Exactly(gap, fold),
        }
    };

    let texts: Vec<&str> = crons.iter().map(|cron| cron.text.as_str()).collect();
    Schedule::Cron { expr: texts.join("; "), zone: zone.to_owned(), dst }
}

/// Whether a field is a plain wildcard.
pub(crate) fn is_wildcard(text: &str) -> bool {
    matches!(text, "*" | "?")
}

/// Returns the name or range of names at the start of an item. For example, `MON-FRI/2` gives
/// `MON-FRI`, and `MON-5` gives `MON-`.
pub(crate) fn leading_names(item: &str) -> &str {
    let is_letter = |c: char| c.is_ascii_alphabetic();
    let rest = item.trim_start_matches(is_letter);
    let rest = rest.strip_prefix('-').map_or(rest, |last| last.trim_start_matches(is_letter));
    &item[..item.len() - rest.len()]
}

/// Splits an expression at whitespace. Fails unless it has exactly `N` fields.
pub(crate) fn split_fields<const N: usize>(text: &str) -> Result<[&str; N], TranslationError> {
    let fields: Vec<&str> = text.split_ascii_whitespace().collect();
    let count = fields.len();

    fields.try_into().map_err(|_| {
        let message = if text.starts_with('@') {
            format!("{text:?} is not a word that it knows")
        } else {
            format!("{count} fields; expected {N}")
        };
        TranslationError::Refused(message)
    })
}
