//! Moves blocking work off the async threads.
//!
//! For example, reading the tables may have to wait for the disk. On an async thread, that wait
//! would stall all other async tasks on the thread.

use std::path::Path;
use std::{panic, thread};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, spawn_blocking};

use crate::error::{IoContext, StorageError};

/// Amount added to a background thread's nice value, to lower its priority. When the processors are
/// busy, the thread still gets a third as much CPU time as a normal thread.
const NICENESS: i32 = 5;

/// Runs blocking work, such as reads of the tables and long computations, on the blocking thread
/// pool.
///
/// On a single-threaded runtime, the work runs directly on the calling thread. The simulation
/// relies on that: it needs the same order of events each time, and its clock stands still while
/// the work runs.
///
/// # Errors
/// Fails if the work panicked on another thread.
pub async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => spawn_blocking(work).await,
    }
}

/// Runs `work` at a lower priority than the threads that write and apply the log, and waits for the
/// result. `folder` is used for error messages.
///
/// The work runs on a new thread, because an unprivileged thread cannot raise its priority again. A
/// thread from a pool would keep the low priority for all later work.
pub(crate) fn run_at_low_priority<T: Send>(
    folder: &Path,
    work: impl FnOnce() -> Result<T, StorageError> + Send,
) -> Result<T, StorageError> {
    thread::scope(|scope| {
        let lower_priority_and_work = || {
            // On Linux, this lowers the priority of the calling thread only. If the call is not
            // permitted, the work runs at normal priority.
            let _ = rustix::process::nice(NICENESS);
            work()
        };

        let thread = thread::Builder::new()
            .name("background".to_owned())
            .spawn_scoped(scope, lower_priority_and_work)
            .context(folder, "start a thread for")?;
        thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}
