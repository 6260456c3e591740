//! Tasks that depend on other tasks.
//!
//! There are two kinds of dependency. With `after` and `after_each`, the end of an upstream run
//! starts the downstream task ([`follow`]). With `needs`, both tasks keep their own schedules, and
//! a run waits for the matching occurrence of the upstream task ([`needs`]). Neither kind supports
//! conditions or loops, because the scheduler is not meant to be a workflow engine.

pub mod follow;
pub mod needs;
