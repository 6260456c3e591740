//! Tasks.

use super::action::format_action;
use super::ledger::{LedgerView, ledger_view};
use super::{Instant, State, format_instant, format_next_run, format_optional_instant};
use crate::Document;
use sched_core::Timestamp;
use sched_core::task::TaskSpec;
use sched_proto::convert::from_wire;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// A task after a change.
#[derive(Serialize, JsonSchema, Debug, PartialEq, Default)]
pub struct ChangedTaskView {
    pub id: u64,
    pub name: Option<String>,
    /// Empty for a task that a dry run would create.
    #[serde(serialize_with = "serialize_state_or_empty")]
    #[schemars(with = "State<v1::TaskState>")]
    pub state: Option<State<v1::TaskState>>,
    pub paused: bool,
    pub next_run: Option<Instant>,
    /// After a change of its definition: reasons why its runs or notifications would fail, such as a missing secret.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// After a dequeue or a rename: the tasks that depend on it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(default)]
    pub dependents: Vec<String>,
    /// For tables: the zone of its times. Empty means UTC.
    #[serde(skip)]
    pub time_zone: String,
    /// For tables: the calendar that closes the next run.
    #[serde(skip)]
    pub closed_by: Option<String>,
    /// For tables: the first occurrence that no calendar closes.
    #[serde(skip)]
    pub next_open_run: Option<Instant>,
}

fn serialize_state_or_empty<S: Serializer>(
    state: &Option<State<v1::TaskState>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    state.map(|state| state.to_string()).unwrap_or_default().serialize(serializer)
}

impl From<TaskView> for ChangedTaskView {
    fn from(task: TaskView) -> Self {
        Self {
            id: task.id,
            name: task.name,
            state: Some(task.state),
            paused: task.paused,
            next_run: task.next_run,
            warnings: Vec::new(),
            time_zone: task.time_zone,
            closed_by: task.closed_by,
            next_open_run: task.next_open_run,
            dependents: Vec::new(),
        }
    }
}

impl From<v1::SubmitReply> for ChangedTaskView {
    fn from(reply: v1::SubmitReply) -> Self {
        Self {
            id: reply.id,
            state: Some(State(reply.state())),
            next_run: format_next_run(reply.next_run),
            name: reply.name,
            warnings: reply.warnings,
            ..Self::default()
        }
    }
}

impl From<v1::TaskReply> for ChangedTaskView {
    fn from(reply: v1::TaskReply) -> Self {
        Self {
            id: reply.id,
            state: Some(State(reply.state())),
            next_run: format_next_run(reply.next_run),
            name: reply.name,
            warnings: reply.warnings,
            dependents: reply.dependents,
            ..Self::default()
        }
    }
}

/// A task in a list.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct TaskView {
    pub id: u64,
    pub name: Option<String>,
    pub namespace: String,
    pub state: State<v1::TaskState>,
    pub paused: bool,
    /// It is RUNNING, and no worker has any of its runs yet.
    pub waiting: bool,
    pub next_run: Option<Instant>,
    /// The calendar that closes that time.
    pub closed_by: Option<String>,
    /// Then the first occurrence that none closes.
    pub next_open_run: Option<Instant>,
    /// The zone of its times, by its IANA name.
    pub time_zone: String,
    /// The search for the next run met its bound; it is searched again then.
    pub searched_again_at: Option<Instant>,
    /// In one line.
    pub schedule: String,
    /// In one line.
    pub action: String,
    pub labels: BTreeMap<String, String>,
    pub owner: String,
    /// Its creator: the name of the caller's token.
    pub by: String,
    pub description: String,
    pub generation: u64,
    pub periodic: bool,
    pub created_at: Instant,
    pub last_scheduled_at: Option<Instant>,
    pub ended_at: Option<Instant>,
    pub runs_created: u64,
    pub live: Vec<String>,
    pub deferred: Vec<String>,
    pub finished: u64,
    pub failed: u64,
    pub pause: Option<PauseView>,
    /// For tables: what stands for the name of a job.
    #[serde(skip)]
    pub job_title: Option<String>,
    /// For tables: the outcome of its newest occurrence that was not skipped.
    #[serde(skip)]
    pub last: Option<State<v1::Mark>>,
}

