//! `command`: a process, its user and limits, its input and output, and its whole group killed when it is over.

use super::process::Grouped;
use super::{Executor, Outcome, not_started, secrets};
use crate::WorkerClock;
use crate::confinement::{Confinement, Place};
use crate::detached::{Outside, Record, Started};
use crate::output::OutputWriter;
use crate::stop::{StopSignal, Urgency};
use crate::supervisor::{End, Ended, Next, PreExec, Supervised, Supervision, cause, order};
use crate::wire::Job;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::process::Signal;
use sched_core::run::Verdict;
use sched_proto::action::{Action, CommandAction, ProcessLimits};
use sched_supervisor::{AttemptFile, MountView, Order, pre_exec};
use std::borrow::Cow;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::timeout;

/// `EX_TEMPFAIL`: the process asks to be run again later.
const SNOOZE_CODE: i32 = 75;
/// For how long, as an exit code cannot say.
const SNOOZE_MS: u64 = 60_000;
/// Of interpreters that reject an argument, and of `env` and shells that cannot start a program.
const NOT_RUN_CODES: [i32; 3] = [2, 126, 127];
/// POSIX has schedulers set `SHELL` to what interprets their commands. The login shell of a service's user often refuses to run.
const SHELL: &str = "/bin/sh";
/// After the end of a process without a supervisor, others that hold its output have this long to write their last words.
const LAST_WORDS: Duration = Duration::from_millis(1000);
/// Requests for a process that may be lost, before its run is postponed.
const REQUESTS_MAX: u32 = 3;
/// As much as a pipe holds.
const READ_BYTES: usize = 64 * 1024;

/// What every process of a worker finds around it. Nothing else of the daemon's environment is passed on.
#[derive(Clone, Debug)]
pub struct Surroundings {
    /// `PATH`.
    pub path: OsString,
    /// `LANG`.
    pub lang: OsString,
}

impl Surroundings {
    /// Takes both from the daemon's own environment, with a default for each.
    pub fn from_environment() -> Self {
        let get = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        Self {
            path: get("PATH").unwrap_or_else(|| "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into()),
            lang: get("LANG").unwrap_or_else(|| "C.UTF-8".into()),
        }
    }
}

/// Starts processes.
pub struct CommandExecutor {
    surroundings: Surroundings,
    confinement: Arc<Confinement>,
    /// Holds what runs, whatever becomes of the daemon.
    supervision: Option<Supervision>,
    outside: Arc<Outside>,
    clock: WorkerClock,
}

impl CommandExecutor {
    /// Returns an executor whose processes, with supervision, outlive the daemon, but not their lease or their time limit.
    pub(crate) fn new(
        surroundings: Surroundings,
        confinement: Confinement,
        supervision: Option<Supervision>,
        outside: Arc<Outside>,
        clock: WorkerClock,
    ) -> Self {
        Self {
            surroundings,
            confinement: Arc::new(confinement),
            supervision,
            outside,
            clock,
        }
    }

    async fn run(&self, job: &Job, stop: &mut StopSignal, output: &mut OutputWriter) -> Outcome {
        let Action::Command(action) = &job.action else {
            return Outcome::failure(format!("not a command: {}", job.action.name()));
        };
        if let Some(supervision) = &self.supervision
            && let Some((record, file)) = self.outside.record(job.token).zip(self.outside.file(job.token))
        {
            return self.adopt(supervision, (&record, file), action, stop, output).await;
        }
        let (place, input) = match self.prepare(job).await {
            Ok(prepared) => prepared,
            Err(reason) => return Outcome::failure(reason),
        };
        let (dir, view) = (place.dirs.last().cloned().unwrap_or_default(), place.view().cloned());
        let birth = || self.birth(job, action, place.clone(), &input);
        let ended = match &self.supervision {
            Some(supervision) => self.run_supervised(supervision, job, birth, stop, output).await,
            None => run_grouped(birth, stop, output).await.map(Some),
        };
        match ended.unwrap_or_else(|e| Some(End::NotStarted(e).into())) {
            Some(ended) => self.outcome(job, action, ended, (&dir, view.as_ref())),
            None => Outcome::stopped_before_start(stop),
        }
    }

