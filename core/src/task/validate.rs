//! Validates requests before they are proposed, so that invalid requests never reach the log.
//!
//! Errors refer to a task's fields by their names in a task document. Each client can translate
//! these names into its own terms.

use crate::calendar::{CalendarSource, CalendarSpec, SUPPORTED_DAYS};
use crate::error::{Rejection, reject_if};
use crate::limits;
use crate::run::queue::is_application_queue;
use crate::schedule::{Bounds, ClosedTimePolicy, Interval, Schedule, format_duration};
use crate::task::{Policy, ScheduleKind, TaskSpec};
use crate::text::{is_http_url, truncate_for_message};
use crate::time::Timestamp;

/// Maximum length of the name of a trigger's parameter.
const PARAM_NAME_BYTES_MAX: usize = 64;

/// Validates a task that a client submitted, and returns its policies with the defaults filled in.
/// The syntax of the schedule is checked separately when the schedule is compiled. The action is
/// checked when it is encoded.
///
/// # Errors
/// The error names the invalid field, and says what is wrong and what would be accepted.
pub fn validate_task_spec(spec: &TaskSpec, defaults: &Policy) -> Result<Policy, Rejection> {
    validate_name("namespace", &spec.namespace)?;
    if let Some(name) = &spec.name {
        validate_task_name(name)?;
    }

    let can_be_job = spec.name.is_some()
        && spec.action.queue.as_deref().is_some_and(is_application_queue)
        && (spec.schedule.is_periodic() || spec.schedule == Schedule::Manual);
    reject_if(
        spec.action.is_job && !can_be_job,
        "action.job",
        "needs a name, a queue of an application, and a recurring or manual schedule",
    )?;

    validate_count("labels", spec.labels.len(), limits::LABELS_MAX)?;
    for (label, value) in &spec.labels {
        validate_name("labels", label)?;
        if !value.is_empty() {
            validate_name(&format!("labels.{label}"), value)?;
        }
    }

    if !spec.owner.is_empty() {
        validate_name("owner", &spec.owner)?;
    }
    validate_text("description", &spec.description)?;

    validate_schedule(&spec.schedule)?;
    if let Some(zone) = &spec.zone {
        validate_name("schedule.tz", zone)?;
    }
    validate_bounds(&spec.bounds, &spec.schedule)?;

    spec.resolve_policy(defaults)
}

/// Validates a task's name, which must not look like a task id, a run id or a list of names.
fn validate_task_name(name: &str) -> Result<(), Rejection> {
    validate_name("name", name)?;

    if let Some(number) = id_digits(name) {
        let message =
            format!("{name:?} would be taken for a task id; add a letter, for example t{number}");
        return Err(Rejection::invalid("name", message));
    }

    if let Some((task, suffix)) = name.rsplit_once(':')
        && let Some(number) = id_digits(suffix)
    {
        let message = format!(
            "{name:?} would be taken for run {number} of task {task:?}; expected for example \
             {task}-{number}"
        );
        return Err(Rejection::invalid("name", message));
    }

    reject_if(
        name.contains(','),
        "name",
        format_args!(
            "{name:?} has a comma, which separates names in a list; expected for example \
             \"load-north\""
        ),
    )
}

/// Returns the digits of `text` if `text` could be parsed as a numeric id. An id may have a leading
/// plus sign, so both `42` and `+42` give `42`.
fn id_digits(text: &str) -> Option<&str> {
    let digits = text.strip_prefix('+').unwrap_or(text);
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then_some(digits)
}

