//! A simulated node: a disk that stays, and processes that start and crash on it.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::{Mutex, MutexGuard};
use sched_core::{NodeId, Timestamp};
use sched_raft::{BootstrapState, Options, Replica};
use sched_trust::{ClusterKey, TrustError};
use schednode::clock::Clock;
use schednode::config::{Config, Settings};
use schednode::keys::Keys;
use schednode::services::Services;
use schednode::zones::SystemZones;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use crate::apply::apply;
use crate::chance::SeededRng;
use crate::dir::DataDir;
use crate::disk::Disk;
use crate::environment::{Environment, env};
use crate::mutants::Mutant;
use crate::net::{Port, peer_address};

/// The zone data of this machine. No seed depends on it.
static ZONES: OnceLock<Arc<SystemZones>> = OnceLock::new();
/// The key of all simulated clusters. The state depends on its fingerprint, so it is always the
/// same.
const CLUSTER_KEY: &str = include_str!("cluster.key");
/// Part of the message of a failed disk.
const DISK_FAULT_MESSAGE: &str = "input/output error";
/// Time for a crashed process to be cleared away.
const CRASH_CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Settings of consensus for one seed.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSetup {
    /// Number of nodes.
    pub nodes: u64,
    /// Entries between two snapshots.
    pub snapshot_entries: u64,
    /// Entries kept in the log before a snapshot.
    pub log_keep_entries: u64,
}

/// Work in progress. Boxed, so that consensus is compiled with this crate, and not again with every
/// test.
pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A node.
pub struct Host {
    /// Its node id.
    pub id: u64,
    /// Its name on the network.
    pub name: String,
    /// Its disk, which outlives its processes.
    pub disk: Arc<Disk>,
    setup: ClusterSetup,
    /// Set while a process starts, so that no second one starts beside it.
    starting: AtomicBool,
    process: Mutex<Option<Process>>,
}

struct Process {
    port: Port,
    replica: Replica,
    services: Services,
}

/// Returns the address of a node for clients and workers.
pub fn client_address(node: u64) -> String {
    format!("n{node}:7400")
}

impl Host {
    /// Returns a node with an empty disk, which is not running.
    pub fn new(id: u64, setup: ClusterSetup) -> Arc<Self> {
        Arc::new(Self {
            id,
            name: format!("n{id}"),
            disk: Disk::new(id),
            setup,
            starting: AtomicBool::new(false),
            process: Mutex::new(None),
        })
    }

    fn process(&self) -> MutexGuard<'_, Option<Process>> {
        self.process.lock()
    }

    /// Returns the replica, if the node runs.
    pub fn replica(&self) -> Option<Replica> {
        self.process().as_ref().map(|process| process.replica.clone())
    }

    /// Whether it leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.replica().is_some_and(|replica| replica.watch_role().borrow().leading)
    }

    /// Starts the node, unless it runs.
    pub fn start(self: &Arc<Self>) -> BoxedFuture<()> {
        let this = self.clone();
        Box::pin(async move {
            if this.process().is_none() && !this.starting.swap(true, Ordering::SeqCst) {
                this.start_process().await;
                this.starting.store(false, Ordering::SeqCst);
            }
        })
    }

    /// Transfers leadership to another node.
    pub fn transfer_leadership(&self, wait: Duration) -> Option<BoxedFuture<()>> {
        let replica = self.replica()?;
        // It may fail; then the leader stays.
        Some(Box::pin(async move { drop(replica.transfer_leadership(wait).await) }))
    }

    /// Takes a snapshot.
    pub fn snapshot(&self) -> Option<BoxedFuture<()>> {
        let replica = self.replica()?;
        Some(Box::pin(async move { drop(replica.snapshot_now().await) }))
    }

    /// Replaces the set of voters. Returns whether that was confirmed.
    pub fn change_voters(&self, voters: Vec<NodeId>) -> Option<BoxedFuture<bool>> {
        let replica = self.replica()?;
        Some(Box::pin(async move { replica.change_voters(voters).await.is_ok() }))
    }

    async fn start_process(self: &Arc<Self>) {
        let env = env();
        env.log_event(format!("{}: starts", self.name));
        let port = Port::new(&self.name);
        let clock = Arc::new(clock(&self.name));
        let options = self.options(&port, clock.clone());
        let replica = match Replica::start(DataDir::open(&self.disk), options).await {
            Ok(replica) => replica,
            Err(e) if e.to_string().contains(DISK_FAULT_MESSAGE) => {
                env.log_event(format!("{}: does not start: {e}", self.name));
                port.life.cancel();
                return self.disk.crash();
            }
            Err(e) => return env.record_finding(format!("{}: does not start: {e}", self.name)),
        };
        let zones = ZONES.get_or_init(|| Arc::new(SystemZones::open())).clone();
        let dial = port.clone();
        let connect = move |address: &str| Some(dial.channel(address));
        let keys = match keys(self.id) {
            Ok(keys) => Arc::new(keys),
            Err(e) => return env.record_finding(format!("{}: has no keys: {e}", self.name)),
        };
        let services =
            Services::start(config(self.id), replica.clone(), clock, zones, keys, connect);
        tokio::spawn(watch_role_and_bootstrap(env, self.id, replica.clone(), port.life.clone()));
        tokio::spawn(self.clone().restart_when_forked(replica.clone(), port.life.clone()));
        let routes = services.grpc();
        port.register(&client_address(self.id), ClientPortService { routes });
        *self.process() = Some(Process { port, replica, services });
    }

    /// Restarts the node if its history has forked, as `schednode` does.
    async fn restart_when_forked(self: Arc<Self>, replica: Replica, life: CancellationToken) {
        if life.run_until_cancelled(replica.wait_forked()).await.is_none() {
            return;
        }

        let env = env();
        env.log_event(format!("{}: has forked", self.name));
        if !env.may_fork() {
            env.record_finding(format!("{}: gives up its data without a reason", self.name));
        }
        self.crash();
        self.start().await;
    }

    fn options(self: &Arc<Self>, port: &Port, clock: Arc<Clock>) -> Options {
        let now = Arc::new(move || clock.entry_timestamp());
        let mut options =
            Options::new(port.clone(), peer_address(&self.name), client_address(self.id), now);
        options.name.clone_from(&self.name);
        options.initial_cluster =
            (1..=self.setup.nodes).map(|id| peer_address(&format!("n{id}"))).collect();
        options.snapshot_entries = self.setup.snapshot_entries;
        options.log_keep_entries = self.setup.log_keep_entries;
        options.seed = env().with_rng(SeededRng::next_u64);
        options.apply = apply;
        let host = Arc::downgrade(self);
        let life = port.life.clone();
        options.on_fatal = Arc::new(move |fatal| {
            // A crashed process finds its disk gone, which means nothing.
            if life.is_cancelled() {
                return;
            }
            let Some(host) = host.upgrade() else { return };
            let env = env();
            env.log_event(format!("{}: stops itself: {}", host.name, fatal.problem));
            if !fatal.problem.contains(DISK_FAULT_MESSAGE) {
                env.record_finding(format!(
                    "{}: a fatal failure without a fault: {}",
                    host.name, fatal.problem
                ));
            }
            host.crash();
        });
        options
    }

    /// Ends the process at once. Data that was not synced is lost.
    pub fn crash(&self) {
        let Some(process) = self.process().take() else { return };
        env().log_event(format!("{}: crashes", self.name));
        process.port.life.cancel();
        self.disk.crash();
        // The rest of the process reaches neither disk nor network. It is only cleared away.
        tokio::spawn(async move {
            process.services.stop_leader_jobs();
            drop(timeout(CRASH_CLEANUP_TIMEOUT, process.replica.shutdown()).await);
        });
    }
}

