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
    read_checked(path, |_| Ok(()))?.ok_or_else(|| TrustError::invalid_file(path, "does not exist"))
}

fn read_checked(
    path: &Path,
    check: impl FnOnce(&Metadata) -> Result<()>,
) -> Result<Option<Zeroizing<String>>> {
    // Open in non-blocking mode, because opening a named pipe that has no writer would otherwise
    // hang.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|e| TrustError::io(path, "open", e))?,
    };
    // Read the metadata from the open file instead of the path, so that the file cannot be swapped
    // between check and use.
    let meta = file.metadata().map_err(|e| TrustError::io(path, "read the owner", e))?;
    if !meta.is_file() {
        return Err(TrustError::invalid_file(path, "is not a file"));
    }
    check(&meta)?;
    let mut text = Zeroizing::new(String::new());
    let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text);
    match read {
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            Err(TrustError::invalid_file(path, "is not a text file"))
        }
        Err(e) => Err(TrustError::io(path, "read", e)),
        Ok(bytes) if bytes as u64 > FILE_BYTES_MAX => {
            let problem =
                format!("has more than {} KiB; it cannot be the right file", FILE_BYTES_MAX / 1024);
            Err(TrustError::invalid_file(path, problem))
        }
        Ok(_) => Ok(Some(text)),
    }
}

/// Checks that only the owner has access. As an exception, a file that root owns may be
/// group-readable, as is common for mounted secrets.
fn check_access(path: &Path, meta: &Metadata) -> Result<()> {
    let owner = meta.uid();
    let this = rustix::process::geteuid();
    if owner != 0 && owner != this.as_raw() && !this.is_root() {
        let problem = format!(
            "belongs to user {owner}, but this process runs as user {}; change the file's owner",
            this.as_raw()
        );
        return Err(TrustError::invalid_file(path, problem));
    }
    let mode = meta.mode() & 0o777;
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    if mode & forbidden != 0 {
        let problem =
            format!("other users have access to it (mode {mode:04o}); run `chmod 600` on it");
        return Err(TrustError::invalid_file(path, problem));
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
        // The file already exists, but the process that created it may not have synced the folder
        // yet. So sync the folder here too.
        Err(e) if e.error.kind() == io::ErrorKind::AlreadyExists => {
            sync_folder(path).map(|()| false)
        }
        Err(e) => Err(TrustError::io(path, "create", e.error)),
        Ok(_) => sync_folder(path).map(|()| true),
    }
}

/// Creates or replaces a file that only its owner may read. `owner` is the owner's user id; `None`
/// means the current user.
///
/// # Errors
/// Fails if the file cannot be written. An existing file is then unchanged.
pub fn replace_private_file(path: &Path, text: &str, owner: Option<u32>) -> Result<()> {
    let file = write_temp_file(path, text, owner)?;
    file.persist(path).map_err(|e| TrustError::io(path, "replace", e.error))?;
    sync_folder(path)
}

/// Locks the folder that contains `path` until the returned value is dropped. Creates the folder if
/// it does not exist.
///
/// # Errors
/// Fails if the folder cannot be created or locked.
pub(crate) fn lock_folder(path: &Path) -> Result<File> {
    let folder = create_folder(path)?;
    let opened = File::open(folder).map_err(|e| TrustError::io(folder, "open", e))?;
    opened.lock().map_err(|e| TrustError::io(folder, "lock", e))?;
    Ok(opened)
}

/// Writes a temporary file next to `path`. Its mode is 0600.
fn write_temp_file(path: &Path, text: &str, owner: Option<u32>) -> Result<NamedTempFile> {
    let folder = create_folder(path)?;
    let prepare = || {
        let mut file = Builder::new().prefix(".new-").tempfile_in(folder)?;
        if owner.is_some() {
            fchown(file.as_file(), owner, None)?;
        }
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file)
    };
    prepare().map_err(|e| TrustError::io(path, "write", e))
}

fn create_folder(path: &Path) -> Result<&Path> {
    let folder = parent_folder(path);
    let missing: Vec<&Path> = folder.ancestors().take_while(|folder| !folder.exists()).collect();
    let mut builder = DirBuilder::new();
    let created = builder.recursive(true).mode(0o700).create(folder);
    created.map_err(|e| TrustError::io(folder, "create", e))?;
    missing.into_iter().try_for_each(sync_folder)?;
    Ok(folder)
}

/// Syncs the folder that contains `path`, so that the directory entry for `path` survives a crash.
fn sync_folder(path: &Path) -> Result<()> {
    let folder = parent_folder(path);
    let synced = File::open(folder).and_then(|folder| folder.sync_all());
    synced.map_err(|e| TrustError::io(folder, "sync", e))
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
    !matches!(fs::metadata(path), Err(e) if e.kind() == io::ErrorKind::NotFound)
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
