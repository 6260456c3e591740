//! How a [supervisor](crate::supervisor) starts and monitors one run.
//!
//! A single thread waits for the first of four events: a process of the tree has ended, there is
//! output, the worker gives an order, or a deadline has come. The run is over when the kernel
//! reports that the supervisor has no children, because then no process is left that could fork.
//! The run is also over if all remaining processes were killed, but have not disappeared within
//! [`KILLED_WAIT_MAX`].
//!
//! When the worker's socket closes, the run continues, and the supervisor takes its orders from the
//! [attempt file](crate::AttemptFile).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::{Pid, getpid, umask};

use crate::attempt::{AttemptFile, ProcessEnd};
use crate::order::{StopReason, SupervisorCommand};
use crate::output::Output;
use crate::pam::Session;
use crate::pre_exec::PreExec;
use crate::request::Files;
use crate::spawn::spawn;
use crate::spec::ProcessSpec;
use crate::tree::{NAMES_MAX, ProcessTree};
use crate::usage::Reaper;
use crate::{ATTEMPT_FILE_POLL_INTERVAL, Lease, clock};

/// How long other processes may still write output after the run's main process has ended.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time between two checks of the deadlines. Timers stop while the machine is suspended, so
/// a deadline could pass unnoticed during a long sleep.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Initial and maximum delay between rounds of SIGKILL. The delay doubles after each round.
const KILL_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// How long to wait for killed processes to disappear. The wait is limited, because a debugger or a
/// broken mount can prevent a process from ever disappearing. Giving up is safe, because a killed
/// process never runs code again.
const KILLED_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of bytes to read from the worker's socket at once. This is enough to reach the
/// newest lease renewal, even if many messages have piled up during a stall.
const ORDERS_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of children to reap in one batch. Without a limit, a constant stream of exiting
/// processes could keep the supervisor from ever killing the run.
const REAP_BATCH_MAX: usize = 1000;
/// Size of the record that a signalfd returns for one signal.
const SIGNAL_BYTES: usize = 128;

/// Sends a line to the worker. Errors are ignored, because the worker may be dead.
pub(crate) fn send(mut worker: &UnixStream, message: &str) {
    let _ = worker.write_all(format!("{message}\n").as_bytes());
}

/// Starts a process, and supervises it until it and all its descendants have ended. With
/// `keep_processes`, descendants may be left running. Returns whether this supervisor can serve
/// another run.
///
/// The calling process must be a subreaper, and must have no children. `ends` becomes readable when
/// a child has ended.
///
/// # Errors
/// Fails if the process could not be started.
pub(crate) fn supervise(
    spec: &ProcessSpec,
    files: Files<OwnedFd>,
    worker: &UnixStream,
    ends: BorrowedFd<'_>,
) -> io::Result<bool> {
    let tree = ProcessTree::new(spec.leaf.clone());
    let file = AttemptFile::from(files.attempt);
    file.initialize_with_record(&spec.record)?;
    let started = clock::time_since_boot();
    let mut session = None;
    let begun = Output::new(&file, files.output, &spec.secrets).and_then(|(output, sink)| {
        Ok((output, start(spec, files.input, sink, &mut session, worker, &tree)?))
    });
    let (output, main) = begun.inspect_err(|e| {
        let error = e.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
        let _ = file.set_process_end(ProcessEnd::NotStarted(error), started);
        if let Some(leaf) = tree.cgroup() {
            leaf.remove();
        }
    })?;
    // Store the process id, so that a worker can kill the process group if this supervisor is
    // killed.
    let _ = file.set_process_id(main);
    send(worker, &format!("started {} {}", main.as_raw_pid(), getpid().as_raw_pid()));
    let limit = spec.time_limit.map(|limit| started + limit);
    // Check whether the time limit expired while the process was starting. The limit also applies
    // to a process that hangs during startup.
    let is_late = limit.is_some_and(|limit| limit <= clock::time_since_boot());
    let watch = TreeMonitor {
        spec,
        tree,
        file: &file,
        output,
        worker,
        is_orphan: false,
        ends,
        main,
        has_session: session.is_some(),
        deadlines: Deadlines { lease: spec.lease, limit },
        inbox: Vec::new(),
        reaper: Reaper::default(),
        ended: None,
        why: is_late.then_some(StopReason::Limit),
        kill_at: None,
        killing: None,
        killed: BTreeSet::new(),
        is_stuck: false,
        last_new_kill: started,
        left: Vec::new(),
        has_failed: false,
    };
    Ok(watch.run() && session.is_none())
}

