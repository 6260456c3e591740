//! The daemon of `sched`: a voter of the replicated log, the leader's duties, a worker, and the APIs.
//!
//! [`node::Node`] starts and stops all of it; `main` parses the command line. Modules:
//!
//! - [`config`] settings from file, environment and flags
//! - [`clock`] the only code that reads the system clock; [`zones`] the only code that reads zone data
//! - [`services`] the client API and the leader's duties, without sockets, files and worker
//! - `leader` the leader's duties: ticker, dispatcher, session registry, spool, retention
//! - `health` what counts as a fault of the cluster
//! - [`keys`] the node's own key and those of the cluster; `enroll` decides which new nodes get the latter
//! - `server` the client port, which also serves `sched-web`; `api` the handlers of gRPC; `auth` tokens and fair queuing; `metrics`
//! - `embedded` this node's own worker, of `sched-worker`
//! - [`inspect`] checks the data folder of a stopped node
//! - `backup` copies of the state, and [`restore`] new clusters from them
//! - [`stateful_set`] a node as a pod of Kubernetes
#![forbid(unsafe_code)]
// These macros panic if writing fails, and a daemon must outlive its terminal and a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test that fails should say where"))]

mod api;
mod auth;
mod backup;
mod calendar_fetch;
mod calendars;
mod channels;
pub mod clock;
pub mod config;
mod consensus;
pub mod counters;
mod disk;
mod embedded;
mod enroll;
mod events;
mod health;
pub mod inspect;
mod key_upkeep;
pub mod keys;
mod kubernetes;
mod leader;
mod metrics;
pub mod node;
mod offload;
pub mod open_files;
mod recurrences;
mod reporter;
pub mod restore;
mod rules;
mod secrets;
mod server;
pub mod services;
pub mod setup;
mod shared;
mod shares;
mod state;
pub mod stateful_set;
mod status;
#[cfg(test)]
mod testing;
mod voters;
mod watchers;
pub mod zones;
