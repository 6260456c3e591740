//! Handling of clock changes in schedules by local time.

use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// How a schedule by local time treats changes of the clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DstPolicy {
    /// Moves skipped times to the first instant after the gap, and runs repeated times once. Applies to rules of days and longer, and to
    /// cron with fixed hours; other schedules count absolute time.
    #[default]
    Shift,
    /// Like [`Shift`](Self::Shift), but drops skipped times.
    Skip,
    /// Explicit policies for skipped and for repeated times. Applies to every cron expression, and to rules of days and longer.
    Exactly(SkippedTimePolicy, RepeatedTimePolicy),
}

/// When a local time that the clock skips runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SkippedTimePolicy {
    /// At the first instant after the gap.
    Shift,
    /// Later by the length of the gap: 02:30 becomes 03:30.
    Later,
    /// Not at all.
    Skip,
}

/// When a local time that the clock repeats runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepeatedTimePolicy {
    /// The first time.
    First,
    /// The second time.
    Second,
    /// Both times.
    Both,
}

impl DstPolicy {
    /// Runs whenever the local clock shows a matching time.
    pub const FOLLOW_WALL_CLOCK: DstPolicy = DstPolicy::Exactly(SkippedTimePolicy::Skip, RepeatedTimePolicy::Both);

    /// All policies, with the words used by API, command line and docs.
    pub const ALL: [(DstPolicy, &str); 11] = [
        (DstPolicy::Shift, "shift"),
        (DstPolicy::Skip, "skip"),
        (DstPolicy::Exactly(SkippedTimePolicy::Shift, RepeatedTimePolicy::First), "shift-first"),
        (DstPolicy::Exactly(SkippedTimePolicy::Shift, RepeatedTimePolicy::Second), "shift-second"),
        (DstPolicy::Exactly(SkippedTimePolicy::Shift, RepeatedTimePolicy::Both), "shift-both"),
        (DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::First), "later-first"),
        (DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::Second), "later-second"),
        (DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::Both), "later-both"),
        (DstPolicy::Exactly(SkippedTimePolicy::Skip, RepeatedTimePolicy::First), "skip-first"),
        (DstPolicy::Exactly(SkippedTimePolicy::Skip, RepeatedTimePolicy::Second), "skip-second"),
        (DstPolicy::FOLLOW_WALL_CLOCK, "skip-both"),
    ];

    /// Returns the name used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        let found = Self::ALL.into_iter().find(|(policy, _)| *policy == self);
        found.map_or("", |(_, word)| word)
    }

    /// Returns when skipped times run.
    pub(super) fn skipped_time_policy(self) -> SkippedTimePolicy {
        match self {
            DstPolicy::Shift => SkippedTimePolicy::Shift,
            DstPolicy::Skip => SkippedTimePolicy::Skip,
            DstPolicy::Exactly(gap, _) => gap,
        }
    }

    /// Returns when repeated times run.
    pub(super) fn repeated_time_policy(self) -> RepeatedTimePolicy {
        match self {
            DstPolicy::Shift | DstPolicy::Skip => RepeatedTimePolicy::First,
            DstPolicy::Exactly(_, fold) => fold,
        }
    }
}

impl FromStr for DstPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|(_, word)| *word == text);
        found.map(|(policy, _)| policy).ok_or_else(|| {
            let words = Self::ALL.map(|(_, word)| word).join(", ");
            format!("{text:?} is not a policy for clock changes; expected one of {words}")
        })
    }
}
