//! Supervises a run that no worker has asked for, as the stand-in for cron does for each job.
//!
//! The calling process itself becomes the supervisor. Output and end go only to the
//! [`AttemptFile`], where a worker may find them, and may leave an order. The run depends on no
//! worker: it has no lease, and it goes on if its file is deleted.

use std::io::{self, PipeReader};
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::ioctl_fionbio;
use rustix::process::{WaitOptions, set_child_subreaper, wait};

use crate::run::{self, Request};
use crate::{AttemptFile, ProcessSpec, fork, supervisor};

/// The output of the processes that a run has left behind.
#[derive(Debug)]
pub struct LeftoverOutput(Option<PipeReader>);

/// Starts a process, and returns when it has ended and its end is in `file`. `on_start` gets the id
/// of the process as soon as it runs.
///
/// The calling process must have one thread and no children, and must hold the lock on `file`. From
/// now on, it ignores the signals that stop a daemon.
///
/// # Errors
/// Fails if the process could not be started. The file then has that error too, if it can be
/// written.
pub fn supervise(
    spec: &ProcessSpec,
    file: &AttemptFile,
    input: OwnedFd,
    on_start: impl FnOnce(i32),
) -> io::Result<LeftoverOutput> {
    fork::block_signals()?;
    fork::reset_signal_actions();
    supervisor::prepare_process()?;
    let child_exits = fork::watch_children()?;

    let request = Request { spec, file, input: Some(input), worker: None, worker_output: None };
    let leftovers = run::supervise(request, child_exits.as_fd(), |pid| on_start(pid.as_raw_pid()))?;

    // Processes that lose their parent from now on are not this run's business.
    let _ = set_child_subreaper(None);
    Ok(LeftoverOutput(leftovers.output))
}

impl LeftoverOutput {
    /// Discards the output until all processes have closed it, which may be never.
    ///
    /// Cron gives a job a file for its output, to which a daemon that the job has started can write
    /// for ever. If nobody read this pipe, such a daemon would be killed by SIGPIPE.
    pub fn discard(self) {
        let Some(mut pipe) = self.0 else { return };

        // A signal that stops a daemon may end this process again, because it only waits.
        let _ = fork::unblock_signals();
        let _ = ioctl_fionbio(&pipe, false);
        let _ = io::copy(&mut pipe, &mut io::sink());

        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
    }
}
