//! Runs: single occurrences of tasks, with their states, attempts and results.
//!
//! A run is one unit of work, and an *attempt* is one assignment of a run to a worker. An attempt
//! uses up a *try* unless it was snoozed, refused or interrupted. A run's record contains a copy of
//! the task policies that affect its index entries, so that the entries can be derived from the
//! record alone. The transitions between states are in [`crate::apply`].

pub mod answers;
pub mod children;
pub(crate) mod origin;
pub mod queue;
pub mod rate;
pub mod reason;
mod state;
pub mod steps;

use WaitReason::{Backlog, Blocked, Delayed};
use serde::{Deserialize, Serialize};
pub use state::{LostRunOutcome, RunOutcome, RunState, WaitReason};

use crate::hash::identity_hash;
use crate::ids::{AttemptToken, DEFAULT_NAMESPACE, RequestKey, RunId, TaskId};
use crate::jobs::{CallDetails, ReleaseId};
use crate::limits;
use crate::run::children::{Child, Children};
use crate::run::rate::Rate;
use crate::run::reason::{RaisedError, RunReason, StopReason};
use crate::run::steps::{RunSteps, SubtaskLink};
use crate::task::trace::TraceContext;
use crate::task::{DeliveryGuarantee, RunPolicy, TaskStatus};
use crate::time::Timestamp;

/// The class (partition of the ready list) that holds parent runs. Parent runs are kept apart
/// because they wait for their children to be created, not for a worker.
pub const PARENT_CLASS: u64 = u64::MAX;

/// Origin of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum RunOrigin {
    /// The task's schedule created the run.
    #[default]
    Scheduled,
    /// A manual trigger created the run. The value is the key of the trigger request, which is
    /// carried out at most once.
    Manual(Option<RequestKey>),
    /// A backfill of past occurrences created the run. The value is the key of the backfill
    /// request, which is carried out at most once.
    Backfill(Option<RequestKey>),
    /// The missed-run policy created the run to make up for a scheduled occurrence that could not
    /// start in time.
    CatchUp,
    /// The run was created because an upstream task's run ended.
    After {
        /// The upstream run.
        run: RunId,
        /// Scheduled time of the upstream run.
        scheduled_at: Timestamp,
        /// Whether a backfill created the first run in this chain of dependent runs.
        is_backfill: bool,
    },
    /// An application has called the job ([`crate::jobs`]).
    Call,
}

impl RunOrigin {
    /// Whether the task's schedule created the run, either on time or late.
    pub fn is_scheduled(&self) -> bool {
        matches!(self, RunOrigin::Scheduled | RunOrigin::CatchUp)
    }

    /// Whether a backfill created this run, or created the upstream run that led to this run.
    pub fn is_backfill(&self) -> bool {
        matches!(self, RunOrigin::Backfill(_) | RunOrigin::After { is_backfill: true, .. })
    }
}

/// One attempt to execute a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// Identifies the attempt. It also serves as a fencing token, by which late reports from older
    /// attempts are recognized.
    pub token: AttemptToken,
    /// Worker name.
    pub worker: String,
    /// Time of the assignment, according to the leader's clock.
    pub assigned_at: Timestamp,
    /// How the attempt ended; absent while it runs.
    pub ended: Option<AttemptEnd>,
    /// Whether the attempt is at-most-once. This field and the next three are copied from the task,
    /// so later changes to the task do not affect the attempt.
    pub at_most_once: bool,
    /// Whether another worker can reattach to the action
    /// ([`crate::task::ExecutionLocation::Remote`]).
    pub can_reattach: bool,
    /// How long the cluster waits after losing contact with the worker before it gives up on the
    /// attempt, in milliseconds.
    pub lease_ms: u64,
    /// Maximum time that the attempt may run, in milliseconds.
    pub time_limit_ms: Option<u64>,
    /// Journal id of the worker to which the attempt was assigned. Only that worker may report the
    /// attempt's result.
    pub journal: u128,
    /// Length of the worker's journal when the cluster permitted the attempt to start. The length
    /// includes the journal record for that start. It is 0 if no permission was given.
    pub journal_length: u64,
    /// Whether the attempt was assigned to a worker that had no free slot. Such an attempt waits on
    /// that worker until a slot is free.
    pub is_prefetched: bool,
    /// Whether the worker has reported that the attempt ended, even if the reported outcome is
    /// unknown.
    pub is_reported: bool,
    /// Resources that the attempt has used. `None` unless the worker has reported its usage.
    pub usage: Option<ResourceUsage>,
}

