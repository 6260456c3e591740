//! The attempt files of a machine's lines: one [`AttemptFile`] for each start.
//!
//! A file appears before its job starts, and is locked until all about the job is written. The
//! worker deletes it once the cluster has recorded the end. If no worker does, the stand-in
//! keeps the folder within its limits.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::time::Duration;

pub use sched_supervisor::{AttemptFile, ProcessEnd};
use serde::{Deserialize, Serialize};

use crate::paths::create_private_folder;
use crate::{Line, LineId, Paths};

/// Limits of the folder. Forty lines fill it in about a month, if each is due every hour.
const FILES_MAX: u64 = 30_000;
const BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Number of names that are tried for a start whose name is taken.
const NAME_TRIES_MAX: usize = 1000;

/// A flag in [`AttemptFile::findings`]: the job has written to its standard output or error.
pub const PRINTED: u64 = 1;

/// A flag in [`AttemptFile::findings`]: the job's `flock` has given up, because the lock was taken.
pub const LOCK_WAS_TAKEN: u64 = 2;

/// A flag in [`AttemptFile::findings`]: the job was not started, because an earlier start still
/// ran.
pub const SKIPPED_OVERLAP: u64 = 4;

/// A flag in [`AttemptFile::findings`]: the job was not started, because of a local pause.
pub const SKIPPED_PAUSED: u64 = 8;

/// A flag in [`AttemptFile::findings`]: the lock was taken, and no earlier start of the line ran.
pub const LOCK_WAS_FOREIGN: u64 = 16;

/// A flag in [`AttemptFile::findings`]: a test of a file in the line has kept it from its work.
pub const WORK_WAS_SKIPPED: u64 = 32;

/// Why a line has started.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Occasion {
    /// It was due at this time, in milliseconds since 1970 UTC.
    Due(i64),
    /// The worker has asked for it. The text identifies the request.
    Requested(String),
}

impl Occasion {
    /// Returns the occasion of a request, or `None` unless its id consists of digits and dots.
    pub fn requested(id: &str) -> Option<Self> {
        let is_valid = id.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        is_valid.then(|| Self::Requested(id.to_owned()))
    }
}

/// The name of an attempt file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptName {
    /// Why the line has started. It comes first, so that names sort by time.
    pub occasion: Occasion,
    /// The line.
    pub line: LineId,
}

impl fmt::Display for AttemptName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.occasion {
            Occasion::Due(at_ms) => write!(f, "{}-due-{at_ms}", self.line),
            Occasion::Requested(id) => write!(f, "{}-request-{id}", self.line),
        }
    }
}

impl AttemptName {
    fn parse(name: &str) -> Option<Self> {
        let (line, rest) = name.split_once('-')?;
        let occasion = match rest.split_once('-')? {
            ("due", at_ms) => Occasion::Due(at_ms.parse().ok()?),
            ("request", id) => Occasion::requested(id)?,
            _ => return None,
        };
        Some(Self { occasion, line: line.parse().ok()? })
    }

    /// Returns the path of the file.
    pub fn path(&self, paths: &Paths) -> PathBuf {
        paths.attempts_folder().join(self.to_string())
    }

    /// Opens the file, to read it and to leave an order in it.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn open(&self, paths: &Paths) -> io::Result<AttemptFile> {
        Ok(File::options().read(true).write(true).open(self.path(paths))?.into())
    }
}

/// What an attempt file says about its start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StartRecord {
    /// The kernel's id of the boot in which the line has started.
    pub boot_id: String,
    /// Time of the start, in milliseconds since 1970 UTC.
    pub started_at_ms: i64,
    /// The same moment, as time since boot.
    pub since_boot: Duration,
    /// The command as it was then.
    pub command: String,
    /// Path of the shell that runs it. It is empty for the service of a timer.
    #[serde(default)]
    pub shell: String,
    /// Whether cron's rule is to mail the job's output. An empty `MAILTO` turns that off.
    pub wants_mail: bool,
    /// For the service of a timer: its result as systemd names it, such as `success` or `timeout`.
    #[serde(default)]
    pub service_result: Option<String>,
}

