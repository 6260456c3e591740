//! The disk guard. It polls the other members for their free disk space, and for faults of their
//! workers.
//!
//! While a voter is low on disk space, the leader accepts new work only if it knows that a majority
//! of the voters still have space. A single full disk blocks nothing: its node stops, and the
//! others continue. But a leader with low disk space transfers leadership to a voter that has
//! space.
//!
//! The guard acts in two places. It replicates the state of the disks, by which `apply` limits what
//! the tables grow by. But even a rejected command fills the log, so [`guard_log`] also keeps
//! commands out of it. That function does not wait for the next measurement: it sets what the log
//! has grown by against the space that was left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use sched_core::Rejection;
use sched_core::command::{Admission, Command, CommandWithOrigin};
use sched_core::run::steps::StepAction;
use sched_core::tables::{DiskLevel, DiskState, Key, View};
use tokio::time::Instant;

use crate::leader::LeaderTerm;
use crate::leader::cluster::clocks;
use crate::shared::StopOnFault;
use crate::shared::disk::COPIES;
use crate::state;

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

/// Size of the largest command that may enter the log while the disks are low. The commands that
/// repair things are smaller.
const SMALL_COMMAND_BYTES_MAX: usize = 8 * 1024;

/// The default quota is replicated again only if it has changed by more than this part. Some file
/// systems report another size at each measurement.
const QUOTA_TOLERANCE_DIVISOR: u64 = 16;

/// Runs the disk guard until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut last_hand_over: Option<Instant> = None;
    loop {
        let verdict = poll_members(&term).await;
        set_refusing_work(&term, verdict == DiskCheckResult::Refuse);
        replicate_disk_state(&term).await;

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

/// Proposes the state of the disks if it differs from the replicated one.
async fn replicate_disk_state(term: &LeaderTerm) {
    let stored = state::read_counters_and_flags(&term.replica.view()).or_stop().disks;

    let level = if term.refuses_work() {
        DiskLevel::Low
    } else if term.is_majority_short.load(Ordering::Relaxed) {
        DiskLevel::Tight
    } else {
        DiskLevel::Ample
    };
    let default_quota = match (stored.default_quota, term.disk.default_quota()) {
        (Some(old), Some(new)) if old.abs_diff(new) <= old / QUOTA_TOLERANCE_DIVISOR => Some(old),
        (old, new) => new.or(old),
    };

    let disks = DiskState { default_quota, level };
    if disks != stored {
        term.try_propose(vec![Command::SetDiskState(disks)], "disk state not stored").await;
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

/// Keeps the commands of a client from filling the log while the disks are low. A step is withheld,
/// so that its run waits for room. New work and large commands are rejected, unless they repeat a
/// request that was accepted, whose caller must learn that.
///
/// # Errors
/// Fails with a retryable error. A permanent error would tell the client that its request had no
/// effect. That could be wrong, because the client may be repeating a request that is still on its
/// way through the log.
pub(crate) fn guard_log(
    term: &LeaderTerm,
    items: &mut [CommandWithOrigin],
) -> Result<(), Rejection> {
    if !term.lacks_disk_space() {
        return Ok(());
    }

    for item in items {
        if let Command::Step { action, .. } = &mut item.command {
            *action = StepAction::Withheld { has_run: action.has_run() };
        }

        let is_new_work =
            matches!(item.command.admission(), Admission::NewWork | Admission::Deployment);
        let is_large = item.encoded().len() > SMALL_COMMAND_BYTES_MAX;
        if (is_new_work || is_large) && !has_stored_reply(&term.replica.view(), item) {
            return Err(low_disks_error(term));
        }
    }
    Ok(())
}

/// Removes the bulky parts from a worker's report while the disks are low. The report itself must
/// pass, because it ends work.
pub(crate) fn guard_report(term: &LeaderTerm, command: &mut Command) {
    if let Command::Complete { run, result, .. } = command
        && result.is_bulky()
        && term.lacks_disk_space()
    {
        let status = state::read_task_status(&term.replica.view(), run.task).or_stop();
        let is_input = status.is_some_and(|status| status.passes_on_results());
        **result = result.clone().without_bulk(is_input);
    }
}

fn has_stored_reply(view: &impl View, item: &CommandWithOrigin) -> bool {
    let Some(request) = &item.request else { return false };

    let key = Key::request(request, item.principal.request_key_owner_id(request));
    view.get(key.table(), &key.encode()).or_stop().is_some()
}

fn low_disks_error(term: &LeaderTerm) -> Rejection {
    if !term.refuses_work() {
        let message = "the disks fill up so fast that they may be below disk_reserve by now";
        return Rejection::overloaded(message, RETRY_AFTER_MS);
    }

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
    Rejection::overloaded(message, RETRY_AFTER_MS)
}

/// Asks the other members for the state of their disks and workers. When deciding whether enough
/// nodes have free disk space, it counts only voters.
async fn poll_members(term: &LeaderTerm) -> DiskCheckResult {
    let this_node = term.replica.node();
    let log_bytes = term.replica.written_log_bytes();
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

    let mut short_voters = usize::from(is_leader_low || term.disk.stays_tight());
    let mut spare_bytes = vec![term.disk.spare_bytes(log_bytes)];

    // A node that its full disk has stopped cannot say so, and keeps its last report.
    let mut silent_low_voters = term.low_disks.lock().clone();
    silent_low_voters
        .retain(|id| members.iter().any(|member| member.voter && member.node.0 == *id));
    silent_low_voters.remove(&this_node.0);

    let mut faulty_workers = BTreeMap::new();
    while let Some((is_voter, status)) = requests.next().await {
        let Some((reply, _)) = status else { continue };
        silent_low_voters.remove(&reply.node);

        // The member's own entry in its list of nodes.
        let node = reply.nodes.into_iter().find(|node| node.id == reply.node);

        if is_voter {
            if node.as_ref().is_some_and(|node| node.disk_low) {
                low_voters.insert(reply.node);
            } else {
                fine_voters += 1;
            }

            let is_short = node.as_ref().is_some_and(|node| node.disk_low || node.disk_tight);
            short_voters += usize::from(is_short);
            spare_bytes.push(node.as_ref().and_then(|node| node.disk_spare_bytes));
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
    *term.low_disks.lock() = &low_voters | &silent_low_voters;
    *term.faulty_workers.lock() = faulty_workers;
    term.is_majority_short.store(short_voters > voters / 2, Ordering::Relaxed);

    let log_budget = spare_bytes_of_majority(voters, &spare_bytes) / COPIES;
    term.log_bytes_max.store(log_bytes.saturating_add(log_budget), Ordering::Relaxed);
    verdict
}

/// Returns the space above the reserve that a majority of the voters has, or that all have who have
/// replied. `None` stands for a disk that sets no limit.
fn spare_bytes_of_majority(voters: usize, reported: &[Option<u64>]) -> u64 {
    let mut spare: Vec<u64> = reported.iter().map(|bytes| bytes.unwrap_or(u64::MAX)).collect();
    spare.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
    spare.get(voters / 2).or(spare.last()).copied().unwrap_or(u64::MAX)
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
