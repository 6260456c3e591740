//! The action `command`: runs a process with the task's user, limits and input, captures its
//! output, and kills any child processes that remain after it exits.
//!
//! The worker does not start the process itself. It sends a *start request* to a
//! [supervisor](sched_supervisor), a separate process that becomes the command's parent and
//! outlives the worker. An attempt takes these steps:
//!
//! 1. Look up the user and the working directory, and create the files for inputs and result.
//! 2. Wait for a *start permit*, which limits how many commands start at the same time.
//! 3. Send the start request. Repeat it if it was lost before a supervisor had read it.
//! 4. Copy the output and forward stop requests, until the process ends or the worker detaches.
//! 5. Turn the way in which the process has ended into an [`Outcome`].
//!
//! A restarted worker that [adopts](crate::detached) the command begins at step 4.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::pin::pin;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::io::Errno;
use rustix::process::Signal;
use sched_core::run::Verdict;
use sched_proto::action::{CommandAction, ProcessLimits};
use sched_supervisor::{AttemptFile, ProcessSpec};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::time::{sleep, timeout};

use super::not_started::StartPlace;
use super::steps::{StepEnding, StepServer};
use super::{Outcome, ProcessExit, not_started, secrets};
use crate::WorkerClock;
use crate::detached::{AttemptFileStore, AttemptRecord, StartTime};
use crate::offload::NamespaceThreads;
use crate::output::OutputWriter;
use crate::results::{FileUser, path_variables};
use crate::stop::{StopSignal, StopUrgency};
use crate::supervisor_client::{
    NextAction, ProcessEnd, ProcessLaunch, ProcessOutcome, SupervisedProcess, SupervisorManager,
    cause_from_stop_reason,
};
use crate::users::{CommandUsers, ProcessContext, inspect_as};
use crate::wire::Assignment;

/// `EX_TEMPFAIL`: the process or container asks to be run again later.
const SNOOZE_CODE: i32 = 75;

/// How long a run is postponed after it exits with [`SNOOZE_CODE`]. The delay is fixed, because an
/// exit code cannot carry a duration.
const SNOOZE_MS: u64 = 60_000;

/// Exit codes that suggest that the program never ran. Either an interpreter rejected an argument
/// (2), or `env` or a shell could not start the program (126 and 127).
const NOT_EXECUTED_EXIT_CODES: [i32; 3] = [2, 126, 127];

/// Value of the `SHELL` variable for commands. POSIX specifies the same value for cron. The user's
/// login shell is not used, because it is often `nologin` for service accounts.
const SHELL: &str = "/bin/sh";

/// Maximum time that a starting command may hold a start permit. Permits limit how many commands
/// start at once. The timeout is needed because the command's user can stall the start for ever,
/// for example with a file lease on the program.
const START_PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of times that a start request is sent to a supervisor. If every request is lost,
/// the run is snoozed (postponed).
const START_REQUESTS_MAX: u32 = 3;

/// Maximum number of output bytes to read at once. It equals the capacity of a pipe.
const READ_BYTES: usize = 64 * 1024;

/// Initial size of the buffer for a process's output.
const READ_BYTES_INITIAL: usize = 4096;

/// `PATH` of commands if the daemon has none.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Timeout for inspecting the program of a failed command, to explain the failure.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Dedicated threads for accessing file paths that tasks specify. Such an access can block for
/// ever, on a hanging mount or on a folder that a command has locked.
static FILE_THREADS: NamespaceThreads = NamespaceThreads::new(16);

/// The environment variables that every command inherits from the worker. No others are passed on.
#[derive(Clone, Debug)]
pub struct BaseEnvironment {
    /// `PATH`.
    pub path: OsString,
    /// `LANG`.
    pub lang: OsString,
}

impl BaseEnvironment {
    /// Reads `PATH` and `LANG` from the daemon's environment, with a default for each. `programs`
    /// is the folder of `schedcli`. `PATH` gets it too, so that scripts with steps work without an
    /// installation.
    pub fn from_environment(programs: Option<&Path>) -> Self {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());

