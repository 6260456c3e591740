//! Load generators and their cost, used by `load`, `bench` and tests.

pub mod applications;
mod enqueue;
pub mod feed;
pub mod figures;
pub mod fleet;
pub mod hostile;
mod lateness;
pub mod soak;

use std::time::Instant;

use anyhow::Result;
pub use enqueue::{Arrival, Enqueue, SubmitMode};
pub use lateness::Lateness;
use serde::Serialize;

use crate::procfs;
use crate::stats::Summary;

/// Result of a load, printed as one line of JSON.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Name of the load.
    pub name: String,
    /// Length of the measurement, without the warm-up.
    pub seconds: f64,
    /// Successful operations.
    pub ops: u64,
    /// Failed operations.
    pub errors: u64,
    /// Last error.
    pub last_error: Option<String>,
    /// Successful operations per second.
    pub ops_per_second: f64,
    /// Latency, or lateness.
    pub latency: Summary,
    /// CPU, disk and memory use.
    #[serde(flatten)]
    pub cost: Cost,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, ops_per_second, latency, errors, cost, .. } = self;
        write!(f, "{name}: {ops_per_second:.0}/s, {latency}, {errors} errors, {cost}")?;
        if let Some(error) = &self.last_error {
            write!(f, "; last error: {error}")?;
        }
        Ok(())
    }
}

/// CPU, disk and memory use.
#[derive(Clone, Debug, Serialize)]
pub struct Cost {
    /// CPU time of the nodes per operation, in microseconds.
    pub nodes_us_per_op: f64,
    /// CPU time of the load generator per operation, in microseconds.
    pub generator_us_per_op: f64,
    /// Cores used by the nodes.
    pub nodes_cores: f64,
    /// Cores used by other programs. Above some tenths, they disturbed the measurement.
    pub foreign_cores: f64,
    /// Bytes written to disk by the nodes per operation.
    pub written_per_op: f64,
    /// Bytes sent over loopback per operation, between the nodes and to their clients. Other
    /// programs count, too.
    pub sent_per_op: f64,
    /// Resident memory of each node at the end, in MiB.
    pub resident_mib: Vec<f64>,
    /// Highest resident memory of any node at any time, in MiB.
    pub peak_resident_mib: f64,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            nodes_us_per_op,
            generator_us_per_op,
            foreign_cores,
            peak_resident_mib: largest,
            ..
        } = self;
        write!(
            f,
            "CPU per op {nodes_us_per_op:.0} µs in nodes and {generator_us_per_op:.0} µs in the \
             generator, "
        )?;
        write!(f, "{foreign_cores:.2} cores used by others, {largest:.0} MiB in the largest node")
    }
}

/// Measures the cost of a load.
#[derive(Debug)]
pub struct Meter {
    pids: Vec<u32>,
    start: Instant,
    written: f64,
    sent: f64,
    nodes: f64,
    generator: f64,
    machine: f64,
}

impl Meter {
    /// Starts the measurement.
    ///
    /// # Errors
    /// The process statistics cannot be read.
    pub fn start(pids: &[u32]) -> Result<Self> {
        Ok(Self {
            pids: pids.to_vec(),
            start: Instant::now(),
            written: procfs::total_written_bytes(pids),
            sent: procfs::loopback_bytes()?,
            nodes: procfs::total_cpu_seconds(pids),
            generator: procfs::cpu_seconds(std::process::id())?,
            machine: procfs::machine_busy_seconds()?,
        })
    }

    /// Ends the measurement; returns its length in seconds and the cost of each of `ops`
    /// operations.
    ///
    /// # Errors
    /// The process statistics cannot be read.
    pub fn stop(&self, ops: u64) -> Result<(f64, Cost)> {
        let seconds = self.start.elapsed().as_secs_f64();
        let nodes = procfs::total_cpu_seconds(&self.pids) - self.nodes;
        let generator = procfs::cpu_seconds(std::process::id())? - self.generator;
        let machine = procfs::machine_busy_seconds()? - self.machine;
        let per_op = 1e6 / ops.max(1) as f64;
        let cost = Cost {
            nodes_us_per_op: nodes * per_op,
            generator_us_per_op: generator * per_op,
            nodes_cores: nodes / seconds,
            foreign_cores: ((machine - nodes - generator) / seconds).max(0.0),
            written_per_op: (procfs::total_written_bytes(&self.pids) - self.written)
                / ops.max(1) as f64,
            sent_per_op: (procfs::loopback_bytes()? - self.sent) / ops.max(1) as f64,
            peak_resident_mib: self
                .pids
                .iter()
                .filter_map(|pid| procfs::peak_resident_mib(*pid).ok())
                .fold(0.0, f64::max),
            resident_mib: self
                .pids
                .iter()
                .filter_map(|pid| procfs::resident_mib(*pid).ok())
                .collect(),
        };
        Ok((seconds, cost))
    }
}
