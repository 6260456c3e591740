//! API methods about the cluster itself: its health, members, workers, channels and backups.

pub(crate) mod channels;
pub(crate) mod check;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod overview;
pub(crate) mod problems;
pub(crate) mod workers;
