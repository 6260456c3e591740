//! The executors: one for each kind of action, such as a command, a container or an HTTP request.
//!
//! An executor runs its action, writes the output, obeys a stop signal, and returns an [`Outcome`]. It knows nothing of the journal or the
//! leader, and the cluster decides whether a failed run is retried.

mod command;
mod container;
mod egress;
mod http;
mod kubernetes;
mod mail;
mod not_started;
mod process;
mod sample;
mod secrets;
mod written;

pub use command::{BaseEnvironment, CommandExecutor};
pub use container::ContainerExecutor;
pub use egress::{egress_client, on_behalf_of};
pub use http::{HttpExecutor, requested_delay_ms};
pub use kubernetes::KubernetesExecutor;
pub(crate) use kubernetes::PodWaitReasons;
pub use kubernetes::api::{Api as KubernetesApi, ApiError as KubernetesError};
pub(crate) use mail::read_certificates;
pub use mail::{MailExecutor, MailOptions, Relay, SmtpTls, TIMEOUT_DEFAULT as MAIL_TIMEOUT_DEFAULT, message_id};

use super::output::OutputWriter;
use super::stop::{StopCause, StopSignal};
use super::wire::Job;
use futures::FutureExt;
use futures::future::BoxFuture;
use sched_core::Timestamp;
use sched_core::run::{ResourceUsage, Verdict};
use sched_core::schedule::format_duration;
use sched_proto::action::Action;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Delay of a run that its worker has returned without a start, because it stops.
const NOT_STARTED_SNOOZE_MS: u64 = 1_000;

/// How an execution ended.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outcome {
    /// The executor's verdict. `None` if the execution was stopped.
    pub verdict: Option<Verdict>,
    /// Exit code of a command, status of an HTTP exchange, answer of a mail relay.
    pub exit_code: Option<i32>,
    /// What the processes of a command have used.
    pub usage: Option<ResourceUsage>,
    /// Why it was ended, if not by the worker.
    pub cause: Option<StopCause>,
    /// With success, the result of the run. Otherwise what its next attempt gets as `last_result`.
    pub result: Vec<u8>,
    /// When it ended, if that was before this worker started.
    pub ended_at: Option<Timestamp>,
    /// Whether it has not ended, but continues without this worker.
    pub is_detached: bool,
}

impl Outcome {
    fn new(verdict: Verdict) -> Self {
        Self { verdict: Some(verdict), ..Self::default() }
    }

    /// It succeeded.
    pub fn success() -> Self {
        Self::new(Verdict::Success)
    }

    /// It failed.
    pub fn failure(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Failure { reason: reason.into() })
    }

    /// It asks to be tried again after a delay.
    pub fn snooze(delay_ms: u64, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self::new(Verdict::Snooze { delay_ms, reason })
    }

    /// It is unknown how it ended, or whether it has.
    pub fn lost(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Lost { reason: reason.into() })
    }

    /// It is unknown how the execution ended, and no other worker can find out.
    pub fn permanently_unknown(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Unknown { reason: reason.into() })
    }

    /// It ended because it was told to.
    pub fn stopped() -> Self {
        Self::default()
    }

    /// It was told to end before anything had started. If that is no fault of the run, it may start elsewhere, even with at-most-once
    /// delivery.
    pub fn stopped_before_start(stop: &StopSignal) -> Self {
        match stop.cause() {
            Some(StopCause::Leaving) => Self::snooze(NOT_STARTED_SNOOZE_MS, "not started: the worker is stopping"),
            _ => Self::stopped(),
        }
    }

    /// It continues without this worker.
    pub fn detached() -> Self {
        Self { is_detached: true, ..Self::stopped() }
    }

    /// It was ended by its supervisor.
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
/// An executor ends soon after `stop` reaches *terminate* and at once after *kill*, and nothing of what it started is left when it
/// returns, unless the outcome is detached. Dropping the future has the effect of the worker's death.
pub trait Executor: Send + Sync {
    /// Runs the job's action to its end.
    fn execute<'a>(
        &'a self,
        job: &'a Job,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome>;
}

/// All executors of a worker.
pub struct Executors {
    /// Processes.
    pub command: CommandExecutor,
    /// HTTP requests.
    pub http: HttpExecutor,
    /// Mails.
    pub mail: MailExecutor,
    /// Containers.
    pub container: ContainerExecutor,
    /// Jobs of Kubernetes.
    pub kubernetes: KubernetesExecutor,
    /// The work of the cluster itself, in the worker of a node.
    pub node: Option<NodeQueueExecutor>,
}

impl Executor for Executors {
    fn execute<'a>(
        &'a self,
        job: &'a Job,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        match &job.action {
            Action::Command(action) => self.command.run(job, action, stop, output).boxed(),
            Action::Http(action) => self.http.run(job, action, stop, output).boxed(),
            Action::Sample(action) => sample::run(action, stop).boxed(),
            Action::Mail(_) => self.mail.run(job, stop, output).boxed(),
            Action::Container(action) => self.container.run(job, action, stop, output).boxed(),
            Action::Kubernetes(action) => self.kubernetes.run(job, action, stop, output).boxed(),
            Action::Worker(_) => match &self.node {
                Some(node) => node.0.execute(job, stop, output),
                None => {
                    let reason = "this worker serves no queue: a run of a queue is for a remote worker";
                    async move { Outcome::failure(reason) }.boxed()
                }
            },
        }
    }
}

/// Executes the tasks of the queue [`NODE_QUEUE`](sched_core::workers::session::NODE_QUEUE).
#[derive(Clone)]
pub struct NodeQueueExecutor(pub Arc<dyn Executor>);

/// Returns the id of the cluster once it is known, or the outcome of a run whose worker ends first.
async fn wait_for_cluster_id(cluster: &watch::Receiver<String>) -> Result<String, Outcome> {
    let mut cluster = cluster.clone();
    let known = cluster.wait_for(|id| !id.is_empty()).await.map(|id| id.clone());
    known.map_err(|_| Outcome::stopped())
}

/// Writes a duration as task documents do: `30s`.
pub fn format_timeout(duration: Duration) -> String {
    format_duration(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
