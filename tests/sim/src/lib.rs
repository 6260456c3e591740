//! The simulation environment: virtual time, seeded randomness, disks that lose what was not
//! synced, and a network with faults.
//!
//! Nodes run the product's own crates, which take their storage, network and clock as arguments. A
//! [`Host`] passes them simulated ones, and starts and crashes the node. The test in
//! `tests/simulation/` adds workers, clients and faults, and checks the result.
//!
//! | file | content |
//! |---|---|
//! | `environment.rs`, `chance.rs` | what hosts share: random numbers, clocks, trace, findings |
//! | `net.rs`, `body.rs` | calls between hosts: delays, losses, repeats, partitions, crashes |
//! | `disk.rs` | what a crash leaves of a node |
//! | `dir.rs`, `log.rs`, `tables.rs`, `snapshots.rs` | `sched-storage`'s traits on such a disk |
//! | `host.rs` | one node, and its starts and crashes |
//! | `mutants.rs`, `apply.rs` | faults of the product that the simulation must find |
//!
//! Tier: ci.
#![forbid(unsafe_code)]

mod apply;
mod body;
mod chance;
mod dir;
mod disk;
mod environment;
mod host;
mod log;
mod mutants;
mod net;
mod snapshots;
mod tables;

pub use chance::SeededRng;
pub use disk::{Disk, DiskCopy};
pub use environment::{EPOCH_MS, Environment, env};
pub use host::{BoxedFuture, ClusterSetup, Host, client_address};
pub use mutants::Mutant;
pub use net::{NetworkConditions, Port};
