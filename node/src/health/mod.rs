//! The one definition of a healthy cluster: [`examine`] turns a [`Snapshot`] into [`Finding`]s.
//!
//! A *snapshot* is what this node knows about the cluster at one moment, and has nothing to do with
//! the snapshots of Raft. A *finding* is one fault, with a description and advice. Its kind decides
//! how severe it is and where it is reported (`health/finding.rs`).
//!
//! The findings are used in four places. `check` shows all of them, and adds expensive scans.
//! `status` and the dashboard leave out the early warnings. The leader raises alarms for findings,
//! but first waits for a grace period, because most faults clear up on their own. Finally, the
//! leader stops pinging the channels of the format `ping` while a fault prevents the scheduler from
//! starting tasks, so that their monitoring services raise an alarm.
//!
//! All thresholds are defined here, so these four places cannot disagree. This module does no I/O,
//! so tests can simulate any fault. Problems of individual tasks are handled in
//! [`sched_core::alerts::problem`].

mod finding;
mod machines;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use finding::Finding;
use finding::FindingKind::*;
use sched_core::history::lineage::Witness;
use sched_core::schedule::format_approx_duration;
use sched_proto::show::format_approx_memory;
use sched_proto::v1::ComparePoint;
use sched_raft::{BootstrapState, Member};
pub(crate) use snapshot::{DeletedHistory, MachineHealth, MemberHealth, OWN_REPLICA, Snapshot};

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

/// Maximum number of findings of each of the kinds that can have many subjects, such as
/// calendar sources. Without a limit, a single cause could produce enough findings to crowd out
/// other alarms.
const FINDINGS_PER_KIND_MAX: usize = 20;

/// How long after the last early deletion of history its alarm stays.
const DELETED_HISTORY_SHOWN_MS: i64 = 60 * 60_000;

/// Returns all faults in a snapshot. Faults that affect the whole cluster come first.
pub(crate) fn examine(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(examine_quorum(snapshot));
    findings.extend(examine_scheduler(snapshot));
    findings.extend(examine_history(snapshot));
    findings.extend(examine_workers(snapshot));
    findings.extend(examine_journals(snapshot));

    for mut finding in snapshot.members.iter().flat_map(examine_member) {
        // This alarm also stands for the node's machine.
        if finding.kind == NodeDown && snapshot.machines.absent.contains(&finding.subject) {
            finding.text += ", and its cron jobs do not run, or run unseen";
        }
        findings.push(finding);
    }
    findings.extend(examine_membership(snapshot));
    findings.extend(examine_zone_data(snapshot));
    findings.extend(examine_replicas(snapshot));

    findings.extend(examine_calendar_sources(snapshot));
    findings.extend(examine_request_keys(snapshot));
    findings.extend(examine_quotas(snapshot));
    findings.extend(examine_deleted_history(snapshot));
    findings.extend(machines::examine(snapshot));
    findings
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

    let text = format!("no quorum confirmed this node: {reason}");
    Some(Finding::new(NoQuorum, text, advice))
}

/// Returns the faults that keep the scheduler from starting due tasks, or from accepting new work.
fn examine_scheduler(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();

    if let Some(message) = &snapshot.meta.shutdown {
        let text = format!("the scheduler is shut down: {message:?}");
        findings.push(Finding::new(Shutdown, text, "start it with `schedcli start`"));
    } else if snapshot.is_overdue {
        let text = "tasks have been due for more than a minute";
        findings.push(Finding::new(Overdue, text, "see the leader's log and load"));
    }

    if snapshot.clocks_disagree {
        let text = "no majority of the nodes' clocks agrees: no scheduled task starts";
        let advice = "correct the wrong clocks (NTP), or start the voters that are down";
        findings.push(Finding::new(ClocksDisagree, text, advice));
    }

    if snapshot.rejects_work {
        let text = "disks are almost full, and new work is rejected";
        findings.push(Finding::new(WorkRejected, text, "free disk space"));
    }

    findings
}

/// Returns a finding if the cluster has lost changes, and no operator has dismissed that yet.
fn examine_history(snapshot: &Snapshot) -> Option<Finding> {
    let loss = snapshot.lost_history.as_ref().filter(|loss| !loss.is_dismissed)?;

    let since = loss.part.since.map(|since| format!(" from {since}")).unwrap_or_default();
    let witness = match &loss.witness {
        Witness::Node(name) => format!("node {name} keeps them in its newest folder in forked/"),
        Witness::Worker(name) => format!("worker {name} remembers them"),
    };
    let text = format!(
        "the cluster has lost its changes{since} until {}, because nodes were restored from old \
         copies; {witness}",
        loss.part.until
    );
    let advice = "repeat the changes and calls of that time, and check the runs that were due in \
                  it (runbook: restored machines); then `schedcli dismiss cluster:lost`";
    Some(Finding::new(HistoryLost, text, advice))
}

