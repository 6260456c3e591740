//! Files of other schedulers: found below the given paths, within limits.
//!
//! Root reads crontabs and units that other users write. Such a file can run only as its author, and a bad one stops no other.

use crate::args::SourceSystem;
use crate::error::CliError;
use crate::{machine, output};
use nix::unistd::{Uid, User};
use sched_core::text::decode_text_with_bom;
use sched_import::{CrontabPlace, Dialect, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Largest size of all files together, in bytes.
const TOTAL_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Largest crontab of this machine, and largest size of the files of one other user, in bytes. It keeps one user from using up the limit of all files.
const USER_FILE_BYTES_MAX: u64 = 1024 * 1024;
const UNUSABLE: &str = "is too large, or has a zero byte";
/// Maximum number of files in an import.
const FILES_MAX: usize = 10_000;
/// Maximum depth of folders.
const DEPTH_MAX: usize = 8;

/// Reads files, all files of that system below folders, and standard input. `dialect` is the cron of this machine. `is_owner_stated` means
/// that the operator says as whom the jobs run.
pub(crate) fn read(
    system: SourceSystem,
    paths: &[PathBuf],
    dialect: Dialect,
    is_owner_stated: bool,
) -> Result<Vec<File>, CliError> {
    let (mut files, mut left) = (Vec::new(), TOTAL_FILE_BYTES_MAX);
    let has_users = matches!(system, SourceSystem::Crontab | SourceSystem::Systemd);
    // Bytes that the files of each other user may still have.
    let mut shares = std::collections::BTreeMap::new();
    for path in find(system, paths)? {
        if let Some(author) = find_author(&path).filter(|_| has_users) {
            let share = shares.entry(author).or_insert(USER_FILE_BYTES_MAX);
            match read_file_of_author(system, (&path, author), is_owner_stated, share) {
                Ok(file) => files.push(file),
                Err(why) => output::print_message(&output::escape_controls(&format!(
                    "schedcli: warning: not imported: {why}"
                ))),
            }
        } else if let Some(own) = path_on_this_machine(&path).filter(|_| system == SourceSystem::Crontab) {
            files.push(read_crontab_of_machine(&own, dialect, &mut left)?);
        } else {
            files.push(read_file(system, &path, &mut left)?);
        }
    }
    Ok(files)
}

fn read_crontab_of_machine(path: &Path, dialect: Dialect, left: &mut u64) -> Result<File, CliError> {
    let failed = |error: std::io::Error| path_error(path, &error.to_string());
    let (bytes, refusal) = match read_bounded_text(open_regular(path)?, left).map_err(failed)? {
        Some(bytes) => {
            let why = find_cron_refusal(path, dialect).map_err(failed)?;
            (
                bytes,
                why.map(|why| format!("is in a file that the cron there ignores: {why}")),
            )
        }
        None => (Vec::new(), Some(UNUSABLE.to_owned())),
    };
    Ok(File {
        refusal,
        ..decode_file(path, &bytes)
    })
}

/// Reads a file that a user has written. Returns `None` if it is too large, or has a zero byte.
fn read_bounded_text(file: std::fs::File, left: &mut u64) -> std::io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    let read = file.take(USER_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64;
    let is_usable = read <= USER_FILE_BYTES_MAX.min(*left) && !bytes.contains(&0);
    *left -= if is_usable { read } else { 0 };
    Ok(is_usable.then_some(bytes))
}

/// Returns the user who decides what a path leads to, unless that is root or the operator: the owner of the outermost folder on the way, or
/// of an entry in a folder that all may write.
fn find_author(path: &Path) -> Option<u32> {
    let operator = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let trusted = [Some(0), Some(Uid::effective().as_raw()), operator];
    let ways = [std::path::absolute(path).ok(), real_path(path)];
    ways.into_iter()
        .flatten()
        .filter(|_| path.as_os_str() != "-")
        .find_map(|way| {
            let decides = |step: &&Path| {
                let folder = step.parent().and_then(|folder| folder.metadata().ok());
                *step != way || folder.is_some_and(|folder| folder.mode() & 0o002 != 0)
            };
            let owners = way
                .ancestors()
                .filter(decides)
                .filter_map(|step| Some(step.symlink_metadata().ok()?.uid()));
            owners.filter(|uid| !trusted.contains(&Some(*uid))).last()
        })
}

/// Reads a file below a folder of another user. It is that user's, whatever its folders are called and wherever its links lead.
fn read_file_of_author(
    system: SourceSystem,
    (path, author): (&Path, u32),
    is_owner_stated: bool,
    left: &mut u64,
) -> Result<File, CliError> {
    let failed = |error: std::io::Error| path_error(path, &error.to_string());
    // In a copy from another machine, the same id can be that of another account.
    let is_at_home = |user: &User| {
        std::path::absolute(path).is_ok_and(|path| path.starts_with(&user.dir)) && user.dir.parent().is_some()
    };
    let owner = User::from_uid(Uid::from_raw(author)).ok().flatten().filter(is_at_home);
    if owner.is_none() && !is_owner_stated {
        return Err(path_error(
            path,
            &format!("the user with the id {author} can change it; --user says as whom it runs"),
        ));
    }
    let bytes = if is_empty_unit(system, path) || is_unit_link(system, path) {
        Vec::new()
    } else {
        let file = open_regular(path)?;
        if file.metadata().map_err(failed)?.uid() != author {
            return Err(path_error(path, "has another owner than its folder"));
        }
        read_bounded_text(file, left)
            .map_err(failed)?
            .ok_or_else(|| path_error(path, UNUSABLE))?
    };
    Ok(File {
        owner: owner.map(|user| user.name),
        ..decode_file(path, &bytes)
    })
}

fn find(system: SourceSystem, paths: &[PathBuf]) -> Result<Vec<PathBuf>, CliError> {
    let mut found = Vec::new();
    for path in paths {
        if path.as_os_str() == "-" || !path.is_dir() {
            found.push(path.clone());
        } else {
            let depth = if system == SourceSystem::Crontab { 1 } else { DEPTH_MAX };
            walk(system, path, depth, &mut found)?;
        }
    }
    Ok(found)
}

/// Adds the files below a folder, in the order of their names. Links to folders are not followed, so that there are no cycles.
fn walk(system: SourceSystem, folder: &Path, depth: usize, found: &mut Vec<PathBuf>) -> Result<(), CliError> {
    let failed = |error: std::io::Error| path_error(folder, &error.to_string());
    let entries = std::fs::read_dir(folder).map_err(failed)?;
    let mut entries = entries.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        if entry.file_type().map_err(failed)?.is_dir() {
            if depth > 1 {
                walk(system, &path, depth - 1, found)?;
            }
        } else if (path.is_file() || is_empty_unit(system, &path)) && matches_source_system(system, &path) {
            if found.len() == FILES_MAX {
                return Err(path_error(
                    folder,
                    &format!("more than {FILES_MAX} files; name fewer folders"),
                ));
            }
            found.push(path);
        }
    }
    Ok(())
}

