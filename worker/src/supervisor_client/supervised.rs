//! The worker's handle to a running process. The handle controls the process through a socket to
//! the process's supervisor.
//!
//! After the description of the process, both sides exchange lines of text:
//!
//! ```text
//! worker      contact MS                the lease now counts from this time since boot
//!             order CODE                terminate or kill the run's processes
//! supervisor  started MAIN_PID PID      the process runs; PID is that of the supervisor
//!             failed ERRNO              the process could not be started
//!             ended STATUS [STOP_REASON] used CPU_MS MEMORY_BYTES
//!             idle                      the supervisor can serve another run
//!             warning TEXT              something for the worker's log
//! ```
//!
//! The worker holds its lines back until it has read `started`. So if the supervisor dies with
//! unread bytes before that, they belong to the description, and the process has never started.
//!
//! If a supervisor does not answer a kill order, the worker kills the run's processes itself. This
//! is a *direct kill*. After [`BLOCKED_TIMEOUT`], the worker ends the attempt without an answer.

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
        matches!(&self.end, ProcessEnd::NotStarted(error) if is_connection_lost(error))
    }
}

/// A process under a supervisor. If this is dropped, the process keeps running.
#[derive(Debug)]
pub(crate) struct SupervisedProcess {
    manager: SupervisorManager,
    supervisor: Supervisor,
    inbox: Vec<u8>,
    /// Lease renewals to forward to the supervisor. It is `None` if the process may keep running
    /// without contact with the leader.
    renewals: Option<watch::Receiver<Option<Lease>>>,
    cgroup: Option<RunCgroup>,
    /// The start permit, held until the process has started or failed to start.
    permit: StartPermit,
    /// The run's main process, once it has started.
    main: Option<Pid>,
    /// Messages for the supervisor. The worker holds them back until the process has started, and
    /// sends only the process description before that. So if the supervisor dies with unread bytes
    /// in its socket, the worker knows that the description was not fully read and the process
    /// never started.
    orders: String,

    end: Option<ProcessEnd>,
    stop_reason: Option<StopReason>,
    usage: Option<ResourceUsage>,

    /// The fallback that is set once the worker has asked the supervisor to kill the processes.
    direct_kill: Option<DirectKill>,
    /// Number of times that the worker itself has sent a kill signal that reached all of the run's
    /// processes.
    direct_kills: u32,

    /// Whether the supervisor is done with this run. It has either exited, or become idle and may
    /// now serve another run.
    closed: bool,
}

/// A kill that the worker carries out itself if the supervisor has not reported by then.
#[derive(Clone, Copy, Debug)]
struct DirectKill {
    at: Instant,
    reason: StopReason,
}

impl SupervisedProcess {
    /// Creates the handle, after the process description was sent to `supervisor`. The supervisor
    /// may not have read the description yet.
    pub(super) fn new(
        manager: SupervisorManager,
        supervisor: Supervisor,
        renewals: Option<watch::Receiver<Option<Lease>>>,
        cgroup: Option<RunCgroup>,
        permit: StartPermit,
    ) -> Self {
        Self {
            manager,
            supervisor,
            inbox: Vec::new(),
            renewals,
            cgroup,
            permit,
            main: None,
            orders: String::new(),
            end: None,
            stop_reason: None,
            usage: None,
            direct_kill: None,
            direct_kills: 0,
            closed: false,
        }
    }

    /// Waits until the process has ended, along with any descendants that must not outlive it. Also
    /// returns if the process could not be started. Cancel-safe.
    pub(crate) async fn wait_for_exit(&mut self) {
        while self.is_active() {
            self.handle_next_event().await;
        }
    }

    /// Waits until the process has started. From then on, the supervisor can look after the process
    /// without the worker. Returns `false` if the process has already ended.
    pub(crate) async fn detach(&mut self) -> bool {
        while self.is_active() && self.main.is_none() {
            self.handle_next_event().await;
        }
        self.is_active()
    }

    /// Whether the supervisor still serves this run, and has not reported its end.
    fn is_active(&self) -> bool {
        self.end.is_none() && !self.closed
    }

    /// Waits for a lease renewal, a message from the supervisor or a timer, and handles it.
    async fn handle_next_event(&mut self) {
        let has_started = self.main.is_some();
        let has_direct_kill = self.direct_kill.is_some();
        let direct_kill_at = self.direct_kill.map_or_else(Instant::now, |kill| kill.at);

        // This future never completes if there is no renewal to forward.
        let renewal = async {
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
            since = renewal => self.send(&format!("contact {}", since.as_millis())),
            // Ignore a socket error here, because `read_supervisor_messages` detects it.
            _ = self.supervisor.socket.readable() => self.read_supervisor_messages(),
            () = sleep(SIGCONT_INTERVAL), if !has_started => {
                self.manager.resume_if_stopped(&self.supervisor);
            }
            () = sleep_until(direct_kill_at), if has_direct_kill => self.kill_directly(),
        }
    }

