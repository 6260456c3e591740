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
/// Retry delay for rejected calls. It equals the time that the leader needs to notice that disk
/// space was freed.
const RETRY_AFTER_MS: u64 = 1000;

/// Runs the disk guard until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut last_hand_over = None;
    loop {
        let verdict = poll_members(&term).await;
        let before = term.refusing_work.swap(verdict == DiskCheckResult::Refuse, Ordering::Relaxed);
        match (before, verdict == DiskCheckResult::Refuse) {
            (false, true) => {
                tracing::error!(
                    term = term.number,
                    "too few voters have free disk space: rejecting new work"
                )
            }
            (true, false) => {
                tracing::info!(
                    term = term.number,
                    "enough voters have free disk space: accepting new work again"
                )
            }
            _ => {}
        }
        let again = last_hand_over.is_none_or(|at: Instant| at.elapsed() >= HAND_OVER_INTERVAL);
        if verdict == DiskCheckResult::MakeWay && again {
            last_hand_over = Some(Instant::now());
            tracing::warn!(
                term = term.number,
                "low disk space on this leader, handing over leadership"
            );
            term.hand_over().await;
        }
        let applied = term.replica.metrics().applied_index;
        let is_calm = term.low_disks.lock().is_empty();
        for _ in 0..IDLE_POLL_INTERVALS {
            term.clock.tick(POLL_INTERVAL).await;
            if !is_calm || term.disk.is_low() || term.replica.metrics().applied_index != applied {
                break;
            }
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
    let low = term
        .replica
        .members()
        .into_iter()
        .filter(|member| term.low_disks.lock().contains(&member.node.0));
    let nodes: Vec<String> = low.map(|member| member.name).collect();
    Err(Rejection::overloaded(
        format!(
            "too few nodes have free disk space for new work (below disk_reserve: node {}); free \
             up space, or delete tasks and runs",
            nodes.join(", node ")
        ),
        RETRY_AFTER_MS,
    ))
}

/// Asks the other members for the state of their disks and workers. When deciding whether enough
/// nodes have free disk space, it counts only voters.
async fn poll_members(term: &LeaderTerm) -> DiskCheckResult {
    let this = term.replica.node();
    let members = term.replica.members();
    let others = members.iter().filter(|member| member.node != this);
    let mut asked: FuturesUnordered<_> = others
        .map(|member| async { (member.voter, clocks::fetch_member_status(term, member).await) })
        .collect();
    let own = term.disk.is_low();
    let mut low = BTreeSet::new();
    let mut faulty = BTreeMap::new();
    let mut fine = usize::from(!own);
    if own {
        low.insert(this.0);
    }
    while let Some((voter, answer)) = asked.next().await {
        let Some((reply, _)) = answer else { continue };
        if let Some(replica) = reply.replica {
            term.replicas.lock().insert(reply.node, replica);
        }
        let Some(node) = reply.nodes.into_iter().find(|node| node.id == reply.node) else {
            fine += usize::from(voter);
            continue;
        };
        term.zone_data.lock().insert(node.id, node.zone_data);
        low.extend((voter && node.disk_low).then_some(node.id));
        fine += usize::from(voter && !node.disk_low);
        faulty.extend(node.worker_fault.map(|fault| (reply.node, fault)));
    }
    let voters = members.iter().filter(|member| member.voter).count();
    let verdict = evaluate_disks(voters, low.len(), fine, own);
    *term.low_disks.lock() = low;
    *term.faulty_workers.lock() = faulty;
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
fn evaluate_disks(voters: usize, low: usize, fine: usize, own: bool) -> DiskCheckResult {
    match (low, fine > voters / 2) {
        (0, _) => DiskCheckResult::Fine,
        (_, false) => DiskCheckResult::Refuse,
        (_, true) if own => DiskCheckResult::MakeWay,
        (_, true) => DiskCheckResult::Fine,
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
