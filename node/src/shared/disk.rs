//! Monitors the free disk space of the data folder.
//!
//! A node with a full disk cannot write its log and stops. Disks of the same size that hold the
//! same log fill up together, so without a safeguard the whole cluster would stop at once, and
//! could not even delete anything. So each node watches its own disk and reports when free space is
//! below a reserve. While too few voters have space, the leader rejects new work
//! ([`crate::leader`]). Commands that end, move or delete something still work, using the reserve.
//!
//! To keep it from coming to that, a node acts earlier. The disk has three stages:
//!
//! ```text
//! Stage        Condition                          Consequence
//! tight        less than twice the reserve free   the node frees the space of deleted data
//! stays tight  tight for several checks in a row  in a majority: excess history is deleted
//! low          less than the reserve free         the node counts as a voter without space
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use sched_raft::Replica;

use crate::clock::Clock;
use crate::offload::offload;

/// Interval between checks of the free disk space. The log grows by less than 200 MiB/s. Even at
/// that rate, the writes between two checks use less than half of the default disk reserve.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Once the disk is low on space, it stays marked as low until the free space exceeds the reserve
/// by an eighth. This margin keeps the state from flapping.
const HYSTERESIS_DIVISOR: u64 = 8;
/// Number of times that a node tries to free space on a tight disk before history is deleted.
const RECLAIM_ROUNDS: u64 = 3;
/// Space that a rewrite of tables needs beyond their records, for indexes and for the log
/// meanwhile.
const REWRITE_MARGIN_BYTES: u64 = 8 * 1024 * 1024;
/// Number of times that a byte can be on disk: in the log, in the tables and in a snapshot.
pub(crate) const COPIES: u64 = 3;
/// By default, one namespace may take a sixth of the disk above the reserve. With all its
/// [`COPIES`], that leaves half of the space to the other namespaces.
pub(crate) const QUOTA_DIVISOR: u64 = 2 * COPIES;
/// Stands for a size that has not been measured. As the largest value, it makes the disk count as
/// neither tight nor low.
const UNKNOWN_BYTES: u64 = u64::MAX;

/// Latest state of the data folder's disk.
#[derive(Debug)]
pub(crate) struct Disk {
    reserve_bytes: u64,
    /// Free space in bytes. It is [`UNKNOWN_BYTES`] before the first check, or if the system does
    /// not report free space.
    free_bytes: AtomicU64,
    /// Bytes that had been written to the log when `free_bytes` was measured.
    log_bytes_at_check: AtomicU64,
    low: AtomicBool,
    /// Size of the disk without the reserve, or [`UNKNOWN_BYTES`] if it is unknown.
    usable_bytes: AtomicU64,
    /// Number of consecutive checks that have found the disk tight.
    tight_rounds: AtomicU64,
}

impl Disk {
    /// Creates the state for a disk whose free space is not known yet. If `reserve_bytes` is 0, the
    /// disk never counts as low on space.
    pub(crate) fn new(reserve_bytes: u64) -> Self {
        Self {
            reserve_bytes,
            free_bytes: AtomicU64::new(UNKNOWN_BYTES),
            log_bytes_at_check: AtomicU64::new(0),
            low: AtomicBool::new(false),
            usable_bytes: AtomicU64::new(UNKNOWN_BYTES),
            tight_rounds: AtomicU64::new(0),
        }
    }

    /// Returns the default quota of a namespace in bytes, if the size of the disk is known.
    pub(crate) fn default_quota(&self) -> Option<u64> {
        match self.usable_bytes.load(Ordering::Relaxed) {
            UNKNOWN_BYTES => None,
            usable_bytes => Some(usable_bytes / QUOTA_DIVISOR),
        }
    }

    /// Returns the free space above the reserve, less what the log has added since the last check.
    /// `log_bytes` is what has been written to the log by now. Returns `None` if the free space is
    /// unknown, or if there is no reserve to protect.
    pub(crate) fn spare_bytes(&self, log_bytes: u64) -> Option<u64> {
        if self.reserve_bytes == 0 {
            return None;
        }

        let unmeasured = log_bytes.saturating_sub(self.log_bytes_at_check.load(Ordering::Relaxed));
        let spare_at_check = self.free_bytes()?.saturating_sub(self.reserve_bytes);
        Some(spare_at_check.saturating_sub(COPIES * unmeasured))
    }

    /// Whether less than twice the reserve is free. A small disk is tight only once half of its
    /// usable space is taken.
    pub(crate) fn is_tight(&self) -> bool {
        let margin = self.reserve_bytes.min(self.usable_bytes.load(Ordering::Relaxed) / 2);
        self.free_bytes.load(Ordering::Relaxed) < self.reserve_bytes.saturating_add(margin)
    }

    /// Whether the disk is tight although the space of deleted data was freed.
    pub(crate) fn stays_tight(&self) -> bool {
        self.tight_rounds.load(Ordering::Relaxed) > RECLAIM_ROUNDS
    }

    /// Whether the free disk space has fallen below the reserve.
    pub(crate) fn is_low(&self) -> bool {
        self.low.load(Ordering::Relaxed)
    }

