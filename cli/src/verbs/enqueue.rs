//! `enqueue`: one task from flags, or the tasks of a file.

use super::{Cluster, apply, context, current_folder, runs, submission, warnings};
use crate::args::Enqueue;
use crate::error::CliError;
use crate::flags::{in_flags, usage, with_files};
use crate::output;
use crate::view::or_dash;
use crate::view::time::{length, now, on_the_clock};
use sched_client::zones::SystemZones;
use sched_client::{ClientError, Submission, v1};
use sched_core::ids::{TaskId, TaskRef};
use sched_core::task::TaskSpec;
use sched_document::view::{Handle, Instant, State};
use sched_document::{Document, name};

pub(super) async fn enqueue(cluster: &Cluster, args: Enqueue) -> Result<(), CliError> {
    match &args.file {
        Some(file) => apply::apply(cluster, file, &args).await,
        None => one(cluster, &args).await,
    }
}

async fn one(cluster: &Cluster, args: &Enqueue) -> Result<(), CliError> {
    let submission = read(cluster, args)?;
    if args.dry_run {
        return dry_run(cluster, &submission).await;
    }
    let spec = submission.spec.clone();
    let submitted = cluster.client.submit(submission).await;
    let handle = match submitted {
        Ok(reply) => Handle::from(reply),
        Err(error) => return Err(explained(cluster, error).await),
    };
    let id = handle.id;
    output::data(cluster.global.output, &handle, |handle| format!("{}\n", handle.id))?;
    if cluster.global.output.is_for_people() {
        tell(&spec, &args.task.0, &handle);
    }
    warnings::print(cluster, warnings::of(cluster, id, &spec, &args.task.0)).await;
    if args.wait {
        return runs::wait_for_task(cluster, &TaskRef::Id(TaskId(id)), None).await;
    }
    Ok(())
}

/// Prints what would become of the task that flags describe.
async fn dry_run(cluster: &Cluster, submission: &Submission) -> Result<(), CliError> {
    let request = v1::ApplyRequest {
        dry_run: true,
        generation: Some(0),
        ..submission.to_apply()
    };
    let applied = match cluster.client.call(request).await {
        Ok(reply) => apply::predicted(reply, &submission.spec),
        Err(error) => return Err(explained(cluster, error).await),
    };
    warnings::print(cluster, warnings::of_specs(cluster, std::iter::once(&submission.spec))).await;
    output::data(cluster.global.output, &[applied], |applied| {
        crate::view::applied(applied)
    })
}

/// Prints when a task is due, so that a wrong date or zone is seen at once.
fn tell(spec: &TaskSpec, document: &Document, handle: &Handle) {
    match handle.next_run {
        Some(Instant(due)) => {
            let wait = due.millis_since(now());
            let zone = spec.time_zone().unwrap_or_default();
            let clock = on_the_clock(due, zone);
            let here = jiff::tz::TimeZone::system();
            let local = here
                .iana_name()
                .map(|name| on_the_clock(due, name))
                .filter(|local| *local != clock);
            let local = local.map(|local| format!(" ({local} here)")).unwrap_or_default();
            let wait = u64::try_from(wait).map_or_else(|_| "now".to_owned(), |ms| format!("in {}", length(ms)));
            output::print_message(&format!("task {} is due {clock}{local}, {wait}", handle.id));
        }
        None => output::hint(&format!("task {} is {}", handle.id, or_dash(handle.state))),
    }
    if document.has(name::ACTION_COMMAND) && !document.has(name::ACTION_DIR) && !document.has(name::ACTION_IMAGE) {
        output::hint("it runs in the work folder of its worker; --dir PATH names another");
    }
}

/// Adds advice to the error about a name that is taken.
async fn explained(cluster: &Cluster, error: ClientError) -> CliError {
    let ClientError::Refused(mut failure) = error else {
        return error.into();
    };
    failure.message = in_flags(&failure.message);
    if let Some(id) = failure.existing_task
        && let Ok(reply) = cluster.client.task(&TaskRef::Id(TaskId(id))).await
        && let Some(task) = reply.task
    {
        failure.message = taken(&task);
    }
    ClientError::Refused(failure).into()
}

/// Returns advice about the task that has the name.
fn taken(task: &v1::Task) -> String {
    let name = task.spec.as_ref().and_then(|spec| spec.name.as_deref());
    let (id, name, state) = (task.id, name.unwrap_or_default(), State(task.state()).to_string());
    if task.ended_at_unix_ms.is_some() {
        format!(
            "task {id} {name:?} has {state}; to run it again: schedcli run {name}; to free the name: schedcli dequeue {name}"
        )
    } else {
        format!("there is a task {name:?} already ({id}, {state}); to change it: schedcli update {name} …")
    }
}

/// Turns the flags into a task, checking all of them before anything is sent.
fn read(cluster: &Cluster, args: &Enqueue) -> Result<Submission, CliError> {
    let (zones, folder) = (SystemZones::open(), current_folder()?);
    let context = context(&zones, &folder, cluster.global.namespace());
    let task = with_files(&args.task.0, &folder)?.to_task(&context).map_err(usage)?;
    Ok(submission(task))
}
