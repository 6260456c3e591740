//! Tasks: their definition, and their run-time state.
//!
//! A task has two records. [`Task`] holds the definition, which can be large and rarely changes.
//! [`TaskStatus`] changes with every run, and holds a copy of the fields that are needed to create
//! and complete runs. The action is opaque bytes here, so a new kind of action does not change the
//! state machine.
//!
//! A schedule is due at *occurrences*. Each normally becomes a *run*, which workers execute in one
//! or more *attempts*. An attempt that fails uses up a *try*. The task's *ledger* records the
//! occurrences that got no run. A task that waits for other tasks is *downstream* of them, and they
//! are its *upstream* tasks. A *job* is a task too, and its runs are *calls* ([`crate::jobs`]).
//!
//! `status.rs` explains the lists in which a status keeps the runs that have not ended.

mod action;
mod compile;
mod local;
mod notify;
mod params;
mod placement;
mod policy;
mod recent;
mod status;
pub mod trace;
pub mod validate;
mod value;
pub mod watched;

use std::collections::BTreeMap;
use std::ops::Range;

pub use action::{EncodedAction, ExecutionLocation};
pub use compile::{catch_panic, compile_schedule};
pub use local::HOST_LABEL;
pub use notify::{NotifyRule, NotifyTarget, check_address, signing_secrets};
pub use params::{ParamSpec, ParamSpecs, with_param_defaults};
pub use placement::{ConcurrencyGroup, Placement};
pub use policy::{
    GroupKeyPolicy, POLICIES, Policy, PolicyField, PolicySpec, PolicyValueKind, RunPolicy,
};
pub(crate) use recent::FLAPPING_GAP_MS_MAX;
pub use recent::{OccurrenceOutcome, OutcomeHistory, RecentActivity};
use serde::{Deserialize, Serialize};
pub use status::{CurrentRun, Pause, RetentionCursor};

use crate::hash::splitmix64_finalize;
use crate::ids::{RunId, TaskId};
use crate::jobs::JobStatus;
use crate::run::reason::NoRunReason;
use crate::schedule::{Bounds, RequiredOutcome, Schedule};
use crate::task::trace::TraceContext;
use crate::time::Timestamp;

/// A task's definition: the part of a task that only `update` and `move` change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskSpec {
    /// The task's namespace. Names, groups and limits apply per namespace.
    pub namespace: String,
    /// The task's name. No other task in the namespace can use it until this task is terminated.
    pub name: Option<String>,
    /// Arbitrary `key=value` pairs by which users can select tasks.
    pub labels: BTreeMap<String, String>,
    /// Owner, as free text.
    pub owner: String,
    /// Description for people.
    pub description: String,
    /// The schedule on which the task runs.
    pub schedule: Schedule,
    /// The action that each run executes.
    pub action: EncodedAction,
    /// The policies that the task's owner has set explicitly.
    pub policy: PolicySpec,
    /// Limits of the schedule.
    pub bounds: Bounds,
    /// Time zone for entering and displaying the task's times. It applies only if the schedule has
    /// no time zone.
    pub zone: Option<String>,
    /// Parameters of its runs.
    pub params: ParamSpecs,
}

impl TaskSpec {
    /// Returns a task in the namespace `default` with defaults for everything else.
    pub fn new(schedule: Schedule, action: EncodedAction) -> Self {
        Self {
            namespace: "default".to_owned(),
            name: None,
            labels: BTreeMap::new(),
            owner: String::new(),
            description: String::new(),
            schedule,
            action,
            policy: PolicySpec::default(),
            bounds: Bounds::default(),
            zone: None,
            params: ParamSpecs::new(),
        }
    }

    /// Whether the policies `grace` and `missed` apply. For a task that runs once, they apply only
    /// if the task sets either policy explicitly. If the task sets neither policy, it runs no
    /// matter how late it is, because no later occurrence would make up for the miss.
    pub fn has_grace_period(&self) -> bool {
        ScheduleKind::from_schedule(&self.schedule) != ScheduleKind::OneShot
            || ["grace", "missed"].iter().any(|name| self.policy.get(name).is_some())
    }

    /// Returns the IANA name of the time zone for entering and displaying the task's times. `None`
    /// means UTC.
    pub fn time_zone(&self) -> Option<&str> {
        match &self.schedule {
            Schedule::Cron { zone, .. } | Schedule::Rrule { zone, .. } => Some(zone),
            _ => self.zone.as_deref(),
        }
    }
}

