//! Checks for lost acknowledgements, unknown tasks and replicas that differ.

use std::collections::{BTreeMap, BTreeSet};

use super::accepted_id_and_time;
use super::history::{Answer, History, Replica, StoredRun, StoredTask};
use super::report::{Report, ViolationClass};

/// Maximum number of differences reported per replica; a wrong replica differs in everything.
const DIFFERENCES_MAX: usize = 20;

pub(super) fn check(history: &History, report: &mut Report) {
    for replica in &history.replicas {
        check_acknowledged_calls(history, replica, report);
    }
    for other in history.replicas.iter().skip(1) {
        compare(history, &history.replicas[0], other, report);
    }
}

/// Checks that every acknowledged call had its effect and that every task was submitted.
fn check_acknowledged_calls(history: &History, replica: &Replica, report: &mut Report) {
    let mut by_key: BTreeMap<&str, Vec<&StoredTask>> = BTreeMap::new();
    for task in &replica.tasks {
        by_key.entry(&task.key).or_default().push(task);
    }
    let place = |key: &str| format!("{key} on {}", replica.node);
    for asked in &history.tasks {
        let found = by_key.remove(asked.key.as_str()).unwrap_or_default();
        let allowed = match asked.answer {
            Answer::Refused { .. } => 0,
            Answer::Accepted { .. } | Answer::Unknown => 1,
        };
        if found.len() > allowed {
            let ids: Vec<u64> = found.iter().map(|task| task.id).collect();
            let detail = format!(
                "found tasks {ids:?}; it was submitted once and answered {:?}",
                asked.answer
            );
            report.add_violation(ViolationClass::Orphan, place(&asked.key), detail);
        }
        let Some((id, _)) = accepted_id_and_time(&asked.answer) else {
            continue;
        };
        let Some(task) = found.iter().find(|task| task.id == id) else {
            let ids: Vec<u64> = found.iter().map(|task| task.id).collect();
            let detail = format!("accepted as task {id}; found under its key: {ids:?}");
            report.add_violation(ViolationClass::LostAcknowledgement, place(&asked.key), detail);
            continue;
        };
        let dequeued =
            asked.dequeued.as_ref().and_then(|asked| accepted_id_and_time(&asked.answer));
        if dequeued.is_some() && task.state != "TERMINATED" {
            let detail = format!("its dequeue was acknowledged, but it is {}", task.state);
            report.add_violation(ViolationClass::LostAcknowledgement, place(&asked.key), detail);
        }
        let triggered = asked
            .triggers
            .iter()
            .filter(|asked| accepted_id_and_time(&asked.answer).is_some())
            .count();
        let manual = task.runs.iter().filter(|run| run.manual).count();
        if manual < triggered {
            let detail = format!(
                "{triggered} triggers were acknowledged, but there are {manual} triggered runs"
            );
            report.add_violation(ViolationClass::LostAcknowledgement, place(&asked.key), detail);
        }
    }
    for task in by_key.into_values().flatten() {
        report.add_violation(
            ViolationClass::Orphan,
            place(&task.key),
            format!("task {} was never submitted", task.id),
        );
    }
}

