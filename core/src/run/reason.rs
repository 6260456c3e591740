//! Reasons: why a run is in its state, and why an occurrence got no run.
//!
//! Replicas compare a hash of everything that `apply` writes. If `apply` composed sentences, then
//! two releases with different wording would look like a damaged replica during a rolling upgrade.
//! So the state holds these values, and [`crate::explain::wording`] turns them into English when
//! they are read. A string in a variant is a name, or a message that arrived in the log and is
//! therefore the same on every replica.
//!
//! [`RunReason`] explains a run. It may contain a [`RequeueReason`] (why the run gets another
//! attempt), a [`StopReason`] (why the cluster stops it) or a [`Cause`] (why an attempt went
//! wrong). [`NoRunReason`] explains an occurrence that has no run.
//!
//! The order of the variants is part of the disk format. The variant names in snake case are the
//! `reason_code` of the API.
#![expect(missing_docs, reason = "the comment of a variant describes its fields")]

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::ids::{RunId, TaskId};
use crate::limits::{ERROR_PLACE_BYTES_MAX, ERROR_TYPE_BYTES_MAX};
use crate::run::children::Children;
use crate::run::{LostRunOutcome, RunState};
use crate::schedule::RequiredOutcome;
use crate::task::{MissedRunPolicy, TaskState};
use crate::text::truncate_to_bytes;
use crate::time::Timestamp;

/// Why a run is in its state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RunReason {
    /// The state needs no explanation, because the run is new, is running, or has finished.
    #[default]
    #[strum(serialize = "")]
    None,
    /// The last try has failed.
    Failed(Cause),
    /// The run waits for another attempt.
    #[strum(transparent)]
    Requeued(RequeueReason),
    /// The run would have got another attempt, but its task was dequeued.
    Dequeued(RequeueReason),
    /// The cluster is stopping the run, or has stopped it.
    #[strum(transparent)]
    Stopped(StopReason),
    /// The run did not start by this deadline.
    Expired(Timestamp),
    /// The run is at-most-once, and was due in a part of the history that the cluster has lost.
    MayHaveStarted { lost_until: Timestamp },
    /// The run exceeded its snooze limits. It was snoozed `count` times over a period of
    /// `total_ms`, and its task allows snoozing for `limit_ms`.
    SnoozedTooOften { count: u32, total_ms: u64, limit_ms: u64, message: String },
    /// The run has lost its worker too many times.
    WorkerLost,
    /// The worker was lost after it had started an at-most-once attempt.
    Lost(Cause),
    /// The worker of a lost run has returned, but even the worker does not know the run's outcome.
    OutcomeUnknown(Cause),
    /// The operator `by` has set the outcome of a lost run.
    Resolved { outcome: LostRunOutcome, by: String },
    /// An operator has retried the run.
    Retried,
    /// The run is delayed, because catch-up runs must start at least this many milliseconds apart.
    CatchUpInterval(u64),
    /// The run depends on an upstream run that can never exist.
    NeedImpossible(NeedSummary),
    /// The run gave up waiting, because these upstream occurrences did not finish in time.
    NeedsUnmet(Vec<NeedSummary>),
    /// The results of the upstream runs exceed the size limit for inputs. The value is their total
    /// size in bytes.
    InputsTooLarge(u64),
    /// The task should run on every matching worker, but no worker matches.
    NoWorkerMatches,
    /// The task should run on every matching worker, but the number of these workers exceeds the
    /// limit on child runs.
    TooManyWorkers,
    /// Creating a child run for every matching worker would exceed the task's limit on unfinished
    /// child runs.
    TooManyChildren,
    /// All children of the run have ended, possibly because the cluster stopped them.
    ChildrenEnded(Children, Option<StopReason>),
    /// This is a child run, and the worker that it is bound to is not available.
    WorkerAbsent(WorkerAbsence),
    /// The child run was skipped, because an earlier child run on the same worker has not ended.
    /// The value is the id of the earlier run.
    Overlap(RunId),
    /// The worker has skipped or ended the run without a failure, with this message.
    Terminated(String),
    /// The run has succeeded, with output that cron would have mailed.
    Printed,
    /// The attempt was told to suspend until the [step](crate::run::steps) with this name closes,
    /// but it has reported a success instead.
    StepIgnored(String),
    /// The run has succeeded, but there was no room to store its result.
    ResultDropped,
    /// The run's line has ended with 0, but it hides the exit code of its job. `has_printed` is set
    /// for output that cron would have mailed.
    Unverified { has_printed: bool },
}

