//! Jobs and their calls. A *job* is a named task whose code is a function of an application, and a
//! *call* is a run of that task.
//!
//! A job can have millions of calls, and a pause or an update must hold for all of them at once. So
//! a due call first waits in the job's *backlog*, where it has only its arguments and the options
//! that its caller gave. A few calls at the front of the backlog are *admitted*: they get the job's
//! current policies, and wait for a group and a worker like any other run. When the job changes,
//! only the admitted calls have to go back.
//!
//! The backlog is divided into *lanes*, and each lane admits calls on its own. Calls are in
//! different lanes if one may be able to start while the other cannot, for example because they
//! have different priorities or [group keys](group_keys). The [`lanes`] of a job take turns.
//!
//! A job counts and indexes its calls by *stage* ([`CallStage`]). A call that is due at once skips
//! `Scheduled`, and one that waits for its next try returns to that stage:
//!
//! ```text
//! Scheduled ──► Backlog ──► Admitted ──► Running ──► Finished, Failed or Discarded
//! ```
//!
//! A *release* is one version of an application. Its workers *publish* the jobs that it defines,
//! and a job's calls go only to workers of the releases that have published it.
//!
//! One command may change only a limited number of calls. So a request to retry or cancel many
//! calls is stored with the job as a [`Sweep`], and the leader continues it in small steps. A
//! change of the job reaches the admitted calls in the same way ([`Refresh`]).

pub mod calls;
pub mod group_keys;
pub mod histogram;
pub mod lanes;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::histogram::Histogram;
use crate::error::Rejection;
use crate::hash::identity_hash;
use crate::ids::RunId;
use crate::run::rate::Rate;
use crate::time::Timestamp;

/// Label of a worker or job with the name of its application.
pub const APP_LABEL: &str = "app";

/// Label of a worker with the namespace in which it has published its jobs.
pub const NAMESPACE_LABEL: &str = "app-namespace";

/// Label of a worker with the version of its application.
pub const VERSION_LABEL: &str = "app-version";

/// If a release has a job with this name, that job gets a call for each run of its other jobs that
/// fails for good or is LOST, and for each cancelled run that has steps or an external id. The call
/// has the arguments `{"run": ID}`, and inherits the failed run's queue, headers and trace.
pub const FAILURE_JOB: &str = "on_failure";

/// Whether the task with this name is the [`FAILURE_JOB`] of an application.
pub fn is_failure_job(name: &str) -> bool {
    name.split_once('.').is_some_and(|(_, job)| job == FAILURE_JOB)
}

/// Identifies one version of one application in one namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ReleaseId(pub u64);

impl ReleaseId {
    /// Returns the id of a version.
    pub fn new(namespace: &str, app: &str, version: &str) -> Self {
        Self(identity_hash([namespace, app, version].join("\0").as_bytes()))
    }

    /// Returns the release that a worker with these labels runs, or `None` if the worker belongs to
    /// no application.
    pub fn of_worker(labels: &BTreeMap<String, String>) -> Option<Self> {
        let namespace = labels.get(NAMESPACE_LABEL)?;
        let app = labels.get(APP_LABEL)?;
        let version = labels.get(VERSION_LABEL)?;
        Some(Self::new(namespace, app, version))
    }
}

/// A release that has published a job. Only workers of such releases get the job's runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// The release.
    pub id: ReleaseId,
    /// Hash of the job's definition in this release. Two releases agree on the job if their hashes
    /// are equal.
    pub definition: u64,
    /// Time at which the release first published the job.
    pub since: Timestamp,
}

/// The part of a task's status that only a job has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobStatus {
    /// The releases that know the job, oldest first.
    pub releases: Vec<Release>,
    /// Number of stored calls, indexed by [`CallStage`].
    pub counts: [u64; CallStage::ALL.len()],
    /// For each stage in [`CallStage::UNFINISHED`], the number of those calls that name a queue.
    pub routed: [u64; CallStage::UNFINISHED.len()],
    /// For each stage in [`CallStage::ENDED`] that has calls, a time before which none of them has
    /// ended.
    pub oldest: [Option<Timestamp>; CallStage::ENDED.len()],
    /// The sweeps in the order in which they were requested. The newest ones stay after they are
    /// complete, so that their callers can read the results.
    pub sweeps: Vec<Sweep>,
    /// The latest releases in the order in which they first published the job, including those
    /// that have gone. So a release that returns after a rollback keeps its age.
    pub known_releases: Vec<ReleaseId>,
    /// Number of group keys that have [settings](group_keys::GroupKeySettings).
    pub configured_group_keys: u32,
}

