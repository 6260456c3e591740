//! The action `container`: runs an image on this machine, through Docker or Podman.
//!
//! Three processes take part:
//!
//! - The *engine* is Docker or Podman here, not the worker's protocol engine. It owns the
//!   container, which therefore survives a restart of the worker.
//! - The worker starts the container, copies its log, and forwards stop requests.
//! - The [*supervisor*](sched_supervisor::container) stops the container when its time limit or its
//!   lease expires, even if the worker is dead. The *lease* is how long the attempt may run without
//!   contact with the leader. A container that has neither gets no supervisor.
//!
//! An attempt takes these steps:
//!
//! 1. Pull the image, and write the attempt's record to disk.
//! 2. Create the container under a name that is unique for the attempt.
//! 3. Start the supervisor, and then the container.
//! 4. Copy the log and forward stop requests until the container exits. Then release the
//!    supervisor.
//! 5. Remove the container, once the cluster has recorded the attempt's end.
//!
//! A restarted worker finds the record and [adopts](crate::detached) the container: it looks the
//! container up by its name, and continues with step 4. It never starts that container again.

mod engine;
mod log;
mod registry;
mod watch;

use std::collections::HashMap;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use engine::{ContainerInfo, Engine, EngineError, State};
use futures::FutureExt;
use futures::future::BoxFuture;
use sched_core::task::DeliveryGuarantee;
use sched_core::text::{format_pairs, hex};
use sched_proto::action::{ContainerAction, PullPolicy, Volume};
use sched_supervisor::SupervisorCommand;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch as values;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use watch::SupervisorHandle;

use super::command::{outcome_from_exit_code, run_identity_env_vars, trace_variable};
use super::log_copy::{LogCopier, copy_log};
use super::{Outcome, secrets, wait_for_cluster_id};
use crate::WorkerClock;
use crate::config::EngineChoice;
use crate::detached::{AttemptFileStore, AttemptRecord, StartTime};
use crate::output::{OutputWriter, SecretRedactor};
use crate::results::{FileUser, INPUTS_FOLDER, RESULT_FILE, format_token, path_variables};
use crate::stop::{StopSignal, StopUrgency};
use crate::supervisor_client::{NextAction, SupervisorManager, cause_from_stop_reason};
use crate::wire::Assignment;

/// Label of a container that holds the cluster's id.
const CLUSTER_LABEL: &str = "sched.cluster";

/// Label of a container that holds the attempt token.
const ATTEMPT_LABEL: &str = "sched.attempt";

/// Size limits of a container's log, beyond which the engine deletes the oldest part. The engine
/// adds about 75 bytes to each line.
const LOG_OPTIONS: [(&str, &str); 2] = [("max-size", "20m"), ("max-file", "3")];

/// Delay before the next try if the engine or the disk fails before the container has started.
const ENGINE_FAILURE_RETRY_DELAY_MS: u64 = 10_000;

/// Maximum number of tries to create and start a container. The worker tries again if the container
/// engine does not respond to the start request.
const START_TRIES_MAX: usize = 3;

/// How long a restarted worker waits for the engine to create and start a container that was
/// requested before the restart.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a restarted worker polls for the container that it adopts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the container engine to kill a container.
const KILL_TIMEOUT: Duration = Duration::from_secs(15);

/// Folder inside the container where its result file and its inputs are mounted.
const RESULTS_MOUNT: &str = "/run/sched";

/// Converts thousandths of a CPU into the engine's unit.
const NANOCPUS_PER_MILLICPU: i64 = 1_000_000;

/// Default socket paths of Docker and Podman when they run as root.
const ROOT_ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// An attempt, with everything that is needed to run its container.
struct ContainerAttempt<'a> {
    engine: &'a Engine,
    /// The container's name.
    name: &'a str,
    assignment: &'a Assignment,
    action: &'a ContainerAction,
    /// The container's supervisor. It is `None` if there is no lease or time limit to enforce.
    supervisor: Option<&'a SupervisorHandle<'a>>,
}

