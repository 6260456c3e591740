//! Converts wire messages to `sched-core` types. Input is untrusted: an invalid value is rejected
//! with the name of its field.

use sched_core::calendar::{CalendarSource, CalendarSpec};
use sched_core::config::{Config, check_setting_key};
use sched_core::ids::{DEFAULT_NAMESPACE, RequestKey, RunId, TaskId, TaskRef};
use sched_core::jobs::{CallFilter, CallStage};
use sched_core::limits::NAME_BYTES_MAX;
use sched_core::run::LostRunOutcome;
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, Interval, Jitter, RequiredOutcome, Schedule,
};
use sched_core::task::validate::validate_name;
use sched_core::task::{ParamSpec, PolicySpec, TaskSpec, TaskState};
use sched_core::{Rejection, Timestamp};

use crate::v1;

/// Time zone that is used if a zone field is empty.
const ZONE_DEFAULT: &str = "UTC";

/// Converts a filter for the calls in `stages`.
///
/// # Errors
/// Fails if a condition is empty or too long, or if the id of the cause is malformed.
pub fn call_filter(
    filter: Option<v1::CallFilter>,
    stages: Vec<CallStage>,
) -> Result<CallFilter, Rejection> {
    let v1::CallFilter { key, error, cause, group_key } = filter.unwrap_or_default();
    for (field, text) in [("key", &key), ("error", &error), ("group_key", &group_key)] {
        if let Some(text) = text {
            validate_name(field, text)?;
        }
    }

    let cause = cause.map(|id| parse_cause_id(&id)).transpose()?;
    Ok(CallFilter { stages, key, error, cause, group_key })
}

fn parse_cause_id(id: &str) -> Result<u32, Rejection> {
    u32::from_str_radix(id, 16).map_err(|_| {
        Rejection::invalid("cause", "expected eight hexadecimal digits, as the job lists them")
    })
}

fn missing_field(field: &str, expected: &str) -> Rejection {
    Rejection::invalid(field, format!("is missing; expected {expected}"))
}

/// Returns the value of an enumeration, rejecting numbers this release does not know.
fn decode_enum<E: TryFrom<i32>>(field: &str, number: i32) -> Result<E, Rejection> {
    E::try_from(number).map_err(|_| {
        let message = format!("{number} is not a value this release knows; it may be too old");
        Rejection::invalid(field, message)
    })
}

/// Converts Unix milliseconds to a timestamp. Rejects times outside the years 1 to 9999.
pub fn instant(field: &str, unix_ms: i64) -> Result<Timestamp, Rejection> {
    // `from_millis` clamps its argument, so a changed value was out of range.
    let at = Timestamp::from_millis(unix_ms);
    if at.as_millis() == unix_ms {
        Ok(at)
    } else {
        Err(Rejection::invalid(field, format!("{unix_ms} ms is outside the years 1 to 9999")))
    }
}

fn text_or_default(text: String, default: &str) -> String {
    if text.is_empty() { default.to_owned() } else { text }
}

/// Converts a task definition from a client, and validates its action and policies. If a recurrence
/// rule has no `dtstart`, it starts at `accepted_at`.
///
/// # Errors
///
/// Fails if a field is missing or invalid. The error names the field.
pub fn task_spec(wire: v1::TaskSpec, accepted_at: Timestamp) -> Result<TaskSpec, Rejection> {
    let Some(action) = wire.action.and_then(|action| action.kind) else {
        let expected = "one of command, container, http, kubernetes, mail, queue, sample";
        return Err(missing_field("action", expected));
    };
    let policy_pairs = wire.policy.iter().map(|param| (&param.key, &param.value));

    Ok(TaskSpec {
        namespace: text_or_default(wire.namespace, DEFAULT_NAMESPACE),
        name: wire.name,
        labels: wire.labels,
        owner: wire.owner,
        description: wire.description,
        schedule: schedule(wire.schedule.unwrap_or_default(), accepted_at)?,
        action: action.check_and_encode()?,
        policy: PolicySpec::parse(policy_pairs)?,
        bounds: schedule_bounds(wire.bounds.unwrap_or_default())?,
        zone: wire.zone.filter(|zone| !zone.is_empty()),
        params: wire.params.into_iter().map(|(name, spec)| (name, param_spec(spec))).collect(),
    })
}

