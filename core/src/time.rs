//! Instants in milliseconds.
//!
//! An instant is a plain number in UTC, so it sorts in keys and means the same on every replica.
//! Arithmetic saturates instead of overflowing. Time zones belong to [`crate::schedule`].

use std::fmt;

use serde::{Deserialize, Serialize};

/// An instant in milliseconds since 1970-01-01T00:00:00Z, without leap seconds.
///
/// `core` never reads a clock: the current time arrives with each log entry.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Timestamp(i64);

impl Timestamp {
    /// The Unix epoch.
    pub const EPOCH: Self = Self(0);
    /// The first instant a task may name: 0001-01-01T00:00:00Z.
    pub const MIN: Self = Self(-62_135_596_800_000);
    /// The last instant a task may name: 9999-12-31T23:59:59.999Z.
    pub const MAX: Self = Self(253_402_300_799_999);

    /// Returns the instant `ms` milliseconds after the epoch, clamped to [`MIN`](Self::MIN) and
    /// [`MAX`](Self::MAX).
    pub const fn from_millis(ms: i64) -> Self {
        if ms < Self::MIN.0 {
            Self::MIN
        } else if ms > Self::MAX.0 {
            Self::MAX
        } else {
            Self(ms)
        }
    }

    /// Returns the milliseconds since the epoch.
    pub const fn as_millis(self) -> i64 {
        self.0
    }

    /// Returns the instant `ms` later (earlier when negative), clamped to the range of instants.
    pub const fn plus_millis(self, ms: i64) -> Self {
        Self::from_millis(self.0.saturating_add(ms))
    }

    /// Returns the time that is `ms` milliseconds later, at most [`Timestamp::MAX`].
    pub const fn later_by(self, ms: u64) -> Self {
        Self::from_millis(self.0.saturating_add_unsigned(ms))
    }

    /// Returns how many milliseconds `self` is after `earlier`; negative when it is before.
    pub const fn millis_since(self, earlier: Self) -> i64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Timestamp {
    /// Writes RFC 3339 in UTC with milliseconds.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match chrono::DateTime::from_timestamp_millis(self.0) {
            Some(time) => write!(f, "{}", time.format("%Y-%m-%dT%H:%M:%S%.3fZ")),
            None => write!(f, "{} ms", self.0),
        }
    }
}

impl std::str::FromStr for Timestamp {
    type Err = chrono::ParseError;

    /// Reads RFC 3339 with any offset, truncated to milliseconds.
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        Ok(Self::from_millis(chrono::DateTime::parse_from_rfc3339(s)?.timestamp_millis()))
    }
}

/// Finds the timestamps in `text` and reformats each with `write`. It recognizes the format that
/// the cluster uses: RFC 3339 in UTC, with or without milliseconds.
pub fn rewrite_instants(text: &str, write: impl Fn(Timestamp) -> String) -> String {
    let mut rewritten = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(end) = rest.find('Z') {
        let (piece, after) = rest.split_at(end + 1);
        match split_trailing_instant(piece) {
            Some((before, instant)) => {
                rewritten.push_str(before);
                rewritten.push_str(&write(instant));
            }
            None => rewritten.push_str(piece),
        }
        rest = after;
    }
    rewritten + rest
}

/// If `text` ends with a timestamp, returns the text before it and the parsed timestamp.
fn split_trailing_instant(text: &str) -> Option<(&str, Timestamp)> {
    const INSTANT_LENGTHS: [usize; 2] =
        ["2026-12-18T02:00:00.000Z".len(), "2026-12-18T02:00:00Z".len()];

    INSTANT_LENGTHS.iter().find_map(|length| {
        let start = text.len().checked_sub(*length)?;
        let (before, ending) = text.split_at_checked(start)?;
        let instant: Timestamp = ending.parse().ok()?;
        Some((before, instant))
    })
}
