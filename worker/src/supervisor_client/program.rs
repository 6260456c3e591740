//! Finds the program that runs as supervisor.

use sched_supervisor::PROGRAM;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::OnceLock;

/// The fallback: the daemon can act as supervisor too, but forks more slowly. Its path is not used, because an upgrade may replace that
/// file.
const CURRENT_EXE: &str = "/proc/self/exe";

/// Returns the program of supervisors: the small one, when it lies beside this one, else this one. It is looked for once and held open, so
/// that an upgrade of the files does not change the program of a daemon that runs.
pub fn supervisor_program_path() -> PathBuf {
    static SUPERVISOR_PROGRAM_NEXT_TO_EXE: OnceLock<Option<File>> = OnceLock::new();
    match SUPERVISOR_PROGRAM_NEXT_TO_EXE.get_or_init(open_sibling_program) {
        Some(file) => PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())),
        None => CURRENT_EXE.into(),
    }
}

fn open_sibling_program() -> Option<File> {
    let path = std::env::current_exe().ok()?.with_file_name(PROGRAM);
    match File::open(&path) {
        Ok(file) => Some(file),
        Err(e) => {
            tracing::info!(path = %path.display(), error = %e, "no program for supervisors; this one does it, which makes commands dearer");
            None
        }
    }
}