fn param_spec(wire: v1::ParamSpec) -> ParamSpec {
    ParamSpec {
        help: wire.help,
        default: wire.default,
        choices: wire.choices,
        pattern: wire.pattern,
    }
}

/// Converts the limits on a task's schedule. The jitter seed stays 0, because the leader sets it
/// when it accepts the task.
///
/// # Errors
///
/// Fails if a timestamp is out of range.
pub fn schedule_bounds(wire: v1::Bounds) -> Result<Bounds, Rejection> {
    let optional_instant =
        |field: &str, unix_ms: Option<i64>| unix_ms.map(|ms| instant(field, ms)).transpose();

    Ok(Bounds {
        not_before: optional_instant("schedule.not_before", wire.not_before_unix_ms)?,
        until: optional_instant("schedule.until", wire.until_unix_ms)?,
        expires: optional_instant("schedule.expires", wire.expires_unix_ms)?,
        count: wire.count,
        jitter: wire.jitter_ms.map(|ms| Jitter { ms, seed: 0 }),
        calendars: wire.calendars,
        on_closed: match decode_enum("schedule.on_closed", wire.on_closed)? {
            v1::OnClosed::Unspecified | v1::OnClosed::Skip => ClosedTimePolicy::Skip,
            v1::OnClosed::Before => ClosedTimePolicy::Before,
            v1::OnClosed::After => ClosedTimePolicy::After,
        },
    })
}

/// Converts and normalizes a calendar.
///
/// # Errors
///
/// Fails if the calendar is absent, or a timestamp is out of range.
pub fn calendar(wire: Option<v1::Calendar>) -> Result<CalendarSpec, Rejection> {
    let wire = wire.ok_or_else(|| missing_field("calendar", "days and intervals"))?;
    let intervals = wire.intervals.into_iter().map(closed_interval).collect::<Result<_, _>>()?;
    let zone = text_or_default(wire.zone, ZONE_DEFAULT);
    let source = wire.source.map(|source| Box::new(calendar_source(source)));

    let spec = CalendarSpec::new(wire.description, zone, wire.days, intervals);
    Ok(CalendarSpec { source, ..spec })
}

fn closed_interval(wire: v1::ClosedInterval) -> Result<Interval, Rejection> {
    Ok(Interval {
        from: instant("calendar.intervals.from", wire.from_unix_ms)?,
        to: instant("calendar.intervals.to", wire.to_unix_ms)?,
    })
}

/// Converts a calendar's source without validating it. The status fields are ignored, because only
/// the cluster may set them.
fn calendar_source(wire: v1::CalendarSource) -> CalendarSource {
    CalendarSource {
        url: wire.url,
        zone: wire.zone,
        only: wire.only_texts,
        except: wire.except_texts,
        open: wire.open,
        invert: wire.invert,
        strict: wire.strict,
    }
}

/// Validates and returns a calendar's namespace and name. An empty namespace becomes `default`.
///
/// # Errors
///
/// Fails if the namespace or the name is invalid.
pub fn calendar_name(namespace: String, name: String) -> Result<(String, String), Rejection> {
    let namespace = text_or_default(namespace, DEFAULT_NAMESPACE);
    validate_name("namespace", &namespace)?;
    validate_name("name", &name)?;
    Ok((namespace, name))
}

/// Reads a schedule. An absent dtstart becomes `accepted_at`, rounded up to a whole second: rules
/// have no finer unit, and rounding down would create a missed occurrence.
///
/// # Errors
///
/// Fails if the kind of schedule is missing, or a timestamp or policy is invalid. The recurrence
/// rules themselves are checked when they are compiled.
pub fn schedule(wire: v1::Schedule, accepted_at: Timestamp) -> Result<Schedule, Rejection> {
    use v1::schedule::Form;
    let form = wire.form.ok_or_else(|| {
        missing_field("schedule", "one of now, at, in, every, cron, rrule, after, manual, before")
    })?;

    Ok(match form {
        Form::Now(_) => Schedule::Now,
        Form::At(at) => Schedule::At(instant("schedule.at", at.at_unix_ms)?),
        Form::In(delay) => Schedule::In { delay_ms: delay.delay_ms },
        Form::Every(every) => Schedule::Every {
            every_ms: every.every_ms,
            // Without an anchor, the intervals are counted from the start of 1970.
            anchor: instant("schedule.anchor", every.anchor_unix_ms.unwrap_or(0))?,
        },
        Form::Cron(cron) => Schedule::Cron {
            expr: cron.expr,
            zone: text_or_default(cron.zone, ZONE_DEFAULT),
            dst: dst_policy("schedule.dst", cron.dst)?,
        },
        Form::Rrule(rule) => rrule(rule, accepted_at)?,
        Form::Manual(_) => Schedule::Manual,
        Form::After(after) => after_schedule(after)?,
        Form::Before(before) => Schedule::Before {
            event: instant("schedule.at", before.event_unix_ms)?,
            before_ms: before.before_ms,
        },
    })
}

