//! Formats timestamps, states, ids and actions for users.
//!
//! The JSON output, the CLI's tables and the dashboard all use this module, so they show each value
//! the same way. Timestamps here are in UTC, and the front ends convert them to other time zones.

mod action;
mod job;
mod step;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

pub use action::{format_action, shell_quote};
use sched_core::Timestamp;
use sched_core::task::TaskSpec;
use sched_core::task::watched::SOURCE_LABEL;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};
pub use step::{answer_to_json, select_steps};

use crate::action::Action;
use crate::convert::from_wire;
use crate::v1::{self, TaskState};

/// An instant. It is written as RFC 3339 in UTC with milliseconds.
#[derive(JsonSchema, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[schemars(with = "String", inline, extend("format" = "date-time"))]
pub struct Instant(pub Timestamp);

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Instant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl From<i64> for Instant {
    fn from(unix_ms: i64) -> Self {
        Self(Timestamp::from_millis(unix_ms))
    }
}

/// Displays a state or another protobuf enum value as its name without the prefix, such as
/// `QUEUED`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct State<E>(pub E);

/// Implements `Display`, `Serialize` and `JsonSchema` for the [`State`] of each enumeration. A row
/// gives the type, the prefix of its names, and the method that sets the case.
macro_rules! states {
    ($($states:ident $prefix:literal $case:ident,)*) => {$(
        impl fmt::Display for State<v1::$states> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0.as_str_name().trim_start_matches($prefix).$case())
            }
        }

        impl Serialize for State<v1::$states> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if self.0 == v1::$states::Unspecified {
                    serializer.serialize_str("")
                } else {
                    serializer.collect_str(self)
                }
            }
        }

        impl JsonSchema for State<v1::$states> {
            fn schema_name() -> Cow<'static, str> {
                stringify!($states).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                // Start at 1, because 0 is `Unspecified`. The other numbers must be consecutive.
                let states = (1..).map_while(|number| v1::$states::try_from(number).ok());
                json_schema!({ "type": "string", "enum": states.map(Self).collect::<Vec<_>>() })
            }
        }
    )*};
}

states! {
    Mark "MARK_" to_uppercase,
    TaskState "TASK_STATE_" to_uppercase,
    RunState "RUN_STATE_" to_uppercase,
    WorkerState "WORKER_STATE_" to_uppercase,
    SchedulerState "SCHEDULER_STATE_" to_uppercase,
    NodeRole "NODE_ROLE_" to_uppercase,
    AuditPart "AUDIT_PART_" to_uppercase,
    Pending "PENDING_" to_lowercase,
    RunOrigin "RUN_ORIGIN_" to_lowercase,
    AttemptEnd "ATTEMPT_END_" to_lowercase,
    StepKind "STEP_KIND_" to_lowercase,
    StepState "STEP_STATE_" to_lowercase,
    LedgerFact "LEDGER_FACT_" to_lowercase,
    CallChange "CALL_CHANGE_" to_lowercase,
    Severity "SEVERITY_" to_lowercase,
    ApplyResult "APPLY_RESULT_" to_lowercase,
}

/// The state of a task as the dashboard and the tables of `schedcli` show it. States that need
/// attention sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Condition {
    /// The task has failed, and has not recovered yet.
    Failing,
    /// The machine of a watched task has not reported its latest start, or is out of contact.
    Unreported,
    /// The task is spooled, or no worker has its due run.
    Waiting,
    /// A worker has a run of the task.
    Running,
    /// The task starts nothing until it is resumed.
    Paused,
    /// Nothing shows whether the job of a watched task works: its command hides the exit code, or
    /// its latest start has done no work.
    Unverified,
    /// Nothing is wrong.
    Ok,
    /// The task has not run yet.
    New,
    /// The job of a watched task has left its file.
    Gone,
    /// The task has ended without success.
    Failed,
    /// The task has ended.
    Finished,
    /// The task was removed.
    Dequeued,
}

