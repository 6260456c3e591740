//! Reads the files of other schedulers from the given paths, with limits on their size and number.
//!
//! An import may run as root and read crontabs and units that other users write. A file's path
//! determines which user the file belongs to, so only the operator may choose the path. Folders of
//! crontabs and units are therefore read only as deep as cron and systemd read them, and never
//! searched recursively. If a user's file is bad, it is reported as an invalid job, and the import
//! continues.
//!
//! Each file belongs either to the system or to one user, its *owner*, as whom its jobs run. The
//! first of these that applies names the owner:
//!
//! 1. The flag `--user`, which the *operator*, the person who runs the import, can give.
//! 2. The file's *author*: a user other than root and the operator who controls its path, for
//!    example by owning a folder on it. Such a user could have put anything there.
//! 3. The path itself, as `/var/spool/cron/ann` does.
//!
//! A file that cannot be used, but must not stop the import, is *refused*: it is returned with the
//! reason in `refusal`, and the plan shows that reason. System files share one budget of bytes, and
//! each user has a separate one, so that no user can use up the budget of the others.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{self, Path, PathBuf};

use nix::unistd::{Uid, User};
use sched_core::text::decode_text_with_bom;
use sched_import::{CrontabPlace, Dialect, File, Manager, is_unit_link, is_unit_subfolder};

use crate::args::{Import, SourceSystem};
use crate::error::CliError;
use crate::{input, machine};

/// Largest size of all system files together, in bytes.
const TOTAL_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Maximum total size of one user's files, in bytes. The same limit applies to each crontab of this
/// machine.
const USER_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Each file counts as at least this many bytes towards its user's `USER_FILE_BYTES_MAX`. This also
/// limits the number of files per user.
const USER_FILE_BYTES_MIN: u64 = 4096;

/// Maximum number of entries below one given folder.
const ENTRIES_MAX: usize = 10_000;

/// Maximum folder depth at which to search for manifests.
const DEPTH_MAX: usize = 8;

/// Maximum length of a chain of symbolic links.
const LINKS_MAX: usize = 4;

/// A user id that no real account has. It is used as a folder's owner if the folder has vanished,
/// because a user may have moved the folder to evade the ownership check.
const UNKNOWN_AUTHOR: u32 = u32::MAX;

// Bits of a file's mode.
const STICKY: u32 = 0o1000;
const GROUP_WRITE: u32 = 0o020;
const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;
const OTHERS_EXECUTE: u32 = 0o001;

/// Reads the files to import. `dialect` is the cron implementation that this machine uses.
pub(crate) fn read(args: &Import, dialect: Dialect) -> Result<Vec<File>, CliError> {
    let mut reader = Reader {
        args,
        dialect,
        system_bytes_left: TOTAL_FILE_BYTES_MAX,
        user_bytes_left: BTreeMap::new(),
    };
    if !reader.has_users() && (args.user.is_some() || args.is_of_system) {
        let flag = if args.is_of_system { "--system" } else { "--user" };
        let message = format!("{flag}: means something only for crontabs and systemd");
        return Err(CliError::Usage(message));
    }

    let mut files = Vec::new();
    for path in machine::source_paths(args)? {
        files.extend(reader.read_path(&path)?);
    }
    Ok(files)
}

/// Reads the files of one import, and keeps track of their byte budgets.
struct Reader<'a> {
    args: &'a Import,
    dialect: Dialect,
    /// Remaining budget for system files.
    system_bytes_left: u64,
    /// Remaining budget for the files of each user, in bytes.
    user_bytes_left: BTreeMap<String, u64>,
}

/// The user to whom a file belongs, and as whom its jobs run.
struct Owner {
    name: String,
    /// The user's id, if the file is in a folder that the user owns on this machine. If this is
    /// `None`, the file is treated as a copy, for example from another machine.
    author: Option<u32>,
}