impl Attempt {
    /// Whether the cluster has given up on the attempt without receiving a report from its worker.
    pub(crate) fn has_expired(&self) -> bool {
        self.ended == Some(AttemptEnd::WorkerLost) && !self.is_reported
    }
}

/// CPU time and memory that a command's processes have used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// Processor time of all processes, in user and kernel mode.
    pub cpu_ms: u64,
    /// Peak resident memory of the largest process.
    pub memory_peak_bytes: u64,
}

/// How an attempt ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttemptEnd {
    /// The executor reported success.
    Success,
    /// The executor reported failure.
    Failure,
    /// The lease expired: the worker died or lost contact.
    WorkerLost,
    /// The worker did not start the attempt.
    Refused,
    /// The executor snoozed the run.
    Snoozed,
    /// Cancelled by an operator or the overlap policy.
    Cancelled,
    /// The attempt was first recorded as lost or refused, but its worker later reported a result.
    /// The attempt may have overlapped with a later attempt.
    ReportedLate,
    /// The worker ended the attempt for a reason unrelated to the run, for example because the
    /// worker was shutting down.
    WorkerStopped,
    /// An operator set the outcome.
    Resolved,
    /// The attempt gave up its slot to wait for a step.
    Suspended,
}

/// An executor's report at the end of an attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunResult {
    /// Outcome.
    pub verdict: Verdict,
    /// Exit code of a command, or HTTP status.
    pub exit_code: Option<i32>,
    /// Start, by the worker's clock.
    pub started_at: Timestamp,
    /// Time at which the attempt ended, according to the worker's clock.
    pub ended_at: Timestamp,
    /// End of the output, at most [`crate::limits::OUTPUT_TAIL_BYTES_MAX`] bytes.
    #[serde(with = "serde_bytes")]
    pub output_tail: Vec<u8>,
    /// If the attempt succeeded, this is the run's result. Otherwise it is data that the next
    /// attempt needs. At most [`crate::limits::RESULT_BYTES_MAX`] bytes.
    #[serde(
        serialize_with = "serde_bytes::serialize",
        deserialize_with = "crate::tables::codec::copy_bytes"
    )]
    pub result: Vec<u8>,
    /// CPU time and memory that the command used. `None` if the action is not a command.
    pub usage: Option<ResourceUsage>,
    /// The error that the job has raised. Only a failure has one. It is boxed to keep the result of
    /// a success small.
    pub error: Option<Box<RaisedError>>,
}

impl RunResult {
    /// Returns a result without exit code, output and value.
    pub fn new(verdict: Verdict, started_at: Timestamp, ended_at: Timestamp) -> Self {
        Self {
            verdict,
            exit_code: None,
            started_at,
            ended_at,
            output_tail: Vec::new(),
            result: Vec::new(),
            usage: None,
            error: None,
        }
    }

    /// Returns the size of the output, the result and the texts.
    pub fn content_bytes(&self) -> usize {
        let reason_bytes = self.verdict.reason().map_or(0, str::len);
        self.output_tail.len() + self.result.len() + reason_bytes + self.error_bytes()
    }

    fn error_bytes(&self) -> usize {
        self.error.as_ref().map_or(0, |error| error.type_name.len() + error.place.len())
    }

    /// Truncates the fields to their size limits. The reason keeps its beginning, and the output
    /// keeps its end. If a successful attempt's result is too large, the verdict becomes a failure,
    /// because a downstream task could not tell that the result was truncated. The error counts
    /// against the limit of the reason, and is dropped unless the attempt has failed.
    #[must_use]
    pub fn truncate_to_limits(mut self) -> Self {
        if !self.verdict.is_failure() {
            self.error = None;
        }
        let reason_bytes_max = limits::TEXT_BYTES_MAX.saturating_sub(self.error_bytes());

        let result_bytes_max = limits::RESULT_BYTES_MAX;
        if self.verdict.is_success() && self.result.len() > result_bytes_max {
            let reason = format!(
                "its result has more than {result_bytes_max} bytes; keep it elsewhere, and pass on \
                 where it is"
            );
            self.verdict = Verdict::Failure { reason };
            self.result = Vec::new();
        }

        if let Some(reason) = self.verdict.reason_mut() {
            reason.truncate(reason.floor_char_boundary(reason_bytes_max));
        }
        let excess_bytes = self.output_tail.len().saturating_sub(limits::OUTPUT_TAIL_BYTES_MAX);
        self.output_tail.drain(..excess_bytes);
        self.result.truncate(result_bytes_max);
        self
    }