/// Returns a finding for each worker that cannot write its journal.
fn examine_journals(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    for worker in snapshot.stalled_journals.iter().take(FINDINGS_PER_KIND_MAX) {
        let text = format!("worker {worker} takes no runs: writes to its disk hang or fail");
        let advice = "repair the disk of its data folder; it goes on by itself after a hang, and \
                      needs a restart after a failure (runbook: a disk hangs, a disk is full)";
        findings.push(Finding {
            subject: worker.clone(),
            ..Finding::new(JournalStalled, text, advice)
        });
    }
    findings
}

/// Returns a finding if no worker is connected, or if runs are waiting and no slot is free.
fn examine_workers(snapshot: &Snapshot) -> Option<Finding> {
    let meta = &snapshot.meta;
    if meta.slots == 0 && snapshot.quorum_error.is_none() {
        let text = "no worker is connected: nothing can run";
        Some(Finding::new(NoWorkers, text, "start a schedworker, and check its log"))
    } else if snapshot.are_slots_full && meta.ready > 0 {
        let text = format!("no slot is free, and {} runs are waiting", meta.ready);
        Some(Finding::new(SlotsFull, text, "add workers or slots, or run the tasks less often"))
    } else {
        None
    }
}

/// Returns the faults of one member.
pub(crate) fn examine_member(health: &MemberHealth) -> Vec<Finding> {
    let name = health.name();
    let findings = [
        examine_replication(&health.member, &name),
        examine_rollback(&health.member, &name),
        examine_disk(health, &name),
        examine_clock(health, &name),
        examine_own_worker(health, &name),
    ];
    findings
        .into_iter()
        .flatten()
        .map(|finding| Finding { subject: name.clone(), ..finding })
        .collect()
}

/// Returns a finding if a member stands still, is unreachable, or is far behind the leader.
fn examine_replication(member: &Member, name: &str) -> Option<Finding> {
    let node = format!("node {name} at {}", member.peer_address);

    if let Some(stall) = member.stall {
        let text = format!("{node} stands still: {stall}");
        let advice = "repair the disk of its data folder, and it goes on by itself; if the disk is \
                      lost, see `schedcli cluster replace` (runbook: a disk hangs)";
        return Some(Finding::new(NodeStalled, text, advice));
    }

    if let Some(reason) = &member.refuses {
        let text = format!("{node} refuses this node's messages: {reason}");
        let advice = "start each node with its own data folder and address";
        return Some(Finding::new(NodeDown, text, advice));
    }

    if member.reachable == Some(false) {
        let text = format!("{node} does not answer the leader");
        let advice = "start it, or check the network; if it is lost for good, see `schedcli \
                      cluster replace`";
        return Some(Finding::new(NodeDown, text, advice));
    }

    if member.needs_snapshot {
        let text = format!("{node} needs a snapshot of the state, and has not received it yet");
        let advice = "the leader sends it by itself; if that takes long, check the network and \
                      the node's disk, and see both logs";
        return Some(Finding::new(NeedsSnapshot, text, advice));
    }

    let lag = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX)?;
    let text = format!("{node} is {lag} log entries behind the leader");
    let advice = "check its disk, processor and network; the cluster tolerates fewer failures \
                  until it has caught up";
    Some(Finding::new(Behind, text, advice))
}

/// Returns a finding if a member has recently returned from an older copy of its disk.
fn examine_rollback(member: &Member, name: &str) -> Option<Finding> {
    if !member.was_rolled_back {
        return None;
    }

    let text = format!("node {name} has returned from an older copy of its disk");
    let advice = "it gets what it has forgotten from the leader; resolve the runs that were \
                  under way on it (`schedcli runs --state lost`), and restore no other node \
                  in this way (runbook: restored machines); this alarm ends after ten minutes";
    Some(Finding::new(RolledBack, text, advice))
}

/// Returns a finding if a member is low on disk space.
fn examine_disk(health: &MemberHealth, name: &str) -> Option<Finding> {
    if !health.disk_low {
        return None;
    }

    let text = format!("the disk of node {name} has less free than its reserve");
    let advice = "free disk space: a full disk stops the node (runbook: a disk is full)";
    Some(Finding::new(LowDisk, text, advice))
}

