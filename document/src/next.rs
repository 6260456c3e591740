//! Lists the next occurrences of a schedule, and describes the schedule in words.
//!
//! This previews a schedule without creating a task. It uses the search in `sched-core`, so the
//! preview agrees with the scheduler.

use sched_core::Timestamp;
use sched_core::schedule::{ClockBehavior, NextOccurrence, Occurrences, Recurrence, Schedule};
use sched_proto::show::Instant;
use schemars::JsonSchema;
use serde::Serialize;

/// How far into the future to look when listing clock changes in the local time zone.
const CLOCK_CHANGES_HORIZON_MS: i64 = 2 * 366 * 86_400_000;

/// A schedule in words, with its next occurrences.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ScheduleExplanation {
    /// The schedule, described in words.
    pub meaning: String,
    /// How clock changes affect the schedule: `untouched` (no effect), `wall` (it follows the local
    /// clock) or `absolute` (it follows elapsed time).
    pub clock: &'static str,
    /// The next occurrences.
    pub times: Vec<Instant>,
    /// The next changes of the local clock that affect the schedule.
    pub clock_changes: Vec<ClockChange>,
}

/// A change of the local clock that affects a schedule.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ClockChange {
    /// When the clock changes.
    pub at: Instant,
    /// `gap` if local times are skipped, `fold` if they are repeated.
    pub kind: &'static str,
    /// Actual run time of the occurrence whose local time is skipped or repeated.
    pub runs_at: Option<Instant>,
    /// A sentence that describes the clock change and its effect.
    pub text: String,
}

impl ScheduleExplanation {
    /// Builds the explanation of a schedule. `times` holds the next occurrences after the instant
    /// `after`.
    pub fn new(
        schedule: &Schedule,
        recurrence: &Recurrence,
        after: Timestamp,
        meaning: String,
        times: Vec<Instant>,
    ) -> Self {
        let zone = match schedule {
            Schedule::Cron { zone, .. } | Schedule::Rrule { zone, .. } => zone.as_str(),
            _ => "UTC",
        };
        let until = after.plus_millis(CLOCK_CHANGES_HORIZON_MS);

        let clock_changes = recurrence
            .clock_changes(after, until, zone)
            .into_iter()
            .map(|change| ClockChange {
                at: Instant(change.at),
                kind: if change.gap { "gap" } else { "fold" },
                runs_at: change.runs_at.map(Instant),
                text: change.text,
            })
            .collect();

        let clock = match recurrence.clock_behavior(after, until) {
            ClockBehavior::Untouched => "untouched",
            ClockBehavior::Wall => "wall",
            ClockBehavior::Absolute => "absolute",
        };

        Self { meaning, clock, times, clock_changes }
    }
}

/// Returns up to `limit` occurrences after an instant. If the search gave up early, also returns
/// how far it got.
pub fn next_occurrences(
    occurrences: &Occurrences<'_>,
    mut after: Timestamp,
    limit: u32,
) -> (Vec<Instant>, Option<Timestamp>) {
    let mut times = Vec::new();
    for _ in 0..limit {
        match occurrences.next_allowed_by_calendars(after) {
            NextOccurrence::At(at) => {
                times.push(Instant(at));
                after = at;
            }
            NextOccurrence::Exhausted => break,
            NextOccurrence::GaveUp { searched_until } => return (times, Some(searched_until)),
        }
    }
    (times, None)
}