impl Reader<'_> {
    /// Whether files of the source system can belong to users.
    fn has_users(&self) -> bool {
        matches!(self.args.system, SourceSystem::Crontab | SourceSystem::Systemd)
    }

    /// Reads a file, a folder or standard input.
    fn read_path(&mut self, path: &Path) -> Result<Vec<File>, CliError> {
        let usage_error = CliError::usage_of(path.display());

        if path.as_os_str() == "-" {
            let bytes = self.read_system_bytes(io::stdin()).map_err(usage_error)?;
            return Ok(vec![self.decode(path, &bytes)]);
        }
        if path.is_dir() {
            return self.read_folder(path);
        }

        path.symlink_metadata().map_err(usage_error)?;
        let file = self.read_file(&self.absolute_if_needed(path))?;
        Ok(vec![file])
    }

    /// Reads the files in a folder.
    fn read_folder(&mut self, folder: &Path) -> Result<Vec<File>, CliError> {
        let mut paths = Vec::new();
        let mut entries_left = ENTRIES_MAX;
        if let Err(error) = walk(self.args.system, folder, 1, &mut paths, &mut entries_left) {
            let refused_file = self.refuse_folder(folder, error)?;
            return Ok(vec![refused_file]);
        }

        paths.iter().map(|path| self.read_file(&self.absolute_if_needed(path))).collect()
    }

    /// Handles a folder that cannot be listed. A user's folder of units becomes one refused file,
    /// so that the import continues. Any other folder is an error.
    fn refuse_folder(&self, folder: &Path, error: io::Error) -> Result<File, CliError> {
        // Owners are found for files, so `*` stands in for any file in the folder.
        let all_files = self.absolute_if_needed(&folder.join("*"));
        match self.find_owner(&all_files)? {
            Some(owner) if self.args.system == SourceSystem::Systemd => {
                let file = self.decode_or_refuse(&all_files, Err(error));
                Ok(File { owner: Some(owner.name), ..file })
            }
            _ => Err(CliError::Usage(format!("{}: {error}", folder.display()))),
        }
    }

    /// A file's path shows whether the file belongs to the system or to a user. A relative path may
    /// hide this, for example if the current folder is `/etc/cron.d`. Returns the absolute path if
    /// only that form shows it, and otherwise returns `path` unchanged.
    fn absolute_if_needed(&self, path: &Path) -> PathBuf {
        let shows_owner = |path: &Path| match self.args.system {
            SourceSystem::Crontab => {
                CrontabPlace::of(&path.to_string_lossy()) != CrontabPlace::Unknown
            }
            SourceSystem::Systemd => Manager::of(&path.to_string_lossy()).is_some(),
            _ => true,
        };

        match path::absolute(path) {
            Ok(absolute) if shows_owner(&absolute) && !shows_owner(path) => absolute,
            _ => path.to_owned(),
        }
    }

    /// Reads an installed crontab, a system file or a user's file. A system file that cannot be
    /// read is an error, whereas a user's file is only marked as refused.
    fn read_file(&mut self, path: &Path) -> Result<File, CliError> {
        let system = self.args.system;
        if system == SourceSystem::Crontab
            && self.args.user.is_none()
            && let Some(installed) = path_on_this_machine(path)
        {
            let file = self.read_crontab_of_machine(&installed);
            return file.map_err(CliError::usage_of(installed.display()));
        }

        // Only the name of a link that enables a unit matters, and a masked unit has no content.
        // Neither is opened.
        let is_empty = system == SourceSystem::Systemd
            && (is_unit_link(&path.to_string_lossy()) || is_empty_unit(path));

        // A file without an owner belongs to the system.
        let Some(Owner { name, author }) = self.find_owner(path)? else {
            let outcome = if is_empty {
                self.read_system_bytes(io::empty())
            } else {
                open_regular(path).and_then(|file| self.read_system_bytes(file))
            };
            let bytes = outcome.map_err(CliError::usage_of(path.display()))?;
            return Ok(self.decode(path, &bytes));
        };

        let bytes_left = self.user_bytes_left.entry(name.clone()).or_insert(USER_FILE_BYTES_MAX);
        let outcome = if is_empty {
            read_user_bytes(io::empty(), bytes_left)
        } else {
            open_file_of_user(path, author).and_then(|file| read_user_bytes(file, bytes_left))
        };
        Ok(File { owner: Some(name), ..self.decode_or_refuse(path, outcome) })
    }

    /// Returns the user to whom a file belongs, or `None` for a system file.
    fn find_owner(&self, path: &Path) -> Result<Option<Owner>, CliError> {
        let author = if self.has_users() { find_author(path) } else { None };
        let name = match (&self.args.user, author) {
            (Some(user), _) => Some(user.clone()),
            (None, Some(author)) => Some(name_of_author(path, author)?),
            (None, None) => user_named_in_path(self.args.system, path),
        };
        let Some(name) = name else { return Ok(None) };

        if self.args.is_of_system {
            let path = path.to_string_lossy();
            return Err(CliError::Usage(format!(
                "--system: {path} is a file of {name}, who could name any other user"
            )));
        }
        Ok(Some(Owner { name, author }))
    }

    /// Reads a crontab that is installed on this machine. The file is marked as refused if it is
    /// unsafe or missing, or if cron ignores it.
    fn read_crontab_of_machine(&self, path: &Path) -> io::Result<File> {
        // Reject a link that another user could redirect, because that user would choose the
        // file between its check and its reading.
        if path.is_symlink() && !is_tamper_proof(path, LINKS_MAX) {
            let error = io::Error::other(
                "is a link that leads through a folder or file which another user can change",
            );
            return Ok(self.decode_or_refuse(path, Err(error)));
        }

        let outcome = open_regular(path).and_then(|crontab| {
            let cron_refusal = find_cron_refusal(path, &crontab, self.dialect)?;
            Ok((crontab, cron_refusal))
        });
        let (crontab, cron_refusal) = match outcome {
            Ok(pair) => pair,
            // A missing file does not abort the import, because a user can delete a crontab at any
            // time.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(self.decode_or_refuse(path, Err(error)));
            }
            Err(error) => return Err(error),
        };

        let mut bytes_left = USER_FILE_BYTES_MAX;
        let mut file = self.decode_or_refuse(path, read_user_bytes(crontab, &mut bytes_left));
        if file.refusal.is_none()
            && let Some(reason) = cron_refusal
        {
            file.refusal = Some(format!("is in a file that the cron there ignores: {reason}"));
        }
        Ok(file)
    }

    /// Reads a system file, and subtracts its size from the byte budget for system files.
    fn read_system_bytes(&mut self, source: impl Read) -> io::Result<Vec<u8>> {
        let bytes = input::read_past_limit(source, self.system_bytes_left)?;

        let Some(bytes_left) = self.system_bytes_left.checked_sub(bytes.len() as u64) else {
            let message = format!("with it, the files have more than {TOTAL_FILE_BYTES_MAX} bytes");
            return Err(io::Error::other(message));
        };
        self.system_bytes_left = bytes_left;

        if decode_text_with_bom(&bytes).contains(&0) {
            return Err(io::Error::other("is not UTF-8 text"));
        }
        Ok(bytes)
    }

    /// Decodes a file that was read. An error gives an empty file, with the error as its refusal.
    fn decode_or_refuse(&self, path: &Path, outcome: io::Result<Vec<u8>>) -> File {
        match outcome {
            Ok(bytes) => self.decode(path, &bytes),
            Err(error) => File { refusal: Some(error.to_string()), ..self.decode(path, &[]) },
        }
    }

    fn decode(&self, path: &Path, bytes: &[u8]) -> File {
        File {
            path: path.display().to_string(),
            // Decode lossily, because comments in the file may have any encoding. The importers
            // reject a job if a replacement character (U+FFFD) ends up in what it would run.
            text: String::from_utf8_lossy(&decode_text_with_bom(bytes)).into_owned(),
            owner: self.args.user.clone(),
            is_of_system: self.args.is_of_system,
            refusal: None,
            has_bom: matches!(bytes, [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]),
        }
    }
}

