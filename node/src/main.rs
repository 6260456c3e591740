//! `schednode`: parses the command line, then starts and stops the node.
#![deny(unsafe_code)]
// The print macros are forbidden because they panic if writing fails. A daemon must survive a
// closed terminal and a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use rustix::fs::{FileType, Mode};
use sched_trust::ClusterKey;
use sched_worker::daemon::{self, EXIT_FAILED, EXIT_USAGE, exit_on_next_signal, init_logging};
use sched_worker::signals::{SIGHUP_NAME, SIGINT_NAME, Signals};
use sched_worker::{out, umask};
use schednode::config::{self, Config, ConfigError, Settings, setup};
use schednode::keys::KeyError;
use schednode::node::{Listeners, Node, StartError, inspect, open_files};
use schednode::restore::{RestoreSummary, restore};
use schednode::stateful_set;

/// The node and RocksDB allocate with jemalloc, because the system allocator takes an eighth of a
/// busy node's CPU time and uses more memory.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Settings of jemalloc, which the variable `MALLOC_CONF` overrides. By default, the memory that a
/// compaction or a snapshot has freed stays with its thread's arena until that thread allocates
/// again. With these settings, a background thread returns it to the system within seconds.
#[allow(
    unsafe_code,
    reason = "jemalloc reads this symbol as a pointer to a text that ends with a zero byte"
)]
#[unsafe(export_name = "malloc_conf")]
#[used]
static ALLOCATOR_SETTINGS: &[u8; 53] = b"narenas:2,background_thread:true,dirty_decay_ms:2000\0";

const NAME: &str = "schednode";

/// Exit code of a node that the cluster has removed or rejected. systemd is configured not to
/// restart the node after this code, because a restart with the same data folder is useless.
const EXIT_REMOVED: u8 = 78;
const REMOVED_ADVICE: &str =
    "this node was removed from the cluster; to add it again, empty its data folder and use --join";

/// Default data folder of `schednode dev`.
const DEV_FOLDER: &str = "sched-dev";
/// Default log filter of `schednode dev`. It lets few lines through, so that the usage hints do not
/// scroll off the screen.
const DEV_LOG_FILTER: &str = "warn,openraft=error,sched_storage::rocks=error";
/// Number of ports that `schednode dev` tries in its search for a free port.
const DEV_PORT_TRIES: u16 = 100;

/// The daemon of sched: a replicated task scheduler.
#[derive(Parser)]
#[command(name = NAME, version, about, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a node of a cluster.
    #[command(after_help = "Example, each on its own terminal or machine:\n  schednode run \
                            --data-dir D --initial-cluster \
                            127.0.0.1:7500,127.0.0.1:7501,127.0.0.1:7502 \\\n    --listen \
                            127.0.0.1:7400 --peer-listen 127.0.0.1:7500")]
    Run(SettingsArgs),
    /// Runs a single-node cluster for trying things out; needs no flags.
    #[command(after_help = "Example:\n  schednode dev\n\n\
                            Its data is in ./sched-dev unless --data-dir says otherwise; delete \
                            the folder to start afresh.")]
    Dev(SettingsArgs),
    /// Sets up this machine as a member of a new cluster: starts the node and worker services, and
    /// logs the root user in to the cluster.
    #[command(after_help = "Examples:\n  sudo schednode setup\n  sudo schednode setup --members \
                            a,b,c --allow-users root,postgres\n\n\
                            The second one prints the command for b and c.")]
    Setup(setup::SetupArgs),
    /// Prints the configuration from file, environment and flags, with documentation for each
    /// setting.
    #[command(after_help = "Example:\n  schednode config --data-dir /var/lib/sched > \
                            /etc/sched/node.toml")]
    Config {
        #[command(flatten)]
        source: SettingsArgs,
        /// Prints JSON instead of TOML.
        #[arg(long)]
        json: bool,
    },
    /// Prints a new cluster key, the shared secret that you need to set up a cluster on several
    /// machines.
    #[command(after_help = "Example, then copy the file to each machine and start the nodes with \
                            --cluster-key-file cluster.key:\n  schednode key > cluster.key\n\n\
                            Anyone who has the key is an admin. A cluster on one machine needs \
                            no key file.")]
    Key,
    /// Checks the data folder of a stopped node, and prints what is wrong.
    #[command(after_help = "Example:\n  schednode check --data-dir /var/lib/sched")]
    Check {
        /// The data folder.
        #[arg(long, env = "SCHED_DATA_DIR", value_name = "FOLDER")]
        data_dir: PathBuf,
    },
    /// Makes a new cluster from a backup, in an empty data folder. It starts with scheduling shut
    /// down, so that no task runs in both the old and the new cluster.
    #[command(after_help = "Example:\n  schedcli cluster backup sched.backup\n  schednode \
                            restore sched.backup --data-dir /var/lib/sched\n  schednode run \
                            --data-dir /var/lib/sched …\n  schedcli start")]
    Restore(RestoreArgs),
}

