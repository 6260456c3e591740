//! Computes the run times of a translated schedule, both in this scheduler and in the system from
//! which the schedule was imported.
//!
//! Around clock changes, some systems find different runs depending on when they start to search
//! for the next run. No native schedule can express this behaviour, so this module imitates those
//! searches and reports the runs that differ.
//!
//! A dialect's parser returns a [`Translation`]: a cron expression in native syntax, and how the
//! other system treats clock changes. One or more of them are compiled into an [`Expression`],
//! which can list the runs of both systems. Its [`SearchBehavior`] says which quirk to imitate.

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

/// The hash key for compiling a schedule without a task. The key is normally the task's name, and
/// determines only the value of `H` in a cron expression. `plan.rs` previews such a schedule again
/// once the name is known.
pub(crate) const NO_HASH_KEY: &str = "";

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
    pub(crate) dst: (SkippedTimePolicy, RepeatedTimePolicy),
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
    /// APScheduler's search, which loses runs when the clock is set forward. See [`Trigger`].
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

    /// The run times in this scheduler: `schedule`, compiled.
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

        let crons: Vec<_> = parts.iter().map(|part| part.cron.clone()).collect();
        let schedule = cron_schedule(&crons, zone, first.dst);
        let mut expression = Self::from_schedule(schedule, &Context { zone, ..*context })?;
        expression.search = first.search.clone();

        // This search can find runs in either pass through a repeated hour.
        if first.search == SearchBehavior::SamePass {
            let both_passes =
                cron_schedule(&crons, zone, (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both));
            expression.candidates = Recurrence::compile(&both_passes, NO_HASH_KEY, context.zones)
                .map_err(to_translation_error)?;
        }

        Ok(expression)
    }

    /// Compiles a schedule that has the same run times in both systems.
    pub(crate) fn from_schedule(
        schedule: Schedule,
        context: &Context<'_>,
    ) -> Result<Self, TranslationError> {
        let here = Recurrence::compile(&schedule, NO_HASH_KEY, context.zones)
            .map_err(to_translation_error)?;
        let words = explain(&schedule, NO_HASH_KEY, context.zones).map_err(to_translation_error)?;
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

    /// Returns the first run after `after` that the original scheduler's search finds.
    fn next_in_source(&self, after: Timestamp) -> Option<Timestamp> {
        if let SearchBehavior::Trigger(trigger) = &self.search {
            return trigger.next_after(&self.zone, after);
        }

        // If the clock skips a run's time, `candidates` has that run at the clock change itself.
        // The original scheduler may start it some seconds later.
        let gap_delay_ms = match self.search {
            SearchBehavior::SecondsAfterGap(seconds) => seconds * 1000,
            _ => 0,
        };

        // Start the search earlier, because the delay can move a candidate past `after`.
        let mut candidate = after.plus_millis(-gap_delay_ms);
        for _ in 0..SKIPPED_RUNS_MAX {
            candidate = self.candidates.next_after(candidate).at()?;

            let is_delayed = gap_delay_ms != 0
                && clock::next_forward_clock_change(&self.zone, candidate)
                    .is_some_and(|gap| gap.at == to_unix_seconds(candidate));
            let start = if is_delayed { candidate.plus_millis(gap_delay_ms) } else { candidate };

            let is_overlooked = self.search == SearchBehavior::SamePass
                && is_repeated_local_time(&self.zone, candidate)
                && !is_repeated_local_time(&self.zone, after);
            if start > after && !is_overlooked {
                return Some(start);
            }
        }
        None
    }

    /// Returns the next run times after `after`, as this scheduler computes them for the imported
    /// task.
    pub fn next_runs_after_import(&self, after: Timestamp, limit: usize) -> Vec<Timestamp> {
        collect_runs(after, limit, |after| self.here.next_after(after).at())
    }

    /// Returns the next run times after `after`, as the original scheduler would compute them.
    pub fn next_runs_in_source(&self, after: Timestamp, limit: usize) -> Vec<Timestamp> {
        collect_runs(after, limit, |after| self.next_in_source(after))
    }

    /// Compares the run times in both systems, starting at `now` and at each of the next clock
    /// changes. Each returned line describes runs that happen in only one of the two systems.
    pub fn differences(&self, now: Timestamp) -> Vec<String> {
        let reason = match self.search {
            SearchBehavior::Fixed => return Vec::new(),
            SearchBehavior::SamePass => {
                "it is asked while the clock repeats its times, and finds those of the second pass"
            }
            SearchBehavior::SecondsAfterGap(_) => {
                "it keeps the second of a time that the clock skips"
            }
            SearchBehavior::Trigger(_) => "it loses runs when the clock is set forward",
        };

        let before_changes = clock::next_offset_changes(&self.zone, now)
            .into_iter()
            .take(COMPARED_CLOCK_CHANGES_MAX)
            .map(|change| from_unix_seconds(change.at - 1));

        let mut lines: Vec<String> = Vec::new();
        for start in std::iter::once(now).chain(before_changes) {
            let here = self.next_runs_after_import(start, COMPARED_RUNS_MAX);
            let there = self.next_runs_in_source(start, COMPARED_RUNS_MAX);
            let only_here = unmatched_runs(&here, &there);
            let only_there = unmatched_runs(&there, &here);

            for (place, runs) in [("here", only_here), ("there", only_there)] {
                let Some(first) = runs.first() else { continue };
                let more = match runs.len() {
                    1 => String::new(),
                    count => format!(" and {} more", count - 1),
                };

                let first_time = format_instant(*first);
                let line = format!("runs only {place} at {first_time}{more}: {reason}");
                if !lines.contains(&line) {
                    lines.push(line);
                }
            }
        }
        lines
    }
}

