//! Alarms: the [problems](super::problems) of the cluster itself.
//!
//! Most faults end by themselves, for example while nodes restart one after the other. So each must last for a while before it is an alarm.

use super::LeaderTerm;
use crate::shared::SharedNodeState;
use crate::state;
use sched_core::StorageFault;
use sched_core::calendar::SourceStatus;
use sched_core::config::Config;
use sched_core::tables::View;
use sched_proto::v1::ComparePoint;
use sched_raft::Member;
use std::collections::BTreeMap;
use std::time::Duration;

/// Patience with problems that a restart of a node causes, and with a new node that receives its first copy of the state.
const LONG_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Patience with problems that end within seconds, or need an operator.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Lag at which a member counts as far behind: more than a minute of a busy cluster.
const LAG_ENTRIES_MAX: u64 = 20_000;
/// Maximum number of alarms about sources of calendars, and about request keys. One cause can be behind all of a kind, and would leave no
/// room for other alarms.
const ALARMS_PER_KIND_MAX: usize = 20;
/// Kinds of alarms whose problems `schedcli check` finds by itself: their names up to a colon. It repeats all others.
pub(crate) const KINDS_FOUND_BY_CHECK: [&str; 6] = ["behind", "calendar", "clocks", "disk", "down", "worker"];
const REQUEST_KEYS_ALARM: &str = "request_keys";
const REPLICAS_ALARM: &str = "replicas";

/// A fault of the cluster, as one look finds it.
#[derive(Debug)]
pub(super) struct ClusterFault {
    pub(super) name: String,
    /// How long it must last before it is an alarm.
    pub(super) patience: Duration,
    pub(super) text: String,
    pub(super) advice: &'static str,
}

impl ClusterFault {
    fn new(name: impl Into<String>, patience: Duration, text: impl Into<String>, advice: &'static str) -> Self {
        Self { name: name.into(), patience, text: text.into(), advice }
    }
}

pub(super) fn find_faults(
    shared: &SharedNodeState,
    term: &LeaderTerm,
    view: &impl View,
) -> Result<Vec<ClusterFault>, StorageFault> {
    let members = shared.replica.members();
    let mut found: Vec<ClusterFault> = members.iter().filter_map(find_member_problem).collect();
    let name_of = |node: u64| {
        let member = members.iter().find(|member| member.node.0 == node);
        member.map_or_else(|| node.to_string(), member_display_name)
    };
    for node in term.voters_with_low_disk().iter() {
        let name = name_of(*node);
        let text = format!("the disk of node {name} has less free than its reserve");
        found.push(ClusterFault::new(
            format!("disk:{name}"),
            SHORT_GRACE_PERIOD,
            text,
            "free disk space: a full disk stops the node",
        ));
    }
    for (node, fault) in term.faulty_workers().iter() {
        let text = format!("the worker of node {} takes no runs: {}", name_of(*node), fault.reason);
        let advice = "follow that advice, and restart the node";
        found.push(ClusterFault::new(format!("worker:{}", name_of(*node)), SHORT_GRACE_PERIOD, text, advice));
    }
    if term.has_clock_skew() {
        let text = "no majority of the nodes' clocks agrees: no scheduled task starts";
        found.push(ClusterFault::new(
            "clocks",
            SHORT_GRACE_PERIOD,
            text,
            "correct the wrong clocks (NTP); `schedcli check` names them",
        ));
    }
    found.extend(find_diverged_replicas(&collect_replica_hashes(term, view)?, name_of));
    found.extend(find_failing_calendar_sources(view)?);
    found.extend(find_request_key_shortages(view)?);
    Ok(found)
}

fn member_display_name(member: &Member) -> String {
    if member.name.is_empty() { member.node.to_string() } else { member.name.clone() }
}

