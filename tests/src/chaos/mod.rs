//! Fault tests with real processes: fault injection, recording and scenarios.
//!
//! Each scenario runs in its own namespaces (`sandbox`): a network with one namespace per node
//! (`net`), file systems on one loop device per node (`disk`), and processes that end with it.
//! Outside the cluster and its faults, `recorder` sees each task process start and end, `workload`
//! records calls and answers, and `faults` records faults and their evidence. `read` reads every
//! node after the last heal. Together they make a [`History`](crate::checker::History), which
//! [`crate::checker`] checks. `mixes` contains the scenarios and `figures` their results.
//! `load::applications` adds callers and workers of the job libraries.

mod disk;
mod faults;
mod figures;
mod mixes;
mod net;
mod proxy;
pub mod read;
mod recorder;
pub mod sandbox;
pub mod shim;
mod watch;
mod workload;
mod world;

pub use figures::{Figures, Outcome};
pub use mixes::{MIXES, Mix, run};
pub use recorder::Clock;
