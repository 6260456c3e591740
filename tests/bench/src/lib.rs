//! Benchmarks: calls, failovers and pages; `tests/bench/jobs` has the loads that peers can do too.
//! Each part starts its own cluster, so that no part slows the next.
//! Only the last ones share a cluster, because it takes long to fill ([`LongQueue`]).
//!
//! A row holds the setting, the targets and the measured figures. Nodes, load generator and
//! measurement share this machine's cores; `foreign_cores` is what other programs used. Quote only
//! rows where it is low.
//!
//! Tier: ci.
#![forbid(unsafe_code)]

mod against;
mod cycle;
mod due;
mod enqueue;
mod fleet;
mod gap;
mod idle;
mod lists;
mod long;
mod overload;
mod pages;
mod queue;
mod rolling;
mod row;

use std::time::Duration;

pub use against::{Comparison, compare};
use anyhow::{Result, bail};
pub use long::LongQueue;
pub use row::{Figure, Row};

/// Extent of the measurements.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Length of each measurement.
    pub duration: Duration,
    /// Repetitions; the median is reported.
    pub rounds: usize,
    /// Number of tasks for `queue`, `lists` and `pages`.
    pub queue: usize,
}

/// Names of the parts, in their order. The parts that share the long queue come last.
pub const PARTS: [&str; 12] = [
    "enqueue",
    "cycle",
    "lateness",
    "recurring",
    "failover",
    "fleet",
    "rolling",
    "overload",
    "idle",
    "queue",
    "lists",
    "pages",
];

/// Measures one part. `long` is for all parts that need a long queue.
///
/// # Errors
/// The part is unknown, or the cluster failed during the measurement.
pub async fn measure(part: &str, settings: &Settings, long: &mut LongQueue) -> Result<Vec<Row>> {
    match part {
        "enqueue" => enqueue::rows(settings).await,
        "cycle" => cycle::rows(settings).await,
        "lateness" => due::lateness_rows(settings).await,
        "recurring" => due::recurring_rows(settings).await,
        "failover" => gap::rows(settings).await,
        "fleet" => fleet::rows().await,
        "rolling" => rolling::rows().await,
        "overload" => overload::rows(settings).await,
        "idle" => idle::rows(settings).await,
        "queue" => queue::rows(settings, long).await,
        "lists" => lists::rows(settings, long).await,
        "pages" => pages::rows(settings, long).await,
        other => bail!("unknown part {other:?}; expected one of {}", PARTS.join(", ")),
    }
}
