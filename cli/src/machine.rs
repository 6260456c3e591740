//! Finds the crontabs and systemd timers of this machine, and switches their jobs off and on.
//!
//! A crontab line is switched off by commenting it out. A timer is stopped, and gets a drop-in file
//! with a condition that is never met. Unlike `systemctl disable` and `mask`, a drop-in works for
//! every timer, survives package upgrades, and needs no record of the previous state. Each step is
//! safe to repeat.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use sched_core::Timestamp;
use sched_import::{
    Origin, TAKE_OVER_DROP_IN, drop_restored_lines, has_active_line, has_marked_line, mark_line,
    take_over_marker, unmark_line,
};
use tempfile::NamedTempFile;

use crate::args::{Import, SourceSystem};
use crate::error::CliError;
use crate::view::time::now;

/// Environment variable with a folder that replaces `/` in all paths of this module.
const ROOT_VARIABLE: &str = "SCHED_IMPORT_ROOT";

/// The files and folders in which the implementations of cron look for crontabs.
pub(crate) const CRONTAB_PATHS: [&str; 5] = [
    "etc/crontab",
    "etc/cron.d",
    "var/spool/cron",
    "var/spool/cron/crontabs",
    "var/spool/cron/tabs",
];

/// The folders with the system's units.
const UNIT_PATHS: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
    "usr/local/lib/systemd/system",
];

/// The drop-in that switches a timer off. Its condition is never met.
const DROP_IN_TEXT: &str = "# This timer is taken over by sched. `schedcli import undo` gives it \
                            back.\n\
                            [Unit]\n\
                            ConditionPathExists=!/\n";

/// The part of each minute in which a crontab can be changed safely: cron has started this minute's
/// jobs, and does not yet read its files for the next minute.
const QUIET_MS: std::ops::Range<i64> = 5000..50_000;

const MINUTE_MS: i64 = 60_000;

/// Turns a path such as `etc/crontab` into a full path below `/`, or below the folder that
/// `SCHED_IMPORT_ROOT` names.
pub(crate) fn resolve(relative: &str) -> PathBuf {
    let root = std::env::var_os(ROOT_VARIABLE).filter(|root| !root.is_empty());
    root.map_or_else(|| PathBuf::from("/"), PathBuf::from).join(relative)
}

/// Returns the paths that an import reads. With `--take-over`, these are all crontab or unit paths
/// of this machine, so that the import sees each job as cron or systemd sees it.
pub(crate) fn source_paths(args: &Import) -> Result<Vec<PathBuf>, CliError> {
    if !args.paths.is_empty() && !args.take_over {
        return Ok(args.paths.clone());
    }

    let mut machine_paths = match args.system {
        SourceSystem::Crontab => CRONTAB_PATHS.map(resolve).to_vec(),
        SourceSystem::Systemd => UNIT_PATHS.map(resolve).to_vec(),
        SourceSystem::Kubernetes => {
            let message = if args.take_over {
                "--take-over: works only for crontab and systemd"
            } else {
                "PATH: is missing; expected files, folders or -"
            };
            return Err(CliError::usage(message));
        }
    };
    machine_paths.retain(|path| path.exists());

    for path in &args.paths {
        check_path_of_machine(path, &machine_paths)?;
    }

    // Remove duplicates, because `/lib` is often a link to `/usr/lib`.
    machine_paths.dedup_by_key(|path| fs::canonicalize(path.as_path()).ok());
    Ok(machine_paths)
}

/// Checks that a path for `--take-over` exists, and lies in one of `machine_paths`.
fn check_path_of_machine(path: &Path, machine_paths: &[PathBuf]) -> Result<(), CliError> {
    let is_of_machine = std::path::absolute(path)
        .is_ok_and(|absolute| machine_paths.iter().any(|place| absolute.starts_with(place)));
    if is_of_machine && path.exists() {
        return Ok(());
    }

    let places: Vec<String> =
        machine_paths.iter().map(|place| place.display().to_string()).collect();
    Err(CliError::Usage(format!(
        "--take-over: {} is not a file that this machine runs; expected one in {}",
        path.display(),
        places.join(", ")
    )))
}

