//! The fork server: one small process for each worker, which forks its supervisors.
//!
//! ```text
//! worker -- a socket --> fork server -- fork -->  supervisor  -- spawn -->  the run's process
//!        -- requests, orders, lease ----------->
//! ```
//!
//! Forking avoids executing a new program for each supervisor. Loading and linking even a small
//! program takes six times as long as a fork.
//!
//! The server knows nothing about runs. Each supervisor reads its [requests](crate::send_request)
//! from its own socket, so that a fault concerns one run only. Once a supervisor is forked, it no
//! longer needs the server. If the server dies, the worker starts a new server.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};

use rustix::process::Pid;

use crate::fork::ForkSide;
use crate::request::{Files, receive, send, send_request};
use crate::{PROGRAM, SUPERVISOR_ARG, container, fork, supervisor};

/// The worker's handle to a fork server. Dropping it kills the server, but existing supervisors
/// keep running.
#[derive(Debug)]
pub struct ForkServer {
    requests: UnixStream,
    process: Child,
}

impl ForkServer {
    /// Starts a fork server with `dir` as its working directory.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(program: &Path, dir: &Path) -> io::Result<Self> {
        let (requests, server_end) = UnixStream::pair()?;
        let input = OwnedFd::from(server_end);
        let process = supervisor_program(program, dir).stdin(input).spawn()?;
        Ok(Self { requests, process })
    }

    /// Asks the server to fork a supervisor, and sends that supervisor its first request with
    /// [`send_request()`]. Returns the supervisor's non-blocking socket, and how many bytes of
    /// `description` were sent. The caller must write the rest. `prepare` converts the socket to
    /// the type that the caller needs, such as a tokio socket. It runs before the fork is
    /// requested, so that nothing can fail after the supervisor has been created.
    ///
    /// # Errors
    /// Fails with [`BrokenPipe`](io::ErrorKind::BrokenPipe) if the server has died, and with
    /// [`WouldBlock`](io::ErrorKind::WouldBlock) if too many requests are queued. After any error,
    /// no process is started.
    pub fn supervise<S>(
        &self,
        description: &[u8],
        files: &Files<BorrowedFd<'_>>,
        prepare: impl FnOnce(UnixStream) -> io::Result<S>,
    ) -> io::Result<(S, usize)> {
        let (worker_end, supervisor_end) = UnixStream::pair()?;
        worker_end.set_nonblocking(true)?;

        // Write the request before the supervisor is forked, so that the supervisor can read it
        // without waiting.
        let sent_bytes = send_request(&worker_end, description, files)?;

        let worker_end = prepare(worker_end)?;

        // The server needs only the socket, but a descriptor must be sent with at least one byte.
        let ignored_byte = 0;
        send(&self.requests, ignored_byte, &[supervisor_end.as_fd()], &[])?;
        Ok((worker_end, sent_bytes))
    }

    /// Returns the server's process id.
    pub fn pid(&self) -> Option<Pid> {
        let pid = i32::try_from(self.process.id()).ok()?;
        Pid::from_raw(pid)
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        // Kill the server only if it is still running. If other code has reaped it, its process id
        // may now belong to another process.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// Returns the command that starts a fork server or the supervisor of a container, in the folder
/// `dir`.
pub fn supervisor_program(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    // Give the new process its own process group, so that it does not get the signals that a
    // terminal sends to the worker.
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

/// Entry point for a process that was started with [`SUPERVISOR_ARG`]. If a further argument
/// follows, it describes a container, and the process is that container's supervisor. Otherwise the
/// process is a worker's fork server.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    if fork::block_signals().is_err() {
        return ExitCode::FAILURE;
    }

    let result = match args.into_iter().next() {
        Some(spec) => container::main(&spec),
        None => serve(),
    };
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Forks a supervisor for each socket that the worker sends. Returns in the server once the worker
/// has ended, and in a supervisor once it is no longer needed.
fn serve() -> io::Result<()> {
    fork::close_inherited_files();
    fork::reset_signal_actions();
    fork::lower_priorities();

    let requests = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    fork::redirect_stdin_to_null()?;
    let child_exits = fork::watch_children()?;

    while let Some((_, mut files)) = receive(&requests)? {
        // Drop a message that does not carry exactly one socket. The worker then gets a connection
        // reset, which tells it that nothing was started.
        let Some(socket) = files.pop() else { continue };
        if !files.is_empty() {
            continue;
        }
        let worker = UnixStream::from(socket);

        match fork::fork() {
            Ok(ForkSide::Child) => {
                // The worker notices the death of the server only if no supervisor holds this
                // socket.
                drop(requests);
                supervisor::main(&worker, &child_exits);
                break;
            }
            Ok(ForkSide::Parent) => {}
            Err(error) => supervisor::report_start_failure(&worker, &error),
        }
    }
    Ok(())
}