impl JobStatus {
    /// Whether `release` was first published before `other`.
    pub fn is_older(&self, release: ReleaseId, other: ReleaseId) -> bool {
        // A release that the job has forgotten has no position, which sorts before all others.
        let position = |id| self.known_releases.iter().position(|known| *known == id);
        position(release) < position(other)
    }

    /// Returns the number of calls in these stages.
    pub fn count(&self, stages: &[CallStage]) -> u64 {
        stages.iter().map(|stage| self.counts[*stage as usize]).sum()
    }

    /// Returns the time since which the job has had failed calls that need attention.
    pub fn failing_since(&self) -> Option<Timestamp> {
        // `Failed` is the first stage in `CallStage::ENDED`.
        self.oldest[0]
    }
}

/// The categories in which a job counts and indexes its calls. A call's stage follows from its run
/// state. The order of the variants is part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum CallStage {
    /// The call waits for its due time, or for its next try.
    Scheduled,
    /// The call is due, and waits in the backlog or for an earlier call with the same key.
    Backlog,
    /// The call has left the backlog, and waits for its group or for a worker.
    Admitted,
    /// The call is assigned to a worker.
    Running,
    /// The call has failed or is LOST, and needs attention: nobody has retried it yet, or
    /// *dismissed* it, which means to accept the failure.
    Failed,
    /// The call has succeeded.
    Finished,
    /// The call was cancelled, or it has failed and was dismissed.
    Discarded,
}

impl CallStage {
    /// All stages.
    pub const ALL: [Self; 7] = [
        Self::Scheduled,
        Self::Backlog,
        Self::Admitted,
        Self::Running,
        Self::Failed,
        Self::Finished,
        Self::Discarded,
    ];

    /// The stages of calls that are due and have no worker yet.
    pub const WAITING: [Self; 2] = [Self::Backlog, Self::Admitted];

    /// The stages of calls that have not ended.
    pub const UNFINISHED: [Self; 4] =
        [Self::Scheduled, Self::Backlog, Self::Admitted, Self::Running];

    /// The stages of calls that have ended.
    pub const ENDED: [Self; 3] = [Self::Failed, Self::Finished, Self::Discarded];

    /// The stages of calls that need no more work or attention. These calls may be deleted to free
    /// disk space.
    pub const HISTORY: [Self; 2] = [Self::Finished, Self::Discarded];

    /// Whether a call in this stage has ended.
    pub fn is_ended(self) -> bool {
        Self::ENDED.contains(&self)
    }
}

/// Orders the calls of a job by end time, and then by run number. The time of a call that has not
/// ended is [`Timestamp::MIN`].
pub type CallPosition = (Timestamp, u64);

/// The options that a caller can give to a single call. All other options are the job's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallOptions {
    /// Replaces the job's priority.
    pub priority: Option<i8>,
    /// Replaces the job's queue.
    pub queue: Option<String>,
    /// Replaces the job's number of tries.
    pub tries: Option<u32>,
    /// The call fails if it has not started by this time.
    pub expires: Option<Timestamp>,
    /// Whose work the call is, such as the id of a customer. See [`group_keys`].
    pub group_key: Option<String>,
    /// Of the job's calls with the same key, at most one runs and one waits.
    pub key: Option<String>,
    /// The caller's own id for the call. It only finds the call, and need not be unique.
    pub external_id: Option<String>,
    /// Whether the call replaces a waiting call with the same key. If not, the waiting call is kept
    /// and this call is merged into it.
    pub replaces: bool,
    /// Values that the worker gets beside the arguments, such as a tenant. The header `traceparent`
    /// also sets the run's trace.
    pub headers: BTreeMap<String, String>,
}

