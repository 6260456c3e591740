//! Code that the daemons `schednode` and `schedworker` share: logging, printing, the tokio runtime,
//! and the immediate exit on a second stop signal.
//!
//! Sharing this code makes both programs behave alike for operators. Nothing here panics on a
//! closed terminal or a full disk, because a daemon must keep running in both cases.

mod log_queue;

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;

use clap::{Command, Parser};
pub use sched_manual::short_help;
use tokio::runtime::Runtime;

use self::log_queue::{LogFlusher, LogQueue};
use crate::config::LogFormat;
use crate::signals::Signals;

/// Exit code for invalid arguments or settings.
pub const EXIT_USAGE: u8 = 2;

/// Exit code for a failure.
pub const EXIT_FAILED: u8 = 1;

/// Number of tasks that a busy thread polls before it checks sockets and timers. With tokio's
/// default of 61, a message can go unnoticed for milliseconds under load. A check takes about a
/// microsecond.
const EVENT_INTERVAL: u32 = 16;

/// Prints a line to stdout and ignores write errors.
#[macro_export]
macro_rules! out {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

/// Prints a message to stderr and ignores write errors.
pub fn print_error(program: &str, text: impl Display) {
    let _ = writeln!(io::stderr(), "{program}: {text}");
}

/// Writes `text` to stdout, and flushes it.
///
/// # Errors
/// Fails if stdout is closed or full.
pub fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Runs a daemon with this name and command line. On success, `run` returns the exit code. On
/// failure, it returns an exit code and an error message.
pub fn main(
    program: &str,
    command: impl FnOnce() -> Command,
    run: impl FnOnce() -> Result<ExitCode, (u8, String)>,
) -> ExitCode {
    // Act as a supervisor if the first argument is `SUPERVISOR_ARG`. The worker starts its own
    // binary with that argument to supervise a run's processes.
    let first_argument = std::env::args_os().nth(1);
    if first_argument.is_some_and(|argument| argument == sched_supervisor::SUPERVISOR_ARG) {
        return sched_supervisor::main(std::env::args_os().skip(2));
    }

    match write_manual_or_run(command, run) {
        Ok(code) => code,
        Err((code, message)) => {
            print_error(program, message);
            ExitCode::from(code)
        }
    }
}

/// Writes the manual if the command line asks for it, and otherwise runs the daemon.
fn write_manual_or_run(
    command: impl FnOnce() -> Command,
    run: impl FnOnce() -> Result<ExitCode, (u8, String)>,
) -> Result<ExitCode, (u8, String)> {
    if let Some(written) = sched_manual::write_if_requested(command) {
        written.map_err(|error| (EXIT_FAILED, error.to_string()))?;
        return Ok(ExitCode::SUCCESS);
    }

    sched_trust::install_crypto_provider();
    run()
}

/// Parses the command line, and exits if it is invalid. An empty environment variable counts as
/// unset, because Compose files pass an unset variable as an empty string.
pub fn parse_arguments<T: Parser>() -> T {
    let matches = parse_matches(T::command());
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Like [`parse_arguments`], but the result also says where each value comes from.
pub fn parse_matches(command: Command) -> clap::ArgMatches {
    without_empty_variables(command).get_matches()
}

fn without_empty_variables(command: Command) -> Command {
    let command = command.mut_subcommands(without_empty_variables);
    command.mut_args(|argument| match argument.get_env().and_then(std::env::var_os) {
        Some(value) if value.is_empty() => argument.env(None),
        _ => argument,
    })
}

/// Creates a daemon's tokio runtime. It has half as many threads as there are cores, unless
/// `TOKIO_WORKER_THREADS` is set.
///
/// The other cores are left for the Raft log, the tables and the users' tasks. Runtime threads wake
/// each other for every message, which is only worthwhile if the woken thread finds a free core.
///
/// # Errors
/// Fails if the operating system cannot provide threads or file descriptors.
pub fn runtime() -> Result<Runtime, String> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
        builder.worker_threads(cores.div_ceil(2));
    }

    builder
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .thread_name("sched")
        .build()
        .map_err(|error| format!("the runtime could not be started: {error}"))
}

/// If the daemon runs as a systemd service, tells systemd that it has started.
pub fn announce_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "systemd was not notified of the start");
    }
}

/// Makes the next signal end the process immediately.
pub fn exit_on_next_signal(program: &'static str, mut signals: Signals) {
    print_error(program, "stopping; send a second signal to stop immediately");
    tokio::spawn(async move {
        let name = signals.wait_for_stop().await;
        print_error(program, format_args!("second signal ({name}), stopping immediately"));
        std::process::exit(EXIT_FAILED.into());
    });
}

/// Starts logging to stderr, with a filter that
/// [`check_log_filter`](crate::config::check_log_filter) has checked.
pub fn init_logging(filter: &str, format: LogFormat) -> LogFlusher {
    use tracing_subscriber::filter::Targets;
    use tracing_subscriber::layer::SubscriberExt;
    use tracing_subscriber::util::SubscriberInitExt;

    let queue = LogQueue::start(io::stderr());
    let filter: Targets = filter.parse().unwrap_or_default();
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(io::stderr().is_terminal())
        .with_writer(queue.clone());

    match format {
        LogFormat::Text => registry.with(layer).init(),
        LogFormat::Json => registry.with(layer.json()).init(),
    }
    LogFlusher(queue)
}