        let mut path = variable("PATH").unwrap_or_else(|| PATH_DEFAULT.into());
        if let Some(dir) = programs
            && !std::env::split_paths(&path).any(|entry| entry == dir)
        {
            path.push(":");
            path.push(dir);
        }

        let lang = variable("LANG").unwrap_or_else(|| "C.UTF-8".into());
        Self { path, lang }
    }
}

/// Starts processes.
pub struct CommandExecutor {
    surroundings: BaseEnvironment,
    users: Arc<CommandUsers>,
    /// Starts the supervisors, which control the processes even if the daemon dies.
    supervisors: SupervisorManager,
    attempt_files: Arc<AttemptFileStore>,
    clock: WorkerClock,
    /// Gives commands access to their steps.
    pub(crate) steps: Option<Arc<StepServer>>,
}

impl CommandExecutor {
    /// Creates the executor. Its processes keep running when the daemon exits, until their lease or
    /// time limit expires.
    pub(crate) fn new(
        surroundings: BaseEnvironment,
        users: CommandUsers,
        supervisors: SupervisorManager,
        attempt_files: Arc<AttemptFileStore>,
        clock: WorkerClock,
    ) -> Self {
        Self {
            surroundings,
            users: Arc::new(users),
            supervisors,
            attempt_files,
            clock,
            steps: None,
        }
    }

    /// Starts a command and waits for its outcome. Adopts the command instead if an earlier worker
    /// process has started it.
    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &CommandAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        if let Some(record) = self.attempt_files.record(assignment.token)
            && let Some(file) = self.attempt_files.file(assignment.token)
        {
            return self.adopt(&record, file, action, stop, output).await;
        }

        let prepared = tokio::select! {
            biased;
            prepared = self.prepare(assignment, action) => prepared,
            () = stop.requested() => return Outcome::stopped_before_start(stop),
        };
        let (context, input) = match prepared {
            Ok(prepared) => prepared,
            Err(reason) => return Outcome::failure(reason),
        };

        // Create the files for the command's inputs and result.
        let user = match &context.credentials {
            Some(user) => FileUser::Other(user.uid, user.gid),
            None => FileUser::Worker,
        };
        if let Err(error) = self.attempt_files.results.create(assignment, user).await {
            if !assignment.inputs.is_empty() {
                let reason = format!("its inputs cannot be written: {error}");
                return Outcome::snooze(SNOOZE_MS, reason);
            }
            // Start anyway: few commands write a result, and this command may be the one that frees
            // a full disk.
            tracing::warn!(run = %assignment.run, %error, "result file not created");
        }

