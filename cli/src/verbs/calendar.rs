//! Verbs that manage calendars.

use sched_client::v1;
use sched_core::Timestamp;
use sched_core::calendar::{CalendarSource, CalendarSpec};
use sched_core::schedule::Interval;
use sched_core::task::validate;
use sched_document::{parse_day_range, parse_interval};
use sched_import::calendar::{self, EventEffect, SkippedEntry};

use super::{CommandContext, find_zone, parse_instant_flag};
use crate::args::calendar::{CalendarVerb, Import, SetCalendarArgs};
use crate::error::CliError;
use crate::view::{
    calendar as view,
    time::{ZONES, now},
};
use crate::{input, output};

/// Maximum number of skipped iCalendar entries to print individually.
const SKIPPED_ENTRIES_PRINTED_MAX: usize = 20;

pub(super) async fn run_calendar_command(
    cluster: &CommandContext,
    verb: &CalendarVerb,
) -> Result<(), CliError> {
    let client = &cluster.client;
    let namespace = cluster.global.namespace().to_owned();
    match verb {
        CalendarVerb::Set(args) => set(cluster, args).await,
        CalendarVerb::Import(args) => import(cluster, args).await,
        CalendarVerb::Get { name } => {
            let details = client.calendar(&namespace, name).await?;
            cluster.print(&details, view::format_calendar_details)
        }
        CalendarVerb::List => {
            let calendars = client.call(v1::ListCalendarsRequest { namespace }).await?.calendars;
            cluster.print(&calendars[..], view::format_calendar_table)
        }
        CalendarVerb::Delete { names } => {
            let request = |name: &str| v1::DeleteCalendarRequest {
                request: None,
                namespace: namespace.clone(),
                name: name.to_owned(),
                generation: None,
            };
            let requests = names.iter().map(|name| (name, request(name)));
            let (_, outcome) = cluster.call_for_each(requests).await;
            outcome
        }
    }
}

async fn set(cluster: &CommandContext, args: &SetCalendarArgs) -> Result<(), CliError> {
    let zone_name = args.change.tz.as_deref().unwrap_or("UTC");
    let zone = find_zone(zone_name)?;

    let mut days = Vec::new();
    for text in &args.day {
        days.extend(parse_day_range(text).map_err(CliError::usage_of("--day"))?);
    }
    let mut intervals = Vec::new();
    for text in &args.interval {
        intervals.push(parse_interval(text, &zone).map_err(CliError::usage_of("--interval"))?);
    }

    let description = args.change.description.clone();
    let spec = CalendarSpec::new(description, zone_name.to_owned(), days, intervals);
    save_calendar(cluster, &args.name, &spec).await
}

/// Saves a calendar that is made from the events of an iCalendar file.
async fn import(cluster: &CommandContext, args: &Import) -> Result<(), CliError> {
    // Check `--open` before the file is read. The flag is parsed again below, in the file's own
    // time zone.
    let zone_name = args.change.tz.as_deref().unwrap_or("UTC");
    find_zone(zone_name)?;
    parse_open_times(&args.open, zone_name)?;

    let Some(file) = &args.file else {
        return import_from_url(cluster, args).await;
    };

    let (from, until) = parse_import_period(args, zone_name)?;
    let (file, bytes) = input::read_file_or_stdin(file, calendar::FILE_BYTES_MAX)?;
    let options = calendar::Options {
        zones: &*ZONES,
        zone: args.change.tz.as_deref(),
        from,
        until,
        only: &args.only,
        except: &args.except,
        steps: calendar::RECURRENCE_STEPS_MAX,
    };
    let in_file = |message: String| CliError::Usage(format!("{file}, {message}"));
    let events = calendar::read(&bytes, &options).map_err(in_file)?;
    report_skipped_entries(&file, &events.left_out, args.strict)?;

    let effect = if args.invert { EventEffect::Open } else { EventEffect::Close };
    let open = parse_open_times(&args.open, &events.zone)?;
    let spec = events.to_calendar(effect, &open, &*ZONES).map_err(CliError::usage_of(&file))?;
    let spec = CalendarSpec { description: args.change.description.clone(), ..spec };
    save_calendar(cluster, &args.name, &spec).await?;

    if events.assumes_utc {
        output::print_warning(
            "the file names no time zone, so days and local times are in UTC; --tz sets another",
        );
    }
    if spec.entry_count() == 0 {
        output::print_warning(&format!("the calendar closes no time from {from} to {until}"));
    }
    output::print_hint(&format!(
        "{} events, recurring ones up to {until}, in time zone {}",
        events.count, events.zone
    ));
    Ok(())
}

