//! The *work folders*, in which commands start: one for each namespace.
//!
//! If the worker runs as root, each namespace needs a user of its own. A namespace that has no
//! account gets a *reserved id*: a user id from a range that the system does not allocate. No file
//! lists these ids. An id is taken exactly if it owns one of the folders here, and so the owner of
//! a work folder tells a restarted worker which id its namespace has.
//!
//! No two namespaces may ever get the same id, because the second could read the files that the
//! first has left anywhere on the machine.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::text::hex;
use sched_supervisor::Credentials;
use sha2::{Digest, Sha256};

/// User ids for namespaces that have no account. Neither Debian's policy nor systemd ("Users,
/// Groups, UIDs and GIDs on systemd Systems") allocates this range, and it is also available in
/// containers with a user namespace.
pub(super) const RESERVED_IDS: RangeInclusive<u32> = 60_706..=61_183;

/// More user ids for namespaces, used when `RESERVED_IDS` is exhausted. systemd's documentation
/// lists this range as unused too. An id is never reused, because files owned by that id may still
/// exist anywhere on the machine.
pub(super) const FURTHER_IDS: RangeInclusive<u32> = 0x7000_0000..=0x7ffd_ffff;

/// Maximum length of a namespace name that is used directly as a folder name. Longer names are
/// hashed.
const PLAIN_NAME_BYTES_MAX: usize = 100;

/// Maximum number of stacked mounts to detach from one folder in one call. It equals the default
/// `mount_max` in fuse.conf.
const STACKED_MOUNTS_MAX: usize = 1000;

/// The working directories for a worker's commands, one per namespace.
#[derive(Debug)]
pub(crate) struct WorkFolders {
    /// Folder of the default namespace.
    default: PathBuf,
    /// The folder that contains the work folders of all other namespaces. It is not inside the
    /// default namespace's folder, because the user who owns that folder could then move the other
    /// namespaces' folders.
    others: PathBuf,
    /// Lock that is held while a user id is chosen for a namespace.
    reserving: Mutex<()>,
}

impl WorkFolders {
    /// Sets up the work folders in `dir`, and creates the default namespace's folder.
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let default = dir.join("work");
        let others = dir.join("namespaces");
        create_private_dir(&others)?;

