//! The worker's client for supervisor processes. A supervisor serves one run at a time: see
//! [`sched_supervisor`].
//!
//! This module starts supervisors, reuses idle supervisors, and forwards lease renewals and stop
//! requests. It uses a socket to talk to the supervisors that this process started. It uses attempt
//! files to reach the supervisors that were started before the worker restarted. Supervisors
//! enforce leases and time limits themselves, so both stay in force even while no worker is
//! running.

mod adopted;
mod cgroup;
mod program;
mod supervised;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cgroup::Cgroups;
pub use cgroup::ProcessContainment;
use parking_lot::Mutex;
pub use program::supervisor_program_path;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use sched_core::AttemptToken;
use sched_core::task::DeliveryGuarantee;
use sched_proto::action::Action;
pub use sched_supervisor::Lease;
use sched_supervisor::container::ContainerSpec;
use sched_supervisor::{
    AttemptFile, Files, ForkServer, ProcessSpec, RunCgroup, StopReason, SupervisorCommand,
    send_request, supervisor_program,
};
pub(super) use supervised::{ProcessEnd, ProcessOutcome, SupervisedProcess};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

use crate::results::format_token;
use crate::stop::{StopCause, StopSignal, StopUrgency};
use crate::wire::Assignment;

/// How long a stopping worker waits for short runs to finish, before it leaves the remaining runs
/// to their supervisors. The cluster then gets the short runs' results immediately, even if the
/// worker is never restarted.
const DETACH_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of concurrent process starts per core. The value 2 lets one start use the core
/// while another waits for the disk or the kernel.
const CONCURRENT_STARTS_PER_CORE: usize = 2;

/// Maximum number of idle supervisors that are kept for reuse. Each idle supervisor costs a process
/// and a file descriptor. A stream of short commands needs fewer supervisors than this.
const IDLE_MAX: usize = 32;

/// Timeout for sending a process description that does not fit into the socket's buffer.
const SPEC_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts supervisors. Clones share their state.
#[derive(Clone, Debug)]
pub struct SupervisorManager(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    program: PathBuf,
    dir: PathBuf,
    /// Time between asking a process to end and killing it.
    grace: Duration,
    cgroups: Option<Cgroups>,
    /// The lease of the worker's session.
    lease: watch::Sender<Option<Lease>>,
    shutdown: watch::Sender<ShutdownStage>,
    start_permits: Arc<Semaphore>,
    /// The process that forks new supervisors. It is started for the first command, and restarted
    /// if it has died.
    server: Mutex<Option<ForkServer>>,
    /// Supervisors that are waiting for another run. The one that has been idle longest comes
    /// first. Some may have exited.
    idle: Mutex<VecDeque<Supervisor>>,
}

/// The worker's connection to a supervisor. An idle supervisor exits when this value is dropped, or
/// by itself after a few seconds.
#[derive(Clone, Debug)]
struct Supervisor {
    socket: Arc<UnixStream>,
    /// The supervisor's process id, which it reports when it first starts a command.
    pid: Option<Pid>,
}

/// Permission to start one process, held until that process has started. The number of permits is
/// limited, because hundreds of simultaneous starts would slow each other down until all had missed
/// their start deadline.
type StartPermit = Option<OwnedSemaphorePermit>;

/// The stages of a worker shutdown that leaves commands and containers running.
#[derive(Clone, Copy, PartialEq, Debug)]
enum ShutdownStage {
    /// No such shutdown has begun.
    None,
    /// The worker waits for the runs that cannot continue without it, such as HTTP requests.
    /// Meanwhile, it still renews the leases of commands and containers.
    Announced,
    /// The worker will detach from its commands and containers at the given time, and leave them
    /// running.
    At(Instant),
}

/// The next thing that the worker must do with a running attempt.
pub(crate) enum NextAction {
    /// The attempt's supervisor gets this command.
    Order(SupervisorCommand),
    /// The attempt continues without this worker.
    Detach,
}

impl SupervisorManager {
    /// Creates a manager that runs `program` as the supervisor. `dir` is the worker's folder, which
    /// must exist and be an absolute path.
    ///
    /// # Errors
    /// Fails if the requested kind of cgroup cannot be used.
    pub fn new(
        program: PathBuf,
        dir: &Path,
        grace: Duration,
        containment: ProcessContainment,
    ) -> Result<Self, String> {
        let cgroups = Cgroups::create_for_worker(containment, dir)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);

        match &cgroups {
            Some(cgroups) => {
                tracing::info!(
                    cgroup = %cgroups.dir().display(),
                    "processes of runs are held by cgroups"
                )
            }
            None => tracing::info!("processes of runs are held by their supervisors alone"),
        }

