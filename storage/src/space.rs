//! Lets a node start on a full disk, so that it can be repaired.
//!
//! RocksDB needs some space to open a database, and more to delete anything from it. So each data
//! folder has a *ballast*, a file without contents that takes space. A node that starts on a full
//! disk gives it up, and takes it again when there is room. The idea is CockroachDB's.

use std::fs::OpenOptions;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::error::{IoContext, Result};
use crate::files;
use crate::interface::DiskSpace;

const BALLAST_FILE: &str = "BALLAST";

/// The ballast is this fraction of the disk reserve. By default that is 64 MiB, which holds the
/// write buffers of both databases.
const BALLAST_DIVISOR: u64 = 8;

/// Measures the disk of `folder`.
pub(crate) fn measure(folder: &Path) -> Result<DiskSpace> {
    let stat = rustix::fs::statvfs(folder).context(folder, "read free disk space")?;
    Ok(DiskSpace {
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        size_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

/// Whether the disk of `folder` has room for compactions. One can need hundreds of MiB before it
/// frees anything, and its failure stops the node.
pub(crate) fn has_room_to_compact(folder: &Path, reserve_bytes: u64) -> bool {
    measure(folder).map_or(true, |space| space.free_bytes >= reserve_bytes / 2)
}

/// Deletes the ballast of a data folder if its disk is nearly full.
pub(crate) fn drop_ballast_if_full(folder: &Path, reserve_bytes: u64) -> Result<()> {
    let path = folder.join(BALLAST_FILE);
    if !path.exists() || measure(folder)?.free_bytes >= reserve_bytes / BALLAST_DIVISOR {
        return Ok(());
    }

    tracing::warn!(file = %path.display(), "the disk is full; giving up the ballast to start");
    files::remove_file(&path)
}

/// Creates the ballast of a data folder. An existing one is allocated again, because a copy of the
/// folder may have made it sparse.
pub(crate) fn create_ballast(folder: &Path, reserve_bytes: u64) -> Result<()> {
    let ballast_bytes = reserve_bytes / BALLAST_DIVISOR;
    if ballast_bytes == 0 {
        return Ok(());
    }

    let path = folder.join(BALLAST_FILE);
    let file = OpenOptions::new().create(true).append(true).open(&path).context(&path, "open")?;
    fallocate(&file, FallocateFlags::empty(), 0, ballast_bytes).context(&path, "allocate")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn ballast_takes_real_space_and_is_dropped_only_on_a_full_disk() {
        let folder = tempfile::tempdir().unwrap();
        let ballast = folder.path().join(BALLAST_FILE);

        create_ballast(folder.path(), 8 << 20).unwrap();
        assert!(ballast.metadata().unwrap().blocks() * 512 >= 1 << 20);

        drop_ballast_if_full(folder.path(), 8 << 20).unwrap();
        assert!(ballast.exists());

        // Every disk is full by this measure.
        drop_ballast_if_full(folder.path(), u64::MAX).unwrap();
        assert!(!ballast.exists());
    }
}
