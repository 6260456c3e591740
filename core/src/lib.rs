//! The scheduler's deterministic state machine: tasks, recurrence, commands, `apply`, `plan`,
//! invariants.
//!
//! It has no I/O, clock, runtime or randomness: time and zone data are inputs.
//!
//! So every replica that applies the same log has the same state, and tests can replay any history.
//! Start with [`command`], which lists all changes. [`apply`] carries them out on the [`tables`],
//! and [`plan`] computes what the leader proposes next. Consensus, storage and the execution of
//! runs are in other crates.
#![forbid(unsafe_code)]

pub mod access;
pub mod alerts;
pub mod api_method;
pub mod apply;
pub mod calendar;
pub mod check;
pub mod command;
pub mod config;
pub mod dependencies;
mod error;
pub mod explain;
pub mod hash;
pub mod history;
pub mod ids;
pub mod jobs;
pub mod limits;
pub mod plan;
pub mod run;
pub mod schedule;
pub mod tables;
pub mod task;
pub mod text;
pub mod time;
pub mod workers;

pub use command::{Command, CommandWithOrigin, Entry, LeaderHint, Outcome, Reply};
pub use error::{Rejection, StorageFault};
pub use ids::{AttemptToken, NodeId, RequestKey, RunId, SessionId, TaskId};
pub use time::Timestamp;
