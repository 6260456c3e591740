//! The list of workers, from the tables and the leader's session registry.
//!
//! A *session* is a worker's registration with the cluster. It can outlast the connection, so a
//! worker that has restarted may have several. The list has one entry for each worker name, built
//! in this order:
//!
//! 1. *Absent* workers, which the cluster remembers although they have no session, are listed as
//!    gone.
//! 2. Each other worker is described by its newest session.
//! 3. *Drained* workers, which an operator has barred from new runs, are marked.
//! 4. The nodes' built-in workers are marked if they have a fault.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::access::AllowList;
use sched_core::api_method::ApiMethod;
use sched_core::ids::SessionId;
use sched_core::run::queue::NODE_QUEUE;
use sched_core::tables::View;
use sched_core::workers::fleet::absent_workers;
use sched_core::workers::session::{ANY_QUEUE, Session};
use sched_proto::limits::CURSOR_BYTES_MAX;
use sched_proto::v1::{Drain, Worker, WorkerFault, WorkerState, WorkersReply, WorkersRequest};
use tonic::Status;

use crate::api::lists::{Page, bad_cursor, page_size};
use crate::api::{ApiContext, CallerApi};
use crate::leader::workers::registry::SessionContact;
use crate::shared::StopOnFault;
use crate::state;

/// Lists the workers that serve any of the caller's namespaces, sorted by name. A cluster has few
/// enough workers to sort them on every request. The reply is still paged.
pub(crate) async fn list(api: &CallerApi, request: WorkersRequest) -> Result<WorkersReply, Status> {
    let limit = page_size(request.limit)?;
    if request.cursor.len() > CURSOR_BYTES_MAX {
        return Err(bad_cursor());
    }

    let (view, access) = api.read(ApiMethod::Workers).await?;
    let namespaces = access.rights.all_namespaces();
    let mut listing = WorkerListing::default();
    listing.add_absent_workers(api, &view, &namespaces);
    listing.add_sessions(api, &view, &namespaces);
    listing.add_drains(&view, &namespaces);
    listing.add_faults(api);

    let WorkerListing { workers, mut sessions } = listing;
    let mut page = Page::new(limit);
    let mut cursor = String::new();
    for mut worker in workers.into_values().filter(|worker| worker.name > request.cursor) {
        if page.is_full() {
            return Ok(WorkersReply { workers: page.items, cursor });
        }

        // Count the runs of all sessions of a worker, because the runs of an older session may
        // still be running on its machine.
        for id in sessions.remove(&worker.name).unwrap_or_default() {
            worker.running += state::runs_held_by(&view, id).or_stop().len() as u32;
        }
        cursor.clone_from(&worker.name);
        page.push(worker);
    }
    Ok(WorkersReply { workers: page.items, cursor: String::new() })
}

/// The workers that a caller may see, and their sessions. Both maps are keyed by worker name.
#[derive(Default)]
struct WorkerListing {
    workers: BTreeMap<String, Worker>,
    sessions: BTreeMap<String, Vec<SessionId>>,
}

impl WorkerListing {
    fn add_absent_workers(&mut self, api: &ApiContext, view: &impl View, namespaces: &AllowList) {
        for absent in absent_workers(view).or_stop() {
            if !serves_any(&absent.session, namespaces) {
                continue;
            }

            let absent_ms = api.clock.now().millis_since(absent.since);
            let worker = Worker {
                state: WorkerState::Gone.into(),
                session: String::new(),
                slots: 0,
                last_contact_ms: u64::try_from(absent_ms).ok(),
                ..session_to_worker(SessionId::default(), absent.session, None)
            };
            self.workers.insert(worker.name.clone(), worker);
        }
    }

    fn add_sessions(&mut self, api: &ApiContext, view: &impl View, namespaces: &AllowList) {
        for (id, session) in state::sessions(view).or_stop() {
            if !serves_any(&session, namespaces) {
                continue;
            }

            let contact =
                api.leadership.term().and_then(|term| term.registry.session_contact_state(id));
            self.sessions.entry(session.worker.clone()).or_default().push(id);

            // If two sessions have the same worker name, the newer session overwrites the older,
            // because it comes later in this loop.
            let worker = session_to_worker(id, session, contact);
            self.workers.insert(worker.name.clone(), worker);
        }
    }

