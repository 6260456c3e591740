//! Output for requests that change something.

use sched_proto::show::State;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// The result of applying one task from a document.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct AppliedTaskView {
    /// The task.
    #[serde(flatten)]
    pub task: v1::TaskReply,
    /// `created`, `updated`, `unchanged` or `removed`. In a dry run, every value except `unchanged`
    /// has the prefix `would be`.
    pub result: String,
    /// A warning about behaviour that the task's owner may not expect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// In a dry run of a task file: the fields that would change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub changes: Vec<super::FieldDifference>,
}

impl AppliedTaskView {
    /// Returns a result without a note.
    pub fn new(task: v1::TaskReply, result: &str) -> Self {
        Self { task, result: result.to_owned(), note: None, changes: Vec::new() }
    }

    /// Builds the view from the reply to an `Apply` request.
    pub fn from_reply(reply: v1::ApplyReply, is_dry_run: bool) -> Self {
        let mut result = State(reply.result()).to_string();
        if is_dry_run && reply.result() != v1::ApplyResult::Unchanged {
            result = format!("would be {result}");
        }

        let full_task = reply.task.unwrap_or_default();
        let note = Self::needs_note(&full_task);

        let mut task = v1::TaskReply::from(&full_task);
        task.warnings = reply.warnings;
        // A task without an id is not stored, as after a dry run, so it has no state to show.
        if task.id == 0 {
            task.set_state(v1::TaskState::Unspecified);
        }

        Self { task, result, note, changes: Vec::new() }
    }

    /// Returns a note that lists the upstream occurrences for which the task's next run will wait.
    pub fn needs_note(task: &v1::Task) -> Option<String> {
        task.next_needs.as_ref().map(|needs| format!("its next run needs {needs}"))
    }
}

/// State of the scheduler as a whole.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SchedulerState {
    /// `RUNNING` or `SHUTDOWN`.
    pub state: &'static str,
}

/// A worker after it was drained or undrained.
#[derive(Serialize, JsonSchema, Debug)]
pub struct WorkerDrainView {
    /// Its name.
    pub worker: String,
    /// Whether the worker is drained, so that it gets no new runs.
    pub drained: bool,
}

/// A worker that the cluster has forgotten.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ForgottenWorkerView {
    /// Its name.
    pub worker: String,
}

/// A secret after a change.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ChangedSecretView {
    /// Its name.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
    /// Version number, which increases each time the secret gets a new value.
    pub version: u64,
}

/// A new token. This is the only time that it is shown.
#[derive(Serialize, JsonSchema, Debug)]
pub struct NewToken {
    /// Id of the token.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: String,
    /// The token itself, with its secret.
    pub token: String,
    /// The command that a person types to use the token. Absent if the token is for a program.
    pub command: Option<String>,
}
