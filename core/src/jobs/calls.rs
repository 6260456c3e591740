//! Rules for a single call, and reads of a job's calls from the tables.
//!
//! [`crate::jobs`] explains the backlog, lanes, stages and releases. This file also relies on these
//! terms:
//!
//! - A call's *key* is a name that its caller chose, so that the same work is not queued twice.
//! - A call's *position* is its end time and run number. Each stage is indexed in that order.
//! - Arguments and results are *large* if they are too big for the run's record. Each then has a
//!   record of its own.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::lanes::LaneColumn;
use super::{
    CallFilter, CallPosition, CallStage, FAILURE_JOB, JobMinute, Joins, NewCall, ReleaseId,
};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::history::minute::start_of_minute;
use crate::ids::{RunId, TaskId};
use crate::limits::{CALL_HEADER_BYTES_MAX, CALL_VALUE_BYTES_MAX, FAILURE_CAUSES_MAX, TRIES_MAX};
use crate::run::WaitReason::{Backlog, Blocked, Delayed, Ready};
use crate::run::queue::is_application_queue;
use crate::run::rate::Rate;
use crate::run::reason::{Cause, RaisedError, RequeueReason, RunReason};
use crate::run::{Run, RunState};
use crate::tables::{Key, Table, View, keys, read_record};
use crate::task::TaskStatus;
use crate::task::validate::{validate_duration, validate_name};
use crate::time::Timestamp;

/// All positions of calls.
pub const ALL_POSITIONS: Range<CallPosition> = (Timestamp::MIN, 0)..(Timestamp::MAX, u64::MAX);

/// The record of large arguments, or of a large result.
#[derive(Deserialize)]
struct Payload(#[serde(deserialize_with = "crate::tables::codec::copy_bytes")] Vec<u8>);

/// A group of a job's failed calls that have the same [fingerprint](RunReason::fingerprint).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailureCause {
    /// Hash of the fingerprint, or [`Self::OTHERS`].
    pub id: u32,
    /// Number of calls in the stage [`CallStage::Failed`].
    pub count: u64,
    /// Run number of the call that has failed last. That call may have been retried since.
    pub newest: u64,
    /// Why that call has failed.
    pub reason: RunReason,
    /// Time at which that call has failed.
    pub at: Timestamp,
}

impl FailureCause {
    /// Id of the group that takes all further causes once a job has [`FAILURE_CAUSES_MAX`].
    pub const OTHERS: u32 = 0;

    /// Reads all causes of a job, the most frequent first.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_all(view: &impl View, task: TaskId) -> Result<Vec<Self>, StorageFault> {
        let mut causes: Vec<Self> =
            keys::FailureCause::with(task).values(view, FAILURE_CAUSES_MAX + 1)?;
        causes.sort_by_key(|cause| std::cmp::Reverse(cause.count));
        Ok(causes)
    }
}

impl RunReason {
    /// Returns the cause of the last failed try.
    fn try_cause(&self) -> Option<&Cause> {
        match self {
            Self::Failed(cause) | Self::Requeued(RequeueReason::TryFailed { cause, .. }) => {
                Some(cause)
            }
            _ => None,
        }
    }

    /// Returns the message with which a worker has reported the last failure.
    pub fn reported_message(&self) -> Option<&str> {
        match self.try_cause()? {
            Cause::Reported(message) | Cause::Raised { message, .. } => Some(message),
            _ => None,
        }
    }

    /// Whether the message of the last failure contains `text`, or the reason code equals `text`.
    fn matches_error(&self, text: &str) -> bool {
        let is_in_message = self.reported_message().is_some_and(|message| message.contains(text));
        is_in_message || text == <&str>::from(self)
    }

    /// Returns the error that the job has raised in the last failure.
    pub fn raised_error(&self) -> Option<&RaisedError> {
        match self.try_cause()? {
            Cause::Raised { error, .. } => Some(error),
            _ => None,
        }
    }