impl Condition {
    /// Returns the condition of a task. The first of these that applies decides: a pause, a failure
    /// without recovery, the running or waiting calls of a job, and the task's stored state.
    pub fn of(task: &v1::Task) -> Self {
        let condition = Self::of_any_task(task);

        let Some(spec) = &task.spec else { return condition };
        let kind = spec.action.as_ref().and_then(|action| action.kind.as_ref());
        let Some(Action::Watched(action)) = kind else { return condition };

        let latest_outcome = task.recent().find(|outcome| *outcome != v1::Mark::Skipped);
        match condition {
            Self::Running if task.machine_absent => Self::Unreported,
            Self::Dequeued | Self::Running => condition,
            _ if !spec.labels.contains_key(SOURCE_LABEL) => Self::Gone,
            Self::Ok | Self::New if task.machine_absent => Self::Unreported,
            Self::Ok | Self::New if latest_outcome == Some(v1::Mark::Missed) => Self::Unreported,
            Self::Ok if action.hides_exit_code => Self::Unverified,
            Self::Ok if latest_outcome != Some(v1::Mark::Finished) => Self::Unverified,
            _ => condition,
        }
    }

    fn of_any_task(task: &v1::Task) -> Self {
        if task.pause.is_some() {
            return Self::Paused;
        }
        if task.failing_since_unix_ms.is_some() {
            return Self::Failing;
        }

        if let Some(job) = &task.job {
            if job.running > 0 {
                return Self::Running;
            }
            if job.waiting > 0 {
                return Self::Waiting;
            }
        }

        match task.state() {
            TaskState::Running if !task.waiting => Self::Running,
            TaskState::Running | TaskState::Spooled => Self::Waiting,
            TaskState::Failed => Self::Failed,
            TaskState::Finished => Self::Finished,
            TaskState::Terminated => Self::Dequeued,
            TaskState::Queued | TaskState::Unspecified if task.runs_created == 0 => Self::New,
            TaskState::Queued | TaskState::Unspecified => Self::Ok,
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_uppercase())
    }
}

/// Sorts tasks for people: failing tasks first, then by namespace and name. Tasks without a name
/// follow the named ones.
pub fn sort_failing_first(tasks: &mut [v1::Task]) {
    tasks.sort_by_cached_key(|task| {
        let is_failing = Condition::of(task) == Condition::Failing;
        let name_order = task.spec.as_ref().map(|spec| {
            let is_unnamed = spec.name.is_none();
            (is_unnamed, spec.namespace.clone(), spec.name.clone())
        });
        (!is_failing, name_order)
    });
}

/// Returns the state of a run as people are shown it. A run is not shown as finished unless its job
/// is known to have worked.
pub fn format_run_state(run: &v1::Run) -> String {
    if run.unverified { Condition::Unverified.to_string() } else { State(run.state()).to_string() }
}

/// Formats a run id as `task:number`.
pub fn format_run_id(run: v1::RunId) -> String {
    format!("{}:{}", run.task, run.number)
}

impl Serialize for v1::RunId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        format_run_id(*self).serialize(serializer)
    }
}

impl JsonSchema for v1::RunId {
    fn schema_name() -> Cow<'static, str> {
        "RunId".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "description": "Task and number of a run: `42:3`." })
    }
}

/// Returns the next run time, if there is one.
pub fn next_run_time(next: Option<v1::NextRun>) -> Option<Instant> {
    match next.and_then(|next| next.next) {
        Some(v1::next_run::Next::AtUnixMs(at)) => Some(at.into()),
        _ => None,
    }
}

/// Formats a number with commas as thousands separators.
pub fn format_number(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", format_number(number / 1000), number % 1000),
    }
}

/// Formats a count with its noun, such as `3 runs`. The plural just adds `s`.
pub fn format_count(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_number(count))
}

/// Writes an amount of memory: `1.5 MiB`.
pub fn format_memory(bytes: u64) -> String {
    const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;
    format!("{:.1} MiB", bytes as f64 / BYTES_PER_MIB)
}

/// Like [`format_memory`], but rounds down to the largest unit that leaves at least two digits.
pub fn format_approx_memory(bytes: u64) -> String {
    let unit = [1 << 30, 1 << 20, 1 << 10].into_iter().find(|unit| bytes / unit >= 10).unwrap_or(1);
    format_memory(bytes / unit * unit)
}

/// Returns the values of parameters by their keys.
pub fn params_by_key(params: &[v1::Param]) -> BTreeMap<String, String> {
    params.iter().map(|param| (param.key.clone(), param.value.clone())).collect()
}