#[derive(clap::Args)]
struct RestoreArgs {
    /// The backup: a file, s3://BUCKET/FILE, or s3://BUCKET/FOLDER for the newest backup in that
    /// folder.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The data folder.
    #[arg(long, env = "SCHED_DATA_DIR", value_name = "FOLDER")]
    data_dir: PathBuf,
    /// File with the passphrase, if the cluster key in the backup is encrypted.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Revokes all tokens in the backup. Without this flag, tokens revoked since the backup was
    /// made become valid again.
    #[arg(long)]
    revoke_tokens: bool,
}

/// The flags that `-h` shows.
const COMMON_FLAGS: &[(&str, &str)] = &[
    ("data_dir", "Folder for all data of this node"),
    ("name", "Name of the node, unique in the cluster"),
    ("listen", "Listen address for clients and workers"),
    ("peer_listen", "Listen address for the other nodes"),
    ("initial_cluster", "Peer addresses of all members of a new cluster"),
    ("cluster_key_file", "File with the key from `schednode key`"),
    ("join", "Peer addresses of an existing cluster"),
    ("token", "Join token, from `schedcli token create`"),
    ("slots", "Maximum number of concurrent runs on this node"),
    ("file", "Settings file; see `schednode config`"),
];

#[derive(clap::Args)]
#[command(mut_args(daemon::short_help(COMMON_FLAGS)))]
struct SettingsArgs {
    /// Settings file in TOML format; see `schednode config`.
    #[arg(long = "config", env = "SCHED_CONFIG", value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

impl SettingsArgs {
    fn settings(self) -> Result<Settings, ConfigError> {
        match &self.file {
            Some(path) => Ok(self.settings.or(config::read_toml(path)?)),
            None => Ok(self.settings),
        }
    }
}

/// Exit code and error message.
struct Failure {
    code: u8,
    message: String,
}

impl Failure {
    fn new(code: u8, message: String) -> Self {
        Self { code, message }
    }
}

fn failed(error: impl ToString) -> Failure {
    Failure::new(EXIT_FAILED, error.to_string())
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::new(EXIT_USAGE, error.to_string())
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let code = match error {
            StartError::NoCluster { .. }
            | StartError::Keys(KeyError::Missing | KeyError::NoHome) => EXIT_USAGE,
            _ => EXIT_FAILED,
        };
        Self::new(code, error.to_string())
    }
}

/// The command that started the node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ServeMode {
    /// `schednode run`.
    Run,
    /// `schednode dev`.
    Dev,
}

/// Writes requested output to stdout, which is the last step of a command.
fn print(text: &str) -> Result<ExitCode, Failure> {
    daemon::print(text).map_err(|error| failed(format!("standard output: {error}")))?;
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
    daemon::main(NAME, Cli::command, || {
        let cli = daemon::parse_arguments::<Cli>();
        run(cli.command).map_err(|failure| (failure.code, failure.message))
    })
}

fn run(command: Command) -> Result<ExitCode, Failure> {
    match command {
        Command::Run(source) => {
            let config = Config::resolve(source.settings()?)?;
            serve(config, ServeMode::Run)
        }
        Command::Dev(source) => {
            let config = prepare_dev_cluster(source.settings()?)?;
            serve(config, ServeMode::Dev)
        }
        Command::Config { source, json } => {
            let mut config = resolve_for_display(source.settings()?)?;
            let is_dev = false;
            config.restrict_tasks(is_dev)?;

            let text =
                if json { config::to_json(&config) + "\n" } else { config::to_toml(&config) };
            print(&text)
        }
        Command::Setup(args) => {
            let text = setup::set_up(&args).map_err(failed)?;
            print(&text)
        }
        Command::Key => {
            let key = ClusterKey::generate().map_err(failed)?;
            keep_output_private();
            print(&key.to_pem())
        }
        Command::Check { data_dir } => check_data_folder(&data_dir),
        Command::Restore(args) => run_restore(&args),
    }
}

