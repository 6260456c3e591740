//! Schedules, and the search for their next occurrence.
//!
//! [`Schedule`] is the stored form, [`Recurrence`] the compiled one. A search seeks instead of walking: its cost does not depend on how
//! long ago the schedule began. Zone data comes from the caller through [`Zones`]; nothing here reads a clock, a file or the environment.
//! `apply` must not use this module, because zone data differs between hosts.

mod bounds;
mod calendar;
mod changes;
mod civil;
mod closed;
mod cron;
mod days;
mod dst;
mod duration;
mod error;
mod explain;
mod open_days;
mod parts;
mod positions;
mod rule;
mod search;
mod short_months;
mod slots;
mod times;
mod within;
mod words;
mod yearly;
mod zone;

pub use bounds::{Bounds, ClosedTimePolicy, Jitter, RequiredOutcome};
pub use changes::{ClockBehavior, ClockChange};
pub use civil::{from_unix_seconds, to_unix_seconds};
pub(crate) use closed::merge_intervals;
pub use closed::{Calendars, ClosedTimes, Interval};
pub use cron::{CRON_MONTH_NAMES, expand_cron_macro, range_bits};
pub use dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
pub use duration::{format_approx_duration, format_duration, parse_duration};
pub use error::ScheduleError;
pub use explain::explain;
pub use short_months::describe_skipped_months;
pub use within::{DECISION_STEPS_MAX, Occurrences};
pub use words::{bit_ranges, format_instant};
pub use zone::{Zones, day_bounds};

use crate::hash::splitmix64_finalize;
use crate::ids::TaskRef;
use crate::time::Timestamp;
use cron::Cron;
use error::check_size;
use rule::{Rule, RuleSet};
use search::{RemainingSearchSteps, SearchError};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use within::SearchStepBudget;
use zone::Zone;

/// Shortest interval of `every`: below it, starting a run takes longer than the interval.
const INTERVAL_MS_MIN: i64 = 10;
/// RRULEs of one schedule: each search evaluates all of them.
const RULES_MAX: usize = 16;
/// RDATEs of one schedule; EXDATEs have the same limit.
const DATES_MAX: usize = 4096;
/// Longest interval of `every`: a hundred years.
const INTERVAL_MS_MAX: i64 = 100 * 366 * 86_400_000;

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
        /// Whether to run after each run of any parent, instead of once when all parents have ended.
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

/// The result of a search for an occurrence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextOccurrence {
    /// The occurrence.
    At(Timestamp),
    /// There are no more occurrences.
    Exhausted,
    /// The search reached its limit without an answer. Search again later and raise an alarm; do not treat it as the end.
    GaveUp {
        /// No occurrence lies before this instant.
        searched_until: Timestamp,
    },
}

impl NextOccurrence {
    /// Returns the occurrence, if one was found.
    pub fn at(self) -> Option<Timestamp> {
        match self {
            NextOccurrence::At(at) => Some(at),
            NextOccurrence::Exhausted | NextOccurrence::GaveUp { .. } => None,
        }
    }
}

/// A compiled schedule, which finds occurrences. Cheap to clone and to keep.
#[derive(Clone, Debug)]
pub struct Recurrence {
    kind: RecurrenceKind,
    not_before: Timestamp,
    until: Timestamp,
    jitter: Option<Jitter>,
    on_closed: ClosedTimePolicy,
    /// The calendars whose closed days move occurrences; `None` if no occurrence moves.
    calendars: Option<Arc<Calendars>>,
}

#[derive(Clone, Debug)]
enum RecurrenceKind {
    /// Once, this long after acceptance.
    AfterAcceptance { delay_ms: u64 },
    /// Once.
    Once(Timestamp),
    /// At a fixed interval of absolute time, counted from `anchor`.
    Every { every_ms: i64, anchor: Timestamp },
    /// Cron or RRULE; shared, so that clones are cheap.
    Rules(Arc<RuleSet>),
    /// Only when triggered.
    Manual,
}