/// Looks at a member as the leader sees it.
fn find_member_problem(member: &Member) -> Option<ClusterFault> {
    let name = member_display_name(member);
    if member.reachable == Some(false) {
        let text = format!("node {name} at {} does not answer the leader", member.peer_address);
        let advice = "start it, or replace it: `schedcli cluster replace`";
        return Some(ClusterFault::new(format!("down:{name}"), LONG_GRACE_PERIOD, text, advice));
    }
    if member.needs_snapshot {
        let text = format!("node {name} needs a snapshot of the state, and has not received it yet");
        return Some(ClusterFault::new(format!("behind:{name}"), LONG_GRACE_PERIOD, text, SNAPSHOT_ADVICE));
    }
    let lag = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX)?;
    let text = format!("node {name} is {lag} log entries behind the leader");
    let advice = "check its disk, processor and network; the cluster tolerates fewer failures until it has caught up";
    Some(ClusterFault::new(format!("behind:{name}"), SHORT_GRACE_PERIOD, text, advice))
}

/// What to do about a member that waits for a snapshot.
pub(crate) const SNAPSHOT_ADVICE: &str =
    "the leader sends it by itself; if that takes long, check the network and the node's disk, and see both logs";

/// Points at which replicas compare their hashes, by node id. Those of this node have the id 0.
fn collect_replica_hashes(
    term: &LeaderTerm,
    view: &impl View,
) -> Result<BTreeMap<u64, Vec<ComparePoint>>, StorageFault> {
    let own = state::read_counters_and_flags(view)?
        .compare
        .map(|point| ComparePoint { log_index: point.index, hash: point.hash });
    let others = term.replicas();
    let mut all: BTreeMap<_, _> = others.iter().map(|(node, replica)| (*node, replica.compare.clone())).collect();
    all.insert(0, own.into());
    Ok(all)
}

/// Finds replicas whose hash at some log index is not that of most others.
fn find_diverged_replicas(
    replicas: &BTreeMap<u64, Vec<ComparePoint>>,
    name_of: impl Fn(u64) -> String,
) -> Option<ClusterFault> {
    let mut by_index: BTreeMap<u64, BTreeMap<u64, Vec<u64>>> = BTreeMap::new();
    for (node, points) in replicas {
        for point in points.iter().filter(|point| point.log_index > 0) {
            let hashes = by_index.entry(point.log_index).or_default();
            hashes.entry(point.hash).or_default().push(*node);
        }
    }
    // The newest index counts: a replaced node has the same hashes from then on.
    let common = |(_, hashes): &(&u64, &BTreeMap<u64, Vec<u64>>)| hashes.values().map(Vec::len).sum::<usize>() > 1;
    let (index, hashes) = by_index.iter().rev().find(common)?;
    if hashes.len() == 1 {
        return None;
    }
    let most = hashes.values().map(Vec::len).max()?;
    let is_majority = |nodes: &&Vec<u64>| nodes.len() == most;
    let clear = hashes.values().filter(is_majority).count() == 1;
    let nodes = hashes.values().filter(|nodes| !clear || nodes.len() < most).flatten();
    let names: Vec<String> =
        nodes.map(|node| if *node == 0 { "the leader".to_owned() } else { name_of(*node) }).collect();
    let text = format!("replicas differ at log entry {index}: {}", names.join(", "));
    let advice = "keep the data folders and report a bug; then replace the nodes that differ by new ones, so that no answer depends on who leads";
    Some(ClusterFault::new(REPLICAS_ALARM, Duration::ZERO, text, advice))
}

/// Finds namespaces that have used four fifths of their request keys.
fn find_request_key_shortages(view: &impl View) -> Result<Vec<ClusterFault>, StorageFault> {
    let most = Config::read(view)?.request_keys_max();
    let mut nearly_full = state::request_key_counts(view)?;
    nearly_full.retain(|(_, keys)| *keys >= most - most / 5);
    let problem = |(namespace, keys): (String, u64)| {
        let text = format!(
            "namespace {namespace:?} has used {keys} of its {most} request keys; at the limit, calls with new keys are refused"
        );
        let advice = "raise the limit with `schedcli config set request_keys_max=N`";
        ClusterFault::new(format!("{REQUEST_KEYS_ALARM}:{namespace}"), Duration::ZERO, text, advice)
    };
    Ok(nearly_full.into_iter().take(ALARMS_PER_KIND_MAX).map(problem).collect())
}