/// Whether a file of a folder belongs to a system. Files that are named are read in any case.
fn matches_source_system(system: SourceSystem, path: &Path) -> bool {
    let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
    let is_hidden = path
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with('.'));
    let endings: &[&str] = match system {
        SourceSystem::Crontab => return !is_hidden,
        _ if is_unit_link(system, path) => return !is_hidden,
        SourceSystem::Systemd => &["timer", "service", "conf"],
        SourceSystem::Kubernetes => &["yaml", "yml", "json"],
        SourceSystem::Dkron => &["json"],
        SourceSystem::Quartz => &["xml"],
    };
    !is_hidden && endings.contains(&ending)
}

/// Whether a file names a unit that starts with another. Only its name counts.
fn is_unit_link(system: SourceSystem, path: &Path) -> bool {
    let ending = path
        .parent()
        .and_then(Path::extension)
        .and_then(|ending| ending.to_str());
    system == SourceSystem::Systemd && matches!(ending, Some("wants" | "requires" | "upholds"))
}

/// Whether a path is a link to `/dev/null`, which masks a unit, or to a file that is missing, as in a copy of another machine's `/etc`.
fn is_empty_unit(system: SourceSystem, path: &Path) -> bool {
    let is_empty = || {
        path.canonicalize()
            .ok()
            .is_none_or(|target| target == Path::new("/dev/null"))
    };
    system == SourceSystem::Systemd && path.is_symlink() && is_empty()
}

