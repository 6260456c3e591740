//! Expands a recurring event into its occurrences. The work is limited, because a small file can
//! describe billions of occurrences.
//!
//! A *series* is all occurrences of one event: the first at DTSTART, and further ones from its
//! recurrence rules (RRULE) and listed dates (RDATE). Each rule is compiled into one of our own
//! schedules, which `core` then searches. `core` counts the work of a search in *steps*. All rules
//! of a file draw on one [`StepBudget`], and the file is rejected when that is used up.

use std::cell::Cell;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::schedule::{
    Calendars, DstPolicy, NextOccurrence, Occurrences, Recurrence, RepeatedTimePolicy, Schedule,
    ScheduleError, SkippedTimePolicy, Zones,
};

use super::line::{DateOrTime, DateOrTimeKind, Line, LineError};
use crate::clock::from_jiff;
use crate::expression::NO_HASH_KEY;

pub(super) const DAY_MS: i64 = 86_400_000;

/// Maximum number of event occurrences in an iCalendar file. A stored calendar holds far fewer
/// entries, but the import merges overlapping occurrences into one entry.
pub(super) const EVENT_OCCURRENCES_MAX: usize = 100_000;

/// Number of steps taken from the file's `StepBudget` for compiling one recurrence rule.
const STEPS_CHARGED_PER_RULE: u64 = 1_000;

/// Number of steps taken from the file's `StepBudget` if the search for a rule's occurrences finds
/// nothing. It equals the step limit of one search.
const FAILED_SEARCH_STEPS: u64 = 100_000;

/// Stands in for the name of a series' zone in a schedule. A zone that the file defines itself has
/// no IANA name, so [`FixedZoneLookup`] supplies the zone, whatever the name is.
const PLACEHOLDER_ZONE_NAME: &str = "event";

/// An error while reading a calendar file. It affects either one event or the whole file.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The event is left out.
    Event(LineError),
    /// The file is rejected.
    File(LineError),
}

impl From<LineError> for Failure {
    fn from(error: LineError) -> Self {
        Failure::Event(error)
    }
}

/// The first occurrence of an event, and the zone in which it repeats.
#[derive(Clone, Debug)]
pub(super) struct Series {
    pub(super) first: Timestamp,
    /// The time zone in which the event repeats. All-day events use UTC, and represent each day by
    /// its midnight in UTC.
    pub(super) zone: TimeZone,
    /// Whether the event lasts whole days, and so has no time of day.
    pub(super) is_day: bool,
}

impl Series {
    /// Returns the local time of an instant in the zone of the series.
    pub(super) fn to_local(&self, at: Timestamp) -> DateTime {
        self.zone.to_datetime(to_jiff_timestamp(at))
    }

    /// Converts a date or time to an instant. A local time is interpreted in the time zone of this
    /// event series. Returns `None` if the year is outside the supported range.
    pub(super) fn to_instant(&self, moment: DateOrTime) -> Option<Timestamp> {
        if self.is_day {
            let midnight = moment.local.date().to_datetime(Time::midnight());
            return local_to_instant(midnight, &TimeZone::UTC);
        }

        match moment.form {
            DateOrTimeKind::Utc => local_to_instant(moment.local, &TimeZone::UTC),
            DateOrTimeKind::Day | DateOrTimeKind::Local => {
                local_to_instant(moment.local, &self.zone)
            }
        }
    }
}

/// Converts a local time to an instant as in RFC 5545: a time that a clock change skips moves
/// forward by the length of the gap. For a time that occurs twice, the earlier instant is used.
pub(super) fn local_to_instant(local: DateTime, zone: &TimeZone) -> Option<Timestamp> {
    zone.to_timestamp(local).ok().map(from_jiff)
}

/// Converts an instant to a jiff timestamp. jiff's range ends slightly earlier than ours, so a
/// later instant becomes jiff's maximum.
pub(super) fn to_jiff_timestamp(at: Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(at.as_millis()).unwrap_or(jiff::Timestamp::MAX)
}

