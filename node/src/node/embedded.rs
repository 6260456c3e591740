//! The worker that is embedded in this node.
//!
//! It opens a stream to the current leader just as a remote worker does, so the leader needs no
//! special case for it. This module only configures the worker and tells it the leader's address.
//! `sched-worker` executes the runs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use sched_storage::DataDir;
use sched_worker::{
    TaskOptions, Worker, WorkerClock, WorkerCredentials, WorkerError, WorkerHandle, WorkerOptions,
    WorkerStatus,
};
use tokio::sync::watch;

use crate::shared::SharedNodeState;
use crate::{backup, clock};

/// Starts the worker. `nodes` has the address of the leader, or is empty while that is unknown. It
/// is fed by [`keep_leader_address_updated`].
pub(crate) fn start(
    shared: &Arc<SharedNodeState>,
    data: &DataDir,
    supervisor: PathBuf,
    nodes: watch::Receiver<Vec<String>>,
) -> Result<WorkerHandle, WorkerError> {
    let config = &shared.config;
    let options = WorkerOptions {
        name: config.worker_name(),
        slots: config.slots,
        labels: config.labels.clone(),
        dedicated: false,
        temporary: false,
        machine: None,
        node: Some(shared.replica.node()),
        dir: data.worker_dir(),
        nodes,
        clock: WorkerClock::new(clock::time_since_boot, clock::wall_clock_now),
        supervisor,
        containment: config.containment,
        mail: shared.mail_options(),
        tasks: TaskOptions {
            rules: config.owner.clone(),
            data_dir: config.data_dir.clone(),
            is_local: config.is_private(),
        },
        tracer: shared.tracer.clone(),
        node_tasks: Some(Arc::new(backup::task::ClusterTaskExecutor(Arc::downgrade(shared)))),
    };

    let keys = shared.keys.clone();
    let credentials =
        WorkerCredentials::Node(Arc::new(move || (keys.admin_token(), keys.certificate())));
    let handle = Worker::start(options, credentials)?;

    tokio::spawn(watch_journal_failure(shared.clone(), handle.status()));
    Ok(handle)
}

/// Keeps the worker informed of the leader's address. If this node is the leader, the worker gets
/// the node's local address instead of the advertised address.
pub(crate) async fn keep_leader_address_updated(
    shared: Arc<SharedNodeState>,
    sender: watch::Sender<Vec<String>>,
) {
    let this_node = shared.replica.node();
    let local_address = own_address(shared.config.listen);
    let mut roles = shared.replica.watch_role();

    loop {
        let leader = roles.borrow_and_update().leader.clone();
        let addresses = match leader {
            None => Vec::new(),
            // Ignore a leader without an address. A new member can learn who leads before it
            // receives the member list, which contains the addresses.
            Some(leader) if leader.client_address.is_empty() => Vec::new(),
            Some(leader) if leader.node == this_node => vec![local_address.clone()],
            Some(leader) => vec![leader.client_address],
        };
        if *sender.borrow() != addresses {
            sender.send_replace(addresses);
        }

        if roles.changed().await.is_err() {
            return;
        }
    }
}

/// Waits until the worker can no longer write its journal (its record of attempts on disk), and
/// records that as the node's `worker_fault`. Does nothing if the worker ends before that.
async fn watch_journal_failure(
    shared: Arc<SharedNodeState>,
    mut status: watch::Receiver<WorkerStatus>,
) {
    let last_status =
        status.wait_for(|status| status.journal_failure.is_some() || status.gone).await;
    let Some(reason) = last_status.ok().and_then(|status| status.journal_failure.clone()) else {
        return;
    };

    let advice =
        "the worker takes no more runs: repair or replace the disk, and start the node again";
    let fault = || format!("the worker's journal cannot be written: {reason}; {advice}");
    shared.worker_fault.get_or_init(fault);
}

/// Returns the address at which this node reaches itself.
fn own_address(listen: SocketAddr) -> String {
    let mut address = listen;
    if address.ip().is_unspecified() {
        address.set_ip(match listen {
            SocketAddr::V4(_) => std::net::Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        });
    }
    address.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_node_is_reached_by_loopback() {
        for (listen, own) in [
            ("0.0.0.0:7400", "127.0.0.1:7400"),
            ("[::]:7400", "[::1]:7400"),
            ("127.0.0.1:1", "127.0.0.1:1"),
            ("10.1.2.3:7400", "10.1.2.3:7400"),
        ] {
            assert_eq!(own_address(listen.parse().unwrap()), own);
        }
    }
}
