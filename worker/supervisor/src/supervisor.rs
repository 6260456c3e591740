//! A supervisor: a process that serves one [run] after the other, over one socket.
//!
//! When the kernel reports that no process of a run is left, the supervisor says `idle` and waits for the next request. In every other case
//! it exits: a start has failed, processes of the run may stay, no request comes, or the worker has closed the socket.
//!
//! A supervisor keeps the [`MountView`] of its first run, because a new one costs more than the start of a program. It declines a request for
//! which a new view would differ, and the worker repeats the request with a new supervisor.
//!
//! Its memory can still contain secrets of earlier runs, as the worker's does. Only root can read it, and it writes no core dump.

use crate::landlock::Ruleset;
use crate::request::{Files, is_order, receive};
use crate::run::{self, send};
use crate::spec::{LandlockMode, ProcessSpec};
use crate::view::{ActiveView, MountView};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{DumpableBehavior, getpid, set_child_subreaper, set_dumpable_behavior, setpgid};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Time for which an idle supervisor waits. Runs that come less often can afford a new one, and a view keeps file systems busy.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// The error of a declined request. It is that of a lost one, because the worker does the same about both.
const DECLINED_ERRNO: Errno = Errno::CONNRESET;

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
    let mut kept = ConfinementCache::default();
    while let Some(mut files) = next_request(worker) {
        let spec = ProcessSpec::read(worker)?;
        if !kept.is_reusable_for(spec.mount_view()) {
            return Err(DECLINED_ERRNO.into());
        }
        let sent = files.rules.take().map(Ruleset::from);
        let rules = kept
            .confine(&spec, sent.as_ref())
            .inspect_err(|e| send(worker, &format!("warning the command cannot be confined: {e}")))?;
        // After the view, whose set-up writes files in `/proc` that belong to root from now on.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        if !run::supervise(&spec, files, rules, worker, ends.as_fd())? {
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

/// What a supervisor keeps from one run to the next.
#[derive(Default)]
struct ConfinementCache {
    has_served: bool,
    view: Option<ActiveView>,
    /// Each process that accepts these rules is separate from all others that do.
    separate: Option<Ruleset>,
}

impl ConfinementCache {
    /// Whether a process would see what it sees under a new supervisor.
    fn is_reusable_for(&self, view: Option<&MountView>) -> bool {
        match (&self.view, view) {
            (Some(entered), Some(view)) => entered.is_equivalent_to(view),
            (Some(_), None) => false,
            (None, Some(_)) => !self.has_served,
            (None, None) => true,
        }
    }

    /// Enters the view, and returns the rules for the process. This process is not bound by them, and keeps its capabilities, so that the
    /// process cannot trace it.
    fn confine<'a>(&'a mut self, spec: &ProcessSpec, sent: Option<&'a Ruleset>) -> io::Result<Option<&'a Ruleset>> {
        if !std::mem::replace(&mut self.has_served, true) {
            self.view = spec.mount_view().map(MountView::enter).transpose()?;
        }
        let rules = spec.confinement.as_ref().map_or(LandlockMode::None, |kept| kept.rules);
        Ok(match rules {
            LandlockMode::None => None,
            LandlockMode::Separate => {
                let rules = self.separate.take().map_or_else(Ruleset::for_process_isolation, Ok)?;
                Some(self.separate.insert(rules))
            }
            LandlockMode::Sent => Some(sent.ok_or(Errno::BADMSG)?),
        })
    }
}
