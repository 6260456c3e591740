//! What needs attention, and who is told.
//!
//! A [`problem`] stays open while something is wrong, and its [`report`] says what. Opening or closing it stores a [`notice`] for each
//! [`channel`] in the same step, so a change of leader loses no alert. Sending is I/O, and is left to the leader.

pub mod channel;
pub mod notice;
pub mod problem;
pub mod report;
