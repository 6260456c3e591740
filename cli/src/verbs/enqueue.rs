//! `enqueue`: submits one task that the flags describe, or all tasks in a file.

use sched_client::{ClientError, Submission, v1};
use sched_core::Timestamp;
use sched_core::ids::{TaskId, TaskRef};
use sched_core::task::TaskSpec;
use sched_document::view::AppliedTaskView;
use sched_document::{Document, name};
use sched_proto::show::{Condition, Instant, State, next_run_time};

use super::{
    CommandContext, TaskOrRun, apply, current_folder, document_context, runs, to_submission,
    warnings,
};
use crate::args::Enqueue;
use crate::error::CliError;
use crate::flags::{describe_field_error, expand_file_references, replace_fields_with_flags};
use crate::output;
use crate::view::format_task_state;
use crate::view::time::{format_duration, format_in_zone, localize_instants, now};

pub(super) async fn enqueue(cluster: &CommandContext, args: Enqueue) -> Result<(), CliError> {
    if let Some(file) = &args.file {
        return apply::apply(cluster, file, &args).await;
    }

    let folder = current_folder()?;
    let context = document_context(&folder, cluster.global.namespace());
    let document = expand_file_references(&args.task.0, &folder)?;
    let submission = to_submission(document.to_task(&context)?);
    if args.dry_run {
        return dry_run(cluster, &submission).await;
    }

    let spec = submission.spec.clone();
    let reply = match cluster.client.submit(submission).await {
        Ok(reply) => reply,
        Err(error) => return Err(reword_refusal(cluster, error).await),
    };

    let id = TaskRef::Id(TaskId(reply.id));
    cluster.print(&reply, |reply| format!("{}\n", reply.id))?;
    if cluster.is_human_readable() {
        report_due_time(&spec, &args.task.0, &reply);
        if spec.policy.get("needs").is_some()
            && let Ok(Some(task)) = cluster.find_task(&id).await
            && let Some(note) = AppliedTaskView::needs_note(&task)
        {
            let zone = spec.time_zone().unwrap_or_default();
            output::print_message(&localize_instants(&note, zone));
        }
    }
    warnings::print_from_node(cluster, [&reply]);

    if args.wait {
        return runs::wait_and_report(cluster, TaskOrRun::Task(id)).await;
    }
    Ok(())
}

/// Prints what would happen if the task were submitted, without submitting it.
async fn dry_run(cluster: &CommandContext, submission: &Submission) -> Result<(), CliError> {
    // `Apply` would update a task of the same name, which `enqueue` without a file never does.
    // Generation 0 demands that the task does not exist yet.
    let request =
        v1::ApplyRequest { dry_run: true, generation: Some(0), ..submission.to_apply_request() };
    let applied = match cluster.client.call(request).await {
        Ok(reply) => apply::dry_run_result(reply, &submission.spec),
        Err(error) => return Err(reword_refusal(cluster, error).await),
    };

    warnings::print_from_node(cluster, [&applied.task]);
    cluster.print(&[applied], |applied| crate::view::format_apply_results(applied))
}

/// Prints when a task is due, so that a wrong date or zone is seen at once.
fn report_due_time(spec: &TaskSpec, document: &Document, reply: &v1::TaskReply) {
    match next_run_time(reply.next_run) {
        Some(Instant(due)) => {
            let due = format_due_time(due, spec.time_zone().unwrap_or_default());
            output::print_message(&format!("task {} is due {due}", reply.id));
        }
        None => {
            let state = format_task_state(reply);
            output::print_hint(&format!("task {} is {state}", reply.id));
        }
    }

    if document.has(name::ACTION_COMMAND)
        && !document.has(name::ACTION_DIR)
        && !document.has(name::ACTION_IMAGE)
    {
        output::print_hint("it runs in the work folder of its worker; --dir PATH names another");
    }
}

/// Formats a due time in the task's zone, in this machine's zone if that differs, and as the time
/// that is left.
fn format_due_time(due: Timestamp, zone: &str) -> String {
    let time_left = match u64::try_from(due.millis_since(now())) {
        Ok(ms) => format!("in {}", format_duration(ms)),
        Err(_) => "now".to_owned(),
    };

    let task_time = format_in_zone(due, zone);
    let system_zone = jiff::tz::TimeZone::system();
    let local_time = system_zone.iana_name().map(|name| format_in_zone(due, name));

    match local_time {
        Some(local_time) if local_time != task_time => {
            format!("{task_time} ({local_time} here), {time_left}")
        }
        _ => format!("{task_time}, {time_left}"),
    }
}

/// Rewrites the node's refusal for the command line: flags replace the names of fields. If the
/// task's name is already taken, the message becomes advice on what to do. Other errors stay as
/// they are.
async fn reword_refusal(cluster: &CommandContext, error: ClientError) -> CliError {
    let ClientError::Refused(mut failure) = error else {
        return error.into();
    };

    failure.message = if failure.field_error.is_empty() {
        replace_fields_with_flags(&failure.message)
    } else {
        describe_field_error(&failure.field, &failure.field_error)
    };

    if let Some(id) = failure.existing_task
        && let Ok(Some(task)) = cluster.find_task(&TaskRef::Id(TaskId(id))).await
    {
        failure.message = name_taken_message(&task);
    }
    ClientError::Refused(failure).into()
}

/// Returns a message that says that `task` already has the requested name, and what the user can do
/// about it.
fn name_taken_message(task: &v1::Task) -> String {
    let id = task.id;
    let name = task.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default();
    let state = State(task.state()).to_string();

    if task.ended_at_unix_ms.is_some() {
        format!(
            "task {id} {name:?} has {state}; to run it again: schedcli run {name}; to free the \
             name: schedcli dequeue {name}"
        )
    } else {
        format!(
            "there is a task {name:?} already ({id}, {}); to change it: schedcli update {name} …",
            Condition::of(task)
        )
    }
}
