//! The public API: one replica of the log and of the tables.
//!
//! [`Replica::start`] connects storage, network and openraft, and starts the background tasks. Most
//! other methods delegate to a dedicated module, so that callers never see an openraft type.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config, Instant as _, RaftMetrics, SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use sched_core::NodeId;
use sched_core::command::{CommandWithOrigin, LeaderHint, Reply};
use sched_core::history::lineage::Lineage;
use sched_proto::peer::entrance_server::EntranceServer;
use sched_proto::peer::peer_server::PeerServer;
use sched_storage::{
    DiskSpace, RaftGroupStorage, SnapshotReader, StateView, Storage, StorageError, offload,
};
use sched_trust::{KeyHash, Peer};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::core::{Raft, RaftGroup};
use crate::error::{ProposeError, RaftError};
use crate::fault::FirstFailureCell;
use crate::forks::guard::ForkGuard;
use crate::log::Log;
use crate::machine::StateMachine;
use crate::membership::bootstrap;
use crate::membership::join::{self, FormerVoters};
use crate::net::MESSAGE_BYTES_MAX;
use crate::net::client::ClientFactory;
use crate::net::enroll::{EnrollService, TOKEN_BYTES_MAX};
use crate::net::pace::Pace;
use crate::net::peers::Peers;
use crate::net::refusals::{LogRateLimiter, UNKNOWN_PEER_LOG_INTERVAL};
use crate::net::senders::PeerAuthInterceptor;
use crate::net::service::Service;
use crate::net::spare::SpareFollowers;
use crate::options::Options;
use crate::proposer::{self, CommandOrigin, ProposalSource, Queue};
use crate::reads::queues::{ReadQueues, ReadReceivers};
use crate::reads::views::TablesWithSharedView;
use crate::role::{BootstrapState, Member, Metrics, Role, Stall};
use crate::shared::ApplyPublisher;
use crate::timers::{ElectionTimers, TIMEOUT_FACTOR_MAX};
use crate::types::{LogId, MemberInfo, Runtime, TypeConfig};
use crate::{election, forks, progress, reads, transfer, watch as watching};

/// How long to wait at shutdown for the replica's background tasks to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the log's tail that is kept when disk space is short. It covers the entries that are on
/// their way to a follower. It is also the smallest gain for which a snapshot is built.
const SHORT_LOG_BYTES: u64 = 12 << 20;

/// A handle to a replica of the log and the tables. All clones of the handle refer to the same
/// replica.
#[derive(Clone)]
pub struct Replica {
    core: Arc<RaftGroup>,
}

impl Replica {
    /// Opens the log and the tables of group 0 and starts to serve peers. In the background, the
    /// node then bootstraps, joins or rejoins its cluster.
    ///
    /// Returns before the node belongs to a cluster, so that it can already report its state: see
    /// [`watch_bootstrap_state`](Self::watch_bootstrap_state) and [`watch_role`](Self::watch_role).
    ///
    /// # Errors
    /// Fails if an option is invalid, or the data folder cannot be used.
    pub async fn start(data: impl Storage + 'static, options: Options) -> Result<Self, RaftError> {
        options.validate()?;

        let data: Arc<dyn Storage> = Arc::new(data);
        let storage = data.clone();
        let open_group = move || {
            let group = storage.open_raft_group()?;
            snapshot_if_tables_ahead(&group)?;
            Ok::<_, StorageError>(group)
        };
        let group = offload(open_group).await.map_err(RaftError::stopped)??;

        let (core, read_receivers) = build_core(data, group, options).await?;
        bootstrap::load(&core)?;

        // Serve peers, unless the log is lost: this node could then vote twice in one term.
        let network = core.options.network.clone();
        let stop = core.stop.clone();
        let routes = routes(&core);
        if !bootstrap::has_lost_log(&core) {
            core.tasks.spawn(async move { network.serve(routes, stop).await });
        }

        core.spawn(watching::watch_fatal_error(core.clone()));
        core.tasks.spawn(election::run(core.clone()));
        core.spawn(watching::publish_roles(core.clone()));
        core.spawn(watching::disconnect_removed_members(core.clone()));
        core.spawn(watching::limit_log_size(core.clone()));
        core.spawn(progress::run(core.clone()));
        core.spawn(forks::run(core.clone()));
        core.tasks.spawn(proposer::run(core.clone()));
        read_receivers.start(&core);
        core.tasks.spawn(bootstrap::run(core.clone()));

        Ok(Self { core })
    }

