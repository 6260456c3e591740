//! Conversion between instants and the local time of a zone.

use super::civil::{DAY_S, FIRST_DAY, LAST_DAY, from_unix_seconds};
use super::dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
use super::error::{ScheduleError, truncate_for_message};
use crate::time::Timestamp;
use jiff::tz::TimeZone;

/// Upper limit of all offsets, in seconds: the limit of jiff, far above any real offset.
const OFFSET_MAX: i64 = 26 * 3600;

/// Time zone data, supplied by the node.
pub trait Zones {
    /// Returns the zone with an IANA name, if it exists.
    fn zone(&self, name: &str) -> Option<jiff::tz::TimeZone>;
}

/// A time zone. UTC is separate because it needs no lookup.
#[derive(Clone, Debug)]
pub(super) enum Zone {
    /// Always at offset 0.
    Utc,
    /// Any other zone.
    Named(TimeZone),
}

/// Upper limit for the length of a gap or a fold, in seconds.
const OFFSET_CHANGE_MAX: i64 = 2 * OFFSET_MAX;

/// A period without clock changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetPeriod {
    /// The offset from UTC, in seconds.
    pub(super) offset: i64,
    /// The clock change at its start, if that is recent: the instant, and the offset before it.
    pub(super) start: Option<(i64, i64)>,
    /// The clock change at its end: the instant, and the offset after it.
    pub(super) end: Option<(i64, i64)>,
}

impl OffsetPeriod {
    /// Returns the half-open range of local seconds in which runs can occur, from instant `from` to the end of this period.
    pub(super) fn local_range(&self, from: i64, fold: RepeatedTimePolicy) -> (i64, i64) {
        let first = match (self.start, fold) {
            // Leaves out the second pass of a fold.
            (Some((change, before)), RepeatedTimePolicy::First) => change + before,
            _ => i64::MIN,
        };
        let end = match (self.end, fold) {
            // Leaves out the first pass.
            (Some((change, after)), RepeatedTimePolicy::Second) => change + self.offset.min(after),
            (Some((change, _)), _) => change + self.offset,
            (None, _) => i64::MAX,
        };
        (first.max(from + self.offset), end)
    }
}

impl Zone {
    /// Finds a zone by its IANA name.
    ///
    /// # Errors
    ///
    /// When the zone is unknown.
    pub(super) fn find(name: &str, zones: &dyn Zones) -> Result<Self, ScheduleError> {
        if matches!(name, "UTC" | "Etc/UTC") {
            return Ok(Self::Utc);
        }
        match zones.zone(name) {
            Some(zone) if zone.to_fixed_offset().is_ok_and(|offset| offset.seconds() == 0) => Ok(Self::Utc),
            Some(zone) => Ok(Self::Named(zone)),
            None => Err(ScheduleError::UnknownZone { zone: truncate_for_message(name) }),
        }
    }

    /// Whether the offset is always 0.
    pub(super) fn is_utc(&self) -> bool {
        matches!(self, Zone::Utc)
    }

    /// Returns the last instant to search.
    pub(super) fn last_instant(&self) -> i64 {
        // Two days before the end of the calendar, so that every offset stays within the range of the zone data.
        (LAST_DAY - if self.is_utc() { 0 } else { 2 }) * DAY_S + DAY_S - 1
    }

    /// Returns the offset from UTC, in seconds.
    pub(super) fn offset_at(&self, instant: i64) -> i64 {
        match self {
            Zone::Utc => 0,
            Zone::Named(zone) => i64::from(zone.to_offset(to_jiff_timestamp(instant)).seconds()),
        }
    }

    /// Returns the local second of an instant.
    pub(super) fn to_local(&self, instant: i64) -> i64 {
        instant + self.offset_at(instant)
    }

    /// Returns the next instant after `instant` at which the offset can change.
    pub(super) fn next_change(&self, instant: i64) -> Option<i64> {
        match self {
            Zone::Utc => None,
            Zone::Named(zone) => zone.following(to_jiff_timestamp(instant)).next().map(|t| t.timestamp().as_second()),
        }
    }

    /// Returns the period without clock changes that contains an instant.
    pub(super) fn offset_period_at(&self, instant: i64) -> OffsetPeriod {
        let from = instant - OFFSET_CHANGE_MAX;
        let mut stretch = OffsetPeriod { offset: self.offset_at(from), start: None, end: None };
        let Zone::Named(zone) = self else {
            return stretch;
        };
        for change in zone.following(to_jiff_timestamp(from)) {
            let (at, offset) = (change.timestamp().as_second(), i64::from(change.offset().seconds()));
            if at > instant {
                stretch.end = Some((at, offset));
                break;
            }
            stretch.start = Some((at, stretch.offset));
            stretch.offset = offset;
        }
        stretch
    }

    /// Returns the first instant at which a local time runs, or `None` if the clock skips it and the policy drops it.
    ///
    /// Uses only the offsets of instants and their changes. jiff can also look up a local time directly, but near the last listed change,
    /// where the rule for later years takes over, its results contradict those offsets.
    pub(super) fn local_to_instant(&self, local: i64, dst: DstPolicy) -> Option<i64> {
        let Zone::Named(zone) = self else {
            return Some(local);
        };
        let mut offset = self.offset_at(local - OFFSET_MAX);
        for change in zone.following(to_jiff_timestamp(local - OFFSET_MAX)) {
            let (instant, next) = (change.timestamp().as_second(), i64::from(change.offset().seconds()));
            if local < instant + offset {
                let is_second_pass =
                    local >= instant + next && dst.repeated_time_policy() == RepeatedTimePolicy::Second;
                return Some(local - if is_second_pass { next } else { offset });
            }
            if local < instant + next {
                return match dst.skipped_time_policy() {
                    SkippedTimePolicy::Shift => Some(instant),
                    SkippedTimePolicy::Later => Some(local - offset),
                    SkippedTimePolicy::Skip => None,
                };
            }
            offset = next;
        }
        Some(local - offset)
    }
}

/// Returns the first instant of each day, and of the day after it, in a zone's local time. The days are given as days since 1970-01-01. A
/// skipped day starts where the next one does.
///
/// # Errors
///
/// When the zone is unknown.
pub fn day_bounds(days: &[i32], zone: &str, zones: &dyn Zones) -> Result<Vec<(Timestamp, Timestamp)>, ScheduleError> {
    let zone = Zone::find(zone, zones)?;
    let begins = |day: i64| {
        let local = day * DAY_S;
        // `Shift` drops no time.
        from_unix_seconds(zone.local_to_instant(local, DstPolicy::Shift).unwrap_or(local))
    };
    let bounds = |day: &i32| (begins(i64::from(*day)), begins(i64::from(*day) + 1));
    Ok(days.iter().map(bounds).collect())
}

/// Converts an instant to jiff's type, clamped to the searched years.
fn to_jiff_timestamp(second: i64) -> jiff::Timestamp {
    let second = second.clamp((FIRST_DAY - 2) * DAY_S, (LAST_DAY - 1) * DAY_S);
    // Cannot fail: the clamped range is within jiff's range.
    jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}