/// Reads a schedule of recurrence rules. An absent `dtstart` is derived from `accepted_at`.
fn rrule(wire: v1::RruleSchedule, accepted_at: Timestamp) -> Result<Schedule, Rejection> {
    if wire.rules.is_empty() {
        let expected = "at least one rule, for example FREQ=DAILY;BYHOUR=9";
        return Err(missing_field("schedule.rrule", expected));
    }

    let dtstart = match wire.dtstart_unix_ms {
        Some(unix_ms) => instant("schedule.dtstart", unix_ms)?,
        None => ceil_to_second(accepted_at),
    };

    Ok(Schedule::Rrule {
        rules: wire.rules,
        dtstart,
        rdates: instants("schedule.rdate", wire.rdates_unix_ms)?,
        exdates: instants("schedule.exdate", wire.exdates_unix_ms)?,
        zone: text_or_default(wire.zone, ZONE_DEFAULT),
        dst: dst_policy("schedule.dst", wire.dst)?,
    })
}

fn instants(field: &str, list: Vec<i64>) -> Result<Vec<Timestamp>, Rejection> {
    list.into_iter().map(|unix_ms| instant(field, unix_ms)).collect()
}

/// Reads the schedule of a task that runs after other tasks, its `parents`.
fn after_schedule(wire: v1::AfterSchedule) -> Result<Schedule, Rejection> {
    let parents =
        wire.tasks.into_iter().map(|task| task_ref(Some(task))).collect::<Result<_, _>>()?;
    let on = match decode_enum("schedule.on", wire.on)? {
        v1::Ending::Unspecified | v1::Ending::Success => RequiredOutcome::Success,
        v1::Ending::Failure => RequiredOutcome::Failure,
        v1::Ending::Any => RequiredOutcome::Any,
    };

    Ok(Schedule::After { parents, on, each: wire.each })
}

/// Rounds a timestamp down to a whole second.
pub fn floor_to_second(at: Timestamp) -> Timestamp {
    at.plus_millis(-at.as_millis().rem_euclid(1000))
}

/// Returns the first whole second at or after an instant.
pub fn ceil_to_second(at: Timestamp) -> Timestamp {
    at.plus_millis((-at.as_millis()).rem_euclid(1000))
}

/// Reads a policy for daylight saving time, by searching for the policy that has this wire form. An
/// unspecified value becomes the default.
fn dst_policy(field: &str, number: i32) -> Result<DstPolicy, Rejection> {
    let wire: v1::DstPolicy = decode_enum(field, number)?;
    for (policy, _) in DstPolicy::ALL {
        if super::to_wire::dst_policy(policy) == wire {
            return Ok(policy);
        }
    }
    Ok(DstPolicy::default())
}

/// The outcome that an operator sets for a lost run.
///
/// # Errors
///
/// Fails if the value is unspecified or unknown.
pub fn lost_run_outcome(number: i32) -> Result<LostRunOutcome, Rejection> {
    Ok(match decode_enum("resolution", number)? {
        v1::Resolution::Unspecified => {
            return Err(missing_field("resolution", "failed, finished or retry"));
        }
        v1::Resolution::Failed => LostRunOutcome::Failed,
        v1::Resolution::Finished => LostRunOutcome::Finished,
        v1::Resolution::Retry => LostRunOutcome::Retry,
    })
}

