//! Reasons: why a run is in its state, and why an occurrence got no run.
//!
//! Replicas compare a hash of everything that `apply` writes. If `apply` composed sentences, then two releases with different wording would
//! look like a damaged replica during a rolling upgrade. So the state holds these values, and [`crate::explain::wording`] turns them into English
//! when they are read. A string in a variant is a name, or a message that arrived in the log and is therefore the same on every replica.
//!
//! The order of the variants is part of the disk format. Their names in snake case are the `reason_code` of the API.
#![expect(missing_docs, reason = "the comment of a variant describes its fields")]

use crate::ids::{RunId, TaskId};
use crate::run::children::Children;
use crate::run::{LostRunOutcome, RunState};
use crate::schedule::RequiredOutcome;
use crate::task::{MissedRunPolicy, TaskState};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

/// Why a run is in its state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RunReason {
    /// The state needs no explanation: the run is new, runs, or has finished.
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
    /// The cluster stops the run, or has stopped it.
    #[strum(transparent)]
    Stopped(StopReason),
    /// The run had to start by this time.
    Expired(Timestamp),
    /// The run was snoozed `count` times over `total_ms`, and its task allows `limit_ms`.
    SnoozedTooOften { count: u32, total_ms: u64, limit_ms: u64, message: String },
    /// The run has lost as many workers as it may.
    WorkerLost,
    /// The worker of an at-most-once attempt was lost after the start.
    Lost(Cause),
    /// The worker of a lost run has returned, and does not know the outcome either.
    OutcomeUnknown(Cause),
    /// The operator `by` has set the outcome of a lost run.
    Resolved { outcome: LostRunOutcome, by: String },
    /// An operator has retried the run.
    Retried,
    /// Catch-up runs start at least this many milliseconds apart.
    CatchUpInterval(u64),
    /// A run that this one needs can never exist.
    NeedImpossible(NeedSummary),
    /// These needs were still unmet at the end of the wait.
    NeedsUnmet(Vec<NeedSummary>),
    /// The results of the needed runs have this many bytes, which is too much.
    InputsTooLarge(u64),
    /// A run on each worker has found no worker.
    NoWorkerMatches,
    /// A run on each worker has found more workers than it may have children.
    TooManyWorkers,
    /// A run on each worker would give its task too many unfinished children.
    TooManyChildren,
    /// All children of the run have ended, possibly because the cluster stopped them.
    ChildrenEnded(Children, Option<StopReason>),
    /// The worker of a child cannot take it.
    WorkerAbsent(WorkerAbsence),
    /// A child was skipped, because this earlier child has not ended on the same worker.
    Overlap(RunId),
}

/// Why a run gets another attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequeueReason {
    /// Try number `done` of `max` has failed.
    TryFailed { done: u32, max: u32, cause: Cause },
    /// The executor has asked for a delay.
    Snoozed { delay_ms: u64, message: String },
    /// The worker did not start the attempt, and sent this message.
    Refused(String),
    /// The worker was shut down, or was lost before the start was granted.
    Interrupted(Cause),
    /// The worker was lost. The number counts the run's losses so far.
    AttemptLost(u32, Cause),
    /// The worker was lost, but the attempt may only have waited there.
    PrefetchLost(Cause),
    /// The worker was lost, but the action goes on, and another worker can reattach to it.
    AwaitsReattach(Cause),
}

/// What has ended an attempt that did not succeed.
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
}

/// Why the cluster stops a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StopReason {
    /// A caller has cancelled it.
    Cancelled,
    /// Its task was dequeued.
    Dequeued,
    /// A later occurrence replaces it.
    Replaced,
    /// A manual run replaces it.
    ReplacedManually,
    /// It has not finished within this many milliseconds of its scheduled time.
    Deadline(u64),
    /// It was lost, and the cluster no longer waits for its result.
    NeverReported,
    /// This many other children of its parent have failed.
    SiblingsFailed(u32),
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

/// Why the worker of a child cannot take it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerAbsence {
    /// Name of the worker.
    pub worker: String,
    /// What has happened to the worker.
    pub kind: AbsenceKind,
    /// Whether the child is skipped. Otherwise it waits for the worker, and then fails.
    pub skips_child: bool,
}

/// What has happened to the worker of a child.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AbsenceKind {
    /// An operator has drained it.
    Drained,
    /// The cluster no longer remembers it.
    Left,
    /// It has had no contact since this time.
    Disconnected(Timestamp),
    /// It is closing its session.
    Stopped,
    /// Its labels or queues no longer fit the task.
    Mismatch,
}

/// The name of a needed task, and what has become of the needed occurrence.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NeedSummary(pub String, pub NeedProgress);

/// What has become of a needed occurrence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NeedProgress {
    /// Its task was dequeued.
    Dequeued,
    /// Its task has no occurrence that is early enough.
    NoOccurrence,
    /// The occurrence at this time has no run.
    NoRun(Timestamp),
    /// The occurrence at this time has finished, and its run is deleted.
    Finished(Timestamp),
    /// It has this run.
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
    /// The task got another schedule before the occurrence could start.
    Rescheduled,
    /// New time zone data or a new release has removed the occurrence from the schedule.
    NoLongerScheduled,
    /// The calendar with this name closes the time.
    Closed(String),
    /// The task had to start by this time.
    Expired(Timestamp),
    /// A single occurrence was too late. `grace_ms` is absent under the missed-run policy `skip`.
    Late { late_ms: u64, grace_ms: Option<u64> },
    /// Several occurrences were later than the grace period.
    BeyondGrace,
    /// This missed-run policy did not select the occurrences.
    MissedPolicy(MissedRunPolicy),
    /// The task has as many unfinished runs as it may.
    TooManyRuns,
    /// The run with this number has not ended, under the overlap policy `skip`.
    Overlap(u64),
    /// A run waits already, under the overlap policy `queue-one`.
    OneQueued,
    /// The run with this number still waits for a worker, and the task does not catch up.
    Unserved(u64),
    /// This upstream task no longer exists.
    UpstreamDeleted(TaskId),
    /// This upstream task runs only once, so there is no series of runs to run after.
    UpstreamRunsOnce(TaskId),
    /// This upstream task has as many downstream tasks as it may.
    UpstreamFull(TaskId),
    /// The upstream task has ended in this state, which is not the required outcome.
    UpstreamOutcome(TaskId, TaskState, RequiredOutcome),
    /// The upstream run has ended in this state, which is not the required outcome.
    UpstreamRunOutcome(RunId, RunState, RequiredOutcome),
    /// The upstream task with this name has ended in this state, and will have no more runs.
    UpstreamEnded(String, TaskState),
    /// All upstream tasks had ended before this task began to wait.
    AllUpstreamEnded,
    /// Too many upstream runs waited for a run of this task when this one ended.
    UpstreamBacklog(RunId),
    /// The results of the upstream tasks have this many bytes, which is too much.
    InputsTooLarge(u64),
}
