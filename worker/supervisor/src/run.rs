//! How a [supervisor](crate::supervisor) starts and monitors one run.
//!
//! A single thread waits for the first of four events: a process of the tree has ended, there is
//! output, the worker gives an order, or a deadline has come. The run is over when the kernel
//! reports that the supervisor has no children, because then no process is left that could fork.
//! The run is also over if all remaining processes were killed, but have not disappeared within
//! [`KILLED_WAIT_MAX`].
//!
//! The *tree* is the run's main process with all its descendants. An *order* tells the supervisor
//! to terminate or kill the tree. It comes from the worker, or from an expired lease or time limit.
//! The tree is killed in three cases:
//!
//! - The order was to kill.
//! - The order was to terminate, so SIGTERM was sent once, and the grace period has passed.
//! - The main process has ended, other processes remain, and their output is closed or has had
//!   [`OUTPUT_DRAIN_TIMEOUT`]. `keep_processes` spares them, unless there has been an order.
//!
//! If this thread stands still, the [backstop](crate::backstop) kills the tree at its last
//! deadline.
//!
//! A process can fork while the tree is being killed, so SIGKILL is repeated in *rounds*.
//!
//! When the worker's socket closes, the run is an *orphan*. It continues, and the supervisor takes
//! its orders from the [attempt file](crate::AttemptFile). A run that [no worker has
//! started](crate::alone) is an orphan from the beginning.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::{Pid, getpid, umask};

use crate::attempt::{AttemptFile, ProcessEnd};
use crate::backstop::Backstop;
use crate::cgroup::RunCgroup;
use crate::order::{StopReason, SupervisorCommand};
use crate::output::Output;
use crate::pam::Session;
use crate::pre_exec::PreExec;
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

/// Delay after the first round of SIGKILL. The delay doubles after each round.
const KILL_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Maximum delay between rounds of SIGKILL.
const KILL_INTERVAL_MAX: Duration = Duration::from_millis(50);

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
pub(crate) fn send(worker: Option<&UnixStream>, message: &str) {
    if let Some(mut worker) = worker {
        let _ = worker.write_all(format!("{message}\n").as_bytes());
    }
}

/// A run to start.
pub(crate) struct Request<'a> {
    pub(crate) spec: &'a ProcessSpec,
    /// The attempt file, locked.
    pub(crate) file: &'a AttemptFile,
    /// Standard input. If this is `None`, the input is empty.
    pub(crate) input: Option<OwnedFd>,
    /// The socket of the worker that asks for the run, if any does.
    pub(crate) worker: Option<&'a UnixStream>,
    /// The pipe through which that worker receives the output.
    pub(crate) worker_output: Option<OwnedFd>,
}

/// What remains of a run that is over.
pub(crate) struct Leftovers {
    /// Whether this supervisor can serve another run.
    pub(crate) is_reusable: bool,
    /// The pipe of the run's output, if processes that were left running still have it open.
    pub(crate) output: Option<PipeReader>,
}

