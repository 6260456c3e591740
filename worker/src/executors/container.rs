//! `container`: runs an image on this machine, through Docker or Podman.
//!
//! The container belongs to its engine, so it survives a restart of the worker, which finds it again by its name and its record
//! ([`crate::outside`]). It is created under a name that is unique for the attempt, started once, and removed when the cluster has recorded its
//! end. A [supervisor](sched_supervisor::container) ends it if the worker cannot.

mod engine;
mod log;
mod registry;
mod watch;

use super::command::{identity, trace_variable};
use super::{Executor, Outcome, secrets};
use crate::WorkerClock;
use crate::config::EngineChoice;
use crate::output::{Mask, OutputWriter};
use crate::outside::{Outside, Record, Started, name};
use crate::stop::{Cause, StopSignal, Urgency};
use crate::supervisor::Supervision;
use crate::wire::Job;
use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use engine::{Engine, Problem, State};
use futures::FutureExt;
use futures::future::BoxFuture;
use log::Log;
pub(super) use log::write_parts;
use sched_core::task::Delivery;
use sched_proto::action::{Action, ContainerAction, PullPolicy, Volume};
use sched_supervisor::container::Why;
use std::collections::HashMap;
use std::future::pending;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch as values;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use watch::Watch;

/// Names of labels: the cluster's id, and the attempt.
const LABELS: [&str; 2] = ["sched.cluster", "sched.attempt"];
/// The log of a container, before the engine deletes its beginning. Each line takes some 75 bytes more there.
const LOG_OPTIONS: [(&str, &str); 2] = [("max-size", "20m"), ("max-file", "3")];
/// `EX_TEMPFAIL`: the container asks to be run again later.
const SNOOZE_CODE: i32 = 75;
/// For how long, as an exit code cannot say.
const SNOOZE_MS: u64 = 60_000;
/// When the engine does not answer before anything has started.
const NO_ENGINE_DELAY_MS: u64 = 10_000;
/// How often a container is created whose start has had no answer.
const STARTS_MAX: usize = 3;
/// Time for an engine to create a container.
const CREATION_TIME: Duration = Duration::from_secs(5);
/// Pause between two looks for a container from before a restart.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Time for an engine to kill a container.
const KILL_TIMEOUT: Duration = Duration::from_secs(15);
/// Sockets where an engine usually listens, for root.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// Runs containers.
pub struct ContainerExecutor {
    engine: EngineChoice,
    outside: Arc<Outside>,
    supervision: Option<Supervision>,
    /// The cluster's id, once it is known.
    cluster: values::Receiver<String>,
    /// Time between asking a container to end and killing it.
    grace: Duration,
    clock: WorkerClock,
}

impl ContainerExecutor {
    pub(crate) fn new(
        engine: EngineChoice,
        outside: Arc<Outside>,
        supervision: Option<Supervision>,
        cluster: values::Receiver<String>,
        grace: Duration,
        clock: WorkerClock,
    ) -> Self {
        Self {
            engine,
            outside,
            supervision,
            cluster,
            grace,
            clock,
        }
    }

    /// Removes the container of an attempt whose end is recorded.
    pub(crate) async fn remove(&self, record: &Record) -> Result<(), String> {
        let engine = self.engine().map_err(describe)?;
        engine
            .remove(&container_name(&record.cluster, &record.job))
            .await
            .map_err(describe)
    }

    /// Connects to the engine that the worker's owner has chosen.
    fn engine(&self) -> Result<Engine, Problem> {
        let answers = |socket: &PathBuf| UnixStream::connect(socket).is_ok();
        match &self.engine {
            EngineChoice::Socket(socket) => Engine::at(socket),
            EngineChoice::Auto => {
                let mut sockets = usual_sockets();
                sockets.retain(|socket| socket.exists());
                if sockets.is_empty() {
                    return Err(Problem::Absent(
                        "this machine has no Docker or Podman; install one, or name its socket with --containers",
                    ));
                }
                let silent = || Problem::Silent("neither Docker nor Podman accepts connections".to_owned());
                Engine::at(&sockets.into_iter().find(answers).ok_or_else(silent)?)
            }
            EngineChoice::None => Err(Problem::Absent(
                "this worker runs no containers; start it with --containers auto",
            )),
        }
    }