    /// Returns the text by which failures are grouped. Its hash is stored as the id of a
    /// [`FailureCause`], so the way in which it is computed is part of the disk format.
    ///
    /// - A raised error gives its type and place.
    /// - Any other report gives the words of its message that have no digit. So ids, addresses and
    ///   durations do not split a group, but a time limit differs from a crash.
    /// - A failure that the cluster has decided gives its reason code.
    pub fn fingerprint(&self) -> String {
        if let Some(error) = self.raised_error() {
            return format!("{}\n{}", error.type_name, error.place);
        }
        let Some(message) = self.reported_message() else {
            return <&str>::from(self).to_owned();
        };

        // Only ASCII counts, because Unicode's classes differ between releases.
        let has_digit = |word: &str| word.bytes().any(|byte| byte.is_ascii_digit());
        let words: Vec<&str> =
            message.split_ascii_whitespace().filter(|word| !has_digit(word)).collect();
        words.join(" ")
    }
}

/// Returns the external id of the calls that tell the [`FAILURE_JOB`] of a run.
pub(crate) fn failure_call_id(run: RunId) -> String {
    format!("{FAILURE_JOB}:{run}")
}

/// Checks an external id that a caller has given.
///
/// # Errors
/// Fails if it is no valid name, or has the form that only the calls of the [`FAILURE_JOB`] have.
pub fn validate_external_id(id: &str) -> Result<(), Rejection> {
    validate_name("external_id", id)?;

    let is_reserved = id.split_once(':').is_some_and(|(prefix, _)| prefix == FAILURE_JOB);
    reject_if(
        is_reserved,
        "external_id",
        format_args!("{id:?} is reserved; expected an id that does not begin with {FAILURE_JOB}:"),
    )
}

impl NewCall {
    /// Checks the call against the limits.
    ///
    /// # Errors
    /// The error names the invalid field, and says what is accepted.
    pub fn validate(&self) -> Result<(), Rejection> {
        let options = &self.options;
        let optional_names =
            [("key", &options.key), ("group_key", &options.group_key), ("queue", &options.queue)];
        validate_name("job", &self.job)?;
        for (field, name) in optional_names {
            if let Some(name) = name {
                validate_name(field, name)?;
            }
        }
        if let Some(id) = &options.external_id {
            validate_external_id(id)?;
        }

        validate_duration("max_wait", self.wait_ms_max.unwrap_or(0))?;
        self.validate_sizes()?;
        self.validate_options()?;
        self.validate_if_exists()
    }

    /// Checks the sizes of the arguments and the headers.
    fn validate_sizes(&self) -> Result<(), Rejection> {
        let argument_bytes = self.arguments.len();
        reject_if(
            argument_bytes > CALL_VALUE_BYTES_MAX,
            "args",
            format_args!(
                "has {argument_bytes} bytes, at most {CALL_VALUE_BYTES_MAX}; pass the address of \
                 large data"
            ),
        )?;

        let header_bytes = self.options.header_bytes();
        reject_if(
            header_bytes > CALL_HEADER_BYTES_MAX,
            "headers",
            format_args!("have {header_bytes} bytes, at most {CALL_HEADER_BYTES_MAX}"),
        )
    }

    /// Checks the call's own queue, priority, number of tries and expiry time.
    fn validate_options(&self) -> Result<(), Rejection> {
        let options = &self.options;
        if options.queue.as_ref().is_some_and(|queue| !is_application_queue(queue)) {
            let message = "is reserved for the cluster; expected a queue of the application";
            return Err(Rejection::invalid("queue", message));
        }
        if options.priority.is_some_and(|priority| priority.unsigned_abs() > 100) {
            return Err(Rejection::invalid("priority", "expected -100 to 100"));
        }
        if options.tries.is_some_and(|tries| !(1..=TRIES_MAX).contains(&tries)) {
            return Err(Rejection::invalid("tries", format!("expected 1 to {TRIES_MAX}")));
        }
        if options.expires.is_some() && options.expires <= self.due {
            let message = "is not after the time at which the call is due";
            return Err(Rejection::invalid("expires", message));
        }
        Ok(())
    }

