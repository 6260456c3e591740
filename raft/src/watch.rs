//! Background tasks that watch the Raft state. They detect role changes and fatal failures, and
//! trigger snapshots and log purges.
//!
//! openraft publishes its state as metrics. These tasks turn changes of the metrics into actions,
//! and end when the replica stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use sched_core::NodeId;
use tokio::time::sleep;

use crate::core::RaftGroup;
use crate::role::{Leader, Role};
use crate::timers::LEASES_WITHOUT_QUORUM_MAX;
use crate::types::{StoredMembership, TypeConfig};

/// Number of bytes written to the log that triggers a snapshot, even if `snapshot_entries` is not
/// reached yet.
const SNAPSHOT_BYTES: u64 = 256 * 1024 * 1024;
/// Maximum total size of the entries that `log_keep_entries` keeps in the log.
const LOG_KEEP_BYTES: u64 = 64 * 1024 * 1024;
/// Minimum time between two checks of the log's size. The size changes with every entry, and
/// checking after each entry would waste CPU time on every node.
const LOG_SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node is quiet if its log grows by less than `QUIET_BYTES_MAX` in this time.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
const QUIET_BYTES_MAX: u64 = 32 << 10;
/// Growth of the log after which a quiet node empties its buffers. With less, it would write many
/// small files.
const RELEASED_BYTES_MIN: u64 = 1 << 20;

/// Publishes role changes and keeps the peer addresses up to date.
pub(crate) async fn publish_roles(core: Arc<RaftGroup>) {
    let mut server = core.raft.server_metrics();
    let mut applied = core.board.applied.subscribe();
    let election = Duration::from_millis(core.options.election_timeout_ms_max);
    loop {
        let metrics = server.borrow_and_update().clone();
        update_peers(&core, &metrics.membership_config);
        let role = compute_role(&core, &metrics);
        let won = role.leading && !core.roles.borrow().leading;
        let changed =
            core.roles.send_if_modified(|current| std::mem::replace(current, role.clone()) != role);
        if won {
            core.board.counters.lock().elections_won += 1;
        }
        if changed {
            tracing::info!(
                term = role.term,
                leader = ?role.leader.map(|l| l.node.0),
                leading = role.leading,
                "role"
            );
        }
        tokio::select! {
            changed = server.wait_until(|new| differs_beyond_contact(new, &metrics)) => if changed.is_err() { return },
            changed = applied.changed(), if role_may_change_on_apply(&metrics, &core) => if changed.is_err() { return },
            // A leader checks periodically whether it still has a quorum, because losing the quorum
            // causes no event.
            () = sleep(election), if metrics.state == ServerState::Leader => {}
        }
    }
}

/// Whether the metrics differ in any field other than `last_leader_contact`, which changes with
/// every append.
fn differs_beyond_contact(
    new: &RaftServerMetrics<TypeConfig>,
    old: &RaftServerMetrics<TypeConfig>,
) -> bool {
    let mut new = new.clone();
    new.last_leader_contact = old.last_leader_contact;
    new != *old
}

/// Whether a quorum replied to this leader recently. The check is needed because openraft treats an
/// isolated node as leader until it hears of a new leader. If this node itself was stalled, that
/// time also counts as time without replies. This is deliberate: after a stall, the leader must
/// restart its duties with fresh leases.
fn has_quorum_contact(core: &RaftGroup, metrics: &RaftServerMetrics<TypeConfig>) -> bool {
    if metrics.membership_config.voter_ids().count() < 2 {
        return true;
    }
    let limit = LEASES_WITHOUT_QUORUM_MAX * core.timers.lease();
    let acked = core.raft.data_metrics().borrow_watched().last_quorum_acked;
    acked.is_none_or(|at| at.into_inner().elapsed() < limit)
}

/// Whether applying a log entry can change this node's role. That is possible only on a leader that
/// has not yet applied an entry of its own term.
fn role_may_change_on_apply(metrics: &RaftServerMetrics<TypeConfig>, core: &RaftGroup) -> bool {
    metrics.state == ServerState::Leader && !core.roles.borrow().leading
}

fn compute_role(core: &RaftGroup, metrics: &RaftServerMetrics<TypeConfig>) -> Role {
    let term = metrics.vote.leader_id().term;
    let leader = metrics.current_leader.map(|node| {
        let addresses = metrics.membership_config.get_node(&node).cloned().unwrap_or_default();
        Leader {
            node: NodeId(node),
            client_address: addresses.client_address,
            peer_address: addresses.peer_address,
        }
    });
    let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(core.node);
    if leads && !has_quorum_contact(core, metrics) {
        return Role { term, leader: None, leading: false };
    }
    // Set `leading` only once this node has applied the term's first entry, which is blank. It is
    // enough to check the term of the last applied entry, because entries are applied in order.
    Role { term, leader, leading: leads && core.board.applied().term == term }
}

