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
    // Take the zone off the end. If one word remains, it may be a shorthand.
    let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
    let may_have_zone = words.len() > 1;
    let zone = words.pop_if(|word| may_have_zone && context.zones.zone(word).is_some());
    if let [word] = words[..] {
        words = expand_shorthand(word).split(' ').collect();
    }

    // Each of the other parts is optional, and is recognized by its characters.
    let mut words = words.into_iter().peekable();
    let weekday_list = words.next_if(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()));
    let weekdays = match weekday_list {
        Some(list) => read_weekdays(list)?,
        None => WEEKDAY.wildcard(),
    };
    let date = words.next_if(|word| word.contains(['-', '~'])).unwrap_or("*-*-*");
    let time = words.next().unwrap_or("0:0:0");
    if let Some(rest) = words.next() {
        return Err(invalid_expression_error(text, &format!("{rest:?} is left over")));
    }

    let mut fields = parse_date_and_time(date, time, text)?;
    fields.weekdays = weekdays;

    let dst = (SkippedTimePolicy::Skip, RepeatedTimePolicy::First);
    let translation = simplify_last_weekday(fields).to_translation(dst)?;
    Ok(Translation {
        zone: zone.map(str::to_owned),
        search: SearchBehavior::SamePass,
        ..translation
    })
}

/// Parses `[year-]month-day` and `hour:minute[:second]`, and leaves the weekdays empty. An error
/// quotes `expression`.
fn parse_date_and_time(
    date: &str,
    time: &str,
    expression: &str,
) -> Result<Fields, TranslationError> {
    // A `~` before the day counts it from the end of the month.
    let is_from_month_end = date.contains('~');
    let day_separator = if is_from_month_end { '~' } else { '-' };
    let Some((year_and_month, day)) = date.rsplit_once(day_separator) else {
        return Err(invalid_expression_error(expression, "a date has a month and a day"));
    };
    let (year, month) = year_and_month.split_once('-').unwrap_or(("*", year_and_month));

    let time_parts: Vec<&str> = time.split(':').collect();
    let (hour, minute, second) = match time_parts[..] {
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return Err(invalid_expression_error(expression, "a time has an hour and a minute")),
    };
    if second.replace("..", "").contains('.') {
        let message = "fractions of a second have no counterpart here";
        return Err(TranslationError::Unsupported(message.to_owned()));
    }

    // The weekdays are a separate word of the expression, which the caller parses.
    let texts = [second, minute, hour, day, month, ""];
    let mut fields = Fields::parse(texts, &WEEKDAY, |spec, list| match *spec {
        WEEKDAY => Ok(Field::default()),
        MONTH_DAY if is_from_month_end => parse_days_from_month_end(list),
        _ => parse_component(spec, list),
    })?;
    fields.years = translate_years(year)?;
    Ok(fields)
}

fn invalid_expression_error(expression: &str, reason: &str) -> TranslationError {
    TranslationError::Refused(format!("{expression:?} is not valid there: {reason}"))
}

/// Rewrites "a Friday in the last seven days of the month" as `5L`, and likewise for other
/// weekdays.
fn simplify_last_weekday(mut fields: Fields) -> Fields {
    const LAST_WEEK: [&str; 7] = ["L", "L-1", "L-2", "L-3", "L-4", "L-5", "L-6"];

    if fields.days.special != LAST_WEEK || fields.weekdays.numbers == WEEKDAY.wildcard_bits() {
        return fields;
    }

    let special: Vec<String> = (0..7)
        .filter(|weekday| fields.weekdays.contains(*weekday))
        .map(|weekday| format!("{weekday}L"))
        .collect();
    fields.weekdays = Field { special, ..Field::default() };
    fields.days = MONTH_DAY.wildcard();
    fields
}

/// Reads a list of weekdays and their ranges, such as `Mon..Wed,Sat`.
fn read_weekdays(text: &str) -> Result<Field, TranslationError> {
    let mut numbers = 0_u64;
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (first, last) = item.split_once("..").or(item.split_once('-')).unwrap_or((item, item));
        let first = parse_weekday_name(first)?;
        let last = parse_weekday_name(last)?;
        if first > last {
            return Err(WEEKDAY.invalid_value_error(item));
        }

        for from_monday in first..=last {
            let from_sunday = (from_monday + 1) % 7;
            numbers |= 1 << from_sunday;
        }
    }

    Ok(WEEKDAY.field_from_bits(&text.replace("..", "-"), numbers))
}

