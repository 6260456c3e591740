//! Steps, which let a run continue where an earlier attempt has stopped.
//!
//! A *step* is a named part of a run's work whose outcome is stored once. Every attempt starts the
//! job's code from the top, and a step that is already *closed* gives its stored outcome at once.
//! Steps are matched by name and not by position, so a run can continue with new code.
//!
//! | [`StepKind`] | What the step is | It closes when |
//! |---|---|---|
//! | `Run` | a piece of the job's code | the code returns, or fails for the last time |
//! | `Sleep` | a pause | its time is over |
//! | `Wait` | a wait for an [answer](super::answers) from outside | an answer arrives, or the wait times out |
//! | `Gather` | a wait for *subtasks*, the runs that it starts | the last subtask has ended |
//!
//! An attempt that reaches a sleep, wait or gather that is not over does not wait on its worker. It
//! ends with a *snooze*, which asks for a later attempt and uses up no try. The run is then
//! *suspended*: it is delayed, and holds no slot. It gets its next attempt when the step closes.
//!
//! This file has the records. The commands that change them are handled in `apply/steps`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{Rejection, StorageFault};
use crate::ids::RunId;
use crate::jobs::{NewCall, ReleaseId};
use crate::limits::{STEP_OVERHEAD_BYTES, SUBTASK_ERROR_BYTES_MAX};
use crate::run::answers::{AnswerId, ExpectedAnswer, Mailbox};
use crate::run::reason::{RequeueReason, RunReason};
use crate::run::{Run, RunState, WaitReason};
use crate::tables::{Key, View, keys, read_record};
use crate::task::{Policy, TaskSpec, TaskStatus};
use crate::text::truncate_to_bytes;
use crate::time::Timestamp;

/// Label by which a task or job allows the runs of the named task to start it as a subtask.
/// Applications need no such permission.
pub const SUBTASK_LABEL: &str = "subtask-of";

/// Type of the error that the libraries raise for a wait that has timed out.
const TIMEOUT_ERROR_TYPE: &str = "StepTimeout";

/// The record of a step.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Step {
    /// Name, unique in the run.
    pub name: String,
    /// Orders the steps of a run by the time at which the run reached them.
    pub number: u64,
    /// What closes the step.
    pub kind: StepKind,
    /// State.
    pub state: StepState,
    /// The value or the answer, as the JSON text that was sent.
    pub value: String,
    /// Message of the last failure. For a wait, why it has dropped an answer.
    pub error: String,
    /// Type of the error in that failure. Empty if the worker has named none.
    pub error_type: String,
    /// Name of the caller that has answered.
    pub by: String,
    /// The question that a wait asks of people.
    pub prompt: String,
    /// Whether a wait takes only the answers `true` and `false`.
    pub is_boolean: bool,
    /// Start of the step's last try.
    pub started_at: Timestamp,
    /// End of that try.
    pub ended_at: Option<Timestamp>,
    /// End of a sleep, or timeout of a wait.
    pub until: Option<Timestamp>,
    /// Number of subtasks.
    pub total: u32,
    /// Number of subtasks that have ended.
    pub ended: u32,
    /// Number of ended subtasks that have failed.
    pub failed: u32,
    /// Total size of the subtasks' results.
    pub result_bytes: u64,
    /// The answers that a wait takes.
    pub expected: Vec<ExpectedAnswer>,
    /// The answer that a wait has taken.
    pub answer: Option<AnswerId>,
    /// The run's [`RunSteps::rewinds`] when it first reached the step.
    pub rewinds: u32,
}

/// The kind of a step, which decides what closes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum StepKind {
    /// A piece of the job's code. It closes when the code returns, or fails for the last time.
    #[default]
    Run,
    /// A pause. It closes when its time is over.
    Sleep,
    /// A wait for an answer. It closes with the answer, or at its timeout.
    Wait,
    /// A wait for subtasks. It closes when the last of them has ended.
    Gather,
}

