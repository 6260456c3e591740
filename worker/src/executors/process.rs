//! Runs a process without a [supervisor](sched_supervisor), for workers inside tests. The process leads its own process group. Descendants
//! that leave the group are not killed.

use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use std::io;
use std::os::fd::OwnedFd;
use std::process::ExitStatus;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};

/// A running process that leads its own process group.
///
/// The group id equals the process id, and the system can reuse that id once the process is reaped. So signals are only sent before
/// reaping. First a pidfd detects the exit without reaping the process. Then the group is killed, and finally the process is reaped.
pub(super) struct ProcessGroup {
    child: Child,
    group: Pid,
    /// A pidfd that becomes readable when the process exits. If the kernel does not support pidfds, this field is `None`, and the exit is
    /// detected by reaping the process.
    ended: Option<AsyncFd<OwnedFd>>,
    reaped: bool,
}

impl ProcessGroup {
    /// Starts the process. `command` must put it into a process group of its own.
    ///
    /// # Errors
    /// The system could not start the process.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        let mut child = command.kill_on_drop(true).spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let Some(group) = pid else {
            // Unreachable in practice: a child keeps its id until it is reaped.
            let _ = child.start_kill();
            return Err(io::Error::other("the new process has no number"));
        };
        let ended = pidfd_open(group, PidfdFlags::NONBLOCK)
            .or_else(|_| pidfd_open(group, PidfdFlags::empty()))
            .map_err(io::Error::from)
            .and_then(watch_readable);
        if let Err(e) = &ended {
            tracing::debug!(error = %e, "no pidfd; the end of a process is seen by reaping it");
        }
        Ok(Self { child, group, ended: ended.ok(), reaped: false })
    }

    /// Waits until the process has ended. Cancel-safe.
    pub(super) async fn wait_for_exit(&mut self) {
        match &self.ended {
            Some(fd) => {
                if let Err(e) = fd.readable().await {
                    tracing::warn!(error = %e, "the end of a process cannot be watched; waiting by reaping");
                    self.ended = None;
                    self.reap_quietly().await;
                }
            }
            None => self.reap_quietly().await,
        }
    }

    async fn reap_quietly(&mut self) {
        // Discard the exit status here. `Child` caches it, and `reap` reads it later.
        let _ = self.child.wait().await;
        self.reaped = true;
    }

    /// Signals the process group. An empty group is not an error.
    pub(super) fn signal(&self, signal: Signal) {
        if self.reaped {
            return;
        }
        match kill_process_group(self.group, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(e) => tracing::warn!(group = self.group.as_raw_pid(), ?signal, error = %e, "signal was not sent"),
        }
    }

    /// Kills the remaining processes in the group, and returns the main process's exit status.
    ///
    /// # Errors
    /// Fails if other code has already reaped the process.
    pub(super) async fn reap(mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::KILL);
        let status = self.child.wait().await;
        self.reaped = true;
        status
    }
}

#[expect(
    deprecated,
    reason = "its successor is unsafe: the caller must own the descriptor, which an `OwnedFd` does by its type"
)]
fn watch_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd, Interest::READABLE)
}

impl Drop for ProcessGroup {
    /// Kills the process group, in case the run was abandoned. The async runtime then reaps the process.
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}