/// The stored definition of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    /// The definition.
    pub spec: TaskSpec,
    /// Time at which the task was accepted, by the leader's clock.
    pub created_at: Timestamp,
    /// Name of the caller that submitted the task.
    pub by: String,
    /// Trace context of the request that submitted the task.
    pub trace: Option<TraceContext>,
    /// The change that produced this definition. It is `None` if the task still has its original
    /// definition.
    pub change: Option<DefinitionChange>,
}

/// A change of a task's definition by `update` or `move`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DefinitionChange {
    /// Number of the new definition.
    pub revision: u64,
    /// Time of the change.
    pub at: Timestamp,
    /// Name of the caller.
    pub by: String,
    /// Time at which the schedule was last set. A delay in the schedule counts from this time.
    pub schedule_set_at: Timestamp,
}

impl Task {
    /// Returns the last change of the definition. If the task was never changed, its submission is
    /// returned as revision 1.
    pub fn last_change(&self) -> DefinitionChange {
        self.change.clone().unwrap_or_else(|| DefinitionChange {
            revision: 1,
            at: self.created_at,
            by: self.by.clone(),
            schedule_set_at: self.created_at,
        })
    }
}

/// Handling of occurrences that came due while no leader could start them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum MissedRunPolicy {
    /// All missed occurrences are skipped.
    Skip,
    /// Only the latest missed occurrence runs.
    #[default]
    Latest,
    /// The most recent missed occurrences are run, up to a limit of `max`. They start in
    /// chronological order.
    All {
        /// Maximum number of missed occurrences to run.
        max: u32,
    },
}

/// Handling of an occurrence that comes due while a run of the same task is live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum OverlapPolicy {
    /// The new run starts alongside the live run.
    Allow,
    /// The new occurrence is skipped, and the task's ledger records the skip.
    #[default]
    Skip,
    /// One new run waits for the live run to end. Further occurrences are skipped.
    QueueOne,
    /// All new runs wait, and start in order.
    QueueAll,
    /// The live run is cancelled, and the new run starts after it.
    Replace,
}

/// How many times a failed run is retried, and how long it waits between tries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetryPolicy {
    /// Total number of tries, the first included; at least 1.
    pub max: u32,
    /// Delay before the second try, in milliseconds.
    pub delay_ms: u64,
    /// Each delay after the first is this percentage of the previous delay. For example, 200
    /// doubles the delay each time.
    pub factor_percent: u32,
    /// Maximum delay between tries, in milliseconds.
    pub delay_ms_max: u64,
    /// Maximum time for which a run may postpone itself (snooze), in milliseconds. It counts from
    /// the start of the first snooze to the end of the last snooze.
    pub snooze_ms_max: u64,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max: 1,
            delay_ms: 10_000,
            factor_percent: 200,
            delay_ms_max: 3_600_000,
            snooze_ms_max: 24 * 60 * 60 * 1000,
        }
    }
}

impl RetryPolicy {
    /// Returns how long to wait after `tries_done` tries have failed, in milliseconds.
    ///
    /// Jitter adds up to a quarter of the delay, so that runs which fail together are not retried
    /// together. If that would exceed `delay_ms_max`, the jitter range is moved down to end at
    /// `delay_ms_max`.
    pub fn delay_after(&self, run: RunId, tries_done: u32) -> u64 {
        let factor_percent = u128::from(self.factor_percent);
        let delay_ms_max = u128::from(self.delay_ms_max);
        let mut delay_ms = u128::from(self.delay_ms);
        // The delay stops growing after 64 tries, which bounds the work of this loop.
        for _ in 1..tries_done.min(64) {
            delay_ms = (delay_ms * factor_percent / 100).min(delay_ms_max);
        }

        // The longest delay is five quarters of the plain one, so the jitter is a fifth of it.
        let longest_ms =
            u64::try_from(delay_ms + delay_ms / 4).unwrap_or(u64::MAX).min(self.delay_ms_max);
        let jitter_ms_max = longest_ms / 5;

        // A hash replaces a random number, so that all replicas compute the same delay.
        let seed = [run.task.0, run.number, tries_done.into()];
        let random = seed.into_iter().fold(0, |hash, part| splitmix64_finalize(hash ^ part));
        longest_ms - random % (jitter_ms_max + 1)
    }
}

