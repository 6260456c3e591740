//! Rejects histories that prove nothing: faults that did not take place, or missing data.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{FORMAT_VERSION, Fault, History, Reply};
use super::report::Report;
use super::timeline::Timeline;

pub(super) fn check(history: &History, timeline: &Timeline, report: &mut Report) {
    if history.format != FORMAT_VERSION {
        report.reject(format!("format is {}, this checker reads {FORMAT_VERSION}", history.format));
    }
    if !history.tasks.iter().any(|task| super::accepted_id_and_time(&task.answer).is_some()) {
        report.reject("no task was accepted: there is nothing to check");
    }
    check_unique_keys(history, report);
    for fault in &history.faults {
        check_fault_evidence(history, fault, report);
    }
    for kind in &history.intended {
        if !history.faults.iter().any(|fault| fault.kind == *kind) {
            report.reject(format!("{kind:?} was intended but not injected"));
        }
    }
    check_replica_reads(history, timeline, report);
    check_process_times(history, report);
    check_call_times(history, report);
}

fn check_unique_keys(history: &History, report: &mut Report) {
    let mut seen = BTreeSet::new();
    for task in &history.tasks {
        if !seen.insert(&task.key) {
            report.reject(format!("two tasks have the key {:?}", task.key));
        }
    }
}

/// A fault needs evidence from outside while it lasted, and a cluster that had work to do.
fn check_fault_evidence(history: &History, fault: &Fault, report: &mut Report) {
    let Some(healed) = fault.healed_at_ms else {
        report.reject(format!("{fault} was never healed"));
        return;
    };
    if healed < fault.applied_at_ms
        || healed > history.ended_at_ms
        || fault.applied_at_ms < history.started_at_ms
    {
        report.reject(format!("{fault}, healed at {healed}, is not within the history"));
        return;
    }
    let seen = fault.evidence.iter().any(|evidence| {
        fault.kind.evidence_kinds().contains(&evidence.kind)
            && (fault.applied_at_ms..=healed).contains(&evidence.at_ms)
    });
    if !seen {
        report.reject(format!(
            "{fault} has no evidence of {:?} between its beginning and its heal: {:?}",
            fault.kind.evidence_kinds(),
            fault.evidence
        ));
    }
    let until = healed.saturating_add(history.bounds.heal_ms_max);
    let at_work = |at: i64| (fault.applied_at_ms..=until).contains(&at);
    let busy = history.processes.iter().any(|process| {
        at_work(process.started_at_ms)
            || process.started_at_ms < fault.applied_at_ms
                && process.ended_at_ms.is_none_or(|ended| ended >= fault.applied_at_ms)
    });
    if !busy && !history.tasks.iter().any(|task| at_work(task.asked_at_ms)) {
        report.reject(format!("nothing ran and nothing was submitted during {fault}"));
    }
}

fn check_replica_reads(history: &History, timeline: &Timeline, report: &mut Report) {
    if history.nodes.is_empty() {
        report.reject("no nodes are listed");
    }
    let mut read: BTreeMap<&str, u32> = BTreeMap::new();
    for replica in &history.replicas {
        *read.entry(&replica.node).or_default() += 1;
        if replica.read_at_ms > history.ended_at_ms {
            report.reject(format!("{} was read after the end of the history", replica.node));
        }
        let settled =
            timeline.last_heal().map(|healed| healed.saturating_add(history.bounds.heal_ms_max));
        if settled.is_some_and(|settled| replica.read_at_ms < settled) {
            report.reject(format!(
                "{} was read at {}, before {} ms had passed since the last heal",
                replica.node, replica.read_at_ms, history.bounds.heal_ms_max
            ));
        }
    }
    for node in &history.nodes {
        match read.remove(node.as_str()) {
            Some(1) => {}
            Some(times) => report.reject(format!("{node} was read {times} times")),
            None => report.reject(format!("{node} was not read")),
        }
    }
    for node in read.keys() {
        report.reject(format!("{node} was read but is not listed"));
    }
}

fn check_process_times(history: &History, report: &mut Report) {
    let within = history.started_at_ms..=history.ended_at_ms;
    for process in &history.processes {
        let ends = process.ended_at_ms;
        if !within.contains(&process.started_at_ms)
            || ends
                .is_some_and(|ended| ended < process.started_at_ms || ended > history.ended_at_ms)
        {
            report.reject(format!(
                "invalid times for {} {}: {} to {ends:?}",
                process.run, process.token, process.started_at_ms
            ));
        }
    }
}

fn check_call_times(history: &History, report: &mut Report) {
    let mut last: BTreeMap<(u32, &str), i64> = BTreeMap::new();
    let mut operations: Vec<_> = history.operations.iter().collect();
    operations.sort_by_key(|operation| operation.called_at_us);
    for operation in operations {
        let free_from = last.entry((operation.client, &operation.key)).or_insert(i64::MIN);
        if operation.called_at_us < *free_from {
            report.reject(format!("client {} made two calls at once", operation.client));
        }
        match operation.answered_at_us {
            Some(answered) if answered < operation.called_at_us => {
                report.reject(format!(
                    "a call of client {} was answered before it was made",
                    operation.client
                ));
            }
            Some(answered) => *free_from = answered,
            // The client timed out and continued; the call may still take effect.
            None if operation.reply != Reply::Unknown => {
                report.reject(format!(
                    "a call of client {} has an answer that never came",
                    operation.client
                ));
            }
            None => {}
        }
    }
}
