//! What a downstream task keeps of an ended upstream run, until it has created its own run. The data is copied, because retention may
//! delete the upstream run first. The rules are in [`crate::apply`].

use crate::run::RunOrigin;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// An entry of [`TaskStatus::to_follow`](crate::task::TaskStatus::to_follow).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowedRun {
    /// Origin of the downstream run. Absent for a task that runs once: its only entry collects the results of all upstream tasks.
    pub origin: Option<RunOrigin>,
    /// When the upstream run ended, by leader time. The downstream task is due then.
    pub ended_at: Timestamp,
    /// Parameters of the upstream run.
    pub params: Vec<(String, String)>,
    /// See [`Run::inputs`](crate::run::Run::inputs).
    pub inputs: Vec<(String, Vec<u8>)>,
}

impl FollowedRun {
    /// Whether a backfill began the chain. Then the downstream task waits for the end of a pause, and is never too late.
    pub fn is_backfill(&self) -> bool {
        self.origin.as_ref().is_some_and(RunOrigin::is_backfill)
    }

    /// Returns the scheduled time of the downstream run. In a backfill that is the past occurrence. Otherwise it is the end of this run,
    /// whose duration is no lateness of the downstream task and does not count towards its deadline.
    pub fn downstream_scheduled_at(&self) -> Timestamp {
        match self.origin {
            Some(RunOrigin::After { scheduled_at, is_backfill: true, .. }) => scheduled_at,
            _ => self.ended_at,
        }
    }
}