/// Whether a job is defined in one of the files or folders in `paths`. An empty list selects every
/// job.
pub(crate) fn is_selected(origin: &Origin, paths: &[PathBuf]) -> bool {
    let (Origin::CronLine { path, .. } | Origin::Timer { path, .. }) = origin;
    let is_below = |selection: &PathBuf| {
        let Ok(real_file) = fs::canonicalize(path) else { return false };
        let Ok(real_selection) = fs::canonicalize(selection) else { return false };
        real_file.starts_with(real_selection) || Path::new(path).starts_with(selection)
    };
    paths.is_empty() || paths.iter().any(is_below)
}

/// Whether a file belongs to a package. Dpkg knows a file in `/usr/lib` by only one of its two
/// paths.
pub(crate) fn is_of_package(path: &str) -> bool {
    let query_succeeds = |program: &str, flag: &str, file: &str| {
        let outcome = std::process::Command::new(program).args([flag, file]).output();
        outcome.is_ok_and(|output| output.status.success())
    };

    query_succeeds("dpkg-query", "-S", path)
        || query_succeeds("dpkg-query", "-S", path.trim_start_matches("/usr"))
        || query_succeeds("rpm", "-qf", path)
}

/// Returns the value of `--require host=`. The default is this machine's short host name, which the
/// packaged worker uses as its `host` label.
pub(crate) fn host_name(args: &Import) -> Result<String, CliError> {
    if let Some((_, host)) = args.require.iter().find(|(key, _)| key == "host") {
        return Ok(host.clone());
    }

    let name = sched_client::machine::host_name().map_err(CliError::Failed)?;
    Ok(name.split('.').next().unwrap_or_default().to_owned())
}

/// Returns a function for `map_err` that adds `path` to an I/O error.
pub(crate) fn file_error(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::Failed(format!("{}: {error}", path.display()))
}

/// Writes `content` to a hidden temporary file next to `path`. If `path` exists, the temporary file
/// gets the same owner and mode.
fn write_draft(path: &Path, content: &[u8], mut mode: u32) -> io::Result<NamedTempFile> {
    let mut draft = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    draft.write_all(content)?;

    if let Ok(old) = fs::metadata(path) {
        fchown(draft.as_file(), Some(old.uid()), Some(old.gid()))?;
        mode = old.mode() & 0o7777;
    }
    draft.as_file().set_permissions(Permissions::from_mode(mode))?;

    draft.as_file().sync_all()?;
    Ok(draft)
}

/// Replaces a file atomically, or creates it with `mode`. This also updates the folder's
/// modification time, which is how cron notices that a user's crontab has changed.
pub(crate) fn replace_file(
    path: &Path,
    content: impl AsRef<[u8]>,
    mode: u32,
) -> Result<(), CliError> {
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    persist_draft(&target, content.as_ref(), mode).map_err(file_error(path))
}

/// Writes a draft, renames it to `path`, and syncs the folder.
fn persist_draft(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let draft = write_draft(path, content, mode)?;
    draft.persist(path)?;

    let folder = path.parent().unwrap_or(path);
    File::open(folder)?.sync_all()
}

fn drop_in_folder(unit: &str) -> PathBuf {
    resolve(&format!("etc/systemd/system/{unit}.d"))
}

/// Reads a crontab. A deleted file counts as empty.
pub(crate) fn read_crontab(path: &str) -> Result<Vec<u8>, CliError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        outcome => outcome.map_err(file_error(Path::new(path))),
    }
}

fn systemctl(arguments: &[&str]) -> Result<String, CliError> {
    sched_client::machine::systemctl(arguments).map_err(CliError::Failed)
}

/// The state of a systemd timer. Its timestamps have a resolution of one second.
pub(crate) struct TimerState {
    is_loaded: bool,
    is_persistent: bool,
    pub(crate) is_active: bool,
    /// The time at which the timer last fired. If it never fired, this is the time at which it was
    /// activated. The timer has not started any later occurrence. A later occurrence may already be
    /// due, though, because the timer can add a random delay.
    pub(crate) handled_until: Option<Timestamp>,
}

impl TimerState {
    /// Asks systemd for the state of a timer.
    pub(crate) fn read(unit: &str) -> Result<Self, CliError> {
        let properties =
            "--property=LoadState,ActiveState,Persistent,LastTriggerUSec,InactiveExitTimestamp";
        let text = systemctl(&["show", properties, "--", unit])?;
        Ok(Self::parse(&text))
    }

