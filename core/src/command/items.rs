//! Items of the leader's batched commands.
//!
//! The leader plans each item on the tables as it has read them, but other commands may be applied
//! before the item is. So most items repeat what the leader saw, such as the task's *generation*
//! (its version number), and `apply` compares this with the current state.

use serde::{Deserialize, Serialize};

use crate::history::ledger::{CalendarSkippedRange, MissedRange};
use crate::ids::{RunId, SessionId, TaskId};
use crate::task::NextRun;
use crate::time::Timestamp;

/// The part of a [`super::Command::Fire`] that concerns one task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FireItem {
    /// Task.
    pub task: TaskId,
    /// Generation that the task had when the leader prepared the command.
    pub generation: u64,
    /// The task's next occurrence when the leader prepared the command. It must still equal the
    /// task's stored next run time (its cursor).
    pub cursor: Timestamp,
    /// The occurrences to run, oldest first. They lie between `cursor` and the current time.
    pub runs: Vec<Timestamp>,
    /// Occurrences that do not run.
    pub missed: Option<MissedRange>,
    /// The task's new next run time.
    pub next: NextRun,
    /// Occurrences that are skipped because a calendar is closed. If this is set, the item contains
    /// no other occurrences.
    pub closed: Option<CalendarSkippedRange>,
    /// Calendar generation that the leader saw; ignored for tasks without calendars.
    pub calendars: u64,
}

/// The occurrences that are left over when a task's schedule is replaced. They are already due
/// under the old schedule, but have not been fired yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DueOccurrences {
    /// The occurrences.
    pub range: MissedRange,
    /// Value of the counter [`crate::task::TaskStatus::occurrences`] when the leader computed
    /// `range`. A `Fire` command may still handle the first occurrences in `range` before the
    /// schedule is replaced. If the counter has since grown by 2, for example, the first two
    /// occurrences are already handled.
    pub handled: u64,
}

/// The assignment of one run in a [`super::Command::Assign`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AssignItem {
    /// Run.
    pub run: RunId,
    /// Worker session to which the run is assigned.
    pub session: SessionId,
    /// If true, the worker has no free slot yet, and the attempt waits on the worker. See
    /// [`crate::run::Run::may_be_prefetched`].
    pub prefetch: bool,
    /// If true, the assignment includes the grant that the attempt may need. The leader sets this
    /// for a worker whose poll is open, because it would otherwise propose the grant right after.
    pub grant: bool,
}

impl AssignItem {
    /// Returns the assignment of a run to a free slot.
    pub fn new(run: RunId, session: SessionId) -> Self {
        Self { run, session, prefetch: false, grant: false }
    }
}

/// An item of [`super::Command::Release`]: the occurrence of one upstream task that a run depends
/// on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NeededOccurrence {
    /// Upstream task.
    pub task: TaskId,
    /// Generation that the upstream task had when the leader prepared the command, or 0 if the task
    /// does not exist.
    pub generation: u64,
    /// Scheduled time of the occurrence. `None` if the leader found no matching occurrence.
    pub at: Option<Timestamp>,
    /// Whether the leader must pair the run again when this occurrence has finished, because the
    /// run may need others (`needs_all`).
    pub is_partial: bool,
}
