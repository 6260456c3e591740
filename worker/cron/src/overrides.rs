//! What an operator has set for the lines of a machine. The worker stores it, and the stand-in
//! obeys it, also without the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};

use serde::{Deserialize, Serialize};

use crate::attempts::{self, StartRecord};
use crate::paths::{create_private_folder, read_json, write_json};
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
    /// Whether the pause is a [local one](local_pauses).
    #[serde(skip)]
    pub is_paused_locally: bool,
}

impl Overrides {
    /// Reads the stored overrides, and adds the [local pauses](local_pauses) to them.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is damaged.
    pub fn read(paths: &Paths) -> io::Result<Self> {
        let mut overrides: Self = read_json(&paths.overrides())?;
        for line in local_pauses(paths)? {
            let of_line = overrides.0.entry(line).or_default();
            of_line.paused_until_ms = Some(i64::MAX);
            of_line.is_paused_locally = true;
        }
        Ok(overrides)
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

/// Returns the lines that an operator has paused on this machine, while the cluster was out of
/// reach. The worker passes such a pause on, and ends it here once the cluster has it.
///
/// # Errors
/// Fails if their folder exists, but cannot be read.
pub fn local_pauses(paths: &Paths) -> io::Result<BTreeSet<LineId>> {
    let entries = match fs::read_dir(paths.pauses_folder()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };

    let mut lines = BTreeSet::new();
    for entry in entries {
        lines.extend(entry?.file_name().to_string_lossy().parse::<LineId>());
    }
    Ok(lines)
}

/// Begins or ends a [local pause](local_pauses), and returns when that is on disk.
///
/// # Errors
/// Fails if the folder of these pauses cannot be written.
pub fn set_local_pause(paths: &Paths, line: LineId, is_paused: bool) -> io::Result<()> {
    let folder = paths.pauses_folder();
    create_private_folder(&folder)?;

    let marker = folder.join(line.to_string());
    if is_paused {
        File::create(marker)?;
    } else if marker.exists() {
        fs::remove_file(marker)?;
    }
    File::open(folder)?.sync_all()
}

/// The names of the tasks of a machine's jobs, as the worker has last heard them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskNames(pub BTreeMap<LineId, String>);

impl TaskNames {
    /// Reads the stored names.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is damaged.
    pub fn read(paths: &Paths) -> io::Result<Self> {
        read_json(&paths.task_names())
    }

    /// Stores the names.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, paths: &Paths) -> io::Result<()> {
        write_json(&paths.task_names(), self)
    }
}

/// Deletes what belongs to the machine from whose disk this one was copied: its overrides, the
/// names of its tasks, and the records of its starts.
///
/// # Errors
/// Fails if a file cannot be deleted.
pub fn forget_original(paths: &Paths) -> io::Result<()> {
    if !paths.state_folder().exists() {
        return Ok(());
    }

    Overrides::default().write(paths)?;
    TaskNames::default().write(paths)?;
    for line in local_pauses(paths)? {
        set_local_pause(paths, line, false)?;
    }

    let this_boot = attempts::boot_id();
    for name in attempts::list(paths)? {
        let record = StartRecord::read(&name.open(paths)?);
        if record.is_none_or(|record| record.boot_id != this_boot) {
            fs::remove_file(name.path(paths))?;
        }
    }
    Ok(())
}
