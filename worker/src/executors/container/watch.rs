//! The supervisor of a running container, which ends it if the worker cannot.

use crate::outside::{Outside, name};
use crate::supervisor::{Lease, Supervision};
use crate::wire::Job;
use sched_core::Token;
use sched_supervisor::boot;
use sched_supervisor::container::{ContainerSpec, RELEASE, renewal};
use std::future::pending;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// The lease of a restarted worker, until it hears from the leader. Leaders give the same.
const FIRST_LEASE: Duration = Duration::from_secs(10);

/// Keeps a supervisor for a container, until it is [released](Self::release).
pub(super) struct Watch<'a> {
    outside: &'a Outside,
    supervision: &'a Supervision,
    token: Token,
    spec: ContainerSpec,
    /// Newer leases; absent for a container that continues without contact.
    leases: Option<watch::Receiver<Option<Lease>>>,
}

impl<'a> Watch<'a> {
    /// Returns the supervision of a container that must end at `until`, a time since boot. `None`: nothing limits the container.
    pub(super) fn new(
        outside: &'a Outside,
        supervision: &'a Supervision,
        job: &Job,
        (engine, container): (&Path, &str),
        until: Option<Duration>,
    ) -> Option<Self> {
        let needs_contact = job.delivery == sched_core::task::Delivery::AtLeastOnce;
        let mut leases = needs_contact.then(|| supervision.leases());
        let first = || Lease {
            since: boot(),
            length: FIRST_LEASE,
        };
        let spec = ContainerSpec {
            engine: engine.to_owned(),
            container: container.to_owned(),
            record: name(job.token),
            until,
            grace: supervision.grace(),
            lease: leases
                .as_mut()
                .map(|leases| leases.borrow_and_update().unwrap_or_else(first)),
        };
        (needs_contact || until.is_some()).then_some(Self {
            outside,
            supervision,
            token: job.token,
            spec,
            leases,
        })
    }

    /// Starts the supervisor, unless there is one from before a restart of the worker.
    pub(super) fn begin(&self) -> io::Result<()> {
        match self.outside.send(self.token, "") {
            Ok(()) => Ok(()),
            Err(_) => {
                let socket = self.outside.bind(self.token)?;
                self.supervision.start_container(&self.spec, self.outside.dir(), socket)
            }
        }
    }

    /// Passes on each newer lease. Never returns.
    pub(super) async fn renew(&mut self) {
        loop {
            let Some(leases) = &mut self.leases else {
                return pending().await;
            };
            if leases.changed().await.is_err() {
                return pending().await;
            }
            let lease = *leases.borrow_and_update();
            let Some(lease) = lease else { continue };
            self.spec.lease = Some(lease);
            if self.outside.send(self.token, &renewal(lease)).is_err()
                && let Err(e) = self.begin()
            {
                tracing::warn!(container = self.spec.container, error = %e, "a container has no supervisor; trying again");
            }
        }
    }

    /// Ends the supervisor, because the container is over.
    pub(super) fn release(&self) {
        // It has ended, if it does not listen.
        let _ = self.outside.send(self.token, RELEASE);
    }
}
