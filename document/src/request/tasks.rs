//! Requests about tasks.
#![allow(
    clippy::missing_errors_doc,
    reason = "each conversion fails on an invalid time, and names its field"
)]

use clap::{Args, ValueEnum};
use sched_core::Rejection;
use sched_core::task::validate;
use sched_proto::v1::{self, move_request::Start};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Duration, InstantOrAge, Label, RequestScope, Time};

/// Filter of a list of tasks.
#[derive(Args, Deserialize, JsonSchema, Default, Debug)]
#[group(skip)]
#[serde(default)]
pub struct ListTasks {
    /// Only in this state; may be repeated
    // clap skips this field, because `schedcli` accepts more states than `TaskState` has. It
    // accepts every value that can appear in the task list's STATE column.
    #[arg(skip)]
    state: Vec<TaskState>,
    /// Only tasks whose name begins with this text
    #[arg(value_name = "PREFIX")]
    name: Option<String>,
    /// Only with this label; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Label>,
    /// Only tasks whose newest run failed, or whose outcome is unknown
    #[arg(long)]
    failing: bool,
    /// Only jobs of applications
    #[arg(long)]
    jobs: bool,
    /// Only paused tasks
    #[arg(skip)]
    paused: bool,
    /// Only tasks whose next run is before this time
    #[arg(skip)]
    due_before: Option<Time>,
}

#[derive(Deserialize, JsonSchema, Clone, Copy, Debug)]
#[serde(rename_all = "lowercase")]
enum TaskState {
    Spooled = v1::TaskState::Spooled as isize,
    Queued = v1::TaskState::Queued as isize,
    Running = v1::TaskState::Running as isize,
    Failed = v1::TaskState::Failed as isize,
    Finished = v1::TaskState::Finished as isize,
    Terminated = v1::TaskState::Terminated as isize,
}

impl ListTasks {
    /// Builds the protobuf request for the first page of the list.
    pub fn to_message(&self, scope: &RequestScope<'_>) -> Result<v1::ListTasksRequest, Rejection> {
        Ok(v1::ListTasksRequest {
            namespace: scope.namespace.map(str::to_owned),
            states: self.state.iter().map(|state| *state as i32).collect(),
            name: self.name.clone().unwrap_or_default(),
            labels: Label::to_map(&self.label),
            failing: self.failing,
            jobs: self.jobs,
            paused: self.paused,
            due_before_unix_ms: Time::optional_unix_ms(&self.due_before, "due_before", scope)?,
            ..Default::default()
        })
    }
}

/// Options for pausing a task.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct Pause {
    /// Resume automatically at this time
    #[arg(long, value_name = "T")]
    until: Option<Time>,
    /// Free text, shown with the pause
    #[arg(long, value_name = "S")]
    note: Option<String>,
}

impl Pause {
    /// Builds the protobuf request that pauses `task`.
    pub fn to_message(
        &self,
        task: &str,
        scope: &RequestScope<'_>,
    ) -> Result<v1::PauseRequest, Rejection> {
        let note = self.note.clone().unwrap_or_default();
        validate::validate_text("note", &note)?;

        Ok(v1::PauseRequest {
            request: None,
            task: scope.parse_task_ref(task),
            until_unix_ms: Time::optional_unix_ms(&self.until, "until", scope)?,
            note,
        })
    }
}

/// Options for moving a task to a new start time.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct MoveTask {
    /// The new start
    #[arg(long, value_name = "T")]
    pub at: Option<Time>,
    /// The new start, as a delay from now
    #[arg(long = "in", value_name = "D")]
    #[serde(rename = "in")]
    delay: Option<Duration>,
    /// Accept an instant in the past, and run at once
    #[arg(long)]
    #[serde(default)]
    late_ok: bool,
}

