//! Deals with nodes that return from old copies of their disks. Raft assumes that this never
//! happens, but virtual machines are restored from snapshots.
//!
//! **A node that has forgotten entries** could help to elect a leader that lacks them. So after
//! each start, a node asks the other voters what is committed, before it takes part in an election.
//! It then supports only candidates that have that much, which is its *floor*. Without old copies,
//! Raft elects no others anyway. The leader sends the forgotten entries again (`net/acked.rs`).
//!
//! **A majority that has forgotten entries** goes on without them, unless it reaches a node that
//! has them. That node's history has then *forked* from the cluster's:
//!
//! 1. Each message names the sender's [lineage](sched_core::history::lineage), and forked nodes
//!    refuse each other's messages. So a leader with a quorum has a majority on its history.
//! 2. A node compares itself with the others after such a refusal, and once a minute. If it has
//!    forked from a leader, that leader commits a record of the loss, and so *overrules* it.
//! 3. The node marks its data as forked, and is restarted. Its storage moves the data aside.
//! 4. It *rebuilds* itself as a follower with an empty log, and does not vote until it has caught
//!    up.
//!
//! Without a leader, nobody gives up any data, and the forked nodes keep refusing each other.

pub(crate) mod guard;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use sched_core::command::{Command, CommandWithOrigin};
use sched_core::history::lineage::{Lineage, Witness};
use sched_proto::peer::{CompareReply, CompareRequest, Route};
use sched_storage::offload;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::core::RaftGroup;
use crate::forks::guard::{Floor, Standing, contradicts};
use crate::net::wire;
use crate::proposer::{self, ProposalSource};
use crate::types::{LogId, MemberInfo, TypeConfig};
use crate::{election, reads};

/// Timeout for a voter's reply at the start. A voter that is down delays an election this long.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for later replies, for which the leader may have to commit an entry.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two comparisons without a suspicion. Lineages travel only at the start of a stream,
/// when a fork may not show yet.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);

/// Shortest time between two comparisons. A forked peer is refused several times a second.
const COMPARISON_PAUSE: Duration = Duration::from_secs(1);

/// Compares this node with the other voters until the replica stops.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    if !core.forks.is_rebuilding() {
        let floor = compare_with_voters(&core, FIRST_COMPARISON_TIMEOUT).await;
        core.forks.set_standing(Standing::Checked(floor));
        election::skip_timeout_of_former_leader(&core);
    }

    tokio::join!(confirm_standing(&core), compare_regularly(&core));
}

/// Waits until this node has caught up with a leader, and then lets it vote like any other.
async fn confirm_standing(core: &RaftGroup) {
    reads::catch_up(core).await;

    if core.forks.is_rebuilding() {
        let data = core.data.clone();
        match offload(move || data.finish_rebuilding()).await {
            Ok(Ok(())) => tracing::warn!(node = core.node, "this node has rebuilt itself"),
            // The next start then waits for a leader once more, which is safe.
            failure => tracing::warn!(?failure, "end of the rebuild not recorded"),
        }
    }
    core.forks.set_standing(Standing::Confirmed);

    // The entries that have arrived since the start may reveal a fork.
    core.forks.suspicion.notify_one();
}

async fn compare_regularly(core: &RaftGroup) {
    loop {
        let _ = timeout(COMPARISON_INTERVAL, core.forks.suspicion.notified()).await;
        compare_with_voters(core, COMPARISON_TIMEOUT).await;
        sleep(COMPARISON_PAUSE).await;
    }
}

/// Compares this node with each other voter, and returns what those with the same history know.
async fn compare_with_voters(core: &RaftGroup, limit: Duration) -> Floor {
    let membership = core.membership();
    let comparisons = membership
        .voter_ids()
        .filter(|voter| *voter != core.node)
        .filter_map(|voter| Some((voter, membership.get_node(&voter)?)))
        .map(|(voter, addresses)| async move {
            let reply = timeout(limit, request_comparison(core, voter, addresses)).await.ok()??;
            if reply.is_overruled {
                give_up_data(core, voter).await;
            }
            Some((voter, reply))
        });

    let mut floor = Floor::default();
    for (voter, reply) in join_all(comparisons).await.into_iter().flatten() {
        let committed = reply.committed.as_ref().map(wire::decode_log_id);
        if reply.has_forked || has_other_entry(core, committed).await {
            continue;
        }

        floor.leader_term = floor.leader_term.max(reply.leader_term);
        if committed > floor.committed {
            floor.committed = committed;
            floor.holder = voter;
        }
    }
    floor
}

