//! The stand-in for cron. `schedcli cron on` has systemd start it.
#![forbid(unsafe_code)]

use std::io::Write as _;
use std::process::ExitCode;

use sched_cron::attempts::Occasion;
use sched_cron::{EXIT_NO_LINE, Options, Paths, StartError};

const USAGE: &str = "expected `sched-cron [-L LEVEL]`, as cron.service runs it after `schedcli \
                     cron on`, or `sched-cron start LINE REQUEST`, as a worker runs it";

fn main() -> ExitCode {
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let paths = Paths::of_machine();

    if let ["start", line, request] = words[..] {
        return start(&paths, line, request);
    }

    match Options::parse(&words) {
        Ok(options) => {
            let Err(error) = sched_cron::run_daemon(paths, options);
            fail(error)
        }
        Err(error) => fail(format_args!("{error}; {USAGE}")),
    }
}

fn start(paths: &Paths, line: &str, request: &str) -> ExitCode {
    let Ok(line) = line.parse() else { return fail(USAGE) };
    let Some(occasion) = Occasion::requested(request) else { return fail(USAGE) };

    match sched_cron::start_line(paths, line, occasion) {
        Ok(()) => ExitCode::SUCCESS,
        Err(StartError::NoLine) => ExitCode::from(EXIT_NO_LINE),
        Err(StartError::System(error)) => fail(error),
    }
}

fn fail(message: impl std::fmt::Display) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "sched-cron: {message}");
    ExitCode::FAILURE
}
