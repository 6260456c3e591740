//! Runs: single occurrences of tasks, with their states, attempts and results.
//!
//! A run is one unit of work, and an *attempt* is one assignment of it to a worker. An attempt uses up a *try* unless it was snoozed,
//! refused or interrupted. The record copies the policies that its index entries depend on, so that they follow from the record alone. The
//! transitions between states are in [`crate::apply`].

pub mod children;
pub(crate) mod origin;
pub mod queue;
pub mod rate;
pub mod reason;
mod state;

pub use state::{LostRunOutcome, RunOutcome, RunState, WaitReason};

use crate::hash::identity_hash;
use crate::ids::{AttemptToken, DEFAULT_NAMESPACE, RequestKey, RunId, TaskId};
use crate::limits;
use crate::run::children::{Child, Children};
use crate::run::rate::Rate;
use crate::run::reason::{RunReason, StopReason};
use crate::task::{DeliveryGuarantee, RunPolicy, TaskStatus};
use crate::time::Timestamp;
use crate::trace::TraceContext;
use WaitReason::{Blocked, Delayed, Ready};
use serde::{Deserialize, Serialize};

/// Class of the ready list for parents. They wait for their children to be created, not for a worker.
pub const PARENT_CLASS: u64 = u64::MAX;

/// Origin of a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RunOrigin {
    /// The schedule.
    Scheduled,
    /// A manual trigger, at most once per request.
    Manual(Option<RequestKey>),
    /// A backfill of past occurrences, at most once per request.
    Backfill(Option<RequestKey>),
    /// The schedule, but late: the missed-run policy makes up for an occurrence that could not start in time.
    CatchUp,
    /// The end of a run of an upstream task.
    After {
        /// The upstream run.
        run: RunId,
        /// Its scheduled time.
        scheduled_at: Timestamp,
        /// Whether a backfill began the chain.
        is_backfill: bool,
    },
}

impl RunOrigin {
    /// Whether the schedule created the run, in time or late.
    pub fn is_scheduled(&self) -> bool {
        matches!(self, RunOrigin::Scheduled | RunOrigin::CatchUp)
    }

    /// Whether a backfill created the run, or began the chain that it belongs to.
    pub fn is_backfill(&self) -> bool {
        matches!(self, RunOrigin::Backfill(_) | RunOrigin::After { is_backfill: true, .. })
    }
}

/// One attempt to execute a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// Token that identifies the attempt and fences late reports.
    pub token: AttemptToken,
    /// Worker name.
    pub worker: String,
    /// Leader time of the assignment.
    pub assigned_at: Timestamp,
    /// How the attempt ended; absent while it runs.
    pub ended: Option<AttemptEnd>,
    /// Whether the attempt is at-most-once. This field and the next three are copied from the task, so later changes do not affect them.
    pub at_most_once: bool,
    /// Whether another worker can reattach to the action ([`crate::task::ExecutionLocation::Remote`]).
    pub can_reattach: bool,
    /// How long the cluster waits for its worker when that is silent, in milliseconds.
    pub lease_ms: u64,
    /// Longest duration, in milliseconds.
    pub time_limit_ms: Option<u64>,
    /// Journal of the worker that was assigned the attempt. Only that worker may report it.
    pub journal: u128,
    /// Length of that journal when the start was granted, including the record of the start; otherwise 0.
    pub journal_length: u64,
    /// Whether it was assigned to a worker without a free slot, to wait there.
    pub is_prefetched: bool,
    /// Whether its worker has reported its end, even an unknown one.
    pub is_reported: bool,
    /// Resources that the attempt has used; absent unless its worker has reported that.
    pub usage: Option<ResourceUsage>,
}

impl Attempt {
    /// Whether the cluster has given the attempt up without a report from its worker.
    pub(crate) fn has_expired(&self) -> bool {
        self.ended == Some(AttemptEnd::WorkerLost) && !self.is_reported
    }
}

