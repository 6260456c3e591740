//! Handlers for [jobs and their calls](sched_core::jobs).

pub(super) mod answers;
pub(super) mod enqueue;
pub(crate) mod figures;
pub(super) mod group_keys;
pub(super) mod publish;
mod schema;
pub(super) mod steps;
pub(super) mod sweeps;