    /// Checks the options that say what happens if a call with the same key exists.
    fn validate_if_exists(&self) -> Result<(), Rejection> {
        let options = &self.options;
        let joins_started = self.joins > Joins::Unstarted;
        if (options.replaces || joins_started) && options.key.is_none() {
            return Err(Rejection::invalid("if_exists", "needs a key"));
        }
        if options.replaces && joins_started {
            return Err(Rejection::invalid("if_exists", "expected one of replace, join and reuse"));
        }
        if self.wait_ms_max.is_some() && !options.replaces {
            let message = "needs a key, and if_exists must be replace";
            return Err(Rejection::invalid("max_wait", message));
        }
        Ok(())
    }
}

impl JobMinute {
    /// Reads the totals of a job for the minute that contains `at`, if anything has happened in it.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(
        view: &impl View,
        task: TaskId,
        at: Timestamp,
    ) -> Result<Option<Self>, StorageFault> {
        // The records form a ring, so the slot may still hold a minute of an earlier day.
        let minute: Option<Self> = read_record(view, &Key::JobMinute(task, Self::slot(at)))?;
        Ok(minute.filter(|minute| minute.begins == start_of_minute(at)))
    }
}

impl CallFilter {
    /// Whether the run is a call that this filter selects.
    pub fn matches(&self, run: &Run) -> bool {
        run.call_stage().is_some_and(|stage| self.stages.contains(&stage))
            && self.key.as_deref().is_none_or(|key| run.call_key() == Some(key))
            && self.group_key.as_deref().is_none_or(|key| run.group_key() == key)
            && self.cause.is_none_or(|cause| run.failure_cause() == Some(cause))
            && self.error.as_deref().is_none_or(|text| run.reason.matches_error(text))
    }
}

impl TaskStatus {
    /// Returns the releases whose workers may take the task's runs, or `None` if the task is not a
    /// job.
    pub fn releases(&self) -> Option<Vec<ReleaseId>> {
        let job = self.job.as_ref()?;
        Some(job.releases.iter().map(|release| release.id).collect())
    }
}

impl Run {
    /// Returns the stage of a call, or `None` if the run is not a call.
    pub fn call_stage(&self) -> Option<CallStage> {
        let call = self.call.as_ref()?;
        Some(match self.state {
            RunState::Pending(Delayed { .. }) => CallStage::Scheduled,
            RunState::Pending(Ready | Blocked) => CallStage::Admitted,
            RunState::Pending(_) => CallStage::Backlog,
            RunState::Assigned { .. } | RunState::Running { .. } | RunState::Expanded => {
                CallStage::Running
            }
            RunState::Finished => CallStage::Finished,
            // Dismissing a failed call removes its cause, and leaves its run state as it is.
            RunState::Failed | RunState::Lost { .. } if call.cause.is_some() => CallStage::Failed,
            RunState::Failed | RunState::Lost { .. } | RunState::Terminated => CallStage::Discarded,
        })
    }

    /// Returns the position of a call within its stage. A LOST call has no end time, so the time of
    /// its last assignment is used. A call that retention has spared moves back in the line.
    pub fn call_position(&self) -> CallPosition {
        let lost_at = if self.state.is_lost() { self.last_assigned_at() } else { None };
        let Some(ended_at) = self.times.ended_at.or(lost_at) else {
            return (Timestamp::MIN, self.id.number);
        };

        let spared_at = self.call.as_ref().and_then(|call| call.spared_at);
        (ended_at.max(spared_at.unwrap_or(ended_at)), self.id.number)
    }

    /// Returns the key of a call.
    pub fn call_key(&self) -> Option<&str> {
        self.call.as_ref()?.options.key.as_deref()
    }

    /// Returns the caller's own id for a call.
    pub fn external_id(&self) -> Option<&str> {
        self.call.as_ref()?.options.external_id.as_deref()
    }

