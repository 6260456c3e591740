//! Finds the crontabs of a machine, and decides which of them cron would obey.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::User;
use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;
use sched_crontab::{CrontabKind, Job, read_crontab};

use crate::{Fault, Paths};

const SYSTEM_CRONTAB: &str = "/etc/crontab";
const SYSTEM_FOLDER: &str = "/etc/cron.d";
const USERS_FOLDER: &str = "/var/spool/cron/crontabs";

/// Maximum size of a crontab. Cron's 10,000 lines of 1,000 bytes fit.
const CRONTAB_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Endings of names with which a person or a tool has switched a file off on purpose.
const DISABLED_ENDINGS: [&str; 9] =
    ["~", ".disabled", ".off", ".bak", ".old", ".orig", ".save", ".sample", ".example"];

/// The crontabs that were read last.
#[derive(Default)]
pub(crate) struct Crontabs {
    /// Those that cron obeys, by path.
    accepted: BTreeMap<String, Crontab>,
    /// The reasons why cron ignores the others.
    pub(crate) faults: Vec<Fault>,
}

struct Crontab {
    text: Vec<u8>,
    /// User id of the file's owner.
    owner: u32,
    jobs: Vec<Job>,
}

/// Why cron ignores a file.
struct Refusal {
    line: Option<usize>,
    reason: String,
}

impl<T: Into<String>> From<T> for Refusal {
    fn from(reason: T) -> Self {
        Self { line: None, reason: reason.into() }
    }
}

impl Crontabs {
    /// Returns all jobs with the paths of their files.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = (&str, &Job)> {
        self.accepted
            .iter()
            .flat_map(|(file, crontab)| crontab.jobs.iter().map(move |job| (file.as_str(), job)))
    }

    /// Reads all crontabs again.
    pub(crate) fn reload(&mut self, paths: &Paths) {
        let mut previous = std::mem::take(self).accepted;

        self.load(paths, SYSTEM_CRONTAB.to_owned(), CrontabKind::System, &mut previous);

        for name in self.list(paths, SYSTEM_FOLDER) {
            let file = format!("{SYSTEM_FOLDER}/{name}");
            if is_valid_name(&name) {
                self.load(paths, file, CrontabKind::System, &mut previous);
            } else if !is_disabled_name(&name) && has_jobs(&paths.resolve(&file)) {
                let reason = "its name has other characters than letters, digits, - and _";
                self.refuse(file, reason.into());
            }
        }

        // The program `crontab` writes a new crontab as `tmp.XXXXXX`, and then renames it.
        for name in self.list(paths, USERS_FOLDER) {
            let is_temporary = name.starts_with("tmp.") && find_user(&name).is_err();
            if !is_temporary {
                let file = format!("{USERS_FOLDER}/{name}");
                self.load(paths, file, CrontabKind::User(&name), &mut previous);
            }
        }
    }

    /// Returns the sorted names in a folder, without the hidden ones.
    fn list(&mut self, paths: &Paths, folder: &str) -> Vec<String> {
        let entries = match fs::read_dir(paths.resolve(folder)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
            Err(error) => {
                self.refuse(folder.to_owned(), unreadable(error));
                return Vec::new();
            }
        };

        let mut names: Vec<String> =
            entries.flatten().map(|entry| entry.file_name().to_string_lossy().into()).collect();
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        names
    }

    fn load(
        &mut self,
        paths: &Paths,
        file: String,
        kind: CrontabKind<'_>,
        previous: &mut BTreeMap<String, Crontab>,
    ) {
        match load_crontab(&paths.resolve(&file), kind, previous.remove(&file)) {
            Ok(Some(crontab)) => {
                self.accepted.insert(file, crontab);
            }
            Ok(None) => {}
            Err(refusal) => self.refuse(file, refusal),
        }
    }

    fn refuse(&mut self, file: String, Refusal { line, reason }: Refusal) {
        self.faults.push(Fault { file, line, reason });
    }
}

