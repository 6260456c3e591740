//! What the node needs to compute run times: compiled schedules and calendars, and the files from which calendars are imported.
//!
//! The results depend on this machine's time zone data and on the network, so they cannot be part of `apply`. The leader computes with them,
//! and puts only the resulting times into the log.

pub(crate) mod calendar_fetch;
pub(crate) mod calendars;
pub(crate) mod recurrences;
