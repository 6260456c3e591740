//! The leader's side of the two worker protocols: sessions, leases, starts and reports.

pub(crate) mod leases;
pub(crate) mod link;
pub(crate) mod polls;
pub(crate) mod registry;
pub(crate) mod reports;
pub(crate) mod sessions;
pub(crate) mod starts;
