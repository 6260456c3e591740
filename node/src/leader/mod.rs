//! The leader's duties. They start when this node leads and its tables are complete, and stop when it no longer leads.
//!
//! [`supervise_leader_jobs`] owns all duties. It stops those of one term before it starts the next. What a duty holds lives in its
//! [`LeaderTerm`], so late work from an old term cannot affect a newer one. A new leader can rebuild all of it from the tables.

pub(crate) mod alerts;
pub(crate) mod cluster;
mod effects;
pub(crate) mod scheduling;
mod traces;
pub(crate) mod workers;

pub(crate) use cluster::keys::reencrypt_secrets;
pub(crate) use workers::link::OutputError;
pub(crate) use workers::sessions::serve_stream;
pub(crate) use workers::starts::{find_secret, may_use_secret};

use crate::auth::{Authenticator, reporter};
use crate::shared::{SharedNodeState, StopOnFault};
use alerts::{monitor_pings, notify, problems, quorum};
use cluster::{clocks, disk_guard, keys, membership, upgrade};
use parking_lot::Mutex;
use sched_core::Timestamp;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_proto::v1::{Node, ReplicaState, WorkerFault};
use sched_raft::ProposeError;
use scheduling::{calendar_sync, dispatcher, expander, janitor, minute_tick, refresh, releaser, spool_release, ticker};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use workers::registry::WorkerRegistry;
use workers::{leases, polls, reports};

/// Timeout for handing over leadership.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a duty repeats a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Shortest time between two rounds of the ticker, and the longest wait of a result for another entry. An entry costs the cluster as much
/// as several runs, so under load they share one.
const BATCH_INTERVAL: Duration = Duration::from_millis(30);

