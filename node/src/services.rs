//! The services of a node: the client API and the leader's duties, on top of a replica.
//!
//! The *replica* is this node's copy of the Raft log and of the tables. The *duties* are the loops
//! that run while this node leads, such as the one that starts due tasks.
//!
//! The services open no socket and no file, and start no process: their dependencies are passed in.
//! This lets the simulation tests run them unchanged.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use sched_core::LeaderHint;
use sched_raft::{Channel, Replica};
use sched_worker::traces::Tracer;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::api::{ApiContext, AuthMode, GrpcServices};
use crate::auth::Authenticator;
use crate::clock::Clock;
use crate::config::Config;
use crate::counters::Counters;
use crate::keys::Keys;
use crate::leader::{self, Leadership};
use crate::shared::connection_pool::Channels;
use crate::shared::disk::{self, Disk};
use crate::shared::events::Events;
use crate::shared::watchers::Watchers;
use crate::shared::{NodeParts, SharedNodeState};
use crate::zones::SystemZones;

/// The running services of a node.
pub struct Services {
    pub(crate) api: Arc<ApiContext>,
    pub(crate) duties: JoinHandle<()>,
    duties_stop: CancellationToken,
}

impl Services {
    /// Starts the services. `clock` must be the same clock that the replica uses to timestamp log
    /// entries. `connect` returns a connection to another node's client port, `host:port`, or
    /// `None` if the address is invalid.
    pub fn start(
        config: Config,
        replica: Replica,
        clock: Arc<Clock>,
        zones: Arc<SystemZones>,
        keys: Arc<Keys>,
        connect: impl Fn(&str) -> Option<Channel> + Send + Sync + 'static,
    ) -> Self {
        // Subscribe before reading the applied index, so that no log entry is missed between the
        // two steps.
        let effects = replica.subscribe_to_effects();
        let applied_index = replica.metrics().applied_index;

        let parts = NodeParts {
            replica,
            clock,
            zones,
            counters: Counters::default(),
            tracer: Tracer::start(&config.otlp_endpoint, "schednode", &config.name),
            disk: Arc::new(Disk::new(config.disk_reserve)),
            keys,
            channels: Channels::new(connect),
            watchers: Arc::new(Watchers::default()),
            events: Arc::new(Events::new(applied_index)),
            stopping: CancellationToken::new(),
            has_caught_up: AtomicBool::new(false),
            worker_fault: OnceLock::new(),
            stateful_set: OnceLock::new(),
            stall_monitor: OnceLock::new(),
            config,
        };
        let shared = Arc::new(SharedNodeState::from(parts));

        // This task ends by itself when the replica stops.
        tokio::spawn(publish_effects(effects, shared.watchers.clone(), shared.events.clone()));

        let duties_stop = CancellationToken::new();
        watch_disk(&shared, &duties_stop);

        let authenticator = Arc::new(Authenticator::new(shared));
        let leadership = Arc::new(Leadership::new(authenticator));
        let duties =
            tokio::spawn(leader::supervise_leader_jobs(leadership.clone(), duties_stop.clone()));

        Self { api: Arc::new(ApiContext::new(leadership)), duties, duties_stop }
    }

    /// Returns the gRPC services for clients and workers.
    pub fn grpc(&self) -> Routes {
        Routes::from(GrpcServices::new(&self.api, AuthMode::WithinProcess).into_router())
    }

    /// Asks the leader's duties to stop. Clients are still answered.
    pub fn stop_leader_jobs(&self) {
        self.duties_stop.cancel();
    }
}

/// Spawns the tasks that measure the disk and free space on it, until `stop` is cancelled.
fn watch_disk(shared: &SharedNodeState, stop: &CancellationToken) {
    let monitor = disk::monitor_free_space(
        shared.clock.clone(),
        shared.disk.clone(),
        shared.replica.clone(),
        shared.config.data_dir.clone(),
    );
    tokio::spawn(stop.clone().run_until_cancelled_owned(monitor));

    let reclaim =
        disk::reclaim_space(shared.clock.clone(), shared.disk.clone(), shared.replica.clone());
    tokio::spawn(stop.clone().run_until_cancelled_owned(reclaim));
}

/// Passes the effects of applied log entries to `watchers` and `events`, until the channel closes.
/// An *effect* ([`LeaderHint`]) is a note of what `apply` has changed. Every node gets them.
///
/// One async task feeds both, because waking a second task for each log entry would cost extra CPU
/// time on every node.
async fn publish_effects(
    mut effects: Receiver<Arc<[LeaderHint]>>,
    watchers: Arc<Watchers>,
    events: Arc<Events>,
) {
    loop {
        match effects.recv().await {
            Ok(batch) => {
                watchers.notify(&batch);
                events.add(&batch);
            }
            // Some effects were lost, so any watcher may have missed a change. `events` notices the
            // gap by itself, at the next log entry.
            Err(RecvError::Lagged(_)) => watchers.notify_all(),
            Err(RecvError::Closed) => return,
        }
    }
}
