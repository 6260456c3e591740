//! The daemon of `sched`: a voter of the replicated log, the leader's duties, a worker, and the
//! APIs.
//!
//! [`node::Node`] starts and stops all of it; `main` parses the command line. Modules:
//!
//! - [`config`] settings from file, environment and flags
//! - [`clock`] the only code that reads the system clock; [`zones`] the only code that reads zone
//!   data
//! - [`node`] the parts that need a machine: the embedded worker, key files, and the check of a
//!   stopped node's data folder
//! - [`services`] the client API and the leader's duties, without sockets, files and worker;
//!   `shared` the state that they have in common
//! - `leader` the leader's duties: scheduling, workers, alerts, and the upkeep of the cluster
//! - `schedules` compiled schedules and calendars
//! - `health` what counts as a fault of the cluster
//! - [`keys`] the node's own key and those of the cluster
//! - `server` the client port, which also serves `sched-web`; `api` the handlers of gRPC; `auth`
//!   tokens and fair queuing; `metrics`
//! - `backup` copies of the state, and [`restore`] new clusters from them
//! - [`stateful_set`] a node as a pod of Kubernetes
#![forbid(unsafe_code)]
// The print macros are forbidden because they panic if writing fails. A daemon must survive a
// closed terminal and a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod api;
mod auth;
mod backup;
pub mod clock;
pub mod config;
pub mod counters;
mod health;
pub mod keys;
mod leader;
mod metrics;
pub mod node;
mod offload;
pub mod restore;
mod schedules;
mod server;
pub mod services;
mod shared;
mod state;
pub mod stateful_set;
mod status;
#[cfg(test)]
mod testing;
mod voters;
pub mod zones;