/// How an attempt gets its container.
#[derive(Clone, Copy)]
enum Launch<'a> {
    /// Create the container with this request to the engine, and start it.
    Create(&'a ContainerCreateBody),
    /// Find the container that an earlier worker process has started.
    Adopt,
}

/// A container that has been started, by this worker process or an earlier one.
struct StartedContainer {
    id: String,
    state: State,
}

/// How a container has ended.
struct ContainerEnd {
    /// The final state. It is `None` if the container was removed.
    state: Option<State>,
    /// Whether this worker process has asked the container to stop.
    was_stopped: bool,
}

/// Runs containers.
pub struct ContainerExecutor {
    pub(crate) engine: EngineChoice,
    pub(crate) attempt_files: Arc<AttemptFileStore>,
    pub(crate) supervisors: SupervisorManager,
    /// The cluster's id, once it is known.
    pub(crate) cluster: values::Receiver<String>,
    pub(crate) clock: WorkerClock,
}

impl ContainerExecutor {
    /// Removes an attempt's container, after the cluster has recorded the attempt's end.
    pub(crate) async fn remove(&self, record: &AttemptRecord) -> Result<(), String> {
        let engine = self.connect_engine().map_err(|error| error.to_string())?;
        let name = container_name(&record.cluster, &record.assignment);
        engine.remove(&name).await.map_err(|error| error.to_string())
    }

    /// Connects to the engine that the worker's owner has chosen.
    fn connect_engine(&self) -> Result<Engine, EngineError> {
        match &self.engine {
            EngineChoice::Socket(socket) => Engine::connect(socket),
            EngineChoice::Auto => Engine::connect(&find_engine_socket()?),
            EngineChoice::None => Err(EngineError::Absent(
                "this worker runs no containers; start it with --containers auto",
            )),
        }
    }

    /// Waits until the container engine is reachable, so that a restarted worker can adopt a
    /// container. Failing at once would be wrong, because the engine may be restarting too, and the
    /// container may already have run.
    async fn wait_for_engine(&self, stop: &mut StopSignal) -> Result<Engine, Outcome> {
        loop {
            let error = match self.connect_engine() {
                Ok(engine) => return Ok(engine),
                Err(error) => error,
            };

            let is_stopped = timeout(POLL_INTERVAL, stop.requested()).await.is_ok();
            if self.supervisors.should_detach(stop) {
                return Err(Outcome::detached());
            }
            if is_stopped || matches!(self.engine, EngineChoice::None) {
                return Err(kill_failed_outcome(error));
            }
        }
    }

    /// Starts a container and waits for its outcome. Adopts the container instead if an earlier
    /// worker process has started it.
    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &ContainerAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        // A record exists at this point only if an earlier worker process has written it.
        if let Some(record) = self.attempt_files.record(assignment.token) {
            return match self.wait_for_engine(stop).await {
                Ok(engine) => {
                    self.run_with_lease(&engine, &record, Launch::Adopt, action, stop, output).await
                }
                Err(outcome) => outcome,
            };
        }

        let engine = match self.connect_engine() {
            Ok(engine) => engine,
            Err(error) => return not_started_outcome(error),
        };

