//! The worker's handle to a running process, through the socket of its supervisor.

use super::{Lease, StartPermit, Supervisor, SupervisorManager, is_connection_lost};
use rustix::net::{SendFlags, send};
use rustix::process::{Pid, Signal, kill_process_group};
use sched_core::run::ResourceUsage;
use sched_supervisor::{RunCgroup, StopReason, SupervisorCommand, kill_processes_of};
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Limit of unparsed bytes from a supervisor. No valid message is this long.
const MESSAGE_BUFFER_BYTES_MAX: usize = 4096;
/// Time after an order to kill at which the worker kills the processes itself, and between repetitions. A process can block its supervisor
/// by holding the lock of their pipe.
const DIRECT_KILL_INTERVAL: Duration = Duration::from_secs(3);
/// Time after an order to kill at which the worker stops waiting for the supervisor, which a process outside the run can block for ever. A
/// supervisor that is not blocked reports earlier.
pub(super) const BLOCKED_TIMEOUT: Duration = Duration::from_secs(18);
/// How often SIGCONT is sent to the supervisor and the fork server until the process has started, in case something has stopped them.
const SIGCONT_INTERVAL: Duration = Duration::from_millis(100);

/// How a process ended.
#[derive(Debug)]
pub(crate) enum ProcessEnd {
    /// The process exited with this status.
    Exited(ExitStatus),
    /// It could not be started.
    NotStarted(io::Error),
    /// The supervisor was killed together with the process, so the status is unknown.
    Unknown,
    /// It continues without this worker.
    Detached,
    /// It was to be killed, and its supervisor has not reported within [`BLOCKED_TIMEOUT`].
    SupervisorBlocked,
}

/// What became of a process and of those that it started.
#[derive(Debug)]
pub(crate) struct ProcessOutcome {
    pub(crate) end: ProcessEnd,
    /// Why it was ended, unless it has ended by itself.
    pub(crate) why: Option<StopReason>,
    pub(crate) usage: Option<ResourceUsage>,
}

impl From<ProcessEnd> for ProcessOutcome {
    fn from(end: ProcessEnd) -> Self {
        Self { end, why: None, usage: None }
    }
}

impl ProcessOutcome {
    /// Whether no supervisor has taken the request. Then nothing was started, and the request can be repeated.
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
    /// Newer leases; absent for a process that goes on without contact.
    renewals: Option<watch::Receiver<Option<Lease>>>,
    leaf: Option<RunCgroup>,
    /// The start permit, held until the process has started or failed to start.
    permit: Option<StartPermit>,
    main: Option<Pid>,
    /// Orders that are held back until the process has started. Until then only the description is sent, so unread bytes in the socket
    /// prove that nothing was started.
    orders: String,
    end: Option<ProcessEnd>,
    why: Option<StopReason>,
    usage: Option<ResourceUsage>,
    /// When and why the worker kills the processes, if the supervisor was told to.
    direct_kill: Option<(Instant, StopReason)>,
    /// Number of such kills that have reached all processes.
    direct_kills: u32,
    /// The supervisor has ended, or is idle and may have another run.
    closed: bool,
}

impl SupervisedProcess {
    /// Returns a process whose supervisor reads the description from its socket, or will.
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
            permit: Some(permit),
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

    /// Waits until the process and those that must not outlive it have ended, or it could not be started. Cancel-safe.
    pub(crate) async fn wait_for_exit(&mut self) {
        while self.end.is_none() && !self.closed {
            self.handle_next_event().await;
        }
    }

