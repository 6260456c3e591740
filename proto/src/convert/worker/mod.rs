//! Converts between the messages on a worker's stream and `sched-core` types. Both the worker and
//! the leader use this module.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use sched_core::access::NamespaceRules;
use sched_core::limits::{
    SESSION_ATTEMPT_TOKENS_MAX, SESSION_OPENINGS_MAX, WORKER_PREFETCH_MAX, WORKER_QUEUES_MAX,
    WORKER_SLOTS_MAX,
};
use sched_core::run::reason::RaisedError;
use sched_core::run::{ResourceUsage, RunResult, Verdict};
use sched_core::task::DeliveryGuarantee;
use sched_core::task::trace::TraceContext;
use sched_core::workers::lease;
use sched_core::workers::session::JournalPosition;
use sched_core::{AttemptToken, Command, NodeId, RunId, SessionId, TaskId, Timestamp};

use super::access::{rules_from_wire, rules_to_wire};
use super::to_wire::{resource_usage, run_id, trigger_params};
use crate::action::Action;
use crate::{v1, worker as pb};

/// The version of the protocol that this build speaks.
pub const PROTOCOL_VERSION: u32 = 3;

/// An invalid message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    /// A required field is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// The action has a kind or a field that only a newer release knows.
    #[error("action has a part that this version does not know")]
    Action,
    /// The namespace's rules cannot be parsed. The run must not start, because the rules could not
    /// be enforced.
    #[error("rules of the namespace: {0}")]
    Rules(String),
    /// A field has a value that this build does not know.
    #[error("{field} has the value {value}, which this version does not know")]
    Unknown {
        /// Name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
    /// A field is outside its limits.
    #[error("{field} is {value}, expected {expected}")]
    OutOfRange {
        /// Name of the field.
        field: &'static str,
        /// Its value.
        value: u64,
        /// Accepted values.
        expected: String,
    },
}

/// Everything that a worker needs to execute an attempt. This is the decoded form of the `Run`
/// message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    /// The run.
    pub run: RunId,
    /// The run's idempotency key, if that is not its id.
    pub key: Option<String>,
    /// What the attempt must know of its run's steps before it reads them.
    pub steps: StepContext,
    /// The attempt.
    pub token: AttemptToken,
    /// The task's namespace.
    pub namespace: String,
    /// The task's name.
    pub task_name: Option<String>,
    /// Scheduled start time of the run.
    pub scheduled_at: Timestamp,
    /// Which attempt of the run this is, from 1.
    pub attempt_number: u32,
    /// Action to execute.
    pub action: Action,
    /// Time limit for the attempt. If it is exceeded, the whole process tree is killed.
    pub time_limit: Option<Duration>,
    /// Parameters of a manual trigger.
    pub params: Vec<(String, String)>,
    /// Results of the upstream runs, by task name.
    pub inputs: BTreeMap<String, Bytes>,
    /// The upstream run that caused this run.
    pub follows: Option<RunId>,
    /// Whether the run may be started more than once. An at-most-once attempt keeps running if its
    /// worker loses contact with the cluster.
    pub delivery: DeliveryGuarantee,
    /// How long the cluster waits for the attempt after losing contact with the worker.
    pub lease: Duration,
    /// If true, the worker must reattach to the action instead of starting it, because an earlier
    /// attempt may already have started it.
    pub reattach_only: bool,
    /// The most recent result that an earlier attempt of this run reported.
    pub last_result: Vec<u8>,
    /// Rules of the namespace.
    pub rules: NamespaceRules,
    /// Secrets that the action names.
    pub secrets: Secrets,
    /// Number of this try, starting at 1. Reassigning the run to another worker does not count as a
    /// new try.
    pub try_number: u32,
    /// Trace to which the attempt belongs.
    pub trace: Option<TraceContext>,
    /// Name of the worker that executes the attempt. It is set only for a task that runs on every
    /// worker.
    pub worker: Option<String>,
}

