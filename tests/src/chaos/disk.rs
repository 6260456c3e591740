//! A file system for each node, in an image file. It can be full, and it can lose power and all
//! unsynced data.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rustix::fs::{FallocateFlags, fallocate};

use super::net::run_tool;

/// Size of the image. XFS needs at least 300 MiB. The file is sparse, so it takes only what is
/// written.
const SIZE_BYTES: u64 = 3 << 30;
/// Free space left on a full disk: less than any write of a node.
const FULL_DISK_FREE_BYTES: u64 = 64 << 10;

/// A mounted file system.
#[derive(Debug)]
pub(super) struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Creates the file system and mounts it under `/run`, which belongs to the sandbox.
    ///
    /// # Errors
    /// A tool is missing, or the mount fails.
    pub(super) fn new(folder: &Path, name: &str) -> Result<Self> {
        let image = folder.join(format!("{name}.xfs"));
        File::create(&image)?.set_len(SIZE_BYTES)?;
        let mut mkfs = Command::new("mkfs.xfs");
        mkfs.args(["-q", "-f"]).arg(&image);
        run_tool(mkfs)?;
        let mount = PathBuf::from("/run/disks").join(name);
        std::fs::create_dir_all(&mount)?;
        let disk = Self { image, mount };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the node's data folder on this disk.
    pub(super) fn data_folder(&self) -> PathBuf {
        self.mount.join("data")
    }

    fn mount(&self) -> Result<()> {
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(&self.image).arg(&self.mount);
        run_tool(mount).map(drop)
    }

    /// Cuts the power: later reads fail, and unsynced data is lost.
    ///
    /// # Errors
    /// The file system cannot be shut down.
    pub(super) fn cut_power(&self) -> Result<()> {
        let mut shut = Command::new("xfs_io");
        shut.args(["-x", "-c", "shutdown"]).arg(&self.mount);
        run_tool(shut).map(drop)
    }

    /// Makes all writes wait until [`Disk::thaw`].
    ///
    /// # Errors
    /// The file system cannot be frozen.
    pub(super) fn freeze(&self) -> Result<()> {
        self.run_fsfreeze("--freeze")
    }

    /// Lets the waiting writes go on.
    ///
    /// # Errors
    /// The file system is not frozen.
    pub(super) fn thaw(&self) -> Result<()> {
        self.run_fsfreeze("--unfreeze")
    }

    fn run_fsfreeze(&self, flag: &str) -> Result<()> {
        let mut fsfreeze = Command::new("fsfreeze");
        fsfreeze.arg(flag).arg(&self.mount);
        run_tool(fsfreeze).map(drop)
    }

    /// Returns whether the file system is shut down.
    pub(super) fn is_down(&self) -> bool {
        std::fs::read_dir(&self.mount).is_err()
    }

    /// Mounts the disk again, with the data from before the power cut. No process may use it.
    ///
    /// # Errors
    /// The disk is in use or damaged.
    pub(super) fn power_on(&self) -> Result<()> {
        let mut umount = Command::new("umount");
        umount.arg(&self.mount);
        run_tool(umount)?;
        self.mount()
    }

    /// Fills the disk until `left_bytes` are free.
    ///
    /// # Errors
    /// The free space cannot be read.
    pub(super) fn fill(&self, left_bytes: u64) -> Result<()> {
        let balloon = OpenOptions::new().create(true).append(true).open(self.filler_path())?;
        let mut size = balloon.metadata()?.len();
        let mut most = u64::MAX;
        loop {
            let more =
                self.free_bytes()?.saturating_sub(left_bytes.max(FULL_DISK_FREE_BYTES)).min(most);
            if more <= FULL_DISK_FREE_BYTES {
                return Ok(());
            }
            // The node also writes, and the file system reserves some space: the allocation may
            // fail despite enough free space. Retry with less, then allocate the rest.
            match fallocate(&balloon, FallocateFlags::empty(), size, more) {
                Ok(()) => size += more,
                Err(_) => most = more / 8 * 7,
            }
        }
    }

    /// Returns the free space.
    ///
    /// # Errors
    /// The free space cannot be read.
    pub(super) fn free_bytes(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.mount).context("free space")?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Frees the space taken by [`Disk::fill`].
    ///
    /// # Errors
    /// The disk was not filled.
    pub(super) fn remove_filler(&self) -> Result<()> {
        std::fs::remove_file(self.filler_path()).context("the balloon")?;
        // XFS reuses freed blocks only after it has written its log.
        rustix::fs::syncfs(File::open(&self.mount)?).context("freeing the balloon")
    }

    fn filler_path(&self) -> PathBuf {
        self.mount.join("balloon")
    }
}
