//! Answers to changes.

use super::{ChangedTaskView, Instant, TaskView, strip_enum_prefix};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// A task of a document, after it was applied.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct AppliedTaskView {
    #[serde(flatten)]
    pub task: ChangedTaskView,
    /// `created`, `updated`, `unchanged` or `removed`; in a dry run with the prefix `would be`.
    pub result: String,
    /// A warning about behaviour that its owner may not expect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl AppliedTaskView {
    pub fn new(task: ChangedTaskView, result: &str) -> Self {
        Self { task, result: result.to_owned(), note: None }
    }

    /// Shows the reply to `Apply`.
    pub fn from_reply(reply: v1::ApplyReply, is_dry_run: bool) -> Self {
        let result = strip_enum_prefix(reply.result().as_str_name(), "APPLY_RESULT_").to_ascii_lowercase();
        let is_planned = is_dry_run && reply.result() != v1::ApplyResult::Unchanged;
        let task = reply.task.unwrap_or_default();
        let note = Self::needs_note(&task);
        let mut task = ChangedTaskView::from(TaskView::new(task));
        task.warnings = reply.warnings;
        if task.id == 0 {
            task.state = None;
        }
        let result = if is_planned { format!("would be {result}") } else { result };
        Self { task, result, note }
    }

    /// Returns the note that names the occurrences which the next run of a task needs.
    pub fn needs_note(task: &v1::Task) -> Option<String> {
        task.next_needs.as_ref().map(|needs| format!("its next run needs {needs}"))
    }
}

/// Result of deleting history.
#[derive(Serialize, JsonSchema, Debug)]
pub struct DeletedHistoryView {
    pub runs: u64,
    pub ledger_lines: u64,
}

/// Result of clearing the spool.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ClearedSpoolView {
    pub removed: u64,
}

/// State of the scheduler as a whole.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SchedulerState {
    /// `RUNNING` or `SHUTDOWN`.
    pub state: &'static str,
}

/// The time of the state.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ClockView {
    pub now: Instant,
}

/// A worker after it was drained or undrained.
#[derive(Serialize, JsonSchema, Debug)]
pub struct WorkerDrainView {
    pub worker: String,
    pub drained: bool,
}

/// A worker that the cluster has forgotten.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ForgottenWorkerView {
    pub worker: String,
}

/// A secret after a change.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ChangedSecretView {
    pub name: String,
    pub namespace: String,
    pub version: u64,
}

/// A new token. This is the only time that it is shown.
#[derive(Serialize, JsonSchema, Debug)]
pub struct NewToken {
    pub id: u64,
    pub name: String,
    pub role: String,
    pub token: String,
    /// The command that its user types; absent for a program.
    pub command: Option<String>,
}
