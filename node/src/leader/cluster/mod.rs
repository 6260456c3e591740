//! The duties that look after the nodes: their clocks, disks, keys, membership and feature level.

pub(crate) mod clocks;
pub(crate) mod disk_guard;
pub(crate) mod health_snapshot;
pub(crate) mod keys;
pub(crate) mod membership;
pub(crate) mod upgrade;
