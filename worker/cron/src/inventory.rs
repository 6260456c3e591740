//! The inventory: the stand-in's list of a machine's lines, which the worker publishes.
//!
//! It has no variables and no standard input, because those often hold passwords.

use std::fmt;
use std::io;
use std::num::ParseIntError;
use std::str::FromStr;

use sched_crontab::Job;
use serde::{Deserialize, Serialize};

use crate::clock::{self, Zone};
use crate::crontabs::Crontabs;
use crate::paths::{read_json, write_json};
use crate::{Paths, identity};

/// How long a line that has left its file is remembered, so that it gets its id back if it returns.
const VANISHED_KEPT_MS: i64 = 30 * 24 * 3_600_000;

/// Maximum number of vanished lines that are remembered.
const VANISHED_MAX: usize = 1000;

/// Maximum number of characters of a comment that are kept.
const COMMENT_CHARS_MAX: usize = 200;

/// Identifies a line on its machine, also after ordinary edits. It is written as 16 hexadecimal
/// digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LineId(pub u64);

impl fmt::Display for LineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for LineId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// A job in a crontab that cron obeys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Line {
    /// Its id.
    pub id: LineId,
    /// Path of the crontab.
    pub file: String,
    /// Number of the line, from 1.
    pub number: usize,
    /// The user as whom it runs.
    pub user: String,
    /// The schedule, in cron's own syntax.
    pub schedule: String,
    /// The command, without its standard input.
    pub command: String,
    /// The comment in the line above.
    pub comment: String,
}

impl Line {
    fn without_id(file: &str, job: &Job) -> Self {
        // A comment may be a line that was switched off, with a password in a variable or an input.
        let is_private = job.comment.contains(['=', '%']);
        let comment = if is_private { "" } else { &job.comment };

        Self {
            id: LineId::default(),
            file: file.to_owned(),
            number: job.number,
            user: job.user.clone(),
            schedule: job.schedule_text.clone(),
            command: String::from_utf8_lossy(job.command.trim_ascii()).into_owned(),
            comment: comment.chars().take(COMMENT_CHARS_MAX).collect(),
        }
    }
}

/// A crontab that cron ignores as a whole.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Path of the crontab.
    pub file: String,
    /// Number of the line that is to blame, if one is.
    pub line: Option<usize>,
    /// What is wrong, as a clause for people.
    pub reason: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "{}, line {line}: {}", self.file, self.reason),
            None => write!(f, "{}: {}", self.file, self.reason),
        }
    }
}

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