/// How long ended runs stay readable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retention {
    /// Finished runs kept per task.
    pub finished_max: u32,
    /// Failed runs kept per task.
    pub failed_max: u32,
    /// Age at which a finished run is deleted, in milliseconds.
    pub finished_age_ms_max: u64,
    /// Age at which a failed run is deleted, in milliseconds.
    pub failed_age_ms_max: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            finished_max: 100,
            failed_max: 100,
            finished_age_ms_max: 7 * 24 * 60 * 60 * 1000,
            failed_age_ms_max: 7 * 24 * 60 * 60 * 1000,
        }
    }
}

impl Retention {
    /// Returns the age at which a finished or failed run is deleted, in milliseconds. A task that
    /// can have no more runs is deleted together with its last run.
    pub fn age_ms_max(&self, finished: bool) -> i64 {
        let age = if finished { self.finished_age_ms_max } else { self.failed_age_ms_max };
        i64::try_from(age).unwrap_or(i64::MAX)
    }
}

/// Decides whether a run starts again if the outcome of its attempt is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DeliveryGuarantee {
    /// Start the run again, at the risk that it executes twice.
    #[default]
    AtLeastOnce,
    /// Never start the run twice. If its outcome is unknown, the run is shown as LOST.
    AtMostOnce,
}

/// State of a task.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    Default,
)]
#[strum(serialize_all = "UPPERCASE")]
pub enum TaskState {
    /// The task was accepted while the scheduler was shut down, or while earlier operations were
    /// still in the spool. `Drain` moves the task to the waiting queue.
    #[default]
    Spooled,
    /// The task is in the waiting queue, or is idle until it is triggered.
    Queued,
    /// The task has a live run.
    Running,
    /// The task runs only once, and its run failed or was missed, lost or cancelled.
    Failed,
    /// The task runs only once and has succeeded, or its schedule has no more occurrences.
    Finished,
    /// The task was dequeued. It never runs again, and its name can be reused.
    Terminated,
}

impl TaskState {
    /// Returns the state's name, as used in the API, the command line and the docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the task has ended: it has failed, has finished or was terminated.
    pub fn is_ended(self) -> bool {
        matches!(self, TaskState::Failed | TaskState::Finished | TaskState::Terminated)
    }
}

/// Classifies a schedule by how many occurrences it produces on its own. Manually triggered runs do
/// not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Default)]
pub enum ScheduleKind {
    /// At most one occurrence.
    OneShot,
    /// Any number of occurrences.
    Periodic,
    /// No occurrences: the task runs only when triggered.
    #[default]
    Manual,
    /// One occurrence after each run of an upstream task.
    Chained,
}

impl ScheduleKind {
    /// Returns the kind of a schedule.
    pub fn from_schedule(schedule: &Schedule) -> Self {
        match schedule {
            Schedule::After { each: true, .. } => ScheduleKind::Chained,
            Schedule::Now
            | Schedule::At(_)
            | Schedule::In { .. }
            | Schedule::After { .. }
            | Schedule::Before { .. } => ScheduleKind::OneShot,
            Schedule::Every { .. } | Schedule::Cron { .. } | Schedule::Rrule { .. } => {
                ScheduleKind::Periodic
            }
            Schedule::Manual => ScheduleKind::Manual,
        }
    }
}

/// The next run time of a task, as the leader computed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Default)]
pub enum NextRun {
    /// The next run is due at this time.
    At(Timestamp),
    /// The schedule has no further occurrence, or the schedule is `manual`.
    #[default]
    Never,
    /// The search for the next occurrence reached its limit without a result. The schedule may
    /// still have further occurrences. This state raises an alarm, and the search is repeated at
    /// `retry_at`.
    GaveUp {
        /// When to search again.
        retry_at: Timestamp,
        /// The search found no occurrence up to this time.
        searched_until: Timestamp,
    },
}

/// The part of a task that changes as it runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Default)]
pub struct TaskStatus {
    /// Current state.
    pub state: TaskState,
    /// Grows with every change of the definition or the schedule.
    pub generation: u64,
    /// Kind of the schedule: one-shot, periodic, manual or chained.
    pub kind: ScheduleKind,
    /// All policies, with the defaults that were filled in when the definition was accepted.
    pub policy: Policy,
    /// Limits of the schedule. The fields `bounds`, `namespace` and `queue` are copied from the
    /// task's definition, so that runs can be created and completed without reading the definition
    /// and its action.
    pub bounds: Bounds,
    /// See [`TaskSpec::namespace`].
    pub namespace: String,
    /// Occurrences handled so far: run, skipped or missed.
    pub occurrences: u64,

