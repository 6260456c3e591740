//! The worker. It receives attempts from the leader, carries them out, and reports how they ended.
//! An attempt may start a process, make a request or send a mail.
//!
//! ```text
//! leader <-> driver (sched-client) <-> engine (sched-engine): the protocol, and every decision
//!               |
//!              host -> journal: records, on disk before anything follows from them
//!                   -> attempts (one task each) -> executors -> supervisors -> processes
//! ```
//!
//! [`Worker`] runs inside a node, or in the program `schedworker`, which is built from
//! [`standalone`] and [`config`].
//!
//! The worker runs only on Linux, because its supervisors rely on subreapers, pidfds and `/proc`.
#![forbid(unsafe_code)]
// Forbid `println!` and `eprintln!`, because they panic if the write fails. A daemon must keep
// running when its terminal is closed or the disk is full.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod attempt;
pub mod config;
pub mod daemon;
mod detached;
pub mod executors;
mod host;
pub mod journal;
mod local;
mod machine;
mod offload;
mod orphans;
pub mod output;
mod results;
pub mod service;
pub mod signals;
pub mod standalone;
pub mod supervisor_client;
mod survival;
pub mod traces;
pub mod umask;
mod users;

use sched_client::worker::stop;
pub use sched_client::worker::{WorkerClock, WorkerCredentials};
use sched_core::workers::session::ANY_QUEUE;
use sched_proto::convert::worker as wire;

use crate::config::OwnerRules;
use crate::users::{CommandPaths, CommandUsers, WorkFolders};

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use attempt::AttemptRunner;
use detached::AttemptFileStore;
use executors::{
    BaseEnvironment, CommandExecutor, ContainerExecutor, Executor, Executors, HttpExecutor,
    KubernetesExecutor, MachineExecutor, MailExecutor, MailOptions, StepServer,
};
use host::{ClusterId, LocalAttemptHost};
use journal::{Journal, JournalError, JournalOptions};
use output::{OutputLimits, OutputStore};
use sched_client::worker::driver::run_worker_loop;
use sched_client::worker::link::{Dialer, GrpcDialer};
use sched_core::run::queue::NODE_QUEUE;
use sched_core::task::DeliveryGuarantee;
use sched_core::{AttemptToken, NodeId};
use sched_cron::attempts::boot_id;
use sched_engine::{Engine, Identity, Record, RecoveredState, Status};
use supervisor_client::{ProcessContainment, SupervisorManager};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use traces::Tracer;

/// Default time between asking an attempt to end and killing it.
const GRACE_DEFAULT: Duration = Duration::from_secs(5);

/// Options of a worker.
pub struct WorkerOptions {
    /// Name, unique in the cluster.
    pub name: String,
    /// Maximum number of concurrent attempts, from 1 to [`sched_core::limits::WORKER_SLOTS_MAX`].
    pub slots: u32,
    /// Labels by which tasks can select this worker.
    pub labels: BTreeMap<String, String>,
    /// See [`config::WorkerSettings::dedicated`].
    pub dedicated: bool,
    /// See [`config::WorkerSettings::temporary`].
    pub temporary: bool,
    /// The files of the machine, if this is [its own worker](config::WorkerSettings::machine).
    pub machine: Option<sched_cron::Paths>,
    /// The node inside which this worker runs. It is `None` for a stand-alone worker.
    pub node: Option<NodeId>,
    /// The worker's folder. It holds the journal, the working files of runs (`work`) and their
    /// output (`output`).
    pub dir: PathBuf,
    /// Client addresses (`host:port`) of the nodes to connect to. If the leader is known, the list
    /// holds the leader's address. If not, the list holds the addresses of nodes that may know the
    /// leader.
    pub nodes: watch::Receiver<Vec<String>>,
    /// Source of the wall clock time and the time since boot.
    pub clock: WorkerClock,
    /// Path of the supervisor program: see [`supervisor_client::supervisor_program_path`].
    pub supervisor: PathBuf,
    /// The mechanism, such as a cgroup, with which supervisors keep a run's processes from
    /// escaping.
    pub containment: ProcessContainment,
    /// Settings for sending mail.
    pub mail: MailOptions,
    /// Settings that restrict what tasks may do.
    pub tasks: TaskOptions,
    /// Records a trace span for each attempt.
    pub tracer: Tracer,
    /// Runs the cluster's internal tasks, such as backups. Only the worker inside a node has this
    /// executor.
    pub node_tasks: Option<Arc<dyn Executor>>,
}

