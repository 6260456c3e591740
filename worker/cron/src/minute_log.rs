//! The file `minute`, by which a restarted stand-in goes on where its predecessor has stopped.
//!
//! ```text
//! 29876543 29876543          the clock before the round that is under way
//! 00f1e2d3c4b5a697 29876544  a line, and the local minute for which it has started in that round
//! ```
//!
//! A line is logged before it starts, so none starts twice. When a round is complete, the file is
//! replaced by one that has only the new clock. It lies in `/run`, so it needs no disk, and a stop
//! of the service deletes it: as under cron, the minutes of a stop are not made up for.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use crate::clock::MinuteClock;
use crate::{LineId, Paths};

pub(crate) struct MinuteLog {
    path: PathBuf,
    /// The starts of the round that is under way.
    started: BTreeSet<(LineId, i64)>,
}

impl MinuteLog {
    /// Reads the log of a predecessor, and returns it with that one's clock. Without a log, the
    /// minute `now` counts as over, as it does for a cron that starts.
    pub(crate) fn open(paths: &Paths, now: i64) -> io::Result<(Self, MinuteClock)> {
        fs::create_dir_all(paths.runtime_folder())?;
        let path = paths.runtime_folder().join("minute");
        let text = fs::read_to_string(&path).unwrap_or_default();

        let mut rows = text.lines().filter_map(|row| row.split_once(' '));
        let stored_clock = rows.next().and_then(parse_clock);
        let started = rows.filter_map(parse_start).collect();

        let mut log = Self { path, started };
        let clock = stored_clock.unwrap_or(MinuteClock::after(now));
        if stored_clock.is_none() {
            log.complete_round(clock)?;
        }
        Ok((log, clock))
    }

    /// Deletes the log of a predecessor, if there is one.
    pub(crate) fn delete(paths: &Paths) -> io::Result<()> {
        match fs::remove_file(paths.runtime_folder().join("minute")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    /// Logs that a line starts for a local minute. Returns `false` if it has started before.
    pub(crate) fn claim(&mut self, line: LineId, minute: i64) -> io::Result<bool> {
        if !self.started.insert((line, minute)) {
            return Ok(false);
        }

        let mut file = File::options().append(true).create(true).open(&self.path)?;
        file.write_all(format!("{line} {minute}\n").as_bytes())?;
        Ok(true)
    }

    /// Logs that all lines up to `clock` have started.
    pub(crate) fn complete_round(&mut self, clock: MinuteClock) -> io::Result<()> {
        self.started.clear();

        let new_path = self.path.with_extension("new");
        fs::write(&new_path, format!("{} {}\n", clock.seen, clock.reached))?;
        fs::rename(new_path, &self.path)
    }

    /// Deletes the log after a failed write. It may lack a start, which a successor would repeat.
    pub(crate) fn discard(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn parse_clock((seen, reached): (&str, &str)) -> Option<MinuteClock> {
    // The narrow type keeps the arithmetic on a damaged number from overflowing.
    let seen: i32 = seen.parse().ok()?;
    let reached: i32 = reached.parse().ok()?;
    Some(MinuteClock { seen: seen.into(), reached: reached.into() })
}

fn parse_start((line, minute): (&str, &str)) -> Option<(LineId, i64)> {
    Some((line.parse().ok()?, minute.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_completes_the_round_and_repeats_no_start() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());

        let (mut log, clock) = MinuteLog::open(&paths, 10).unwrap();
        assert_eq!(clock, MinuteClock::after(10));
        assert!(log.claim(LineId(1), 11).unwrap());

        let (mut log, clock) = MinuteLog::open(&paths, 11).unwrap();
        assert_eq!(clock, MinuteClock::after(10));
        assert!(!log.claim(LineId(1), 11).unwrap());
        assert!(log.claim(LineId(2), 11).unwrap());
        log.complete_round(MinuteClock::after(11)).unwrap();

        let (_, clock) = MinuteLog::open(&paths, 11).unwrap();
        assert_eq!(clock, MinuteClock::after(11));
    }
}