impl CallOptions {
    /// Returns the size of the headers' names and values.
    pub(crate) fn header_bytes(&self) -> usize {
        self.headers.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Returns the lane of a call with these options, whose arguments do not fit these releases.
    pub(crate) fn lane(&self, unfit: &[ReleaseId]) -> u64 {
        let Self { priority, queue, .. } = self;
        if priority.is_none() && queue.is_none() && unfit.is_empty() {
            return 0;
        }

        // Hash the values that distinguish lanes. A zero byte ends the name.
        let mut bytes = vec![u8::from(priority.is_some()), priority.unwrap_or(0).cast_unsigned()];
        bytes.extend(queue.as_deref().unwrap_or_default().bytes().chain([0]));
        bytes.extend(unfit.iter().flat_map(|release| release.0.to_be_bytes()));
        identity_hash(&bytes)
    }
}

/// The calls with its key into which a new call is merged. Each variant includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum Joins {
    /// A call that has not started.
    #[default]
    Unstarted,
    /// A call that has not ended.
    Unfinished,
    /// A call that has finished or failed, until it is deleted or dismissed.
    Stored,
}

/// A call as it is requested.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewCall {
    /// Name of the job.
    pub job: String,
    /// The arguments, exactly as the caller sent them; at most
    /// [`crate::limits::CALL_VALUE_BYTES_MAX`] bytes.
    #[serde(
        serialize_with = "serde_bytes::serialize",
        deserialize_with = "crate::tables::codec::copy_bytes"
    )]
    pub arguments: Vec<u8>,
    /// Due time. `None` and times in the past mean now.
    pub due: Option<Timestamp>,
    /// Whether the leader has computed `due` from a delay.
    pub is_due_relative: bool,
    /// Whether the leader has computed the expiry time from a duration.
    pub is_expiry_relative: bool,
    /// If the call replaces a waiting call, it is due at most this long after the waiting call was
    /// created.
    pub wait_ms_max: Option<u64>,
    /// Which existing call with the same key is used in place of this call.
    pub joins: Joins,
    /// The run whose work the call continues. While that runs, the call is accepted work.
    pub continues: Option<RunId>,
    /// Options.
    pub options: CallOptions,
}

/// The part of a run that only a call has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallDetails {
    /// The options that the caller gave.
    pub options: CallOptions,
    /// The arguments, or only their beginning if they exceed
    /// [`crate::limits::INLINE_ARGUMENT_BYTES_MAX`]. Such arguments have a record of their own
    /// until the call has finished.
    #[serde(with = "serde_bytes")]
    pub arguments: Vec<u8>,
    /// Size of the whole arguments.
    pub argument_bytes: u64,
    /// Size of the result if it has a record of its own, and otherwise 0.
    pub large_result_bytes: u64,
    /// Time at which the call was created. It is stored only if the call has a key.
    pub created_at: Option<Timestamp>,
    /// Time from which the expiry was counted. `None` unless the caller has given a duration.
    pub expiry_since: Option<Timestamp>,
    /// Releases whose workers have found that the arguments do not fit their function.
    pub unfit: Vec<ReleaseId>,
    /// Id of the [`calls::FailureCause`]. It has a meaning only while the call has failed or is
    /// LOST. In those states, `None` marks a call that was dismissed.
    pub cause: Option<u32>,
    /// Set if retention has spared the call although it had expired. The call's age then counts
    /// from this time.
    pub spared_at: Option<Timestamp>,
    /// What the call has got at its last admission.
    pub admission: CallAdmission,
}

/// What a call gets from its lane and its group key when it is admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallAdmission {
    /// Its [turn](lanes), or 0 if it has none.
    pub turn: u64,
    /// Whether its group key limits the number of calls at once.
    pub has_concurrency_limit: bool,
    /// The rate limit of its group key.
    pub rate: Option<Rate>,
}

impl CallDetails {
    /// Returns the beginning of the arguments.
    pub fn preview(&self) -> &[u8] {
        let length = self.arguments.len().min(crate::limits::ARGUMENT_PREVIEW_BYTES);
        &self.arguments[..length]
    }

    /// Whether the arguments are longer than the part in [`Self::arguments`].
    pub fn has_large_arguments(&self) -> bool {
        self.argument_bytes > self.arguments.len() as u64
    }