    /// Whether [`Self::without_bulk`] may have something to remove.
    pub fn is_bulky(&self) -> bool {
        let has_reason = !self.verdict.is_success();
        has_reason || self.output_tail.len().max(self.result.len()) > limits::SMALL_VALUE_BYTES_MAX
    }

    /// Keeps only the end of the output and the beginning of the reason, and drops a result that is
    /// not small. The verdict of a success then says so.
    ///
    /// If `is_input`, a result stays, because downstream tasks could not tell that it is missing.
    #[must_use]
    pub fn without_bulk(mut self, is_input: bool) -> Self {
        let bytes_max = limits::SMALL_VALUE_BYTES_MAX;
        if let Some(reason) = self.verdict.reason_mut() {
            reason.truncate(reason.floor_char_boundary(bytes_max));
        }
        let excess_bytes = self.output_tail.len().saturating_sub(bytes_max);
        self.output_tail.drain(..excess_bytes);

        let kept_bytes_max = if is_input { limits::RESULT_BYTES_MAX } else { bytes_max };
        if self.result.len() > kept_bytes_max {
            self.result = Vec::new();
            if self.verdict.is_success() {
                self.verdict = Verdict::ResultDropped;
            }
        }
        self
    }
}

/// Truncates a reason to the maximum length that can be stored.
pub fn truncate_reason(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(limits::TEXT_BYTES_MAX)]
}

/// An executor's verdict, which decides what happens next.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// Succeeded.
    Success,
    /// Failed; the run is retried if it has tries left.
    Failure {
        /// Explanation for operators.
        reason: String,
    },
    /// Snoozed: run again after a delay, without using up a try.
    Snooze {
        /// Delay, in milliseconds.
        delay_ms: u64,
        /// Explanation for operators.
        reason: String,
    },
    /// The attempt was killed at the cluster's request.
    Cancelled,
    /// Ended by the worker itself, because it was shutting down or had lost contact.
    Abandoned {
        /// Explanation for operators.
        reason: String,
        /// Whether the worker was shut down on purpose. A deliberate shutdown does not add to the
        /// run's count of lost workers.
        stopping: bool,
    },
    /// Outcome unknown: the worker crashed or was killed during the run, and has restarted.
    Lost {
        /// Explanation for operators.
        reason: String,
    },
    /// The outcome is unknown, and no other worker can learn it by reattaching to the action.
    Unknown {
        /// Explanation for operators.
        reason: String,
    },
    /// Failed permanently: retrying would not help.
    #[strum(serialize = "failure")]
    GiveUp {
        /// Explanation for operators.
        reason: String,
    },
    /// The arguments of a call do not fit the function in this worker's release. Another release
    /// may accept them.
    #[strum(serialize = "failure")]
    Unfit {
        /// Explanation for operators.
        reason: String,
    },
    /// Failed; if the run has tries left, the next one starts after this delay instead of the
    /// policy's.
    #[strum(serialize = "failure")]
    Retry {
        /// Delay, in milliseconds.
        delay_ms: u64,
        /// Explanation for operators.
        reason: String,
    },
    /// Neither success nor failure: the worker has skipped the occurrence, or has ended a job of
    /// cron that had nothing to report.
    Terminated {
        /// Explanation for operators.
        reason: String,
    },
    /// Succeeded, with output that cron would have mailed.
    #[strum(serialize = "success")]
    Printed,
    /// Succeeded, but the cluster has no room for the result. Workers never report this.
    #[strum(serialize = "success")]
    ResultDropped,
    /// A line of a crontab has ended with 0, but it hides the exit code of its job, as a pipe does.
    #[strum(serialize = "success")]
    Unverified {
        /// Whether it has printed output that cron would have mailed.
        has_printed: bool,
    },
}

/// A run's dependency on one occurrence of an upstream task. While a run waits, its `Need` entries
/// are in the same order as the names in its task's `needs` policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Need {
    /// Id of the upstream task, or 0 if the name in the `needs` policy matched no task.
    pub task: TaskId,
    /// Scheduled time of the upstream occurrence. `None` until the leader has computed it.
    pub at: Option<Timestamp>,
    /// Number of the upstream run that satisfied this dependency, or 0 if that run had already been
    /// deleted. The `Release` command sets this field for all of a run's dependencies at once.
    pub met_by: Option<u64>,
}

