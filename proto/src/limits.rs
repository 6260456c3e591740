//! Limits of the client API, which both clients and nodes observe. The limits of the state machine
//! are in `sched_core::limits`.

use sched_core::Rejection;

/// Maximum size in bytes of a message that a client or node decodes. It is large enough for a batch
/// of submitted tasks or a page of a task list.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of a reply. Only the steps of a run can exceed [`MESSAGE_BYTES_MAX`].
pub const REPLY_BYTES_MAX: usize = sched_core::limits::STEPS_BYTES_MAX as usize + MESSAGE_BYTES_MAX;

/// Target size in bytes for a client's batch. It is only half of [`MESSAGE_BYTES_MAX`], because a
/// large last item can overshoot the target.
pub const BATCH_BYTES_TARGET: usize = MESSAGE_BYTES_MAX / 2;

/// Maximum number of items in one `SubmitMany`, so that they fit into one log entry.
pub const SUBMIT_MANY_ITEMS_MAX: usize = 1000;

/// Maximum number of steps in one `FinishSteps`. Each may meet a stored value of 1 MiB, which the
/// leader then reads.
pub const FINISH_STEPS_MAX: usize = 100;

/// Default number of entries in a page.
pub const PAGE_ITEMS_DEFAULT: u32 = 100;

/// Maximum number of entries in a page.
pub const PAGE_ITEMS_MAX: u32 = 1000;

/// Maximum length of a paging cursor, in bytes. A cursor contains only a table key.
pub const CURSOR_BYTES_MAX: usize = 1024;

/// Maximum timeout for one `Wait` request. To wait longer, clients repeat the request.
pub const WAIT_MS_MAX: u64 = 30_000;

/// Maximum number of bytes of output in one `LogsChunk`.
pub const LOGS_CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of a rejection's message, in bytes. The limit is low because the message appears
/// up to three times in the HTTP/2 headers (as status text, and in the `Failure` trailer whole and
/// in parts), and a peer drops the connection if the headers exceed 16 KiB.
pub const FAILURE_MESSAGE_BYTES_MAX: usize = 2 * 1024;

/// Default timeout of an HTTP action, in milliseconds.
pub const HTTP_TIMEOUT_MS_DEFAULT: u64 = 30_000;

/// Checks the number of items in a field.
///
/// # Errors
/// Fails if `count` exceeds `max`.
pub fn check_count(field: &str, count: usize, max: usize) -> Result<(), Rejection> {
    if count > max {
        return Err(Rejection::invalid(field, format!("{count} given, at most {max}")));
    }
    Ok(())
}