    /// Continues a command that an earlier worker has started.
    async fn adopt(
        &self,
        supervision: &Supervision,
        (record, file): (&Record, Arc<AttemptFile>),
        action: &CommandAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let (ended, at) = supervision.adopt(&record.job, file, stop, output).await;
        let dir = Path::new(action.dir.as_deref().unwrap_or("/"));
        match ended.end {
            End::Unknown if record.is_over => Outcome::lost("its machine was restarted while it ran"),
            End::Unknown => Outcome::lost("it was killed with its supervisor, during a restart of its worker"),
            _ => Outcome {
                ended_at: at.map(|at| record.started.wall_at(at)),
                ..self.outcome(&record.job, action, ended, (dir, None))
            },
        }
    }

    /// Judges the end of a process that was to start in this folder and view.
    fn outcome(
        &self,
        job: &Job,
        action: &CommandAction,
        ended: Ended,
        (dir, view): (&Path, Option<&MountView>),
    ) -> Outcome {
        let (program, path) = (action.argv.first().map_or("", String::as_str), &self.surroundings.path);
        match (ended.end, ended.why) {
            (End::Detached, _) => Outcome::detached(),
            (End::NotStarted(e), _) => not_started::outcome(program, dir, path, view, &e),
            (End::Unknown, _) => {
                Outcome::failure("the exit code is not known: the supervisor of the process was killed, and it with it")
            }
            (End::Exited(status), Some(why)) => Outcome::ended_for(cause(why, job)).with_code(code_of(status)),
            (End::Exited(status), None) => {
                let mut outcome = judge(status, &action.success_codes, &action.limits.unwrap_or_default());
                if let Some(Verdict::Failure { reason }) = &mut outcome.verdict
                    && status.code().is_some_and(|code| NOT_RUN_CODES.contains(&code))
                    && let Some(why) = not_started::windows_line(program, dir, path)
                {
                    *reason = format!("{reason}: {why}");
                }
                outcome
            }
        }
    }

    /// Runs the process to its end. Returns `None` if it was told to end before its turn to start.
    ///
    /// # Errors
    /// The process was not started.
    async fn run_supervised(
        &self,
        supervision: &Supervision,
        job: &Job,
        birth: impl Fn() -> io::Result<(PreExec, pipe::Receiver)>,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> io::Result<Option<Ended>> {
        let file = self.outside.reserve(job.token).await?;
        let mut requests = 1;
        loop {
            let leave = tokio::select! {
                biased;
                () = stop.wait_for_urgency(Urgency::Terminate) => return Ok(None),
                leave = supervision.leave() => leave,
            };
            let (birth, pipe) = birth()?;
            let record = self.outside.encode(job, "", Started::now(&self.clock));
            let ended = match supervision
                .start(job, birth, (&file, &record), leave, requests > 1)
                .await
            {
                Ok(process) => attend(supervision, process, pipe, stop, output).await,
                Err(e) => End::NotStarted(e).into(),
            };
            // Nothing was started, so this also holds for at-most-once runs.
            if ended.is_request_lost() && requests < REQUESTS_MAX {
                requests += 1;
                continue;
            }
            if matches!(ended.end, End::Exited(_)) && output.is_empty() {
                self.outside.allow_reuse(job.token);
            }
            return Ok(Some(ended));
        }
    }

    /// Returns where the process starts, and its input. Uses another thread if that may take time.
    async fn prepare<'a>(&self, job: &'a Job) -> Result<(Place, Cow<'a, [u8]>), String> {
        let Action::Command(CommandAction {
            user,
            dir,
            stdin,
            secret_input,
            ..
        }) = &job.action
        else {
            return Err(format!("not a command: {}", job.action.name()));
        };
        let input = match secret_input {
            Some(secret) => Cow::Owned(secrets::value(secret, &job.secrets)?),
            None => Cow::Borrowed(&stdin[..]),
        };
        if user.is_none() && dir.is_none() && self.confinement.is_ready(&job.namespace) {
            return Ok((self.confinement.place(&job.namespace, None, None)?, input));
        }
        let (confinement, namespace) = (self.confinement.clone(), job.namespace.clone());
        let (user, dir) = (user.clone(), dir.clone());
        let place =
            tokio::task::spawn_blocking(move || confinement.place(&namespace, user.as_deref(), dir.as_deref())).await;
        Ok((place.map_err(|e| e.to_string())??, input))
    }