/// Resolves the settings for display only. `data_dir` has no default, so it is shown as empty if it
/// was not set.
fn resolve_for_display(mut settings: Settings) -> Result<Config, ConfigError> {
    let has_data_dir = settings.data_dir.as_ref().is_some_and(|dir| !dir.as_os_str().is_empty());
    if !has_data_dir {
        // `Config::resolve` insists on a folder, so give it a placeholder, and remove that below.
        settings.data_dir = Some(DEV_FOLDER.into());
    }

    let mut config = Config::resolve(settings)?;
    if !has_data_dir {
        config.data_dir = PathBuf::new();
    }
    Ok(config)
}

/// If stdout is redirected to a file, makes that file private to its owner, because nodes reject a
/// key file that other users can read.
fn keep_output_private() {
    let out = std::io::stdout();
    let kind = rustix::fs::fstat(&out).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if kind == Ok(FileType::RegularFile) {
        // Ignore a failure: the file may belong to another user, who must then restrict its
        // permissions.
        let _ = rustix::fs::fchmod(&out, Mode::RUSR | Mode::WUSR);
    }
}

fn check_data_folder(data_dir: &Path) -> Result<ExitCode, Failure> {
    if !data_dir.join("IDENTITY").exists() {
        let message =
            format!("{} is not a data folder: it has no IDENTITY file", data_dir.display());
        return Err(Failure::new(EXIT_USAGE, message));
    }

    let report = inspect::inspect_data_folder(data_dir).map_err(failed)?;
    let success = print(&report.text)?;
    Ok(if report.sound { success } else { ExitCode::from(EXIT_FAILED) })
}

/// Restores a backup into the data folder, and prints the result.
fn run_restore(args: &RestoreArgs) -> Result<ExitCode, Failure> {
    umask::keep_files_private();

    let passphrase = args.passphrase_file.as_deref().map(read_passphrase_file).transpose()?;
    let passphrase = passphrase.as_deref().map(<[u8]>::trim_ascii_end);

    let restoring = restore(&args.file, &args.data_dir, passphrase, args.revoke_tokens);
    let restored = daemon::runtime().map_err(failed)?.block_on(restoring).map_err(failed)?;

    print(&describe_restore(&restored, &args.data_dir))
}

fn read_passphrase_file(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path)
        .map_err(|error| Failure::new(EXIT_USAGE, format!("{}: {error}", path.display())))
}

/// Describes a restored cluster, and what the operator must do next.
fn describe_restore(restored: &RestoreSummary, data_dir: &Path) -> String {
    let folder = data_dir.display();
    let key_flag = if restored.has_key { "" } else { " --cluster-key-file FILE" };
    let mut text = format!(
        "restored {} tasks as of {}, node {}; the scheduler is shut down\n\
         next: schednode run --data-dir {folder}{key_flag} …\n      schedcli start   (once the \
         old cluster is stopped)\n",
        restored.tasks, restored.at, restored.node
    );

    if restored.lost > 0 {
        text += &format!(
            "{} runs are lost, their outcome is unknown: `schedcli runs --state lost`, then \
             `schedcli resolve`\n",
            restored.lost
        );
    }
    if !restored.valid_tokens.is_empty() {
        text += &format!(
            "these tokens are valid, also if they were revoked after the backup; use `schedcli \
             token revoke ID`, or restore with --revoke-tokens:\n  {}\n",
            restored.valid_tokens.join("\n  ")
        );
    }
    if !restored.has_key {
        text += "the backup has no cluster key: use the old one, or a new one from `schednode \
                 key`, and set the secrets again\n";
    }
    text
}

