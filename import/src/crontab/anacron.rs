//! `/etc/anacrontab`: jobs with a period in days, and no time of day.

use sched_core::Timestamp;
use sched_core::schedule::Schedule;
use sched_proto::action::Action;

use super::command::{Variables, convert_command, convert_random_delay, split_words};
use crate::dialects::{Dialect, translate_expression};
use crate::error::TranslationError;
use crate::expression::{Context, Expression};
use crate::plan::{File, ImportedJob};

/// The minute of the day at which Debian first starts anacron: 07:30.
const FIRST_START_MINUTE: u32 = 7 * 60 + 30;

const DAY_MINUTES: u32 = 24 * 60;

/// When a zone's offset is read: 2026-01-01. The date is fixed, so that a task does not depend on
/// the time of the import.
const OFFSET_READ_AT: jiff::Timestamp = jiff::Timestamp::constant(1_767_225_600, 0);

/// Returns the jobs of an anacrontab, which all run as `user`.
pub(super) fn read_jobs(file: &File, user: &str, context: &Context<'_>) -> Vec<ImportedJob> {
    let mut jobs = Vec::new();
    let mut variables = Variables::new();

    let mut lines = file.text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        // A backslash at the end continues the line.
        let mut line = line.trim_start().to_owned();
        while line.ends_with('\\') {
            line.pop();
            if let Some((_, continuation)) = lines.next() {
                line.push_str(continuation);
            }
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        // Do not trim or unquote the value, because anacron treats spaces and quotes as part of it.
        if let Some((name, value)) = line.split_once('=')
            && !name.trim().contains(char::is_whitespace)
        {
            variables.insert(name.trim().to_owned(), value.to_owned());
            continue;
        }

        let source = format!("{}:{}", file.path, index + 1);
        jobs.push(convert_line(source, &line, user, &variables, context));
    }
    jobs
}

/// Converts a line of the form `PERIOD DELAY NAME COMMAND`.
fn convert_line(
    source: String,
    line: &str,
    user: &str,
    variables: &Variables,
    context: &Context<'_>,
) -> ImportedJob {
    let (head, command) = split_words(line, 3);
    let mut words = head.split_whitespace();
    let period = words.next().unwrap_or_default();
    let delay = words.next().unwrap_or_default();
    let name = words.next().unwrap_or_default();

    // Add the user's name, so that an ordinary user's job cannot replace a task that belongs to
    // root.
    let name = match user {
        "root" => format!("anacrontab-{name}"),
        _ => format!("anacrontab-{name}~{user}"),
    };
    let mut draft = ImportedJob { source, name, has_unknown_times: true, ..ImportedJob::default() };

    let delay_minutes = match delay.parse::<u16>() {
        Ok(minutes) if !command.is_empty() => u32::from(minutes),
        _ => {
            let reason = "is neither a variable nor a period with a delay, a name and a command";
            return draft.into_invalid_job(reason);
        }
    };

    report_ignored_variables(variables, &mut draft);
    draft.report_difference(
        "anacron counts its period from the last run, and may wait for mains power or for its \
         other jobs; here it starts at fixed times. Do not also import the timer or cron job that \
         starts anacron",
    );

    draft.set_policy("overlap", "skip");
    draft.set_catch_up_policies();
    convert_random_delay(variables.get("RANDOM_DELAY"), &mut draft);

    let mut action = convert_command(command, user, variables.clone(), &mut draft);
    action.dir = Some("/".to_owned());

    let minute = (first_start_minute(variables) + delay_minutes) % DAY_MINUTES;
    let expression = translate_period(period, minute, context);
    draft.finish("crontab", expression, Action::Command(action), context)
}

/// Reports the settings of anacron that have no effect on the task.
fn report_ignored_variables(variables: &Variables, draft: &mut ImportedJob) {
    if let Some(hours) = variables.get("START_HOURS_RANGE") {
        draft.left_out.push(format!("the end of START_HOURS_RANGE={hours}"));
    }

    for name in ["NO_MAIL_OUTPUT", "PREFERRED_HOUR"] {
        if variables.contains_key(name) {
            draft.left_out.push(format!("the effect of {name}"));
        }
    }
}

/// Returns the minute of the day at which `START_HOURS_RANGE` begins, or else Debian's default.
fn first_start_minute(variables: &Variables) -> u32 {
    let Some(hours) = variables.get("START_HOURS_RANGE") else { return FIRST_START_MINUTE };

    let first_hour = hours.split('-').next().unwrap_or_default();
    match first_hour.trim().parse::<u8>() {
        Ok(hour) => u32::from(hour) * 60,
        Err(_) => FIRST_START_MINUTE,
    }
}

/// Translates a period into a schedule that starts at the given minute of the day.
fn translate_period(
    period: &str,
    minute: u32,
    context: &Context<'_>,
) -> Result<Expression, TranslationError> {
    let days = match period {
        "1" | "@daily" => "* * *",
        "7" | "@weekly" => "* * 0",
        "@monthly" => "1 * *",
        "@yearly" | "@annually" => "1 1 *",
        _ => return translate_period_in_days(period, minute, context),
    };

    let cron = format!("{} {} {days}", minute % 60, minute / 60);
    translate_expression(Dialect::Debian, &cron, context)
}

/// Translates a number of days into an interval. Its anchor is the local `minute`, converted to
/// UTC.
fn translate_period_in_days(
    period: &str,
    minute: u32,
    context: &Context<'_>,
) -> Result<Expression, TranslationError> {
    let Ok(days) = period.parse::<u16>() else {
        return Err(TranslationError::Refused(format!("{period:?} is not a period")));
    };
    let every_ms = u64::from(days) * u64::from(DAY_MINUTES) * 60_000;

    let zone = context.zones.zone(context.zone);
    let offset_seconds = zone.map_or(0, |zone| zone.to_offset(OFFSET_READ_AT).seconds());
    let offset_minutes = i64::from(offset_seconds) / 60;
    let utc_minute = (i64::from(minute) - offset_minutes).rem_euclid(i64::from(DAY_MINUTES));
    let anchor = Timestamp::from_millis(utc_minute * 60_000);

    Expression::from_schedule(Schedule::Every { every_ms, anchor }, context)
}
