//! Arguments of calls.
//!
//! They use the types of `sched-core`, and are validated before anything is sent. This module also makes the request keys with which the
//! cluster recognises a retry.

use rand::Rng as _;
use sched_core::ids::{RequestKey, TaskRef};
use sched_core::limits::REQUEST_TTL_MS;
use sched_core::schedule::Schedule;
use sched_core::task::{Policy, TaskSpec, validate};
use sched_proto::action::Action;
use sched_proto::convert::to_wire;
use sched_proto::v1;

use crate::clock;
use crate::error::ClientError;

/// Returns a task in the namespace `default` that leaves every policy to the cluster's defaults; the rest is set on the value.
///
/// # Errors
/// When the action is not valid.
pub fn task(schedule: Schedule, action: Action) -> Result<TaskSpec, ClientError> {
    Ok(TaskSpec::new(schedule, action.check_and_encode()?))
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
    /// Also warn of a missing worker, of skipped months and of a closed next run. These checks slow the call down.
    pub advise: bool,
}

impl Submission {
    /// Returns a submission of this task, without extras.
    pub fn new(spec: TaskSpec) -> Self {
        Self { spec, late_ok: false, key: None, starts_when_accepted: false, advise: false }
    }

    /// Validates the submission, and returns its message with a request key.
    pub(crate) fn to_wire(&self) -> Result<v1::SubmitRequest, ClientError> {
        validate::validate_task_spec(&self.spec, &Policy::default())?;
        Ok(v1::SubmitRequest {
            request: Some(caller_request_key(&self.spec.namespace, self.key.as_deref())?),
            task: Some(to_wire::task_spec_for_submit(&self.spec, self.starts_when_accepted)),
            late_ok: self.late_ok,
            document: None,
            advise: self.advise,
        })
    }

    /// Returns the request that creates the task, or gives this definition to the task with its name. It does not use [`key`](Self::key).
    pub fn to_apply_request(&self) -> v1::ApplyRequest {
        let spec = to_wire::task_spec_for_submit(&self.spec, self.starts_when_accepted);
        v1::ApplyRequest {
            definition: Some(v1::apply_request::Definition::Spec(spec)),
            late_ok: self.late_ok,
            ..Default::default()
        }
    }
}

/// A new definition of a task.
#[derive(Clone, PartialEq, Debug)]
pub struct Update {
    /// Task to update.
    pub task: TaskRef,
    /// Rejected unless the task is at this generation: the one that its definition was read at.
    pub generation: u64,
    /// The whole definition. The policies that it does not state stay as they are.
    pub spec: TaskSpec,
    /// As in [`Submission::late_ok`], when the schedule changes.
    pub late_ok: bool,
    /// Ignore the task's dtstart: existing rules keep their start, and new ones start when the change is accepted.
    pub starts_when_accepted: bool,
}

/// A part of a list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Maximum number of entries; 0 means no limit.
    pub limit: u32,
    /// From the previous page; empty for the first page.
    pub cursor: String,
}

/// Result of a wait.
#[derive(Clone, PartialEq, Debug)]
pub struct WaitOutcome {
    /// Whether the task or run ended before the timeout.
    pub ended: bool,
    /// The current state of the task, if the caller waited for a task.
    pub task: Option<v1::Task>,
    /// The current state of the awaited run, or of the newest run of the awaited task.
    pub run: Option<v1::Run>,
}

/// Returns a key for one call and its retries. The lifetime also covers a client's clock that is minutes off.
pub(crate) fn generate_request_key() -> v1::RequestKey {
    to_wire::request_key(&RequestKey::Client {
        expires_at: clock::wall_time().plus_millis(REQUEST_TTL_MS),
        nonce: rand::rng().random(),
    })
}

/// Checks and returns the key that a caller gave. Without one, it generates a key.
pub(crate) fn caller_request_key(namespace: &str, key: Option<&str>) -> Result<v1::RequestKey, ClientError> {
    let Some(key) = key else { return Ok(generate_request_key()) };
    validate::validate_name("request id", key)?;
    Ok(to_wire::request_key(&RequestKey::Caller { namespace: namespace.to_owned(), key: key.to_owned() }))
}