impl StartRecord {
    /// Reads the record of a file. Returns `None` if it is damaged.
    pub fn read(file: &AttemptFile) -> Option<Self> {
        serde_json::from_slice(&file.record().ok()??).ok()
    }
}

/// Returns the kernel's id of the current boot.
pub fn boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

/// Returns the names of all attempt files. Due starts come first, the oldest first.
///
/// # Errors
/// Fails if the folder exists, but cannot be read.
pub fn list(paths: &Paths) -> io::Result<Vec<AttemptName>> {
    let entries = match fs::read_dir(paths.attempts_folder()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().to_str().and_then(AttemptName::parse));
    }
    names.sort();
    Ok(names)
}

/// Creates the locked file of a start. It appears under its name only when it has its record.
///
/// A line can be due twice for one time, if the clock has jumped. The second start then counts as
/// due a millisecond later.
pub(crate) fn create(paths: &Paths, name: &AttemptName, record: &[u8]) -> io::Result<AttemptFile> {
    create_private_folder(&paths.attempts_folder())?;

    let new_path = paths.attempts_folder().join(format!("new-{}-{name}", std::process::id()));
    let _ = fs::remove_file(&new_path);
    let file =
        File::options().read(true).write(true).create_new(true).mode(0o600).open(&new_path)?;
    file.try_lock()?;

    let file = AttemptFile::from(file);
    let outcome = file
        .initialize_with_record(record)
        .and_then(|()| link_under_free_name(paths, &new_path, name.clone()));
    let _ = fs::remove_file(new_path);
    outcome?;
    Ok(file)
}

/// Stores a start that has already ended, such as that of a timer's service. `status` is its `wait`
/// status. Does nothing if a file has this name.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn store_ended(
    paths: &Paths,
    name: &AttemptName,
    record: &StartRecord,
    (status, duration): (i32, Duration),
    output: &[u8],
) -> io::Result<()> {
    if name.path(paths).exists() {
        return Ok(());
    }

    let file = create(paths, name, &serde_json::to_vec(record)?)?;
    file.append_output(output);
    file.set_process_end(ProcessEnd::Exited(status), record.since_boot + duration)?;
    file.sync()
}

fn link_under_free_name(paths: &Paths, file: &PathBuf, mut name: AttemptName) -> io::Result<()> {
    for _ in 0..NAME_TRIES_MAX {
        match (fs::hard_link(file, name.path(paths)), &mut name.occasion) {
            (Err(error), Occasion::Due(at_ms)) if error.kind() == ErrorKind::AlreadyExists => {
                *at_ms += 1;
            }
            (outcome, _) => return outcome,
        }
    }
    Err(ErrorKind::AlreadyExists.into())
}

/// Whether an earlier start of a line still runs.
pub(crate) fn is_running(paths: &Paths, line: LineId) -> bool {
    let names = list(paths).unwrap_or_default();
    names.iter().any(|name| name.line == line && is_file_of_running_job(paths, name))
}

fn is_file_of_running_job(paths: &Paths, name: &AttemptName) -> bool {
    let Ok(file) = name.open(paths) else { return false };

    // The worker takes the lock for a moment when it looks at a file, so the lock alone is no
    // proof.
    file.process_id().is_some() && file.process_end().is_none() && file.is_supervised()
}

/// Deletes files of ended jobs, until the folder is within its limits. Returns how many were
/// deleted.
///
/// The users with the most give way first. Among one user's files, the oldest give way to the limit
/// of their number. The largest give way to the limit of their size, so that one job's output does
/// not erase the history of the others.
pub(crate) fn prune(paths: &Paths, lines: &[Line]) -> io::Result<usize> {
    prune_to(paths, lines, FILES_MAX, BYTES_MAX)
}

/// An attempt file, as it counts towards the limits.
struct StoredFile<'a> {
    name: AttemptName,
    /// The user of its line. Timers and deleted lines have none, and count as one user.
    user: Option<&'a str>,
    bytes: u64,
}