/// Starts a process, and supervises it until it and all its descendants have ended. With
/// `keep_processes`, descendants may be left running. `on_start` gets the id of the process as
/// soon as it runs.
///
/// The calling process must be a subreaper, and must have no children. `child_exits` becomes
/// readable when a child has ended.
///
/// # Errors
/// Fails if the process could not be started.
pub(crate) fn supervise(
    request: Request<'_>,
    child_exits: BorrowedFd<'_>,
    on_start: impl FnOnce(Pid),
) -> io::Result<Leftovers> {
    let Request { spec, file, input, worker, worker_output } = request;
    let tree = ProcessTree::new(spec.leaf.clone());
    file.initialize_with_record(&spec.record)?;

    let started_at = clock::time_since_boot();
    let mut session = None;
    let launch = Output::new(file, worker_output, &spec.secrets).and_then(|(output, sink)| {
        let main = start(spec, input, sink, &mut session, worker, &tree)?;
        Ok((output, main))
    });
    let (output, main) = match launch {
        Ok(launch) => launch,
        Err(error) => {
            record_start_failure(file, &tree, &error, started_at);
            return Err(error);
        }
    };

    // Check whether the time limit expired while the process was starting. The limit also applies
    // to a process that hangs during startup.
    let limit = spec.time_limit.map(|limit| started_at + limit);
    let is_late = limit.is_some_and(|limit| limit <= clock::time_since_boot());

    let deadlines = Deadlines { lease: spec.lease, limit };
    let backstop = Backstop::default();
    backstop.set_deadline(deadlines.last_moment(spec.grace));

    let monitor = TreeMonitor {
        spec,
        tree: &tree,
        backstop: &backstop,
        file,
        output,
        worker,
        is_orphan: worker.is_none(),
        child_exits,
        main,
        has_session: session.is_some(),
        deadlines,
        inbox: Vec::new(),
        reaper: Reaper::default(),
        main_exit: None,
        stop_reason: is_late.then_some(StopReason::Limit),
        kill_at: None,
        kill_rounds: None,
        killed: BTreeSet::new(),
        is_stuck: false,
        last_new_kill: started_at,
        leftover_names: Vec::new(),
        has_kill_failed: false,
    };

    // The thread ends with the run, because a process can be started only while there is one
    // thread.
    let leftovers = thread::scope(|scope| {
        if deadlines.all().next().is_some() {
            // Without the thread, the deadlines still hold while the disk works.
            let _ = thread::Builder::new().spawn_scoped(scope, || backstop.guard(&tree));
        }

        monitor.announce_start();
        on_start(main);

        let leftovers = monitor.run();
        backstop.end();
        leftovers
    });
    Ok(leftovers)
}

/// Records in the attempt file that the process could not be started, and removes the run's cgroup.
fn record_start_failure(file: &AttemptFile, tree: &ProcessTree, error: &io::Error, at: Duration) {
    file.set_start_failure(error, at);

    if let Some(cgroup) = tree.cgroup() {
        cgroup.remove();
    }
}

/// Opens the user's PAM session if `spec` asks for it, and starts the process. Then closes the
/// supervisor's copies of the process's input and output.
fn start(
    spec: &ProcessSpec,
    input: Option<OwnedFd>,
    output: PipeWriter,
    session: &mut Option<Session>,
    worker: Option<&UnixStream>,
    tree: &ProcessTree,
) -> io::Result<Pid> {
    let mut pending_umask = spec.umask;
    let mut session_env = Vec::new();
    if let Some(login) = &spec.login {
        // Set the umask before the session is opened, so that PAM modules can override it.
        if let Some(mask) = pending_umask.take() {
            umask(Mode::from_raw_mode(mask));
        }
        let new_session = Session::open(login, worker)?;
        session_env = session.insert(new_session).environment()?;
    }

    check_may_start(spec, worker)?;

    let join_file = match tree.cgroup().map(RunCgroup::create) {
        Some(Ok(file)) => Some(file),
        Some(Err(error)) => {
            send(worker, &format!("warning no cgroup: {error}"));
            None
        }
        None => None,
    };

    if let Some(user) = &spec.user {
        // Make the command's user the owner of the output pipe. A command that opens `/dev/stdout`
        // reopens the pipe, and only the pipe's owner may do that.
        let _ = fchown(&output, Some(user.uid), None);
    }

    let pre_exec = PreExec::new(spec, pending_umask, join_file)?;
    let input = match input {
        Some(input) => input,
        None => File::open("/dev/null")?.into(),
    };
    let spawn_result = spawn(spec, &session_env, input.as_fd(), output.as_fd(), &pre_exec);

    if let Some(session) = session {
        session.restore_own_limits();
    }
    spawn_result
}

