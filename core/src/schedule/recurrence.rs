//! Compiles a schedule and searches for its occurrences.
//!
//! The time of an occurrence is computed in four stages. Each function calls the one before it:
//!
//! 1. `next_unadjusted_after` finds the time that the schedule itself gives.
//! 2. `next_on_open_day_after` moves that time to another day if a calendar is closed then, and the
//!    task asks for such moves. The result is the *nominal* time.
//! 3. `next_jittered_after` adds the *jitter*, a pseudo-random delay that keeps tasks with the same
//!    schedule from starting together. It is a hash, so every search finds the same delay.
//! 4. `search` drops the times outside the task's bounds `not_before` and `until`.
//!
//! Stages 2 and 3 can delay an occurrence past the time at which a search begins, so both also look
//! back before that time. Neither changes the order of the occurrences.

use std::sync::Arc;

use super::civil::{DAY_S, from_unix_seconds, to_unix_seconds};
use super::closed::Calendars;
use super::cron::Cron;
use super::dst::DstPolicy;
use super::duration::format_duration;
use super::error::{ScheduleError, check_size};
use super::open_days::{Direction, OpenDayFinder};
use super::rule::{Rule, RuleSet};
use super::search::{SearchError, SearchStepBudget};
use super::spec::{Bounds, ClosedTimePolicy, Jitter, Schedule};
use super::zone::{Zone, Zones};
use crate::hash::splitmix64_finalize;
use crate::time::Timestamp;

/// Shortest allowed interval for `every`. With a shorter interval, starting a run would take longer
/// than the interval itself.
const INTERVAL_MS_MIN: i64 = 10;

/// Maximum number of RRULEs in a schedule, because each search evaluates all of them.
const RULES_MAX: usize = 16;

/// Maximum number of RDATEs in a schedule. The same limit applies separately to EXDATEs.
const DATES_MAX: usize = 4096;

/// Longest interval of `every`: a hundred years.
const INTERVAL_MS_MAX: i64 = 100 * 366 * 86_400_000;

/// Number of occurrences that are checked for whether two of them fall on the same day. Checking
/// one day is not enough, because a rule can have different times on different weekdays. This
/// number covers two weeks of a daily schedule.
const SAME_DAY_CHECK_OCCURRENCES: usize = 14;

/// The increment constant of SplitMix64.
const SPLITMIX64_INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// The result of a search for an occurrence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextOccurrence {
    /// The occurrence.
    At(Timestamp),
    /// There are no more occurrences.
    Exhausted,
    /// The search reached its step limit without finding an occurrence. This does not mean that the
    /// schedule has ended: the caller must search again later and raise an alarm.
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
    pub(super) kind: RecurrenceKind,
    /// Earliest time of an occurrence, or `Timestamp::MIN` if there is no such bound.
    pub(super) not_before: Timestamp,
    /// Latest time of an occurrence, or `Timestamp::MAX` if there is no such bound.
    pub(super) until: Timestamp,
    pub(super) jitter: Option<Jitter>,
    pub(super) on_closed: ClosedTimePolicy,
    /// Calendars that move occurrences: an occurrence on a closed day moves to an open day. `None`
    /// if occurrences are never moved.
    calendars: Option<Arc<Calendars>>,
}

#[derive(Clone, Debug)]
pub(super) enum RecurrenceKind {
    /// Occurs once, `delay_ms` after the task is accepted.
    AfterAcceptance { delay_ms: u64 },
    /// Once.
    Once(Timestamp),
    /// At a fixed interval of absolute time, counted from `anchor`.
    Every { every_ms: i64, anchor: Timestamp },
    /// Cron or RRULE rules. They are in an `Arc`, so that clones are cheap.
    Rules(Arc<RuleSet>),
    /// Has no times of its own: the task runs when it is triggered, or after upstream tasks.
    Manual,
}