/// Finds calendars that have not followed their sources for a while.
fn find_failing_calendar_sources(view: &impl View) -> Result<Vec<ClusterFault>, StorageFault> {
    let mut failing = state::calendar_sources(view)?;
    failing.retain(|(.., status)| status.is_failing());
    // In the order in which they began to fail, so that a new one does not end the alarm of another.
    failing.sort_by_key(|(.., status)| status.read_at);
    let problem = |(namespace, name, status): (String, String, SourceStatus)| {
        ClusterFault::new(
            format!("calendar:{namespace}/{name}"),
            Duration::ZERO,
            describe_unreadable_source(&namespace, &name, &status),
            UNREADABLE_SOURCE_ADVICE,
        )
    };
    Ok(failing.into_iter().take(ALARMS_PER_KIND_MAX).map(problem).collect())
}

/// What to do about a source that cannot be read.
pub(crate) const UNREADABLE_SOURCE_ADVICE: &str =
    "let the nodes reach the address, or import the calendar again with the right one; until then, it stays as it is";

/// Says that the source of a calendar cannot be read.
pub(crate) fn describe_unreadable_source(namespace: &str, name: &str, status: &SourceStatus) -> String {
    let (since, problem) = (status.read_at, &status.problem);
    format!("calendar {name:?} in namespace {namespace:?} could not be read from its source since {since}: {problem}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::healthy_voter;

    fn points(list: &[(u64, u64)]) -> Vec<ComparePoint> {
        let point = |(log_index, hash): &(u64, u64)| ComparePoint { log_index: *log_index, hash: *hash };
        list.iter().map(point).collect()
    }

    #[test]
    fn replicas_are_compared_at_the_newest_common_index() {
        type Case = (&'static [&'static [(u64, u64)]], Option<&'static str>);
        let cases: [Case; 7] = [
            (&[&[(1, 7), (2, 8)], &[(2, 8)], &[(2, 8), (3, 9)]], None),
            // Nothing in common.
            (&[&[(1, 7)], &[(2, 8)]], None),
            (&[&[], &[(0, 1)], &[(0, 2)]], None),
            (&[&[(2, 8)], &[(2, 8)], &[(2, 5)]], Some("at log entry 2: n2")),
            (&[&[(2, 5)], &[(2, 8)], &[(2, 8)]], Some("at log entry 2: the leader")),
            (&[&[(2, 5)], &[(2, 8)]], Some("the leader, n1")),
            // It was replaced since.
            (&[&[(2, 8), (3, 9)], &[(2, 5), (3, 9)]], None),
        ];
        for (lists, expected) in cases {
            let replicas = (0..).zip(lists.iter().map(|list| points(list))).collect();
            let found = find_diverged_replicas(&replicas, |node| format!("n{node}")).map(|problem| problem.text);
            match expected {
                None => assert_eq!(found, None),
                Some(part) => assert!(found.as_ref().is_some_and(|found| found.contains(part)), "{found:?}"),
            }
        }
    }

    #[test]
    fn a_new_member_has_time_to_receive_a_snapshot() {
        let member = |lag_entries, needs_snapshot| Member {
            voter: false,
            lag_entries,
            needs_snapshot,
            ..healthy_voter(4, "n4")
        };
        let patience = |lag, snapshot| find_member_problem(&member(lag, snapshot)).map(|problem| problem.patience);
        assert_eq!(patience(None, true), Some(LONG_GRACE_PERIOD));
        assert_eq!(patience(None, false), None);
        assert_eq!(patience(Some(LAG_ENTRIES_MAX), false), None);
        assert_eq!(patience(Some(LAG_ENTRIES_MAX + 1), false), Some(SHORT_GRACE_PERIOD));
    }
}
