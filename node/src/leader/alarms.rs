//! Alarms: problems that operators hear of without looking. They go to the receivers in the cluster's settings (`alarms`).
//!
//! Most problems end by themselves, for example while nodes restart one after the other. So each must last for a while before it is an alarm, and
//! be away for a while before the alarm is over. Alarms are part of the state, so a new leader does not raise them again.

use super::{LeaderTerm, propose_one};
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;
use sched_core::calendar::SourceStatus;
use sched_core::codec::Kind;
use sched_core::command::Command;
use sched_core::config::Config;
use sched_core::explain::describe_worker_requirements;
use sched_core::limits::{ALARMS_MAX, ITEMS_PER_COMMAND_MAX};
use sched_core::notice::Alarm;
use sched_core::plan::WorkerRequirements;
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{Key, ReadyPosition, Table, View, decode_record};
use sched_core::{StorageFault, Timestamp};
use sched_proto::v1::ComparePoint;
use sched_raft::Member;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between two looks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a problem must be away before its alarm is over.
const RESOLVE_DELAY: Duration = Duration::from_secs(60);
/// Patience with problems that a restart of a node causes, and with a new node that receives its first copy of the state.
const LONG_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Patience with problems that end within seconds, or need an operator.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Lag at which a member counts as far behind: more than a minute of a busy cluster.
const LAG_ENTRIES_MAX: u64 = 20_000;
/// Age at which a ready run that no connected worker can take is reported.
const UNASSIGNABLE_RUN_WAIT_MS_MAX: i64 = 10 * 60_000;
/// Maximum number of alarms about sources of calendars, and about request keys. One cause can be behind all of a kind, and would leave no
/// room for other alarms.
const ALARMS_PER_KIND_MAX: usize = 20;
/// Kinds of alarms whose problems `schedcli check` finds by itself: their names up to a colon. It repeats all others.
pub(crate) const KINDS_FOUND_BY_CHECK: [&str; 7] =
    ["behind", "calendar", "clocks", "disk", "down", "waiting", "worker"];
const REQUEST_KEYS_ALARM: &str = "request_keys";
const REPLICAS_ALARM: &str = "replicas";
const NOTIFICATIONS_ALARM: &str = "notifications";
/// How long a notification that was given up is reported.
const UNDELIVERED_ALARM_DURATION: Duration = Duration::from_secs(3600);

/// A problem, as one look finds it.
#[derive(Debug)]
struct Problem {
    name: String,
    /// How long it must last before it is an alarm.
    patience: Duration,
    text: String,
    advice: &'static str,
}

impl Problem {
    fn new(name: impl Into<String>, patience: Duration, text: impl Into<String>, advice: &'static str) -> Self {
        Self {
            name: name.into(),
            patience,
            text: text.into(),
            advice,
        }
    }
}

/// Since when problems last, and since when those with an alarm are away.
#[derive(Default)]
struct AlarmDebouncer {
    lasting: BTreeMap<String, Instant>,
    away: BTreeMap<String, Instant>,
}

impl AlarmDebouncer {
    /// Returns the alarms to raise and those that are over. `known` are the names of the current ones.
    fn update(&mut self, found: &[Problem], known: &BTreeSet<String>, now: Instant) -> (Vec<Alarm>, Vec<String>) {
        let names: BTreeSet<&str> = found.iter().map(|problem| &*problem.name).collect();
        self.lasting.retain(|name, _| names.contains(&**name));
        self.away
            .retain(|name, _| !names.contains(&**name) && known.contains(name));
        let mut raised = Vec::new();
        for problem in found {
            let since = *self.lasting.entry(problem.name.clone()).or_insert(now);
            if !known.contains(&problem.name) && now.duration_since(since) >= problem.patience {
                raised.push(Alarm {
                    name: problem.name.clone(),
                    text: problem.text.clone(),
                    advice: problem.advice.to_owned(),
                    // `apply` sets the time.
                    since: Timestamp::EPOCH,
                });
            }
        }
        let gone = known.iter().filter(|name| !names.contains(&***name));
        let over = gone.filter(|name| {
            let since = *self.away.entry((*name).clone()).or_insert(now);
            now.duration_since(since) >= RESOLVE_DELAY
        });
        let over = over.cloned().collect();
        (raised, over)
    }
}

/// Raises and ends alarms until the term ends.
pub(super) async fn run_alarm_checks(shared: Arc<SharedNodeState>, term: Arc<LeaderTerm>) {
    let mut watch = AlarmDebouncer::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        let view = shared.replica.view();
        // A restored cluster sends no alarms before it is started.
        if state::read_counters_and_flags(&view).or_stop().restored_from.is_some() {
            continue;
        }
        let (node, leader) = (shared.clone(), term.clone());
        let looked = offload(move || {
            (
                find_current_problems(&node, &leader, &view).or_stop(),
                active_alarm_names(&view).or_stop(),
            )
        });
        // A panic is logged.
        let Ok((found, known)) = looked.await else { continue };
        let (mut raised, mut over) = watch.update(&found, &known, Instant::now());
        raised.truncate(ITEMS_PER_COMMAND_MAX);
        over.truncate(ITEMS_PER_COMMAND_MAX);
        if raised.is_empty() && over.is_empty() {
            continue;
        }
        for Alarm { name, text, advice, .. } in &raised {
            tracing::error!(name, text, advice, term = term.number, "alarm");
        }
        for name in &over {
            tracing::info!(name, term = term.number, "alarm is over");
        }
        if let Err(e) = propose_one(&shared, Command::Alarms { raised, over }).await {
            tracing::info!(error = %e, term = term.number, "alarms not recorded, retrying");
        }
    }
}

