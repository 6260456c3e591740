//! The leader's scheduling duties: moving tasks out of the spool, creating runs, assigning runs to
//! workers, and deleting old runs.

pub(crate) mod calendar_sync;
pub(crate) mod dispatcher;
pub(crate) mod expander;
pub(crate) mod janitor;
pub(crate) mod minute_tick;
pub(crate) mod refresh;
pub(crate) mod releaser;
pub(crate) mod room;
pub(crate) mod spool_release;
pub(crate) mod sweeper;
pub(crate) mod ticker;
