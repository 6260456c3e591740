//! Imports systemd timers and the services that they start.
//!
//! [`Unit`] tracks which lines of a unit file this code has read. Every other line of a timer is
//! reported as not imported.

mod service;
mod unit;

use sched_core::schedule::Schedule;
use sched_proto::action::Action;
use service::{expand_specifiers, start_service};
pub use unit::{Manager, is_unit_link, is_unit_subfolder};
use unit::{Unit, Units, parse_time_span};

use crate::dialects::systemd;
use crate::expression::{Context, Expression};
use crate::origin::{Origin, TAKE_OVER_DROP_IN};
use crate::plan::{File, ImportedJob, check_names};

/// systemd's default for `AccuracySec`.
const ACCURACY_DEFAULT_MS: u64 = 60_000;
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
        if let Some((file, why)) =
            units.refused.and_then(|file| Some((file, file.refusal.as_ref()?)))
        {
            let why = format!("{why}; no timer of its owner is imported");
            jobs.push(file.to_draft().into_invalid_job(why));
            continue;
        }
        for (name, path) in units.timers() {
            let stem = name.trim_end_matches(".timer");
            let mut draft = ImportedJob {
                source: path.to_owned(),
                // Add the suffix `~USER`. No unit name contains a tilde, so a user cannot choose a
                // name that replaces another user's task.
                name: match units.manager {
                    Manager::User(Some(user)) => format!("{stem}~{user}"),
                    _ => stem.to_owned(),
                },
                ..ImportedJob::default()
            };
            jobs.push(match convert_timer(name, &units, &mut draft, context) {
                Ok((expression, action)) => {
                    draft.finish("systemd", Ok(expression), action, context)
                }
                Err(why) => draft.into_skipped_job(why),
            });
        }
    }
    Ok(check_names(jobs, context))
}

fn convert_timer(
    name: &str,
    units: &Units<'_>,
    draft: &mut ImportedJob,
    context: &Context<'_>,
) -> Result<(Expression, Action), String> {
    let timer = units.load(name)?;
    let triggers = timer.entries("Timer", &TRIGGERS);
    let calendars = triggers.iter().filter(|(name, _)| *name == "OnCalendar");
    let calendars: Vec<&str> = calendars.map(|(_, text)| *text).collect();
    if name.ends_with("@.timer") {
        return Err("is a template, of which no instance is enabled there".to_owned());
    }
    if !units.is_enabled(name) {
        return Err("is not enabled there".to_owned());
    }
    let expression = translate_triggers(&triggers, &calendars, draft, context)?;
    convert_timer_policies(&timer, !calendars.is_empty(), draft);
    let service = match timer.last_value("Timer", "Unit") {
        Some(service) => expand_specifiers(service, name),
        None => format!("{}.service", name.trim_end_matches(".timer")),
    };
    if !service.ends_with(".service") || service.contains('%') {
        return Err(format!("starts {service}, which is not the plain name of a service"));
    }
    let unit = units.load(&service).map_err(|why| format!("starts {service}, which {why}"))?;
    let describe = |name, unit: &Unit| {
        unit.last_value("Unit", "Description").map(|text| expand_specifiers(text, name))
    };
    let description = describe(service.as_str(), &unit).unwrap_or_default();
    draft.description = describe(name, &timer).unwrap_or_else(|| description.clone());
    let accuracy = timer.parse("Timer", "AccuracySec", parse_time_span);
    draft.origin = Some(Origin::Timer {
        path: draft.source.clone(),
        unit: name.to_owned(),
        service: service.clone(),
        description,
        accuracy_ms: accuracy.unwrap_or(ACCURACY_DEFAULT_MS),
    });
    // Many timers require their own service. That only starts it once more at each boot, which goes
    // on after a take-over.
    timer.parse("Unit", "Requires", |required| (required == service).then_some(()));
    let action = start_service(&service, &unit, units.manager)?;
    if units.manager != Manager::System {
        draft.report_difference("fails while its user is logged out, unless that user lingers");
    }
    draft.left_out.extend(timer.unread_lines("Timer"));
    Ok((expression, Action::Command(action)))
}

fn convert_timer_policies(timer: &Unit, has_calendar: bool, draft: &mut ImportedJob) {
    // If a calendar timer fires while its service is running, systemd starts the service again as
    // soon as the current run ends. The overlap policy `queue-one` does the same. For example, with
    // systemd 252, a service that takes 7 s and is due every 5 s starts every 7 s.
    let is_deferred = timer.flag("Timer", "DeferReactivation") || !has_calendar;
    draft.set_policy("overlap", if is_deferred { "skip" } else { "queue-one" });
    draft.start_once();
    match timer.flag("Timer", "Persistent") {
        true if has_calendar => draft.catch_up(),
        true => {
            draft.set_policy("missed", "skip");
            draft
                .report_difference("Persistent=true is ignored without OnCalendar, as it is there");
        }
        false => draft.set_policy("missed", "skip"),
    }
    draft.jitter_ms = timer.parse("Timer", "RandomizedDelaySec", parse_time_span).unwrap_or(0);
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
    let interval =
        triggers.iter().find(|(name, _)| name.starts_with("OnUnit") && calendars.is_empty());
    let others =
        triggers.iter().filter(|trigger| trigger.0 != "OnCalendar" && Some(*trigger) != interval);
    draft.left_out.extend(others.map(|(name, text)| format!("{name}={text}")));
    let expression = if let Some((name, text)) = interval {
        if triggers.iter().all(|(name, _)| name.starts_with("OnUnit")) {
            draft.may_be_idle = true;
            draft.report_difference(
                "may not run there: its timer waits until something else has started its \
                 service; here it starts by itself",
            );
        }
        draft.report_moved_interval(if *name == "OnUnitActiveSec" {
            "its last start"
        } else {
            "its last end"
        });
        let every_ms =
            parse_time_span(text).ok_or_else(|| format!("{name}={text} is not valid there"))?;
        Expression::from_schedule(
            Schedule::Every { every_ms, anchor: sched_core::Timestamp::EPOCH },
            context,
        )
    } else if calendars.is_empty() {
        return Err("starts only after an event, such as the start of the machine; keep it where \
                    it is"
            .to_owned());
    } else {
        let parts = calendars.iter().map(|text| systemd::translate_on_calendar(text, context));
        parts.collect::<Result<Vec<_>, _>>().and_then(|parts| Expression::new(&parts, context))
    };
    expression.map_err(|problem| problem.to_string())
}

/// Skips timers that an earlier import has already replaced with a task. Such a timer still looks
/// enabled, and importing it as a second task would run its job twice.
pub fn skip_taken_over_timers(jobs: &mut [ImportedJob], files: &[File]) {
    let drop_ins =
        files.iter().filter(|file| file.name() == TAKE_OVER_DROP_IN && file.owner.is_none());
    let units: Vec<&str> = drop_ins.filter_map(|file| file.folder().strip_suffix(".d")).collect();
    for job in jobs {
        if matches!(&job.origin, Some(Origin::Timer { unit, .. }) if units.contains(&unit.as_str()))
        {
            job.skip("is taken over already".to_owned());
        }
    }
}