/// Returns a finding if a member's clock differs from leader time.
fn examine_clock(health: &MemberHealth, name: &str) -> Option<Finding> {
    let ahead_ms = health.clock_ahead_ms?;
    let skew_ms = ahead_ms.saturating_abs();
    if skew_ms <= SKEW_WARNING_MS {
        return None;
    }

    let kind = if skew_ms > SKEW_MS_MAX { WrongClock } else { DriftingClock };
    let amount = format_approx_duration(ahead_ms.unsigned_abs());
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let text = format!("the clock of node {name} is {amount} {direction} leader time");
    Some(Finding::new(kind, text, "use NTP to set the clocks of all nodes"))
}

/// Returns a finding if a member's built-in worker takes no runs.
fn examine_own_worker(health: &MemberHealth, name: &str) -> Option<Finding> {
    let fault = health.worker_fault.as_ref()?;
    let text = format!("worker {:?} of node {name} takes no runs: {}", fault.worker, fault.reason);
    let advice = "once its disk works and has room, restart the node; `schedcli runs --state \
                  lost` lists the runs that need `schedcli resolve` (runbook: a disk is full)";
    Some(Finding::new(FaultyWorker, text, advice))
}

/// Returns a finding if the cluster has exactly two voters.
fn examine_membership(snapshot: &Snapshot) -> Option<Finding> {
    let voters = snapshot.members.iter().filter(|health| health.member.voter).count();
    if voters != 2 {
        return None;
    }

    let text = "two voters: the loss of either stops the cluster";
    Some(Finding::new(Membership, text, "use one, three or five"))
}

/// Reports time zone data that is outdated or differs between nodes. If the data differs, a new
/// leader could compute different run times.
fn examine_zone_data(snapshot: &Snapshot) -> Vec<Finding> {
    let versions: BTreeSet<&str> = snapshot
        .members
        .iter()
        .filter_map(|health| health.zone_data.as_ref()?.split_whitespace().next())
        .collect();
    let mut findings = Vec::new();

    // A tzdata version starts with its year, as in `2026b`.
    if let Some(newest) = versions.last()
        && let Some(data_year) = leading_year(newest)
        && let Some(current_year) = leading_year(&snapshot.now.to_string())
        && current_year > data_year + 1
    {
        let text =
            format!("the newest time zone data of the nodes is {newest}, more than a year old");
        let advice =
            "update the package tzdata, or this software: countries change their clocks every year";
        findings.push(Finding::new(ZoneData, text, advice));
    }

    if versions.len() > 1 {
        let versions: Vec<&str> = versions.into_iter().collect();
        let text = format!("the nodes have different time zone data: {}", versions.join(", "));
        let advice = "update the package tzdata on all nodes and restart them; `schedcli cluster \
                      nodes` shows what each has";
        findings.push(Finding::new(ZoneData, text, advice));
    }

    findings
}

fn leading_year(text: &str) -> Option<u32> {
    text.get(..4)?.parse().ok()
}

/// Returns a finding if the replicas differ. It names each node by its member name, if it has one.
fn examine_replicas(snapshot: &Snapshot) -> Option<Finding> {
    let name_of = |node: u64| {
        let health = snapshot.members.iter().find(|health| health.member.node.0 == node);
        health.map_or_else(|| node.to_string(), MemberHealth::name)
    };
    find_diverged_replicas(&snapshot.replica_hashes, name_of)
}

/// The ids of the nodes that have each state hash, at one log index.
type NodesByHash = BTreeMap<u64, Vec<u64>>;

/// Finds replicas whose state hash differs from the majority's hash at the same log index.
///
/// Each replica keeps a running hash of all changes to its tables, and remembers its value at a few
/// recent log indexes. All replicas apply the same log, so different values at one index mean a bug
/// or damaged data.
fn find_diverged_replicas(
    replicas: &BTreeMap<u64, Vec<ComparePoint>>,
    name_of: impl Fn(u64) -> String,
) -> Option<Finding> {
    let mut by_index: BTreeMap<u64, NodesByHash> = BTreeMap::new();
    for (node, points) in replicas {
        // A point with the log index 0 has not been filled in yet.
        for point in points.iter().filter(|point| point.log_index > 0) {
            let hashes = by_index.entry(point.log_index).or_default();
            hashes.entry(point.hash).or_default().push(*node);
        }
    }

    // Compare only at the newest log index that several replicas share, so that the finding clears
    // once a diverged node has been replaced.
    let count_replicas = |hashes: &NodesByHash| hashes.values().map(Vec::len).sum::<usize>();
    let (index, hashes) = by_index.iter().rev().find(|(_, hashes)| count_replicas(hashes) > 1)?;
    if hashes.len() == 1 {
        return None;
    }

    // Name the nodes outside of the largest group. In a tie, name all nodes.
    let largest_size = hashes.values().map(Vec::len).max()?;
    let is_tie = hashes.values().filter(|nodes| nodes.len() == largest_size).count() > 1;
    let names: Vec<String> = hashes
        .values()
        .filter(|nodes| is_tie || nodes.len() < largest_size)
        .flatten()
        .map(|&node| if node == OWN_REPLICA { "the leader".to_owned() } else { name_of(node) })
        .collect();

    let text = format!("replicas differ at log entry {index}: {}", names.join(", "));
    let advice = "keep the data folders and report a bug; then replace the nodes that differ by \
                  new ones, so that no answer depends on who leads";
    Some(Finding::new(ReplicasDiffer, text, advice))
}

