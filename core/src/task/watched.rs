//! *Watched* tasks: jobs that a machine starts by itself, such as the lines of its crontabs.
//!
//! The job's file stays the source of truth. The machine's worker publishes what the file says, and
//! the leader keeps a task in step with that. The cluster starts no occurrence of such a task. It
//! expects a report of each, which arrives as an [offline attempt](crate::apply), and records an
//! occurrence without one as missed. Only manual runs, retries and backfills are assigned.
//!
//! An operator can pause the task and set some of its policies. All that is stored in the task's
//! `policy` is the operator's, so a publication leaves it alone.

pub use super::placement::MACHINE_LABEL;
use super::{ExecutionLocation, MissedRunPolicy, OverlapPolicy, Policy, TaskSpec, TaskStatus};
use crate::run::Run;
use crate::run::reason::RunReason;
use crate::time::Timestamp;

/// The label of a watched task that says where its job is defined, for people. A task lacks it
/// while its job is gone.
pub const SOURCE_LABEL: &str = "sched.source";

/// The label of a watched task whose job systemd starts. The machine obeys no override for it.
pub const TIMER_LABEL: &str = "sched.timer";

/// How long the cluster waits for the report of an occurrence. It is less than a minute, so that
/// the next occurrence of a line is not due yet.
const REPORT_WAIT_MS: i64 = 45_000;

/// How long a run waits for a silent machine. No other machine could start it again, and the job
/// goes on without its worker, so there is no reason to call it lost early.
pub(super) const LEASE_MS: u64 = 24 * 3_600_000;

impl TaskSpec {
    /// Whether the task stands for a job that a machine starts by itself.
    pub fn is_watched(&self) -> bool {
        self.action.site == ExecutionLocation::Watched
    }

    /// Whether the task is watched, and its job has left its file.
    pub fn is_gone_job(&self) -> bool {
        self.is_watched() && !self.labels.contains_key(SOURCE_LABEL)
    }

    /// Returns the defaults for the policies of a watched task. They describe cron, and the
    /// cluster's own defaults must not change how a line behaves.
    pub(super) fn watched_defaults(&self) -> Policy {
        let mut defaults = Policy {
            overlap: OverlapPolicy::Allow,
            missed: MissedRunPolicy::Skip,
            ..Policy::default()
        };

        if let Some(machine) = self.labels.get(MACHINE_LABEL) {
            defaults.run.placement.require.insert(MACHINE_LABEL.to_owned(), machine.clone());
        }
        defaults
    }
}

impl TaskStatus {
    /// Whether the task stands for a job that a machine starts by itself.
    pub fn is_watched(&self) -> bool {
        self.policy.site == ExecutionLocation::Watched
    }

    /// Returns the name of the worker on the machine of a watched task.
    pub fn watched_machine(&self) -> Option<&str> {
        let machine = self.policy.run.placement.require.get(MACHINE_LABEL)?;
        if self.is_watched() { Some(machine) } else { None }
    }

    /// Returns when the leader fires the occurrence `at`. It fires that of a watched task only once
    /// its report has come, or is overdue.
    pub(crate) fn firing_time(&self, at: Timestamp) -> Timestamp {
        let awaits_report = self.is_watched() && self.latest_with_run != Some(at);
        if awaits_report { at.plus_millis(REPORT_WAIT_MS) } else { at }
    }
}

impl Run {
    /// Whether the run takes a slot of its worker while it runs. A job that a machine has started
    /// by itself takes none, because it may be a daemon that runs for months.
    pub fn occupies_slot(&self) -> bool {
        !self.is_started_by_machine()
    }

    /// Whether the machine has judged the job's own exit code to be neither a success nor a
    /// failure. A start that it has skipped, or that a shutdown has ended, has no exit code.
    pub(crate) fn has_reached_usual_end(&self) -> bool {
        matches!(self.reason, RunReason::Terminated(_)) && self.exit_code.is_some()
    }

    /// Whether the newest attempt is a start of a watched task that its machine has reported.
    pub fn is_started_by_machine(&self) -> bool {
        self.policy.placement.require.contains_key(MACHINE_LABEL) && self.has_started_offline()
    }
}