impl Recurrence {
    /// Compiles and validates a schedule.
    ///
    /// The value of `H` in a cron expression is derived from a hash of `hash_key`. Other schedules
    /// ignore the key. For a task, [`compile_schedule`](crate::task::compile_schedule) passes its
    /// name, or the text of its schedule if it has no name.
    ///
    /// # Errors
    ///
    /// Fails if the schedule is malformed, exceeds a limit, names an unknown zone, or never occurs.
    pub fn compile(
        schedule: &Schedule,
        hash_key: &str,
        zones: &dyn Zones,
    ) -> Result<Self, ScheduleError> {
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
                compile_cron(expr, hash_key, zone, *dst)?
            }
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } => {
                let zone = Zone::find(zone, zones)?;
                let rules = compile_rules(rules, *dtstart, &zone, *dst)?;
                let rdates = dates_to_seconds("RDATE", rdates)?;
                let exdates = dates_to_seconds("EXDATE", exdates)?;
                RecurrenceKind::Rules(Arc::new(RuleSet { rules, rdates, exdates, zone, dst: *dst }))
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

    /// Applies a task's bounds, such as its start, end and jitter. The bounds affect only recurring
    /// schedules, because a one-shot schedule already specifies its exact time.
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
    pub(super) fn search(&self, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let after = after.max(self.not_before.plus_millis(-1));
        let next = match self.jitter {
            None => self.next_on_open_day_after(after, budget),
            Some(jitter) => self.next_jittered_after(jitter, after, budget),
        };

        match next {
            NextOccurrence::At(at) if at > self.until => NextOccurrence::Exhausted,
            NextOccurrence::GaveUp { searched_until } if searched_until >= self.until => {
                NextOccurrence::Exhausted
            }
            next => next,
        }
    }

    /// Returns the first run time that is later than `after` once jitter has been added. This
    /// includes an occurrence that is scheduled before `after` but delayed past it by jitter.
    fn next_jittered_after(
        &self,
        jitter: Jitter,
        after: Timestamp,
        budget: &SearchStepBudget,
    ) -> NextOccurrence {
        let next_nominal = |after| self.next_on_open_day_after(after, budget);

        // Try the last occurrence up to `after` that is recent enough to be delayed past it.
        let jitter_ms = i64::try_from(jitter.ms).unwrap_or(i64::MAX);
        let from = after.plus_millis(1 - jitter_ms);
        if let Some(previous) = find_last_occurrence(next_nominal, from, after.plus_millis(1)) {
            let at = self.apply_jitter(jitter, previous, budget);
            if at > after {
                return NextOccurrence::At(at);
            }
        }

        match self.next_on_open_day_after(after, budget) {
            NextOccurrence::At(at) => NextOccurrence::At(self.apply_jitter(jitter, at, budget)),
            next => next,
        }
    }

    /// Delays the occurrence at `nominal` by its jitter, but never as far as the next occurrence.
    fn apply_jitter(
        &self,
        jitter: Jitter,
        nominal: Timestamp,
        budget: &SearchStepBudget,
    ) -> Timestamp {
        let delay_limit_ms = match self.next_on_open_day_after(nominal, budget) {
            NextOccurrence::At(next) => jitter.ms.min(next.millis_since(nominal).unsigned_abs()),
            NextOccurrence::Exhausted | NextOccurrence::GaveUp { .. } => jitter.ms,
        };

        // Add the increment before mixing, because the mixer maps an input of 0 to 0.
        let input = jitter.seed ^ nominal.as_millis().unsigned_abs();
        let hash = splitmix64_finalize(input.wrapping_add(SPLITMIX64_INCREMENT));
        nominal.later_by(hash % delay_limit_ms.max(1))
    }

    /// Returns the first occurrence strictly after `after`, moved to an open day if necessary.
    pub(super) fn next_on_open_day_after(
        &self,
        after: Timestamp,
        budget: &SearchStepBudget,
    ) -> NextOccurrence {
        let (Some(calendars), RecurrenceKind::Rules(set)) = (&self.calendars, &self.kind) else {
            return self.next_unadjusted_after(after, budget);
        };

        let days = OpenDayFinder { zone: &set.zone, dst: set.dst, calendars };
        let moves_earlier = self.on_closed == ClosedTimePolicy::Before;
        let direction = if moves_earlier { Direction::Backwards } else { Direction::Forwards };

        // The policy may postpone occurrences to the next open day. An occurrence that was
        // scheduled earlier than the time `after` can then end up later than that time. To find it,
        // move the start of the search back past any adjacent closed days.
        let mut from = if moves_earlier { after } else { days.search_start(after) };
        loop {
            let next = self.next_unadjusted_after(from, budget);
            let NextOccurrence::At(nominal) = next else { return next };

            let moved_to = days.nearest_open(nominal, direction);
            if moved_to > after {
                return NextOccurrence::At(moved_to);
            }
            from = nominal;
        }
    }

    /// Returns why occurrences of this schedule cannot move to open days, or `None` if they can.
    /// Moving keeps their order only if there is at most one per day, which is tested on the first
    /// few occurrences after `from`.
    pub(super) fn reason_cannot_move_to_open_day(&self, from: Timestamp) -> Option<&'static str> {
        let RecurrenceKind::Rules(set) = &self.kind else {
            return Some("requires occurrences at a time of day, not an interval");
        };

        let budget = SearchStepBudget::for_single_query();
        let mut next = self.next_unadjusted_after(from, &budget);
        let mut previous_day = None;
        for _ in 0..SAME_DAY_CHECK_OCCURRENCES {
            let NextOccurrence::At(at) = next else { break };
            let day = set.zone.to_local(to_unix_seconds(at)).div_euclid(DAY_S);
            if previous_day == Some(day) {
                return Some("requires at most one occurrence a day");
            }

            previous_day = Some(day);
            next = self.next_unadjusted_after(at, &budget);
        }
        None
    }

    /// Returns the first occurrence strictly after `after`, without applying jitter or calendars.
    fn next_unadjusted_after(&self, after: Timestamp, budget: &SearchStepBudget) -> NextOccurrence {
        let Some(mut steps) = budget.steps_for_next_search() else {
            return NextOccurrence::GaveUp { searched_until: after };
        };

        match &self.kind {
            RecurrenceKind::AfterAcceptance { .. } | RecurrenceKind::Manual => {
                NextOccurrence::Exhausted
            }
            RecurrenceKind::Once(at) if *at > after => NextOccurrence::At(*at),
            RecurrenceKind::Once(_) => NextOccurrence::Exhausted,
            RecurrenceKind::Every { every_ms, anchor } => {
                // The division takes no steps, but `spend` still charges the fixed cost of a
                // search.
                budget.spend(0);
                next_multiple(*every_ms, *anchor, after)
            }
            RecurrenceKind::Rules(set) => {
                let granted_steps = steps.remaining();
                let next = set.next(to_unix_seconds(after) + 1, &mut steps);
                budget.spend(granted_steps - steps.remaining());

                match next {
                    Ok(second) => NextOccurrence::At(from_unix_seconds(second)),
                    Err(SearchError::End) => NextOccurrence::Exhausted,
                    Err(SearchError::Budget { until }) => NextOccurrence::GaveUp {
                        searched_until: from_unix_seconds(until).max(after),
                    },
                }
            }
        }
    }

    /// Returns the first occurrence at or after `from`, which is the time at which the task was
    /// accepted.
    ///
    /// For [`Schedule::Now`], the result is `from`. For [`Schedule::In`], it is `from` plus the
    /// delay. For [`Schedule::At`], it is the scheduled time, even if that time has passed. The
    /// caller decides whether to accept such a late one-shot task.
    pub fn first_from(&self, from: Timestamp) -> NextOccurrence {
        match &self.kind {
            RecurrenceKind::AfterAcceptance { delay_ms } => {
                NextOccurrence::At(from.later_by(*delay_ms))
            }
            RecurrenceKind::Once(at) => NextOccurrence::At(*at),
            RecurrenceKind::Every { .. } | RecurrenceKind::Rules(_) | RecurrenceKind::Manual => {
                self.next_after(from.plus_millis(-1))
            }
        }
    }

    /// Attaches the task's calendars, so that searches move occurrences from closed days to open
    /// days. Has no effect unless the task's `on_closed` policy says to move occurrences.
    #[must_use]
    pub(crate) fn with_calendars(mut self, calendars: &Calendars) -> Self {
        let moves_occurrences = self.on_closed != ClosedTimePolicy::Skip && !calendars.is_empty();
        self.calendars = if moves_occurrences { Some(Arc::new(calendars.clone())) } else { None };
        self
    }

    /// Whether the schedule can have more than one occurrence.
    pub fn is_periodic(&self) -> bool {
        matches!(self.kind, RecurrenceKind::Every { .. } | RecurrenceKind::Rules(_))
    }

    /// Returns the last occurrence at or after `from` and before `to`. The search uses bisection,
    /// and calls `next_after` about forty times.
    pub fn latest_in(&self, from: Timestamp, to: Timestamp) -> Option<Timestamp> {
        find_last_occurrence(|after| self.next_after(after), from, to)
    }
}

