//! Cron dialects of the Python libraries APScheduler, Celery and croniter.

use sched_core::schedule::{RepeatedTimePolicy, SkippedTimePolicy, expand_cron_macro, range_bits};

use crate::apscheduler::Trigger;
use crate::error::TranslationError;
use crate::expression::{SearchBehavior, Translation};
use crate::fields::{
    Field, FieldSpec, Fields, HOUR, MONTH_DAY, ReversedRange, STAR_ONLY_SYNTAX, StepWithoutEndRule,
    SyntaxRules, WEEKDAY, WEEKDAY_NAMES, WEEKDAY_SUNDAY_0_OR_7, is_wildcard, leading_names,
    split_fields,
};

/// Translates an expression for APScheduler's `CronTrigger.from_crontab`.
pub(super) fn translate_apscheduler(text: &str) -> Result<Translation, TranslationError> {
    let [minute, hour, day, month, weekday] = split_fields(text)?;
    // Monday is 0.
    let monday = FieldSpec { names: &["mon", "tue", "wed", "thu", "fri", "sat", "sun"], ..WEEKDAY };
    let mut fields =
        Fields::parse(["0", minute, hour, day, month, weekday], &monday, |unit, text| {
            unit.parse_list(text, parse_apscheduler_list_item)
        })?;
    let last_day = day.split(',').any(|item| item.eq_ignore_ascii_case("last"));
    fields.days.special.extend(last_day.then(|| "L".to_owned()));
    let from_monday = fields.weekdays.numbers;
    let names = if weekday.contains(|c: char| c.is_ascii_digit()) { "" } else { weekday };
    fields.weekdays = WEEKDAY
        .field_from_bits(names, (from_monday << 1 | from_monday >> 6) & WEEKDAY.wildcard_bits());
    let trigger = Box::new(Trigger { fields: fields.clone(), last_day });
    Ok(Translation {
        search: SearchBehavior::Trigger(trigger),
        ..fields.to_translation((SkippedTimePolicy::Later, RepeatedTimePolicy::Both))?
    })
}

/// Parses one list item as APScheduler does. Text after a range of names is ignored, and a step
/// must not be larger than its range.
fn parse_apscheduler_list_item(unit: &FieldSpec, item: &str) -> Result<u64, TranslationError> {
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    // The last day of the month has no fixed number.
    if *unit == MONTH_DAY && item.eq_ignore_ascii_case("last") {
        return Ok(0);
    }
    let is_letter = |c: char| c.is_ascii_alphabetic();
    if item.starts_with(is_letter) {
        return unit.parse_item(leading_names(item).trim_end_matches('-'), STAR_ONLY_SYNTAX);
    }
    if item.contains(is_letter) {
        return Err(unit.invalid_value_error(item));
    }
    let numbers = unit.parse_item(item, STAR_ONLY_SYNTAX)?;
    let whole = unit.parse_item(&format!("{range}/1"), STAR_ONLY_SYNTAX)?;
    let length = 63 - whole.leading_zeros() - whole.trailing_zeros();
    match step.parse::<u32>() {
        Ok(step) if item.contains('/') && step > length => Err(unit.invalid_value_error(item)),
        _ => Ok(numbers),
    }
}

/// Translates the arguments of Celery's `crontab(…)`, such as `crontab(minute=0, hour='*/3')`.
/// Omitted arguments default to `*`.
pub(super) fn translate_celery(text: &str) -> Result<Translation, TranslationError> {
    const SYNTAX_RULES: SyntaxRules = SyntaxRules {
        open: "*",
        start: StepWithoutEndRule::Rejected,
        reversed: ReversedRange::Round,
    };
    let [mut minute, mut hour, mut day, mut month, mut weekday] = ["*"; 5];
    let inner = text.strip_prefix("crontab(").and_then(|rest| rest.strip_suffix(')'));
    for (name, value) in parse_keyword_arguments(inner.unwrap_or(text))? {
        match name {
            "minute" => minute = value,
            "hour" => hour = value,
            "day_of_month" => day = value,
            "month_of_year" => month = value,
            "day_of_week" => weekday = value,
            _ => {
                return Err(TranslationError::Refused(format!(
                    "{name:?} is not an argument of crontab() there"
                )));
            }
        }
    }
    let weekday = abbreviate_weekdays(weekday);
    let fields =
        Fields::parse(["0", minute, hour, day, month, &weekday], &WEEKDAY, |unit, text| {
            unit.parse_field(text, SYNTAX_RULES)
        })?;
    fields.to_translation((SkippedTimePolicy::Later, RepeatedTimePolicy::First))
}

