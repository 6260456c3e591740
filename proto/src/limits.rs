//! Limits of the client API, which both sides observe. The limits of the state machine are in `sched_core::limits`.

use sched_core::Rejection;

/// Largest message either side decodes, in bytes: a batch of submits and a page of tasks fit, garbage does not.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of a client's batch, in bytes: half of [`MESSAGE_BYTES_MAX`], because the last item may be a large one.
pub const BATCH_BYTES_TARGET: usize = MESSAGE_BYTES_MAX / 2;
/// Maximum number of items in one `SubmitMany`, so that they fit into one log entry.
pub const SUBMIT_MANY_ITEMS_MAX: usize = 1000;
/// Default number of entries in a page.
pub const PAGE_ITEMS_DEFAULT: u32 = 100;
/// Maximum number of entries in a page.
pub const PAGE_ITEMS_MAX: u32 = 1000;
/// Longest cursor of a page, in bytes: it carries a key, nothing else.
pub const CURSOR_BYTES_MAX: usize = 1024;
/// Longest single `Wait`; clients ask again.
pub const WAIT_MS_MAX: u64 = 30_000;
/// Maximum number of bytes of output in one `LogsChunk`.
pub const LOGS_CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Longest message of a rejection, in bytes. It travels in HTTP/2 headers twice (as text and in its trailer), and a peer drops the
/// connection when its headers exceed 16 KiB.
pub const FAILURE_MESSAGE_BYTES_MAX: usize = 2 * 1024;
/// Default timeout of an HTTP action, in milliseconds.
pub const HTTP_TIMEOUT_MS_DEFAULT: u64 = 30_000;

/// Checks the number of items in a field.
///
/// # Errors
/// There are more than `most`.
pub fn check_count(field: &str, count: usize, most: usize) -> Result<(), Rejection> {
    if count > most {
        return Err(Rejection::invalid(field, format!("{count} given, at most {most}")));
    }
    Ok(())
}