    /// Returns this node's id. The id was generated when the node's data folder was created.
    pub fn node(&self) -> NodeId {
        NodeId(self.core.node)
    }

    /// Proposes client commands and waits until they are applied on this node. Returns one result
    /// per item, in order.
    ///
    /// Queued commands from different callers are combined into shared log entries. Each item
    /// succeeds or fails on its own. Dropping the future stops only the wait: proposed commands are
    /// still executed. Fair queuing applies between origins: see [`CommandOrigin`].
    pub async fn propose(
        &self,
        origin: CommandOrigin,
        items: Vec<CommandWithOrigin>,
    ) -> Vec<Result<Reply, ProposeError>> {
        proposer::propose(&self.core, ProposalSource::Client(origin), items).await
    }

    /// Proposes the leader's own commands (fire, assign, complete, sessions). They have priority,
    /// so that clients cannot starve them.
    pub async fn propose_internal(
        &self,
        items: Vec<CommandWithOrigin>,
    ) -> Vec<Result<Reply, ProposeError>> {
        proposer::propose(&self.core, ProposalSource::Internal, items).await
    }

    /// Proposes the leader's own commands without triggering a log entry at once. The commands join
    /// the next log entry, or get their own entry if no entry is proposed within `delay`. In the
    /// log, they come before any commands that the leader proposes later.
    pub async fn propose_within_delay(
        &self,
        delay: Duration,
        items: Vec<CommandWithOrigin>,
    ) -> Vec<Result<Reply, ProposeError>> {
        let proposal = proposer::propose(&self.core, ProposalSource::Rider, items);
        let mut proposal = std::pin::pin!(proposal);
        if let Ok(replies) = tokio::time::timeout(delay, &mut proposal).await {
            return replies;
        }

        self.flush_delayed_proposals();
        proposal.await
    }

    /// Immediately proposes all commands that [`propose_within_delay`](Self::propose_within_delay)
    /// is holding back.
    pub fn flush_delayed_proposals(&self) {
        self.core.queue.flush();
    }

