//! robfig/cron for Go: Kubernetes and Dkron.

use super::{COMMON_MACROS, expand_macro, split_fields};
use crate::expression::{Context, Translation, TranslationError, non_cron_translation};
use crate::fields::{
    Fields, HOUR, MINUTE, MONTH, MONTH_DAY, ReversedRange, SECOND, StepWithoutEndRule, SyntaxRules, WEEKDAY,
};
use sched_core::schedule::{RepeatedTimePolicy, Schedule, SkippedTimePolicy, parse_duration};

const ROBFIG_SYNTAX: SyntaxRules =
    SyntaxRules { open: "*?", start: StepWithoutEndRule::ToEnd, reversed: ReversedRange::Refused };

/// Reads an expression of five fields, or of Dkron's six, whose first one is the second.
pub(super) fn translate(text: &str, is_dkron: bool, context: &Context<'_>) -> Result<Translation, TranslationError> {
    for prefix in ["CRON_TZ=", "TZ="] {
        if let Some(rest) = text.strip_prefix(prefix) {
            let (zone, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let read = translate(rest.trim(), is_dkron, context)?;
            return Ok(Translation { zone: Some(zone.to_owned()), ..read });
        }
    }
    if let Some(every) = text.strip_prefix("@every ") {
        return translate_interval(every, context);
    }
    if is_dkron {
        match text.split_once(' ').unwrap_or((text, "")) {
            ("@at", at) => {
                let at = at.parse().map_err(|_| TranslationError::Refused(format!("{at:?} is not a time")))?;
                return Ok(non_cron_translation(Schedule::At(at)));
            }
            ("@manually", "") => return Ok(non_cron_translation(Schedule::Manual)),
            ("@minutely", "") => return translate("0 * * * * *", true, context),
            _ => {}
        }
    }
    let has_seconds = is_dkron && !COMMON_MACROS.contains(&text);
    let text = expand_macro(text, &COMMON_MACROS);
    let (second, rest) = match has_seconds {
        true => text.split_once(' ').unwrap_or((&text, "")),
        false => ("0", text.as_str()),
    };
    let [minute, hour, day, month, weekday] = split_fields(rest)?;
    // A wildcard with a step above 1 restricts.
    let is_open = |text: &str| text.split(',').any(|item| matches!(item, "*" | "?" | "*/1" | "?/1"));
    let fields = Fields {
        seconds: SECOND.parse_field(second, ROBFIG_SYNTAX)?,
        both: is_open(day) || is_open(weekday),
        ..Fields::from_five_fields(
            MINUTE.parse_field(minute, ROBFIG_SYNTAX)?,
            HOUR.parse_field(hour, ROBFIG_SYNTAX)?,
            MONTH_DAY.parse_field(day, ROBFIG_SYNTAX)?,
            MONTH.parse_field(month, ROBFIG_SYNTAX)?,
            WEEKDAY.parse_field(weekday, ROBFIG_SYNTAX)?,
        )
    };
    fields.to_translation((SkippedTimePolicy::Skip, RepeatedTimePolicy::Both))
}

/// Reads the duration of `@every`, in whole seconds. It counts from the last run, or from now on.
fn translate_interval(text: &str, context: &Context<'_>) -> Result<Translation, TranslationError> {
    let every_ms = match parse_duration(text) {
        Ok(ms) if !text.contains(['d', 'w', 'P', 'p']) => (ms / 1000).max(1) * 1000,
        _ => return Err(TranslationError::Refused(format!("{text:?} is not a duration there"))),
    };
    Ok(non_cron_translation(Schedule::Every {
        every_ms,
        anchor: crate::clock::from_unix_second(crate::clock::to_unix_second(context.now)),
    }))
}