    /// Parses the `NAME=VALUE` lines of `systemctl show`.
    fn parse(text: &str) -> Self {
        let value =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        let instant = |name: &str| -> Option<Timestamp> {
            let (_weekday, time) = value(name)?.strip_suffix(" UTC")?.split_once(' ')?;
            format!("{}Z", time.replace(' ', "T")).parse().ok()
        };

        Self {
            is_loaded: value("LoadState") == Some("loaded"),
            is_persistent: value("Persistent") == Some("yes"),
            is_active: value("ActiveState") == Some("active"),
            handled_until: instant("LastTriggerUSec").or_else(|| instant("InactiveExitTimestamp")),
        }
    }
}

/// Checks that this user may change the crontab or timer that a job comes from, and that its disk
/// has space for that.
pub(crate) fn check_rights(origin: &Origin) -> Result<(), CliError> {
    let (path, content) = match origin {
        Origin::CronLine { path, .. } => (PathBuf::from(path), read_crontab(path)?),
        Origin::Timer { unit, .. } => {
            let path = resolve("etc/systemd/system").join(format!("{unit}.new"));
            (path, DROP_IN_TEXT.as_bytes().to_vec())
        }
    };

    check_writable(&path, &content).map_err(|error| {
        let advice =
            if error.kind() == io::ErrorKind::PermissionDenied { "; run this as root" } else { "" };
        CliError::Failed(format!("{}: {error}{advice}", path.display()))
    })
}

/// Checks that `content` could be written to `path`, with a draft that is deleted at once.
fn check_writable(path: &Path, content: &[u8]) -> io::Result<()> {
    if path.exists() {
        File::options().append(true).open(path)?;
    }

    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    write_draft(&target, content, 0o600)?;
    Ok(())
}

/// Waits for the part of the minute in which a crontab can be changed safely. Returns at once if
/// `origin` is a systemd timer.
pub(crate) async fn wait_for_quiet_time(origin: &Origin) {
    if !matches!(origin, Origin::CronLine { .. }) {
        return;
    }

    while !QUIET_MS.contains(&now().as_millis().rem_euclid(MINUTE_MS)) {
        let left_ms = (QUIET_MS.start - now().as_millis()).rem_euclid(MINUTE_MS);
        // Sleep at most a second at a time, because the clock may be set meanwhile.
        let sleep_ms = left_ms.unsigned_abs().min(1000);
        tokio::time::sleep(Duration::from_millis(sleep_ms)).await;
    }
}

/// Whether the crontab line or timer from which a task was imported still exists, even if it is
/// switched off.
pub(crate) fn exists(origin: &Origin, task: &str) -> Result<bool, CliError> {
    Ok(match origin {
        Origin::CronLine { path, command, .. } => {
            is_switched_off(origin, task)? || has_active_line(&read_crontab(path)?, command)
        }
        Origin::Timer { unit, .. } => TimerState::read(unit)?.is_loaded,
    })
}

/// Whether `import --take-over` has switched off the crontab line or timer that a task came from.
pub(crate) fn is_switched_off(origin: &Origin, task: &str) -> Result<bool, CliError> {
    Ok(match origin {
        Origin::CronLine { path, .. } => {
            has_marked_line(&read_crontab(path)?, &take_over_marker(task))
        }
        Origin::Timer { unit, .. } => drop_in_folder(unit).join(TAKE_OVER_DROP_IN).exists(),
    })
}

/// Switches off the crontab line or timer that a task came from. A job that is running continues.
pub(crate) fn switch_off(origin: &Origin, task: &str) -> Result<(), CliError> {
    match origin {
        Origin::CronLine { path, number, command, .. } => {
            let crontab = read_crontab(path)?;
            match mark_line(&crontab, *number, command, &take_over_marker(task)) {
                Some(marked) => replace_file(Path::new(path), marked, 0o600),
                None if is_switched_off(origin, task)? => Ok(()),
                None => Err(CliError::Failed(format!("{path}:{number}: has changed meanwhile"))),
            }
        }
        Origin::Timer { unit, .. } => {
            write_drop_in(unit, DROP_IN_TEXT)?;
            // Ignore dependencies, because otherwise stopping the timer would also stop a service
            // that requires the timer.
            systemctl(&["stop", "--job-mode=ignore-dependencies", "--", unit])?;
            Ok(())
        }
    }
}

