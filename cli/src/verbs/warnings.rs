//! Warnings about tasks that are accepted, but will not do what their owner expects.

use super::CommandContext;
use crate::output;
use crate::view::time::format_in_zone;
use sched_client::zones::SystemZones;
use sched_client::{Submission, v1};
use sched_core::ids::TaskRef;
use sched_core::schedule::{Schedule, describe_skipped_months};
use sched_core::session::{NODE_QUEUE, serves_queue};
use sched_core::task::{Placement, TaskSpec};
use sched_core::{TaskId, Timestamp};
use sched_document::view::{AppliedTaskView, ChangedTaskView, TaskView};
use sched_proto::action::{CONTAINER_QUEUE, KUBERNETES_QUEUE};
use std::collections::{BTreeMap, BTreeSet};

/// Tasks of a file that are read again because they have calendars or needs. Each is a call.
const CALENDAR_LOOKUPS_MAX: usize = 100;
/// Warnings of the node that are printed. Each task of a large file can have one.
const NODE_WARNINGS_PRINTED_MAX: usize = 20;
/// Tasks that one warning names.
const NAMES_PER_WARNING_MAX: usize = 3;

/// Makes checks and prints their warnings, if the output is for people.
pub(super) async fn print(cluster: &CommandContext, checks: impl Future<Output = Vec<String>>) {
    if cluster.global.output.is_human_readable() {
        for warning in checks.await {
            output::print_message(&format!("schedcli: warning: {warning}"));
        }
    }
}

/// Prints the node's warnings about tasks, if the output is for people.
pub(super) fn print_from_node<'a>(cluster: &CommandContext, tasks: impl IntoIterator<Item = &'a ChangedTaskView>) {
    if !cluster.global.output.is_human_readable() {
        return;
    }
    let mut warnings = tasks.into_iter().flat_map(|task| {
        let name = task.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
        task.warnings.iter().map(move |warning| format!("{name}{warning}"))
    });
    for warning in warnings.by_ref().take(NODE_WARNINGS_PRINTED_MAX) {
        output::print_message(&format!("schedcli: warning: {warning}"));
    }
    let more = warnings.count();
    if more > 0 {
        output::print_message(&format!("schedcli: {more} more warnings; -o json has all of them"));
    }
}

/// Checks a task that was just accepted. A check that cannot be made gives no warning.
pub(super) async fn check_task(cluster: &CommandContext, id: u64, spec: &TaskSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if !spec.bounds.calendars.is_empty() {
        warnings.extend(check_next_run_blocked_by_calendar(cluster, id, spec).await);
    }
    warnings.extend(check_specs(cluster, std::iter::once(spec)).await);
    warnings
}

/// Checks definitions alone: for skipped months, and for missing workers.
pub(super) async fn check_specs<'a>(
    cluster: &CommandContext,
    specs: impl Iterator<Item = &'a TaskSpec> + Clone,
) -> Vec<String> {
    let mut warnings = check_skipped_months(specs.clone());
    warnings.extend(check_missing_workers(cluster, specs).await);
    warnings
}

/// Warns of tasks that skip months or years that do not have their day, in one line for all tasks that skip the same.
fn check_skipped_months<'a>(specs: impl Iterator<Item = &'a TaskSpec>) -> Vec<String> {
    let zones = SystemZones::open();
    let mut skipping: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for spec in specs {
        let name = spec.name.as_deref();
        if let Some(what) = describe_skipped_months(&spec.schedule, name.unwrap_or_default(), &zones) {
            let last_day = match spec.schedule {
                Schedule::Cron { .. } => "L",
                _ => "BYMONTHDAY=-1",
            };
            let warning = format!("{what}; {last_day} stands for the last day of a month");
            skipping.entry(warning).or_default().extend(name);
        }
    }
    let line = |(warning, names): (String, Vec<&str>)| match names.len() {
        0 => warning,
        1..=NAMES_PER_WARNING_MAX => format!("{}: {warning}", names.join(", ")),
        all => {
            format!("{} and {} more: {warning}", names[..NAMES_PER_WARNING_MAX].join(", "), all - NAMES_PER_WARNING_MAX)
        }
    };
    skipping.into_iter().map(line).collect()
}

