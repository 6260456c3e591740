//! `schedcli`: the command line of the scheduler.
//!
//! Data goes to standard output, messages to standard error. Exit codes: 0 done, 1 rejected, 2
//! wrong usage, 3 no node replied, 4 no such task or run.
//!
//! The program reads input, sends a request and shows the reply. The node implements the
//! scheduler's rules, so that the command line, the HTTP API and the dashboard all behave the same.
//! `args` declares the verbs, `verbs` executes them, and `view` formats their tables.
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
    if let Some(outcome) = sched_manual::write_if_requested(args::Cli::command) {
        return report(outcome.map_err(|error| CliError::Failed(error.to_string())));
    }

    sched_trust::install_crypto_provider();
    match parse_command_line() {
        Ok(cli) => report(verbs::execute(cli)),
        Err(error) => exit_with_usage(error),
    }
}

/// Parses the arguments. clap also returns an error if they ask for the help or the version.
fn parse_command_line() -> Result<args::Cli, clap::Error> {
    let matches = args::command().try_get_matches()?;
    let cli = args::Cli::from_arg_matches(&matches)?;
    args::resolve_namespace_flag(cli, &matches)
}

/// Prints clap's message and exits: with code 0 after the help or the version, and with code 2 for
/// wrong usage. Common mistakes also get a hint.
fn exit_with_usage(mut error: clap::Error) -> ! {
    if !error.use_stderr() {
        error.exit();
    }

    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.display().to_string()).collect();
    let unexpected = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    let hint = hints::usage_hint(&words, unexpected);
    if hint.is_some() {
        // Drop clap's own suggestion, which is based on spelling: it would offer `shutdown` for
        // `stop`.
        error.remove(ContextKind::SuggestedSubcommand);
    }

    let _ = error.print();
    if let Some(hint) = hint {
        output::print_message(&format!("\nschedcli: {hint}"));
    }

    if words.first().is_some_and(|verb| verb == "step") {
        step::fail_attempt();
    }
    std::process::exit(error.exit_code())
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