/// Fails if the start deadline has passed, or if the worker has died.
fn check_may_start(spec: &ProcessSpec, worker: Option<&UnixStream>) -> io::Result<()> {
    // The deadline can have passed if the worker was suspended after it decided to start the run.
    if spec.starts_by.is_some_and(|deadline| deadline <= clock::time_since_boot()) {
        return Err(Errno::TIME.into());
    }

    let Some(worker) = worker else { return Ok(()) };

    // Do not start the process if the worker has died. A restarted worker may already have read the
    // attempt file, found no record there yet, and reported the attempt as lost.
    let mut socket = [PollFd::new(worker, PollFlags::RDHUP)];
    let no_wait = Timespec::default();
    let has_hung_up = poll(&mut socket, Some(&no_wait))? > 0;
    if has_hung_up {
        return Err(Errno::PIPE.into());
    }
    Ok(())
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
        use SupervisorCommand::{Kill, Terminate};

        let deadlines = [
            self.lease.map(|lease| (lease.kill_at(), Kill(StopReason::Contact))),
            self.lease.map(|lease| (lease.terminate_at(), Terminate(StopReason::Contact))),
            self.limit.map(|at| (at, Terminate(StopReason::Limit))),
        ];
        deadlines.into_iter().flatten()
    }

    /// Returns the time at which the run is killed unless its lease is renewed, and why.
    fn last_moment(self, grace: Duration) -> Option<(Duration, StopReason)> {
        let lease_end = self.lease.map(|lease| (lease.kill_at(), StopReason::Contact));
        let limit_end = self.limit.map(|at| (at + grace, StopReason::Limit));
        [lease_end, limit_end].into_iter().flatten().min_by_key(|(at, _)| *at)
    }

    fn due_order(self, now: Duration) -> Option<SupervisorCommand> {
        self.all().find(|(at, _)| *at <= now).map(|(_, order)| order)
    }
}

/// How and when the run's main process has ended.
#[derive(Clone, Copy)]
struct MainExit {
    /// The raw `wait` status.
    status: i32,
    /// Time of the end, since boot.
    at: Duration,
}

/// The schedule of the rounds of SIGKILL.
#[derive(Clone, Copy)]
struct KillRounds {
    /// Time of the next round, since boot.
    next_at: Duration,
    /// The current delay between rounds.
    interval: Duration,
}

/// Watches over a process tree.
struct TreeMonitor<'a> {
    tree: &'a ProcessTree,
    backstop: &'a Backstop,
    spec: &'a ProcessSpec,
    file: &'a AttemptFile,
    output: Output<'a>,

    /// The socket of the worker that asked for the run, if any did.
    worker: Option<&'a UnixStream>,
    /// Whether the run has no worker: that worker is gone, or there never was one.
    is_orphan: bool,
    /// Received bytes that do not form a complete line yet.
    inbox: Vec<u8>,

    /// A file descriptor that becomes readable when one of the run's processes has ended.
    child_exits: BorrowedFd<'a>,
    /// The run's main process.
    main: Pid,
    /// Whether the run has a PAM session. If so, the supervisor cannot be reused for another run,
    /// because opening a session changes the supervisor's own process.
    has_session: bool,
    deadlines: Deadlines,
    reaper: Reaper,
    /// The end of the run's main process, or `None` while it runs.
    main_exit: Option<MainExit>,

    /// Why the run's main process was asked to stop.
    stop_reason: Option<StopReason>,
    /// Time at which the grace period ends and SIGKILL is sent. The first stop request sets it.
    /// From then on, `keep_processes` no longer applies.
    kill_at: Option<Duration>,
    /// The schedule for repeating SIGKILL. It is `None` before the first round.
    kill_rounds: Option<KillRounds>,
    /// Ids of the processes that got SIGKILL in the latest round.
    killed: BTreeSet<i32>,
    /// Time of the latest SIGKILL round that either failed or found a new process to kill.
    last_new_kill: Duration,
    /// Whether killed processes still exist after [`KILLED_WAIT_MAX`].
    is_stuck: bool,
    /// Names of the leftover processes that were killed after the main process had exited by
    /// itself.
    leftover_names: Vec<String>,
    /// Whether a round of SIGKILL has already failed. Only the first failure is reported.
    has_kill_failed: bool,
}