impl MoveTask {
    /// Builds the protobuf request that moves `task`. The request sets no `generation`, so it
    /// applies even if the task has changed in the meantime.
    pub fn to_message(
        &self,
        task: &str,
        scope: &RequestScope<'_>,
    ) -> Result<v1::MoveRequest, Rejection> {
        let at_unix_ms = Time::optional_unix_ms(&self.at, "at", scope)?;
        let start = match (at_unix_ms, self.delay) {
            (Some(at), None) => Start::AtUnixMs(at),
            (None, Some(delay)) => Start::InMs(delay.ms),
            _ => return Err(Rejection::invalid("at", "expected one of at and in")),
        };

        Ok(v1::MoveRequest {
            request: None,
            task: scope.parse_task_ref(task),
            start: Some(start),
            late_ok: self.late_ok,
            generation: None,
        })
    }
}

/// Options for a backfill, which runs the occurrences in a past time range.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct Backfill {
    /// Beginning of the range
    #[arg(long, value_name = "T")]
    from: Time,
    /// End of the range, included; not later than now
    #[arg(long, value_name = "T")]
    to: Time,
    /// Run all occurrences at once, instead of one after the other
    #[arg(long)]
    #[serde(default)]
    at_once: bool,
    /// Also run occurrences that already have a successful run or a run still in progress
    #[arg(long)]
    #[serde(default)]
    repeat: bool,
    /// Show the occurrences that would run, and change nothing
    #[arg(long)]
    #[serde(default)]
    pub dry_run: bool,
}

impl Backfill {
    /// Builds the protobuf request that backfills `task`.
    pub fn to_message(
        &self,
        task: &str,
        scope: &RequestScope<'_>,
    ) -> Result<v1::BackfillRequest, Rejection> {
        Ok(v1::BackfillRequest {
            request: None,
            task: scope.parse_task_ref(task),
            from_unix_ms: self.from.unix_ms("from", scope)?,
            to_unix_ms: self.to.unix_ms("to", scope)?,
            at_once: self.at_once,
            repeat: self.repeat,
            dry_run: self.dry_run,
        })
    }
}

/// The part of a task's ledger to list.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct ListOutcomes {
    /// Only occurrences before this time, or older than an age such as 30d
    #[arg(long, value_name = "T")]
    before: Option<InstantOrAge>,
}

impl ListOutcomes {
    /// Builds the protobuf request that lists the outcomes of `task`.
    pub fn to_message(
        &self,
        task: &str,
        scope: &RequestScope<'_>,
    ) -> Result<v1::ListOutcomesRequest, Rejection> {
        Ok(v1::ListOutcomesRequest {
            task: scope.parse_task_ref(task),
            before_unix_ms: InstantOrAge::optional_unix_ms(&self.before, "before", scope)?,
        })
    }
}

/// The part of a task's history to delete.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct DeleteHistory {
    /// Delete only history older than this time or age, such as 30d
    #[arg(long, value_name = "T")]
    before: Option<InstantOrAge>,
    /// Delete only runs that ended in this state, and keep ledger lines; "failed" also selects
    /// cancelled runs
    #[arg(long, value_name = "S", ignore_case = true)]
    state: Option<EndState>,
    /// Delete only the ended calls with this group key, such as those of one customer
    #[arg(long, value_name = "KEY")]
    group_key: Option<String>,
}

#[derive(ValueEnum, Deserialize, JsonSchema, Clone, Copy, Debug)]
#[serde(rename_all = "lowercase")]
enum EndState {
    Finished = v1::RunState::Finished as isize,
    Failed = v1::RunState::Failed as isize,
}

impl DeleteHistory {
    /// Builds the protobuf request that deletes the history of `task`.
    pub fn to_message(
        &self,
        task: &str,
        scope: &RequestScope<'_>,
    ) -> Result<v1::DeleteHistoryRequest, Rejection> {
        Ok(v1::DeleteHistoryRequest {
            request: None,
            task: scope.parse_task_ref(task),
            before_unix_ms: InstantOrAge::optional_unix_ms(&self.before, "before", scope)?,
            state: self.state.map_or(v1::RunState::Unspecified as i32, |state| state as i32),
            group_key: self.group_key.clone(),
        })
    }
}
