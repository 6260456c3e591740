//! The folders in which commands start: one for each namespace.

use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::text::hex;
use sched_supervisor::pre_exec::Credentials;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// Ids for namespaces without an account. Neither Debian's policy nor systemd ("Users, Groups, UIDs and GIDs on systemd Systems") gives
/// them out, and containers with a user namespace have them.
pub(super) const RESERVED_IDS: RangeInclusive<u32> = 60_706..=61_183;
/// Ids for further namespaces, which the same document lists as unused. An id is never given out twice, because its files may be anywhere.
pub(super) const FURTHER_IDS: RangeInclusive<u32> = 0x7000_0000..=0x7ffd_ffff;
/// Longest name of a namespace that is used for its folder.
const PLAIN_NAME_BYTES_MAX: usize = 100;
/// The right of all users to pass through a folder.
const PASS_BITS: u32 = 0o011;
/// Mounts that are detached from one folder at a time: the default of `mount_max` in fuse.conf.
const STACKED_MOUNTS_MAX: usize = 1000;

/// The folders of a worker.
#[derive(Debug)]
pub(crate) struct WorkFolders {
    /// Folder of the default namespace.
    default: PathBuf,
    /// Contains the folders of all others. They are not below the first one, whose owner could move them.
    others: PathBuf,
    /// Held while an id is chosen.
    reserving: Mutex<()>,
}

impl WorkFolders {
    /// Returns the folders of a worker, and creates that of the default namespace.
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let default = dir.join("work");
        let others = dir.join("namespaces");
        create_private_dir(&others)?;
        // A mount can hide the folder. The next command removes it.
        if let Err(e) = create_private_dir(&default)
            && e.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(e);
        }
        Ok(Self { default, others, reserving: Mutex::default() })
    }

    /// Lets other users pass through the folders from `top` down to the work folders. They can list none of them, and all else in them is
    /// private. Returns a folder above `top` that is still closed, if there is one.
    pub(crate) fn open_path(&self, top: &Path) -> io::Result<Option<PathBuf>> {
        for folder in self.others.ancestors() {
            let mode = fs::metadata(folder)?.mode();
            if mode & PASS_BITS == PASS_BITS {
                continue;
            } else if !folder.starts_with(top) {
                return Ok(Some(folder.to_owned()));
            }
            fs::set_permissions(folder, Permissions::from_mode(mode | PASS_BITS))?;
        }
        Ok(None)
    }

    /// Returns the reserved id of a namespace. The owner of its folder is the record of it, so the id stays the same after a restart. A new
    /// one follows from the name where possible, so that it is the same on all workers.
    pub(super) fn reserve_id(&self, namespace: &str, is_unused: impl Fn(u32) -> bool) -> io::Result<u32> {
        let _reserving = self.reserving.lock();
        let path = self.get_or_create(namespace, None)?;
        let owner = fs::metadata(&path)?.uid();
        if is_reserved_id(owner) {
            return Ok(owner);
        }
        let mut taken = BTreeSet::from([uncover(&self.default)?.uid()]);
        for folder in fs::read_dir(&self.others)? {
            taken.insert(uncover(&folder?.path())?.uid());
        }
        let hash = Sha256::digest(namespace.as_bytes());
        let ids = RESERVED_IDS.cycle().skip(u16::from_le_bytes([hash[0], hash[1]]).into());
        let free = ids
            .take(RESERVED_IDS.count())
            .chain(FURTHER_IDS.take(taken.len()))
            .find(|id| !taken.contains(id) && is_unused(*id));
        let id = free.ok_or_else(|| io::Error::other("all reserved user ids are in use"))?;
        chown(&path, Some(id), Some(id)).map(|()| id)
    }

    /// Returns folders of which only that of the default namespace is used.
    #[cfg(test)]
    pub(crate) fn with_default_dir(default: &Path) -> Self {
        Self { default: default.to_owned(), others: default.join("namespaces"), reserving: Mutex::default() }
    }

    /// Returns the folder of the default namespace.
    pub(crate) fn default_dir(&self) -> &Path {
        &self.default
    }

    /// Returns the folder of a namespace, which need not exist.
    pub(crate) fn path(&self, namespace: &str) -> PathBuf {
        if namespace == DEFAULT_NAMESPACE { self.default.clone() } else { self.others.join(folder_name(namespace)) }
    }

    /// Returns the folder of a namespace and creates it if it is missing. It belongs to `owner`, or else to the
    /// worker's user.
    pub(crate) fn get_or_create(&self, namespace: &str, owner: Option<&Credentials>) -> io::Result<PathBuf> {
        let path = self.path(namespace);
        let meta = match uncover(&path) {
            Ok(meta) if meta.is_dir() => meta,
            _ => create_private_dir(&path).and_then(|()| fs::metadata(&path))?,
        };
        if let Some(owner) = owner
            && meta.uid() != owner.uid
        {
            // The namespace has got an account. An empty folder keeps its former id from being given out again.
            if is_reserved_id(meta.uid()) {
                let record = self.others.join(format!("~former-{}", meta.uid()));
                create_private_dir(&record).and_then(|()| chown(&record, Some(meta.uid()), None))?;
            }
            chown(&path, Some(owner.uid), Some(owner.gid))?;
        }
        Ok(path)
    }
}