/// Reads a user's file, and subtracts its size from `bytes_left`, the user's remaining budget.
fn read_user_bytes(source: impl Read, bytes_left: &mut u64) -> io::Result<Vec<u8>> {
    let bytes = input::read_past_limit(source, *bytes_left)?;

    let cost = USER_FILE_BYTES_MIN.max(bytes.len() as u64);
    if cost > *bytes_left {
        *bytes_left = 0;
        return Err(io::Error::other("its owner has too many files, or too large ones"));
    }
    *bytes_left -= cost;

    if decode_text_with_bom(&bytes).contains(&0) {
        return Err(io::Error::other("has a zero byte"));
    }
    Ok(bytes)
}

/// Returns the id of the untrusted user who controls the file at `path`. All users except root and
/// the operator are untrusted.
///
/// If untrusted users own folders on the path, the result is the owner of the outermost such
/// folder. If there is no such folder, but other users may write to the file's folder, the result
/// is the file's owner. Cron's spool folders do not count as writable, because they have the sticky
/// bit, and only the `crontab` program runs as the group that owns them.
fn find_author(path: &Path) -> Option<u32> {
    let operator = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let trusted = [Some(0), Some(Uid::effective().as_raw()), operator];

    // Check the path both as it is written and with its folders resolved.
    let paths = [path::absolute(path).ok(), real_path(path)];
    paths.into_iter().flatten().find_map(|path| outermost_untrusted_owner(&path, &trusted))
}

