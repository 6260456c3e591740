//! The one definition of a healthy cluster: [`examine`] turns a [`Snapshot`] into [`Finding`]s.
//!
//! The findings are used in four places. `check` shows all of them, and adds expensive scans.
//! `status` and the dashboard leave out the early warnings. The leader raises alarms for findings,
//! but first waits for a grace period, because most faults clear up on their own. Finally, no
//! monitoring ping is sent while a fault prevents the scheduler from starting tasks.
//!
//! All thresholds are defined here, so these four places cannot disagree. This module does no I/O,
//! so tests can simulate any fault. Problems of individual tasks are handled in
//! [`sched_core::alerts::problem`].

mod finding;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use finding::Finding;
use finding::FindingKind::*;
use sched_core::schedule::format_approx_duration;
use sched_proto::v1::ComparePoint;
use sched_raft::BootstrapState;
pub(crate) use snapshot::{MemberHealth, Snapshot};

/// A node's clock counts as agreeing with the leader's time if the two differ by at most this much.
pub(crate) const SKEW_MS_MAX: i64 = 500;
/// A clock difference above this value causes a warning, because NTP normally keeps clocks much
/// closer.
const SKEW_WARNING_MS: i64 = 100;
/// The scheduler is considered stuck if a task has been due for this long.
pub(crate) const OVERDUE_MS: i64 = 60_000;
/// A member counts as far behind if it lags by more log entries than this. A busy cluster takes
/// over a minute to write this many.
const LAG_ENTRIES_MAX: u64 = 20_000;
/// Maximum number of findings about calendar sources. The same limit applies separately to findings
/// about request keys. Without a limit, a single cause could produce enough findings to crowd out
/// other alarms.
const FINDINGS_PER_KIND_MAX: usize = 20;

/// Returns all faults in a snapshot. Faults that affect the whole cluster come first.
pub(crate) fn examine(snapshot: &Snapshot) -> Vec<Finding> {
    let mut found = Vec::from_iter(examine_quorum(snapshot));
    examine_scheduler(snapshot, &mut found);
    found.extend(snapshot.members.iter().flat_map(examine_member));
    if snapshot.members.iter().filter(|health| health.member.voter).count() == 2 {
        let text = "two voters: the loss of either stops the cluster";
        found.push(Finding::new(Membership, text, "use one, three or five"));
    }
    examine_zone_data(snapshot, &mut found);
    found.extend(find_diverged_replicas(&snapshot.replica_hashes, |node| {
        let health = snapshot.members.iter().find(|health| health.member.node.0 == node);
        health.map_or_else(|| node.to_string(), MemberHealth::name)
    }));
    examine_namespaces(snapshot, &mut found);
    for (worker, places) in snapshot.active_originals.iter().take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "jobs that were taken over on {worker} are active again in {places}, so their tasks \
             are skipped"
        );
        let advice = "remove them from your configuration management, and repeat `schedcli \
                      import … --take-over` there; or dequeue the tasks";
        found.push(Finding {
            subject: worker.clone(),
            ..Finding::new(ActiveOriginals, text, advice)
        });
    }
    found
}

/// Returns a finding if this node could not reach a quorum.
pub(crate) fn examine_quorum(snapshot: &Snapshot) -> Option<Finding> {
    let error = snapshot.quorum_error.as_ref()?;
    let (reason, advice) = match &snapshot.bootstrap {
        Some(BootstrapState::Waiting { waiting }) => (
            format!("the cluster is not formed yet: {}", waiting.join("; ")),
            "start every initial member with the same --initial-cluster",
        ),
        Some(BootstrapState::Failed { reason }) => {
            (format!("the cluster is not formed: {reason}"), "see the node's log")
        }
        _ => (
            error.clone(),
            "start enough nodes that more than half of the voters run and reach each other",
        ),
    };
    Some(Finding::new(NoQuorum, format!("no quorum confirmed this node: {reason}"), advice))
}

