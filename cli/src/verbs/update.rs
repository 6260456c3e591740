//! `update`: reads a task, changes the given fields, and writes the task back. The write is
//! rejected if someone else has changed the task in between.

use std::path::Path;
use std::process::Command;

use sched_client::{ClientError, v1};
use sched_core::ids::{TaskId, TaskRef};
use sched_core::task::TaskSpec;
use sched_document::{Context, Document, Task, apply_changes, name, yaml};
use sched_proto::show::decode_task_spec;

use super::{CommandContext, current_folder, document_context, revisions, tasks, warnings};
use crate::args::UpdateTaskArgs;
use crate::error::CliError;
use crate::flags::expand_file_references;
use crate::{output, view};

/// Maximum number of times to try an update that conflicts with someone else's change to the task.
const CONFLICT_RETRIES_MAX: usize = 5;

/// Updates a task from the flags, or with `--edit` in an editor.
pub(super) async fn update(
    cluster: &CommandContext,
    args: &UpdateTaskArgs,
) -> Result<(), CliError> {
    if !args.edit {
        return read_change_write(cluster, args, None).await;
    }

    let draft = tempfile::NamedTempFile::with_suffix(".yaml")
        .map_err(|error| CliError::Failed(format!("a temporary file: {error}")))?;
    let outcome = read_change_write(cluster, args, Some(draft.path())).await;

    // After a failure, keep the file, so that the user's text is not lost.
    if outcome.is_err() && draft.path().metadata().is_ok_and(|file| file.len() > 0) {
        let kept = draft.keep();
        if let Ok((_, path)) = kept {
            let path = path.display();
            output::print_notice(&format!("your text is kept in {path}, for `enqueue -f`"));
        }
    }
    outcome
}

/// Lets the user change a definition in an editor.
fn edit(
    spec: &TaskSpec,
    draft: &Path,
    context: &Context<'_>,
) -> Result<Task, Box<dyn std::error::Error>> {
    let document = Document::from_spec(spec);
    if let Some(field) = document.find_unwritable_field() {
        return Err(format!("{field} is not text; change this task with flags").into());
    }
    std::fs::write(draft, yaml::to_string(&document)?)?;

    // Go through a shell, because `$VISUAL` and `$EDITOR` may contain arguments.
    let script = r#"${VISUAL:-${EDITOR:-vi}} "$1""#;
    let status = Command::new("sh").args(["-c", script, "sh"]).arg(draft).status()?;
    if !status.success() {
        return Err("the editor has failed; nothing was changed".into());
    }

    let text = std::fs::read_to_string(draft)?;
    let documents = sched_document::read("the text", &text)?;
    match &documents[..] {
        [edited] => Ok(edited.to_task(context)?),
        _ => Err("expected exactly one task".into()),
    }
}

/// Updates the task from the flags, or lets the user edit it in the file `draft`. If someone else
/// changes the task at the same time, an update from flags is retried, but an update from the
/// editor fails.
async fn read_change_write(
    cluster: &CommandContext,
    args: &UpdateTaskArgs,
    draft: Option<&Path>,
) -> Result<(), CliError> {
    let folder = current_folder()?;
    let changes = expand_file_references(&args.task.0, &folder)?;

    for attempt in 1.. {
        let task = cluster.fetch_task(&args.id).await?;
        let base = fetch_base_spec(cluster, &task, args.to_revision).await?;
        let changed = change_spec(base, args, &changes, draft, &folder)?;

        let update = sched_client::Update {
            task: TaskRef::Id(TaskId(task.id)),
            generation: task.generation,
            spec: changed.spec,
            late_ok: changed.late_ok,
            starts_when_accepted: changed.starts_when_accepted,
        };
        let can_retry = draft.is_none() && attempt < CONFLICT_RETRIES_MAX;
        let reply = match cluster.client.update(update, changes.text("request_id")).await {
            Err(error) if can_retry && is_conflict(&error) => continue,
            reply => reply?,
        };

        tasks::warn_about_dependents(&reply, "now get its result under the new name");
        warnings::print_from_node(cluster, [&reply]);
        let is_running = !task.live.is_empty() || task.job.is_some_and(|job| job.running > 0);
        if changes.has("policy.time_limit") && is_running {
            output::print_warning("running attempts keep their old time limit");
        }
        return cluster.print_one(&reply, view::format_changed_tasks);
    }
    Ok(())
}

/// Returns the definition that the update starts from: the given revision, or else the task's
/// current definition.
async fn fetch_base_spec(
    cluster: &CommandContext,
    task: &v1::Task,
    revision: Option<u64>,
) -> Result<TaskSpec, CliError> {
    let Some(current) = decode_task_spec(task) else {
        return Err(CliError::Usage(format!(
            "task {} has a form that this release does not know; it cannot change it",
            task.id
        )));
    };
    let Some(number) = revision else {
        return Ok(current);
    };

    let id = TaskRef::Id(TaskId(task.id));
    let history = revisions::fetch_revisions(cluster, &id).await?;
    revisions::find_revision(&history, number)
}

/// Returns `base` with the changes of the flags, or with those that the user makes in the file
/// `draft`.
fn change_spec(
    base: TaskSpec,
    args: &UpdateTaskArgs,
    changes: &Document,
    draft: Option<&Path>,
    folder: &Path,
) -> Result<Task, CliError> {
    let only_restores_revision =
        args.to_revision.is_some() && args.unset.is_empty() && !changes.has_definition_fields();
    if only_restores_revision {
        return Ok(Task {
            spec: base,
            late_ok: changes.has(name::LATE_OK),
            request_id: None,
            starts_when_accepted: false,
        });
    }

    let context = document_context(folder, &base.namespace);
    match draft {
        Some(draft) => edit(&base, draft, &context).map_err(CliError::usage_of("--edit")),
        None => Ok(apply_changes(&base, changes, &args.unset, &context)?),
    }
}

/// Whether a write was rejected because someone else changed the object after it was read.
pub(super) fn is_conflict(error: &ClientError) -> bool {
    error.refusal() == Some(v1::FailureKind::Conflict)
}
