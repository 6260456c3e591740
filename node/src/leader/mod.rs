//! The leader's duties, which are its background tasks. They start once this node is the leader and
//! its tables are up to date, and stop when it loses leadership.
//!
//! [`supervise_leader_jobs`] owns all duties. It stops the old term's duties before it starts the
//! duties for a new term. A duty keeps its state in the [`LeaderTerm`], so late work from an old
//! term cannot affect a newer term. A new leader can rebuild all this state from the tables.
//!
//! The duties share these terms:
//!
//! - The *tables* are this node's copy of the replicated state. A duty never writes to them. It
//!   reads them to *plan* a command, and *proposes* that command for the Raft log. Once the command
//!   is committed, `apply` carries it out on every node.
//! - An *effect* ([`sched_core::LeaderHint`]) is a message from `apply` about what a command has
//!   changed, for example that a run has become ready. Effects spare the duties from polling.
//! - *Leader time* is the clock by which the leader decides what is due. [`clocks`] checks it
//!   against the clocks of the other nodes.

pub(crate) mod alerts;
pub(crate) mod cluster;
mod effects;
pub(crate) mod machines;
pub(crate) mod scheduling;
mod traces;
pub(crate) mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use alerts::unrecorded::UnrecordedFailures;
use alerts::{monitor_pings, notify, problems, quorum};
pub(crate) use cluster::keys::reencrypt_secrets;
use cluster::{clocks, disk_guard, keys, membership, upgrade};
use futures::FutureExt as _;
use parking_lot::Mutex;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::{StorageFault, Timestamp};
use sched_proto::v1::{ReplicaState, WorkerFault};
use sched_raft::ProposeError;
use sched_storage::StateView;
use scheduling::{
    calendar_sync, dispatcher, expander, janitor, minute_tick, refresh, releaser, room,
    spool_release, sweeper, ticker,
};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
pub(crate) use workers::link::LinkReceiver;
pub(crate) use workers::link::OutputError;
use workers::registry::WorkerRegistry;
pub(crate) use workers::sessions::serve_stream;
pub(crate) use workers::starts::{find_secret, may_use_secret};
use workers::{history_marks, leases, local_tasks, polls, reports};

use crate::auth::{Authenticator, reporter};
use crate::health::DeletedHistory;
use crate::shared::{SharedNodeState, StopOnFault, offload};

/// Timeout for handing over leadership.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before a duty repeats a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum time between two rounds of the ticker. A run's result also waits up to this long, so
/// that it can share a log entry with other commands. Batching pays off under load, because the
/// overhead of one log entry costs as much as processing several runs.
const BATCH_INTERVAL: Duration = Duration::from_millis(30);

/// The state for one term in which this node is the leader. It dereferences to the node state that
/// all layers share.
pub(crate) struct LeaderTerm {
    shared: Arc<SharedNodeState>,
    pub(crate) number: u64,
    /// Leader time at the start of the term. A task with an earlier due time became due under a
    /// previous leader, or while there was no leader.
    pub(crate) since: Timestamp,
    pub(crate) began: Instant,
    pub(crate) registry: WorkerRegistry,

    // Each of these wakes a duty.
    ticker: ticker::TickerWaker,
    drain: Notify,
    expand: Notify,
    sweep: Notify,
    local_tasks: Notify,
    releaser: releaser::ReleaserWaker,
    notify: Notify,

    reports: reports::Queue,
    publications: mpsc::Sender<machines::publish::Publication>,
    pub(crate) machines: machines::Machines,
    pollers: polls::Pollers,
    /// Bytes that are held for the workers of each token.
    worker_memory: workers::memory::WorkerMemory,
    /// Ids of the queues and groups in which a run has ended since the last check for stalled
    /// queues.
    advanced_lines: Mutex<BTreeSet<u64>>,