        let prepared = tokio::select! {
            prepared = self.prepare(&engine, assignment, action) => prepared,
            () = stop.requested() => return Outcome::stopped_before_start(stop),
        };
        match prepared {
            Ok((record, body)) => {
                self.run_with_lease(&engine, &record, Launch::Create(&body), action, stop, output)
                    .await
            }
            Err(outcome) => outcome,
        }
    }

    /// Starts or adopts the container, and waits for it to end. The attempt's lease is renewed
    /// concurrently, because one request to the engine can take longer than the lease.
    async fn run_with_lease(
        &self,
        engine: &Engine,
        record: &AttemptRecord,
        launch: Launch<'_>,
        action: &ContainerAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        // Give the supervisor the container's name instead of its id, because the id changes if the
        // container has to be created again.
        let name = container_name(&record.cluster, &record.assignment);
        let supervisor = SupervisorHandle::if_needed(
            &self.attempt_files,
            &self.supervisors,
            record,
            &engine.socket,
            &name,
        );
        let attempt = ContainerAttempt {
            engine,
            name: &name,
            assignment: &record.assignment,
            action,
            supervisor: supervisor.as_ref(),
        };

        let run = self.launch_and_wait(&attempt, launch, stop, output);
        match attempt.supervisor {
            Some(supervisor) => tokio::select! {
                outcome = run => outcome,
                never = supervisor.keep_renewing_lease() => never,
            },
            None => run.await,
        }
    }

    /// Starts or finds the container, and then waits for its outcome. If that first step fails or
    /// is stopped after a start was requested, removes the container, unless the worker detaches.
    async fn launch_and_wait(
        &self,
        attempt: &ContainerAttempt<'_>,
        launch: Launch<'_>,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let is_adopted = matches!(launch, Launch::Adopt);
        // Whether this worker process or an earlier process has asked the engine to start the
        // container.
        let start_requested = AtomicBool::new(is_adopted);
        let start_or_find = async {
            match launch {
                Launch::Create(body) => start(attempt, body, &start_requested).await,
                Launch::Adopt => find_adopted_container(attempt, output).await,
            }
        };

        // After a restart, the worker has to search for the container that it adopts. Only a kill
        // request interrupts this search. A terminate request waits until the search ends, so that
        // the worker can report the real result if the container has already exited.
        let urgency = if is_adopted { StopUrgency::Kill } else { StopUrgency::Terminate };
        let outcome = tokio::select! {
            result = start_or_find => match result {
                Ok(container) => {
                    return self.wait_for_outcome(attempt, &container, stop, output).await;
                }
                Err(outcome) => outcome,
            },
            () = stop.wait_for_urgency(urgency) => {
                if !start_requested.load(Ordering::Relaxed) {
                    return Outcome::stopped_before_start(stop);
                }
                if self.supervisors.should_detach(stop) {
                    return Outcome::detached();
                }
                Outcome::stopped()
            }
        };

        // Remove the container, because the engine may still be processing the start request. The
        // removal makes that request fail.
        if start_requested.load(Ordering::Relaxed)
            && let Err(error) = attempt.engine.remove(attempt.name).await
        {
            return kill_failed_outcome(error);
        }
        outcome
    }

    /// Pulls the image if necessary, writes the attempt's record to disk, and builds the request
    /// that creates the container.
    async fn prepare(
        &self,
        engine: &Engine,
        assignment: &Assignment,
        action: &ContainerAction,
    ) -> Result<(AttemptRecord, ContainerCreateBody), Outcome> {
        ensure_image(engine, action).await?;
        let cluster = wait_for_cluster_id(&self.cluster).await?;
        let mut body = build_create_body(assignment, action, &cluster).map_err(Outcome::failure)?;

        if let Err(error) = self.attempt_files.results.create(assignment, FileUser::Container).await
        {
            let reason = format!("the files for its result and inputs cannot be written: {error}");
            return Err(Outcome::snooze(ENGINE_FAILURE_RETRY_DELAY_MS, reason));
        }
        let folder = self.attempt_files.results.path(assignment.token);
        mount_result_and_inputs(&mut body, assignment, &folder);

        match self.write_record(assignment, cluster).await {
            Ok(record) => Ok((record, body)),
            Err(error) => {
                let reason = format!("the record of the container cannot be written: {error}");
                Err(Outcome::snooze(ENGINE_FAILURE_RETRY_DELAY_MS, reason))
            }
        }
    }

    /// Writes the record by which a restarted worker finds the container, and returns that record.
    async fn write_record(
        &self,
        assignment: &Assignment,
        cluster: String,
    ) -> io::Result<AttemptRecord> {
        let attempt_files = self.attempt_files.clone();
        let assignment = assignment.clone();
        let started = StartTime::now(&self.clock);

        let write = move || -> io::Result<AttemptRecord> {
            attempt_files.write_record(&assignment, &cluster, started)?;
            attempt_files.record(assignment.token).ok_or(io::Error::from(ErrorKind::InvalidData))
        };
        spawn_blocking(write).await?
    }

    /// Copies a container's log to the output, until the container exits or the worker leaves it
    /// running (detaches). After an exit, releases the supervisor.
    async fn wait_for_outcome(
        &self,
        attempt: &ContainerAttempt<'_>,
        container: &StartedContainer,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let is_replaying = output.is_replaying();
        let copying = copy_log(output, move |copier| {
            self.copy_log_until_exit(attempt, container, is_replaying, stop, copier)
        });
        let end = match copying.await {
            Ok(end) => end,
            // The container may still be running, so do not release its supervisor.
            Err(outcome) => return outcome,
        };

        if let Some(supervisor) = attempt.supervisor {
            supervisor.release().await;
        }
        self.outcome_from_container_end(attempt, end)
    }

    /// Passes a container's log to `copier` until the container has exited.
    ///
    /// # Errors
    /// Fails with the attempt's outcome if the container may still be running.
    async fn copy_log_until_exit(
        &self,
        attempt: &ContainerAttempt<'_>,
        container: &StartedContainer,
        is_replaying: bool,
        stop: &mut StopSignal,
        mut copier: LogCopier,
    ) -> Result<ContainerEnd, Outcome> {
        let docker = &attempt.engine.docker;
        let id = container.id.as_str();

        let end = if container.state == State::Running {
            if let Some(supervisor) = attempt.supervisor
                && let Err(error) = supervisor.ensure_supervisor()
            {
                tracing::warn!(
                    container = id,
                    %error,
                    "a container has no supervisor; trying again with the next heartbeat"
                );
            }
            tokio::select! {
                end = self.wait_for_exit(attempt, id, stop) => end?,
                never = log::follow(docker, id, is_replaying, &mut copier) => never,
            }
        } else {
            ContainerEnd { state: Some(container.state), was_stopped: false }
        };

        log::copy_remaining(docker, id, &mut copier).await;
        Ok(end)
    }

    /// Returns the outcome for the way in which a container has ended.
    fn outcome_from_container_end(
        &self,
        attempt: &ContainerAttempt<'_>,
        end: ContainerEnd,
    ) -> Outcome {
        let Some(State::Ended { code, out_of_memory }) = end.state else {
            return if end.was_stopped {
                Outcome::stopped()
            } else {
                Outcome::failure("the container was removed while it ran")
            };
        };
        if end.was_stopped {
            return Outcome::stopped().with_code(code);
        }

        // The supervisor or an earlier worker process may have stopped the container.
        let file = self.attempt_files.file(attempt.assignment.token);
        match file.and_then(|file| file.stop_reason()) {
            Some(stop_reason) => {
                let cause = cause_from_stop_reason(stop_reason, attempt.assignment);
                Outcome::stopped_with_cause(cause).with_code(code)
            }
            None => outcome_from_exit_code(code, out_of_memory, &attempt.action.success_codes),
        }
    }

    /// Stops a container. The reason is stored first, so that a restarted worker does not mistake
    /// the exit code for the container's own result.
    async fn stop_container(
        &self,
        attempt: &ContainerAttempt<'_>,
        id: &str,
        order: SupervisorCommand,
    ) {
        if let SupervisorCommand::Terminate(reason) | SupervisorCommand::Kill(reason) = order
            && let Some(file) = self.attempt_files.file(attempt.assignment.token)
        {
            // Ignore a write error, because the container must be stopped even if the disk is full.
            let _ = spawn_blocking(move || file.set_stop_reason(reason)).await;
        }

        match order {
            SupervisorCommand::Kill(_) => kill(attempt.engine, id).await,
            _ => attempt.engine.stop(id, self.supervisors.grace()).await,
        }
    }

    /// Waits for a container to exit, and forwards stop requests to it.
    ///
    /// # Errors
    /// Fails with the attempt's outcome if the worker detaches, or cannot kill the container.
    async fn wait_for_exit(
        &self,
        attempt: &ContainerAttempt<'_>,
        id: &str,
        stop: &mut StopSignal,
    ) -> Result<ContainerEnd, Outcome> {
        let mut exit = pin!(attempt.engine.wait_for_exit(id));
        let mut sent_urgency = StopUrgency::None;
        // The stop request that the engine is working on. A more urgent request replaces it.
        let mut stopping: BoxFuture<'_, ()> = pending().boxed();

        loop {
            tokio::select! {
                state = &mut exit => {
                    let was_stopped = sent_urgency > StopUrgency::None;
                    return Ok(ContainerEnd { state, was_stopped });
                }
                next = self.supervisors.next_action(stop, &mut sent_urgency) => match next {
                    NextAction::Detach => return Err(Outcome::detached()),
                    NextAction::Order(order) => {
                        stopping = self.stop_container(attempt, id, order).boxed();
                    }
                },
                // The request is done, but no exit was seen yet. After a terminate request, keep
                // waiting. A kill request completes only when `KILL_TIMEOUT` has passed.
                () = &mut stopping => {
                    if sent_urgency == StopUrgency::Kill {
                        return Err(kill_failed_outcome("its engine does not answer"));
                    }
                    stopping = pending().boxed();
                }
            }
        }
    }
}

