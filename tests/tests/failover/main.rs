//! Failover: tasks start, no run repeats unnoticed, no acknowledged task is lost, and a cluster
//! without a quorum reports it.
//!
//! Tier: ci.

mod frozen;
mod leases;
mod no_quorum;
mod notifications;
mod polls;
mod restarts;
mod retries;