    /// Set while this node's clock, or the time in the replicated state, differs too much from a
    /// majority of the clocks. No due task is started while this flag is set.
    clock_apart: AtomicBool,
    /// Set while a majority of the nodes agree with the leader's clock, but the time in the
    /// replicated state is too far ahead of that clock.
    state_ahead: AtomicBool,

    /// Set while too few voters have enough free disk space. The disk guard then rejects new work.
    refusing_work: AtomicBool,
    /// The bytes written to the log at which the spare disk space of a majority may be used up. The
    /// disk guard moves this mark with each poll.
    log_bytes_max: AtomicU64,
    /// Set while a majority of the voters is known to be short of disk space.
    is_majority_short: AtomicBool,
    /// The history that this leader has deleted before its time, by namespace.
    deleted_history: Mutex<BTreeMap<String, DeletedHistory>>,
    /// Voters with low disk space, according to their latest reports.
    low_disks: Mutex<BTreeSet<u64>>,

    /// Faults that prevent the other members' built-in workers from taking runs, keyed by node id.
    pub(crate) faulty_workers: Mutex<BTreeMap<u64, WorkerFault>>,
    /// Latest clock comparison with the other voters.
    pub(crate) clocks: Mutex<Vec<clocks::ClockSkew>>,
    /// Versions of the other members' time zone data, by node id.
    zone_data: Mutex<BTreeMap<u64, String>>,
    /// Latest state of the other members' replicas, by node id.
    replicas: Mutex<BTreeMap<u64, ReplicaState>>,
}

impl Deref for LeaderTerm {
    type Target = SharedNodeState;

    fn deref(&self) -> &SharedNodeState {
        &self.shared
    }
}

impl LeaderTerm {
    /// Starts leader time for the term `number`, and loads the workers' sessions from the tables.
    fn begin(
        shared: &Arc<SharedNodeState>,
        number: u64,
        reports: reports::Queue,
        publications: mpsc::Sender<machines::publish::Publication>,
    ) -> Self {
        Self {
            shared: shared.clone(),
            number,
            since: shared.clock.begin_term(),
            began: Instant::now(),
            registry: WorkerRegistry::load(&shared.replica.view(), shared.clock.clone()).or_stop(),
            ticker: ticker::TickerWaker::default(),
            drain: Notify::new(),
            expand: Notify::new(),
            sweep: Notify::new(),
            local_tasks: Notify::new(),
            releaser: releaser::ReleaserWaker::default(),
            notify: Notify::new(),
            reports,
            publications,
            machines: machines::Machines::default(),
            pollers: polls::Pollers::new(shared.config.connections_max),
            worker_memory: workers::memory::WorkerMemory::default(),
            // Assume at first that the clocks disagree, so that no due task starts until the leader
            // has compared clocks with a majority of the nodes.
            clock_apart: AtomicBool::new(true),
            refusing_work: AtomicBool::new(false),
            log_bytes_max: AtomicU64::new(u64::MAX),
            is_majority_short: AtomicBool::new(false),
            deleted_history: Mutex::default(),
            low_disks: Mutex::default(),
            advanced_lines: Mutex::default(),
            faulty_workers: Mutex::default(),
            clocks: Mutex::default(),
            zone_data: Mutex::default(),
            replicas: Mutex::default(),
            state_ahead: AtomicBool::new(false),
        }
    }