        Ok(Self(Arc::new(Inner {
            program,
            dir: dir.to_owned(),
            grace,
            cgroups,
            lease: watch::Sender::new(None),
            shutdown: watch::Sender::new(ShutdownStage::None),
            start_permits: Arc::new(Semaphore::new(CONCURRENT_STARTS_PER_CORE * cores)),
            server: Mutex::default(),
            idle: Mutex::default(),
        })))
    }

    /// Waits for permission to start a process. Callers are served in order.
    pub(super) async fn acquire_start_permit(&self) -> StartPermit {
        // Cannot fail: the semaphore is never closed.
        self.0.start_permits.clone().acquire_owned().await.ok()
    }

    /// Whether another command would have to wait for its [permit](Self::acquire_start_permit).
    pub(super) fn is_saturated(&self) -> bool {
        self.0.start_permits.available_permits() == 0
    }

    /// Publishes a renewed lease to the supervisors of at-least-once runs. These runs are stopped
    /// if their lease expires.
    pub fn extend_lease(&self, lease: Lease) {
        self.0.lease.send_if_modified(|current| {
            let previous = current.replace(lease);
            previous != Some(lease)
        });
    }

    /// Returns a channel with the current lease and all later renewals.
    pub(super) fn watch_lease(&self) -> watch::Receiver<Option<Lease>> {
        self.0.lease.subscribe()
    }

    /// Returns how long a run has to exit after it is asked to stop, before it is killed.
    pub(super) fn grace(&self) -> Duration {
        self.0.grace
    }

    /// Returns the lease of an at-least-once attempt. Returns `None` for other attempts, and before
    /// the first contact with a leader.
    pub(super) fn attempt_lease(&self, assignment: &Assignment) -> Option<Lease> {
        let session_lease = (*self.0.lease.borrow())?;
        if assignment.delivery != DeliveryGuarantee::AtLeastOnce {
            return None;
        }
        Some(Lease { since: session_lease.since, length: assignment.lease })
    }

    /// Records that the worker is shutting down, and that its commands and containers will keep
    /// running without it.
    pub(super) fn announce_shutdown(&self) {
        self.0.shutdown.send_replace(ShutdownStage::Announced);
    }

    /// If the worker is stopping, sets the time at which the worker will detach from its commands
    /// and containers, leaving them running. Does nothing if `waits_for_others` reports that other
    /// kinds of runs are still in progress.
    pub(super) fn schedule_detach(&self, waits_for_others: impl FnOnce() -> bool) {
        let is_announced = *self.0.shutdown.borrow() == ShutdownStage::Announced;
        if is_announced && !waits_for_others() {
            let detach_at = Instant::now() + DETACH_DELAY;
            self.0.shutdown.send_replace(ShutdownStage::At(detach_at));
        }
    }

    /// Whether to leave an attempt running although `stop` asks it to end. Returns `true` if the
    /// stop request comes from a worker shutdown, and commands and containers are meant to survive
    /// that shutdown.
    pub(super) fn should_detach(&self, stop: &StopSignal) -> bool {
        stop.cause() == Some(StopCause::Leaving) && *self.0.shutdown.borrow() != ShutdownStage::None
    }

    /// Waits until a running attempt has to be terminated, killed or detached. `forwarded_urgency`
    /// is the urgency of the last stop request that was forwarded. Cancel-safe.
    pub(super) async fn next_action(
        &self,
        stop: &mut StopSignal,
        forwarded_urgency: &mut StopUrgency,
    ) -> NextAction {
        // An attempt that has been told to stop is never detached.
        let may_detach = *forwarded_urgency == StopUrgency::None;
        tokio::select! {
            biased;
            () = stop.wait_for_urgency_above(*forwarded_urgency) => {}
            () = self.wait_for_detach_time(), if may_detach => return NextAction::Detach,
        }
        if may_detach && self.should_detach(stop) {
            return NextAction::Detach;
        }

        *forwarded_urgency = stop.urgency();
        NextAction::Order(order_from_stop_request(*forwarded_urgency, stop.cause()))
    }

    /// Waits until [`schedule_detach`](Self::schedule_detach) has set a time, and that time has
    /// come.
    async fn wait_for_detach_time(&self) {
        let mut shutdown = self.0.shutdown.subscribe();
        loop {
            let stage = *shutdown.borrow_and_update();
            if let ShutdownStage::At(detach_at) = stage {
                sleep_until(detach_at).await;
                return;
            }

            // `changed` cannot fail, because the sender lives as long as `self`.
            let _ = shutdown.changed().await;
        }
    }

    /// Starts the supervisor of a container, and passes it the locked attempt file.
    pub(super) fn start_container_supervisor(
        &self,
        spec: &ContainerSpec,
        file: File,
    ) -> io::Result<()> {
        let mut command = Command::from(supervisor_program(&self.0.program, &self.0.dir));
        command.arg(serde_json::to_string(spec)?).stdin(file);

        // The child handle can be dropped, because the tokio runtime reaps the process.
        command.spawn()?;
        Ok(())
    }

    /// Kills the processes that an earlier worker process left in its cgroups. Spares the attempts
    /// in `adopted`. Must be called before any command is started, and before the attempts that
    /// were not adopted are reported as ended.
    pub(super) async fn clear_cgroups(&self, adopted: impl Iterator<Item = AttemptToken>) {
        let inner = self.0.clone();
        let adopted_names: Vec<String> = adopted.map(format_token).collect();
        let clear = move || {
            if let Some(cgroups) = &inner.cgroups {
                cgroups.clear_except(&adopted_names);
            }
        };

        // Ignore the error, because it occurs only while the tokio runtime shuts down.
        let _ = spawn_blocking(clear).await;
    }

    /// Returns the cgroup for a command. A command with `keep_processes` gets no cgroup, because
    /// every process in a run's cgroup is killed when the run ends.
    fn run_cgroup(&self, assignment: &Assignment) -> Option<RunCgroup> {
        let may_stay =
            matches!(&assignment.action, Action::Command(command) if command.keep_processes);
        if may_stay {
            return None;
        }

        let cgroups = self.0.cgroups.as_ref()?;
        Some(cgroups.run_cgroup(&format_token(assignment.token)))
    }

    /// Kills the processes in a run's cgroup. This is used when the run's supervisor can no longer
    /// kill them. The kill completes even if the caller drops this future.
    async fn kill_cgroup(&self, cgroup: Option<RunCgroup>) {
        if let Some(cgroup) = cgroup {
            let _ = spawn_blocking(move || cgroup.kill_all()).await;
        }
    }

    /// Starts a process under an idle supervisor, or under a newly forked supervisor. A retry of a
    /// lost request (`is_repeated`) always gets a new supervisor, because whatever broke one idle
    /// supervisor has often broken them all.
    ///
    /// # Errors
    /// Fails if the request cannot be sent. Later failures are
    /// [reported](SupervisedProcess::wait_for_exit) by the supervisor.
    pub(super) async fn start(
        &self,
        assignment: &Assignment,
        launch: ProcessLaunch,
        attempt: &AttemptFile,
        record: Vec<u8>,
        permit: StartPermit,
        is_repeated: bool,
    ) -> io::Result<SupervisedProcess> {
        let mut renewals = self.0.lease.subscribe();
        let session_lease = *renewals.borrow_and_update();
        // A supervisor starts nothing under a lease that was not renewed, and an offline attempt
        // has no session.
        let starts_by = if assignment.token.is_offline() {
            None
        } else {
            session_lease.map(Lease::start_deadline)
        };

        let cgroup = self.run_cgroup(assignment);
        let spec = ProcessSpec {
            time_limit: assignment.time_limit,
            grace: self.0.grace,
            starts_by,
            lease: self.attempt_lease(assignment),
            leaf: cgroup.clone(),
            record,
            secrets: assignment.secrets.values().map(<[u8]>::to_vec).collect(),
            ..launch.spec
        };
        let description = spec.encode()?;
        let files = Files {
            attempt: attempt.as_fd(),
            output: launch.output.as_fd(),
            input: launch.stdin.as_ref().map(AsFd::as_fd),
        };

        let (supervisor, sent_bytes) =
            self.0.send_start_request(&description, &files, is_repeated)?;
        if supervisor.pid.is_none() || sent_bytes < description.len() {
            self.resume_if_stopped(&supervisor);
        }

        // A write error is ignored: it means that the supervisor has ended without starting
        // anything, and the next read reports that.
        let write_rest = write_all(&supervisor.socket, &description[sent_bytes..]);
        let has_timed_out = timeout(SPEC_WRITE_TIMEOUT, write_rest).await.is_err();
        if has_timed_out {
            return Err(Errno::AGAIN.into());
        }

        let renewals = if spec.lease.is_some() { Some(renewals) } else { None };
        Ok(SupervisedProcess::new(self.clone(), supervisor, renewals, cgroup, permit))
    }

    /// Sends SIGCONT to a supervisor and the fork server, in case a signal has suspended them.
    /// Otherwise the worker would accept runs but never start them. Call this only while the
    /// supervisor's socket is open: afterwards its process id may be reused.
    fn resume_if_stopped(&self, supervisor: &Supervisor) {
        // Resume the fork server too, because it may not have forked the supervisor yet, or may
        // still hold the supervisor's end of the socket.
        let server = self.0.server.lock().as_ref().and_then(ForkServer::pid);
        for pid in [supervisor.pid, server].into_iter().flatten() {
            let _ = kill_process(pid, Signal::CONT);
        }
    }
}