    /// Kills the run's processes without the supervisor, and schedules the next such kill. Gives up
    /// on the supervisor after [`BLOCKED_TIMEOUT`].
    fn kill_directly(&mut self) {
        let killed = self.supervisor.pid.map(|pid| kill_processes_of(pid, self.cgroup.clone()));
        tracing::warn!(
            process = ?self.main,
            ?killed,
            "processes of a run do not die; killing them again"
        );

        if let Some(direct_kill) = &mut self.direct_kill {
            direct_kill.at = Instant::now() + DIRECT_KILL_INTERVAL;
            // Remember the stop reason here. A blocked supervisor has not read the kill request, so
            // it would report the end without a reason.
            self.stop_reason = Some(direct_kill.reason);
        }

        let has_failed = matches!(killed, Some(Err(_)));
        if !has_failed {
            self.direct_kills += 1;
        }
        if DIRECT_KILL_INTERVAL * self.direct_kills >= BLOCKED_TIMEOUT {
            self.end = Some(ProcessEnd::SupervisorBlocked);
        }
    }

    /// Sends a command, such as terminate or kill, to the supervisor.
    pub(crate) fn give_order(&mut self, order: SupervisorCommand) {
        self.send(&format!("order {}", order.code()));
        self.direct_kill = match order {
            SupervisorCommand::Kill(reason) => {
                Some(DirectKill { at: Instant::now() + DIRECT_KILL_INTERVAL, reason })
            }
            _ => None,
        };

        // Send SIGCONT, because a supervisor that a signal has suspended cannot read the command.
        if !self.closed {
            self.manager.resume_if_stopped(&self.supervisor);
        }
    }

    /// Releases the start permit early, so that the next command can start while this command is
    /// still starting.
    pub(crate) fn release_start_permit(&mut self) {
        self.permit = None;
    }

    /// Sends a line to the supervisor. If the process has not started yet, queues the line, because
    /// the supervisor reads no messages before the start.
    fn send(&mut self, line: &str) {
        // Send nothing after this run is over, because the supervisor may already be serving
        // another run.
        if self.closed {
            return;
        }

        self.orders.push_str(line);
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

    /// Reads from the supervisor's socket without waiting, and handles each complete line.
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
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => {
                self.closed = true;
                // A connection reset means that the supervisor exited without reading everything
                // that the worker sent. Until the process starts, the worker sends only the process
                // description. So the supervisor has not read the whole description, and cannot
                // have started the process.
                let is_starting = self.main.is_none() && self.end.is_none();
                if is_starting && error.kind() == ErrorKind::ConnectionReset {
                    self.end = Some(ProcessEnd::NotStarted(error));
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

    /// Handles one line from the supervisor.
    fn handle_message(&mut self, line: &str) {
        let (word, arguments) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "started" => self.on_started(arguments),
            "failed" => self.on_start_failed(arguments),
            "ended" => self.on_ended(arguments),
            "idle" => {
                self.closed = true;
                self.manager.0.add_idle_supervisor(self.supervisor.clone());
            }
            // Any other line is a warning from the supervisor.
            _ => tracing::warn!(process = ?self.main, said = line, "supervisor"),
        }
    }

    /// Handles `started MAIN_PID SUPERVISOR_PID`, and sends the messages that were held back.
    fn on_started(&mut self, arguments: &str) {
        self.permit = None;

        let mut pids = arguments.split(' ');
        self.main = pids.next().and_then(parse_pid);
        self.supervisor.pid = pids.next().and_then(parse_pid);

        self.send_orders();
    }

    /// Handles `failed ERRNO`.
    fn on_start_failed(&mut self, arguments: &str) {
        self.permit = None;

        let error = match arguments.parse::<i32>() {
            Ok(errno) => io::Error::from_raw_os_error(errno),
            Err(_) => io::Error::other(arguments.to_owned()),
        };
        self.end = Some(ProcessEnd::NotStarted(error));
    }

    /// Handles `ended STATUS [STOP_REASON] used CPU_MS MEMORY_BYTES`.
    fn on_ended(&mut self, arguments: &str) {
        let (outcome, usage) = arguments.split_once(" used ").unwrap_or((arguments, ""));
        let (status, reason_code) = outcome.split_once(' ').unwrap_or((outcome, ""));

        self.usage = parse_usage(usage);
        self.end = status.parse().ok().map(|raw| ProcessEnd::Exited(ExitStatus::from_raw(raw)));
        if let Some(reason) = reason_code.parse().ok().and_then(StopReason::from_code) {
            self.stop_reason = Some(reason);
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
            self.manager.kill_cgroup(self.cgroup.take()).await;
        }

        ProcessOutcome {
            end: self.end.unwrap_or(ProcessEnd::Unknown),
            why: self.stop_reason,
            usage: self.usage,
        }
    }
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok()?)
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
        let manager = SupervisorManager::new(
            program,
            dir.path(),
            Duration::ZERO,
            ProcessContainment::Subreaper,
        )
        .unwrap();

        let permit = manager.acquire_start_permit().await;
        let supervisor = Supervisor {
            socket: tokio::net::UnixStream::from_std(ours).unwrap().into(),
            pid: None,
        };
        (SupervisedProcess::new(manager, supervisor, None, None, permit), theirs)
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
        let manager = process.manager.clone();
        let started = format!("started {0} {0}\n", std::process::id());
        supervisor.write_all(format!("{started}ended 0\nidle\n").as_bytes()).unwrap();
        process.wait_for_exit().await;

        let next = manager.0.idle.lock().pop_back().expect("idle");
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
        let manager = process.manager.clone();
        supervisor.write_all(b"ended 0\n").unwrap();
        process.wait_for_exit().await;
        drop(process);
        assert!(manager.0.idle.lock().pop_back().is_none());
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