    /// Describes the process, and returns the pipe that its output and its errors share, so that their order is kept.
    fn birth(
        &self,
        job: &Job,
        action: &CommandAction,
        place: Place,
        input: &[u8],
    ) -> io::Result<(PreExec, pipe::Receiver)> {
        if action.argv.is_empty() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "no program is named"));
        }
        let (reader, writer) = io::pipe()?;
        let birth = PreExec {
            argv: action.argv.clone(),
            env: self.environment(job, &place).map_err(io::Error::other)?,
            dirs: place.dirs,
            user: place.credentials,
            umask: place.umask,
            confinement: place.confinement,
            rules: place.rules,
            limits: birth_limits(action.limits.unwrap_or_default()),
            keep_processes: action.keep_processes,
            stdin: (!input.is_empty()).then(|| input_file(input)).transpose()?,
            output: writer,
        };
        Ok((birth, pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?))
    }

    /// The task's own stands above the worker's, and what says which run it is above both.
    fn environment(&self, job: &Job, place: &Place) -> Result<Vec<(OsString, OsString)>, String> {
        let Action::Command(CommandAction { env, secret_env, .. }) = &job.action else {
            return Ok(Vec::new());
        };
        let mut all: Vec<(OsString, OsString)> = vec![
            ("PATH".into(), self.surroundings.path.clone()),
            ("LANG".into(), self.surroundings.lang.clone()),
            ("SHELL".into(), SHELL.into()),
            ("HOME".into(), place.home.clone()),
            ("USER".into(), place.name.clone()),
            ("LOGNAME".into(), place.name.clone()),
        ];
        let owned = |(name, value): (String, String)| (name.into(), value.into());
        all.extend(trace_variable(job).map(owned));
        all.extend(env.clone().into_iter().map(owned));
        for (name, secret) in secret_env {
            let value = secrets::value(secret, &job.secrets)?;
            if value.contains(&0) {
                return Err(format!(
                    "secret {:?} has a zero byte, which no environment variable can contain; give it as input",
                    secret.name
                ));
            }
            all.push((name.into(), OsString::from_vec(value)));
        }
        all.extend(identity(job).into_iter().map(owned));
        Ok(all)
    }
}

fn birth_limits(limits: ProcessLimits) -> pre_exec::Limits {
    pre_exec::Limits {
        cpu_s: limits.cpu_s,
        memory_bytes: limits.memory_bytes,
        files: limits.files,
    }
}