/// State of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum StepState {
    /// The step has begun.
    #[default]
    Open,
    /// The next attempt that reaches the step must begin it. This is the state after a failure that
    /// will be repeated, and also the state of a new step before its first try.
    Retrying,
    /// The step has its value.
    Finished,
    /// The step has failed with no try left, or one of its subtasks has.
    Failed,
    /// No answer has come in time.
    TimedOut,
}

/// What an attempt asks of a step.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment of a variant describes its fields")]
pub enum StepAction {
    /// The attempt is about to run the step's code.
    Start,
    /// The code has returned `value` after `ran_ms`.
    Finish { value: String, ran_ms: u64 },
    /// The code has failed. If `retry` is `None`, the step is repeated if the run has a try left.
    Fail { error: String, error_type: String, ran_ms: u64, retry: Option<bool> },
    /// Sleeps for this many milliseconds.
    Sleep(u64),
    /// Waits for an answer.
    Wait(Wait),
    /// Starts subtasks, and waits for all of them.
    Gather(Gather),
    /// The leader has withheld the attempt's request from the log, because the disks are low.
    /// `has_run` is set if the request reported the end of the step's code.
    Withheld { has_run: bool },
}

/// The wait that a step asks for.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Wait {
    /// Longest wait.
    pub timeout_ms: u64,
    /// A question for people. If it is not empty, it opens a problem.
    pub prompt: String,
    /// Whether the wait takes only the answers `true` and `false`.
    pub is_boolean: bool,
    /// The answers that the wait takes. Empty stands for any answer with the name of the step.
    pub expected: Vec<ExpectedAnswer>,
    /// The number of the answer that the wait has taken and its job cannot read, and the reason.
    /// The wait drops that answer, and goes on.
    pub unfit: Option<(u64, String)>,
}

/// The subtasks that a step asks for.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Gather {
    /// The subtasks, in the order of their results.
    pub subtasks: Vec<NewSubtask>,
    /// As in [`crate::Command::Enqueue`].
    pub new_jobs: Vec<(TaskSpec, Policy)>,
}

/// A subtask as it is requested.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct NewSubtask {
    /// A call without a key.
    pub call: NewCall,
    /// Set if the call names a task that is not a job. That task gets a manual run with these
    /// parameters.
    pub params: Option<Vec<(String, String)>>,
}

/// The record in which a step keeps a copy of a subtask's outcome, because retention may delete the
/// subtask's run before the step's run reads the outcome.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subtask {
    /// Its run.
    pub run: RunId,
    /// Its outcome.
    pub outcome: SubtaskOutcome,
}

/// The outcome of a subtask. All but the first two are failures.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SubtaskOutcome {
    /// The run has not ended, or is LOST.
    Open,
    /// The run has finished with this result.
    Finished(String),
    /// The run has failed or was cancelled.
    Failed {
        /// The beginning of its worker's message, or else its reason code.
        error: String,
        /// Type of the error that it has raised, or empty.
        error_type: String,
    },
    /// The run has finished, but the step cannot store its result.
    TooLarge,
    /// Retention has deleted the run while it was LOST.
    Deleted,
}

/// The place of a subtask in the step that has started it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SubtaskLink {
    /// The run that has the step.
    pub parent: RunId,
    /// The [root](Run::root) of the parent.
    pub root: RunId,
    /// Name of the step.
    pub step: String,
    /// Position among the step's subtasks, from 0.
    pub index: u32,
    /// The subtask's idempotency key. It is stored, because the parent may be deleted first.
    pub key: DerivedKey,
}

/// An idempotency key that follows from the key of another run. It is the beginning of a SHA-256
/// hash, so its length does not grow with the depth of subtasks.
pub type DerivedKey = [u8; 16];

/// Returns the key for the place that `names` describe within the run that has `parent_key`. Other
/// systems remember such keys, so the input of the hash must never change.
pub(crate) fn derive_key(parent_key: &str, names: &[&str]) -> DerivedKey {
    let mut hash = Sha256::new().chain_update(parent_key);
    for name in names {
        hash.update([0]);
        hash.update(name);
    }

    let mut key = DerivedKey::default();
    key.copy_from_slice(&hash.finalize()[..size_of::<DerivedKey>()]);
    key
}

