//! The executors: one for each kind of action, such as a command, a container or an HTTP request.
//!
//! An executor runs its action, writes the output, obeys a stop signal, and returns an [`Outcome`].
//! It knows nothing of the journal or the leader, and the cluster decides whether a failed run is
//! retried.

mod command;
mod container;
mod egress;
mod http;
mod kubernetes;
mod log_copy;
mod machine;
mod mail;
mod not_started;
mod sample;
mod secrets;
mod steps;

use std::sync::Arc;
use std::time::Duration;

pub use command::{BaseEnvironment, CommandExecutor};
pub use container::ContainerExecutor;
pub use egress::{egress_client, on_behalf_of};
use futures::FutureExt;
use futures::future::BoxFuture;
pub use http::{HttpExecutor, requested_delay_ms};
pub use kubernetes::KubernetesExecutor;
pub(crate) use kubernetes::PodWaitReasons;
pub use kubernetes::api::{Api as KubernetesApi, ApiError as KubernetesError};
pub use machine::MachineExecutor;
pub(crate) use machine::{Timer, TimerList, line_of, start_time};
pub(crate) use mail::read_certificates;
pub use mail::{
    MailExecutor, MailOptions, Relay, SmtpTls, TIMEOUT_DEFAULT as MAIL_TIMEOUT_DEFAULT, message_id,
};
use sched_core::Timestamp;
use sched_core::run::{ResourceUsage, Verdict};
use sched_core::schedule::format_duration;
use sched_proto::action::Action;
pub(crate) use steps::{STEPS_SOCKET, StepServer};
use tokio::sync::watch;

use super::output::OutputWriter;
use super::stop::{StopCause, StopSignal};
use super::wire::Assignment;

/// How long a run is postponed if its worker is stopping and hands the run back without starting
/// it.
const NOT_STARTED_SNOOZE_MS: u64 = 1_000;

/// How an execution ended.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outcome {
    /// The executor's verdict. `None` if the execution was stopped.
    pub verdict: Option<Verdict>,
    /// A command's exit code, an HTTP response's status, or a mail relay's reply code.
    pub exit_code: Option<i32>,
    /// How a command's process has ended.
    pub exit: ProcessExit,
    /// CPU time and memory that a command's processes have used.
    pub usage: Option<ResourceUsage>,
    /// Why the execution was stopped. It is set if a supervisor or Kubernetes stopped the
    /// execution, rather than the worker itself.
    pub cause: Option<StopCause>,
    /// On success, this is the run's result. Otherwise, it is passed to the next attempt as
    /// `last_result`.
    pub result: Vec<u8>,
    /// End time of the execution. It is set if the execution ended before this worker process
    /// started.
    pub ended_at: Option<Timestamp>,
    /// Whether the execution is still running, and continues without this worker process.
    pub is_detached: bool,
}

/// How a command's process has ended, in the detail that `local::cron::apply_rule` needs to judge a
/// command as cron would.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ProcessExit {
    /// The process has exited by itself, with a code that does not count as a success.
    FailureCode,
    /// The process has succeeded, waits for a step, was killed or stopped, or did not start.
    #[default]
    Other,
}

impl Outcome {
    fn new(verdict: Verdict) -> Self {
        Self { verdict: Some(verdict), ..Self::default() }
    }

    /// Returns the outcome of a successful execution.
    pub fn success() -> Self {
        Self::new(Verdict::Success)
    }

