//! `export`: prints tasks as documents that `enqueue -f` accepts.

use std::collections::BTreeSet;

use sched_client::{ClientError, v1};
use sched_core::ids::TaskRef;
use sched_core::schedule::Schedule;
use sched_core::task::{ScheduleKind, TaskSpec};
use sched_core::{Rejection, TaskId};
use sched_document::{Document, name};
use sched_proto::show::decode_task_spec;
use sched_proto::v1::TaskState;

use super::CommandContext;
use super::order::{prerequisites, sort_upstream_first};
use crate::args::{Export, Format};
use crate::error::{CliError, REFUSED};
use crate::output;
use crate::view::time::now;

/// States of tasks that have not ended.
const ACTIVE_STATES: [TaskState; 3] = [TaskState::Spooled, TaskState::Queued, TaskState::Running];

/// Prints the documents of the named tasks, or of all active tasks except those defined elsewhere.
/// If a task cannot be exported, prints the others and then fails.
pub(super) async fn export(cluster: &CommandContext, args: &Export) -> Result<(), CliError> {
    let tasks = if args.tasks.is_empty() {
        let mut active = fetch_active_tasks(cluster, &[]).await?;
        active.retain(|task| !is_defined_elsewhere(task));
        active
    } else {
        fetch_tasks(cluster, &args.tasks).await?
    };

    let (exported, specs) = select_exportable(cluster, &tasks).await?;
    warn_about_other_clusters(&exported, &specs);

    // Updates can leave tasks that depend on each other in a cycle. No valid order exists then, so
    // the tasks stay in their current order.
    let references: Vec<&TaskSpec> = specs.iter().collect();
    let order = sort_upstream_first(&references).unwrap_or_else(|_| (0..specs.len()).collect());
    let documents: Vec<Document> =
        order.into_iter().map(|index| Document::from_spec(&specs[index])).collect();

    let format = match cluster.global.output {
        Format::Json => Format::Json,
        Format::Table | Format::Wide | Format::Yaml => Format::Yaml,
    };
    output::print_data(format, &documents, |_| String::new())?;

    let is_complete = exported.len() == tasks.len();
    if is_complete { Ok(()) } else { Err(CliError::AlreadyReported(REFUSED)) }
}

/// Returns the tasks that a document can describe, and their definitions in the same order. Prints
/// why each other task is left out.
async fn select_exportable<'a>(
    cluster: &CommandContext,
    tasks: &'a [v1::Task],
) -> Result<(Vec<&'a v1::Task>, Vec<TaskSpec>), ClientError> {
    let leave_out = |id: u64, reason: &str| {
        output::print_notice(&format!("task {id} is left out: {reason}"));
    };

    let mut exported = Vec::new();
    let mut specs = Vec::with_capacity(tasks.len());
    for task in tasks {
        let Some(spec) = decode_task_spec(task) else {
            leave_out(task.id, "it has a form that this release does not know");
            continue;
        };
        if let Some(field) = Document::from_spec(&spec).find_unwritable_field() {
            leave_out(
                task.id,
                &format!("{field} is no text, or is nested too deeply for a document"),
            );
            continue;
        }

        match replace_upstream_ids_with_names(cluster, spec, tasks).await {
            Ok(spec) => {
                exported.push(task);
                specs.push(spec);
            }
            Err(ClientError::Invalid(reject)) => leave_out(task.id, &reject.to_string()),
            Err(error) => return Err(error),
        }
    }
    Ok((exported, specs))
}

/// Warns about exported tasks that would run again, or be rejected, if they were applied to another
/// cluster. The export does not adjust these tasks, because applying the exported documents to this
/// cluster must change nothing.
fn warn_about_other_clusters(tasks: &[&v1::Task], specs: &[TaskSpec]) {
    let names: BTreeSet<_> =
        specs.iter().map(|spec| (&spec.namespace, spec.name.as_ref())).collect();

    for (task, spec) in tasks.iter().zip(specs) {
        let warn = |message: &str| {
            let task_name = spec.name.clone().unwrap_or_else(|| task.id.to_string());
            output::print_warning(&format!("task {task_name} {message}"));
        };

        let runs_once = ScheduleKind::from_schedule(&spec.schedule) == ScheduleKind::OneShot;
        if task.ended_at_unix_ms.is_some() || (runs_once && task.newest_run > 0) {
            warn("has started or ended; another cluster would run it again, or refuse it");
        } else if spec.schedule.instant().is_some_and(|at| at < now()) {
            warn(
                "is overdue; another cluster would run it at once, or refuse it without \
                 `late_ok: true`",
            );
        }

        for upstream in prerequisites(spec) {
            if let TaskRef::Name { namespace, name } = &upstream
                && !names.contains(&(namespace, Some(name)))
            {
                warn(&format!(
                    "depends on {name}, which is not in the file; a cluster without that task \
                     would refuse it"
                ));
            }
        }
    }
}

/// Fetches all tasks that have these labels and have not ended, sorted by id.
pub(super) async fn fetch_active_tasks(
    cluster: &CommandContext,
    labels: &[(String, String)],
) -> Result<Vec<v1::Task>, ClientError> {
    let request = v1::ListTasksRequest {
        namespace: cluster.global.namespace.clone(),
        labels: labels.iter().cloned().collect(),
        states: ACTIVE_STATES.map(i32::from).to_vec(),
        ..Default::default()
    };
    cluster.client.list_all(request).await
}

/// Fetches tasks by id or name, and drops duplicates.
async fn fetch_tasks(
    cluster: &CommandContext,
    words: &[String],
) -> Result<Vec<v1::Task>, ClientError> {
    let mut tasks: Vec<v1::Task> = Vec::with_capacity(words.len());
    for word in words {
        let task = cluster.fetch_task(word).await?;
        if !tasks.iter().any(|other| other.id == task.id) {
            tasks.push(task);
        }
    }
    Ok(tasks)
}

/// Replaces the ids of upstream tasks by their names, because another cluster assigns other ids.
/// Fails with [`ClientError::Invalid`] if an upstream task no longer exists, has no name, or is in
/// another namespace.
async fn replace_upstream_ids_with_names(
    cluster: &CommandContext,
    mut spec: TaskSpec,
    exported: &[v1::Task],
) -> Result<TaskSpec, ClientError> {
    let Schedule::After { parents, .. } = &mut spec.schedule else {
        return Ok(spec);
    };
    let invalid = |message: String| Rejection::invalid(name::SCHEDULE_AFTER, message);

    for parent in parents {
        let TaskRef::Id(TaskId(id)) = *parent else {
            continue;
        };
        let task = match exported.iter().find(|task| task.id == id) {
            Some(task) => task.clone(),
            None => cluster
                .find_task(parent)
                .await?
                .ok_or_else(|| invalid(format!("task {id} no longer exists")))?,
        };

        let Some(TaskSpec { namespace, name: Some(name), .. }) = decode_task_spec(&task) else {
            let advice = format!("schedcli update {id} --name NAME");
            let message = format!("task {id} has no name; give it one: {advice}");
            return Err(invalid(message).into());
        };
        if namespace != spec.namespace {
            let message = format!("task {id} is in another namespace, {namespace:?}");
            return Err(invalid(message).into());
        }

        *parent = TaskRef::Name { namespace, name };
    }
    Ok(spec)
}

/// Whether an application or a machine defines a task, so that task files leave it alone.
pub(super) fn is_defined_elsewhere(task: &v1::Task) -> bool {
    decode_task_spec(task).is_some_and(|spec| spec.action.is_job || spec.is_watched())
}
