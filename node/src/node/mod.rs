//! Starts and stops a node.
//!
//! This module creates the files, sockets and threads, and hands them to the services. The
//! simulation can therefore run the same services without real files, sockets or threads. The order
//! of stopping matters: the worker leaves and leadership is handed over before the ports and the
//! log close. Signals and exit codes are left to `main`.

pub(crate) mod embedded;
pub(crate) mod enroll;
pub mod inspect;
pub(crate) mod key_upkeep;
pub mod open_files;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use sched_core::NodeId;
use sched_raft::{BootstrapState, Options, RaftError, Replica, Tcp};
use sched_storage::{DataDir, Storage, StorageError, StorageOptions};
use sched_trust::{Listener, TrustError, WebCertificate};
use sched_worker::journal::JournalError;
use sched_worker::{WorkerError, WorkerHandle, supervisor_client};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::clock::{self, Clock};
use crate::config::Config;
use crate::keys::{KeyError, Keys};
use crate::node::enroll::EnrollmentService;
use crate::node::key_upkeep::maintain_keys;
use crate::node::open_files::SocketLimits;
use crate::server;
use crate::services::Services;
use crate::shared::consensus::ConsensusThread;
use crate::shared::{SharedNodeState, connection_pool, disk};
use crate::stateful_set::StatefulSet;
use crate::zones::SystemZones;

