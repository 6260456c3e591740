//! The commands that open and end sessions, and that drain or forget workers.

pub(crate) mod session;
pub(crate) mod worker;