/// Warns that a calendar closes the next occurrence.
async fn check_next_run_blocked_by_calendar(cluster: &CommandContext, id: u64, spec: &TaskSpec) -> Option<String> {
    let task = cluster.client.task(&TaskRef::Id(TaskId(id))).await.ok()?.task?;
    let calendar = task.closed_by.as_ref()?;
    let zone = spec.time_zone().unwrap_or_default();
    let clock = |ms: i64| format_in_zone(Timestamp::from_millis(ms), zone);
    let Some(v1::next_run::Next::AtUnixMs(next)) = task.next_run?.next else {
        return None;
    };
    let open = match task.next_open_unix_ms {
        Some(open) => format!("the next run is on {}", clock(open)),
        None => "there is no later run".to_owned(),
    };
    Some(format!(
        "{} is closed by calendar {calendar:?}; {open}. --on-closed before or after moves such a run",
        clock(next)
    ))
}

/// A task's requirements for a worker.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WorkerRequirements {
    queue: Option<String>,
    labels: Vec<String>,
}

impl WorkerRequirements {
    fn from_spec(spec: &TaskSpec) -> Self {
        let required = spec.policy.pairs().filter(|(name, _)| *name == "require");
        Self { queue: spec.action.queue.clone(), labels: required.map(|(_, label)| label.to_owned()).collect() }
    }

    fn are_met_by(&self, worker: &v1::Worker) -> bool {
        let queues = worker.queues.iter().cloned().collect();
        let is_served = match self.queue.as_deref() {
            // Workers do not show it.
            Some(NODE_QUEUE) => worker.node.is_some(),
            queue => serves_queue(&queues, queue),
        };
        let labels = worker.labels.clone().into_iter().collect();
        let require = self.labels.iter().filter_map(|label| label.split_once('='));
        let placement = Placement {
            require: require.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            ..Placement::default()
        };
        worker.state() != v1::WorkerState::Gone && is_served && placement.allows(&labels, worker.dedicated)
    }

    fn unmet_message(&self) -> String {
        let labels = self.labels.join(" ");
        match self.queue.as_deref() {
            Some(CONTAINER_QUEUE) if labels.is_empty() => {
                "no worker runs containers now; start one with --containers auto".to_owned()
            }
            Some(KUBERNETES_QUEUE) if labels.is_empty() => {
                "no worker runs Jobs of Kubernetes now; start one with --kubernetes NAMESPACE".to_owned()
            }
            Some(queue) if labels.is_empty() => format!("no worker serves queue {queue:?} now"),
            Some(queue) => format!("no worker of queue {queue:?} has {labels} now"),
            None => format!("no worker has {labels} now"),
        }
    }
}

/// Warns of tasks without a suitable worker, once for each set of requirements.
pub(super) async fn check_missing_workers<'a>(
    cluster: &CommandContext,
    specs: impl Iterator<Item = &'a TaskSpec>,
) -> Vec<String> {
    let needs: BTreeSet<WorkerRequirements> = specs
        .map(WorkerRequirements::from_spec)
        .filter(|needs| needs.queue.is_some() || !needs.labels.is_empty())
        .collect();
    if needs.is_empty() {
        return Vec::new();
    }
    let Ok(reply) = cluster.client.call(v1::WorkersRequest::default()).await else {
        return Vec::new();
    };
    // A worker of another page may do.
    if !reply.cursor.is_empty() {
        return Vec::new();
    }
    let is_unmet = |needs: &&WorkerRequirements| !reply.workers.iter().any(|worker| needs.are_met_by(worker));
    needs.iter().filter(is_unmet).map(WorkerRequirements::unmet_message).collect()
}

/// Checks the tasks of a file that were just accepted. If a calendar closes a task's next run, adds the time at which it does run.
pub(super) async fn check_file_tasks(
    cluster: &CommandContext,
    accepted: &mut [(&Submission, AppliedTaskView)],
) -> Vec<String> {
    let has_more = |spec: &TaskSpec| !spec.bounds.calendars.is_empty() || spec.policy.get("needs").is_some();
    let with_calendars =
        accepted.iter_mut().filter(|(submission, applied)| applied.result != "unchanged" && has_more(&submission.spec));
    for (_, applied) in with_calendars.take(CALENDAR_LOOKUPS_MAX) {
        if let Ok(reply) = cluster.client.task(&TaskRef::Id(TaskId(applied.task.id))).await
            && let Some(task) = reply.task
        {
            applied.note = AppliedTaskView::needs_note(&task).or(applied.note.take());
            applied.task = ChangedTaskView {
                warnings: std::mem::take(&mut applied.task.warnings),
                ..ChangedTaskView::from(TaskView::new(task))
            };
        }
    }
    let changed = accepted.iter().filter(|(_, applied)| applied.result != "unchanged");
    check_specs(cluster, changed.map(|(submission, _)| &submission.spec)).await
}
