//! A supervisor is a process that handles one [run] at a time, and talks to the worker over one
//! socket.
//!
//! When the kernel reports that no process of a run is left, the supervisor sends `idle` and
//! waits for the next request. It exits instead if the start failed, the run had a PAM session, or
//! the run left processes behind. It also exits if no request arrives in time, or if the worker
//! closes the socket.
//!
//! Like the worker, a supervisor can still have secrets from earlier runs in memory. Only root can
//! read that memory, and the supervisor writes no core dump.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{
    DumpableBehavior, getpid, set_child_subreaper, set_dumpable_behavior, setpgid,
};

use crate::attempt::AttemptFile;
use crate::request::{Files, is_order, receive};
use crate::run::{self, Request, send};
use crate::spec::ProcessSpec;

/// How long an idle supervisor waits for another run before it exits. If runs are rarer than this,
/// the cost of forking a new supervisor does not matter.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Entry point of a supervisor: handles start requests from `worker`. `child_exits` becomes
/// readable when a child process has ended.
pub(crate) fn main(worker: &UnixStream, child_exits: &OwnedFd) {
    if let Err(error) = serve(worker, child_exits) {
        report_start_failure(worker, &error);
    }
}

/// Tells the worker that the requested process could not be started.
pub(crate) fn report_start_failure(worker: &UnixStream, error: &io::Error) {
    let errno = error.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
    send(Some(worker), &format!("failed {errno}"));
}

/// Handles start requests one after the other. An error always means that the most recently
/// requested process was not started.
fn serve(worker: &UnixStream, child_exits: &OwnedFd) -> io::Result<()> {
    prepare_process()?;

    while let Some(files) = next_request(worker) {
        let spec = ProcessSpec::read(worker)?;
        let request = Request {
            spec: &spec,
            file: &AttemptFile::from(files.attempt),
            input: files.input,
            worker: Some(worker),
            worker_output: Some(files.output),
        };

        let leftovers = run::supervise(request, child_exits.as_fd(), |_| {})?;
        if !leftovers.is_reusable {
            break;
        }
    }
    Ok(())
}

/// Makes this process fit to supervise runs.
pub(crate) fn prepare_process() -> io::Result<()> {
    set_child_subreaper(Some(getpid()))?;
    // Give this supervisor its own process group. When the worker dies, the kernel sends SIGHUP to
    // each orphaned group that contains a stopped process. In a shared group, that signal would
    // reach the other supervisors too.
    setpgid(None, None)?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Waits for a start request, and returns its file descriptors. Returns `None` if the supervisor is
/// no longer needed, or if the request is invalid. The supervisor then exits. A worker that has
/// already sent a request sees a connection reset, which tells it that nothing was started.
fn next_request(worker: &UnixStream) -> Option<Files<OwnedFd>> {
    loop {
        let mut socket = [PollFd::new(worker, PollFlags::IN)];
        let ready_count = retry_on_intr(|| poll(&mut socket, Some(&IDLE_TIMEOUT))).ok()?;
        if ready_count == 0 {
            return None;
        }

        // Skip the bytes of messages that arrived too late for the previous run.
        let (first_byte, files) = receive(worker).ok()??;
        if !is_order(first_byte) {
            return Files::unpack(first_byte, files);
        }
    }
}
