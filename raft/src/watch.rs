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
    let quorum_check_interval = Duration::from_millis(core.options.election_timeout_ms_max);

    loop {
        let metrics = server.borrow_and_update().clone();
        update_peers(&core, &metrics.membership_config);
        publish_role(&core, compute_role(&core, &metrics));

        // Wait until the role may have changed.
        tokio::select! {
            changed = server.wait_until(|new| differs_beyond_contact(new, &metrics)) => {
                if changed.is_err() {
                    return;
                }
            }
            changed = applied.changed(), if role_may_change_on_apply(&metrics, &core) => {
                if changed.is_err() {
                    return;
                }
            }
            // A leader checks periodically whether it still has a quorum, because losing the quorum
            // causes no event.
            () = sleep(quorum_check_interval), if metrics.state == ServerState::Leader => {}
        }
    }
}

/// Stores this node's role. If the role has changed, notifies its watchers and logs it.
fn publish_role(core: &RaftGroup, role: Role) {
    let has_won_election = role.leading && !core.roles.borrow().leading;
    let has_changed = core.roles.send_if_modified(|current| {
        let previous = std::mem::replace(current, role.clone());
        previous != role
    });

    if has_won_election {
        core.board.counters.lock().elections_won += 1;
    }
    if has_changed {
        tracing::info!(
            term = role.term,
            leader = ?role.leader.map(|leader| leader.node.0),
            leading = role.leading,
            "role"
        );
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
    let acked_at = core.raft.data_metrics().borrow_watched().last_quorum_acked;
    acked_at.is_none_or(|at| at.into_inner().elapsed() < limit)
}

/// Whether applying a log entry can change this node's role. That is possible only on a leader that
/// has not yet applied an entry of its own term.
fn role_may_change_on_apply(metrics: &RaftServerMetrics<TypeConfig>, core: &RaftGroup) -> bool {
    metrics.state == ServerState::Leader && !core.roles.borrow().leading
}

/// Derives this node's role from openraft's state. A leader that has resigned, or has no quorum,
/// reports no leader.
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

    let is_leader =
        metrics.state == ServerState::Leader && metrics.current_leader == Some(core.node);
    if is_leader && (core.timers.has_resigned() || !has_quorum_contact(core, metrics)) {
        return Role { term, leader: None, leading: false };
    }

    // Set `leading` only once this node has applied the term's first entry, which is blank. It is
    // enough to check the term of the last applied entry, because entries are applied in order.
    Role { term, leader, leading: is_leader && core.board.applied().term == term }
}

/// Brings the connections to peers, and the list of other voters, into line with `membership`.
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

    let other_voters = membership.voter_ids().filter(|voter| *voter != core.node);
    core.factory.pace.spares.set_voters(other_voters);
}

/// Closes the connections of members when they are removed from the cluster.
pub(crate) async fn disconnect_removed_members(core: Arc<RaftGroup>) {
    let mut removed = core.board.removed.subscribe();
    loop {
        let nodes = removed.borrow_and_update().clone();
        for node in nodes {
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
    let reported = match state {
        Ok(()) => "its task ended".to_owned(),
        Err(error) => error.to_string(),
    };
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
    let mut bytes_at_release = 0;
    let mut bytes_at_last_check = 0;

    while core.stop.run_until_cancelled(sleep(QUIET_INTERVAL)).await.is_some() {
        let bytes_written = core.log_store.stats().bytes;
        let is_quiet = bytes_written - bytes_at_last_check < QUIET_BYTES_MAX;
        bytes_at_last_check = bytes_written;

        if is_quiet && bytes_written - bytes_at_release >= RELEASED_BYTES_MIN && has_room() {
            bytes_at_release = bytes_written;
            release_memory(&core).await;
        }
    }
}

/// Empties the buffers of the log and of the tables, on a blocking thread.
async fn release_memory(core: &RaftGroup) {
    let log = core.log_store.clone();
    let views = core.views.clone();
    let release = move || {
        let log_result = log.release_memory();
        let tables_result = views.modify_tables(|| views.state_store().release_memory());
        log_result.and(tables_result)
    };

    // A warning is enough, because a failed database also fails its next write, which stops the
    // node.
    if let Ok(Err(error)) = sched_storage::offload(release).await {
        tracing::warn!(%error, "buffers not flushed");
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

    // The applied index at which the last snapshot was requested. Log growth is measured from
    // there, even if that snapshot is not finished yet.
    let mut requested_index = 0;
    // The index of the snapshot for which the log was last purged.
    let mut purged_for_snapshot = 0;

    loop {
        let applied_index = applied.borrow_and_update().index;
        let (snapshot_index, purged_index) = {
            let metrics = metrics.borrow_watched();
            (snapshots.get().map_or(0, |id| id.index()), metrics.purged.map_or(0, |id| id.index()))
        };

        let growth_start = snapshot_index.max(requested_index);
        let has_enough_entries = applied_index >= growth_start + core.options.snapshot_entries;
        if has_enough_entries || sizes.bytes_after(growth_start) >= SNAPSHOT_BYTES {
            requested_index = applied_index;
            if core.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }

        // The tail that stays is limited both in entries and in bytes.
        let upto_by_entries = snapshot_index.saturating_sub(core.options.log_keep_entries);
        let first_within_bytes = sizes.first_index_within_bytes(snapshot_index, LOG_KEEP_BYTES);
        let upto = upto_by_entries.max(first_within_bytes.saturating_sub(1));

        // Purge the log only once per snapshot, because each purge is a disk write that delays
        // other writes to the log.
        if upto > purged_index && purged_for_snapshot != snapshot_index {
            purged_for_snapshot = snapshot_index;
            if core.raft.trigger().purge_log(upto.min(snapshot_index)).await.is_err() {
                return;
            }
        }

        sleep(LOG_SIZE_CHECK_INTERVAL).await;
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            changed = snapshots.changed() => if changed.is_err() { return },
        }
    }
}