/// Returns the start and the end of the period whose events are imported.
fn parse_import_period(args: &Import, zone_name: &str) -> Result<(Timestamp, Timestamp), CliError> {
    let from = match &args.from {
        Some(text) => parse_instant_flag("--from", text, Some(zone_name))?,
        None => now().plus_millis(-calendar::RETENTION_MS),
    };
    let until = match &args.until {
        Some(text) => parse_instant_flag("--until", text, Some(zone_name))?,
        None => now().plus_millis(calendar::HORIZON_MS),
    };

    if until <= from {
        return Err(CliError::Usage(format!(
            "--until: {until} is not after {from}, from when on the events count; --from sets that"
        )));
    }
    Ok((from, until))
}

/// Saves a calendar whose iCalendar file the cluster fetches from a URL, first immediately and then
/// daily.
async fn import_from_url(cluster: &CommandContext, args: &Import) -> Result<(), CliError> {
    let source = CalendarSource {
        url: args.url.clone().unwrap_or_default(),
        zone: args.change.tz.clone().unwrap_or_default(),
        only: args.only.clone(),
        except: args.except.clone(),
        open: args.open.clone(),
        invert: args.invert,
        strict: args.strict,
    };
    // The error begins with a field name, so prefixing `--` turns that name into the matching flag.
    validate::validate_calendar_source(&source)
        .map_err(|reject| CliError::Usage(format!("--{reject}")))?;

    let description = args.change.description.clone();
    let empty = CalendarSpec::new(description, "UTC".to_owned(), Vec::new(), Vec::new());
    let spec = CalendarSpec { source: Some(Box::new(source)), ..empty };
    save_calendar(cluster, &args.name, &spec).await?;

    output::print_hint(
        "the leader reads the address again every day; `schedcli calendar get` shows how that goes",
    );
    Ok(())
}

/// Parses the values of `--open`.
fn parse_open_times(texts: &[String], zone_name: &str) -> Result<Vec<Interval>, CliError> {
    sched_document::parse_open_times(texts, zone_name, &*ZONES)
        .map_err(CliError::usage_of("--open"))
}

/// Prints the iCalendar entries that were skipped. If `is_strict` is set, any skipped entry makes
/// the import fail.
fn report_skipped_entries(
    file: &str,
    left_out: &[SkippedEntry],
    is_strict: bool,
) -> Result<(), CliError> {
    for entry in left_out.iter().take(SKIPPED_ENTRIES_PRINTED_MAX) {
        output::print_notice(&format!("left out: {file}, {entry}"));
    }
    let more = left_out.len().saturating_sub(SKIPPED_ENTRIES_PRINTED_MAX);
    if more > 0 {
        output::print_notice(&format!("left out: {more} more"));
    }

    if is_strict && !left_out.is_empty() {
        return Err(CliError::Usage(format!(
            "--strict: {file} cannot be read completely, {} left out; nothing was changed",
            left_out.len()
        )));
    }
    Ok(())
}

async fn save_calendar(
    cluster: &CommandContext,
    name: &str,
    spec: &CalendarSpec,
) -> Result<(), CliError> {
    validate::validate_name("name", name).map_err(CliError::usage)?;
    validate::validate_calendar(spec).map_err(CliError::usage)?;

    let namespace = cluster.global.namespace();
    let expected_generation = None;
    let reply = cluster.client.set_calendar(namespace, name, spec, expected_generation).await?;

    for warning in &reply.warnings {
        output::print_warning(warning);
    }
    cluster.print(&reply, view::format_changed_calendar)
}
