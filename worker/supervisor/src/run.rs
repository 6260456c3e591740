//! One run of a [supervisor](crate::supervisor).
//!
//! A single thread waits for the first of three events: a process of the tree has ended, the worker gives an order, or a deadline has come.
//! The run is over when the kernel reports that the supervisor has no children, because then no process is left and none can appear.

use crate::Lease;
use crate::birth::Birth;
use crate::clock;
use crate::landlock::Ruleset;
use crate::request::Files;
use crate::spawn::spawn;
use crate::spec::Spec;
use crate::tree::Tree;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, getpid, wait};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Time between SIGTERM and SIGKILL after the worker has died. The worker's lease continues to run.
const DEAD_WORKER_GRACE: Duration = Duration::from_secs(2);
/// Maximum time between two checks of the deadlines. Timers stop while the machine is suspended, so deadlines may pass unnoticed.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// First and maximum time between two rounds of killing.
const KILL_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// Maximum length of an order.
const ORDER_BYTES_MAX: usize = 128;
/// Processes whose status is collected at a time. Processes that end faster than that must not keep the supervisor from killing.
const COLLECT_MAX: usize = 1000;
/// Size of what a signal file returns for one signal.
const SIGNAL_BYTES: usize = 128;

/// Sends a line to the worker. Errors are ignored, because the worker may be dead.
pub(crate) fn send(mut worker: &UnixStream, message: &str) {
    let _ = worker.write_all(format!("{message}\n").as_bytes());
}

/// Supervises a process until it and all its descendants have ended, or the remaining ones may stay. Returns whether none is left. This
/// process must be a subreaper without children, and in the view of the process. `ends` is readable when a child has ended.
///
/// # Errors
/// The process was not started.
pub(crate) fn supervise(
    spec: &Spec,
    files: Files<OwnedFd>,
    rules: Option<&Ruleset>,
    worker: &UnixStream,
    ends: BorrowedFd<'_>,
) -> io::Result<bool> {
    let tree = Tree::below_this_process(spec.leaf.clone());
    if spec.starts_by.is_some_and(|by| by <= clock::boot()) {
        // The worker was suspended between its decision to start and now.
        return Err(Errno::TIME.into());
    }
    let started = clock::boot();
    let main = start(spec, files, rules, worker, &tree).inspect_err(|_| {
        if let Some(leaf) = tree.leaf() {
            leaf.remove();
        }
    })?;
    send(
        worker,
        &format!("started {} {}", main.as_raw_pid(), getpid().as_raw_pid()),
    );
    let mut watch = Watch {
        tree,
        worker,
        ends,
        main,
        keep_processes: spec.keep_processes,
        lease: spec.lease,
        limit: spec.time_limit.map(|limit| started + limit),
        grace: spec.grace,
        inbox: Vec::new(),
        is_over: false,
        is_ending: false,
        abandoned: None,
        killing: None,
        has_failed: false,
    };
    Ok(watch.run())
}

/// Starts the process and closes the supervisor's copies of its files, so that readers of its output see the end.
fn start(
    spec: &Spec,
    files: Files<OwnedFd>,
    rules: Option<&Ruleset>,
    worker: &UnixStream,
    tree: &Tree,
) -> io::Result<Pid> {
    let cgroup = match tree.leaf().map(crate::leaf::Leaf::create) {
        Some(Ok(file)) => Some(file),
        Some(Err(e)) => {
            send(worker, &format!("warning no cgroup: {e}"));
            None
        }
        None => None,
    };
    let mut birth = Birth::new(&spec.dirs, spec.user.as_ref(), spec.umask, spec.limits)?;
    if let Some(confinement) = &spec.confinement {
        birth = birth.confined(confinement, rules)?;
    }
    let birth = birth.supervised(cgroup.map(Into::into)).on_trial(spec.is_trial);
    let input = match files.input {
        Some(input) => input,
        None => File::open("/dev/null")?.into(),
    };
    spawn(spec, input.as_fd(), files.output.as_fd(), &birth)
}

/// How to end the process tree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Terminate,
    Kill,
}

/// Watches over a process tree.
struct Watch<'a> {
    tree: Tree,
    worker: &'a UnixStream,
    /// Readable when a process of the tree has ended.
    ends: BorrowedFd<'a>,
    /// The run's own process.
    main: Pid,
    /// Whether others may continue after it.
    keep_processes: bool,
    /// The worker's lease. `None` if the process may run without contact to the leader.
    lease: Option<Lease>,
    /// When the time limit expires.
    limit: Option<Duration>,
    grace: Duration,
    /// The beginning of an order.
    inbox: Vec<u8>,
    /// Whether the run's own process has ended.
    is_over: bool,
    /// Whether the tree is being ended. Then no process may stay.
    is_ending: bool,
    /// When the tree is killed because the worker has died.
    abandoned: Option<Duration>,
    /// When the tree is killed again, and the pause before that. Absent until the first time.
    killing: Option<(Duration, Duration)>,
    /// Whether killing has failed once.
    has_failed: bool,
}