fn examine_scheduler(snapshot: &Snapshot, found: &mut Vec<Finding>) {
    let meta = &snapshot.meta;
    let mut add = |kind, text: &str, advice| found.push(Finding::new(kind, text, advice));
    if let Some(message) = &meta.shutdown {
        add(
            Shutdown,
            &format!("the scheduler is shut down: {message:?}"),
            "start it with `schedcli start`",
        );
    } else if snapshot.is_overdue {
        add(Overdue, "tasks have been due for more than a minute", "see the leader's log and load");
    }
    if snapshot.clocks_disagree {
        let advice = "correct the wrong clocks (NTP), or start the voters that are down";
        add(
            ClocksDisagree,
            "no majority of the nodes' clocks agrees: no scheduled task starts",
            advice,
        );
    }
    if snapshot.rejects_work {
        add(WorkRejected, "disks are almost full, and new work is rejected", "free disk space");
    }
    if meta.slots == 0 && snapshot.quorum_error.is_none() {
        add(
            NoWorkers,
            "no worker is connected: nothing can run",
            "start a schedworker, and check its log",
        );
    } else if snapshot.are_slots_full && meta.ready > 0 {
        let text = format!("no slot is free, and {} runs are waiting", meta.ready);
        add(SlotsFull, &text, "add workers or slots, or run the tasks less often");
    }
}

/// Returns the faults of one member.
pub(crate) fn examine_member(health: &MemberHealth) -> Vec<Finding> {
    let member = &health.member;
    let name = health.name();
    let node = format!("node {name} at {}", member.peer_address);
    let mut found = Vec::new();
    let mut add = |kind, text, advice| {
        found.push(Finding { subject: name.clone(), ..Finding::new(kind, text, advice) })
    };
    if let Some(why) = &member.refuses {
        let advice = "start each node with its own data folder and address";
        add(NodeDown, format!("{node} refuses this node's messages: {why}"), advice);
    } else if member.reachable == Some(false) {
        let advice = "start it, or check the network; if it is lost for good, see `schedcli \
                      cluster replace`";
        add(NodeDown, format!("{node} does not answer the leader"), advice);
    } else if member.needs_snapshot {
        let advice = "the leader sends it by itself; if that takes long, check the network and \
                      the node's disk, and see both logs";
        add(
            NeedsSnapshot,
            format!("{node} needs a snapshot of the state, and has not received it yet"),
            advice,
        );
    } else if let Some(lag) = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX) {
        let advice = "check its disk, processor and network; the cluster tolerates fewer \
                      failures until it has caught up";
        add(Behind, format!("{node} is {lag} log entries behind the leader"), advice);
    }
    if health.disk_low {
        let advice = "free disk space: a full disk stops the node";
        add(LowDisk, format!("the disk of node {name} has less free than its reserve"), advice);
    }
    if let Some(ms) = health.clock_ahead_ms.filter(|ms| ms.saturating_abs() > SKEW_WARNING_MS) {
        let kind = if ms.saturating_abs() > SKEW_MS_MAX { WrongClock } else { DriftingClock };
        let length = format_approx_duration(ms.unsigned_abs());
        let direction = if ms > 0 { "ahead of" } else { "behind" };
        let advice = "use NTP to set the clocks of all nodes";
        add(kind, format!("the clock of node {name} is {length} {direction} leader time"), advice);
    }
    if let Some(fault) = &health.worker_fault {
        let advice = "follow that advice, and restart the node; `schedcli runs --state lost` \
                      lists the runs that need `schedcli resolve`";
        add(
            FaultyWorker,
            format!("worker {:?} of node {name} takes no runs: {}", fault.worker, fault.reason),
            advice,
        );
    }
    found
}