/// How long a stopping node waits for its own worker to leave before the node hands over
/// leadership. If the worker needs longer to finish its runs, it sends its goodbye message to the
/// next leader.
const WORKER_STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// When a node is removed from the cluster or its terminal is closed, the node waits up to this
/// long for its runs to finish. Without this timeout, a run that has no time limit could go on
/// forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);
/// Timeout for handing over leadership.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for calls in progress to finish.
const OPEN_REQUESTS_FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for stopping the duties, closing the log and releasing the data folder.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error(
        "{setting} = {address}: {source}; is another node running there? Stop it, or choose \
         another port"
    )]
    Bind {
        /// Name of the setting.
        setting: &'static str,
        /// Configured address.
        address: SocketAddr,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The data folder could not be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node has no keys.
    #[error(transparent)]
    Keys(#[from] KeyError),
    /// The replica could not be started.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// A new node has no cluster to bootstrap or join.
    #[error(
        "{data_dir} belongs to no cluster yet, and neither initial_cluster nor join is set: give \
         every initial member the same --initial-cluster HOST:PORT,… (a single node: its own \
         peer address), or --join HOST:PORT for an existing cluster"
    )]
    NoCluster {
        /// The data folder.
        data_dir: String,
    },
    /// The operating system could not create the consensus thread.
    #[error("the thread of consensus could not be started: {0}")]
    Thread(#[source] io::Error),
    /// The worker could not be started.
    #[error("worker: {0}")]
    Worker(#[from] WorkerError),
}

/// The bound ports of a node.
#[derive(Debug)]
pub struct Listeners {
    client: TcpListener,
    peers: TcpListener,
}

impl Listeners {
    /// Binds the client port and the peer port. If a port is configured as 0, writes the port that
    /// the system chose to `config`.
    ///
    /// # Errors
    /// Fails if a port is in use, or an address does not belong to this machine.
    pub fn bind(config: &mut Config) -> Result<Self, StartError> {
        let bind = |setting, address| {
            TcpListener::bind(address).map_err(|source| StartError::Bind {
                setting,
                address,
                source,
            })
        };
        let client = bind("listen", config.listen)?;
        let peers = bind("peer_listen", config.peer_listen)?;
        Self::from_sockets(config, client, peers)
    }

    /// Uses sockets that the caller has already bound. This helps if a node's address must be known
    /// before the node is configured. The sockets' addresses replace `listen` and `peer_listen` in
    /// `config`.
    ///
    /// # Errors
    /// Fails if the local address of a socket cannot be read.
    pub fn from_sockets(
        config: &mut Config,
        client: TcpListener,
        peers: TcpListener,
    ) -> Result<Self, StartError> {
        let address = |setting, listener: &TcpListener, address| {
            listener.local_addr().map_err(|source| StartError::Bind { setting, address, source })
        };
        let bound = address("listen", &client, config.listen)?;
        let peers_bound = address("peer_listen", &peers, config.peer_listen)?;
        config.set_bound_addresses(bound, peers_bound);
        Ok(Self { client, peers })
    }
}

/// A running node.
pub struct Node {
    services: Services,
    worker: Option<WorkerHandle>,
    server: JoinHandle<()>,
    server_stop: CancellationToken,
    /// Tasks that are aborted when the node stops.
    background: [JoinHandle<()>; 5],
    /// Signals that the data folder is released.
    released: oneshot::Receiver<()>,
    _consensus: ConsensusThread,
}

impl Node {
    /// Opens the data folder and starts serving. The node joins or bootstraps the cluster in the
    /// background, so this function does not wait for a leader. It does wait if the cluster key
    /// must first be fetched from other nodes.
    ///
    /// # Errors
    /// Fails if the configuration, the data folder or an address cannot be used. The error message
    /// says what to do.
    pub async fn start(config: Config, listeners: Listeners) -> Result<Self, StartError> {
        Self::start_with(config, listeners, supervisor_client::supervisor_program_path()).await
    }

    /// Like [`start`](Self::start), but for a node that is embedded in a program other than
    /// `schednode`. `supervisor` is the program that supervises the processes of runs.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn start_with(
        mut config: Config,
        listeners: Listeners,
        supervisor: PathBuf,
    ) -> Result<Self, StartError> {
        let sockets = SocketLimits::from_rlimit(config.connections_max);
        config.connections_max = sockets.connections_max;
        let storage = StorageOptions {
            disk_reserve_bytes: config.disk_reserve,
            ..StorageOptions::for_memory(config.memory)
        };
        let data = DataDir::open_with(&config.data_dir, storage)?;
        let set = StatefulSet::from_config(&config).map_err(KeyError::Kubernetes)?;
        let is_new = data.identity().cluster.is_none();
        if is_new && set.is_none() && config.initial_cluster.is_empty() && config.join.is_empty() {
            return Err(StartError::NoCluster { data_dir: config.data_dir.display().to_string() });
        }
        let (free, released) = oneshot::channel();
        data.on_release(move || {
            // Ignore a send error: the receiver is gone if the process is already exiting.
            let _ = free.send(());
        });
        let identity = data.identity();
        let keys = Arc::new(Keys::load(&config, identity.node, identity.cluster.is_some()).await?);
        let web = Arc::new(web_certificate(&config, &keys).map_err(KeyError::Trust)?);
        let clock = Arc::new(Clock::default());
        let consensus = ConsensusThread::start().map_err(StartError::Thread)?;
        let peers = {
            // Enter the consensus runtime, because a socket is driven by the runtime in which it is
            // registered.
            let _within = consensus.handle.enter();
            Tcp::new(listeners.peers, keys.identity.clone())
        };
        let peers = peers.map_err(|source| StartError::Bind {
            setting: "peer_listen",
            address: config.peer_listen,
            source,
        })?;
        let entrance = Arc::new(EnrollmentService::new(keys.clone()));
        let mut options = raft_options(&config, peers, clock.clone());
        options.key_holder = Some(entrance.clone());
        if let Some(set) = &set {
            options.initial_cluster = set.peers(&config, is_new).await;
        }
        let replica = consensus.handle.spawn(Replica::start(data.clone(), options)).await;
        let replica = replica.map_err(|e| RaftError::Stopped(e.to_string()))??;
        consensus.start_measuring().await;
        let listener = async_listener(&config, listeners.client)?;
        let zones = Arc::new(SystemZones::open());
        let own_keys = keys.clone();
        let connect = move |address: &str| connection_pool::dial(&own_keys, address);
        let services = Services::start(config, replica, clock, zones, keys, connect);
        let shared = &services.api.shared;
        shared.holds.get_or_init(|| consensus.holds.clone());
        if let Some(set) = set {
            shared.stateful_set.get_or_init(|| set);
        }
        entrance.start_admitting_nodes(shared);
        let plain = server::plaintext_responder(shared);
        let tls = shared.keys.tls.clone().with_web_certificate(web.clone());
        let listener = Listener::with_handshake_limit(
            sockets.handshakes_max as usize,
            listener,
            tls,
            plain.clone(),
        );
        let server_stop = CancellationToken::new();
        let folder = &shared.config.data_dir;
        let (leader_address, nodes) = watch::channel(Vec::new());
        let background = [
            tokio::spawn(embedded::keep_leader_address_updated(shared.clone(), leader_address)),
            tokio::spawn(disk::monitor_free_space(
                shared.clock.clone(),
                shared.disk.clone(),
                folder.clone(),
            )),
            tokio::spawn(disk::reclaim_space(
                shared.clock.clone(),
                shared.disk.clone(),
                folder.clone(),
                shared.replica.clone(),
            )),
            tokio::spawn(maintain_keys(shared.clone(), web, plain)),
            tokio::spawn(wait_caught_up_and_ensure_key_secret(shared.clone())),
        ];
        let server = tokio::spawn({
            let api = services.api.clone();
            let stop = server_stop.clone();
            async move {
                if let Err(e) = server::serve(api, listener, stop.cancelled_owned()).await {
                    tracing::error!(error = %e, "client port failed");
                    std::process::exit(sched_raft::FATAL_EXIT_CODE);
                }
            }
        });
        let worker = match (shared.config.slots > 0)
            .then(|| embedded::start(shared, &data, supervisor, nodes))
        {
            // The cluster still relies on the node's vote and its copy of the data.
            Some(Err(WorkerError::Journal(
                error @ (JournalError::Damaged { .. } | JournalError::Io { .. }),
            ))) => {
                tracing::error!(%error, "worker not started; the node runs without it");
                shared.worker_fault.get_or_init(|| error.to_string());
                None
            }
            started => started.transpose()?,
        };
        Ok(Self {
            services,
            worker,
            server,
            server_stop,
            background,
            released,
            _consensus: consensus,
        })
    }

    /// Returns this node's id, which was created with its data folder.
    pub fn id(&self) -> NodeId {
        self.services.api.replica.node()
    }

    /// Returns the fingerprint by which clients recognize the cluster.
    pub fn fingerprint(&self) -> String {
        self.services.api.keys.fingerprint().to_string()
    }

    /// Returns the node's configuration, with the ports on which it actually listens.
    pub fn config(&self) -> &Config {
        &self.services.api.config
    }

    /// Returns the fault that keeps this node's own worker from taking runs.
    pub fn worker_fault(&self) -> Option<String> {
        self.services.api.worker_fault.get().cloned()
    }

    /// Returns the version of the time-zone data in use.
    pub fn zone_data_version(&self) -> String {
        self.services.api.zones.version().to_string()
    }

    /// Waits until the node knows a leader.
    pub async fn wait_until_ready(&self) {
        // The wait cannot fail, because the channel stays open as long as this node lives.
        let _ = self.services.api.replica.watch_role().wait_for(|role| role.leader.is_some()).await;
    }

    /// Waits until joining or bootstrapping a cluster has failed for good. Returns a message with
    /// the reason and the remedy.
    pub async fn wait_until_refused(&self) -> String {
        let mut bootstrap = self.services.api.replica.watch_bootstrap_state();
        loop {
            if let BootstrapState::Failed { reason } = &*bootstrap.borrow_and_update() {
                return reason.clone();
            }
            // The wait cannot fail, because the channel stays open as long as this node lives.
            let _ = bootstrap.changed().await;
        }
    }

    /// Waits until this node has been removed from the cluster and its worker's runs have ended.
    /// The node then has nothing left to do, so the caller should [`stop`](Self::stop) it.
    pub async fn wait_until_removed(&self) {
        self.services.api.replica.wait_removed().await;
        self.drain_worker().await;
    }

    /// Whether this node knows that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.services.api.replica.wait_removed().now_or_never().is_some()
    }

    /// If the StatefulSet was scaled down and no longer includes this pod, waits a few seconds for
    /// the cluster to remove this node. Call this before [`stop`](Self::stop).
    pub async fn leave_if_scaled_down(&self) {
        if let Some(set) = self.services.api.stateful_set.get() {
            set.leave_if_scaled_down(&self.services.api.replica).await;
        }
    }

    /// Stops the worker from accepting new runs, and waits until its current runs have ended.
    pub async fn drain_worker(&self) {
        if let Some(worker) = &self.worker {
            worker.drain(DRAIN_TIMEOUT).await;
        }
    }

    /// Terminates the runs of the node's worker, and stops it from accepting new runs. Returns the
    /// number of terminated runs.
    pub async fn end_runs(&self) -> usize {
        let Some(worker) = &self.worker else { return 0 };
        let running = worker.status().borrow().engine.running;
        worker.shutdown().await;
        running
    }

    /// Shuts down cleanly: stops the worker and transfers leadership, then stops the servers and
    /// closes the log. Where possible, the worker's commands and containers keep running after the
    /// shutdown.
    pub async fn stop(self) {
        let shared = self.services.api.shared.clone();
        shared.stopping.cancel();
        let drain_timeout = Duration::from_millis(shared.config.drain_ms);
        let mut worker =
            self.worker.map(|worker| tokio::spawn(async move { worker.stop(drain_timeout).await }));
        // Stop the worker before transferring leadership, because its goodbye message would be lost
        // during the transfer. The cluster could then still assign runs to the worker, and those
        // runs would wait until its lease expires.
        if let Some(leaving) = &mut worker
            && timeout(WORKER_STOP_TIMEOUT, leaving).await.is_ok()
        {
            worker = None;
        }
        let leading = shared.is_leading();
        let voters = shared.replica.members().iter().filter(|member| member.voter).count();
        if leading && voters > 1 {
            match shared.replica.transfer_leadership(HAND_OVER_TIMEOUT).await {
                Ok(()) => tracing::info!("leadership handed over"),
                Err(e) => {
                    tracing::warn!(
                        error = %e,
                        "leadership not handed over, the other voters will elect a leader"
                    )
                }
            }
        }
        if let Some(worker) = worker {
            // Ignore the result, because a panic in the task has already been reported.
            let _ = worker.await;
        }
        self.services.stop_leader_jobs();
        join_or_abort("the duties", CLOSE_TIMEOUT, self.services.duties).await;
        shared.tracer.flush().await;
        self.server_stop.cancel();
        join_or_abort("the client port", OPEN_REQUESTS_FINISH_TIMEOUT, self.server).await;
        if timeout(CLOSE_TIMEOUT, shared.replica.shutdown()).await.is_err() {
            tracing::warn!("log not closed in time");
        }
        self.background.iter().for_each(JoinHandle::abort);
        let node = shared.replica.node();
        drop((shared, self.services.api));
        // Wait until the data folder is released, so that the next node to open it does not find it
        // in use.
        if timeout(CLOSE_TIMEOUT, self.released).await.is_err() {
            tracing::warn!("data folder not released in time");
        }
        tracing::info!(%node, "stopped");
    }
}