/// Creates the container that `body` describes, and starts it. Sets `start_requested` before it
/// asks the engine for the start.
async fn start(
    attempt: &ContainerAttempt<'_>,
    body: &ContainerCreateBody,
    start_requested: &AtomicBool,
) -> Result<StartedContainer, Outcome> {
    let engine = attempt.engine;
    for _ in 0..START_TRIES_MAX {
        let id = engine.create(attempt.name, body).await.map_err(not_started_outcome)?;

        // Start the supervisor first, so that the container never runs unsupervised.
        if let Some(supervisor) = attempt.supervisor
            && let Err(error) = supervisor.ensure_supervisor()
        {
            return Err(Outcome::failure(format!("the container has no supervisor: {error}")));
        }

        start_requested.store(true, Ordering::Relaxed);
        let has_started =
            engine.start(&id).await.map_err(|error| Outcome::failure(error.to_string()))?;
        if has_started {
            return Ok(StartedContainer { id, state: State::Running });
        }

        // The engine did not confirm the start, so remove the container. If the engine is still
        // processing the start request, the removal makes that request fail.
        engine.remove(&id).await.map_err(kill_failed_outcome)?;
        if attempt.assignment.delivery == DeliveryGuarantee::AtMostOnce {
            return Err(Outcome::lost("the engine did not say whether the container has started"));
        }
    }

    Err(Outcome::snooze(
        ENGINE_FAILURE_RETRY_DELAY_MS,
        "the container engine does not answer when a container is to start",
    ))
}

