//! The supervisor program, started only by the daemon. It is a separate program, because a small
//! process forks faster.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use sched_supervisor::SUPERVISOR_ARG;

/// Exit code for invalid arguments.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let mode = args.next();
    if mode.is_none_or(|mode| mode != SUPERVISOR_ARG) {
        eprintln!(
            "schednode starts this program for the commands it runs; do not start it by hand"
        );
        return ExitCode::from(EXIT_USAGE);
    }

    sched_supervisor::main(args)
}