/// Validates the limits of a schedule.
fn validate_bounds(bounds: &Bounds, schedule: &Schedule) -> Result<(), Rejection> {
    let Bounds { not_before, until, expires, count, jitter, calendars, on_closed: _ } = bounds;

    let instants = [
        ("schedule.not_before", not_before),
        ("schedule.until", until),
        ("schedule.expires", expires),
    ];
    for (field, instant) in instants {
        if let Some(instant) = instant {
            validate_instant(field, *instant)?;
        }
    }

    validate_bounds_fit_schedule(bounds, schedule)?;

    if let Some(from) = not_before
        && let Some(to) = until
        && from > to
    {
        let message = format!("{to} is before not_before, {from}");
        return Err(Rejection::invalid("schedule.until", message));
    }

    reject_if(*count == Some(0), "schedule.count", "is 0; expected at least 1, for example 10")?;
    if let Some(jitter) = jitter {
        reject_if(jitter.ms == 0, "schedule.jitter", "is 0; leave it out for none")?;
        validate_duration("schedule.jitter", jitter.ms)?;
    }

    validate_calendar_names(calendars)
}

/// Rejects a limit that has no meaning for this kind of schedule.
fn validate_bounds_fit_schedule(bounds: &Bounds, schedule: &Schedule) -> Result<(), Rejection> {
    let kind = ScheduleKind::from_schedule(schedule);
    let is_periodic = kind == ScheduleKind::Periodic;

    let periodic_fields = [
        ("schedule.not_before", bounds.not_before.is_some()),
        ("schedule.until", bounds.until.is_some()),
        ("schedule.count", bounds.count.is_some()),
        ("schedule.jitter", bounds.jitter.is_some()),
    ];
    for (field, is_set) in periodic_fields {
        reject_if(
            is_set && !is_periodic,
            field,
            "goes with a schedule that recurs: every, cron or rrule",
        )?;
    }

    let has_calendars = !bounds.calendars.is_empty();
    let has_its_own_times =
        !matches!(schedule, Schedule::Now | Schedule::After { .. } | Schedule::Manual);
    reject_if(
        has_calendars && !has_its_own_times,
        "schedule.calendars",
        "goes with a schedule that has times of its own: at, in, every, cron or rrule",
    )?;

    if bounds.on_closed != ClosedTimePolicy::Skip && (!has_calendars || !is_periodic) {
        let policy = bounds.on_closed.as_str();
        let message =
            format!("{policy} goes with a calendar, and a schedule that recurs: cron or rrule");
        return Err(Rejection::invalid("schedule.on_closed", message));
    }

    reject_if(
        kind != ScheduleKind::OneShot && bounds.expires.is_some(),
        "schedule.expires",
        "goes with a schedule that occurs once: now, at, in or after; until ends one that recurs",
    )
}

fn validate_calendar_names(calendars: &[String]) -> Result<(), Rejection> {
    validate_count("schedule.calendars", calendars.len(), limits::TASK_CALENDARS_MAX)?;

    for (index, calendar) in calendars.iter().enumerate() {
        validate_name("schedule.calendars", calendar)?;
        reject_if(
            calendars[..index].contains(calendar),
            "schedule.calendars",
            format_args!("{calendar:?} is given twice"),
        )?;
    }
    Ok(())
}

/// Validates a calendar. An unknown time zone is detected later, when the calendar is compiled.
///
/// # Errors
/// The error names the invalid field, and says what is wrong and what would be accepted.
pub fn validate_calendar(calendar: &CalendarSpec) -> Result<(), Rejection> {
    validate_text("description", &calendar.description)?;
    validate_name("zone", &calendar.zone)?;

    let entries = calendar.entry_count();
    let entries_max = limits::CALENDAR_ENTRIES_MAX;
    reject_if(
        entries > entries_max,
        "entries",
        format_args!(
            "{entries} days and intervals, at most {entries_max} in one calendar; split it, a \
             task may name several"
        ),
    )?;

    if let Some(day) = calendar.days.iter().find(|day| !SUPPORTED_DAYS.contains(*day)) {
        let message = format!("{day} days from 1970-01-01 is outside the years 1 to 9999");
        return Err(Rejection::invalid("days", message));
    }

    for Interval { from, to } in &calendar.intervals {
        reject_if(
            from >= to,
            "intervals",
            format_args!("{from} to {to} has no length; expected FROM before TO"),
        )?;
        reject_if(
            *from <= Timestamp::MIN || *to >= Timestamp::MAX,
            "intervals",
            format_args!("{from} to {to} is outside the years 1 to 9999"),
        )?;
    }

    if let Some(source) = calendar.source.as_deref() {
        validate_calendar_source(source)?;
    }
    Ok(())
}