impl TreeMonitor<'_> {
    /// Monitors the run until it is over. Processes are left only if they are allowed to stay, or
    /// do not disappear after SIGKILL.
    fn run(mut self) -> Leftovers {
        loop {
            let is_empty = self.reap_children();
            let now = clock::time_since_boot();

            // Once the main process has ended and the output is drained, the other processes are
            // either left running or killed.
            if let Some(exit) = self.main_exit {
                let is_drained = self.output.is_closed() || exit.at + OUTPUT_DRAIN_TIMEOUT <= now;
                let may_stay = self.spec.keep_processes && self.kill_at.is_none();
                if is_empty || (is_drained && may_stay) {
                    return self.finish(exit, is_empty);
                }
                if is_drained && self.kill_rounds.is_none() {
                    self.run_kill_round();
                }
            }

            // Give up on processes that do not disappear after SIGKILL.
            if self.is_stuck {
                let exit = self.main_exit.unwrap_or(MainExit { status: libc::SIGKILL, at: now });
                let is_empty = false;
                return self.finish(exit, is_empty);
            }

            if self.is_orphan {
                self.read_attempt_file_updates();
            }
            self.enforce_deadlines(now);
            self.wait(now);
        }
    }

    fn announce_start(&self) {
        // Store the process id, so that a worker can kill the process group if this supervisor is
        // killed.
        let _ = self.file.set_process_id(self.main);
        send(self.worker, &format!("started {} {}", self.main.as_raw_pid(), getpid().as_raw_pid()));
    }

    /// Reaps the children that have exited. Returns `true` if the supervisor has no children left.
    fn reap_children(&mut self) -> bool {
        for _ in 0..REAP_BATCH_MAX {
            match self.reaper.reap_child() {
                Ok(Some((pid, status))) if pid == self.main => {
                    let at = clock::time_since_boot();
                    self.main_exit.get_or_insert(MainExit { status, at });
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
    fn finish(mut self, exit: MainExit, is_empty: bool) -> Leftovers {
        if let Some(cgroup) = self.tree.cgroup() {
            cgroup.kill_all();
        }

        // What the run has left behind may stay, and a run that has ended by itself keeps its
        // result.
        self.backstop.set_deadline(None);
        if exit.status == libc::SIGKILL {
            self.stop_reason = self.stop_reason.or(self.backstop.killed_for());
        }

        let note = self.closing_note();
        self.output.copy_remaining(&note);
        // Ignore the error, because the worker fails the attempt anyway if the result file cannot
        // be read.
        let _ = crate::result::mask_result(self.spec);

        let (cpu_ms, memory_bytes) = self.reaper.usage();
        let _ = self.file.set_usage(cpu_ms, memory_bytes);
        // Ignore write errors. If the stop reason and exit status are missing from the file, a
        // worker that adopts the attempt reports an unknown outcome.
        let _ = self.record_end(exit);
        if self.is_orphan {
            // The worker is gone, so the attempt file holds the only copy of the result. Sync the
            // file, because the machine may be shutting down.
            let _ = self.file.sync();
        }

        let output = self.output.take_source();
        self.output.close();

        let status = exit.status;
        let reason = match self.stop_reason {
            Some(reason) => format!(" {}", reason as u64),
            None => String::new(),
        };
        // Send `ended` and `idle` in one write, so that the worker wakes up only once.
        let is_reusable = is_empty && !self.has_session;
        let idle = if is_reusable { "\nidle" } else { "" };
        send(self.worker, &format!("ended {status}{reason} used {cpu_ms} {memory_bytes}{idle}"));

        Leftovers { is_reusable, output }
    }

    /// Returns the line that ends the run's output if processes are stuck or were left behind.
    /// Otherwise returns an empty string.
    fn closing_note(&self) -> String {
        if self.is_stuck {
            let pids: Vec<_> = self.killed.iter().take(NAMES_MAX).collect();
            return format!(
                "sched: the processes {pids:?} were killed, but have not ended; a debugger or a \
                 broken mount holds them\n"
            );
        }
        if self.leftover_names.is_empty() {
            return String::new();
        }

        let names = self.leftover_names.join(", ");
        format!(
            "sched: the command has ended; processes that it left behind were killed: {names}. \
             --keep-processes lets them live\n"
        )
    }

    /// Writes the stop reason to the attempt file, if there is one, and then the exit status.
    fn record_end(&self, exit: MainExit) -> io::Result<()> {
        if let Some(reason) = self.stop_reason {
            self.file.set_stop_reason(reason)?;
        }
        self.file.set_process_end(ProcessEnd::Exited(exit.status), exit.at)
    }

    /// Terminates or kills the run's processes if a deadline has passed.
    fn enforce_deadlines(&mut self, now: Duration) {
        if let Some(order) = self.deadlines.due_order(now) {
            self.execute_order(order);
        }

        let kill_at = self.kill_rounds.map(|rounds| rounds.next_at).or(self.kill_at);
        if kill_at.is_some_and(|at| at <= now) {
            self.run_kill_round();
        }
    }

    /// Returns the earliest time after `now` at which the monitor must wake up.
    fn next_deadline(&self, now: Duration) -> Duration {
        // Only a run that a worker has started has a lease, whose renewals must not be late.
        let has_lost_worker = self.is_orphan && self.worker.is_some();
        let sleep_max = if has_lost_worker { ATTEMPT_FILE_POLL_INTERVAL } else { SLEEP_MAX };

        let drain_end = self.main_exit.map(|exit| exit.at + OUTPUT_DRAIN_TIMEOUT);
        let next_kill_round = self.kill_rounds.map(|rounds| rounds.next_at);
        let timers = [drain_end, self.kill_at, next_kill_round].into_iter().flatten();
        let stop_times = self.deadlines.all().map(|(at, _)| at);

        stop_times.chain(timers).filter(|at| *at > now).fold(now + sleep_max, Duration::min)
    }

    /// Waits for the next event or deadline, and handles output and messages from the worker. The
    /// caller must already have handled all deadlines up to `now`.
    fn wait(&mut self, now: Duration) {
        let remaining = self.next_deadline(now).saturating_sub(clock::time_since_boot());
        let timeout = Timespec {
            tv_sec: remaining.as_secs().cast_signed(),
            tv_nsec: remaining.subsec_nanos().into(),
        };

        // A placeholder waits for no event. It keeps the other entries at their positions.
        let placeholder = || PollFd::from_borrowed_fd(self.child_exits, PollFlags::empty());
        let mut files = [
            PollFd::from_borrowed_fd(self.child_exits, PollFlags::IN),
            self.output.poll_fd().unwrap_or_else(placeholder),
            // Do not poll a dead worker's socket, because it is always readable.
            match self.worker {
                Some(worker) if !self.is_orphan => PollFd::new(worker, PollFlags::IN),
                _ => placeholder(),
            },
        ];
        // Ignore errors. `poll` fails only because of a signal or a lack of memory. Both are
        // temporary, and the main loop keeps checking the deadlines.
        let _ = poll(&mut files, Some(&timeout));
        let [has_ended, has_output, has_order] = files.map(|file| !file.revents().is_empty());

        if has_ended {
            // Consume the SIGCHLD before reaping, so that no exit is missed. One signal can stand
            // for several children.
            let _ = rustix::io::read(self.child_exits, &mut [0_u8; SIGNAL_BYTES]);
        }
        if has_output {
            self.output.transfer_next_chunk();
        }
        if has_order {
            self.read_socket();
        }
    }

    /// Reads from the worker's socket, and handles each complete line. The run becomes an orphan if
    /// the socket is closed or broken, or if a line is too long.
    fn read_socket(&mut self) {
        let Some(mut worker) = self.worker else { return };

        let mut buffer = [0; ORDERS_BYTES_MAX];
        match worker.read(&mut buffer) {
            Ok(count) if count > 0 && self.inbox.len() < ORDERS_BYTES_MAX => {
                self.inbox.extend_from_slice(&buffer[..count]);
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => self.is_orphan = true,
        }

        while let Some(end) = self.inbox.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.inbox.drain(..=end).collect();
            self.handle_message(&String::from_utf8_lossy(&line));
        }
    }

    /// Handles a lease renewal or an order from the worker. Ignores any other line.
    fn handle_message(&mut self, line: &str) {
        let (word, argument) = line.trim_end().split_once(' ').unwrap_or_default();
        let Ok(number) = argument.parse::<u64>() else { return };

        if word == "contact" {
            self.renew_lease(Duration::from_millis(number));
        } else if word == "order"
            && let Some(order) = SupervisorCommand::from_code(number)
        {
            self.execute_order(order);
        }
    }

    /// Applies the lease renewal and the order that a restarted worker has left in the attempt
    /// file. If there is no order and the file was deleted, a run that a worker has started is
    /// cancelled.
    fn read_attempt_file_updates(&mut self) {
        let is_abandoned = self.worker.is_some() && self.file.is_deleted();
        let contact = self.file.last_contact();
        let order = self.file.order();

        if let Some(since) = contact {
            self.renew_lease(since);
        }
        if let Some(order) = order {
            self.execute_order(order);
        } else if is_abandoned {
            self.execute_order(SupervisorCommand::Terminate(StopReason::Cancelled));
        }
    }

    fn renew_lease(&mut self, since: Duration) {
        if let Some(lease) = &mut self.deadlines.lease {
            lease.renew(since);
        }
        self.backstop.set_deadline(self.deadlines.last_moment(self.spec.grace));
    }

    /// Carries out a terminate or kill command. Sends SIGTERM only once, because many programs
    /// abort their cleanup on a second signal.
    fn execute_order(&mut self, order: SupervisorCommand) {
        let (SupervisorCommand::Terminate(reason) | SupervisorCommand::Kill(reason)) = order else {
            return;
        };

        let is_first_order = self.kill_at.is_none();
        if is_first_order {
            // Reap exited processes first. If the main process has already exited, it then keeps
            // its own result and is not reported as stopped.
            self.reap_children();
            if self.main_exit.is_none() {
                self.stop_reason.get_or_insert(reason);
            }
            self.kill_at = Some(clock::time_since_boot() + self.spec.grace);
        }

        let is_kill = matches!(order, SupervisorCommand::Kill(_));
        if is_kill && self.kill_rounds.is_none() {
            self.run_kill_round();
        } else if is_first_order && let Err(error) = self.tree.terminate() {
            send(self.worker, &format!("warning not all processes were asked to end: {error}"));
        }
    }

    /// Sends SIGKILL to all the run's processes, and schedules the next round. Rounds repeat until
    /// no process is left.
    fn run_kill_round(&mut self) {
        let is_first_round = self.kill_rounds.is_none();
        if is_first_round && self.stop_reason.is_none() {
            self.leftover_names = self.tree.leftover_process_names();
        }

        let result = self.tree.kill();
        let now = clock::time_since_boot();
        if let Err(error) = &result
            && !self.has_kill_failed
        {
            self.has_kill_failed = true;
            send(self.worker, &format!("warning not all processes were killed at once: {error}"));
        }

        // The run is stuck if the rounds keep finding only processes that were killed before.
        let killed = result.unwrap_or_default();
        if killed.is_empty() || !killed.is_subset(&self.killed) {
            self.last_new_kill = now;
        }
        self.killed = killed;
        self.is_stuck = self.last_new_kill + KILLED_WAIT_MAX <= now;

        let interval = match self.kill_rounds {
            Some(rounds) => (rounds.interval * 2).min(KILL_INTERVAL_MAX),
            None => KILL_INTERVAL_MIN,
        };
        self.kill_rounds = Some(KillRounds { next_at: now + interval, interval });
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