/// Splits Python keyword arguments such as `a=1, b='2,3'` into pairs of name and value.
fn parse_keyword_arguments(text: &str) -> Result<Vec<(&str, &str)>, TranslationError> {
    let bad = || {
        TranslationError::Refused(format!(
            "{text:?}: expected arguments such as minute=0, hour='*/3'"
        ))
    };
    let mut rest = text.trim();
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (name, value) = rest.split_once('=').ok_or_else(bad)?;
        let value = value.trim_start();
        let (value, after) = match value.chars().next() {
            Some(quote @ ('\'' | '"')) => value[1..].split_once(quote).ok_or_else(bad)?,
            _ => value.split_at(value.find([',', ' ']).unwrap_or(value.len())),
        };
        found.push((name.trim(), value));
        rest = after.trim_start().trim_start_matches(',').trim_start();
    }
    Ok(found)
}

/// Shortens full weekday names to three letters, such as `monday` to `mon`. Celery accepts both
/// forms, so the importer must accept both too.
fn abbreviate_weekdays(text: &str) -> String {
    let mut short = text.to_ascii_lowercase();
    for name in WEEKDAY_NAMES {
        short = short.replace(name, &name[..3]);
    }
    short
}

/// Translates a croniter expression. An optional sixth field holds the seconds, and an optional
/// seventh field holds the year.
pub(super) fn translate_croniter(text: &str) -> Result<Translation, TranslationError> {
    let text = expand_cron_macro(text).to_ascii_lowercase();
    let complete = match text.split_ascii_whitespace().count() {
        5 => format!("{text} 0 *"),
        6 => format!("{text} *"),
        _ => text,
    };
    let [minute, hour, day, month, weekday, second, year] = split_fields(&complete)?;
    let field = |unit: &FieldSpec, text: &str| {
        text.split(',').map(|item| parse_croniter_list_item(unit, item, text)).collect()
    };
    let fields = Fields {
        both: is_wildcard(day) || is_wildcard(weekday),
        years: (year != "*").then(|| year.to_owned()),
        ..Fields::parse([second, minute, hour, day, month, weekday], &WEEKDAY, field)?
    };
    let gap = if fields.hours.numbers == HOUR.wildcard_bits() {
        SkippedTimePolicy::Skip
    } else {
        SkippedTimePolicy::Shift
    };
    fields.to_translation((gap, RepeatedTimePolicy::Both))
}

fn parse_croniter_list_item(
    unit: &FieldSpec,
    item: &str,
    list: &str,
) -> Result<Field, TranslationError> {
    // Sunday is 0, also when it is written as 7.
    let number = |text: &str| match *unit {
        WEEKDAY => Ok(WEEKDAY_SUNDAY_0_OR_7.parse_number(text)? % 7),
        _ => unit.parse_number(text),
    };
    match *unit {
        MONTH_DAY | WEEKDAY if list == "?" => return Ok(unit.wildcard()),
        MONTH_DAY if item == "l" => return Ok(Field::from_special_forms("L")),
        MONTH_DAY
            if list == item && item.len() > 1 && (item.starts_with('w') || item.ends_with('w')) =>
        {
            return Ok(Field::from_special_forms(format!("{}W", number(item.trim_matches('w'))?)));
        }
        WEEKDAY if item.contains('#') => {
            let (day, nth) = item.split_once('#').unwrap_or_default();
            return Ok(Field::from_special_forms(format!(
                "{}#{}",
                number(day)?,
                unit.parse_nth(nth, item)?
            )));
        }
        WEEKDAY if item.starts_with('l') => {
            return Ok(Field::from_special_forms(format!("{}L", number(&item[1..])?)));
        }
        _ => {}
    }
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let step = unit.parse_step(step, item)?;
    let (first, last) = match range.split_once('-') {
        None if range == "*" => (unit.least, unit.most),
        None if item.contains('/') => (number(range)?, unit.most),
        None => (number(range)?, number(range)?),
        // In croniter, a range with equal ends, such as `5-5`, matches every value of the field.
        Some((first, last)) => match (number(first)?, number(last)?) {
            (first, last) if first == last => (unit.least, unit.most),
            ends => ends,
        },
    };
    if first <= last {
        return Ok(unit.field_from_bits(item, range_bits(first, last, step)));
    }
    // The range wraps around, as in `22-2`. If a step jumps past the field's end, croniter counts
    // the rest of that step from the start of the field. Otherwise it restarts at the field's
    // lowest value.
    let before = range_bits(first, unit.most, step);
    let highest = 63 - before.leading_zeros() as u8;
    let left = unit.most - highest;
    let size = unit.most - unit.least + 1;
    let skipped = if (highest - unit.least).saturating_add(step) > size && left < step {
        step - left - 1
    } else {
        0
    };
    let after = match unit.least.checked_add(skipped) {
        Some(least) if least <= last => range_bits(least, last, step),
        _ => 0,
    };
    Ok(unit.field_from_bits("", before | after))
}