/// Checks the source of a calendar.
///
/// # Errors
/// Fails if a field is invalid. The error names the invalid field, and says what is wrong and what
/// would be accepted.
pub fn validate_calendar_source(source: &CalendarSource) -> Result<(), Rejection> {
    let url = &source.url;
    let bytes_max = limits::NOTIFY_URL_BYTES_MAX;
    if url.len() > bytes_max || url.chars().any(char::is_control) || !is_http_url(url) {
        let message = format!(
            "{:?} is not the address of a calendar; expected https:// or http://, and at most \
             {bytes_max} bytes",
            truncate_for_message(url)
        );
        return Err(Rejection::invalid("url", message));
    }

    if !source.zone.is_empty() {
        validate_name("tz", &source.zone)?;
    }

    let filters = [("only", &source.only), ("except", &source.except), ("open", &source.open)];
    for (field, texts) in filters {
        validate_count(field, texts.len(), limits::CALENDAR_SOURCE_FILTERS_MAX)?;
        for text in texts {
            validate_name(field, text)?;
        }
    }
    Ok(())
}

/// Validates the name of a task, namespace, label, worker or owner.
///
/// # Errors
/// Fails if the name is empty, is too long, contains control characters, or begins or ends with a
/// space.
pub fn validate_name(field: &str, text: &str) -> Result<(), Rejection> {
    let bytes_max = limits::NAME_BYTES_MAX;
    reject_if(
        text.is_empty() || text.len() > bytes_max,
        field,
        format_args!("has {} bytes, expected 1 to {bytes_max}", text.len()),
    )?;
    reject_if(
        text.chars().any(char::is_control),
        field,
        format_args!("{text:?} contains a control character; expected for example \"nightly\""),
    )?;
    reject_if(
        text.trim() != text,
        field,
        format_args!("{text:?} begins or ends with a space; expected for example \"nightly\""),
    )
}

/// Validates free text, such as a description, a note or a message.
///
/// # Errors
/// Fails if the text is too long.
pub fn validate_text(field: &str, text: &str) -> Result<(), Rejection> {
    let bytes = text.len();
    let bytes_max = limits::TEXT_BYTES_MAX;
    reject_if(bytes > bytes_max, field, format_args!("has {bytes} bytes, at most {bytes_max}"))
}

/// Checks the number of items in a list.
pub(crate) fn validate_count(field: &str, count: usize, max: usize) -> Result<(), Rejection> {
    reject_if(count > max, field, format_args!("{count} given, at most {max}"))
}

/// Validates the parameters with which a run is triggered.
///
/// # Errors
/// Fails if there are too many parameters, if they are too long, or if a name is not valid for an
/// environment variable.
pub fn validate_trigger_params(params: &[(String, String)]) -> Result<(), Rejection> {
    validate_count("params", params.len(), limits::TRIGGER_PARAMS_MAX)?;

    for (key, value) in params {
        let has_valid_length = (1..=PARAM_NAME_BYTES_MAX).contains(&key.len());
        let is_word = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !has_valid_length || !is_word {
            let message = format!(
                "{key:?} is not a name of 1 to {PARAM_NAME_BYTES_MAX} letters, digits and \
                 underscores"
            );
            return Err(Rejection::invalid("params", message));
        }

        if value.len() > limits::TEXT_BYTES_MAX || value.contains('\0') {
            let message = format!("at most {} bytes, and no zero byte", limits::TEXT_BYTES_MAX);
            return Err(Rejection::invalid(format!("params.{key}"), message));
        }
    }

    let bytes: usize = params.iter().map(|(key, value)| key.len() + value.len()).sum();
    reject_if(
        bytes > limits::TRIGGER_PARAMS_BYTES_MAX,
        "params",
        format_args!("{bytes} bytes together, at most {}", limits::TRIGGER_PARAMS_BYTES_MAX),
    )
}