/// Returns the outermost owner on `path` that is not in `trusted`. The owner of the file itself
/// counts only if other users may write to its folder.
fn outermost_untrusted_owner(path: &Path, trusted: &[Option<u32>]) -> Option<u32> {
    let is_in_shared_folder = path.parent().is_some_and(is_writable_by_others);

    let mut outermost = None;
    for step in path.ancestors() {
        let is_file = step == path;
        if is_file && !is_in_shared_folder {
            continue;
        }

        let owner = match step.symlink_metadata() {
            Ok(metadata) => metadata.uid(),
            Err(_) if is_file => continue,
            Err(_) => UNKNOWN_AUTHOR,
        };
        if !trusted.contains(&Some(owner)) {
            outermost = Some(owner);
        }
    }
    outermost
}

/// Whether all users may write to a folder, or its group may and it lacks the sticky bit.
fn is_writable_by_others(folder: &Path) -> bool {
    let Ok(metadata) = folder.metadata() else { return false };
    let mode = metadata.mode();
    let is_group_writable = mode & GROUP_WRITE != 0 && mode & STICKY == 0;
    mode & OTHERS_WRITE != 0 || is_group_writable
}

/// Whether only root and the current user can make `path` point to a different file. The check
/// follows all symbolic links on the path.
fn is_tamper_proof(path: &Path, links_left: usize) -> bool {
    let mut steps = path.ancestors().filter(|step| !step.as_os_str().is_empty());
    steps.all(|step| is_step_tamper_proof(step, links_left))
}

/// Whether only root and the current user can change one file, folder or link on a path.
fn is_step_tamper_proof(step: &Path, links_left: usize) -> bool {
    let Ok(metadata) = step.symlink_metadata() else { return false };
    if metadata.uid() != 0 && metadata.uid() != Uid::effective().as_raw() {
        return false;
    }

    if let Ok(target) = step.read_link()
        && let Some(folder) = step.parent()
    {
        return links_left > 0 && is_tamper_proof(&folder.join(target), links_left - 1);
    }

    // A folder with the sticky bit is safe even if other users may write to it, because only an
    // entry's owner can replace that entry.
    let is_sticky_folder = metadata.is_dir() && metadata.mode() & STICKY != 0;
    metadata.mode() & (GROUP_WRITE | OTHERS_WRITE) == 0 || is_sticky_folder
}

/// Returns the name of the user `author`, who controls the file at `path`.
fn name_of_author(path: &Path, author: u32) -> Result<String, CliError> {
    let text = path.to_string_lossy();
    if author == UNKNOWN_AUTHOR {
        return Err(CliError::Usage(format!("{text}: a folder above it has just been moved")));
    }

    // Trust the file's user id only if the file is in that user's home folder. If the file was
    // copied from another machine, the same id can belong to a different account.
    find_user_at_home(path, author).ok_or_else(|| {
        CliError::Usage(format!(
            "{text}: the user with the id {author} can change it; --user says as whom it runs"
        ))
    })
}

