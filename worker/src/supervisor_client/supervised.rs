//! The worker's handle to a running process. The handle controls the process through a socket to
//! the process's supervisor.

use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::net::{SendFlags, send};
use rustix::process::{Pid, Signal, kill_process_group};
use sched_core::run::ResourceUsage;
use sched_supervisor::{RunCgroup, StopReason, SupervisorCommand, kill_processes_of};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Lease, StartPermit, Supervisor, SupervisorManager, is_connection_lost};

/// Limit of unparsed bytes from a supervisor. No valid message is this long.
const MESSAGE_BUFFER_BYTES_MAX: usize = 4096;
/// How long the worker waits for a supervisor to carry out a kill request. The worker then kills
/// the run's processes itself, and repeats the kill at this interval. This fallback is needed
/// because a process can block its supervisor by holding the kernel's lock on their shared pipe.
const DIRECT_KILL_INTERVAL: Duration = Duration::from_secs(3);
/// How long the worker waits for a supervisor's report after a kill request. The timeout is needed
/// because a process outside the run can block the supervisor for ever. A supervisor that is not
/// blocked reports sooner.
pub(super) const BLOCKED_TIMEOUT: Duration = Duration::from_secs(18);
/// While a process has not started yet, the worker sends SIGCONT to the supervisor and the fork
/// server at this interval, in case a signal has suspended them.
const SIGCONT_INTERVAL: Duration = Duration::from_millis(100);

/// How a process ended.
#[derive(Debug)]
pub(crate) enum ProcessEnd {
    /// The process exited with this status.
    Exited(ExitStatus),
    /// The process could not be started.
    NotStarted(io::Error),
    /// The supervisor was killed together with the process, so the status is unknown.
    Unknown,
    /// The process keeps running without this worker.
    Detached,
    /// The worker asked the supervisor to kill the process, and got no report within
    /// [`BLOCKED_TIMEOUT`].
    SupervisorBlocked,
}

/// The outcome of a process and its descendants.
#[derive(Debug)]
pub(crate) struct ProcessOutcome {
    pub(crate) end: ProcessEnd,
    /// Why the process was stopped. It is `None` if the process exited by itself.
    pub(crate) why: Option<StopReason>,
    pub(crate) usage: Option<ResourceUsage>,
}

impl From<ProcessEnd> for ProcessOutcome {
    fn from(end: ProcessEnd) -> Self {
        Self { end, why: None, usage: None }
    }
}

impl ProcessOutcome {
    /// Whether the start request was lost before a supervisor read it. In that case nothing was
    /// started, so the request can safely be repeated.
    pub(crate) fn is_request_lost(&self) -> bool {
        matches!(&self.end, ProcessEnd::NotStarted(e) if is_connection_lost(e))
    }
}

/// A process under a supervisor. If this is dropped, the process keeps running.
#[derive(Debug)]
pub(crate) struct SupervisedProcess {
    supervision: SupervisorManager,
    supervisor: Supervisor,
    inbox: Vec<u8>,
    /// Lease renewals to forward to the supervisor. It is `None` if the process may keep running
    /// without contact with the leader.
    renewals: Option<watch::Receiver<Option<Lease>>>,
    leaf: Option<RunCgroup>,
    /// The start permit, held until the process has started or failed to start.
    permit: StartPermit,
    main: Option<Pid>,
    /// Messages for the supervisor. The worker holds them back until the process has started, and
    /// sends only the process description before that. So if the supervisor dies with unread bytes
    /// in its socket, the worker knows that the description was not fully read and the process
    /// never started.
    orders: String,
    end: Option<ProcessEnd>,
    why: Option<StopReason>,
    usage: Option<ResourceUsage>,
    /// The time at which the worker itself will kill the run's processes, and the stop reason. It
    /// is set once the worker has asked the supervisor to kill the processes.
    direct_kill: Option<(Instant, StopReason)>,
    /// Number of times that the worker itself has sent a kill signal that reached all of the run's
    /// processes.
    direct_kills: u32,
    /// Whether the supervisor is done with this run. It has either exited, or become idle and may
    /// now serve another run.
    closed: bool,
}

impl SupervisedProcess {
    /// Creates the handle, after the process description was sent to `supervisor`. The supervisor
    /// may not have read the description yet.
    pub(super) fn new(
        supervision: SupervisorManager,
        supervisor: Supervisor,
        renewals: Option<watch::Receiver<Option<Lease>>>,
        leaf: Option<RunCgroup>,
        permit: StartPermit,
    ) -> Self {
        Self {
            supervision,
            supervisor,
            inbox: Vec::new(),
            renewals,
            leaf,
            permit,
            main: None,
            orders: String::new(),
            end: None,
            why: None,
            usage: None,
            direct_kill: None,
            direct_kills: 0,
            closed: false,
        }
    }