fn read_file(system: SourceSystem, path: &Path, left: &mut u64) -> Result<File, CliError> {
    let failed = |error: std::io::Error| path_error(path, &error.to_string());
    let is_stdin = path.as_os_str() == "-";
    let source: Box<dyn Read> = if is_stdin {
        Box::new(std::io::stdin())
    } else if is_empty_unit(system, path) {
        Box::new(std::io::empty())
    } else {
        Box::new(open_regular(path)?)
    };
    let mut bytes = Vec::new();
    source.take(*left + 1).read_to_end(&mut bytes).map_err(failed)?;
    *left = left.checked_sub(bytes.len() as u64).ok_or_else(|| {
        path_error(
            path,
            &format!("with it, the files have more than {TOTAL_FILE_BYTES_MAX} bytes"),
        )
    })?;
    // The rules for `cron.d` and spool folders also hold for a path that does not name the folder.
    let has_place = |path: &Path| CrontabPlace::of(&path.to_string_lossy()) != CrontabPlace::Unknown;
    let real = real_path(path).filter(|real| !is_stdin && has_place(real) && !has_place(path));
    let file = decode_file(real.as_deref().unwrap_or(path), &bytes);
    match file.text.contains('\0') {
        true => Err(path_error(path, "is not UTF-8 text")),
        false => Ok(file),
    }
}

/// Opens a file, but no pipe or device, which may never end.
fn open_regular(path: &Path) -> Result<std::fs::File, CliError> {
    let failed = |error: std::io::Error| path_error(path, &error.to_string());
    if !std::fs::metadata(path).map_err(failed)?.is_file() {
        return Err(path_error(path, "is neither a file nor a folder"));
    }
    std::fs::File::open(path).map_err(failed)
}

fn decode_file(path: &Path, bytes: &[u8]) -> File {
    File {
        path: path.display().to_string(),
        // A comment may have any encoding. The importers refuse jobs that would run with replaced bytes.
        text: String::from_utf8_lossy(&decode_text_with_bom(bytes)).into_owned(),
        has_bom: matches!(bytes, [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]),
        ..File::default()
    }
}

/// Resolves the folder of a file. The file keeps its name, also if it is a link.
fn real_path(path: &Path) -> Option<PathBuf> {
    let folder = std::path::absolute(path).ok()?.parent()?.canonicalize().ok()?;
    Some(folder.join(path.file_name()?))
}

/// Returns the path under which a cron knows a crontab of this machine, or `None` for a copy.
fn path_on_this_machine(path: &Path) -> Option<PathBuf> {
    let real = real_path(path).filter(|_| path.as_os_str() != "-")?;
    let name = real.file_name()?;
    machine::CRONTAB_PATHS
        .map(machine::resolve)
        .into_iter()
        .find_map(|own| {
            let own = if own.is_dir() { own.join(name) } else { own };
            (real_path(&own)? == real).then_some(own)
        })
}

