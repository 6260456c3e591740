//! The leader's side of the streaming and polling worker protocols. It manages sessions and leases,
//! starts attempts, and receives reports.

pub(super) mod history_marks;
pub(crate) mod leases;
pub(crate) mod link;
pub(crate) mod local_tasks;
pub(crate) mod memory;
pub(crate) mod polls;
pub(crate) mod registry;
pub(crate) mod reports;
pub(crate) mod sessions;
pub(crate) mod starts;