/// What the processes of a command have used.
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
    /// The worker did not start it.
    Refused,
    /// The executor snoozed the run.
    Snoozed,
    /// Cancelled by an operator or the overlap policy.
    Cancelled,
    /// Given up as lost or refused, then reported by its worker. It may have overlapped with a later attempt.
    ReportedLate,
    /// Ended by its worker, through no fault of its own: for example, the worker was shutting down.
    WorkerStopped,
    /// An operator set the outcome.
    Resolved,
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
    /// End, by the worker's clock.
    pub ended_at: Timestamp,
    /// End of the output, at most [`crate::limits::OUTPUT_TAIL_BYTES_MAX`] bytes.
    #[serde(with = "serde_bytes")]
    pub output_tail: Vec<u8>,
    /// With success, the result of the run. Otherwise data that the next attempt needs. At most
    /// [`crate::limits::RESULT_BYTES_MAX`] bytes.
    #[serde(with = "serde_bytes")]
    pub result: Vec<u8>,
    /// What a command has used; absent for other actions.
    pub usage: Option<ResourceUsage>,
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
        }
    }

    /// Truncates fields to their limits: the reason at the end, the output at the beginning. A success with too large a result becomes a
    /// failure, because a downstream task cannot tell a part of a result from all of it.
    #[must_use]
    pub fn truncate_to_limits(mut self) -> Self {
        let most = limits::RESULT_BYTES_MAX;
        if self.verdict == Verdict::Success && self.result.len() > most {
            let reason = format!("its result has more than {most} bytes; keep it elsewhere, and pass on where it is");
            self.verdict = Verdict::Failure { reason };
            self.result = Vec::new();
        }
        if let Verdict::Failure { reason }
        | Verdict::GiveUp { reason }
        | Verdict::Snooze { reason, .. }
        | Verdict::Abandoned { reason, .. }
        | Verdict::Lost { reason }
        | Verdict::Unknown { reason } = &mut self.verdict
        {
            reason.truncate(truncate_reason(reason).len());
        }
        let over = self.output_tail.len().saturating_sub(limits::OUTPUT_TAIL_BYTES_MAX);
        self.output_tail.drain(..over);
        self.result.truncate(limits::RESULT_BYTES_MAX);
        self
    }
}

/// Truncates a reason to the length that a record holds.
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
    /// Killed on request of the cluster.
    Cancelled,
    /// Ended by the worker itself, because it was shutting down or had lost contact.
    Abandoned {
        /// Explanation for operators.
        reason: String,
        /// Whether the worker was shut down on purpose, which does not count as a loss.
        stopping: bool,
    },
    /// Outcome unknown: the worker crashed or was killed during the run, and has restarted.
    Lost {
        /// Explanation for operators.
        reason: String,
    },
    /// Outcome unknown, and no other worker can find it out by reattaching to the action.
    Unknown {
        /// Explanation for operators.
        reason: String,
    },
    /// Failed in a way that another try cannot mend.
    #[strum(serialize = "failure")]
    GiveUp {
        /// Explanation for operators.
        reason: String,
    },
}

/// One need of a run. The needs of a run that waits are in the order of its task's policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Need {
    /// Needed task; 0 if no task had the name.
    pub task: TaskId,
    /// Scheduled time of the needed occurrence; absent until the leader has found it.
    pub at: Option<Timestamp>,
    /// Number of the run that has met the need, or 0 if that was deleted before. The release sets it for all needs at once.
    pub met_by: Option<u64>,
}

/// The record of a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Run id.
    pub id: RunId,
    /// Generation of the task that created the run.
    pub generation: u64,
    /// Origin of the run.
    pub origin: RunOrigin,
    /// Due time.
    pub scheduled_at: Timestamp,
    /// Policies, copied from the task.
    pub policy: RunPolicy,
    /// Namespace of the task, to which the group belongs.
    pub namespace: String,
    /// Parameters of a manual trigger or of the upstream run, passed to the process as `SCHED_PARAM_*`.
    pub params: Vec<(String, String)>,
    /// Results of its upstream runs or needed runs, by task name.
    pub inputs: Vec<(String, Vec<u8>)>,
    /// Current state.
    pub state: RunState,
    /// Why the cluster has asked the worker to stop the run, until the worker has done so.
    pub stopping: Option<StopReason>,
    /// Whether the run is ready without group capacity, because no worker could take it. Its assignment needs capacity.
    pub has_left_group: bool,
    /// Number of tries.
    pub tries: u32,
    /// Number of tries before the last retry by an operator, if there was one.
    pub tries_before: Option<u32>,
    /// The at-most-once try whose action may have started under an earlier attempt. Further attempts of this try only reattach to that
    /// action.
    pub reattach_try: Option<u32>,
    /// Number of workers lost during the run.
    pub losses: u32,
    /// Number of attempts, including those no longer in `attempts`.
    pub attempts_count: u32,
    /// Newest attempts, oldest first.
    pub attempts: Vec<Attempt>,
    /// Leader time of the first assignment.
    pub assigned_at: Option<Timestamp>,
    /// Start of the newest attempt, by its worker's clock; absent until it is reported.
    pub started_at: Option<Timestamp>,
    /// How long the newest attempt ran, by its worker's clock; absent until it is reported.
    pub ran_ms: Option<u64>,
    /// Leader time at which the run ended.
    pub ended_at: Option<Timestamp>,
    /// Exit code of the newest attempt; absent until it is reported.
    pub exit_code: Option<i32>,
    /// Why the run is in its state.
    pub reason: RunReason,
    /// End of the output of the newest attempt; empty until it is reported.
    #[serde(with = "serde_bytes")]
    pub output_tail: Vec<u8>,
    /// Number of reports with an outdated token, which indicate possible overlaps.
    pub stale_reports: u32,
    /// Number of snoozes in this round of tries.
    pub snoozes: u32,
    /// First snooze in this round of tries.
    pub snoozed_since: Option<Timestamp>,
    /// Queue, copied from the task. Only its workers may take the run.
    pub queue: Option<String>,
    /// Newest result of an attempt. The next attempt gets it.
    #[serde(with = "serde_bytes")]
    pub result: Vec<u8>,
    /// Name of the caller that created it; empty if the schedule did.
    pub by: String,
    /// Trace of the call that created it.
    pub trace: Option<TraceContext>,
    /// Its parent and worker, if it is a child.
    pub child: Option<Child>,
    /// Its children, if it is a parent that was expanded.
    pub children: Option<Children>,
    /// Occurrences of other tasks that it needs.
    pub needs: Vec<Need>,
    /// Scheduled time before jitter, from the first pairing of its needs on. It is stored because it cannot be computed after a change of
    /// the schedule.
    pub time_before_jitter: Option<Timestamp>,
    /// Whether the run of a backfill was LOST before its delay, and must wait for its task's turn afterwards.
    pub has_lost_turn: bool,
    /// When the rate allows the next start, if the run was the first blocked one of its group. It counts only while the run is blocked.
    pub rate_timer: Option<Timestamp>,
}

