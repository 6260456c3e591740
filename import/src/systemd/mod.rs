//! Imports systemd timers and the services that they start.
//!
//! [`Unit`] tracks which lines of a unit file this code has read. Every other line of a timer is
//! reported as not imported.

mod service;
mod unit;

use sched_core::schedule::Schedule;
use sched_proto::action::Action;
use service::{build_start_action, expand_specifiers};
pub use unit::{Manager, is_unit_link, is_unit_subfolder};
use unit::{Unit, Units, parse_time_span};

use crate::dialects::systemd;
use crate::error::TranslationError;
use crate::expression::{Context, Expression};
use crate::plan::{File, ImportedJob, resolve_names};

/// Settings that define when a timer fires. Assigning an empty value to any of them clears all
/// earlier triggers.
const TRIGGERS: [&str; 6] = [
    "OnCalendar",
    "OnActiveSec",
    "OnBootSec",
    "OnStartupSec",
    "OnUnitActiveSec",
    "OnUnitInactiveSec",
];

/// Imports the timers among the unit files, with their drop-ins. A timer is enabled if a folder
/// such as `timers.target.wants` links to it. If the input has no such folder, all timers count as
/// enabled. An empty file masks a unit.
///
/// # Errors
/// Fails if neither a file's path nor the operator's flags say which user the unit belongs to.
pub fn import_systemd(files: &[File], context: &Context<'_>) -> Result<Vec<ImportedJob>, String> {
    let mut jobs = Vec::new();
    for units in Units::by_manager(files)? {
        if let Some(file) = units.refused
            && let Some(refusal) = &file.refusal
        {
            let reason = format!("{refusal}; no timer of its owner is imported");
            jobs.push(file.to_draft().into_invalid_job(reason));
            continue;
        }

        for (name, path) in units.timers() {
            jobs.push(import_timer(name, path, &units, context));
        }
    }

    Ok(resolve_names(jobs, context))
}

/// Returns the job for the timer `name`, which is defined in the file `path`.
fn import_timer(name: &str, path: &str, units: &Units<'_>, context: &Context<'_>) -> ImportedJob {
    // Add the suffix `~USER`. No unit name contains a tilde, so a user cannot choose a name that
    // replaces another user's task.
    let stem = name.trim_end_matches(".timer");
    let task_name = match units.manager {
        Manager::User(Some(user)) => format!("{stem}~{user}"),
        _ => stem.to_owned(),
    };

    let mut draft =
        ImportedJob { source: path.to_owned(), name: task_name, ..ImportedJob::default() };
    match convert_timer(name, units, &mut draft, context) {
        Ok((expression, action)) => draft.finish("systemd", Ok(expression), action, context),
        Err(reason) => draft.into_skipped_job(reason),
    }
}

/// Fills in `draft` from a timer and its service. Returns the schedule and the action, or the
/// reason why the timer is skipped.
fn convert_timer(
    name: &str,
    units: &Units<'_>,
    draft: &mut ImportedJob,
    context: &Context<'_>,
) -> Result<(Expression, Action), String> {
    let timer = units.load(name)?;
    if name.ends_with("@.timer") {
        return Err("is a template, of which no instance is enabled there".to_owned());
    }
    if !units.is_enabled(name) {
        return Err("is not enabled there".to_owned());
    }

    let triggers = timer.entries("Timer", &TRIGGERS);
    let calendars: Vec<&str> = triggers
        .iter()
        .filter(|(setting, _)| *setting == "OnCalendar")
        .map(|(_, text)| *text)
        .collect();
    let has_calendar = !calendars.is_empty();
    let expression = translate_triggers(&triggers, &calendars, draft, context)?;
    convert_timer_policies(&timer, has_calendar, draft);

    let service_name = find_service_name(&timer, name)?;
    let service = units
        .load(&service_name)
        .map_err(|reason| format!("starts {service_name}, which {reason}"))?;

    let service_description = read_description(&service, &service_name).unwrap_or_default();
    draft.description = read_description(&timer, name).unwrap_or(service_description);

    draft.timer = Some(name.to_owned());

    // A task starts on time, which every accuracy allows.
    timer.parse("Timer", "AccuracySec", parse_time_span);

    let action = build_start_action(&service_name, &service, units.manager)?;
    if units.manager != Manager::System {
        draft.report_difference("fails while its user is logged out, unless that user lingers");
    }

    // Many timers require their own service. That only starts it once more at each boot. So mark
    // such a line as understood.
    timer.parse("Unit", "Requires", |required| (required == service_name).then_some(()));
    draft.left_out.extend(timer.unread_lines("Timer"));

    Ok((expression, Action::Command(action)))
}

