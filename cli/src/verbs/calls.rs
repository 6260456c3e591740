//! Calls a job, and retries, cancels and dismisses many of its calls.
//!
//! A job is a task that an application defines, and each *call* is one of its runs. A job can have
//! too many calls to change at once. So one request starts a *sweep*, in which the cluster works
//! through the calls in small steps, and the command only follows its progress.

use std::time::Duration;

use sched_client::v1::{self, CallChange};
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_proto::convert::to_wire;
use sched_proto::show::State;

use super::{CommandContext, confirm, require_terminal};
use crate::args::{CallSelection, RunNow};
use crate::error::CliError;
use crate::output::{escape_controls, print_message};
use crate::view::job::{calls_of, format_counts, format_sweep};

/// Interval before the first read of a sweep's progress.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The interval between two reads of a sweep doubles up to this limit, so that a short sweep ends
/// promptly and a long one prints few lines.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// The flags that select calls, for error messages.
const SELECTION_FLAGS: &str = "--all, --cause, --error, --group-key or --key";

/// Enqueues one call of a job that exists, so that a mistyped name creates no job.
pub(super) async fn call_job(
    cluster: &CommandContext,
    flags: &RunNow,
    arguments: &str,
) -> Result<v1::RunReply, CliError> {
    let task = cluster.fetch_task(&flags.task).await?;
    let spec = task.spec.unwrap_or_default();
    let Some(job) = spec.name.filter(|_| task.job.is_some()) else {
        let message = format!("{} is not a job, so it takes --param and no --args", flags.task);
        return Err(CliError::Usage(message));
    };

    let call = v1::NewCall {
        job,
        args: arguments.as_bytes().to_vec().into(),
        group_key: flags.group_key.clone(),
        request_id: flags.request_id.clone(),
        ..Default::default()
    };
    let request =
        v1::EnqueueRequest { request: None, namespace: spec.namespace, calls: vec![call] };
    let run = cluster.client.call(request).await?.runs.pop();
    Ok(v1::RunReply { run, task: task.id, ..Default::default() })
}

/// Returns the jobs among the arguments, each with the argument that names it. Unknown tasks are
/// left for the verb to report.
pub(super) async fn find_jobs<'a>(
    cluster: &CommandContext,
    words: &'a [String],
) -> Result<Vec<(&'a str, v1::Task)>, CliError> {
    let mut jobs = Vec::new();
    for word in words.iter().filter(|word| word.parse::<RunId>().is_err()) {
        let task = cluster.find_task(&cluster.task_ref(word)).await?;
        if let Some(task) = task
            && calls_of(&task).is_some()
        {
            jobs.push((word.as_str(), task));
        }
    }
    Ok(jobs)
}

/// Asks before calls are given up. `action` completes the sentence "this will …".
pub(super) fn confirm_loss(action: &str, word: &str, job: &v1::Job) -> Result<(), CliError> {
    let counts = format_counts(job);
    let consequence = escape_controls(&format!("{word} has {counts}; this will {action}"));
    require_terminal(&consequence)?;
    confirm(&format!("{consequence}. Continue?"), "nothing was changed")
}