/// A pause.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct PauseView {
    pub note: String,
    pub until: Option<Instant>,
    pub since: Instant,
}

/// Returns the task's definition; `None` when this release does not understand it.
pub fn decode_task_spec(task: &v1::Task) -> Option<TaskSpec> {
    from_wire::task_spec(task.spec.clone()?, Timestamp::from_millis(task.created_at_unix_ms)).ok()
}

impl TaskView {
    pub fn new(task: v1::Task) -> Self {
        let state = task.state();
        let last = task.recent().find(|mark| *mark != v1::Mark::Skipped).map(State);
        let known = decode_task_spec(&task);
        let v1::Task {
            id,
            spec,
            created_at_unix_ms,
            state: _,
            generation,
            periodic,
            next_run,
            pause,
            last_scheduled_at_unix_ms,
            runs_created,
            newest_run: _,
            live,
            deferred,
            finished,
            failed,
            ended_at_unix_ms,
            occurrences: _,
            waits_for: _,
            waiting,
            closed_by,
            next_open_unix_ms,
            policy_defaults: _,
            by,
            recent: _,
            finished_at_unix_ms: _,
            failed_at_unix_ms: _,
            missed_at_unix_ms: _,
            failing_since_unix_ms: _,
            usual_ms: _,
            next_needs: _,
        } = task;

        let wire = spec.unwrap_or_default();
        let runs = |numbers: &[u64]| numbers.iter().map(|number| format!("{id}:{number}")).collect();
        let again = match next_run.and_then(|next| next.next) {
            Some(v1::next_run::Next::GaveUp(gave_up)) => Some(format_instant(gave_up.retry_at_unix_ms)),
            _ => None,
        };
        Self {
            id,
            state: State(state),
            paused: pause.is_some(),
            waiting,
            next_run: super::format_next_run(next_run),
            closed_by: closed_by.clone(),
            next_open_run: format_optional_instant(next_open_unix_ms),
            time_zone: known.as_ref().and_then(TaskSpec::time_zone).unwrap_or("UTC").to_owned(),
            searched_again_at: again,
            schedule: known.as_ref().map(|spec| spec.schedule.to_string()).unwrap_or_default(),
            action: wire.action.and_then(|action| action.kind).as_ref().map(format_action).unwrap_or_default(),
            generation,
            periodic,
            created_at: format_instant(created_at_unix_ms),
            last_scheduled_at: format_optional_instant(last_scheduled_at_unix_ms),
            ended_at: format_optional_instant(ended_at_unix_ms),
            runs_created,
            live: runs(&live),
            deferred: runs(&deferred),
            finished,
            failed,
            pause: pause.map(|pause| PauseView {
                note: pause.note,
                until: format_optional_instant(pause.until_unix_ms),
                since: format_instant(pause.since_unix_ms),
            }),
            job_title: known.as_ref().and_then(TaskSpec::job_title),
            last,
            name: wire.name,
            namespace: wire.namespace,
            labels: wire.labels,
            owner: wire.owner,
            by,
            description: wire.description,
        }
    }
}

/// A task with all details.
#[derive(Serialize, JsonSchema, Debug)]
pub struct TaskDetails {
    #[serde(flatten)]
    pub task: TaskView,
    /// As a document, to be edited and enqueued again.
    pub document: Option<Document>,
    /// The policies that it does not state, as it got them from the cluster when it was accepted.
    pub policy_defaults: BTreeMap<String, String>,
    /// Newest first.
    pub ledger: Vec<LedgerView>,
}

impl TaskDetails {
    pub fn new(reply: v1::GetTaskReply) -> Self {
        let task = reply.task.unwrap_or_default();
        let defaults = task.policy_defaults.iter();
        Self {
            document: decode_task_spec(&task).map(|spec| Document::from_spec(&spec)),
            policy_defaults: defaults.map(|param| (param.key.clone(), param.value.clone())).collect(),
            task: TaskView::new(task),
            ledger: reply.ledger.into_iter().map(ledger_view).collect(),
        }
    }
}
