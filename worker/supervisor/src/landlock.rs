//! Landlock: rules that a process accepts for itself and its descendants, without special rights.
//!
//! There are only allow rules. To hide a folder, every folder above it is listed, and everything in it but the hidden one is allowed. So names
//! remain visible, and no process can create files directly in a folder above a hidden one.
//!
//! A process under rules cannot trace processes that are not. So it cannot open their memory, their environment or their working directory in
//! `/proc` either.
#![allow(
    unsafe_code,
    reason = "Landlock consists of system calls without a safe wrapper: see each block for what makes it safe"
)]

use rustix::fs::OFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The first version that can allow renames from one folder to another. Older ones forbid them.
const VERSION_MIN: libc::c_long = 2;
/// The first version that knows [`TRUNCATE`].
const VERSION_TRUNCATE: libc::c_long = 3;
/// The first version that knows [`SIGNAL_AND_SOCKET_SCOPES`].
const VERSION_SCOPES: libc::c_long = 6;
/// Makes the first call return the kernel's version of Landlock.
const GET_VERSION: u32 = 1;
/// The kind of a rule for everything at and below a path.
const PATH_BENEATH: libc::c_int = 1;

/// All rights of [`VERSION_MIN`].
const ALL_RIGHTS: u64 = (1 << 14) - 1;
const LIST_FOLDERS: u64 = 1 << 3;
const RENAME_TO_OTHER_FOLDERS: u64 = 1 << 13;
const TRUNCATE: u64 = 1 << 14;
/// Rights that exist for files: execute, write, read, truncate.
const FILE_RIGHTS: u64 = 0b111 | TRUNCATE;
/// No signals to processes without these rules, and no connections to their abstract sockets.
const SIGNAL_AND_SOCKET_SCOPES: u64 = 0b11;

/// Maximum number of rules. More take too long to build, and only a folder with very many entries needs them.
const RULES_MAX: usize = 20_000;

/// `struct landlock_ruleset_attr`.
#[repr(C)]
struct RulesetAttributes {
    files: u64,
    network: u64,
    scopes: u64,
}

/// `struct landlock_path_beneath_attr`.
#[repr(C, packed)]
struct PathBeneath {
    access: u64,
    parent: libc::c_int,
}

/// Rules that can be applied any number of times.
#[derive(Debug)]
pub struct Ruleset(OwnedFd);

impl Ruleset {
    /// Returns rules that separate processes from those without them, and do not concern files. Before kernel 6.12 signals are possible.
    ///
    /// # Errors
    /// The kernel has no Landlock, or one before version 2.
    pub fn for_process_isolation() -> io::Result<Self> {
        if version()? >= VERSION_SCOPES {
            return Self::new(0, SIGNAL_AND_SOCKET_SCOPES);
        }
        // At least one right must be governed.
        let rules = Self::new(RENAME_TO_OTHER_FOLDERS, 0)?;
        rules.allow(Path::new("/"), RENAME_TO_OTHER_FOLDERS)?;
        Ok(rules)
    }

    /// Returns rules that separate processes, and hide the contents of files and folders, except for the folder `shown`. All paths must be
    /// absolute and without symbolic links.
    ///
    /// # Errors
    /// The kernel has no Landlock, or one before version 2. A folder above a hidden one cannot be listed, or has too many entries.
    pub fn with_hidden_paths(hidden: &[PathBuf], shown: &Path) -> io::Result<Self> {
        let version = version()?;
        let all = if version >= VERSION_TRUNCATE {
            ALL_RIGHTS | TRUNCATE
        } else {
            ALL_RIGHTS
        };
        let rules = Self::new(
            all,
            if version >= VERSION_SCOPES {
                SIGNAL_AND_SOCKET_SCOPES
            } else {
                0
            },
        )?;
        let mut count = 0;
        let mut folders = vec![PathBuf::from("/")];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                let path = entry.path();
                if hidden.contains(&path) {
                    continue;
                }
                if hidden.iter().any(|hidden| hidden.starts_with(&path)) {
                    folders.push(path);
                    continue;
                }
                // A rule for a symbolic link would apply to its target.
                if !entry.file_type()?.is_symlink() {
                    rules.allow(&path, all)?;
                }
                count += 1;
                if count > RULES_MAX {
                    let problem = format!("{} has too many entries for Landlock", folder.display());
                    return Err(io::Error::other(problem));
                }
            }
        }
        rules.allow(Path::new("/"), LIST_FOLDERS)?;
        rules.allow(shown, all)?;
        Ok(rules)
    }

    fn new(files: u64, scopes: u64) -> io::Result<Self> {
        let attributes = RulesetAttributes {
            files,
            network: 0,
            scopes,
        };
        // SAFETY: the kernel reads as many bytes as the structure has. Older kernels accept those that they do not know if they are zero.
        let rules = check_syscall(unsafe {
            libc::syscall(
                libc::SYS_landlock_create_ruleset,
                &raw const attributes,
                size_of::<RulesetAttributes>(),
                0_u32,
            )
        })?;
        let rules = i32::try_from(rules).map_err(io::Error::other)?;
        // SAFETY: the kernel has just created it, and nothing else uses it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(rules) }))
    }

    /// Allows access to everything at and below a path.
    fn allow(&self, path: &Path, access: u64) -> io::Result<()> {
        let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits().cast_signed();
        let place = match File::options().read(true).custom_flags(flags).open(path) {
            // It has just been deleted.
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let is_folder = place.metadata()?.is_dir();
        let rule = PathBeneath {
            access: if is_folder { access } else { access & FILE_RIGHTS },
            parent: place.as_raw_fd(),
        };
        // SAFETY: the kernel reads the structure that belongs to this kind of rule. Both descriptors are open.
        check_syscall(unsafe {
            libc::syscall(
                libc::SYS_landlock_add_rule,
                self.0.as_raw_fd(),
                PATH_BENEATH,
                &raw const rule,
                0_u32,
            )
        })?;
        Ok(())
    }

    /// Applies the rules to this thread and all processes that it starts, for good. Without capabilities, it must have given up gaining rights
    /// first. Makes one system call and allocates nothing.
    pub(crate) fn apply(&self) -> io::Result<()> {
        // SAFETY: the call takes two numbers.
        check_syscall(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, self.0.as_raw_fd(), 0_u32) })?;
        Ok(())
    }
}

impl AsFd for Ruleset {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl From<OwnedFd> for Ruleset {
    /// Takes rules that another process has built.
    fn from(rules: OwnedFd) -> Self {
        Self(rules)
    }
}

/// Returns the kernel's version of Landlock.
fn version() -> io::Result<libc::c_long> {
    // SAFETY: with this flag the kernel reads nothing.
    let version = check_syscall(unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            std::ptr::null::<RulesetAttributes>(),
            0_usize,
            GET_VERSION,
        )
    })?;
    if version < VERSION_MIN {
        return Err(Errno::OPNOTSUPP.into());
    }
    Ok(version)
}

fn check_syscall(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}
