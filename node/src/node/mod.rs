//! Starts and stops a node.
//!
//! This module creates the files, sockets and threads, and hands them to the services. The
//! simulation tests can therefore run the same services without real files, sockets or threads.
//! Signals and exit codes are left to `main`.
//!
//! A node starts its parts in this order, because each builds on those before it:
//!
//! 1. The data folder and the keys.
//! 2. The *replica*, which is this node's copy of the Raft log and of the tables, and the *peer
//!    port*, on which it talks to the other replicas. Both run on the consensus thread.
//! 3. The *services*: the API, and the *duties*, which are loops that run while this node leads.
//! 4. The background tasks, and the *client port*, which serves clients and workers.
//! 5. The built-in worker, which connects to the leader like any other worker.
//!
//! The order of stopping matters, too. The worker leaves and leadership is handed over while the
//! node still works. Then the duties stop, the client port and the log close, and the data folder
//! is released ([`Node::stop`]).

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
use sched_trust::{Listener, PlaintextHandler, TrustError, WebCertificate};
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
use crate::shared::{SharedNodeState, connection_pool};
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
/// How long a stopping node waits for requests in progress to finish.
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
        let client =
            TcpListener::bind(config.listen).map_err(bind_error("listen", config.listen))?;
        let peers = TcpListener::bind(config.peer_listen)
            .map_err(bind_error("peer_listen", config.peer_listen))?;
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
        let client_address = client.local_addr().map_err(bind_error("listen", config.listen))?;
        let peer_address =
            peers.local_addr().map_err(bind_error("peer_listen", config.peer_listen))?;
        config.set_bound_addresses(client_address, peer_address);
        Ok(Self { client, peers })
    }
}

/// Returns a function that attributes a socket's error to the setting that gave its address.
fn bind_error(setting: &'static str, address: SocketAddr) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Bind { setting, address, source }
}

/// A running node.
pub struct Node {
    services: Services,
    worker: Option<WorkerHandle>,
    server: JoinHandle<()>,
    server_stop: CancellationToken,
    /// Tasks that are aborted when the node stops.
    background: [JoinHandle<()>; 3],
    /// Signals that the data folder is released.
    released: oneshot::Receiver<()>,
    /// Keeps the consensus thread running until the node is dropped.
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

        let data = open_data_dir(&config)?;
        let stateful_set = StatefulSet::from_config(&config).map_err(KeyError::Kubernetes)?;
        let is_new = data.identity().cluster.is_none();
        let has_no_configured_members = config.initial_cluster.is_empty() && config.join.is_empty();
        if is_new && stateful_set.is_none() && has_no_configured_members {
            return Err(StartError::NoCluster { data_dir: config.data_dir.display().to_string() });
        }
        let released = watch_release(&data);

        let identity = data.identity();
        let is_member = identity.cluster.is_some();
        let keys = Arc::new(Keys::load(&config, identity.node, is_member).await?);
        let web = Arc::new(web_certificate(&config, &keys).map_err(KeyError::Trust)?);

        // Start the replica and the peer port on the consensus thread.
        let clock = Arc::new(Clock::default());
        let consensus = ConsensusThread::start().map_err(StartError::Thread)?;
        let peers = peer_transport(&consensus, listeners.peers, &keys)
            .map_err(bind_error("peer_listen", config.peer_listen))?;
        let enrollment = Arc::new(EnrollmentService::new(keys.clone()));
        let mut options = raft_options(&config, peers, clock.clone());
        options.key_holder = Some(enrollment.clone());
        if let Some(set) = &stateful_set {
            options.initial_cluster = set.peers(&config, is_new).await;
        }
        let started = consensus.handle.spawn(Replica::start(data.clone(), options)).await;
        let replica = started.map_err(|error| RaftError::Stopped(error.to_string()))??;
        replica.watch_services(tokio::runtime::Handle::current());
        consensus.start_measuring().await;

