//! Stores the output of attempts in size-limited files on this worker. Output can be read while it
//! is being written, and its last part is also sent with the attempt's result.
//!
//! ```text
//! output/<task>/<run>.<attempt>.log           the first half of what an attempt may keep
//! output/<task>/<run>.<attempt>.more/<start>  later files, each named by the offset at which it
//!                                             begins; the two newest are kept
//! output/<task>/<run>.<attempt>.marks/<start> line numbers and times of each of these files
//! ```
//!
//! An *offset* counts the bytes that the attempt has written, including any that were dropped
//! since. Starting a later file, and deleting the oldest of the later files, is called *rotation*.
//!
//! An attempt that writes nothing has no file. If an attempt writes too much, the middle of its
//! output is dropped. The beginning still shows what the attempt set out to do, and the end shows
//! the outcome. The stored output is also limited by total size, number of attempts and age. The
//! oldest output is deleted first.
//!
//! Values of secrets are replaced before anything is written or reported.

pub(crate) mod error_lines;
mod index;
mod marks;
mod read;
mod store;
mod writer;

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use read::ReadError;
use sched_core::RunId;
pub(crate) use sched_supervisor::SecretRedactor;
pub use store::OutputStore;
use tokio::fs::File;
pub use writer::OutputWriter;

/// How much output a worker keeps.
#[derive(Clone, Debug)]
pub struct OutputLimits {
    /// Maximum size of one attempt's output, in bytes. If the output is longer, only its beginning
    /// and its end are kept.
    pub attempt_bytes_max: u64,
    /// Maximum total size of the output of ended attempts, in bytes.
    pub total_bytes_max: u64,
    /// Maximum number of ended attempts whose output is kept. This limits the size of the output
    /// index and of the output folders.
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
    /// Returns the maximum size of an attempt's first output file, which rotation never deletes.
    fn first_file_bytes(&self) -> u64 {
        (self.attempt_bytes_max / 2).max(1)
    }

    /// Returns the maximum size of each output file after the first. Only the newest two of these
    /// files are kept.
    fn rotated_file_bytes(&self) -> u64 {
        (self.attempt_bytes_max / 4).max(1)
    }
}

/// Identifies the output of one attempt. Ids sort by run and then by attempt number, so a run's
/// newest attempt comes last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct OutputId {
    pub(crate) run: RunId,
    pub(crate) attempt: u32,
}

impl OutputId {
    fn task_dir(self, root: &Path) -> PathBuf {
        root.join(self.run.task.to_string())
    }

    fn first_file_path(self, root: &Path) -> PathBuf {
        self.task_dir(root).join(format!("{}.{}.log", self.run.number, self.attempt))
    }

    fn rotated_files_dir(self, root: &Path) -> PathBuf {
        self.task_dir(root).join(format!("{}.{}.more", self.run.number, self.attempt))
    }

    fn marks_dir(self, root: &Path) -> PathBuf {
        self.first_file_path(root).with_extension("marks")
    }

    fn marks_path(self, root: &Path, start: u64) -> PathBuf {
        self.marks_dir(root).join(start.to_string())
    }

    fn rotated_file_path(self, root: &Path, start: u64) -> PathBuf {
        self.rotated_files_dir(root).join(format!("{start:020}"))
    }
}

/// Creates a file. If its folder is missing, for example because pruning has removed it, creates
/// the folder and tries again.
async fn create(path: PathBuf) -> std::io::Result<File> {
    match File::create(&path).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        result => return result,
    }

    if let Some(dir) = path.parent() {
        tokio::fs::create_dir_all(dir).await?;
    }
    File::create(&path).await
}
