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

pub(super) fn read_jobs(file: &File, user: &str, context: &Context<'_>) -> Vec<ImportedJob> {
    let mut jobs = Vec::new();
    let mut variables = Variables::new();
    let mut lines = file.text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        let mut line = line.trim_start().to_owned();
        while line.ends_with('\\') {
            line.pop();
            line.extend(lines.next().map(|(_, next)| next));
        }
        match line.split_once('=') {
            _ if line.is_empty() || line.starts_with('#') => {}
            // Do not trim or unquote the value, because anacron treats spaces and quotes as part of
            // it.
            Some((name, value)) if !name.trim().contains(char::is_whitespace) => {
                variables.insert(name.trim().to_owned(), value.to_owned());
            }
            _ => jobs.push(convert_line(
                format!("{}:{}", file.path, index + 1),
                &line,
                user,
                &variables,
                context,
            )),
        }
    }
    jobs
}

fn convert_line(
    source: String,
    line: &str,
    user: &str,
    variables: &Variables,
    context: &Context<'_>,
) -> ImportedJob {
    let (head, command) = split_words(line, 3);
    let mut words = head.split_whitespace();
    let [period, delay, name] = [(); 3].map(|()| words.next().unwrap_or_default());
    let mut draft = ImportedJob {
        source,
        // Add the user's name, so that an ordinary user's job cannot replace a task that belongs to
        // root.
        name: match user {
            "root" => format!("anacrontab-{name}"),
            _ => format!("anacrontab-{name}~{user}"),
        },
        has_unknown_times: true,
        ..ImportedJob::default()
    };
    let (Ok(delay), false) = (delay.parse::<u16>(), command.is_empty()) else {
        return draft.into_invalid_job(
            "is neither a variable nor a period with a delay, a name and a command",
        );
    };
    let hours = variables.get("START_HOURS_RANGE");
    let first_hour = hours.and_then(|hours| hours.split('-').next()?.trim().parse::<u8>().ok());
    draft.left_out.extend(hours.map(|hours| format!("the end of START_HOURS_RANGE={hours}")));
    let others = ["NO_MAIL_OUTPUT", "PREFERRED_HOUR"]
        .into_iter()
        .filter(|name| variables.contains_key(*name));
    draft.left_out.extend(others.map(|name| format!("the effect of {name}")));
    let minute =
        first_hour.map_or(FIRST_START_MINUTE, |hour| u32::from(hour) * 60) + u32::from(delay);
    let what = "anacron counts its period from the last run, and may wait for mains power or for \
                its other jobs; here it starts at fixed times. Do not also import the timer or \
                cron job that starts anacron";
    draft.report_difference(what);
    draft.set_policy("overlap", "skip");
    draft.catch_up();
    convert_random_delay(variables.get("RANDOM_DELAY"), &mut draft);
    let mut action = convert_command(command, user, variables.clone(), &mut draft);
    action.dir = Some("/".to_owned());
    let expression = translate_period(period, minute % DAY_MINUTES, context);
    draft.finish("crontab", expression, Action::Command(action), context)
}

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
        _ => {
            let rejected = |_| TranslationError::Refused(format!("{period:?} is not a period"));
            let offset = context
                .zones
                .zone(context.zone)
                .map_or(0, |zone| zone.to_offset(OFFSET_READ_AT).seconds());
            let utc_minute =
                (i64::from(minute) - i64::from(offset) / 60).rem_euclid(i64::from(DAY_MINUTES));
            let schedule = Schedule::Every {
                every_ms: u64::from(period.parse::<u16>().map_err(rejected)?)
                    * u64::from(DAY_MINUTES)
                    * 60_000,
                anchor: Timestamp::from_millis(utc_minute * 60_000),
            };
            return Expression::from_schedule(schedule, context);
        }
    };
    translate_expression(
        Dialect::Debian,
        &format!("{} {} {days}", minute % 60, minute / 60),
        context,
    )
}
