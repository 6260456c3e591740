//! Computes the run times of a translated schedule, both in this scheduler and in the system from
//! which the schedule was imported.
//!
//! Around clock changes, some systems find different runs depending on when they start to search
//! for the next run. No native schedule can express this behaviour, so this module imitates those
//! searches and reports the runs that differ.

use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::schedule::{
    Recurrence, RepeatedTimePolicy, Schedule, ScheduleError, SkippedTimePolicy, Zones, explain,
    format_instant, from_unix_seconds, to_unix_seconds,
};

use crate::apscheduler::Trigger;
use crate::clock::{self, is_repeated_local_time};
use crate::error::TranslationError;
use crate::fields::{Fields, NativeCron, cron_schedule};

/// Context for reading an expression.
pub struct Context<'a> {
    /// Time zone data.
    pub zones: &'a dyn Zones,
    /// IANA name of the time zone to use if an expression does not specify a zone.
    pub zone: &'a str,
    /// Time of the import. An interval schedule without an anchor is counted from this time.
    pub now: Timestamp,
}

/// The result of parsing an expression by the rules of its dialect.
pub(crate) struct Translation {
    pub(crate) cron: NativeCron,
    /// The policies for times that a clock change skips or repeats.
    pub(crate) clock: (SkippedTimePolicy, RepeatedTimePolicy),
    /// The zone that the expression names, if any.
    pub(crate) zone: Option<String>,
    pub(crate) search: SearchBehavior,
}

/// Describes how the original scheduler searches for a job's next run. In some schedulers, the runs
/// that are found depend on when the search starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SearchBehavior {
    /// The run times are the same no matter when the search starts.
    Fixed,
    /// When the clock is set back, one hour occurs twice. The search finds runs in the second of
    /// these hours only if the search itself starts during that hour.
    SamePass,
    /// If a clock change skips a run's local time, the run starts this many seconds after the
    /// change.
    SecondsAfterGap(i64),
    /// See [`Trigger`].
    Trigger(Box<Trigger>),
}

/// A search gives up after it has rejected this many candidate times in a row. That covers two
/// hours of a schedule that runs every second.
const SKIPPED_RUNS_MAX: usize = 2 * 3600;

/// A schedule of another system.
pub struct Expression {
    /// The equivalent native schedule.
    pub schedule: Schedule,
    /// The schedule in words.
    pub words: String,
    here: Recurrence,
    /// The run times from which the original scheduler picks the next run.
    candidates: Recurrence,
    search: SearchBehavior,
    zone: TimeZone,
}

impl Expression {
    /// Compiles cron expressions of one dialect into a schedule that runs whenever any of them
    /// does.
    pub(crate) fn new(
        parts: &[Translation],
        context: &Context<'_>,
    ) -> Result<Self, TranslationError> {
        let first = parts.first().ok_or(TranslationError::Never)?;
        let zone = first.zone.as_deref().unwrap_or(context.zone);
        if parts.iter().any(|part| part.zone.as_deref().unwrap_or(context.zone) != zone) {
            return Err(TranslationError::Unsupported(
                "its schedules are in different time zones".to_owned(),
            ));
        }
        let written: Vec<_> = parts.iter().map(|part| part.cron.clone()).collect();
        let mut expression = Self::from_schedule(
            cron_schedule(&written, zone, first.clock),
            &Context { zone, ..*context },
        )?;
        expression.search = first.search.clone();
        if first.search == SearchBehavior::SamePass {
            let both_passes =
                cron_schedule(&written, zone, (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both));
            expression.candidates = Recurrence::compile(&both_passes, "", context.zones)
                .map_err(to_translation_error)?;
        }
        Ok(expression)
    }

    /// Compiles a schedule that has the same run times in both systems.
    pub(crate) fn from_schedule(
        schedule: Schedule,
        context: &Context<'_>,
    ) -> Result<Self, TranslationError> {
        let here =
            Recurrence::compile(&schedule, "", context.zones).map_err(to_translation_error)?;
        let words = explain(&schedule, "", context.zones).map_err(to_translation_error)?;
        let zone = context.zones.zone(context.zone).unwrap_or(TimeZone::UTC);
        Ok(Self {
            schedule,
            words,
            candidates: here.clone(),
            here,
            search: SearchBehavior::Fixed,
            zone,
        })
    }

