//! `container`: runs an image on this machine, through Docker or Podman.
//!
//! The container belongs to its engine, so it survives a restart of the worker. The restarted
//! worker finds the container by its name and by the attempt's record ([`crate::detached`]). The
//! container is created under a name that is unique for the attempt, started once, and removed when
//! the cluster has recorded the attempt's end. A [supervisor](sched_supervisor::container) stops
//! the container if the worker cannot do so.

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
use watch::ContainerSupervision;

use super::command::{outcome_from_exit_code, run_identity_env_vars, trace_variable};
use super::written::copy_log;
use super::{Outcome, secrets, wait_for_cluster_id};
use crate::WorkerClock;
use crate::config::EngineChoice;
use crate::detached::{AttemptRecord, DetachedAttempts, StartTime};
use crate::output::{OutputWriter, SecretRedactor};
use crate::results::{FileUser, INPUTS_FOLDER, RESULT_FILE, format_token, path_variables};
use crate::stop::{StopSignal, StopUrgency};
use crate::supervisor_client::{NextAction, SupervisorManager, cause_from_stop_reason};
use crate::wire::Assignment;

/// Names of the two labels on each container. They hold the cluster's id and the attempt token.
const LABELS: [&str; 2] = ["sched.cluster", "sched.attempt"];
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
/// Default socket paths of Docker and Podman when they run as root.
const ROOT_ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// Runs containers.
pub struct ContainerExecutor {
    pub(crate) engine: EngineChoice,
    pub(crate) outside: Arc<DetachedAttempts>,
    pub(crate) supervision: SupervisorManager,
    /// The cluster's id, once it is known.
    pub(crate) cluster: values::Receiver<String>,
    pub(crate) clock: WorkerClock,
}

impl ContainerExecutor {
    /// Removes an attempt's container, after the cluster has recorded the attempt's end.
    pub(crate) async fn remove(&self, record: &AttemptRecord) -> Result<(), String> {
        let engine = self.connect_engine().map_err(|e| e.to_string())?;
        engine
            .remove(&container_name(&record.cluster, &record.assignment))
            .await
            .map_err(|e| e.to_string())
    }