async fn wait_caught_up_and_ensure_key_secret(shared: Arc<SharedNodeState>) {
    shared.replica.wait_caught_up().await;
    shared.has_caught_up.store(true, Ordering::Relaxed);
    if let Some(set) = shared.stateful_set.get() {
        set.ensure_key_secret(&shared.config, &shared.keys.newest_cluster_key()).await;
    }
}

/// Returns the certificate that this node presents to browsers and monitoring tools. It covers all
/// names that they use to reach this node.
fn web_certificate(config: &Config, keys: &Keys) -> Result<WebCertificate, TrustError> {
    let host = config.advertise.rsplit_once(':').map_or("", |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1", host].map(str::to_owned).into();
    names.extend(config.web_names.iter().cloned());
    names.sort();
    names.dedup();
    WebCertificate::new(
        keys.issuer(),
        names,
        config.web_certificate_files(),
        clock::unix_seconds_now(),
    )
}

/// Waits for a tokio task to end, and aborts it if that takes longer than `within`.
async fn join_or_abort(what: &str, within: Duration, mut task: JoinHandle<()>) {
    if timeout(within, &mut task).await.is_err() {
        tracing::info!("{what} did not stop in time, aborting");
        task.abort();
    }
}

fn raft_options(config: &Config, peers: Tcp, clock: Arc<Clock>) -> Options {
    let now = Arc::new(move || clock.entry_timestamp());
    let mut options =
        Options::new(peers, config.peer_advertise.clone(), config.advertise.clone(), now);
    options.name.clone_from(&config.name);
    options.initial_cluster.clone_from(&config.initial_cluster);
    options.join.clone_from(&config.join);
    // Scale the heartbeat interval and both election timeouts by the same factor, to keep their
    // default ratios.
    let scale =
        |ms| ms * config.election_timeout_ms / sched_raft::ELECTION_TIMEOUT_MS_DEFAULT.start;
    options.heartbeat_ms = scale(options.heartbeat_ms);
    options.election_timeout_ms_min = scale(options.election_timeout_ms_min);
    options.election_timeout_ms_max = scale(options.election_timeout_ms_max);
    options.snapshot_entries = config.snapshot_entries;
    options
}

fn async_listener(
    config: &Config,
    listener: TcpListener,
) -> Result<tokio::net::TcpListener, StartError> {
    let convert = || {
        // Ask for the largest possible backlog, because all workers connect at once after a
        // failover. The kernel caps the value at its own limit.
        rustix::net::listen(&listener, i32::MAX)?;
        listener.set_nonblocking(true)?;
        tokio::net::TcpListener::from_std(listener)
    };
    convert().map_err(|source| StartError::Bind {
        setting: "listen",
        address: config.listen,
        source,
    })
}
