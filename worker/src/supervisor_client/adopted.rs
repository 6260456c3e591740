//! Adopts a command that was started before the worker restarted.
//!
//! The command's supervisor has outlived the earlier worker process, but their socket and pipe have
//! not. So this worker can communicate with the supervisor only through the [`AttemptFile`], which
//! both of them poll. The worker writes lease renewals and stop requests to the file. The
//! supervisor writes the command's output and its end, and holds a lock on the file until it exits.
//!
//! The adoption ends in one of four ways:
//!
//! - The lock is gone, and the file has the command's end. That end is the outcome.
//! - The lock is gone, and the file has no end, because the supervisor was killed or the machine
//!   was restarted. The worker kills any processes that it can still find, and the end is unknown.
//! - The supervisor is *blocked*: it still holds the lock [`BLOCKED_TIMEOUT`] after a request to
//!   kill the command. A worker that runs as root then gives up on it.
//! - This worker stops too, and *detaches*: it leaves the command to the next worker process.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Signal, geteuid, kill_process_group};
use sched_core::run::ResourceUsage;
use sched_supervisor::{
    self as supervisor, ATTEMPT_FILE_POLL_INTERVAL, AttemptFile, SupervisorCommand,
};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::supervised::BLOCKED_TIMEOUT;
use super::{NextAction, ProcessEnd, ProcessOutcome, SupervisorManager};
use crate::output::OutputWriter;
use crate::stop::{StopSignal, StopUrgency};
use crate::wire::Assignment;

/// The lease renewal and the stop request that the worker passes to a supervisor through the
/// attempt file.
#[derive(Clone, Copy, PartialEq, Default)]
struct SupervisorUpdate {
    /// Start of the lease: the last contact with the leader, as time since boot.
    contact: Option<Duration>,
    /// The latest request to terminate or kill the command.
    order: Option<SupervisorCommand>,
}

impl SupervisorUpdate {
    fn write(self, file: &AttemptFile) -> io::Result<()> {
        if let Some(since) = self.contact {
            file.set_last_leader_contact(since)?;
        }
        if let Some(order) = self.order {
            file.set_order(order)?;
        }
        Ok(())
    }
}

/// The result of one poll of an attempt file.
struct FilePoll {
    /// Whether the file holds the latest [`SupervisorUpdate`].
    is_written: bool,
    /// Whether the supervisor still holds the lock on the file.
    is_supervised: bool,
    /// The next chunk of output, with its offset.
    chunk: io::Result<Option<(u64, Vec<u8>)>>,
}