    /// Waits until the process has ended, along with any descendants that must not outlive it. Also
    /// returns if the process could not be started. Cancel-safe.
    pub(crate) async fn wait_for_exit(&mut self) {
        while self.end.is_none() && !self.closed {
            self.handle_next_event().await;
        }
    }

    /// Waits until the process has started. From then on, the supervisor can look after the process
    /// without the worker. Returns `false` if the process has already ended.
    pub(crate) async fn detach(&mut self) -> bool {
        while self.end.is_none() && !self.closed && self.main.is_none() {
            self.handle_next_event().await;
        }
        self.end.is_none() && !self.closed
    }

    async fn handle_next_event(&mut self) {
        let has_started = self.main.is_some();
        let renewed = async {
            if has_started
                && let Some(renewals) = &mut self.renewals
                && renewals.changed().await.is_ok()
                && let Some(lease) = *renewals.borrow_and_update()
            {
                return lease.since;
            }
            std::future::pending().await
        };
        tokio::select! {
            since = renewed => self.send(&format!("contact {}", since.as_millis())),
            // Ignore a socket error here, because `read_supervisor_messages` detects it.
            _ = self.supervisor.socket.readable() => self.read_supervisor_messages(),
            () = sleep(SIGCONT_INTERVAL), if !has_started => self.supervision.resume_if_stopped(&self.supervisor),
            () = sleep_until(self.direct_kill.map_or_else(Instant::now, |(at, _)| at)), if self.direct_kill.is_some() => self.kill_directly(),
        }
    }

    fn kill_directly(&mut self) {
        let killed = self.supervisor.pid.map(|pid| kill_processes_of(pid, self.leaf.clone()));
        tracing::warn!(
            process = ?self.main,
            ?killed,
            "processes of a run do not die; killing them again"
        );
        if let Some((at, why)) = &mut self.direct_kill {
            // Remember the stop reason here. A blocked supervisor has not read the kill request, so
            // it would report the end without a reason.
            *at = Instant::now() + DIRECT_KILL_INTERVAL;
            self.why = Some(*why);
        }
        self.direct_kills += u32::from(!matches!(killed, Some(Err(_))));
        if DIRECT_KILL_INTERVAL * self.direct_kills >= BLOCKED_TIMEOUT {
            self.end = Some(ProcessEnd::SupervisorBlocked);
        }
    }

    /// Sends a command, such as terminate or kill, to the supervisor.
    pub(crate) fn give_order(&mut self, order: SupervisorCommand) {
        self.send(&format!("order {}", order.code()));
        self.direct_kill = match order {
            SupervisorCommand::Kill(why) => Some((Instant::now() + DIRECT_KILL_INTERVAL, why)),
            _ => None,
        };
        // Send SIGCONT, because a supervisor that a signal has suspended cannot read the command.
        if !self.closed {
            self.supervision.resume_if_stopped(&self.supervisor);
        }
    }

    /// Releases the start permit early, so that the next command can start while this command is
    /// still starting.
    pub(crate) fn release_start_permit(&mut self) {
        self.permit = None;
    }

    /// Sends a line to the supervisor. If the process has not started yet, queues the line, because
    /// the supervisor reads no messages before the start.
    fn send(&mut self, what: &str) {
        // Send nothing after this run is over, because the supervisor may already be serving
        // another run.
        if self.closed {
            return;
        }
        self.orders.push_str(what);
        self.orders.push('\n');
        if self.main.is_some() {
            self.send_orders();
        }
    }

    /// Sends the queued messages to the supervisor. Errors are ignored, because a supervisor that
    /// does not read its messages has either exited or will kill the run's process on its own.
    fn send_orders(&mut self) {
        // Use the system call directly. Tokio's `try_write` writes nothing until the runtime has
        // polled the socket, and a new socket may not have been polled yet.
        let _ = send(&*self.supervisor.socket, self.orders.as_bytes(), SendFlags::NOSIGNAL);
        self.orders.clear();
    }