    async fn run(&self, job: &Job, stop: &mut StopSignal, output: &mut OutputWriter) -> Outcome {
        let Action::Container(action) = &job.action else {
            return Outcome::failure(format!("not a container: {}", job.action.name()));
        };
        let engine = match self.engine() {
            Ok(engine) => engine,
            Err(problem) => return not_started(problem),
        };
        let record = self.outside.record(job.token);
        // Whether the engine was asked to start the container, by this life of the worker or the one before.
        let was_asked = AtomicBool::new(record.is_some());
        let running = async {
            match &record {
                Some(record) => find_again(&engine, record, action, output).await,
                None => self.start(&engine, job, action, &was_asked).await,
            }
        };
        let running = tokio::select! {
            running = running => running,
            () = stop.reached(Urgency::Terminate) => Err(Outcome::stopped()),
        };
        let outcome = match running {
            Ok(id) => return self.follow(&engine, job, action, &id, stop, output).await,
            Err(outcome) => outcome,
        };
        // A start may still be under way. It fails once the container is gone.
        if was_asked.load(Ordering::Relaxed)
            && let Some(record) = self.outside.record(job.token)
            && let Err(problem) = engine.remove(&container_name(&record.cluster, job)).await
        {
            return not_contained(&describe(problem));
        }
        outcome
    }

    /// Creates and starts the container, and returns its id.
    async fn start(
        &self,
        engine: &Engine,
        job: &Job,
        action: &ContainerAction,
        was_asked: &AtomicBool,
    ) -> Result<String, Outcome> {
        get_image(engine, action).await?;
        let mut cluster = self.cluster.clone();
        let cluster = cluster
            .wait_for(|cluster| !cluster.is_empty())
            .await
            .map(|cluster| cluster.clone());
        // The worker is ending.
        let cluster = cluster.map_err(|_| Outcome::stopped())?;
        let name = container_name(&cluster, job);
        let body = body(job, action, &cluster).map_err(Outcome::failure)?;
        self.note(job, &cluster).await?;
        for _ in 0..STARTS_MAX {
            let id = engine.create(&name, &body).await.map_err(not_started)?;
            // Before the start, so that the container never runs without it.
            if let Some(watch) = self.watch(engine, job) {
                watch
                    .begin()
                    .map_err(|e| Outcome::failure(format!("the container has no supervisor: {e}")))?;
            }
            was_asked.store(true, Ordering::Relaxed);
            if engine
                .start(&id)
                .await
                .map_err(|problem| Outcome::failure(describe(problem)))?
            {
                return Ok(id);
            }
            // This also defeats a start that is still under way.
            engine
                .remove(&id)
                .await
                .map_err(|problem| not_contained(&describe(problem)))?;
            if job.delivery == Delivery::AtMostOnce {
                return Err(Outcome::lost(
                    "the engine did not say whether the container has started",
                ));
            }
        }
        Err(Outcome::snooze(
            NO_ENGINE_DELAY_MS,
            "the container engine does not answer when a container is to start",
        ))
    }

    async fn note(&self, job: &Job, cluster: &str) -> Result<(), Outcome> {
        let (outside, job, cluster) = (self.outside.clone(), job.clone(), cluster.to_owned());
        let started = Started::now(&self.clock);
        let written = spawn_blocking(move || outside.note(&job, &cluster, started)).await;
        let problem = match written {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(e)) => e.to_string(),
            Err(e) => e.to_string(),
        };
        Err(Outcome::failure(format!(
            "the record of the container cannot be written: {problem}"
        )))
    }

    /// Returns what supervises a container; nothing if this worker has no supervisors, or nothing limits the container.
    fn watch<'a>(&'a self, engine: &Engine, job: &Job) -> Option<Watch<'a>> {
        let supervision = self.supervision.as_ref()?;
        let record = self.outside.record(job.token)?;
        let until = job.time_limit.map(|limit| record.started.boot + limit);
        // By its name, which a second try to create it has, too.
        let container = container_name(&record.cluster, job);
        Watch::new(&self.outside, supervision, job, (&engine.socket, &container), until)
    }

    /// Looks after a container until it has ended.
    async fn follow(
        &self,
        engine: &Engine,
        job: &Job,
        action: &ContainerAction,
        id: &str,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let mut watch = self.watch(engine, job);
        if let Some(watch) = &watch
            && let Err(e) = watch.begin()
        {
            tracing::warn!(container = id, error = %e, "a container has no supervisor; trying again with the next lease");
        }
        let mut log = Log::default();
        let attending = self.attend(engine, id, stop, watch.as_mut());
        let attended = log.follow(engine.docker(), id, output, attending).await;
        let (state, told) = match attended {
            Ok(attended) => attended,
            // The supervisor goes on trying.
            Err(outcome) => return outcome,
        };
        log.complete(engine.docker(), id, output).await;
        if let Some(watch) = &watch {
            watch.release();
        }
        let Some(State::Ended { code, out_of_memory }) = state else {
            return match told {
                true => Outcome::stopped(),
                false => Outcome::failure("the container was removed while it ran"),
            };
        };
        if told {
            return Outcome::stopped().with_code(code);
        }
        match self.outside.why_ended(job.token) {
            Some(Why::Contact) => Outcome::ended_for(Cause::ContactLost).with_code(code),
            Some(Why::Limit) => {
                Outcome::ended_for(Cause::TimeLimit(job.time_limit.unwrap_or_default())).with_code(code)
            }
            None => judge(code, out_of_memory, &action.success_codes),
        }
    }

    /// Waits for the end of a container, while its lease is renewed. Returns whether it was told to end.
    async fn attend(
        &self,
        engine: &Engine,
        id: &str,
        stop: &mut StopSignal,
        watch: Option<&mut Watch<'_>>,
    ) -> Result<(Option<State>, bool), Outcome> {
        let renewals = async {
            match watch {
                Some(watch) => watch.renew().await,
                None => pending().await,
            }
        };
        let mut ended = pin!(engine.ended(id));
        let mut renewals = pin!(renewals);
        let mut told = Urgency::None;
        let mut ending: BoxFuture<'_, ()> = pending().boxed();
        loop {
            let next = if told == Urgency::None {
                Urgency::Terminate
            } else {
                Urgency::Kill
            };
            tokio::select! {
                state = &mut ended => return Ok((state, told > Urgency::None)),
                () = stop.reached(next), if told < Urgency::Kill => {
                    told = stop.urgency();
                    ending = match told {
                        Urgency::Kill => kill(engine, id).boxed(),
                        _ => engine.stop(id, self.grace).boxed(),
                    };
                }
                () = &mut ending => {
                    if told == Urgency::Kill {
                        return Err(not_contained("its engine does not answer"));
                    }
                    ending = pending().boxed();
                }
                () = &mut renewals => {}
            }
        }
    }
}

