//! Requirements that a worker must meet to take a run.
//!
//! [`WorkerRequirements::allows_worker`] decides whether a worker may take a run at all, and
//! [`WorkerRequirements::preference_penalty`] ranks the workers that may.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::AllowList;
use crate::jobs::{APP_LABEL, NAMESPACE_LABEL, ReleaseId};
use crate::run::Run;
use crate::run::queue::Isolation;
use crate::task::{Placement, TaskStatus};
use crate::workers::session::{Session, serves_queue};

/// Requirements that a worker must meet to take a run. The ready list groups runs into classes, and
/// all runs in a class have the same requirements.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkerRequirements {
    /// The namespace that the worker must have access to.
    pub namespace: String,
    /// If set, only workers that serve this queue may take the run.
    pub queue: Option<String>,
    /// Required and preferred labels.
    pub placement: Placement,
    /// Worker to avoid if another one is available.
    pub avoid: Option<String>,
    /// For a child run, the only worker that may take the run. `None` for other runs.
    pub worker: Option<String>,
    /// Whether the run belongs to a backfill. A backfill leaves the last free worker slot to other
    /// runs.
    pub is_backfill: bool,
    /// How the run is kept apart from other runs. Set only if the run is suspected of having
    /// crashed its earlier workers.
    pub isolation: Option<Isolation>,
    /// For a run of a job, the [releases](crate::jobs) (versions of an application) whose workers
    /// may take it. `None` for other runs. Those go to an application's workers only if they
    /// require the label `app`, as the schedules do that a job library creates at run time.
    pub releases: Option<Vec<ReleaseId>>,
}

impl WorkerRequirements {
    /// Returns a run's requirements for its worker.
    pub fn from_run(run: &Run) -> Self {
        Self {
            avoid: run.worker_to_avoid().map(str::to_owned),
            worker: run.required_worker().map(str::to_owned),
            is_backfill: run.origin.is_backfill(),
            isolation: run.isolation(),
            releases: run.releases.clone(),
            ..Self::for_new_run(&run.namespace, run.queue.as_deref(), &run.policy.placement)
        }
    }

    /// Returns the worker requirements of a run that has not been attempted yet.
    pub fn for_new_run(namespace: &str, queue: Option<&str>, placement: &Placement) -> Self {
        Self {
            namespace: namespace.to_owned(),
            queue: queue.map(str::to_owned),
            placement: placement.clone(),
            ..Self::default()
        }
    }

    /// Returns the worker requirements of the next run of a stored task.
    pub fn for_task(status: &TaskStatus) -> Self {
        let queue = status.queue.as_deref();
        let placement = &status.policy.run.placement;
        Self {
            releases: status.releases(),
            ..Self::for_new_run(&status.namespace, queue, placement)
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
        if self.worker.as_deref().is_some_and(|required| required != worker) {
            return false;
        }

        serves_queue(queues, self.queue.as_deref())
            && self.placement.allows(worker, labels, is_dedicated)
            && namespaces.allows(&self.namespace)
            && self.allows_release(labels)
    }

    /// Whether the release of a worker with these labels may take the run. A worker that belongs to
    /// no application has no release.
    fn allows_release(&self, labels: &BTreeMap<String, String>) -> bool {
        match (&self.releases, ReleaseId::of_worker(labels)) {
            // A run of a job needs a release that knows the job.
            (Some(releases), Some(worker_release)) => releases.contains(&worker_release),
            (Some(_), None) => false,
            // An application's worker takes another run only if that run asks for an application,
            // and is in the worker's namespace.
            (None, Some(_)) => {
                self.placement.require.contains_key(APP_LABEL)
                    && labels.get(NAMESPACE_LABEL) == Some(&self.namespace)
            }
            (None, None) => true,
        }
    }

    /// Whether the worker of a session may take the run.
    pub fn allows_session(&self, session: &Session) -> bool {
        self.allows_worker(
            &session.worker,
            &session.queues,
            (&session.labels, session.dedicated),
            &session.namespaces,
        )
    }

    /// Returns a sort key that says how well a worker suits this run. Lower is better. The first
    /// value counts the preferred labels that the worker lacks. The second value is true if the run
    /// should avoid this worker.
    pub fn preference_penalty(
        &self,
        worker: &str,
        labels: &BTreeMap<String, String>,
    ) -> (usize, bool) {
        let missing_labels = self.placement.count_missing_preferred(labels);
        let is_avoided = self.avoid.as_deref() == Some(worker);
        (missing_labels, is_avoided)
    }
}
