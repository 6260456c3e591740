//! Tasks: their definition, and their run-time state.
//!
//! A task has two records. [`Task`] holds the definition, which can be large and rarely changes. [`TaskStatus`] changes with every run, and
//! copies what firing and completing need. The action is opaque bytes here, so a new kind of action does not change the state machine.

mod action;
mod compile;
mod notify;
mod params;
mod placement;
mod policy;
mod recent;
mod status;
pub mod validate;
mod value;

pub use action::{EncodedAction, ExecutionLocation};
pub use compile::{catch_panic, compile_schedule};
pub use notify::{NotifyRule, NotifyTarget, check_address, signing_secrets};
pub use params::{ParamSpec, ParamSpecs, with_param_defaults};
pub use placement::{ConcurrencyGroup, Placement};
pub use policy::{POLICIES, Policy, PolicyField, PolicySpec, PolicyValueKind, RunPolicy};
pub use recent::{OccurrenceOutcome, OutcomeHistory, RecentActivity};
pub use status::{CurrentRun, Pause, RetentionCursor};

use crate::hash::splitmix64_finalize;
use crate::ids::{RunId, TaskId};
use crate::run::reason::NoRunReason;
use crate::schedule::{Bounds, RequiredOutcome, Schedule};
use crate::time::Timestamp;
use crate::trace::TraceContext;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// A task's definition: the part of a task that only `update` and `move` change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskSpec {
    /// Scope of names, groups and limits.
    pub namespace: String,
    /// Unique in the namespace while the task is not terminated; but see [`IfExists`].
    pub name: Option<String>,
    /// Free `key=value` pairs to select by.
    pub labels: BTreeMap<String, String>,
    /// Owner, as free text.
    pub owner: String,
    /// Description for people.
    pub description: String,
    /// When it runs.
    pub schedule: Schedule,
    /// Its action.
    pub action: EncodedAction,
    /// Policies that the owner has stated.
    pub policy: PolicySpec,
    /// Limits of the schedule.
    pub bounds: Bounds,
    /// The zone in which people read and write the times of a schedule that has none of its own.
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

    /// Whether the policies `grace` and `missed` apply. A task that runs once has no later occurrence that would make up for a missed one,
    /// so it runs however late it is, unless it states one of them itself.
    pub fn has_grace_period(&self) -> bool {
        ScheduleKind::from_schedule(&self.schedule) != ScheduleKind::OneShot
            || ["grace", "missed"].iter().any(|name| self.policy.get(name).is_some())
    }

    /// Returns the zone in which people read and write the task's times, by its IANA name; `None` means UTC.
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
    /// When it was accepted, by leader time.
    pub created_at: Timestamp,
    /// Name of the caller that submitted it.
    pub by: String,
    /// Trace of the call that submitted it.
    pub trace: Option<TraceContext>,
    /// The change that gave it this definition; absent for the one that it was accepted with.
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
    /// When the task got its schedule. A delay counts from then.
    pub schedule_set_at: Timestamp,
}

impl Task {
    /// Returns the last change. The acceptance counts as revision 1.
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
    /// None of them runs.
    Skip,
    /// The latest runs.
    #[default]
    Latest,
    /// The last `max` run, oldest first.
    All {
        /// At most this many.
        max: u32,
    },
}

/// Handling of an occurrence that comes due while a run of the same task is live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum OverlapPolicy {
    /// Both run.
    Allow,
    /// The new one is skipped, with a line in the ledger.
    #[default]
    Skip,
    /// One waits; further ones are skipped.
    QueueOne,
    /// All wait, in order.
    QueueAll,
    /// The running one is cancelled, the new one follows it.
    Replace,
}

/// Handling of a new task while another one with its name has not started. A task with this policy is called *unique*.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IfExists {
    /// The waiting task stays as it is.
    Keep,
    /// The waiting task gets the new definition and time.
    Replace,
}

/// How often and how fast a failed run is tried again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetryPolicy {
    /// Total number of tries, the first included; at least 1.
    pub max: u32,
    /// Before the second try, in milliseconds.
    pub delay_ms: u64,
    /// Each further delay is this many hundredths of the one before: 200 doubles it.
    pub factor_percent: u32,
    /// No delay is longer, in milliseconds.
    pub delay_ms_max: u64,
    /// Longest total snooze of a run, in milliseconds from the first snooze to the end of the last one.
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
    /// Returns the delay after the try with this number (from 1) failed, in milliseconds.
    ///
    /// Jitter adds up to a quarter, so that runs which fail together do not return together. Near the maximum, the range lies below that.
    pub fn delay_after(&self, run: RunId, tries_done: u32) -> u64 {
        let mut delay = u128::from(self.delay_ms);
        for _ in 1..tries_done.min(64) {
            delay = (delay * u128::from(self.factor_percent) / 100).min(u128::from(self.delay_ms_max));
        }
        let longest = u64::try_from(delay + delay / 4).unwrap_or(u64::MAX).min(self.delay_ms_max);
        let parts = [run.task.0, run.number, tries_done.into()];
        let random = parts.into_iter().fold(0, |hash, part| splitmix64_finalize(hash ^ part));
        longest - random % (longest / 5 + 1)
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
    /// Returns the age at which a run with this ending is deleted, in milliseconds. A task is deleted with the last run that it can have.
    pub fn age_ms_max(&self, finished: bool) -> i64 {
        let age = if finished { self.finished_age_ms_max } else { self.failed_age_ms_max };
        i64::try_from(age).unwrap_or(i64::MAX)
    }
}

/// Handling of an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DeliveryGuarantee {
    /// Try again: two starts are better than none.
    #[default]
    AtLeastOnce,
    /// Never start twice: an unknown outcome is shown as LOST.
    AtMostOnce,
}

