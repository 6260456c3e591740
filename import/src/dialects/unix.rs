//! Cron dialects of the Unix implementations: Debian's cron, cronie and BusyBox.

use sched_core::schedule::{RepeatedTimePolicy, SkippedTimePolicy, expand_cron_macro};

use crate::error::TranslationError;
use crate::expression::Translation;
use crate::fields::{
    Field, FieldSpec, Fields, MONTH_DAY, ReversedRange, StepWithoutEndRule, SyntaxRules, WEEKDAY,
    WEEKDAY_SUNDAY_0_OR_7, split_fields,
};

/// Translates an expression for Debian's cron or cronie. For cronie, the text may start with
/// `CRON_TZ=Zone`. This prefix stands for a `CRON_TZ` variable that is set earlier in the crontab.
pub(super) fn translate_vixie(
    text: &str,
    is_debian: bool,
) -> Result<Translation, TranslationError> {
    if let Some((zone, rest)) = text.strip_prefix("CRON_TZ=").and_then(|rest| rest.split_once(' '))
        && !is_debian
    {
        let read = translate_vixie(rest.trim(), false)?;
        return Ok(Translation {
            clock: (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both),
            zone: Some(zone.to_owned()),
            ..read
        });
    }
    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    let mut fields = Fields::parse(
        ["0", minute, hour, day, month, weekday],
        &WEEKDAY_SUNDAY_0_OR_7,
        |unit, text| {
            text.split(',').map(|item| parse_vixie_list_item(unit, item, is_debian)).collect()
        },
    )?;
    // If the day-of-month field or the weekday field begins with `*`, a day must match both fields.
    // This also applies to a step such as `*/2`.
    fields.both = day.starts_with('*') || weekday.starts_with('*');
    let clock = if minute.starts_with('*') || hour.starts_with('*') {
        (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both)
    } else {
        (SkippedTimePolicy::Shift, RepeatedTimePolicy::First)
    };
    fields.to_translation(clock)
}

fn parse_vixie_list_item(
    unit: &FieldSpec,
    item: &str,
    is_debian: bool,
) -> Result<Field, TranslationError> {
    const SYNTAX_RULES: SyntaxRules = SyntaxRules {
        open: "*",
        start: StepWithoutEndRule::Rejected,
        reversed: ReversedRange::Empty,
    };
    if let Some((first, last)) = item.split_once('~')
        && !is_debian
    {
        let number = |text: &str, omitted: u8| {
            if text.is_empty() { Ok(omitted) } else { unit.parse_number(text) }
        };
        let first = number(first, unit.least)?;
        let last = number(last, unit.end)?;
        return Ok(Field::from_special_forms(format!("H({first}-{last})")));
    }
    // Debian's cron ignores trailing text after a number, unless that text starts a range or a
    // step.
    let end = item.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(item.len());
    let item = match item[end..].chars().next() {
        Some(c) if is_debian && end > 0 && !"-/".contains(c) => &item[..end],
        _ => item,
    };
    unit.parse_field(item, SYNTAX_RULES)
}

/// Translates a BusyBox expression. In BusyBox, a range such as `22-2` wraps around the end of the
/// field.
pub(super) fn translate_busybox(text: &str) -> Result<Translation, TranslationError> {
    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    // BusyBox counts days from 0, which shifts steps such as `*/2`. Day 0 itself never matches.
    let days = FieldSpec { least: 0, ..MONTH_DAY };
    let mut fields =
        Fields::parse(["0", minute, hour, day, month, weekday], &WEEKDAY, |unit, text| {
            let unit = if *unit == MONTH_DAY { &days } else { unit };
            unit.parse_list(text, parse_busybox_list_item)
        })?;
    fields.days.numbers &= MONTH_DAY.wildcard_bits();
    fields.both = fields.days.numbers == MONTH_DAY.wildcard_bits()
        || fields.weekdays.numbers == WEEKDAY.wildcard_bits();
    fields.to_translation((SkippedTimePolicy::Skip, RepeatedTimePolicy::Both))
}

fn parse_busybox_list_item(unit: &FieldSpec, item: &str) -> Result<u64, TranslationError> {
    // BusyBox ignores the step in `5/15`.
    const SYNTAX_RULES: SyntaxRules =
        SyntaxRules { open: "*", start: StepWithoutEndRule::Alone, reversed: ReversedRange::Round };
    let range = item.split('/').next().unwrap_or_default();
    // In BusyBox, a number above the field's maximum matches every value.
    let beyond = |text: &str| text.parse::<u32>().is_ok_and(|number| number > u32::from(unit.most));
    if range.split('-').any(beyond) {
        return Ok(unit.wildcard_bits());
    }
    unit.parse_item(item, SYNTAX_RULES)
}