/// Returns what a step appends to its name in idempotency keys, if the run first reaches it after
/// this number of [`RunSteps::rewinds`].
pub fn key_suffix(rewinds: u32) -> String {
    if rewinds == 0 { String::new() } else { format!("@{rewinds}") }
}

fn key_to_text(key: DerivedKey) -> String {
    format!("{:032x}", u128::from_be_bytes(key))
}

/// What a run's record knows about its steps, so that no command has to read all of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunSteps {
    /// Number of steps.
    pub count: u32,
    /// Highest [`Step::number`] so far.
    pub last_number: u64,
    /// Sum of [`Step::bytes`], and of the sizes of the answers in the mailbox.
    pub bytes: u64,
    /// The open sleeps and waits with their deadlines, and the open gathers without one.
    pub open: BTreeMap<String, Option<Timestamp>>,
    /// The steps that the run waits for: they were open when the newest attempt last asked for
    /// them. One that is no longer in `open` has closed since.
    pub awaited: BTreeSet<String>,
    /// The steps that have failed or timed out with no step beginning after them, and the times at
    /// which they ended. A retry of the run repeats these steps. If a later step has begun, the job
    /// has handled the failure, and the failed step is removed from this map.
    pub unhandled: BTreeMap<String, Timestamp>,
    /// The steps of a script whose tries have failed in the newest attempt. A later attempt repeats
    /// them, unless the script goes on to another step.
    pub failed_tries: BTreeSet<String>,
    /// Set if the newest attempt was told to wait for room.
    pub room_wait: Option<RoomWait>,
    /// The answers that no wait has taken yet.
    pub mailbox: Mailbox,
    /// Number of retries that have forgotten steps. It is a part of the idempotency keys of the
    /// steps that begin afterwards, because they are new work.
    pub rewinds: u32,
    /// The newest release of the application that has written a step.
    pub release: Option<ReleaseId>,
}

/// A failed step whose stored failure every later attempt gets, unless a retry forgets the step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplayedFailure {
    /// Name of the step.
    pub step: String,
    /// Whether the run has failed because of it, so that a plain retry would fail again.
    pub has_failed_run: bool,
}

/// The point at which an attempt was told to wait for [room](crate::access::account).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RoomWait {
    /// All its steps are stored. It may still succeed if it needs no further step.
    AfterStep,
    /// The step with this name was not stored.
    ForStep(String),
}

impl StepAction {
    /// Whether the action reports the end of the step's code.
    pub fn has_run(&self) -> bool {
        matches!(self, Self::Finish { .. } | Self::Fail { .. } | Self::Withheld { has_run: true })
    }

    /// Whether the action computes a time from a duration, and so needs a confirmed clock.
    pub fn needs_confirmed_time(&self) -> bool {
        let has_duration =
            |subtask: &NewSubtask| subtask.call.is_due_relative || subtask.call.is_expiry_relative;
        match self {
            Self::Sleep(_) | Self::Wait(_) => true,
            Self::Gather(gather) => gather.subtasks.iter().any(has_duration),
            Self::Start | Self::Finish { .. } | Self::Fail { .. } | Self::Withheld { .. } => false,
        }
    }
}

impl StepState {
    /// Whether the step's outcome is final, so that all later attempts get the same one.
    pub fn is_closed(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::TimedOut)
    }
}

impl Step {
    /// Returns a step that has yet to be tried.
    pub(crate) fn new(name: &str, kind: StepKind) -> Self {
        Self { name: name.to_owned(), kind, state: StepState::Retrying, ..Self::default() }
    }

    /// Reads all steps of a run, in order.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_all(view: &impl View, run: &Run) -> Result<Vec<Self>, StorageFault> {
        let Some(summary) = &run.steps else { return Ok(Vec::new()) };