impl Inner {
    fn add_idle_supervisor(&self, supervisor: Supervisor) {
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_MAX {
            idle.pop_front();
        }
        idle.push_back(supervisor);
    }

    /// Sends a start request to an idle supervisor. Forks a new supervisor if none is idle, or if
    /// the request `is_repeated`. Returns the supervisor, and how many bytes of `description` were
    /// sent.
    fn send_start_request(
        &self,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
        is_repeated: bool,
    ) -> io::Result<(Supervisor, usize)> {
        if !is_repeated && let Some(reused) = self.send_to_idle_supervisor(description, files) {
            return Ok(reused);
        }

        let (socket, sent_bytes) = self.fork_supervisor(description, files)?;
        let supervisor = Supervisor { socket: Arc::new(socket), pid: None };
        Ok((supervisor, sent_bytes))
    }

    /// Sends a start request with [`send_request`] to the most recently used idle supervisor. This
    /// choice lets surplus supervisors stay idle until they exit. Discards supervisors that have
    /// already exited.
    fn send_to_idle_supervisor(
        &self,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
    ) -> Option<(Supervisor, usize)> {
        loop {
            let supervisor = self.idle.lock().pop_back()?;
            if let Ok(sent_bytes) = send_request(&*supervisor.socket, description, files) {
                return Some((supervisor, sent_bytes));
            }
        }
    }