/// Reads and checks a crontab. Returns `None` if there is no such file.
fn load_crontab(
    path: &Path,
    kind: CrontabKind<'_>,
    previous: Option<Crontab>,
) -> Result<Option<Crontab>, Refusal> {
    let entry = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entry => entry.map_err(unreadable)?,
    };
    if entry.is_dir() {
        return Ok(None);
    }
    if entry.is_symlink() {
        check_link(&entry, kind)?;
    }

    // All checks concern the opened file, so that nobody can exchange it between check and read.
    let file = open(path, kind).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    check_file(&metadata, kind)?;
    let text = read_text(file)?;

    // Cron looks up users only when a file has changed. So neither a deleted user nor an outage of
    // a directory service stops the lines of other users.
    let owner = metadata.uid();
    if let Some(previous) = previous
        && previous.text == text
        && previous.owner == owner
    {
        return Ok(Some(previous));
    }

    if let CrontabKind::User(name) = kind
        && find_user(name)?.uid.as_raw() != owner
        && !is_trusted(owner)
    {
        return Err(format!("it belongs neither to {name} nor to root").into());
    }

    let jobs = read_crontab(&text, kind)
        .map_err(|error| Refusal { line: Some(error.line), reason: error.error.to_string() })?;
    if kind == CrontabKind::System {
        check_users(&jobs)?;
    }
    Ok(Some(Crontab { text, owner, jobs }))
}

fn open(path: &Path, kind: CrontabKind<'_>) -> io::Result<File> {
    // Without `NONBLOCK`, a named pipe would stop all jobs.
    let mut flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    if kind != CrontabKind::System {
        flags |= OFlags::NOFOLLOW;
    }
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

fn read_text(file: File) -> Result<Vec<u8>, Refusal> {
    let mut text = Vec::new();
    file.take(CRONTAB_BYTES_MAX + 1).read_to_end(&mut text).map_err(unreadable)?;

    if text.len() as u64 > CRONTAB_BYTES_MAX {
        return Err("it has more than 16 MiB".into());
    }
    Ok(text)
}

fn check_link(link: &Metadata, kind: CrontabKind<'_>) -> Result<(), Refusal> {
    match kind {
        CrontabKind::User(_) => Err("it is a symbolic link".into()),
        CrontabKind::System if is_trusted(link.uid()) => Ok(()),
        CrontabKind::System => Err("it is a symbolic link that does not belong to root".into()),
    }
}

fn check_file(file: &Metadata, kind: CrontabKind<'_>) -> Result<(), Refusal> {
    let mode = file.mode() & 0o7777;
    let is_system = kind == CrontabKind::System;

    let reason = if !file.is_file() {
        "it is not a regular file"
    } else if is_system && !is_trusted(file.uid()) {
        "it does not belong to root"
    } else if is_system && mode & 0o022 != 0 {
        "its group or others may write to it; expected a mode such as 644"
    } else if !is_system && mode != 0o600 {
        "its mode is not 600"
    } else if file.nlink() != 1 {
        "it has a second name (a hard link)"
    } else {
        return Ok(());
    };
    Err(reason.into())
}

/// Fails at the first line whose user does not exist.
fn check_users(jobs: &[Job]) -> Result<(), Refusal> {
    for job in jobs {
        // The reason does not quote the word, because it is a part of the command if the line lacks
        // its user.
        if find_user(&job.user).is_err() {
            let reason = "the word after the schedule is not the name of a user".to_owned();
            return Err(Refusal { line: Some(job.number), reason });
        }
    }
    Ok(())
}

fn find_user(name: &str) -> Result<User, Refusal> {
    let user = User::from_name(name).ok().flatten();
    user.ok_or_else(|| "no user has its name".into())
}

/// Whether a user id is root's. In a rehearsal without root, the stand-in's own user takes root's
/// place.
fn is_trusted(uid: u32) -> bool {
    uid == geteuid().as_raw()
}

fn unreadable(error: io::Error) -> Refusal {
    format!("it cannot be read: {error}").into()
}

fn is_valid_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_disabled_name(name: &str) -> bool {
    let is_from_package = name.contains(".dpkg-") || name.contains(".ucf-");
    is_from_package || DISABLED_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Whether a file is a system crontab with a job, so that somebody may expect it to run.
fn has_jobs(path: &Path) -> bool {
    let kind = CrontabKind::System;
    if !path.is_file() {
        return false;
    }
    let Ok(file) = open(path, kind) else { return false };

    let text = read_text(file).unwrap_or_default();
    read_crontab(&text, kind).is_ok_and(|jobs| !jobs.is_empty())
}
