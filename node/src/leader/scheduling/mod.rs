//! The leader's scheduling duties. They move tasks out of the spool, create runs, assign the runs to workers, and eventually delete them.

pub(crate) mod calendar_sync;
pub(crate) mod dispatcher;
pub(crate) mod expander;
pub(crate) mod janitor;
pub(crate) mod minute_tick;
pub(crate) mod refresh;
pub(crate) mod releaser;
pub(crate) mod spool_release;
pub(crate) mod ticker;