/// Returns the last occurrence at or after `from` and before `to`, by bisection.
pub(super) fn find_last_occurrence(
    next_after: impl Fn(Timestamp) -> NextOccurrence,
    from: Timestamp,
    to: Timestamp,
) -> Option<Timestamp> {
    let next_in_range = |after: Timestamp| next_after(after).at().filter(|at| *at < to);
    let mut low = from.plus_millis(-1);
    let mut latest = next_in_range(low)?;
    let mut high = to;

    // Invariant: there is an occurrence after `low`, and there is no occurrence between `high` and
    // `to`.
    while high.millis_since(low) > 1 {
        let middle = low.plus_millis(high.millis_since(low) / 2);
        match next_in_range(middle) {
            Some(at) => {
                low = at.plus_millis(-1).max(middle);
                latest = at;
            }
            None => high = middle,
        }
    }
    Some(latest)
}

/// Compiles one or more cron expressions, or an `@every` interval.
fn compile_cron(
    text: &str,
    hash_key: &str,
    zone: Zone,
    dst: DstPolicy,
) -> Result<RecurrenceKind, ScheduleError> {
    match Cron::parse(text, hash_key)? {
        Cron::Every(every_ms) => {
            let every_ms = checked_interval(every_ms)?;
            Ok(RecurrenceKind::Every { every_ms, anchor: Timestamp::EPOCH })
        }
        Cron::Fields(expressions) => {
            let rules =
                expressions.into_iter().map(|fields| Rule::from_cron(fields, &zone, dst)).collect();
            let set = RuleSet { rules, rdates: Vec::new(), exdates: Vec::new(), zone, dst };
            Ok(RecurrenceKind::Rules(Arc::new(set)))
        }
    }
}