/// Opens the user's PAM session if `spec` asks for it, and starts the process. Then closes the
/// supervisor's copies of the process's input and output.
fn start(
    spec: &ProcessSpec,
    input: Option<OwnedFd>,
    output: PipeWriter,
    session: &mut Option<Session>,
    worker: &UnixStream,
    tree: &ProcessTree,
) -> io::Result<Pid> {
    let mut mask = spec.umask;
    let mut defaults = Vec::new();
    if let Some(login) = &spec.login {
        // Set the umask before the session is opened, so that PAM modules can override it.
        mask.take().map(Mode::from_raw_mode).map(umask);
        defaults = session.insert(Session::open(login, worker)?).environment()?;
    }
    if spec.starts_by.is_some_and(|by| by <= clock::time_since_boot()) {
        // Do not start, because the start deadline has passed. This happens if the worker was
        // suspended after it decided to start the run.
        return Err(Errno::TIME.into());
    }
    // Do not start the process if the worker has died. A restarted worker may already have read the
    // attempt file, found no record there yet, and reported the attempt as lost.
    if poll(&mut [PollFd::new(worker, PollFlags::RDHUP)], Some(&Timespec::default()))? > 0 {
        return Err(Errno::PIPE.into());
    }
    let cgroup = match tree.cgroup().map(crate::cgroup::RunCgroup::create) {
        Some(Ok(file)) => Some(file),
        Some(Err(e)) => {
            send(worker, &format!("warning no cgroup: {e}"));
            None
        }
        None => None,
    };
    if let Some(user) = &spec.user {
        // Make the command's user the owner of the output pipe. A command that opens `/dev/stdout`
        // reopens the pipe, and only the pipe's owner may do that.
        let _ = fchown(&output, Some(user.uid), None);
    }
    let birth = PreExec::new(spec, mask, cgroup)?;
    let input = match input {
        Some(input) => input,
        None => File::open("/dev/null")?.into(),
    };
    let started = spawn(spec, &defaults, input.as_fd(), output.as_fd(), &birth);
    session.iter().for_each(Session::restore_own_limits);
    started
}

/// The deadlines at which the supervisor stops a run on its own, measured since boot.
#[derive(Clone, Copy)]
struct Deadlines {
    /// The attempt's lease. It is `None` if the process may run without contact with the leader.
    lease: Option<Lease>,
    /// Time at which the attempt's time limit expires.
    limit: Option<Duration>,
}

impl Deadlines {
    /// Returns each deadline with the command to execute when it passes. The most urgent command
    /// comes first.
    fn all(self) -> impl Iterator<Item = (Duration, SupervisorCommand)> {
        let lease = self.lease.into_iter().flat_map(|lease| {
            [
                (lease.kill_at(), SupervisorCommand::Kill(StopReason::Contact)),
                (lease.terminate_at(), SupervisorCommand::Terminate(StopReason::Contact)),
            ]
        });
        lease.chain(self.limit.map(|at| (at, SupervisorCommand::Terminate(StopReason::Limit))))
    }

    fn due_order(self, now: Duration) -> Option<SupervisorCommand> {
        self.all().find(|(at, _)| *at <= now).map(|(_, order)| order)
    }
}