/// Reads the full or short name of a weekday. Numbers the weekdays from Monday, as systemd does.
fn parse_weekday_name(text: &str) -> Result<usize, TranslationError> {
    let lower = text.to_ascii_lowercase();
    let index = WEEKDAY_NAMES.iter().position(|name| *name == lower || name[..3] == lower);
    index.ok_or_else(|| WEEKDAY.invalid_value_error(text))
}

/// Reads a part of a date or a time.
fn parse_component(spec: &FieldSpec, text: &str) -> Result<Field, TranslationError> {
    if text == "*" {
        return Ok(spec.wildcard());
    }

    // Reject the items that are valid in cron syntax, but not in systemd.
    let text = text.replace("..", "-");
    for item in text.split(',') {
        let (range, step) = item.split_once('/').unwrap_or((item, ""));
        let is_name = range.starts_with(|c: char| c.is_ascii_alphabetic());
        if range == "*" || is_name || is_step_too_large(spec, range, step) {
            return Err(spec.invalid_value_error(item));
        }
    }

    spec.parse_field(&text, STAR_ONLY_SYNTAX)
}

/// Whether the start plus one step exceeds the field's maximum, as in `50/15`. This applies only to
/// a step without an end.
fn is_step_too_large(spec: &FieldSpec, range: &str, step: &str) -> bool {
    if step.is_empty() || range.contains('-') {
        return false;
    }

    let Ok(first) = spec.parse_number(range) else { return false };
    let step = step.parse::<u32>().unwrap_or_default();
    step.saturating_add(u32::from(first)) > u32::from(spec.max)
}

/// Parses days that count from the end of the month, where `1` is the last day. An item that has a
/// step but no range, such as `7/2`, repeats until the month ends.
fn parse_days_from_month_end(text: &str) -> Result<Field, TranslationError> {
    // A day that is counted from the end of the month can be at most 28 days back, the length of
    // the shortest month.
    let spec = FieldSpec { max: 28, end: 28, ..MONTH_DAY };
    let syntax = SyntaxRules { wildcards: "", ..STAR_ONLY_SYNTAX };

    let mut days = 0_u64;
    for item in text.replace("..", "-").split(',') {
        match item.split_once('/') {
            Some((first, step)) if !first.contains('-') => {
                let first = spec.parse_number(first)?;
                let step = spec.parse_step(step, item)?;
                if step >= first {
                    return Err(spec.invalid_value_error(item));
                }

                for day in (1..=first).rev().step_by(usize::from(step)) {
                    days |= 1 << day;
                }
            }
            _ => days |= spec.parse_item(item, syntax)?,
        }
    }

    // In native syntax, the last day is `L`, and the day before it is `L-1`.
    let special: Vec<String> = (1..=spec.max)
        .filter(|day| (days >> *day) & 1 == 1)
        .map(|day| if day == 1 { "L".to_owned() } else { format!("L-{}", day - 1) })
        .collect();
    Ok(Field { special, ..Field::default() })
}

/// Converts the years to native syntax, and expands two-digit years.
fn translate_years(text: &str) -> Result<Option<String>, TranslationError> {
    if text == "*" {
        return Ok(None);
    }

    let mut items = Vec::new();
    for item in text.split(',') {
        // The step keeps its slash, and is copied as it is.
        let step_start = item.find('/').unwrap_or(item.len());
        let (range, step) = item.split_at(step_start);

        if let Some((first, last)) = range.split_once("..") {
            let first = parse_year(first, text)?;
            let last = parse_year(last, text)?;
            items.push(format!("{first}-{last}{step}"));
        } else {
            let year = parse_year(range, text)?;
            items.push(format!("{year}{step}"));
        }
    }
    Ok(Some(items.join(",")))
}

/// Reads a year of two or four digits. An error quotes `list`.
fn parse_year(text: &str, list: &str) -> Result<u32, TranslationError> {
    match text.parse::<u32>() {
        Ok(year @ 0..70) => Ok(2000 + year),
        Ok(year @ 70..100) => Ok(1900 + year),
        Ok(year @ 1970..=2199) => Ok(year),
        _ => Err(TranslationError::Refused(format!("year {list:?} is not valid there"))),
    }
}