/// The record of a run.
///
/// The order of the fields is part of the disk format. A nested struct is stored as its fields.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    // Identity.
    /// Run id.
    pub id: RunId,
    /// Generation that the task had when the run was created. For a call, it is the generation
    /// whose policies the call has.
    pub generation: u64,
    /// Origin of the run.
    pub origin: RunOrigin,
    /// Due time.
    pub scheduled_at: Timestamp,

    // Input.
    /// Policies, copied from the task.
    pub policy: RunPolicy,
    /// Namespace of the task. The run's group, if any, is looked up in this namespace.
    pub namespace: String,
    /// Parameters of a manual trigger or of the upstream run, passed to the process as
    /// `SCHED_PARAM_*`.
    pub params: Vec<(String, String)>,
    /// Results of the upstream runs that this run follows or needs, keyed by task name.
    pub inputs: Vec<(String, Vec<u8>)>,

    // State.
    /// Current state.
    pub state: RunState,
    /// Reason why the cluster has asked the worker to stop the run. The field is cleared once the
    /// worker has stopped the run.
    pub stopping: Option<StopReason>,
    /// Whether this ready run has given up its slot in its concurrency group, because no worker
    /// could take the run. The group must have a free slot again before the run can be assigned.
    pub has_left_group: bool,

    // Attempts.
    /// Tries that the run has used.
    pub tries: Tries,
    /// Number of attempts, including those no longer in `attempts`.
    pub attempts_count: u32,
    /// The most recent attempts, in chronological order.
    pub attempts: Vec<Attempt>,
    /// When the run was assigned, started and ended.
    pub times: RunTimes,

    // Outcome.
    /// Exit code of the newest attempt; absent until it is reported.
    pub exit_code: Option<i32>,
    /// Why the run is in its state.
    pub reason: RunReason,
    /// The last part of the newest attempt's output. Empty until the worker reports the output.
    #[serde(with = "serde_bytes")]
    pub output_tail: Vec<u8>,
    /// Number of reports that came with an outdated attempt token. Such a report means that two
    /// attempts may have overlapped.
    pub stale_reports: u32,

    // Carried from one attempt to the next.
    /// Snoozes since the run was created or last retried by an operator.
    pub snoozes: Snoozes,
    /// The run's queue, copied from the task. Only workers that serve this queue may take the run.
    pub queue: Option<String>,
    /// The latest result data that an attempt has reported. It is passed to the next attempt.
    #[serde(with = "serde_bytes")]
    pub result: Vec<u8>,
    /// The caller that has created the run.
    pub creator: Creator,

    // Related runs.
    /// If this is a child run: its parent and its worker.
    pub child: Option<Child>,
    /// Counts of the child runs. Set only for a parent run whose children have been created.
    pub children: Option<Children>,
    /// Occurrences of upstream tasks that must finish before this run can start.
    pub needs: Vec<Need>,
    /// The run's scheduled time before jitter was added. The run stores this time because it cannot
    /// be recomputed after the schedule has changed. The field is set when the leader first works
    /// out which upstream occurrences the run needs.
    pub time_before_jitter: Option<Timestamp>,

    // Waiting for a turn.
    /// Whether this backfill run must queue behind the task's other runs again when its delay ends.
    /// Backfill runs take turns, and a run loses its turn if it was LOST before the delay.
    pub has_lost_turn: bool,
    /// Time at which a rate limit allows the next start. It is set on the first blocked run of a
    /// group, or on the first call in the backlog of a group key. In other states it is ignored.
    pub rate_timer: Option<Timestamp>,
    /// Time from which the run's newest delay was counted. `None` if the delay ends at a time that
    /// a caller has named.
    pub delayed_since: Option<Timestamp>,

    // Jobs and steps.
    /// For a run of a job: the releases whose workers may take it, copied from the task.
    pub releases: Option<Vec<ReleaseId>>,
    /// Arguments and options, if the run is a call.
    pub call: Option<Box<CallDetails>>,
    /// Summary of the run's steps, if it has any.
    pub steps: Option<Box<RunSteps>>,
    /// Set if the run is a subtask.
    pub subtask: Option<Box<SubtaskLink>>,
}

