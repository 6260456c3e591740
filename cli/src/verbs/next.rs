//! `next`: prints the next occurrences of a schedule. They are computed locally, with this
//! machine's time zone data. A cluster is needed only to fetch calendars.

use std::path::Path;
use std::sync::Arc;

use sched_core::Timestamp;
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, Recurrence, explain};
use sched_core::task::validate;
use sched_document::{ScheduleExplanation, name, next_occurrences};
use sched_import::{Context, Dialect, TranslationError};
use sched_proto::convert::from_wire;
use sched_proto::show::Instant;
use serde::Serialize;

use super::{CommandContext, document_context, find_zone, parse_instant_flag};
use crate::args::{Format, NextOccurrencesArgs};
use crate::error::CliError;
use crate::output;
use crate::view::time::{ZONES, format_in_zone, format_occurrence, localize_instants};

/// Prints the next occurrences of a schedule that names calendars, which are read from the cluster.
pub(super) async fn next_with_cluster_calendars(
    cluster: &CommandContext,
    args: &NextOccurrencesArgs,
) -> Result<(), CliError> {
    let mut calendars = Vec::new();
    for name in args.schedule.0.list(name::SCHEDULE_CALENDARS) {
        validate::validate_name("--calendar", name).map_err(CliError::usage)?;
        let reply = cluster.client.calendar(cluster.global.namespace(), name).await?;
        let spec = from_wire::calendar(reply.calendar).map_err(CliError::usage)?;
        let closed = ClosedTimes::compile(&spec, &*ZONES).map_err(CliError::usage)?;
        calendars.push((name.clone(), Arc::new(closed)));
    }

    // These calendars are used once, so they need no version to compare with later.
    let generation = 0;
    print_next_occurrences(cluster.global.output, args, &Calendars::new(calendars, generation))
}

/// Prints the next occurrences of the schedule in the flags, or with `--from` those of another
/// scheduler's expression.
pub(super) fn print_next_occurrences(
    format: Format,
    args: &NextOccurrencesArgs,
    calendars: &Calendars,
) -> Result<(), CliError> {
    let input = &args.schedule.0;
    let context = document_context(Path::new(""), "default");
    let tz = input.text(name::SCHEDULE_TZ);
    let zone = tz.unwrap_or("UTC");
    let after = match &args.after {
        Some(text) => parse_instant_flag("--after", text, tz)?,
        None => context.now,
    };
    if let Some(from) = &args.from {
        return explain_expression(format, from, args, zone, after);
    }

    input.check()?;
    let schedule = input.schedule(&context)?;
    let recurrence =
        Recurrence::compile(&schedule, &args.name, &*ZONES).map_err(CliError::usage)?;
    let bounds = input.bounds(&context)?;
    let occurrences = Occurrences::new(&recurrence.clone().with_bounds(&bounds), calendars);
    if let Some(reason) = occurrences.reason_cannot_move_to_open_day(context.now) {
        return Err(CliError::Usage(format!("--on-closed: {reason}")));
    }

    let (times, gave_up_at) = next_occurrences(&occurrences, after, args.count);
    if args.explain {
        let meaning = explain(&schedule, &args.name, &*ZONES).map_err(CliError::usage)?;
        let explanation =
            ScheduleExplanation::new(&schedule, &recurrence, after, meaning, times.clone());
        output::print_data(format, &explanation, |explanation| {
            format_explanation(explanation, format, zone)
        })?;
    } else {
        output::print_data(format, &times, |times| format_occurrences(times, format, zone))?;
    }

    if let Some(until) = gave_up_at {
        let until = format_in_zone(until, zone);
        return Err(CliError::Failed(format!(
            "no further occurrence was found up to {until}; there may be one later"
        )));
    }
    if times.is_empty() {
        let message = format!("schedcli: {schedule} does not occur after {after}");
        output::print_message(&localize_instants(&message, zone));
    }
    Ok(())
}

/// Formats instants, one per line, in the time zone `zone`. The wide format uses UTC instead.
fn format_occurrences(times: &[Instant], format: Format, zone: &str) -> String {
    let line = |time: &Instant| match format {
        Format::Wide => format!("{time}\n"),
        _ => format!("{}\n", format_occurrence(*time, zone)),
    };
    times.iter().map(line).collect()
}

/// Formats the meaning of a schedule, its next occurrences, and how clock changes affect it.
fn format_explanation(explanation: &ScheduleExplanation, format: Format, zone: &str) -> String {
    let note = match explanation.clock {
        "absolute" => {
            "absolute time: runs in both passes of an hour that the clock repeats, and not in \
             one it leaves out\n"
        }
        _ => "",
    };
    let changes: String =
        explanation.clock_changes.iter().map(|change| format!("{}\n", change.text)).collect();
    let meaning = match format {
        Format::Wide => explanation.meaning.clone(),
        _ => localize_instants(&explanation.meaning, zone),
    };
    let times = format_occurrences(&explanation.times, format, zone);

    format!("{meaning}\n{times}{changes}{note}")
}

/// Output of `next --from`.
#[derive(Serialize)]
struct ExpressionExplanation {
    /// Meaning of the expression.
    meaning: String,
    /// The expression, translated into this scheduler's schedule syntax.
    schedule: String,
    /// The next run times in the scheduler that the expression was written for.
    there: Vec<Instant>,
    /// The next run times that this scheduler would use after importing the expression.
    here: Vec<Instant>,
    differences: Vec<String>,
}

/// Explains a schedule expression that is written for another scheduler.
fn explain_expression(
    format: Format,
    from: &str,
    args: &NextOccurrencesArgs,
    zone: &str,
    after: Timestamp,
) -> Result<(), CliError> {
    find_zone(zone)?;
    let context = Context { zones: &*ZONES, zone, now: after };
    let text = args.expression.as_deref().unwrap_or_default();
    let dialect: Dialect = from.parse().map_err(CliError::usage)?;

    let expression =
        sched_import::translate_expression(dialect, text, &context).map_err(|error| {
            let prefix = match error {
                TranslationError::Refused(_) => "is refused there: ",
                TranslationError::Unsupported(_) => "cannot be carried over: ",
                TranslationError::Never => "",
            };
            CliError::Usage(format!("{text:?} {prefix}{error}"))
        })?;

    let to_instants = |times: Vec<Timestamp>| times.into_iter().map(Instant).collect();
    let count = args.count as usize;
    let explanation = ExpressionExplanation {
        meaning: expression.words.clone(),
        schedule: expression.schedule.to_string(),
        there: to_instants(expression.next_runs_in_source(after, count)),
        here: to_instants(expression.next_runs_after_import(after, count)),
        differences: expression.differences(after),
    };
    output::print_data(format, &explanation, |explanation| explanation.to_text(format, zone))
}

impl ExpressionExplanation {
    fn to_text(&self, format: Format, zone: &str) -> String {
        let difference = |text: &String| match format {
            Format::Wide => format!("{text}\n"),
            _ => format!("{}\n", localize_instants(text, zone)),
        };
        let differences: String = self.differences.iter().map(difference).collect();

        // Show the times of the other scheduler only if they differ.
        let there = if self.there == self.here {
            String::new()
        } else {
            format!("there:\n{}here:\n", format_occurrences(&self.there, format, zone))
        };
        let here = format_occurrences(&self.here, format, zone);

        format!("{}\nhere: {}\n{there}{here}{differences}", self.meaning, self.schedule)
    }
}