/// What an attempt must know of its run's steps before it reads them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StepContext {
    /// What a step that has no record yet appends to its name in its idempotency key.
    pub key_suffix: String,
    /// Whether a newer release than the worker's has written steps of the run.
    pub has_newer_steps: bool,
}

impl Assignment {
    /// Returns the key by which other systems can recognize a repetition of the run.
    pub fn idempotency_key(&self) -> String {
        self.key.clone().unwrap_or_else(|| self.run.to_string())
    }
}

/// Values of secrets by name. They stay in memory, and no debug output contains them.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secrets(BTreeMap<String, Bytes>);

impl Secrets {
    /// Returns the value of a secret.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.get(name).map(|value| &value[..])
    }

    /// Returns all values.
    pub fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.0.values().map(|value| &value[..])
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl FromIterator<(String, Bytes)> for Secrets {
    fn from_iter<T: IntoIterator<Item = (String, Bytes)>>(secrets: T) -> Self {
        Self(secrets.into_iter().collect())
    }
}

/// Returns the wire form of an attempt token, the log position at which an attempt was assigned.
pub fn token_to_wire(token: AttemptToken) -> pb::Token {
    pb::Token { index: token.index, position: token.position }
}

/// Returns the wire form of an attempt.
pub fn attempt_to_wire(run: RunId, token: AttemptToken) -> pb::Attempt {
    pb::Attempt { run: Some(run_id(run)), token: Some(token_to_wire(token)) }
}

/// Reads a run id.
///
/// # Errors
/// Fails if the id is missing.
pub fn run_id_from_wire(run: Option<v1::RunId>) -> Result<RunId, WireError> {
    let run = run.ok_or(WireError::Missing("run"))?;
    Ok(RunId::new(TaskId(run.task), run.number))
}

/// Reads an attempt.
///
/// # Errors
/// Fails if the attempt, its run id or its token is missing.
pub fn attempt_from_wire(
    attempt: Option<&pb::Attempt>,
) -> Result<(RunId, AttemptToken), WireError> {
    let attempt = attempt.ok_or(WireError::Missing("attempt"))?;
    let token = attempt.token.ok_or(WireError::Missing("attempt.token"))?;
    let run = run_id_from_wire(attempt.run)?;
    Ok((run, AttemptToken { index: token.index, position: token.position }))
}

/// Builds the `Run` message that a leader would send for `assignment`. An invalid action is encoded
/// as empty bytes, which the worker rejects.
pub fn assignment_to_wire(assignment: &Assignment) -> pb::Run {
    let action = assignment.action.clone().check_and_encode().unwrap_or_default();

    pb::Run {
        attempt: Some(attempt_to_wire(assignment.run, assignment.token)),
        namespace: assignment.namespace.clone(),
        task_name: assignment.task_name.clone().unwrap_or_default(),
        scheduled_at_ms: assignment.scheduled_at.as_millis(),
        attempt_number: assignment.attempt_number,
        action: action.bytes.into(),
        time_limit_ms: assignment.time_limit.map(millis),
        params: trigger_params(&assignment.params),
        inputs: assignment.inputs.clone().into_iter().collect(),
        follows: assignment.follows.map(run_id),
        delivery: delivery_to_wire(assignment.delivery).into(),
        lease_ms: millis(assignment.lease),
        can_reattach: matches!(assignment.action, Action::Kubernetes(_)),
        reattach_only: assignment.reattach_only,
        last_result: Bytes::copy_from_slice(&assignment.last_result),
        rules: Some(rules_to_wire(&assignment.rules)),
        secrets: assignment.secrets.0.clone().into_iter().collect(),
        try_number: assignment.try_number,
        traceparent: traceparent(assignment.trace),
        worker: assignment.worker.clone().unwrap_or_default(),
        key: assignment.key.clone().unwrap_or_default(),
        step_key_suffix: assignment.steps.key_suffix.clone(),
        has_newer_steps: assignment.steps.has_newer_steps,
        may_overlap: false,
        is_local: false,
        headers: Default::default(),
    }
}

