//! Reads the files of other schedulers from the given paths, with limits on their size and number.
//!
//! An import may run as root and read crontabs and units that other users write. A file's path
//! determines which user the file belongs to, so only the operator may choose the path. Folders of
//! crontabs and units are therefore read only as deep as cron and systemd read them, and never
//! searched recursively. If a user's file is bad, it is reported as an invalid job, and the import
//! continues.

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

/// Reads the files to import. `dialect` is the cron implementation that this machine uses.
pub(crate) fn read(args: &Import, dialect: Dialect) -> Result<Vec<File>, CliError> {
    let mut reader = Reader { args, dialect, left: TOTAL_FILE_BYTES_MAX, shares: BTreeMap::new() };
    if !reader.has_users() && (args.user.is_some() || args.is_of_system) {
        let flag = if args.is_of_system { "--system" } else { "--user" };
        return Err(CliError::Usage(format!(
            "{flag}: means something only for crontabs and systemd"
        )));
    }
    let mut files = Vec::new();
    for path in machine::source_paths(args)? {
        files.extend(reader.read_path(&path)?);
    }
    Ok(files)
}

struct Reader<'a> {
    args: &'a Import,
    dialect: Dialect,
    /// Remaining budget for system files, in bytes.
    left: u64,
    /// Remaining budget for the files of each user, in bytes.
    shares: BTreeMap<String, u64>,
}

/// The user that has written a file.
struct Owner {
    name: String,
    /// The user's id, if the file is in a folder that the user owns on this machine. If this is
    /// `None`, the file is treated as a copy, for example from another machine.
    author: Option<u32>,
}

