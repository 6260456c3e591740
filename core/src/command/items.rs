//! Items of the leader's batched commands.

use crate::history::ledger::{CalendarSkippedRange, MissedRange};
use crate::ids::{RunId, SessionId, TaskId};
use crate::task::NextRun;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// One task of [`super::Command::Fire`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FireItem {
    /// Task.
    pub task: TaskId,
    /// Generation that the leader saw.
    pub generation: u64,
    /// Next occurrence that the leader saw; must equal the task's cursor.
    pub cursor: Timestamp,
    /// Occurrences to run, ascending, from `cursor` to now.
    pub runs: Vec<Timestamp>,
    /// Occurrences that do not run.
    pub missed: Option<MissedRange>,
    /// New cursor.
    pub next: NextRun,
    /// Occurrences closed by a calendar. If set, the item contains no others.
    pub closed: Option<CalendarSkippedRange>,
    /// Calendar generation that the leader saw; ignored for tasks without calendars.
    pub calendars: u64,
}

/// Occurrences that are due but not fired when a task gets another schedule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DueOccurrences {
    /// The occurrences.
    pub range: MissedRange,
    /// [`crate::task::TaskStatus::occurrences`] as the leader saw it. A `Fire` may handle the first ones of the range meanwhile.
    pub handled: u64,
}

/// One run of [`super::Command::Assign`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AssignItem {
    /// Run.
    pub run: RunId,
    /// Session that gets it.
    pub session: SessionId,
    /// The worker has no free slot, so the attempt waits there. See [`crate::run::Run::may_be_prefetched`].
    pub prefetch: bool,
}

impl AssignItem {
    /// Returns the assignment of a run to a free slot.
    pub fn new(run: RunId, session: SessionId) -> Self {
        Self { run, session, prefetch: false }
    }
}

/// One needed task of [`super::Command::Release`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NeededOccurrence {
    /// Needed task.
    pub task: TaskId,
    /// Generation that the leader saw; 0 if the task does not exist.
    pub generation: u64,
    /// Scheduled time of the occurrence; absent if none was found.
    pub at: Option<Timestamp>,
}
