//! Keeps new files of this process private to its owner. Tasks get the umask that this process inherited.

use rustix::fs::Mode;
use rustix::process::umask;
use std::sync::OnceLock;

/// The inherited umask.
static INHERITED_UMASK: OnceLock<u32> = OnceLock::new();

/// Makes all new files and folders of this process, including those of its libraries, accessible only to their owner.
pub fn keep_files_private() {
    let inherited = umask(Mode::RWXG | Mode::RWXO);
    // Only the first call sees the inherited umask.
    let _ = INHERITED_UMASK.set(inherited.as_raw_mode());
}

/// Returns the umask for tasks, if this process has changed its own.
pub(crate) fn task_umask() -> Option<u32> {
    INHERITED_UMASK.get().copied()
}