impl Recurrence {
    /// Compiles and validates a schedule.
    ///
    /// `hash_key` is the task's name, or its id if it has no name: `H` in a cron expression is a hash of it.
    ///
    /// # Errors
    ///
    /// When the schedule is malformed, exceeds a limit, names an unknown zone, or never occurs.
    pub fn compile(schedule: &Schedule, hash_key: &str, zones: &dyn Zones) -> Result<Self, ScheduleError> {
        let kind = match schedule {
            Schedule::Now => RecurrenceKind::AfterAcceptance { delay_ms: 0 },
            Schedule::In { delay_ms } => RecurrenceKind::AfterAcceptance { delay_ms: *delay_ms },
            Schedule::At(_) | Schedule::Before { .. } => {
                RecurrenceKind::Once(schedule.instant().unwrap_or(Timestamp::MAX))
            }
            Schedule::Every { every_ms, anchor } => {
                RecurrenceKind::Every { every_ms: checked_interval(*every_ms)?, anchor: *anchor }
            }
            Schedule::Manual | Schedule::After { .. } => RecurrenceKind::Manual,
            Schedule::Cron { expr, zone, dst } => {
                let zone = Zone::find(zone, zones)?;
                match Cron::parse(expr, hash_key)? {
                    Cron::Every(every_ms) => {
                        RecurrenceKind::Every { every_ms: checked_interval(every_ms)?, anchor: Timestamp::EPOCH }
                    }
                    Cron::Fields(fields) => {
                        let rules = fields.into_iter().map(|fields| Rule::from_cron(fields, &zone, *dst));
                        let rules = rules.collect();
                        RecurrenceKind::Rules(Arc::new(RuleSet::new(rules, Vec::new(), Vec::new(), zone, *dst)))
                    }
                }
            }
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } => {
                let zone = Zone::find(zone, zones)?;
                let rules = compile_rules(rules, *dtstart, &zone, *dst)?;
                let (rdates, exdates) = (dates_to_seconds("RDATE", rdates)?, dates_to_seconds("EXDATE", exdates)?);
                RecurrenceKind::Rules(Arc::new(RuleSet::new(rules, rdates, exdates, zone, *dst)))
            }
        };
        Ok(Self {
            kind,
            not_before: Timestamp::MIN,
            until: Timestamp::MAX,
            jitter: None,
            on_closed: ClosedTimePolicy::Skip,
            calendars: None,
        })
    }

    /// Applies a task's bounds. They only affect recurring schedules: a one-shot has its own instant.
    #[must_use]
    pub fn with_bounds(mut self, bounds: &Bounds) -> Self {
        if self.is_periodic() {
            self.not_before = bounds.not_before.unwrap_or(self.not_before);
            self.jitter = bounds.jitter;
            self.on_closed = bounds.on_closed;
            self.until = self.until.min(bounds.until.unwrap_or(Timestamp::MAX));
        }
        self
    }

    /// Returns the first occurrence strictly after `after`.
    pub fn next_after(&self, after: Timestamp) -> NextOccurrence {
        self.search(after, &SearchStepBudget::for_single_query())
    }

    /// Returns the first occurrence strictly after `after`, within a step budget.
    fn search(&self, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let after = after.max(self.not_before.plus_millis(-1));
        let next = match self.jitter {
            None => self.next_on_open_day_after(after, budget),
            Some(jitter) => self.next_jittered_after(jitter, after, budget),
        };
        match next {
            NextOccurrence::At(at) if at > self.until => NextOccurrence::Exhausted,
            NextOccurrence::GaveUp { searched_until } if searched_until >= self.until => NextOccurrence::Exhausted,
            next => next,
        }
    }

    /// Returns the first jittered occurrence after `after`. It may belong to a nominal occurrence before `after`.
    fn next_jittered_after(&self, jitter: Jitter, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let reach = i64::try_from(jitter.ms).unwrap_or(i64::MAX);
        let nominal = |after| self.next_on_open_day_after(after, budget);
        if let Some(before) = find_last_occurrence(nominal, after.plus_millis(1 - reach), after.plus_millis(1)) {
            let at = self.apply_jitter(jitter, before, budget);
            if at > after {
                return NextOccurrence::At(at);
            }
        }
        match self.next_on_open_day_after(after, budget) {
            NextOccurrence::At(at) => NextOccurrence::At(self.apply_jitter(jitter, at, budget)),
            next => next,
        }
    }

    fn apply_jitter(&self, jitter: Jitter, nominal: Timestamp, budget: &SearchStepBudget) -> Timestamp {
        let most = match self.next_on_open_day_after(nominal, budget) {
            NextOccurrence::At(next) => jitter.ms.min(next.millis_since(nominal).unsigned_abs()),
            NextOccurrence::Exhausted | NextOccurrence::GaveUp { .. } => jitter.ms,
        };
        // The increment of SplitMix64: without it, the seed 0 could give 0.
        let bits = (jitter.seed ^ nominal.as_millis().unsigned_abs()).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let delay = splitmix64_finalize(bits) % most.max(1);
        nominal.plus_millis(i64::try_from(delay).unwrap_or(i64::MAX))
    }

    /// Returns the first occurrence strictly after `after`, before jitter and calendars.
    fn next_unadjusted_after(&self, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let Some(mut steps) = budget.steps_for_next_search() else {
            return NextOccurrence::GaveUp { searched_until: after };
        };
        let granted = steps.remaining();
        match &self.kind {
            RecurrenceKind::AfterAcceptance { .. } | RecurrenceKind::Manual => NextOccurrence::Exhausted,
            RecurrenceKind::Once(at) if *at > after => NextOccurrence::At(*at),
            RecurrenceKind::Once(_) => NextOccurrence::Exhausted,
            RecurrenceKind::Every { every_ms, anchor } => {
                budget.spend(granted, granted);
                next_multiple(*every_ms, *anchor, after)
            }
            RecurrenceKind::Rules(set) => {
                let next = next_rule_set_occurrence(set, after, &mut steps);
                budget.spend(granted, steps.remaining());
                next
            }
        }
    }

    /// Returns the first occurrence at or after `from`, the time of acceptance.
    ///
    /// For [`Schedule::Now`] that is `from`, for [`Schedule::In`] `from` plus the delay, and for [`Schedule::At`] its instant, even if it
    /// has passed: the caller decides whether to accept a late one-shot.
    pub fn first_from(&self, from: Timestamp) -> NextOccurrence {
        match &self.kind {
            RecurrenceKind::AfterAcceptance { delay_ms } => {
                NextOccurrence::At(from.plus_millis(i64::try_from(*delay_ms).unwrap_or(i64::MAX)))
            }
            RecurrenceKind::Once(at) => NextOccurrence::At(*at),
            RecurrenceKind::Every { .. } | RecurrenceKind::Rules(_) | RecurrenceKind::Manual => {
                self.next_after(from.plus_millis(-1))
            }
        }
    }

    /// Moves occurrences on closed days to open ones, if the task's bounds ask for it.
    #[must_use]
    pub(crate) fn with_calendars(mut self, calendars: &Calendars) -> Self {
        self.calendars =
            (self.on_closed != ClosedTimePolicy::Skip && !calendars.is_empty()).then(|| Arc::new(calendars.clone()));
        self
    }

    /// Whether the schedule can have more than one occurrence.
    pub fn is_periodic(&self) -> bool {
        matches!(self.kind, RecurrenceKind::Every { .. } | RecurrenceKind::Rules(_))
    }

    /// Counts the occurrences at or after `from` and before `to`, stopping at `most`.
    pub fn count_in(&self, from: Timestamp, to: Timestamp, most: u64) -> u64 {
        let occurrences =
            std::iter::successors(self.next_after(from.plus_millis(-1)).at(), |at| self.next_after(*at).at());
        (0..most).zip(occurrences).take_while(|(_, at)| *at < to).count() as u64
    }

    /// Returns the last occurrence at or after `from` and before `to`. Costs about forty searches.
    pub fn latest_in(&self, from: Timestamp, to: Timestamp) -> Option<Timestamp> {
        find_last_occurrence(|after| self.next_after(after), from, to)
    }
}

