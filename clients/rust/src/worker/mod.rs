//! A remote worker: takes the runs of a queue from the cluster and executes them in this process.
//!
//! ```no_run
//! use sched_client::{Assignment, HandlerResult, Worker};
//! use std::time::Duration;
//!
//! #[derive(serde::Deserialize)]
//! struct Resize {
//!     width: u32,
//! }
//!
//! type BoxError = Box<dyn std::error::Error + Send + Sync>;
//!
//! async fn resize(assignment: Assignment) -> Result<HandlerResult, BoxError> {
//!     // An invalid payload fails the attempt, with the error as its reason.
//!     let Resize { width } = assignment.payload_as_json()?;
//!     if width > 10_000 {
//!         return Ok(HandlerResult::snooze(Duration::from_secs(60), "too large for now"));
//!     }
//!
//!     for percent in [25, 50, 75] {
//!         assignment.report_progress(percent, "resizing");
//!         tokio::select! {
//!             () = tokio::time::sleep(Duration::from_millis(100)) => {}
//!             // Cancelled, out of time, or cut off from the cluster: the run may go elsewhere.
//!             cause = assignment.wait_for_stop_request() => return Err(cause.describe().into()),
//!         }
//!     }
//!
//!     Ok(HandlerResult::json(&serde_json::json!({"pixels": width * width}))?)
//! }
//!
//! # async fn example() -> Result<(), sched_client::ClientError> {
//! Worker::new("images")
//!     .endpoints(["127.0.0.1:7400", "127.0.0.1:7401"])
//!     .slots(4)
//!     .run(resize)
//!     .await
//! # }
//! ```
//!
//! Tasks for this worker are submitted with
//! [`Action::Worker`](sched_proto::action::Action::Worker), or `schedcli enqueue --queue images
//! --payload '{"width": 640}'`.
//!
//! **Guarantees.** A run is executed at least once: an attempt whose worker died or was cut off is
//! given to another worker, by default within 12 s. A worker starts an attempt at most once, and
//! repeats its report until the cluster has recorded it. After 4 s without contact with the
//! cluster, a worker stops starting attempts. It asks its handlers to stop after 6 s, and drops
//! them after 8 s. After 10 s it has given up its attempts, so that they cannot overlap with new
//! attempts on another worker. For actions that cannot be undone, use the run id or the attempt
//! token as an idempotency key ([`Assignment::idempotency_key`], [`Assignment::token`]).
//!
//! At-most-once runs start only after the cluster grants permission. They continue if contact is
//! lost, and are not given to another worker.
//!
//! **No persistent state.** The worker has no files. A restarted process is a new worker; the old
//! worker's runs go to other workers when its lease of 10 s expires.
//!
//! The protocol is in `sched-engine`. Other worker implementations also use the submodules
//! `driver`, `link` and `stop`.

mod assignment;
mod attempt;
mod credentials;
#[doc(hidden)]
pub mod driver;
mod host;
#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod memory;
mod output;
pub mod stop;

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

pub use assignment::{Assignment, HandlerResult, IntoHandlerResult};
use attempt::Handler;
#[doc(hidden)]
pub use credentials::WorkerCredentials;
use futures::FutureExt as _;
use host::HandlerHost;
use link::GrpcDialer;
use sched_core::Rejection;
use sched_core::limits::{LABELS_MAX, WORKER_PREFETCH_MAX, WORKER_QUEUES_MAX, WORKER_SLOTS_MAX};
use sched_core::task::validate;
use sched_engine::{Engine, Event, Identity, RecoveredState};
use sched_proto::limits::check_count;
use sched_trust::Credentials;

use crate::builder::ClientBuilder;
#[doc(hidden)]
pub use crate::clock::WorkerClock;
use crate::error::ClientError;

/// Default time that a handler gets to finish after it is asked to stop. After this time, the
/// worker drops the handler.
const STOP_GRACE_PERIOD_DEFAULT: Duration = Duration::from_secs(5);

/// Default time for handlers to finish when the worker shuts down.
const SHUTDOWN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);

/// Configures and runs a remote worker. See the [module](self).
#[derive(Clone, Debug)]
pub struct Worker {
    identity: Identity,
    client: ClientBuilder,
    grace: Duration,
    shutdown_timeout: Duration,
}

impl Worker {
    /// Creates a worker that executes the runs of `queue`, one at a time.
    pub fn new(queue: impl Into<String>) -> Self {
        let queue: String = queue.into();
        let identity = Identity {
            // Truncate the queue's name to leave room for the suffix.
            name: format!("{queue:.48}-{:016x}", rand::random::<u64>()),
            node: None,
            slots: 1,
            prefetch: 0,
            labels: BTreeMap::new(),
            queues: BTreeSet::from([queue]),
            // The factor is random, so that workers do not all reconnect at the same moment.
            pause_factor: rand::random_range(0.5..1.0),
            dedicated: false,
            temporary: false,
            boot_id: String::new(),
        };

        Self {
            identity,
            client: ClientBuilder::default(),
            grace: STOP_GRACE_PERIOD_DEFAULT,
            shutdown_timeout: SHUTDOWN_TIMEOUT_DEFAULT,
        }
    }