/// Kills a container. Returns only if that has not worked in time: who waits for its end learns of it before.
async fn kill(engine: &Engine, id: &str) {
    let killed = async {
        engine.stop(id, Duration::ZERO).await;
        pending::<()>().await;
    };
    let _ = timeout(KILL_TIMEOUT, killed).await;
}

impl Executor for ContainerExecutor {
    fn execute<'a>(
        &'a self,
        job: &'a Job,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        self.run(job, stop, output).boxed()
    }
}

/// Returns the sockets of the engines that this machine may have, in the order in which they are tried.
pub(crate) fn usual_sockets() -> Vec<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    let named = variable("DOCKER_HOST").and_then(|host| host.strip_prefix("unix://").map(PathBuf::from));
    let of_user = variable("XDG_RUNTIME_DIR").map(|folder| PathBuf::from(folder).join("podman/podman.sock"));
    let usual = SOCKETS.map(PathBuf::from);
    named.into_iter().chain(of_user).chain(usual).collect()
}

fn container_name(cluster: &str, job: &Job) -> String {
    format!("sched-{cluster}-{}", name(job.token))
}

fn describe(problem: Problem) -> String {
    match problem {
        Problem::Absent(reason) => reason.to_owned(),
        Problem::Refused(reason) => format!("the container engine refuses: {reason}"),
        Problem::Silent(reason) => format!("the container engine does not answer: {reason}"),
    }
}

/// Returns the outcome when an engine has not created a container.
fn not_started(problem: Problem) -> Outcome {
    match &problem {
        Problem::Absent(_) | Problem::Refused(_) => Outcome::failure(describe(problem)),
        Problem::Silent(_) => Outcome::snooze(NO_ENGINE_DELAY_MS, describe(problem)),
    }
}

/// Returns the outcome when a container may run beside a later attempt.
fn not_contained(why: &str) -> Outcome {
    Outcome::lost(format!(
        "the container may still run, because it could not be killed: {why}"
    ))
}

async fn get_image(engine: &Engine, action: &ContainerAction) -> Result<(), Outcome> {
    let image = &action.image;
    let is_needed = match action.pull() {
        PullPolicy::Always => true,
        PullPolicy::Never => false,
        PullPolicy::Missing | PullPolicy::Unspecified => !engine.has_image(image).await.map_err(not_started)?,
    };
    if !is_needed {
        return Ok(());
    }
    let pulled = engine.pull(image).await;
    pulled.map_err(|problem| Outcome::failure(format!("the image {image} cannot be pulled: {}", describe(problem))))
}