/// Returns why a cron refuses a crontab of this machine. `tests/import/owners.sh` compares these rules with the real programs.
fn find_cron_refusal(path: &Path, dialect: Dialect) -> std::io::Result<Option<&'static str>> {
    let (link, file) = (path.symlink_metadata()?, path.metadata()?);
    let (root, mode) = (machine::resolve("").metadata()?.uid(), file.mode() & 0o7777);
    let (is_debian, is_cronie) = (dialect == Dialect::Debian, dialect == Dialect::Cronie);
    let cronie_refuses_mode = (
        is_cronie && mode & 0o7533 != 0o400,
        "its mode allows more than 0644, or less than 0400",
    );
    let rules = match CrontabPlace::of(&path.to_string_lossy()) {
        CrontabPlace::Spool(name) => {
            let user = User::from_name(name)?.map(|user| user.uid.as_raw());
            let is_of_user = dialect != Dialect::Busybox && user == Some(file.uid());
            let is_in_crontabs = path.parent().is_some_and(|folder| folder.ends_with("crontabs"));
            vec![
                (!is_cronie && !is_in_crontabs, "it reads only the folder crontabs"),
                (user.is_none(), "no user has its name"),
                (!is_of_user && file.uid() != root, "it has the wrong owner"),
                (
                    is_debian && (mode != 0o600 || link.is_symlink()),
                    "its mode is not 0600",
                ),
                cronie_refuses_mode,
                ((is_debian || is_cronie) && file.nlink() != 1, "it has a second name"),
            ]
        }
        CrontabPlace::System | CrontabPlace::Unknown => vec![
            (
                file.uid() != root || (is_debian && link.uid() != root),
                "root does not own it",
            ),
            (mode & 0o022 != 0, "its group or others may write it"),
            cronie_refuses_mode,
        ],
    };
    Ok(rules.into_iter().find_map(|(applies, why)| applies.then_some(why)))
}

fn path_error(path: &Path, what: &str) -> CliError {
    CliError::Usage(format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(system: SourceSystem, paths: &[PathBuf]) -> Result<Vec<File>, CliError> {
        super::read(system, paths, Dialect::Debian, false)
    }

    #[test]
    fn files_with_bom_or_utf16_are_decoded() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("crontab");
        let wide: Vec<u8> = "\u{feff}é".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["é".into(), "\u{feff}é".into(), wide] {
            std::fs::write(&path, &bytes).expect("written");
            let files = read(SourceSystem::Crontab, std::slice::from_ref(&path)).expect("readable");
            assert_eq!(files[0].text, "é", "{bytes:?}");
            assert_eq!(files[0].has_bom, bytes.len() > 2, "{bytes:?}");
        }
    }

    #[test]
    fn file_in_cron_d_gets_a_path_that_names_this_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        std::fs::create_dir(at("cron.d")).expect("a folder");
        std::fs::write(at("cron.d/a.sh"), "a").expect("written");
        std::os::unix::fs::symlink(at("cron.d"), at("here")).expect("a link");
        let files = read(SourceSystem::Crontab, &[at("here/a.sh")]).expect("readable");
        assert!(files[0].path.ends_with("/cron.d/a.sh"), "{files:?}");
    }

    #[test]
    fn masked_units_and_dangling_links_are_empty_files() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(folder.path().join("a.service.wants")).expect("a folder");
        for (link, target) in [("a.timer", "/dev/null"), ("a.service.wants/b.mount", "/absent")] {
            std::os::unix::fs::symlink(target, folder.path().join(link)).expect("a link");
        }
        let files = read(SourceSystem::Systemd, &[folder.path().to_owned()]).expect("readable");
        assert_eq!(
            files.iter().map(|file| file.text.as_str()).collect::<Vec<_>>(),
            ["", ""]
        );
    }

    #[test]
    fn symlink_cycles_are_skipped_and_devices_and_binary_files_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        std::fs::write(at("a.yaml"), "a").expect("written");
        std::fs::write(at("b.txt"), "b").expect("written");
        std::fs::create_dir(at("deep")).expect("a folder");
        std::os::unix::fs::symlink(folder.path(), at("deep/again")).expect("a link");
        std::os::unix::fs::symlink("/dev/zero", at("zero.yaml")).expect("a link");
        let files = read(SourceSystem::Kubernetes, &[folder.path().to_owned()]).expect("readable");
        assert_eq!(files.len(), 1);
        std::fs::write(at("c.yaml"), [0, 255]).expect("written");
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