/// Returns the last occurrence at or after `from` and before `to`, by bisection.
fn find_last_occurrence(
    next_after: impl Fn(Timestamp) -> NextOccurrence,
    from: Timestamp,
    to: Timestamp,
) -> Option<Timestamp> {
    let within = |after: Timestamp| next_after(after).at().filter(|at| *at < to);
    let mut low = from.plus_millis(-1);
    let mut latest = within(low)?;
    let mut high = to;
    // Invariant: an occurrence lies after `low`, and none between `high` and `to`.
    while high.millis_since(low) > 1 {
        let middle = low.plus_millis(high.millis_since(low) / 2);
        match within(middle) {
            Some(at) => (low, latest) = (at.plus_millis(-1).max(middle), at),
            None => high = middle,
        }
    }
    Some(latest)
}

/// Compiles the RRULEs.
fn compile_rules(
    rules: &[String],
    dtstart: Timestamp,
    zone: &Zone,
    dst: DstPolicy,
) -> Result<Vec<Rule>, ScheduleError> {
    if rules.is_empty() {
        return Err(ScheduleError::Missing {
            form: "rrule",
            part: "the rule",
            expected: "at least one, for example FREQ=DAILY;BYHOUR=9;BYMINUTE=0;BYSECOND=0",
        });
    }
    check_size("rrule", "the number of rules", rules.len(), RULES_MAX)?;
    rules.iter().map(|rule| Rule::from_rrule(rule, to_unix_seconds(dtstart), zone, dst)).collect()
}

