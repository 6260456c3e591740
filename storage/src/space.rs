//! Lets a node start on a full disk, so that it can be repaired.
//!
//! RocksDB needs some space to open a database, and more to delete anything from it. So each data
//! folder has a *ballast*, a file without contents that takes space. A node that starts on a full
//! disk gives it up, and takes it again at a later start. The idea is CockroachDB's.

use std::fs::OpenOptions;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::error::{IoContext, Result};
use crate::files;

const BALLAST_FILE: &str = "BALLAST";

/// The ballast is this fraction of the disk reserve. By default that is 64 MiB, which holds the
/// write buffers of both databases.
const BALLAST_DIVISOR: u64 = 8;

/// Returns the number of bytes that an unprivileged user can still write on the disk of `folder`.
pub(crate) fn free_bytes(folder: &Path) -> Result<u64> {
    let stat = rustix::fs::statvfs(folder).context(folder, "read free disk space")?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Whether the disk of `folder` has room for compactions. One can need hundreds of MiB before it
/// frees anything, and its failure stops the node.
pub(crate) fn has_room_to_compact(folder: &Path, reserve_bytes: u64) -> bool {
    free_bytes(folder).map_or(true, |free| free >= reserve_bytes / 2)
}

/// Deletes the ballast of a data folder if its disk is nearly full, and creates it if the disk has
/// its reserve free.
pub(crate) fn adjust_ballast(folder: &Path, reserve_bytes: u64) -> Result<()> {
    let path = folder.join(BALLAST_FILE);
    let ballast_bytes = reserve_bytes / BALLAST_DIVISOR;
    if ballast_bytes == 0 {
        return Ok(());
    }

    let free = free_bytes(folder)?;
    if free < ballast_bytes && path.exists() {
        tracing::warn!(file = %path.display(), "the disk is full; giving up the ballast to start");
        return files::remove_file(&path);
    }
    if free < reserve_bytes + ballast_bytes {
        return Ok(());
    }

    // Allocate an existing ballast again, because a copy of the folder may have made it sparse.
    let file = OpenOptions::new().create(true).append(true).open(&path).context(&path, "open")?;
    if let Err(error) = fallocate(&file, FallocateFlags::empty(), 0, ballast_bytes) {
        tracing::info!(%error, "this file system cannot hold a ballast");
    }
    Ok(())
}
