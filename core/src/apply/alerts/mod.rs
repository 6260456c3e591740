//! The rules that open and close problems, and store their notifications.

pub(crate) mod notice;
pub(crate) mod problems;
