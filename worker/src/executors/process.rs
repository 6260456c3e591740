//! Runs a process without a [supervisor](sched_supervisor), for workers inside tests. The process leads its own process group. Descendants
//! that leave the group are not killed.

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::io;
use std::process::ExitStatus;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

/// A running process that leads its own process group.
///
/// The group id equals the process id, and the system can reuse that id once the process is reaped. So signals are only sent before
/// reaping. First `waitid` detects the exit without reaping the process. Then the group is killed, and finally the process is reaped.
pub(super) struct ProcessGroup {
    child: Child,
    child_ended: unix::Signal,
}

impl ProcessGroup {
    /// Starts the process. `command` must put it into a process group of its own.
    ///
    /// # Errors
    /// The system could not start the process.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        let child_ended = unix::signal(SignalKind::child())?;
        Ok(Self { child: command.kill_on_drop(true).spawn()?, child_ended })
    }

    /// Returns the id of the process and its group, until the process is reaped.
    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.cast_signed())
    }

    /// Waits until the process has ended. Cancel-safe.
    pub(super) async fn wait_for_exit(&mut self) {
        let Some(pid) = self.pid() else { return };
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        while waitid(WaitId::Pid(pid), options).is_ok_and(|status| status.is_none()) {
            self.child_ended.recv().await;
        }
    }

    /// Signals the process group. An empty group is not an error.
    pub(super) fn signal(&self, signal: Signal) {
        let Some(group) = self.pid() else { return };
        match kill_process_group(group, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(e) => tracing::warn!(group = group.as_raw_pid(), ?signal, error = %e, "signal was not sent"),
        }
    }

    /// Kills the remaining processes in the group, and returns the main process's exit status.
    ///
    /// # Errors
    /// Fails if other code has already reaped the process.
    pub(super) async fn reap(mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::KILL);
        self.child.wait().await
    }
}

impl Drop for ProcessGroup {
    /// Kills the process group, in case the run was abandoned. The async runtime then reaps the process.
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}
