//! Time of the last success of tasks with the label `monitor`.
//!
//! The value of the label is the longest acceptable time since the last success, for example `monitor=26h` for a daily backup. One alert then
//! covers all of these tasks. Other tasks have no series of their own, because a page with a million of them would be useless.

use super::{Labels, MetricsPage};
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state::{self, END_KEY};
use sched_core::StorageFault;
use sched_core::ids::TaskId;
use sched_core::schedule::parse_duration;
use sched_core::tables::{Key, Table, View, decode_label};
use sched_core::task::TaskState;

/// The label.
const MONITOR_LABEL: &str = "monitor";
/// Maximum number of tasks on the page. Each costs two reads.
const TASKS_MAX: usize = 500;

/// Adds the metrics of monitored tasks.
pub(super) fn add_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let view = shared.replica.view();
    let mut found = find_monitored_tasks(&view, TASKS_MAX + 1).or_stop();
    let is_cut = found.len() > TASKS_MAX;
    found.truncate(TASKS_MAX);
    let (mut successes, mut limits) = (Vec::new(), Vec::new());
    for (id, value) in found {
        let Some((labels, succeeded_at_ms)) = last_success(&view, id).or_stop() else {
            continue;
        };
        if let Ok(limit_ms) = parse_duration(&value) {
            limits.push((labels.clone(), limit_ms as f64 / 1000.0));
        }
        successes.push((labels, succeeded_at_ms as f64 / 1000.0));
    }
    let help = "When a task with the label monitor last finished with success, or was created if it never has";
    page.add_labeled_gauges("task_last_success_timestamp_seconds", help, successes);
    let help = "Longest acceptable time since the last success of a task, from its label monitor";
    page.add_labeled_gauges("task_success_expected_seconds", help, limits);
    page.add_bool_gauge(
        "monitored_tasks_cut",
        "1 if more tasks have the label monitor than this page shows",
        is_cut,
    );
}

/// Returns tasks with the label and its value, in the order of their namespaces.
fn find_monitored_tasks(view: &impl View, limit: usize) -> Result<Vec<(TaskId, String)>, StorageFault> {
    let (mut found, mut from) = (Vec::new(), Vec::<u8>::new());
    // Keys begin with the namespace, so the label is looked up in one after the other.
    while found.len() < limit
        && let Some((key, _)) = view.scan(Table::Labels, &from, &END_KEY, 1)?.pop()
    {
        let (namespace, ..) = decode_label(&key).ok_or_else(bad_label_key)?;
        let (first, end) = Key::label_range(namespace, MONITOR_LABEL);
        for (key, _) in view.scan(Table::Labels, &first, &end, limit - found.len())? {
            let (_, _, value, task) = decode_label(&key).ok_or_else(bad_label_key)?;
            found.push((task, value.to_owned()));
        }
        from = Key::namespace_labels_end(namespace);
    }
    Ok(found)
}

fn bad_label_key() -> StorageFault {
    StorageFault::Inconsistent("key of a label".into())
}

/// Returns the labels of a task's series and its last success, or `None` if it will not run again.
fn last_success(view: &impl View, id: TaskId) -> Result<Option<(Labels, i64)>, StorageFault> {
    let (Some(status), Some(task)) = (state::read_task_status(view, id)?, state::task(view, id)?) else {
        return Ok(None);
    };
    if matches!(status.state, TaskState::Finished | TaskState::Terminated) {
        return Ok(None);
    }
    let labels = vec![
        ("namespace", task.spec.namespace),
        ("task", task.spec.name.unwrap_or_else(|| id.to_string())),
    ];
    let at = status.recent.finished_at.unwrap_or(task.created_at);
    Ok(Some((labels, at.as_millis())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestState, submit_command};
    use sched_core::schedule::Schedule;
    use sched_core::task::{EncodedAction, NextRun, Policy, TaskSpec};

    #[test]
    fn tasks_are_found_by_their_label_in_all_namespaces() {
        let mut state = TestState::default();
        let tasks = [
            ("a", "app", "x"),
            ("a", "monitor", "26h"),
            ("a", "monitoring", "1h"),
            ("b", "zone", "x"),
            ("c", "monitor", "yes"),
            ("c", "monitor", "1d"),
        ];
        for (namespace, label, value) in tasks {
            let spec = TaskSpec {
                namespace: namespace.to_owned(),
                labels: [(label.to_owned(), value.to_owned())].into(),
                ..TaskSpec::new(Schedule::Manual, EncodedAction::default())
            };
            state.apply(5000, submit_command(spec, Policy::default(), NextRun::Never));
        }
        let found = |limit| find_monitored_tasks(&state.tables, limit).unwrap();
        let expected = [(2, "26h"), (6, "1d"), (5, "yes")].map(|(id, value)| (TaskId(id), value.to_owned()));
        assert_eq!(found(10), expected);
        assert_eq!(found(2), expected[..2]);
        let (labels, at_ms) = last_success(&state.tables, TaskId(2)).unwrap().unwrap();
        assert_eq!(labels, [("namespace", "a".to_owned()), ("task", "2".to_owned())]);
        assert_eq!(at_ms, 5000, "it has never succeeded, so its creation counts");
    }
}