/// Parses a run's result as JSON, or returns it as a string if it is not JSON. Returns `None` if
/// the result is empty.
pub fn decode_result(bytes: &[u8]) -> Option<serde_json::Value> {
    if bytes.is_empty() {
        return None;
    }

    match serde_json::from_slice(bytes) {
        Ok(value) => Some(value),
        Err(_) => Some(serde_json::Value::from(String::from_utf8_lossy(bytes))),
    }
}

const EPOCH: jiff::civil::Date = jiff::civil::date(1970, 1, 1);

/// Reads a date, for example `2027-12-24`, as a number of days since 1970.
pub fn parse_epoch_day(date: &str) -> Option<i32> {
    let date: jiff::civil::Date = date.parse().ok()?;
    Some(date.since(EPOCH).ok()?.get_days())
}

/// Formats a number of days since 1970 as a date, such as `2027-12-24`.
pub fn format_epoch_day(day: i32) -> String {
    let days = jiff::Span::new().try_days(day).unwrap_or_default();
    match EPOCH.checked_add(days) {
        Ok(date) => date.to_string(),
        Err(_) => format!("{day} days after 1970-01-01"),
    }
}

/// Returns the task's definition; `None` when this release does not understand it.
pub fn decode_task_spec(task: &v1::Task) -> Option<TaskSpec> {
    let spec = task.spec.clone()?;
    let created_at = Timestamp::from_millis(task.created_at_unix_ms);
    from_wire::task_spec(spec, created_at).ok()
}

impl v1::Task {
    /// Returns the server that the task is tied to, which is the value of the required label
    /// `host`.
    pub fn host(&self) -> Option<String> {
        let spec = self.spec.as_ref()?;
        spec.policy
            .iter()
            .filter(|policy| policy.key == "require")
            .find_map(|label| label.value.strip_prefix("host="))
            .map(str::to_owned)
    }

    /// Returns a one-line summary of the task's action.
    pub fn action_line(&self) -> String {
        self.spec
            .as_ref()
            .and_then(|spec| spec.action.as_ref()?.kind.as_ref())
            .map(format_action)
            .unwrap_or_default()
    }

    /// Returns the time at which the search for the task's next run time will resume. Returns
    /// `None` unless the last search reached its step limit and gave up.
    pub fn searched_again_at(&self) -> Option<Instant> {
        match self.next_run?.next? {
            v1::next_run::Next::GaveUp(gave_up) => Some(gave_up.retry_at_unix_ms.into()),
            _ => None,
        }
    }

    /// Formats run numbers of this task as run ids, such as `42:3`.
    pub fn run_names(&self, numbers: &[u64]) -> Vec<String> {
        numbers.iter().map(|number| format!("{}:{number}", self.id)).collect()
    }
}

impl From<&v1::Task> for v1::TaskReply {
    fn from(task: &v1::Task) -> Self {
        let decoded_spec = decode_task_spec(task);
        let zone = decoded_spec.as_ref().and_then(TaskSpec::time_zone).unwrap_or("UTC");

        Self {
            id: task.id,
            name: task.spec.as_ref().and_then(|spec| spec.name.clone()),
            state: task.state,
            condition: Condition::of(task).to_string(),
            next_run: task.next_run,
            paused: task.pause.is_some(),
            generation: task.generation,
            closed_by: task.closed_by.clone(),
            next_open_unix_ms: task.next_open_unix_ms,
            zone: zone.to_owned(),
            ..Self::default()
        }
    }
}

impl From<v1::RunId> for v1::RunReply {
    fn from(run: v1::RunId) -> Self {
        Self { run: Some(run), task: run.task, warnings: Vec::new() }
    }
}

impl v1::Attempt {
    /// Formats the attempt token, for example as `1057.0`.
    pub fn token(&self) -> String {
        format!("{}.{}", self.token_index, self.token_position)
    }
}

impl v1::Problem {
    /// Returns the problem's subject and text as one sentence.
    pub fn sentence(&self) -> String {
        format!("{} {}", self.name, self.text).trim_start().to_owned()
    }
}

impl v1::Finding {
    /// Returns the finding's severity. An unknown severity, which a newer node may send, counts as
    /// an error, because a false alarm is better than a missed alarm.
    pub fn severity_or_error(&self) -> v1::Severity {
        match self.severity() {
            v1::Severity::Unspecified => v1::Severity::Error,
            severity => severity,
        }
    }
}

impl v1::CheckReply {
    /// Whether no error was found.
    pub fn is_ok(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity_or_error() != v1::Severity::Error)
    }
}
