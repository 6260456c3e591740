//! The duties that take a task from the spool to its assignment, and that delete its runs in the end.

pub(crate) mod calendar_sync;
pub(crate) mod dispatcher;
pub(crate) mod expander;
pub(crate) mod janitor;
pub(crate) mod minute_tick;
pub(crate) mod refresh;
pub(crate) mod releaser;
pub(crate) mod spool_release;
pub(crate) mod ticker;
