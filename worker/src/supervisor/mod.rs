//! The worker's side of supervisors, each of which serves one run at a time: see [`sched_supervisor`] for what they do.

mod cgroup;
mod idle;
mod program;
mod supervised;

pub use cgroup::Containment;
pub use program::program;
pub use sched_supervisor::Lease;
pub(super) use supervised::{End, Ended, Overruled, Supervised};

use super::wire::Job;
use cgroup::Cgroups;
use idle::{Idle, Supervisor};
use rustix::io::Errno;
use rustix::process::{Signal, kill_process};
use sched_supervisor::birth::{Credentials, Limits};
use sched_supervisor::container::ContainerSpec;
use sched_supervisor::{Confinement, Files, ForkServer, PROGRAM, Ruleset, SUPERVISOR_ARG, Spec, View, request};
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// In the worker's folder.
const LOCK_FILE: &str = "supervisors.lock";
/// Between two looks whether the supervisors of a former life have ended.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
/// Processes that are being started at once, for each processor: one waits for the disk or the kernel while another is worked on.
const BIRTHS_PER_CORE: usize = 2;
/// They end within seconds; when not, the log says so this often.
const STILL_THERE: Duration = Duration::from_secs(10);
/// For a supervisor to read a description that is longer than the buffer of its socket.
const READING: Duration = Duration::from_secs(10);

/// Why the processes of runs cannot be held as the settings say.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotHeld(String);

/// Starts supervisors. Clones are the same.
#[derive(Clone, Debug)]
pub struct Supervision(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    program: PathBuf,
    dir: PathBuf,
    /// Between asking a process to end and killing it.
    grace: Duration,
    cgroups: Option<Cgroups>,
    lease: watch::Sender<Option<Lease>>,
    births: Arc<Semaphore>,
    /// Started with the first process, and again when it has died.
    server: Mutex<Option<ForkServer>>,
    idle: Mutex<Idle>,
}

/// Leave to start one process, until it has started. Without it hundreds of due commands would share the processors for so long
/// that none is there before its lease is too old for a start.
#[derive(Debug)]
pub(super) struct Leave {
    _permit: Option<OwnedSemaphorePermit>,
}

impl Supervision {
    /// Uses `program` for supervisors, and keeps what they need in the worker's folder, an absolute path that exists.
    ///
    /// # Errors
    /// The cgroups that are asked for cannot be used.
    pub fn new(program: PathBuf, dir: &Path, grace: Duration, containment: Containment) -> Result<Self, NotHeld> {
        let cgroups = Cgroups::find(containment, dir).map_err(NotHeld)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        match &cgroups {
            Some(cgroups) => tracing::info!(cgroup = %cgroups.dir().display(), "processes of runs are held by cgroups"),
            None => tracing::info!("processes of runs are held by their supervisors alone"),
        }
        Ok(Self(Arc::new(Inner {
            program,
            dir: dir.to_owned(),
            grace,
            cgroups,
            lease: watch::Sender::new(None),
            births: Arc::new(Semaphore::new(BIRTHS_PER_CORE * cores)),
            server: Mutex::default(),
            idle: Mutex::default(),
        })))
    }

    /// Waits until few others are being started. Who waited the longest is next.
    pub(super) async fn leave(&self) -> Leave {
        Leave {
            // It is never closed.
            _permit: self.0.births.clone().acquire_owned().await.ok(),
        }
    }

    /// Tells every supervisor of runs that need contact that there is a newer lease.
    pub fn extend(&self, lease: Lease) {
        self.0.lease.send_if_modified(|known| {
            let newer = known.is_none_or(|known| known != lease);
            *known = Some(lease);
            newer
        });
    }

    /// Returns the lease, now and from now on.
    pub(super) fn leases(&self) -> watch::Receiver<Option<Lease>> {
        self.0.lease.subscribe()
    }

    /// Returns the time between asking a run to end and killing it.
    pub(super) fn grace(&self) -> Duration {
        self.0.grace
    }

