//! Linearizable reads: one quorum round serves all waiting reads.
//!
//! A read must see every write that was acknowledged before it began. But a node's tables may lag,
//! and a leader may have been replaced without knowing it. So a read passes a *read barrier*:
//!
//! 1. It waits in a [queue](crate::reads::queues) for the next *quorum round*, in which the leader
//!    sends heartbeats and a quorum confirms that it still leads. A follower asks the leader to
//!    run the round. A round that began before the read arrived does not count.
//! 2. The round yields the *read index*, a log index that covers all acknowledged writes.
//! 3. The read waits until its own node has applied that index.
//!
//! No lease is used, so reads do not depend on clocks.

pub(crate) mod queues;
pub(crate) mod views;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use sched_core::NodeId;
use sched_proto::peer::read_index_reply::Outcome;
use sched_proto::peer::{NotLeader, ReadIndexRequest};
use tokio::sync::{mpsc, oneshot};

use crate::core::RaftGroup;
use crate::error::ProposeError;
use crate::reads::queues::{ReadIndex, ReadReceivers, WAITING_READS_MAX, Waiter};
use crate::role::{Leader, Role};

/// Pause between two checks of whether this node has caught up with the leader.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);

/// How long a follower's read waits for its tables before it asks the leader once more.
const SECOND_ROUND_DELAY: Duration = Duration::from_millis(30);

/// Delay that a caller should wait before it retries when too many reads are waiting.
const RETRY_AFTER_MS: u64 = 100;

/// Whether a follower passes the reads of a queue on to the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forwarding {
    ToLeader,
    Never,
}

impl ReadReceivers {
    /// Starts the tasks that run quorum rounds for the queued reads until the replica stops.
    pub(crate) fn start(self, core: &Arc<RaftGroup>) {
        core.spawn(serve_read_index_requests(core.clone(), self.own, Forwarding::ToLeader));
        core.spawn(serve_read_index_requests(core.clone(), self.peers, Forwarding::Never));
    }
}

/// See [`crate::Replica::read_barrier`].
pub(crate) async fn read_barrier(core: &RaftGroup) -> Result<(), ProposeError> {
    // Send the caller to another node at once, instead of letting it wait for this one's disk.
    if let Some(stall) = core.stall() {
        return Err(ProposeError::Stalled(stall));
    }
    within_read_timeout(core, wait_until_read_index_applied(core)).await
}

/// Gets a read index from the next quorum round, and waits until this node has applied it.
async fn wait_until_read_index_applied(core: &RaftGroup) -> Result<(), ProposeError> {
    let Some(index) = wait_for_next_read_index(&core.reads.own).await? else {
        return Ok(());
    };
    let mut applied = core.board.applied.subscribe();

    // The quorum round tells a follower only of commits whose entries it had acknowledged by then.
    // If an entry was still on its way, a second round brings the commit sooner than the leader
    // would. Only that side effect is wanted, so this future ignores the result and never ends.
    let ask_again = async {
        tokio::time::sleep(SECOND_ROUND_DELAY).await;
        if !core.is_leader() {
            let _ = wait_for_next_read_index(&core.reads.own).await;
        }
        std::future::pending().await
    };

    tokio::select! {
        reached = applied.wait_for(|applied| applied.index >= index) => match reached {
            Ok(_) => Ok(()),
            Err(_) => Err(ProposeError::Stopped),
        },
        never = ask_again => never,
    }
}

