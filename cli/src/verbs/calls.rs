//! Retries, cancels and dismisses many calls of a job. The cluster does the work in a sweep, and
//! the command only follows its progress.

use std::time::Duration;

use sched_client::v1::{self, CallChange};
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_proto::convert::to_wire;
use sched_proto::show::State;

use super::{CommandContext, confirm, require_terminal};
use crate::args::CallSelection;
use crate::error::CliError;
use crate::output::{escape_controls, print_message};
use crate::view::job::{calls_of, format_counts, format_sweep};

/// The interval between two reads of a sweep doubles up to this limit, so that a short sweep ends
/// promptly and a long one prints few lines.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Returns the jobs among the arguments, each with the argument that names it. Unknown tasks are
/// left for the verb to report.
pub(super) async fn find_jobs<'a>(
    cluster: &CommandContext,
    words: &'a [String],
) -> Result<Vec<(&'a str, v1::Task)>, CliError> {
    let mut jobs = Vec::new();
    for word in words.iter().filter(|word| word.parse::<RunId>().is_err()) {
        let task = cluster.find_task(&cluster.task_ref(word)).await?;
        jobs.extend(task.filter(|task| calls_of(task).is_some()).map(|task| (&word[..], task)));
    }
    Ok(jobs)
}

/// Asks before calls are given up. `action` completes the sentence "this will …".
pub(super) fn confirm_loss(action: &str, word: &str, job: &v1::Job) -> Result<(), CliError> {
    let consequence =
        escape_controls(&format!("{word} has {}; this will {action}", format_counts(job)));
    require_terminal(&consequence)?;
    confirm(&format!("{consequence}. Continue?"), "nothing was changed")
}

/// Changes the selected calls of a job. Returns `false`, and does nothing, if the arguments are
/// about single runs or about other tasks.
pub(super) async fn sweep(
    cluster: &CommandContext,
    words: &[String],
    selection: &CallSelection,
    change: CallChange,
    is_confirmed: bool,
) -> Result<bool, CliError> {
    const FLAGS: &str = "--all, --cause, --error or --key";
    let client = &cluster.client;
    let filter = selection.filter.to_message();
    let cancels_all = selection.all && change == CallChange::Cancel;
    let task =
        match (find_jobs(cluster, words).await?.pop(), selection.all || filter.is_some(), words) {
            (None, is_selected, _) if !is_selected || cancels_all => return Ok(false),
            (Some((word, _)), false, _) => {
                return Err(CliError::Usage(format!(
                    "{word} is a job; name a run from `schedcli runs {word}`, or select calls \
                     with {FLAGS}"
                )));
            }
            (.., [word]) if word.parse::<RunId>().is_err() => {
                client.task(&cluster.task_ref(word)).await?.task
            }
            _ => None,
        };
    let Some(v1::Task { id, job: Some(job), live, .. }) = task else {
        return Err(CliError::Usage(format!(
            "with {FLAGS}, name exactly one job; `schedcli list --jobs` shows them"
        )));
    };
    if !is_confirmed {
        let which = match filter {
            Some(v1::CallFilter { key: None, .. }) => {
                "the calls whose last try has failed that way, unless they were retried since"
            }
            Some(_) => "the matching calls",
            None if cancels_all => "all unfinished calls",
            None => "all failed calls",
        };
        confirm_loss(&format!("{} {which}", State(change)).to_lowercase(), &words[0], &job)?;
    }
    let id = TaskRef::Id(TaskId(id));
    let task = Some(to_wire::task_ref(&id));
    let request =
        v1::ChangeCallsRequest { request: None, task: task.clone(), change: change.into(), filter };
    let mut sweep = client.call(request).await?;
    // The job's scheduled and manual runs are not calls, so the sweep leaves them alone.
    if cancels_all && !live.is_empty() {
        client.call(v1::CancelAllRequest { task, ..Default::default() }).await?;
    }
    if !sweep.done {
        print_message("the cluster continues even if you interrupt this command");
    }
    let mut interval = Duration::from_millis(100);
    while !sweep.done {
        print_message(&format_sweep(&sweep));
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(interval * 2);
        let job = client.task(&id).await?.task.and_then(|task| task.job).unwrap_or_default();
        sweep = job.sweeps.into_iter().find(|known| known.number == sweep.number).unwrap_or_else(
            || {
                print_message(
                    "done; a later request has replaced the final counts, so these may be too low",
                );
                v1::Sweep { done: true, ..sweep }
            },
        );
    }
    cluster.print(&sweep, |sweep| format_sweep(sweep) + "\n")?;
    Ok(true)
}