    fn next_in_source(&self, after: Timestamp) -> Option<Timestamp> {
        if let SearchBehavior::Trigger(trigger) = &self.search {
            return trigger.next_after(&self.zone, after);
        }
        let delay = match self.search {
            SearchBehavior::SecondsAfterGap(seconds) => seconds,
            _ => 0,
        };
        let mut at = after.plus_millis(-delay * 1000);
        for _ in 0..SKIPPED_RUNS_MAX {
            at = self.candidates.next_after(at).at()?;
            let is_moved = delay != 0
                && clock::next_forward_clock_change(&self.zone, at)
                    .is_some_and(|gap| gap.at == to_unix_seconds(at));
            let starts = if is_moved { at.plus_millis(delay * 1000) } else { at };
            let is_overlooked = self.search == SearchBehavior::SamePass
                && is_repeated_local_time(&self.zone, at)
                && !is_repeated_local_time(&self.zone, after);
            if starts > after && !is_overlooked {
                return Some(starts);
            }
        }
        None
    }

    /// Returns the next run times after `after`, as this scheduler computes them for the imported
    /// task.
    pub fn next_runs_after_import(&self, after: Timestamp, most: usize) -> Vec<Timestamp> {
        collect_runs(after, most, |after| self.here.next_after(after).at())
    }

    /// Returns the next run times after `after`, as the original scheduler would compute them.
    pub fn next_runs_in_source(&self, after: Timestamp, most: usize) -> Vec<Timestamp> {
        collect_runs(after, most, |after| self.next_in_source(after))
    }

    /// Compares the run times in both systems, starting at `now` and at each of the next clock
    /// changes. Each returned line describes runs that happen in only one of the two systems.
    pub fn differences(&self, now: Timestamp) -> Vec<String> {
        let why = match self.search {
            SearchBehavior::Fixed => return Vec::new(),
            SearchBehavior::SamePass => {
                "it is asked while the clock repeats its times, and finds those of the second pass"
            }
            SearchBehavior::SecondsAfterGap(_) => {
                "it keeps the second of a time that the clock skips"
            }
            SearchBehavior::Trigger(_) => "it loses runs when the clock is set forward",
        };
        let changes = clock::next_offset_changes(&self.zone, now)
            .into_iter()
            .take(COMPARED_CLOCK_CHANGES_MAX);
        let starts = changes.map(|change| from_unix_seconds(change.at - 1));
        let mut told: Vec<String> = Vec::new();
        for start in std::iter::once(now).chain(starts) {
            let here = self.next_runs_after_import(start, COMPARED_RUNS_MAX);
            let there = self.next_runs_in_source(start, COMPARED_RUNS_MAX);
            // Both lists of runs are truncated, so compare them only over the time range that both
            // cover.
            let end = match (here.last(), there.last()) {
                (Some(here), Some(there)) => *here.min(there),
                _ => Timestamp::MAX,
            };
            let only = |one: &[Timestamp], other: &[Timestamp]| {
                let only = one.iter().filter(|at| **at <= end && !other.contains(at));
                only.copied().collect::<Vec<_>>()
            };
            for (place, runs) in [("here", only(&here, &there)), ("there", only(&there, &here))] {
                let Some(first) = runs.first() else { continue };
                let more = match runs.len() {
                    1 => String::new(),
                    many => format!(" and {} more", many - 1),
                };
                let line = format!("runs only {place} at {}{more}: {why}", format_instant(*first));
                if !told.contains(&line) {
                    told.push(line);
                }
            }
        }
        told
    }
}

/// Run times are also compared at upcoming clock changes, such as the start of daylight saving
/// time. This is the maximum number of changes to check. Three changes cover about a year.
const COMPARED_CLOCK_CHANGES_MAX: usize = 3;
/// Number of consecutive run times that are compared between the original scheduler and ours. One
/// comparison starts now, and another starts at each clock change. For a job that runs every
/// minute, one comparison covers more than an hour.
const COMPARED_RUNS_MAX: usize = 100;

pub(crate) fn collect_runs(
    after: Timestamp,
    most: usize,
    next: impl Fn(Timestamp) -> Option<Timestamp>,
) -> Vec<Timestamp> {
    std::iter::successors(next(after), |at| next(*at)).take(most).collect()
}

fn to_translation_error(error: ScheduleError) -> TranslationError {
    match error {
        ScheduleError::Impossible { .. } => TranslationError::Never,
        error => TranslationError::Unsupported(error.to_string()),
    }
}

impl Fields {
    /// Converts these fields into a `Translation`. `clock` holds the policies for times that a
    /// clock change skips or repeats.
    pub(crate) fn to_translation(
        &self,
        clock: (SkippedTimePolicy, RepeatedTimePolicy),
    ) -> Result<Translation, TranslationError> {
        Ok(Translation {
            cron: self.to_native_cron()?,
            clock,
            zone: None,
            search: SearchBehavior::Fixed,
        })
    }
}
