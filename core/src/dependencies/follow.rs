//! Data copied from an ended upstream run. A downstream task keeps the copy until the downstream
//! run is created, because retention may delete the upstream run before then. The rules are in
//! [`crate::apply`].

use serde::{Deserialize, Serialize};

use crate::run::RunOrigin;
use crate::time::Timestamp;

/// An entry of [`TaskStatus::to_follow`](crate::task::TaskStatus::to_follow).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowedRun {
    /// Origin of the downstream run. `None` if the downstream task runs only once. Such a task has
    /// a single `FollowedRun`, which collects the results of all its upstream tasks.
    pub origin: Option<RunOrigin>,
    /// Time at which the upstream run ended, according to the leader's clock. The downstream task
    /// becomes due at this time.
    pub ended_at: Timestamp,
    /// Parameters of the upstream run.
    pub params: Vec<(String, String)>,
    /// See [`Run::inputs`](crate::run::Run::inputs).
    pub inputs: Vec<(String, Vec<u8>)>,
    /// Names of the callers that have started the upstream runs. They count as starters of the
    /// downstream run too.
    pub starters: Vec<String>,
}

impl FollowedRun {
    /// Whether this chain of dependent runs was started by a backfill. In such a chain, the
    /// downstream run is never skipped for being late. If the downstream task is paused, the run
    /// waits until the pause ends.
    pub fn is_backfill(&self) -> bool {
        self.origin.as_ref().is_some_and(RunOrigin::is_backfill)
    }

    /// Returns the scheduled time for the downstream run. In a backfill, this is the time of the
    /// past occurrence. Otherwise it is the time at which the upstream run ended, so that the
    /// upstream run's duration neither makes the downstream run late nor counts towards its
    /// deadline.
    pub fn downstream_scheduled_at(&self) -> Timestamp {
        match self.origin {
            Some(RunOrigin::After { scheduled_at, is_backfill: true, .. }) => scheduled_at,
            _ => self.ended_at,
        }
    }
}