/// Changes the selected calls of a job, and returns whether it has handled the command. `words` are
/// the verb's arguments, and `selection` holds flags such as `--all` and `--error`.
///
/// ```text
/// words         selection        outcome
/// no job        none             false: the verb changes single runs
/// no job        cancel --all     false: the verb cancels all runs of the tasks
/// a job         none             usage error
/// just one job  any              a sweep, and true
/// anything else                  usage error
/// ```
pub(super) async fn try_sweep(
    cluster: &CommandContext,
    words: &[String],
    selection: &CallSelection,
    change: CallChange,
    from: Option<String>,
    is_confirmed: bool,
) -> Result<bool, CliError> {
    let client = &cluster.client;
    let filter = selection.filter.to_message();
    let selects_calls = selection.all || filter.is_some();
    let cancels_all = selection.all && change == CallChange::Cancel;

    // A job needs a selection of calls. Other tasks are left to the verb, and `cancel --all` works
    // for them too.
    let named_job = find_jobs(cluster, words).await?.pop();
    if named_job.is_none() && (!selects_calls || cancels_all) {
        return Ok(false);
    }
    if !selects_calls && let Some((word, _)) = named_job {
        return Err(CliError::Usage(format!(
            "{word} is a job; name a run from `schedcli runs {word}`, or select calls with \
             {SELECTION_FLAGS}"
        )));
    }

    let task = match words {
        [word] if word.parse::<RunId>().is_err() => {
            client.task(&cluster.task_ref(word)).await?.task
        }
        _ => None,
    };
    let Some(v1::Task { id, job: Some(job), live, .. }) = task else {
        return Err(CliError::Usage(format!(
            "with {SELECTION_FLAGS}, name exactly one job; `schedcli list --jobs` shows them"
        )));
    };

    if !is_confirmed {
        let calls = describe_selected_calls(filter.as_ref(), cancels_all);
        let verb = State(change).to_string().to_lowercase();
        let action = format!("{verb} {calls}");
        match filter.as_ref().and_then(|filter| filter.group_key.as_deref()) {
            Some(group_key) => {
                let counts = count_calls_of_key(cluster, id, group_key).await?;
                confirm_loss(&action, &format!("{group_key} in {}", words[0]), &counts)?;
            }
            None => confirm_loss(&action, &words[0], &job)?,
        }
    }

    let id = TaskRef::Id(TaskId(id));
    let task = Some(to_wire::task_ref(&id));
    let request = v1::ChangeCallsRequest {
        request: None,
        task: task.clone(),
        change: change.into(),
        filter,
        from,
    };
    let sweep = client.call(request).await?;

    // The job's scheduled and manual runs are not calls, so the sweep leaves them alone.
    if cancels_all && !live.is_empty() {
        client.call(v1::CancelAllRequest { task, ..Default::default() }).await?;
    }

    let sweep = follow_sweep(cluster, &id, sweep).await?;
    cluster.print(&sweep, |sweep| format_sweep(sweep) + "\n")?;
    Ok(true)
}

/// Returns the counts of a job that has only the calls of one group key.
async fn count_calls_of_key(
    cluster: &CommandContext,
    job: u64,
    group_key: &str,
) -> Result<v1::Job, CliError> {
    let request = v1::ListGroupKeysRequest {
        task: Some(to_wire::task_ref(&TaskRef::Id(TaskId(job)))),
        group_key: Some(group_key.to_owned()),
        limit: 1,
    };
    let key = cluster.client.call(request).await?.group_keys.pop().unwrap_or_default();

    let v1::GroupKey { scheduled, waiting, running, failed, .. } = key;
    Ok(v1::Job { scheduled, waiting, running, failed, ..Default::default() })
}

/// Describes the calls that a sweep will change, for the question to the user.
fn describe_selected_calls(filter: Option<&v1::CallFilter>, cancels_all: bool) -> String {
    let calls = match filter {
        Some(v1::CallFilter { key: None, group_key: None, .. }) => {
            "the calls whose last try has failed that way, unless they were retried since"
        }
        Some(_) => "the matching calls",
        None if cancels_all => "all unfinished calls",
        None => "all failed calls",
    };

    match filter.and_then(|filter| filter.group_key.as_ref()) {
        Some(group_key) => format!("{calls} with the group key {group_key:?}"),
        None => calls.to_owned(),
    }
}

/// Prints the progress of a sweep until it is done, and returns its last known counts.
async fn follow_sweep(
    cluster: &CommandContext,
    task: &TaskRef,
    mut sweep: v1::Sweep,
) -> Result<v1::Sweep, CliError> {
    if !sweep.done {
        print_message("the cluster continues even if you interrupt this command");
    }

    let mut interval = POLL_INTERVAL_MIN;
    while !sweep.done {
        print_message(&format_sweep(&sweep));
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(interval * 2);

        let reply = cluster.client.task(task).await?;
        let job = reply.task.and_then(|task| task.job).unwrap_or_default();
        let latest = job.sweeps.into_iter().find(|stored| stored.number == sweep.number);
        match latest {
            Some(latest) => sweep = latest,
            None => {
                print_message(
                    "done; a later request has replaced the final counts, so these may be too low",
                );
                sweep.done = true;
            }
        }
    }
    Ok(sweep)
}