/// Returns the name of the user with id `uid`, if `path` is inside that user's home folder.
fn find_user_at_home(path: &Path, uid: u32) -> Option<String> {
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    let is_at_home =
        path::absolute(path).ok()?.starts_with(&user.dir) && user.dir.parent().is_some();
    is_at_home.then_some(user.name)
}

/// Returns the user that the path of a crontab or unit names, as `/var/spool/cron/ann` does.
fn user_named_in_path(system: SourceSystem, path: &Path) -> Option<String> {
    let text = path.to_string_lossy();
    match (system, CrontabPlace::of(&text), Manager::of(&text)) {
        (SourceSystem::Crontab, CrontabPlace::Spool(user), _)
        | (SourceSystem::Systemd, _, Some(Manager::User(Some(user)))) => Some(user.to_owned()),
        _ => None,
    }
}

/// Opens a file for import on behalf of the user `author`. Fails if the file links to another
/// user's private file, because `author` could then read the private content in the imported task.
fn open_file_of_user(path: &Path, author: Option<u32>) -> io::Result<fs::File> {
    let file = open_regular(path)?;
    if author.is_some_and(|author| passes_other_user(path, author)) {
        return Err(io::Error::other("belongs to another user than the home around it"));
    }

    let belongs_to_user = match author {
        Some(author) => file.metadata()?.uid() == author,
        // If the folder tree is a copy, its file owners prove nothing. Trust the path only if it
        // contains no symbolic link.
        None => !path.ancestors().any(Path::is_symlink),
    };
    if belongs_to_user || is_public(&file)? {
        Ok(file)
    } else {
        Err(io::Error::other("leads to a file that may be private to another user"))
    }
}

/// Whether a user other than root owns a part of `path` below the innermost part that `author`
/// owns.
fn passes_other_user(path: &Path, author: u32) -> bool {
    let owner_of = |step: &Path| step.symlink_metadata().ok().map(|metadata| metadata.uid());
    path.ancestors().map_while(owner_of).take_while(|uid| *uid != author).any(|uid| uid != 0)
}

/// Whether all users may read an open file, and may enter each folder above it.
fn is_public(file: &fs::File) -> io::Result<bool> {
    let target = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;

    // Compare inodes to check that `target` is really the open file. If the file comes from another
    // mount namespace, its path can name a different file in this process's namespace.
    let of_file = file.metadata()?;
    let of_target = target.metadata()?;
    let is_same_file = (of_file.dev(), of_file.ino()) == (of_target.dev(), of_target.ino());

    let is_readable = of_file.mode() & OTHERS_READ != 0;
    let is_open = |folder: &Path| {
        let metadata = folder.symlink_metadata();
        metadata.is_ok_and(|metadata| metadata.is_dir() && metadata.mode() & OTHERS_EXECUTE != 0)
    };
    Ok(is_same_file && is_readable && target.ancestors().skip(1).all(is_open))
}

/// Adds the files in `folder` to `paths`, sorted by name. To avoid cycles, it follows links to
/// folders only where systemd follows them.
fn walk(
    system: SourceSystem,
    folder: &Path,
    depth: usize,
    paths: &mut Vec<PathBuf>,
    entries_left: &mut usize,
) -> io::Result<()> {
    let mut entries: Vec<fs::DirEntry> =
        fs::read_dir(folder)?.take(*entries_left + 1).collect::<io::Result<_>>()?;
    if entries.len() > *entries_left {
        return Err(io::Error::other(format!("has more than {ENTRIES_MAX} entries")));
    }
    *entries_left -= entries.len();

    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_folder =
            entry.file_type()?.is_dir() || (system == SourceSystem::Systemd && path.is_dir());

        if is_folder {
            let should_descend = match system {
                SourceSystem::Crontab => false,
                SourceSystem::Systemd => depth == 1 && is_unit_subfolder(&name),
                SourceSystem::Kubernetes => depth < DEPTH_MAX,
            };
            if should_descend {
                walk(system, &path, depth + 1, paths, entries_left)?;
            }
        } else if !name.starts_with('.') && matches_source_system(system, &path) {
            paths.push(path);
        }
    }
    Ok(())
}

