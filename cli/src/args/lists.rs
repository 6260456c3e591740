//! Arguments for the verbs that print tasks, either as a table or as documents.

use clap::{Args, ValueEnum};
use sched_document::request;

use super::Paging;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  schedcli list backup\n  schedcli list --failing --label \
                        team=billing")]
pub(crate) struct ListTasksArgs {
    /// Only tasks in this state; may be repeated
    #[arg(long, value_name = "S", ignore_case = true)]
    pub(crate) state: Vec<TaskStateArg>,
    /// Group the table by server: the label `host` that a task requires
    #[arg(long)]
    pub(crate) by_host: bool,
    #[command(flatten)]
    pub(crate) request: request::ListTasks,
    #[command(flatten)]
    pub(crate) page: Paging,
}

/// Values of the STATE column in the task list, and states of the API. The aliases are synonyms
/// that users are likely to type.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
#[value(rename_all = "UPPER")]
pub(crate) enum TaskStateArg {
    /// Has run, and nothing is wrong
    Ok,
    /// Has not run yet
    New,
    /// Has failed, and has not recovered yet
    Failing,
    /// Accepted while the scheduler was shut down
    Spooled,
    /// Waits for its time, for another task, or to be triggered
    #[value(aliases = ["SCHEDULED", "PENDING"])]
    Queued,
    /// One of the task's runs is on a worker
    Running,
    /// The task is due, but no worker has taken its run yet
    Waiting,
    /// Paused, regardless of the task's other state
    Paused,
    /// Ran once, without success
    Failed,
    /// Ran with success, or has no more occurrences
    #[value(aliases = ["SUCCEEDED", "DONE"])]
    Finished,
    /// Dequeued
    #[value(aliases = ["DEQUEUED", "CANCELLED"])]
    Terminated,
}

#[derive(Args, Debug)]
#[command(after_help = "Writes YAML, or JSON with -o json. Each task comes after those that it \
                        follows. Calendars, settings, pauses and runs are not included.\n\n\
                        Examples:\n  schedcli export > tasks.yaml\n  schedcli export report \
                        nightly-backup -o json")]
pub(crate) struct Export {
    /// The tasks [default: all that have not ended, except jobs of applications]
    #[arg(value_name = "ID|NAME")]
    pub(crate) tasks: Vec<String>,
    /// Instead of tasks, print the JSON Schema that editors use for task files
    #[arg(long, conflicts_with = "tasks")]
    pub(crate) schema: bool,
}
