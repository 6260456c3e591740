//! Computes the run times of a translated schedule, both in this scheduler and in the system from which the schedule was imported.
//!
//! Around clock changes, some systems find different runs depending on when they start to search for the next run. No native schedule can
//! express this behaviour, so this module imitates those searches and reports the runs that differ.

use crate::apscheduler::Trigger;
use crate::clock::{self, is_repeated_local_time};
use crate::error::TranslationError;
use crate::fields::{Fields, NativeCron, cron_schedule};
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::schedule::{
    Recurrence, RepeatedTimePolicy, Schedule, ScheduleError, SkippedTimePolicy, Zones, explain, format_instant,
    from_unix_seconds, to_unix_seconds,
};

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
    pub(crate) form: ScheduleForm,
    /// The zone that the expression names, if any.
    pub(crate) zone: Option<String>,
    pub(crate) search: SearchBehavior,
    /// The importer imitates how the source system searches for the next run. These cron expressions supply the candidate times for that
    /// search. If the list is empty, the candidates come from `form`.
    pub(crate) pool: Vec<NativeCron>,
}

pub(crate) enum ScheduleForm {
    /// Cron expressions, with their policies for clock changes.
    Cron(Vec<NativeCron>, (SkippedTimePolicy, RepeatedTimePolicy)),
    /// A schedule that is not a cron expression.
    Other(Schedule),
}

/// Describes how the original scheduler searches for a job's next run. In some schedulers, the runs that are found depend on when the
/// search starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SearchBehavior {
    /// The run times are the same no matter when the search starts.
    Fixed,
    /// When the clock is set back, one hour occurs twice. The search finds runs in the second of these hours only if the search itself
    /// starts during that hour.
    SamePass,
    /// If a clock change skips a run's local time, the run starts this many seconds after the change.
    SecondsAfterGap(i64),
    /// See [`Trigger`].
    Trigger(Box<Trigger>),
}

/// A search gives up after it has rejected this many candidate times in a row. That covers two hours of a schedule that runs every second.
const SKIPPED_RUNS_MAX: usize = 2 * 3600;

/// A schedule, evaluated by the rules of the system that it is imported from.
struct SourceSchedule {
    search: SearchBehavior,
    zone: TimeZone,
    /// The candidate run times from which the original scheduler picks the next run.
    runs: Recurrence,
}

impl SourceSchedule {
    fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        if let SearchBehavior::Trigger(trigger) = &self.search {
            return trigger.next_after(&self.zone, after);
        }
        let delay = match self.search {
            SearchBehavior::SecondsAfterGap(seconds) => seconds,
            _ => 0,
        };
        let mut at = after.plus_millis(-delay * 1000);
        for _ in 0..SKIPPED_RUNS_MAX {
            at = self.runs.next_after(at).at()?;
            let is_moved = delay != 0
                && clock::next_forward_clock_change(&self.zone, at).is_some_and(|gap| gap.at == to_unix_seconds(at));
            let starts = if is_moved { at.plus_millis(delay * 1000) } else { at };
            if starts > after && self.accepts(after, at) {
                return Some(starts);
            }
        }
        None
    }

    fn accepts(&self, after: Timestamp, at: Timestamp) -> bool {
        self.search != SearchBehavior::SamePass
            || !is_repeated_local_time(&self.zone, at)
            || is_repeated_local_time(&self.zone, after)
    }
}

/// A schedule of another system.
pub struct Expression {
    /// The equivalent native schedule.
    pub schedule: Schedule,
    /// The schedule in words.
    pub words: String,
    here: Recurrence,
    there: Vec<SourceSchedule>,
}

impl Expression {
    /// Compiles several schedules into one, which runs whenever any of them does.
    pub(crate) fn new(parts: Vec<Translation>, context: &Context<'_>) -> Result<Self, TranslationError> {
        let name = |part: &Translation| part.zone.clone().unwrap_or_else(|| context.zone.to_owned());
        let zone = parts.first().map_or_else(|| context.zone.to_owned(), name);
        if parts.iter().any(|part| name(part) != zone) {
            return Err(TranslationError::Unsupported("its schedules are in different time zones".to_owned()));
        }
        let mut written = Vec::new();
        let mut clock = None;
        let mut other = None;
        for part in &parts {
            match &part.form {
                ScheduleForm::Cron(more, treats) => {
                    written.extend(more.iter().cloned());
                    clock = Some(*treats);
                }
                ScheduleForm::Other(schedule) => other = Some(schedule.clone()),
            }
        }
        let schedule = match (other, clock) {
            (Some(schedule), None) if parts.len() == 1 => schedule,
            (None, Some(clock)) => cron_schedule(&written, &zone, clock),
            _ => {
                let what = "its schedules are of different kinds, which a task cannot have together";
                return Err(TranslationError::Unsupported(what.to_owned()));
            }
        };
        let here = compile_schedule(&schedule, context.zones)?;
        let words =
            explain(&schedule, "", context.zones).map_err(|error| TranslationError::Unsupported(error.to_string()))?;
        let time_zone = context.zones.zone(&zone);
        let there = parts.into_iter().map(|part| {
            let runs = match &part.form {
                _ if !part.pool.is_empty() => {
                    cron_schedule(&part.pool, &zone, (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both))
                }
                ScheduleForm::Cron(written, clock) => cron_schedule(written, &zone, *clock),
                ScheduleForm::Other(schedule) => schedule.clone(),
            };
            let runs = compile_schedule(&runs, context.zones)?;
            Ok(SourceSchedule { search: part.search, zone: time_zone.clone().unwrap_or(TimeZone::UTC), runs })
        });
        Ok(Self { there: there.collect::<Result<_, _>>()?, schedule, words, here })
    }

