//! Clock changes (daylight saving time) that affect a schedule, for display.

use std::ops::Range;

use super::civil::{from_unix_seconds, to_unix_seconds};
use super::dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
use super::duration::format_duration;
use super::recurrence::{Recurrence, RecurrenceKind};
use super::rule::RuleSet;
use super::search::RemainingSearchSteps;
use super::words;
use crate::time::Timestamp;

/// Maximum number of affected local times to list for one clock change. Further times are
/// summarized as "and more".
const LISTED_TIMES_MAX: usize = 4;

/// Maximum number of clock changes to examine. Most zones have two per year, and Morocco has four.
const CHANGES_MAX: usize = 64;

/// A clock change that affects a schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClockChange {
    /// Time of the clock change.
    pub at: Timestamp,
    /// True if the clock jumps forward and skips local times. False if the clock goes back and
    /// repeats local times.
    pub gap: bool,
    /// Time at which the first affected occurrence runs, or `None` if that occurrence is dropped.
    pub runs_at: Option<Timestamp>,
    /// One-line description.
    pub text: String,
}

/// How clock changes affect a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockBehavior {
    /// The schedule is not affected, because the period has no clock changes, or because the
    /// schedule uses no local times.
    Untouched,
    /// The schedule follows the wall clock, so clock changes can move or drop occurrences.
    Wall,
    /// The schedule repeats after a fixed amount of elapsed time. Local time is used only to filter
    /// the occurrences.
    Absolute,
}

impl Recurrence {
    /// Returns how clock changes between `from` and `to` affect the schedule.
    pub fn clock_behavior(&self, from: Timestamp, to: Timestamp) -> ClockBehavior {
        let RecurrenceKind::Rules(set) = &self.kind else {
            return ClockBehavior::Untouched;
        };

        let next_change = set.zone.next_change(to_unix_seconds(from));
        let has_change = next_change.is_some_and(|change| change < to_unix_seconds(to));
        if !has_change {
            ClockBehavior::Untouched
        } else if set.wall_clock_rules().next().is_some() {
            ClockBehavior::Wall
        } else {
            ClockBehavior::Absolute
        }
    }

    /// Returns the clock changes after `from` and before `to` that affect occurrences, in order.
    ///
    /// Only wall-clock rules are affected. `zone` is the name to show.
    pub fn clock_changes(&self, from: Timestamp, to: Timestamp, zone: &str) -> Vec<ClockChange> {
        let RecurrenceKind::Rules(set) = &self.kind else {
            return Vec::new();
        };

        let to = to.min(self.until.plus_millis(1));
        let mut at = to_unix_seconds(from.max(self.not_before));
        let mut changes = Vec::new();
        for _ in 0..CHANGES_MAX {
            match set.zone.next_change(at) {
                Some(change) if change < to_unix_seconds(to) => at = change,
                _ => break,
            }
            if let Some(change) = describe_clock_change(set, at, zone) {
                changes.push(change);
            }
        }
        changes
    }
}

/// Returns the effect of the clock change at the instant `change`, if it has any.
fn describe_clock_change(set: &RuleSet, change: i64, zone: &str) -> Option<ClockChange> {
    let offset_before = set.zone.offset_at(change - 1);
    let offset_after = set.zone.offset_at(change);
    let gap = offset_after > offset_before;

    // Find the occurrences among the local times that are skipped or repeated.
    let start = change + offset_before.min(offset_after);
    let end = change + offset_before.max(offset_after);
    let local_times = local_occurrences_in(set, start..end);
    let first_time = *local_times.first()?;

    let date = words::format_date(first_time);
    let times = list_local_times(&local_times);
    let effect = if gap {
        describe_skipped_times(local_times.len(), start..end, &date, set.dst, zone)
    } else {
        describe_repeated_times(local_times.len(), set.dst, zone)
    };

    let runs_at = set.zone.local_to_instant(first_time, set.dst);
    Some(ClockChange {
        at: from_unix_seconds(change),
        gap,
        runs_at: runs_at.map(from_unix_seconds),
        text: format!("{date}: {times} {effect}"),
    })
}

/// Returns the first few occurrences of each wall-clock rule in a range of local times. The result
/// is sorted, and leaves out the occurrences that an EXDATE excludes.
fn local_occurrences_in(set: &RuleSet, range: Range<i64>) -> Vec<i64> {
    let mut local_times = Vec::new();
    for (rule, rule_instants) in set.wall_clock_rules() {
        let steps = &mut RemainingSearchSteps::default();
        let mut from = range.start;

        // Search for one more occurrence than can be listed, to find out whether the text needs
        // "and more".
        for _ in 0..=LISTED_TIMES_MAX {
            let Ok(local) = rule.next_occurrence(from, steps) else { break };
            let instant = set.zone.local_to_instant(local, DstPolicy::Shift);
            let rule_applies = instant.is_some_and(|at| rule_instants.contains(&at));
            if local >= range.end || !rule_applies {
                break;
            }

            local_times.push(local);
            from = local + 1;
        }
    }

    local_times.sort_unstable();
    local_times.dedup();
    local_times.retain(|local| {
        let runs_at = set.zone.local_to_instant(*local, set.dst);
        runs_at.is_none_or(|at| !set.is_excluded(at))
    });
    local_times
}

/// Lists times of day, such as `02:00 and 02:30`. A long list ends in "and more".
fn list_local_times(local_times: &[i64]) -> String {
    let listed_times: Vec<String> =
        local_times.iter().take(LISTED_TIMES_MAX).map(|at| words::format_time(*at)).collect();
    if local_times.len() > listed_times.len() {
        format!("{} and more", listed_times.join(", "))
    } else {
        words::format_list(&listed_times, "and")
    }
}

/// Describes what happens to `count` occurrences in `gap`, the local times that the clock skips.
/// `date` is the formatted date of the first occurrence.
fn describe_skipped_times(
    count: usize,
    gap: Range<i64>,
    date: &str,
    dst: DstPolicy,
    zone: &str,
) -> String {
    let outcome = match dst.skipped_time_policy() {
        SkippedTimePolicy::Shift => {
            let end_date = words::format_date(gap.end);
            let end_time = words::format_time(gap.end);
            let new_time =
                if end_date == date { end_time } else { format!("{end_date} {end_time}") };
            format!("{} {new_time} instead", inflect(count, "runs at", "one run at"))
        }
        SkippedTimePolicy::Later => {
            let length = format_duration((gap.end - gap.start).unsigned_abs() * 1000);
            format!("{} {length} later", inflect(count, "runs", "run"))
        }
        SkippedTimePolicy::Skip => inflect(count, "does not run", "do not run").to_owned(),
    };

    let do_not_exist = inflect(count, "does not exist", "do not exist");
    format!("{do_not_exist} in {zone}; {outcome} (dst={})", dst.as_str())
}

/// Describes what happens to `count` occurrences whose local times the clock repeats.
fn describe_repeated_times(count: usize, dst: DstPolicy, zone: &str) -> String {
    let passes = match dst.repeated_time_policy() {
        RepeatedTimePolicy::First => "the first time only",
        RepeatedTimePolicy::Second => "the second time only",
        RepeatedTimePolicy::Both => "both times",
    };

    let happen = inflect(count, "happens", "happen");
    let run = inflect(count, "runs", "run");
    format!("{happen} twice in {zone}; {run} {passes}")
}

/// Returns the form of a phrase that agrees with `count`.
fn inflect(count: usize, singular: &'static str, plural: &'static str) -> &'static str {
    if count > 1 { plural } else { singular }
}
