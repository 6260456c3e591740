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
    if !is_debian
        && let Some(after_prefix) = text.strip_prefix("CRON_TZ=")
        && let Some((zone, expression)) = after_prefix.split_once(' ')
    {
        let translation = translate_vixie(expression.trim(), is_debian)?;
        // With `CRON_TZ`, these policies apply to every job, also to one with a fixed time.
        return Ok(Translation {
            dst: (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both),
            zone: Some(zone.to_owned()),
            ..translation
        });
    }

    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    let texts = ["0", minute, hour, day, month, weekday];
    let mut fields = Fields::parse(texts, &WEEKDAY_SUNDAY_0_OR_7, |spec, list| {
        list.split(',').map(|item| parse_vixie_list_item(spec, item, is_debian)).collect()
    })?;

    // If the day-of-month field or the weekday field begins with `*`, a day must match both fields.
    // This also applies to a step such as `*/2`.
    fields.needs_day_and_weekday = day.starts_with('*') || weekday.starts_with('*');

    // A job with a wildcard in its time simply follows the local clock. A job with a fixed time
    // runs exactly once, even if a clock change skips or repeats that time.
    let dst = if minute.starts_with('*') || hour.starts_with('*') {
        (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both)
    } else {
        (SkippedTimePolicy::Shift, RepeatedTimePolicy::First)
    };
    fields.to_translation(dst)
}

/// Parses one list item as Debian's cron or cronie does.
fn parse_vixie_list_item(
    spec: &FieldSpec,
    item: &str,
    is_debian: bool,
) -> Result<Field, TranslationError> {
    const SYNTAX_RULES: SyntaxRules = SyntaxRules {
        wildcards: "*",
        step_without_end: StepWithoutEndRule::Rejected,
        reversed: ReversedRange::Empty,
    };

    // In cronie, `5~10` is a random number from that range. Either end may be omitted.
    if !is_debian && let Some((first, last)) = item.split_once('~') {
        let first = if first.is_empty() { spec.min } else { spec.parse_number(first)? };
        let last = if last.is_empty() { spec.end } else { spec.parse_number(last)? };
        return Ok(Field::from_special_item(format!("H({first}-{last})")));
    }

    // Debian's cron ignores trailing text after a number, unless that text starts a range or a
    // step.
    let number_end = item.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(item.len());
    let (number, rest) = item.split_at(number_end);
    let ignores_rest = is_debian && !number.is_empty() && !rest.starts_with(['-', '/']);
    let item = if ignores_rest { number } else { item };

    spec.parse_field(item, SYNTAX_RULES)
}

/// Translates a BusyBox expression. In BusyBox, a range such as `22-2` wraps around the end of the
/// field.
pub(super) fn translate_busybox(text: &str) -> Result<Translation, TranslationError> {
    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    let texts = ["0", minute, hour, day, month, weekday];

    // BusyBox counts days from 0, which shifts steps such as `*/2`. Day 0 itself never matches.
    let days_from_zero = FieldSpec { min: 0, ..MONTH_DAY };
    let mut fields = Fields::parse(texts, &WEEKDAY, |spec, list| {
        let spec = if *spec == MONTH_DAY { &days_from_zero } else { spec };
        spec.parse_list(list, parse_busybox_list_item)
    })?;
    fields.days.numbers &= MONTH_DAY.wildcard_bits();

    fields.needs_day_and_weekday = fields.days.numbers == MONTH_DAY.wildcard_bits()
        || fields.weekdays.numbers == WEEKDAY.wildcard_bits();
    fields.to_translation((SkippedTimePolicy::Skip, RepeatedTimePolicy::Both))
}

fn parse_busybox_list_item(spec: &FieldSpec, item: &str) -> Result<u64, TranslationError> {
    // BusyBox ignores the step in `5/15`.
    const SYNTAX_RULES: SyntaxRules = SyntaxRules {
        wildcards: "*",
        step_without_end: StepWithoutEndRule::StartOnly,
        reversed: ReversedRange::Wrapping,
    };

    // In BusyBox, a number above the field's maximum matches every value.
    let range = item.split('/').next().unwrap_or_default();
    let is_above_max =
        |text: &str| text.parse::<u32>().is_ok_and(|number| number > u32::from(spec.max));
    if range.split('-').any(is_above_max) {
        return Ok(spec.wildcard_bits());
    }

    spec.parse_item(item, SYNTAX_RULES)
}