        // Start the services on top of the replica.
        let client_socket =
            async_listener(listeners.client).map_err(bind_error("listen", config.listen))?;
        let zones = Arc::new(SystemZones::open());
        let dial_keys = keys.clone();
        let connect = move |address: &str| connection_pool::dial(&dial_keys, address);
        let services = Services::start(config, replica, clock, zones, keys, connect);

        let shared = &services.api.shared;
        shared.stall_monitor.get_or_init(|| consensus.stall_monitor.clone());
        if let Some(set) = stateful_set {
            shared.stateful_set.get_or_init(|| set);
        }
        enrollment.start_admitting_nodes(shared);

        // Accept TLS handshakes on the client port.
        let plaintext = server::plaintext_responder(shared);
        let tls = shared.keys.tls.clone().with_web_certificate(web.clone());
        let handshakes_max = sockets.handshakes_max as usize;
        let listener =
            Listener::with_handshake_limit(handshakes_max, client_socket, tls, plaintext.clone());

        let server_stop = CancellationToken::new();
        let (leader_sender, leader_address) = watch::channel(Vec::new());
        let background = spawn_background_tasks(shared, leader_sender, web, plaintext);
        let server = spawn_server(&services, listener, server_stop.clone());
        let worker = start_worker(shared, &data, supervisor, leader_address)?;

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

    /// Waits until this node has found that it holds a history that the cluster has left. The
    /// caller must then [`stop`](Self::stop) it and start it again, so that it rebuilds itself.
    pub async fn wait_until_forked(&self) {
        self.services.api.replica.wait_forked().await;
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
        let mut worker_stopping =
            self.worker.map(|worker| tokio::spawn(async move { worker.stop(drain_timeout).await }));
        // Stop the worker before transferring leadership, because its goodbye message would be lost
        // during the transfer. The cluster could then still assign runs to the worker, and those
        // runs would wait until its lease expires.
        if let Some(leaving) = &mut worker_stopping
            && timeout(WORKER_STOP_TIMEOUT, leaving).await.is_ok()
        {
            worker_stopping = None;
        }

        hand_over_leadership(&shared).await;
        if let Some(leaving) = worker_stopping {
            // Ignore the result, because a panic in the task has already been reported.
            let _ = leaving.await;
        }

        self.services.stop_leader_jobs();
        join_or_abort("the duties", CLOSE_TIMEOUT, self.services.duties).await;
        shared.tracer.flush().await;

        self.server_stop.cancel();
        join_or_abort("the client port", OPEN_REQUESTS_FINISH_TIMEOUT, self.server).await;
        if timeout(CLOSE_TIMEOUT, shared.replica.shutdown()).await.is_err() {
            tracing::warn!("log not closed in time");
        }
        for task in &self.background {
            task.abort();
        }

        let node = shared.replica.node();
        drop(shared);
        drop(self.services.api);
        // Wait until the data folder is released, so that the next node to open it does not find it
        // in use.
        if timeout(CLOSE_TIMEOUT, self.released).await.is_err() {
            tracing::warn!("data folder not released in time");
        }
        tracing::info!(%node, "stopped");
    }
}

/// Opens the data folder with the configured memory and disk reserve.
fn open_data_dir(config: &Config) -> Result<DataDir, StorageError> {
    let options = StorageOptions {
        disk_reserve_bytes: config.disk_reserve,
        ..StorageOptions::for_memory(config.memory)
    };
    DataDir::open_with(&config.data_dir, options)
}

/// Returns a receiver that completes when the data folder is released.
fn watch_release(data: &DataDir) -> oneshot::Receiver<()> {
    let (sender, released) = oneshot::channel();
    data.on_release(move || {
        // Ignore a send error: the receiver is gone if the process is already exiting.
        let _ = sender.send(());
    });
    released
}

