//! Handlers for [jobs and their calls](sched_core::jobs).

pub(super) mod enqueue;
pub(crate) mod figures;
pub(super) mod publish;
pub(super) mod steps;
pub(super) mod sweeps;