/// Validates the times, durations and number of upstream tasks in a schedule.
fn validate_schedule(schedule: &Schedule) -> Result<(), Rejection> {
    match schedule {
        Schedule::At(at) => validate_instant("schedule.at", *at),
        Schedule::In { delay_ms } => validate_duration("schedule.in", *delay_ms),
        Schedule::Every { anchor, .. } => validate_instant("schedule.anchor", *anchor),
        Schedule::Rrule { dtstart, .. } => validate_instant("schedule.dtstart", *dtstart),
        Schedule::After { parents, .. } => reject_if(
            parents.is_empty() || parents.len() > limits::UPSTREAMS_MAX,
            "schedule.after",
            format_args!("names {} tasks, expected 1 to {}", parents.len(), limits::UPSTREAMS_MAX),
        ),
        Schedule::Before { event, before_ms } => {
            validate_instant("schedule.at", *event)?;
            validate_duration("schedule.before", *before_ms)?;
            validate_instant("schedule.before", schedule.instant().unwrap_or(Timestamp::MIN))
        }
        _ => Ok(()),
    }
}

fn validate_instant(field: &str, at: Timestamp) -> Result<(), Rejection> {
    reject_if(at <= Timestamp::MIN || at >= Timestamp::MAX, field, "is outside the years 1 to 9999")
}

/// Checks a duration in milliseconds.
///
/// # Errors
/// Fails if the duration is too long.
pub fn validate_duration(field: &str, ms: u64) -> Result<(), Rejection> {
    if ms > limits::DURATION_MS_MAX {
        let duration = format_duration(ms);
        let duration_max = format_duration(limits::DURATION_MS_MAX);
        return Err(Rejection::invalid(field, format!("{duration} is more than {duration_max}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::EncodedAction;

    #[test]
    fn names_that_are_read_as_ids_are_rejected() {
        let check = |name: &str| {
            let mut spec = TaskSpec::new(Schedule::Manual, EncodedAction::default());
            spec.name = Some(name.to_owned());
            validate_task_spec(&spec, &Policy::default())
        };
        for bad in ["3", "+3", "x:3", "x:+3"] {
            assert!(check(bad).is_err(), "{bad}");
        }
        for good in ["+", "-3", "3a", "+3a", "x:", "x:+", "x+3"] {
            assert!(check(good).is_ok(), "{good}");
        }
    }

    #[test]
    fn calendar_source_accepts_only_http_urls() {
        let source =
            |url: &str| CalendarSource { url: url.to_owned(), ..CalendarSource::default() };
        for good in ["https://ann:secret@example.org/a.ics?key=x", "http://10.0.0.1:8080"] {
            assert_eq!(validate_calendar_source(&source(good)), Ok(()), "{good}");
        }

        let long = format!("https://example.org/{}", "x".repeat(limits::NOTIFY_URL_BYTES_MAX));
        for bad in ["", "webcal://example.org", "file:///etc/passwd", "http://a\nb", long.as_str()]
        {
            let refusal = validate_calendar_source(&source(bad)).expect_err(bad).to_string();
            assert!(refusal.starts_with("url: ") && refusal.len() < 300, "{refusal}");
        }

        let texts = CalendarSource {
            only: vec!["a".to_owned(); limits::CALENDAR_SOURCE_FILTERS_MAX + 1],
            ..source("http://x")
        };
        assert!(validate_calendar_source(&texts).is_err());
    }

    #[test]
    fn reminder_schedule_outside_supported_years_is_rejected() {
        let alarm = |event: i64, before_ms: u64| {
            validate_schedule(&Schedule::Before { event: Timestamp::from_millis(event), before_ms })
        };
        assert_eq!(alarm(10, 20), Ok(()));
        assert!(alarm(10, u64::MAX).is_err());
        assert!(alarm(Timestamp::MIN.as_millis() + 5, 20).is_err());
    }
}
