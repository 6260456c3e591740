//! robfig/cron for Go: Kubernetes and Dkron.

use super::{WORDS, expanded, split};
use crate::expression::{Context, Translated, TranslationError, by_clock, other};
use crate::fields::{Fields, Forms, HOUR, MINUTE, MONTH, MONTH_DAY, Reversed, SECOND, Start, WEEKDAY};
use sched_core::schedule::{Fold, Gap, Schedule, parse_duration};

const FORMS: Forms = Forms {
    open: "*?",
    start: Start::ToEnd,
    reversed: Reversed::Refused,
};

/// Reads an expression of five fields, or of Dkron's six, whose first one is the second.
pub(super) fn read(text: &str, is_dkron: bool, context: &Context<'_>) -> Result<Translated, TranslationError> {
    for prefix in ["CRON_TZ=", "TZ="] {
        if let Some(rest) = text.strip_prefix(prefix) {
            let (zone, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let read = read(rest.trim(), is_dkron, context)?;
            return Ok(Translated {
                zone: Some(zone.to_owned()),
                ..read
            });
        }
    }
    if let Some(every) = text.strip_prefix("@every ") {
        return interval(every, context);
    }
    if is_dkron {
        match text.split_once(' ').unwrap_or((text, "")) {
            ("@at", at) => {
                let at = at
                    .parse()
                    .map_err(|_| TranslationError::Refused(format!("{at:?} is not a time")))?;
                return Ok(other(Schedule::At(at)));
            }
            ("@manually", "") => return Ok(other(Schedule::Manual)),
            ("@minutely", "") => return read("0 * * * * *", true, context),
            _ => {}
        }
    }
    let text = expanded(text, &WORDS);
    let text = if is_dkron && text.split_ascii_whitespace().count() == 5 && WORDS.contains(&text.as_str()) {
        format!("0 {text}")
    } else {
        text
    };
    let (second, rest) = match is_dkron {
        true => text.split_once(' ').unwrap_or((&text, "")),
        false => ("0", text.as_str()),
    };
    let [minute, hour, day, month, weekday] = split(rest)?;
    // A wildcard with a step above 1 restricts.
    let is_open = |text: &str| text.split(',').any(|item| matches!(item, "*" | "?" | "*/1" | "?/1"));
    let fields = Fields {
        seconds: SECOND.field(second, FORMS)?,
        both: is_open(day) || is_open(weekday),
        ..Fields::of_minutes(
            MINUTE.field(minute, FORMS)?,
            HOUR.field(hour, FORMS)?,
            MONTH_DAY.field(day, FORMS)?,
            MONTH.field(month, FORMS)?,
            WEEKDAY.field(weekday, FORMS)?,
        )
    };
    Ok(by_clock(fields.write()?, (Gap::Skip, Fold::Both)))
}

/// Reads the duration of `@every`, in whole seconds. It counts from the last run, or from now on.
fn interval(text: &str, context: &Context<'_>) -> Result<Translated, TranslationError> {
    let every_ms = match parse_duration(text) {
        Ok(ms) if !text.contains(['d', 'w', 'P', 'p']) => (ms / 1000).max(1) * 1000,
        _ => return Err(TranslationError::Refused(format!("{text:?} is not a duration there"))),
    };
    Ok(other(Schedule::Every {
        every_ms,
        anchor: crate::clock::timestamp(crate::clock::second(context.now)),
    }))
}
