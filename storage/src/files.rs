//! Crash-safe file operations: write to a temporary file, sync, rename, sync the folder.
//!
//! A new name is durable only after its folder is synced, which is easy to forget. These helpers
//! sync the folder, and name the path in each error.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::error::{IoContext, Result, StorageError};

/// Syncs a folder, so that created, renamed and removed names in it are durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<()> {
    let file = File::open(dir).context(dir, "open folder")?;
    file.sync_all().context(dir, "sync folder")
}

/// Syncs a file's contents.
pub(crate) fn sync_file(path: &Path) -> Result<()> {
    let file = File::open(path).context(path, "open")?;
    file.sync_all().context(path, "sync")
}

/// Durably creates a folder and its missing parents.
pub(crate) fn make_dir(dir: &Path) -> Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    // If a relative path has only one component, its parent is the empty path, which means the
    // current folder.
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    make_dir(parent)?;

    match fs::create_dir(dir) {
        Ok(()) => sync_dir(parent),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(StorageError::io(dir, "create folder", error)),
    }
}

/// Replaces a small file atomically and durably. After a power failure it holds either the old or
/// the new contents.
pub(crate) fn replace_file_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary).context(&temporary, "create")?;
    file.write_all(bytes).context(&temporary, "write")?;
    file.sync_all().context(&temporary, "sync")?;

    rename(&temporary, path)
}

/// Renames a file or folder durably.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).context(to, "rename to")?;
    sync_parent(to)
}

/// Syncs the folder that contains `path`, if there is one.
fn sync_parent(path: &Path) -> Result<()> {
    match path.parent() {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

/// Reads a file, or returns `None` if it does not exist.
pub(crate) fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io(path, "read", error)),
    }
}

/// Checks that a file exists and has the given size. If not, reports the file as damaged, with
/// `remedy` as advice on how to repair it.
pub(crate) fn check_size(path: &Path, size: u64, remedy: &'static str) -> Result<()> {
    let problem = match fs::metadata(path) {
        Ok(metadata) if metadata.len() == size => return Ok(()),
        Ok(metadata) => format!("size is {} bytes, expected {size}", metadata.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "the file is missing".to_owned(),
        Err(error) => return Err(StorageError::io(path, "read the file size", error)),
    };
    Err(StorageError::damaged(path, problem, remedy))
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io(path, "remove", error)),
    }
}

/// Removes a folder and its contents if it exists.
pub(crate) fn remove_tree(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io(dir, "remove folder", error)),
    }
}

/// Returns the sorted names of a folder's entries.
pub(crate) fn list_names(dir: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(dir).context(dir, "list")?;
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.context(dir, "list")?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }

    names.sort();
    Ok(names)
}

/// A temporary folder, removed on drop unless it is kept.
pub(crate) struct ScratchDir {
    path: PathBuf,
    kept: bool,
}

impl ScratchDir {
    /// Creates an empty folder at `path`, after removing any folder that an earlier attempt left
    /// there.
    pub(crate) fn new(path: PathBuf) -> Result<Self> {
        remove_tree(&path)?;
        make_dir(&path)?;
        Ok(Self { path, kept: false })
    }

    /// Takes ownership of `path` and removes any existing folder there. The caller creates the new
    /// folder.
    pub(crate) fn for_uncreated_path(path: PathBuf) -> Result<Self> {
        remove_tree(&path)?;
        Ok(Self { path, kept: false })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the folder at its current path.
    pub(crate) fn keep(mut self) {
        self.kept = true;
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if self.kept {
            return;
        }

        if let Err(error) = remove_tree(&self.path) {
            // A warning is enough, because the folder is removed when the node next starts.
            tracing::warn!(%error, "could not remove temporary folder");
        }
    }
}