    /// Waits until the process can be left to its supervisor. Returns `false` if it has ended instead.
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
            // If the socket has failed, the read reports it.
            _ = self.supervisor.socket.readable() => self.read_supervisor_messages(),
            () = sleep(SIGCONT_INTERVAL), if !has_started => self.supervision.resume_if_stopped(&self.supervisor),
            () = sleep_until(self.direct_kill.map_or_else(Instant::now, |(at, _)| at)), if self.direct_kill.is_some() => self.kill_directly(),
        }
    }

    fn kill_directly(&mut self) {
        let killed = self.supervisor.pid.map(|pid| kill_processes_of(pid, self.leaf.clone()));
        tracing::warn!(process = ?self.main, ?killed, "processes of a run do not die; killing them again");
        if let Some((at, why)) = &mut self.direct_kill {
            // A blocked supervisor has read no order, and would report an end without a reason.
            *at = Instant::now() + DIRECT_KILL_INTERVAL;
            self.why = Some(*why);
        }
        self.direct_kills += u32::from(!matches!(killed, Some(Err(_))));
        if DIRECT_KILL_INTERVAL * self.direct_kills >= BLOCKED_TIMEOUT {
            self.end = Some(ProcessEnd::SupervisorBlocked);
        }
    }

    /// Gives an order.
    pub(crate) fn give_order(&mut self, order: SupervisorCommand) {
        self.send(&format!("order {}", order.code()));
        self.direct_kill = match order {
            SupervisorCommand::Kill(why) => Some((Instant::now() + DIRECT_KILL_INTERVAL, why)),
            _ => None,
        };
        // A stopped supervisor cannot read the order, so wake it.
        if !self.closed {
            self.supervision.resume_if_stopped(&self.supervisor);
        }
    }

    /// Lets the next command start, although this one has not.
    pub(crate) fn release_start_permit(&mut self) {
        self.permit = None;
    }

    /// Sends a line, once the process has started: before that, its supervisor reads none.
    fn send(&mut self, what: &str) {
        // The supervisor may serve another run by now, which must not get this order.
        if self.closed {
            return;
        }
        self.orders.push_str(what);
        self.orders.push('\n');
        if self.main.is_some() {
            self.send_orders();
        }
    }

    /// Sends the orders. A supervisor that does not read has ended, or will kill by itself.
    fn send_orders(&mut self) {
        // Not with `try_write`: it writes nothing before the runtime has looked at the socket, and orders can come right after the start.
        let _ = send(&*self.supervisor.socket, self.orders.as_bytes(), SendFlags::NOSIGNAL);
        self.orders.clear();
    }

    fn read_supervisor_messages(&mut self) {
        // The supervisor may serve another run by now, whose messages must not be read here.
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
                // A reset means that the supervisor left bytes unread. Before the start, these are the description, so nothing was started.
                if e.kind() == ErrorKind::ConnectionReset && self.main.is_none() && self.end.is_none() {
                    self.end = Some(ProcessEnd::NotStarted(e));
                }
            }
        }
        while let Some(at) = self.inbox.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.inbox.drain(..=at).collect();
            self.handle_message(String::from_utf8_lossy(&line).trim());
        }
        if self.inbox.len() > MESSAGE_BUFFER_BYTES_MAX {
            tracing::warn!("a supervisor talks nonsense and is not listened to any more");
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
                self.end = status.parse().ok().map(|raw| ProcessEnd::Exited(ExitStatus::from_raw(raw)));
                self.why = why.parse().ok().and_then(StopReason::from_code).or(self.why);
            }
            "idle" => {
                self.closed = true;
                self.supervision.0.add_idle_supervisor(self.supervisor.clone());
            }
            "failed" => {
                let error = number().map_or_else(|| io::Error::other(rest.to_owned()), io::Error::from_raw_os_error);
                self.end = Some(ProcessEnd::NotStarted(error));
            }
            // Any other line is a warning from the supervisor.
            _ => tracing::warn!(process = ?self.main, said = line, "supervisor"),
        }
    }

    /// Returns the end, after [`wait_for_exit`](Self::wait_for_exit).
    pub(crate) async fn collect_outcome(mut self) -> ProcessOutcome {
        if self.end.is_none() {
            // The main process dies with its supervisor, but its descendants may have survived.
            tracing::warn!(process = ?self.main, "the supervisor of a process was killed; killing what it held");
            if let Some(main) = self.main {
                let _ = kill_process_group(main, Signal::KILL);
            }
            self.supervision.kill_cgroup(self.leaf.take()).await;
        }
        ProcessOutcome { end: self.end.unwrap_or(ProcessEnd::Unknown), why: self.why, usage: self.usage }
    }
}

fn parse_usage(text: &str) -> Option<ResourceUsage> {
    let (cpu_ms, memory_peak_bytes) = text.split_once(' ')?;
    Some(ResourceUsage { cpu_ms: cpu_ms.parse().ok()?, memory_peak_bytes: memory_peak_bytes.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor_client::ProcessContainment;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream as Socket;

    /// Returns a process, and the supervisor's end of its socket, in which there is a description.
    async fn supervised(dir: &tempfile::TempDir) -> (SupervisedProcess, Socket) {
        let (mut ours, theirs) = Socket::pair().unwrap();
        ours.write_all(b"description").unwrap();
        ours.set_nonblocking(true).unwrap();
        let program = "/no/such/program".into();
        let supervision =
            SupervisorManager::new(program, dir.path(), Duration::ZERO, ProcessContainment::Subreaper).unwrap();
        let permit = supervision.acquire_start_permit().await;
        let supervisor = Supervisor { socket: tokio::net::UnixStream::from_std(ours).unwrap().into(), pid: None };
        (SupervisedProcess::new(supervision, supervisor, None, None, permit), theirs)
    }

    async fn reap_after_hang_up(mut process: SupervisedProcess, supervisor: Socket) -> ProcessOutcome {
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
        let ProcessEnd::NotStarted(error) = reap_after_hang_up(process, supervisor).await.end else {
            panic!("it counts as started")
        };
        assert_eq!(error.raw_os_error(), Some(11));
    }
}
