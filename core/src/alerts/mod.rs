//! Alerts: the problems that need attention, and the notifications about them.
//!
//! - An *incident* is one event, such as "this run has failed" or "the task runs again".
//! - A [`report`] is an incident together with the task, run or queue that it concerns.
//! - A [`problem`] is the record that stays open while something is wrong. It holds the newest
//!   report.
//! - A *receiver* is a [`channel`] or a direct address. To *announce* a problem is to tell its
//!   receivers about it.
//!
//! The step that announces or closes a problem also stores a [`notice`] for each receiver, so a
//! change of leader loses no alert. The leader does the sending, because this crate does no I/O.

pub mod channel;
pub mod notice;
pub mod problem;
pub mod report;
