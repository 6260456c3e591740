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
pub fn kill_processes_of(supervisor: Pid, cgroup: Option<RunCgroup>) -> io::Result<()> {
    let tree = ProcessTree { supervisor, cgroup };
    tree.kill()?;
    Ok(())
}

/// Kills a run's current processes so that none of them can react to the end of another.
///
/// # Errors
/// Fails if the process table cannot be read, or if a process cannot be signalled.
pub fn halt_processes_of(supervisor: Pid) -> io::Result<()> {
    let tree = ProcessTree { supervisor, cgroup: None };
    let stop_result = tree.signal(Signal::STOP);
    tree.kill()?;
    stop_result.map(drop)
}

/// The process tree of a run.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    supervisor: Pid,
    cgroup: Option<RunCgroup>,
}

impl ProcessTree {
    /// Returns the tree of this process's descendants. This process must be a subreaper, so that it
    /// adopts orphaned descendants.
    pub(crate) fn new(cgroup: Option<RunCgroup>) -> Self {
        Self { supervisor: getpid(), cgroup }
    }

    pub(crate) fn cgroup(&self) -> Option<&RunCgroup> {
        self.cgroup.as_ref()
    }

    /// Asks every process to end, with SIGTERM.
    pub(crate) fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)?;
        Ok(())
    }

    /// Kills all current processes, and returns their ids. The caller must repeat this call until
    /// the supervisor has no children, because processes may be forking.
    pub(crate) fn kill(&self) -> io::Result<BTreeSet<i32>> {
        let cgroup_result = match &self.cgroup {
            Some(cgroup) => cgroup.kill(),
            None => Ok(()),
        };
        // Signal the descendants even if killing the cgroup has failed.
        let signal_result = self.signal(Signal::KILL);

        cgroup_result?;
        signal_result
    }

    /// Returns the names of up to [`NAMES_MAX`] orphaned processes. A process becomes a child of
    /// the supervisor when its own parent ends.
    pub(crate) fn leftover_process_names(&self) -> Vec<String> {
        let root = self.supervisor.as_raw_pid();
        let Ok(table) = processes(Path::new("/proc")) else { return Vec::new() };

        table
            .filter(|stat| stat.parent == root && !stat.ended)
            .take(NAMES_MAX)
            .map(|stat| stat.name())
            .collect()
    }

    /// Signals each descendant once. A direct child of the supervisor is signalled as soon as it is
    /// found in `/proc`, because the child may belong to a chain of processes that fork and exit
    /// faster than `/proc` can be scanned.
    ///
    /// Returns the ids of the descendants, or the first error. A failed signal does not keep the
    /// other processes from being signalled.
    fn signal(&self, signal: Signal) -> io::Result<BTreeSet<i32>> {
        let root = self.supervisor.as_raw_pid();
        let mut children_by_parent: BTreeMap<i32, Vec<ProcessStat>> = BTreeMap::new();
        let mut to_visit: Vec<i32> = Vec::new();
        let mut outcome = Ok(());

        // Signal the direct children, and index all other processes by their parent.
        for stat in processes(Path::new("/proc"))? {
            if stat.parent == root {
                outcome = outcome.and(stat.signal(signal));
                to_visit.push(stat.pid);
            } else {
                children_by_parent.entry(stat.parent).or_default().push(stat);
            }
        }

        // Walk down from the direct children.
        let mut visited = BTreeSet::from([root]);
        while let Some(parent) = to_visit.pop() {
            // Skip a process that was already visited. If process ids were reused while the table
            // was read, the parent links could form a cycle.
            if !visited.insert(parent) {
                continue;
            }

            for stat in children_by_parent.remove(&parent).unwrap_or_default() {
                if !stat.ended {
                    outcome = outcome.and(stat.signal(signal));
                }
                to_visit.push(stat.pid);
            }
        }

        visited.remove(&root);
        outcome?;
        Ok(visited)
    }
}