/// Creates the transport between nodes on the peer port.
fn peer_transport(
    consensus: &ConsensusThread,
    listener: TcpListener,
    keys: &Keys,
) -> io::Result<Tcp> {
    // Enter the consensus runtime, because a socket is driven by the runtime in which it is
    // registered.
    let _runtime_guard = consensus.handle.enter();
    Tcp::new(listener, keys.identity.clone())
}

/// Spawns the tasks that run until [`Node::stop`] aborts them.
fn spawn_background_tasks(
    shared: &Arc<SharedNodeState>,
    leader_sender: watch::Sender<Vec<String>>,
    web: Arc<WebCertificate>,
    plaintext: PlaintextHandler,
) -> [JoinHandle<()>; 3] {
    // Releasing memory writes the buffers to files, so it must wait while the disk is tight.
    let disk = shared.disk.clone();
    shared.replica.release_memory_when_quiet(move || !disk.is_tight());

    [
        tokio::spawn(embedded::keep_leader_address_updated(shared.clone(), leader_sender)),
        tokio::spawn(maintain_keys(shared.clone(), web, plaintext)),
        tokio::spawn(wait_caught_up_and_ensure_key_secret(shared.clone())),
    ]
}

/// Serves the client port until `stop` is cancelled. If the port fails, the process exits.
fn spawn_server(
    services: &Services,
    listener: Listener,
    stop: CancellationToken,
) -> JoinHandle<()> {
    let api = services.api.clone();
    tokio::spawn(async move {
        if let Err(error) = server::serve(api, listener, stop.cancelled_owned()).await {
            tracing::error!(%error, "client port failed");
            std::process::exit(sched_raft::FATAL_EXIT_CODE);
        }
    })
}

/// Starts the built-in worker. Returns `None` if it has no slots, or if its journal is unusable.
fn start_worker(
    shared: &Arc<SharedNodeState>,
    data: &DataDir,
    supervisor: PathBuf,
    leader_address: watch::Receiver<Vec<String>>,
) -> Result<Option<WorkerHandle>, WorkerError> {
    if shared.config.slots == 0 {
        return Ok(None);
    }

    match embedded::start(shared, data, supervisor, leader_address) {
        Ok(worker) => Ok(Some(worker)),
        // An unusable journal disables only the worker. The node starts anyway, because the cluster
        // relies on its vote and its copy of the data.
        Err(WorkerError::Journal(
            error @ (JournalError::Damaged { .. } | JournalError::Io { .. }),
        )) => {
            tracing::error!(%error, "worker not started; the node runs without it");
            shared.worker_fault.get_or_init(|| error.to_string());
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Transfers leadership to another voter, if this node leads and there is one.
async fn hand_over_leadership(shared: &SharedNodeState) {
    let is_leading = shared.is_leading();
    let voters = shared.replica.members().iter().filter(|member| member.voter).count();
    if !is_leading || voters <= 1 {
        return;
    }

    match shared.replica.transfer_leadership(HAND_OVER_TIMEOUT).await {
        Ok(()) => tracing::info!("leadership handed over"),
        Err(error) => tracing::warn!(
            %error,
            "leadership not handed over, the other voters will elect a leader"
        ),
    }
}

/// Records when the replica has caught up. In a StatefulSet, it then ensures that the Secret with
/// the cluster key exists.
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
async fn join_or_abort(name: &str, within: Duration, mut task: JoinHandle<()>) {
    if timeout(within, &mut task).await.is_err() {
        tracing::info!("{name} did not stop in time, aborting");
        task.abort();
    }
}

/// Translates the node's configuration into the options of its replica.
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

/// Registers the client port with the current tokio runtime.
fn async_listener(listener: TcpListener) -> io::Result<tokio::net::TcpListener> {
    // Ask for the largest possible backlog, because all workers connect at once after a failover.
    // The kernel caps the value at its own limit.
    rustix::net::listen(&listener, i32::MAX)?;
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}