    /// Starts the supervisor of a container, with its socket. It survives this process. `dir` has the records of attempts.
    pub(super) fn start_container(&self, spec: &ContainerSpec, dir: &Path, socket: UnixDatagram) -> io::Result<()> {
        let mut command = Command::new(&self.0.program);
        command
            .arg0(PROGRAM)
            .arg(SUPERVISOR_ARG)
            .args(spec.encode())
            .current_dir(dir)
            .env_clear()
            .process_group(0)
            .stdin(Stdio::from(OwnedFd::from(socket)))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // The runtime takes its status.
        command.spawn().map(drop)
    }

    /// Waits until nothing runs any more that a former life of this worker started. Must be called before the first start, and
    /// before those runs are reported as over.
    pub async fn former_life_over(&self) {
        let inner = self.0.clone();
        // Ends with the runtime at the latest: the look is short, the pauses are ours.
        let cleared = spawn_blocking(move || {
            if let Some(cgroups) = &inner.cgroups {
                cgroups.clear();
            }
        });
        if let Err(e) = cleared.await {
            tracing::warn!(error = %e, "what a former life left in cgroups was not cleared");
        }
        let path = self.0.dir.join(LOCK_FILE);
        let mut waited = Duration::ZERO;
        loop {
            match all_ended(&path) {
                Ok(true) => return,
                Ok(false) => {}
                Err(e) => {
                    tracing::warn!(path = %path.display(), error = %e, "cannot tell whether former processes have ended");
                    return;
                }
            }
            if waited.as_millis().is_multiple_of(STILL_THERE.as_millis()) {
                tracing::info!("waiting for processes that were started before this start to end");
            }
            tokio::time::sleep(LOOK_AGAIN).await;
            waited += LOOK_AGAIN;
        }
    }

    /// Starts a process under an idle supervisor or a new one. The repetition of a lost request gets a new one, because what has made one idle
    /// supervisor useless often concerns all of them.
    ///
    /// # Errors
    /// As the system says. What goes wrong later is [told](Supervised::ended) by the supervisor.
    pub(super) async fn start(
        &self,
        job: &Job,
        birth: Birth,
        leave: Leave,
        is_repeated: bool,
    ) -> io::Result<Supervised> {
        let inner = &*self.0;
        let needs_contact = job.delivery == sched_core::task::Delivery::AtLeastOnce;
        let mut renewals = inner.lease.subscribe();
        let lease = *renewals.borrow_and_update();
        // What may stay must not be in a cgroup that is cleared.
        let cgroups = inner.cgroups.as_ref().filter(|_| !birth.keep_processes);
        let leaf = cgroups.map(|cgroups| cgroups.leaf(&leaf_name(job)));
        let spec = Spec {
            argv: birth.argv,
            env: birth.env,
            dirs: birth.dirs,
            user: birth.user,
            umask: birth.umask,
            confinement: birth.confinement,
            is_trial: false,
            limits: birth.limits,
            keep_processes: birth.keep_processes,
            time_limit: job.time_limit,
            grace: inner.grace,
            starts_by: lease.map(Lease::no_starts_from),
            lease: lease.filter(|_| needs_contact),
            leaf: leaf.clone(),
        };
        let description = spec.encode()?;
        let files = Files {
            output: birth.output.as_fd(),
            input: birth.stdin.as_ref().map(AsFd::as_fd),
            rules: birth.rules.as_deref().map(AsFd::as_fd),
        };
        let idle = (!is_repeated).then(|| inner.ask_idle(spec.view(), &description, &files));
        let (supervisor, taken) = match idle.flatten() {
            Some(asked) => asked,
            None => {
                let (socket, taken) = inner.supervise(&description, &files)?;
                let supervisor = Supervisor {
                    socket: Arc::new(socket),
                    pid: None,
                    view: spec.view().cloned().map(Arc::new),
                };
                (supervisor, taken)
            }
        };
        if supervisor.pid.is_none() || taken < description.len() {
            self.wake(&supervisor);
        }
        // Without its whole description, a supervisor starts nothing. One that does not read has ended, and the socket says why.
        let written = timeout(READING, write_all(&supervisor.socket, &description[taken..])).await;
        let _ = written.map_err(|_| Errno::AGAIN)?;
        let renewals = needs_contact.then_some(renewals);
        Ok(Supervised::new(self.clone(), supervisor, renewals, leaf, leave))
    }

