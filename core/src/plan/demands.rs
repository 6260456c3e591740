//! What a run demands of its worker.

use crate::access::AllowList;
use crate::run::Run;
use crate::run::queue::Isolation;
use crate::task::Placement;
use crate::workers::session::{Session, serves_queue};
use std::collections::{BTreeMap, BTreeSet};

/// The demands of a run. All runs of one class of the ready list have the same.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerRequirements {
    /// Namespace, to which the worker must have access.
    pub namespace: String,
    /// Queue whose workers alone may take the run.
    pub queue: Option<String>,
    /// Required and preferred labels.
    pub placement: Placement,
    /// Worker to avoid if another one is available.
    pub avoid: Option<String>,
    /// The only worker that may take the run, if that is a child.
    pub worker: Option<String>,
    /// Whether the run belongs to a backfill, which leaves the last free slot to others.
    pub is_backfill: bool,
    /// Set if the run may have killed its workers.
    pub isolation: Option<Isolation>,
}

impl WorkerRequirements {
    /// Returns the demands of a run.
    pub fn from_run(run: &Run) -> Self {
        Self {
            avoid: run.worker_to_avoid().map(str::to_owned),
            worker: run.required_worker().map(str::to_owned),
            is_backfill: run.origin.is_backfill(),
            isolation: run.isolation(),
            ..Self::for_new_run(&run.namespace, run.queue.as_deref(), &run.policy.placement)
        }
    }

    /// Returns the demands of a run that has had no attempt.
    pub fn for_new_run(namespace: &str, queue: Option<&str>, placement: &Placement) -> Self {
        Self {
            namespace: namespace.to_owned(),
            queue: queue.map(str::to_owned),
            placement: placement.clone(),
            avoid: None,
            worker: None,
            is_backfill: false,
            isolation: None,
        }
    }

    /// Whether a worker with this name and these queues, labels and namespaces may take the run.
    pub fn allows_worker(
        &self,
        worker: &str,
        queues: &BTreeSet<String>,
        (labels, is_dedicated): (&BTreeMap<String, String>, bool),
        namespaces: &AllowList,
    ) -> bool {
        self.worker.as_deref().is_none_or(|required| required == worker)
            && serves_queue(queues, self.queue.as_deref())
            && self.placement.allows(labels, is_dedicated)
            && namespaces.allows(&self.namespace)
    }

    /// Whether the worker of a session may take the run.
    pub fn allows_session(&self, session: &Session) -> bool {
        self.allows_worker(&session.worker, &session.queues, (&session.labels, session.dedicated), &session.namespaces)
    }

    /// Returns how far a worker is from the best one: the preferred labels that it lacks, then whether it is to be avoided.
    pub fn preference_penalty(&self, worker: &str, labels: &BTreeMap<String, String>) -> (usize, bool) {
        (self.placement.count_missing_preferred(labels), self.avoid.as_deref() == Some(worker))
    }
}
