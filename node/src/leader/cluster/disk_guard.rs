//! The disk guard. It polls the other members for their free disk space, and for faults of their
//! workers.
//!
//! While a voter is low on disk space, the leader accepts new work only if it knows that a majority
//! of the voters still have space. A single full disk blocks nothing: its node stops, and the
//! others continue. But a leader with low disk space transfers leadership to a voter that has
//! space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use sched_core::Rejection;
use tokio::time::Instant;

use crate::leader::cluster::clocks;
use crate::leader::{LeaderTerm, Leadership};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals between polls while the log does not grow and no disk is low.
const IDLE_POLL_INTERVALS: u32 = 4;

/// Minimum interval between attempts to hand over leadership. It is long because each attempt
/// causes an election.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(60);

/// Retry delay for rejected requests. It equals the time that the leader needs to notice that
/// disk space was freed.
const RETRY_AFTER_MS: u64 = 1000;

/// Runs the disk guard until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut last_hand_over: Option<Instant> = None;
    loop {
        let verdict = poll_members(&term).await;
        set_refusing_work(&term, verdict == DiskCheckResult::Refuse);

        let may_hand_over = last_hand_over.is_none_or(|at| at.elapsed() >= HAND_OVER_INTERVAL);
        if verdict == DiskCheckResult::MakeWay && may_hand_over {
            last_hand_over = Some(Instant::now());
            tracing::warn!(
                term = term.number,
                "low disk space on this leader, handing over leadership"
            );
            term.hand_over().await;
        }

        wait_for_next_poll(&term).await;
    }
}

/// Stores whether the leader rejects new work, and logs a change.
fn set_refusing_work(term: &LeaderTerm, is_refusing: bool) {
    let was_refusing = term.refusing_work.swap(is_refusing, Ordering::Relaxed);
    if is_refusing == was_refusing {
        return;
    }

    if is_refusing {
        tracing::error!(
            term = term.number,
            "too few voters have free disk space: rejecting new work"
        );
    } else {
        tracing::info!(
            term = term.number,
            "enough voters have free disk space: accepting new work again"
        );
    }
}

/// Waits for one poll interval, or for several while the log does not grow and no disk is low.
async fn wait_for_next_poll(term: &LeaderTerm) {
    let applied_index = term.replica.metrics().applied_index;
    let has_low_voter = !term.low_disks.lock().is_empty();

    for _ in 0..IDLE_POLL_INTERVALS {
        term.clock.tick(POLL_INTERVAL).await;
        let is_any_disk_low = has_low_voter || term.disk.is_low();
        if is_any_disk_low || term.replica.metrics().applied_index != applied_index {
            break;
        }
    }
}

/// Rejects new work while too few voters have free disk space.
///
/// # Errors
/// Fails with a retryable error. A permanent error would tell the client that its request had no
/// effect. That could be wrong, because the client may be repeating a request that has already
/// taken effect.
pub(crate) fn reject_if_disks_low(leadership: &Leadership) -> Result<(), Rejection> {
    let Some(term) = leadership.term().filter(|term| term.refuses_work()) else {
        return Ok(());
    };

    let low_nodes: Vec<String> = term
        .replica
        .members()
        .into_iter()
        .filter(|member| term.low_disks.lock().contains(&member.node.0))
        .map(|member| member.name)
        .collect();
    let message = format!(
        "too few nodes have free disk space for new work (below disk_reserve: node {}); free up \
         space, or delete tasks and runs",
        low_nodes.join(", node ")
    );
    Err(Rejection::overloaded(message, RETRY_AFTER_MS))
}

/// Asks the other members for the state of their disks and workers. When deciding whether enough
/// nodes have free disk space, it counts only voters.
async fn poll_members(term: &LeaderTerm) -> DiskCheckResult {
    let this_node = term.replica.node();
    let members = term.replica.members();
    let mut requests: FuturesUnordered<_> = members
        .iter()
        .filter(|member| member.node != this_node)
        .map(|member| async { (member.voter, clocks::fetch_member_status(term, member).await) })
        .collect();

    let mut low_voters = BTreeSet::new();
    let mut fine_voters = 0;
    let is_leader_low = term.disk.is_low();
    if is_leader_low {
        low_voters.insert(this_node.0);
    } else {
        fine_voters += 1;
    }

    let mut faulty_workers = BTreeMap::new();
    while let Some((is_voter, status)) = requests.next().await {
        let Some((reply, _)) = status else { continue };
        // The member's own entry in its list of nodes.
        let node = reply.nodes.into_iter().find(|node| node.id == reply.node);

        if is_voter {
            if node.as_ref().is_some_and(|node| node.disk_low) {
                low_voters.insert(reply.node);
            } else {
                fine_voters += 1;
            }
        }

        // Keep the rest of the reply for the health checks and the upgrade duty.
        if let Some(replica) = reply.replica {
            term.replicas.lock().insert(reply.node, replica);
        }
        if let Some(node) = node {
            term.zone_data.lock().insert(node.id, node.zone_data);
            if let Some(fault) = node.worker_fault {
                faulty_workers.insert(node.id, fault);
            }
        }
    }

    let voters = members.iter().filter(|member| member.voter).count();
    let verdict = evaluate_disks(voters, low_voters.len(), fine_voters, is_leader_low);
    *term.low_disks.lock() = low_voters;
    *term.faulty_workers.lock() = faulty_workers;
    verdict
}

#[derive(PartialEq, Eq, Debug)]
enum DiskCheckResult {
    Fine,
    /// A majority of the voters has enough free disk space, but this leader does not.
    MakeWay,
    /// Too few voters have enough disk space. The cluster would lose its quorum if the nearly full
    /// disks filled up.
    Refuse,
}

/// Decides whether to reject work or hand over leadership. `low` counts the voters with little disk
/// space, and `fine` counts the voters known to have enough. A voter that did not reply is in
/// neither count.
fn evaluate_disks(voters: usize, low: usize, fine: usize, is_leader_low: bool) -> DiskCheckResult {
    if low == 0 {
        return DiskCheckResult::Fine;
    }

    let is_majority_fine = fine > voters / 2;
    if !is_majority_fine {
        DiskCheckResult::Refuse
    } else if is_leader_low {
        DiskCheckResult::MakeWay
    } else {
        DiskCheckResult::Fine
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_work_is_rejected_without_a_majority_with_disk_space() {
        for (voters, low, fine, own, expected) in [
            (1, 0, 1, false, DiskCheckResult::Fine),
            (1, 1, 0, true, DiskCheckResult::Refuse),
            (3, 0, 3, false, DiskCheckResult::Fine),
            // No disk is low: voters that do not answer are no reason to reject work.
            (3, 0, 1, false, DiskCheckResult::Fine),
            (3, 1, 2, false, DiskCheckResult::Fine),
            (3, 1, 2, true, DiskCheckResult::MakeWay),
            (3, 2, 1, false, DiskCheckResult::Refuse),
            // One is low and one does not answer: the majority needs the low one.
            (3, 1, 1, false, DiskCheckResult::Refuse),
            (5, 2, 3, true, DiskCheckResult::MakeWay),
            (5, 3, 2, false, DiskCheckResult::Refuse),
        ] {
            assert_eq!(
                evaluate_disks(voters, low, fine, own),
                expected,
                "{low} of {voters} low, {fine} fine"
            );
        }
    }
}
