//! Manages the cgroups that contain runs, if this process may create cgroups. Supports cgroup v2
//! with `cgroup.kill`, and the cgroup v1 freezer.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use sched_core::hash;
use sched_supervisor::{CgroupVersion, RunCgroup};
use serde::{Deserialize, Serialize};

/// The mechanism that tracks all processes of a run, so that they can be killed together.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessContainment {
    /// The strongest mechanism that is available.
    Auto,
    /// Cgroups of version 2.
    Cgroup2,
    /// Cgroups of version 1, with the freezer controller.
    Cgroup1,
    /// The supervisor alone tracks a run's processes, without cgroups. This is the default, because
    /// cgroup operations take system-wide locks. When 200 runs started at once, some waited half a
    /// minute for these locks. Such a burst of starts can happen after a fault.
    #[default]
    Subreaper,
}

/// The worker's cgroup, which is the parent of each run's cgroup.
#[derive(Debug)]
pub(super) struct Cgroups {
    version: CgroupVersion,
    dir: PathBuf,
}

impl Cgroups {
    /// Creates the worker's cgroup below this process's own cgroup. The new cgroup's name is
    /// derived from the worker's folder, so a restarted worker finds the same cgroup again.
    ///
    /// # Errors
    /// Fails if the requested kind of cgroup is not available.
    pub(super) fn create_for_worker(
        containment: ProcessContainment,
        worker_dir: &Path,
    ) -> Result<Option<Self>, String> {
        let versions: &[CgroupVersion] = match containment {
            ProcessContainment::Auto => &[CgroupVersion::V2, CgroupVersion::V1],
            ProcessContainment::Cgroup2 => &[CgroupVersion::V2],
            ProcessContainment::Cgroup1 => &[CgroupVersion::V1],
            ProcessContainment::Subreaper => &[],
        };

        let name = format!("sched-{:016x}", folder_hash(worker_dir));
        let mut reasons = Vec::new();
        for version in versions {
            match create_and_check_cgroup(*version, &name) {
                Ok(dir) => return Ok(Some(Self { version: *version, dir })),
                Err(reason) => reasons.push(format!("{}: {reason}", version.name())),
            }
        }

        if matches!(containment, ProcessContainment::Auto | ProcessContainment::Subreaper) {
            for reason in reasons {
                tracing::debug!(reason, "cgroups cannot be used");
            }
            return Ok(None);
        }

        let reasons = reasons.join(", ");
        Err(format!(
            "containment {reasons}; delegate the cgroup to this process, or choose auto or \
             subreaper"
        ))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a handle to a run's cgroup, without creating the cgroup. The run's supervisor
    /// creates it.
    pub(super) fn run_cgroup(&self, name: &str) -> RunCgroup {
        RunCgroup::new(self.version, self.dir.join(name))
    }

    /// Kills the processes in the run cgroups that an earlier worker process left behind, and
    /// removes these cgroups. Skips the cgroups listed in `names`.
    pub(super) fn clear_except(&self, names: &[String]) {
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        for entry in entries.flatten() {
            let is_kept = names.iter().any(|name| entry.file_name() == name.as_str());
            if is_kept || !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }

            let cgroup = RunCgroup::new(self.version, entry.path());
            cgroup.kill_all();
            tracing::info!(cgroup = %cgroup.dir().display(), "cgroup of an earlier worker cleared");
        }
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        // The removal fails if runs are still in the cgroup. That is intended.
        let _ = fs::remove_dir(&self.dir);
    }
}

fn folder_hash(dir: &Path) -> u64 {
    use std::os::unix::ffi::OsStrExt;
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    hash::stable_hash(dir.as_os_str().as_bytes())
}

/// Creates the cgroup, and checks that this process can write to the control files for adding and
/// killing processes.
fn create_and_check_cgroup(version: CgroupVersion, name: &str) -> Result<PathBuf, String> {
    let read = |path: &str| fs::read_to_string(path).map_err(|error| format!("{path}: {error}"));
    let mounts = read("/proc/self/mountinfo")?;
    let memberships = read("/proc/self/cgroup")?;
    let parent = own_cgroup_dir(version, &mounts, &memberships)?;

    let dir = parent.join(name);
    if let Err(error) = fs::create_dir(&dir)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(format!("{}: {error}", dir.display()));
    }

    // Moving a process needs write access to the target cgroup, and with cgroup v2 also to the
    // common ancestor of the source and target cgroups.
    let control_files = [
        dir.join(version.join_file()),
        dir.join(version.kill_file()),
        parent.join(version.join_file()),
    ];
    for file in control_files {
        if let Err(error) = File::options().write(true).open(&file) {
            return Err(format!("{}: {error}", file.display()));
        }
    }
    Ok(dir)
}