        let build_launch = || self.build_launch(assignment, action, context.clone(), &input);
        let ended = match self.run_supervised(assignment, build_launch, stop, output).await {
            Ok(Some(ended)) => ended,
            Ok(None) => return Outcome::stopped_before_start(stop),
            Err(error) => ProcessEnd::NotStarted(error).into(),
        };
        self.outcome_with_inspection(assignment, action, ended, context).await
    }

    /// Takes over a command that was started before the worker restarted, and waits for its
    /// outcome.
    async fn adopt(
        &self,
        record: &AttemptRecord,
        file: Arc<AttemptFile>,
        action: &CommandAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let (ended, ended_at) =
            self.supervisors.adopt(&record.assignment, file, stop, output).await;

        match ended.end {
            ProcessEnd::Unknown if record.has_rebooted => {
                Outcome::lost("its machine was restarted while it ran")
            }
            ProcessEnd::Unknown => {
                Outcome::lost("it was killed with its supervisor, during a restart of its worker")
            }
            _ => Outcome {
                ended_at: ended_at.map(|at| record.started.to_wall_clock_time(at)),
                ..self.outcome_from_process_end(&record.assignment, action, ended).await
            },
        }
    }

    /// Returns the outcome of a process. If its program seems not to have started, inspects the
    /// program's file to give a better reason.
    async fn outcome_with_inspection(
        &self,
        assignment: &Assignment,
        action: &CommandAction,
        ended: ProcessOutcome,
        context: ProcessContext,
    ) -> Outcome {
        let errno = match &ended.end {
            ProcessEnd::NotStarted(error) => Errno::from_io_error(error),
            _ => None,
        };
        let needs_inspection = seems_not_started(&ended);
        let mut outcome = self.outcome_from_process_end(assignment, action, ended).await;

        if needs_inspection
            && let Some(Verdict::Failure { reason }) = &mut outcome.verdict
            && let Some(program) = action.argv.first().cloned()
        {
            let path = self.surroundings.path.clone();
            let plain_reason = reason.clone();
            let inspect = move || explain_failure(&program, &context, &path, errno, &plain_reason);

            let inspection = FILE_THREADS.offload(&assignment.namespace, inspect);
            if let Ok(Some(Some(explanation))) = timeout(INSPECTION_TIMEOUT, inspection).await {
                *reason = explanation;
            }
        }
        outcome
    }

    /// Returns the outcome for the way in which a process has ended, with its resource usage.
    async fn outcome_from_process_end(
        &self,
        assignment: &Assignment,
        action: &CommandAction,
        ended: ProcessOutcome,
    ) -> Outcome {
        let program = action.argv.first().map_or("", String::as_str);
        let outcome = match (ended.end, ended.why) {
            (ProcessEnd::Detached, _) => Outcome::detached(),
            (ProcessEnd::SupervisorBlocked, _) => {
                tracing::warn!(
                    run = %assignment.run,
                    "the supervisor of a run is blocked; the run ends without it"
                );
                Outcome::stopped()
            }
            (ProcessEnd::NotStarted(error), _) => {
                not_started::outcome_from_start_error(program, &error)
            }
            (ProcessEnd::Unknown, _) => Outcome::failure(
                "the exit code is not known: the supervisor of the process was killed, and it \
                 with it",
            ),
            (ProcessEnd::Exited(status), Some(stop_reason)) => {
                let cause = cause_from_stop_reason(stop_reason, assignment);
                Outcome::stopped_with_cause(cause).with_code(shell_exit_code(status))
            }
            // Neither the task's success codes nor cron's rule may overrule the steps.
            (ProcessEnd::Exited(status), None) => {
                let folder = self.attempt_files.results.path(assignment.token);
                match StepEnding::read(folder, status).await {
                    Some(StepEnding::Suspended) => Outcome::snooze(SNOOZE_MS, "waits for a step"),
                    Some(StepEnding::Misused) => Outcome::failure(
                        "a step was misused, or was killed before its end; the output says more",
                    ),
                    None => {
                        let limits = action.limits.unwrap_or_default();
                        outcome_from_status(status, &action.success_codes, &limits)
                    }
                }
            }
        };

        Outcome { usage: ended.usage, ..outcome }
    }

    /// Runs the process under a supervisor until it ends. Returns `None` if the attempt was stopped
    /// while it waited for its turn to start.
    ///
    /// # Errors
    /// Fails if the process could not be started.
    async fn run_supervised(
        &self,
        assignment: &Assignment,
        build_launch: impl Fn() -> io::Result<(ProcessLaunch, pipe::Receiver)>,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> io::Result<Option<ProcessOutcome>> {
        let file = self.attempt_files.reserve_command_file(assignment.token).await?;

        let mut requests = 1;
        loop {
            let permit = tokio::select! {
                biased;
                () = stop.requested() => return Ok(None),
                permit = self.supervisors.acquire_start_permit() => permit,
            };

            let (launch, pipe) = build_launch()?;
            // Only a container needs the cluster's id in its record, to build its name.
            let no_cluster = "";
            let record =
                self.attempt_files.encode(assignment, no_cluster, StartTime::now(&self.clock));
            let is_repeated = requests > 1;
            let started = self
                .supervisors
                .start(assignment, launch, &file, record, permit, is_repeated)
                .await;
            let ended = match started {
                Ok(process) => {
                    monitor_process(&self.supervisors, process, pipe, stop, output).await
                }
                Err(error) => ProcessEnd::NotStarted(error).into(),
            };

            // If the start request was lost, no process was started. So repeating the request is
            // safe even for at-most-once runs.
            if ended.is_request_lost() && requests < START_REQUESTS_MAX {
                requests += 1;
                continue;
            }

            if matches!(ended.end, ProcessEnd::Exited(_)) && output.is_empty() {
                self.attempt_files.allow_reuse(assignment.token);
            }
            return Ok(Some(ended));
        }
    }

    /// Returns the process's context (user and working directory) and its standard input. If the
    /// context is not cached, looks it up on another thread, because the lookup can block.
    async fn prepare<'a>(
        &self,
        assignment: &Assignment,
        action: &'a CommandAction,
    ) -> Result<(ProcessContext, Cow<'a, [u8]>), String> {
        let CommandAction { user, dir, .. } = action;
        let input = match &action.secret_input {
            Some(secret) => Cow::Owned(secrets::resolve_secret_ref(secret, &assignment.secrets)?),
            None => Cow::Borrowed(&action.stdin[..]),
        };

        if user.is_none() && dir.is_none() && self.users.is_context_cached(&assignment.namespace) {
            let context = self.users.process_context(&assignment.namespace, None, None)?;
            return Ok((context, input));
        }

        let users = self.users.clone();
        let namespace = assignment.namespace.clone();
        let user = user.clone();
        let dir = dir.clone();
        let look_up = move || users.process_context(&namespace, user.as_deref(), dir.as_deref());
        let lookup = FILE_THREADS.offload(&assignment.namespace, look_up).await;
        let context = lookup.ok_or("the worker stops")??;
        Ok((context, input))
    }

    /// Builds the launch description of the process, and a pipe for reading its output. Stdout and
    /// stderr share this pipe, so that their order is kept.
    fn build_launch(
        &self,
        assignment: &Assignment,
        action: &CommandAction,
        context: ProcessContext,
        input: &[u8],
    ) -> io::Result<(ProcessLaunch, pipe::Receiver)> {
        if action.argv.is_empty() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "no program is named"));
        }

        let (reader, writer) = io::pipe()?;
        let ProcessLimits { cpu_s, memory_bytes, files } = action.limits.unwrap_or_default();
        let spec = ProcessSpec {
            argv: action.argv.iter().map(Into::into).collect(),
            env: self.environment(assignment, action, &context).map_err(io::Error::other)?,
            dirs: context.dirs,
            user: context.credentials,
            umask: context.umask,
            entry: context.entry,
            login: context.login,
            limits: sched_supervisor::Limits { cpu_s, memory_bytes, files },
            keep_processes: action.keep_processes,
            ..ProcessSpec::default()
        };

        let stdin = if input.is_empty() { None } else { Some(input_file(input)?) };
        let launch = ProcessLaunch { spec, stdin, output: writer };
        let receiver = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        Ok((launch, receiver))
    }

    /// Returns the environment of a command. The task's variables override the worker's variables.
    /// The variables that identify the run, such as `SCHED_RUN`, override both.
    fn environment(
        &self,
        assignment: &Assignment,
        action: &CommandAction,
        context: &ProcessContext,
    ) -> Result<Vec<(OsString, OsString)>, String> {
        let mut variables: Vec<(OsString, OsString)> = vec![
            ("PATH".into(), self.surroundings.path.clone()),
            ("SHELL".into(), SHELL.into()),
            ("HOME".into(), context.home.clone()),
            ("USER".into(), context.name.clone()),
            ("LOGNAME".into(), context.name.clone()),
        ];
        // Set `LANG` only if the command has no PAM session. A PAM session takes `LANG` from the
        // system's settings.
        if context.login.is_none() {
            variables.push(("LANG".into(), self.surroundings.lang.clone()));
        }

        let to_os_strings = |(name, value): (String, String)| (name.into(), value.into());
        variables.extend(trace_variable(assignment).map(to_os_strings));

        // Add the task's variables.
        variables.extend(action.env.clone().into_iter().map(to_os_strings));
        for (name, secret) in &action.secret_env {
            let value = secrets::resolve_secret_ref(secret, &assignment.secrets)?;
            if value.contains(&0) {
                return Err(format!(
                    "secret {:?} has a zero byte, which no environment variable can contain; \
                     give it as input",
                    secret.name
                ));
            }
            variables.push((name.into(), OsString::from_vec(value)));
        }

        // Add the run's variables last, so that they override all others.
        variables.extend(run_identity_env_vars(assignment).into_iter().map(to_os_strings));
        if let Some(steps) = &self.steps {
            variables.extend(steps.variable(assignment));
        }
        let folder = self.attempt_files.results.path(assignment.token);
        let paths = path_variables(assignment, &folder);
        variables.extend(paths.into_iter().map(|(name, path)| (name.into(), path.into())));

        Ok(variables)
    }
}

