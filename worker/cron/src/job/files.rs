//! The files that a job's command names: its logs, its lock, and the files that it tests.
//!
//! Most lines send their output to a log file, so that is where the cause of a failure stands. The
//! user chooses these paths, so every access has only the user's rights.

use std::fs::{File, Metadata};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

use jiff::{Timestamp, ZonedDateTime};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use sched_crontab::Variables;
use sched_crontab::shell::{self, Guard, PathInCommand};

use super::account::Account;
use super::links::open_regular_file;
use crate::Paths;
use crate::clock::{Zone, now_ms};

/// Maximum number of log files of one job.
const LOGS_MAX: usize = 4;

/// Maximum number of bytes that are taken from a log file. They are the last ones.
const LOG_BYTES_MAX: u64 = 1024 * 1024;

/// Number of times that the list of locks is read before a lock counts as free.
const LOCK_LIST_READS: usize = 3;

/// Longest time in which a job starts, and its `flock -n` gives up.
const GIVING_UP_TIME_MAX: Duration = Duration::from_secs(1);

/// The times of files come from a coarse clock, and may be this much too early.
const FILE_TIME_ERROR_MAX: Duration = Duration::from_millis(10);

/// What is known about a job's files before it starts.
pub(super) struct JobFiles {
    logs: Vec<Log>,
    lock: Option<Lock>,
    /// Whether a test in the line keeps it from its work.
    pub(super) is_work_skipped: bool,
}

struct Log {
    path: PathBuf,
    appends: bool,
    /// The file before the start, if there was one.
    before: Option<Metadata>,
    /// A file that the job has created was born after this time.
    born_after: SystemTime,
}

struct Lock {
    path: PathBuf,
    conflict_code: i32,
    /// The start of the job, if the lock was taken then.
    taken_at: Option<Instant>,
}

impl JobFiles {
    pub(super) fn before_start(command: &str, variables: &Variables, account: &Account) -> Self {
        let born_after = SystemTime::now() - FILE_TIME_ERROR_MAX;
        let mut logs = Vec::new();
        for log in shell::find_log_files(command).into_iter().take(LOGS_MAX) {
            if let Some(path) = resolve(&log.file, variables) {
                let before = account.with_own_rights(|| path.metadata().ok()).flatten();
                logs.push(Log { path, appends: log.appends, before, born_after });
            }
        }

        let lock = shell::find_lock(command).and_then(|lock| {
            let path = resolve(&lock.file, variables)?;
            let taken_at = is_locked(&path, account).then(Instant::now);
            Some(Lock { path, conflict_code: lock.conflict_code, taken_at })
        });

        let skips_work =
            |guard: &Guard| account.with_own_rights(|| test_file(guard)) == Some(guard.skips_if);
        let is_work_skipped = shell::find_guards(command).iter().any(skips_work);
        Self { logs, lock, is_work_skipped }
    }

    /// Returns what each log file has gained since the start. If jobs share a log file and overlap,
    /// that includes lines of the others.
    pub(super) fn read_logs(&self, account: &Account) -> Vec<Vec<u8>> {
        let read_log =
            |log: &Log| account.with_own_rights(|| log.read_new_part(account.uid())).flatten();
        self.logs.iter().filter_map(read_log).collect()
    }

    /// Whether a job has just ended because its `flock` found the lock taken. The job itself can
    /// end with the same code, but then its lock is free.
    pub(super) fn has_met_taken_lock(&self, status: ExitStatus, account: &Account) -> bool {
        let Some(lock) = &self.lock else { return false };
        if status.code() != Some(lock.conflict_code) {
            return false;
        }

        // The holder may have ended just after `flock` has given up.
        let has_given_up_at_once =
            lock.taken_at.is_some_and(|at| at.elapsed() < GIVING_UP_TIME_MAX);
        has_given_up_at_once || is_locked(&lock.path, account)
    }
}

impl Log {
    fn read_new_part(&self, user: u32) -> Option<Vec<u8>> {
        let file = open_regular_file(&self.path, user)?;
        let after = file.metadata().ok()?;

        let is_same_file =
            |before: &&Metadata| (before.dev(), before.ino()) == (after.dev(), after.ino());
        let before = self.before.as_ref().filter(is_same_file);

        // The owner of the folder may have put an older file in the log's place. Some file systems
        // store no time of birth.
        let is_old = after.created().is_ok_and(|born| born < self.born_after);
        if before.is_none() && (is_old || after.nlink() != 1) {
            return None;
        }

        let first_new_byte = match before {
            // The log was truncated.
            Some(before) if before.len() > after.len() => 0,
            Some(before) if self.appends => before.len(),
            // The job has not got as far as replacing the content.
            Some(before) if before.modified().ok() == after.modified().ok() => return None,
            _ => 0,
        };

        let offset = first_new_byte.max(after.len().saturating_sub(LOG_BYTES_MAX));
        let mut bytes = vec![0; (after.len() - offset) as usize];
        file.read_exact_at(&mut bytes, offset).ok()?;
        Some(bytes)
    }
}

/// Returns what `test` would answer.
fn test_file(guard: &Guard) -> bool {
    let Ok(file) = Path::new(&guard.path).metadata() else { return false };
    match guard.operator.as_str() {
        "-d" => file.is_dir(),
        "-f" => file.is_file(),
        "-x" => accessat(CWD, &guard.path, Access::EXEC_OK, AtFlags::EACCESS).is_ok(),
        _ => true,
    }
}

