//! Conversion between instants and the local time of a zone.

use jiff::tz::TimeZone;

use super::civil::{DAY_S, FIRST_DAY, LAST_DAY, from_unix_seconds};
use super::dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
use super::error::{ScheduleError, truncate_for_message};
use crate::time::Timestamp;

/// Upper bound for any UTC offset, in seconds. This is the limit in the `jiff` crate, and is far
/// above any real offset.
const OFFSET_MAX: i64 = 26 * 3600;

/// Time zone data, supplied by the node.
pub trait Zones {
    /// Looks up a time zone by its IANA name. Returns `None` if the name is unknown.
    fn zone(&self, name: &str) -> Option<jiff::tz::TimeZone>;
}

/// A time zone. UTC has its own variant, because it needs no lookup in the time zone data.
#[derive(Clone, Debug)]
pub(super) enum Zone {
    /// Always at offset 0.
    Utc,
    /// Any other zone.
    Named(TimeZone),
}

/// Upper bound for how far one clock change can move the local time forwards or backwards, in
/// seconds.
const OFFSET_CHANGE_MAX: i64 = 2 * OFFSET_MAX;

/// The time between two clock changes, during which the offset from UTC is constant.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stretch {
    /// The offset from UTC, in seconds.
    pub(super) offset: i64,
    /// The clock change that began this stretch, as (instant, previous offset). `None` unless that
    /// change happened shortly before the instant that was looked up.
    pub(super) start: Option<(i64, i64)>,
    /// The clock change that ends this stretch, as (instant, new offset).
    pub(super) end: Option<(i64, i64)>,
}