    fn read_supervisor_messages(&mut self) {
        // Read nothing once the supervisor is done with this run, because further messages may
        // belong to another run.
        if self.closed {
            return;
        }
        let mut buffer = [0; 512];
        match self.supervisor.socket.try_read(&mut buffer) {
            Ok(0) => self.closed = true,
            Ok(count) => self.inbox.extend_from_slice(&buffer[..count]),
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            Err(e) => {
                self.closed = true;
                // A connection reset means that the supervisor exited without reading everything
                // that the worker sent. Until the process starts, the worker sends only the process
                // description. So the supervisor has not read the whole description, and cannot
                // have started the process.
                if e.kind() == ErrorKind::ConnectionReset
                    && self.main.is_none()
                    && self.end.is_none()
                {
                    self.end = Some(ProcessEnd::NotStarted(e));
                }
            }
        }
        while let Some(at) = self.inbox.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.inbox.drain(..=at).collect();
            self.handle_message(String::from_utf8_lossy(&line).trim());
        }
        if self.inbox.len() > MESSAGE_BUFFER_BYTES_MAX {
            tracing::warn!("message from a supervisor is too long; closing the connection");
            self.closed = true;
        }
    }

    fn handle_message(&mut self, line: &str) {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        if matches!(word, "started" | "failed") {
            self.permit = None;
        }
        let number = || rest.parse::<i32>().ok();
        match word {
            "started" => {
                let mut pids = rest.split(' ').map(|pid| Pid::from_raw(pid.parse().ok()?));
                self.main = pids.next().flatten();
                self.supervisor.pid = pids.next().flatten();
                self.send_orders();
            }
            "ended" => {
                let (rest, usage) = rest.split_once(" used ").unwrap_or((rest, ""));
                self.usage = parse_usage(usage);
                let (status, why) = rest.split_once(' ').unwrap_or((rest, ""));
                self.end =
                    status.parse().ok().map(|raw| ProcessEnd::Exited(ExitStatus::from_raw(raw)));
                self.why = why.parse().ok().and_then(StopReason::from_code).or(self.why);
            }
            "idle" => {
                self.closed = true;
                self.supervision.0.add_idle_supervisor(self.supervisor.clone());
            }
            "failed" => {
                let error = number().map_or_else(
                    || io::Error::other(rest.to_owned()),
                    io::Error::from_raw_os_error,
                );
                self.end = Some(ProcessEnd::NotStarted(error));
            }
            // Any other line is a warning from the supervisor.
            _ => tracing::warn!(process = ?self.main, said = line, "supervisor"),
        }
    }

    /// Returns the outcome of the process. Call this after [`wait_for_exit`](Self::wait_for_exit).
    pub(crate) async fn collect_outcome(mut self) -> ProcessOutcome {
        if self.end.is_none() {
            // The supervisor died without a report. The main process died with it, but descendants
            // may have survived, so kill them.
            tracing::warn!(
                process = ?self.main,
                "the supervisor of a process was killed; killing what it held"
            );
            if let Some(main) = self.main {
                let _ = kill_process_group(main, Signal::KILL);
            }
            self.supervision.kill_cgroup(self.leaf.take()).await;
        }
        ProcessOutcome {
            end: self.end.unwrap_or(ProcessEnd::Unknown),
            why: self.why,
            usage: self.usage,
        }
    }
}

