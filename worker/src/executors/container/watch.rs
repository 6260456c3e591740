//! Manages a container's supervisor: a separate process that stops the container if the worker
//! cannot.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sched_core::task::DeliveryGuarantee;
use sched_supervisor::container::ContainerSpec;
use sched_supervisor::{AttemptFile, SupervisorCommand};
use tokio::task::spawn_blocking;

use crate::detached::{AttemptFileStore, AttemptRecord};
use crate::supervisor_client::{Lease, SupervisorManager};
use crate::wire::Assignment;

/// The worker's handle to a container's supervisor. It keeps a supervisor process running until it
/// is [released](Self::release), and talks to that process only through the attempt file.
pub(super) struct SupervisorHandle<'a> {
    attempt_files: &'a AttemptFileStore,
    supervisors: &'a SupervisorManager,
    assignment: &'a Assignment,
    file: Arc<AttemptFile>,
    spec: ContainerSpec,
    /// Whether the container needs its supervisor now: from the first `ensure_supervisor` until
    /// `release`. While this is set, a supervisor that dies is replaced.
    should_run: AtomicBool,
}

impl<'a> SupervisorHandle<'a> {
    /// Returns a handle if the container needs a supervisor, because it has a lease or a time limit
    /// to enforce. Starts no process: [`ensure_supervisor`](Self::ensure_supervisor) does that.
    pub(super) fn if_needed(
        attempt_files: &'a AttemptFileStore,
        supervisors: &'a SupervisorManager,
        record: &'a AttemptRecord,
        engine: &Path,
        container: &str,
    ) -> Option<Self> {
        let assignment = &record.assignment;

        let lease = if assignment.delivery == DeliveryGuarantee::AtLeastOnce {
            // If the worker has not heard from a leader yet, the lease counts from the attempt's
            // start. The supervisor reads later renewals from the attempt file.
            let from_start = Lease { since: record.started.boot, length: assignment.lease };
            Some(supervisors.attempt_lease(assignment).unwrap_or(from_start))
        } else {
            None
        };
        let until = assignment.time_limit.map(|limit| record.started.boot + limit);
        if lease.is_none() && until.is_none() {
            return None;
        }

        let spec = ContainerSpec {
            engine: engine.to_owned(),
            container: container.to_owned(),
            until,
            grace: supervisors.grace(),
            lease,
        };
        let file = attempt_files.file(assignment.token)?;
        Some(Self {
            attempt_files,
            supervisors,
            assignment,
            file,
            spec,
            should_run: AtomicBool::new(false),
        })
    }

    /// Starts the container's supervisor, unless it is already running. A running supervisor holds
    /// the lock on the attempt file, so this also recognizes one from before a worker restart.
    pub(super) fn ensure_supervisor(&self) -> io::Result<()> {
        self.should_run.store(true, Ordering::Relaxed);
        match self.attempt_files.reopen_locked_file(self.assignment.token)? {
            Some(file) => self.supervisors.start_container_supervisor(&self.spec, file),
            None => Ok(()),
        }
    }

    /// Renews the container's lease by writing the time of each contact with the leader to the
    /// attempt file. Also replaces the supervisor if it has died.
    ///
    /// Never returns. The result type is generic only so that the call fits into any `select!`.
    pub(super) async fn keep_renewing_lease<T>(&self) -> T {
        let mut leases = self.supervisors.watch_lease();
        leases.mark_changed();

        while leases.changed().await.is_ok() {
            let Some(Lease { since, .. }) = *leases.borrow_and_update() else {
                continue;
            };

            let mut renewed = self.write(move |file| file.set_last_leader_contact(since)).await;
            if self.should_run.load(Ordering::Relaxed) {
                let supervised = self.ensure_supervisor();
                renewed = renewed.and(supervised);
            }

            if let Err(error) = renewed {
                tracing::warn!(
                    container = self.spec.container,
                    %error,
                    "supervision of a container not renewed"
                );
            }
        }

        std::future::pending().await
    }

    /// Tells the supervisor to exit, because the container has ended. If this fails, the supervisor
    /// exits when the attempt file is deleted.
    pub(super) async fn release(&self) {
        self.should_run.store(false, Ordering::Relaxed);
        let _ = self.write(|file| file.set_order(SupervisorCommand::Release)).await;
    }

    /// Writes to the attempt file on another thread, because the write can block.
    async fn write(
        &self,
        write: impl FnOnce(&AttemptFile) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let file = self.file.clone();
        spawn_blocking(move || write(&file)).await?
    }
}