/// Whether a process has called `flock` on a file. Trying the lock instead could make another job's
/// `flock -n` give up.
fn is_locked(path: &Path, account: &Account) -> bool {
    let Some(file) = account.with_own_rights(|| path.metadata().ok()).flatten() else {
        return false;
    };

    // Only the inode is compared, because on Btrfs and overlays the list has another device than
    // the file.
    is_inode_locked(file.ino())
}

fn is_inode_locked(inode: u64) -> bool {
    let inode = format!(":{inode} ");

    // The kernel hands out its list in pieces, each from a position on. So a lock is left out if an
    // earlier one is released between two pieces. A buffer makes the pieces large.
    let is_listed = || {
        let Ok(list) = File::open("/proc/locks") else { return false };
        let mut locks = BufReader::new(list).lines().map_while(Result::ok);
        locks.any(|lock| lock.contains(" FLOCK ") && lock.contains(&inode))
    };
    (0..LOCK_LIST_READS).any(|_| is_listed())
}

/// Returns the file that a path in a command means, or `None` if only the shell could tell.
fn resolve(file: &PathInCommand, variables: &Variables) -> Option<PathBuf> {
    let mut path = PathBuf::from(expand("~", variables)?);
    for part in file.folders.iter().chain([&file.path]) {
        match expand(part, variables) {
            Some(part) => path.push(part),
            // A later absolute path can still make up for an unknown folder.
            None => path = PathBuf::new(),
        }
    }
    Path::is_absolute(&path).then_some(path)
}

/// Replaces a leading `~`, the crontab's variables and `$(date +FORMAT)`.
fn expand(word: &str, variables: &Variables) -> Option<String> {
    let word = match word.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("${{HOME}}{rest}"),
        Some(_) => return None,
        None => word.to_owned(),
    };
    let variable = |name: &str| String::from_utf8(variables.get(name.as_bytes())?.clone()).ok();

    let mut expanded = String::new();
    let mut rest = word.as_str();
    while let Some((plain, after_dollar)) = rest.split_once('$') {
        let (value, after_value) = if let Some(text) = after_dollar.strip_prefix('(') {
            let (command, after) = text.split_once(')')?;
            (format_date(command)?, after)
        } else if let Some(text) = after_dollar.strip_prefix('{') {
            let (name, after) = text.split_once('}')?;
            (variable(name)?, after)
        } else {
            let after = after_dollar.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            (variable(after_dollar.strip_suffix(after)?)?, after)
        };

        expanded.push_str(plain);
        expanded.push_str(&value);
        rest = after_value;
    }
    Some(expanded + rest)
}

/// Returns what the command `date +FORMAT` would print now.
fn format_date(command: &str) -> Option<String> {
    let unquoted = command.replace(['"', '\'', '\\'], "");
    let (program, format) = unquoted.trim().split_once(" +")?;
    if !matches!(program, "date" | "/bin/date" | "/usr/bin/date") {
        return None;
    }

    let zone = Zone::read(&Paths::of_machine()).rules;
    let now = ZonedDateTime::new(Timestamp::from_millisecond(now_ms()).ok()?, zone);
    jiff::fmt::strtime::format(format, &now).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn held_lock_is_found_while_other_locks_come_and_go() {
        const OTHER_LOCKS: usize = 40;
        const SEARCHES: usize = 2000;

        let held = tempfile::tempfile().unwrap();
        held.lock().unwrap();
        let inode = held.metadata().unwrap().ino();

        let is_done = AtomicBool::new(false);
        let churn = || {
            let others: Vec<File> =
                (0..OTHER_LOCKS).map(|_| tempfile::tempfile().unwrap()).collect();
            while !is_done.load(Ordering::Relaxed) {
                for other in &others {
                    other.lock().unwrap();
                }
                for other in &others {
                    other.unlock().unwrap();
                }
            }
        };

        let misses = std::thread::scope(|scope| {
            scope.spawn(churn);
            let misses = (0..SEARCHES).filter(|_| !is_inode_locked(inode)).count();
            is_done.store(true, Ordering::Relaxed);
            misses
        });
        assert_eq!(misses, 0);
    }

    #[test]
    fn path_of_a_log_is_resolved_as_the_shell_would() {
        let variables = Variables::from([
            ("HOME".into(), "/srv/ann".into()),
            ("LOGS".into(), "/var/log/shop".into()),
        ]);

        for (command, expected) in [
            ("a >>a.log", Some("/srv/ann/a.log")),
            ("a >>~/a.log", Some("/srv/ann/a.log")),
            ("cd /opt && cd app && a >>log/a.log", Some("/opt/app/log/a.log")),
            ("a >>$LOGS/a.log", Some("/var/log/shop/a.log")),
            ("a >>\"${LOGS}_$(date +'%C').log\"", Some("/var/log/shop_20.log")),
            ("cd $UNSET && a >>/tmp/a.log", Some("/tmp/a.log")),
            ("cd $UNSET && a >>a.log", None),
            ("a >>$(hostname).log", None),
            ("a >>~bob/a.log", None),
        ] {
            let log = &shell::find_log_files(command)[0];
            assert_eq!(resolve(&log.file, &variables), expected.map(PathBuf::from), "{command}");
        }
    }
}