        let mut steps: Vec<Self> = keys::Step::with(run.id).values(view, summary.count as usize)?;
        steps.sort_by_key(|step| step.number);
        Ok(steps)
    }

    /// Reads the subtasks of this step of `run`, in order.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_subtasks(
        &self,
        view: &impl View,
        run: RunId,
    ) -> Result<Vec<Subtask>, StorageFault> {
        keys::Subtask::with(run).with(&self.name).values(view, self.total as usize)
    }

    /// Returns the size that the step and its subtasks count against
    /// [`crate::limits::STEPS_BYTES_MAX`].
    pub fn bytes(&self) -> u64 {
        let texts =
            [&self.name, &self.value, &self.error, &self.error_type, &self.by, &self.prompt];
        let expected_bytes: usize = self.expected.iter().map(ExpectedAnswer::bytes).sum();
        let answer_bytes = self.answer.as_ref().map_or(0, |answer| answer.name.len());
        let text_bytes =
            texts.into_iter().map(String::len).sum::<usize>() + expected_bytes + answer_bytes;

        // The key of the step, and of each subtask, holds the name once more.
        let record_bytes = STEP_OVERHEAD_BYTES + self.name.len() as u64;
        let overhead_bytes = record_bytes * u64::from(1 + self.total);
        overhead_bytes + self.result_bytes + text_bytes as u64
    }

    /// Returns the step's name as its idempotency key, and those of its subtasks, contain it.
    pub fn name_in_keys(&self) -> String {
        self.name.clone() + &key_suffix(self.rewinds)
    }

    /// Returns what this wait expects of an answer that is addressed to `name`. A wait for one name
    /// can also be addressed by the name of its step.
    pub fn expected_answer(&self, name: &str) -> Option<&ExpectedAnswer> {
        match self.expected.as_slice() {
            [only] if self.name == name => Some(only),
            all => all.iter().find(|expected| expected.name == name),
        }
    }

    /// Whether an attempt that needs the step must suspend.
    pub(crate) fn suspends(&self) -> bool {
        self.state == StepState::Open && self.kind != StepKind::Run
    }

    /// Closes an open sleep or wait whose time is over, or an open gather whose last subtask has
    /// ended. Leaves all other steps unchanged.
    pub(crate) fn close_if_over(&mut self, now: Timestamp) {
        let is_over = match self.until {
            Some(until) => until <= now,
            None => self.ended == self.total,
        };
        if !self.suspends() || !is_over {
            return;
        }

        self.ended_at = Some(self.until.unwrap_or(now));
        self.state = if self.kind == StepKind::Wait {
            StepState::TimedOut
        } else if self.failed > 0 {
            StepState::Failed
        } else {
            StepState::Finished
        };
    }

    /// Adds an outcome to the counters if `change` is 1, and subtracts it if `change` is -1.
    pub(crate) fn count(&mut self, outcome: &SubtaskOutcome, change: i32) {
        match outcome {
            SubtaskOutcome::Open => return,
            SubtaskOutcome::Finished(result) => {
                let bytes_change = i64::from(change) * result.len() as i64;
                self.result_bytes = self.result_bytes.saturating_add_signed(bytes_change);
            }
            _ => self.failed = self.failed.saturating_add_signed(change),
        }
        self.ended = self.ended.saturating_add_signed(change);
    }
}

impl SubtaskOutcome {
    /// Returns the outcome that a run has now. `None` stands for a deleted run.
    pub(crate) fn of(run: Option<&Run>) -> Self {
        let Some(run) = run else { return Self::Deleted };

        let has_large_result = run.call.as_ref().is_some_and(|call| call.has_large_result());
        let is_result_missing = has_large_result || run.reason == RunReason::ResultDropped;
        match run.state {
            RunState::Finished if is_result_missing => Self::TooLarge,
            RunState::Finished => Self::Finished(String::from_utf8_lossy(&run.result).into_owned()),
            RunState::Failed | RunState::Terminated => Self::failure(&run.reason),
            _ => Self::Open,
        }
    }