/// Run times are also compared at upcoming clock changes, such as the start of daylight saving
/// time. This is the maximum number of changes to check. Three changes cover about a year.
const COMPARED_CLOCK_CHANGES_MAX: usize = 3;

/// Number of consecutive run times that are compared between the original scheduler and ours. One
/// comparison starts now, and another starts at each clock change. For a job that runs every
/// minute, one comparison covers more than an hour.
const COMPARED_RUNS_MAX: usize = 100;

/// Returns the runs that are missing from `other_runs`. Both lists are truncated, so they are
/// compared only over the time range that both cover.
fn unmatched_runs(runs: &[Timestamp], other_runs: &[Timestamp]) -> Vec<Timestamp> {
    let end = match (runs.last(), other_runs.last()) {
        (Some(last), Some(other_last)) => *last.min(other_last),
        _ => Timestamp::MAX,
    };
    runs.iter().copied().filter(|at| *at <= end && !other_runs.contains(at)).collect()
}

/// Returns up to `limit` runs after `after`. `next` finds the run that follows a given time.
pub(crate) fn collect_runs(
    after: Timestamp,
    limit: usize,
    next: impl Fn(Timestamp) -> Option<Timestamp>,
) -> Vec<Timestamp> {
    std::iter::successors(next(after), |at| next(*at)).take(limit).collect()
}

fn to_translation_error(error: ScheduleError) -> TranslationError {
    match error {
        ScheduleError::Impossible { .. } => TranslationError::Never,
        error => TranslationError::Unsupported(error.to_string()),
    }
}

impl Fields {
    /// Converts these fields into a `Translation`. `dst` holds the policies for times that a
    /// clock change skips or repeats.
    pub(crate) fn to_translation(
        &self,
        dst: (SkippedTimePolicy, RepeatedTimePolicy),
    ) -> Result<Translation, TranslationError> {
        Ok(Translation {
            cron: self.to_native_cron()?,
            dst,
            zone: None,
            search: SearchBehavior::Fixed,
        })
    }
}