/// Returns the current alarms.
pub(crate) fn active_alarms(view: &impl View) -> Result<Vec<Alarm>, StorageFault> {
    let (from, to) = Key::alarms_range();
    let pairs = view.scan(
        Table::Notices,
        &from,
        &to,
        usize::try_from(ALARMS_MAX).unwrap_or(usize::MAX),
    )?;
    let decode = |(key, value): &(Vec<u8>, Vec<u8>)| decode_record(Table::Notices, key, Kind::Alarm, value);
    pairs.iter().map(decode).collect()
}

fn active_alarm_names(view: &impl View) -> Result<BTreeSet<String>, StorageFault> {
    Ok(active_alarms(view)?.into_iter().map(|alarm| alarm.name).collect())
}

fn find_current_problems(
    shared: &SharedNodeState,
    term: &LeaderTerm,
    view: &impl View,
) -> Result<Vec<Problem>, StorageFault> {
    let members = shared.replica.members();
    let mut found: Vec<Problem> = members.iter().filter_map(find_member_problem).collect();
    let name_of = |node: u64| {
        let member = members.iter().find(|member| member.node.0 == node);
        member.map_or_else(|| node.to_string(), member_display_name)
    };
    for node in term.voters_with_low_disk().iter() {
        let name = name_of(*node);
        let text = format!("the disk of node {name} has less free than its reserve");
        found.push(Problem::new(
            format!("disk:{name}"),
            SHORT_GRACE_PERIOD,
            text,
            "free disk space: a full disk stops the node",
        ));
    }
    for (node, fault) in term.faulty_workers().iter() {
        let text = format!("the worker of node {} takes no runs: {}", name_of(*node), fault.reason);
        let advice = "follow that advice, and restart the node";
        found.push(Problem::new(
            format!("worker:{}", name_of(*node)),
            SHORT_GRACE_PERIOD,
            text,
            advice,
        ));
    }
    if term.has_clock_skew() {
        let text = "no majority of the nodes' clocks agrees: no scheduled task starts";
        found.push(Problem::new(
            "clocks",
            SHORT_GRACE_PERIOD,
            text,
            "correct the wrong clocks (NTP); `schedcli check` names them",
        ));
    }
    found.extend(find_diverged_replicas(&collect_replica_hashes(term, view)?, name_of));
    found.extend(find_unassignable_run(term, view, shared.clock.now())?);
    found.extend(find_failing_calendar_sources(view)?);
    found.extend(find_request_key_shortages(view)?);
    if let Some((at, text)) = &*term.last_undelivered_notice()
        && at.elapsed() < UNDELIVERED_ALARM_DURATION
    {
        let text = format!("a notification was given up: {text}");
        let advice = "check its address, and whether the receiver accepts requests from the nodes";
        found.push(Problem::new(NOTIFICATIONS_ALARM, Duration::ZERO, text, advice));
    }
    Ok(found)
}

fn member_display_name(member: &Member) -> String {
    if member.name.is_empty() {
        member.node.to_string()
    } else {
        member.name.clone()
    }
}

/// Looks at a member as the leader sees it.
fn find_member_problem(member: &Member) -> Option<Problem> {
    let name = member_display_name(member);
    if member.reachable == Some(false) {
        let text = format!("node {name} at {} does not answer the leader", member.peer_address);
        let advice = "start it, or replace it: `schedcli cluster replace`";
        return Some(Problem::new(format!("down:{name}"), LONG_GRACE_PERIOD, text, advice));
    }
    if member.needs_snapshot {
        let text = format!("node {name} needs a snapshot of the state, and has not received it yet");
        return Some(Problem::new(
            format!("behind:{name}"),
            LONG_GRACE_PERIOD,
            text,
            SNAPSHOT_ADVICE,
        ));
    }
    let lag = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX)?;
    let text = format!("node {name} is {lag} log entries behind the leader");
    let advice = "check its disk, processor and network; the cluster tolerates fewer failures until it has caught up";
    Some(Problem::new(format!("behind:{name}"), SHORT_GRACE_PERIOD, text, advice))
}

/// What to do about a member that waits for a snapshot.
pub(crate) const SNAPSHOT_ADVICE: &str =
    "the leader sends it by itself; if that takes long, check the network and the node's disk, and see both logs";