/// Finds the container that was started before the worker was restarted.
async fn find_again(
    engine: &Engine,
    record: &Record,
    action: &ContainerAction,
    output: &mut OutputWriter,
) -> Result<String, Outcome> {
    let name = container_name(&record.cluster, &record.job);
    let give_up = Instant::now() + CREATION_TIME;
    let found = loop {
        match engine.describe(&name).await {
            // The worker may have asked for it just before its end.
            Ok(None) if Instant::now() < give_up => {}
            Ok(found) => break found,
            // It may be restarting, too.
            Err(_) => {}
        }
        sleep(LOOK_AGAIN).await;
    };
    match found {
        Some(found) if found.state != State::Created => {
            // The worker no longer knows the secrets, but the container does.
            let value = |variable: &String| {
                let (name, value) = variable.split_once('=')?;
                action.secret_env.contains_key(name).then(|| value.as_bytes().to_vec())
            };
            let values: Vec<Vec<u8>> = found.env.iter().filter_map(value).collect();
            output.hide(Mask::new(values.iter().map(Vec::as_slice)));
            // The log has it from the beginning.
            output.begin_again().await;
            Ok(found.id)
        }
        _ => Err(Outcome::lost("its worker was restarted while it started the container")),
    }
}

/// Describes the container to its engine.
fn body(job: &Job, action: &ContainerAction, cluster: &str) -> Result<ContainerCreateBody, String> {
    let words = |words: &[String]| (!words.is_empty()).then(|| words.to_vec());
    let values = [cluster.to_owned(), name(job.token)];
    let labels = LABELS.map(str::to_owned).into_iter().zip(values).collect();
    let limits = action.limits.unwrap_or_default();
    let log_options = LOG_OPTIONS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let log_config = HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(HashMap::from(log_options)),
    };
    let host_config = HostConfig {
        binds: Some(action.volumes.iter().map(bind).collect::<Result<_, _>>()?),
        memory: limits.memory_bytes.and_then(|bytes| i64::try_from(bytes).ok()),
        nano_cpus: limits.millicpus.map(|thousandths| i64::from(thousandths) * 1_000_000),
        network_mode: action.network.clone(),
        privileged: Some(action.privileged),
        // No program in the container can give more rights than it has.
        security_opt: (!action.privileged).then(|| vec!["no-new-privileges".to_owned()]),
        log_config: Some(log_config),
        ..HostConfig::default()
    };
    Ok(ContainerCreateBody {
        image: Some(action.image.clone()),
        cmd: words(&action.command),
        entrypoint: words(&action.entrypoint),
        env: Some(environment(job, action)?),
        working_dir: action.dir.clone(),
        user: action.user.clone(),
        labels: Some(labels),
        host_config: Some(host_config),
        ..ContainerCreateBody::default()
    })
}

/// Writes a volume as the engines read it. They would create a missing folder.
fn bind(volume: &Volume) -> Result<String, String> {
    if volume.is_path() && !Path::new(&volume.source).exists() {
        return Err(format!("{} does not exist on this worker", volume.source));
    }
    let mode = if volume.read_only { ":ro" } else { "" };
    Ok(format!("{}:{}{mode}", volume.source, volume.target))
}

fn environment(job: &Job, action: &ContainerAction) -> Result<Vec<String>, String> {
    let is_own = |name: &String| action.env.contains_key(name) || action.secret_env.contains_key(name);
    let trace = trace_variable(job).filter(|(name, _)| !is_own(name));
    let mut all: Vec<String> = trace
        .map(|(name, value)| format!("{name}={value}"))
        .into_iter()
        .collect();
    all.extend(action.env.iter().map(|(name, value)| format!("{name}={value}")));
    for (name, secret) in &action.secret_env {
        let value = String::from_utf8(secrets::value(secret, &job.secrets)?);
        let value = value.ok().filter(|value| !value.contains('\0'));
        let value = value.ok_or_else(|| {
            format!(
                "secret {:?} is not a text, and a container gets only texts",
                secret.name
            )
        })?;
        all.push(format!("{name}={value}"));
    }
    all.extend(identity(job).into_iter().map(|(name, value)| format!("{name}={value}")));
    Ok(all)
}

fn judge(code: i32, out_of_memory: bool, success_codes: &[i32]) -> Outcome {
    let outcome = if success_codes.contains(&code) || (success_codes.is_empty() && code == 0) {
        Outcome::success()
    } else if code == SNOOZE_CODE {
        Outcome::snooze(SNOOZE_MS, format!("exit code {SNOOZE_CODE}"))
    } else if out_of_memory {
        Outcome::failure(format!("exit code {code}, after the container had used up its memory"))
    } else {
        Outcome::failure(format!("exit code {code}"))
    };
    outcome.with_code(code)
}

#[cfg(test)]
#[path = "../tests/container.rs"]
mod tests;
