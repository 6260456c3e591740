//! Clock changes (daylight saving time) that affect a schedule, for display.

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
        match set.zone.next_change(to_unix_seconds(from)) {
            Some(change) if change < to_unix_seconds(to) => {
                if set.wall_clock_rules().next().is_some() {
                    ClockBehavior::Wall
                } else {
                    ClockBehavior::Absolute
                }
            }
            _ => ClockBehavior::Untouched,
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
        let mut found = Vec::new();
        for _ in 0..CHANGES_MAX {
            match set.zone.next_change(at) {
                Some(change) if change < to_unix_seconds(to) => at = change,
                _ => break,
            }
            found.extend(describe_clock_change(set, at, zone));
        }
        found
    }
}

/// Returns the effect of a clock change, if it has any.
fn describe_clock_change(set: &RuleSet, change: i64, zone: &str) -> Option<ClockChange> {
    let before = set.zone.offset_at(change - 1);
    let after = set.zone.offset_at(change);
    let gap = after > before;
    // The local times that are skipped or repeated.
    let first = change + before.min(after);
    let end = change + before.max(after);
    let mut readings = Vec::new();
    for (rule, instants) in set.wall_clock_rules() {
        let steps = &mut RemainingSearchSteps::default();
        let mut from = first;
        // Search for one more occurrence than can be listed, to find out whether the text needs
        // "and more".
        for _ in 0..=LISTED_TIMES_MAX {
            let Ok(local) = rule.next_occurrence(from, steps) else { break };
            let instant = set.zone.local_to_instant(local, DstPolicy::Shift);
            if local >= end || instant.is_none_or(|at| !instants.contains(&at)) {
                break;
            }
            readings.push(local);
            from = local + 1;
        }
    }
    readings.sort_unstable();
    readings.dedup();
    let runs_at = |reading: i64| set.zone.local_to_instant(reading, set.dst);
    readings.retain(|reading| !runs_at(*reading).is_some_and(|at| set.is_excluded(at)));
    let shown: Vec<String> =
        readings.iter().take(LISTED_TIMES_MAX).map(|at| words::format_time(*at)).collect();
    let date = words::format_date(*readings.first()?);
    let runs_at = runs_at(readings[0]);
    let times = if readings.len() > shown.len() {
        format!("{} and more", shown.join(", "))
    } else {
        words::format_list(&shown, "and")
    };
    let several = readings.len() > 1;
    let say = |one: &'static str, many: &'static str| if several { many } else { one };
    let text = if gap {
        let runs = match set.dst.skipped_time_policy() {
            SkippedTimePolicy::Shift => {
                let then = if words::format_date(end) == date {
                    words::format_time(end)
                } else {
                    format!("{} {}", words::format_date(end), words::format_time(end))
                };
                format!("{} {then} instead", say("runs at", "one run at"))
            }
            SkippedTimePolicy::Later => {
                let length = format_duration((end - first).unsigned_abs() * 1000);
                format!("{} {length} later", say("runs", "run"))
            }
            SkippedTimePolicy::Skip => say("does not run", "do not run").to_owned(),
        };
        let exist = say("does not exist", "do not exist");
        format!("{times} {exist} in {zone}; {runs} (dst={})", set.dst.as_str())
    } else {
        let passes = match set.dst.repeated_time_policy() {
            RepeatedTimePolicy::First => "the first time only",
            RepeatedTimePolicy::Second => "the second time only",
            RepeatedTimePolicy::Both => "both times",
        };
        let happen = say("happens", "happen");
        let run = say("runs", "run");
        format!("{times} {happen} twice in {zone}; {run} {passes}")
    };
    Some(ClockChange {
        at: from_unix_seconds(change),
        gap,
        runs_at: runs_at.map(from_unix_seconds),
        text: format!("{date}: {text}"),
    })
}