impl Run {
    /// Returns a ready run of a task that has had no attempt.
    pub(crate) fn new(id: RunId, status: &TaskStatus, origin: RunOrigin, scheduled_at: Timestamp) -> Self {
        Self {
            id,
            generation: status.generation,
            origin,
            scheduled_at,
            policy: status.policy.run.clone(),
            namespace: status.namespace.clone(),
            params: Vec::new(),
            inputs: Vec::new(),
            state: RunState::Pending(Ready),
            stopping: None,
            has_left_group: false,
            tries: 0,
            tries_before: None,
            reattach_try: None,
            losses: 0,
            attempts_count: 0,
            attempts: Vec::new(),
            assigned_at: None,
            started_at: None,
            ran_ms: None,
            ended_at: None,
            exit_code: None,
            reason: RunReason::None,
            output_tail: Vec::new(),
            stale_reports: 0,
            snoozes: 0,
            snoozed_since: None,
            queue: status.queue.clone(),
            result: Vec::new(),
            by: String::new(),
            trace: None,
            child: None,
            children: None,
            needs: Vec::new(),
            time_before_jitter: None,
            has_lost_turn: false,
            rate_timer: None,
        }
    }

    /// Whether the run stands for an occurrence of its task. A manual run does not.
    pub fn has_occurrence(&self) -> bool {
        !matches!(self.origin, RunOrigin::Manual(_))
    }

    /// Whether the run has children, or an attempt that may have started. An attempt that its worker gave back has not.
    pub(crate) fn has_started(&self) -> bool {
        let is_refused = |attempt: &&Attempt| attempt.ended == Some(AttemptEnd::Refused);
        self.attempts_count as usize > self.attempts.iter().filter(is_refused).count() || self.children.is_some()
    }

    /// Takes back the loss that an expired attempt has cost, because its worker has turned out to be alive.
    pub(crate) fn take_back_loss(&mut self, token: AttemptToken) {
        let was_counted = |attempt: &Attempt| attempt.token == token && attempt.has_expired() && !attempt.is_prefetched;
        self.losses = self.losses.saturating_sub(self.attempts.iter().any(was_counted).into());
    }

    /// Gives a run that waits the present policies and queue of its task.
    pub(crate) fn adopt_policy(&mut self, status: &TaskStatus) {
        self.policy = status.policy.run.clone();
        // A run that has had an attempt stays with one worker: its action may still go on, and children would start it again.
        self.policy.each_worker &= self.attempts_count == 0;
        self.queue.clone_from(&status.queue);
        self.has_left_group = false;
    }

    /// Whether the run uses group capacity.
    pub fn uses_capacity(&self) -> bool {
        self.state.uses_capacity() && !self.has_left_group
    }

    /// Returns the name of its group and its rate, if it has one.
    pub fn rate(&self) -> Option<(&str, Rate)> {
        Some((&self.policy.group.as_ref()?.name, self.policy.rate?))
    }

    /// Whether the run has reserved one of the starts that its rate allows.
    pub fn reserves_start(&self) -> bool {
        self.state.is_ready() && self.policy.rate.is_some()
    }