    /// Connects to the engine that the worker's owner has chosen.
    fn connect_engine(&self) -> Result<Engine, EngineError> {
        let answers = |socket: &PathBuf| UnixStream::connect(socket).is_ok();
        match &self.engine {
            EngineChoice::Socket(socket) => Engine::connect(socket),
            EngineChoice::Auto => {
                let mut sockets = default_engine_sockets();
                sockets.retain(|socket| socket.exists());
                if sockets.is_empty() {
                    return Err(EngineError::Absent(
                        "this machine has no Docker or Podman; install one, or name its socket \
                         with --containers",
                    ));
                }
                let silent = || {
                    EngineError::Silent("neither Docker nor Podman accepts connections".to_owned())
                };
                Engine::connect(&sockets.into_iter().find(answers).ok_or_else(silent)?)
            }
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
            let problem = match self.connect_engine() {
                Ok(engine) => return Ok(engine),
                Err(problem) => problem,
            };
            let is_stopped = timeout(POLL_INTERVAL, stop.requested()).await.is_ok();
            if self.supervision.should_detach(stop) {
                return Err(Outcome::detached());
            }
            if is_stopped || matches!(self.engine, EngineChoice::None) {
                return Err(kill_failed_outcome(problem));
            }
        }
    }

    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &ContainerAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        if let Some(record) = self.outside.record(assignment.token) {
            return match self.wait_for_engine(stop).await {
                Ok(engine) => self.supervise(&engine, &record, None, action, stop, output).await,
                Err(outcome) => outcome,
            };
        }
        let engine = match self.connect_engine() {
            Ok(engine) => engine,
            Err(problem) => return not_started_outcome(problem),
        };
        let prepared = tokio::select! {
            prepared = self.prepare(&engine, assignment, action) => prepared,
            () = stop.requested() => return Outcome::stopped_before_start(stop),
        };
        match prepared {
            Ok((record, body)) => {
                self.supervise(&engine, &record, Some(body), action, stop, output).await
            }
            Err(outcome) => outcome,
        }
    }

    /// Starts the container that `body` describes, and waits for it to end. If `body` is `None`,
    /// adopts the container that an earlier worker process started. The attempt's lease is renewed
    /// concurrently, because a single call to the engine can take longer than the lease.
    async fn supervise(
        &self,
        engine: &Engine,
        record: &AttemptRecord,
        body: Option<ContainerCreateBody>,
        action: &ContainerAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        // Give the supervisor the container's name instead of its id, because the id changes if the
        // container has to be created again.
        let name = container_name(&record.cluster, &record.assignment);
        let watch = ContainerSupervision::new(
            &self.outside,
            &self.supervision,
            record,
            &engine.socket,
            &name,
        );
        let watch = watch.as_ref();
        let run = async {
            // Whether this worker process or an earlier process has asked the engine to start the
            // container.
            let was_asked = AtomicBool::new(body.is_none());
            let found = async {
                match &body {
                    Some(body) => {
                        start(engine, &name, body, &record.assignment, watch, &was_asked).await
                    }
                    None => find_adopted_container(engine, &name, action, output).await,
                }
            };
            // After a restart, the worker has to search for the container that it adopts. Only a
            // kill request interrupts this search. A terminate request waits until the search ends,
            // so that the worker can report the real result if the container has already exited.
            let urgency = body.as_ref().map_or(StopUrgency::Kill, |_| StopUrgency::Terminate);
            let outcome = tokio::select! {
                found = found => match found {
                    Ok(found) => return self.monitor(engine, (record, action), watch, found, stop, output).await,
                    Err(outcome) => outcome,
                },
                () = stop.wait_for_urgency(urgency) => match was_asked.load(Ordering::Relaxed) {
                    true if self.supervision.should_detach(stop) => return Outcome::detached(),
                    true => Outcome::stopped(),
                    false => Outcome::stopped_before_start(stop),
                },
            };
            // Remove the container, because the engine may still be processing the start request.
            // The removal makes that request fail.
            if was_asked.load(Ordering::Relaxed)
                && let Err(problem) = engine.remove(&name).await
            {
                return kill_failed_outcome(problem);
            }
            outcome
        };
        match watch {
            Some(watch) => tokio::select! {
                outcome = run => outcome,
                never = watch.keep_renewing_lease() => never,
            },
            None => run.await,
        }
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
        if let Err(e) = self.outside.results.create(assignment, FileUser::Container).await {
            let reason = format!("the files for its result and inputs cannot be written: {e}");
            return Err(Outcome::snooze(ENGINE_FAILURE_RETRY_DELAY_MS, reason));
        }
        mount_result_and_inputs(
            &mut body,
            assignment,
            &self.outside.results.path(assignment.token),
        );
        let outside = self.outside.clone();
        let assignment = assignment.clone();
        let started = StartTime::now(&self.clock);
        let note = move || {
            outside.write_record(&assignment, &cluster, started)?;
            outside.record(assignment.token).ok_or(io::Error::from(ErrorKind::InvalidData))
        };
        match spawn_blocking(note).await.unwrap_or_else(|e| Err(e.into())) {
            Ok(record) => Ok((record, body)),
            Err(e) => Err(Outcome::snooze(
                ENGINE_FAILURE_RETRY_DELAY_MS,
                format!("the record of the container cannot be written: {e}"),
            )),
        }
    }

    /// Monitors a container and copies its output, until it exits or the worker leaves it running
    /// (detaches).
    async fn monitor(
        &self,
        engine: &Engine,
        (AttemptRecord { assignment, .. }, action): (&AttemptRecord, &ContainerAction),
        watch: Option<&ContainerSupervision<'_>>,
        (id, state): (String, State),
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let is_replaying = output.is_replaying();
        let attended = copy_log(output, |mut copier| async move {
            let attended = if state == State::Running {
                if let Some(Err(e)) = watch.map(ContainerSupervision::ensure_supervisor) {
                    tracing::warn!(
                        container = id,
                        error = %e,
                        "a container has no supervisor; trying again with the next heartbeat"
                    );
                }
                tokio::select! {
                    attended = self.wait_for_exit(engine, assignment, &id, stop) => attended?,
                    never = log::follow(&engine.docker, &id, is_replaying, &mut copier) => never,
                }
            } else {
                (Some(state), false)
            };
            log::read(&engine.docker, &id, false, &mut copier).await;
            Ok::<_, Outcome>(attended)
        });
        let (state, told) = match attended.await {
            Ok(attended) => attended,
            // The container may still be running, so do not release its supervisor.
            Err(outcome) => return outcome,
        };
        if let Some(watch) = watch {
            watch.release().await;
        }
        let Some(State::Ended { code, out_of_memory }) = state else {
            return if told {
                Outcome::stopped()
            } else {
                Outcome::failure("the container was removed while it ran")
            };
        };
        match self.outside.file(assignment.token).and_then(|file| file.stop_reason()) {
            _ if told => Outcome::stopped().with_code(code),
            Some(why) => {
                Outcome::stopped_with_cause(cause_from_stop_reason(why, assignment)).with_code(code)
            }
            None => outcome_from_exit_code(code, out_of_memory, &action.success_codes),
        }
    }

    /// Stops a container. The reason is stored first, so that a restarted worker does not mistake
    /// the exit code for the container's own result.
    async fn stop_container(
        &self,
        engine: &Engine,
        assignment: &Assignment,
        id: &str,
        order: SupervisorCommand,
    ) {
        if let (SupervisorCommand::Terminate(why) | SupervisorCommand::Kill(why), Some(file)) =
            (order, self.outside.file(assignment.token))
        {
            // Ignore a write error, because the container must be stopped even if the disk is full.
            let _ = spawn_blocking(move || file.set_stop_reason(why)).await;
        }
        match order {
            SupervisorCommand::Kill(_) => kill(engine, id).await,
            _ => engine.stop(id, self.supervision.grace()).await,
        }
    }

    /// Waits for a container to exit, and forwards stop requests to it. Returns its final state,
    /// and whether it was asked to stop.
    async fn wait_for_exit(
        &self,
        engine: &Engine,
        assignment: &Assignment,
        id: &str,
        stop: &mut StopSignal,
    ) -> Result<(Option<State>, bool), Outcome> {
        let mut ended = pin!(engine.wait_for_exit(id));
        let mut told = StopUrgency::None;
        let mut ending: BoxFuture<'_, ()> = pending().boxed();
        loop {
            tokio::select! {
                state = &mut ended => return Ok((state, told > StopUrgency::None)),
                next = self.supervision.next_action(stop, &mut told) => ending = match next {
                    NextAction::Detach => return Err(Outcome::detached()),
                    NextAction::Order(order) => self.stop_container(engine, assignment, id, order).boxed(),
                },
                () = &mut ending => {
                    if told == StopUrgency::Kill {
                        return Err(kill_failed_outcome("its engine does not answer"));
                    }
                    ending = pending().boxed();
                }
            }
        }
    }
}

