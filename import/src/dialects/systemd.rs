//! Translates the `OnCalendar` expressions of systemd timers. systemd calls these expressions
//! "calendar events".

use sched_core::schedule::{RepeatedTimePolicy, SkippedTimePolicy};

use crate::error::TranslationError;
use crate::expression::{Context, SearchBehavior, Translation};
use crate::fields::{
    Field, FieldSpec, Fields, MONTH_DAY, STAR_ONLY_SYNTAX, SyntaxRules, WEEKDAY, WEEKDAY_NAMES,
};

/// Expands a shorthand such as `daily`, as systemd's calendarspec.c does. The misspelling `anually`
/// is intended, because systemd still accepts it for old units.
fn expand_shorthand(word: &str) -> &str {
    match word.to_ascii_lowercase().as_str() {
        "minutely" => "*-*-* *:*:00",
        "hourly" => "*-*-* *:00:00",
        "daily" => "*-*-* 00:00:00",
        "weekly" => "Mon *-*-* 00:00:00",
        "monthly" => "*-*-01 00:00:00",
        "quarterly" => "*-01,04,07,10-01 00:00:00",
        "semiannually" | "semi-annually" | "biannually" | "bi-annually" => "*-01,07-01 00:00:00",
        "yearly" | "annually" | "anually" => "*-01-01 00:00:00",
        _ => word,
    }
}

/// Reads `[weekdays] [[year-]month-day] [hour:minute[:second]] [zone]`.
pub(crate) fn translate_on_calendar(
    text: &str,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let rejected =
        |what: &str| TranslationError::Refused(format!("{text:?} is not valid there: {what}"));
    let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
    let may_have_zone = words.len() > 1;
    let zone =
        words.pop_if(|word| may_have_zone && context.zones.zone(word).is_some()).map(str::to_owned);
    if let [word] = words[..] {
        words = expand_shorthand(word).split(' ').collect();
    }
    let mut words = words.into_iter().peekable();
    let weekdays = match words.next_if(|word| word.starts_with(|c: char| c.is_ascii_alphabetic())) {
        Some(weekdays) => read_weekdays(weekdays)?,
        None => WEEKDAY.wildcard(),
    };
    let date = words.next_if(|word| word.contains(['-', '~'])).unwrap_or("*-*-*");
    let time = words.next().unwrap_or("0:0:0");
    if let Some(rest) = words.next() {
        return Err(rejected(&format!("{rest:?} is left over")));
    }
    let (year_and_month, day, is_back) = match (date.rsplit_once('~'), date.rsplit_once('-')) {
        (Some((before, day)), _) => (before, day, true),
        (None, Some((before, day))) => (before, day, false),
        (None, None) => return Err(rejected("a date has a month and a day")),
    };
    let (year, month) = year_and_month.split_once('-').unwrap_or(("*", year_and_month));
    let parts: Vec<&str> = time.split(':').collect();
    let (hour, minute, second) = match parts[..] {
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return Err(rejected("a time has an hour and a minute")),
    };
    if second.replace("..", "").contains('.') {
        let what = "fractions of a second have no counterpart here";
        return Err(TranslationError::Unsupported(what.to_owned()));
    }
    let mut fields = Fields::parse(
        [second, minute, hour, day, month, ""],
        &WEEKDAY,
        |unit, text| match *unit {
            WEEKDAY => Ok(weekdays.clone()),
            MONTH_DAY if is_back => parse_days_from_month_end(text),
            _ => parse_component(unit, text),
        },
    )?;
    fields.years = translate_years(year)?;
    let read = simplify_last_weekday(fields)
        .to_translation((SkippedTimePolicy::Skip, RepeatedTimePolicy::First))?;
    Ok(Translation { zone, search: SearchBehavior::SamePass, ..read })
}

/// Rewrites "a Friday in the last seven days of the month" as `5L`, and likewise for other
/// weekdays.
fn simplify_last_weekday(mut fields: Fields) -> Fields {
    let is_last_week = fields
        .days
        .special
        .iter()
        .map(String::as_str)
        .eq(["L", "L-1", "L-2", "L-3", "L-4", "L-5", "L-6"]);
    if is_last_week && fields.weekdays.numbers != WEEKDAY.wildcard_bits() {
        let days = (0..7).filter(|day| fields.weekdays.numbers >> day & 1 == 1);
        fields.weekdays =
            Field { special: days.map(|day| format!("{day}L")).collect(), ..Field::default() };
        fields.days = MONTH_DAY.wildcard();
    }
    fields
}

