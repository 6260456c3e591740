//! Finds the program that runs as supervisor.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::OnceLock;

use sched_supervisor::PROGRAM;

/// The daemon's own executable, used if there is no separate supervisor program. It can act as a
/// supervisor too, but forks more slowly. The path goes through `/proc`, because an upgrade may
/// replace the installed file.
const CURRENT_EXE: &str = "/proc/self/exe";

/// Returns the path of the supervisor program. This is the dedicated supervisor binary if it is in
/// the same folder as the daemon, and otherwise the daemon's own executable. The file is opened
/// once and kept open, so that a running daemon keeps the same version after an upgrade.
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
        Err(error) => {
            tracing::info!(
                path = %path.display(),
                %error,
                "supervisor program not found; commands start more slowly without it"
            );
            None
        }
    }
}