/// The tries that a run has used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tries {
    /// Number of tries. An attempt is counted when it begins, and is subtracted again if it turns
    /// out not to use up a try.
    pub count: u32,
    /// Number of tries that the run had used when an operator last retried it. `None` if no
    /// operator has retried the run.
    pub before_retry: Option<u32>,
    /// Set if an attempt of an at-most-once run may already have started the action. The value says
    /// which try that attempt belongs to. Later attempts of the same try only reattach to the
    /// action, and never start it again.
    pub to_reattach: Option<u32>,
    /// Number of workers lost during the run.
    pub losses: u32,
}

/// The times in the life of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunTimes {
    /// Time of the first assignment, according to the leader's clock.
    pub assigned_at: Option<Timestamp>,
    /// Start time of the newest attempt, according to the worker's clock. Absent until the worker
    /// reports the time.
    pub started_at: Option<Timestamp>,
    /// How long the newest attempt ran, by its worker's clock; absent until it is reported.
    pub ran_ms: Option<u64>,
    /// Time at which the run ended, according to the leader's clock.
    pub ended_at: Option<Timestamp>,
}

/// The snoozes of a run since it was created or last retried by an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Snoozes {
    /// Number of snoozes.
    pub count: u32,
    /// Time of the first snooze.
    pub since: Option<Timestamp>,
}

/// The caller that has created a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Creator {
    /// Name of the caller. Empty if the schedule created the run.
    pub name: String,
    /// Trace context of the request that created the run.
    pub trace: Option<TraceContext>,
    /// Names of the other callers that count as starters, oldest first. These are the starters of
    /// the upstream runs, and the callers that retried the run after it was cancelled. A call of
    /// the failure job has the starters of the run that failed.
    pub other_starters: Vec<String>,
}

impl Creator {
    /// Returns the names of all callers that count as having started the run.
    pub(crate) fn starters(&self) -> impl Iterator<Item = &String> {
        let creator = Some(&self.name).filter(|name| !name.is_empty());
        creator.into_iter().chain(&self.other_starters)
    }
}

/// Appends a caller's name to a list of starters, which holds each name once and has a bound.
pub(crate) fn add_starter(starters: &mut Vec<String>, name: &str) {
    starters.retain(|other| other != name);
    if starters.len() == limits::OTHER_STARTERS_MAX {
        starters.remove(0);
    }
    starters.push(name.to_owned());
}

impl Run {
    /// Creates a run for a task. The run is ready and has no attempts yet.
    pub(crate) fn new(
        id: RunId,
        status: &TaskStatus,
        origin: RunOrigin,
        scheduled_at: Timestamp,
    ) -> Self {
        Self {
            id,
            generation: status.generation,
            origin,
            scheduled_at,
            policy: status.policy.run.clone(),
            namespace: status.namespace.clone(),
            queue: status.queue.clone(),
            releases: status.releases(),
            ..Self::default()
        }
    }

    /// Whether the run stands for an occurrence of its task. Returns `false` for a manual run and
    /// for a call.
    pub fn has_occurrence(&self) -> bool {
        !matches!(self.origin, RunOrigin::Manual(_) | RunOrigin::Call)
    }

    /// Whether the run has children, or an attempt that may have started. Attempts that a worker
    /// refused do not count.
    pub(crate) fn has_started(&self) -> bool {
        let is_refused = |attempt: &&Attempt| attempt.ended == Some(AttemptEnd::Refused);
        let refusals = self.attempts.iter().filter(is_refused).count();
        self.attempts_count as usize > refusals || self.children.is_some()
    }

    /// Whether the run gets another try if its newest attempt fails.
    pub(crate) fn has_try_left(&self, status: &TaskStatus) -> bool {
        self.tries_in_round() < self.tries_max(status)
            && self.attempts.last().is_none_or(|last| !last.at_most_once)
    }

    /// Returns the number of tries since the run was created or last retried by an operator.
    pub(crate) fn tries_in_round(&self) -> u32 {
        self.tries.count.saturating_sub(self.tries.before_retry.unwrap_or(0))
    }

    /// Decrements `losses` if the attempt `token` has expired and was counted as a loss. This is
    /// called when the attempt's worker turns out to be alive.
    pub(crate) fn take_back_loss(&mut self, token: AttemptToken) {
        let was_counted = |attempt: &Attempt| {
            attempt.token == token && attempt.has_expired() && !attempt.is_prefetched
        };
        if self.attempts.iter().any(was_counted) {
            self.tries.losses = self.tries.losses.saturating_sub(1);
        }
    }

