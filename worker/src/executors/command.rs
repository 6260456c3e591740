//! `command`: a process, its user and limits, its input and output, and its whole group killed when it is over.

use super::process::{Grouped, Process};
use super::{Executor, Outcome, not_started, secrets};
use crate::confinement::{Confinement, Place};
use crate::output::OutputWriter;
use crate::stop::{Cause, StopSignal, Urgency};
use crate::supervisor::{Birth, End, Ended, Leave, Overruled, Supervision};
use crate::wire::Job;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::process::Signal;
use sched_core::run::Verdict;
use sched_proto::action::{Action, CommandAction, ProcessLimits};
use sched_supervisor::birth;
use std::borrow::Cow;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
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
/// After the end of a process, others that hold its output have this long to write their last words.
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
}

impl CommandExecutor {
    /// Returns an executor whose processes, with supervision, do not outlive the daemon, their lease or their time limit.
    pub fn new(surroundings: Surroundings, confinement: Confinement, supervision: Option<Supervision>) -> Self {
        Self {
            surroundings,
            confinement: Arc::new(confinement),
            supervision,
        }
    }

    async fn run(&self, job: &Job, stop: &mut StopSignal, output: &mut OutputWriter) -> Outcome {
        let Action::Command(CommandAction {
            success_codes,
            argv,
            limits,
            ..
        }) = &job.action
        else {
            return Outcome::failure(format!("not a command: {}", job.action.name()));
        };
        let (place, input) = match self.prepare(job).await {
            Ok(prepared) => prepared,
            Err(reason) => return Outcome::failure(reason),
        };
        let (dir, view) = (place.dirs.last().cloned().unwrap_or_default(), place.view().cloned());
        let program = argv.first().map_or("", String::as_str);
        let not_started =
            |e: &io::Error| not_started::outcome(program, &dir, &self.surroundings.path, view.as_ref(), e);
        let mut requests = 1;
        let (ended, told) = loop {
            match self
                .run_once(job, place.clone(), &input, requests > 1, stop, output)
                .await
            {
                None => return Outcome::stopped(),
                // Nothing was started, so this also holds for at-most-once runs.
                Some((ended, false)) if ended.is_request_lost() && requests < REQUESTS_MAX => requests += 1,
                Some(run) => break run,
            }
        };
        if !told && ended.overruled.is_none() && !ended.left.is_empty() {
            let note = format!(
                "sched: the command has ended; processes that it left behind were killed: {}. --keep-processes lets them live\n",
                ended.left.join(", ")
            );
            output.write(note.as_bytes()).await;
        }
        match (ended.end, ended.overruled) {
            (End::NotStarted(e), _) => not_started(&e),
            (End::Unknown, _) => {
                Outcome::failure("the exit code is not known: the supervisor of the process was killed, and it with it")
            }
            (End::Exited(status), _) if told => Outcome::stopped().with_code(code_of(status)),
            (End::Exited(status), Some(overruled)) => {
                Outcome::ended_for(cause(overruled, job.time_limit)).with_code(code_of(status))
            }
            (End::Exited(status), None) => {
                let mut outcome = judge(status, success_codes, &limits.unwrap_or_default());
                if let Some(Verdict::Failure { reason }) = &mut outcome.verdict
                    && status.code().is_some_and(|code| NOT_RUN_CODES.contains(&code))
                    && let Some(why) = not_started::windows_line(program, &dir, &self.surroundings.path)
                {
                    *reason = format!("{reason}: {why}");
                }
                outcome
            }
        }
    }

