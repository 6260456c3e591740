//! `schedcli`: the command line of the scheduler.
//!
//! Data goes to standard output, messages to standard error. Exit codes: 0 done, 1 rejected, 2
//! wrong usage, 3 no node replied, 4 no such task or run.
//!
//! The program reads input, makes a call and shows the reply. The node implements the scheduler's
//! rules, so that the command line, the HTTP API and the dashboard all behave the same. `args`
//! declares the verbs, `verbs` executes them, and `view` formats their tables.
#![forbid(unsafe_code)]

mod args;
mod error;
mod flags;
mod hints;
mod input;
mod machine;
mod output;
mod sources;
mod step;
mod table;
mod verbs;
mod view;

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, FromArgMatches as _};
use error::CliError;

fn main() -> ExitCode {
    if let Some(written) = sched_manual::write_if_requested(args::Cli::command) {
        return report(written.map_err(|error| CliError::Failed(error.to_string())));
    }
    // Parsing can exit the process: with code 2 for wrong usage, and with code 0 after printing the
    // help or the version.
    let matches = args::command().try_get_matches();
    let parsed = matches.and_then(|matches| {
        args::check_namespace_flag(args::Cli::from_arg_matches(&matches)?, &matches)
    });
    let args = parsed.unwrap_or_else(|mut error| {
        if error.use_stderr() {
            let words: Vec<String> =
                std::env::args_os().skip(1).map(|word| word.display().to_string()).collect();
            let unexpected = match error.get(ContextKind::InvalidArg) {
                Some(ContextValue::String(word)) => Some(word.as_str()),
                _ => None,
            };
            let hint = hints::usage_hint(&words, unexpected);
            if hint.is_some() {
                // Drop clap's own suggestion, which is based on spelling: it would offer `shutdown`
                // for `stop`.
                error.remove(ContextKind::SuggestedSubcommand);
            }
            let _ = error.print();
            if let Some(hint) = hint {
                output::print_message(&format!("\nschedcli: {hint}"));
            }
            std::process::exit(error.exit_code());
        }
        error.exit()
    });
    report(verbs::execute(args))
}

/// Prints the error of a command, if there is one, and returns the exit code.
fn report(outcome: Result<(), CliError>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.is_silent() {
                output::print_notice(error.to_string().trim_start());
            }
            ExitCode::from(error.exit_code())
        }
    }
}
