//! Opens a file without following the symbolic links of other users.
//!
//! A job of root may write its log into a folder that belongs to a user. With a link, that user
//! could have any file published as the job's output. So this resolves a path one name at a time,
//! and checks the owner of each link, as the kernel's `protected_symlinks` does in `/tmp`.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, openat, readlinkat};

/// Maximum number of links in one path. It is the kernel's limit.
const LINKS_MAX: usize = 40;

/// Opens the regular file at an absolute path for reading. Returns `None` if there is none, or if
/// the way to it has a link that belongs neither to root nor to `user`.
pub(super) fn open_regular_file(path: &Path, user: u32) -> Option<File> {
    let mut resolver = Resolver { user, links_left: LINKS_MAX };
    let place = resolver.resolve(open_name(CWD, OsStr::new("/"))?, path)?;

    // Opening a device or a named pipe can have effects of its own.
    if FileType::from_raw_mode(fstat(&place).ok()?.st_mode) != FileType::RegularFile {
        return None;
    }
    File::open(format!("/proc/self/fd/{}", place.as_raw_fd())).ok()
}

struct Resolver {
    user: u32,
    links_left: usize,
}

impl Resolver {
    /// Returns what `path` names. A relative path counts from `place`.
    fn resolve(&mut self, mut place: OwnedFd, path: &Path) -> Option<OwnedFd> {
        for name in path {
            let entry = open_name(&place, name)?;
            let status = fstat(&entry).ok()?;
            if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
                place = entry;
                continue;
            }

            if status.st_uid != 0 && status.st_uid != self.user {
                return None;
            }
            self.links_left = self.links_left.checked_sub(1)?;

            let target = readlinkat(&entry, "", Vec::new()).ok()?;
            place = self.resolve(place, Path::new(OsStr::from_bytes(target.as_bytes())))?;
        }
        Some(place)
    }
}

/// Returns a handle for an entry of a folder. It neither follows a link nor opens the file.
fn open_name(folder: impl AsFd, name: &OsStr) -> Option<OwnedFd> {
    openat(folder, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, lchown, symlink};

    use super::*;

    #[test]
    fn only_links_of_root_and_of_the_user_are_followed() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::create_dir(path("logs")).unwrap();
        fs::write(path("logs/a.log"), "").unwrap();

        for (link, target) in [("folder", path("logs")), ("file", "logs/a.log".into())] {
            symlink(target, path(link)).unwrap();
            // Only root can give a link away, and only root has to.
            let _ = lchown(path(link), Some(1234), None);
        }
        let owner = path("file").symlink_metadata().unwrap().uid();

        for name in ["folder/a.log", "file"] {
            assert!(open_regular_file(&path(name), owner).is_some(), "{name}");
            assert!(open_regular_file(&path(name), owner + 1).is_none(), "{name}");
        }
        assert!(open_regular_file(&path("logs/a.log"), owner + 1).is_some());
        assert!(open_regular_file(&path("logs"), owner).is_none());
    }
}