/// Returns the input as a file in memory. A pipe would end early if the worker ended before the process has read all of it.
fn input_file(bytes: &[u8]) -> io::Result<File> {
    let file = File::from(memfd_create("input", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.write_all_at(bytes, 0)?;
    fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SHRINK | SealFlags::WRITE)?;
    Ok(file)
}

/// Runs a process without a supervisor.
async fn run_grouped(
    birth: impl Fn() -> io::Result<(PreExec, pipe::Receiver)>,
    stop: &mut StopSignal,
    output: &mut OutputWriter,
) -> io::Result<Ended> {
    let (birth, pipe) = birth()?;
    let mut process = grouped(birth)?;
    let (mut told, mut why, mut is_open) = (Urgency::None, None, true);
    let mut pump = pin!(pump(pipe, output));
    loop {
        tokio::select! {
            () = process.ended() => break,
            () = stop.wait_for_urgency_above(told) => {
                if let Order::Terminate(cause) | Order::Kill(cause) = order(stop, &mut told) {
                    why = Some(cause);
                }
                process.signal(if told == Urgency::Kill { Signal::KILL } else { Signal::TERM });
            }
            () = &mut pump, if is_open => is_open = false,
        }
    }
    if is_open {
        let _ = timeout(LAST_WORDS, pump).await;
    }
    let end = process.reap().await.map_or(End::Unknown, End::Exited);
    Ok(Ended { end, why })
}

fn grouped(birth: PreExec) -> io::Result<Grouped> {
    let errors = birth.output.try_clone()?;
    let (program, args) = birth.argv.split_first().ok_or(ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(args).env_clear().envs(birth.env);
    let input = birth.stdin.map_or_else(Stdio::null, Stdio::from);
    command.stdin(input).stdout(birth.output).stderr(errors);
    let birth = pre_exec::PreExec::new(&birth.dirs, birth.user.as_ref(), birth.umask, birth.limits)?;
    pre_exec::set_pre_exec(command.as_std_mut(), birth);
    Grouped::spawn(&mut command)
}

impl Executor for CommandExecutor {
    fn execute<'a>(
        &'a self,
        job: &'a Job,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        self.run(job, stop, output).boxed()
    }
}

/// What tells a process who it is. It stands above the task's own environment.
pub(super) fn identity(job: &Job) -> Vec<(String, String)> {
    let mut identity = vec![
        ("SCHED_TASK".to_owned(), job.run.task.to_string()),
        ("SCHED_RUN".to_owned(), job.run.to_string()),
        ("SCHED_ATTEMPT".to_owned(), job.attempt_number.to_string()),
        ("SCHED_ATTEMPT_TOKEN".to_owned(), job.token.to_string()),
        ("SCHED_SCHEDULED_AT".to_owned(), job.scheduled_at.to_string()),
    ];
    identity.extend(
        job.params
            .iter()
            .map(|(name, value)| (format!("SCHED_PARAM_{name}"), value.clone())),
    );
    identity
}

/// Names the trace to which a process belongs. The task's own environment stands above it.
pub(super) fn trace_variable(job: &Job) -> Option<(String, String)> {
    Some(("TRACEPARENT".to_owned(), job.trace?.to_string()))
}

/// Passes on the output of a process and what it is told, until it has ended or is detached.
async fn attend(
    supervision: &Supervision,
    mut process: Supervised,
    pipe: pipe::Receiver,
    stop: &mut StopSignal,
    output: &mut OutputWriter,
) -> Ended {
    let (mut told, mut is_open) = (Urgency::None, true);
    let mut pump = pin!(pump(pipe, output));
    loop {
        tokio::select! {
            biased;
            () = process.ended() => break,
            next = supervision.next(stop, &mut told) => match next {
                Next::Order(order) => process.order(order),
                Next::Detach if process.detach().await => return End::Detached.into(),
                Next::Detach => break,
            },
            () = &mut pump, if is_open => is_open = false,
        }
    }
    let ended = process.reap().await;
    // Only the supervisor has the other end, and it closes that before it reports the end of a process.
    if is_open && !matches!(ended.end, End::NotStarted(_)) {
        pump.await;
    }
    ended
}

async fn pump(mut pipe: pipe::Receiver, output: &mut OutputWriter) {
    let mut buffer = Vec::with_capacity(4096);
    loop {
        match pipe.read_buf(&mut buffer).await {
            Ok(0) => return,
            Ok(_) => output.write(&buffer).await,
            Err(e) => {
                tracing::warn!(error = %e, "output of a process cannot be read");
                return;
            }
        }
        // Grown only for processes that write much.
        if buffer.len() == buffer.capacity() && buffer.capacity() < READ_BYTES {
            buffer = Vec::with_capacity(buffer.capacity() * 2);
        }
        buffer.clear();
    }
}

fn judge(status: ExitStatus, success_codes: &[i32], limits: &ProcessLimits) -> Outcome {
    let code = code_of(status);
    let outcome = if let (Some(seconds), true) = (limits.cpu_s, status.signal() == Some(Signal::XCPU.as_raw())) {
        Outcome::failure(format!("used up its {seconds} s of processor time"))
    } else if let Some(signal) = status.signal() {
        Outcome::failure(format!("ended by signal {signal}"))
    } else if success_codes.contains(&code) || (success_codes.is_empty() && code == 0) {
        Outcome::success()
    } else if code == SNOOZE_CODE {
        Outcome::snooze(SNOOZE_MS, format!("exit code {SNOOZE_CODE}"))
    } else {
        Outcome::failure(format!("exit code {code}"))
    };
    outcome.with_code(code)
}

/// The exit code, or 128 and the signal, as shells count.
fn code_of(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

#[cfg(test)]
#[path = "../tests/command.rs"]
mod tests;