/// Whether the way in which a process has ended suggests that its program never ran.
fn seems_not_started(ended: &ProcessOutcome) -> bool {
    match &ended.end {
        ProcessEnd::NotStarted(_) => true,
        ProcessEnd::Exited(status) if ended.why.is_none() => {
            status.code().is_some_and(|code| NOT_EXECUTED_EXIT_CODES.contains(&code))
        }
        _ => false,
    }
}

/// Inspects a program's file as the command's user, and returns a better reason than `plain_reason`
/// if there is one. `errno` is the error with which the start has failed. Does blocking I/O.
fn explain_failure(
    program: &str,
    context: &ProcessContext,
    path: &OsStr,
    errno: Option<Errno>,
    plain_reason: &str,
) -> Option<String> {
    let dir = context.dirs.last().or(context.entry.as_ref())?;
    let place = StartPlace { dir, path };

    let inspect = || match errno {
        Some(errno) => not_started::explain_start_error(program, place, errno),
        None => {
            let hint = not_started::crlf_shebang_hint(program, place)?;
            Some(format!("{plain_reason}: {hint}"))
        }
    };
    inspect_as(context.credentials.as_ref(), inspect).flatten()
}

/// Puts a command's standard input into an in-memory file. A pipe is not used, because the command
/// would lose part of its input if the worker exited before the command had finished reading.
fn input_file(bytes: &[u8]) -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = File::from(memfd_create("input", flags)?);
    file.write_all_at(bytes, 0)?;
    fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SHRINK | SealFlags::WRITE)?;
    Ok(file)
}