/// Watches over a process tree.
struct TreeMonitor<'a> {
    tree: ProcessTree,
    spec: &'a ProcessSpec,
    file: &'a AttemptFile,
    output: Output<'a>,
    worker: &'a UnixStream,
    /// Whether the worker that asked for the run is gone.
    is_orphan: bool,
    /// A file descriptor that becomes readable when one of the run's processes has ended.
    ends: BorrowedFd<'a>,
    /// The run's main process.
    main: Pid,
    /// Whether the run has a PAM session. If so, the supervisor cannot be reused for another run,
    /// because opening a session changes the supervisor's own process.
    has_session: bool,
    deadlines: Deadlines,
    /// Received bytes that do not form a complete line yet.
    inbox: Vec<u8>,
    reaper: Reaper,
    /// Wait status and end time of the run's main process, once it has ended.
    ended: Option<(i32, Duration)>,
    /// Why the run's main process was asked to stop.
    why: Option<StopReason>,
    /// Time at which the grace period ends and SIGKILL is sent. The first stop request sets it.
    /// From then on, `keep_processes` no longer applies.
    kill_at: Option<Duration>,
    /// Time of the next round of SIGKILL, and the current delay between rounds. It is `None` before
    /// the first round.
    killing: Option<(Duration, Duration)>,
    /// Ids of the processes that got SIGKILL in the latest round.
    killed: BTreeSet<i32>,
    /// Time of the latest SIGKILL round that either failed or found a new process to kill.
    last_new_kill: Duration,
    /// Whether killed processes still exist after [`KILLED_WAIT_MAX`].
    is_stuck: bool,
    /// Names of the leftover processes that were killed after the main process had exited by
    /// itself.
    left: Vec<String>,
    /// Whether a round of SIGKILL has already failed. Only the first failure is reported.
    has_failed: bool,
}