/// One term of this node as leader. It dereferences to the state that all layers share.
pub(crate) struct LeaderTerm {
    shared: Arc<SharedNodeState>,
    pub(crate) number: u64,
    /// Leader time at the start of the term. What was due earlier became due under another leader, or under none.
    pub(crate) since: Timestamp,
    pub(crate) began: Instant,
    pub(crate) registry: WorkerRegistry,
    ticker: ticker::TickerWaker,
    drain: Notify,
    expand: Notify,
    releaser: releaser::ReleaserWaker,
    notify: Notify,
    reports: reports::Queue,
    pollers: polls::Pollers,
    /// Queues and groups in which a run has ended since the last search for problems.
    advanced_lines: Mutex<BTreeSet<u64>>,
    /// Set while this node's clock, or the state's time, is too far from the majority's clocks. Nothing is fired meanwhile.
    clock_apart: AtomicBool,
    /// Set while the state's time is too far ahead of leader time, which a majority's clocks confirm.
    state_ahead: AtomicBool,
    /// Set while too few voters have free disk space. The disk guard then rejects new work.
    refusing_work: AtomicBool,
    /// Voters with low disk space.
    low_disks: Mutex<BTreeSet<u64>>,
    /// Faults that keep the other members' own workers from taking runs, by node id.
    pub(crate) faulty_workers: Mutex<BTreeMap<u64, WorkerFault>>,
    /// Latest clock comparison with the other voters.
    pub(crate) clocks: Mutex<Vec<clocks::ClockSkew>>,
    /// Latest status of the other members, by node id.
    members: Mutex<BTreeMap<u64, Node>>,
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
    /// Tries to make another voter the leader.
    async fn hand_over(&self) {
        if let Err(e) = self.replica.transfer_leadership(HAND_OVER_TIMEOUT).await {
            tracing::warn!(error = %e, term = self.number, "leadership not handed over");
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
}

/// The leader's layer of a node.
pub(crate) struct Leadership {
    pub(crate) auth: Arc<Authenticator>,
    term: Mutex<Option<Arc<LeaderTerm>>>,
}

impl Leadership {
    pub(crate) fn new(auth: Arc<Authenticator>) -> Self {
        Self { auth, term: Mutex::default() }
    }

    /// Returns the current term, while this node leads.
    pub(crate) fn term(&self) -> Option<Arc<LeaderTerm>> {
        self.term.lock().clone()
    }
}

/// Starts and stops duties as leadership comes and goes, until `stop`. Meanwhile this node reports to the leader.
pub(crate) async fn supervise_leader_jobs(leadership: Arc<Leadership>, stop: CancellationToken) {
    let shared = &leadership.auth.shared;
    let _reporter = AbortOnDropHandle::new(tokio::spawn(reporter::run(leadership.auth.clone())));
    let _quorum = AbortOnDropHandle::new(tokio::spawn(quorum::run(shared.clone())));
    let mut roles = shared.replica.watch_role();
    let mut duties: Option<LeaderJobs> = None;
    loop {
        let wanted = {
            let role = roles.borrow_and_update();
            role.leading.then_some(role.term)
        };
        if duties.as_ref().map(|duties| duties.term.number) != wanted {
            if let Some(old) = duties.take() {
                old.stop(&leadership).await;
            }
            if let Some(number) = wanted {
                duties = Some(LeaderJobs::start(&leadership, number));
            }
        }
        tokio::select! {
            () = stop.cancelled() => break,
            changed = roles.changed() => if changed.is_err() { break },
            () = wait_for_leader_job_failure(duties.as_mut()) => {
                // A duty never returns, so it has panicked. A leader with only some of its duties is worse than none.
                tracing::error!("leader duty failed, see the log above; stopping this node so that another one leads");
                std::process::exit(sched_raft::FATAL_EXIT_CODE);
            }
        }
    }
    if let Some(old) = duties.take() {
        old.stop(&leadership).await;
    }
}

/// Waits until a duty ends without being stopped.
async fn wait_for_leader_job_failure(duties: Option<&mut LeaderJobs>) {
    match duties {
        Some(duties) => {
            if let Some(Err(e)) = duties.tasks.join_next().await {
                tracing::error!(error = %e, term = duties.term.number, "leader duty failed");
            }
        }
        None => std::future::pending().await,
    }
}

struct LeaderJobs {
    term: Arc<LeaderTerm>,
    tasks: JoinSet<()>,
}

impl LeaderJobs {
    fn start(leadership: &Leadership, number: u64) -> Self {
        let shared = &leadership.auth.shared;
        // Subscribe to effects before reading the tables, so that none is missed.
        let [effects, dispatch, signals, closed] = [(); 4].map(|()| shared.replica.subscribe_to_effects());
        let (reports, queue) = reports::new_queue();
        let term = Arc::new(LeaderTerm {
            shared: shared.clone(),
            number,
            since: shared.clock.begin_term(),
            began: Instant::now(),
            registry: WorkerRegistry::load(&shared.replica.view(), shared.clock.clone()).or_stop(),
            ticker: ticker::TickerWaker::default(),
            drain: Notify::new(),
            expand: Notify::new(),
            releaser: releaser::ReleaserWaker::default(),
            notify: Notify::new(),
            reports,
            pollers: polls::Pollers::new(shared.config.connections_max),
            // Nothing is fired until a majority's clocks are known.
            clock_apart: AtomicBool::new(true),
            refusing_work: AtomicBool::new(false),
            low_disks: Mutex::default(),
            advanced_lines: Mutex::default(),
            faulty_workers: Mutex::default(),
            clocks: Mutex::default(),
            members: Mutex::default(),
            replicas: Mutex::default(),
            state_ahead: AtomicBool::new(false),
        });
        tracing::info!(node = %shared.replica.node(), term = number, workers = term.registry.len(), "leading");
        let mut tasks = JoinSet::new();
        tasks.spawn(effects::run(term.clone(), effects));
        tasks.spawn(notify::run(term.clone()));
        tasks.spawn(monitor_pings::run(term.clone(), signals));
        tasks.spawn(traces::run(term.clone(), closed));
        tasks.spawn(ticker::run(term.clone()));
        tasks.spawn(dispatcher::run(term.clone(), dispatch, queue));
        tasks.spawn(expander::run(term.clone()));
        tasks.spawn(releaser::run(term.clone()));
        tasks.spawn(spool_release::run(term.clone()));
        tasks.spawn(leases::confirm_heartbeats(term.clone()));
        tasks.spawn(leases::expire_sessions(term.clone()));
        tasks.spawn(janitor::run(shared.clone()));
        tasks.spawn(minute_tick::run(shared.clone()));
        tasks.spawn(keys::run(term.clone()));
        tasks.spawn(refresh::run(term.clone()));
        tasks.spawn(calendar_sync::run(term.clone()));
        tasks.spawn(clocks::run(term.clone()));
        tasks.spawn(disk_guard::run(term.clone()));
        tasks.spawn(problems::run(term.clone()));
        tasks.spawn(upgrade::run(term.clone()));
        tasks.spawn(membership::run(term.clone()));
        *leadership.term.lock() = Some(term.clone());
        Self { term, tasks }
    }

    /// Stops all duties. Each is dropped at an await point, so its last proposal may or may not commit. The next leader finds out from the
    /// tables.
    async fn stop(mut self, leadership: &Leadership) {
        let shared = &leadership.auth.shared;
        *leadership.term.lock() = None;
        self.tasks.shutdown().await;
        self.term.registry.close(shared.remote_leader_address().unwrap_or_default());
        shared.clock.end_term();
        tracing::info!(node = %shared.replica.node(), term = self.term.number, "no longer leading");
    }
}

/// Proposes one internal command.
async fn propose_one(shared: &SharedNodeState, command: Command) -> Result<Reply, ProposeError> {
    propose_item(shared, CommandWithOrigin::from_leader(command)).await
}

/// Proposes a command that may be repeated, until it is applied in full or rejected. The end of the term stops the caller.
async fn propose_until_complete(shared: &SharedNodeState, command: Command) -> Result<(), ProposeError> {
    loop {
        match propose_one(shared, command.clone()).await {
            Ok(Reply::Count { more: true, .. }) => {}
            Ok(_) => return Ok(()),
            Err(e @ (ProposeError::Reject(_) | ProposeError::TooLarge { .. })) => return Err(e),
            Err(e) => {
                tracing::info!(error = %e, "command not applied, retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Proposes a command, which may be a worker's, before those of clients.
async fn propose_item(shared: &SharedNodeState, item: CommandWithOrigin) -> Result<Reply, ProposeError> {
    let mut replies = shared.replica.propose_internal(vec![item]).await;
    replies.pop().unwrap_or(Err(ProposeError::Stopped))
}