    /// Asks the fork server for a new supervisor: see [`ForkServer::supervise`]. If the server has
    /// died, starts a new server. Existing supervisors keep working without the old server.
    fn fork_supervisor(
        &self,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
    ) -> io::Result<(UnixStream, usize)> {
        let mut server = self.server.lock();
        if let Some(running) = &*server {
            match running.supervise(description, files, UnixStream::from_std) {
                Err(error) if is_connection_lost(&error) => {
                    tracing::warn!(
                        "the process that starts commands was killed; starting another one"
                    );
                }
                result => return result,
            }
        }

        let new_server = ForkServer::start(&self.program, &self.dir)?;
        server.insert(new_server).supervise(description, files, UnixStream::from_std)
    }
}

async fn write_all(socket: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        socket.writable().await?;
        match socket.try_write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether the error means that the fork server or the supervisor has exited, either before or
/// after the request was sent.
fn is_connection_lost(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// Everything that is needed to start a process.
pub(super) struct ProcessLaunch {
    /// Description of the process. [`SupervisorManager::start`] fills in the supervision fields,
    /// such as the lease and the time limit.
    pub(super) spec: ProcessSpec,
    /// Standard input. `None` means empty input.
    pub(super) stdin: Option<File>,
    /// One pipe for both standard output and standard error, which keeps their order.
    pub(super) output: PipeWriter,
}

/// Converts a stop request into a command for the supervisor.
fn order_from_stop_request(urgency: StopUrgency, cause: Option<StopCause>) -> SupervisorCommand {
    let reason = match cause {
        Some(StopCause::Leaving) => StopReason::Leaving,
        Some(StopCause::ContactLost) => StopReason::Contact,
        Some(StopCause::TimeLimit(_) | StopCause::NoProgress(_)) => StopReason::Limit,
        Some(StopCause::Cancelled) | None => StopReason::Cancelled,
    };

    match urgency {
        StopUrgency::Kill => SupervisorCommand::Kill(reason),
        _ => SupervisorCommand::Terminate(reason),
    }
}

/// Converts the stop reason that a supervisor reports into the worker's `StopCause`.
pub(crate) fn cause_from_stop_reason(reason: StopReason, assignment: &Assignment) -> StopCause {
    match reason {
        StopReason::Cancelled => StopCause::Cancelled,
        StopReason::Leaving => StopCause::Leaving,
        StopReason::Contact => StopCause::ContactLost,
        StopReason::Limit => StopCause::TimeLimit(assignment.time_limit.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use sched_core::workers::lease::stop_and_kill_timeouts;
    use sched_engine::{LeaderContact, LeaderContactPhase};

    use super::*;

    #[test]
    fn supervisor_and_engine_compute_same_lease_deadlines() {
        let lease = Lease { since: Duration::from_secs(100), length: Duration::from_secs(10) };
        let mut contact = LeaderContact::default();
        contact.on_welcome(lease.since, lease.length);
        for (at, phase) in [
            (lease.start_deadline(), LeaderContactPhase::NoStarts),
            (lease.terminate_at(), LeaderContactPhase::Late),
            (lease.kill_at(), LeaderContactPhase::VeryLate),
        ] {
            assert_eq!(contact.phase(at), phase);
            assert!(contact.phase(at - Duration::from_millis(1)) < phase);
        }

        for length in [10, 49, 51, 300, 86_400].map(Duration::from_secs) {
            let since = Duration::ZERO;
            let lease = Lease { since, length };
            assert_eq!((lease.terminate_at(), lease.kill_at()), stop_and_kill_timeouts(length));
        }
    }
}
