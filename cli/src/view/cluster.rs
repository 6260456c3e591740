//! Formats the cluster's status, nodes, spool and check results.

use sched_core::ids::DEFAULT_NAMESPACE;
use sched_proto::show::{Instant, State};
use sched_proto::v1;

use super::time::{local_zone, localize_instants};
use super::{format_key_values, or_dash};
use crate::table::Table;

/// Formats the median and the 99th percentile of how late runs were. The precision is limited by
/// the histogram's buckets.
fn format_lateness(buckets: &[v1::LatenessBucket]) -> Option<String> {
    let all: u64 = buckets.iter().map(|bucket| bucket.runs).sum();
    let last_bound = buckets.iter().filter_map(|bucket| bucket.late_ms_max).max()?;
    let within = |share: u64| {
        let mut left = (all * share).div_ceil(100);
        let found = buckets.iter().find(|bucket| {
            left = left.saturating_sub(bucket.runs);
            left == 0
        });
        match found.and_then(|bucket| bucket.late_ms_max) {
            Some(ms) => format!("within {ms} ms"),
            None => format!("after more than {last_bound} ms"),
        }
    };
    let half = within(50);
    let most = within(99);
    (all > 0).then(|| format!("half {half}, 99 % {most}, of {all} runs by this leader"))
}

/// Shows the status of the cluster.
pub(crate) fn format_cluster_status(status: &v1::StatusReply) -> String {
    let name_of = |id: u64| {
        let node = status.nodes.iter().find(|node| node.id == id && !node.name.is_empty());
        node.map_or_else(|| id.to_string(), |node| node.name.clone())
    };
    let leader = status.leader.map_or_else(|| "none".to_owned(), name_of);
    let state = if status.confirmed {
        State(status.state()).to_string()
    } else {
        "NO QUORUM: only local tasks start".to_owned()
    };
    let format_counts = |counts: &[(u64, &str)]| {
        let counts: Vec<_> =
            counts.iter().map(|(number, what)| format!("{number} {what}")).collect();
        (!status.counts_hidden).then(|| counts.join(", "))
    };
    let mut rows = vec![
        ("state", Some(state)),
        ("message", Some(status.shutdown_message.clone())),
        ("cluster", Some(status.cluster.clone())),
        ("leader", Some(format!("{leader}, term {}", status.term))),
    ];
    for problem in &status.problems {
        let id = &problem.id;
        let text = localize_instants(&problem.sentence(), &local_zone());
        let label = if problem.step.is_some() { "APPROVAL" } else { "PROBLEM" };
        rows.push(match problem.namespace.as_str() {
            "" => ("ALARM", Some(text)),
            DEFAULT_NAMESPACE => (label, Some(format!("{text} ({id})"))),
            namespace => (label, Some(format!("{text} ({id} in {namespace})"))),
        });
    }
    rows.push((
        "PROBLEM",
        (status.problems_omitted > 0).then(|| format!("and {} more", status.problems_omitted)),
    ));
    rows.extend([
        (
            "tasks",
            format_counts(&[
                (status.tasks, "in all namespaces"),
                (status.waiting, "with a next run"),
                (status.spooled, "spooled"),
            ]),
        ),
        (
            "runs",
            format_counts(&[
                (status.ready, "ready"),
                (status.delayed, "waiting"),
                (status.running, "running"),
                (status.finished, "finished"),
                (status.failed, "failed or cancelled"),
                (status.lost, "lost"),
            ]),
        ),
        ("occurrences", format_counts(&[(status.missed, "missed"), (status.skipped, "skipped")])),
        ("lateness", format_lateness(&status.lateness).filter(|_| !status.counts_hidden)),
        ("workers", Some(format!("{}, {} slots", status.workers, status.slots))),
        ("time", Some(Instant::from(status.now_unix_ms).to_string())),
        (
            "answered by",
            Some(format!(
                "node {}, version {}, zone data {}",
                name_of(status.node),
                status.version,
                status.zone_data
            )),
        ),
    ]);
    format!("{}\n{}", format_key_values(&rows), format_node_table(&status.nodes))
}

/// Lists nodes.
pub(crate) fn format_node_table(nodes: &[v1::Node]) -> String {
    Table::format(
        ["NAME", "NODE", "ROLE", "CLIENTS AT", "PEERS AT", "REACHABLE", "LAG", "ZONE DATA"],
        nodes,
        |node| {
            [
                or_dash(Some(&node.name)),
                node.id.to_string(),
                State(node.role()).to_string(),
                or_dash(Some(&node.client_address)),
                or_dash(Some(&node.peer_address)),
                if node.reachable { "yes" } else { "NO" }.to_owned(),
                match node.lag_entries {
                    _ if node.needs_snapshot => "needs a snapshot".to_owned(),
                    lag => or_dash(lag),
                },
                or_dash(Some(&node.zone_data)),
            ]
        },
    )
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
    let mut text =
        format_key_values(&[("looked at", Some(format!("{}{incomplete}", check.summary)))]);
    if check.findings.is_empty() {
        text.push_str("nothing wrong found\n");
    }
    for finding in &check.findings {
        let severity = State(finding.severity_or_error()).to_string().to_uppercase();
        text.push('\n');
        text.push_str(&format_key_values(&[(
            severity.as_str(),
            Some(format!("{}: {}", finding.area, finding.text)),
        )]));
        text.push_str(&format_key_values(&[("  do", Some(finding.advice.clone()))]));
    }
    text
}