fn read_weekdays(text: &str) -> Result<Field, TranslationError> {
    // Number the weekdays from Monday, as systemd does.
    let number = |text: &str| {
        let lower = text.to_ascii_lowercase();
        let found = WEEKDAY_NAMES.iter().position(|name| *name == lower || name[..3] == lower);
        found.ok_or_else(|| WEEKDAY.invalid_value_error(text))
    };
    let mut days = 0;
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (first, last) = item.split_once("..").or(item.split_once('-')).unwrap_or((item, item));
        let first = number(first)?;
        let last = number(last)?;
        if first > last {
            return Err(WEEKDAY.invalid_value_error(item));
        }
        (first..=last).for_each(|day| days |= 1 << ((day + 1) % 7));
    }
    Ok(WEEKDAY.field_from_bits(&text.replace("..", "-"), days))
}

/// Reads a part of a date or a time.
fn parse_component(unit: &FieldSpec, text: &str) -> Result<Field, TranslationError> {
    if text == "*" {
        return Ok(unit.wildcard());
    }
    let text = text.replace("..", "-");
    for item in text.split(',') {
        let (range, step) = item.split_once('/').unwrap_or((item, ""));
        // systemd rejects `50/15`: the start plus one step must not exceed the field's maximum.
        let is_short = !range.contains('-')
            && unit.parse_number(range).is_ok_and(|first| {
                let step = step.parse::<u32>().unwrap_or_default();
                step.saturating_add(first.into()) > u32::from(unit.most)
            });
        if range == "*"
            || !step.is_empty() && is_short
            || range.starts_with(|c: char| c.is_ascii_alphabetic())
        {
            return Err(unit.invalid_value_error(item));
        }
    }
    unit.parse_field(&text, STAR_ONLY_SYNTAX)
}

/// Parses days that count from the end of the month, where `1` is the last day. An item that has a
/// step but no range, such as `7/2`, repeats until the month ends.
fn parse_days_from_month_end(text: &str) -> Result<Field, TranslationError> {
    // A day that is counted from the end of the month can be at most 28 days back, the length of
    // the shortest month.
    let back = FieldSpec { most: 28, end: 28, ..MONTH_DAY };
    let mut days = 0;
    for item in text.replace("..", "-").split(',') {
        days |= match item.split_once('/') {
            Some((first, step)) if !first.contains('-') => {
                let first = back.parse_number(first)?;
                let step = back.parse_step(step, item)?;
                if step >= first {
                    return Err(back.invalid_value_error(item));
                }
                (1..=first).rev().step_by(step.into()).fold(0, |bits, day| bits | 1u64 << day)
            }
            _ => back.parse_item(item, SyntaxRules { open: "", ..STAR_ONLY_SYNTAX })?,
        };
    }
    let back = (0..28).filter(|back| days >> (back + 1) & 1 == 1);
    Ok(Field {
        special: back
            .map(|back| if back == 0 { "L".to_owned() } else { format!("L-{back}") })
            .collect(),
        ..Field::default()
    })
}

/// Converts the years to native syntax, and expands two-digit years.
fn translate_years(text: &str) -> Result<Option<String>, TranslationError> {
    if text == "*" {
        return Ok(None);
    }
    let rejected = || TranslationError::Refused(format!("year {text:?} is not valid there"));
    let year = |text: &str| match text.parse::<u32>() {
        Ok(year @ ..70) => Ok((2000 + year).to_string()),
        Ok(year @ ..100) => Ok((1900 + year).to_string()),
        Ok(year @ 1970..=2199) => Ok(year.to_string()),
        _ => Err(rejected()),
    };
    let items = text.split(',').map(|item| {
        let (range, step) = item
            .split_once('/')
            .map_or((item, String::new()), |(range, step)| (range, format!("/{step}")));
        let range = match range.split_once("..") {
            Some((first, last)) => format!("{}-{}", year(first)?, year(last)?),
            None => year(range)?,
        };
        Ok(range + &step)
    });
    Ok(Some(items.collect::<Result<Vec<_>, TranslationError>>()?.join(",")))
}
