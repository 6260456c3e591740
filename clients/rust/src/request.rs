//! Arguments of calls.

use rand::Rng as _;
use sched_core::ids::{RequestKey, RunId, TaskRef};
use sched_core::limits::REQUEST_TTL_MS;
use sched_core::schedule::Schedule;
use sched_core::task::{Policy, TaskSpec, TaskState};
use sched_core::{Timestamp, validate};
use sched_proto::action::Action;
use sched_proto::convert::to_wire;
use sched_proto::v1;
use std::collections::BTreeMap;

use crate::clock;
use crate::error::ClientError;

/// Returns a task in the namespace `default` that leaves every policy to the cluster's defaults; the rest is set on the value.
///
/// # Errors
/// When the action is not valid.
pub fn task(schedule: Schedule, action: Action) -> Result<TaskSpec, ClientError> {
    Ok(TaskSpec::new(schedule, action.encoded()?))
}

/// A task to be accepted.
#[derive(Clone, PartialEq, Debug)]
pub struct Submission {
    /// The task.
    pub spec: TaskSpec,
    /// Accept an instant that is further in the past than the grace, and run at once.
    pub late_ok: bool,
    /// The caller's own request id, remembered by the cluster for 24 h; without one the client makes a key that lives as long as
    /// the call.
    pub key: Option<String>,
    /// Start the rules at the second of acceptance, by the leader's clock, instead of at the task's dtstart.
    pub starts_when_accepted: bool,
}

impl Submission {
    /// Returns a submission of this task, without extras.
    pub fn new(spec: TaskSpec) -> Self {
        Self {
            spec,
            late_ok: false,
            key: None,
            starts_when_accepted: false,
        }
    }

    /// Checks it and makes the message, with its request key.
    pub(crate) fn to_wire(&self) -> Result<v1::SubmitRequest, ClientError> {
        validate::task_spec(&self.spec, &Policy::default())?;
        let request = match &self.key {
            Some(key) => caller_key(&self.spec.namespace, key)?,
            None => fresh_key(),
        };
        Ok(v1::SubmitRequest {
            request: Some(to_wire::request_key(&request)),
            task: Some(to_wire::submitted(&self.spec, self.starts_when_accepted)),
            late_ok: self.late_ok,
        })
    }
}

/// A new definition of a task.
#[derive(Clone, PartialEq, Debug)]
pub struct Update {
    /// Task to update.
    pub task: TaskRef,
    /// Refused unless the task is at this generation: the one that its definition was read at.
    pub generation: u64,
    /// The whole definition. The policies that it does not state stay as they are.
    pub spec: TaskSpec,
    /// As in [`Submission::late_ok`], when the schedule changes.
    pub late_ok: bool,
    /// Ignore the task's dtstart: existing rules keep their start, and new ones start when the change is accepted.
    pub starts_when_accepted: bool,
}

impl Update {
    /// Checks it and makes the message, without a request key.
    pub(crate) fn to_wire(&self) -> Result<v1::UpdateRequest, ClientError> {
        validate::task_spec(&self.spec, &Policy::default())?;
        Ok(v1::UpdateRequest {
            request: None,
            task: Some(to_wire::task_ref(&self.task)),
            generation: self.generation,
            spec: Some(to_wire::submitted(&self.spec, self.starts_when_accepted)),
            late_ok: self.late_ok,
            content: None,
        })
    }
}

/// How a run has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// With success.
    Finished,
    /// Failed, missed or cancelled.
    Failed,
}

/// A new start for a task.
#[derive(Clone, PartialEq, Debug)]
pub struct MoveTo {
    /// Task to move.
    pub task: TaskRef,
    /// New start.
    pub start: Start,
    /// As in [`Submission::late_ok`].
    pub late_ok: bool,
    /// Refused unless the task is at this generation.
    pub generation: Option<u64>,
}

/// See [`MoveTo`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// At an instant.
    At(Timestamp),
    /// This many milliseconds after acceptance, by leader time.
    In(u64),
}

/// Filter for a list of tasks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TaskFilter {
    /// `None` means every namespace.
    pub namespace: Option<String>,
    /// Empty means every state.
    pub states: Vec<TaskState>,
    /// All must match.
    pub labels: BTreeMap<String, String>,
    /// Which tasks, and in which order.
    pub order: v1::TaskOrder,
    /// Part of the name; empty means every task.
    pub text: String,
}

/// Filter for a list of runs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunFilter {
    /// `None` means the runs of every task.
    pub task: Option<TaskRef>,
    /// Empty means every state.
    pub states: Vec<v1::RunState>,
    /// `None` means every namespace.
    pub namespace: Option<String>,
}

/// A part of a list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Maximum number of entries; 0 means the node's default.
    pub limit: u32,
    /// From the previous page; empty for the first page.
    pub cursor: String,
}

/// Result of a wait.
#[derive(Clone, PartialEq, Debug)]
pub struct Waited {
    /// False: the timeout passed first.
    pub ended: bool,
    /// As it is now, when a task was waited for.
    pub task: Option<v1::Task>,
    /// As it is now: the run waited for, or the newest run of the task.
    pub run: Option<v1::Run>,
}

/// The task or run to wait for.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Subject {
    Task(TaskRef),
    Run(RunId),
}

impl Subject {
    pub(crate) fn to_wire(&self) -> v1::wait_request::Subject {
        match self {
            Subject::Task(task) => v1::wait_request::Subject::Task(to_wire::task_ref(task)),
            Subject::Run(run) => v1::wait_request::Subject::Run(to_wire::run_id(*run)),
        }
    }
}

/// Returns a key for one call and its retries. The lifetime also covers a client's clock that is minutes off.
pub(crate) fn fresh_key() -> RequestKey {
    RequestKey::Client {
        expires_at: clock::wall().plus_millis(REQUEST_TTL_MS),
        nonce: rand::rng().random(),
    }
}

/// Returns the key that a caller gave, checked.
pub(crate) fn caller_key(namespace: &str, key: &str) -> Result<RequestKey, ClientError> {
    validate::name("request id", key)?;
    Ok(RequestKey::Caller {
        namespace: namespace.to_owned(),
        key: key.to_owned(),
    })
}
