//! Finds the crontabs and systemd timers of this machine, for an import.

use std::fs;
use std::path::PathBuf;

use crate::args::{Import, SourceSystem};
use crate::error::CliError;

/// The files and folders in which the implementations of cron look for crontabs.
pub(crate) const CRONTAB_PATHS: [&str; 5] = [
    "etc/crontab",
    "etc/cron.d",
    "var/spool/cron",
    "var/spool/cron/crontabs",
    "var/spool/cron/tabs",
];

/// The folders with the system's units.
const UNIT_PATHS: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
    "usr/local/lib/systemd/system",
];

/// Turns a path such as `etc/crontab` into a full path below the machine's top folder.
pub(crate) fn resolve(relative: &str) -> PathBuf {
    sched_cron::Paths::of_machine().resolve(relative)
}

/// Returns the paths that an import reads: the given ones, or else those of this machine.
pub(crate) fn source_paths(args: &Import) -> Result<Vec<PathBuf>, CliError> {
    if !args.paths.is_empty() {
        return Ok(args.paths.clone());
    }

    let mut machine_paths = match args.system {
        SourceSystem::Crontab => CRONTAB_PATHS.map(resolve).to_vec(),
        SourceSystem::Systemd => UNIT_PATHS.map(resolve).to_vec(),
        SourceSystem::Kubernetes => {
            return Err(CliError::usage("PATH: is missing; expected files, folders or -"));
        }
    };
    machine_paths.retain(|path| path.exists());

    // Remove duplicates, because `/lib` is often a link to `/usr/lib`.
    machine_paths.dedup_by_key(|path| fs::canonicalize(path.as_path()).ok());
    Ok(machine_paths)
}

/// Whether a file belongs to a package. Dpkg knows a file in `/usr/lib` by only one of its two
/// paths.
pub(crate) fn is_of_package(path: &str) -> bool {
    let query_succeeds = |program: &str, flag: &str, file: &str| {
        let outcome = std::process::Command::new(program).args([flag, file]).output();
        outcome.is_ok_and(|output| output.status.success())
    };

    query_succeeds("dpkg-query", "-S", path)
        || query_succeeds("dpkg-query", "-S", path.trim_start_matches("/usr"))
        || query_succeeds("rpm", "-qf", path)
}