    /// Returns the id of the [`FailureCause`] that counts this call.
    pub fn failure_cause(&self) -> Option<u32> {
        let cause = self.call.as_ref()?.cause?;
        let is_failed = self.call_stage() == Some(CallStage::Failed);
        is_failed.then_some(cause)
    }

    /// Returns the group key of a call. It is empty if the call has none.
    pub fn group_key(&self) -> &str {
        let group_key = self.call.as_ref().and_then(|call| call.options.group_key.as_deref());
        group_key.unwrap_or_default()
    }

    /// Returns the column in which its lane counts a call, or `None` if the call needs no more work
    /// or attention.
    pub(crate) fn lane_column(&self) -> Option<LaneColumn> {
        Some(match self.call_stage()? {
            // A refused attempt counts too, or later calls would pass this one.
            CallStage::Scheduled if self.attempts_count > 0 => LaneColumn::Interrupted,
            CallStage::Scheduled if self.awaits_room() => LaneColumn::Interrupted,
            CallStage::Scheduled => LaneColumn::Scheduled,
            CallStage::Backlog if self.state == RunState::Pending(Backlog) => LaneColumn::Backlog,
            CallStage::Backlog => LaneColumn::Successor,
            CallStage::Admitted => LaneColumn::Admitted,
            CallStage::Running => LaneColumn::Running,
            CallStage::Failed => LaneColumn::Failed,
            CallStage::Finished | CallStage::Discarded => return None,
        })
    }

    /// Returns the [turn](super::lanes) of an admitted call. It is 0 for other kinds of runs.
    pub(crate) fn turn(&self) -> u64 {
        self.call.as_ref().map_or(0, |call| call.admission.turn)
    }

    /// Returns the turn that a call in the backlog has taken over from the call that it replaces.
    pub(crate) fn kept_turn(&self) -> Option<u64> {
        let is_new = self.attempts_count == 0 && self.tries.before_retry.is_none();
        let turn = self.turn();
        if is_new && turn > 0 { Some(turn) } else { None }
    }

    /// Returns the rate limit of a call's group key.
    pub(crate) fn group_key_rate(&self) -> Option<Rate> {
        self.call.as_ref()?.admission.rate
    }

    /// Returns the time at which a call fails because it has not started. A call that an operator
    /// has retried does not expire.
    pub(crate) fn call_expiry(&self) -> Option<Timestamp> {
        let expires = self.call.as_ref()?.options.expires?;
        let is_retried = self.tries.before_retry.is_some();
        let can_expire = self.state.is_pending() && !self.has_started() && !is_retried;
        can_expire.then_some(expires)
    }

    /// Whether the run is a call whose arguments have a record of their own.
    pub(crate) fn has_arguments_record(&self) -> bool {
        self.state != RunState::Finished
            && self.call.as_ref().is_some_and(|call| call.has_large_arguments())
    }

    /// Returns the maximum number of tries: the caller's, or else the task's.
    pub fn tries_max(&self, status: &TaskStatus) -> u32 {
        self.call.as_ref().and_then(|call| call.options.tries).unwrap_or(status.policy.tries.max)
    }

    /// Adapts the policies that a call has just copied from its job to the call's own options, and
    /// records which generation of the job they came from.
    pub(crate) fn apply_call_options(&mut self, status: &TaskStatus) {
        let Some(call) = &self.call else { return };
        self.generation = status.generation;

        // This policy is meant for the job's schedule. A call runs once.
        self.policy.each_worker = false;

        self.policy.priority = call.options.priority.unwrap_or(self.policy.priority);
        self.queue = call.options.queue.clone().or(self.queue.take());

        // Keep the call away from the releases that have already refused its arguments. If all have
        // refused them, keep all releases, so that the call uses up its tries and fails visibly
        // instead of waiting forever.
        let may_fit = |release: &ReleaseId| !call.unfit.contains(release);
        if let Some(releases) = &mut self.releases
            && releases.iter().any(may_fit)
        {
            releases.retain(may_fit);
        }
    }