/// Returns the environment variables that identify the run. They override the task's own variables.
pub(super) fn run_identity_env_vars(assignment: &Assignment) -> Vec<(String, String)> {
    let mut identity = vec![
        ("SCHED_TASK".to_owned(), assignment.run.task.to_string()),
        ("SCHED_RUN".to_owned(), assignment.run.to_string()),
        ("SCHED_RUN_KEY".to_owned(), assignment.idempotency_key()),
        ("SCHED_ATTEMPT".to_owned(), assignment.attempt_number.to_string()),
        ("SCHED_ATTEMPT_TOKEN".to_owned(), assignment.token.to_string()),
        ("SCHED_SCHEDULED_AT".to_owned(), assignment.scheduled_at.to_string()),
    ];

    if let Some(run) = assignment.follows {
        identity.push(("SCHED_AFTER_RUN".to_owned(), run.to_string()));
        identity.push(("SCHED_AFTER_SCHEDULED_AT".to_owned(), assignment.scheduled_at.to_string()));
    }
    if let Some(worker) = &assignment.worker {
        identity.push(("SCHED_WORKER".to_owned(), worker.clone()));
    }
    for (name, value) in &assignment.params {
        identity.push((format!("SCHED_PARAM_{name}"), value.clone()));
    }

    identity
}

