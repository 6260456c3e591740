//! Tracks the attempts that run outside this process: commands and containers. A worker that exits
//! *detaches* from them: it leaves them running. The next worker process that uses the same data
//! folder *adopts* them: it waits for their end and reports it, as if it had started them.
//!
//! Each such attempt has an [`AttemptFile`] in the folder `outside`. The file is created before the
//! command or container starts, and is kept until the cluster has recorded the attempt's end. A
//! record in the file identifies the attempt, and contains no secrets. File names are random, so
//! that a short command's file can be reused for the next command without being renamed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use sched_core::{AttemptToken, Timestamp};
use sched_proto::action::Action;
use sched_proto::worker as pb;
use sched_supervisor::AttemptFile;
use tokio::task::spawn_blocking;

use crate::WorkerClock;
use crate::results::ResultFolders;
use crate::wire::{Assignment, assignment_from_wire, assignment_to_wire};

/// Name of the folder of attempt files, inside the worker's folder.
const FOLDER: &str = "outside";

/// File with an id that changes at each boot. A different id shows that all earlier processes are
/// gone.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Maximum number of attempt files that are kept open for reuse. This is enough for all short
/// commands that run at the same time.
const REUSABLE_FILES_MAX: usize = 128;

/// The start time of an attempt, both as wall clock time and as time since boot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StartTime {
    /// Wall clock time, which is shown to users.
    pub(crate) wall: Timestamp,
    /// Time since the machine booted. The time limit is measured on this clock.
    pub(crate) boot: Duration,
}

impl StartTime {
    pub(crate) fn now(clock: &WorkerClock) -> Self {
        Self { wall: clock.wall_clock_time(), boot: clock.time_since_boot() }
    }

    /// Converts `boot`, a time since the machine booted, to wall clock time. `boot` must be later
    /// than the start time in `self`, with no reboot in between.
    pub(crate) fn to_wall_clock_time(self, boot: Duration) -> Timestamp {
        let elapsed_ms = boot.saturating_sub(self.boot).as_millis();
        self.wall.plus_millis(i64::try_from(elapsed_ms).unwrap_or(0))
    }
}

/// The data in an attempt file that lets a restarted worker adopt the attempt.
#[derive(Clone, Debug)]
pub(crate) struct AttemptRecord {
    /// The attempt, without secrets.
    pub(crate) assignment: Assignment,
    /// Id of the cluster that assigned the attempt. Empty if the attempt runs a command.
    pub(crate) cluster: String,
    pub(crate) started: StartTime,
    /// Whether the machine has rebooted since the attempt started.
    pub(crate) has_rebooted: bool,
}

/// An attempt file in use.
#[derive(Debug)]
struct Entry {
    path: PathBuf,
    file: Arc<AttemptFile>,
    /// The record stored in the attempt file. `None` if the current worker process started the
    /// command itself.
    record: Option<AttemptRecord>,
    /// Whether the file can be reused for another command.
    is_reusable: bool,
}

#[derive(Debug, Default)]
struct Files {
    used: BTreeMap<AttemptToken, Entry>,
    /// Files that belong to no attempt any more, and are kept open for the next commands.
    spare: Vec<Entry>,
}

/// The attempt files of all commands and containers. An attempt can outlive this process only if it
/// has a file here.
#[derive(Debug)]
pub(crate) struct AttemptFileStore {
    dir: PathBuf,
    boot: String,
    files: Mutex<Files>,
    /// The folders with the results and inputs of attempts. An attempt's folder is kept as long as
    /// its attempt file exists.
    pub(crate) results: ResultFolders,
}

impl AttemptFileStore {
    /// Opens a worker's folder of attempt files. Deletes any file that has no valid record. A
    /// supervisor that still uses such a file ends its attempt when the file is deleted. The
    /// folders with results and inputs are in `commands_dir`.
    ///
    /// # Errors
    /// Fails if the folder cannot be created or read.
    pub(crate) fn open(worker_dir: &Path, commands_dir: &Path) -> io::Result<Self> {
        let boot = fs::read_to_string(BOOT_ID).unwrap_or_default();
        Self::open_in_boot(worker_dir, commands_dir, boot.trim())
    }

    fn open_in_boot(worker_dir: &Path, commands_dir: &Path, boot: &str) -> io::Result<Self> {
        let dir = worker_dir.join(FOLDER);
        fs::create_dir_all(&dir)?;

        let mut used = BTreeMap::new();
        for dir_entry in fs::read_dir(&dir)? {
            let path = dir_entry?.path();
            let file = AttemptFile::from(open(&path)?);
            let Some(record) = file.record()?.and_then(|bytes| decode(&bytes, boot)) else {
                tracing::warn!(
                    path = %path.display(),
                    "attempt file without a valid record, deleted"
                );
                fs::remove_file(path)?;
                continue;
            };
            used.insert(record.assignment.token, Entry::new(path, file, Some(record)));
        }

        let results = ResultFolders::open(commands_dir, used.keys().copied().collect())?;
        let files = Mutex::new(Files { used, spare: Vec::new() });
        Ok(Self { dir, boot: boot.to_owned(), files, results })
    }