    /// Returns the free space, if known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        match self.free_bytes.load(Ordering::Relaxed) {
            UNKNOWN_BYTES => None,
            free_bytes => Some(free_bytes),
        }
    }

    /// Returns the amount of free space below which the disk counts as low on space, in bytes.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    /// Stores the free space. Returns `Some(true)` if the disk has just become low on space,
    /// `Some(false)` if it has just recovered, and otherwise `None`.
    fn record_free_bytes(&self, free_bytes: u64) -> Option<bool> {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);

        let was_low = self.is_low();
        let threshold = if was_low {
            self.reserve_bytes.saturating_add(self.reserve_bytes / HYSTERESIS_DIVISOR)
        } else {
            self.reserve_bytes
        };
        let is_low = free_bytes < threshold;
        self.low.store(is_low, Ordering::Relaxed);

        (is_low != was_low).then_some(is_low)
    }
}

/// Frees the space of deleted data whenever the disk is tight, until the node stops.
pub(crate) async fn reclaim_space(clock: Arc<Clock>, disk: Arc<Disk>, replica: Replica) {
    loop {
        clock.tick(CHECK_INTERVAL).await;
        if !disk.is_tight() {
            disk.tight_rounds.store(0, Ordering::Relaxed);
            continue;
        }
        disk.tight_rounds.fetch_add(1, Ordering::Relaxed);

        // Rewriting the tables takes space before it frees any. Let it use half of the reserve.
        // With less, as after a start on a full disk, the records that stay must fit twice.
        let measured = replica.clone();
        let ample_bytes = disk.reserve_bytes / 2;
        let has_room = move |written_bytes: u64| {
            let needed_bytes = written_bytes.saturating_mul(2).saturating_add(REWRITE_MARGIN_BYTES);
            measured
                .disk_space()
                .is_ok_and(|space| space.free_bytes > needed_bytes.min(ample_bytes))
        };
        if let Err(error) = replica.reclaim_space(has_room).await {
            tracing::warn!(%error, "disk space not reclaimed");
        }
    }
}

/// Monitors the disk until the node stops.
pub(crate) async fn monitor_free_space(
    clock: Arc<Clock>,
    disk: Arc<Disk>,
    replica: Replica,
    folder: PathBuf,
) {
    let mut needs_ballast = true;
    loop {
        // Offload the check, because a hanging disk would block the thread.
        let log_bytes = replica.written_log_bytes();
        let measured = replica.clone();
        match offload(move || measured.disk_space()).await {
            Ok(Ok(space)) => {
                // Some file systems report no size. Namespaces then have no default quota.
                let usable =
                    space.size_bytes.checked_sub(disk.reserve_bytes).filter(|usable| *usable > 0);
                disk.usable_bytes.store(usable.unwrap_or(UNKNOWN_BYTES), Ordering::Relaxed);
                record_and_log_free_space(&disk, space.free_bytes, &folder);
                disk.log_bytes_at_check.store(log_bytes, Ordering::Relaxed);
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, folder = %folder.display(), "free disk space unknown")
            }
            // The check has panicked, which `offload` has logged.
            Err(_) => {}
        }

        if needs_ballast && disk.free_bytes().is_some() && !disk.is_tight() {
            needs_ballast = false;
            create_ballast(replica.clone()).await;
        }

        clock.tick(CHECK_INTERVAL).await;
    }
}

async fn create_ballast(replica: Replica) {
    if let Ok(Err(error)) = offload(move || replica.create_ballast()).await {
        tracing::warn!(%error, "this node has no ballast, and cannot start on a full disk");
    }
}

/// Stores the free space, and logs when the disk becomes low on space or recovers.
fn record_and_log_free_space(disk: &Disk, free_bytes: u64, folder: &Path) {
    let free_mib = free_bytes >> 20;
    let reserve_mib = disk.reserve_bytes >> 20;
    let folder = folder.display();

    match disk.record_free_bytes(free_bytes) {
        Some(true) => {
            tracing::error!(
                %folder,
                free_mib,
                reserve_mib,
                "free disk space is below the reserve, delete files on this disk"
            )
        }
        Some(false) => {
            tracing::info!(%folder, free_mib, reserve_mib, "free disk space is sufficient again")
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_until_an_eighth_above_the_reserve_is_free() {
        let disk = Disk::new(800);
        assert_eq!((disk.free_bytes(), disk.is_low()), (None, false));
        for (free, changed) in [
            (1000, None),
            (800, None),
            (799, Some(true)),
            (899, None),
            (900, Some(false)),
            (800, None),
        ] {
            assert_eq!(disk.record_free_bytes(free), changed, "{free}");
            assert_eq!(disk.free_bytes(), Some(free));
        }
        let never = Disk::new(0);
        assert_eq!((never.record_free_bytes(0), never.is_low()), (None, false));
    }

    #[test]
    fn spare_space_shrinks_with_the_log_between_two_checks() {
        let disk = Disk::new(800);
        assert_eq!(disk.spare_bytes(0), None);

        disk.record_free_bytes(1100);
        assert_eq!([0, 50, 200].map(|log| disk.spare_bytes(log)), [Some(300), Some(150), Some(0)]);
    }

    #[test]
    fn quota_and_tightness_fit_small_and_large_disks() {
        for (size_mib, quota_mib, tight_below_mib) in [(700, 31, 606), (19_000, 3081, 1024)] {
            let disk = Disk::new(512 << 20);
            disk.usable_bytes.store((size_mib - 512) << 20, Ordering::Relaxed);
            assert_eq!(disk.default_quota().map(|quota| quota >> 20), Some(quota_mib));
            for (free_mib, is_tight) in [(tight_below_mib, false), (tight_below_mib - 1, true)] {
                disk.record_free_bytes(free_mib << 20);
                assert_eq!((disk.is_tight(), disk.is_low()), (is_tight, false));
            }
        }
    }
}
