//! A schedule and its bounds, as a task stores them.

use super::dst::DstPolicy;
use super::duration::format_duration;
use crate::ids::TaskRef;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A schedule, as stored in the task and in the log.
///
/// The encoding is positional: never reorder variants or fields, and add new ones at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Schedule {
    /// Once, immediately.
    Now,
    /// Once, at an instant.
    At(Timestamp),
    /// Once, after a delay. The leader resolves it to [`At`](Self::At) before it is stored, see [`Schedule::resolve_delay`].
    In {
        /// The delay from the moment of acceptance, in milliseconds.
        delay_ms: u64,
    },
    /// At a fixed interval of absolute time.
    Every {
        /// The interval in milliseconds.
        every_ms: u64,
        /// The first occurrence; all others are counted from it.
        anchor: Timestamp,
    },
    /// A cron expression.
    Cron {
        /// Five to seven fields or an `@` word; several expressions are separated by semicolons.
        expr: String,
        /// An IANA zone name, usually `UTC`.
        zone: String,
        /// How changes of the local clock are handled.
        dst: DstPolicy,
    },
    /// RFC 5545 recurrence rules and dates.
    Rrule {
        /// One or more RRULE values; the prefix `RRULE:` is optional.
        rules: Vec<String>,
        /// Start of the rules (DTSTART).
        dtstart: Timestamp,
        /// Additional instants (RDATE).
        rdates: Vec<Timestamp>,
        /// Excluded instants (EXDATE).
        exdates: Vec<Timestamp>,
        /// An IANA zone name, usually `UTC`.
        zone: String,
        /// How changes of the local clock are handled.
        dst: DstPolicy,
    },
    /// Only when triggered.
    Manual,
    /// After other tasks have ended.
    After {
        /// The tasks to wait for.
        parents: Vec<TaskRef>,
        /// The outcome that counts.
        on: RequiredOutcome,
        /// Whether to run after each run of any upstream task, instead of once when all of them have ended.
        each: bool,
    },
    /// Once, some time before an event, for reminders. When the event moves, the run moves with it.
    Before {
        /// Time of the event.
        event: Timestamp,
        /// Time between the run and the event, in milliseconds.
        before_ms: u64,
    },
}

impl Schedule {
    /// Resolves a relative delay at acceptance: `In` becomes [`Schedule::At`]. `Now` stays, because its run is created in the step that
    /// accepts the task.
    pub fn resolve_delay(self, accepted_at: Timestamp) -> Self {
        match self {
            Schedule::In { delay_ms } => {
                Schedule::At(accepted_at.plus_millis(i64::try_from(delay_ms).unwrap_or(i64::MAX)))
            }
            other => other,
        }
    }

    /// Returns the instant of a one-shot with a fixed time.
    pub fn instant(&self) -> Option<Timestamp> {
        match self {
            Schedule::At(at) => Some(*at),
            Schedule::Before { event, before_ms } => {
                Some(event.plus_millis(i64::try_from(*before_ms).map_or(i64::MIN, |ms| -ms)))
            }
            _ => None,
        }
    }

    /// Whether the schedule can have more than one occurrence.
    pub fn is_periodic(&self) -> bool {
        matches!(self, Schedule::Every { .. } | Schedule::Cron { .. } | Schedule::Rrule { .. })
    }
}

/// One line in the syntax of the command line: `every 5m`, `cron 0 9 * * 1-5 Europe/Zurich`, `rrule FREQ=DAILY;BYHOUR=9`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Schedule::Now => f.write_str("now"),
            Schedule::At(at) => write!(f, "at {at}"),
            Schedule::In { delay_ms } => write!(f, "in {}", format_duration(*delay_ms)),
            Schedule::Every { every_ms, anchor } => {
                write!(f, "every {}", format_duration(*every_ms))?;
                if *anchor == Timestamp::EPOCH { Ok(()) } else { write!(f, " from {anchor}") }
            }
            Schedule::Cron { expr, zone, dst } => {
                write!(f, "cron {}", expr.split_whitespace().collect::<Vec<_>>().join(" "))?;
                write_zone(f, zone, *dst)
            }
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } => {
                let rules: Vec<_> = rules.iter().map(|rule| rule.trim().trim_start_matches("RRULE:")).collect();
                write!(f, "rrule {} from {dtstart}", rules.join(" + "))?;
                if !rdates.is_empty() {
                    write!(f, " +{} dates", rdates.len())?;
                }
                if !exdates.is_empty() {
                    write!(f, " -{} dates", exdates.len())?;
                }
                write_zone(f, zone, *dst)
            }
            Schedule::Manual => f.write_str("manual"),
            Schedule::After { parents, on, each } => {
                f.write_str(if *each { "after each " } else { "after " })?;
                let parents: Vec<_> = parents.iter().map(TaskRef::to_string).collect();
                write!(f, "{} on {}", parents.join(","), on.as_str())
            }
            Schedule::Before { event, before_ms } => write!(f, "{} before {event}", format_duration(*before_ms)),
        }
    }
}

/// Writes the zone and the DST policy, without defaults.
fn write_zone(f: &mut fmt::Formatter<'_>, zone: &str, dst: DstPolicy) -> fmt::Result {
    if zone != "UTC" {
        write!(f, " {zone}")?;
    }
    match dst {
        DstPolicy::Shift => Ok(()),
        dst => write!(f, " dst={}", dst.as_str()),
    }
}

/// Limits of a schedule. They apply to occurrences, not to manual runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bounds {
    /// Earliest time of an occurrence.
    pub not_before: Option<Timestamp>,
    /// Latest time of an occurrence.
    pub until: Option<Timestamp>,
    /// The latest start of a one-shot; after it, the occurrence is missed.
    pub expires: Option<Timestamp>,
    /// Maximum number of occurrences, whether they run or not.
    pub count: Option<u64>,
    /// Each occurrence is delayed by some time, so that many tasks with one schedule do not start at one instant.
    pub jitter: Option<Jitter>,
    /// Names of calendars in the task's namespace. No run is scheduled in a time that they close.
    pub calendars: Vec<String>,
    /// Handling of an occurrence whose time a calendar closes.
    pub on_closed: ClosedTimePolicy,
}

/// Handling of an occurrence whose time a calendar closes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClosedTimePolicy {
    /// It is skipped.
    #[default]
    Skip,
    /// It moves to the same time of the last open day before.
    Before,
    /// It moves to the same time of the next open day.
    After,
}

impl ClosedTimePolicy {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Delay of occurrences. Each is delayed by a fixed amount, a hash of the occurrence, and never past the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Jitter {
    /// Occurrences are delayed by less than this, in milliseconds.
    pub ms: u64,
    /// Distinguishes tasks: a hash of the task's name, or of the request that submitted it.
    pub seed: u64,
}

/// How an upstream task must end for its downstream task to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequiredOutcome {
    /// Finished.
    #[default]
    Success,
    /// Failed, missed or cancelled.
    Failure,
    /// Either.
    Any,
}

impl RequiredOutcome {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether a successful or unsuccessful end is the required one.
    pub fn is_met_by(self, success: bool) -> bool {
        match self {
            RequiredOutcome::Success => success,
            RequiredOutcome::Failure => !success,
            RequiredOutcome::Any => true,
        }
    }
}