        // Ignore `AlreadyExists`, which occurs if a leftover mount hides the folder. The worker
        // detaches that mount when it starts the next command.
        if let Err(error) = create_private_dir(&default)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }

        Ok(Self { default, others, reserving: Mutex::default() })
    }

    /// Lets all users pass through to the work folders of namespaces. Each of these stays private.
    pub(crate) fn allow_passage(&self) -> io::Result<()> {
        super::reach::allow_passage(&self.others)
    }

    /// Returns the user id that is reserved for a namespace, and reserves an id if necessary. The
    /// id is stored as the owner of the namespace's folder, so it survives restarts. A new id is
    /// derived from a hash of the name if possible, so that all workers choose the same id.
    pub(super) fn reserve_id(
        &self,
        namespace: &str,
        is_unused: impl Fn(u32) -> bool,
    ) -> io::Result<u32> {
        let _reserving = self.reserving.lock();

        let path = self.get_or_create(namespace, None)?;
        let owner = fs::metadata(&path)?.uid();
        if is_reserved_id(owner) {
            return Ok(owner);
        }

        let mut taken = BTreeSet::from([unmount_and_stat(&self.default)?.uid()]);
        for folder in fs::read_dir(&self.others)? {
            taken.insert(unmount_and_stat(&folder?.path())?.uid());
        }

        // Try each reserved id once, beginning at the hash of the name, and then further ids.
        let hash = Sha256::digest(namespace.as_bytes());
        let offset = usize::from(u16::from_le_bytes([hash[0], hash[1]]));
        let reserved_ids = RESERVED_IDS.cycle().skip(offset).take(RESERVED_IDS.count());
        let mut candidates = reserved_ids.chain(FURTHER_IDS.take(taken.len()));
        let Some(id) = candidates.find(|id| !taken.contains(id) && is_unused(*id)) else {
            return Err(io::Error::other("all reserved user ids are in use"));
        };

        chown(&path, Some(id), Some(id))?;
        Ok(id)
    }

    /// Creates an instance for tests that use only the default namespace's folder.
    #[cfg(test)]
    pub(crate) fn with_default_dir(default: &Path) -> Self {
        Self {
            default: default.to_owned(),
            others: default.join("namespaces"),
            reserving: Mutex::default(),
        }
    }

    /// Returns the folder of the default namespace.
    pub(crate) fn default_dir(&self) -> &Path {
        &self.default
    }

    /// Returns the path of a namespace's folder. The folder may not exist.
    pub(crate) fn path(&self, namespace: &str) -> PathBuf {
        if namespace == DEFAULT_NAMESPACE {
            self.default.clone()
        } else {
            self.others.join(folder_name(namespace))
        }
    }

    /// Returns a namespace's folder, and creates it if necessary. If `owner` is given, the folder
    /// is handed over to that user. Otherwise a new folder belongs to the worker's user, and an
    /// existing one keeps its owner.
    pub(crate) fn get_or_create(
        &self,
        namespace: &str,
        owner: Option<&Credentials>,
    ) -> io::Result<PathBuf> {
        let path = self.path(namespace);
        let meta = match unmount_and_stat(&path) {
            Ok(meta) if meta.is_dir() => meta,
            _ => {
                create_private_dir(&path)?;
                fs::metadata(&path)?
            }
        };

        if let Some(owner) = owner
            && meta.uid() != owner.uid
        {
            // The namespace now has its own account, and no longer uses the user id that was
            // reserved for it. Create an empty folder owned by the old id, so that no other
            // namespace gets that id.
            if is_reserved_id(meta.uid()) {
                let placeholder = self.others.join(format!("~former-{}", meta.uid()));
                create_private_dir(&placeholder)?;
                chown(&placeholder, Some(meta.uid()), None)?;
            }
            chown(&path, Some(owner.uid), Some(owner.gid))?;
        }
        Ok(path)
    }
}

/// Whether the user id `id` is in a range reserved for namespaces that have no user account on this
/// machine.
pub(super) fn is_reserved_id(id: u32) -> bool {
    RESERVED_IDS.contains(&id) || FURTHER_IDS.contains(&id)
}

/// Returns a work folder's metadata, after detaching any mounts that hide the folder from root. A
/// namespace's user can leave such a mount with FUSE. The mount would hide the folder's owner. The
/// worker could then not tell which user ids are taken, and could not give an id to any other
/// namespace.
fn unmount_and_stat(folder: &Path) -> io::Result<fs::Metadata> {
    let is_hidden = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotConnected)
    };

    for _ in 0..STACKED_MOUNTS_MAX {
        let metadata = fs::metadata(folder);
        if !metadata.as_ref().is_err_and(is_hidden) {
            return metadata;
        }

        let is_detached = unmount(folder, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok();
        if !is_detached {
            return metadata;
        }
        tracing::warn!(folder = %folder.display(), "detached a mount that hid a work folder");
    }

    fs::metadata(folder)
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the name of a namespace's folder. If the namespace's name is not safe in a path, for
/// example because it contains a slash, returns a hash of the name.
fn folder_name(namespace: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_safe = namespace.len() <= PLAIN_NAME_BYTES_MAX
        && !namespace.starts_with('.')
        && namespace.bytes().all(is_plain);
    if is_safe {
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
        assert_eq!(
            folders.get_or_create("shop-1", None).unwrap(),
            worker.join("namespaces/shop-1")
        );

        let long = "x".repeat(200);
        let mut found = std::collections::BTreeSet::new();
        for strange in ["..", "../work", "a/b", "~1", "ä", ".hidden", &long] {
            let folder = folders.get_or_create(strange, None).unwrap();
            assert!(
                folder.is_dir() && folder.parent() == Some(worker.join("namespaces").as_path()),
                "{strange}"
            );
            assert!(found.insert(folder), "{strange}");
        }
    }
}
