//! Requests about runs.

use clap::{Args, ValueEnum};
use sched_core::{Rejection, RunId};
use sched_proto::convert::to_wire;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{InstantOrAge, Label, RequestScope};

/// Filter of a list of runs.
#[derive(Args, Deserialize, JsonSchema, Default, Debug)]
#[group(skip)]
#[serde(default)]
pub struct ListRuns {
    /// Only runs of this task, by id or name
    #[arg(value_name = "ID|NAME")]
    pub task: Option<String>,
    /// Only in this state; may be repeated. Calls that are delayed, suspended or in a backlog are
    /// listed only with their job
    #[arg(long, value_name = "S", ignore_case = true)]
    state: Vec<RunState>,
    /// Only runs due at or after this time; a duration such as 24h means that long ago
    #[arg(long, value_name = "T")]
    since: Option<InstantOrAge>,
    /// Only runs due before this time; a duration such as 24h means 24 hours ago
    #[arg(long, value_name = "T")]
    until: Option<InstantOrAge>,
    /// Only runs of tasks with this label; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Label>,
    /// Only runs for the workers of this queue
    #[arg(long, value_name = "Q")]
    queue: Option<String>,
    /// Only the per-worker child runs of this run: 42:3
    #[arg(long, value_name = "RUN")]
    parent: Option<String>,
    /// Only the call that was enqueued with this request id, within the last 24 hours
    #[arg(skip)]
    request_id: Option<String>,
    /// Only the calls to which their caller has given this id
    #[arg(long, value_name = "ID")]
    external_id: Option<String>,
    /// Only the job's calls whose arguments contain this text, in any case; needs the right to
    /// read arguments
    #[arg(long, value_name = "TEXT")]
    args_text: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    calls: CallFilter,
}

/// Filter for the calls of a job.
#[derive(Args, Deserialize, JsonSchema, Clone, Default, Debug)]
pub struct CallFilter {
    /// Only the job's calls with this key
    #[arg(long, value_name = "K")]
    key: Option<String>,
    /// Only the job's calls whose last error contains this text
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Only the job's failed calls with this cause, by its id
    #[arg(long, value_name = "ID")]
    cause: Option<String>,
    /// Only the job's calls with this group key, such as one customer's
    #[arg(long, value_name = "K")]
    group_key: Option<String>,
}

impl CallFilter {
    /// Builds the protobuf filter, or returns `None` if no condition is set.
    pub fn to_message(&self) -> Option<v1::CallFilter> {
        let Self { key, error, cause, group_key } = self.clone();
        let filter = v1::CallFilter { key, error, cause, group_key };
        if filter == v1::CallFilter::default() { None } else { Some(filter) }
    }
}

/// A run's state. The aliases are synonyms that users are likely to type.
#[derive(ValueEnum, Deserialize, JsonSchema, Clone, Copy, Debug)]
#[value(rename_all = "UPPER")]
#[serde(rename_all = "lowercase")]
enum RunState {
    #[value(aliases = ["WAITING", "QUEUED", "SCHEDULED"])]
    Pending = v1::RunState::Pending as isize,
    Assigned = v1::RunState::Assigned as isize,
    Running = v1::RunState::Running as isize,
    Lost = v1::RunState::Lost as isize,
    #[value(aliases = ["SUCCEEDED", "DONE"])]
    Finished = v1::RunState::Finished as isize,
    Failed = v1::RunState::Failed as isize,
    #[value(alias = "CANCELLED")]
    Terminated = v1::RunState::Terminated as isize,
}

impl ListRuns {
    /// Builds the protobuf request for the first page of the list.
    ///
    /// # Errors
    /// Fails if `since`, `until` or `parent` is invalid.
    pub fn to_message(&self, scope: &RequestScope<'_>) -> Result<v1::ListRunsRequest, Rejection> {
        let parent = self
            .parent
            .as_deref()
            .map(str::parse::<RunId>)
            .transpose()
            .map_err(|error| Rejection::invalid("parent", error.to_string()))?;

        Ok(v1::ListRunsRequest {
            parent: parent.map(to_wire::run_id),
            task: self.task.as_deref().and_then(|task| scope.parse_task_ref(task)),
            namespace: scope.namespace_filter(self.task.as_deref()),
            states: self.state.iter().map(|state| *state as i32).collect(),
            since_unix_ms: InstantOrAge::optional_unix_ms(&self.since, "since", scope)?,
            until_unix_ms: InstantOrAge::optional_unix_ms(&self.until, "until", scope)?,
            labels: Label::to_map(&self.label),
            queue: self.queue.clone(),
            calls: self.calls.to_message(),
            request_id: self.request_id.clone(),
            external_id: self.external_id.clone(),
            args_text: self.args_text.clone(),
            ..Default::default()
        })
    }
}

/// The outcome of a LOST run.
#[derive(Args, Deserialize, JsonSchema, Debug)]
#[group(skip)]
pub struct ResolveLostRun {
    /// How the run ended; `retry` starts it again, whatever its outcome was
    #[arg(long = "as", value_name = "HOW")]
    #[serde(rename = "as")]
    outcome: LostRunOutcome,
}

#[derive(ValueEnum, Deserialize, JsonSchema, Clone, Copy, Debug)]
#[serde(rename_all = "lowercase")]
enum LostRunOutcome {
    Failed = v1::Resolution::Failed as isize,
    Finished = v1::Resolution::Finished as isize,
    Retry = v1::Resolution::Retry as isize,
}

impl ResolveLostRun {
    /// Returns the outcome as its protobuf enum value.
    pub fn resolution(&self) -> i32 {
        self.outcome as i32
    }
}
