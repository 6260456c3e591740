//! Alerts: the problems that need attention, and the notifications about them.
//!
//! A [`problem`] stays open while something is wrong, and its [`report`] describes the details. The
//! step that opens or closes a problem also stores a [`notice`] for each [`channel`], so a change
//! of leader loses no alert. The leader does the sending, because this crate does no I/O.

pub mod channel;
pub mod notice;
pub mod problem;
pub mod report;