/// Returns the wire form of a trace context, which is empty if there is no trace.
pub fn traceparent(trace: Option<TraceContext>) -> String {
    trace.map(|trace| trace.to_string()).unwrap_or_default()
}

/// Returns the wire form of a delivery.
pub fn delivery_to_wire(delivery: DeliveryGuarantee) -> pb::Delivery {
    match delivery {
        DeliveryGuarantee::AtLeastOnce => pb::Delivery::AtLeastOnce,
        DeliveryGuarantee::AtMostOnce => pb::Delivery::AtMostOnce,
    }
}

/// Returns the lease of an attempt: how long the cluster waits for it after losing contact with the
/// worker. On the wire, 0 stands for the lease of a session, which is the shortest one.
pub fn lease_from_wire(run: &pb::Run) -> Duration {
    let lease_ms = match run.lease_ms {
        0 => lease::SESSION_LEASE_MS,
        ms => ms.min(lease::MAX_MS),
    };
    Duration::from_millis(lease_ms)
}

/// Converts the leader's `Run` message to an `Assignment`.
///
/// # Errors
/// Fails if a field is missing or has a value that this build does not know.
pub fn assignment_from_wire(run: pb::Run) -> Result<Assignment, WireError> {
    let (id, token) = attempt_from_wire(run.attempt.as_ref())?;
    let lease = lease_from_wire(&run);
    let action = Action::decode(&run.action).map_err(|_| WireError::Action)?;
    let delivery = match decode_enum::<pb::Delivery>("delivery", run.delivery)? {
        pb::Delivery::Unspecified | pb::Delivery::AtLeastOnce => DeliveryGuarantee::AtLeastOnce,
        pb::Delivery::AtMostOnce => DeliveryGuarantee::AtMostOnce,
    };
    let rules = match run.rules {
        Some(rules) => {
            rules_from_wire(rules).map_err(|error| WireError::Rules(error.to_string()))?
        }
        None => NamespaceRules::default(),
    };

    Ok(Assignment {
        lease,
        reattach_only: run.reattach_only,
        run: id,
        key: Some(run.key).filter(|key| !key.is_empty()),
        steps: StepContext {
            key_suffix: run.step_key_suffix,
            has_newer_steps: run.has_newer_steps,
        },
        token,
        namespace: run.namespace,
        worker: Some(run.worker).filter(|name| !name.is_empty()),
        task_name: Some(run.task_name).filter(|name| !name.is_empty()),
        scheduled_at: Timestamp::from_millis(run.scheduled_at_ms),
        attempt_number: run.attempt_number,
        action,
        time_limit: run.time_limit_ms.map(Duration::from_millis),
        params: super::from_wire::trigger_params(run.params),
        inputs: run.inputs.into_iter().collect(),
        follows: run.follows.map(|id| RunId::new(TaskId(id.task), id.number)),
        delivery,
        last_result: run.last_result.into(),
        rules,
        secrets: run.secrets.into_iter().collect(),
        try_number: run.try_number,
        // Ignore an invalid `traceparent`, because an error in tracing must not keep a run from
        // starting.
        trace: run.traceparent.parse().ok(),
    })
}

