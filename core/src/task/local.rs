//! *Local* tasks: the tasks that a worker starts by its own clock while it has no contact with the
//! cluster.
//!
//! If only one worker can run an occurrence, that worker's journal is enough to keep it from
//! starting twice. Such a task gains nothing from a majority, so it must not depend on one.
//! `docs/contributing/protocol.md` describes how these *offline* starts reach the history.

use super::{ExecutionLocation, ScheduleKind, TaskState, TaskStatus};

/// The label of a worker that names its machine.
pub const HOST_LABEL: &str = "host";

impl TaskStatus {
    /// Whether the task is a recurring command that is tied to a machine, or that runs on each
    /// worker.
    pub fn is_tied_to_machine(&self) -> bool {
        let policy = &self.policy.run;
        self.is_recurring_command()
            && (policy.each_worker || policy.placement.require.contains_key(HOST_LABEL))
    }

    /// Whether the task runs a command on a recurring schedule.
    pub fn is_recurring_command(&self) -> bool {
        self.kind == ScheduleKind::Periodic
            && self.policy.site == ExecutionLocation::Machine
            && self.queue.is_none()
    }

    /// Whether the policies of the task let a worker start it alone. The leader also checks the
    /// action, which is opaque here.
    pub fn is_local(&self) -> bool {
        let policy = &self.policy;
        let depends_on_other_runs =
            !policy.needs.is_empty() || policy.run.group.is_some() || policy.parallel.is_some();
        self.is_tied_to_machine() && !depends_on_other_runs
    }

    /// Whether the task may concern the jobs of a machine: it is watched, or a recurring command
    /// whose schedule is in effect. Such a command may be local, or may repeat a line of a crontab.
    pub(crate) fn concerns_machines(&self) -> bool {
        let is_active = matches!(self.state, TaskState::Queued | TaskState::Running);
        let is_scheduled_command = self.is_recurring_command() && self.pause.is_none();
        is_active && (is_scheduled_command || self.is_watched())
    }
}