    /// Runs the process to its end. Returns how it ended and whether it was told to, or `None` if it was told to before its turn to start.
    async fn run_once(
        &self,
        job: &Job,
        place: Place,
        input: &[u8],
        is_repeated: bool,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Option<(Ended, bool)> {
        let hold = match &self.supervision {
            None => None,
            Some(supervision) => tokio::select! {
                leave = supervision.leave() => Some((supervision, leave)),
                () = stop.reached(Urgency::Terminate) => return None,
            },
        };
        let (mut process, pipe, stdin) = match self.start(job, place, !input.is_empty(), hold, is_repeated).await {
            Ok(started) => started,
            Err(e) => return Some((Ended::before_start(e), false)),
        };
        let told = attend(&mut process, pipe, feed(stdin, input), stop, output).await;
        Some((process.reap().await, told))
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

    /// Starts the process, and returns the pipe that its output and its errors share, so that their order is kept, and the one for its
    /// input.
    async fn start(
        &self,
        job: &Job,
        place: Place,
        has_input: bool,
        hold: Option<(&Supervision, Leave)>,
        is_repeated: bool,
    ) -> io::Result<(Process, pipe::Receiver, Option<pipe::Sender>)> {
        let Action::Command(CommandAction {
            argv,
            limits,
            keep_processes,
            ..
        }) = &job.action
        else {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a command"));
        };
        if argv.is_empty() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "no program is named"));
        }
        let (reader, writer) = io::pipe()?;
        // An error after the start would report a running process as not started.
        let reader = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        let (input, theirs) = if has_input {
            let (theirs, ours) = io::pipe()?;
            (Some(pipe::Sender::from_owned_fd(ours.into())?), Some(theirs))
        } else {
            (None, None)
        };
        let env = self.environment(job, &place).map_err(io::Error::other)?;
        let birth = Birth {
            argv: argv.clone(),
            env,
            dirs: place.dirs,
            user: place.credentials,
            umask: place.umask,
            confinement: place.confinement,
            rules: place.rules,
            limits: birth_limits(limits.unwrap_or_default()),
            keep_processes: *keep_processes,
            stdin: theirs,
            output: writer,
        };
        let process = match hold {
            Some((supervision, leave)) => Process::Supervised(supervision.start(job, birth, leave, is_repeated).await?),
            None => Process::Grouped(grouped(birth)?),
        };
        Ok((process, reader, input))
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

fn birth_limits(limits: ProcessLimits) -> birth::Limits {
    birth::Limits {
        cpu_s: limits.cpu_s,
        memory_bytes: limits.memory_bytes,
        files: limits.files,
    }
}

/// Starts a process without a supervisor.
fn grouped(birth: Birth) -> io::Result<Grouped> {
    let errors = birth.output.try_clone()?;
    let (program, args) = birth.argv.split_first().ok_or(ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(args).env_clear().envs(birth.env);
    let input = birth.stdin.map_or_else(Stdio::null, Stdio::from);
    command.stdin(input).stdout(birth.output).stderr(errors);
    let birth = birth::Birth::new(&birth.dirs, birth.user.as_ref(), birth.umask, birth.limits)?;
    birth::at_birth(command.as_std_mut(), birth);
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

/// Looks after a process until it has ended, passing on its output and what it is told. Returns whether it was told to end.
async fn attend(
    process: &mut Process,
    pipe: pipe::Receiver,
    feed: impl Future<Output = ()>,
    stop: &mut StopSignal,
    output: &mut OutputWriter,
) -> bool {
    let mut told = Urgency::None;
    let (mut open, mut feeding) = (true, true);
    let mut pump = std::pin::pin!(pump(pipe, output));
    let mut feed = std::pin::pin!(feed);
    loop {
        let next = if told == Urgency::None {
            Urgency::Terminate
        } else {
            Urgency::Kill
        };
        tokio::select! {
            () = process.ended() => break,
            () = stop.reached(next), if told < Urgency::Kill => {
                told = stop.urgency();
                if told == Urgency::Kill {
                    process.kill();
                } else {
                    process.terminate();
                }
            }
            () = &mut pump, if open => open = false,
            () = &mut feed, if feeding => feeding = false,
        }
    }
    // Others may hold the pipe: they get a moment and are killed.
    if open && timeout(LAST_WORDS, &mut pump).await.is_err() {
        process.kill();
        let _ = timeout(LAST_WORDS, &mut pump).await;
    }
    told > Urgency::None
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

/// Writes the input. A process that does not read it, or not to its end, does nothing wrong.
async fn feed(stdin: Option<pipe::Sender>, bytes: &[u8]) {
    if let Some(mut stdin) = stdin {
        let _ = stdin.write_all(bytes).await;
    }
}

fn cause(overruled: Overruled, time_limit: Option<Duration>) -> Cause {
    match overruled {
        Overruled::Contact => Cause::ContactLost,
        Overruled::TimeLimit => Cause::TimeLimit(time_limit.unwrap_or_default()),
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