impl Reader<'_> {
    fn has_users(&self) -> bool {
        matches!(self.args.system, SourceSystem::Crontab | SourceSystem::Systemd)
    }

    /// Reads a file, a folder or standard input.
    fn read_path(&mut self, path: &Path) -> Result<Vec<File>, CliError> {
        if path.as_os_str() == "-" {
            let bytes = self.read_counted(io::stdin());
            return Ok(vec![
                self.decode(path, &bytes.map_err(CliError::usage_of(path.display()))?),
            ]);
        }
        if !path.is_dir() {
            path.symlink_metadata().map_err(CliError::usage_of(path.display()))?;
            return Ok(vec![self.read_file(&self.with_place(path))?]);
        }
        let mut found = Vec::new();
        let mut left = ENTRIES_MAX;
        let Err(error) = walk(self.args.system, path, 1, &mut found, &mut left) else {
            return found.iter().map(|path| self.read_file(&self.with_place(path))).collect();
        };
        let all = self.with_place(&path.join("*"));
        match self.find_owner(&all)? {
            Some(owner) if self.args.system == SourceSystem::Systemd => Ok(vec![File {
                owner: Some(owner.name),
                ..self.decode_or_refuse(&all, Err(error))
            }]),
            _ => Err(CliError::usage_of(path.display())(error)),
        }
    }

    /// A file's path shows whether the file belongs to the system or to a user. A relative path may
    /// hide this, for example if the current folder is `/etc/cron.d`. Returns the absolute path if
    /// only that form shows it, and otherwise returns `path` unchanged.
    fn with_place(&self, path: &Path) -> PathBuf {
        let has_place = |path: &Path| match self.args.system {
            SourceSystem::Crontab => {
                CrontabPlace::of(&path.to_string_lossy()) != CrontabPlace::Unknown
            }
            SourceSystem::Systemd => Manager::of(&path.to_string_lossy()).is_some(),
            _ => true,
        };
        let absolute = path::absolute(path).ok();
        let better = absolute.filter(|absolute| has_place(absolute) && !has_place(path));
        better.unwrap_or_else(|| path.to_owned())
    }

    fn read_file(&mut self, path: &Path) -> Result<File, CliError> {
        let system = self.args.system;
        if system == SourceSystem::Crontab
            && self.args.user.is_none()
            && let Some(own) = path_on_this_machine(path)
        {
            return self.read_crontab_of_machine(&own).map_err(CliError::usage_of(own.display()));
        }
        let is_empty = system == SourceSystem::Systemd
            && (is_unit_link(&path.to_string_lossy()) || is_empty_unit(path));
        let source = |open: &dyn Fn() -> io::Result<fs::File>| -> io::Result<Box<dyn Read>> {
            Ok(if is_empty { Box::new(io::empty()) } else { Box::new(open()?) })
        };
        let Some(Owner { name, author }) = self.find_owner(path)? else {
            let bytes = source(&|| open_regular(path)).and_then(|file| self.read_counted(file));
            return Ok(self.decode(path, &bytes.map_err(CliError::usage_of(path.display()))?));
        };
        let share = self.shares.entry(name.clone()).or_insert(USER_FILE_BYTES_MAX);
        let bytes =
            source(&|| open_file_of_user(path, author)).and_then(|file| read_share(file, share));
        Ok(File { owner: Some(name), ..self.decode_or_refuse(path, bytes) })
    }

    /// Returns the user to whom a file belongs, or `None` for a system file.
    fn find_owner(&self, path: &Path) -> Result<Option<Owner>, CliError> {
        let text = path.to_string_lossy();
        let author = find_author(path).filter(|_| self.has_users());
        let name = match (&self.args.user, author) {
            (Some(user), _) => Some(user.clone()),
            (None, Some(UNKNOWN_AUTHOR)) => {
                return Err(CliError::Usage(format!(
                    "{text}: a folder above it has just been moved"
                )));
            }
            // Trust the file's user id only if the file is in that user's home folder. If the file
            // was copied from another machine, the same id can belong to a different account.
            (None, Some(author)) => Some(find_user_at_home(path, author).ok_or_else(|| {
                CliError::Usage(format!(
                    "{text}: the user with the id {author} can change it; --user says as whom it \
                     runs"
                ))
            })?),
            (None, None) => match (self.args.system, CrontabPlace::of(&text), Manager::of(&text)) {
                (SourceSystem::Crontab, CrontabPlace::Spool(user), _)
                | (SourceSystem::Systemd, _, Some(Manager::User(Some(user)))) => {
                    Some(user.to_owned())
                }
                _ => None,
            },
        };
        if let Some(name) = name.as_ref().filter(|_| self.args.is_of_system) {
            return Err(CliError::Usage(format!(
                "--system: {text} is a file of {name}, who could name any other user"
            )));
        }
        Ok(name.map(|name| Owner { name, author }))
    }

    fn read_crontab_of_machine(&self, path: &Path) -> io::Result<File> {
        // Reject a link that another user could redirect, because `--take-over` and `import undo`
        // later write to this path.
        if path.is_symlink() && !is_fixed(path, LINKS_MAX) {
            let why = io::Error::other(
                "is a link that leads through a folder or file which another user can change",
            );
            return Ok(self.decode_or_refuse(path, Err(why)));
        }
        // A missing file does not abort the import, because a user can delete a crontab at any
        // time.
        let checked = open_regular(path)
            .and_then(|file| Ok((find_cron_refusal(path, &file, self.dialect)?, file)));
        let (bytes, why) = match checked {
            Ok((why, file)) => (read_share(file, &mut { USER_FILE_BYTES_MAX }), why),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (Err(error), None),
            Err(error) => return Err(error),
        };
        let file = self.decode_or_refuse(path, bytes);
        let ignored = why.map(|why| format!("is in a file that the cron there ignores: {why}"));
        Ok(File { refusal: file.refusal.clone().or(ignored), ..file })
    }

    /// Reads a system file, and subtracts its size from the byte budget for system files.
    fn read_counted(&mut self, source: impl Read) -> io::Result<Vec<u8>> {
        let bytes = input::read_past_limit(source, self.left)?;
        self.left = self.left.checked_sub(bytes.len() as u64).ok_or_else(|| {
            io::Error::other(format!(
                "with it, the files have more than {TOTAL_FILE_BYTES_MAX} bytes"
            ))
        })?;
        if decode_text_with_bom(&bytes).contains(&0) {
            Err(io::Error::other("is not UTF-8 text"))
        } else {
            Ok(bytes)
        }
    }

    fn decode_or_refuse(&self, path: &Path, bytes: io::Result<Vec<u8>>) -> File {
        File {
            refusal: bytes.as_ref().err().map(io::Error::to_string),
            ..self.decode(path, bytes.as_deref().unwrap_or_default())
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

/// Reads a user's file, and subtracts its size from `share`, the user's remaining byte budget.
fn read_share(source: impl Read, share: &mut u64) -> io::Result<Vec<u8>> {
    let bytes = input::read_past_limit(source, *share)?;
    let left = share.checked_sub(USER_FILE_BYTES_MIN.max(bytes.len() as u64));
    *share = left.unwrap_or(0);
    match left {
        None => Err(io::Error::other("its owner has too many files, or too large ones")),
        Some(_) if decode_text_with_bom(&bytes).contains(&0) => {
            Err(io::Error::other("has a zero byte"))
        }
        Some(_) => Ok(bytes),
    }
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
    let ways = [path::absolute(path).ok(), real_path(path)];
    ways.into_iter().flatten().find_map(|way| {
        let decides = |step: &&Path| {
            let folder = step.parent().and_then(|folder| folder.metadata().ok());
            *step != way
                || folder.is_some_and(|folder| {
                    folder.mode() & 0o002 != 0 || folder.mode() & 0o1020 == 0o020
                })
        };
        let owners =
            way.ancestors().filter(decides).filter_map(|step| match step.symlink_metadata() {
                Ok(of) => Some(of.uid()),
                Err(_) => (step != way).then_some(UNKNOWN_AUTHOR),
            });
        owners.filter(|uid| !trusted.contains(&Some(*uid))).last()
    })
}

/// Whether only root and the current user can make `path` point to a different file. The check
/// follows all symbolic links on the path.
fn is_fixed(path: &Path, links_left: usize) -> bool {
    let mut steps = path.ancestors().filter(|step| !step.as_os_str().is_empty());
    steps.all(|step| match (step.symlink_metadata(), step.read_link(), step.parent()) {
        (Ok(of), ..) if of.uid() != 0 && of.uid() != Uid::effective().as_raw() => false,
        (Ok(_), Ok(target), Some(folder)) => {
            links_left > 0 && is_fixed(&folder.join(target), links_left - 1)
        }
        // A folder with the sticky bit is safe even if other users may write to it, because only an
        // entry's owner can replace that entry.
        (Ok(of), ..) => of.mode() & 0o022 == 0 || (of.is_dir() && of.mode() & 0o1000 != 0),
        (Err(_), ..) => false,
    })
}

/// Returns the name of the user with id `uid`, if `path` is inside that user's home folder.
fn find_user_at_home(path: &Path, uid: u32) -> Option<String> {
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    let is_at_home =
        path::absolute(path).ok()?.starts_with(&user.dir) && user.dir.parent().is_some();
    is_at_home.then_some(user.name)
}

/// Opens a file for import on behalf of the user `author`. Fails if the file links to another
/// user's private file, because `author` could then read the private content in the imported task.
fn open_file_of_user(path: &Path, author: Option<u32>) -> io::Result<fs::File> {
    let file = open_regular(path)?;
    let is_other_home = |step: &Path| {
        step.symlink_metadata().is_ok_and(|of| of.uid() != 0 && Some(of.uid()) != author)
    };
    let mut below_author = path
        .ancestors()
        .take_while(|step| step.symlink_metadata().is_ok_and(|of| Some(of.uid()) != author));
    if author.is_some() && below_author.any(is_other_home) {
        return Err(io::Error::other("belongs to another user than the home around it"));
    }
    let is_own = match author {
        Some(author) => file.metadata()?.uid() == author,
        // If the folder tree is a copy, its file owners prove nothing. Trust the path only if it
        // contains no symbolic link.
        None => !path.ancestors().any(Path::is_symlink),
    };
    let is_public = || -> io::Result<bool> {
        let target = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let is_open = |folder: &Path| {
            folder.symlink_metadata().is_ok_and(|of| of.is_dir() && of.mode() & 0o001 != 0)
        };
        // Compare inodes to check that `target` is really the open file. If the file comes from
        // another mount namespace, its path can name a different file in this process's namespace.
        let of = file.metadata()?;
        let here = target.metadata()?;
        let is_same = (of.dev(), of.ino()) == (here.dev(), here.ino());
        Ok(is_same && of.mode() & 0o004 != 0 && target.ancestors().skip(1).all(is_open))
    };
    if is_own || is_public()? {
        Ok(file)
    } else {
        Err(io::Error::other("leads to a file that may be private to another user"))
    }
}

/// Adds the files in `folder` to `found`, sorted by name. To avoid cycles, it follows links to
/// folders only where systemd follows them.
fn walk(
    system: SourceSystem,
    folder: &Path,
    depth: usize,
    found: &mut Vec<PathBuf>,
    left: &mut usize,
) -> io::Result<()> {
    let entries = fs::read_dir(folder)?.take(*left + 1);
    let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
    let too_many = || io::Error::other(format!("has more than {ENTRIES_MAX} entries"));
    *left = left.checked_sub(entries.len()).ok_or_else(too_many)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() || (system == SourceSystem::Systemd && path.is_dir()) {
            let is_read = match system {
                SourceSystem::Crontab => false,
                SourceSystem::Systemd => depth == 1 && is_unit_subfolder(&name),
                SourceSystem::Kubernetes => depth < DEPTH_MAX,
            };
            if is_read {
                walk(system, &path, depth + 1, found, left)?;
            }
        } else if !name.starts_with('.') && matches_source_system(system, &path) {
            found.push(path);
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
    let check = |of: fs::Metadata| {
        if of.is_file() { Ok(()) } else { Err(io::Error::other("is neither a file nor a folder")) }
    };
    check(path.metadata()?)?;
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = fs::File::options().read(true).custom_flags(flags).open(path)?;
    check(file.metadata()?).map(|()| file)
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
    let real = real_path(path).filter(|_| find_author(&path.with_file_name("*")).is_none())?;
    let name = real.file_name()?;
    machine::CRONTAB_PATHS.map(machine::resolve).into_iter().find_map(|own| {
        let own = if own.is_dir() { own.join(name) } else { own };
        (real_path(&own)? == real).then_some(own)
    })
}

/// Returns the reason why cron would ignore a crontab on this machine, or `None` if cron accepts
/// it. `tests/import/owners.sh` compares these rules with the real cron programs.
fn find_cron_refusal(
    path: &Path,
    opened: &fs::File,
    dialect: Dialect,
) -> io::Result<Option<&'static str>> {
    let link = path.symlink_metadata()?;
    let file = opened.metadata()?;
    let root = machine::resolve("").metadata()?.uid();
    let mode = file.mode() & 0o7777;
    let is_debian = dialect == Dialect::Debian;
    let is_cronie = dialect == Dialect::Cronie;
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
            (mode & 0o022 != 0, "its group or others may write it"),
            cronie_refuses_mode,
        ],
    };
    Ok(rules.into_iter().find_map(|(applies, why)| applies.then_some(why)))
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
        let (folder, other) =
            (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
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
