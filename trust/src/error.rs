//! Errors that concern keys, certificates and the files that hold them.
//!
//! If a file is involved, the error includes its path, so that an operator knows what to repair.

use std::io;
use std::path::{Path, PathBuf};

/// Why a key, a certificate or a file with secrets cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// An operating system call failed.
    #[error("{path}: {action}: {source}")]
    Io {
        /// File or folder.
        path: PathBuf,
        /// The attempted operation.
        action: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// The owner, the mode or the content of a file is not acceptable.
    #[error("{path}: {problem}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong, and what would be accepted.
        problem: String,
    },
    /// A key or certificate is not acceptable.
    #[error("{0}")]
    Key(String),
}

pub(crate) type Result<T, E = TrustError> = std::result::Result<T, E>;

impl TrustError {
    pub(crate) fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), action, source }
    }

    pub(crate) fn invalid_file(path: &Path, problem: impl Into<String>) -> Self {
        Self::File { path: path.to_owned(), problem: problem.into() }
    }

    /// Adds `path` to this error, to show which file the key or certificate came from.
    pub(crate) fn with_file_path(self, path: &Path) -> Self {
        match self {
            Self::Key(problem) => Self::invalid_file(path, problem),
            other => other,
        }
    }
}

impl From<rcgen::Error> for TrustError {
    fn from(error: rcgen::Error) -> Self {
        Self::Key(format!("cannot create the certificate: {error}"))
    }
}

impl From<rustls::Error> for TrustError {
    fn from(error: rustls::Error) -> Self {
        Self::Key(format!("cannot use the certificate: {error}"))
    }
}