    /// Waits until this node's tables hold everything that any node acknowledged before the call.
    ///
    /// The leader asks a quorum to confirm its leadership, and all waiting reads share one round of
    /// confirmations. If this node is a follower, it asks the leader to run that round. The round
    /// begins after this call, so a successful round also proves that the leader had not been
    /// replaced at the time of the call.
    ///
    /// # Errors
    /// Fails if there is no leader, or the leader could not confirm its leadership in time.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        reads::read_barrier(&self.core).await
    }

    /// Waits until this node has had its first contact with a leader since startup, and has applied
    /// every write acknowledged up to that point.
    pub async fn wait_caught_up(&self) {
        reads::catch_up(&self.core).await;
    }

    /// Waits until a quorum confirms that this node is the leader. Only a round of confirmations
    /// that begins after this call counts. When the call returns, the tables may still lag behind
    /// the log.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or no quorum confirmed its leadership in time.
    pub async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        reads::confirm_leadership(&self.core).await
    }

    /// Returns when this node, as the leader of `term`, sent the newest entries or heartbeats that
    /// a quorum has acknowledged. For any earlier time, that proves as much as
    /// [`confirm_leadership`](Self::confirm_leadership), without a message. It is no lease, and
    /// says nothing about a later time.
    pub fn confirmed_at(&self, term: u64) -> Option<tokio::time::Instant> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_term != term {
            return None;
        }
        let sent_at = metrics.last_quorum_acked?;

        // openraft's instant is opaque. The clock is read first here, so the result can only be too
        // early, which is safe.
        tokio::time::Instant::now().checked_sub(sent_at.elapsed())
    }

    /// Notes that a caller waits for a change of this node's tables.
    ///
    /// To save messages, the leader delays commands that are not urgent, and the news that entries
    /// are committed. If this node is a follower, its next [`read_barrier`](Self::read_barrier)
    /// reports the watcher, and the leader then keeps these delays short for two seconds.
    pub fn note_watcher(&self) {
        self.core.factory.pace.has_own_watcher.store(true, Ordering::Relaxed);
    }

    /// Returns how long a command that is not urgent should wait for the next log entry.
    pub fn batching_delay(&self) -> Duration {
        self.core.factory.pace.delay()
    }

    /// Returns a view of this node's current tables. They may lack entries that are committed but
    /// not yet applied here.
    pub fn view(&self) -> StateView {
        self.core.views.state_store().view()
    }

    /// Returns a view of this node's current tables. All callers share the same view until more
    /// entries are applied. The shared view is cheaper than [`view`](Self::view) for reading
    /// records that every request needs. However, scans are slower on the shared view. A scan
    /// remembers the ranges of deleted entries that it finds, so that later scans can skip them.
    /// But only views that are created afterwards know about these ranges.
    pub fn shared_view(&self) -> StateView {
        self.core.views.shared_view()
    }

    /// Returns a watch channel that reports this node's role and the current leader.
    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.core.roles.subscribe()
    }

    /// Returns a watch channel that reports the bootstrap progress.
    pub fn watch_bootstrap_state(&self) -> watch::Receiver<BootstrapState> {
        self.core.bootstrap.subscribe()
    }

    /// Waits until this node learns that it was removed from the cluster. The removal is final, so
    /// the caller must then stop the node.
    pub async fn wait_removed(&self) {
        self.core.removed.cancelled().await;
    }

    /// Waits until a leader has confirmed that this node holds a history that the cluster has left.
    /// The caller must then stop the replica and start it again. It moves its data aside, and gets
    /// the leader's.
    pub async fn wait_forked(&self) {
        self.core.forks.overruled.cancelled().await;
    }

    /// Returns the lineage of this node's tables.
    pub fn lineage(&self) -> Lineage {
        self.core.board.lineage.lock().clone()
    }

    /// Returns what has stood still on this node for some seconds, if anything.
    pub fn stall(&self) -> Option<Stall> {
        self.core.stall()
    }

    /// Lets this node count as stalled while `runtime` runs no task. It is the runtime that serves
    /// requests, and consensus would go on without it. Only the first call counts.
    pub fn watch_services(&self, runtime: tokio::runtime::Handle) {
        let _ = self.core.services.set(runtime);
    }

    /// Whether another node leads, and has been heard within its lease. Unlike a read barrier, this
    /// needs no disk.
    pub fn hears_leader(&self) -> bool {
        self.core.timers.has_leader() && !self.core.is_leader()
    }

    /// Returns why this node takes no part in elections, if that can last.
    pub fn abstention(&self) -> Option<String> {
        forks::describe_abstention(&self.core)
    }

    /// Whether `node` is missing from the committed membership. The result is reliable only on the
    /// leader. A node that is still being added counts as a member.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.core.is_removed(node.0)
    }

    /// Returns the cluster members known to this node.
    pub fn members(&self) -> Vec<Member> {
        members(&self.core)
    }

    /// Whether the members know this node's current addresses. After its addresses have changed, a
    /// node reports them to the leader.
    pub fn is_own_address_published(&self) -> bool {
        self.core.is_membership_current()
    }

    /// Whether `node` is a member and its key matches the key stored for that member.
    pub fn is_member(&self, node: &Peer) -> bool {
        self.core.member_key(node.node) == Some(node.key)
    }

    /// Returns the peer addresses and keys of the other members.
    pub fn peers(&self) -> Vec<(String, KeyHash)> {
        self.core
            .member_addresses()
            .into_iter()
            .filter(|(node, _)| *node != self.core.node)
            .map(|(_, member)| (member.peer_address, member.key))
            .collect()
    }

    /// Returns the metrics of this replica.
    pub fn metrics(&self) -> Metrics {
        let core = &self.core;
        let raft = core.raft.metrics();
        let raft = raft.borrow_watched();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index());
        let log = core.log_store.stats();

        Metrics {
            term: raft.current_term,
            last_log_index: raft.last_log_index.unwrap_or(0),
            committed_index: index(&raft.cluster_committed),
            applied_index: core.board.applied().index,
            snapshot_index: index(&raft.snapshot),
            purged_index: index(&raft.purged),
            lease_ms: core.timers.lease().as_millis() as u64,
            waiting_items: core.queue.queued_items() as u64,
            log_syncs: log.syncs,
            log_sync_ns: log.write_ns,
            ..*core.board.counters.lock()
        }
    }

    /// Subscribes to the effects of each batch applied on this node. A slow receiver misses some
    /// effects, which is harmless: effects are only hints.
    pub fn subscribe_to_effects(&self) -> broadcast::Receiver<Arc<[LeaderHint]>> {
        self.core.board.effects.subscribe()
    }

    /// Transfers leadership to another voter before a clean shutdown. Does nothing if this node
    /// does not lead.
    ///
    /// # Errors
    /// Fails if no voter took over within `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) -> Result<(), RaftError> {
        transfer::transfer_leadership(&self.core, timeout).await
    }

    /// Replaces the set of voters. Each new voter must be a member already. Former voters stay as
    /// learners.
    ///
    /// # Errors
    /// Fails if this node is not the leader, a node is not a member, or the change was not
    /// committed.
    pub async fn change_voters(&self, voters: Vec<NodeId>) -> Result<(), RaftError> {
        join::change_voters(&self.core, &voters, FormerVoters::StayAsLearners).await
    }

    /// Replaces the set of voters. Former voters are removed from the cluster in the same change.
    ///
    /// # Errors
    /// Fails in the same cases as [`change_voters`](Self::change_voters).
    pub async fn replace_voters(&self, voters: Vec<NodeId>) -> Result<(), RaftError> {
        join::change_voters(&self.core, &voters, FormerVoters::AreRemoved).await
    }

    /// Whether a change of voters is half done. In this phase (joint consensus), both the old and
    /// the new set of voters take part in decisions.
    pub fn is_joint_consensus(&self) -> bool {
        self.core.membership().membership().get_joint_config().len() > 1
    }

    /// Removes a node from the cluster for good: its id is never used again.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, `node` is not a member or is the only voter, or the
    /// change was not committed.
    pub async fn remove(&self, node: NodeId) -> Result<(), RaftError> {
        join::remove(&self.core, node).await
    }

    /// Builds and returns a snapshot that holds at least everything applied so far. The log entries
    /// that it covers may then be purged.
    ///
    /// The snapshot stays on disk until the returned reader is dropped. Returns `None` if nothing
    /// was applied yet.
    ///
    /// # Errors
    /// Fails if the replica has stopped.
    pub async fn snapshot_now(&self) -> Result<Option<Arc<dyn SnapshotReader>>, RaftError> {
        let applied = self.core.board.applied().index;
        if applied == 0 {
            return Ok(None);
        }

        let mut metrics = self.core.raft.data_metrics();
        loop {
            // Read the current snapshot's id before triggering a new snapshot. Otherwise the loop
            // below would miss a snapshot that finishes at once.
            let newest = metrics.borrow_and_update().snapshot;
            if newest.is_some_and(|id| id.index() >= applied) {
                return Ok(self.core.snapshots.newest());
            }

            // Trigger a snapshot in every iteration, because a snapshot that was already in
            // progress may be too old.
            self.core.raft.trigger().snapshot().await.map_err(RaftError::stopped)?;
            while metrics.borrow_and_update().snapshot == newest {
                metrics
                    .changed()
                    .await
                    .map_err(|_| RaftError::stopped("shutdown was requested"))?;
            }
        }
    }

    /// Empties the write buffers and the caches whenever a load has ended, until the replica stops.
    /// Otherwise a node would keep the memory of its busiest hour. That writes files, so it waits
    /// while `has_room` returns false.
    pub fn release_memory_when_quiet(&self, has_room: impl Fn() -> bool + Send + 'static) {
        self.core.tasks.spawn(watching::release_memory_when_quiet(self.core.clone(), has_room));
    }

    /// Measures the disk of the data folder. This blocks while the disk hangs.
    ///
    /// # Errors
    /// Fails if the system does not tell.
    pub fn disk_space(&self) -> Result<DiskSpace, StorageError> {
        self.core.data.space()
    }

    /// Sets space aside for a start on a full disk. This blocks while the disk hangs.
    ///
    /// # Errors
    /// As [`Storage::create_ballast`].
    pub fn create_ballast(&self) -> Result<(), StorageError> {
        self.core.data.create_ballast()
    }

    /// Returns the bytes of entries that this process has written to its log.
    pub fn written_log_bytes(&self) -> u64 {
        self.core.log_store.stats().bytes
    }

    /// Frees the disk space of deleted records, of an outdated snapshot and of old log entries. It
    /// is cheap if there is little to gain. Rewriting tables first needs more space, and stops when
    /// `has_room` returns false for the bytes that it may write.
    ///
    /// # Errors
    /// Fails if the replica has stopped or its database has failed.
    pub async fn reclaim_space(
        &self,
        has_room: impl Fn(u64) -> bool + Send + 'static,
    ) -> Result<(), RaftError> {
        let core = &self.core;
        let views = core.views.clone();
        let sizes = core.log.sizes();

        let compact = move || views.modify_tables(|| views.state_store().compact(&has_room));
        let compacted = offload(compact).await.map_err(RaftError::stopped)?;
        let files_in_use = compacted.map_err(RaftError::stopped)?;

        // Estimate the space that a new snapshot and a purge would free.
        let outdated_bytes = outdated_snapshot_bytes(core, &files_in_use);
        let first_index = core.log_store.first_index().unwrap_or(0);
        let purgeable_bytes = sizes.bytes_after(first_index).saturating_sub(SHORT_LOG_BYTES);
        if outdated_bytes + purgeable_bytes < SHORT_LOG_BYTES {
            return Ok(());
        }

        let applied = core.board.applied().index;
        self.snapshot_now().await?;

        let first_kept = sizes.first_index_within_bytes(applied, SHORT_LOG_BYTES);
        let purge_upto = first_kept.saturating_sub(1).min(applied);
        core.raft.trigger().purge_log(purge_upto).await.map_err(RaftError::stopped)
    }

    /// Rejects new and queued proposals, stops serving peers, and closes the log and the tables.
    ///
    /// The data folder is released once all clones and views of this replica are dropped.
    pub async fn shutdown(&self) {
        self.core.queue.close();
        self.core.stop.cancel();
        if let Err(error) = self.core.raft.try_shutdown().await {
            tracing::error!(node = self.core.node, %error, "consensus did not shut down cleanly");
        }

        self.core.tasks.close();
        let stopped = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.core.tasks.wait()).await;
        if stopped.is_err() {
            tracing::error!(
                node = self.core.node,
                tasks = self.core.tasks.len(),
                "tasks did not stop in time"
            );
        }
    }
}