    /// Adds another queue to serve, up to 32 in total. [`Assignment::queue`] returns the queue that
    /// an assignment came from.
    #[must_use]
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.identity.queues.insert(queue.into());
        self
    }

    /// Sets the node addresses, as `host:port`. Any node of the cluster will do. By default, the
    /// addresses come from the comma-separated variable `SCHED_ENDPOINT`, or else from the saved
    /// context that supplied the credentials. The last fallback is `127.0.0.1:7400`.
    #[must_use]
    pub fn endpoints<I>(mut self, endpoints: I) -> Self
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        self.client = self.client.endpoints(endpoints);
        self
    }

    /// Sets the credentials. The default is the result of [`Credentials::find`]: for example the
    /// token in the file that `SCHED_TOKEN_FILE` names.
    #[must_use]
    pub fn credentials(mut self, credentials: impl Into<Credentials>) -> Self {
        self.client = self.client.credentials(credentials);
        self
    }

    /// Sets the worker's name, which must be unique in the cluster. The default is the name of one
    /// of the worker's queues, followed by a random number.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.identity.name = name.into();
        self
    }

    /// Sets the maximum number of concurrent runs, 1 to 10,000.
    #[must_use]
    pub fn slots(mut self, slots: u32) -> Self {
        self.identity.slots = slots;
        self
    }

    /// Sets how many extra runs the worker accepts while its slots are full, at most 1,000. These
    /// runs wait in the worker, so that a free slot can start the next run without waiting for the
    /// cluster. Use this only for short runs, because a waiting run does not move to an idle
    /// worker, and a run with a higher priority does not overtake it.
    #[must_use]
    pub fn prefetch(mut self, runs: u32) -> Self {
        self.identity.prefetch = runs;
        self
    }

    /// Adds a label to the worker. Tasks select workers by their labels (`--require`, `--prefer`).
    #[must_use]
    pub fn label(mut self, label: impl Into<String>, value: impl Into<String>) -> Self {
        self.identity.labels.insert(label.into(), value.into());
        self
    }

    /// Sets how long the worker waits before it drops a handler that it has asked to stop. The
    /// default is 5 s. If the worker has lost contact with the cluster, it waits at most 2 s.
    #[must_use]
    pub fn stop_grace_period(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Sets how long handlers may take to finish by themselves when the worker shuts down
    /// ([`run_until`](Self::run_until)). The default is 20 s.
    #[must_use]
    pub fn shutdown_timeout(mut self, shutdown_timeout: Duration) -> Self {
        self.shutdown_timeout = shutdown_timeout;
        self
    }

    /// Runs the worker forever. Dropping the future drops the handlers and abandons their work:
    /// their runs start elsewhere when the lease expires. [`run_until`](Self::run_until) shuts down
    /// cleanly.
    ///
    /// Unreachable nodes are not an error: the worker keeps looking for the leader.
    ///
    /// Handlers must not block their thread: use `spawn_blocking`. In tokio, a blocked thread can
    /// hold up everything else in the runtime, including the connection to the leader, unless the
    /// runtime was built with `enable_eager_driver_handoff`.
    ///
    /// # Errors
    ///
    /// Fails if an address, a name, a label, a queue or the number of slots is invalid, or if there
    /// are no credentials.
    pub async fn run<H, F>(self, handler: H) -> Result<(), ClientError>
    where
        H: Fn(Assignment) -> F + Send + Sync + 'static,
        F: Future + Send + 'static,
        F::Output: IntoHandlerResult,
    {
        self.run_until(pending(), handler).await
    }

    /// Runs the worker until the future `leave` completes. The worker then accepts no new runs, and
    /// waits up to the shutdown timeout for its handlers to finish. After that, it asks the
    /// remaining handlers to stop. This returns when the cluster has recorded their results, but at
    /// the latest a few seconds after the shutdown timeout and the grace period have passed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run).
    pub async fn run_until<H, F>(
        self,
        leave: impl Future<Output = ()> + Send + 'static,
        handler: H,
    ) -> Result<(), ClientError>
    where
        H: Fn(Assignment) -> F + Send + Sync + 'static,
        F: Future + Send + 'static,
        F::Output: IntoHandlerResult,
    {
        let Self { identity, client, grace, shutdown_timeout } = self;
        check_identity(&identity)?;
        let (endpoints, credentials) = client.resolve()?;

        let handler: Handler = Arc::new(move |assignment| {
            handler(assignment).map(IntoHandlerResult::into_handler_result).boxed()
        });
        let queues = identity.queues.clone();
        let mut host = HandlerHost::new(handler, queues, grace, shutdown_timeout, leave.boxed());

        let clock = WorkerClock::system();
        let recovered = RecoveredState::default();
        let mut engine = Engine::new(identity, host.journal(), recovered, clock.time_since_boot());
        engine.handle(Event::Nodes(endpoints), clock.time_since_boot());

        let dialer = GrpcDialer::new(credentials);
        driver::run_worker_loop(engine, &clock, &dialer, &mut host).await;
        Ok(())
    }
}

/// Validates the worker's queues, slots, prefetch, labels and name.
fn check_identity(identity: &Identity) -> Result<(), Rejection> {
    let Identity { name, slots, prefetch, labels, queues, .. } = identity;

    for queue in queues {
        validate::validate_name("queue", queue)?;
    }
    check_count("queues", queues.len(), WORKER_QUEUES_MAX)?;

    if !(1..=WORKER_SLOTS_MAX).contains(slots) {
        let message = format!("{slots}; expected 1 to {WORKER_SLOTS_MAX}");
        return Err(Rejection::invalid("slots", message));
    }
    if *prefetch > WORKER_PREFETCH_MAX {
        let message = format!("{prefetch}; expected 0 to {WORKER_PREFETCH_MAX}");
        return Err(Rejection::invalid("prefetch", message));
    }

    check_count("labels", labels.len(), LABELS_MAX)?;
    for (label, value) in labels {
        validate::validate_name("labels", label)?;
        validate::validate_text("labels", value)?;
    }

    validate::validate_name("worker", name)
}
