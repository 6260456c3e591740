//! Files of other schedulers: found below the given paths, within limits.

use crate::args::SourceSystem;
use crate::error::CliError;
use sched_core::text::decode_text_with_bom;
use sched_import::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Largest size of all files together, in bytes.
const TOTAL_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Maximum number of files in an import.
const FILES_MAX: usize = 10_000;
/// Maximum depth of folders.
const DEPTH_MAX: usize = 8;

/// Reads files, all files of that system below folders, and standard input.
pub(crate) fn read(system: SourceSystem, paths: &[PathBuf]) -> Result<Vec<File>, CliError> {
    let mut found = Vec::new();
    for path in paths {
        if path.as_os_str() == "-" || !path.is_dir() {
            found.push(path.clone());
        } else {
            let depth = if system == SourceSystem::Crontab { 1 } else { DEPTH_MAX };
            walk(system, path, depth, &mut found)?;
        }
    }
    let mut left = TOTAL_FILE_BYTES_MAX;
    found.iter().map(|path| read_file(system, path, &mut left)).collect()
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
    let folder_ending = path.parent().and_then(Path::extension);
    let endings: &[&str] = match system {
        SourceSystem::Crontab => return !is_hidden,
        // Links in such a folder name other units that start with a unit.
        SourceSystem::Systemd
            if ["wants", "requires", "upholds"]
                .iter()
                .any(|of| folder_ending == Some(of.as_ref())) =>
        {
            return !is_hidden;
        }
        SourceSystem::Systemd => &["timer", "service", "conf"],
        SourceSystem::Kubernetes => &["yaml", "yml", "json"],
        SourceSystem::Dkron => &["json"],
        SourceSystem::Quartz => &["xml"],
    };
    !is_hidden && endings.contains(&ending)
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
        // A pipe or a device may never end.
        if !std::fs::metadata(path).map_err(failed)?.is_file() {
            return Err(path_error(path, "is neither a file nor a folder"));
        }
        Box::new(std::fs::File::open(path).map_err(failed)?)
    };
    let mut bytes = Vec::new();
    source.take(*left + 1).read_to_end(&mut bytes).map_err(failed)?;
    *left = left.checked_sub(bytes.len() as u64).ok_or_else(|| {
        path_error(
            path,
            &format!("with it, the files have more than {TOTAL_FILE_BYTES_MAX} bytes"),
        )
    })?;
    // A comment may have any encoding. The importers refuse jobs that would run with replaced bytes.
    let text = String::from_utf8_lossy(&decode_text_with_bom(&bytes)).into_owned();
    let text = Some(text).filter(|text| !text.contains('\0'));
    // `crontab -l` prints the crontab of the calling user.
    let owner = ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    let real = real_path(path).filter(|_| !is_stdin && system == SourceSystem::Crontab);
    // The rules for `cron.d` also hold for a path that does not name this folder.
    let is_in_cron_d = |path: &Path| path.parent().is_some_and(|folder| folder.ends_with("cron.d"));
    let shown = real.as_deref().filter(|real| is_in_cron_d(real) && !is_in_cron_d(path));
    Ok(File {
        path: shown.unwrap_or(path).display().to_string(),
        refusal: real.as_deref().and_then(read_cron_refusal),
        has_bom: matches!(bytes[..], [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]),
        text: text.ok_or_else(|| path_error(path, "is not UTF-8 text"))?,
        owner: owner.filter(|_| is_stdin && system == SourceSystem::Crontab),
        has_users: None,
    })
}

/// Resolves the folder of a file. The file keeps its name, also if it is a link.
fn real_path(path: &Path) -> Option<PathBuf> {
    let folder = std::path::absolute(path).ok()?.parent()?.canonicalize().ok()?;
    Some(folder.join(path.file_name()?))
}

fn read_cron_refusal(path: &Path) -> Option<&'static str> {
    let (link, file) = (path.symlink_metadata().ok()?, path.metadata().ok()?);
    cron_refusal(path, link.uid() == 0 && file.uid() == 0, file.mode())
}

/// Returns why Debian's cron refuses a crontab of this machine. The owner of a user's crontab is not checked.
fn cron_refusal(path: &Path, is_of_root: bool, mode: u32) -> Option<&'static str> {
    let is_in = |folder: &str| path.parent() == Some(Path::new(folder));
    let is_of_system = path == Path::new("/etc/crontab") || is_in("/etc/cron.d");
    if is_of_system && !is_of_root {
        Some("is in a file that the cron there ignores: root does not own it")
    } else if is_of_system && mode & 0o022 != 0 {
        Some("is in a file that the cron there ignores: its group or others may write it")
    } else if is_in("/var/spool/cron/crontabs") && mode & 0o7777 != 0o600 {
        Some("is in a file that the cron there ignores: its mode is not 0600")
    } else {
        None
    }
}

fn path_error(path: &Path, what: &str) -> CliError {
    CliError::Usage(format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn owner_and_mode_count_only_for_crontabs_of_this_machine() {
        for (path, is_of_root, mode, is_refused) in [
            ("/etc/crontab", true, 0o100_644, false),
            ("/etc/crontab", false, 0o644, true),
            ("/etc/cron.d/a", true, 0o664, true),
            ("/copy/etc/cron.d/a", false, 0o666, false),
            ("/var/spool/cron/crontabs/ann", false, 0o100_600, false),
            ("/var/spool/cron/crontabs/ann", false, 0o644, true),
        ] {
            let found = cron_refusal(Path::new(path), is_of_root, mode);
            assert_eq!(found.is_some(), is_refused, "{path} {mode:o}");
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