#[cfg(test)]
impl Replica {
    /// Gives tests access to the internals.
    pub(crate) fn core(&self) -> &Arc<RaftGroup> {
        &self.core
    }
}

/// Returns the size of the table files in the newest snapshot that the tables no longer use.
fn outdated_snapshot_bytes(core: &RaftGroup, files_in_use: &[String]) -> u64 {
    let Some(snapshot) = core.snapshots.newest() else {
        return 0;
    };

    let files = &snapshot.manifest().files;
    files
        .iter()
        .filter(|file| file.name.ends_with(".sst") && !files_in_use.contains(&file.name))
        .map(|file| file.size)
        .sum()
}

/// Returns the services of the peer port.
fn routes(core: &Arc<RaftGroup>) -> Routes {
    let peer = PeerServer::new(Service::new(core))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let authenticated_peer = InterceptedService::new(peer, PeerAuthInterceptor::new(core));

    let entrance =
        EntranceServer::new(EnrollService::new(core)).max_decoding_message_size(TOKEN_BYTES_MAX);
    Routes::new(authenticated_peer).add_service(entrance)
}

/// Builds a snapshot if the tables are ahead of the log.
///
/// A leader may apply entries once enough other members have synced them, even if its own copies
/// are not on disk yet. After a power cut, such entries can be missing from its log although the
/// tables contain their changes. openraft then continues the log after the applied entries, which
/// requires a snapshot that covers them.
fn snapshot_if_tables_ahead(group: &RaftGroupStorage) -> Result<(), StorageError> {
    let last_entry = group.log.last_entry()?.map(|(index, _)| index);
    let last_purged = group.log.last_purged_position().map(|purged| purged.index);
    let log_end = last_entry.max(last_purged);
    let applied = group.state.applied_state()?.index();
    if applied <= log_end {
        return Ok(());
    }

    let snapshot_end =
        group.snapshots.newest().and_then(|newest| newest.manifest().applied.index());
    if applied <= snapshot_end {
        return Ok(());
    }

    let manifest = group.snapshots.build()?.manifest().clone();
    tracing::warn!(
        snapshot = %manifest.id,
        ?applied,
        last = ?log_end,
        "tables are ahead of the log; built a snapshot"
    );
    Ok(())
}

