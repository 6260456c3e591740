//! How a node becomes a member.
//!
//! The first nodes create a cluster together ([`bootstrap`]) once they have the same list of
//! members ([`agreement`]). A later node gets the cluster's keys ([`enroll`]), and then asks the
//! leader to add it ([`join`]). Which members vote is decided by the caller of this crate.

pub(crate) mod agreement;
pub(crate) mod bootstrap;
pub(crate) mod enroll;
pub(crate) mod join;
