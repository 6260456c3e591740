//! Cron dialects of the Python libraries APScheduler, Celery and croniter.

use sched_core::schedule::{RepeatedTimePolicy, SkippedTimePolicy, expand_cron_macro, range_bits};

use crate::apscheduler::Trigger;
use crate::error::TranslationError;
use crate::expression::{SearchBehavior, Translation};
use crate::fields::{
    Field, FieldSpec, Fields, HOUR, MONTH_DAY, NO_SPELLING, ReversedRange, STAR_ONLY_SYNTAX,
    StepWithoutEndRule, SyntaxRules, WEEKDAY, WEEKDAY_NAMES, WEEKDAY_SUNDAY_0_OR_7, is_wildcard,
    leading_names, split_fields,
};

/// Translates an expression for APScheduler's `CronTrigger.from_crontab`.
pub(super) fn translate_apscheduler(text: &str) -> Result<Translation, TranslationError> {
    const WEEKDAY_MONDAY_0: FieldSpec =
        FieldSpec { names: &["mon", "tue", "wed", "thu", "fri", "sat", "sun"], ..WEEKDAY };

    let [minute, hour, day, month, weekday] = split_fields(text)?;
    let texts = ["0", minute, hour, day, month, weekday];
    let mut fields = Fields::parse(texts, &WEEKDAY_MONDAY_0, |spec, list| {
        spec.parse_list(list, parse_apscheduler_list_item)
    })?;

    let last_day = day.split(',').any(|item| item.eq_ignore_ascii_case("last"));
    if last_day {
        fields.days.special.push("L".to_owned());
    }

    // Renumber the weekdays so that Sunday is 0. Only a spelling without digits keeps its meaning.
    let from_monday = fields.weekdays.numbers;
    let from_sunday = ((from_monday << 1) | (from_monday >> 6)) & WEEKDAY.wildcard_bits();
    let spelling =
        if weekday.contains(|c: char| c.is_ascii_digit()) { NO_SPELLING } else { weekday };
    fields.weekdays = WEEKDAY.field_from_bits(spelling, from_sunday);

    let trigger = Box::new(Trigger { fields: fields.clone(), last_day });
    let translation =
        fields.to_translation((SkippedTimePolicy::Later, RepeatedTimePolicy::Both))?;
    Ok(Translation { search: SearchBehavior::Trigger(trigger), ..translation })
}

/// Parses one list item as APScheduler does. Text after a range of names is ignored, and a step
/// must not be larger than its range.
fn parse_apscheduler_list_item(spec: &FieldSpec, item: &str) -> Result<u64, TranslationError> {
    // The last day of the month has no fixed number.
    if *spec == MONTH_DAY && item.eq_ignore_ascii_case("last") {
        return Ok(0);
    }

    let is_letter = |c: char| c.is_ascii_alphabetic();
    if item.starts_with(is_letter) {
        let names = leading_names(item).trim_end_matches('-');
        return spec.parse_item(names, STAR_ONLY_SYNTAX);
    }
    if item.contains(is_letter) {
        return Err(spec.invalid_value_error(item));
    }

    let numbers = spec.parse_item(item, STAR_ONLY_SYNTAX)?;

    // Compare the step with the distance between the ends of its range.
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let range_numbers = spec.parse_item(&format!("{range}/1"), STAR_ONLY_SYNTAX)?;
    let distance = highest_number(range_numbers) - range_numbers.trailing_zeros();
    if item.contains('/') && step.parse::<u32>().is_ok_and(|step| step > distance) {
        return Err(spec.invalid_value_error(item));
    }

    Ok(numbers)
}

/// Returns the highest number in a bit set, which must not be empty.
fn highest_number(bits: u64) -> u32 {
    63 - bits.leading_zeros()
}

/// Translates the arguments of Celery's `crontab(…)`, such as `crontab(minute=0, hour='*/3')`.
/// Omitted arguments default to `*`.
pub(super) fn translate_celery(text: &str) -> Result<Translation, TranslationError> {
    const SYNTAX_RULES: SyntaxRules = SyntaxRules {
        wildcards: "*",
        step_without_end: StepWithoutEndRule::Rejected,
        reversed: ReversedRange::Wrapping,
    };

    let in_parentheses = text.strip_prefix("crontab(").and_then(|rest| rest.strip_suffix(')'));
    let arguments = parse_keyword_arguments(in_parentheses.unwrap_or(text))?;

    let [mut minute, mut hour, mut day, mut month, mut weekday] = ["*"; 5];
    for (name, value) in arguments {
        match name {
            "minute" => minute = value,
            "hour" => hour = value,
            "day_of_month" => day = value,
            "month_of_year" => month = value,
            "day_of_week" => weekday = value,
            _ => {
                let message = format!("{name:?} is not an argument of crontab() there");
                return Err(TranslationError::Refused(message));
            }
        }
    }

    let weekday = abbreviate_weekdays(weekday);
    let texts = ["0", minute, hour, day, month, weekday.as_str()];
    let fields = Fields::parse(texts, &WEEKDAY, |spec, list| spec.parse_field(list, SYNTAX_RULES))?;
    fields.to_translation((SkippedTimePolicy::Later, RepeatedTimePolicy::First))
}