fn parse_usage(text: &str) -> Option<ResourceUsage> {
    let (cpu_ms, memory_peak_bytes) = text.split_once(' ')?;
    Some(ResourceUsage {
        cpu_ms: cpu_ms.parse().ok()?,
        memory_peak_bytes: memory_peak_bytes.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream as Socket;

    use super::*;
    use crate::supervisor_client::ProcessContainment;

    /// Returns a process, and the supervisor's end of its socket, in which there is a description.
    async fn supervised(dir: &tempfile::TempDir) -> (SupervisedProcess, Socket) {
        let (mut ours, theirs) = Socket::pair().unwrap();
        ours.write_all(b"description").unwrap();
        ours.set_nonblocking(true).unwrap();
        let program = "/no/such/program".into();
        let supervision = SupervisorManager::new(
            program,
            dir.path(),
            Duration::ZERO,
            ProcessContainment::Subreaper,
        )
        .unwrap();
        let permit = supervision.acquire_start_permit().await;
        let supervisor = Supervisor {
            socket: tokio::net::UnixStream::from_std(ours).unwrap().into(),
            pid: None,
        };
        (SupervisedProcess::new(supervision, supervisor, None, None, permit), theirs)
    }

    async fn reap_after_hang_up(
        mut process: SupervisedProcess,
        supervisor: Socket,
    ) -> ProcessOutcome {
        drop(supervisor);
        process.wait_for_exit().await;
        process.collect_outcome().await
    }

    #[tokio::test]
    async fn process_counts_as_not_started_only_if_spec_was_unread() {
        let dir = tempfile::tempdir().unwrap();
        let (process, supervisor) = supervised(&dir).await;
        let ended = reap_after_hang_up(process, supervisor).await;
        assert!(matches!(ended.end, ProcessEnd::NotStarted(_)), "{ended:?}");

        // The same for a process that was told to end before its start.
        let (mut process, supervisor) = supervised(&dir).await;
        process.give_order(SupervisorCommand::Terminate(StopReason::Cancelled));
        let ended = reap_after_hang_up(process, supervisor).await;
        assert!(ended.is_request_lost(), "{ended:?}");

        let (process, mut supervisor) = supervised(&dir).await;
        supervisor.read_exact(&mut [0; 11]).unwrap();
        let ended = reap_after_hang_up(process, supervisor).await;
        assert!(matches!(ended.end, ProcessEnd::Unknown), "{ended:?}");

        // The supervisor has read the description, but not the order.
        let (mut process, mut supervisor) = supervised(&dir).await;
        supervisor.read_exact(&mut [0; 11]).unwrap();
        process.give_order(SupervisorCommand::Terminate(StopReason::Cancelled));
        let ended = reap_after_hang_up(process, supervisor).await;
        assert!(matches!(ended.end, ProcessEnd::Unknown), "{ended:?}");
    }

    #[tokio::test]
    async fn process_that_the_worker_kills_past_its_supervisor_keeps_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let (mut process, mut supervisor) = supervised(&dir).await;
        process.give_order(SupervisorCommand::Kill(StopReason::Cancelled));
        process.kill_directly();

        // The supervisor has read no order, so it reports only the signal.
        supervisor.write_all(b"ended 9\n").unwrap();
        let ended = reap_after_hang_up(process, supervisor).await;

        assert_eq!(ended.why, Some(StopReason::Cancelled), "{ended:?}");
    }

    #[tokio::test]
    async fn orders_are_sent_after_start_and_detach_sends_none() {
        let dir = tempfile::tempdir().unwrap();
        let (mut process, mut supervisor) = supervised(&dir).await;
        process.give_order(SupervisorCommand::Terminate(StopReason::Cancelled));
        let started = format!("started {0} {0}\n", std::process::id());
        supervisor.write_all(started.as_bytes()).unwrap();
        assert!(process.detach().await);
        drop(process);
        assert_eq!(std::io::read_to_string(supervisor).unwrap(), "descriptionorder 257\n");
    }

    #[tokio::test]
    async fn finished_run_does_not_use_socket_of_reused_supervisor() {
        let dir = tempfile::tempdir().unwrap();
        let (mut process, mut supervisor) = supervised(&dir).await;
        let supervision = process.supervision.clone();
        let started = format!("started {0} {0}\n", std::process::id());
        supervisor.write_all(format!("{started}ended 0\nidle\n").as_bytes()).unwrap();
        process.wait_for_exit().await;
        let next = supervision.0.idle.lock().pop_back().expect("idle");
        supervisor.write_all(started.as_bytes()).unwrap();
        next.socket.readable().await.unwrap();
        process.give_order(SupervisorCommand::Terminate(StopReason::Cancelled));
        process.give_order(SupervisorCommand::Kill(StopReason::Cancelled));
        let ended = process.collect_outcome().await;
        assert!(matches!(ended.end, ProcessEnd::Exited(_)), "{ended:?}");
        assert_eq!(next.socket.try_read(&mut [0; 512]).unwrap(), started.len());
        drop(next);
        assert_eq!(std::io::read_to_string(supervisor).unwrap(), "description");
    }

    #[tokio::test]
    async fn supervisor_is_not_reused_without_idle_message() {
        let dir = tempfile::tempdir().unwrap();
        let (mut process, mut supervisor) = supervised(&dir).await;
        let supervision = process.supervision.clone();
        supervisor.write_all(b"ended 0\n").unwrap();
        process.wait_for_exit().await;
        drop(process);
        assert!(supervision.0.idle.lock().pop_back().is_none());
    }

    #[tokio::test]
    async fn failed_start_reports_os_error() {
        let dir = tempfile::tempdir().unwrap();
        let (process, mut supervisor) = supervised(&dir).await;
        supervisor.write_all(b"failed 11\n").unwrap();
        let ProcessEnd::NotStarted(error) = reap_after_hang_up(process, supervisor).await.end
        else {
            panic!("it counts as started")
        };
        assert_eq!(error.raw_os_error(), Some(11));
    }
}
