//! Workers, as the replicated state knows them.
//!
//! A worker has a [`session`], and holds each attempt under a [`lease`]. [`fleet`] selects the
//! workers for a task that runs on every matching worker. Connections and heartbeats are not
//! stored: they change too often for a log, so the leader keeps them in memory.

pub mod fleet;
pub mod lease;
pub mod session;