/// Settings that control how a worker restricts and isolates tasks.
#[derive(Clone, Debug, Default)]
pub struct TaskOptions {
    /// The restrictions that the worker's owner has set for tasks.
    pub rules: OwnerRules,
    /// The daemon's data folder, which contains the worker's folder.
    pub data_dir: PathBuf,
    /// Whether the cluster runs only on this machine, and belongs to the same user as this process.
    pub is_local: bool,
}

/// Why a worker could not be started.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The worker's folder cannot be created.
    #[error(
        "the worker's folder {dir} cannot be made: {source}; check its owner and the disk",
        dir = dir.display()
    )]
    Dir {
        /// The folder.
        dir: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The worker's journal cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The configured process containment, such as a cgroup, is not available.
    #[error("{0}")]
    NotHeld(String),
}

/// The state of a worker, for status pages and metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkerStatus {
    /// Status of the worker's protocol engine.
    pub engine: Status,
    /// Number of attempts started so far.
    pub started: u64,
    /// The reason why the journal can no longer be written. While this is set, the worker takes no
    /// new attempts.
    pub journal_failure: Option<String>,
    /// Whether the worker has ended.
    pub gone: bool,
}

/// A worker inside this process.
pub struct Worker;

impl Worker {
    /// Starts a worker that authenticates to the nodes with `credentials`. Must be called within a
    /// tokio runtime. The worker connects as soon as it knows a node's address, and retries for
    /// ever.
    ///
    /// # Errors
    /// Fails if the folder or the journal cannot be used.
    pub fn start(
        options: WorkerOptions,
        credentials: impl Into<WorkerCredentials>,
    ) -> Result<WorkerHandle, WorkerError> {
        let dialer = GrpcDialer::new(credentials);
        start(options, Arc::new(dialer.clone()), Some(dialer), JournalOptions::default())
    }
}

