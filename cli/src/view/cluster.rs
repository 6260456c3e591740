//! Formats the cluster's status, nodes, spool and check results.

use sched_core::ids::DEFAULT_NAMESPACE;
use sched_proto::show::{Instant, State};
use sched_proto::v1;

use super::time::{local_zone, localize_instants};
use super::{format_key_values, or_dash};
use crate::table::Table;

/// A key and its value, for [`format_key_values`].
type Row = (&'static str, Option<String>);

/// If more problems than this have one cause, they share a row.
const SIMILAR_ROWS_MAX: usize = 3;

/// Missed starts that are further apart than this belong to different outages.
const OUTAGE_DISTANCE_MS: i64 = 15 * 60_000;

/// The id of the alarm about a machine that does not report, without the machine's name.
const ABSENT_MACHINE_PREFIX: &str = "cluster:machine:";

/// Shows the status of the cluster.
pub(crate) fn format_cluster_status(status: &v1::StatusReply) -> String {
    let state = if status.confirmed {
        State(status.state()).to_string()
    } else {
        "NO QUORUM: only local tasks start".to_owned()
    };
    let leader = match status.leader {
        Some(id) => node_name(&status.nodes, id),
        None => "none".to_owned(),
    };
    let mut rows = vec![
        ("state", Some(state)),
        ("message", Some(status.shutdown_message.clone())),
        ("cluster", Some(status.cluster.clone())),
        ("leader", Some(format!("{leader}, term {}", status.term))),
    ];

    rows.extend(problem_rows(&status.problems));
    if status.problems_omitted > 0 {
        rows.push(("PROBLEM", Some(format!("and {} more", status.problems_omitted))));
    }
    if !status.counts_hidden {
        rows.extend(count_rows(status));
    }

    let node = node_name(&status.nodes, status.node);
    let answered_by =
        format!("node {node}, version {}, zone data {}", status.version, status.zone_data);
    rows.extend([
        ("workers", Some(format!("{}, {} slots", status.workers, status.slots))),
        ("time", Some(Instant::from(status.now_unix_ms).to_string())),
        ("answered by", Some(answered_by)),
    ]);

    format!("{}\n{}", format_key_values(&rows), format_node_table(&status.nodes))
}

/// Returns the name of a node, or its id if it has no known name.
fn node_name(nodes: &[v1::Node], id: u64) -> String {
    match nodes.iter().find(|node| node.id == id && !node.name.is_empty()) {
        Some(node) => node.name.clone(),
        None => id.to_string(),
    }
}

/// Returns the status rows of the open problems. The many that one outage leaves share a row.
fn problem_rows(problems: &[v1::Problem]) -> Vec<Row> {
    let mut absent_machines = Vec::new();
    let mut gaps = Vec::new();
    let mut rows = Vec::new();
    for problem in problems {
        if problem.id.starts_with(ABSENT_MACHINE_PREFIX) {
            absent_machines.push(problem);
        } else if problem.first_missed_unix_ms.is_some() {
            gaps.push(problem);
        } else {
            rows.push(problem_row(problem));
        }
    }

    rows.splice(..0, fold_rows(&absent_machines, absent_machines_row));
    for outage in group_by_outage(gaps) {
        rows.extend(fold_rows(&outage, outage_row));
    }
    rows
}

fn fold_rows(problems: &[&v1::Problem], shared_row: fn(&[&v1::Problem]) -> Row) -> Vec<Row> {
    if problems.len() > SIMILAR_ROWS_MAX {
        return vec![shared_row(problems)];
    }
    problems.iter().map(|problem| problem_row(problem)).collect()
}

fn absent_machines_row(alarms: &[&v1::Problem]) -> Row {
    let names: Vec<&str> =
        alarms.iter().filter_map(|alarm| alarm.id.strip_prefix(ABSENT_MACHINE_PREFIX)).collect();
    ("ALARM", Some(format!("{} machines do not report: {}", names.len(), names.join(", "))))
}

/// Groups the problems about missed starts whose times overlap, or nearly so.
fn group_by_outage(mut gaps: Vec<&v1::Problem>) -> Vec<Vec<&v1::Problem>> {
    gaps.sort_by_key(|gap| gap.first_missed_unix_ms);

    let mut outages: Vec<Vec<&v1::Problem>> = Vec::new();
    let mut reach_ms = i64::MIN;
    for gap in gaps {
        match outages.last_mut() {
            Some(outage) if gap.first_missed_unix_ms() <= reach_ms => outage.push(gap),
            _ => outages.push(vec![gap]),
        }
        reach_ms = reach_ms.max(gap.last_missed_unix_ms().saturating_add(OUTAGE_DISTANCE_MS));
    }
    outages
}

/// Returns one row for the gaps of an outage, with the one command that makes up for all of them.
fn outage_row(gaps: &[&v1::Problem]) -> Row {
    let first = gaps.iter().map(|gap| gap.first_missed_unix_ms()).min().unwrap_or_default();
    let last = gaps.iter().map(|gap| gap.last_missed_unix_ms()).max().unwrap_or_default();
    let names: Vec<&str> = gaps.iter().map(|gap| gap.name.as_str()).collect();
    let ids: Vec<String> = gaps.iter().map(|gap| gap.task().to_string()).collect();

    let text = format!(
        "{} tasks have missed starts: {}; catch up with `schedcli backfill {} --from {} --to {}`",
        gaps.len(),
        names.join(", "),
        ids.join(" "),
        Instant::from(first),
        Instant::from(last),
    );
    ("PROBLEM", Some(text))
}

/// Returns the status row of an open problem. A problem without a namespace concerns the cluster
/// itself, and is called an alarm. A problem with a step is a question that waits for an answer.
fn problem_row(problem: &v1::Problem) -> Row {
    let id = &problem.id;
    let text = localize_instants(&problem.sentence(), &local_zone());
    let label = if problem.step.is_some() { "APPROVAL" } else { "PROBLEM" };

    match problem.namespace.as_str() {
        "" => ("ALARM", Some(text)),
        DEFAULT_NAMESPACE => (label, Some(format!("{text} ({id})"))),
        namespace => (label, Some(format!("{text} ({id} in {namespace})"))),
    }
}

/// Returns the status rows that count tasks, runs and occurrences.
fn count_rows(status: &v1::StatusReply) -> [Row; 4] {
    let tasks = format!(
        "{} in all namespaces, {} with a next run, {} spooled",
        status.tasks, status.waiting, status.spooled
    );
    let runs = format!(
        "{} ready, {} waiting, {} running, {} finished, {} failed or cancelled, {} lost",
        status.ready, status.delayed, status.running, status.finished, status.failed, status.lost
    );
    let occurrences = format!("{} missed, {} skipped", status.missed, status.skipped);

    [
        ("tasks", Some(tasks)),
        ("runs", Some(runs)),
        ("occurrences", Some(occurrences)),
        ("lateness", format_lateness(&status.lateness)),
    ]
}

/// Formats the median and the 99th percentile of how late runs were. The precision is limited by
/// the histogram's buckets.
fn format_lateness(buckets: &[v1::LatenessBucket]) -> Option<String> {
    let runs: u64 = buckets.iter().map(|bucket| bucket.runs).sum();
    if runs == 0 {
        return None;
    }
    let last_bound = buckets.iter().filter_map(|bucket| bucket.late_ms_max).max()?;

    let format_percentile = |percent: u64| {
        let rank = (runs * percent).div_ceil(100);
        match find_bucket(buckets, rank).and_then(|bucket| bucket.late_ms_max) {
            Some(ms) => format!("within {ms} ms"),
            None => format!("after more than {last_bound} ms"),
        }
    };
    let median = format_percentile(50);
    let p99 = format_percentile(99);
    Some(format!("half {median}, 99 % {p99}, of {runs} runs by this leader"))
}

/// Returns the bucket that holds the run at position `rank`, counted from 1.
fn find_bucket(buckets: &[v1::LatenessBucket], rank: u64) -> Option<&v1::LatenessBucket> {
    let mut runs_so_far = 0;
    for bucket in buckets {
        runs_so_far += bucket.runs;
        if runs_so_far >= rank {
            return Some(bucket);
        }
    }
    None
}

/// Lists nodes.
pub(crate) fn format_node_table(nodes: &[v1::Node]) -> String {
    let header =
        ["NAME", "NODE", "ROLE", "CLIENTS AT", "PEERS AT", "REACHABLE", "LAG", "ZONE DATA"];
    Table::format(header, nodes, |node| {
        let reachable = if node.reachable { "yes" } else { "NO" };
        let lag = if node.needs_snapshot {
            "needs a snapshot".to_owned()
        } else {
            or_dash(node.lag_entries)
        };

        [
            or_dash(Some(&node.name)),
            node.id.to_string(),
            State(node.role()).to_string(),
            or_dash(Some(&node.client_address)),
            or_dash(Some(&node.peer_address)),
            reachable.to_owned(),
            lag,
            or_dash(Some(&node.zone_data)),
        ]
    })
}

/// Formats the operations that wait in the spool as a table.
pub(crate) fn format_spool_table(ops: &[v1::SpoolOp]) -> String {
    Table::format(["SEQ", "OPERATION", "TASK", "NAME", "ACCEPTED"], ops, |op| {
        [
            op.seq.to_string(),
            op.kind.clone(),
            op.task.to_string(),
            or_dash(op.task_name.as_deref()),
            Instant::from(op.accepted_at_unix_ms).to_string(),
        ]
    })
}

/// Shows the findings of a check.
pub(crate) fn format_check_result(check: &v1::CheckReply) -> String {
    let incomplete =
        if check.complete { "" } else { "; a bound was met, not everything was looked at" };
    let summary = format!("{}{incomplete}", check.summary);
    let mut text = format_key_values(&[("looked at", Some(summary))]);

    if check.findings.is_empty() {
        text.push_str("nothing wrong found\n");
    }
    for finding in &check.findings {
        let severity = State(finding.severity_or_error()).to_string().to_uppercase();
        let description = format!("{}: {}", finding.area, finding.text);

        text.push('\n');
        text.push_str(&format_key_values(&[(severity.as_str(), Some(description))]));
        text.push_str(&format_key_values(&[("  do", Some(finding.advice.clone()))]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_of_one_outage_share_a_row_and_a_command() {
        let gap = |task: u64, minute: i64| v1::Problem {
            name: format!("job{task}"),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            task: Some(task),
            first_missed_unix_ms: Some(minute * 60_000),
            last_missed_unix_ms: Some((minute + 2) * 60_000),
            ..Default::default()
        };
        let absent =
            |name| v1::Problem { id: format!("cluster:machine:{name}"), ..Default::default() };

        let mut problems = vec![gap(1, 5), gap(2, 0), gap(3, 600), gap(4, 1), gap(5, 7)];
        problems.extend(["a", "b", "c", "d"].map(absent));

        let rows: Vec<String> =
            problem_rows(&problems).into_iter().filter_map(|row| row.1).collect();
        assert_eq!(rows.len(), 3, "{rows:?}");
        assert_eq!(rows[0], "4 machines do not report: a, b, c, d");
        let command =
            "backfill 2 4 1 5 --from 1970-01-01T00:00:00.000Z --to 1970-01-01T00:09:00.000Z";
        assert!(rows[1].contains(command), "{rows:?}");
        assert!(rows[2].starts_with("job3"), "{rows:?}");
    }
}
