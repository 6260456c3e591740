//! What a crash leaves of a node: everything that was synced, and perhaps a little more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sched_core::NodeId;
use sched_storage::{DiskSpace, Identity};
use tokio::sync::watch;

use crate::log::Image as LogImage;
use crate::snapshots::StoredSnapshot;
use crate::tables::Image;

/// Format of the data folder. Nothing depends on it here.
const FORMAT: u32 = 1;

/// A node's disk, which outlives its processes.
pub struct Disk {
    pub(crate) node: u64,
    /// Number of the current process. Handles of earlier ones can no longer write.
    life: AtomicU64,
    /// The newest process that has read the disk.
    read_by: AtomicU64,
    kept: Mutex<DurableData>,
    weather: Mutex<DiskFaults>,
    is_hung: watch::Sender<bool>,
}

/// Durable data.
#[derive(Clone)]
pub(crate) struct DurableData {
    pub(crate) identity: Identity,
    pub(crate) formation: Option<Vec<u8>>,
    pub(crate) log: LogImage,
    pub(crate) tables: Arc<Image>,
    /// Oldest first.
    pub(crate) snapshots: Vec<Arc<StoredSnapshot>>,
    pub(crate) is_forked: bool,
    pub(crate) is_rebuilding: bool,
}

impl DurableData {
    /// Drops the log, the tables and the snapshots if they are marked as forked.
    pub(crate) fn drop_forked_group(&mut self) {
        if !self.is_forked {
            return;
        }

        self.log = LogImage::default();
        self.tables = Arc::default();
        self.snapshots.clear();
        self.is_forked = false;
        self.is_rebuilding = true;
    }
}

/// A copy of a disk, like the snapshot of a virtual machine.
#[derive(Clone)]
pub struct DiskCopy(DurableData);

#[derive(Clone, Copy, Default)]
struct DiskFaults {
    slow_ms: u64,
    sync_fails: bool,
    /// The size of the disk, if it has one.
    size_bytes: Option<u64>,
    /// What other programs store on the disk.
    foreign_bytes: u64,
}

impl Disk {
    /// Returns the empty disk of a node.
    pub(crate) fn new(node: u64) -> Arc<Self> {
        Arc::new(Self {
            node,
            life: AtomicU64::new(0),
            read_by: AtomicU64::new(0),
            kept: Mutex::new(DurableData {
                identity: Identity { format: FORMAT, node: NodeId(node), cluster: None },
                formation: None,
                log: LogImage::default(),
                tables: Arc::new(Image::default()),
                snapshots: Vec::new(),
                is_forked: false,
                is_rebuilding: false,
            }),
            weather: Mutex::default(),
            is_hung: watch::Sender::new(false),
        })
    }

    pub(crate) fn durable_data(&self) -> MutexGuard<'_, DurableData> {
        self.kept.lock()
    }

    fn faults(&self) -> MutexGuard<'_, DiskFaults> {
        self.weather.lock()
    }

    /// Cuts the current process off: nothing that it writes from now on reaches the disk.
    pub(crate) fn crash(&self) {
        self.life.fetch_add(1, Ordering::SeqCst);
        self.clear_sync_failure();
    }

    /// Records that a process has read the disk. Late writes of earlier ones are lost from now on.
    pub(crate) fn mark_read_by(&self, life: u64) {
        self.read_by.fetch_max(life, Ordering::SeqCst);
    }

    /// Whether writes in progress at the end of a process may still have reached the disk.
    pub(crate) fn may_persist_pending_writes(&self, life: u64) -> bool {
        self.read_by.load(Ordering::SeqCst) == life
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.life.load(Ordering::SeqCst)
    }

    /// Gives the disk a size. Writes fail once the log and the tables exceed it.
    pub fn set_size(&self, size_bytes: u64) {
        self.faults().size_bytes = Some(size_bytes);
    }

    /// Lets another program take this much of the disk.
    pub fn set_foreign_bytes(&self, bytes: u64) {
        self.faults().foreign_bytes = bytes;
    }

    /// Measures the disk. One without a size reports none, as some file systems do.
    pub(crate) fn space(&self) -> DiskSpace {
        let faults = *self.faults();
        let Some(size_bytes) = faults.size_bytes else {
            return DiskSpace { free_bytes: u64::MAX, size_bytes: 0 };
        };

        // A snapshot shares most of its files with the tables, so it is not counted.
        let kept = self.durable_data();
        let used_bytes = kept.log.bytes() + kept.tables.bytes + faults.foreign_bytes;
        DiskSpace { free_bytes: size_bytes.saturating_sub(used_bytes), size_bytes }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.space().free_bytes == 0
    }

    /// Makes every sync take this much longer.
    pub fn slow_down(&self, slow_ms: u64) {
        self.faults().slow_ms = slow_ms;
    }

    /// Makes syncs wait until the disk is no longer hung.
    pub fn set_hung(&self, is_hung: bool) {
        self.is_hung.send_replace(is_hung);
    }

    pub(crate) async fn wait_while_hung(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.is_hung.subscribe().wait_for(|is_hung| !is_hung).await;
    }

    /// Copies what is durable now.
    pub fn copy(&self) -> DiskCopy {
        DiskCopy(self.durable_data().clone())
    }

    /// Replaces the contents with a copy. The node must not run.
    pub fn restore(&self, copy: &DiskCopy) {
        // Late writes of the crashed process must not reach the copy.
        self.mark_read_by(self.incarnation());
        *self.durable_data() = copy.0.clone();
    }

    /// Makes the next sync fail.
    pub fn fail_sync(&self) {
        self.faults().sync_fails = true;
    }

    /// Makes syncs succeed again.
    pub fn clear_sync_failure(&self) {
        self.faults().sync_fails = false;
    }

    pub(crate) fn sync_time(&self) -> Duration {
        let slow = self.faults().slow_ms;
        let micros = crate::env().with_rng(|chance| chance.range(200, 3_000));
        Duration::from_micros(micros) + Duration::from_millis(slow)
    }

    pub(crate) fn take_sync_failure(&self) -> bool {
        std::mem::take(&mut self.faults().sync_fails)
    }
}
