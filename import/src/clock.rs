//! Local time and clock changes of a zone.
//!
//! Schedulers disagree about times that the clock skips (a gap) or repeats (a fold), so the
//! importer for each cron dialect inspects the upcoming clock changes to choose a matching DST
//! policy.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::schedule::to_unix_seconds;

/// A clock change: its Unix time, and the UTC offsets before and after it, all in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OffsetChange {
    pub(crate) at: i64,
    pub(crate) before: i64,
    pub(crate) after: i64,
}

/// Number of clock changes to examine: enough for the next few years.
const CHANGES_MAX: usize = 12;

const DAY_MS: i64 = 86_400_000;

/// Converts Unix seconds to a jiff timestamp. A value outside jiff's range becomes the Unix epoch.
pub(crate) fn to_jiff_timestamp(second: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}

/// Returns the local time at an instant.
pub(crate) fn to_local_time(zone: &TimeZone, at: Timestamp) -> DateTime {
    zone.to_datetime(to_jiff_timestamp(to_unix_seconds(at)))
}

/// Returns the next changes of the zone's UTC offset after the given instant.
pub(crate) fn next_offset_changes(zone: &TimeZone, after: Timestamp) -> Vec<OffsetChange> {
    let start = to_jiff_timestamp(to_unix_seconds(after));
    let mut before = i64::from(zone.to_offset(start).seconds());

    let mut changes = Vec::new();
    for transition in zone.following(start).take(CHANGES_MAX) {
        let at = transition.timestamp().as_second();
        let offset = i64::from(transition.offset().seconds());
        if offset != before {
            changes.push(OffsetChange { at, before, after: offset });
        }
        before = offset;
    }
    changes
}

/// Returns the next time that the clock is set back, if it ever is.
pub(crate) fn next_backward_clock_change(
    zone: &TimeZone,
    after: Timestamp,
) -> Option<OffsetChange> {
    // Start the search a day earlier, because `after` may lie in the repeated hour of a clock
    // change that has just happened.
    let from = after.plus_millis(-DAY_MS);
    next_offset_changes(zone, from).into_iter().find(|change| change.after < change.before)
}

/// Returns the next time that the clock is set forward, if it ever is.
pub(crate) fn next_forward_clock_change(zone: &TimeZone, after: Timestamp) -> Option<OffsetChange> {
    let from = after.plus_millis(-DAY_MS);
    next_offset_changes(zone, from).into_iter().find(|change| change.after > change.before)
}

/// Whether the local time at `at` occurs for the second time, because the clock was set back.
pub(crate) fn is_repeated_local_time(zone: &TimeZone, at: Timestamp) -> bool {
    let Some(fold) = next_backward_clock_change(zone, at) else { return false };
    let second_pass = fold.at..fold.at + fold.before - fold.after;
    second_pass.contains(&to_unix_seconds(at))
}

/// Converts an instant from jiff's type.
pub(crate) fn from_jiff(at: jiff::Timestamp) -> Timestamp {
    Timestamp::from_millis(at.as_millisecond())
}