/// Points at which replicas compare their hashes, by node id. Those of this node have the id 0.
fn collect_replica_hashes(
    term: &LeaderTerm,
    view: &impl View,
) -> Result<BTreeMap<u64, Vec<ComparePoint>>, StorageFault> {
    let own = state::read_counters_and_flags(view)?.compare.map(|point| ComparePoint {
        log_index: point.index,
        hash: point.hash,
    });
    let others = term.replicas();
    let mut all: BTreeMap<_, _> = others
        .iter()
        .map(|(node, replica)| (*node, replica.compare.clone()))
        .collect();
    all.insert(0, own.into());
    Ok(all)
}

/// Finds replicas whose hash at some log index is not that of most others.
fn find_diverged_replicas(
    replicas: &BTreeMap<u64, Vec<ComparePoint>>,
    name_of: impl Fn(u64) -> String,
) -> Option<Problem> {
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
    let names: Vec<String> = nodes
        .map(|node| {
            if *node == 0 {
                "the leader".to_owned()
            } else {
                name_of(*node)
            }
        })
        .collect();
    let text = format!("replicas differ at log entry {index}: {}", names.join(", "));
    let advice = "keep the data folders and report a bug; then replace the nodes that differ by new ones, so that no answer depends on who leads";
    Some(Problem::new(REPLICAS_ALARM, Duration::ZERO, text, advice))
}

/// Finds the oldest run that has waited for long, and that no connected worker can take, busy or not.
fn find_unassignable_run(term: &LeaderTerm, view: &impl View, now: Timestamp) -> Result<Option<Problem>, StorageFault> {
    if state::read_counters_and_flags(view)?.shutdown.is_some() {
        return Ok(None);
    }
    for ReadyPosition { due, run: id, .. } in state::oldest_ready_runs(view)? {
        let waited = now.millis_since(due);
        if waited > UNASSIGNABLE_RUN_WAIT_MS_MAX
            && let Some(run) = state::read_run(view, id)?
            && !term.registry.has_matching_worker(&WorkerRequirements::from_run(&run))
        {
            let text = format!(
                "run {id} has waited for {} for a worker{}, and none is connected",
                format_approx_duration(waited.unsigned_abs()),
                describe_worker_requirements(&run)
            );
            let advice = "start such a worker, or correct the task; `schedcli workers` shows those that there are";
            return Ok(Some(Problem::new("waiting", Duration::ZERO, text, advice)));
        }
    }
    Ok(None)
}

/// Finds namespaces that have used four fifths of their request keys.
fn find_request_key_shortages(view: &impl View) -> Result<Vec<Problem>, StorageFault> {
    let most = Config::read(view)?.request_keys_max();
    let mut nearly_full = state::request_key_counts(view)?;
    nearly_full.retain(|(_, keys)| *keys >= most - most / 5);
    let problem = |(namespace, keys): (String, u64)| {
        let text = format!(
            "namespace {namespace:?} has used {keys} of its {most} request keys; at the limit, calls with new keys are refused"
        );
        let advice = "raise the limit with `schedcli config set request_keys_max=N`";
        Problem::new(
            format!("{REQUEST_KEYS_ALARM}:{namespace}"),
            Duration::ZERO,
            text,
            advice,
        )
    };
    Ok(nearly_full.into_iter().take(ALARMS_PER_KIND_MAX).map(problem).collect())
}

/// Finds calendars that have not followed their sources for a while.
fn find_failing_calendar_sources(view: &impl View) -> Result<Vec<Problem>, StorageFault> {
    let mut failing = state::calendar_sources(view)?;
    failing.retain(|(.., status)| status.is_failing());
    // In the order in which they began to fail, so that a new one does not end the alarm of another.
    failing.sort_by_key(|(.., status)| status.read_at);
    let problem = |(namespace, name, status): (String, String, SourceStatus)| {
        Problem::new(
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
        let point = |(log_index, hash): &(u64, u64)| ComparePoint {
            log_index: *log_index,
            hash: *hash,
        };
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

    #[test]
    fn alarm_is_raised_and_resolved_only_after_its_delay() {
        let (mut watch, start) = (AlarmDebouncer::default(), Instant::now());
        let at = |s: u64| start + Duration::from_secs(s);
        let problem = || vec![Problem::new("down:n3", SHORT_GRACE_PERIOD, "t", "a")];
        let (none, known) = (BTreeSet::new(), BTreeSet::from(["down:n3".to_owned()]));
        assert!(watch.update(&problem(), &none, at(0)).0.is_empty());
        assert!(watch.update(&[], &none, at(30)).0.is_empty(), "it was a restart");
        assert!(watch.update(&problem(), &none, at(61)).0.is_empty());
        let (raised, over) = watch.update(&problem(), &none, at(121));
        assert_eq!((raised.len(), over.len()), (1, 0));
        assert!(watch.update(&problem(), &known, at(122)).0.is_empty(), "it is known");
        assert!(watch.update(&[], &known, at(130)).1.is_empty());
        assert!(watch.update(&problem(), &known, at(140)).1.is_empty());
        assert!(watch.update(&[], &known, at(150)).1.is_empty(), "the calm begins again");
        assert_eq!(watch.update(&[], &known, at(210)).1, ["down:n3"]);
    }
}
