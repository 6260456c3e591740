//! What a process sees of the file system: everything but a covered folder and some files.
//!
//! The view consists of a mount namespace. A process that is not root also needs a user namespace, which gives it the right to mount, but no
//! right to anything of others.
#![allow(
    unsafe_code,
    reason = "leaving a namespace is unsafe in programs with several threads: see the block"
)]

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, Mode, OFlags, makedev, stat};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, mount, mount_bind, mount_bind_recursive, mount_change, mount_remount,
};
use rustix::process::{chdir, getegid, geteuid, umask};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The covering folder contains only the way to the visible one.
const HIDING_MOUNT_OPTIONS: &std::ffi::CStr = c"mode=755,size=64k,nr_inodes=64";
/// Major and minor number of `/dev/null`.
const NULL_DEVICE: (u32, u32) = (1, 3);

/// A view of the file system. All paths are absolute.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MountView {
    /// A folder that seems to be empty.
    pub covered: PathBuf,
    /// A folder below it that remains visible, at its place.
    pub shown: PathBuf,
    /// Device and inode of that folder, as the worker sees it. A supervisor cannot see from inside the view that it was replaced.
    pub shown_id: (u64, u64),
    /// Files and folders that seem to be empty, and sockets that seem to be closed. They need not exist.
    pub emptied: Vec<PathBuf>,
    /// Whether to create a user namespace, for a process that is not root.
    pub in_user_namespace: bool,
}

impl MountView {
    /// Whether a path seems not to exist.
    pub fn hides(&self, path: &Path) -> bool {
        path.starts_with(&self.covered) && !path.starts_with(&self.shown)
    }

    /// Gives this process the view, and all processes that it starts. It must have only one thread.
    pub(crate) fn enter(&self) -> io::Result<ActiveView> {
        let mounts = File::open("/proc/self/mounts")?;
        let mut namespaces = UnshareFlags::NEWNS;
        if self.in_user_namespace {
            namespaces |= UnshareFlags::NEWUSER;
        }
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        // SAFETY: only a separate table of open files would be unsafe, and only for other threads.
        unsafe { unshare_unsafe(namespaces) }?;
        if self.in_user_namespace {
            // Both keep their numbers. The kernel demands the first file.
            fs::write("/proc/self/setgroups", "deny")?;
            fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
            fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
        }
        // Later mounts of the system appear in this namespace, but not the other way round.
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        self.mount_over_hidden_folder()?;
        for file in &self.emptied {
            let emptied = match file.is_dir() {
                true => mount("tmpfs", file, "tmpfs", MountFlags::RDONLY, HIDING_MOUNT_OPTIONS),
                false => mount_bind("/dev/null", file),
            };
            match emptied {
                // It does not exist, or is already covered.
                Err(Errno::NOENT | Errno::NOTDIR) => {}
                // It is in a folder that is closed to this process, and so to the command.
                Err(Errno::ACCESS) if !file.exists() => {}
                done => done?,
            }
        }
        // A process could begin in `/proc/self/cwd`, which is the worker's folder, below the cover.
        chdir("/")?;
        Ok(ActiveView {
            view: self.clone(),
            cover: device_and_inode(&self.covered)?,
            mounts,
        })
    }

    fn mount_over_hidden_folder(&self) -> io::Result<()> {
        let flags = (OFlags::PATH | OFlags::DIRECTORY).bits().cast_signed();
        let shown = File::options().read(true).custom_flags(flags).open(&self.shown)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        mount("tmpfs", &self.covered, "tmpfs", flags, HIDING_MOUNT_OPTIONS)?;
        // Another user must be able to enter the folders on the way.
        let inherited = umask(Mode::WGRP | Mode::WOTH);
        fs::create_dir_all(&self.shown)?;
        umask(inherited);
        mount_bind_recursive(format!("/proc/self/fd/{}", shown.as_raw_fd()), &self.shown)?;
        // A file written there would be lost, so writing fails.
        let flags = flags | MountFlags::BIND | MountFlags::RDONLY;
        Ok(mount_remount(&self.covered, flags, c"")?)
    }
}

/// The view that this process has.
///
/// It holds no folder outside of the view open, because a new process could enter that through `/proc`.
pub(crate) struct ActiveView {
    view: MountView,
    /// Device and inode of the covering folder.
    cover: (u64, u64),
    /// The worker's table of mounts. It has an event when it has changed.
    mounts: File,
}

impl ActiveView {
    /// Whether entering `view` now would have the same result. It would not if a file to hide has appeared or was replaced, if a folder was
    /// replaced, or if the system's mounts have changed. The last is reported only once.
    pub(crate) fn is_equivalent_to(&self, view: &MountView) -> bool {
        let mut mounts = [PollFd::new(&self.mounts, PollFlags::PRI)];
        self.view == *view
            && poll(&mut mounts, Some(&Timespec::default())) == Ok(0)
            && device_and_inode(&view.covered).is_ok_and(|id| id == self.cover)
            && device_and_inode(&view.shown).is_ok_and(|id| id == view.shown_id)
            && view.emptied.iter().all(|file| is_hidden_or_absent(file))
    }
}

fn device_and_inode(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|meta| (meta.dev(), meta.ino()))
}

/// Whether [`MountView::enter`] would find nothing to hide at a path.
fn is_hidden_or_absent(file: &Path) -> bool {
    match stat(file) {
        Ok(found) => match FileType::from_raw_mode(found.st_mode) {
            FileType::CharacterDevice => found.st_rdev == makedev(NULL_DEVICE.0, NULL_DEVICE.1),
            FileType::Directory => fs::read_dir(file).map_or(true, |mut entries| entries.next().is_none()),
            _ => false,
        },
        Err(e) => matches!(e, Errno::NOENT | Errno::NOTDIR | Errno::ACCESS),
    }
}