    /// Copies the task's current policies and queue into this waiting run.
    pub(crate) fn adopt_policy(&mut self, status: &TaskStatus) {
        self.policy = status.policy.run.clone();
        // Do not switch a run to `each_worker` once it has had an attempt, because its action may
        // still be running, and child runs would start the action again.
        if self.attempts_count > 0 {
            self.policy.each_worker = false;
        }

        self.queue.clone_from(&status.queue);
        self.has_left_group = false;
        self.releases = status.releases();
        self.avoid_older_releases(status);
        self.apply_call_options(status);
    }

    /// Whether the run counts towards its group's concurrency limit.
    pub fn uses_capacity(&self) -> bool {
        self.state.uses_capacity() && !self.has_left_group
    }

    /// Returns the run's group name and rate limit, or `None` if the run has no rate limit.
    pub fn rate(&self) -> Option<(&str, Rate)> {
        let group = self.policy.group.as_ref()?;
        Some((&group.name, self.policy.rate?))
    }

    /// Whether the run holds a reservation in its group's rate limit. A rate-limited run holds a
    /// reservation while it is ready.
    pub fn reserves_start(&self) -> bool {
        self.state.is_ready() && self.policy.rate.is_some()
    }

    /// Whether the run gives up its slot in its concurrency group while no worker matches its
    /// labels and queue. A rate-limited run keeps its slot. Without this exception, the group's
    /// whole backlog would become ready and start as soon as a worker connects.
    pub fn is_selective_in_group(&self) -> bool {
        let is_selective = self.queue.is_some() || !self.policy.placement.require.is_empty();
        let has_only_limit = self.policy.group.is_some() && self.policy.rate.is_none();
        is_selective && has_only_limit && self.child.is_none() && !self.is_parent()
    }

    /// Whether a worker has started the newest attempt without the cluster.
    pub fn has_started_offline(&self) -> bool {
        self.attempts.last().is_some_and(|last| last.token.is_offline())
    }

    /// Returns when the newest attempt has ended, given that the cluster learns of it `now`. The
    /// report of an offline attempt can be days late.
    pub(crate) fn actual_end(&self, now: Timestamp) -> Timestamp {
        match (self.times.started_at, self.times.ran_ms) {
            (Some(start), Some(ran_ms)) if self.has_started_offline() => {
                start.later_by(ran_ms).min(now)
            }
            _ => now,
        }
    }

    /// Returns the delay from the due time to the first assignment. A run that started offline has
    /// no such delay, because its assignment only records when the worker's report arrived.
    pub fn late_ms(&self) -> Option<i64> {
        if self.attempts.iter().any(|attempt| attempt.token.is_offline()) {
            return None;
        }
        self.times.assigned_at.map(|at| at.millis_since(self.scheduled_at))
    }

    /// Returns the upstream run.
    pub fn upstream_run(&self) -> Option<RunId> {
        match self.origin {
            RunOrigin::After { run, .. } => Some(run),
            _ => None,
        }
    }

    /// Returns the scheduled time that is passed to the executor. A downstream run inherits this
    /// time from its upstream run.
    pub fn occurrence_time(&self) -> Timestamp {
        match self.origin {
            RunOrigin::After { scheduled_at, .. } => scheduled_at,
            _ => self.scheduled_at,
        }
    }

    /// Returns how many bytes from the end of the run's output are stored in its record.
    pub fn output_tail_bytes_max(&self) -> usize {
        match self.state {
            RunState::Finished if self.child.is_some() => limits::CHILD_OUTPUT_TAIL_BYTES_MAX,
            _ => limits::OUTPUT_TAIL_BYTES_MAX,
        }
    }

    /// Whether the run has a timer that was computed before the cluster's time was set back to
    /// `now`. Always true for a run that waits for a rate limit timer, because that timer may also
    /// date from before the clock reset.
    pub fn has_timer_from_before_clock_reset(&self, now: Timestamp) -> bool {
        let awaits_rate = matches!(self.state, RunState::Pending(Blocked | Backlog));
        let has_rate_timer = awaits_rate && self.rate_timer.is_some();
        has_rate_timer || self.with_timers_restarted(now).is_some()
    }