/// Fills in the missing settings for a single-node cluster. By default, the node uses `DEV_FOLDER`
/// for its data and listens on the first free ports.
fn prepare_dev_cluster(mut settings: Settings) -> Result<Config, ConfigError> {
    let folder = settings.data_dir.get_or_insert_with(|| PathBuf::from(DEV_FOLDER));
    if let Ok(absolute) = std::path::absolute(&*folder) {
        *folder = absolute;
    }

    settings.listen.get_or_insert_with(|| free_address(7400));
    settings.peer_listen.get_or_insert_with(|| free_address(7500));
    settings.common.log.get_or_insert_with(|| DEV_LOG_FILTER.to_owned());

    settings.initial_cluster = None;
    settings.join = None;
    Config::resolve(settings)
}

/// Returns a loopback address with the lowest free port, starting at `first`. The port is not
/// reserved: if another process takes it before the node binds it, the node reports an error.
fn free_address(first: u16) -> String {
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let port = (first..first + DEV_PORT_TRIES).find(is_free).unwrap_or(first);
    SocketAddr::from((Ipv4Addr::LOCALHOST, port)).to_string()
}

/// Binds the ports, sets up logging and the runtime, and runs the node until it stops.
fn serve(mut config: Config, mode: ServeMode) -> Result<ExitCode, Failure> {
    let is_dev = mode == ServeMode::Dev;
    config.restrict_tasks(is_dev)?;

    let listeners = Listeners::bind(&mut config)?;
    if is_dev {
        // The node is the only member. Its address is final only now that the port is bound.
        config.initial_cluster = vec![config.peer_advertise.clone()];
    }

    let _log = init_logging(&config.log, config.log_format);
    let runtime = daemon::runtime().map_err(failed)?;
    runtime.block_on(run_node(config, listeners, is_dev))
}