/// Returns the dates in whole seconds, the resolution of iCalendar.
fn dates_to_seconds(part: &'static str, dates: &[Timestamp]) -> Result<Vec<i64>, ScheduleError> {
    check_size("rrule", part, dates.len(), DATES_MAX)?;
    Ok(dates.iter().map(|date| to_unix_seconds(*date)).collect())
}

/// Returns the first occurrence of a rule set after `after`.
fn next_rule_set_occurrence(set: &RuleSet, after: Timestamp, steps: &mut RemainingSearchSteps) -> NextOccurrence {
    match set.next(to_unix_seconds(after) + 1, steps) {
        Ok(second) => NextOccurrence::At(from_unix_seconds(second)),
        Err(SearchError::End) => NextOccurrence::Exhausted,
        Err(SearchError::Budget { until }) => {
            NextOccurrence::GaveUp { searched_until: from_unix_seconds(until).max(after) }
        }
    }
}

/// Checks an interval and returns it.
fn checked_interval(every_ms: u64) -> Result<i64, ScheduleError> {
    match i64::try_from(every_ms) {
        Ok(ms) if (INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&ms) => Ok(ms),
        _ => Err(ScheduleError::invalid(
            "every",
            "interval",
            &format_duration(every_ms),
            format!(
                "{} to {}, for example 5m",
                format_duration(INTERVAL_MS_MIN.unsigned_abs()),
                format_duration(INTERVAL_MS_MAX.unsigned_abs())
            ),
        )),
    }
}

/// Returns the first instant after `after` that is `anchor` plus a multiple of `every_ms`.
fn next_multiple(every_ms: i64, anchor: Timestamp, after: Timestamp) -> NextOccurrence {
    if after < anchor {
        return NextOccurrence::At(anchor);
    }
    let steps = after.millis_since(anchor) / every_ms + 1;
    match steps.checked_mul(every_ms).and_then(|ms| ms.checked_add(anchor.as_millis())) {
        Some(ms) if ms <= Timestamp::MAX.as_millis() => NextOccurrence::At(Timestamp::from_millis(ms)),
        _ => NextOccurrence::Exhausted,
    }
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
