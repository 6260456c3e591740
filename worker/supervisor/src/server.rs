//! The fork server: one small process for each worker, which forks its supervisors.
//!
//! ```text
//! worker -- a socket --> fork server -- fork -->  supervisor  -- spawn -->  the run's process
//!        -- requests, orders, lease ----------->
//! ```
//!
//! It saves the start of a program for each supervisor. To load and link even a small one takes six times as long as a fork.
//!
//! The server knows nothing about runs. Each supervisor reads its [requests](crate::send_request) from its own socket, so that a fault
//! concerns one run only. No supervisor needs the server after its birth. If the server dies, the worker starts another one.

use crate::request::{Files, receive, send, send_request};
use crate::{PROGRAM, SUPERVISOR_ARG, container, fork, supervisor};
use rustix::process::Pid;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};

/// The worker's end of a fork server. Dropping it ends the server, but no supervisor.
#[derive(Debug)]
pub struct ForkServer {
    requests: UnixStream,
    process: Child,
}

impl ForkServer {
    /// Starts a server in the folder `dir`.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(program: &Path, dir: &Path) -> io::Result<Self> {
        let (requests, theirs) = UnixStream::pair()?;
        let process = supervisor_program(program, dir).stdin(OwnedFd::from(theirs)).spawn()?;
        Ok(Self { requests, process })
    }

    /// Has a supervisor forked, and sends it its first [`send_request()`]. Returns the supervisor's socket, which does not block, and how
    /// much of the description fitted into it: the caller writes the rest. `prepare` gets the socket before the server does, so that
    /// nothing can fail afterwards.
    ///
    /// # Errors
    /// [`BrokenPipe`](io::ErrorKind::BrokenPipe): the server has died. [`WouldBlock`](io::ErrorKind::WouldBlock): too many requests wait.
    /// After any error, nothing is started.
    pub fn supervise<S>(
        &self,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
        prepare: impl FnOnce(UnixStream) -> io::Result<S>,
    ) -> io::Result<(S, usize)> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        // Before there is a supervisor, so that it does not have to wait.
        let taken = send_request(&ours, description, files)?;
        let ours = prepare(ours)?;
        send(&self.requests, 0, &[theirs.as_fd()], &[])?;
        Ok((ours, taken))
    }

    /// Returns the server's process id.
    pub fn pid(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.process.id()).ok()?)
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        // If the status was collected elsewhere, the number can belong to another process by now.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// Returns the command that starts a fork server or the supervisor of a container, in the folder `dir`.
pub fn supervisor_program(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    // With a process group of its own, it does not get the signals that a terminal sends to the worker.
    command
        .arg0(PROGRAM)
        .arg(SUPERVISOR_ARG)
        .current_dir(dir)
        .env_clear()
        .process_group(0)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
}

/// Main function of a process with the argument [`SUPERVISOR_ARG`]: serves a worker, or supervises a container.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut args = args.into_iter().peekable();
    if fork::block_signals().is_err() {
        return ExitCode::FAILURE;
    }
    if container::is_container_arg(args.peek()) {
        return container::main(args);
    }
    match serve() {
        Ok(Some((worker, ends))) => {
            supervisor::main(&worker, &ends);
            ExitCode::SUCCESS
        }
        Ok(None) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Forks a supervisor for each socket, until the worker has ended. Then it returns `None`. In each new process it returns what the
/// supervisor needs: its socket, and the file of [`fork::watch_children`].
fn serve() -> io::Result<Option<(UnixStream, OwnedFd)>> {
    fork::close_inherited_files();
    fork::reset_signal_actions();
    fork::lower_priorities();
    let requests = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    fork::redirect_stdin_to_null()?;
    let ends = fork::watch_children()?;
    while let Some((_, mut files)) = receive(&requests)? {
        // The worker of an invalid message sees that its description was not read.
        let Some(worker) = files.pop().filter(|_| files.is_empty()).map(UnixStream::from) else {
            continue;
        };
        match fork::fork() {
            Ok(true) => return Ok(Some((worker, ends))),
            Ok(false) => {}
            Err(e) => supervisor::report_start_failure(&worker, &e),
        }
    }
    Ok(None)
}
