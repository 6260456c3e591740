//! A supervisor: a process that serves one [run] after the other, over one socket.
//!
//! When the kernel reports that no process of a run is left, the supervisor says `idle` and waits for the next request. In every other case
//! it exits: a start has failed, the run had a PAM session, processes of the run may stay,
//! no request comes, or the worker has closed the socket.
//!
//! Its memory can still contain secrets of earlier runs, as the worker's does. Only root can read it, and it writes no core dump.

use crate::request::{Files, is_order, receive};
use crate::run::{self, send};
use crate::spec::ProcessSpec;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{DumpableBehavior, getpid, set_child_subreaper, set_dumpable_behavior, setpgid};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Time for which an idle supervisor waits. Runs that come less often can afford a new one.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// Serves a worker. `ends` is readable when a child has ended.
pub(crate) fn main(worker: &UnixStream, ends: &OwnedFd) {
    if let Err(e) = serve(worker, ends) {
        report_start_failure(worker, &e);
    }
}

/// Tells the worker that its process was not started.
pub(crate) fn report_start_failure(worker: &UnixStream, error: &io::Error) {
    let error = error.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
    send(worker, &format!("failed {error}"));
}

/// Returns an error only if the process of the last request has not started.
fn serve(worker: &UnixStream, ends: &OwnedFd) -> io::Result<()> {
    set_child_subreaper(Some(getpid()))?;
    // When the worker dies, the kernel sends SIGHUP to each group with a stopped process. That must not reach other supervisors.
    setpgid(None, None)?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    while let Some(files) = next_request(worker) {
        if !run::supervise(&ProcessSpec::read(worker)?, files, worker, ends.as_fd())? {
            break;
        }
    }
    Ok(())
}

/// Waits for a request, and returns its files. Returns `None` if the supervisor is no longer needed, or the request is invalid. The worker
/// then sees that its description was not read.
fn next_request(worker: &UnixStream) -> Option<Files<OwnedFd>> {
    loop {
        let mut socket = [PollFd::new(worker, PollFlags::IN)];
        if retry_on_intr(|| poll(&mut socket, Some(&IDLE_TIMEOUT))).ok()? == 0 {
            return None;
        }
        let (what, files) = receive(worker).ok()??;
        if !is_order(what) {
            return Files::unpack(what, files);
        }
    }
}