/// Compiles the RRULEs.
fn compile_rules(
    rules: &[String],
    dtstart: Timestamp,
    zone: &Zone,
    dst: DstPolicy,
) -> Result<Vec<Rule>, ScheduleError> {
    if rules.is_empty() {
        let expected = "at least one, for example FREQ=DAILY;BYHOUR=9;BYMINUTE=0;BYSECOND=0";
        return Err(ScheduleError::Invalid(format!(
            "rrule: the rule is missing: expected {expected}"
        )));
    }
    check_size("rrule", "the number of rules", rules.len(), RULES_MAX)?;

    let begin = to_unix_seconds(dtstart);
    rules.iter().map(|rule| Rule::from_rrule(rule, begin, zone, dst)).collect()
}

/// Returns the dates in whole seconds, the resolution of iCalendar, sorted and without duplicates.
fn dates_to_seconds(part: &'static str, dates: &[Timestamp]) -> Result<Vec<i64>, ScheduleError> {
    check_size("rrule", part, dates.len(), DATES_MAX)?;

    let mut seconds: Vec<i64> = dates.iter().copied().map(to_unix_seconds).collect();
    seconds.sort_unstable();
    seconds.dedup();
    Ok(seconds)
}

/// Checks an interval and returns it.
fn checked_interval(every_ms: u64) -> Result<i64, ScheduleError> {
    if let Ok(ms) = i64::try_from(every_ms)
        && (INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&ms)
    {
        return Ok(ms);
    }

    let shortest = format_duration(INTERVAL_MS_MIN.unsigned_abs());
    let longest = format_duration(INTERVAL_MS_MAX.unsigned_abs());
    let expected = format!("{shortest} to {longest}, for example 5m");
    Err(ScheduleError::invalid("every", "interval", &format_duration(every_ms), expected))
}

/// Returns the first instant after `after` that is `anchor` plus a multiple of `every_ms`.
fn next_multiple(every_ms: i64, anchor: Timestamp, after: Timestamp) -> NextOccurrence {
    if after < anchor {
        return NextOccurrence::At(anchor);
    }

    let intervals = after.millis_since(anchor) / every_ms + 1;
    let next_ms = intervals.checked_mul(every_ms).and_then(|ms| ms.checked_add(anchor.as_millis()));
    match next_ms {
        Some(ms) if ms <= Timestamp::MAX.as_millis() => {
            NextOccurrence::At(Timestamp::from_millis(ms))
        }
        _ => NextOccurrence::Exhausted,
    }
}