impl TreeMonitor<'_> {
    /// Monitors the run until it is over. Returns `true` if no process is left. Returns `false` if
    /// some processes are allowed to stay, or do not disappear after SIGKILL.
    fn run(mut self) -> bool {
        loop {
            let is_empty = self.reap_children();
            let now = clock::time_since_boot();
            if let Some((status, at)) = self.ended {
                let is_quiet = self.output.is_closed() || at + OUTPUT_DRAIN_TIMEOUT <= now;
                if is_empty || (is_quiet && self.spec.keep_processes && self.kill_at.is_none()) {
                    self.finish(status, at, is_empty);
                    return is_empty;
                }
                if is_quiet && self.killing.is_none() {
                    self.kill();
                }
            }
            if self.is_stuck {
                let (status, at) = self.ended.unwrap_or((libc::SIGKILL, now));
                self.finish(status, at, false);
                return false;
            }
            if self.is_orphan {
                self.read_attempt_file_updates();
            }
            self.enforce_deadlines(now);
            self.wait(now);
        }
    }

    /// Reaps the children that have exited. Returns `true` if the supervisor has no children left.
    fn reap_children(&mut self) -> bool {
        for _ in 0..REAP_BATCH_MAX {
            match self.reaper.reap_child() {
                Ok(Some((pid, status))) if pid == self.main => {
                    self.ended.get_or_insert((status, clock::time_since_boot()));
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                // The call fails only if no child processes are left.
                Err(_) => return true,
            }
        }
        false
    }

    /// Records the run's end in the attempt file, and then reports it to the worker. The file comes
    /// first, because the worker may die before it reads the report.
    fn finish(mut self, status: i32, at: Duration, is_empty: bool) {
        if let Some(leaf) = self.tree.cgroup() {
            leaf.kill_all();
        }
        self.output.copy_remaining(&match self.left.is_empty() {
            _ if self.is_stuck => format!(
                "sched: the processes {:?} were killed, but have not ended; a debugger or a \
                 broken mount holds them\n",
                self.killed.iter().take(NAMES_MAX).collect::<Vec<_>>()
            ),
            true => String::new(),
            false => format!(
                "sched: the command has ended; processes that it left behind were killed: {}. \
                 --keep-processes lets them live\n",
                self.left.join(", ")
            ),
        });
        // Ignore the error, because the worker fails the attempt anyway if the result file cannot
        // be read.
        let _ = crate::result::mask_result(self.spec);
        let (cpu_ms, memory_bytes) = self.reaper.usage();
        let _ = self.file.set_usage(cpu_ms, memory_bytes);
        // Ignore write errors. If the stop reason and exit status are missing from the file, a
        // worker that adopts the attempt reports an unknown outcome.
        let noted = self.why.map_or(Ok(()), |why| self.file.set_stop_reason(why));
        let _ = noted.and_then(|()| self.file.set_process_end(ProcessEnd::Exited(status), at));
        if self.is_orphan {
            // The worker is gone, so the attempt file holds the only copy of the result. Sync the
            // file, because the machine may be shutting down.
            let _ = self.file.sync();
        }
        self.output.close();
        let why = self.why.map_or(String::new(), |why| format!(" {}", why as u64));
        // Send `ended` and `idle` in one write, so that the worker wakes up only once.
        let idle = if is_empty && !self.has_session { "\nidle" } else { "" };
        send(self.worker, &format!("ended {status}{why} used {cpu_ms} {memory_bytes}{idle}"));
    }

    /// Terminates or kills the run's processes if a deadline has passed.
    fn enforce_deadlines(&mut self, now: Duration) {
        if let Some(order) = self.deadlines.due_order(now) {
            self.execute_order(order);
        }
        let kill_at = self.killing.map(|(again, _)| again).or(self.kill_at);
        if kill_at.is_some_and(|at| at <= now) {
            self.kill();
        }
    }

    fn next_deadline(&self, now: Duration) -> Duration {
        let last_words = self.ended.map(|(_, at)| at + OUTPUT_DRAIN_TIMEOUT);
        let others = [last_words, self.kill_at, self.killing.map(|(again, _)| again)];
        let all = self.deadlines.all().map(|(at, _)| at);
        let later = all.chain(others.into_iter().flatten()).filter(|at| *at > now);
        let longest = if self.is_orphan { ATTEMPT_FILE_POLL_INTERVAL } else { SLEEP_MAX };
        later.fold(now + longest, Duration::min)
    }

    /// Waits for the next event or deadline, and handles output and messages from the worker. The
    /// caller must already have handled all deadlines up to `now`.
    fn wait(&mut self, now: Duration) {
        let timeout = self.next_deadline(now).saturating_sub(clock::time_since_boot());
        let timeout = Timespec {
            tv_sec: timeout.as_secs().cast_signed(),
            tv_nsec: timeout.subsec_nanos().into(),
        };
        let never = || PollFd::from_borrowed_fd(self.ends, PollFlags::empty());
        let mut files = [
            PollFd::from_borrowed_fd(self.ends, PollFlags::IN),
            self.output.poll_fd().unwrap_or_else(never),
            // Do not poll a dead worker's socket, because it is always readable.
            if self.is_orphan { never() } else { PollFd::new(self.worker, PollFlags::IN) },
        ];
        // Ignore errors. `poll` fails only because of a signal or a lack of memory. Both are
        // temporary, and the main loop keeps checking the deadlines.
        let _ = poll(&mut files, Some(&timeout));
        let [has_ended, has_output, has_order] = files.map(|file| !file.revents().is_empty());
        if has_ended {
            // Consume the SIGCHLD before reaping, so that no exit is missed. One signal can stand
            // for several children.
            let _ = rustix::io::read(self.ends, &mut [0_u8; SIGNAL_BYTES]);
        }
        if has_output {
            self.output.transfer_next_chunk();
        }
        if has_order {
            self.read_socket();
        }
    }

    fn read_socket(&mut self) {
        let mut buffer = [0; ORDERS_BYTES_MAX];
        match self.worker.read(&mut buffer) {
            Ok(count) if count > 0 && self.inbox.len() < ORDERS_BYTES_MAX => {
                self.inbox.extend_from_slice(&buffer[..count]);
            }
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            _ => self.is_orphan = true,
        }
        while let Some(end) = self.inbox.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.inbox.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            let (word, number) = line.trim_end().split_once(' ').unwrap_or_default();
            match (word, number.parse().ok()) {
                ("contact", Some(since)) => {
                    self.apply_update(Some(Duration::from_millis(since)), None)
                }
                ("order", Some(code)) => {
                    self.apply_update(None, SupervisorCommand::from_code(code))
                }
                _ => {}
            }
        }
    }

    fn read_attempt_file_updates(&mut self) {
        let abandoned =
            self.file.is_deleted().then_some(SupervisorCommand::Terminate(StopReason::Cancelled));
        self.apply_update(self.file.last_contact(), self.file.order().or(abandoned));
    }

    fn apply_update(&mut self, contact: Option<Duration>, order: Option<SupervisorCommand>) {
        if let (Some(lease), Some(since)) = (&mut self.deadlines.lease, contact) {
            lease.renew(since);
        }
        if let Some(order) = order {
            self.execute_order(order);
        }
    }

    /// Carries out a terminate or kill command. Sends SIGTERM only once, because many programs
    /// abort their cleanup on a second signal.
    fn execute_order(&mut self, order: SupervisorCommand) {
        let (SupervisorCommand::Terminate(why) | SupervisorCommand::Kill(why)) = order else {
            return;
        };
        let is_first = self.kill_at.is_none();
        if is_first {
            // Reap exited processes first. If the main process has already exited, it then keeps
            // its own result and is not reported as stopped.
            self.reap_children();
            self.why = self.why.or(self.ended.is_none().then_some(why));
            self.kill_at = Some(clock::time_since_boot() + self.spec.grace);
        }
        if order == SupervisorCommand::Kill(why) && self.killing.is_none() {
            self.kill();
        } else if is_first && let Err(e) = self.tree.terminate() {
            send(self.worker, &format!("warning not all processes were asked to end: {e}"));
        }
    }

    /// Sends SIGKILL to all the run's processes, and schedules the next round. Rounds repeat until
    /// no process is left.
    fn kill(&mut self) {
        let pause = match self.killing {
            Some((_, pause)) => (pause * 2).min(KILL_INTERVALS.1),
            None => {
                if self.why.is_none() {
                    self.left = self.tree.leftover_process_names();
                }
                KILL_INTERVALS.0
            }
        };
        let killed = self.tree.kill();
        let now = clock::time_since_boot();
        if let Err(e) = &killed
            && !std::mem::replace(&mut self.has_failed, true)
        {
            send(self.worker, &format!("warning not all processes were killed at once: {e}"));
        }
        let killed = killed.unwrap_or_default();
        if killed.is_empty() || !killed.is_subset(&self.killed) {
            self.last_new_kill = now;
        }
        self.killed = killed;
        self.is_stuck = self.last_new_kill + KILLED_WAIT_MAX <= now;
        self.killing = Some((now + pause, pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_deadline_applies() {
        let s = Duration::from_secs;
        let ask = SupervisorCommand::Terminate(StopReason::Contact);
        let kill = SupervisorCommand::Kill(StopReason::Contact);
        let table = [
            (Some(10), None, 105, None),
            (Some(10), None, 106, Some(ask)),
            (Some(10), None, 108, Some(kill)),
            (Some(300), None, 379, None),
            (Some(300), None, 380, Some(ask)),
            (Some(300), None, 390, Some(kill)),
            (None, Some(105), 104, None),
            (None, Some(105), 105, Some(SupervisorCommand::Terminate(StopReason::Limit))),
            (Some(10), Some(103), 108, Some(kill)),
            (None, None, 1_000_000, None),
        ];
        for (length, limit, now, due) in table {
            let lease = length.map(|length| Lease { since: s(100), length: s(length) });
            let limit = limit.map(s);
            assert_eq!(
                Deadlines { lease, limit }.due_order(s(now)),
                due,
                "{lease:?} {limit:?} at {now}"
            );
        }
    }
}
