//! A cluster with a long queue. It is filled once, and the parts that need one use it in turn.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use sched_proto::v1;
use sched_proto::v1::schedule::Form;
use sched_tests::load::figures;
use sched_tests::{Cluster, Plan, tasks};

use super::{Settings, cycle, due};

/// Longest wait for all runs to end.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The cluster with the long queue, created by the first part that needs it.
#[derive(Debug, Default)]
pub struct LongQueue(Option<FilledCluster>);

/// A cluster with a long queue.
#[derive(Debug)]
pub(super) struct FilledCluster {
    pub(super) cluster: Cluster,
    /// Number of queued tasks.
    pub(super) count: usize,
    /// Highest id of these tasks.
    pub(super) last: u64,
    /// Tasks accepted per second.
    pub(super) rate: f64,
    /// Size of a data folder without tasks, in bytes.
    pub(super) empty: f64,
    has_runs: bool,
}

impl LongQueue {
    /// Returns the cluster.
    pub(super) async fn get_or_fill(&mut self, settings: &Settings) -> Result<&mut FilledCluster> {
        let filled = match self.0.take() {
            Some(filled) => filled,
            None => FilledCluster::new(settings.queue).await?,
        };
        Ok(self.0.insert(filled))
    }

    /// Returns the cluster with as many ended runs as queued tasks.
    pub(super) async fn get_or_fill_with_runs(
        &mut self,
        settings: &Settings,
    ) -> Result<&mut FilledCluster> {
        let filled = self.get_or_fill(settings).await?;
        if !filled.has_runs {
            let now = |_| tasks::task(Form::Now(v1::NowSchedule {}), tasks::sample(0, 0));
            figures::submit_all(&filled.cluster, filled.count, now).await?;
            let mut api = filled.cluster.nodes[filled.cluster.leader().await?].api();
            due::wait_for_finished_runs(&mut api, filled.count as u64, TIMEOUT).await?;
            filled.has_runs = true;
        }
        Ok(filled)
    }
}

impl FilledCluster {
    async fn new(count: usize) -> Result<Self> {
        let cluster = Cluster::new(Plan::nodes(3).with_option("--slots", cycle::SLOTS)).await?;
        let empty = disk_bytes(&cluster.nodes[0].data)?;
        let begin = Instant::now();
        let last = figures::fill_queue(&cluster, count).await?;
        Ok(Self {
            cluster,
            count,
            last,
            rate: count as f64 / begin.elapsed().as_secs_f64(),
            empty,
            has_runs: false,
        })
    }
}

/// Returns the size of all files in a folder.
pub(super) fn disk_bytes(folder: &Path) -> Result<f64> {
    let mut bytes = 0.0;
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        // RocksDB may delete files meanwhile; skip them.
        let Ok(meta) = entry.metadata() else { continue };
        bytes += if meta.is_dir() {
            disk_bytes(&entry.path()).unwrap_or(0.0)
        } else {
            meta.len() as f64
        };
    }
    Ok(bytes)
}
