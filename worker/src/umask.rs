//! Sets the umask so that files that this process creates are accessible only to their owner. Tasks
//! still get the original umask.

use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

/// The inherited umask.
static INHERITED_UMASK: OnceLock<u32> = OnceLock::new();

/// Makes all new files and folders of this process, including those of its libraries, accessible
/// only to their owner.
pub fn keep_files_private() {
    let inherited = umask(Mode::RWXG | Mode::RWXO);
    // Keep the value from the first call. Later calls would see the umask that this function has
    // set, not the inherited one.
    let _ = INHERITED_UMASK.set(inherited.as_raw_mode());
}

/// Returns the umask to use for tasks: the original umask that this process inherited. Returns
/// `None` if this process never changed its umask.
pub(crate) fn task_umask() -> Option<u32> {
    INHERITED_UMASK.get().copied()
}