    /// Returns the outcome of an execution that failed for `reason`.
    pub fn failure(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Failure { reason: reason.into() })
    }

    /// Returns an outcome that asks for the run to be tried again after `delay_ms`.
    pub fn snooze(delay_ms: u64, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self::new(Verdict::Snooze { delay_ms, reason })
    }

    /// Returns the outcome of an execution that the worker has lost track of. It is unknown whether
    /// and how the execution ended.
    pub fn lost(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Lost { reason: reason.into() })
    }

    /// Returns the outcome of an execution whose result is unknown, and cannot be determined by
    /// another worker either.
    pub fn permanently_unknown(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Unknown { reason: reason.into() })
    }

    /// Returns the outcome of an execution that ended because it was asked to stop.
    pub fn stopped() -> Self {
        Self::default()
    }

    /// Returns the outcome of an execution that was stopped before it started anything. If the
    /// cause is that the worker is stopping, the run may start on another worker, even with
    /// at-most-once delivery.
    pub fn stopped_before_start(stop: &StopSignal) -> Self {
        match stop.cause() {
            Some(StopCause::Leaving) => {
                Self::snooze(NOT_STARTED_SNOOZE_MS, "not started: the worker is stopping")
            }
            _ => Self::stopped(),
        }
    }

    /// Returns the outcome of an execution that keeps running without this worker process.
    pub fn detached() -> Self {
        Self { is_detached: true, ..Self::stopped() }
    }

    /// Returns the outcome of an execution that was stopped for `cause`, for example by its
    /// supervisor.
    pub fn stopped_with_cause(cause: StopCause) -> Self {
        Self { cause: Some(cause), ..Self::stopped() }
    }

    /// Sets the exit code.
    #[must_use]
    pub fn with_code(self, code: impl Into<Option<i32>>) -> Self {
        Self { exit_code: code.into(), ..self }
    }
}

/// Runs actions.
///
/// An executor must return soon after `stop` signals *terminate*, and immediately after it signals
/// *kill*. When the executor returns, nothing that it started may still be running, unless the
/// outcome is detached. Dropping the future has the same effect on the action as a crash of the
/// worker.
pub trait Executor: Send + Sync {
    /// Runs the assignment's action to its end.
    fn execute<'a>(
        &'a self,
        assignment: &'a Assignment,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome>;
}

/// All executors of a worker.
pub struct Executors {
    /// Runs commands.
    pub command: CommandExecutor,
    /// Sends HTTP requests.
    pub http: HttpExecutor,
    /// Sends mails.
    pub mail: MailExecutor,
    /// Runs containers.
    pub container: ContainerExecutor,
    /// Runs Kubernetes Jobs.
    pub kubernetes: KubernetesExecutor,
    /// Follows the jobs of the machine. Only a machine's own worker has this executor.
    pub machine: Option<MachineExecutor>,
    /// Runs the cluster's internal tasks, such as backups, which come through a queue that only
    /// nodes serve. Only the worker inside a node has this executor.
    pub node_tasks: Option<Arc<dyn Executor>>,
}

impl Executor for Executors {
    fn execute<'a>(
        &'a self,
        assignment: &'a Assignment,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        match &assignment.action {
            Action::Command(action) => self.command.run(assignment, action, stop, output).boxed(),
            Action::Http(action) => self.http.run(assignment, action, stop, output).boxed(),
            Action::Sample(action) => sample::run(action, stop).boxed(),
            Action::Mail(_) => self.mail.run(assignment, stop, output).boxed(),
            Action::Container(action) => {
                self.container.run(assignment, action, stop, output).boxed()
            }
            Action::Kubernetes(action) => log_copy::copy_log(output, move |copier| {
                self.kubernetes.run(assignment, action, stop, copier)
            })
            .boxed(),
            Action::Watched(action) => match &self.machine {
                Some(machine) => machine.run(assignment, action, stop, output).boxed(),
                None => {
                    async { Outcome::failure("this worker was started without --machine") }.boxed()
                }
            },
            // This action names a queue, and leaves the work to the program that serves the queue.
            // That is normally a user's own program, a remote worker. This crate can do the work
            // of only one queue: that of the nodes' internal tasks.
            Action::Worker(_) => match &self.node_tasks {
                Some(executor) => executor.execute(assignment, stop, output),
                None => {
                    let reason =
                        "this worker serves no queue: a run of a queue is for a remote worker";
                    async move { Outcome::failure(reason) }.boxed()
                }
            },
        }
    }
}

/// Waits until the cluster's id is known, and returns it. The channel holds an empty string until
/// then. If the worker stops first, returns a stopped outcome as the error.
async fn wait_for_cluster_id(cluster: &watch::Receiver<String>) -> Result<String, Outcome> {
    let mut cluster = cluster.clone();
    match cluster.wait_for(|id| !id.is_empty()).await {
        Ok(id) => Ok(id.clone()),
        Err(_) => Err(Outcome::stopped()),
    }
}

/// Formats a duration in the syntax of task documents, such as `30s`.
pub fn format_timeout(duration: Duration) -> String {
    format_duration(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