    /// Returns the attempts that have a file.
    pub(crate) fn attempt_tokens(&self) -> Vec<AttemptToken> {
        self.files.lock().used.keys().copied().collect()
    }

    /// Returns the file of an attempt.
    pub(crate) fn file(&self, token: AttemptToken) -> Option<Arc<AttemptFile>> {
        Some(self.files.lock().used.get(&token)?.file.clone())
    }

    /// Returns an attempt's record, if this process has [written](Self::write_record) it or an
    /// earlier worker process started the attempt.
    pub(crate) fn record(&self, token: AttemptToken) -> Option<AttemptRecord> {
        self.files.lock().used.get(&token)?.record.clone()
    }

    /// Returns an attempt's record if the attempt can be adopted. After a reboot, an attempt can be
    /// adopted only if it ran a command or a job of the machine, because only their files can still
    /// hold a result.
    pub(crate) fn adoptable_record(&self, token: AttemptToken) -> Option<AttemptRecord> {
        let is_adoptable = |record: &AttemptRecord| {
            !record.has_rebooted
                || matches!(record.assignment.action, Action::Command(_) | Action::Watched(_))
        };
        self.record(token).filter(is_adoptable)
    }

    /// Encodes an attempt's record for its attempt file. `cluster` is empty for a command.
    pub(crate) fn encode(
        &self,
        assignment: &Assignment,
        cluster: &str,
        started: StartTime,
    ) -> Vec<u8> {
        let run = pb::Run {
            secrets: Default::default(),
            // The inputs are stored in separate files.
            inputs: Default::default(),
            ..assignment_to_wire(assignment)
        };

        let wall_ms = started.wall.as_millis();
        let boot_ms = started.boot.as_millis();
        let head = format!("{} {cluster} {wall_ms} {boot_ms}\n", self.boot);

        [head.into_bytes(), run.encode_to_vec()].concat()
    }

    /// Writes the record of a container, and returns once it is on disk. Blocks.
    pub(crate) fn write_record(
        &self,
        assignment: &Assignment,
        cluster: &str,
        started: StartTime,
    ) -> io::Result<()> {
        let bytes = self.encode(assignment, cluster, started);
        let (path, file) = create(&self.dir)?;
        let entry = Entry::new(path, file.into(), decode(&bytes, &self.boot));
        let file = entry.file.clone();

        // Register the file before writing it, so that it is deleted with the attempt even if the
        // write fails.
        self.files.lock().used.insert(assignment.token, entry);

        file.initialize_with_record(&bytes)?;
        file.sync()?;
        File::open(&self.dir)?.sync_all()
    }

    /// Opens and locks the attempt file of a container for a new supervisor. Returns `None` if a
    /// supervisor holds the lock already.
    pub(crate) fn reopen_locked_file(&self, token: AttemptToken) -> io::Result<Option<File>> {
        let path = self.files.lock().used.get(&token).map(|entry| entry.path.clone());
        let Some(path) = path else { return Err(ErrorKind::NotFound.into()) };
        let file = open(&path)?;

        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Reserves a locked attempt file for a command. The command's supervisor writes the attempt's
    /// record into the file, so that the worker does not have to wait for the disk.
    pub(crate) async fn reserve_command_file(
        &self,
        token: AttemptToken,
    ) -> io::Result<Arc<AttemptFile>> {
        let spare = self.files.lock().spare.pop();
        let entry = match spare {
            Some(entry) => entry,
            None => {
                let dir = self.dir.clone();
                let (path, file) = spawn_blocking(move || create(&dir)).await??;
                file.try_lock()?;
                Entry::new(path, file.into(), None)
            }
        };

        let file = entry.file.clone();
        self.files.lock().used.insert(token, entry);
        Ok(file)
    }

    /// Marks a command's attempt file as reusable. The file is not reused until the cluster has
    /// recorded the attempt's end. Call this only if the supervisor has finished with the file, and
    /// the file contains no output.
    pub(crate) fn allow_reuse(&self, token: AttemptToken) {
        if let Some(entry) = self.files.lock().used.get_mut(&token) {
            entry.is_reusable = true;
        }
    }

    /// Tries to keep an attempt's file for reuse, after the cluster has recorded the attempt's end.
    /// Returns `false` if the caller still has to delete the file.
    pub(crate) fn try_recycle(&self, token: AttemptToken) -> bool {
        let files = &mut *self.files.lock();
        let Some(entry) = files.used.get_mut(&token) else {
            return true;
        };

        let is_reusable = std::mem::take(&mut entry.is_reusable);
        if !is_reusable || files.spare.len() >= REUSABLE_FILES_MAX {
            return false;
        }

        if let Some(entry) = files.used.remove(&token) {
            files.spare.push(entry);
        }
        true
    }

    /// Deletes the file of an attempt. Blocks.
    pub(crate) fn delete_file(&self, token: AttemptToken) {
        let entry = self.files.lock().used.remove(&token);
        let Some(Entry { path, .. }) = entry else { return };

        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(
                path = %path.display(),
                %error,
                "attempt file not deleted; the next start tries again"
            );
        }
    }
}