    /// Returns the run with its delay and its expiry counted from `now`, if they were counted from
    /// a later time. That means that the clock was set back. Returns `None` if nothing changes.
    pub(crate) fn with_timers_restarted(&self, now: Timestamp) -> Option<Self> {
        let is_delayed = matches!(self.state, RunState::Pending(Delayed { .. }));
        let expiry_since = self.call.as_ref().and_then(|call| call.expiry_since);
        let is_delay_wrong = is_delayed && self.delayed_since > Some(now);
        let is_expiry_wrong = self.call_expiry().is_some() && expiry_since > Some(now);
        if !is_delay_wrong && !is_expiry_wrong {
            return None;
        }

        let restart = |end: &mut Timestamp, since: &mut Timestamp| {
            *end = now.plus_millis(end.millis_since(*since));
            *since = now;
        };
        let mut run = self.clone();

        if is_delay_wrong
            && let RunState::Pending(Delayed { until }) = &mut run.state
            && let Some(since) = &mut run.delayed_since
        {
            restart(until, since);
            // A call's due time is its place in the backlog.
            if self.call.is_some() {
                run.scheduled_at = run.scheduled_at.min(*until);
            }
        }

        if is_expiry_wrong
            && let Some(call) = &mut run.call
            && let Some(expires) = &mut call.options.expires
            && let Some(since) = &mut call.expiry_since
        {
            restart(expires, since);
        }
        Some(run)
    }

    /// Whether the run may be prefetched. A prefetched run is assigned to a worker that has no free
    /// slot, and waits on that worker.
    ///
    /// The cluster does not learn when a prefetched attempt starts, so losing the worker of such an
    /// attempt does not count towards the run's limit on lost workers. A run that keeps crashing
    /// its workers still reaches that limit, because it is not prefetched again after it has lost a
    /// worker.
    ///
    /// Some runs are never prefetched. A run in a group would block the group while it waits, an
    /// at-most-once run could become LOST without having started, and a run with an expiry time
    /// could start too late. The calls of a group key with a rate could start too close together.
    pub fn may_be_prefetched(&self, task: &TaskStatus) -> bool {
        use AttemptEnd::{Cancelled, Failure, Refused, Snoozed, Suspended};

        let is_at_most_once = task.policy.delivery == Some(DeliveryGuarantee::AtMostOnce);
        let has_limit = self.policy.group.is_some() || self.group_key_rate().is_some();
        let is_plain = !has_limit && self.child.is_none();
        let has_expiry = task.bounds.expires.or(self.call_expiry()).is_some();
        if is_at_most_once || !is_plain || has_expiry {
            return false;
        }

        let was_harmless = |attempt: &Attempt| {
            matches!(attempt.ended, Some(Failure | Refused | Snoozed | Suspended | Cancelled))
        };
        self.tries.losses == 0 && self.attempts.iter().all(was_harmless)
    }

    /// Whether the run is a call that was prefetched before its job was paused or changed. Its
    /// worker must give it back unless it has started.
    pub fn must_be_recalled(&self, task: &TaskStatus) -> bool {
        self.call.is_some() && self.is_prefetched() && self.generation != task.generation
    }

    /// Whether the run's current attempt was prefetched.
    pub(crate) fn is_prefetched(&self) -> bool {
        self.attempts.last().is_some_and(|last| last.is_prefetched && last.ended.is_none())
    }

    /// Returns the time at which the newest attempt was assigned.
    pub fn last_assigned_at(&self) -> Option<Timestamp> {
        Some(self.attempts.last()?.assigned_at)
    }

    /// For a child run, returns the worker that the run is bound to. For other runs, returns the
    /// worker of the newest attempt.
    pub fn worker(&self) -> Option<&str> {
        self.required_worker().or_else(|| Some(&self.attempts.last()?.worker))
    }

    /// Returns the worker of the last attempt if that attempt failed, or was lost, refused or
    /// snoozed. The next attempt prefers a different worker.
    pub fn worker_to_avoid(&self) -> Option<&str> {
        use AttemptEnd::{Failure, Refused, Snoozed, WorkerLost};

        let last = self.attempts.last()?;
        match last.ended {
            Some(Failure | WorkerLost | Refused | Snoozed) => Some(last.worker.as_str()),
            _ => None,
        }
    }

    /// Returns the partition of the ready list to which the run belongs. Without partitions, a run
    /// that has no suitable worker would block the runs behind it.
    ///
    /// The value is 0 if any worker can take the run, and otherwise a hash of the run's worker
    /// requirements. A namespace other than `default` counts as a requirement, because workers can
    /// be limited to certain namespaces.
    pub fn worker_requirements_key(&self) -> u64 {
        if self.is_parent() {
            return PARENT_CLASS;
        }

        let bytes = self.encode_worker_requirements();
        if bytes.is_empty() { 0 } else { identity_hash(&bytes).clamp(1, PARENT_CLASS - 1) }
    }

