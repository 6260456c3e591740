//! An index of the stored output of ended attempts. With it, reading and pruning need not search
//! the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, Metadata};
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use sched_core::{RunId, TaskId, Timestamp};

use super::{OutputId, OutputLimits};

/// Index of the stored output of ended attempts, ordered by id and by age.
#[derive(Debug, Default)]
pub(super) struct Index {
    by_id: BTreeMap<OutputId, IndexEntry>,
    by_age: BTreeSet<(Timestamp, OutputId)>,
    bytes: u64,
}

/// End time and size of one attempt's output.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    ended: Timestamp,
    bytes: u64,
}

impl Index {
    /// Adds the output of an ended attempt, and replaces an earlier entry with the same id.
    pub(super) fn insert(&mut self, id: OutputId, bytes: u64, ended: Timestamp) {
        self.remove(id);
        self.by_id.insert(id, IndexEntry { ended, bytes });
        self.by_age.insert((ended, id));
        self.bytes += bytes;
    }

    /// Removes an entry, if it exists.
    pub(super) fn remove(&mut self, id: OutputId) {
        if let Some(entry) = self.by_id.remove(&id) {
            self.by_age.remove(&(entry.ended, id));
            self.bytes -= entry.bytes;
        }
    }

    /// Whether there is output of this attempt.
    pub(super) fn contains(&self, id: OutputId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the run's newest attempt that has stored output.
    pub(super) fn newest(&self, run: RunId) -> Option<OutputId> {
        let range = OutputId { run, attempt: 0 }..=OutputId { run, attempt: u32::MAX };
        self.by_id.range(range).next_back().map(|(id, _)| *id)
    }

    /// Removes the oldest entries until all limits are met or `max` entries have been removed.
    /// Returns their ids, so that the caller can delete the files.
    pub(super) fn remove_entries_over_limits(
        &mut self,
        limits: &OutputLimits,
        now: Timestamp,
        max: usize,
    ) -> Vec<OutputId> {
        let mut excess = Vec::new();
        while let Some(&(ended, id)) = self.by_age.first() {
            let too_old = age(ended, now) > limits.age_max;
            let too_many =
                self.bytes > limits.total_bytes_max || self.by_id.len() > limits.attempts_max;
            let must_remove = too_old || too_many;
            if !must_remove || excess.len() == max {
                break;
            }

            self.remove(id);
            excess.push(id);
        }
        excess
    }

    /// Returns the time until the oldest output reaches the age limit.
    pub(super) fn time_to_next_expiry(
        &self,
        limits: &OutputLimits,
        now: Timestamp,
    ) -> Option<Duration> {
        let (ended, _) = self.by_age.first()?;
        Some(limits.age_max.saturating_sub(age(*ended, now)))
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// The output of one attempt, as [`scan`] finds it on disk.
pub(super) struct ScannedOutput {
    pub(super) id: OutputId,
    /// Total size of the output files.
    pub(super) bytes: u64,
    /// Time of the last write.
    pub(super) ended: Timestamp,
}

/// Lists the output that was written before the worker's restart. Unknown and unreadable files are
/// skipped.
pub(super) fn scan(root: &Path) -> io::Result<Vec<ScannedOutput>> {
    let mut outputs = Vec::new();
    for task_dir in entries(root)? {
        let dir_name = task_dir.file_name();
        let Some(task) = dir_name.to_str().and_then(|name| name.parse().ok()).map(TaskId) else {
            continue;
        };

        for entry in entries(&task_dir.path()).unwrap_or_default() {
            if let Some(output) = scan_attempt(root, task, &entry) {
                outputs.push(output);
            }
        }
    }
    Ok(outputs)
}

/// Measures the output that begins in `first_file`, including its rotated files. Returns `None` if
/// that entry is unreadable, or is not the first output file of an attempt.
fn scan_attempt(root: &Path, task: TaskId, first_file: &DirEntry) -> Option<ScannedOutput> {
    let name = first_file.file_name();
    let id = parse_output_file_name(task, name.to_str()?)?;
    let meta = first_file.metadata().ok()?;

    let mut bytes = meta.len();
    let mut ended = modified_at(&meta);
    for file in entries(&id.rotated_files_dir(root)).unwrap_or_default() {
        if let Ok(meta) = file.metadata() {
            bytes += meta.len();
            ended = ended.max(modified_at(&meta));
        }
    }

    Some(ScannedOutput { id, bytes, ended })
}

fn entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    Ok(std::fs::read_dir(dir)?.filter_map(Result::ok).collect())
}

/// Returns a file's modification time. If that time is unknown, returns the Unix epoch, so that the
/// file is pruned first.
pub(super) fn modified_at(meta: &Metadata) -> Timestamp {
    let since_epoch = meta
        .modified()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .unwrap_or_default();
    Timestamp::from_millis(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

fn age(ended: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(u64::try_from(now.millis_since(ended)).unwrap_or(0))
}

/// Parses a file name of the form `<run>.<attempt>.log`.
fn parse_output_file_name(task: TaskId, name: &str) -> Option<OutputId> {
    let (run, attempt) = name.strip_suffix(".log")?.split_once('.')?;
    let run = RunId::new(task, run.parse().ok()?);
    let attempt = attempt.parse().ok()?;
    Some(OutputId { run, attempt })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64, attempt: u32) -> OutputId {
        OutputId { run: RunId::new(TaskId(1), number), attempt }
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_millis(seconds * 1000)
    }

    #[test]
    fn oldest_output_is_evicted_at_byte_count_and_age_limits() {
        let limits = OutputLimits {
            total_bytes_max: 100,
            attempts_max: 3,
            age_max: Duration::from_secs(1000),
            ..OutputLimits::default()
        };

        let mut index = Index::default();
        for n in 1..=3 {
            index.insert(id(n, 1), 30, at(n as i64));
        }
        assert!(index.remove_entries_over_limits(&limits, at(10), 9).is_empty());

        index.insert(id(4, 1), 1, at(4));
        assert_eq!(
            index.remove_entries_over_limits(&limits, at(10), 9),
            [id(1, 1)],
            "one too many"
        );

        index.insert(id(2, 1), 95, at(5));
        assert_eq!(
            index.remove_entries_over_limits(&limits, at(10), 9),
            [id(3, 1)],
            "replaced, and too many bytes"
        );

        assert_eq!(index.time_to_next_expiry(&limits, at(10)), Some(Duration::from_secs(994)));
        assert_eq!(
            index.remove_entries_over_limits(&limits, at(2000), 1),
            [id(4, 1)],
            "too old, one at a time"
        );
        assert_eq!(index.remove_entries_over_limits(&limits, at(2000), 1), [id(2, 1)]);
        assert_eq!((index.bytes(), index.time_to_next_expiry(&limits, at(0))), (0, None));
    }

    #[test]
    fn the_newest_attempt_of_a_run_is_found() {
        let mut index = Index::default();
        for (number, attempt) in [(1, 1), (2, 1), (2, 10), (2, 9), (3, 1)] {
            index.insert(id(number, attempt), 1, at(1));
        }
        assert_eq!(index.newest(id(2, 0).run), Some(id(2, 10)));
        assert_eq!(index.newest(id(9, 0).run), None);
    }

    #[test]
    fn unrelated_file_names_are_ignored() {
        assert_eq!(parse_output_file_name(TaskId(1), "2.3.log"), Some(id(2, 3)));
        for name in ["2.log", "2.3", "2.3.more", ".3.log", "a.b.log", "-1.2.log"] {
            assert_eq!(parse_output_file_name(TaskId(1), name), None, "{name}");
        }
    }
}
