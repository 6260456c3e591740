//! Remembers the first failure in the log, tables or snapshots, because openraft reports failures
//! only as text without their cause.
//!
//! The operator is shown only the first failure, because later failures are usually its
//! consequences.

use std::fmt::Display;
use std::io;
use std::sync::{Arc, OnceLock};

use crate::error::FatalError;

/// Holds the first storage failure. All clones share the same value.
#[derive(Clone)]
pub(crate) struct FirstFailureCell {
    node: u64,
    folder: Arc<str>,
    first: Arc<OnceLock<String>>,
}

impl FirstFailureCell {
    pub(crate) fn new(node: u64, folder: String) -> Self {
        Self { node, folder: folder.into(), first: Arc::new(OnceLock::new()) }
    }

    /// Stores `error` unless an earlier failure is already stored. Returns `error` as the
    /// [`io::Error`] that openraft expects.
    pub(crate) fn record(&self, error: impl Display) -> io::Error {
        let text = error.to_string();
        let _ = self.first.set(text.clone());
        io::Error::other(text)
    }

    /// Returns the error for the operator. `reported` is openraft's message.
    pub(crate) fn to_fatal_error(&self, reported: &dyn Display) -> FatalError {
        let (problem, advice) = match self.first.get() {
            Some(first) => (
                first.clone(),
                "acknowledged data is safe while a quorum of the other nodes is alive; keep \
                 the data folder, repair its disk or free space on it, and start the node again"
                    .to_owned(),
            ),
            None => (
                format!("consensus stopped: {reported}"),
                "restart the node; if it stops again, keep the data folder and report a bug"
                    .to_owned(),
            ),
        };

        FatalError { node: self.node, folder: self.folder.to_string(), problem, advice }
    }
}
