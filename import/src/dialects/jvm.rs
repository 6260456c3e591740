//! Cron dialects of Quartz and Spring.

use crate::error::TranslationError;
use crate::expression::{ScheduleForm, SearchBehavior, Translation};
use crate::fields::{
    Field, FieldSpec, Fields, HOUR, MINUTE, MONTH, MONTH_DAY, NATIVE_SYNTAX, ReversedRange, SECOND, STAR_ONLY_SYNTAX,
    SyntaxRules, WEEKDAY, WEEKDAY_WILDCARD_INCLUDES_7, leading_names, split_fields,
};
use sched_core::schedule::{RepeatedTimePolicy, SkippedTimePolicy};

const DST_HANDLING: (SkippedTimePolicy, RepeatedTimePolicy) = (SkippedTimePolicy::Skip, RepeatedTimePolicy::Second);

const QUARTZ_SYNTAX: SyntaxRules = SyntaxRules { reversed: ReversedRange::Round, ..NATIVE_SYNTAX };

/// Translates a Quartz expression. It has six fields and an optional year, and the first field is the seconds.
pub(super) fn translate_quartz(text: &str) -> Result<Translation, TranslationError> {
    let text = text.to_ascii_uppercase();
    let count = text.split_ascii_whitespace().count();
    let with_year = if count == 6 { format!("{text} *") } else { text };
    let [second, minute, hour, day, month, weekday, year] = split_fields(&with_year)?;
    if (day == "?") == (weekday == "?") {
        let what = "exactly one of the day of the month and the weekday must be `?` there";
        return Err(TranslationError::Refused(what.to_owned()));
    }
    let field = |unit: &FieldSpec, text: &str| unit.parse_list(text, parse_quartz_list_item);
    let mut fields = Fields {
        seconds: field(&SECOND, second)?,
        years: check_quartz_years(year)?,
        ..Fields::from_five_fields(
            field(&MINUTE, minute)?,
            field(&HOUR, hour)?,
            parse_quartz_days(day)?,
            field(&MONTH, month)?,
            parse_quartz_weekdays(weekday)?,
        )
    };
    let mut written = vec![fields.to_native_cron()?];
    // `29W`, `30W` and `31W` can name the day just after the end of a month, such as 31 April. Quartz then runs the job on the month's last
    // day (30 April), but only if that is a Friday.
    let after_last = match day {
        "29W" => Some((28, 1 << 2)),
        "30W" => Some((29, 1 << 2)),
        "31W" => Some((30, 1 << 4 | 1 << 6 | 1 << 9 | 1 << 11)),
        _ => None,
    };
    if let Some((last, months)) = after_last
        && fields.months.numbers & months != 0
    {
        fields.days = MONTH_DAY.field_from_bits("", 1 << last);
        fields.months = MONTH.field_from_bits("", fields.months.numbers & months);
        fields.weekdays = WEEKDAY.field_from_bits("", 1 << 5);
        written.push(fields.to_native_cron()?);
    }
    Ok(Translation { search: SearchBehavior::LaterOnTheClock, ..ScheduleForm::Cron(written, DST_HANDLING).into() })
}

fn parse_quartz_list(unit: &FieldSpec, text: &str) -> Result<u64, TranslationError> {
    let mut items = text.split(',').map(|item| parse_quartz_list_item(unit, item));
    items.try_fold(0, |bits, item| Ok(bits | item?))
}

/// Parses one list item as Quartz does. Any text after a name or a range of names is ignored. A range must not mix a name and a number.
fn parse_quartz_list_item(unit: &FieldSpec, item: &str) -> Result<u64, TranslationError> {
    let is_letter = |c: char| c.is_ascii_alphabetic();
    if item.starts_with(is_letter) {
        return unit.parse_item(leading_names(item), QUARTZ_SYNTAX);
    }
    let step = item.split_once('/').and_then(|(_, step)| step.parse::<u32>().ok());
    if item.contains(is_letter) || step.is_some_and(|step| step > unit.most.into()) {
        return Err(unit.invalid_value_error(item));
    }
    // `/5` is `*/5`.
    match item.strip_prefix('/') {
        Some(step) => unit.parse_item(&format!("*/{step}"), QUARTZ_SYNTAX),
        None => unit.parse_item(item, QUARTZ_SYNTAX),
    }
}

