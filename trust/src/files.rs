//! Files that contain secrets. Only their owner may read them.
//!
//! Files are created atomically: a new file appears complete and synced, or not at all. So a crash
//! never leaves a partial key, and processes that start at the same time end up with the same key.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use rustix::fs::OFlags;
use tempfile::{Builder, NamedTempFile};
use zeroize::Zeroizing;

use crate::error::{Result, TrustError};

/// Maximum file size. It is ample for a key, a certificate chain or a hundred saved logins
/// (contexts).
const FILE_BYTES_MAX: u64 = 256 * 1024;

/// All permission bits of group and others.
const GROUP_AND_OTHER_BITS: u32 = 0o077;
/// Permission bit that lets the group read a file.
const GROUP_READ_BIT: u32 = 0o040;

/// Reads a file that only its owner may read. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file cannot be read, other users can read it, or it belongs to another user.
pub(crate) fn read_private(path: &Path) -> Result<Option<Zeroizing<String>>> {
    read_checked(path, |meta| check_access(path, meta))
}

/// Reads a file without checking its owner or permissions.
///
/// # Errors
/// Fails if the file does not exist or cannot be read.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<String>> {
    let text = read_checked(path, |_| Ok(()))?;
    text.ok_or_else(|| TrustError::invalid_file(path, "does not exist"))
}

/// Reads a text file of limited size, if `check` accepts its metadata. Returns `None` if the file
/// does not exist.
fn read_checked(
    path: &Path,
    check: impl FnOnce(&Metadata) -> Result<()>,
) -> Result<Option<Zeroizing<String>>> {
    // Open in non-blocking mode, because opening a named pipe that has no writer would otherwise
    // hang.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(TrustError::io(path, "open", error)),
    };

    // Read the metadata from the open file instead of the path, so that the file cannot be swapped
    // between check and use.
    let meta = file.metadata().map_err(|error| TrustError::io(path, "read the owner", error))?;
    if !meta.is_file() {
        return Err(TrustError::invalid_file(path, "is not a file"));
    }
    check(&meta)?;

    // Read one byte more than the limit, to detect a file that is too large.
    let mut text = Zeroizing::new(String::new());
    let size = match file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text) {
        Ok(size) => size as u64,
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(TrustError::invalid_file(path, "is not a text file"));
        }
        Err(error) => return Err(TrustError::io(path, "read", error)),
    };
    if size > FILE_BYTES_MAX {
        let limit_kib = FILE_BYTES_MAX / 1024;
        let message = format!("has more than {limit_kib} KiB; it cannot be the right file");
        return Err(TrustError::invalid_file(path, message));
    }

    Ok(Some(text))
}

/// Checks that only the owner has access. As an exception, a file that root owns may be
/// group-readable, as is common for mounted secrets.
fn check_access(path: &Path, meta: &Metadata) -> Result<()> {
    let owner = meta.uid();
    let process_user = rustix::process::geteuid();
    let is_owned_by_root = owner == 0;
    let has_trusted_owner = is_owned_by_root || owner == process_user.as_raw();
    if !has_trusted_owner && !process_user.is_root() {
        let message = format!(
            "belongs to user {owner}, but this process runs as user {}; change the file's owner",
            process_user.as_raw()
        );
        return Err(TrustError::invalid_file(path, message));
    }

    let mode = meta.mode() & 0o777;
    let forbidden_bits = if is_owned_by_root {
        GROUP_AND_OTHER_BITS & !GROUP_READ_BIT
    } else {
        GROUP_AND_OTHER_BITS
    };
    if mode & forbidden_bits != 0 {
        let message =
            format!("other users have access to it (mode {mode:04o}); run `chmod 600` on it");
        return Err(TrustError::invalid_file(path, message));
    }
    Ok(())
}

/// Creates a file that only this user may read, and creates its folder if needed. Returns `false`
/// if the file exists already.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn create_private_file(path: &Path, text: &str) -> Result<bool> {
    let file = write_temp_file(path, text, None)?;
    match file.persist_noclobber(path) {
        Ok(_) => {
            sync_folder(path)?;
            Ok(true)
        }
        Err(failure) if failure.error.kind() == io::ErrorKind::AlreadyExists => {
            // The file already exists, but the process that created it may not have synced the
            // folder yet. So sync the folder here too.
            sync_folder(path)?;
            Ok(false)
        }
        Err(failure) => Err(TrustError::io(path, "create", failure.error)),
    }
}

/// Creates or replaces a file that only its owner may read. `owner` is the owner's user id; `None`
/// means the current user.
///
/// # Errors
/// Fails if the file cannot be written. An existing file is then unchanged.
pub fn replace_private_file(path: &Path, text: &str, owner: Option<u32>) -> Result<()> {
    let file = write_temp_file(path, text, owner)?;
    file.persist(path).map_err(|failure| TrustError::io(path, "replace", failure.error))?;
    sync_folder(path)
}