    /// Replaces [`Self::TooLarge`] by the result of the run `id`, if that has a record of its own.
    pub(crate) fn with_large_result(
        self,
        view: &impl View,
        id: RunId,
    ) -> Result<Self, StorageFault> {
        if self != Self::TooLarge {
            return Ok(self);
        }

        match read_record::<Run>(view, &Key::Run(id))? {
            Some(run) if run.reason != RunReason::ResultDropped => {
                let result = run.read_result(view)?;
                Ok(Self::Finished(String::from_utf8_lossy(&result).into_owned()))
            }
            _ => Ok(self),
        }
    }

    /// Returns the outcome of a run that has failed or was cancelled for this reason.
    fn failure(reason: &RunReason) -> Self {
        let reason_code: &str = reason.into();
        let message = reason.reported_message().unwrap_or(reason_code);
        let error_type =
            reason.raised_error().map(|error| error.type_name.clone()).unwrap_or_default();

        // The message and the error's type share one size limit.
        let bytes_max = SUBTASK_ERROR_BYTES_MAX.saturating_sub(error_type.len());
        Self::Failed { error: truncate_to_bytes(message, bytes_max).to_owned(), error_type }
    }
}

impl Run {
    /// Returns the run's idempotency key, or `None` if its id serves as the key. If the run is a
    /// child on one worker, `parent` must be the run for all workers.
    ///
    /// A subtask's key names its place in the gather. So a run that takes that place after a
    /// restore or a deletion gets the same key, although it has another id.
    pub fn derived_key(&self, parent: Option<&Run>) -> Option<String> {
        let link = parent.unwrap_or(self).subtask.as_ref()?;
        let subtask_key = key_to_text(link.key);
        match self.required_worker() {
            Some(worker) => Some(key_to_text(derive_key(&subtask_key, &[worker]))),
            None => Some(subtask_key),
        }
    }

    /// Whether a newer release than `release` has written steps of the run.
    pub fn has_newer_steps(&self, status: &TaskStatus, release: ReleaseId) -> bool {
        let writer = self.steps.as_ref().and_then(|steps| steps.release);
        let Some((job, writer)) = status.job.as_ref().zip(writer) else { return false };
        job.is_older(release, writer)
    }

    /// Keeps the run away from releases that are older than its steps, unless no other is left.
    pub(crate) fn avoid_older_releases(&mut self, status: &TaskStatus) {
        if self.steps.is_none() {
            return;
        }
        let Some(releases) = &self.releases else { return };

        let mut current = releases.clone();
        current.retain(|release| !self.has_newer_steps(status, *release));
        if !current.is_empty() {
            self.releases = Some(current);
        }
    }