/// Creates the container that `body` describes, names it `name`, and starts it. Returns the
/// container's id and state.
async fn start(
    engine: &Engine,
    name: &str,
    body: &ContainerCreateBody,
    assignment: &Assignment,
    watch: Option<&ContainerSupervision<'_>>,
    was_asked: &AtomicBool,
) -> Result<(String, State), Outcome> {
    for _ in 0..START_TRIES_MAX {
        let id = engine.create(name, body).await.map_err(not_started_outcome)?;
        // Start the supervisor first, so that the container never runs unsupervised.
        if let Some(Err(e)) = watch.map(ContainerSupervision::ensure_supervisor) {
            return Err(Outcome::failure(format!("the container has no supervisor: {e}")));
        }
        was_asked.store(true, Ordering::Relaxed);
        let has_started = engine.start(&id).await;
        if has_started.map_err(|problem| Outcome::failure(problem.to_string()))? {
            return Ok((id, State::Running));
        }
        // The engine did not confirm the start, so remove the container. If the engine is still
        // processing the start request, the removal makes that request fail.
        let removed = engine.remove(&id).await;
        removed.map_err(kill_failed_outcome)?;
        if assignment.delivery == DeliveryGuarantee::AtMostOnce {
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

/// Returns the paths at which to look for a container engine's socket, in the order in which to try
/// them.
pub(crate) fn default_engine_sockets() -> Vec<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    let named =
        variable("DOCKER_HOST").and_then(|host| host.strip_prefix("unix://").map(PathBuf::from));
    let of_user =
        variable("XDG_RUNTIME_DIR").map(|folder| PathBuf::from(folder).join("podman/podman.sock"));
    let usual = ROOT_ENGINE_SOCKETS.map(PathBuf::from);
    named.into_iter().chain(of_user).chain(usual).collect()
}

fn container_name(cluster: &str, assignment: &Assignment) -> String {
    format!("sched-{cluster}-{}", format_token(assignment.token))
}

/// Returns the attempt's outcome when the container engine has failed to create the container.
fn not_started_outcome(problem: EngineError) -> Outcome {
    match &problem {
        EngineError::Absent(_) | EngineError::Refused(_) => Outcome::failure(problem.to_string()),
        EngineError::Silent(_) => {
            Outcome::snooze(ENGINE_FAILURE_RETRY_DELAY_MS, problem.to_string())
        }
    }
}

/// Returns the outcome for a container that could not be killed. The attempt counts as lost,
/// because the container may still be running when a later attempt starts.
fn kill_failed_outcome(why: impl std::fmt::Display) -> Outcome {
    Outcome::lost(format!("the container may still run, because it could not be killed: {why}"))
}

async fn ensure_image(engine: &Engine, action: &ContainerAction) -> Result<(), Outcome> {
    let image = &action.image;
    let is_needed = match action.pull() {
        PullPolicy::Always => true,
        PullPolicy::Never => false,
        PullPolicy::Missing | PullPolicy::Unspecified => {
            !engine.has_image(image).await.map_err(not_started_outcome)?
        }
    };
    if !is_needed {
        return Ok(());
    }
    let pulled = engine.pull(image).await;
    pulled.map_err(|problem| {
        Outcome::failure(format!("the image {image} cannot be pulled: {problem}"))
    })
}

/// Finds the container that was started before the worker was restarted.
async fn find_adopted_container(
    engine: &Engine,
    name: &str,
    action: &ContainerAction,
    output: &mut OutputWriter,
) -> Result<(String, State), Outcome> {
    let give_up = Instant::now() + CREATE_TIMEOUT;
    let found = loop {
        match engine.inspect(name).await {
            // The previous worker process may have requested the container just before exiting, so
            // give the container engine time to start the container.
            Ok(None | Some(ContainerInfo { state: State::Created, .. }))
                if Instant::now() < give_up => {}
            Ok(found) => break found,
            // The container engine may be restarting along with the worker, so try again.
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    match found {
        Some(found) if found.state != State::Created => {
            // Read the secrets from the container's environment, to mask them in the output. The
            // worker lost its own copy when it restarted.
            let values = found.env.iter().filter_map(|variable| {
                let (name, value) = variable.split_once('=')?;
                let prefix = &action.secret_env.get(name)?.prefix;
                Some(value.strip_prefix(prefix).unwrap_or(value).as_bytes())
            });
            output.set_secret_mask(SecretRedactor::new(values));
            // Delete the output stored so far, because the whole output is copied again from the
            // container engine's log.
            output.delete_previous_output().await;
            Ok((found.id, found.state))
        }
        _ => Err(Outcome::lost("its worker was restarted while it started the container")),
    }
}

/// Builds the request body that asks the engine to create the container.
fn build_create_body(
    assignment: &Assignment,
    action: &ContainerAction,
    cluster: &str,
) -> Result<ContainerCreateBody, String> {
    let words = |words: &[String]| (!words.is_empty()).then(|| words.to_vec());
    let values = [cluster.to_owned(), format_token(assignment.token)];
    let labels = LABELS.map(str::to_owned).into_iter().zip(values).collect();
    let limits = action.limits.unwrap_or_default();
    let log_options = LOG_OPTIONS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let log_config = HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(HashMap::from(log_options)),
    };
    let host_config = HostConfig {
        binds: Some(
            action
                .volumes
                .iter()
                .map(|volume| format_bind_mount(volume, &assignment.namespace))
                .collect::<Result<_, _>>()?,
        ),
        memory: limits.memory_bytes.and_then(|bytes| i64::try_from(bytes).ok()),
        nano_cpus: limits.millicpus.map(|thousandths| i64::from(thousandths) * 1_000_000),
        network_mode: action.network.clone(),
        privileged: Some(action.privileged),
        // Prevent processes in an unprivileged container from gaining privileges, for example
        // through setuid programs.
        security_opt: (!action.privileged).then(|| vec!["no-new-privileges".to_owned()]),
        log_config: Some(log_config),
        ..HostConfig::default()
    };
    Ok(ContainerCreateBody {
        image: Some(action.image.clone()),
        cmd: words(&action.command),
        entrypoint: words(&action.entrypoint),
        env: Some(environment(assignment, action)?),
        working_dir: action.dir.clone(),
        user: action.user.clone(),
        labels: Some(labels),
        host_config: Some(host_config),
        ..ContainerCreateBody::default()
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
        format!(".sched-{}", hex(&Sha256::digest(namespace)[..8]))
    };
    Ok(format!("{}{suffix}:{}{mode}", volume.source, volume.target))
}

fn environment(assignment: &Assignment, action: &ContainerAction) -> Result<Vec<String>, String> {
    let is_own =
        |name: &String| action.env.contains_key(name) || action.secret_env.contains_key(name);
    let trace = trace_variable(assignment).filter(|(name, _)| !is_own(name));
    let mut all: Vec<(String, String)> = trace.into_iter().chain(action.env.clone()).collect();
    for (name, secret) in &action.secret_env {
        let value = String::from_utf8(secrets::resolve_secret_ref(secret, &assignment.secrets)?);
        let value = value.ok().filter(|value| !value.contains('\0'));
        let value = value.ok_or_else(|| {
            format!("secret {:?} is not a text, and a container gets only texts", secret.name)
        })?;
        all.push((name.clone(), value));
    }
    all.extend(run_identity_env_vars(assignment));
    Ok(format_pairs(all))
}

#[cfg(test)]
#[path = "../../tests/container.rs"]
mod tests;