    /// Returns the next run times after `after`, as this scheduler computes them for the imported task.
    pub fn next_runs_after_import(&self, after: Timestamp, most: usize) -> Vec<Timestamp> {
        collect_runs(after, most, |after| self.here.next_after(after).at())
    }

    /// Returns the next run times after `after`, as the original scheduler would compute them.
    pub fn next_runs_in_source(&self, after: Timestamp, most: usize) -> Vec<Timestamp> {
        collect_runs(after, most, |after| self.there.iter().filter_map(|there| there.next_after(after)).min())
    }

    /// Compares the run times in both systems, starting at `now` and at each of the next clock changes. Each returned line describes runs
    /// that happen in only one of the two systems.
    pub fn differences(&self, now: Timestamp) -> Vec<String> {
        let Some(there) = self.there.iter().find(|there| there.search != SearchBehavior::Fixed) else {
            return Vec::new();
        };
        let why = match there.search {
            SearchBehavior::Fixed => "",
            SearchBehavior::SamePass => {
                "it is asked while the clock repeats its times, and finds those of the second pass"
            }
            SearchBehavior::SecondsAfterGap(_) => "it keeps the second of a time that the clock skips",
            SearchBehavior::Trigger(_) => "it loses runs when the clock is set forward",
        };
        let changes = clock::next_offset_changes(&there.zone, now).into_iter().take(COMPARED_CLOCK_CHANGES_MAX);
        let starts = changes.map(|change| from_unix_seconds(change.at - 1));
        let mut told: Vec<String> = Vec::new();
        for start in std::iter::once(now).chain(starts) {
            let (here, there) = (
                self.next_runs_after_import(start, COMPARED_RUNS_MAX),
                self.next_runs_in_source(start, COMPARED_RUNS_MAX),
            );
            // Both lists of runs are truncated, so compare them only over the time range that both cover.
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

/// Run times are also compared at upcoming clock changes, such as the start of daylight saving time. This is the maximum number of changes
/// to check. Three changes cover about a year.
const COMPARED_CLOCK_CHANGES_MAX: usize = 3;
/// Number of consecutive run times that are compared between the original scheduler and ours. One comparison starts now, and another starts
/// at each clock change. For a job that runs every minute, one comparison covers more than an hour.
const COMPARED_RUNS_MAX: usize = 100;

pub(crate) fn collect_runs(
    after: Timestamp,
    most: usize,
    next: impl Fn(Timestamp) -> Option<Timestamp>,
) -> Vec<Timestamp> {
    std::iter::successors(next(after), |at| next(*at)).take(most).collect()
}

fn compile_schedule(schedule: &Schedule, zones: &dyn Zones) -> Result<Recurrence, TranslationError> {
    Recurrence::compile(schedule, "", zones).map_err(|error| match error {
        ScheduleError::Impossible { .. } => TranslationError::Never,
        error => TranslationError::Unsupported(error.to_string()),
    })
}

impl From<ScheduleForm> for Translation {
    fn from(form: ScheduleForm) -> Self {
        Self { form, zone: None, search: SearchBehavior::Fixed, pool: Vec::new() }
    }
}

/// Returns the translation of a schedule that is not a cron expression.
pub(crate) fn non_cron_translation(schedule: Schedule) -> Translation {
    ScheduleForm::Other(schedule).into()
}

impl Fields {
    /// Converts these fields into a `Translation`. `clock` holds the policies for times that a clock change skips or repeats.
    pub(crate) fn to_translation(
        &self,
        clock: (SkippedTimePolicy, RepeatedTimePolicy),
    ) -> Result<Translation, TranslationError> {
        Ok(ScheduleForm::Cron(vec![self.to_native_cron()?], clock).into())
    }
}