/// Returns the wire form of a result.
///
/// Two verdicts change their shape, and [`result_from_wire`] changes them back. `Retry` is sent as
/// a `Failure` with a delay, and `Abandoned` as `Stopped` if the worker is stopping.
pub fn result_to_wire(result: &RunResult) -> pb::Result {
    let (verdict, reason, delay_ms) = match &result.verdict {
        Verdict::Success | Verdict::ResultDropped => (pb::Verdict::Success, "", 0),
        Verdict::Printed => (pb::Verdict::Printed, "", 0),
        Verdict::Unverified { has_printed: false } => (pb::Verdict::Unverified, "", 0),
        Verdict::Unverified { has_printed: true } => (pb::Verdict::UnverifiedPrinted, "", 0),
        Verdict::Failure { reason } => (pb::Verdict::Failure, reason.as_str(), 0),
        Verdict::Retry { delay_ms, reason } => (pb::Verdict::Failure, reason.as_str(), *delay_ms),
        Verdict::Terminated { reason } => (pb::Verdict::Terminated, reason.as_str(), 0),
        Verdict::GiveUp { reason } => (pb::Verdict::GiveUp, reason.as_str(), 0),
        Verdict::Unfit { reason } => (pb::Verdict::Unfit, reason.as_str(), 0),
        Verdict::Snooze { delay_ms, reason } => (pb::Verdict::Snooze, reason.as_str(), *delay_ms),
        Verdict::Cancelled => (pb::Verdict::Cancelled, "", 0),
        Verdict::Abandoned { reason, stopping: false } => {
            (pb::Verdict::Abandoned, reason.as_str(), 0)
        }
        Verdict::Abandoned { reason, stopping: true } => (pb::Verdict::Stopped, reason.as_str(), 0),
        Verdict::Lost { reason } => (pb::Verdict::Lost, reason.as_str(), 0),
        Verdict::Unknown { reason } => (pb::Verdict::Unknown, reason.as_str(), 0),
    };

    let error = result.error.as_deref();
    pb::Result {
        verdict: verdict.into(),
        reason: reason.to_owned(),
        delay_ms,
        exit_code: result.exit_code,
        started_at_ms: result.started_at.as_millis(),
        ended_at_ms: result.ended_at.as_millis(),
        output_tail: Bytes::copy_from_slice(&result.output_tail),
        result: Bytes::copy_from_slice(&result.result),
        usage: result.usage.map(resource_usage),
        error_type: error.map(|error| error.type_name.clone()).unwrap_or_default(),
        error_place: error.map(|error| error.place.clone()).unwrap_or_default(),
    }
}

/// Reads a result and truncates it to [its limits](RunResult::truncate_to_limits), so that the
/// report always fits into a log entry.
///
/// # Errors
/// Fails if the verdict is missing or unknown.
pub fn result_from_wire(result: pb::Result) -> Result<RunResult, WireError> {
    let verdict = match decode_enum::<pb::Verdict>("result.verdict", result.verdict)? {
        pb::Verdict::Unspecified => return Err(WireError::Missing("result.verdict")),
        pb::Verdict::Success => Verdict::Success,
        pb::Verdict::Printed => Verdict::Printed,
        pb::Verdict::Unverified => Verdict::Unverified { has_printed: false },
        pb::Verdict::UnverifiedPrinted => Verdict::Unverified { has_printed: true },
        pb::Verdict::Failure if result.delay_ms > 0 => {
            Verdict::Retry { delay_ms: result.delay_ms, reason: result.reason }
        }
        pb::Verdict::Failure => Verdict::Failure { reason: result.reason },
        pb::Verdict::Terminated => Verdict::Terminated { reason: result.reason },
        pb::Verdict::GiveUp => Verdict::GiveUp { reason: result.reason },
        pb::Verdict::Unfit => Verdict::Unfit { reason: result.reason },
        pb::Verdict::Snooze => Verdict::Snooze { delay_ms: result.delay_ms, reason: result.reason },
        pb::Verdict::Cancelled => Verdict::Cancelled,
        pb::Verdict::Abandoned => Verdict::Abandoned { reason: result.reason, stopping: false },
        pb::Verdict::Stopped => Verdict::Abandoned { reason: result.reason, stopping: true },
        pb::Verdict::Lost => Verdict::Lost { reason: result.reason },
        pb::Verdict::Unknown => Verdict::Unknown { reason: result.reason },
    };

    let usage = result.usage.map(|usage| ResourceUsage {
        cpu_ms: usage.cpu_ms,
        memory_peak_bytes: usage.memory_peak_bytes,
    });
    let run_result = RunResult {
        verdict,
        exit_code: result.exit_code,
        started_at: Timestamp::from_millis(result.started_at_ms),
        ended_at: Timestamp::from_millis(result.ended_at_ms),
        output_tail: result.output_tail.into(),
        result: result.result.into(),
        usage,
        error: RaisedError::new(&result.error_type, &result.error_place),
    };
    Ok(run_result.truncate_to_limits())
}