/// A function that parses a date or time in a line, such as an RDATE or UNTIL value.
pub(super) type InstantParser<'a> = dyn Fn(&Line, &str) -> Result<Timestamp, Failure> + 'a;

/// A recurrence rule. COUNT and UNTIL are stored apart from the other parts, because files combine
/// them in ways that our schedule parser would reject.
struct Rule {
    /// The parts other than COUNT and UNTIL, such as `FREQ=WEEKLY`.
    parts: Vec<String>,
    count: Option<u64>,
    /// The value of UNTIL, or `Timestamp::MAX` if the rule has none.
    until: Timestamp,
}

impl Rule {
    /// Parses an RRULE line. Parts whose names start with `X-` are ignored.
    fn read(line: &Line, parse_instant: &InstantParser<'_>) -> Result<Self, Failure> {
        let mut rule = Self { parts: Vec::new(), count: None, until: Timestamp::MAX };
        for part in line.value.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match name.trim().to_ascii_uppercase().as_str() {
                name if name.starts_with("X-") => {}
                "UNTIL" => rule.until = parse_instant(line, value)?,
                "COUNT" => rule.count = parse_count(line, value)?,
                _ => rule.parts.push(part.to_owned()),
            }
        }
        Ok(rule)
    }
}

/// Parses the value of COUNT. Returns `None` if it is not positive, because some programs write -1
/// for a rule without an end.
fn parse_count(line: &Line, value: &str) -> Result<Option<u64>, LineError> {
    let Ok(count) = value.trim().parse::<i64>() else {
        let message = format!("COUNT {value:?} is not a number; expected for example 10");
        return Err(line.error_at_line(message));
    };
    Ok(u64::try_from(count).ok().filter(|count| *count > 0))
}

/// A time zone lookup that ignores the requested name, and always returns the event's zone.
struct FixedZoneLookup(TimeZone);

impl Zones for FixedZoneLookup {
    fn zone(&self, _: &str) -> Option<TimeZone> {
        Some(self.0.clone())
    }
}

/// The number of search steps that the recurrence rules of a file may still use in total.
pub(super) struct StepBudget(Cell<u64>);

impl StepBudget {
    pub(super) fn new(steps: u64) -> Self {
        Self(Cell::new(steps))
    }

    /// Subtracts `steps` from the budget.
    ///
    /// # Errors
    /// Rejects the whole file if too few steps are left.
    pub(super) fn spend(&self, line: &Line, steps: u64) -> Result<(), Failure> {
        let Some(steps_left) = self.0.get().checked_sub(steps) else {
            let message = "and the recurring events before it take too long to evaluate; split \
                           the file into several calendars";
            return Err(Failure::File(line.error_at_line(message)));
        };

        self.0.set(steps_left);
        Ok(())
    }

    /// Returns the start times of a recurring event, in no particular order. The result has the
    /// first occurrence, the times that `rules` produce in `from..=until`, and the RDATE values in
    /// `dates`. RDATE values that are periods (`START/END`) are left out.
    pub(super) fn expand_series(
        &self,
        series: &Series,
        rules: &[Line],
        dates: &[Line],
        parse_instant: &InstantParser<'_>,
        from: Timestamp,
        until: Timestamp,
    ) -> Result<Vec<Timestamp>, Failure> {
        let mut times = Vec::new();

        // DTSTART normally counts as the first occurrence. But if all rules end before DTSTART,
        // drop that occurrence too, as other calendar programs do.
        let mut includes_first = rules.is_empty();
        for line in rules {
            let rule = Rule::read(line, parse_instant)?;
            if rule.until >= series.first {
                includes_first = true;
            }
            if rule.until >= series.first.max(from) {
                self.expand_rule(line, &rule, series, from, until, &mut times)?;
            }
        }
        if includes_first {
            times.push(series.first);
        }

        for line in dates {
            for item in line.items().filter(|item| !item.contains('/')) {
                times.push(parse_instant(line, item)?);
            }
        }
        Ok(times)
    }