/// Whether an id is one of those for namespaces without an account.
pub(super) fn is_reserved_id(id: u32) -> bool {
    RESERVED_IDS.contains(&id) || FURTHER_IDS.contains(&id)
}

/// Returns the metadata of a work folder, after detaching the mounts that hide it from root. With FUSE, its owner can leave such a mount,
/// and no other namespace could get an id while the id of this one is unknown.
fn uncover(folder: &Path) -> io::Result<fs::Metadata> {
    let is_hidden = |e: &io::Error| matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotConnected);
    for _ in 0..STACKED_MOUNTS_MAX {
        match fs::metadata(folder) {
            Err(e) if is_hidden(&e) && unmount(folder, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() => {
                tracing::warn!(folder = %folder.display(), "detached a mount that hid a work folder");
            }
            found => return found,
        }
    }
    fs::metadata(folder)
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the name of a namespace's folder. Names of namespaces can contain slashes and other characters without a place in a path.
fn folder_name(namespace: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if namespace.len() <= PLAIN_NAME_BYTES_MAX && !namespace.starts_with('.') && namespace.bytes().all(is_plain) {
        return namespace.to_owned();
    }
    let hash = Sha256::digest(namespace.as_bytes());
    format!("~{}", hex(&hash[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_namespace_that_gets_an_account_is_not_given_out_again() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let folders = WorkFolders::create(dir.path()).unwrap();
        let former = folders.reserve_id("bank", |_| true).unwrap();
        folders.get_or_create("bank", Some(&Credentials::default())).unwrap();
        assert!(folders.reserve_id("shop", |id| id == former).is_err());
    }

    #[test]
    fn each_namespace_has_its_own_folder() {
        let dir = tempfile::tempdir().unwrap();
        let folders = WorkFolders::create(dir.path()).unwrap();
        let worker = dir.path();
        assert_eq!(folders.get_or_create("default", None).unwrap(), worker.join("work"));
        assert_eq!(folders.get_or_create("shop-1", None).unwrap(), worker.join("namespaces/shop-1"));
        let long = "x".repeat(200);
        let mut found = std::collections::BTreeSet::new();
        for strange in ["..", "../work", "a/b", "~1", "ä", ".hidden", &long] {
            let folder = folders.get_or_create(strange, None).unwrap();
            assert!(folder.is_dir() && folder.parent() == Some(worker.join("namespaces").as_path()), "{strange}");
            assert!(found.insert(folder), "{strange}");
        }
    }
}
