//! The inventory: the stand-in's list of a machine's lines, which the worker publishes.
//!
//! It has no variables and no standard input, because those often hold passwords.

use std::io;

use serde::{Deserialize, Serialize};

use crate::clock::{self, Zone};
use crate::crontabs::Crontabs;
use crate::paths::{read_json, write_json};
use crate::{Fault, Line, Paths, identity};

/// How long a line that has left its file is remembered, so that it gets its id back if it returns.
const VANISHED_KEPT_MS: i64 = 30 * 24 * 3_600_000;

/// Maximum number of vanished lines that are remembered.
const VANISHED_MAX: usize = 1000;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct VanishedLine {
    line: Line,
    /// When the line was first found missing, in milliseconds since 1970 UTC.
    since_ms: i64,
}

/// What the stand-in has found in the crontabs of its machine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    /// IANA name of the time zone in which the lines are due. It is empty if it is unknown.
    pub zone: String,
    /// The lines that run, by file and number.
    pub lines: Vec<Line>,
    /// The crontabs that do not run.
    pub faults: Vec<Fault>,
    /// The lines that have run before, the most recently vanished first.
    vanished: Vec<VanishedLine>,
}

impl Inventory {
    /// Reads what the stand-in has stored. The inventory is empty if it has never run.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is damaged.
    pub fn read(paths: &Paths) -> io::Result<Self> {
        read_json(&paths.inventory())
    }

    pub(crate) fn write(&self, paths: &Paths) -> io::Result<()> {
        write_json(&paths.inventory(), self)
    }

    /// Returns the inventory that follows on this one. Its lines are in the order of
    /// [`Crontabs::jobs`].
    pub(crate) fn updated(&self, crontabs: &Crontabs, zone: &Zone, now_ms: i64) -> Self {
        let mut lines: Vec<Line> =
            crontabs.jobs().map(|(file, job)| Line::without_id(file, job)).collect();
        let vanished_lines: Vec<&Line> = self.vanished.iter().map(|gone| &gone.line).collect();
        let ids = identity::assign_ids(&mut lines, &self.lines, &vanished_lines);

        let newly_vanished = self
            .lines
            .iter()
            .filter(|line| !ids.contains(&line.id))
            .map(|line| VanishedLine { line: line.clone(), since_ms: now_ms });
        let still_vanished = self.vanished.iter().filter(|gone| {
            !ids.contains(&gone.line.id) && now_ms.saturating_sub(gone.since_ms) < VANISHED_KEPT_MS
        });
        let vanished = newly_vanished.chain(still_vanished.cloned()).take(VANISHED_MAX).collect();

        Self { zone: zone.name.clone(), lines, faults: crontabs.faults.clone(), vanished }
    }
}

/// Reads the machine's crontabs, and returns the inventory that the stand-in would store now.
/// Changes nothing.
pub fn inspect(paths: &Paths) -> Inventory {
    let mut crontabs = Crontabs::default();
    crontabs.reload(paths);

    let stored = Inventory::read(paths).unwrap_or_default();
    stored.updated(&crontabs, &Zone::read(paths), clock::now_ms())
}