/// Starts openraft on the group's storage, and assembles the state that the replica's tasks share.
async fn build_core(
    data: Arc<dyn Storage>,
    group: RaftGroupStorage,
    options: Options,
) -> Result<(Arc<RaftGroup>, ReadReceivers), RaftError> {
    let identity = data.identity();
    let node = identity.node.0;
    let faults = FirstFailureCell::new(node, data.path().display().to_string());
    let board = ApplyPublisher::new();
    let timers = ElectionTimers::from_options(&options);

    // Storage: the log and the state machine.
    let log = Log::new(group.log.clone(), faults.clone(), timers.clone());
    let views = TablesWithSharedView::new(group.state);
    let machine = StateMachine::open(
        views.clone(),
        group.snapshots.clone(),
        options.apply,
        board.clone(),
        faults.clone(),
    )
    .map_err(|error| faults.to_fatal_error(&error))?;

    // Network: the clients for the other members.
    let peers = Peers::new(node, identity.cluster, options.network.clone(), board.lineage.clone());
    let stop = CancellationToken::new();
    let spares = SpareFollowers::new(log.committed.clone(), log.sizes());
    let factory = ClientFactory {
        timers: timers.clone(),
        peers: peers.clone(),
        counters: board.counters.clone(),
        log_end: log.watch_last_index(),
        pace: Arc::new(Pace::new(spares)),
        stop: stop.clone(),
    };

    let config = build_openraft_config(&options)?;
    let start = Raft::new(node, Arc::new(config), factory.clone(), log.clone(), machine);
    let raft =
        Runtime::scope(options.seed, start).await.map_err(|error| faults.to_fatal_error(&error))?;

    // The metrics of openraft 0.10.2 are empty until its own async task has run. That task
    // publishes them before it answers a request. Without this wait, `forks` could find no voter
    // to compare with, and a node from an old copy would vote unchecked.
    raft.with_raft_state(|_| ()).await.map_err(|error| faults.to_fatal_error(&error))?;

    let (reads, read_receivers) = ReadQueues::new();
    let bootstrap = match identity.cluster {
        Some(cluster) => BootstrapState::Done { cluster },
        None => BootstrapState::Waiting { waiting: Vec::new() },
    };
    let forks = ForkGuard::new(data.is_rebuilding());
    let core = RaftGroup {
        node,
        queue: Queue::new(),
        options,
        data,
        raft,
        log,
        log_store: group.log,
        views,
        snapshots: group.snapshots,
        peers,
        factory,
        timers,
        board,
        reads,
        roles: watch::Sender::new(Role::default()),
        bootstrap: watch::Sender::new(bootstrap),
        agreed: Mutex::new(None),
        stall: Mutex::new(None),
        services: Default::default(),
        forks,
        faults: faults.clone(),
        refusal_log: LogRateLimiter::default(),
        stranger_log: LogRateLimiter::with_interval(UNKNOWN_PEER_LOG_INTERVAL),
        leader_contacts: AtomicU64::new(0),
        removed: CancellationToken::new(),
        stop,
        tasks: TaskTracker::new(),
    };
    Ok((Arc::new(core), read_receivers))
}