/// Returns the clock of a process. The wall clock may be wrong.
fn clock(host: &str) -> Clock {
    let host = host.to_owned();
    Clock::new(|| env().uptime(), move || Timestamp::from_millis(env().wall_ms(&host)))
}

/// Records leadership changes, and reports a failed bootstrap as a finding, unless a simulated disk
/// fault stopped it.
async fn watch_role_and_bootstrap(
    env: Arc<Environment>,
    node: u64,
    replica: Replica,
    life: CancellationToken,
) {
    let mut roles = replica.watch_role();
    let mut bootstrap = replica.watch_bootstrap_state();
    loop {
        {
            let role = roles.borrow_and_update().clone();
            if role.leading && !life.is_cancelled() {
                env.log_event(format!("n{node}: leads term {}", role.term));
                env.record_leader(node, role.term);
            }
        }
        if let BootstrapState::Failed { reason } = &*bootstrap.borrow_and_update()
            && !life.is_cancelled()
            && !reason.contains(DISK_FAULT_MESSAGE)
        {
            env.record_finding(format!("n{node}: is refused: {reason}"));
        }
        tokio::select! {
            biased;
            () = life.cancelled() => return,
            changed = roles.changed() => if changed.is_err() { return },
            changed = bootstrap.changed() => if changed.is_err() { return },
        }
    }
}

fn keys(id: u64) -> Result<Keys, TrustError> {
    Keys::in_memory(ClusterKey::from_pem(CLUSTER_KEY)?, NodeId(id))
}

/// Returns the configuration of a node. Settings for sockets and files are not used.
#[allow(clippy::expect_used, reason = "these settings are complete")]
fn config(id: u64) -> Config {
    let settings = Settings {
        data_dir: Some("/sim".into()),
        advertise: Some(client_address(id)),
        peer_advertise: Some(peer_address(&format!("n{id}"))),
        disk_reserve: Some("4M".to_owned()),
        ..Settings::default()
    };
    Config::resolve(settings).expect("settings of the simulation")
}

/// The client port. One mutant is made here: it answers before anything is committed.
#[derive(Clone)]
struct ClientPortService {
    routes: Routes,
}

impl Service<Request<Body>> for ClientPortService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let premature =
            env().has_mutant(Mutant::AckBeforeCommit) && request.uri().path().ends_with("/Submit");
        let answer = self.routes.call(request);
        Box::pin(async move {
            if !premature {
                return answer.await;
            }
            tokio::spawn(answer);
            // One empty message: accepted.
            let message = http_body_util::Full::new(bytes::Bytes::from_static(&[0; 5]));
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
            let body = message.with_trailers(std::future::ready(Some(Ok(trailers))));
            let mut response = Response::new(Body::new(body));
            let kind = http::HeaderValue::from_static("application/grpc");
            response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
            Ok(response)
        })
    }
}
