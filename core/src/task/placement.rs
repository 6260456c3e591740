//! Groups and placement: how many runs may start at once, and on which workers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The label of a watched task that names the worker of its machine. As a requirement of a run, it
/// is compared with a worker's name, and not with the labels that the worker has chosen.
pub const MACHINE_LABEL: &str = "sched.machine";

/// Tasks that share a limit of concurrent runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConcurrencyGroup {
    /// Name of the group within the task's namespace.
    pub name: String,
    /// Maximum number of the group's runs that are ready or in progress. A run of this task starts
    /// only while the group is below this limit.
    pub limit: u32,
}

impl ConcurrencyGroup {
    /// Value of `limit` for a group that has only a rate limit and no concurrency limit.
    pub const UNLIMITED: u32 = u32::MAX;
}

/// Required and preferred labels of a run's worker.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Placement {
    /// Labels a worker must have.
    pub require: BTreeMap<String, String>,
    /// Preferred labels. The worker that has the most of these labels is chosen. In a tie, the
    /// least loaded worker is chosen.
    pub prefer: BTreeMap<String, String>,
}

impl Placement {
    /// Whether the worker with this name and these labels may take the run. A dedicated worker
    /// takes a run only if the run requires at least one of the worker's labels.
    pub fn allows(
        &self,
        worker: &str,
        labels: &BTreeMap<String, String>,
        is_dedicated: bool,
    ) -> bool {
        if is_dedicated && self.require.is_empty() {
            return false;
        }

        self.require.iter().all(|(label, value)| match label.as_str() {
            MACHINE_LABEL => value == worker,
            _ => labels.get(label) == Some(value),
        })
    }

    /// Returns how many of the preferred labels are missing.
    pub fn count_missing_preferred(&self, labels: &BTreeMap<String, String>) -> usize {
        self.prefer.iter().filter(|(label, value)| labels.get(*label) != Some(*value)).count()
    }
}