/// Returns openraft's configuration, in which its own timers, snapshots and purges are disabled.
fn build_openraft_config(options: &Options) -> Result<Config, RaftError> {
    let factor_max = u64::from(TIMEOUT_FACTOR_MAX);
    let heartbeat_limit_ms = options.election_timeout_ms_min * factor_max;
    let election_limit_ms = 3 * options.election_timeout_ms_max * factor_max;

    let config = Config {
        cluster_name: "sched".to_owned(),
        // Disable openraft's timers, because `election.rs` replaces them. The three durations below
        // serve only as upper limits: for a heartbeat, for a vote request, and for the time that a
        // leader goes without a quorum.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: heartbeat_limit_ms,
        election_timeout_min: election_limit_ms,
        election_timeout_max: election_limit_ms + 1,
        // A follower that has just acknowledged entries needs no heartbeat.
        heartbeat_min_interval: Some(options.heartbeat_ms / 3),
        // Disable openraft's own snapshots and purges, because `watch::limit_log_size` triggers
        // both, based on the log's bytes and entry count.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Send a snapshot only if a follower needs log entries that were purged. Lag alone never
        // triggers a snapshot transfer.
        replication_lag_threshold: u64::MAX,
        max_payload_entries: 256,
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        // A leader that restarts must wait for the next election instead of continuing to lead,
        // because it no longer knows the state of its leader lease.
        enable_leader_restore: Some(false),
        // A follower that has returned from an old copy gets again what it has forgotten.
        allow_log_reversion: Some(true),
        removed_leader_step_down: StepDownPolicy::After(options.heartbeat_ms),
        ..Config::default()
    };

    config
        .validate()
        .map_err(|error| RaftError::Option { option: "timing", problem: error.to_string() })
}