/// Finds calendars whose sources have been unreadable for a while.
fn examine_calendar_sources(snapshot: &Snapshot) -> Vec<Finding> {
    let mut failing_sources: Vec<_> =
        snapshot.calendar_sources.iter().filter(|(.., status)| status.is_failing()).collect();
    // Sort the oldest failures first, because only the first `FINDINGS_PER_KIND_MAX` are reported.
    // Without this order, a new failure could displace an older one, which would end the older
    // failure's alarm.
    failing_sources.sort_by_key(|(.., status)| status.read_at);

    let mut findings = Vec::new();
    for (namespace, name, status) in failing_sources.into_iter().take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "calendar {name:?} in namespace {namespace:?} could not be read from its source \
             since {}: {}",
            status.read_at, status.problem
        );
        let advice = "let the nodes reach the URL, or import the calendar again with the right \
                      one; until then, it stays as it is";
        findings.push(Finding {
            subject: format!("{namespace}/{name}"),
            namespace: Some(namespace.clone()),
            ..Finding::new(CalendarSource, text, advice)
        });
    }
    findings
}

/// Finds namespaces that have used four fifths of their quota of request keys. A caller gives a
/// request such a key so that a repeated request is recognized.
fn examine_request_keys(snapshot: &Snapshot) -> Vec<Finding> {
    let quota = snapshot.request_keys_max;
    let threshold = quota - quota / 5;
    let full_namespaces = snapshot.request_keys.iter().filter(|(_, keys)| *keys >= threshold);

    let mut findings = Vec::new();
    for (namespace, keys) in full_namespaces.take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "namespace {namespace:?} has used {keys} of its {quota} request keys; at the limit, \
             requests with new keys are rejected"
        );
        let advice = "raise the limit with `schedcli config set request_keys_max=N`";
        findings.push(Finding {
            subject: namespace.clone(),
            namespace: Some(namespace.clone()),
            ..Finding::new(RequestKeys, text, advice)
        });
    }
    findings
}

/// Finds namespaces that have used nine tenths of their quota, or whose runs wait for room. A quota
/// refuses a request that would exceed it, so it need not be full to the last byte.
fn examine_quotas(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (namespace, usage) in &snapshot.usages {
        let quota = usage.quota();
        let waiting_runs = usage.account.waiting_runs;
        if usage.used_bytes() <= quota - quota / 10 && waiting_runs == 0 {
            continue;
        }

        let mut text = format!(
            "namespace {namespace:?} takes {} of its quota of {}; at the quota, new work is \
             refused",
            format_approx_memory(usage.used_bytes()),
            format_approx_memory(quota)
        );
        if waiting_runs > 0 {
            text += &format!("; {waiting_runs} runs wait for room");
        }
        let advice = "add workers, cancel waiting calls, dismiss failed ones, or raise the quota \
                      with `schedcli namespace set NAME --backlog-max SIZE`; if disks are low, \
                      free space first";
        findings.push(Finding {
            subject: namespace.clone(),
            namespace: Some(namespace.clone()),
            ..Finding::new(Quota, text, advice)
        });
    }

    findings.truncate(FINDINGS_PER_KIND_MAX);
    findings
}

/// Finds namespaces whose history was recently deleted before its time.
fn examine_deleted_history(snapshot: &Snapshot) -> Vec<Finding> {
    let recent = snapshot.deleted_history.iter().filter(|(_, history)| {
        snapshot.now.millis_since(history.deleted_at) < DELETED_HISTORY_SHOWN_MS
    });

    let mut findings = Vec::new();
    for (namespace, history) in recent.take(FINDINGS_PER_KIND_MAX) {
        let text = format!(
            "disks were short of space, so {} ended runs and tasks of namespace {namespace:?} were \
             deleted before their time; the newest had ended at {}",
            history.count, history.ended_until
        );
        let advice = "enlarge the disks, or keep less history with the policy keep_for";
        findings.push(Finding {
            subject: namespace.clone(),
            namespace: Some(namespace.clone()),
            ..Finding::new(HistoryDeleted, text, advice)
        });
    }
    findings
}
