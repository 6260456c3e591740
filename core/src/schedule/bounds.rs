//! Bounds of a schedule: start, end, number of occurrences, and calendars.

use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Limits of a schedule. They apply to occurrences, not to manual runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bounds {
    /// There is no occurrence before it.
    pub not_before: Option<Timestamp>,
    /// There is no occurrence after it.
    pub until: Option<Timestamp>,
    /// The latest start of a one-shot; after it, the occurrence is missed.
    pub expires: Option<Timestamp>,
    /// Maximum number of occurrences, whether they run or not.
    pub count: Option<u64>,
    /// Each occurrence is delayed by some time, so that many tasks with one schedule do not start at one instant.
    pub jitter: Option<Jitter>,
    /// Calendars of the task's namespace: there is no run in one of their times.
    pub calendars: Vec<String>,
    /// Handling of an occurrence whose time a calendar closes.
    pub on_closed: ClosedTimePolicy,
}

/// Handling of an occurrence whose time a calendar closes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClosedTimePolicy {
    /// It is skipped.
    #[default]
    Skip,
    /// It moves to the same time of the last open day before.
    Before,
    /// It moves to the same time of the next open day.
    After,
}

impl ClosedTimePolicy {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Delay of occurrences. Each is delayed by a fixed amount, a hash of the occurrence, and never past the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Jitter {
    /// Occurrences are delayed by less than this, in milliseconds.
    pub ms: u64,
    /// Distinguishes tasks: a hash of the task's name, or of the request that submitted it.
    pub seed: u64,
}

/// Required ending of a task that others wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequiredOutcome {
    /// Finished.
    #[default]
    Success,
    /// Failed, missed or cancelled.
    Failure,
    /// Either.
    Any,
}

impl RequiredOutcome {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether a successful or unsuccessful end is the required one.
    pub fn is_met_by(self, success: bool) -> bool {
        match self {
            RequiredOutcome::Success => success,
            RequiredOutcome::Failure => !success,
            RequiredOutcome::Any => true,
        }
    }
}