/// Returns the cluster members known to this node.
pub(crate) fn members(core: &RaftGroup) -> Vec<Member> {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = &metrics.membership_config;
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let lease = core.timers.lease();

    membership
        .nodes()
        .map(|(node, addresses)| describe_member(core, &metrics, &voters, lease, *node, addresses))
        .collect()
}

/// Returns the state of one member. It counts as reachable if it has replied within `lease`.
fn describe_member(
    core: &RaftGroup,
    metrics: &RaftMetrics<TypeConfig>,
    voters: &BTreeSet<u64>,
    lease: Duration,
    node: u64,
    addresses: &MemberInfo,
) -> Member {
    let is_this_node = node == core.node;
    let last_reply = metrics.heartbeat.as_ref().and_then(|replies| replies.get(&node));
    let reachable = last_reply.map(|at| at.as_ref().is_some_and(|at| at.elapsed() < lease));

    let progress = metrics.replication.as_ref().and_then(|progress| progress.get(&node));
    let matched = progress.copied().flatten().map(|id| id.index());
    let purged = metrics.purged.map(|id| id.index());

    Member {
        node: NodeId(node),
        name: addresses.name.clone(),
        peer_address: addresses.peer_address.clone(),
        client_address: addresses.client_address.clone(),
        voter: voters.contains(&node),
        reachable: if is_this_node { Some(true) } else { reachable },
        lag_entries: lag_entries(matched, metrics.last_log_index),
        // Set `needs_snapshot` only for reachable members, because a new leader does not know which
        // entries an unreachable member has.
        needs_snapshot: !is_this_node && reachable == Some(true) && matched < purged,
        refuses: core.peers.refusals.reason(node),
        stall: if is_this_node { core.stall() } else { core.peers.stalls.current(node) },
        was_rolled_back: core.peers.acked.was_rolled_back(node),
    }
}

/// Returns how many entries a member is behind, or `None` if either index is unknown. An unknown
/// `matched` must not count as 0, because the log of a restored cluster begins at a very high
/// index.
fn lag_entries(matched: Option<u64>, last: Option<u64>) -> Option<u64> {
    Some(last?.saturating_sub(matched?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_unknown_for_member_without_acknowledged_entries() {
        let begin = 1_800_000_000_000_000;
        for (matched, last, expected) in [
            (Some(begin + 2), Some(begin + 9), Some(7)),
            (Some(begin + 9), Some(begin + 9), Some(0)),
            (None, Some(begin + 9), None),
            (None, None, None),
        ] {
            assert_eq!(lag_entries(matched, last), expected, "{matched:?} of {last:?}");
        }
    }
}