    /// Returns the first failed step that a retry of this failed run would not repeat, because the
    /// job has gone on to other steps.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn replayed_failure(
        &self,
        view: &impl View,
    ) -> Result<Option<ReplayedFailure>, StorageFault> {
        let Some(summary) = &self.steps else { return Ok(None) };
        if self.state != RunState::Failed {
            return Ok(None);
        }

        let mut steps = Step::read_all(view, self)?;
        steps.retain(|step| matches!(step.state, StepState::Failed | StepState::TimedOut));
        let (repeated, replayed): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(|step| summary.unhandled.contains_key(&step.name));

        // An error that a step has raised keeps its type when it ends the run.
        // That of a script's step is its exit code.
        let exit_code = self.exit_code.map(|code| code.to_string());
        let raised_type = self.reason.raised_error().map(|error| error.type_name.as_str());
        let error_type = raised_type.or(exit_code.as_deref());
        let has_run_error = |step: &&Step| match step.state {
            StepState::TimedOut => error_type == Some(TIMEOUT_ERROR_TYPE),
            _ => error_type == Some(&step.error_type),
        };
        let has_step_to_repeat = !summary.failed_tries.is_empty();
        if error_type.is_none()
            || has_step_to_repeat
            || repeated.iter().any(|step| has_run_error(&step))
        {
            return Ok(None);
        }

        let failure = |step: &Step, has_failed_run| ReplayedFailure {
            step: step.name.clone(),
            has_failed_run,
        };
        if let Some(cause) = replayed.iter().find(has_run_error) {
            return Ok(Some(failure(cause, true)));
        }

        // A job that catches the last failure, and then raises its own error, has collected them.
        let first_failed = replayed.iter().find(|step| step.state == StepState::Failed);
        Ok(first_failed.map(|step| failure(step, !repeated.is_empty())))
    }

    /// Returns the oldest wait that takes an answer to `name` at the time `now`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn find_open_wait(
        &self,
        view: &impl View,
        name: &str,
        now: Timestamp,
    ) -> Result<Option<Step>, StorageFault> {
        let Some(steps) = &self.steps else { return Ok(None) };

        let mut waits = Vec::new();
        for (step_name, until) in &steps.open {
            if *until > Some(now)
                && let Some(step) = read_record::<Step>(view, &Key::Step(self.id, step_name))?
                && step.kind == StepKind::Wait
                && step.expected_answer(name).is_some()
            {
                waits.push(step);
            }
        }
        Ok(waits.into_iter().min_by_key(|step| step.number))
    }

    /// Whether the run waits for a step, or for the room to store one.
    pub fn is_suspended(&self) -> bool {
        use RequeueReason::{AwaitsRoom, Suspended};

        matches!(self.state, RunState::Pending(WaitReason::Delayed { .. }))
            && matches!(self.reason, RunReason::Requeued(Suspended(_) | AwaitsRoom))
    }

    /// Whether the run waits for [room](crate::access::account) in its namespace.
    pub fn awaits_room(&self) -> bool {
        self.is_suspended() && matches!(self.reason, RunReason::Requeued(RequeueReason::AwaitsRoom))
    }

    /// Returns why the newest attempt was told to wait for room, if it was.
    pub(crate) fn room_wait(&self) -> Option<&RoomWait> {
        self.steps.as_ref()?.room_wait.as_ref()
    }

    /// Returns the run from which this subtask descends, or the run itself if it is no subtask.
    pub fn root(&self) -> RunId {
        self.subtask.as_ref().map_or(self.id, |link| link.root)
    }

    /// Returns the time from which a waiting run counts as late. That is its due time, or the end
    /// of its suspension.
    pub fn due_since(&self) -> Timestamp {
        if let RunReason::Requeued(RequeueReason::Woken(at)) = self.reason {
            at
        } else {
            self.scheduled_at
        }
    }

    /// Returns the awaited step that wakes the run first, and when it does so: at
    /// [`Timestamp::MIN`] if the step has closed, and at [`Timestamp::MAX`] if it has no deadline.
    pub fn awaited_step(&self) -> Option<(Timestamp, &String)> {
        let steps = self.steps.as_ref()?;
        let wakes_at = |name: &String| match steps.open.get(name) {
            Some(deadline) => deadline.unwrap_or(Timestamp::MAX),
            None => Timestamp::MIN,
        };
        steps.awaited.iter().map(|name| (wakes_at(name), name)).min()
    }

    /// Whether one of the steps that the run awaits has closed, so that the run can go on.
    pub(crate) fn has_awaited_step_closed(&self) -> bool {
        let Some(steps) = &self.steps else { return false };
        steps.awaited.iter().any(|name| !steps.open.contains_key(name))
    }

    /// Returns the name of a gather that is still open although the run has ended. Nothing waits
    /// for its subtasks any more, so they must be cancelled.
    pub(crate) fn abandoned_gather(&self) -> Option<&String> {
        if !self.state.is_terminal() {
            return None;
        }

        // Gathers are the only open steps without a deadline.
        let steps = self.steps.as_ref()?;
        let (name, _) = steps.open.iter().find(|(_, deadline)| deadline.is_none())?;
        Some(name)
    }
}

/// Returns the error for a request that a step cannot accept.
pub fn invalid_step(name: &str, message: impl Into<String>) -> Rejection {
    Rejection::invalid(format!("step {name:?}"), message)
}