impl RunReason {
    /// Whether the run has ended with 0, and with output that cron would have mailed.
    pub(crate) fn has_printed(&self) -> bool {
        matches!(self, Self::Printed | Self::Unverified { has_printed: true })
    }

    /// Whether the run has finished, although nothing shows whether its job has worked.
    pub fn is_unverified(&self) -> bool {
        matches!(self, Self::Unverified { .. })
    }
}

/// Why a run gets another attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequeueReason {
    /// Try number `done` of `max` has failed. `is_backoff` is set if the policy has chosen the
    /// delay, and not the executor.
    TryFailed { done: u32, max: u32, cause: Cause, is_backoff: bool },
    /// The executor has *snoozed* the run: it has asked for another attempt after a delay, without
    /// using up a try.
    Snoozed { delay_ms: u64, message: String },
    /// The worker did not start the attempt, and sent this message.
    Refused(String),
    /// The worker was shut down, or it was lost before it was given permission to start the
    /// attempt.
    Interrupted(Cause),
    /// The worker was lost. The number says how many workers have been lost during this run so far.
    AttemptLost(u32, Cause),
    /// The worker was lost while it held the run as *prefetched*, which means assigned before a
    /// slot was free. So the attempt may never have started.
    PrefetchLost(Cause),
    /// The worker was lost, but the action goes on, and another worker can reattach to it.
    AwaitsReattach(Cause),
    /// The call's arguments do not fit the release of its last worker, which sent this message.
    /// Another release may accept them.
    Unfit(String),
    /// The run waits for this step.
    Suspended(String),
    /// The run has waited for a step, and can continue since this time.
    Woken(Timestamp),
    /// The run waits until its namespace has [room](crate::access::account) for further steps.
    AwaitsRoom,
}

/// The reason why an attempt ended without success.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Cause {
    /// The worker has reported this message.
    Reported(String),
    /// The worker has killed the attempt without a request from the cluster.
    Killed,
    /// The worker was silent until the lease expired.
    LeaseExpired,
    /// The worker has closed its session.
    WorkerLeft,
    /// The job has raised this error, and the worker has reported this message.
    Raised { message: String, error: Box<RaisedError> },
}

/// The type and place of an error that a job has raised. The cluster compares them, and never
/// interprets them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RaisedError {
    /// Type, such as `TimeoutError`.
    pub type_name: String,
    /// Place in the code, such as `charge (shop.py:42)`. Empty if it is unknown.
    pub place: String,
}

impl RaisedError {
    /// Truncates both texts to their limits. Returns `None` if the type is empty.
    pub fn new(type_name: &str, place: &str) -> Option<Box<Self>> {
        if type_name.is_empty() {
            return None;
        }
        Some(Box::new(Self {
            type_name: truncate_to_bytes(type_name, ERROR_TYPE_BYTES_MAX).to_owned(),
            place: truncate_to_bytes(place, ERROR_PLACE_BYTES_MAX).to_owned(),
        }))
    }
}

/// Why the cluster stops a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StopReason {
    /// A caller has cancelled the run.
    Cancelled,
    /// The run's task was dequeued.
    Dequeued,
    /// A later occurrence replaces the run.
    Replaced,
    /// A manual run replaces the run.
    ReplacedManually,
    /// The run has not finished within this many milliseconds of its scheduled time.
    Deadline(u64),
    /// The run was lost, and the cluster no longer waits for its result.
    NeverReported,
    /// Too many other child runs of the same parent have failed. The value is the number of
    /// failures.
    SiblingsFailed(u32),
    /// The run is a subtask, and the run that has started it has ended.
    ParentEnded,
}