/// Asks the engine to kill a container, and returns only after [`KILL_TIMEOUT`]. The caller drops
/// this future as soon as the container exits. So if this function returns, the kill has failed.
async fn kill(engine: &Engine, id: &str) {
    let killed = async {
        engine.stop(id, Duration::ZERO).await;
        pending::<()>().await;
    };
    let _ = timeout(KILL_TIMEOUT, killed).await;
}

/// Returns the first of the default sockets on which an engine accepts connections.
fn find_engine_socket() -> Result<PathBuf, EngineError> {
    let mut sockets = default_engine_sockets();
    sockets.retain(|socket| socket.exists());
    if sockets.is_empty() {
        return Err(EngineError::Absent(
            "this machine has no Docker or Podman; install one, or name its socket with \
             --containers",
        ));
    }

    sockets.into_iter().find(|socket| UnixStream::connect(socket).is_ok()).ok_or_else(|| {
        EngineError::Silent("neither Docker nor Podman accepts connections".to_owned())
    })
}

/// Returns the paths at which to look for a container engine's socket, in the order in which to try
/// them.
pub(crate) fn default_engine_sockets() -> Vec<PathBuf> {
    let mut sockets = Vec::new();
    if let Ok(host) = std::env::var("DOCKER_HOST")
        && let Some(path) = host.strip_prefix("unix://")
    {
        sockets.push(PathBuf::from(path));
    }
    if let Ok(folder) = std::env::var("XDG_RUNTIME_DIR") {
        sockets.push(PathBuf::from(folder).join("podman/podman.sock"));
    }
    sockets.extend(ROOT_ENGINE_SOCKETS.map(PathBuf::from));
    sockets
}