/// Compares two replicas: completely at the same log index, else only what has ended.
fn compare(history: &History, one: &Replica, other: &Replica, report: &mut Report) {
    let same = one.applied.is_some() && one.applied == other.applied;
    let mut differences = Vec::new();
    if same && one.state_hash != other.state_hash {
        differences.push(format!(
            "hash at index {:?}: {:?} and {:?}",
            one.applied, one.state_hash, other.state_hash
        ));
    }
    let left: BTreeMap<u64, &StoredTask> = one.tasks.iter().map(|task| (task.id, task)).collect();
    let right: BTreeMap<u64, &StoredTask> =
        other.tasks.iter().map(|task| (task.id, task)).collect();
    // A replica read this much later has everything that the other one has.
    let apart = one.read_at_ms - other.read_at_ms;
    let slack = if same { i64::MIN } else { history.bounds.heal_ms_max };
    let pair =
        ReplicaComparison { exact: same, left_later: apart >= slack, right_later: -apart >= slack };
    let both_know = one.read_at_ms.min(other.read_at_ms).saturating_sub(history.bounds.heal_ms_max);
    // Tasks acknowledged before both replicas were read.
    let known: BTreeSet<u64> = history
        .tasks
        .iter()
        .filter_map(|task| accepted_id_and_time(&task.answer))
        .filter(|(_, at)| *at <= both_know)
        .map(|(id, _)| id)
        .collect();
    for id in left.keys().chain(right.keys().filter(|id| !left.contains_key(id))) {
        match (left.get(id), right.get(id)) {
            (Some(a), Some(b)) => pair.compare_tasks(a, b, both_know, &mut differences),
            (Some(_), None) if same || known.contains(id) => {
                differences.push(format!("task {id} is only on {}", one.node));
            }
            (None, Some(_)) if same || known.contains(id) => {
                differences.push(format!("task {id} is only on {}", other.node));
            }
            _ => {}
        }
    }
    let subject = format!("{} and {}", one.node, other.node);
    let more = differences.len().saturating_sub(DIFFERENCES_MAX);
    for difference in differences.into_iter().take(DIFFERENCES_MAX) {
        report.add_violation(ViolationClass::ReplicasDiffer, &subject, difference);
    }
    if more > 0 {
        report.add_violation(
            ViolationClass::ReplicasDiffer,
            &subject,
            format!("and {more} more differences"),
        );
    }
}

/// How to compare two replicas.
struct ReplicaComparison {
    /// Both are at the same log index.
    exact: bool,
    left_later: bool,
    right_later: bool,
}

impl ReplicaComparison {
    fn compare_tasks(
        &self,
        a: &StoredTask,
        b: &StoredTask,
        both_know: i64,
        differences: &mut Vec<String>,
    ) {
        let id = a.id;
        if a.key != b.key {
            differences.push(format!("task {id} is {:?} and {:?}", a.key, b.key));
        }
        if self.states_conflict(&a.state, &b.state, &["FINISHED", "FAILED", "TERMINATED"]) {
            differences.push(format!("task {id} is {} and {}", a.state, b.state));
        }
        if self.exact && a.ledger != b.ledger {
            differences.push(format!("ledger of task {id}: {:?} and {:?}", a.ledger, b.ledger));
        }
        let left: BTreeMap<&str, &StoredRun> =
            a.runs.iter().map(|run| (run.run.as_str(), run)).collect();
        let right: BTreeMap<&str, &StoredRun> =
            b.runs.iter().map(|run| (run.run.as_str(), run)).collect();
        for name in left.keys().chain(right.keys().filter(|name| !left.contains_key(*name))) {
            match (left.get(name), right.get(name)) {
                (Some(a), Some(b)) => self.compare_runs(a, b, differences),
                (Some(only), None) | (None, Some(only))
                    if self.exact || only.scheduled_at_ms <= both_know =>
                {
                    differences.push(format!("run {name} is {} on one of them only", only.state));
                }
                _ => {}
            }
        }
    }

    fn compare_runs(&self, a: &StoredRun, b: &StoredRun, differences: &mut Vec<String>) {
        let name = &a.run;
        let terminal = ["FINISHED", "FAILED", "TERMINATED"];
        if self.states_conflict(&a.state, &b.state, &terminal) {
            differences.push(format!("run {name} is {} and {}", a.state, b.state));
        }
        if a.scheduled_at_ms != b.scheduled_at_ms || a.manual != b.manual {
            differences.push(format!(
                "run {name} is for {} and for {}",
                a.scheduled_at_ms, b.scheduled_at_ms
            ));
        }
        let ended = a.state == b.state && terminal.contains(&a.state.as_str());
        let same =
            a.attempts == b.attempts && a.success_token == b.success_token && a.losses == b.losses;
        if (self.exact && a != b && a.state == b.state) || (ended && !same) {
            differences.push(format!("run {name}: {a:?} and {b:?}"));
        }
    }

    /// Returns whether two states contradict each other. A state read later may have become
    /// terminal; terminal states do not change.
    fn states_conflict(&self, a: &str, b: &str, terminal: &[&str]) -> bool {
        if a == b {
            return false;
        }
        match (terminal.contains(&a), terminal.contains(&b)) {
            (true, true) => true,
            (true, false) => self.right_later,
            (false, true) => self.left_later,
            (false, false) => self.exact,
        }
    }
}
