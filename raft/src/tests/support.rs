//! Test clusters.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sched_core::access::Principal;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::schedule::Schedule;
use sched_core::tables::{Key, SchedulerMetadata, View, read_record};
use sched_core::task::{EncodedAction, NextRun, TaskSpec};
use sched_core::{NodeId, RequestKey, TaskId, Timestamp};
use sched_proto::peer::peer_client::PeerClient;
use sched_storage::{DataDir, RaftGroupStorage, Storage};
use sched_trust::{ClusterKey, NodeKey, paths};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::error::RaftError;
use crate::membership::join::add_or_update_member;
use crate::role::{BootstrapState, Role};
use crate::{
    Channel, CommandOrigin, FatalError, Identity, Network, Options, ProposeError, Replica, Tcp,
};

/// Timeout of all waits; only a failing test waits this long.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

impl Replica {
    /// Waits until the node belongs to a cluster, or its bootstrap has failed.
    pub(super) async fn wait_bootstrapped(&self, timeout: Duration) -> Result<(), RaftError> {
        let mut states = self.watch_bootstrap_state();
        let ended = states.wait_for(|state| !matches!(state, BootstrapState::Waiting { .. }));
        let state = tokio::time::timeout(timeout, ended).await.unwrap().unwrap().clone();
        match state {
            BootstrapState::Failed { reason } => Err(RaftError::Bootstrap(reason)),
            _ => Ok(()),
        }
    }

    /// Adds a learner, as its request to join would.
    pub(super) async fn add_learner(
        &self,
        node: NodeId,
        peer_address: String,
    ) -> Result<(), RaftError> {
        add_or_update_member(self.core(), node.0, &peer_address, self.core().member_key(node.0))
            .await
    }
}

pub(super) fn open_group(path: &Path) -> (DataDir, RaftGroupStorage) {
    let data = DataDir::open(path).unwrap();
    let group = data.open_raft_group().unwrap();
    (data, group)
}

pub(super) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Timestamp::from_millis(since.as_millis() as i64)
}

