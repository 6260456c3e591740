//! Collects the facts that [`crate::health`] examines.
//!
//! The leader's duties poll the other members anyway, and store the results in the `LeaderTerm`. A
//! snapshot only copies these results and sends no request. A follower has no `LeaderTerm`, so it
//! knows only its own condition and its tables.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use sched_core::access::account::Usage;
use sched_core::config::Config;
use sched_core::history::lineage::LostHistory;
use sched_core::tables::{Key, scan_waiting_queue};
use sched_proto::v1::ComparePoint;
use sched_raft::Member;

use crate::health::{MachineHealth, MemberHealth, OVERDUE_MS, OWN_REPLICA, Snapshot};
use crate::leader::LeaderTerm;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;

/// Builds a health snapshot from the data that this node already has, without contacting other
/// nodes.
pub(crate) fn take(shared: &SharedNodeState, term: Option<&LeaderTerm>) -> Snapshot {
    let view = shared.replica.view();
    let meta = state::read_counters_and_flags(&view).or_stop();

    let own_hashes =
        meta.compare.map(|point| ComparePoint { log_index: point.index, hash: point.hash });
    let mut replica_hashes = BTreeMap::from([(OWN_REPLICA, own_hashes.into())]);
    if let Some(term) = term {
        for (node, replica) in term.replicas.lock().iter() {
            replica_hashes.insert(*node, replica.compare.clone());
        }
    }

    let bootstrap = Some(shared.replica.watch_bootstrap_state().borrow().clone());
    Snapshot {
        machines: term.map(machines).unwrap_or_default(),
        stalled_journals: term.map(stalled_journals).unwrap_or_default(),
        lost_history: LostHistory::read(&view).or_stop(),
        usages: Usage::read_all(&view, meta.disks).or_stop(),
        deleted_history: term.map(|term| term.deleted_history.lock().clone()).unwrap_or_default(),
        now: shared.clock.now(),
        meta,
        bootstrap,
        quorum_error: None,
        is_overdue: false,
        clocks_disagree: term.is_some_and(LeaderTerm::has_clock_skew),
        rejects_work: term.is_some_and(LeaderTerm::refuses_work),
        are_slots_full: term.is_some_and(are_slots_full),
        members: members(shared, term),
        replica_hashes,
        calendar_sources: state::calendar_sources(&view).or_stop(),
        request_keys: state::request_key_counts(&view).or_stop(),
        request_keys_max: Config::read(&view).or_stop().request_keys_max(),
    }
}

/// Returns what is wrong with the machines whose jobs are watched.
fn machines(term: &LeaderTerm) -> MachineHealth {
    let links = term.registry.links_by_name();
    let mut health = MachineHealth::default();

    for (worker, link) in &links {
        let Some(published) = link.published_jobs.lock().clone() else { continue };
        health.faults.extend(published.faults.into_iter().map(|fault| (worker.clone(), fault)));
    }

    health.absent = term.machines.with_jobs.lock().iter().cloned().collect();
    health.absent.retain(|machine| !links.contains_key(machine));

    for (task, line) in term.machines.doubled.lock().iter() {
        let place = format!("{} on {}", line.source, line.machine);
        health.doubled.push((line.namespace.clone(), task.clone(), place));
    }
    for (worker, twins) in term.machines.twins() {
        health.twins.push((worker, [twins.connected, twins.refused]));
    }
    health
}

/// Returns the connected workers that cannot write their journals.
fn stalled_journals(term: &LeaderTerm) -> Vec<String> {
    let links = term.registry.links_by_name().into_iter();
    links
        .filter(|(_, link)| link.is_journal_stalled.load(Ordering::Relaxed))
        .map(|(worker, _)| worker)
        .collect()
}

fn are_slots_full(term: &LeaderTerm) -> bool {
    let (_, _, free_slots) = term.registry.capacity();
    free_slots == 0
}

/// Whether a task has been due for too long. The scan runs on another thread, because recently
/// deleted entries can make it slow.
pub(crate) async fn is_overdue(shared: &SharedNodeState) -> bool {
    let view = shared.replica.view();
    let overdue_until = shared.clock.now().plus_millis(-OVERDUE_MS);
    let (from, to) = Key::waiting_range_until(overdue_until);

    let scan = offload(move || !scan_waiting_queue(&view, &from, &to, 1).or_stop().is_empty());
    scan.await.unwrap_or(true)
}

/// Returns the health of each member as this node sees it. If this node has not joined a cluster
/// yet, the list contains only this node.
pub(crate) fn members(shared: &SharedNodeState, term: Option<&LeaderTerm>) -> Vec<MemberHealth> {
    let members = shared.replica.members();
    if members.is_empty() {
        return vec![this_node(shared)];
    }
    members.into_iter().map(|member| member_health(shared, term, member)).collect()
}

/// Returns the health of one member. The facts about other members come from the leader's polls.
fn member_health(
    shared: &SharedNodeState,
    term: Option<&LeaderTerm>,
    member: Member,
) -> MemberHealth {
    let id = member.node.0;
    let clock_ahead_ms = term.and_then(|term| {
        let skews = term.clocks.lock();
        skews.iter().find(|skew| skew.node == id).map(|skew| skew.ahead_ms)
    });

    if member.node == shared.replica.node() {
        return MemberHealth { member, clock_ahead_ms, ..this_node(shared) };
    }
    MemberHealth {
        member,
        disk_low: term.is_some_and(|term| term.low_disks.lock().contains(&id)),
        worker_fault: term.and_then(|term| term.faulty_workers.lock().get(&id).cloned()),
        clock_ahead_ms,
        zone_data: term.and_then(|term| term.zone_data.lock().get(&id).cloned()),
    }
}

/// Returns this node's own health. Membership fields such as `voter` and `lag_entries` hold
/// placeholder values.
pub(crate) fn this_node(shared: &SharedNodeState) -> MemberHealth {
    MemberHealth {
        member: Member {
            node: shared.replica.node(),
            name: shared.config.name.clone(),
            peer_address: shared.config.peer_advertise.clone(),
            client_address: shared.config.advertise.clone(),
            voter: false,
            reachable: Some(true),
            lag_entries: None,
            needs_snapshot: false,
            refuses: None,
            stall: shared.replica.stall(),
            was_rolled_back: false,
        },
        disk_low: shared.disk.is_low(),
        worker_fault: shared.worker_fault(),
        clock_ahead_ms: None,
        zone_data: Some(shared.zones.version().to_string()),
    }
}