/// State of a task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, strum::IntoStaticStr, Default)]
#[strum(serialize_all = "UPPERCASE")]
pub enum TaskState {
    /// Accepted while the scheduler was shut down, or behind such operations; `Drain` moves it to the waiting queue.
    #[default]
    Spooled,
    /// In the waiting queue, or only waiting to be triggered.
    Queued,
    /// A run of it is alive.
    Running,
    /// A one-shot whose run failed, was missed, lost or cancelled.
    Failed,
    /// A one-shot that succeeded, or a schedule that is exhausted.
    Finished,
    /// Dequeued: it does not come back, and its name is free.
    Terminated,
}

impl TaskState {
    /// Returns the word used by API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether nothing more happens to the task by itself.
    pub fn is_ended(self) -> bool {
        matches!(self, TaskState::Failed | TaskState::Finished | TaskState::Terminated)
    }
}

/// How many occurrences a schedule can have by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Default)]
pub enum ScheduleKind {
    /// At most one.
    OneShot,
    /// Any number.
    Periodic,
    /// None: only when triggered.
    #[default]
    Manual,
    /// Any number: one after each run of another task.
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
            Schedule::Every { .. } | Schedule::Cron { .. } | Schedule::Rrule { .. } => ScheduleKind::Periodic,
            Schedule::Manual => ScheduleKind::Manual,
        }
    }
}

/// The next run time of a task, as the leader computed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Default)]
pub enum NextRun {
    /// Due then.
    At(Timestamp),
    /// The schedule has no further occurrence, or never had one by itself (`manual`).
    #[default]
    Never,
    /// The search reached its limit: this raises an alarm, and the search is repeated from `retry_at`. It never means "finished".
    GaveUp {
        /// When to search again.
        retry_at: Timestamp,
        /// Nothing was found up to here.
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
    /// How many occurrences the schedule can have by itself.
    pub kind: ScheduleKind,
    /// All policies, settled when the definition was accepted.
    pub policy: Policy,
    /// Copied from the definition, as are the namespace and the queue: firing and completing never read the definition with its action.
    pub bounds: Bounds,
    /// See [`TaskSpec::namespace`].
    pub namespace: String,
    /// Occurrences handled so far: run, skipped or missed.
    pub occurrences: u64,
    /// Tasks that must end before this one is due.
    pub waits_for: Vec<TaskId>,
    /// The outcome that the tasks in `waits_for` must have.
    pub waits_on: RequiredOutcome,
    /// Why it fails without a run when it is due: a task that it waited for ended in the wrong way.
    pub fail_reason: Option<NoRunReason>,
    /// Numbers of the entries for upstream runs after which the task has yet to run, oldest first ([`crate::dependencies::follow::FollowedRun`]).
    pub to_follow: Range<u64>,
    /// Whether the task ends because its upstream tasks were removed, and not because their schedules are over.
    pub is_orphan: bool,
    /// Tasks that wait for the end of this one, or of its runs.
    pub dependents: u32,
    /// The next occurrence.
    pub next: NextRun,
    /// Set while paused.
    pub pause: Option<Pause>,
    /// The last occurrence that was fired, skipped or missed.
    pub last_scheduled: Option<Timestamp>,
    /// Highest run number, children included.
    pub runs_created: u64,
    /// Number of the newest run that is no child.
    pub newest_run: u64,
    /// Runs not yet terminal that may run now, ascending.
    pub live: Vec<u64>,
    /// Runs waiting for the live ones to end, in order.
    pub deferred: Vec<u64>,
    /// LOST runs, ascending. They are not live.
    pub lost: Vec<u64>,
    /// Total of finished runs.
    pub finished: u64,
    /// Total of failed, missed and terminated runs.
    pub failed: u64,
    /// The newest ends and misses.
    pub recent: RecentActivity,
    /// Finished run records kept now.
    pub finished_kept: u32,
    /// Failed run records kept now.
    pub failed_kept: u32,
    /// Where the kept finished and failed runs begin; see [`retention_cursor_mut`](Self::retention_cursor_mut).
    pub oldest: [Option<RetentionCursor>; 2],
    /// Ended runs that retention keeps, see [`CurrentRun`].
    pub current: [Option<CurrentRun>; 4],
    /// Number of its records of outcomes ([`crate::history::outcomes`]).
    pub outcome_records: u32,
    /// Whether the definition has a name.
    pub is_named: bool,
    /// Whether the definition declares parameters. Only then does a new run read it, for their defaults.
    pub has_params: bool,
    /// For a unique task, the spool number of its newest dequeue. While that is spooled, new submissions cannot join the task.
    pub spooled_dequeue: Option<u64>,
    /// Ledger lines ever written; the newest [`crate::limits::LEDGER_LINES_MAX`] are kept.
    pub ledger_lines: u64,
    /// When it entered an ended state; for retention.
    pub ended_at: Option<Timestamp>,
    /// The live run that deferred ones wait for although the overlap policy is `allow`: the current run of a backfill or a catch-up.
    pub turn: Option<u64>,
    /// Runs that have not ended and yield to the others ([`crate::run::RunOrigin::yields`]), ascending.
    pub yielding: Vec<u64>,
    /// Set while the regular runs are late because of a backfill: when the live one was released.
    pub held_up_at: Option<Timestamp>,
    /// Start time of the newest catch-up run.
    pub caught_up_at: Option<Timestamp>,
    /// See [`EncodedAction::queue`].
    pub queue: Option<String>,
    /// Whether a run has ever needed this task. If not, the index of needs is never read for it.
    pub is_needed: bool,
}