/// Splits Python keyword arguments such as `a=1, b='2,3'` into pairs of name and value.
fn parse_keyword_arguments(text: &str) -> Result<Vec<(&str, &str)>, TranslationError> {
    let syntax_error = || {
        let message = format!("{text:?}: expected arguments such as minute=0, hour='*/3'");
        TranslationError::Refused(message)
    };

    let mut arguments = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (name, after_name) = rest.split_once('=').ok_or_else(syntax_error)?;
        let after_name = after_name.trim_start();
        let (value, after_value) = match after_name.chars().next() {
            Some(quote @ ('\'' | '"')) => {
                after_name[1..].split_once(quote).ok_or_else(syntax_error)?
            }
            _ => {
                let value_end = after_name.find([',', ' ']).unwrap_or(after_name.len());
                after_name.split_at(value_end)
            }
        };

        arguments.push((name.trim(), value));
        rest = after_value.trim_start().trim_start_matches(',').trim_start();
    }
    Ok(arguments)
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
    // Fill in the optional fields: second 0, and every year.
    let seven_fields = match text.split_ascii_whitespace().count() {
        5 => format!("{text} 0 *"),
        6 => format!("{text} *"),
        _ => text,
    };
    let [minute, hour, day, month, weekday, second, year] = split_fields(&seven_fields)?;

    let texts = [second, minute, hour, day, month, weekday];
    let mut fields = Fields::parse(texts, &WEEKDAY, |spec, list| {
        list.split(',').map(|item| parse_croniter_list_item(spec, item, list)).collect()
    })?;
    fields.needs_day_and_weekday = is_wildcard(day) || is_wildcard(weekday);
    if year != "*" {
        fields.years = Some(year.to_owned());
    }

    let gap = if fields.hours.numbers == HOUR.wildcard_bits() {
        SkippedTimePolicy::Skip
    } else {
        SkippedTimePolicy::Shift
    };
    fields.to_translation((gap, RepeatedTimePolicy::Both))
}

/// Parses one item of the comma-separated `list` as croniter does.
fn parse_croniter_list_item(
    spec: &FieldSpec,
    item: &str,
    list: &str,
) -> Result<Field, TranslationError> {
    if list == "?" && matches!(*spec, MONTH_DAY | WEEKDAY) {
        return Ok(spec.wildcard());
    }
    if let Some(special) = parse_croniter_special_day(spec, item, list)? {
        return Ok(Field::from_special_item(special));
    }

    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let step = spec.parse_step(step, item)?;
    let (first, last) = if range == "*" {
        (spec.min, spec.max)
    } else if let Some((first, last)) = range.split_once('-') {
        let first = parse_croniter_number(spec, first)?;
        let last = parse_croniter_number(spec, last)?;
        // In croniter, a range with equal ends, such as `5-5`, matches every value of the field.
        if first == last { (spec.min, spec.max) } else { (first, last) }
    } else {
        let first = parse_croniter_number(spec, range)?;
        if item.contains('/') { (first, spec.max) } else { (first, first) }
    };

    if first <= last {
        return Ok(spec.field_from_bits(item, range_bits(first, last, step)));
    }
    let numbers = croniter_wrapping_range_bits(spec, first, last, step);
    // Native syntax has no wrapping ranges, so the item's spelling cannot be kept.
    Ok(spec.field_from_bits(NO_SPELLING, numbers))
}

/// Translates a special day such as `l`, `15w`, `1#2` or `l5` to native syntax. Returns `None` for
/// any other item.
fn parse_croniter_special_day(
    spec: &FieldSpec,
    item: &str,
    list: &str,
) -> Result<Option<String>, TranslationError> {
    if *spec == MONTH_DAY {
        if item == "l" {
            return Ok(Some("L".to_owned()));
        }

        let is_workday = item.len() > 1 && (item.starts_with('w') || item.ends_with('w'));
        if is_workday && item == list {
            let day = parse_croniter_number(spec, item.trim_matches('w'))?;
            return Ok(Some(format!("{day}W")));
        }
    }

    if *spec == WEEKDAY {
        if let Some((weekday, nth)) = item.split_once('#') {
            let weekday = parse_croniter_number(spec, weekday)?;
            let nth = spec.parse_nth(nth, item)?;
            return Ok(Some(format!("{weekday}#{nth}")));
        }

        if let Some(weekday) = item.strip_prefix('l') {
            let weekday = parse_croniter_number(spec, weekday)?;
            return Ok(Some(format!("{weekday}L")));
        }
    }

    Ok(None)
}

/// Reads a number or a name. Sunday is 0, also when it is written as 7.
fn parse_croniter_number(spec: &FieldSpec, text: &str) -> Result<u8, TranslationError> {
    match *spec {
        WEEKDAY => Ok(WEEKDAY_SUNDAY_0_OR_7.parse_number(text)? % 7),
        _ => spec.parse_number(text),
    }
}

/// Returns the bit set of a range that wraps around, such as `22-2`.
///
/// If a step jumps past the field's end, croniter counts the rest of that step from the start of
/// the field. Otherwise it restarts at the field's lowest value.
fn croniter_wrapping_range_bits(spec: &FieldSpec, first: u8, last: u8, step: u8) -> u64 {
    let before_wrap = range_bits(first, spec.max, step);
    let highest = highest_number(before_wrap) as u8;

    let field_size = spec.max - spec.min + 1;
    let distance_to_end = spec.max - highest;
    let next_offset = (highest - spec.min).saturating_add(step);
    let jumps_past_end = next_offset > field_size && distance_to_end < step;
    let rest_of_step = if jumps_past_end { step - distance_to_end - 1 } else { 0 };

    let after_wrap = match spec.min.checked_add(rest_of_step) {
        Some(restart) if restart <= last => range_bits(restart, last, step),
        _ => 0,
    };
    before_wrap | after_wrap
}