    /// Whether the run leaves its group while no worker has its labels or its queue. A run with a rate stays: the first worker would
    /// otherwise find the whole backlog ready.
    pub fn is_selective_in_group(&self) -> bool {
        let is_selective = self.queue.is_some() || !self.policy.placement.require.is_empty();
        let has_only_limit = self.policy.group.is_some() && self.policy.rate.is_none();
        is_selective && has_only_limit && self.child.is_none() && !self.is_parent()
    }

    /// Returns the upstream run.
    pub fn upstream_run(&self) -> Option<RunId> {
        match self.origin {
            RunOrigin::After { run, .. } => Some(run),
            _ => None,
        }
    }

    /// Returns the scheduled time that the executor is told. A downstream run inherits it from its upstream run.
    pub fn occurrence_time(&self) -> Timestamp {
        match self.origin {
            RunOrigin::After { scheduled_at, .. } => scheduled_at,
            _ => self.scheduled_at,
        }
    }

    /// Returns how much of its output the record keeps, in bytes.
    pub fn output_tail_bytes_max(&self) -> usize {
        match self.state {
            RunState::Finished if self.child.is_some() => limits::CHILD_OUTPUT_TAIL_BYTES_MAX,
            _ => limits::OUTPUT_TAIL_BYTES_MAX,
        }
    }

    /// Whether the run waits for a delay that began after `now`, because the cluster's time was set back since. A timer
    /// of a rate may be such a delay.
    pub fn is_delayed_before_clock_reset(&self, now: Timestamp) -> bool {
        let last = self.attempts.last();
        matches!(self.state, RunState::Pending(Delayed { .. })) && last.is_some_and(|attempt| attempt.assigned_at > now)
            || self.state == RunState::Pending(Blocked) && self.rate_timer.is_some()
    }

    /// Whether the run may wait at a worker that has no free slot.
    ///
    /// The cluster does not learn when such an attempt starts, so the loss of its worker does not count against the run. Only first
    /// attempts are prefetched, so a run that kills its workers still reaches the limit of losses. A run with a group would block the
    /// group, an at-most-once run could be LOST without a start, and a run with an expiry could start too late.
    pub fn may_be_prefetched(&self, task: &TaskStatus) -> bool {
        let is_at_most_once = task.policy.delivery == Some(DeliveryGuarantee::AtMostOnce);
        let is_plain = self.policy.group.is_none() && self.child.is_none();
        self.attempts_count == 0 && is_plain && !is_at_most_once && task.bounds.expires.is_none()
    }

    /// Returns the worker of a child, or of the newest attempt.
    pub fn worker(&self) -> Option<&str> {
        self.required_worker().or_else(|| Some(&self.attempts.last()?.worker))
    }

    /// Returns the worker of the last attempt if that did not get the work done. Other workers are preferred: for example, an old
    /// release of an application snoozes the jobs of the new one.
    pub fn worker_to_avoid(&self) -> Option<&str> {
        let last = self.attempts.last()?;
        let bad = matches!(
            last.ended,
            Some(AttemptEnd::Failure | AttemptEnd::WorkerLost | AttemptEnd::Refused | AttemptEnd::Snoozed)
        );
        bad.then_some(last.worker.as_str())
    }

    /// Returns the part of the ready list to which the run belongs: 0 if any worker can take it, otherwise a hash of its requirements. Its
    /// namespace is one of them, unless it is `default`, because workers can be limited to namespaces. So
    /// runs that no worker can take do not block others.
    pub fn worker_requirements_key(&self) -> u64 {
        if self.is_parent() {
            return PARENT_CLASS;
        }
        let avoids = self.worker_to_avoid();
        let mut bytes = Vec::new();
        let mut add = |tag: u8, names: &[&str]| {
            bytes.push(tag);
            for name in names {
                bytes.extend(name.as_bytes());
                bytes.push(0);
            }
        };
        for (tag, labels) in [(1, &self.policy.placement.require), (2, &self.policy.placement.prefer)] {
            for (label, value) in labels {
                add(tag, &[label, value]);
            }
        }
        for (tag, name) in [(3, avoids), (4, self.queue.as_deref()), (6, self.required_worker())] {
            if let Some(name) = name {
                add(tag, &[name]);
            }
        }
        if self.origin.is_backfill() {
            bytes.push(7);
        }
        if let Some(isolation) = self.isolation() {
            bytes.extend([8, isolation as u8]);
        }
        if self.namespace != DEFAULT_NAMESPACE {
            bytes.push(5);
            bytes.extend(self.namespace.as_bytes());
        }
        if bytes.is_empty() { 0 } else { identity_hash(&bytes).clamp(1, PARENT_CLASS - 1) }
    }
}

impl Verdict {
    /// Returns the verdict's name in ledger and log.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}
