//! The output of attempts: bounded files on this worker, a short tail with each result, and reading while it is written.
//!
//! ```text
//! output/<task>/<run>.<attempt>.log           the first half of what an attempt may keep
//! output/<task>/<run>.<attempt>.more/<start>  later files, each named by the offset it begins at; the two newest are kept
//! output/<task>/<run>.<attempt>.marks/<start> line numbers and times of each of these files
//! ```
//!
//! An attempt that writes nothing has no file. One that writes too much keeps its beginning and its end: the beginning says what it was
//! up to, the end says how it went. All files together are bounded by bytes, number and age; the oldest go first.
//!
//! Values of secrets are replaced before anything is written or reported.

mod index;
mod marks;
mod read;
mod store;
mod writer;

pub use read::ReadError;
pub(crate) use sched_supervisor::SecretRedactor;
pub use store::OutputStore;
pub use writer::OutputWriter;

use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs::File;

use sched_core::RunId;

/// How much output a worker keeps.
#[derive(Clone, Debug)]
pub struct OutputLimits {
    /// Maximum size of one attempt's output, in bytes. Longer output loses its middle.
    pub attempt_bytes_max: u64,
    /// Maximum total size of the output of ended attempts, in bytes.
    pub total_bytes_max: u64,
    /// Maximum number of ended attempts whose output is kept. It bounds the index and the size of folders.
    pub attempts_max: usize,
    /// Age at which output is deleted.
    pub age_max: Duration,
}

impl Default for OutputLimits {
    fn default() -> Self {
        Self {
            attempt_bytes_max: 16 * 1024 * 1024,
            total_bytes_max: 1024 * 1024 * 1024,
            attempts_max: 100_000,
            age_max: Duration::from_secs(7 * 24 * 60 * 60),
        }
    }
}

impl OutputLimits {
    /// Returns the size of an attempt's first file, which is always kept.
    fn first_file_bytes(&self) -> u64 {
        (self.attempt_bytes_max / 2).max(1)
    }

    /// Returns the size of each later file. Only the newest two are kept.
    fn rotated_file_bytes(&self) -> u64 {
        (self.attempt_bytes_max / 4).max(1)
    }
}

/// Which output: the run and the number of the attempt. Ordered, so that the newest attempt of a run is the last of its range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct OutputId {
    pub(crate) run: RunId,
    pub(crate) attempt: u32,
}

impl OutputId {
    fn task_dir(self, root: &Path) -> PathBuf {
        root.join(self.run.task.to_string())
    }

    fn head_path(self, root: &Path) -> PathBuf {
        self.task_dir(root).join(format!("{}.{}.log", self.run.number, self.attempt))
    }

    fn rotated_files_dir(self, root: &Path) -> PathBuf {
        self.task_dir(root).join(format!("{}.{}.more", self.run.number, self.attempt))
    }

    fn marks_dir(self, root: &Path) -> PathBuf {
        self.head_path(root).with_extension("marks")
    }

    fn marks_path(self, root: &Path, start: u64) -> PathBuf {
        self.marks_dir(root).join(start.to_string())
    }

    fn rotated_file_path(self, root: &Path, start: u64) -> PathBuf {
        self.rotated_files_dir(root).join(format!("{start:020}"))
    }
}

/// Creates a file with its folder. The folder may be pruned between the two steps, so there are two tries.
async fn create(path: PathBuf) -> std::io::Result<File> {
    match File::create(&path).await {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
        other => return other,
    }
    if let Some(dir) = path.parent() {
        tokio::fs::create_dir_all(dir).await?;
    }
    File::create(&path).await
}