/// Returns the variable `TRACEPARENT`, if the run belongs to a trace. If the task sets this
/// variable itself, the task's value wins.
pub(super) fn trace_variable(assignment: &Assignment) -> Option<(String, String)> {
    let trace = assignment.trace?;
    Some(("TRACEPARENT".to_owned(), trace.to_string()))
}

/// Copies the output of a process and forwards stop requests to its supervisor, until the process
/// has ended or is detached.
async fn monitor_process(
    supervisors: &SupervisorManager,
    mut process: SupervisedProcess,
    pipe: pipe::Receiver,
    stop: &mut StopSignal,
    output: &mut OutputWriter,
) -> ProcessOutcome {
    let mut sent_urgency = StopUrgency::None;
    let mut is_pipe_open = true;
    let mut copying = pin!(copy_output(pipe, output));
    let mut permit_timeout = pin!(sleep(START_PERMIT_TIMEOUT).fuse());

    loop {
        tokio::select! {
            biased;
            () = process.wait_for_exit() => break,
            () = &mut permit_timeout => process.release_start_permit(),
            next = supervisors.next_action(stop, &mut sent_urgency) => match next {
                NextAction::Order(order) => process.give_order(order),
                NextAction::Detach => {
                    let is_detached = process.detach().await;
                    if is_detached {
                        return ProcessEnd::Detached.into();
                    }
                    break;
                }
            },
            () = &mut copying, if is_pipe_open => is_pipe_open = false,
        }
    }

    let ended = process.collect_outcome().await;

    // Read the rest of the output. This cannot hang: the supervisor is the only writer, and closes
    // the pipe before it reports that the process has ended.
    if is_pipe_open
        && !matches!(ended.end, ProcessEnd::NotStarted(_) | ProcessEnd::SupervisorBlocked)
    {
        copying.await;
    }
    ended
}

/// Copies from the pipe to the attempt's output, until the pipe is closed or fails.
async fn copy_output(mut pipe: pipe::Receiver, output: &mut OutputWriter) {
    let mut buffer = Vec::with_capacity(READ_BYTES_INITIAL);
    loop {
        match pipe.read_buf(&mut buffer).await {
            Ok(0) => return,
            Ok(_) => output.write(&buffer).await,
            Err(error) => {
                tracing::warn!(%error, "output of a process cannot be read");
                return;
            }
        }

        // The buffer starts small, and grows only if the process fills it.
        if buffer.len() == buffer.capacity() && buffer.capacity() < READ_BYTES {
            buffer = Vec::with_capacity(buffer.capacity() * 2);
        }
        buffer.clear();
    }
}

/// Returns the outcome of a process that has ended without a stop request.
fn outcome_from_status(
    status: ExitStatus,
    success_codes: &[i32],
    limits: &ProcessLimits,
) -> Outcome {
    let code = shell_exit_code(status);

    if let Some(signal) = status.signal() {
        let reason = match limits.cpu_s {
            Some(seconds) if signal == Signal::XCPU.as_raw() => {
                format!("used up its {seconds} s of processor time")
            }
            _ => format!("ended by signal {signal}"),
        };
        return Outcome::failure(reason).with_code(code);
    }

    let out_of_memory = false;
    let mut outcome = outcome_from_exit_code(code, out_of_memory, success_codes);
    if outcome.verdict != Some(Verdict::Success) {
        outcome.exit = ProcessExit::FailureCode;
    }
    outcome
}

/// Returns the outcome of a process or container that has exited.
pub(super) fn outcome_from_exit_code(
    code: i32,
    out_of_memory: bool,
    success_codes: &[i32],
) -> Outcome {
    let is_success =
        if success_codes.is_empty() { code == 0 } else { success_codes.contains(&code) };

    let outcome = if is_success {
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

/// Returns the exit code as a shell reports it: 128 plus the signal number for a killed process.
fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

#[cfg(test)]
#[path = "../tests/command.rs"]
mod tests;