fn prune_to(paths: &Paths, lines: &[Line], files_max: u64, bytes_max: u64) -> io::Result<usize> {
    const BLOCK_BYTES: u64 = 512;

    let users: BTreeMap<_, _> = lines.iter().map(|line| (line.id, line.user.as_str())).collect();
    let mut files = Vec::new();
    for name in list(paths)?.into_iter().rev() {
        if let Ok(metadata) = name.path(paths).metadata() {
            let user = users.get(&name.line).copied();
            files.push(StoredFile { name, user, bytes: metadata.blocks() * BLOCK_BYTES });
        }
    }
    let mut surplus = take_surplus(&mut files, files_max, |_| 1);

    // The sort is stable, so among a user's files of one size the newest stay.
    files.sort_by_key(|file| file.bytes);
    surplus.extend(take_surplus(&mut files, bytes_max, |file| file.bytes));

    let mut deleted = 0;
    for file in surplus {
        if !is_file_of_running_job(paths, &file.name) {
            fs::remove_file(file.name.path(paths))?;
            deleted += 1;
        }
    }
    Ok(deleted)
}

/// Takes the last files of the users whose files cost most, until the rest costs at most `limit`.
fn take_surplus<'a>(
    files: &mut Vec<StoredFile<'a>>,
    limit: u64,
    cost: fn(&StoredFile<'_>) -> u64,
) -> Vec<StoredFile<'a>> {
    // The rank of a file is the cost of its user's files up to that one.
    let mut costs_of_users = BTreeMap::new();
    let mut ranked = Vec::new();
    for file in files.drain(..) {
        let rank = costs_of_users.entry(file.user).or_insert(0);
        *rank += cost(&file);
        ranked.push((*rank, file));
    }
    ranked.sort_by_key(|(rank, _)| *rank);

    let mut total = 0;
    let mut surplus = Vec::new();
    for (_, file) in ranked {
        total += cost(&file);
        if total <= limit {
            files.push(file);
        } else {
            surplus.push(file);
        }
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(at_ms: i64) -> AttemptName {
        AttemptName { occasion: Occasion::Due(at_ms), line: LineId(7) }
    }

    #[test]
    fn second_start_for_one_time_gets_a_file_of_its_own() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let request = AttemptName { occasion: Occasion::requested("5.0").unwrap(), ..due(0) };

        for name in [&request, &due(60_000), &due(60_000)] {
            create(&paths, name, b"record").unwrap();
        }
        assert!(create(&paths, &request, b"again").is_err(), "a request starts once");

        assert_eq!(list(&paths).unwrap(), [due(60_000), due(60_001), request]);
        assert_eq!(fs::read_dir(paths.attempts_folder()).unwrap().count(), 3);
    }

    #[test]
    fn oldest_files_give_way_to_a_count_and_largest_files_to_a_size() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        for at_ms in [9, 10, 100, 1000] {
            create(&paths, &due(at_ms), b"record").unwrap();
        }

        assert_eq!(prune_to(&paths, &[], 3, u64::MAX).unwrap(), 1);
        assert_eq!(list(&paths).unwrap(), [due(10), due(100), due(1000)]);

        due(100).open(&paths).unwrap().append_output(&[b'x'; 200_000]);
        assert_eq!(prune_to(&paths, &[], 3, 100_000).unwrap(), 1);
        assert_eq!(list(&paths).unwrap(), [due(10), due(1000)]);
    }

    #[test]
    fn files_of_one_user_push_out_none_of_a_user_with_fewer() {
        let line = |id, user: &str| Line { id: LineId(id), user: user.into(), ..Line::default() };
        let lines = [line(1, "root"), line(2, "ann"), line(3, "ann")];
        let start = |at_ms, id| AttemptName { line: LineId(id), ..due(at_ms) };

        for (files_max, bytes_max) in [(3, u64::MAX), (u64::MAX, 360_000)] {
            let root = tempfile::tempdir().unwrap();
            let paths = Paths::below(root.path());
            let store = |name: &AttemptName, output_bytes| {
                create(&paths, name, b"record").unwrap().append_output(&vec![b'x'; output_bytes]);
            };

            // The file of root is both the oldest and the largest.
            store(&start(1, 1), 120_000);
            for (at_ms, id) in [(2, 2), (3, 3), (4, 2), (5, 3)] {
                store(&start(at_ms, id), 100_000);
            }

            prune_to(&paths, &lines, files_max, bytes_max).unwrap();
            assert_eq!(list(&paths).unwrap(), [start(1, 1), start(4, 2), start(5, 3)]);
        }
    }
}