    /// Marks the drained workers. A drained worker that is not in the list yet is added only for
    /// callers who may see all namespaces.
    fn add_drains(&mut self, view: &impl View, namespaces: &AllowList) {
        for drained in state::drained_workers(view).or_stop() {
            if !namespaces.is_any() && !self.workers.contains_key(&drained.worker) {
                continue;
            }

            let worker = self.workers.entry(drained.worker.clone()).or_insert_with(|| Worker {
                name: drained.worker.clone(),
                state: WorkerState::Gone.into(),
                ..Worker::default()
            });
            worker.drain = Some(Drain {
                since_unix_ms: drained.since.as_millis(),
                principal: drained.by,
                note: drained.note,
            });
        }
    }

    /// Marks the nodes' built-in workers that have a fault, and adds them if they are missing.
    fn add_faults(&mut self, api: &ApiContext) {
        for (node, fault) in worker_faults(api) {
            let worker = self.workers.entry(fault.worker.clone()).or_insert_with(|| Worker {
                name: fault.worker.clone(),
                node: Some(node),
                ..Worker::default()
            });

            // The entry was found by name, so it may belong to a healthy worker on another node. Do
            // not attach the fault to such a worker.
            if worker.node != Some(node) && worker.state() != WorkerState::Gone {
                continue;
            }

            // If the faulty worker is connected, leave its state as `Connected`: a worker that
            // cannot write its journal may still report finished runs.
            if worker.state() != WorkerState::Connected {
                worker.state = WorkerState::Faulty.into();
            }
            worker.node = Some(node);
            worker.fault = fault.reason;
        }
    }
}

fn serves_any(session: &Session, namespaces: &AllowList) -> bool {
    session.namespaces.overlap(namespaces).is_some()
}

/// Returns the faults that prevent the nodes' built-in workers from taking runs, keyed by node id.
fn worker_faults(api: &ApiContext) -> BTreeMap<u64, WorkerFault> {
    let term = api.leadership.term();
    let mut faults = term.map(|term| term.faulty_workers.lock().clone()).unwrap_or_default();
    if let Some(fault) = api.worker_fault() {
        faults.insert(api.replica.node().0, fault);
    }
    faults
}

/// Describes the worker of a session, without its runs, drain and fault. `contact` is what the
/// leader's registry knows about the connection. Without it, the worker does not count as
/// connected.
fn session_to_worker(id: SessionId, session: Session, contact: Option<SessionContact>) -> Worker {
    let is_leaving = session.closing || contact.as_ref().is_some_and(|contact| contact.leaving);
    let is_connected = contact.as_ref().is_some_and(|contact| contact.connected);
    let state = if session.silence.is_some() {
        WorkerState::Disconnected
    } else if is_leaving {
        WorkerState::Leaving
    } else if is_connected {
        WorkerState::Connected
    } else {
        WorkerState::Disconnected
    };

    Worker {
        name: session.worker,
        state: state.into(),
        node: session.node.map(|node| node.0),
        session: id.to_string(),
        slots: session.slots,
        running: 0,
        labels: session.labels.into_iter().collect(),
        dedicated: session.dedicated,
        temporary: session.temporary,
        last_contact_ms: contact
            .map(|contact| u64::try_from(contact.ago.as_millis()).unwrap_or(u64::MAX)),
        drain: None,
        fault: String::new(),
        queues: shown_queues(session.queues),
    }
}

/// Returns the queues to display for a worker. `NODE_QUEUE`, which has the cluster's own work such
/// as backups, is omitted unless it is the worker's only queue. If that leaves only `ANY_QUEUE`,
/// which stands for runs without a queue, the result is empty.
fn shown_queues(mut queues: BTreeSet<String>) -> Vec<String> {
    if queues.len() > 1 {
        let had_node_queue = queues.remove(NODE_QUEUE);
        if had_node_queue && queues.iter().eq([ANY_QUEUE]) {
            queues.clear();
        }
    }
    queues.into_iter().collect()
}
