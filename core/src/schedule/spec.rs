//! A schedule and its bounds, as a task stores them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::dst::DstPolicy;
use super::duration::format_duration;
use crate::ids::TaskRef;
use crate::time::Timestamp;

/// A schedule, as stored in the task and in the log.
///
/// The encoding is positional: never reorder variants or fields, and add new ones at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Schedule {
    /// Once, immediately.
    Now,
    /// Once, at an instant.
    At(Timestamp),
    /// Runs once, after a delay. The leader converts this schedule to [`At`](Self::At) before the
    /// task is stored; see [`Schedule::resolve_delay`].
    In {
        /// The delay in milliseconds, counted from when the cluster accepts the task.
        delay_ms: u64,
    },
    /// Repeatedly, at a fixed interval of elapsed time. Clock changes have no effect.
    Every {
        /// The interval in milliseconds.
        every_ms: u64,
        /// The first occurrence; all others are counted from it.
        anchor: Timestamp,
    },
    /// A cron expression.
    Cron {
        /// A cron expression with five to seven fields, or a shorthand such as `@daily`. Separate
        /// several expressions with semicolons.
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
    /// The task runs after its upstream tasks have ended.
    After {
        /// The tasks to wait for.
        parents: Vec<TaskRef>,
        /// The outcome that the upstream tasks must have for this task to run.
        on: RequiredOutcome,
        /// If true, the task runs after each run of any upstream task. If false, it runs once, when
        /// all upstream tasks have ended.
        each: bool,
    },
    /// Runs once, a fixed time before an event, for example to send a reminder. If the event is
    /// moved, the run moves too.
    Before {
        /// Time of the event.
        event: Timestamp,
        /// How long before the event the task runs, in milliseconds.
        before_ms: u64,
    },
}

impl Schedule {
    /// Converts the relative schedule `In` to [`Schedule::At`], counting the delay from
    /// `accepted_at`. `Now` needs no conversion, because its run is created in the same step that
    /// accepts the task.
    pub fn resolve_delay(self, accepted_at: Timestamp) -> Self {
        match self {
            Schedule::In { delay_ms } => Schedule::At(accepted_at.later_by(delay_ms)),
            other => other,
        }
    }

    /// Returns the run time of a schedule that occurs once at a fixed time, or `None` for other
    /// schedules.
    pub fn instant(&self) -> Option<Timestamp> {
        match self {
            Schedule::At(at) => Some(*at),
            Schedule::Before { event, before_ms } => {
                let offset_ms = i64::try_from(*before_ms).map_or(i64::MIN, |ms| -ms);
                Some(event.plus_millis(offset_ms))
            }
            _ => None,
        }
    }

    /// Whether the schedule can have more than one occurrence.
    pub fn is_periodic(&self) -> bool {
        matches!(self, Schedule::Every { .. } | Schedule::Cron { .. } | Schedule::Rrule { .. })
    }
}

/// Formats the schedule on one line, in command line syntax. Examples: `every 5m`,
/// `cron 0 9 * * 1-5 Europe/Zurich`, `rrule FREQ=DAILY;BYHOUR=9`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Schedule::Now => f.write_str("now"),
            Schedule::At(at) => write!(f, "at {at}"),
            Schedule::In { delay_ms } => write!(f, "in {}", format_duration(*delay_ms)),
            Schedule::Every { every_ms, anchor } => {
                write!(f, "every {}", format_duration(*every_ms))?;
                if *anchor != Timestamp::EPOCH {
                    write!(f, " from {anchor}")?;
                }
                Ok(())
            }
            Schedule::Cron { expr, zone, dst } => {
                let fields: Vec<_> = expr.split_whitespace().collect();
                write!(f, "cron {}", fields.join(" "))?;
                write_zone(f, zone, *dst)
            }
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } => {
                let rules: Vec<_> =
                    rules.iter().map(|rule| rule.trim().trim_start_matches("RRULE:")).collect();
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
            Schedule::Before { event, before_ms } => {
                write!(f, "{} before {event}", format_duration(*before_ms))
            }
        }
    }
}

/// Writes the time zone and the DST policy, omitting either if it has its default value.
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
    /// Latest time at which a one-shot task may start. After this time, its occurrence counts as
    /// missed.
    pub expires: Option<Timestamp>,
    /// Maximum number of occurrences, whether they run or not.
    pub count: Option<u64>,
    /// A delay that is added to each occurrence, so that tasks with the same schedule do not all
    /// start at the same instant.
    pub jitter: Option<Jitter>,
    /// Names of calendars in the task's namespace. No run is scheduled while one of these calendars
    /// is closed.
    pub calendars: Vec<String>,
    /// Decides what happens to an occurrence if one of the task's calendars is closed at that time.
    pub on_closed: ClosedTimePolicy,
}

/// Decides what happens to an occurrence if one of the task's calendars is closed at that time.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum ClosedTimePolicy {
    /// The occurrence is skipped.
    #[default]
    Skip,
    /// The occurrence moves to the previous open day, at the same time of day.
    Before,
    /// The occurrence moves to the next open day, at the same time of day.
    After,
}

impl ClosedTimePolicy {
    /// Returns the keyword that the API, the command line and the docs use for this value.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A pseudo-random delay for each occurrence. The delay is derived from a hash of the occurrence's
/// time, so it is reproducible. An occurrence is never delayed past the next occurrence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Jitter {
    /// Exclusive upper limit for the delay of an occurrence, in milliseconds.
    pub ms: u64,
    /// Seed that gives different tasks different delays. It is a hash of the task's name, or of the
    /// request that submitted the task.
    pub seed: u64,
}

/// How an upstream task must end for its downstream task to run.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum RequiredOutcome {
    /// The upstream task must finish successfully.
    #[default]
    Success,
    /// The upstream task must fail, be missed or be cancelled.
    Failure,
    /// The upstream task may end with any outcome.
    Any,
}

impl RequiredOutcome {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether an upstream task's outcome meets this requirement. `success` says whether the
    /// upstream task succeeded.
    pub fn is_met_by(self, success: bool) -> bool {
        match self {
            RequiredOutcome::Success => success,
            RequiredOutcome::Failure => !success,
            RequiredOutcome::Any => true,
        }
    }
}
