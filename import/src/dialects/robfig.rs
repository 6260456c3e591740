//! Cron dialect of the Go library robfig/cron, which Kubernetes uses.

use sched_core::schedule::{
    RepeatedTimePolicy, Schedule, SkippedTimePolicy, expand_cron_macro, from_unix_seconds,
    parse_duration, to_unix_seconds,
};

use crate::error::TranslationError;
use crate::expression::{Context, Expression};
use crate::fields::{Fields, NATIVE_SYNTAX, WEEKDAY, split_fields};

/// Translates a cron expression of five fields, or an interval.
pub(super) fn translate(text: &str, context: &Context<'_>) -> Result<Expression, TranslationError> {
    for prefix in ["CRON_TZ=", "TZ="] {
        if let Some(rest) = text.strip_prefix(prefix) {
            let (zone, expression) = rest.split_once(' ').unwrap_or((rest, ""));
            return translate(expression.trim(), &Context { zone, ..*context });
        }
    }
    if let Some(interval) = text.strip_prefix("@every ") {
        return translate_interval(interval, context);
    }

    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    let texts = ["0", minute, hour, day, month, weekday];
    let mut fields =
        Fields::parse(texts, &WEEKDAY, |spec, list| spec.parse_field(list, NATIVE_SYNTAX))?;

    // A field with a step, such as `*/2`, does not count as a wildcard when the day-of-month and
    // weekday fields are combined.
    let has_wildcard =
        |list: &str| list.split(',').any(|item| matches!(item, "*" | "?" | "*/1" | "?/1"));
    fields.needs_day_and_weekday = has_wildcard(day) || has_wildcard(weekday);

    let translation = fields.to_translation((SkippedTimePolicy::Skip, RepeatedTimePolicy::Both))?;
    Expression::new(&[translation], context)
}

/// Translates the duration after `@every`, rounded down to whole seconds. The original scheduler
/// counts the interval from its last run. The translated schedule counts it from now.
fn translate_interval(text: &str, context: &Context<'_>) -> Result<Expression, TranslationError> {
    let every_ms = match parse_duration(text) {
        Ok(ms) if !text.contains(['d', 'w', 'P', 'p']) => (ms / 1000).max(1) * 1000,
        _ => return Err(TranslationError::Refused(format!("{text:?} is not a duration there"))),
    };

    let anchor = from_unix_seconds(to_unix_seconds(context.now));
    Expression::from_schedule(Schedule::Every { every_ms, anchor }, context)
}