/// Whether `path` is a type of file that `system` uses, such as a `.timer` file for systemd. This
/// check applies only to files found in a folder, not to files named on the command line.
fn matches_source_system(system: SourceSystem, path: &Path) -> bool {
    let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
    let has_ending = match system {
        SourceSystem::Crontab => true,
        SourceSystem::Systemd => {
            matches!(ending, "timer" | "service" | "conf") || is_unit_link(&path.to_string_lossy())
        }
        SourceSystem::Kubernetes => matches!(ending, "yaml" | "yml" | "json"),
    };
    has_ending && (path.is_file() || (system == SourceSystem::Systemd && is_empty_unit(path)))
}

/// Whether a path is a link to `/dev/null` or a dangling link. A link to `/dev/null` masks a unit.
/// Dangling links occur in a copy of another machine's `/etc`.
fn is_empty_unit(path: &Path) -> bool {
    let is_null = |target: PathBuf| target == Path::new("/dev/null");
    path.is_symlink() && path.canonicalize().ok().is_none_or(is_null)
}

/// Opens a file only if it is a regular file, because a pipe or device could block forever. The
/// type is checked again after opening, because the file's owner could replace the file after the
/// first check.
fn open_regular(path: &Path) -> io::Result<fs::File> {
    check_regular(&path.metadata()?)?;

    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = fs::File::options().read(true).custom_flags(flags).open(path)?;

    check_regular(&file.metadata()?)?;
    Ok(file)
}

fn check_regular(metadata: &fs::Metadata) -> io::Result<()> {
    if !metadata.is_file() {
        return Err(io::Error::other("is neither a file nor a folder"));
    }
    Ok(())
}

/// Resolves the links in the folder part of a path. The file itself is not resolved, even if it is
/// a link.
fn real_path(path: &Path) -> Option<PathBuf> {
    let folder = path::absolute(path).ok()?.parent()?.canonicalize().ok()?;
    Some(folder.join(path.file_name()?))
}

/// If `path` is one of this machine's installed crontabs, returns the path from which cron reads
/// it. Returns `None` for a copy of a crontab.
fn path_on_this_machine(path: &Path) -> Option<PathBuf> {
    let real = real_path(path)?;
    // The name `*` stands in for any file, so that the owners of the folders decide.
    let is_in_folder_of_user = find_author(&path.with_file_name("*")).is_some();
    if is_in_folder_of_user {
        return None;
    }

    let name = real.file_name()?;
    machine::CRONTAB_PATHS
        .map(machine::resolve)
        .into_iter()
        .map(|place| if place.is_dir() { place.join(name) } else { place })
        .find(|installed| real_path(installed).as_ref() == Some(&real))
}

