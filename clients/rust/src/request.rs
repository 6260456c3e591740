//! Arguments of the client's methods.
//!
//! They use the types of `sched-core`, and are validated before anything is sent. This module also
//! makes the request keys with which the cluster recognises a retry.
//!
//! A *request key* stays the same over all retries of a request. The cluster remembers it, and
//! answers a repeat with the earlier reply. A key is either random, and covers one request, or
//! made from a *request id* that the caller chooses, and then also covers a restart of the caller.

use rand::RngExt as _;
use sched_core::ids::{RequestKey, TaskRef};
use sched_core::limits::REQUEST_TTL_MS;
use sched_core::schedule::Schedule;
use sched_core::task::{Policy, TaskSpec, validate};
use sched_proto::action::Action;
use sched_proto::convert::to_wire;
use sched_proto::v1;

use crate::clock;
use crate::error::ClientError;

/// Returns a task definition in the namespace `default`, which uses the cluster's default policies.
/// To change anything else, set the fields of the returned value.
///
/// # Errors
/// Fails if the action is invalid.
pub fn task(schedule: Schedule, action: Action) -> Result<TaskSpec, ClientError> {
    Ok(TaskSpec::new(schedule, action.check_and_encode()?))
}

/// A task to submit, with the options for submitting it.
#[derive(Clone, PartialEq, Debug)]
pub struct Submission {
    /// The task.
    pub spec: TaskSpec,
    /// Accept the task even if its run time is further in the past than the grace period allows,
    /// and run it at once.
    pub late_ok: bool,
    /// A request id that the caller chooses. The cluster remembers it for 24 h to detect
    /// duplicates. If this is `None`, the client generates a key that covers only this request and
    /// its retries.
    pub key: Option<String>,
    /// Ignore the task's `dtstart`, and start its recurrence rules when the leader accepts the
    /// task. That time comes from the leader's clock, in whole seconds.
    pub starts_when_accepted: bool,
    /// Also warn if no worker can run the task, if its schedule skips months, or if a calendar is
    /// closed at the time of its next run. These checks slow the request down.
    pub advise: bool,
}

impl Submission {
    /// Returns a submission of this task with all options turned off.
    pub fn new(spec: TaskSpec) -> Self {
        Self { spec, late_ok: false, key: None, starts_when_accepted: false, advise: false }
    }

    /// Validates the submission, and converts it to a gRPC request that has a request key.
    pub(crate) fn to_wire(&self) -> Result<v1::SubmitRequest, ClientError> {
        validate::validate_task_spec(&self.spec, &Policy::default())?;
        let key = caller_request_key(&self.spec.namespace, self.key.as_deref())?;

        let spec = to_wire::task_spec_for_submit(&self.spec, self.starts_when_accepted);
        Ok(v1::SubmitRequest {
            request: Some(key),
            task: Some(spec),
            late_ok: self.late_ok,
            advise: self.advise,
        })
    }

    /// Returns a request that creates the task, or updates it if a task with this name exists. The
    /// request does not use [`key`](Self::key).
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
    /// The generation (version number) that the task had when the caller read it. The update is
    /// rejected if the generation has changed since.
    pub generation: u64,
    /// The complete new definition. A policy that the old definition set and this one omits goes
    /// back to the cluster's default. A policy that both definitions omit keeps its current value.
    pub spec: TaskSpec,
    /// Has the same meaning as [`Submission::late_ok`]. It applies only if the update changes the
    /// schedule.
    pub late_ok: bool,
    /// Ignore the task's `dtstart`. Existing recurrence rules keep their start time, and new rules
    /// start when the update is accepted.
    pub starts_when_accepted: bool,
}

/// Selects which page of a list to read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Maximum number of entries; 0 means no limit.
    pub limit: u32,
    /// The cursor that was returned with the previous page. It is empty for the first page.
    pub cursor: String,
}

/// Result of a wait.
pub type WaitOutcome = v1::WaitReply;

/// Generates a request key for one request and its retries. The key stays valid long enough even if
/// the client's clock is wrong by some minutes.
pub(crate) fn generate_request_key() -> v1::RequestKey {
    to_wire::request_key(&RequestKey::Client {
        expires_at: clock::wall_time().plus_millis(REQUEST_TTL_MS),
        nonce: rand::rng().random(),
    })
}

/// Validates the caller's `key`, and converts it to a request key. If `key` is `None`, this
/// generates a request key.
pub(crate) fn caller_request_key(
    namespace: &str,
    key: Option<&str>,
) -> Result<v1::RequestKey, ClientError> {
    let Some(key) = key else { return Ok(generate_request_key()) };
    validate::validate_name("request id", key)?;

    let request_key = RequestKey::Caller { namespace: namespace.to_owned(), key: key.to_owned() };
    Ok(to_wire::request_key(&request_key))
}