fn container_name(cluster: &str, assignment: &Assignment) -> String {
    format!("sched-{cluster}-{}", format_token(assignment.token))
}

/// Returns the attempt's outcome when the container engine has failed to create the container.
fn not_started_outcome(error: EngineError) -> Outcome {
    match &error {
        EngineError::Absent(_) | EngineError::Refused(_) => Outcome::failure(error.to_string()),
        EngineError::Silent(_) => Outcome::snooze(ENGINE_FAILURE_RETRY_DELAY_MS, error.to_string()),
    }
}

/// Returns the outcome for a container that could not be killed. The attempt counts as lost,
/// because the container may still be running when a later attempt starts.
fn kill_failed_outcome(cause: impl std::fmt::Display) -> Outcome {
    Outcome::lost(format!("the container may still run, because it could not be killed: {cause}"))
}

/// Pulls the task's image, if the task's pull policy requires that.
async fn ensure_image(engine: &Engine, action: &ContainerAction) -> Result<(), Outcome> {
    let image = &action.image;
    let needs_pull = match action.pull() {
        PullPolicy::Always => true,
        PullPolicy::Never => false,
        PullPolicy::Missing | PullPolicy::Unspecified => {
            !engine.has_image(image).await.map_err(not_started_outcome)?
        }
    };
    if !needs_pull {
        return Ok(());
    }

    engine
        .pull(image)
        .await
        .map_err(|error| Outcome::failure(format!("the image {image} cannot be pulled: {error}")))
}

/// Finds the container that was started before the worker was restarted.
async fn find_adopted_container(
    attempt: &ContainerAttempt<'_>,
    output: &mut OutputWriter,
) -> Result<StartedContainer, Outcome> {
    let Some(container) = wait_for_started_container(attempt.engine, attempt.name).await else {
        return Err(Outcome::lost("its worker was restarted while it started the container"));
    };

    // Read the secrets from the container's environment, to mask them in the output. The worker
    // lost its own copy when it restarted.
    let action = attempt.action;
    let secret_values = container.env.iter().filter_map(|variable| {
        let (name, value) = variable.split_once('=')?;
        let prefix = &action.secret_env.get(name)?.prefix;
        Some(value.strip_prefix(prefix).unwrap_or(value).as_bytes())
    });
    output.set_secret_mask(SecretRedactor::new(secret_values));

    // Delete the output stored so far, because the whole output is copied again from the container
    // engine's log.
    output.delete_previous_output().await;
    Ok(StartedContainer { id: container.id, state: container.state })
}