/// Returns the reason why cron would ignore a crontab on this machine, or `None` if cron accepts
/// it. `tests/import/owners.sh` compares these rules with the real cron programs.
fn find_cron_refusal(
    path: &Path,
    crontab: &fs::File,
    dialect: Dialect,
) -> io::Result<Option<&'static str>> {
    let link = path.symlink_metadata()?;
    let file = crontab.metadata()?;
    // The owner of the root folder counts as root. `SCHED_CRON_ROOT` can replace that folder.
    let root = machine::resolve("").metadata()?.uid();
    let mode = file.mode() & 0o7777;
    let is_debian = dialect == Dialect::Debian;
    let is_cronie = dialect == Dialect::Cronie;

    // Each rule is a condition, and the reason to report if it holds. The first such rule wins.
    let cronie_refuses_mode =
        (is_cronie && mode & 0o7533 != 0o400, "its mode allows more than 0644, or less than 0400");
    let rules = match CrontabPlace::of(&path.to_string_lossy()) {
        CrontabPlace::Spool(name) => {
            let user = User::from_name(name)?.map(|user| user.uid.as_raw());
            let is_of_user = dialect != Dialect::Busybox && user == Some(file.uid());
            let is_in_crontabs = path.parent().is_some_and(|folder| folder.ends_with("crontabs"));
            vec![
                (!is_cronie && !is_in_crontabs, "it reads only the folder crontabs"),
                (user.is_none(), "no user has its name"),
                (!is_of_user && file.uid() != root, "it has the wrong owner"),
                (is_debian && (mode != 0o600 || link.is_symlink()), "its mode is not 0600"),
                cronie_refuses_mode,
                ((is_debian || is_cronie) && file.nlink() != 1, "it has a second name"),
            ]
        }
        CrontabPlace::System | CrontabPlace::Unknown => vec![
            (file.uid() != root || (is_debian && link.uid() != root), "root does not own it"),
            (mode & (GROUP_WRITE | OTHERS_WRITE) != 0, "its group or others may write it"),
            cronie_refuses_mode,
        ],
    };

    let broken_rule = rules.into_iter().find(|(applies, _)| *applies);
    Ok(broken_rule.map(|(_, reason)| reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(system: SourceSystem, paths: &[PathBuf]) -> Result<Vec<File>, CliError> {
        let command = <Import as clap::Args>::augment_args(clap::Command::new("import"));
        let matches = command.get_matches_from(["import", "crontab"]);
        let mut args = <Import as clap::FromArgMatches>::from_arg_matches(&matches).expect("valid");
        args.system = system;
        args.paths = paths.to_vec();
        super::read(&args, Dialect::Debian)
    }

    #[test]
    fn folder_that_is_away_for_a_moment_is_not_taken_for_one_of_root() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(find_author(&folder.path().join("job")), None);
        assert_eq!(find_author(&folder.path().join("cron.d/job")), Some(UNKNOWN_AUTHOR));
    }

    #[test]
    fn files_with_bom_or_utf16_are_decoded() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("crontab");
        let wide: Vec<u8> = "\u{feff}é".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["é".into(), "\u{feff}é".into(), wide] {
            fs::write(&path, &bytes).expect("written");
            let files = read(SourceSystem::Crontab, std::slice::from_ref(&path)).expect("readable");
            assert_eq!(files[0].text, "é", "{bytes:?}");
            assert_eq!(files[0].has_bom, bytes.len() > 2, "{bytes:?}");
        }
    }

    #[test]
    fn drop_ins_in_a_linked_folder_are_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let other = tempfile::tempdir().expect("a folder");
        fs::write(other.path().join("user.conf"), "a").expect("written");
        std::os::unix::fs::symlink(other.path(), folder.path().join("a.service.d"))
            .expect("a link");
        let files = read(SourceSystem::Systemd, &[folder.path().to_owned()]).expect("readable");
        assert_eq!(files.len(), 1);
    }

    #[test]
    fn masked_units_and_dangling_links_are_empty_files() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("a.service.wants")).expect("a folder");
        for (link, target) in [("a.timer", "/dev/null"), ("a.service.wants/b.mount", "/absent")] {
            std::os::unix::fs::symlink(target, folder.path().join(link)).expect("a link");
        }
        let files = read(SourceSystem::Systemd, &[folder.path().to_owned()]).expect("readable");
        assert_eq!(files.iter().map(|file| file.text.as_str()).collect::<Vec<_>>(), ["", ""]);
    }

    #[test]
    fn symlink_cycles_are_skipped_and_devices_and_binary_files_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        fs::write(at("a.yaml"), "a").expect("written");
        fs::write(at("b.txt"), "b").expect("written");
        fs::create_dir(at("deep")).expect("a folder");
        std::os::unix::fs::symlink(folder.path(), at("deep/again")).expect("a link");
        std::os::unix::fs::symlink("/dev/zero", at("zero.yaml")).expect("a link");

        let files = read(SourceSystem::Kubernetes, &[folder.path().to_owned()]).expect("readable");
        assert_eq!(files.len(), 1);

        fs::write(at("c.yaml"), [0, 255]).expect("written");
        for (path, what) in [
            (folder.path().to_owned(), "UTF-8"),
            (PathBuf::from("/dev/zero"), "neither"),
            (at("absent"), "No such file"),
        ] {
            let error = read(SourceSystem::Kubernetes, &[path]).expect_err(what).to_string();
            assert!(error.contains(what), "{error}");
        }
    }
}