    /// Whether the result has a record of its own, because it is too large for the run's record.
    pub fn has_large_result(&self) -> bool {
        self.large_result_bytes > 0
    }

    /// Returns the id of the call's lane among those of its group key. Most calls are in lane 0.
    pub fn lane(&self) -> u64 {
        self.options.lane(&self.unfit)
    }
}

/// Selects calls of a job. A call must meet all conditions that are set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallFilter {
    /// The call is in one of these stages.
    pub stages: Vec<CallStage>,
    /// The call has this key.
    pub key: Option<String>,
    /// The message of the call's last failure contains this text, or its reason code equals this
    /// text.
    pub error: Option<String>,
    /// The call has failed with the [`calls::FailureCause`] that has this id.
    pub cause: Option<u32>,
    /// The call has this group key.
    pub group_key: Option<String>,
}

/// What a sweep does to each call that it selects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SweepAction {
    /// Gives a failed or cancelled call a new round of tries.
    Retry,
    /// Cancels a call that has not ended, and dismisses a call that has failed.
    Cancel,
    /// Like `Retry`, but first forgets this step and all later ones. Skips a call without it.
    RetryFrom(String),
}

/// A request to retry or cancel many calls, and its progress. Calls that are created or end after
/// the request are left alone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sweep {
    /// Serial number within the job, starting at 1.
    pub number: u64,
    /// What happens to the calls.
    pub action: SweepAction,
    /// Selects the calls.
    pub filter: CallFilter,
    /// The newest end time and the highest run number among the job's calls at the time of the
    /// request.
    pub last: CallPosition,
    /// Position at which the next step begins, or `None` if the sweep is complete.
    pub next: Option<CallPosition>,
    /// Number of calls that were in the filter's stages at the time of the request.
    pub total: u64,
    /// Number of calls that were compared with the filter so far.
    pub examined: u64,
    /// Number of calls that were retried or cancelled.
    pub changed: u64,
    /// Number of selected calls that were not retried, such as those that are LOST, or whose key
    /// a later call has.
    pub skipped: u64,
}

/// How far a pause or a change of a job has been applied to its calls. The calls that have left the
/// backlog are checked first (`Calls`), and then each lane admits calls again (`Lanes`).
///
/// A job has this record while the leader must propose the command `Sweep` for it. That command
/// continues both a refresh and the job's [`Sweep`]s.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refresh {
    /// Admitted and prefetched calls with this or a higher run number may still have the old
    /// policies.
    Calls(u64),
    /// The lanes from this group key and id on may have calls to admit.
    Lanes(String, u64),
    /// All calls are up to date, but the job has an incomplete [`Sweep`], or lanes that wait for
    /// seats which are all free.
    Done,
}

impl Refresh {
    /// The step that begins with the first lane.
    pub(crate) const ALL_LANES: Self = Self::Lanes(String::new(), 0);
}

/// What happened to the calls of a job in one minute.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobMinute {
    /// Start of the minute.
    pub begins: Timestamp,
    /// Calls that were created.
    pub arrived: u64,
    /// Calls that have finished.
    pub finished: u64,
    /// Calls that have failed or were lost.
    pub failed: u64,
    /// Total duration of the last attempts of the finished calls.
    pub ran_ms: u64,
    /// Times from the due time to the first assignment, of the calls that have started.
    pub waits: Histogram,
    /// Durations of the last attempts of the finished calls.
    pub durations: Histogram,
}

impl JobMinute {
    /// Number of minutes that a job keeps. The records form a ring, so each replaces the one of the
    /// day before.
    pub const KEPT: u32 = 24 * 60;

    /// Returns the place in the ring for the minute that contains `at`.
    pub fn slot(at: Timestamp) -> u32 {
        let minute = at.as_millis() / 60_000;
        minute.rem_euclid(Self::KEPT.into()) as u32
    }
}

/// Returns the error for a task that was expected to be a job.
pub fn not_a_job(task: impl std::fmt::Display) -> Rejection {
    let message = format!("task {task} is not a job of an application, so it has no calls");
    Rejection::invalid("job", message)
}