/// Returns the folder of the cgroup this process is in.
fn own_cgroup_dir(
    version: CgroupVersion,
    mounts: &str,
    memberships: &str,
) -> Result<PathBuf, String> {
    let path = memberships
        .lines()
        .find_map(|line| parse_membership_line(version, line))
        .ok_or("this process is in none")?;
    let (root, mount_point) =
        mounts.lines().find_map(|line| parse_mount_line(version, line)).ok_or("none is mounted")?;

    // The mount shows only the cgroups below its root.
    let outside_error =
        || format!("the cgroup {path} of this process is not below the mount {mount_point}");
    let relative_path = path.strip_prefix(root.trim_end_matches('/')).ok_or_else(outside_error)?;
    if relative_path.split('/').any(|part| part == "..") {
        return Err(outside_error());
    }

    Ok(Path::new(&mount_point).join(relative_path.trim_start_matches('/')))
}

/// Parses a line of `/proc/self/cgroup`: `id:controllers:path`. Returns the path if the line
/// describes a cgroup of the given `version`.
fn parse_membership_line(version: CgroupVersion, line: &str) -> Option<&str> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;

    let has_version = match version {
        CgroupVersion::V1 => controllers.split(',').any(|controller| controller == "freezer"),
        CgroupVersion::V2 => controllers.is_empty(),
    };
    has_version.then_some(path)
}

/// Parses a line of `/proc/self/mountinfo`: `id parent device root mountpoint options … - type
/// source options`. Returns the root and the mount point if the line describes a cgroup mount of
/// the given `version`.
fn parse_mount_line(version: CgroupVersion, line: &str) -> Option<(String, String)> {
    let (mount_part, filesystem_part) = line.split_once(" - ")?;

    let mut filesystem_fields = filesystem_part.split(' ');
    let filesystem_type = filesystem_fields.next()?;
    let has_version = match version {
        CgroupVersion::V1 => {
            let options = filesystem_fields.nth(1)?;
            filesystem_type == "cgroup" && options.split(',').any(|option| option == "freezer")
        }
        CgroupVersion::V2 => filesystem_type == "cgroup2",
    };
    if !has_version {
        return None;
    }

    let mut mount_fields = mount_part.split(' ').skip(3);
    let root = mount_fields.next()?;
    let mount_point = mount_fields.next()?;
    // Skip mount points with escaped characters, such as spaces. Cgroups are not mounted at such
    // paths.
    if mount_point.contains('\\') {
        return None;
    }
    Some((root.to_owned(), mount_point.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
23 1 8:1 / / rw - ext4 /dev/root rw
37 31 0:34 / /sys/fs/cgroup/freezer rw,relatime shared:9 - cgroup cgroup rw,freezer
38 31 0:35 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu
41 31 0:38 /box /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    #[test]
    fn the_cgroup_of_this_process_is_found_below_its_mount() {
        let member = "9:name=systemd:/\n6:cpu,freezer:/a/b\n0::/box/c.service\n";
        let found = |version, memberships| own_cgroup_dir(version, MOUNTS, memberships);
        assert_eq!(
            found(CgroupVersion::V1, member).unwrap(),
            Path::new("/sys/fs/cgroup/freezer/a/b")
        );
        assert_eq!(
            found(CgroupVersion::V2, member).unwrap(),
            Path::new("/sys/fs/cgroup/unified/c.service")
        );
        assert_eq!(
            found(CgroupVersion::V2, "0::/box\n").unwrap(),
            Path::new("/sys/fs/cgroup/unified")
        );

        for memberships in ["0::/elsewhere\n", "0::/box/../x\n", "0::/../x\n", "6:freezer:/\n", ""]
        {
            assert!(found(CgroupVersion::V2, memberships).is_err(), "{memberships:?}");
        }
        assert!(
            own_cgroup_dir(CgroupVersion::V2, "", member).unwrap_err().contains("none is mounted")
        );
    }
}