fn parse_quartz_days(text: &str) -> Result<Field, TranslationError> {
    if let Some(back) = text.strip_prefix('L') {
        let back = back.trim_end_matches('W').strip_prefix('-');
        let valid = match back {
            Some(days) => days.parse::<u8>().is_ok_and(|days| days <= 30),
            None => matches!(text, "L" | "LW"),
        };
        return if valid { Ok(Field::from_special_forms(text)) } else { Err(MONTH_DAY.invalid_value_error(text)) };
    }
    let days = parse_quartz_list(&MONTH_DAY, &text.replace('W', ""))?;
    Ok(if text.contains('W') {
        // If the field lists several days together with `W`, Quartz uses only the earliest day.
        Field::from_special_forms(format!("{}W", days.trailing_zeros()))
    } else {
        MONTH_DAY.field_from_bits(text, days)
    })
}

/// Parses the weekday field. Quartz numbers the weekdays from 1, which is Sunday.
fn parse_quartz_weekdays(text: &str) -> Result<Field, TranslationError> {
    let weekdays = FieldSpec { least: 1, most: 7, end: 7, ..WEEKDAY };
    if text == "L" {
        return Ok(WEEKDAY.field_from_bits("", 1 << 6));
    }
    if let Some((before, rest)) = text.split_once('#') {
        let (nth, others) = rest.split_once(',').unwrap_or((rest, ""));
        let nth = WEEKDAY.parse_nth(nth, text)?;
        // If the field contains `#` and lists several weekdays, as in `FRI#2,MON`, Quartz uses only the earliest weekday (here Monday).
        let days = parse_quartz_list(&weekdays, [before, others].join(",").trim_matches(','))? >> 1;
        return Ok(Field::from_special_forms(format!("{}#{nth}", days.trailing_zeros())));
    }
    if let Some(day) = text.strip_suffix('L') {
        return Ok(Field::from_special_forms(format!("{}L", weekdays.parse_number(day)? - 1)));
    }
    // Keep the original spelling only if the weekdays are given by name, because Quartz's weekday numbers differ from ours.
    let same = if text.contains(|c: char| c.is_ascii_digit()) { "" } else { text };
    Ok(WEEKDAY.field_from_bits(same, parse_quartz_list(&weekdays, text)? >> 1))
}

/// Validates the year field. The field needs no translation, because Quartz and our cron syntax interpret years in the same way.
fn check_quartz_years(text: &str) -> Result<Option<String>, TranslationError> {
    let valid = text.split([',', '-', '/']).all(|year| year == "*" || year.parse::<u16>().is_ok());
    match text {
        "*" | "?" => Ok(None),
        _ if valid => Ok(Some(text.to_owned())),
        _ => Err(TranslationError::Refused(format!("year {text:?} is not valid there"))),
    }
}

/// Translates a Spring expression. It has six fields, and the first field is the seconds.
pub(super) fn translate_spring(text: &str) -> Result<Translation, TranslationError> {
    // Spring counts days from 0, which shifts steps such as `*/2`. Day 0 itself never matches.
    let from_0 = FieldSpec { least: 0, ..MONTH_DAY };
    let [second, minute, hour, day, month, weekday] = split_fields(text)?;
    let mut days = from_0.parse_field(day, NATIVE_SYNTAX)?;
    days.numbers &= MONTH_DAY.wildcard_bits();
    let fields = Fields {
        seconds: SECOND.parse_field(second, STAR_ONLY_SYNTAX)?,
        ..Fields::from_five_fields(
            MINUTE.parse_field(minute, STAR_ONLY_SYNTAX)?,
            HOUR.parse_field(hour, STAR_ONLY_SYNTAX)?,
            days,
            MONTH.parse_field(month, STAR_ONLY_SYNTAX)?,
            WEEKDAY_WILDCARD_INCLUDES_7.parse_field(weekday, NATIVE_SYNTAX)?,
        )
    };
    Ok(Translation { search: SearchBehavior::LaterOnTheClock, ..fields.to_translation(DST_HANDLING)? })
}