impl Watch<'_> {
    /// Returns `true` when no process is left, or `false` when the remaining ones may stay.
    fn run(&mut self) -> bool {
        loop {
            let (status, is_empty) = self.collect();
            let ended = status.map(|status| format!("ended {status}"));
            if is_empty {
                self.finish(ended);
                return true;
            }
            if let Some(ended) = ended {
                send(self.worker, &ended);
                // If the process was told to end, the others were too, or are about to be.
                if self.keep_processes && !self.is_ending {
                    return false;
                }
            }
            let now = clock::boot();
            self.act(now);
            self.wait(now);
        }
    }

    /// Collects the status of processes that have ended. Returns that of the run's own if it is among them, and whether none is left.
    fn collect(&mut self) -> (Option<i32>, bool) {
        let mut own = None;
        for _ in 0..COLLECT_MAX {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.main && !self.is_over => {
                    self.is_over = true;
                    own = Some(status.as_raw());
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => break,
                // No children are left. This is the only other error.
                Err(_) => return (own, true),
            }
        }
        (own, false)
    }

    /// Removes the cgroup, and tells the worker that the supervisor is idle. `ended` is a report that is not sent yet.
    fn finish(&self, mut ended: Option<String>) {
        if let Some(leaf) = self.tree.leaf() {
            // The removal can take long.
            if let Some(ended) = ended.take() {
                send(self.worker, &ended);
            }
            leaf.kill_all();
        }
        match ended {
            // One message wakes the worker only once.
            Some(ended) => send(self.worker, &format!("{ended}\nidle")),
            None => send(self.worker, "idle"),
        }
    }

    /// Does what is due.
    fn act(&mut self, now: Duration) {
        if let Some((again, _)) = self.killing {
            if again <= now {
                self.kill();
            }
            return;
        }
        if let Some((urgency, why)) = self.due(now) {
            if !self.is_ending {
                // Tells the worker that the supervisor ends the tree without an order.
                send(self.worker, &format!("overruled {why}"));
            }
            match urgency {
                Urgency::Terminate => self.terminate(),
                Urgency::Kill => self.kill(),
            }
        }
    }

    /// Returns the action that is due without an order, with the reason.
    fn due(&self, now: Duration) -> Option<(Urgency, &'static str)> {
        let lease = self
            .lease
            .and_then(|lease| step(now, lease.terminate_at(), lease.kill_at()));
        let limit = self.limit.and_then(|at| step(now, at, at + self.grace));
        let abandoned = self.abandoned.filter(|at| *at <= now).map(|_| Urgency::Kill);
        let all = [(lease, "contact"), (limit, "limit"), (abandoned, "worker")];
        let due = all.into_iter().filter_map(|(urgency, why)| Some((urgency?, why)));
        due.reduce(|first, next| if next.0 > first.0 { next } else { first })
    }

    fn next_deadline(&self, now: Duration) -> Duration {
        let lease = self.lease.map(|lease| [lease.terminate_at(), lease.kill_at()]);
        let limit = self.limit.map(|at| [at, at + self.grace]);
        let others = [self.abandoned, self.killing.map(|(again, _)| again)];
        let all = lease.into_iter().chain(limit).flatten();
        let later = all.chain(others.into_iter().flatten()).filter(|at| *at > now);
        later.fold(now + SLEEP_MAX, Duration::min)
    }

    /// Waits for the next event, and reads orders. What was due at `now` is done.
    fn wait(&mut self, now: Duration) {
        let timeout = self.next_deadline(now).saturating_sub(clock::boot());
        let timeout = Timespec {
            tv_sec: timeout.as_secs().cast_signed(),
            tv_nsec: timeout.subsec_nanos().into(),
        };
        let mut files = [
            PollFd::from_borrowed_fd(self.ends, PollFlags::IN),
            PollFd::new(self.worker, PollFlags::IN),
        ];
        // The socket of a dead worker is always readable.
        let count = if self.abandoned.is_some() { 1 } else { 2 };
        let polled = poll(&mut files[..count], Some(&timeout));
        let [has_ended, has_order] = files.map(|file| !file.revents().is_empty());
        match polled {
            Ok(_) => {}
            Err(Errno::INTR) => return,
            // Without orders, the process might never be stopped.
            Err(_) => return self.kill(),
        }
        if has_ended {
            // One signal can stand for several processes, so it is taken before they are collected.
            let _ = rustix::io::read(self.ends, &mut [0_u8; SIGNAL_BYTES]);
        }
        if has_order {
            self.read_orders();
        }
    }

    fn read_orders(&mut self) {
        let mut buffer = [0; ORDER_BYTES_MAX];
        match self.worker.read(&mut buffer) {
            Ok(count) if count > 0 => self.inbox.extend_from_slice(&buffer[..count]),
            Err(e) if e.kind() == ErrorKind::Interrupted => return,
            _ => return self.abandon(),
        }
        while let Some(end) = self.inbox.iter().position(|byte| *byte == b'\n') {
            let order: Vec<u8> = self.inbox.drain(..=end).collect();
            if self.execute(&order) && self.killing.is_none() {
                self.kill();
            }
        }
        // An invalid order: the worker is broken.
        if self.inbox.len() > ORDER_BYTES_MAX {
            self.abandon();
        }
    }

    /// Executes an order. Returns whether to kill the tree.
    fn execute(&mut self, order: &[u8]) -> bool {
        let order = String::from_utf8_lossy(order);
        let mut words = order.split_ascii_whitespace();
        match words.next() {
            Some("lease") => {
                let mut millis = || Some(Duration::from_millis(words.next()?.parse().ok()?));
                if let (Some(lease), Some(since), Some(length)) = (&mut self.lease, millis(), millis()) {
                    *lease = Lease { since, length };
                }
            }
            Some("terminate") => self.terminate(),
            Some("kill") => return true,
            // Ignore orders of newer versions.
            _ => {}
        }
        false
    }

    /// Ends the tree after the worker has died. The lease or the time limit may kill it earlier.
    fn abandon(&mut self) {
        self.terminate();
        self.abandoned = Some(clock::boot() + DEAD_WORKER_GRACE);
    }

    /// Asks the processes to end, only once, because many programs abort their cleanup on a second signal.
    fn terminate(&mut self) {
        if std::mem::replace(&mut self.is_ending, true) {
            return;
        }
        if let Err(e) = self.tree.terminate() {
            send(
                self.worker,
                &format!("warning not all processes were asked to end: {e}"),
            );
        }
    }

    /// Kills the tree, and does so again and again until no process is left.
    fn kill(&mut self) {
        self.is_ending = true;
        let pause = match self.killing {
            Some((_, pause)) => (pause * 2).min(KILL_INTERVALS.1),
            None => {
                self.report_remaining();
                KILL_INTERVALS.0
            }
        };
        if let Err(e) = self.tree.kill()
            && !std::mem::replace(&mut self.has_failed, true)
        {
            send(
                self.worker,
                &format!("warning not all processes were killed at once: {e}"),
            );
        }
        self.killing = Some((clock::boot() + pause, pause));
    }

    /// Names the processes that are still running after the run's own has ended.
    fn report_remaining(&self) {
        if self.is_over {
            let names = self.tree.names();
            if !names.is_empty() {
                send(self.worker, &format!("left {}", names.join(" ")));
            }
        }
    }
}