/// Starts the node, and stops it when a signal arrives or the cluster removes or refuses it. A node
/// whose history has forked restarts.
///
/// The reason for stopping decides what happens to the runs of the node's worker:
///
/// - After Ctrl-C in `schednode dev`, they are terminated.
/// - After SIGHUP or a removal, the node waits for them to end.
/// - Otherwise, [`Node::stop`] leaves them running where possible.
async fn run_node(config: Config, listeners: Listeners, is_dev: bool) -> Result<ExitCode, Failure> {
    let mut signals = Signals::install()
        .map_err(|error| failed(format!("signals cannot be received: {error}")))?;
    umask::keep_files_private();
    open_files::raise_limit();
    log_configuration(&config);

    let node = tokio::select! {
        started = Node::start(config, listeners) => started?,
        // Handle stop signals during startup too, because the node may have to wait for the
        // cluster key.
        _ = signals.wait_for_stop() => return Ok(ExitCode::SUCCESS),
    };
    print_banner(&node, is_dev);
    daemon::announce_ready();

    // Serve until there is a reason to stop.
    let mut should_end_runs = false;
    let mut should_restart = false;
    let outcome = tokio::select! {
        signal = signals.wait_for_stop() => {
            should_end_runs = is_dev && signal == SIGINT_NAME;
            if signal == SIGHUP_NAME {
                // Let the current runs finish. SIGHUP means that the terminal was closed, so no
                // user is waiting for the node to exit.
                tokio::select! {
                    () = node.drain_worker() => {}
                    _ = signals.wait_for_stop() => {}
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        () = node.wait_until_removed() => {
            Err(Failure::new(EXIT_REMOVED, REMOVED_ADVICE.to_owned()))
        }
        reason = node.wait_until_refused() => Err(Failure::new(EXIT_REMOVED, reason)),
        () = node.wait_until_forked() => {
            should_restart = true;
            Ok(ExitCode::SUCCESS)
        }
        // This branch never completes. It only prints a message while the others wait.
        () = announce_when_ready(&node, is_dev) => Ok(ExitCode::SUCCESS),
    };

    if should_restart {
        node.stop().await;
        return Err(restart());
    }

    exit_on_next_signal(NAME, signals);
    if should_end_runs {
        let count = node.end_runs().await;
        if count > 0 {
            daemon::print_error(
                NAME,
                format_args!("runs that were ended: {count}; the lines above name them"),
            );
        }
    }
    stop_node(node, outcome).await
}

/// Replaces this process with a new one that has the same arguments. The process id stays, so it
/// needs no service manager. Returns only if that fails.
fn restart() -> Failure {
    // An upgrade may have replaced the running program's file. Its name then finds the new one.
    let mut arguments = std::env::args_os();
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let name = arguments.next().unwrap_or_else(|| NAME.into());

    let mut command = std::process::Command::new(program.unwrap_or_else(|| name.clone().into()));
    let error = command.arg0(name).args(arguments).exec();
    failed(format!("this node must rebuild itself, but could not restart: {error}; start it again"))
}

/// Logs the configuration, and warns of environment variables that look like misspelled settings.
fn log_configuration(config: &Config) {
    tracing::info!(config = config::to_json(config), "configuration");

    let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in config::unknown_variables(variables) {
        tracing::warn!(name, "unknown environment variable, ignored");
    }
}

/// Stops the node and returns `outcome`. A removed node in a StatefulSet instead discards its data
/// and succeeds, so that its pod can join as a new node.
async fn stop_node(node: Node, outcome: Result<ExitCode, Failure>) -> Result<ExitCode, Failure> {
    node.leave_if_scaled_down().await;

    let is_removed_pod = node.is_removed() && !node.config().stateful_set.is_empty();
    if !is_removed_pod {
        node.stop().await;
        return outcome;
    }

    let folder = node.config().data_dir.clone();
    node.stop().await;
    stateful_set::discard_data_dir(&folder)
        .map_err(|error| failed(format!("{}: {error}", folder.display())))?;
    tracing::info!("this node was removed, and its data discarded; its pod can join as a new node");
    Ok(ExitCode::SUCCESS)
}

/// Prints the node's identity, data folder and addresses, and the next command to try.
fn print_banner(node: &Node, is_dev: bool) {
    let config = node.config();
    let client_suffix = format_advertised_suffix(&config.listen, &config.advertise);
    let peer_suffix = format_advertised_suffix(&config.peer_listen, &config.peer_advertise);

    out!("schednode {}, node {}, name {}", env!("CARGO_PKG_VERSION"), node.id(), config.name);
    out!("  data     {}", config.data_dir.display());
    out!("  clients  {}{client_suffix}", config.listen);
    out!("  peers    {}{peer_suffix}", config.peer_listen);
    out!("  worker   {}", describe_worker(node));
    out!("  zones    {}", node.zone_data_version());
    out!("  cluster  {}", node.fingerprint());

    if !is_dev {
        let credentials = credentials_env_prefix(config);
        out!("next: {credentials}schedcli --endpoint {} status", config.advertise);
    }
}

/// Describes the node's built-in worker for the banner.
fn describe_worker(node: &Node) -> String {
    let config = node.config();
    if let Some(fault) = node.worker_fault() {
        format!("none: {fault}")
    } else if config.slots == 0 {
        "none".to_owned()
    } else if !config.runs_tasks() {
        "only for backups; tasks need a schedworker".to_owned()
    } else {
        format!("{} slots", config.slots)
    }
}

/// Returns an environment variable assignment that tells `schedcli` where the cluster key is. The
/// string is empty for a local cluster without a configured key file, because `schedcli` then finds
/// the user's key by itself.
fn credentials_env_prefix(config: &Config) -> String {
    if config.is_local() && config.cluster_key_file.as_os_str().is_empty() {
        String::new()
    } else {
        format!("SCHED_DATA_DIR={} ", config.data_dir.display())
    }
}

fn format_advertised_suffix(bound: &SocketAddr, name: &str) -> String {
    if bound.to_string() == name { String::new() } else { format!(", known as {name}") }
}

/// Prints a message when the node is ready, then waits forever.
async fn announce_when_ready(node: &Node, is_dev: bool) {
    node.wait_until_ready().await;
    if is_dev {
        print_dev_hints(node.config());
    } else {
        out!("ready: a leader is known");
    }
    std::future::pending().await
}

/// Prints the first commands to try with `schednode dev`.
fn print_dev_hints(config: &Config) {
    let endpoint = &config.advertise;
    let endpoint_flag = if endpoint == "127.0.0.1:7400" {
        String::new()
    } else {
        format!(" --endpoint {endpoint}")
    };

    out!("\nready. Try, in another terminal:\n");
    out!("  schedcli{endpoint_flag} enqueue --name clock --every 10s -- date");
    out!("  schedcli{endpoint_flag} list");
    out!("  schedcli{endpoint_flag} logs clock");
    out!("  schedcli{endpoint_flag} ui    # opens the dashboard\n");
    out!("Ctrl-C stops the node and its runs; its data stays in {}.", config.data_dir.display());
}