/// Opens the worker's folder, builds the executors, the engine and the host, and runs them in a
/// tokio task. Commands can use steps only if there is a `step_dialer`.
fn start(
    options: WorkerOptions,
    dialer: Arc<dyn Dialer>,
    step_dialer: Option<GrpcDialer>,
    journal_options: JournalOptions,
) -> Result<WorkerHandle, WorkerError> {
    // Make the path absolute, because supervisors run in a different working directory.
    let dir = std::path::absolute(&options.dir).unwrap_or(options.dir);
    let dir_error = |source| WorkerError::Dir { dir: dir.clone(), source };
    let clock = options.clock;

    let is_root = rustix::process::geteuid().is_root();
    let is_own_cluster = options.tasks.is_local && !is_root;
    let rules = options.tasks.rules.with_cluster_defaults(is_own_cluster);
    let runs_commands = rules.allow_actions.allows("command");
    let queues = served_queues(&rules, options.node_tasks.is_some());

    // Open the journal before the other files, because its lock detects another process in this
    // folder.
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(dir_error)?;
    let (journal, mut recovered) = Journal::open(&dir, journal_options, clock.wall_clock_time())?;

    let switches_users = is_root && runs_commands;
    let (paths, folders) =
        create_command_folders(&dir, &options.tasks.data_dir, switches_users).map_err(dir_error)?;
    let attempt_files = Arc::new(AttemptFileStore::open(&dir, &paths.files).map_err(dir_error)?);
    let (adopted, forgotten) = find_detached_attempts(&attempt_files, &mut recovered);

    let output_dir = dir.join("output");
    let output = OutputStore::open(output_dir.clone(), OutputLimits::default(), clock.clone())
        .map_err(|source| WorkerError::Dir { dir: output_dir, source })?;

    // Prepare the users and the supervisors for commands.
    if runs_commands && !is_root && !options.tasks.is_local {
        tracing::warn!(
            "commands run as the worker's user, and can read its token; a worker that runs as \
             root separates them"
        );
    }
    let users = CommandUsers::new(folders, rules.allow_users.clone(), is_root);
    let supervisors =
        SupervisorManager::new(options.supervisor, &dir, GRACE_DEFAULT, options.containment)
            .map_err(WorkerError::NotHeld)?;

    // The executors learn the cluster's id from the host.
    let (for_executors, known_cluster) = watch::channel(String::new());
    let cluster_id = ClusterId { read: options.mail.cluster.clone(), for_executors };
    let mut executors = Executors {
        command: CommandExecutor::new(
            BaseEnvironment::from_environment(paths.programs.as_deref()),
            users,
            supervisors.clone(),
            attempt_files.clone(),
            clock.clone(),
        ),
        http: HttpExecutor::new(clock.clone(), known_cluster.clone()),
        mail: MailExecutor::new(options.mail, clock.clone()),
        container: ContainerExecutor {
            engine: rules.containers.clone().unwrap_or_default(),
            attempt_files: attempt_files.clone(),
            supervisors: supervisors.clone(),
            cluster: known_cluster.clone(),
            clock: clock.clone(),
        },
        kubernetes: KubernetesExecutor::new(rules.clone(), known_cluster),
        machine: options.machine.map(|paths| {
            MachineExecutor::new(paths, supervisors.clone(), attempt_files.clone(), clock.clone())
        }),
        node_tasks: options.node_tasks,
    };

    let mut background = orphans::start_reaper();
    if runs_commands && let Some(step_dialer) = step_dialer {
        match StepServer::start(
            &dir,
            &paths.files,
            step_dialer,
            attempt_files.clone(),
            &mut background,
        ) {
            Ok(server) => executors.command.steps = Some(server),
            // Start even without steps, because another command may be the one that frees a full
            // disk.
            Err(error) => tracing::warn!(%error, "commands cannot use steps"),
        }
    }

    // The engine resumes from the state that the journal has recorded.
    let identity = Identity {
        name: options.name,
        node: options.node,
        slots: options.slots,
        labels: options.labels,
        queues,
        prefetch: 0,
        pause_factor: rand::random_range(0.5..1.0),
        dedicated: options.dedicated,
        temporary: options.temporary,
        boot_id: executors.machine.as_ref().map(|_| boot_id()).unwrap_or_default(),
    };
    let mut engine =
        Engine::new(identity, journal.state().clone(), recovered, clock.time_since_boot());
    if !rules.online_only {
        engine.enable_offline_starts(local::load(&dir, journal.state().id));
    }

    // The host carries out the engine's commands, and has two channels to the worker's handle.
    let runner = AttemptRunner {
        executors,
        output,
        clock: clock.clone(),
        grace: GRACE_DEFAULT,
        rules,
        attempt_files,
        tracer: options.tracer,
    };
    let (leave, leave_receiver) = mpsc::channel(4);
    let (status_sender, status) = watch::channel(WorkerStatus::default());
    let mut host = LocalAttemptHost::new(
        journal,
        runner,
        supervisors.clone(),
        cluster_id,
        options.nodes,
        leave_receiver,
        status_sender,
    );
    host.keep_local_tasks(dir, &engine);

    let manager = supervisors.clone();
    let task = tokio::spawn(async move {
        // Kill leftover processes first, so that they are really gone when the worker reports their
        // attempts as ended.
        manager.clear_cgroups(adopted.iter().map(|record| record.assignment.token)).await;
        host.adopt_attempts(adopted);
        for token in forgotten {
            host.clean_up_attempt(token);
        }

        run_worker_loop(engine, &clock, &*dialer, &mut host).await;
        host.shut_down().await;
    });

    Ok(WorkerHandle { leave, status, task, supervisors, _background: background })
}

/// Returns the queues that the worker announces to the leader. An empty set stands for the runs
/// that belong to no queue.
fn served_queues(rules: &OwnerRules, runs_node_tasks: bool) -> BTreeSet<String> {
    let mut queues = rules.queues();
    if runs_node_tasks {
        queues.insert(NODE_QUEUE.to_owned());
    } else if queues.iter().eq([ANY_QUEUE]) {
        queues.clear();
    }
    queues
}

/// Chooses where commands keep their files, and creates the work folders there. If commands run as
/// other users, these users must be able to reach the folders.
fn create_command_folders(
    worker_dir: &Path,
    data_dir: &Path,
    switches_users: bool,
) -> io::Result<(CommandPaths, WorkFolders)> {
    let mut paths = CommandPaths::for_own_user(worker_dir);
    if switches_users {
        paths = bring_within_reach(paths, data_dir);
    }

    let folders = WorkFolders::create(&paths.files)?;
    if switches_users {
        folders.allow_passage()?;
    }
    Ok((paths, folders))
}

