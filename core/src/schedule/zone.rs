//! Conversion between instants and the local time of a zone.

use super::civil::{DAY_S, FIRST_DAY, LAST_DAY};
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

/// The meaning of a local time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LocalTimeMapping {
    /// The local time exists.
    At {
        /// The instant at which it first occurs, in seconds.
        first: i64,
        /// The instant at which it occurs again, in a fold only.
        second: Option<i64>,
    },
    /// The local time does not exist.
    Gap {
        /// The first instant after the gap.
        end: i64,
        /// The instant by the offset before the gap: as much later as the gap is long.
        later: i64,
    },
}

/// The longest time before a clock change, or after it, in which local times are skipped or repeated: no offset changes by more.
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
    /// Returns the local times that run from an instant in this period to its end: the first one, and the end of them.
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

    /// Returns the meaning of a local time, found by following the offset changes around it.
    ///
    /// Uses only the offsets of instants and their changes. jiff can also look up a local time directly, but near the last listed change,
    /// where the rule for later years takes over, its answers contradict those offsets.
    pub(super) fn map_local_time(&self, local: i64) -> LocalTimeMapping {
        let Zone::Named(zone) = self else {
            return LocalTimeMapping::At { first: local, second: None };
        };
        let mut offset = self.offset_at(local - OFFSET_MAX);
        for change in zone.following(to_jiff_timestamp(local - OFFSET_MAX)) {
            let (instant, next) = (change.timestamp().as_second(), i64::from(change.offset().seconds()));
            if local < instant + offset {
                let repeats = local >= instant + next;
                return LocalTimeMapping::At { first: local - offset, second: repeats.then_some(local - next) };
            }
            if local < instant + next {
                return LocalTimeMapping::Gap { end: instant, later: local - offset };
            }
            offset = next;
        }
        LocalTimeMapping::At { first: local - offset, second: None }
    }

    /// Returns the first instant of a wall-clock occurrence, or `None` if it is dropped.
    pub(super) fn local_to_instant(&self, local: i64, dst: DstPolicy) -> Option<i64> {
        match self.map_local_time(local) {
            LocalTimeMapping::At { first, second } => Some(match dst.repeated_time_policy() {
                RepeatedTimePolicy::First | RepeatedTimePolicy::Both => first,
                RepeatedTimePolicy::Second => second.unwrap_or(first),
            }),
            LocalTimeMapping::Gap { end, later } => match dst.skipped_time_policy() {
                SkippedTimePolicy::Shift => Some(end),
                SkippedTimePolicy::Later => Some(later),
                SkippedTimePolicy::Skip => None,
            },
        }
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
        let second = match zone.map_local_time(local) {
            LocalTimeMapping::At { first, .. } => first,
            LocalTimeMapping::Gap { end, .. } => end,
        };
        Timestamp::from_millis(second.saturating_mul(1000))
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
