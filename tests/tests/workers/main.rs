//! Workers and their processes: failover, drains, cleanup of processes, copied or damaged data
//! folders, and Jobs of Kubernetes.
//!
//! Tier: ci, with commands.

mod crontabs;
mod each_worker;
mod escape;
mod escapees;
mod folders;
mod jobs;
mod lifecycle;
mod local;
mod restarts;
mod steps;