/// Implements [`crate::Replica::wait_caught_up`] by waiting for both a message from the leader and
/// a read barrier. The barrier alone is not enough: as long as the log has not grown, the barrier
/// succeeds even if the leader cannot reach this node.
pub(crate) async fn catch_up(core: &RaftGroup) {
    loop {
        let has_leader_contact =
            core.is_leader() || core.leader_contacts.load(Ordering::Relaxed) > 0;
        if has_leader_contact && read_barrier(core).await.is_ok() {
            return;
        }
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}

/// See [`crate::Replica::confirm_leadership`]. Unlike [`read_barrier`], it does not wait for the
/// tables, and a follower does not ask the leader.
pub(crate) async fn confirm_leadership(core: &RaftGroup) -> Result<(), ProposeError> {
    within_read_timeout(core, read_index_for_peer(core)).await?;
    Ok(())
}

/// Returns the log index that a peer must have applied before the peer can serve a read that begins
/// now. Only the leader knows this index.
pub(crate) async fn read_index_for_peer(core: &RaftGroup) -> Result<ReadIndex, ProposeError> {
    wait_for_next_read_index(&core.reads.peers).await
}

/// Adds a read to `queue`, and waits for the result of the next quorum round.
async fn wait_for_next_read_index(queue: &mpsc::Sender<Waiter>) -> Result<ReadIndex, ProposeError> {
    let (waiter, reply) = oneshot::channel();
    match queue.try_send(waiter) {
        Ok(()) => reply.await.unwrap_or(Err(ProposeError::Stopped)),
        Err(mpsc::error::TrySendError::Full(_)) => Err(ProposeError::Overloaded {
            waiting: WAITING_READS_MAX,
            retry_after_ms: RETRY_AFTER_MS,
        }),
        Err(mpsc::error::TrySendError::Closed(_)) => Err(ProposeError::Stopped),
    }
}

/// Runs one quorum round after another, each for all reads that are in `queue` when it begins.
async fn serve_read_index_requests(
    core: Arc<RaftGroup>,
    mut queue: mpsc::Receiver<Waiter>,
    forwarding: Forwarding,
) {
    let mut waiters = Vec::new();
    while queue.recv_many(&mut waiters, WAITING_READS_MAX).await > 0 {
        // Reads that arrive from now on must wait for the next quorum round, because a round covers
        // only the reads that arrived before the round began.
        let reply = obtain_read_index(&core, forwarding).await;
        for waiter in waiters.drain(..) {
            // Ignore a send error, because the reader may have stopped waiting.
            let _ = waiter.send(reply.clone());
        }
    }
}

/// Asks the leader for the read index, and asks again whenever this node's role or its leader
/// changes. If this node asked only once, a hung or partitioned leader would block every read on
/// this node until the timeout. Asking again is safe, because the new quorum check, like the first,
/// begins after the waiting reads arrived.
async fn obtain_read_index(
    core: &RaftGroup,
    forwarding: Forwarding,
) -> Result<ReadIndex, ProposeError> {
    let mut roles = core.roles.subscribe();
    within_read_timeout(core, async {
        loop {
            let role = roles.borrow_and_update().clone();
            tokio::select! {
                reply = request_read_index(core, &role, forwarding) => return reply,
                changed = roles.wait_for(|current| *current != role) => if changed.is_err() {
                    return Err(ProposeError::Stopped);
                },
            }
        }
    })
    .await
}

/// Runs a quorum round on this node, or asks the leader to run one if `forwarding` allows it.
async fn request_read_index(
    core: &RaftGroup,
    role: &Role,
    forwarding: Forwarding,
) -> Result<ReadIndex, ProposeError> {
    if forwarding == Forwarding::ToLeader {
        let leader = role.leader.as_ref().ok_or(ProposeError::NotLeader { leader: None })?;
        if leader.node != NodeId(core.node) {
            return request_read_index_from_leader(core, leader).await;
        }
    }

    core.board.counters.lock().quorum_rounds += 1;
    // Always start a new quorum round. The leader lease is never used for reads.
    let limit = Duration::from_millis(core.options.read_timeout_ms);
    let ack_age_max = Some(Duration::ZERO);
    let send_heartbeat = true;
    let option = LinearizerOption::new(ack_age_max, send_heartbeat).with_wait_timeout(limit);

    match core.raft.get_read_linearizer(option).await {
        Ok(linearizer) => Ok(Some(linearizer.read_log_id().index())),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
            Err(core.not_leader_error())
        }
        Err(RaftError::APIError(_)) => Err(ProposeError::NotLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(ProposeError::Stopped),
    }
}

async fn request_read_index_from_leader(
    core: &RaftGroup,
    leader: &Leader,
) -> Result<ReadIndex, ProposeError> {
    let no_leader = || ProposeError::NotLeader { leader: None };
    let route = core.peers.route(leader.node.0).ok_or_else(no_leader)?;
    let mut peer = core.peers.get(leader.node.0).ok_or_else(no_leader)?;

    let has_watcher = core.factory.pace.has_own_watcher.swap(false, Ordering::Relaxed);
    let request = ReadIndexRequest { route: Some(route), has_watcher };
    let reply = peer.control.read_index(request).await.map_err(|_| no_leader())?;

    match reply.into_inner().outcome {
        Some(Outcome::Read(read)) => Ok(read.last.map(|last| last.index)),
        Some(Outcome::NotLeader(NotLeader { leader: Some(hint) })) => {
            let new_leader = Leader {
                node: NodeId(hint.node),
                client_address: hint.client_address,
                peer_address: hint.peer_address,
            };
            Err(ProposeError::NotLeader { leader: Some(new_leader) })
        }
        Some(Outcome::NotLeader(NotLeader { leader: None })) | None => Err(no_leader()),
    }
}

/// Waits for `read`, unless the replica stops. A timeout is reported as an unknown leader.
async fn within_read_timeout<T>(
    core: &RaftGroup,
    read: impl Future<Output = Result<T, ProposeError>>,
) -> Result<T, ProposeError> {
    let limit = Duration::from_millis(core.options.read_timeout_ms);
    let limited_read = tokio::time::timeout(limit, read);

    match core.stop.run_until_cancelled(limited_read).await {
        Some(Ok(result)) => result,
        Some(Err(_elapsed)) => Err(ProposeError::NotLeader { leader: None }),
        None => Err(ProposeError::Stopped),
    }
}