/// Returns a listener on a random loopback address, and the address. A stopped node must find its
/// port free when it restarts; on 127.0.0.1, another connection could have taken it.
pub(super) fn bind() -> (TcpListener, SocketAddr) {
    let host =
        Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random_range(1..255));
    let listener = TcpListener::bind((host, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// The key of all test clusters.
pub(super) static CLUSTER_KEY: LazyLock<ClusterKey> =
    LazyLock::new(|| ClusterKey::generate().unwrap());

/// Returns the key of the node with this data folder.
pub(super) fn node_key(dir: &Path) -> NodeKey {
    NodeKey::read_or_create(&paths::node_key_path(dir)).unwrap()
}

/// Returns the identity of a node with a certificate of `cluster`, which trusts the test clusters.
pub(super) fn identity(cluster: &ClusterKey, key: &NodeKey, node: u64) -> Identity {
    let certificate = Arc::new(cluster.issue_node_certificate(key, node).unwrap());
    Identity::new(key.hash(), certificate, cluster, CLUSTER_KEY.fingerprint()).unwrap()
}

/// Returns a client of a peer port.
pub(super) fn client_with_identity(identity: Identity, address: SocketAddr) -> PeerClient<Channel> {
    let network = Tcp::new(bind().0, identity).unwrap();
    PeerClient::new(network.connect(&address.to_string(), None).unwrap())
}

/// A member of a test cluster, running or not.
pub(super) struct Node {
    pub(super) dir: TempDir,
    pub(super) address: SocketAddr,
    pub(super) listener: Option<TcpListener>,
    replica: Option<Replica>,
    pub(super) fatal: Arc<watch::Sender<Vec<FatalError>>>,
}

impl Node {
    pub(super) fn new() -> Self {
        let (listener, address) = bind();
        let dir = tempfile::tempdir().unwrap();
        Self {
            dir,
            address,
            listener: Some(listener),
            replica: None,
            fatal: Arc::new(watch::Sender::default()),
        }
    }

    /// Starts the node with options modified by `change`.
    pub(super) async fn start(&mut self, change: impl FnOnce(&mut Options)) -> Replica {
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => self.bind_again().await,
        };
        let data = DataDir::open(self.dir.path()).unwrap();
        let identity = identity(&CLUSTER_KEY, &node_key(self.dir.path()), data.identity().node.0);

        let client = format!("client-of-{}:7400", self.address.port());
        let mut options = Options::new(
            Tcp::new(listener, identity).unwrap(),
            self.address.to_string(),
            client,
            Arc::new(now),
        );
        let fatal = self.fatal.clone();
        options.on_fatal = Arc::new(move |f| fatal.send_modify(|told| told.push(f.clone())));
        change(&mut options);

        let replica = Replica::start(data, options).await.unwrap();
        self.replica = Some(replica.clone());
        replica
    }

    /// Starts the node, and waits until it has joined the cluster of `member`.
    pub(super) async fn join(&mut self, member: SocketAddr) -> Replica {
        let replica = self.start(|options| options.join = vec![member.to_string()]).await;
        replica.wait_bootstrapped(TEST_TIMEOUT).await.unwrap();
        replica
    }

    /// Binds the port of a stopped node, which the runtime releases soon.
    pub(super) async fn bind_again(&self) -> TcpListener {
        wait_or_panic("the port to be free", async {
            loop {
                match TcpListener::bind(self.address) {
                    Ok(listener) => return listener,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        })
        .await
    }

    pub(super) fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("the node runs")
    }

    pub(super) fn is_running(&self) -> bool {
        self.replica.is_some()
    }

    /// Stops the node without a leadership transfer, and waits until its folder is released.
    pub(super) async fn stop(&mut self) {
        let Some(replica) = self.replica.take() else { return };
        replica.shutdown().await;
        drop(replica);
        wait_until("the folder to be free", || DataDir::open(self.dir.path()).is_ok()).await;
    }
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    list: Vec<String>,
    change: Arc<dyn Fn(&mut Options) + Send + Sync>,
}

impl Cluster {
    pub(super) fn new(nodes: usize, change: impl Fn(&mut Options) + Send + Sync + 'static) -> Self {
        let nodes: Vec<Node> = (0..nodes).map(|_| Node::new()).collect();
        let list = nodes.iter().map(|node| node.address.to_string()).collect();
        Self { nodes, list, change: Arc::new(change) }
    }

    /// Starts all nodes and waits until the cluster has a leader.
    pub(super) async fn start_and_bootstrap(
        nodes: usize,
        change: impl Fn(&mut Options) + Send + Sync + 'static,
    ) -> Self {
        let mut cluster = Self::new(nodes, change);
        for node in 0..nodes {
            cluster.start(node).await;
        }
        cluster.wait_bootstrapped().await;
        cluster
    }

    pub(super) fn replica(&self, node: usize) -> &Replica {
        self.nodes[node].replica()
    }

    pub(super) async fn start(&mut self, node: usize) -> Replica {
        let list = self.list.clone();
        let change = self.change.clone();
        let start = |options: &mut Options| {
            options.initial_cluster = list;
            change(options);
        };
        self.nodes[node].start(start).await
    }

    pub(super) async fn stop(&mut self, node: usize) {
        self.nodes[node].stop().await;
    }

    pub(super) async fn wait_bootstrapped(&self) {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            node.replica().wait_bootstrapped(TEST_TIMEOUT).await.unwrap();
        }
        self.leader().await;
    }

    /// Waits until one running node is ready to lead and all others know it. Returns its index.
    pub(super) async fn leader(&self) -> usize {
        wait_or_panic("a leader", async {
            loop {
                let running = (0..self.nodes.len()).filter(|n| self.nodes[*n].is_running());
                let mut roles: Vec<_> =
                    running.map(|n| (n, self.replica(n).watch_role())).collect();
                let seen: Vec<Role> =
                    roles.iter_mut().map(|(_, role)| role.borrow_and_update().clone()).collect();

                if let Some(leader) =
                    seen.iter().position(|role| role.leading).map(|at| roles[at].0)
                {
                    let node = self.replica(leader).node();
                    if seen.iter().all(|role| role.leader.as_ref().is_some_and(|l| l.node == node))
                    {
                        return leader;
                    }
                }

                let changes = roles.iter_mut().map(|(_, role)| Box::pin(role.changed()));
                futures::future::select_all(changes).await.0.unwrap();
            }
        })
        .await
    }

    /// Returns a running node that is not `leader`.
    pub(super) fn follower(&self, leader: usize) -> usize {
        (0..self.nodes.len())
            .find(|n| *n != leader && self.nodes[*n].is_running())
            .expect("another node runs")
    }

    pub(super) async fn stop_all(&mut self) {
        for node in &mut self.nodes {
            node.stop().await;
        }
    }
}

/// Waits for a future, or panics after [`TEST_TIMEOUT`].
pub(super) async fn wait_or_panic<T>(what: &str, wait: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("waited {TEST_TIMEOUT:?} for {what}"))
}

