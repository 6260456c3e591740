//! The leader's background duties that detect problems and notify people and monitoring services.

pub(crate) mod monitor_pings;
pub(crate) mod notify;
pub(crate) mod outbox;
pub(crate) mod problems;
pub(crate) mod quorum;
pub(crate) mod unrecorded;
