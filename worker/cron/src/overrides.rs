//! What an operator has set for the lines of a machine. The worker stores it, and the stand-in obeys
//! it, also without the worker.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::paths::{read_json, write_json};
use crate::{LineId, Paths};

/// The overrides of all lines that have any.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Overrides(pub BTreeMap<LineId, LineOverrides>);

/// The ways in which one line behaves differently than under cron.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LineOverrides {
    /// The line does not start before this time, in milliseconds since 1970 UTC. A pause without an
    /// end has `i64::MAX`.
    pub paused_until_ms: Option<i64>,
    /// Time after which a start is ended.
    pub time_limit_ms: Option<u64>,
    /// Whether a start is skipped while an earlier one runs.
    pub skips_overlap: bool,
}

impl Overrides {
    /// Reads the stored overrides. There are none if the worker has never stored any.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is damaged.
    pub fn read(paths: &Paths) -> io::Result<Self> {
        read_json(&paths.overrides())
    }

    /// Stores the overrides, and returns when they are on disk.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The old overrides then stay.
    pub fn write(&self, paths: &Paths) -> io::Result<()> {
        write_json(&paths.overrides(), self)
    }

    /// Returns the overrides of one line.
    pub fn of(&self, line: LineId) -> LineOverrides {
        self.0.get(&line).copied().unwrap_or_default()
    }
}

impl LineOverrides {
    /// Whether the line is paused at a time, in milliseconds since 1970 UTC.
    pub fn is_paused(&self, at_ms: i64) -> bool {
        self.paused_until_ms.is_some_and(|until_ms| at_ms < until_ms)
    }
}
