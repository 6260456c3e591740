//! Compiles schedules and calendars, and fetches calendar files. The node needs these to compute
//! run times.
//!
//! This work depends on the machine's time zone data and on the network, so it cannot be part of
//! `apply`. Instead, the leader computes the run times and puts only those times into the log.

pub(crate) mod calendar_fetch;
pub(crate) mod calendars;
pub(crate) mod recurrences;