    /// Reads the current tables on a thread that may block. A storage fault stops the node. If
    /// `read` panics, the panic is logged here, and the result is `None`.
    async fn plan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StateView, &SharedNodeState) -> Result<T, StorageFault> + Send + 'static,
    ) -> Option<T> {
        let shared = self.shared.clone();
        offload(move || read(&shared.replica.view(), &shared).or_stop()).await.ok()
    }

    /// Proposes the commands together, and returns whether all were applied. Otherwise it logs the
    /// message `failure`.
    pub(crate) async fn try_propose(&self, commands: Vec<Command>, failure: &str) -> bool {
        let items = commands.into_iter().map(CommandWithOrigin::from_leader).collect();
        let replies = self.replica.propose_internal(items).await;

        let first_error = replies.into_iter().find_map(Result::err);
        if let Some(error) = &first_error {
            tracing::info!(%error, term = self.number, "{failure}");
        }
        first_error.is_none()
    }

    /// Tries to make another voter the leader.
    async fn hand_over(&self) {
        if let Err(error) = self.replica.transfer_leadership(HAND_OVER_TIMEOUT).await {
            tracing::warn!(%error, term = self.number, "leadership not handed over");
        }
    }

    /// Whether clock differences keep this leader from firing tasks.
    pub(crate) fn has_clock_skew(&self) -> bool {
        self.clock_apart.load(Ordering::Relaxed)
    }

    /// Whether the disk guard rejects new work.
    pub(crate) fn refuses_work(&self) -> bool {
        self.refusing_work.load(Ordering::Relaxed)
    }

    /// Whether the disks are low, or may have become low since they were last measured.
    pub(crate) fn lacks_disk_space(&self) -> bool {
        self.refuses_work()
            || self.replica.written_log_bytes() > self.log_bytes_max.load(Ordering::Relaxed)
    }
}

/// Gives the rest of the node access to the current leader term, if this node is the leader.
pub(crate) struct Leadership {
    pub(crate) auth: Arc<Authenticator>,
    /// The failing jobs of machines, whose alerts this node sends if there is no quorum.
    pub(crate) unrecorded_failures: Arc<UnrecordedFailures>,
    term: Mutex<Option<Arc<LeaderTerm>>>,
}

impl Leadership {
    pub(crate) fn new(auth: Arc<Authenticator>) -> Self {
        Self { auth, unrecorded_failures: Arc::default(), term: Mutex::default() }
    }

    /// Returns the current term, while this node leads.
    pub(crate) fn term(&self) -> Option<Arc<LeaderTerm>> {
        self.term.lock().clone()
    }
}

/// Starts the leader's duties whenever this node gains leadership, and stops them whenever the node
/// loses leadership. Also runs the background task that sends this node's reports to the current
/// leader. Returns when `stop` is cancelled.
pub(crate) async fn supervise_leader_jobs(leadership: Arc<Leadership>, stop: CancellationToken) {
    let shared = &leadership.auth.shared;
    let _reporter = AbortOnDropHandle::new(tokio::spawn(reporter::run(leadership.auth.clone())));
    let quorum_watch = quorum::run(shared.clone(), leadership.unrecorded_failures.clone());
    let _quorum = AbortOnDropHandle::new(tokio::spawn(quorum_watch));

    let started_at = tokio::time::Instant::now();
    let mut roles = shared.replica.watch_role();
    loop {
        let election = async { roles.wait_for(|role| role.leading).await.map(|role| role.term) };
        let Some(Ok(number)) = stop.run_until_cancelled(election).await else { return };

        let (term, mut duties) = start_duties(shared, number, started_at.elapsed());
        *leadership.term.lock() = Some(term.clone());

        // Lead until the node stops or the term ends.
        tokio::select! {
            () = stop.cancelled() => {}
            _ = roles.wait_for(|role| !role.leading || role.term != number) => {}
            ended = duties.join_next() => {
                // A duty has ended. Duties never return, so it must have panicked. Exit, because a
                // leader that does not perform all its duties is worse than no leader.
                tracing::error!(
                    ?ended,
                    term = number,
                    "leader duty failed; stopping this node so that another one leads"
                );
                std::process::exit(sched_raft::FATAL_EXIT_CODE);
            }
        }

        *leadership.term.lock() = None;
        // Each duty is cancelled at an await point, so its last proposal may or may not commit. The
        // next leader sees the outcome in the tables.
        duties.shutdown().await;
        term.registry.close(shared.remote_leader_address().unwrap_or_default());
        shared.clock.end_term();
        tracing::info!(node = %shared.replica.node(), term = number, "no longer leading");
    }
}