impl Entry {
    fn new(path: PathBuf, file: AttemptFile, record: Option<AttemptRecord>) -> Self {
        Self { path, file: Arc::new(file), record, is_reusable: false }
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Creates an empty attempt file with a random name.
fn create(dir: &Path) -> io::Result<(PathBuf, File)> {
    let path = dir.join(format!("{:016x}", rand::random::<u64>()));
    let file = File::create_new(&path)?;
    Ok((path, file))
}

/// Decodes a record that [`AttemptFileStore::encode`] has made: a line with boot id, cluster and
/// start time, followed by the assignment. Returns `None` if the record is damaged.
fn decode(bytes: &[u8], current_boot: &str) -> Option<AttemptRecord> {
    let head_end = bytes.iter().position(|byte| *byte == b'\n')?;
    let head = std::str::from_utf8(&bytes[..head_end]).ok()?;

    let mut words = head.split(' ');
    let boot = words.next()?;
    let cluster = words.next()?;
    let wall_ms = words.next()?.parse().ok()?;
    let boot_ms = words.next()?.parse().ok()?;
    let started =
        StartTime { wall: Timestamp::from_millis(wall_ms), boot: Duration::from_millis(boot_ms) };

    let run = pb::Run::decode(&bytes[head_end + 1..]).ok()?;
    Some(AttemptRecord {
        assignment: assignment_from_wire(run).ok()?,
        cluster: cluster.to_owned(),
        started,
        has_rebooted: boot != current_boot,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{assignment, clock, command, sample, token};
    use crate::wire::Secrets;

    fn paths(attempt_files: &AttemptFileStore) -> Vec<PathBuf> {
        let entries = fs::read_dir(&attempt_files.dir).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn records_survive_a_restart_of_the_worker_without_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let attempt_files = AttemptFileStore::open(dir.path(), dir.path()).unwrap();
        let assignment = Assignment {
            secrets: [("db".to_owned(), "canary".into())].into_iter().collect(),
            ..assignment(3, command(&["true"]))
        };
        let started = StartTime::now(&clock());
        attempt_files.write_record(&assignment, "c1", started).unwrap();
        let file = fs::read(&paths(&attempt_files)[0]).unwrap();
        assert!(!file.windows(6).any(|part| part == b"canary"));

        let again = AttemptFileStore::open(dir.path(), dir.path()).unwrap();
        assert_eq!(again.attempt_tokens(), [token(3)]);
        let record = again.adoptable_record(token(3)).unwrap();
        let without = Assignment { secrets: Secrets::default(), ..assignment };
        assert_eq!((record.assignment, record.cluster.as_str()), (without, "c1"));
        assert_eq!(record.started.wall, started.wall);
        assert!(again.adoptable_record(token(4)).is_none());

        let supervisor = attempt_files.reopen_locked_file(token(3)).unwrap();
        assert!(supervisor.is_some() && again.reopen_locked_file(token(3)).unwrap().is_none());
        again.delete_file(token(3));
        assert!(paths(&again).is_empty() && again.attempt_tokens().is_empty());
    }

    #[test]
    fn after_reboot_only_commands_are_adopted_and_damaged_files_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let attempt_files = AttemptFileStore::open(dir.path(), dir.path()).unwrap();
        for assignment in [assignment(3, command(&["true"])), sample(4, Duration::ZERO)] {
            attempt_files.write_record(&assignment, "c1", StartTime::now(&clock())).unwrap();
        }
        for (number, damaged) in ["", "x", "a b c d\n", "a b 1 1\n\u{1}"].into_iter().enumerate() {
            let file = File::create_new(attempt_files.dir.join(number.to_string())).unwrap();
            AttemptFile::from(file).initialize_with_record(damaged.as_bytes()).unwrap();
        }

        let again = AttemptFileStore::open_in_boot(dir.path(), dir.path(), "another").unwrap();
        assert_eq!((again.attempt_tokens(), paths(&again).len()), (vec![token(3), token(4)], 2));
        assert!(
            again.adoptable_record(token(3)).is_some()
                && again.adoptable_record(token(4)).is_none()
        );
    }

    #[tokio::test]
    async fn attempt_file_is_reused_only_if_marked_reusable() {
        let dir = tempfile::tempdir().unwrap();
        let attempt_files = AttemptFileStore::open(dir.path(), dir.path()).unwrap();
        let first = attempt_files.reserve_command_file(token(1)).await.unwrap();
        attempt_files.allow_reuse(token(1));
        let second = attempt_files.reserve_command_file(token(2)).await.unwrap();
        assert!(!Arc::ptr_eq(&first, &second), "the end of the first is not recorded");
        assert!(attempt_files.try_recycle(token(1)) && !attempt_files.try_recycle(token(2)));
        assert!(Arc::ptr_eq(&first, &attempt_files.reserve_command_file(token(3)).await.unwrap()));
        assert!(!attempt_files.try_recycle(token(3)));
        assert!(attempt_files.reopen_locked_file(token(3)).unwrap().is_none(), "it stays locked");
    }
}