    /// Tasks that must end before this one is due.
    pub waits_for: Vec<TaskId>,
    /// The outcome that the tasks in `waits_for` must have.
    pub waits_on: RequiredOutcome,
    /// Set if an upstream task ended without the required outcome. When this task is due, it fails
    /// for this reason and gets no run.
    pub fail_reason: Option<NoRunReason>,
    /// Numbers of the pending [`crate::dependencies::follow::FollowedRun`] entries, oldest first.
    /// Each entry records that an upstream run has ended, and that this task still has to run in
    /// response.
    pub to_follow: Range<u64>,
    /// Whether the task ends because its upstream tasks were removed, and not because their
    /// schedules are over.
    pub is_orphan: bool,
    /// Number of downstream tasks that wait for this task or its runs to end.
    pub dependents: u32,

    /// The next occurrence.
    pub next: NextRun,
    /// Set while paused.
    pub pause: Option<Pause>,
    /// The last occurrence that was fired, skipped or missed.
    pub last_scheduled: Option<Timestamp>,
    /// The latest occurrence of a recurring schedule that has got a run. Unlike `last_scheduled`,
    /// it never moves back, so a later occurrence certainly has no run.
    pub latest_with_run: Option<Timestamp>,

    /// The task's highest run number so far, including the numbers of child runs.
    pub runs_created: u64,
    /// The cluster's total of skipped ids when the task was created, up to the total when the task
    /// last got a run. `runs_created` has skipped the difference.
    pub skipped_ids: Range<u64>,
    /// Number of the newest run, not counting child runs.
    pub newest_run: u64,
    /// Numbers of the runs that have not ended and are allowed to execute now, in ascending order.
    pub live: Vec<u64>,
    /// Numbers of the deferred runs, in order. These runs wait until the runs in `live` have ended.
    pub deferred: Vec<u64>,
    /// Numbers of the LOST runs, in ascending order. These runs are not in `live`.
    pub lost: Vec<u64>,

    /// Total number of the task's finished runs.
    pub finished: u64,
    /// Total of failed, missed and terminated runs.
    pub failed: u64,
    /// Summary of recently ended runs and missed occurrences.
    pub recent: RecentActivity,

    /// Number of finished runs that are currently stored.
    pub finished_kept: u32,
    /// Number of failed runs that are currently stored.
    pub failed_kept: u32,
    /// Where the deletion of old runs starts, with one position for finished runs and one for
    /// failed runs; see [`retention_cursor_mut`](Self::retention_cursor_mut).
    pub oldest: [Option<RetentionCursor>; 2],
    /// The newest ended runs, which retention must not delete; see [`CurrentRun`].
    pub current: [Option<CurrentRun>; 4],
    /// Number of outcome records that are stored for the task ([`crate::history::outcomes`]).
    pub outcome_records: u32,
    /// What the namespace is charged for the task's definition, with its copies and index entries.
    pub definition_bytes: u64,

    /// Whether the definition has a name.
    pub is_named: bool,
    /// Whether the definition declares parameters. If so, the definition is read for each new run
    /// to get the default values.
    pub has_params: bool,
    /// Total number of lines ever written to the task's ledger. Only the newest
    /// [`crate::limits::LEDGER_LINES_MAX`] lines are kept.
    pub ledger_lines: u64,
    /// Time at which the task ended. Retention counts from this time.
    pub ended_at: Option<Timestamp>,

    /// Run number of the backfill or catch-up run that is currently live. Deferred runs wait for
    /// this run even if the overlap policy is `allow`.
    pub turn: Option<u64>,
    /// Run numbers of the unfinished runs that give way to regular runs, in ascending order. See
    /// [`crate::run::RunOrigin::yields`].
    pub yielding: Vec<u64>,
    /// Set only while the task's regular runs are late because of a backfill. The value is the time
    /// at which the late run was allowed to start, or the time at which it was deferred if it is
    /// still waiting.
    pub held_up_at: Option<Timestamp>,
    /// Start time of the newest catch-up run.
    pub caught_up_at: Option<Timestamp>,

    /// See [`EncodedAction::queue`].
    pub queue: Option<String>,
    /// Whether any run has ever depended on this task through the policy `needs`. If not, there is
    /// no need to look this task up in the index of `needs` dependencies.
    pub is_needed: bool,
    /// Releases and calls, if the task is a job.
    pub job: Option<Box<JobStatus>>,
    /// For each worker's journal, the latest occurrence that it has reported as started without the
    /// cluster. A worker reports in order, so a report up to this time is a repeated one.
    pub reported_offline: BTreeMap<u128, Timestamp>,
}