/// Polls the engine until the container has started. Returns `None` if the container is still
/// missing or not started after [`CREATE_TIMEOUT`].
///
/// The previous worker process may have requested the container just before exiting, so the engine
/// gets that much time to start it.
async fn wait_for_started_container(engine: &Engine, name: &str) -> Option<ContainerInfo> {
    let deadline = Instant::now() + CREATE_TIMEOUT;
    loop {
        match engine.inspect(name).await {
            Ok(Some(container)) if container.state != State::Created => return Some(container),
            Ok(_) if Instant::now() >= deadline => return None,
            // Try again after an error too, because the container engine may be restarting along
            // with the worker.
            Ok(_) | Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Builds the request body that asks the engine to create the container.
fn build_create_body(
    assignment: &Assignment,
    action: &ContainerAction,
    cluster: &str,
) -> Result<ContainerCreateBody, String> {
    let non_empty = |words: &[String]| (!words.is_empty()).then(|| words.to_vec());
    let labels = HashMap::from([
        (CLUSTER_LABEL.to_owned(), cluster.to_owned()),
        (ATTEMPT_LABEL.to_owned(), format_token(assignment.token)),
    ]);
    let host_config = build_host_config(assignment, action)?;

    Ok(ContainerCreateBody {
        image: Some(action.image.clone()),
        cmd: non_empty(&action.command),
        entrypoint: non_empty(&action.entrypoint),
        env: Some(environment(assignment, action)?),
        working_dir: action.dir.clone(),
        user: action.user.clone(),
        labels: Some(labels),
        host_config: Some(host_config),
        ..ContainerCreateBody::default()
    })
}

/// Builds the settings for a container's volumes, limits, network, privileges and log.
fn build_host_config(
    assignment: &Assignment,
    action: &ContainerAction,
) -> Result<HostConfig, String> {
    let binds: Vec<String> = action
        .volumes
        .iter()
        .map(|volume| format_bind_mount(volume, &assignment.namespace))
        .collect::<Result<_, _>>()?;

    let log_options = LOG_OPTIONS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let log_config = HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(HashMap::from(log_options)),
    };

    let limits = action.limits.unwrap_or_default();
    Ok(HostConfig {
        binds: Some(binds),
        memory: limits.memory_bytes.and_then(|bytes| i64::try_from(bytes).ok()),
        nano_cpus: limits.millicpus.map(|millicpus| i64::from(millicpus) * NANOCPUS_PER_MILLICPU),
        network_mode: action.network.clone(),
        privileged: Some(action.privileged),
        // Prevent processes in an unprivileged container from gaining privileges, for example
        // through setuid programs.
        security_opt: (!action.privileged).then(|| vec!["no-new-privileges".to_owned()]),
        log_config: Some(log_config),
        ..HostConfig::default()
    })
}

/// Mounts the attempt's result file and inputs into a container. The result file has its own mount,
/// so that the container can write to the file but not replace it.
fn mount_result_and_inputs(body: &mut ContainerCreateBody, assignment: &Assignment, folder: &Path) {
    // The mount option `z` lets the container access the mounted files under SELinux.
    let bind = |name: &str, mode: &str| {
        format!("{}:{RESULTS_MOUNT}/{name}:{mode},z", folder.join(name).display())
    };

    let binds = body.host_config.get_or_insert_default().binds.get_or_insert_default();
    binds.push(bind(RESULT_FILE, "rw"));
    if !assignment.inputs.is_empty() {
        binds.push(bind(INPUTS_FOLDER, "ro"));
    }

    for (name, path) in path_variables(assignment, Path::new(RESULTS_MOUNT)) {
        body.env.get_or_insert_default().push(format!("{name}={}", path.display()));
    }
}

/// Formats a volume as `source:target[:ro]`. A missing path is an error, because the engine would
/// create it. A named volume gets a suffix for its namespace, so that a task cannot mount the
/// volumes of other namespaces.
fn format_bind_mount(volume: &Volume, namespace: &str) -> Result<String, String> {
    if volume.is_path() && !Path::new(&volume.source).exists() {
        return Err(format!("{} does not exist on this worker", volume.source));
    }

    let mode = if volume.read_only { ":ro" } else { "" };
    let suffix = if volume.is_path() {
        String::new()
    } else {
        let namespace_hash = hex(&Sha256::digest(namespace)[..8]);
        format!(".sched-{namespace_hash}")
    };
    Ok(format!("{}{suffix}:{}{mode}", volume.source, volume.target))
}

/// Returns a container's environment variables, as `NAME=value`.
fn environment(assignment: &Assignment, action: &ContainerAction) -> Result<Vec<String>, String> {
    let mut variables: Vec<(String, String)> = Vec::new();
    if let Some((name, value)) = trace_variable(assignment) {
        let is_set_by_task =
            action.env.contains_key(&name) || action.secret_env.contains_key(&name);
        if !is_set_by_task {
            variables.push((name, value));
        }
    }

    variables.extend(action.env.clone());
    for (name, secret) in &action.secret_env {
        let bytes = secrets::resolve_secret_ref(secret, &assignment.secrets)?;
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let value = text.ok_or_else(|| {
            format!("secret {:?} is not a text, and a container gets only texts", secret.name)
        })?;
        variables.push((name.clone(), value));
    }

    variables.extend(run_identity_env_vars(assignment));
    Ok(format_pairs(variables))
}

#[cfg(test)]
#[path = "../../tests/container.rs"]
mod tests;
