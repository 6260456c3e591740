//! Time zone data, shared by all programs of this project.
//!
//! The node reads zones only through this module. It never reads them in `apply`, because the data
//! differs between hosts.

pub use sched_client::zones::SystemZones;