/// Converts a worker's `Hello` message into the command that opens its session.
///
/// # Errors
/// Fails if the protocol version differs, the number of slots is out of range, there are too many
/// attempts, or an attempt is incomplete. Names and labels are checked later, when the command is
/// proposed, as for all other requests.
pub fn session_open_from_wire(hello: pb::Hello) -> Result<Command, WireError> {
    check_hello(&hello)?;

    let position = journal_position_from_wire(hello.journal_position.as_ref())?;
    let held = hello
        .held
        .iter()
        .map(|attempt| attempt_from_wire(Some(attempt)))
        .collect::<Result<_, _>>()?;

    Ok(Command::SessionOpen {
        position,
        openings: hello.openings,
        worker: hello.worker,
        journal: (u128::from(hello.journal_high) << 64) | u128::from(hello.journal_low),
        node: hello.node.map(NodeId),
        slots: hello.slots,
        labels: hello.labels.into_iter().collect(),
        held,
        queues: hello.queues.into_iter().collect(),
        dedicated: hello.dedicated,
        temporary: hello.temporary,
    })
}

/// Checks the protocol version of a `Hello`, and the limits on its numbers and lists.
fn check_hello(hello: &pb::Hello) -> Result<(), WireError> {
    if hello.protocol_version != PROTOCOL_VERSION {
        let expected = PROTOCOL_VERSION.to_string();
        return Err(out_of_range("protocol_version", hello.protocol_version.into(), expected));
    }
    if !(1..=WORKER_SLOTS_MAX).contains(&hello.slots) {
        let expected = format!("1 to {WORKER_SLOTS_MAX}");
        return Err(out_of_range("slots", hello.slots.into(), expected));
    }

    for (field, count, max) in [
        ("prefetch", hello.prefetch as usize, WORKER_PREFETCH_MAX as usize),
        ("held", hello.held.len(), SESSION_ATTEMPT_TOKENS_MAX),
        ("queues", hello.queues.len(), WORKER_QUEUES_MAX),
        ("openings", hello.openings.len(), SESSION_OPENINGS_MAX),
    ] {
        if count > max {
            return Err(out_of_range(field, count as u64, format!("at most {max}")));
        }
    }
    Ok(())
}

/// Converts a journal's end position to its wire form.
pub fn journal_position_to_wire(position: JournalPosition) -> pb::JournalPosition {
    pb::JournalPosition { length: position.length, head: Bytes::copy_from_slice(&position.head) }
}

/// Reads the position at which a worker's journal ends, if the worker sent a position.
///
/// # Errors
/// Fails if the hash is not 16 bytes long.
pub fn journal_position_from_wire(
    position: Option<&pb::JournalPosition>,
) -> Result<Option<JournalPosition>, WireError> {
    let Some(position) = position else { return Ok(None) };
    let head = position.head.as_ref().try_into().map_err(|_| {
        let size = position.head.len() as u64;
        out_of_range("journal_position.head", size, "16 bytes".to_owned())
    })?;
    Ok(Some(JournalPosition { length: position.length, head }))
}

/// Splits a journal id into its high and low 64 bits, in that order.
pub fn journal_id_to_wire(journal: u128) -> (u64, u64) {
    // The casts truncate on purpose: each keeps one half.
    ((journal >> 64) as u64, journal as u64)
}

/// Returns the wire form of a session id.
pub fn session_to_wire(session: SessionId) -> pb::Token {
    token_to_wire(session.0)
}

fn out_of_range(field: &'static str, value: u64, expected: String) -> WireError {
    WireError::OutOfRange { field, value, expected }
}

fn decode_enum<E: TryFrom<i32>>(field: &'static str, value: i32) -> Result<E, WireError> {
    E::try_from(value).map_err(|_| WireError::Unknown { field, value: value.into() })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
