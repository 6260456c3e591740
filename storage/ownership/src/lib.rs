//! Ensures that only the owner of the data folder can access it.
//!
//! The files contain all task data, so other users must not read them. The folder must also contain
//! nothing that another user has created, because a symbolic link or another user's file could make
//! this process read or overwrite something else.

#![forbid(unsafe_code)]

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

/// Permission bits of group and others.
const GROUP_AND_OTHER_BITS: u32 = 0o077;
/// Read and write permission bits of group and others. The execute bits, which allow traversing a
/// folder, are left out.
const READ_AND_WRITE_BITS: u32 = 0o066;
const WRITABLE_BY_ALL: u32 = 0o002;
/// Name of a folder that the operating system creates in new file systems.
const LOST_AND_FOUND: &str = "lost+found";

/// Why a folder cannot be made private.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct AccessError {
    /// File or folder.
    pub path: PathBuf,
    /// What is wrong with it.
    pub problem: String,
}

type Result<T> = std::result::Result<T, AccessError>;

fn io_error<'a>(
    path: &'a Path,
    action: &'static str,
) -> impl FnOnce(io::Error) -> AccessError + 'a {
    move |source| AccessError { path: path.to_owned(), problem: format!("{action}: {source}") }
}

/// Makes a data folder and its contents accessible only to the owner. `exempt` lists the subfolders
/// in which runs keep their files. The contents of these subfolders are left unchanged. If this
/// process runs as root, these subfolders can belong to the user that executes the runs.
///
/// # Errors
/// Fails if the folder or a file in it belongs to another user, or if a file in it is a symbolic
/// link.
pub fn restrict_to_owner(folder: &Path, exempt: &[PathBuf]) -> Result<()> {
    // Follow symbolic links here, because the operator may have made the folder itself a link.
    let meta = fs::metadata(folder).map_err(io_error(folder, "read the owner"))?;

    // Accept a folder that root owns, unless it is world-writable. Mounted volumes need this
    // exception: root owns them, and this process gets access through the group permissions.
    let is_volume = meta.uid() == 0 && meta.mode() & WRITABLE_BY_ALL == 0;
    if !is_owned_by_current_user(&meta) && !is_volume {
        return Err(wrong_owner_error(folder, &meta));
    }

    restrict_permissions(folder, &meta, exempt)?;
    restrict_entries(folder, exempt)
}

/// Checks and restricts the contents of `folder` recursively. See [`restrict_to_owner`].
fn restrict_entries(folder: &Path, exempt: &[PathBuf]) -> Result<()> {
    for entry in fs::read_dir(folder).map_err(io_error(folder, "list"))? {
        let entry = entry.map_err(io_error(folder, "list"))?;
        let path = entry.path();
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        let is_exempt = exempt.contains(&path);

        // `entry.metadata()` does not follow symbolic links, so it describes a link itself and not
        // the link's target.
        let meta = match entry.metadata() {
            Ok(meta) => meta,
            // Ignore the error. A run can mount a file system on its folder, and that file system
            // may deny access even to root.
            Err(_) if is_exempt => continue,
            Err(error) => {
                let add_context = io_error(&path, "read the owner");
                return Err(add_context(error));
            }
        };

        if meta.is_symlink() {
            let message = "is a symbolic link, which a data folder must not contain; remove it";
            return Err(foreign_file_error(&path, message));
        }
        let may_be_foreign = is_exempt && geteuid().is_root();
        if !is_owned_by_current_user(&meta) && !may_be_foreign {
            return Err(wrong_owner_error(&path, &meta));
        }

        restrict_permissions(&path, &meta, exempt)?;
        if meta.is_dir() && !is_exempt {
            restrict_entries(&path, exempt)?;
        }
    }
    Ok(())
}

fn foreign_file_error(path: &Path, problem: impl Into<String>) -> AccessError {
    AccessError { path: path.to_owned(), problem: problem.into() }
}

fn is_owned_by_current_user(meta: &Metadata) -> bool {
    meta.uid() == geteuid().as_raw()
}

/// Removes the permissions of group and others. Root-owned folders on the path to an `exempt`
/// folder keep their execute bits, because runs that execute as other users may need to traverse
/// them.
fn restrict_permissions(path: &Path, meta: &Metadata, exempt: &[PathBuf]) -> Result<()> {
    let mode = meta.mode() & 0o7777;
    let is_passable = meta.uid() == 0 && exempt.iter().any(|folder| folder.starts_with(path));
    let removed_bits = if is_passable { READ_AND_WRITE_BITS } else { GROUP_AND_OTHER_BITS };
    let is_restricted = mode & removed_bits == 0;
    if is_restricted || !is_owned_by_current_user(meta) {
        return Ok(());
    }

    let restricted = Permissions::from_mode(mode & !removed_bits);
    fs::set_permissions(path, restricted).map_err(io_error(path, "set permissions"))
}

fn wrong_owner_error(path: &Path, meta: &Metadata) -> AccessError {
    let owner = meta.uid();
    let process_user = geteuid().as_raw();
    let problem = format!(
        "belongs to user {owner}, but this process runs as user {process_user}; run it as user \
         {owner}, or change the file's owner"
    );
    foreign_file_error(path, problem)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn only_the_owner_has_access() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("a");
        let file = dir.path().join("a/b");
        let work = dir.path().join("work");
        for folder in [&inner, &work] {
            fs::create_dir(folder).unwrap();
        }
        for (path, open) in [(&file, 0o666), (&work.join("theirs"), 0o644)] {
            fs::write(path, "x").unwrap();
            fs::set_permissions(path, Permissions::from_mode(open)).unwrap();
        }
        for folder in [dir.path(), &inner, &work] {
            fs::set_permissions(folder, Permissions::from_mode(0o2777)).unwrap();
        }
        symlink("/etc/passwd", work.join("link")).unwrap();

        restrict_to_owner(dir.path(), std::slice::from_ref(&work)).unwrap();
        let passable = if geteuid().is_root() { 0o2711 } else { 0o2700 };
        assert_eq!([dir.path(), &inner, &work].map(mode), [passable, 0o2700, passable]);
        assert_eq!(mode(&file), 0o600);
        assert_eq!(mode(&work.join("theirs")), 0o644, "files of tasks keep their mode");
    }

    #[test]
    fn links_and_foreign_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("IDENTITY");
        symlink("/etc/passwd", &link).unwrap();
        let error = restrict_to_owner(dir.path(), &[]).unwrap_err().to_string();
        assert!(error.contains("IDENTITY: is a symbolic link"), "{error}");
        fs::remove_file(&link).unwrap();

        if !geteuid().is_root() {
            return;
        }
        fs::write(&link, "x").unwrap();
        chown(&link, Some(12), None).unwrap();
        let error = restrict_to_owner(dir.path(), &[]).unwrap_err().to_string();
        assert!(error.contains("IDENTITY: belongs to user 12"), "{error}");
        restrict_to_owner(dir.path(), std::slice::from_ref(&link))
            .expect("the folder of runs belongs to their user");
        fs::remove_file(&link).unwrap();

        chown(dir.path(), Some(12), None).unwrap();
        let error = restrict_to_owner(dir.path(), &[]).unwrap_err().to_string();
        assert!(error.contains("belongs to user 12, but this process runs as user 0"), "{error}");
    }
}
