//! Adopts a command that was started before the worker restarted. The worker can communicate with
//! that command's supervisor only through the attempt file.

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
    contact: Option<Duration>,
    order: Option<SupervisorCommand>,
}

impl SupervisorUpdate {
    fn write(self, file: &AttemptFile) -> io::Result<()> {
        self.contact.map_or(Ok(()), |since| file.set_last_leader_contact(since))?;
        self.order.map_or(Ok(()), |order| file.set_order(order))
    }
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
        let mut mail = SupervisorUpdate::default();
        let mut written = SupervisorUpdate::default();
        let mut told = StopUrgency::None;
        let mut offset = 0;
        let mut was_supervised = false;
        let mut since_kill = Duration::ZERO;
        loop {
            mail.contact = self.attempt_lease(assignment).map(|lease| lease.since);
            let shared = file.clone();
            let look = spawn_blocking(move || {
                // A failed write is repeated at the next poll.
                let is_written = mail == written || mail.write(&shared).is_ok();
                // First check whether the supervisor still locks the file, and only then read the
                // output. This order guarantees that the output is complete whenever the check says
                // that the supervisor has ended.
                (is_written, shared.is_supervised(), shared.read_output_chunk(offset))
            });
            let Ok((is_written, is_supervised, part)) = look.await else {
                // The async runtime is shutting down.
                return (ProcessEnd::Detached.into(), None);
            };
            // If the supervisor was killed, kill the command's process group immediately, before
            // the system can reuse the group's id.
            let has_just_ended =
                std::mem::replace(&mut was_supervised, is_supervised) && !is_supervised;
            if has_just_ended
                && file.process_end().is_none()
                && let Some(group) = file.process_id()
            {
                let _ = kill_process_group(group, Signal::KILL);
            }
            if is_written {
                written = mail;
            }
            let pause = match part {
                Ok(Some((from, bytes))) => {
                    output.skip(from - offset);
                    output.write(&bytes).await;
                    offset = from + bytes.len() as u64;
                    Duration::ZERO
                }
                // Give up on a supervisor that is still there long after a kill request. Give up
                // only if the worker runs as root, because an unprivileged supervisor may simply be
                // waiting for a process that it cannot kill.
                _ if is_supervised && since_kill >= BLOCKED_TIMEOUT && geteuid().is_root() => {
                    self.kill_cgroup(self.run_cgroup(assignment)).await;
                    return (ProcessEnd::SupervisorBlocked.into(), None);
                }
                _ if is_supervised => {
                    output.end_replay();
                    ATTEMPT_FILE_POLL_INTERVAL
                }
                Ok(None) => break,
                Err(e) => {
                    let note = format!("sched: the rest of the output cannot be read: {e}\n");
                    output.write(note.as_bytes()).await;
                    break;
                }
            };
            if matches!(written.order, Some(SupervisorCommand::Kill(_))) {
                since_kill += pause;
            }
            tokio::select! {
                biased;
                next = self.next_action(stop, &mut told) => match next {
                    NextAction::Order(order) => mail.order = Some(order),
                    NextAction::Detach => return (ProcessEnd::Detached.into(), None),
                },
                () = sleep(pause) => {}
            }
        }
        if let bytes @ 1.. = file.dropped_bytes() {
            let note = format!(
                "sched: {bytes} bytes of output are missing, because the disk refused them\n"
            );
            output.write(note.as_bytes()).await;
        }
        let (end, at) = file.process_end().unzip();
        let end = match end {
            Some(supervisor::ProcessEnd::Exited(status)) => {
                ProcessEnd::Exited(ExitStatus::from_raw(status))
            }
            Some(supervisor::ProcessEnd::NotStarted(error)) => {
                ProcessEnd::NotStarted(io::Error::from_raw_os_error(error))
            }
            None => {
                self.kill_cgroup(self.run_cgroup(assignment)).await;
                ProcessEnd::Unknown
            }
        };
        (
            ProcessOutcome {
                end,
                why: file.stop_reason(),
                usage: file
                    .usage()
                    .map(|(cpu_ms, memory_peak_bytes)| ResourceUsage { cpu_ms, memory_peak_bytes }),
            },
            at,
        )
    }
}
