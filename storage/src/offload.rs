//! Moves blocking work off the async threads.
//!
//! A read of the tables can wait for the disk, and would stall all other tasks of its thread meanwhile.

use crate::error::{IoContext, StorageError};
use std::path::Path;
use std::{panic, thread};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, spawn_blocking};

/// How far the priority of background work is lowered. On busy processors, it still gets a third of the time of another thread.
const NICENESS: i32 = 5;

/// Runs blocking work, such as reads of the tables and long computations, on the blocking thread pool.
///
/// A single-threaded runtime has no other work to protect, so there it runs in place. The simulation relies on that: it needs the same
/// order of events each time, and its clock stands still meanwhile.
///
/// # Errors
/// The work panicked on another thread.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => spawn_blocking(work).await,
    }
}

/// Runs long work on a folder with a lower priority than apply and the log, and waits for it.
///
/// The thread is new and ends with the work: an unprivileged thread cannot raise its priority again, so one of the pool would stay slow.
pub(crate) fn run_at_low_priority<T: Send>(
    folder: &Path,
    work: impl FnOnce() -> Result<T, StorageError> + Send,
) -> Result<T, StorageError> {
    thread::scope(|scope| {
        let lowered = || {
            // On Linux, this changes only the calling thread. If it is not allowed, the work is done all the same.
            let _ = rustix::process::nice(NICENESS);
            work()
        };
        let thread = thread::Builder::new().name("background".to_owned());
        let thread = thread.spawn_scoped(scope, lowered);
        let thread = thread.context(folder, "start a thread for")?;
        thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}
