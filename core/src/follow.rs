//! What a task keeps of the runs that it follows, until it has a run of its own. These are copies, so retention cannot take them away.

use crate::run::RunOrigin;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// An entry of [`TaskStatus::to_follow`](crate::task::TaskStatus::to_follow).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowedRun {
    /// Origin of the run that follows it. Absent for a task that runs once: its only entry collects the results of all parents.
    pub origin: Option<RunOrigin>,
    /// When it ended, by leader time. The follower is due then.
    pub ended_at: Timestamp,
    /// Its parameters.
    pub params: Vec<(String, String)>,
    /// See [`Run::inputs`](crate::run::Run::inputs).
    pub inputs: Vec<(String, Vec<u8>)>,
}

impl FollowedRun {
    /// Whether a backfill began the chain. Then the follower waits for the end of a pause, and is never too late.
    pub fn is_backfill(&self) -> bool {
        self.origin.as_ref().is_some_and(RunOrigin::is_backfill)
    }

    /// Returns the scheduled time of the run that follows it. In a backfill that is the past occurrence. Otherwise it is the end of this
    /// run, whose duration is no lateness of the follower and does not count towards its deadline.
    pub fn downstream_scheduled_at(&self) -> Timestamp {
        match self.origin {
            Some(RunOrigin::After { scheduled_at, is_backfill: true, .. }) => scheduled_at,
            _ => self.ended_at,
        }
    }
}