/// Begins the term `number`, and spawns all its duties. `uptime` is the time since this node
/// started.
fn start_duties(
    shared: &Arc<SharedNodeState>,
    number: u64,
    uptime: Duration,
) -> (Arc<LeaderTerm>, JoinSet<()>) {
    // Subscribe to effects before reading the tables, so that no effect is missed.
    let effects = shared.replica.subscribe_to_effects();
    let dispatcher_effects = shared.replica.subscribe_to_effects();
    let ping_effects = shared.replica.subscribe_to_effects();
    let trace_effects = shared.replica.subscribe_to_effects();

    let (reports, report_receiver) = reports::new_queue();
    let (publisher, publications) = mpsc::channel(machines::publish::QUEUE_LENGTH);
    let term = Arc::new(LeaderTerm::begin(shared, number, reports, publisher));
    tracing::info!(
        node = %shared.replica.node(),
        term = number,
        workers = term.registry.len(),
        "leading"
    );

    let mut duties = JoinSet::new();
    duties.spawn(effects::run(term.clone(), effects));
    duties.spawn(notify::run(term.clone()));
    duties.spawn(monitor_pings::run(term.clone(), ping_effects));
    duties.spawn(traces::run(term.clone(), trace_effects));
    duties.spawn(ticker::run(term.clone()));
    let witnesses = history_marks::wait_for_witnesses(&term, uptime);
    let dispatcher = dispatcher::run(term.clone(), dispatcher_effects, report_receiver);
    duties.spawn(witnesses.then(|()| dispatcher));
    duties.spawn(machines::publish::run(term.clone(), publications));
    duties.spawn(expander::run(term.clone()));
    duties.spawn(releaser::run(term.clone()));
    duties.spawn(spool_release::run(term.clone()));
    duties.spawn(leases::confirm_heartbeats(term.clone()));
    duties.spawn(leases::expire_sessions(term.clone()));
    duties.spawn(janitor::run(term.clone()));
    duties.spawn(janitor::limit_calls(term.clone()));
    duties.spawn(room::wake_runs(term.clone()));
    duties.spawn(room::delete_history(term.clone()));
    duties.spawn(local_tasks::run(term.clone()));
    duties.spawn(sweeper::run(term.clone()));
    duties.spawn(minute_tick::run(shared.clone()));
    duties.spawn(keys::run(term.clone()));
    duties.spawn(refresh::run(term.clone()));
    duties.spawn(calendar_sync::run(term.clone()));
    duties.spawn(clocks::run(term.clone()));
    duties.spawn(disk_guard::run(term.clone()));
    duties.spawn(problems::run(term.clone()));
    duties.spawn(upgrade::run(term.clone()));
    duties.spawn(membership::run(term.clone()));

    (term, duties)
}

/// Returns the smallest key that sorts after `key`. A scan that starts there continues behind `key`
/// and misses nothing.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Proposes one internal command.
async fn propose_one(shared: &SharedNodeState, command: Command) -> Result<Reply, ProposeError> {
    propose_item(shared, CommandWithOrigin::from_leader(command)).await
}

/// Proposes a command repeatedly until it is fully applied or rejected. The command must be safe to
/// repeat. There is no retry limit, because the calling duty is cancelled when the term ends.
async fn propose_until_complete(
    shared: &SharedNodeState,
    command: Command,
) -> Result<(), ProposeError> {
    loop {
        match propose_one(shared, command.clone()).await {
            Ok(Reply::Count { more: true, .. }) => {}
            Ok(_) => return Ok(()),
            Err(error @ (ProposeError::Reject(_) | ProposeError::TooLarge { .. })) => {
                return Err(error);
            }
            Err(error) => {
                tracing::info!(%error, "command not applied, retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Proposes a command from the leader or a worker, with priority over client commands.
async fn propose_item(
    shared: &SharedNodeState,
    item: CommandWithOrigin,
) -> Result<Reply, ProposeError> {
    let mut replies = shared.replica.propose_internal(vec![item]).await;
    replies.pop().unwrap_or(Err(ProposeError::Stopped))
}