/// Polls a condition, or panics after [`TEST_TIMEOUT`].
pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    wait_or_panic(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until a watched value meets a condition, and returns it.
pub(super) async fn wait_for_value<T: Clone>(
    what: &str,
    mut values: watch::Receiver<T>,
    condition: impl Fn(&T) -> bool,
) -> T {
    let value = wait_or_panic(what, values.wait_for(condition)).await.unwrap();
    T::clone(&value)
}

/// Waits until a read on a node succeeds.
pub(super) async fn wait_until_readable(replica: &Replica) {
    wait_or_panic("a read to succeed", async {
        while replica.read_barrier().await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Waits until a read on a node sees a task.
pub(super) async fn wait_for_task(replica: &Replica, task: TaskId) {
    wait_or_panic("the node to have the task", async {
        while replica.read_barrier().await.is_err() || !has_task(replica, task) {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

static NONCE: AtomicU64 = AtomicU64::new(1);

/// Returns a unique request key.
pub(super) fn new_request_key() -> RequestKey {
    let nonce = u128::from(NONCE.fetch_add(1, Ordering::Relaxed));
    RequestKey::Client { expires_at: now().plus_millis(600_000), nonce }
}

/// Returns a command that submits a task with `payload` bytes.
pub(super) fn submit_item(request: RequestKey, payload: usize) -> CommandWithOrigin {
    let action = EncodedAction { bytes: vec![7; payload], ..EncodedAction::default() };
    let spec = TaskSpec { owner: "tester".to_owned(), ..TaskSpec::new(Schedule::Manual, action) };
    let command =
        Command::Submit { spec: Box::new(spec), policy: Box::default(), first: NextRun::Never };
    CommandWithOrigin {
        request: Some(request),
        content: 0,
        principal: Principal::Key { epoch: 0 },
        address: None,
        trace: None,
        command,
    }
}

/// Proposes one command and returns its answer.
pub(super) async fn propose_one(
    replica: &Replica,
    item: CommandWithOrigin,
) -> Result<Reply, ProposeError> {
    replica.propose(CommandOrigin::default(), vec![item]).await.remove(0)
}

/// Submits one task and returns its id.
pub(super) async fn submit_one(replica: &Replica) -> Result<TaskId, ProposeError> {
    task_id_from_reply(propose_one(replica, submit_item(new_request_key(), 100)).await)
}

/// Submits `count` tasks, one after the other, and returns their ids.
pub(super) async fn submit_many(replica: &Replica, count: usize) -> Vec<TaskId> {
    let mut tasks = Vec::new();
    for _ in 0..count {
        tasks.push(submit_one(replica).await.unwrap());
    }
    tasks
}

pub(super) fn task_id_from_reply(
    answer: Result<Reply, ProposeError>,
) -> Result<TaskId, ProposeError> {
    match answer? {
        Reply::Task { id, .. } => Ok(id),
        other => panic!("a submit was answered by {other:?}"),
    }
}

/// Submits a task under `key` to the current leader until it succeeds, as a client does.
pub(super) async fn submit_until_done(cluster: &Cluster, key: RequestKey) -> TaskId {
    wait_or_panic("a submit to be carried out", async {
        loop {
            let leader = cluster.leader().await;
            let answer = propose_one(cluster.replica(leader), submit_item(key.clone(), 100)).await;
            match task_id_from_reply(answer) {
                Ok(id) => return id,
                Err(ProposeError::Reject(reject)) => panic!("refused: {reject}"),
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await
}

/// Returns the metadata record of a node's tables.
pub(super) fn meta(replica: &Replica) -> SchedulerMetadata {
    read_record(&replica.view(), &Key::Meta).unwrap().unwrap_or_default()
}

/// Whether a node's tables contain a task.
pub(super) fn has_task(replica: &Replica, task: TaskId) -> bool {
    let key = Key::Task(task);
    replica.view().get(key.table(), &key.encode()).unwrap().is_some()
}

/// Waits until a node has applied the entry at `index`.
pub(super) async fn wait_applied(replica: &Replica, index: u64) {
    let applied = replica.core().board.applied.subscribe();
    wait_for_value("an index to be applied", applied, |applied| applied.index >= index).await;
}

pub(super) fn is_member(replica: &Replica, node: NodeId) -> bool {
    replica.members().iter().any(|member| member.node == node)
}

/// Returns all members but one.
pub(super) fn members_except(replica: &Replica, node: NodeId) -> Vec<NodeId> {
    let members = replica.members().into_iter().map(|member| member.node);
    members.filter(|member| *member != node).collect()
}