/// Deletes the marked lines of a task that are also in the crontab as active lines.
pub(crate) fn drop_restored(origin: &Origin, task: &str) -> Result<(), CliError> {
    let Origin::CronLine { path, .. } = origin else { return Ok(()) };

    let crontab = read_crontab(path)?;
    let kept_lines = drop_restored_lines(&crontab, &take_over_marker(task));
    if kept_lines != crontab {
        replace_file(Path::new(path), kept_lines, 0o600)?;
    }
    Ok(())
}

/// Switches on the crontab line or timer that a task came from. A timer continues with the first
/// occurrence after `handled_until`, even if that occurrence is in the past.
pub(crate) fn switch_on(
    origin: &Origin,
    task: &str,
    handled_until: Timestamp,
) -> Result<(), CliError> {
    match origin {
        Origin::CronLine { path, .. } => {
            if !is_switched_off(origin, task)? {
                return Ok(());
            }

            let restored = unmark_line(&read_crontab(path)?, &take_over_marker(task));
            replace_file(Path::new(path), &restored, 0o600)
        }
        Origin::Timer { unit, .. } => resume_timer(unit, handled_until),
    }
}

/// Starts a systemd timer so that it continues with the first occurrence after `handled_until`.
/// This function writes that time to the timer's stamp file, and sets `Persistent=true` while the
/// timer starts.
///
/// Without these steps, systemd 252 would compute the next occurrence from a time before the timer
/// was switched off, and would start the service at once. It does so even for timers that do not
/// set `Persistent`.
fn resume_timer(unit: &str, handled_until: Timestamp) -> Result<(), CliError> {
    let stamp = resolve(&format!("var/lib/systemd/timers/stamp-{unit}"));
    if !TimerState::read(unit)?.is_active {
        write_stamp(&stamp, handled_until).map_err(file_error(&stamp))?;
        write_drop_in(unit, "[Timer]\nPersistent=true\n")?;
        systemctl(&["start", "--", unit])?;
    }

    let drop_in = drop_in_folder(unit).join(TAKE_OVER_DROP_IN);
    if drop_in.exists() {
        fs::remove_file(&drop_in).map_err(file_error(&drop_in))?;
    }
    // Ignore the error, because the folder must stay if it contains other drop-ins.
    let _ = fs::remove_dir(drop_in_folder(unit));
    systemctl(&["daemon-reload"])?;

    // A timer that is not persistent needed the stamp file only for this start.
    if !TimerState::read(unit)?.is_persistent && stamp.exists() {
        fs::remove_file(&stamp).map_err(file_error(&stamp))?;
    }
    Ok(())
}

/// Creates a timer's stamp file, with `handled_until` as its modification time.
fn write_stamp(stamp: &Path, handled_until: Timestamp) -> io::Result<()> {
    // Cap the stamp file's time at the current time, because systemd ignores a stamp file that is
    // dated in the future.
    let unix_ms = handled_until.min(now()).as_millis().unsigned_abs();
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms);

    fs::create_dir_all(stamp.parent().unwrap_or(stamp))?;
    File::create(stamp)?.set_modified(time)
}

/// Writes the take-over's drop-in for a unit, and makes systemd load it.
fn write_drop_in(unit: &str, text: &str) -> Result<(), CliError> {
    let folder = drop_in_folder(unit);
    fs::create_dir_all(&folder).map_err(file_error(&folder))?;
    replace_file(&folder.join(TAKE_OVER_DROP_IN), text, 0o644)?;

    systemctl(&["daemon-reload"])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_counts_from_its_last_start_or_else_from_its_activation() {
        for (last, expected) in [
            ("Sun 2026-12-20 06:00:07 UTC", "2026-12-20T06:00:07Z"),
            ("n/a", "2026-12-18T10:00:00Z"),
            ("", "2026-12-18T10:00:00Z"),
        ] {
            let text = format!(
                "LastTriggerUSec={last}\nInactiveExitTimestamp=Fri 2026-12-18 10:00:00 UTC\n"
            );
            assert_eq!(TimerState::parse(&text).handled_until, expected.parse().ok(), "{last}");
        }
    }

    #[test]
    fn replaced_file_keeps_its_mode_and_the_link_to_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("file");
        let link = folder.path().join("link");
        replace_file(&file, "old", 0o640).expect("created");
        std::os::unix::fs::symlink(&file, &link).expect("a link");
        replace_file(&link, "new", 0o600).expect("replaced");
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(&file).expect("readable"), "new");
        assert_eq!(fs::metadata(&file).expect("a file").mode() & 0o777, 0o640);
    }
}