/// Returns paths that commands of all users can reach, or the given paths if there are none. The
/// worker starts all the same, because many commands need none of these paths.
fn bring_within_reach(own_paths: CommandPaths, data_dir: &Path) -> CommandPaths {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| own_paths.files.clone());
    match own_paths.for_all_users(&data_dir) {
        Ok(paths) => {
            if paths.files != own_paths.files {
                tracing::info!(
                    folder = %paths.files.display(),
                    "commands keep their files outside the data folder"
                );
            }
            paths
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "commands may lack $HOME, $SCHED_RESULT, $SCHED_INPUTS and steps; \
                 put the programs and the data folder where all users can reach them"
            );
            own_paths
        }
    }
}

/// Returns the attempts to adopt after a restart, and adds them to `recovered`. Also returns the
/// tokens of finished attempts whose files still have to be removed.
fn find_detached_attempts(
    attempt_files: &AttemptFileStore,
    recovered: &mut RecoveredState,
) -> (Vec<detached::AttemptRecord>, Vec<AttemptToken>) {
    let mut adopted = Vec::new();
    let mut forgotten = Vec::new();

    for token in attempt_files.attempt_tokens() {
        match recovered.open.iter().find(|record| is_start_or_end_of(record, token)) {
            Some(Record::Started { .. }) => {
                let Some(record) = attempt_files.adoptable_record(token) else { continue };

                let has_lease = record.assignment.delivery == DeliveryGuarantee::AtLeastOnce;
                let lease = has_lease.then_some(record.assignment.lease);
                recovered.followed.insert(token, lease);
                adopted.push(record);
            }
            // The attempt has ended. Its files are removed once the leader has recorded its end.
            Some(_) => {}
            None => forgotten.push(token),
        }
    }

    (adopted, forgotten)
}

fn is_start_or_end_of(record: &Record, attempt: AttemptToken) -> bool {
    match record {
        Record::Started { token, .. } | Record::Ended { token, .. } => *token == attempt,
        _ => false,
    }
}

/// Handle to a running worker. Dropping the handle aborts the worker, as if it had crashed.
#[derive(Debug)]
pub struct WorkerHandle {
    leave: mpsc::Sender<Duration>,
    status: watch::Receiver<WorkerStatus>,
    task: JoinHandle<()>,
    supervisors: SupervisorManager,
    _background: JoinSet<()>,
}

impl WorkerHandle {
    /// Returns a channel with the worker's current status and all later updates.
    pub fn status(&self) -> watch::Receiver<WorkerStatus> {
        self.status.clone()
    }

    /// Begins to [`drain`](Self::drain) without waiting for the end.
    pub fn begin_drain(&self, timeout: Duration) {
        // Ignore the error if the channel is full, because a drain has then been requested already.
        let _ = self.leave.try_send(timeout);
    }

    /// Shuts the worker down gracefully. The worker takes no new runs. Current runs get `timeout`
    /// to finish, and are then asked to terminate. The worker reports their results, and tells the
    /// leader that it is leaving. Returns when the worker has ended, at most a few seconds after
    /// the timeout plus the grace period.
    ///
    /// May be called again to shorten the timeout.
    pub async fn drain(&self, timeout: Duration) {
        // Ignore the error, because it only means that the worker has already ended.
        let _ = self.leave.send(timeout).await;
        let _ = self.status.clone().wait_for(|status| status.gone).await;
    }

    /// Stops the worker because its daemon is stopping. Commands and containers keep running, and
    /// the next worker process that uses this folder adopts them. Other runs are
    /// [drained](Self::drain). If no run can outlive the daemon, for example because the machine
    /// shuts down, all runs are drained.
    pub async fn stop(&self, timeout: Duration) {
        // Stop taking new runs. Let the current runs continue while we find out whether they can
        // outlive the daemon.
        self.begin_drain(Duration::MAX);

        match survival::reason_runs_cannot_survive().await {
            Some(reason) => {
                tracing::info!(reason, patience = ?timeout, "runs cannot survive; waiting for them")
            }
            None => self.supervisors.announce_shutdown(),
        }

        self.drain(timeout).await;
    }

    /// Ends the worker and its runs: [`drain`](Self::drain) with a timeout of zero.
    pub async fn shutdown(&self) {
        self.drain(Duration::ZERO).await;
    }
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}