/// Converts a reference to a task, by id or by name.
///
/// # Errors
///
/// Fails if neither an id nor a name is given, or the name is invalid.
pub fn task_ref(wire: Option<v1::TaskRef>) -> Result<TaskRef, Rejection> {
    use v1::task_ref::By;
    match wire.and_then(|task| task.by) {
        Some(By::Id(id)) => Ok(TaskRef::Id(TaskId(id))),
        Some(By::Named(named)) => {
            let namespace = text_or_default(named.namespace, DEFAULT_NAMESPACE);
            validate_name("namespace", &namespace)?;
            validate_name("task", &named.name)?;
            Ok(TaskRef::Name { namespace, name: named.name })
        }
        None => Err(missing_field("task", "an id or a name")),
    }
}

/// Converts a run id.
///
/// # Errors
///
/// Fails if the id is absent.
pub fn run_id(wire: Option<v1::RunId>) -> Result<RunId, Rejection> {
    let id = wire.ok_or_else(|| missing_field("run", "a task id and a number"))?;
    Ok(RunId::new(TaskId(id.task), id.number))
}

/// Converts a request key. Every request that changes something needs such a key, so that a retry
/// can be distinguished from a new request.
///
/// # Errors
///
/// Fails if the key is absent, or a caller-chosen key is empty or too long.
pub fn request_key(wire: Option<v1::RequestKey>) -> Result<RequestKey, Rejection> {
    use v1::request_key::Key;
    match wire.and_then(|request| request.key) {
        Some(Key::Client(client)) => Ok(RequestKey::Client {
            expires_at: instant("request.client.expires_at", client.expires_at_unix_ms)?,
            nonce: (u128::from(client.nonce_high) << 64) | u128::from(client.nonce_low),
        }),
        Some(Key::Caller(caller)) => {
            let namespace = text_or_default(caller.namespace, DEFAULT_NAMESPACE);
            validate_name("request.caller.namespace", &namespace)?;

            if caller.key.is_empty() || caller.key.len() > NAME_BYTES_MAX {
                let size = caller.key.len();
                let message = format!("has {size} bytes, expected 1 to {NAME_BYTES_MAX}");
                return Err(Rejection::invalid("request.caller.key", message));
            }

            Ok(RequestKey::Caller { namespace, key: caller.key })
        }
        None => Err(missing_field("request", "a request key, so that a repeat is recognised")),
    }
}

/// Converts the parameters of a trigger. [`sched_core::task::validate::validate_trigger_params`]
/// checks their sizes separately.
pub fn trigger_params(wire: Vec<v1::Param>) -> Vec<(String, String)> {
    wire.into_iter().map(|param| (param.key, param.value)).collect()
}

/// Converts a change to the cluster's settings. Returns the new values, and the keys to reset to
/// their built-in values.
///
/// # Errors
///
/// Fails if no setting is given, a key is unknown or duplicated, or a value is invalid.
pub fn config_change(
    set: &[v1::Param],
    unset: &[String],
) -> Result<(Config, Vec<String>), Rejection> {
    if set.is_empty() && unset.is_empty() {
        return Err(Rejection::invalid("config", "names no setting; expected for example tries=3"));
    }

    let mut reset_keys = Vec::new();
    for key in unset {
        check_setting_key(key)?;
        if reset_keys.contains(key) {
            return Err(Rejection::invalid(format!("config.{key}"), "is given twice"));
        }
        reset_keys.push(key.clone());
    }

    let mut config = Config::default();
    for v1::Param { key, value } in set {
        if config.is_set(key) || reset_keys.contains(key) {
            return Err(Rejection::invalid(format!("config.{key}"), "is given twice"));
        }
        config.set(key, value)?;
    }

    Ok((config, reset_keys))
}

/// Converts a task state.
///
/// # Errors
///
/// Fails if `number` is not a known state.
pub fn task_state(number: i32) -> Result<TaskState, Rejection> {
    Ok(match decode_enum("state", number)? {
        v1::TaskState::Unspecified => return Err(missing_field("state", "a task state")),
        v1::TaskState::Spooled => TaskState::Spooled,
        v1::TaskState::Queued => TaskState::Queued,
        v1::TaskState::Running => TaskState::Running,
        v1::TaskState::Failed => TaskState::Failed,
        v1::TaskState::Finished => TaskState::Finished,
        v1::TaskState::Terminated => TaskState::Terminated,
    })
}
