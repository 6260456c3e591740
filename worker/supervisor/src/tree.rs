//! The process tree of a run: all descendants of its supervisor, and all processes in its cgroup.
//!
//! The tree is not stored. The process table is read again whenever a signal is sent, because
//! processes can fork at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use rustix::process::{Pid, Signal, getpid};

use crate::cgroup::RunCgroup;
use crate::procs::{ProcessStat, processes};

/// Maximum number of leftover processes whose names are reported.
pub(crate) const NAMES_MAX: usize = 8;

/// Kills a run's current processes without the help of its supervisor.
///
/// # Errors
/// Fails if the process table cannot be read, or if a process cannot be signalled.
pub fn kill_processes_of(supervisor: Pid, leaf: Option<RunCgroup>) -> io::Result<()> {
    ProcessTree { supervisor, leaf }.kill().map(drop)
}

/// The process tree of a run.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    supervisor: Pid,
    leaf: Option<RunCgroup>,
}

impl ProcessTree {
    /// Returns the tree of this process's descendants. This process must be a subreaper, so that it
    /// adopts orphaned descendants.
    pub(crate) fn new(leaf: Option<RunCgroup>) -> Self {
        Self { supervisor: getpid(), leaf }
    }

    pub(crate) fn cgroup(&self) -> Option<&RunCgroup> {
        self.leaf.as_ref()
    }

    /// Asks every process to end, with SIGTERM.
    pub(crate) fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM).map(drop)
    }

    /// Kills all current processes, and returns their ids. The caller must repeat this call until
    /// the supervisor has no children, because processes may be forking.
    pub(crate) fn kill(&self) -> io::Result<BTreeSet<i32>> {
        let held = self.leaf.as_ref().map_or(Ok(()), RunCgroup::kill);
        held.and(self.signal(Signal::KILL))
    }

    /// Returns the names of up to [`NAMES_MAX`] orphaned processes. A process becomes a child of
    /// the supervisor when its own parent ends.
    pub(crate) fn leftover_process_names(&self) -> Vec<String> {
        let root = self.supervisor.as_raw_pid();
        let all = processes(Path::new("/proc")).into_iter().flatten();
        let children = all.filter(|stat| stat.parent == root && !stat.ended);
        children.take(NAMES_MAX).map(|stat| stat.name()).collect()
    }

    /// Signals each descendant once. A direct child of the supervisor is signalled as soon as it is
    /// found in `/proc`, because the child may belong to a chain of processes that fork and exit
    /// faster than `/proc` can be scanned.
    fn signal(&self, signal: Signal) -> io::Result<BTreeSet<i32>> {
        let root = self.supervisor.as_raw_pid();
        let mut others: BTreeMap<i32, Vec<ProcessStat>> = BTreeMap::new();
        let mut reached: Vec<i32> = Vec::new();
        let mut outcome = Ok(());
        for stat in processes(Path::new("/proc"))? {
            if stat.parent == root {
                outcome = outcome.and(stat.signal(signal));
                reached.push(stat.pid);
            } else {
                others.entry(stat.parent).or_default().push(stat);
            }
        }
        let mut seen = BTreeSet::from([root]);
        while let Some(parent) = reached.pop() {
            // Skip a process that was already visited. If process ids were reused while the table
            // was read, the parent links could form a cycle.
            if !seen.insert(parent) {
                continue;
            }
            for stat in others.remove(&parent).unwrap_or_default() {
                if !stat.ended {
                    outcome = outcome.and(stat.signal(signal));
                }
                reached.push(stat.pid);
            }
        }
        seen.remove(&root);
        outcome.map(|()| seen)
    }
}
