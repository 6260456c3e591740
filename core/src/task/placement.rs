//! Groups and placement: how many runs may start at once, and on which workers.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Tasks that share a limit of concurrent runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConcurrencyGroup {
    /// Its name in the task's namespace.
    pub name: String,
    /// A run of this task starts only while fewer runs of the group than this are ready or in progress.
    pub limit: u32,
}

impl ConcurrencyGroup {
    /// The limit of a group that states none, and only has a rate.
    pub const UNLIMITED: u32 = u32::MAX;
}

/// Required and preferred labels of a run's worker.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Placement {
    /// Labels a worker must have.
    pub require: BTreeMap<String, String>,
    /// Preferred labels: the worker with most of them is chosen, then the least loaded one.
    pub prefer: BTreeMap<String, String>,
}

impl Placement {
    /// Whether a worker with these labels may take the run. A dedicated one takes only runs that require at least one of them.
    pub fn allows(&self, labels: &BTreeMap<String, String>, is_dedicated: bool) -> bool {
        let has = |(label, value)| labels.get(label) == Some(value);
        self.require.iter().all(has) && !(is_dedicated && self.require.is_empty())
    }

    /// Returns how many of the preferred labels are missing.
    pub fn count_missing_preferred(&self, labels: &BTreeMap<String, String>) -> usize {
        self.prefer.iter().filter(|(label, value)| labels.get(*label) != Some(*value)).count()
    }
}