    /// Continues a supervisor and the fork server if they were stopped. Otherwise the worker would keep its lease and its runs, and start none
    /// of them. The supervisor's socket must be open: until it closes, the process id is its own.
    fn wake(&self, supervisor: &Supervisor) {
        // The server may not have forked the supervisor yet, or may still have its end of the socket.
        let server = self.0.server().as_ref().and_then(ForkServer::pid);
        for pid in supervisor.pid.into_iter().chain(server) {
            let _ = kill_process(pid, Signal::CONT);
        }
    }
}

impl Inner {
    fn server(&self) -> MutexGuard<'_, Option<ForkServer>> {
        // Each change is a single step.
        self.server.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        // Each change is a single step.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a [`request`] to an idle supervisor with this view, if there is one. Drops those that have exited.
    fn ask_idle(
        &self,
        view: Option<&View>,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
    ) -> Option<(Supervisor, usize)> {
        loop {
            let supervisor = self.idle().take(view)?;
            if let Ok(taken) = request(&*supervisor.socket, description, files) {
                return Some((supervisor, taken));
            }
        }
    }

    /// Has a supervisor forked. See [`ForkServer::supervise`]. Replaces a server that has died; its supervisors do not need it.
    fn supervise(&self, description: &[u8], files: &Files<BorrowedFd<'_>>) -> io::Result<(UnixStream, usize)> {
        let mut server = self.server();
        if let Some(running) = &*server {
            match running.supervise(description, files, UnixStream::from_std) {
                Err(e) if is_lost(&e) => {
                    tracing::warn!("the process that starts commands was killed; starting another one");
                }
                done => return done,
            }
        }
        // Before there is a server: if this process dies now, the next worker waits for what may still start.
        let lock = lock_file(&self.dir.join(LOCK_FILE))?;
        lock.lock_shared()?;
        let new = ForkServer::start(&self.program, &self.dir, Some(lock))?;
        server.insert(new).supervise(description, files, UnixStream::from_std)
    }
}

async fn write_all(socket: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        socket.writable().await?;
        match socket.try_write(bytes) {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

/// Whether a request has failed because the fork server or the supervisor ended before or after it was sent.
fn is_lost(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// What a process is born with.
pub(super) struct Birth {
    pub(super) argv: Vec<String>,
    pub(super) env: Vec<(OsString, OsString)>,
    /// Working directory: the last of these that the process may enter.
    pub(super) dirs: Vec<PathBuf>,
    pub(super) user: Option<Credentials>,
    pub(super) umask: Option<u32>,
    /// What is kept from it.
    pub(super) confinement: Option<Confinement>,
    /// Rules that the confinement asks for.
    pub(super) rules: Option<Arc<Ruleset>>,
    pub(super) limits: Limits,
    /// What it leaves behind is not killed.
    pub(super) keep_processes: bool,
    /// Without it, there is no input.
    pub(super) stdin: Option<PipeReader>,
    /// For output and errors: their order is kept.
    pub(super) output: PipeWriter,
}

/// Unique for all lives of a worker: a token is started once.
fn leaf_name(job: &Job) -> String {
    format!("{}-{}", job.token.index, job.token.position)
}

/// Opens the file that a fork server and its supervisors lock.
fn lock_file(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

/// Whether no supervisor holds the lock.
fn all_ended(path: &Path) -> io::Result<bool> {
    match lock_file(path)?.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(e)) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sched_engine::{Contact, Phase};

    #[test]
    fn a_supervisor_counts_a_lease_as_the_engine_does() {
        let lease = Lease {
            since: Duration::from_secs(100),
            length: Duration::from_secs(10),
        };
        let mut contact = Contact::new();
        contact.welcomed(lease.since, lease.length);
        for (at, phase) in [
            (lease.no_starts_from(), Phase::NoStarts),
            (lease.terminate_at(), Phase::Late),
            (lease.kill_at(), Phase::VeryLate),
        ] {
            assert_eq!(contact.phase(at), phase);
            assert!(contact.phase(at - Duration::from_millis(1)) < phase);
        }
    }
}