/// Reports time zone data that is outdated or differs between nodes. If the data differs, a new
/// leader could compute different run times.
fn examine_zone_data(snapshot: &Snapshot, found: &mut Vec<Finding>) {
    let versions: BTreeSet<&str> = snapshot
        .members
        .iter()
        .filter_map(|health| health.zone_data.as_ref()?.split_whitespace().next())
        .collect();
    // A tzdata version starts with its year, as in `2026b`.
    let year = |text: &str| text.get(..4).and_then(|year| year.parse::<u32>().ok());
    if let Some(newest) = versions.last()
        && let (Some(of), Some(this)) = (year(newest), year(&snapshot.now.to_string()))
        && this > of + 1
    {
        let text =
            format!("the newest time zone data of the nodes is {newest}, more than a year old");
        let advice =
            "update the package tzdata, or this software: countries change their clocks every year";
        found.push(Finding::new(ZoneData, text, advice));
    }
    if versions.len() > 1 {
        let text = format!(
            "the nodes have different time zone data: {}",
            versions.into_iter().collect::<Vec<_>>().join(", ")
        );
        let advice = "update the package tzdata on all nodes and restart them; `schedcli cluster \
                      nodes` shows what each has";
        found.push(Finding::new(ZoneData, text, advice));
    }
}

/// Finds replicas whose state hash differs from the majority's hash at the same log index.
fn find_diverged_replicas(
    replicas: &BTreeMap<u64, Vec<ComparePoint>>,
    name_of: impl Fn(u64) -> String,
) -> Option<Finding> {
    let mut by_index: BTreeMap<u64, BTreeMap<u64, Vec<u64>>> = BTreeMap::new();
    for (node, points) in replicas {
        for point in points.iter().filter(|point| point.log_index > 0) {
            let hashes = by_index.entry(point.log_index).or_default();
            hashes.entry(point.hash).or_default().push(*node);
        }
    }
    // Compare only at the newest log index that several replicas share, so that the finding clears
    // once a diverged node has been replaced.
    let common = |(_, hashes): &(&u64, &BTreeMap<u64, Vec<u64>>)| {
        hashes.values().map(Vec::len).sum::<usize>() > 1
    };
    let (index, hashes) = by_index.iter().rev().find(common)?;
    if hashes.len() == 1 {
        return None;
    }
    let most = hashes.values().map(Vec::len).max()?;
    let is_majority = |nodes: &&Vec<u64>| nodes.len() == most;
    let clear = hashes.values().filter(is_majority).count() == 1;
    let nodes = hashes.values().filter(|nodes| !clear || nodes.len() < most).flatten();
    let names: Vec<String> = nodes
        .map(|node| if *node == 0 { "the leader".to_owned() } else { name_of(*node) })
        .collect();
    let text = format!("replicas differ at log entry {index}: {}", names.join(", "));
    let advice = "keep the data folders and report a bug; then replace the nodes that differ by \
                  new ones, so that no answer depends on who leads";
    Some(Finding::new(ReplicasDiffer, text, advice))
}

/// Finds calendars whose sources have been unreadable for a while, and namespaces that have used
/// four fifths of their quota of request keys.
fn examine_namespaces(snapshot: &Snapshot, found: &mut Vec<Finding>) {
    let mut add = |kind, namespace: &str, subject, text, advice| {
        found.push(Finding { kind, subject, namespace: Some(namespace.to_owned()), text, advice });
    };
    let mut failing: Vec<_> =
        snapshot.calendar_sources.iter().filter(|(.., status)| status.is_failing()).collect();
    // Sort the oldest failures first, because only the first `FINDINGS_PER_KIND_MAX` are reported.
    // Without this order, a new failure could displace an older one, which would end the older
    // failure's alarm.
    failing.sort_by_key(|(.., status)| status.read_at);
    for (namespace, name, status) in failing.into_iter().take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "calendar {name:?} in namespace {namespace:?} could not be read from its source \
             since {}: {}",
            status.read_at, status.problem
        );
        let advice = "let the nodes reach the URL, or import the calendar again with the right \
                      one; until then, it stays as it is";
        add(CalendarSource, namespace, format!("{namespace}/{name}"), text, advice);
    }
    let most = snapshot.request_keys_max;
    let nearly_full = snapshot.request_keys.iter().filter(|(_, keys)| *keys >= most - most / 5);
    for (namespace, keys) in nearly_full.take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "namespace {namespace:?} has used {keys} of its {most} request keys; at the limit, \
             calls with new keys are rejected"
        );
        let advice = "raise the limit with `schedcli config set request_keys_max=N`";
        add(RequestKeys, namespace, namespace.clone(), text, advice);
    }
}
