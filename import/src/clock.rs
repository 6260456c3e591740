//! Local time and clock changes of a zone.
//!
//! Schedulers disagree about times that the clock skips (a gap) or repeats (a fold), so dialects inspect the next changes to choose a
//! policy.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::schedule::to_unix_seconds;

/// A clock change, as instants and offsets in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OffsetChange {
    pub(crate) at: i64,
    pub(crate) before: i64,
    pub(crate) after: i64,
}

impl OffsetChange {
    /// Returns the local seconds of the day that are skipped or repeated: the first one, and how many.
    pub(crate) fn affected_local_seconds(self) -> (i64, i64) {
        let first = self.at + self.before.min(self.after);
        (first.rem_euclid(86_400), (self.after - self.before).abs())
    }
}

/// Number of clock changes to examine: enough for the next few years.
const CHANGES_MAX: usize = 12;

/// Converts an instant; those outside of jiff's range become the epoch.
pub(crate) fn to_jiff_timestamp(second: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}

/// Returns the local time at an instant.
pub(crate) fn to_local_time(zone: &TimeZone, at: Timestamp) -> DateTime {
    zone.to_datetime(to_jiff_timestamp(to_unix_seconds(at)))
}

/// Returns the next changes of the offset after an instant.
pub(crate) fn next_offset_changes(zone: &TimeZone, after: Timestamp) -> Vec<OffsetChange> {
    let after = to_jiff_timestamp(to_unix_seconds(after));
    let mut before = i64::from(zone.to_offset(after).seconds());
    let mut found = Vec::new();
    for change in zone.following(after).take(CHANGES_MAX) {
        let (at, after) = (change.timestamp().as_second(), i64::from(change.offset().seconds()));
        if after != before {
            found.push(OffsetChange { at, before, after });
        }
        before = after;
    }
    found
}

/// Returns the next time that the clock is set back, if it ever is.
pub(crate) fn next_backward_clock_change(zone: &TimeZone, after: Timestamp) -> Option<OffsetChange> {
    // Start a day earlier, to find a change whose repeated hour is still in progress.
    let from = after.plus_millis(-86_400_000);
    next_offset_changes(zone, from).into_iter().find(|change| change.after < change.before)
}

/// Returns the next time that the clock is set forward, if it ever is.
pub(crate) fn next_forward_clock_change(zone: &TimeZone, after: Timestamp) -> Option<OffsetChange> {
    let from = after.plus_millis(-86_400_000);
    next_offset_changes(zone, from).into_iter().find(|change| change.after > change.before)
}

/// Whether the clock has shown this time before.
pub(crate) fn is_repeated_local_time(zone: &TimeZone, at: Timestamp) -> bool {
    next_backward_clock_change(zone, at)
        .is_some_and(|fold| (fold.at..fold.at + fold.before - fold.after).contains(&to_unix_seconds(at)))
}

/// Converts an instant from jiff's type.
pub(crate) fn from_jiff(at: jiff::Timestamp) -> Timestamp {
    Timestamp::from_millis(at.as_millisecond())
}
