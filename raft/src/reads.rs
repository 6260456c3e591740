//! Linearizable reads: one quorum round serves all waiting reads.
//!
//! The leader confirms with a quorum that it still leads, and names a log index. A read may proceed
//! once its node has applied that index. No lease is used, so reads do not depend on clocks.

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
use crate::read_queues::{ReadIndex, ReadReceivers, WAITING_READS_MAX, Waiter};
use crate::role::{Leader, Role};

/// Pause between two checks of whether this node has caught up with the leader.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);
/// How long a follower's read waits for its tables before it asks the leader once more.
const SECOND_ROUND_DELAY: Duration = Duration::from_millis(30);

impl ReadReceivers {
    /// Starts the tasks that run quorum rounds for the queued reads until the replica stops.
    pub(crate) fn start(self, core: &Arc<RaftGroup>) {
        core.spawn(serve_read_index_requests(core.clone(), self.own, true));
        core.spawn(serve_read_index_requests(core.clone(), self.peers, false));
    }
}

/// See [`crate::Replica::read_barrier`].
pub(crate) async fn read_barrier(core: &RaftGroup) -> Result<(), ProposeError> {
    within_read_timeout(core, async {
        let Some(index) = wait_for_next_read_index(&core.reads.own).await? else {
            return Ok(());
        };
        let mut applied = core.board.applied.subscribe();
        // The quorum round tells a follower only of commits whose entries it had acknowledged by
        // then. If one was still on its way, a second round brings the commit sooner than the
        // leader would.
        let ask_again = async {
            tokio::time::sleep(SECOND_ROUND_DELAY).await;
            if !core.is_leader() {
                let _ = wait_for_next_read_index(&core.reads.own).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            reached = applied.wait_for(|applied| applied.index >= index) => reached.map(drop).map_err(|_| ProposeError::Stopped),
            never = ask_again => never,
        }
    }).await
}

/// Implements [`crate::Replica::wait_caught_up`] by waiting for both a message from the leader and
/// a read barrier. The barrier alone is not enough: as long as the log has not grown, the barrier
/// succeeds even if the leader cannot reach this node.
pub(crate) async fn catch_up(core: &RaftGroup) {
    let is_reached = || core.is_leader() || core.leader_contacts.load(Ordering::Relaxed) > 0;
    while !is_reached() || read_barrier(core).await.is_err() {
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}

/// See [`crate::Replica::confirm_leadership`]. Unlike [`read_barrier`], it does not wait for the
/// tables, and a follower does not ask the leader.
pub(crate) async fn confirm_leadership(core: &RaftGroup) -> Result<(), ProposeError> {
    within_read_timeout(core, read_index_for_peer(core)).await.map(drop)
}

/// Returns the log index that a peer must have applied before the peer can serve a read that begins
/// now. Only the leader knows this index.
pub(crate) async fn read_index_for_peer(core: &RaftGroup) -> Result<ReadIndex, ProposeError> {
    wait_for_next_read_index(&core.reads.peers).await
}

async fn wait_for_next_read_index(
    rounds: &mpsc::Sender<Waiter>,
) -> Result<ReadIndex, ProposeError> {
    let (waiter, answer) = oneshot::channel();
    match rounds.try_send(waiter) {
        Ok(()) => answer.await.unwrap_or(Err(ProposeError::Stopped)),
        Err(mpsc::error::TrySendError::Full(_)) => {
            Err(ProposeError::Overloaded { waiting: WAITING_READS_MAX, retry_after_ms: 100 })
        }
        Err(mpsc::error::TrySendError::Closed(_)) => Err(ProposeError::Stopped),
    }
}

async fn serve_read_index_requests(
    core: Arc<RaftGroup>,
    mut waiting: mpsc::Receiver<Waiter>,
    forward: bool,
) {
    let mut waiters = Vec::new();
    while waiting.recv_many(&mut waiters, WAITING_READS_MAX).await > 0 {
        // Reads that arrive from now on must wait for the next quorum round, because a round covers
        // only the reads that arrived before the round began.
        let answer = obtain_read_index(&core, forward).await;
        for waiter in waiters.drain(..) {
            // Ignore a send error, because the reader may have stopped waiting.
            let _ = waiter.send(answer.clone());
        }
    }
}

/// Asks the leader for the read index, and asks again whenever this node's role or its leader
/// changes. If this node asked only once, a hung or partitioned leader would block every read on
/// this node until the timeout. Asking again is safe, because the new quorum check, like the first,
/// begins after the waiting reads arrived.
async fn obtain_read_index(core: &RaftGroup, forward: bool) -> Result<ReadIndex, ProposeError> {
    let mut roles = core.roles.subscribe();
    within_read_timeout(core, async {
        loop {
            let role = roles.borrow_and_update().clone();
            tokio::select! {
                answer = request_read_index(core, &role, forward) => return answer,
                changed = roles.wait_for(|now| *now != role) => if changed.is_err() {
                    return Err(ProposeError::Stopped);
                },
            }
        }
    })
    .await
}

async fn request_read_index(
    core: &RaftGroup,
    role: &Role,
    forward: bool,
) -> Result<ReadIndex, ProposeError> {
    if forward {
        let leader = role.leader.as_ref().ok_or(ProposeError::NotLeader { leader: None })?;
        if leader.node != NodeId(core.node) {
            return request_read_index_from_leader(core, leader).await;
        }
    }
    core.board.counters.lock().quorum_rounds += 1;
    // Always start a new quorum round. The leader lease is never used for reads.
    let limit = Duration::from_millis(core.options.read_timeout_ms);
    let fresh = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(limit);
    match core.raft.get_read_linearizer(fresh).await {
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
    let unknown = || ProposeError::NotLeader { leader: None };
    let route = core.peers.route(leader.node.0).ok_or_else(unknown)?;
    let mut peer = core.peers.get(leader.node.0).ok_or_else(unknown)?;
    let has_watcher = core.factory.pace.has_own_watcher.swap(false, Ordering::Relaxed);
    let reply = peer.control.read_index(ReadIndexRequest { route: Some(route), has_watcher }).await;
    match reply.map_err(|_| unknown())?.into_inner().outcome {
        Some(Outcome::Read(read)) => Ok(read.last.map(|last| last.index)),
        Some(Outcome::NotLeader(NotLeader { leader: Some(hint) })) => {
            Err(ProposeError::NotLeader {
                leader: Some(Leader {
                    node: NodeId(hint.node),
                    client_address: hint.client_address,
                    peer_address: hint.peer_address,
                }),
            })
        }
        Some(Outcome::NotLeader(NotLeader { leader: None })) | None => Err(unknown()),
    }
}

/// Waits for `read`, unless the replica stops. After the timeout, no leader counts as known.
async fn within_read_timeout<T>(
    core: &RaftGroup,
    read: impl Future<Output = Result<T, ProposeError>>,
) -> Result<T, ProposeError> {
    let read = tokio::time::timeout(Duration::from_millis(core.options.read_timeout_ms), read);
    core.stop
        .run_until_cancelled(read)
        .await
        .ok_or(ProposeError::Stopped)?
        .unwrap_or(Err(ProposeError::NotLeader { leader: None }))
}
