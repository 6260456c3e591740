//! The commands that create, change, fire and remove tasks.

pub(crate) mod calendar;
pub(crate) mod dequeue;
pub(crate) mod fire;
pub(crate) mod move_task;
pub(crate) mod pause;
pub(crate) mod search;
pub(crate) mod spool;
pub(crate) mod submit;
pub(crate) mod update;
mod watched;