    /// Reads the whole arguments of a call. Returns `None` for other runs, and for a finished call
    /// that has given up large arguments.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_arguments(&self, view: &impl View) -> Result<Option<Vec<u8>>, StorageFault> {
        let Some(call) = &self.call else { return Ok(None) };
        if !call.has_large_arguments() {
            return Ok(Some(call.arguments.clone()));
        }

        let payload: Option<Payload> = read_record(view, &Key::Arguments(self.id))?;
        Ok(payload.map(|Payload(bytes)| bytes))
    }

    /// Reads the whole result of a run.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_result(&self, view: &impl View) -> Result<Vec<u8>, StorageFault> {
        let has_own_record = self.call.as_ref().is_some_and(|call| call.has_large_result());
        if !has_own_record {
            return Ok(self.result.clone());
        }

        let payload: Option<Payload> = read_record(view, &Key::LargeResult(self.id))?;
        Ok(payload.map(|Payload(bytes)| bytes).unwrap_or_default())
    }
}

/// The end of a range from which [`scan_calls`] reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Ascending positions.
    OldestFirst,
    /// Descending positions.
    NewestFirst,
}

/// Returns the positions of up to `limit` calls of a job that are in one of `stages`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn scan_calls(
    view: &impl View,
    task: TaskId,
    stages: &[CallStage],
    range: Range<CallPosition>,
    order: Order,
    limit: usize,
) -> Result<Vec<CallPosition>, StorageFault> {
    scan_calls_of_group_key(view, (task, None), stages, range, order, limit)
}

/// Like [`scan_calls`], but only for the calls with a group key, if one is given.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn scan_calls_of_group_key(
    view: &impl View,
    (task, group_key): (TaskId, Option<&str>),
    stages: &[CallStage],
    range: Range<CallPosition>,
    order: Order,
    limit: usize,
) -> Result<Vec<CallPosition>, StorageFault> {
    if range.is_empty() {
        return Ok(Vec::new());
    }

    // The index is sorted by stage first, so read up to `limit` positions from each stage.
    let mut positions = Vec::new();
    for stage in CallStage::ALL.into_iter().filter(|stage| stages.contains(stage)) {
        let [from, to] = [range.start, range.end]
            .map(|(at, number)| Key::JobCall(task, group_key, stage, at, number).encode());
        let page = match order {
            Order::OldestFirst => view.scan(Table::Calls, &from, &to, limit)?,
            Order::NewestFirst => view.scan_back(Table::Calls, &from, &to, limit)?,
        };
        for (key, _) in page {
            let (.., at, number) = keys::JobCall::parts(&key)?;
            positions.push((at, number));
        }
    }

    positions.sort_unstable();
    if order == Order::NewestFirst {
        positions.reverse();
    }
    positions.truncate(limit);
    Ok(positions)
}

/// Returns the newest calls of a job that have this key, oldest first. There are at most two, and
/// they include every call with this key that waits or runs.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn calls_with_key(view: &impl View, task: TaskId, key: &str) -> Result<Vec<Run>, StorageFault> {
    let numbers: Vec<u64> = read_record(view, &Key::CallKey(task, key))?.unwrap_or_default();

    let mut calls = Vec::new();
    for number in numbers {
        let id = RunId::new(task, number);
        if let Some(call) = read_record::<Run>(view, &Key::Run(id))? {
            calls.push(call);
        }
    }
    Ok(calls)
}

/// Returns up to `limit` calls with an external id, by descending run id. With `below`, the list
/// continues after that run.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn calls_with_external_id(
    view: &impl View,
    namespace: &str,
    external_id: &str,
    below: Option<RunId>,
    limit: usize,
) -> Result<Vec<RunId>, StorageFault> {
    let (from, end) = keys::ExternalId::with(namespace).with(external_id).all();
    let to = below.map_or(end, |run| Key::ExternalId(namespace, external_id, run).encode());

    let mut runs = Vec::new();
    for (key, _) in view.scan_back(Table::Jobs, &from, &to, limit)? {
        let (_, _, run) = keys::ExternalId::parts(&key)?;
        runs.push(run);
    }
    Ok(runs)
}
