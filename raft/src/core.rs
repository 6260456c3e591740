//! State shared by the async tasks of one replica.
//!
//! Elections, proposals, reads and the peer service run as separate async tasks, which all refer to
//! the same [`RaftGroup`]. The group holds the handles that these tasks use, and provides
//! information about the members and the leader. The group itself runs no event loop.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use futures::Stream;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use sched_core::NodeId;
use sched_proto::peer::{LeaderHint, NotLeader};
use sched_storage::{LogStore, Snapshots, Storage};
use sched_trust::KeyHash;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error::ProposeError;
use crate::fault::FirstFailureCell;
use crate::forks::guard::ForkGuard;
use crate::log::Log;
use crate::machine::StateMachine;
use crate::membership::agreement::BootstrapAgreement;
use crate::net::client::ClientFactory;
use crate::net::peers::Peers;
use crate::net::refusals::LogRateLimiter;
use crate::net::wire::StreamAppendResult;
use crate::options::Options;
use crate::proposer::Queue;
use crate::reads::queues::ReadQueues;
use crate::reads::views::TablesWithSharedView;
use crate::record::to_log_id;
use crate::role::{BootstrapState, Leader, Role, Stall};
use crate::shared::ApplyPublisher;
use crate::timers::ElectionTimers;
use crate::types::{LogId, MemberInfo, Runtime, StoredMembership, TypeConfig, log_id};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
type AppendReply = Result<StreamAppendResult, Fatal<TypeConfig>>;

/// The Raft group of a running replica.
pub(crate) struct RaftGroup {
    pub(crate) node: u64,
    pub(crate) options: Options,
    pub(crate) data: Arc<dyn Storage>,
    pub(crate) raft: Raft,

    pub(crate) log: Log,
    pub(crate) log_store: Arc<dyn LogStore>,
    pub(crate) views: Arc<TablesWithSharedView>,
    pub(crate) snapshots: Arc<dyn Snapshots>,

    pub(crate) peers: Arc<Peers>,
    pub(crate) factory: ClientFactory,
    pub(crate) timers: Arc<ElectionTimers>,

    /// The applied position, the effects and the metrics counters.
    pub(crate) board: ApplyPublisher,
    pub(crate) queue: Queue,
    pub(crate) reads: ReadQueues,

    pub(crate) roles: watch::Sender<Role>,
    pub(crate) bootstrap: watch::Sender<BootstrapState>,
    /// The list of initial members that the nodes agreed on during bootstrap, as stored on disk.
    pub(crate) agreed: Mutex<Option<BootstrapAgreement>>,

    /// What stands still on this node, if anything.
    pub(crate) stall: Mutex<Option<Stall>>,
    /// The runtime of the services on top of this replica, if its progress is watched.
    pub(crate) services: OnceLock<tokio::runtime::Handle>,
    pub(crate) forks: ForkGuard,

    pub(crate) faults: FirstFailureCell,
    /// Rate-limits log messages about peers whose requests this node rejects.
    pub(crate) refusal_log: LogRateLimiter,
    /// Rate-limits log messages about unknown callers, per IP address.
    pub(crate) stranger_log: LogRateLimiter<Option<IpAddr>>,
    /// Number of messages and streams received from any leader since this node started.
    pub(crate) leader_contacts: AtomicU64,

    /// Cancelled when this node learns that it was removed from the cluster.
    pub(crate) removed: CancellationToken,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl RaftGroup {
    /// Starts a background task, which is dropped when the replica stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Passes a leader's append requests to openraft, and returns openraft's replies.
    pub(crate) async fn stream_append<S>(
        &self,
        appends: S,
    ) -> impl Stream<Item = AppendReply> + Send + 'static
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    {
        // A runtime scope is needed because openraft spawns a task for the stream. That task uses
        // no random numbers, so any seed will do.
        Runtime::scope(0, async { self.raft.stream_append(appends) }).await
    }

    /// Returns the membership that is currently in effect, even if it is not committed yet.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// Returns the names and addresses of all members.
    pub(crate) fn member_addresses(&self) -> BTreeMap<u64, MemberInfo> {
        self.membership().nodes().map(|(node, addresses)| (*node, addresses.clone())).collect()
    }

    /// Whether the current membership is committed and does not include `node`. The answer is
    /// reliable only on a leader that a quorum has just confirmed.
    pub(crate) fn is_removed(&self, node: u64) -> bool {
        let committed = self.raft.metrics().borrow_watched().cluster_committed;
        let membership = self.membership();
        let is_committed = membership.log_id().is_some_and(|id| Some(id) <= committed);
        is_committed && membership.get_node(&node).is_none()
    }

    /// Whether a node was a member once and was removed, as of the last applied entry.
    pub(crate) fn was_removed(&self, node: u64) -> bool {
        self.board.removed.borrow().contains(&node)
    }

    /// Returns the hash of the public key that identifies a member. If the member is this node,
    /// returns the hash of the node's current key, because the membership may still list an older
    /// key.
    pub(crate) fn member_key(&self, node: u64) -> Option<KeyHash> {
        if node == self.node {
            return Some(self.options.network.public_key_hash());
        }
        self.membership().get_node(&node).map(|member| member.key)
    }

    /// Returns the name, the addresses and the key of this node.
    pub(crate) fn own_addresses(&self) -> MemberInfo {
        MemberInfo {
            peer_address: self.options.peer_advertise.clone(),
            client_address: self.options.client_advertise.clone(),
            name: self.options.name.clone(),
            key: self.options.network.public_key_hash(),
        }
    }

    /// Whether the membership lists this node's current name, addresses and key, so that other
    /// nodes can reach it. Also true if this node is not a member.
    pub(crate) fn is_membership_current(&self) -> bool {
        let current = self.own_addresses();
        self.member_addresses().get(&self.node).is_none_or(|listed| *listed == current)
    }

    /// Returns what stands still on this node, if anything.
    pub(crate) fn stall(&self) -> Option<Stall> {
        *self.stall.lock()
    }

    /// Returns the last entry that this node knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        // The tables can be ahead of the stored position, for example after a snapshot.
        let applied = self.board.applied();
        let applied =
            if applied.index > 0 { Some(log_id(applied.term, applied.index)) } else { None };
        let stored = self.log_store.committed().map(|position| to_log_id(&position));
        applied.max(stored)
    }

    /// Returns the leader known to this node.
    pub(crate) fn leader(&self) -> Option<Leader> {
        self.roles.borrow().leader.clone()
    }

    /// Returns the error that redirects a caller to the leader. The error never names this node as
    /// the leader, because this node's view of its role may be outdated.
    pub(crate) fn not_leader_error(&self) -> ProposeError {
        ProposeError::NotLeader {
            leader: self.leader().filter(|leader| leader.node.0 != self.node),
        }
    }

    /// Whether this node is the leader, even if it has not yet applied the first entry of its term.
    pub(crate) fn is_leader(&self) -> bool {
        self.leader().is_some_and(|leader| leader.node == NodeId(self.node))
    }
}

/// Builds the reply that tells a caller that this node is not the leader.
pub(crate) fn not_leader_reply(core: &RaftGroup, leader: Option<Leader>) -> NotLeader {
    let other_leader = leader.filter(|leader| leader.node.0 != core.node);
    let hint = other_leader.map(|leader| LeaderHint {
        node: leader.node.0,
        peer_address: leader.peer_address,
        client_address: leader.client_address,
    });
    NotLeader { leader: hint }
}