fn update_peers(core: &RaftGroup, membership: &StoredMembership) {
    let members: BTreeMap<u64, _> =
        membership.nodes().map(|(node, addresses)| (*node, addresses.clone())).collect();
    for (node, addresses) in members.iter().filter(|(node, _)| **node != core.node) {
        if let Err(error) = core.peers.connect(*node, addresses) {
            tracing::error!(
                node,
                address = %addresses.peer_address,
                %error,
                "a member has an invalid address"
            );
        }
    }
    core.peers.retain_members(&members);
    core.factory.pace.spares.set_voters(membership.voter_ids().filter(|voter| *voter != core.node));
}

/// Closes the connections of members when they are removed from the cluster.
pub(crate) async fn disconnect_removed_members(core: Arc<RaftGroup>) {
    let mut removed = core.board.removed.subscribe();
    loop {
        let nodes = removed.borrow_and_update().clone();
        for node in nodes.into_iter() {
            core.options.network.disconnect(node);
        }
        if removed.changed().await.is_err() {
            return;
        }
    }
}

/// Reports a fatal failure of consensus to the owner of the replica.
pub(crate) async fn watch_fatal_error(core: Arc<RaftGroup>) {
    // Wait until the metrics channel closes, which happens when the consensus task ends.
    let mut server = core.raft.server_metrics();
    while server.changed().await.is_ok() {}
    let state = core.raft.metrics().borrow_watched().running_state.clone();
    let reported =
        state.err().map_or_else(|| "its task ended".to_owned(), |error| error.to_string());
    if core.stop.is_cancelled() {
        return;
    }
    let fatal = core.faults.to_fatal_error(&reported);
    tracing::error!(
        node = fatal.node,
        folder = %fatal.folder,
        problem = %fatal.problem,
        "the replica failed"
    );
    core.queue.close();
    (core.options.on_fatal)(&fatal);
}

/// See [`crate::Replica::release_memory_when_quiet`].
pub(crate) async fn release_memory_when_quiet(core: Arc<RaftGroup>, has_room: impl Fn() -> bool) {
    let mut released = 0;
    let mut previous = 0;
    while core.stop.run_until_cancelled(sleep(QUIET_INTERVAL)).await.is_some() {
        let written = core.log_store.stats().bytes;
        if written - std::mem::replace(&mut previous, written) < QUIET_BYTES_MAX
            && written - released >= RELEASED_BYTES_MIN
            && has_room()
        {
            released = written;
            let log = core.log_store.clone();
            let views = core.views.clone();
            let release = move || {
                log.release_memory()
                    .and(views.modify_tables(|| views.state_store().release_memory()))
            };
            // A warning is enough, because a failed database also fails its next write, which stops
            // the node.
            if let Ok(Err(error)) = sched_storage::offload(release).await {
                tracing::warn!(%error, "buffers not flushed");
            }
        }
    }
}

/// Triggers a snapshot when the log has grown by enough entries or bytes. Then it purges the log,
/// except for a tail of limited size.
///
/// With this tail, a node that was briefly down can catch up without a snapshot.
pub(crate) async fn limit_log_size(core: Arc<RaftGroup>) {
    let mut applied = core.board.applied.subscribe();
    let metrics = core.raft.data_metrics();
    let mut snapshots = core.raft.watch_snapshot_progress();
    let sizes = core.log.sizes();
    // `asked` is the applied index at which the last snapshot was requested. Log growth is measured
    // from there, even if that snapshot is not finished yet.
    let mut asked = 0;
    let mut purged_for = 0;
    loop {
        let at = applied.borrow_and_update().index;
        let (snapshot, purged) = {
            let metrics = metrics.borrow_watched();
            (snapshots.get().map_or(0, |id| id.index()), metrics.purged.map_or(0, |id| id.index()))
        };
        let since = snapshot.max(asked);
        if at >= since + core.options.snapshot_entries || sizes.bytes_after(since) >= SNAPSHOT_BYTES
        {
            asked = at;
            if core.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        let upto = snapshot
            .saturating_sub(core.options.log_keep_entries)
            .max(sizes.first_index_within_bytes(snapshot, LOG_KEEP_BYTES).saturating_sub(1));
        // Purge the log only once per snapshot, because each purge is a disk write that delays
        // other writes to the log.
        let due = upto > purged && std::mem::replace(&mut purged_for, snapshot) != snapshot;
        if due && core.raft.trigger().purge_log(upto.min(snapshot)).await.is_err() {
            return;
        }
        sleep(LOG_SIZE_CHECK_INTERVAL).await;
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            changed = snapshots.changed() => if changed.is_err() { return },
        }
    }
}