impl SupervisorManager {
    /// Monitors a command that an earlier worker process started, until the command's supervisor
    /// exits. Copies the command's output from the beginning, and forwards stop requests and lease
    /// renewals. Returns the command's outcome and its end time, as time since boot.
    pub(crate) async fn adopt(
        &self,
        assignment: &Assignment,
        file: Arc<AttemptFile>,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> (ProcessOutcome, Option<Duration>) {
        output.delete_previous_output().await;

        if let Some(end) = self.follow_supervisor(assignment, &file, stop, output).await {
            return (end.into(), None);
        }

        let dropped_bytes = file.dropped_bytes();
        if dropped_bytes > 0 {
            let note = format!(
                "sched: {dropped_bytes} bytes of output are missing, because the disk refused \
                 them\n"
            );
            output.write(note.as_bytes()).await;
        }

        self.read_outcome(assignment, &file).await
    }

    /// Polls the attempt file until the supervisor has exited and its output is copied, and then
    /// returns `None`. Returns the command's end if the worker stops waiting earlier, because it
    /// detaches or the supervisor is blocked.
    async fn follow_supervisor(
        &self,
        assignment: &Assignment,
        file: &Arc<AttemptFile>,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Option<ProcessEnd> {
        let mut update = SupervisorUpdate::default();
        let mut last_written = SupervisorUpdate::default();
        let mut forwarded_urgency = StopUrgency::None;
        let mut offset = 0;
        let mut was_supervised = false;
        let mut since_kill = Duration::ZERO;

        loop {
            update.contact = self.attempt_lease(assignment).map(|lease| lease.since);
            let shared_file = file.clone();
            let poll =
                spawn_blocking(move || poll_file(&shared_file, update, last_written, offset));
            let Ok(FilePoll { is_written, is_supervised, chunk }) = poll.await else {
                // The async runtime is shutting down.
                return Some(ProcessEnd::Detached);
            };

            if was_supervised && !is_supervised {
                kill_group_of_killed_supervisor(file);
            }
            was_supervised = is_supervised;
            // A failed write is repeated at the next poll.
            if is_written {
                last_written = update;
            }

            // Copy new output without a pause. If there is none, wait for more while the
            // supervisor lives.
            let pause = if let Ok(Some((from, bytes))) = chunk {
                // The chunk begins after `offset` if the supervisor has overwritten the bytes
                // in between.
                output.skip(from - offset);
                output.write(&bytes).await;
                offset = from + bytes.len() as u64;
                Duration::ZERO
            } else if is_supervised {
                if should_give_up(since_kill) {
                    self.kill_cgroup(self.run_cgroup(assignment)).await;
                    return Some(ProcessEnd::SupervisorBlocked);
                }
                // The earlier output is copied, so later lines can get timestamps.
                output.end_replay();
                ATTEMPT_FILE_POLL_INTERVAL
            } else {
                if let Err(error) = chunk {
                    let note = format!("sched: the rest of the output cannot be read: {error}\n");
                    output.write(note.as_bytes()).await;
                }
                return None;
            };

            if matches!(last_written.order, Some(SupervisorCommand::Kill(_))) {
                since_kill += pause;
            }
            tokio::select! {
                biased;
                action = self.next_action(stop, &mut forwarded_urgency) => match action {
                    NextAction::Order(order) => update.order = Some(order),
                    NextAction::Detach => return Some(ProcessEnd::Detached),
                },
                () = sleep(pause) => {}
            }
        }
    }

    /// Returns the outcome and the end time that a supervisor has recorded before it exited. If it
    /// has recorded no end, the processes in the run's cgroup are killed.
    async fn read_outcome(
        &self,
        assignment: &Assignment,
        file: &AttemptFile,
    ) -> (ProcessOutcome, Option<Duration>) {
        let (recorded_end, ended_at) = file.process_end().unzip();
        let end = match recorded_end {
            Some(end) => end.into(),
            None => {
                self.kill_cgroup(self.run_cgroup(assignment)).await;
                ProcessEnd::Unknown
            }
        };

        let stop_reason = file.stop_reason();
        let usage = file
            .usage()
            .map(|(cpu_ms, memory_peak_bytes)| ResourceUsage { cpu_ms, memory_peak_bytes });
        (ProcessOutcome { end, why: stop_reason, usage }, ended_at)
    }
}

impl From<supervisor::ProcessEnd> for ProcessEnd {
    fn from(recorded: supervisor::ProcessEnd) -> Self {
        match recorded {
            supervisor::ProcessEnd::Exited(status) => Self::Exited(ExitStatus::from_raw(status)),
            supervisor::ProcessEnd::NotStarted(errno) => {
                Self::NotStarted(io::Error::from_raw_os_error(errno))
            }
        }
    }
}

/// Writes `update` if it differs from `last_written`, and reads the supervisor's state and the
/// output at `offset`. Does blocking I/O.
fn poll_file(
    file: &AttemptFile,
    update: SupervisorUpdate,
    last_written: SupervisorUpdate,
    offset: u64,
) -> FilePoll {
    let is_written = update == last_written || update.write(file).is_ok();

    // First check whether the supervisor still locks the file, and only then read the output. This
    // order guarantees that the output is complete whenever the check says that the supervisor has
    // ended.
    let is_supervised = file.is_supervised();
    let chunk = file.read_output_chunk(offset);
    FilePoll { is_written, is_supervised, chunk }
}

/// Kills the command's process group if its supervisor was killed, and so has recorded no end. Call
/// this immediately after the supervisor has exited, before the system can reuse the group's id.
fn kill_group_of_killed_supervisor(file: &AttemptFile) {
    if file.process_end().is_none()
        && let Some(group) = file.process_id()
    {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Whether to give up on a supervisor that is still there `since_kill` after a kill request. The
/// worker gives up only if it runs as root, because an unprivileged supervisor may simply be
/// waiting for a process that it cannot kill.
fn should_give_up(since_kill: Duration) -> bool {
    since_kill >= BLOCKED_TIMEOUT && geteuid().is_root()
}