fn step(now: Duration, terminate_at: Duration, kill_at: Duration) -> Option<Urgency> {
    if now >= kill_at {
        Some(Urgency::Kill)
    } else {
        (now >= terminate_at).then_some(Urgency::Terminate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn watch(worker: &UnixStream, lease: Option<Lease>, limit: Option<Duration>) -> Watch<'_> {
        Watch {
            tree: Tree::below_this_process(None),
            ends: worker.as_fd(),
            worker,
            main: getpid(),
            keep_processes: false,
            lease,
            limit,
            grace: s(5),
            inbox: Vec::new(),
            is_over: false,
            is_ending: false,
            abandoned: None,
            killing: None,
            has_failed: false,
        }
    }

    #[test]
    fn the_more_urgent_of_lease_and_time_limit_applies() {
        let lease = Lease {
            since: s(100),
            length: s(10),
        };
        let table = [
            (Some(lease), None, 105, None, 106),
            (Some(lease), None, 106, Some((Urgency::Terminate, "contact")), 107),
            (Some(lease), None, 108, Some((Urgency::Kill, "contact")), 109),
            (None, Some(s(105)), 104, None, 105),
            (None, Some(s(105)), 105, Some((Urgency::Terminate, "limit")), 106),
            (None, Some(s(105)), 110, Some((Urgency::Kill, "limit")), 111),
            (Some(lease), Some(s(103)), 108, Some((Urgency::Kill, "contact")), 109),
            (Some(lease), Some(s(101)), 106, Some((Urgency::Kill, "limit")), 107),
            (None, None, 1_000_000, None, 1_000_001),
        ];
        for (lease, limit, now, due, next) in table {
            let (worker, _) = UnixStream::pair().unwrap();
            let watch = watch(&worker, lease, limit);
            assert!(watch.due(s(now)) == due, "{lease:?} {limit:?} at {now}");
            assert_eq!(watch.next_deadline(s(now)), s(next), "{lease:?} {limit:?} at {now}");
        }
    }

    #[test]
    fn valid_orders_are_executed_and_others_ignored() {
        let lease = Lease {
            since: s(100),
            length: s(10),
        };
        let (worker, _) = UnixStream::pair().unwrap();
        let mut watch = watch(&worker, Some(lease), None);
        for invalid in [
            &b"\n"[..],
            b"lease\n",
            b"lease x 1\n",
            b"lease 1\n",
            b"what 1 2\n",
            b"\xff\n",
        ] {
            assert!(!watch.execute(invalid));
            assert_eq!(watch.lease, Some(lease), "{invalid:?}");
        }
        assert!(!watch.execute(b"lease 200000 9000\n"));
        assert_eq!(
            watch.lease,
            Some(Lease {
                since: s(200),
                length: s(9)
            })
        );
        assert!(watch.execute(b"kill\n"));
        watch.lease = None;
        watch.execute(b"lease 200000 9000\n");
        assert_eq!(watch.lease, None, "a process without a lease does not get one later");
    }
}