/// Sends this node's lineage to a voter. Returns `None` if there is no reply.
async fn request_comparison(
    core: &RaftGroup,
    voter: u64,
    addresses: &MemberInfo,
) -> Option<CompareReply> {
    let request = CompareRequest {
        route: Some(core.peers.route(voter)?),
        committed: core.committed().as_ref().map(wire::encode_log_id),
    };

    let mut connections = core.peers.connect(voter, addresses).ok()?;
    let response = connections.control.compare(request).await.ok()?;
    Some(response.into_inner())
}

/// Marks this node's data as forked, and asks for a restart. After a failure, the next comparison
/// tries again.
async fn give_up_data(core: &RaftGroup, leader: u64) {
    let data = core.data.clone();
    match offload(move || data.mark_forked()).await {
        Ok(Ok(())) => {
            tracing::error!(
                node = core.node,
                leader,
                "this node has changes that the cluster has lost; it moves its data aside and \
                 rebuilds itself"
            );
            core.forks.overruled.cancel();
        }
        failure => tracing::error!(?failure, "forked data not marked"),
    }
}

/// Answers a peer that has sent its lineage and its last committed entry. A leader overrules a peer
/// that has forked.
pub(crate) async fn answer_comparison(
    core: &RaftGroup,
    peer: u64,
    lineage: Lineage,
    committed: Option<LogId>,
) -> CompareReply {
    let has_other_lineage = core.board.lineage.lock().has_forked_from(&lineage);
    let has_forked = has_other_lineage || has_other_entry(core, committed).await;
    let is_overruled = has_forked && commit_loss(core, peer, lineage).await;

    let vote = core.timers.vote().filter(|vote| vote.is_committed());
    CompareReply {
        committed: core.committed().as_ref().map(wire::encode_log_id),
        leader_term: vote.map_or(0, |vote| vote.leader_id().term),
        has_forked,
        is_overruled,
    }
}

/// Proposes the record of what a peer remembers. Returns whether it is committed, which proves that
/// this node leads a majority.
async fn commit_loss(core: &RaftGroup, peer: u64, lineage: Lineage) -> bool {
    let name = core.member_addresses().remove(&peer).map(|member| member.name);
    let witness = Witness::Node(name.unwrap_or_else(|| peer.to_string()));
    let item = CommandWithOrigin::from_leader(Command::Remembered { witness, lineage });

    let replies = proposer::propose(core, ProposalSource::Internal, vec![item]).await;
    matches!(replies[..], [Ok(_)])
}

/// Whether an entry that a peer has committed contradicts what this node has committed. That also
/// finds a fork in which one side has only the blank entry of a new leader, which no lineage shows.
async fn has_other_entry(core: &RaftGroup, theirs: Option<LogId>) -> bool {
    let own = core.committed();
    if contradicts(own, theirs) {
        return true;
    }

    let (Some(own), Some(theirs)) = (own, theirs) else {
        return false;
    };
    theirs.index() < own.index() && contradicts(core.log.id_at(theirs.index()).await, Some(theirs))
}

/// Refuses a message whose sender has forked from this node.
pub(crate) fn check_lineage(core: &RaftGroup, route: &Route) -> Result<(), Status> {
    let lineage = wire::decode_lineage(route)?;
    if core.board.lineage.lock().has_forked_from(&lineage) {
        return Err(refuse_forked_peer(core));
    }
    Ok(())
}

/// Refuses an append that would replace a committed entry. openraft would take it for a repetition,
/// and keep the old entry.
pub(crate) fn check_append(
    core: &RaftGroup,
    append: &AppendEntriesRequest<TypeConfig>,
) -> Result<(), Status> {
    let committed = core.committed();
    let mut ids = append.entries.iter().map(|entry| Some(entry.id())).chain([append.prev_log_id]);
    if !ids.any(|id| contradicts(committed, id)) {
        return Ok(());
    }

    // A deposed leader may rightly have other entries. It must learn of the newer term.
    let is_deposed = core.timers.vote().is_some_and(|vote| vote > append.vote);
    if is_deposed { Ok(()) } else { Err(refuse_forked_peer(core)) }
}

fn refuse_forked_peer(core: &RaftGroup) -> Status {
    core.forks.suspicion.notify_one();
    Status::failed_precondition(
        "the two nodes have different histories, because disks were restored from old copies; \
         start all nodes: the majority goes on, and the others move their data aside and follow it",
    )
}

/// See [`crate::Replica::abstention`].
pub(crate) fn describe_abstention(core: &RaftGroup) -> Option<String> {
    let last_log = core.raft.data_metrics().borrow_watched().last_log;
    match core.forks.standing() {
        Standing::Rebuilding => Some(
            "this node has moved forked data aside, and needs a leader to rebuild it".to_owned(),
        ),
        Standing::Checked(floor) if last_log < floor.committed => {
            let holder = core.member_addresses().remove(&floor.holder)?.name;
            Some(format!(
                "node {holder} has changes that this node lacks; start {holder}, or restart this \
                 node to go on without them"
            ))
        }
        _ => None,
    }
}