    /// Encodes everything that affects the choice of a worker. The result is empty if any worker
    /// can take the run.
    fn encode_worker_requirements(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128);

        for (label, value) in &self.policy.placement.require {
            push_requirement(&mut bytes, RequirementTag::RequiredLabel, &[label, value]);
        }
        for (label, value) in &self.policy.placement.prefer {
            push_requirement(&mut bytes, RequirementTag::PreferredLabel, &[label, value]);
        }

        if let Some(worker) = self.worker_to_avoid() {
            push_requirement(&mut bytes, RequirementTag::AvoidedWorker, &[worker]);
        }
        if let Some(queue) = self.queue.as_deref() {
            push_requirement(&mut bytes, RequirementTag::Queue, &[queue]);
        }
        if let Some(worker) = self.required_worker() {
            push_requirement(&mut bytes, RequirementTag::RequiredWorker, &[worker]);
        }

        if self.origin.is_backfill() {
            bytes.push(RequirementTag::Backfill as u8);
        }
        if let Some(isolation) = self.isolation() {
            bytes.extend([RequirementTag::Isolation as u8, isolation as u8]);
        }

        if let Some(releases) = &self.releases {
            // Each job has partitions of its own, so that the dispatcher can let jobs take turns.
            bytes.push(RequirementTag::Releases as u8);
            bytes.extend(self.id.task.0.to_be_bytes());
            bytes.extend(releases.iter().flat_map(|release| release.0.to_be_bytes()));
        }
        if self.namespace != DEFAULT_NAMESPACE {
            bytes.push(RequirementTag::Namespace as u8);
            bytes.extend(self.namespace.as_bytes());
        }

        bytes
    }
}

/// The first byte of an encoded worker requirement. The keys of the ready list contain a hash of
/// these bytes, so the numbers are part of the disk format.
#[repr(u8)]
enum RequirementTag {
    RequiredLabel = 1,
    PreferredLabel = 2,
    AvoidedWorker = 3,
    Queue = 4,
    Namespace = 5,
    RequiredWorker = 6,
    Backfill = 7,
    Isolation = 8,
    Releases = 9,
}

/// Appends a requirement that consists of names. A zero byte ends each name.
fn push_requirement(bytes: &mut Vec<u8>, tag: RequirementTag, names: &[&str]) {
    bytes.push(tag as u8);
    for name in names {
        bytes.extend(name.as_bytes());
        bytes.push(0);
    }
}

impl Verdict {
    /// Whether the attempt has succeeded.
    pub fn is_success(&self) -> bool {
        matches!(
            self,
            Self::Success | Self::Printed | Self::ResultDropped | Self::Unverified { .. }
        )
    }

    /// Returns the verdict's name as it appears in the ledger and in logs.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }

    /// Whether the executor has reported a failure of any kind.
    fn is_failure(&self) -> bool {
        matches!(
            self,
            Self::Failure { .. } | Self::Retry { .. } | Self::GiveUp { .. } | Self::Unfit { .. }
        )
    }

    /// Returns the explanation for operators, if the verdict has one.
    fn reason(&self) -> Option<&str> {
        match self {
            Self::Failure { reason }
            | Self::Terminated { reason }
            | Self::GiveUp { reason }
            | Self::Unfit { reason }
            | Self::Retry { reason, .. }
            | Self::Snooze { reason, .. }
            | Self::Abandoned { reason, .. }
            | Self::Lost { reason }
            | Self::Unknown { reason } => Some(reason),
            Self::Success
            | Self::Printed
            | Self::ResultDropped
            | Self::Unverified { .. }
            | Self::Cancelled => None,
        }
    }

    /// Like [`Self::reason`], to change it.
    fn reason_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Failure { reason }
            | Self::Terminated { reason }
            | Self::GiveUp { reason }
            | Self::Unfit { reason }
            | Self::Retry { reason, .. }
            | Self::Snooze { reason, .. }
            | Self::Abandoned { reason, .. }
            | Self::Lost { reason }
            | Self::Unknown { reason } => Some(reason),
            Self::Success
            | Self::Printed
            | Self::ResultDropped
            | Self::Unverified { .. }
            | Self::Cancelled => None,
        }
    }
}
