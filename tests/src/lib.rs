//! Shared code of tests, load generators and benchmarks: clusters of the built binaries, started as
//! processes.
//!
//! [`scenario()`] runs one test on one [`Cluster`], with a timeout, and prints the nodes' logs if
//! it fails. This crate does not link the daemon: like an operator, it uses a node's ports, signals
//! and output.
#![forbid(unsafe_code)]

pub mod binaries;
pub mod chaos;
pub mod checker;
pub mod cli;
pub mod cluster;
pub mod guard;
pub mod hook;
pub mod http;
pub mod impostor;
pub mod keys;
pub mod kubernetes;
pub mod load;
pub mod node;
pub mod ports;
pub mod procfs;
pub mod recorder;
pub mod scenario;
pub mod share;
pub mod stats;
pub mod tasks;
pub mod wait;
pub mod worker;

pub use cli::CliOutput;
pub use cluster::{Cluster, Plan};
pub use load::fleet::Fleet;
pub use node::{Node, Site};
pub use recorder::{Recorder, Start};
pub use scenario::{check_delay, is_prove_run, scenario};
pub use wait::{eventually, promptly};
pub use worker::Worker;