    /// Appends the times that `rule` produces in `from..=until` to `times`, and charges the search
    /// to the budget.
    fn expand_rule(
        &self,
        line: &Line,
        rule: &Rule,
        series: &Series,
        from: Timestamp,
        until: Timestamp,
        times: &mut Vec<Timestamp>,
    ) -> Result<(), Failure> {
        let recurrence = self.compile_rule(line, rule, series)?;
        let calendars = Calendars::default();
        let mut occurrences = Occurrences::new(&recurrence, &calendars);
        occurrences.set_end(until.min(rule.until));

        // Repeat the search for the first occurrence, so that its steps are charged to the budget.
        // `Recurrence::compile` did the same search without counting steps.
        occurrences.next_after(series.first.plus_millis(-1));

        // If the rule has a COUNT, start at the first occurrence, because past occurrences count
        // towards it.
        let start = match rule.count {
            Some(_) => series.first,
            None => series.first.max(from),
        };

        // `next_after` excludes its argument, so begin just before `start`.
        let mut after = start.plus_millis(-1);
        let mut steps_charged = 0;
        for _ in 0..rule.count.unwrap_or(u64::MAX) {
            let next = occurrences.next_after(after);
            let steps_taken = occurrences.steps_taken();
            self.spend(line, u64::from(steps_taken - steps_charged))?;
            steps_charged = steps_taken;

            after = match next {
                NextOccurrence::At(at) => at,
                NextOccurrence::Exhausted => break,
                NextOccurrence::GaveUp { searched_until } => {
                    let message = format!("takes too long to evaluate after {searched_until}");
                    return Err(line.error_at_line(message).into());
                }
            };

            if after >= from {
                times.push(after);
            }
            if times.len() > EVENT_OCCURRENCES_MAX {
                return Err(too_many_times_error(line));
            }
        }
        Ok(())
    }

    /// Compiles a rule in the zone of its series, and charges that work to the budget.
    fn compile_rule(
        &self,
        line: &Line,
        rule: &Rule,
        series: &Series,
    ) -> Result<Recurrence, Failure> {
        self.spend(line, STEPS_CHARGED_PER_RULE)?;

        let schedule = Schedule::Rrule {
            rules: vec![rule.parts.join(";")],
            dtstart: series.first,
            rdates: Vec::new(),
            exdates: Vec::new(),
            zone: PLACEHOLDER_ZONE_NAME.to_owned(),
            // Treat clock changes as RFC 5545 and `local_to_instant` do.
            dst: DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::First),
        };
        let zones = FixedZoneLookup(series.zone.clone());

        match Recurrence::compile(&schedule, NO_HASH_KEY, &zones) {
            Ok(recurrence) => Ok(recurrence),
            Err(error) => {
                // Compiling searches for the first occurrence. These errors mean that the search
                // found none, and they do not say how many steps it took.
                let has_searched = matches!(
                    error,
                    ScheduleError::Impossible { .. } | ScheduleError::TooCostly { .. }
                );
                if has_searched {
                    self.spend(line, FAILED_SEARCH_STEPS)?;
                }

                let message = error.to_string();
                Err(line.error_at_line(message.trim_start_matches("rrule: ")).into())
            }
        }
    }
}

/// Returns the error that rejects a file with too many occurrences.
pub(super) fn too_many_times_error(line: &Line) -> Failure {
    let message = format!(
        "leads to more than {EVENT_OCCURRENCES_MAX} times; choose fewer events, or an earlier end"
    );
    Failure::File(line.error_at_line(message))
}

/// Returns the UTC day that contains `at`, in days since 1970-01-01.
pub(super) fn epoch_day(at: Timestamp) -> i32 {
    // The day number always fits in an `i32`, because timestamps lie in the years 1 to 9999.
    i32::try_from(at.as_millis().div_euclid(DAY_MS)).unwrap_or(i32::MAX)
}
