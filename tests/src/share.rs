//! Files that tests and tasks use together.
//!
//! If the tests run as root, commands run as another user. Then that user must be able to reach the
//! files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::process::geteuid;

/// Lets commands read and write a file, or create files in a folder.
///
/// # Errors
/// The path does not exist.
pub fn allow_command_access(path: &Path) -> Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    // As for `/tmp`: users can delete only their own files.
    let mode = if path.is_dir() { 0o1777 } else { 0o666 };
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("sharing {}", path.display()))
}
