//! Tasks.

use super::action::action_line;
use super::ledger::{LedgerView, ledger_line};
use super::{instant, instant_or_none, next_run, task_state};
use crate::Document;
use sched_core::Timestamp;
use sched_core::task::TaskSpec;
use sched_proto::convert::from_wire;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A task after a change.
#[derive(Serialize, JsonSchema, Debug, PartialEq, Default)]
pub struct Handle {
    pub id: u64,
    pub name: Option<String>,
    pub state: String,
    pub paused: bool,
    pub next_run: Option<String>,
    /// For tables: the zone of its times. Empty means UTC.
    #[serde(skip)]
    pub time_zone: String,
    /// For tables: the calendar that closes the next run.
    #[serde(skip)]
    pub closed_by: Option<String>,
    /// For tables: the first occurrence that no calendar closes.
    #[serde(skip)]
    pub next_open_run: Option<String>,
}

impl From<TaskView> for Handle {
    fn from(task: TaskView) -> Self {
        Self {
            id: task.id,
            name: task.name,
            state: task.state,
            paused: task.paused,
            next_run: task.next_run,
            time_zone: task.time_zone,
            closed_by: task.closed_by,
            next_open_run: task.next_open_run,
        }
    }
}

impl From<v1::SubmitReply> for Handle {
    fn from(reply: v1::SubmitReply) -> Self {
        Self {
            id: reply.id,
            state: task_state(reply.state()),
            next_run: next_run(reply.next_run),
            name: reply.name,
            ..Self::default()
        }
    }
}

impl From<v1::TaskReply> for Handle {
    fn from(reply: v1::TaskReply) -> Self {
        Self {
            id: reply.id,
            state: task_state(reply.state()),
            next_run: next_run(reply.next_run),
            name: reply.name,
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
    pub state: String,
    pub paused: bool,
    /// It is RUNNING, and no worker has any of its runs yet.
    pub waiting: bool,
    pub next_run: Option<String>,
    /// The calendar that closes that time.
    pub closed_by: Option<String>,
    /// Then the first occurrence that none closes.
    pub next_open_run: Option<String>,
    /// The zone of its times, by its IANA name.
    pub time_zone: String,
    /// The search for the next run met its bound; it is searched again then.
    pub searched_again_at: Option<String>,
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
    pub created_at: String,
    pub last_scheduled_at: Option<String>,
    pub ended_at: Option<String>,
    pub runs_created: u64,
    pub live: Vec<String>,
    pub deferred: Vec<String>,
    pub finished: u64,
    pub failed: u64,
    pub pause: Option<PauseView>,
}

/// A pause.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct PauseView {
    pub note: String,
    pub until: Option<String>,
    pub since: String,
}

/// Returns the task's definition; `None` when this release does not understand it.
pub fn spec_of(task: &v1::Task) -> Option<TaskSpec> {
    from_wire::task_spec(task.spec.clone()?, Timestamp::from_millis(task.created_at_unix_ms)).ok()
}

impl TaskView {
    pub fn new(task: v1::Task) -> Self {
        let spec = spec_of(&task);
        let wire = task.spec.clone().unwrap_or_default();
        let runs = |numbers: &[u64]| numbers.iter().map(|number| format!("{}:{number}", task.id)).collect();
        let again = match task.next_run.and_then(|next| next.next) {
            Some(v1::next_run::Next::GaveUp(gave_up)) => Some(instant(gave_up.retry_at_unix_ms)),
            _ => None,
        };
        Self {
            id: task.id,
            state: task_state(task.state()),
            paused: task.pause.is_some(),
            waiting: task.waiting,
            next_run: next_run(task.next_run),
            closed_by: task.closed_by.clone(),
            next_open_run: instant_or_none(task.next_open_unix_ms),
            time_zone: spec.as_ref().and_then(TaskSpec::time_zone).unwrap_or("UTC").to_owned(),
            searched_again_at: again,
            schedule: spec.as_ref().map(|spec| spec.schedule.to_string()).unwrap_or_default(),
            action: wire
                .action
                .and_then(|action| action.kind)
                .as_ref()
                .map(action_line)
                .unwrap_or_default(),
            generation: task.generation,
            periodic: task.periodic,
            created_at: instant(task.created_at_unix_ms),
            last_scheduled_at: instant_or_none(task.last_scheduled_at_unix_ms),
            ended_at: instant_or_none(task.ended_at_unix_ms),
            runs_created: task.runs_created,
            live: runs(&task.live),
            deferred: runs(&task.deferred),
            finished: task.finished,
            failed: task.failed,
            pause: task.pause.map(|pause| PauseView {
                note: pause.note,
                until: instant_or_none(pause.until_unix_ms),
                since: instant(pause.since_unix_ms),
            }),
            name: wire.name,
            namespace: wire.namespace,
            labels: wire.labels,
            owner: wire.owner,
            by: task.by,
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
            document: spec_of(&task).map(|spec| Document::of(&spec)),
            policy_defaults: defaults.map(|param| (param.key.clone(), param.value.clone())).collect(),
            task: TaskView::new(task),
            ledger: reply.ledger.into_iter().map(ledger_line).collect(),
        }
    }
}
