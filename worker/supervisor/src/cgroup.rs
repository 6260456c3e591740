//! The cgroup of a run: version 2 with `cgroup.kill`, or version 1 with the freezer.
//!
//! A cgroup lets the kernel kill all processes of a run, however fast they fork. The cgroup is
//! optional, and sets no resource limits.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

/// Maximum number of times to check whether a cgroup has frozen. If it has not frozen by then, the
/// kill may miss some processes, and the next round of kills catches them.
const FREEZE_CHECKS_MAX: u32 = 100;

/// Delay between tries while waiting for a cgroup to freeze, become empty or be removed.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum number of tries to empty or remove a cgroup. Retries are needed because a cgroup stays
/// busy for a moment after its last process has ended.
const REMOVE_ATTEMPTS_MAX: u32 = 100;

/// Version of cgroups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CgroupVersion {
    /// Cgroups of version 1, with the freezer controller.
    V1,
    /// Version 2, with `cgroup.kill`.
    V2,
}

impl CgroupVersion {
    /// Returns the name of this cgroup version in the settings.
    pub fn name(self) -> &'static str {
        match self {
            CgroupVersion::V1 => "cgroup1",
            CgroupVersion::V2 => "cgroup2",
        }
    }

    /// Returns the name of the control file that a process writes to in order to join the cgroup.
    /// With cgroup version 1, the write moves only the calling thread into the cgroup, which avoids
    /// waiting for other threads.
    pub fn join_file(self) -> &'static str {
        match self {
            CgroupVersion::V1 => "tasks",
            CgroupVersion::V2 => "cgroup.procs",
        }
    }

    /// Returns the name of the control file that is used to kill a cgroup's processes.
    pub fn kill_file(self) -> &'static str {
        match self {
            CgroupVersion::V1 => "freezer.state",
            CgroupVersion::V2 => "cgroup.kill",
        }
    }
}

/// The cgroup of a run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RunCgroup {
    version: CgroupVersion,
    dir: PathBuf,
}

impl RunCgroup {
    /// Returns the cgroup at a folder, which need not exist.
    pub fn new(version: CgroupVersion, dir: PathBuf) -> Self {
        Self { version, dir }
    }

    /// Returns the cgroup's folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates the cgroup, and opens the control file for joining it. A process joins the cgroup by
    /// writing `0` to that file.
    pub fn create(&self) -> io::Result<File> {
        // Also create the parent cgroup, which belongs to the worker. The parent can be missing,
        // because an earlier worker on the same data folder may just have removed it.
        fs::create_dir_all(&self.dir)?;
        File::options().write(true).open(self.dir.join(self.version.join_file()))
    }

    /// Returns whether the cgroup has no processes.
    fn is_empty(&self) -> bool {
        let mut has_process = false;
        self.for_each_process(&mut |_| has_process = true);
        !has_process
    }

    /// Kills the processes that are currently in the cgroup, in a single pass. A missing cgroup is
    /// not an error.
    pub fn kill(&self) -> io::Result<()> {
        let result = match self.version {
            CgroupVersion::V2 => fs::write(self.dir.join("cgroup.kill"), "1"),
            CgroupVersion::V1 => self.kill_frozen(),
        };

        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Kills the processes in a version 1 cgroup. Freezes the cgroup first, so that no process can
    /// fork while the processes are listed.
    fn kill_frozen(&self) -> io::Result<()> {
        let state_file = self.dir.join("freezer.state");
        fs::write(&state_file, "FROZEN")?;
        for _ in 0..FREEZE_CHECKS_MAX {
            if fs::read_to_string(&state_file).is_ok_and(|state| state.trim() == "FROZEN") {
                break;
            }
            sleep(CHECK_INTERVAL);
        }

        self.for_each_process(&mut |pid| {
            // Ignore the error, because the process may have ended already.
            let _ = kill_process(pid, Signal::KILL);
        });

        // Thaw the cgroup, because the signals take no effect while its processes are frozen.
        fs::write(&state_file, "THAWED")
    }

    /// Calls `action` with every process in the cgroup and its descendants.
    fn for_each_process(&self, action: &mut impl FnMut(Pid)) {
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            let list = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            for line in list.lines() {
                if let Some(pid) = line.trim().parse().ok().and_then(Pid::from_raw) {
                    action(pid);
                }
            }

            dirs.extend(subfolders(&dir));
        }
    }

    /// Kills the cgroup's processes repeatedly, until it is empty or the retry limit is reached.
    /// Then removes the cgroup.
    pub fn kill_all(&self) {
        for _ in 0..REMOVE_ATTEMPTS_MAX {
            if self.is_empty() {
                break;
            }

            if let Err(error) = self.kill() {
                tracing::warn!(
                    cgroup = %self.dir.display(),
                    %error,
                    "could not kill processes"
                );
            }
            sleep(CHECK_INTERVAL);
        }

        self.remove();
    }

    /// Removes the cgroup and its descendants. Retries for a short time while processes remain.
    pub fn remove(&self) {
        for _ in 0..REMOVE_ATTEMPTS_MAX {
            match remove_tree(&self.dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => sleep(CHECK_INTERVAL),
                _ => return,
            }
        }
    }
}

/// Returns the folders in `dir`. Errors are ignored.
fn subfolders(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };

    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    for subfolder in subfolders(dir) {
        remove_tree(&subfolder)?;
    }
    fs::remove_dir(dir)
}
