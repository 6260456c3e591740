//! `schedworker`: parses the command line, then starts and stops a stand-alone worker.
//!
//! The worker itself is in the library, which nodes use too. This file only adds the subcommands,
//! the start message and the signals.
#![forbid(unsafe_code)]
// Forbid `println!` and `eprintln!`, because they panic if the write fails. A daemon must keep
// running when its terminal is closed or the disk is full.
#![deny(clippy::print_stdout, clippy::print_stderr)]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use sched_manual::short_help;
use sched_worker::config::{self, WorkerConfig, WorkerSettings};
use sched_worker::daemon::{
    self, EXIT_FAILED, EXIT_USAGE, exit_on_next_signal, init_logging, print, runtime,
};
use sched_worker::signals::Signals;
use sched_worker::standalone::StandaloneWorker;
use sched_worker::{out, service, umask};

const NAME: &str = "schedworker";

/// The flags that `-h` shows.
const COMMON_FLAGS: &[(&str, &str)] = &[
    ("join", "Client addresses of nodes"),
    ("data_dir", "Folder for all data of this worker"),
    ("token_file", "File with the worker's token"),
    ("read_token", "Read the worker's token from standard input"),
    ("name", "Name of the worker, unique in the cluster"),
    ("labels", "Labels for tasks to select by"),
    ("slots", "Maximum number of concurrent runs"),
    ("allow_users", "Users that commands may run as"),
    ("file", "Settings file; see `schedworker config`"),
];

/// A sched worker. It executes runs for a cluster, but does not store the cluster's state or vote
/// in elections.
#[derive(Parser)]
#[command(
    name = NAME,
    version,
    about,
    arg_required_else_help = true,
    args_conflicts_with_subcommands = true,
    after_help = "Example:\n  schedworker --data-dir /var/lib/schedworker \
                  --join node1:7400,node2:7400 --labels gpu=yes"
)]
struct Cli {
    #[command(flatten)]
    source: SettingsArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Args)]
#[command(mut_args(short_help(COMMON_FLAGS)))]
struct SettingsArgs {
    /// Settings file in TOML format; see `schedworker config`.
    #[arg(long = "config", env = "SCHED_CONFIG", value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    settings: WorkerSettings,
}

impl SettingsArgs {
    fn resolve(mut self) -> Result<WorkerConfig, config::ConfigError> {
        if let Some(path) = &self.file {
            self.settings = self.settings.or(config::read_toml(path)?);
        }
        WorkerConfig::resolve(self.settings)
    }
}

#[derive(clap::Subcommand)]
enum Command {
    /// Stores these flags as the worker's settings, and starts or restarts its service.
    #[command(
        mut_args(short_help(COMMON_FLAGS)),
        after_help = "Example:\n  sudo schedworker setup --allow-users root,postgres\n\n\
                      `schedcli token create NAME --role worker` prints the command with which a \
                      new server joins."
    )]
    Setup {
        /// Reads the worker's token from standard input.
        #[arg(long)]
        read_token: bool,
        // Only declares the flags: `set_up` stores their text.
        #[command(flatten)]
        _settings: WorkerSettings,
    },
    /// Prints the configuration from file, environment and flags, with documentation.
    #[command(after_help = "Example:\n  schedworker config --data-dir /var/lib/schedworker \
                            --join node1:7400")]
    Config {
        #[command(flatten)]
        source: SettingsArgs,
        /// Prints JSON instead of TOML.
        #[arg(long)]
        json: bool,
    },
}

fn main() -> ExitCode {
    daemon::main(NAME, Cli::command, || run(daemon::parse_arguments()))
}

/// Runs the subcommand, or the worker if there is none. An error has an exit code and a message.
fn run(cli: Cli) -> Result<ExitCode, (u8, String)> {
    let resolve =
        |source: SettingsArgs| source.resolve().map_err(|error| (EXIT_USAGE, error.to_string()));

    let outcome = match cli.command {
        None => run_worker(resolve(cli.source)?),
        Some(Command::Setup { read_token, .. }) => set_up(read_token),
        Some(Command::Config { source, json }) => print_config(&resolve(source)?, json),
    };
    outcome.map_err(|message| (EXIT_FAILED, message))
}

fn print_config(config: &WorkerConfig, as_json: bool) -> Result<ExitCode, String> {
    let text = if as_json { config.to_json() + "\n" } else { config.to_toml() };
    print(&text).map_err(|error| format!("standard output: {error}"))?;
    Ok(ExitCode::SUCCESS)
}

fn set_up(reads_token: bool) -> Result<ExitCode, String> {
    let matches = daemon::parse_matches(Cli::command());
    let flags = matches.subcommand().map_or(&matches, |(_, flags)| flags);

    let setup = service::set_up_worker(flags, reads_token);
    runtime()?.block_on(setup).map_err(|error| error.to_string())?;

    out!("The worker is running. `schedcli workers` shows it when it has connected.");
    Ok(ExitCode::SUCCESS)
}

/// Runs the worker until a signal stops it.
fn run_worker(config: WorkerConfig) -> Result<ExitCode, String> {
    let _log = init_logging(&config.log, config.log_format);

    runtime()?.block_on(async {
        let mut signals =
            Signals::install().map_err(|error| format!("signals cannot be received: {error}"))?;
        umask::keep_files_private();

        let worker = StandaloneWorker::start(config).map_err(|error| error.to_string())?;
        report_start(worker.config());

        // Announce readiness without a connection, so that the machine can boot while the cluster
        // is unreachable.
        daemon::announce_ready();

        // Wait for a stop signal, and meanwhile report the first connection to the leader.
        let mut status = worker.status();
        tokio::select! {
            _ = signals.wait_for_stop() => {}
            () = async {
                if status.wait_for(|status| status.engine.leader.is_some()).await.is_ok() {
                    out!("ready: connected to the leader");
                }
                // Never complete this branch, because only a signal may end the wait.
                std::future::pending().await
            } => {}
        }

        exit_on_next_signal(NAME, signals);
        worker.stop().await;
        Ok(ExitCode::SUCCESS)
    })
}

/// Logs the configuration and any unknown variables, and prints the start message.
fn report_start(config: &WorkerConfig) {
    tracing::info!(config = config.to_json(), "configuration");
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in config::unknown_variables(names) {
        tracing::warn!(name, "unknown environment variable, ignored");
    }

    out!("{NAME} {}, name {}", env!("CARGO_PKG_VERSION"), config.name);
    out!("  data     {}", config.data_dir.display());
    out!("  join     {}", config.join.join(","));
    out!("  slots    {}", config.slots);
}