/// Returns the name of the service that a timer starts.
fn find_service_name(timer: &Unit, timer_name: &str) -> Result<String, String> {
    let service = match timer.last_value("Timer", "Unit") {
        Some(service) => expand_specifiers(service, timer_name),
        None => format!("{}.service", timer_name.trim_end_matches(".timer")),
    };

    if !service.ends_with(".service") || service.contains('%') {
        return Err(format!("starts {service}, which is not the plain name of a service"));
    }
    Ok(service)
}

/// Returns the description of the unit `name`, with its specifiers expanded.
fn read_description(unit: &Unit, name: &str) -> Option<String> {
    let text = unit.last_value("Unit", "Description")?;
    Some(expand_specifiers(text, name))
}

/// Sets the policies and the jitter that match a timer's settings.
fn convert_timer_policies(timer: &Unit, has_calendar: bool, draft: &mut ImportedJob) {
    // If a calendar timer fires while its service is running, systemd starts the service again as
    // soon as the current run ends. The overlap policy `queue-one` does the same. For example, with
    // systemd 252, a service that takes 7 s and is due every 5 s starts every 7 s.
    let is_deferred = timer.flag("Timer", "DeferReactivation") || !has_calendar;
    draft.set_policy("overlap", if is_deferred { "skip" } else { "queue-one" });
    draft.set_single_start_policies();

    let is_persistent = timer.flag("Timer", "Persistent");
    if is_persistent && has_calendar {
        draft.set_catch_up_policies();
    } else {
        draft.set_policy("missed", "skip");
    }
    if is_persistent && !has_calendar {
        draft.report_difference("Persistent=true is ignored without OnCalendar, as it is there");
    }

    draft.jitter_ms = timer.parse("Timer", "RandomizedDelaySec", parse_time_span).unwrap_or(0);

    // Reading a setting marks it as understood, so that it is not reported as left out.
    // `RemainAfterElapse` needs no conversion, and the others need none while they are off.
    timer.flag("Timer", "RemainAfterElapse");
    for name in ["OnClockChange", "OnTimezoneChange", "WakeSystem", "FixedRandomDelay"] {
        timer.accept_off("Timer", name);
    }
}

/// Translates a timer's `OnCalendar` settings into a schedule. If the timer has no such setting,
/// its first `OnUnitActiveSec` or `OnUnitInactiveSec` is used. All other triggers are reported as
/// not imported.
fn translate_triggers(
    triggers: &[(&str, &str)],
    calendars: &[&str],
    draft: &mut ImportedJob,
    context: &Context<'_>,
) -> Result<Expression, String> {
    let interval = if calendars.is_empty() {
        triggers.iter().copied().find(|(name, _)| name.starts_with("OnUnit"))
    } else {
        None
    };
    for &(name, text) in triggers {
        if name != "OnCalendar" && interval != Some((name, text)) {
            draft.left_out.push(format!("{name}={text}"));
        }
    }

    if !calendars.is_empty() {
        return translate_calendars(calendars, context).map_err(|error| error.to_string());
    }

    let Some((name, text)) = interval else {
        let reason = "starts only after an event, such as the start of the machine; keep it where \
                      it is";
        return Err(reason.to_owned());
    };

    let has_only_intervals = triggers.iter().all(|(name, _)| name.starts_with("OnUnit"));
    if has_only_intervals {
        draft.may_be_idle = true;
        draft.report_difference(
            "may not run there: its timer waits until something else has started its \
             service; here it starts by itself",
        );
    }
    let event = if name == "OnUnitActiveSec" { "its last start" } else { "its last end" };
    draft.report_moved_interval(event);

    let every_ms =
        parse_time_span(text).ok_or_else(|| format!("{name}={text} is not valid there"))?;
    let schedule = Schedule::Every { every_ms, anchor: sched_core::Timestamp::EPOCH };
    Expression::from_schedule(schedule, context).map_err(|error| error.to_string())
}

/// Joins the values of all `OnCalendar` settings into one schedule.
fn translate_calendars(
    calendars: &[&str],
    context: &Context<'_>,
) -> Result<Expression, TranslationError> {
    let mut parts = Vec::new();
    for text in calendars {
        parts.push(systemd::translate_on_calendar(text, context)?);
    }
    Expression::new(&parts, context)
}
