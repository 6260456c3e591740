//! Storage errors. Each names the file concerned; damage errors also name a remedy.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// A disk error or damaged data. An error of the log or the tables stops the node. It never becomes
/// the reply to a command, because replies must be the same on all replicas.
///
/// The error must be cheap to clone, because the log returns its first failure to every later
/// caller.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// An operating system call failed.
    #[error("{path}: {action}: {source}")]
    Io {
        /// File or folder.
        path: PathBuf,
        /// The attempted operation.
        action: &'static str,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// Data on disk differs from what was written.
    #[error("{path}: damaged: {problem}; {remedy}")]
    Damaged {
        /// File or folder.
        path: PathBuf,
        /// Description of the damage.
        problem: String,
        /// How to repair it.
        remedy: &'static str,
    },
    /// RocksDB failed for a reason other than damage.
    #[error("{path}: {action}: {problem}")]
    Database {
        /// The database's folder.
        path: PathBuf,
        /// The attempted operation.
        action: &'static str,
        /// RocksDB's error message.
        problem: String,
    },
    /// Another process uses the data folder.
    #[error("{path}: in use by another process; stop it, or choose another data folder")]
    InUse {
        /// The data folder.
        path: PathBuf,
    },
    /// The data folder has a format that this release does not support.
    #[error("{path}: {}", describe_other_format(*found, *known))]
    Format {
        /// The data folder's identity file.
        path: PathBuf,
        /// Format version in the file.
        found: u32,
        /// Format version that this release supports.
        known: u32,
    },
    /// The data folder belongs to another cluster.
    #[error(
        "{path}: belongs to cluster {found}, expected {wanted}; set the node's own data folder, \
         or start it with an empty one"
    )]
    OtherCluster {
        /// The data folder's identity file.
        path: PathBuf,
        /// The cluster id in the file, in hex.
        found: String,
        /// The expected cluster id, in hex.
        wanted: String,
    },
    /// The caller violated a precondition, for example with a gap in the log or an unknown
    /// snapshot.
    #[error("{path}: {problem}")]
    Misuse {
        /// The folder concerned.
        path: PathBuf,
        /// The request and why it is invalid.
        problem: String,
    },
    /// An earlier write failed. The log rejects writes until the process restarts.
    #[error("the log is closed after an earlier failure: {0}")]
    Closed(Arc<StorageError>),
}

/// Result of storage operations.
pub(crate) type Result<T, E = StorageError> = std::result::Result<T, E>;

/// Advice for damage that this node cannot repair from its other files, such as a lost log or
/// identity. The node must rejoin and get the data from its peers.
pub(crate) const REMEDY_REJOIN: &str = "keep the folder for analysis, start this node with an \
                                        empty data folder and add it to the cluster as a new \
                                        member; the other members hold all acknowledged data; \
                                        without other members, restore a backup";

/// Remedy for lost tables. They are rebuilt from the newest snapshot and the log.
pub(crate) const REMEDY_REBUILD: &str = "remove this group's `state` folder and start the node \
                                         again: the tables are rebuilt from the newest snapshot \
                                         and the log; if the disk is failing, replace it first";

/// Advice for a damaged snapshot. Removing it is safe, because a snapshot is only a copy of the
/// tables.
pub(crate) const REMEDY_DROP_SNAPSHOT: &str = "remove this snapshot's folder and start the node \
                                               again: another snapshot will be built or fetched";

impl StorageError {
    /// Creates an error for a failed operating system call.
    pub fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), action, source: Arc::new(source) }
    }

    /// Returns an error for damaged data. `remedy` says how to repair it.
    ///
    /// If the file has hard links, the error advises rejoining the cluster instead. Such a file is
    /// shared by the tables and a snapshot, so both are damaged and cannot be rebuilt from each
    /// other.
    pub fn damaged(path: &Path, problem: impl Into<String>, remedy: &'static str) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            problem: problem.into(),
            remedy: if has_hard_links(path) { REMEDY_REJOIN } else { remedy },
        }
    }

    /// Returns an error for a violated precondition.
    pub fn precondition_violated(path: &Path, problem: impl Into<String>) -> Self {
        Self::Misuse { path: path.to_owned(), problem: problem.into() }
    }

    /// Returns whether the cause is damaged data, as opposed to a full, slow or failed disk.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            Self::Closed(first) => first.is_damage(),
            _ => false,
        }
    }
}

/// Adds context to an I/O error: the file's path and the operation that failed.
pub(crate) trait IoContext<T> {
    fn context(self, path: &Path, action: &'static str) -> Result<T>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, path: &Path, action: &'static str) -> Result<T> {
        self.map_err(|error| StorageError::io(path, action, error.into()))
    }
}

/// Returns advice for an operator whose data folder or backup has an unsupported format version,
/// `found`. `known` is the version that this release reads.
pub fn describe_other_format(found: u32, known: u32) -> String {
    let advice = if found < known {
        ". To carry the tasks over, run `schedcli export -n NAMESPACE > tasks.yaml` there, start \
         a new cluster with empty data folders, and run `schedcli enqueue -f tasks.yaml`"
    } else {
        ""
    };

    format!(
        "unsupported format {found}, expected {known}; nothing was changed. Use the release that \
         wrote it{advice}"
    )
}

/// Returns whether `path` is a file with more than one hard link.
fn has_hard_links(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.nlink() > 1)
}