impl Stretch {
    /// Returns the half-open range of local times, in seconds, in which occurrences can run. The
    /// range extends from the instant `from` to the end of this stretch.
    pub(super) fn local_range(&self, from: i64, policy: RepeatedTimePolicy) -> (i64, i64) {
        let first = match (self.start, policy) {
            // If the clock was set back when this stretch began, skip the repeated local times,
            // because the occurrences at these times already ran in the previous stretch.
            (Some((change, old_offset)), RepeatedTimePolicy::First) => change + old_offset,
            _ => i64::MIN,
        };

        let end = match (self.end, policy) {
            // If the clock is set back when this stretch ends, stop before the local times that
            // will repeat, because the occurrences at these times run in the next stretch.
            (Some((change, next_offset)), RepeatedTimePolicy::Second) => {
                change + self.offset.min(next_offset)
            }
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
    /// Fails if the zone is unknown.
    pub(super) fn find(name: &str, zones: &dyn Zones) -> Result<Self, ScheduleError> {
        if matches!(name, "UTC" | "Etc/UTC") {
            return Ok(Self::Utc);
        }

        match zones.zone(name) {
            Some(zone) if zone.to_fixed_offset().is_ok_and(|offset| offset.seconds() == 0) => {
                Ok(Self::Utc)
            }
            Some(zone) => Ok(Self::Named(zone)),
            None => Err(ScheduleError::Invalid(format!(
                "time zone {:?} is not known: expected an IANA name such as \"UTC\" or \
                 \"Europe/Zurich\"",
                truncate_for_message(name)
            ))),
        }
    }

    /// Whether the offset is always 0.
    pub(super) fn is_utc(&self) -> bool {
        matches!(self, Zone::Utc)
    }

    /// Returns the last instant to search.
    pub(super) fn last_instant(&self) -> i64 {
        // In zones other than UTC, stop two days before `LAST_DAY`, so that adding any offset stays
        // within the range of the zone data.
        let last_day = if self.is_utc() { LAST_DAY } else { LAST_DAY - 2 };
        (last_day + 1) * DAY_S - 1
    }

    /// Returns the offset from UTC, in seconds.
    pub(super) fn offset_at(&self, instant: i64) -> i64 {
        match self {
            Zone::Utc => 0,
            Zone::Named(zone) => i64::from(zone.to_offset(to_jiff_timestamp(instant)).seconds()),
        }
    }

    /// Converts Unix seconds to local time, in seconds since 1970 on this zone's clock.
    pub(super) fn to_local(&self, instant: i64) -> i64 {
        instant + self.offset_at(instant)
    }

    /// Returns the next instant after `instant` at which the offset can change.
    pub(super) fn next_change(&self, instant: i64) -> Option<i64> {
        match self {
            Zone::Utc => None,
            Zone::Named(zone) => {
                let change = zone.following(to_jiff_timestamp(instant)).next()?;
                Some(change.timestamp().as_second())
            }
        }
    }

    /// Returns the stretch without clock changes that contains an instant.
    pub(super) fn stretch_at(&self, instant: i64) -> Stretch {
        // Look back only as far as a clock change can have skipped or repeated local times. An
        // older change no longer affects occurrences.
        let from = instant - OFFSET_CHANGE_MAX;
        let mut stretch = Stretch { offset: self.offset_at(from), start: None, end: None };
        let Zone::Named(zone) = self else {
            return stretch;
        };

        for change in zone.following(to_jiff_timestamp(from)) {
            let at = change.timestamp().as_second();
            let offset = i64::from(change.offset().seconds());
            if at > instant {
                stretch.end = Some((at, offset));
                break;
            }

            stretch.start = Some((at, stretch.offset));
            stretch.offset = offset;
        }
        stretch
    }

    /// Converts a scheduled local time to the first instant at which it runs. Returns `None` if a
    /// clock change skips that local time and `dst` drops such times.
    ///
    /// This function computes the result from the zone's offsets and transitions. It does not use
    /// `jiff`'s own conversion of local times, which is inconsistent in one place. Zone data lists
    /// individual transitions up to some year, and gives a general rule for later years. Near the
    /// last listed transition, `jiff`'s conversion disagrees with the zone's offsets.
    pub(super) fn local_to_instant(&self, local: i64, dst: DstPolicy) -> Option<i64> {
        let Zone::Named(zone) = self else {
            return Some(local);
        };

        let earliest_instant = local - OFFSET_MAX;
        let mut offset = self.offset_at(earliest_instant);
        for change in zone.following(to_jiff_timestamp(earliest_instant)) {
            let instant = change.timestamp().as_second();
            let next_offset = i64::from(change.offset().seconds());

            // The clock shows `local` before this change, and again after it if it is set back far
            // enough.
            if local < instant + offset {
                let is_repeated = local >= instant + next_offset;
                if is_repeated && dst.repeated_time_policy() == RepeatedTimePolicy::Second {
                    return Some(local - next_offset);
                }
                return Some(local - offset);
            }

            // This change skips `local`.
            if local < instant + next_offset {
                return match dst.skipped_time_policy() {
                    SkippedTimePolicy::Shift => Some(instant),
                    SkippedTimePolicy::Later => Some(local - offset),
                    SkippedTimePolicy::Skip => None,
                };
            }

            offset = next_offset;
        }
        Some(local - offset)
    }
}

/// Returns the start and the exclusive end of each local day in `zone`. The days are given as days
/// since 1970-01-01. If a clock change skips a whole day, that day's start equals its end.
///
/// # Errors
/// Fails if the zone is unknown.
pub fn day_bounds(
    days: &[i32],
    zone: &str,
    zones: &dyn Zones,
) -> Result<Vec<(Timestamp, Timestamp)>, ScheduleError> {
    let zone = Zone::find(zone, zones)?;
    let start_of = |day: i64| {
        let local = day * DAY_S;
        // The `unwrap_or` fallback is never used, because `Shift` maps every local time to an
        // instant.
        from_unix_seconds(zone.local_to_instant(local, DstPolicy::Shift).unwrap_or(local))
    };

    let bounds =
        days.iter().map(|day| i64::from(*day)).map(|day| (start_of(day), start_of(day + 1)));
    Ok(bounds.collect())
}

/// Converts Unix seconds to a `jiff::Timestamp`, clamped to the range of years that searches cover.
fn to_jiff_timestamp(second: i64) -> jiff::Timestamp {
    let second = second.clamp((FIRST_DAY - 2) * DAY_S, (LAST_DAY - 1) * DAY_S);
    // Cannot fail: the clamped range is within jiff's range.
    jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}