/// Locks the folder that contains `path` until the returned value is dropped. Creates the folder if
/// it does not exist.
///
/// # Errors
/// Fails if the folder cannot be created or locked.
pub(crate) fn lock_folder(path: &Path) -> Result<File> {
    let folder = create_folder(path)?;
    let handle = File::open(folder).map_err(|error| TrustError::io(folder, "open", error))?;
    handle.lock().map_err(|error| TrustError::io(folder, "lock", error))?;
    Ok(handle)
}

/// Writes a temporary file next to `path`. Its mode is 0600.
fn write_temp_file(path: &Path, text: &str, owner: Option<u32>) -> Result<NamedTempFile> {
    let folder = create_folder(path)?;
    write_synced_file_in(folder, text, owner).map_err(|error| TrustError::io(path, "write", error))
}

/// Creates a temporary file in `folder`, gives it to `owner`, and writes and syncs `text`.
fn write_synced_file_in(
    folder: &Path,
    text: &str,
    owner: Option<u32>,
) -> io::Result<NamedTempFile> {
    let mut file = Builder::new().prefix(".new-").tempfile_in(folder)?;
    if owner.is_some() {
        fchown(file.as_file(), owner, None)?;
    }

    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

/// Durably creates the folder that contains `path`, and its missing parents. Only their owner can
/// access the new folders. Returns the folder.
fn create_folder(path: &Path) -> Result<&Path> {
    let folder = parent_folder(path);
    let new_folders: Vec<&Path> =
        folder.ancestors().take_while(|ancestor| !ancestor.exists()).collect();

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .map_err(|error| TrustError::io(folder, "create", error))?;

    for new_folder in new_folders {
        sync_folder(new_folder)?;
    }
    Ok(folder)
}

/// Syncs the folder that contains `path`, so that the directory entry for `path` survives a crash.
fn sync_folder(path: &Path) -> Result<()> {
    let folder = parent_folder(path);
    File::open(folder)
        .and_then(|handle| handle.sync_all())
        .map_err(|error| TrustError::io(folder, "sync", error))
}

fn parent_folder(path: &Path) -> &Path {
    // The parent of a bare file name is empty.
    match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    }
}

/// Whether a file exists. Also returns `true` if its folder is inaccessible, so that the caller
/// tries to open the file and reports that error.
pub(crate) fn exists(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(_) => true,
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn files_are_created_once_and_only_for_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/key");
        assert_eq!(read_private(&path).unwrap(), None);
        assert!(create_private_file(&path, "first").unwrap());
        assert!(!create_private_file(&path, "second").unwrap());
        assert_eq!(read_private(&path).unwrap().unwrap().as_str(), "first");
        assert_eq!((mode(&path), mode(&dir.path().join("a"))), (0o600, 0o700));
        replace_private_file(&path, "third", None).unwrap();
        assert_eq!(read_private(&path).unwrap().unwrap().as_str(), "third");
        assert_eq!(mode(&path), 0o600);
        let left = fs::read_dir(path.parent().unwrap()).unwrap().count();
        assert_eq!(left, 1, "no temporary file is left");
    }

    #[test]
    fn files_that_others_can_read_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        create_private_file(&path, "x").unwrap();
        let is_root = rustix::process::geteuid().is_root();

        for (mode, accepted) in [
            (0o600, true),
            (0o400, true),
            (0o440, is_root),
            (0o640, is_root),
            (0o644, false),
            (0o660, false),
            (0o602, false),
        ] {
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let read = read_private(&path);
            assert_eq!(read.is_ok(), accepted, "{mode:o}");
            if let Err(error) = read {
                assert!(error.to_string().ends_with("run `chmod 600` on it"), "{error}");
            }
            assert!(super::read(&path).is_ok());
        }

        if is_root {
            replace_private_file(&path, "x", Some(12)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o440)).unwrap();
            let error = read_private(&path).unwrap_err().to_string();
            assert!(error.contains("other users have access to it (mode 0440)"), "{error}");
        }
    }

    #[test]
    fn special_oversized_and_binary_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let refusal = |path: &Path| read_private(path).unwrap_err().to_string();

        let pipe = dir.path().join("pipe");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &pipe,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::RUSR,
            0,
        )
        .unwrap();
        for not_a_file in [dir.path(), &pipe] {
            assert!(refusal(not_a_file).ends_with("is not a file"));
        }

        create_private_file(&path, &"x".repeat(FILE_BYTES_MAX as usize + 1)).unwrap();
        assert!(refusal(&path).contains("more than 256 KiB"));

        fs::write(&path, [0xff]).unwrap();
        assert!(refusal(&path).ends_with("is not a text file"));
    }
}
