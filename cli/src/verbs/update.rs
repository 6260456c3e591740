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

pub(super) async fn update(
    cluster: &CommandContext,
    args: &UpdateTaskArgs,
) -> Result<(), CliError> {
    if !args.edit {
        return read_change_write(cluster, args, None).await;
    }
    let draft = tempfile::NamedTempFile::with_suffix(".yaml");
    let draft = draft.map_err(|error| CliError::Failed(format!("a temporary file: {error}")))?;
    let outcome = read_change_write(cluster, args, Some(draft.path())).await;
    if outcome.is_err()
        && draft.path().metadata().is_ok_and(|file| file.len() > 0)
        && let Ok((_, path)) = draft.keep()
    {
        output::print_notice(&format!("your text is kept in {}, for `enqueue -f`", path.display()));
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
    if let Some(field) = document.find_binary_field() {
        return Err(format!("{field} is not text; change this task with flags").into());
    }
    std::fs::write(draft, yaml::to_string(&document)?)?;
    let script = r#"${VISUAL:-${EDITOR:-vi}} "$1""#;
    if !Command::new("sh").args(["-c", script, "sh"]).arg(draft).status()?.success() {
        return Err("the editor has failed; nothing was changed".into());
    }
    match &sched_document::read("the text", &std::fs::read_to_string(draft)?)?[..] {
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
    let given = expand_file_references(&args.task.0, &folder)?;
    for attempt in 1.. {
        let task = cluster.fetch_task(&args.id).await?;
        let Some(stored) = decode_task_spec(&task) else {
            return Err(CliError::Usage(format!(
                "task {} has a form that this release does not know; it cannot change it",
                task.id
            )));
        };
        let id = TaskRef::Id(TaskId(task.id));
        let base = match args.to_revision {
            Some(number) => {
                revisions::find_revision(&revisions::fetch_revisions(cluster, &id).await?, number)?
            }
            None => stored,
        };
        let changed = if args.to_revision.is_some()
            && args.unset.is_empty()
            && !given.has_definition_fields()
        {
            Task {
                spec: base,
                late_ok: given.has(name::LATE_OK),
                request_id: None,
                starts_when_accepted: false,
            }
        } else {
            let context = document_context(&folder, &base.namespace);
            match draft {
                Some(draft) => {
                    edit(&base, draft, &context).map_err(CliError::usage_of("--edit"))?
                }
                None => apply_changes(&base, &given, &args.unset, &context)?,
            }
        };
        let update = sched_client::Update {
            task: id,
            generation: task.generation,
            spec: changed.spec,
            late_ok: changed.late_ok,
            starts_when_accepted: changed.starts_when_accepted,
        };
        match cluster.client.update(update, given.text("request_id")).await {
            Err(error)
                if draft.is_none() && attempt < CONFLICT_RETRIES_MAX && is_conflict(&error) => {}
            reply => {
                let reply = reply?;
                tasks::warn_about_dependents(&reply, "now get its result under the new name");
                warnings::print_from_node(cluster, [&reply]);
                if given.has("policy.time_limit")
                    && (!task.live.is_empty() || task.job.is_some_and(|job| job.running > 0))
                {
                    output::print_warning("running attempts keep their old time limit");
                }
                return cluster.print_one(&reply, view::format_task_handles);
            }
        }
    }
    Ok(())
}

/// Whether a write was rejected because someone else changed the object after it was read.
pub(super) fn is_conflict(error: &ClientError) -> bool {
    error.refusal() == Some(v1::FailureKind::Conflict)
}
