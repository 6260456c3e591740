//! Policies for how schedules that use local time handle clock changes, such as daylight saving
//! time.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// How a schedule that uses local time handles clock changes, such as daylight saving time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DstPolicy {
    /// If the clock skips a scheduled time, the task runs right after the gap. If the clock repeats
    /// a scheduled time, the task runs once. This policy applies to RRULEs with a daily or longer
    /// period, and to cron expressions with fixed hours. Other schedules ignore clock changes and
    /// count the time that has really passed.
    #[default]
    Shift,
    /// Like [`Shift`](Self::Shift), except that an occurrence does not run if the clock skips its
    /// time.
    Skip,
    /// Explicit policies for skipped and for repeated times. Applies to every cron expression, and
    /// to RRULEs with a daily or longer period.
    Exactly(SkippedTimePolicy, RepeatedTimePolicy),
}

/// Decides when an occurrence runs if its local time does not exist, because the clock jumps
/// forward.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SkippedTimePolicy {
    /// The occurrence runs right after the clock has jumped forward.
    Shift,
    /// The occurrence is delayed by as much as the clock jumps forward. With a jump of one hour,
    /// 02:30 becomes 03:30.
    Later,
    /// The occurrence does not run.
    Skip,
}

/// Decides when an occurrence runs if its local time happens twice, because the clock is set back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepeatedTimePolicy {
    /// When a local time occurs twice, the task runs only the first time.
    First,
    /// When a local time occurs twice, the task runs only the second time.
    Second,
    /// If a clock change repeats the occurrence's local time, the occurrence runs both times.
    Both,
}

impl DstPolicy {
    /// Runs whenever the local clock shows a matching time.
    pub const FOLLOW_WALL_CLOCK: DstPolicy =
        DstPolicy::Exactly(SkippedTimePolicy::Skip, RepeatedTimePolicy::Both);

    /// All policies, each with its name as used in the API, the command line and the docs.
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
        let entry = Self::ALL.into_iter().find(|(policy, _)| *policy == self);
        entry.map_or("", |(_, name)| name)
    }

    /// Returns the policy for local times that a clock change skips.
    pub(super) fn skipped_time_policy(self) -> SkippedTimePolicy {
        match self {
            DstPolicy::Shift => SkippedTimePolicy::Shift,
            DstPolicy::Skip => SkippedTimePolicy::Skip,
            DstPolicy::Exactly(policy, _) => policy,
        }
    }

    /// Returns the policy for local times that a clock change repeats.
    pub(super) fn repeated_time_policy(self) -> RepeatedTimePolicy {
        match self {
            DstPolicy::Shift | DstPolicy::Skip => RepeatedTimePolicy::First,
            DstPolicy::Exactly(_, policy) => policy,
        }
    }
}

impl FromStr for DstPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((policy, _)) = Self::ALL.into_iter().find(|(_, name)| *name == text) {
            return Ok(policy);
        }

        let names = Self::ALL.map(|(_, name)| name).join(", ");
        Err(format!("{text:?} is not a policy for clock changes; expected one of {names}"))
    }
}