impl StopReason {
    /// Returns the state in which the stopped run ends.
    pub fn end_state(self) -> RunState {
        match self {
            Self::Deadline(_) | Self::NeverReported => RunState::Failed,
            _ => RunState::Terminated,
        }
    }
}

/// The reason why a child run cannot be assigned to the worker that it is bound to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerAbsence {
    /// Name of the worker.
    pub worker: String,
    /// What has happened to the worker.
    pub kind: AbsenceKind,
    /// If true, the child run is skipped. If false, the child run waits for the worker, and fails
    /// if the worker does not return in time.
    pub skips_child: bool,
}

/// Why a child run's worker is unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AbsenceKind {
    /// An operator has drained the worker.
    Drained,
    /// The cluster no longer has a record of the worker.
    Left,
    /// The worker has had no contact with the cluster since this time.
    Disconnected(Timestamp),
    /// The worker is closing its session.
    Stopped,
    /// The worker's labels or queues no longer match the task.
    Mismatch,
}

/// Summary of one dependency of a run: the upstream task's name, and the state of the required
/// occurrence.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NeedSummary(pub String, pub NeedProgress);

/// State of an upstream occurrence that a run depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NeedProgress {
    /// The upstream task was dequeued.
    Dequeued,
    /// The upstream task has no occurrence at or before the downstream run's scheduled time.
    NoOccurrence,
    /// The occurrence at this time has no run.
    NoRun(Timestamp),
    /// The occurrence at this time has finished, and its run has since been deleted.
    Finished(Timestamp),
    /// The occurrence has a run, which the fields describe.
    Run { number: u64, state: RunState, ended_at: Option<Timestamp> },
}

/// Why an occurrence was missed or skipped, or why a spooled operation failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum NoRunReason {
    /// The task was paused, with this note.
    Paused(String),
    /// The task was dequeued.
    Dequeued,
    /// The task's schedule was changed before the occurrence could start.
    Rescheduled,
    /// New time zone data or a new release has removed the occurrence from the schedule.
    NoLongerScheduled,
    /// The calendar with this name is closed at the time of the occurrence.
    Closed(String),
    /// The task did not start by this deadline.
    Expired(Timestamp),
    /// A single occurrence was too late. `grace_ms` is `None` if the task's missed-run policy is
    /// `skip`.
    Late { late_ms: u64, grace_ms: Option<u64> },
    /// Several occurrences were late by more than the grace period.
    BeyondGrace,
    /// The task's missed-run policy, given here, dropped the occurrences.
    MissedPolicy(MissedRunPolicy),
    /// The task already has the maximum number of unfinished runs.
    TooManyRuns,
    /// The overlap policy is `skip`, and the run with this number has not ended.
    Overlap(u64),
    /// The overlap policy is `queue-one`, and another run is already waiting.
    OneQueued,
    /// The run with this number is still waiting for a worker.
    Unserved(u64),
    /// This upstream task no longer exists.
    UpstreamDeleted(TaskId),
    /// The task is set to run after each run of this upstream task, but the upstream task runs only
    /// once.
    UpstreamRunsOnce(TaskId),
    /// This upstream task already has the maximum number of downstream tasks.
    UpstreamFull(TaskId),
    /// The upstream task has ended in this state, which is not the required outcome.
    UpstreamOutcome(TaskId, TaskState, RequiredOutcome),
    /// The upstream run has ended in this state, which is not the required outcome.
    UpstreamRunOutcome(RunId, RunState, RequiredOutcome),
    /// The upstream task with this name has ended in this state, and will have no more runs.
    UpstreamEnded(String, TaskState),
    /// All upstream tasks had ended before this task began to wait.
    AllUpstreamEnded,
    /// The given upstream run did not trigger a run of this task, because the task's backlog of
    /// upstream runs was already full.
    UpstreamBacklog(RunId),
    /// The results of the upstream tasks exceed the size limit for inputs. The value is their total
    /// size in bytes.
    InputsTooLarge(u64),
    /// An earlier run has not ended, and the namespace has no room for a further one.
    NoRoom,
    /// The machine of a watched task has reported no start.
    Unreported,
}
