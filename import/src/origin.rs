//! Records where an imported job comes from, and disables the original job when this scheduler
//! takes it over.
//!
//! To disable a crontab line, this module comments it out and adds a marker with the task's name.
//! With the marker, the line can be restored even after other edits to the crontab. The caller
//! reads and writes the files.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// File name of the systemd drop-in that disables a timer after its job was taken over. The name
/// sorts last, so that no other drop-in can reset the condition that this file sets.
pub const TAKE_OVER_DROP_IN: &str = "zz-sched-take-over.conf";

/// The line of a crontab, or the timer, that a job comes from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A line of a crontab.
    CronLine {
        /// The crontab.
        path: String,
        /// The number of the line, counted from 1.
        number: usize,
        /// The user that runs the command.
        user: String,
        /// The command exactly as in the crontab, including any `%` and the standard input after
        /// it.
        command: String,
    },
    /// A timer of systemd.
    Timer {
        /// Path of the timer's unit file. For an instance of a template, this is the template's
        /// file.
        path: String,
        /// The timer's name, such as `logrotate.timer`.
        unit: String,
        /// The service that the timer starts.
        service: String,
        /// The service's description. Some versions of systemd log the description instead of the
        /// service's name.
        description: String,
        /// The timer's `AccuracySec` setting, in milliseconds.
        accuracy_ms: u64,
    },
}

/// Returns the prefix that comments out a crontab line and names the task that replaces it.
pub fn take_over_marker(task: &str) -> String {
    format!("{MARKER_START}{task}: ")
}

/// The beginning of every take-over marker.
pub(crate) const MARKER_START: &str = "# taken over by sched as ";

/// Splits a crontab into lines, keeping the line endings. It works on bytes, because comments may
/// have any encoding.
fn split_lines(crontab: &[u8]) -> impl Iterator<Item = &[u8]> {
    crontab.split_inclusive(|byte| *byte == b'\n')
}

fn split_words(line: &[u8]) -> Vec<&[u8]> {
    line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect()
}

fn is_active_line(line: &[u8], command: &str) -> bool {
    let line = String::from_utf8_lossy(line);
    !line.trim_start().starts_with('#') && line.contains(command)
}

/// Whether a line of a crontab runs this command.
pub fn has_active_line(crontab: &[u8], command: &str) -> bool {
    split_lines(crontab).any(|line| is_active_line(line, command))
}

/// Whether a line of a crontab has this marker.
pub fn has_marked_line(crontab: &[u8], marker: &str) -> bool {
    split_lines(crontab).any(|line| line.starts_with(marker.as_bytes()))
}

/// Returns the crontab with `marker` inserted at the start of line `number`. Returns `None` if that
/// line does not run `command`.
pub fn mark_line(crontab: &[u8], number: usize, command: &str, marker: &str) -> Option<Vec<u8>> {
    let mut lines: Vec<&[u8]> = split_lines(crontab).collect();
    let index = number.checked_sub(1)?;
    let line = lines.get(index)?;
    if !is_active_line(line, command) {
        return None;
    }

    // The marker has no line ending, so it becomes the start of the line that follows it.
    lines.insert(index, marker.as_bytes());
    Some(lines.concat())
}

/// Returns the crontab with `marker` removed from every line that starts with it. This works even
/// if the line has moved since it was marked. A line that was added and taken over several times is
/// restored once.
pub fn unmark_line(crontab: &[u8], marker: &str) -> Vec<u8> {
    let mut restored_lines = BTreeSet::new();
    let mut output = Vec::new();
    for line in split_lines(crontab) {
        let Some(original) = line.strip_prefix(marker.as_bytes()) else {
            output.extend_from_slice(line);
            continue;
        };

        let is_first_copy = restored_lines.insert(split_words(line));
        if is_first_copy {
            output.extend_from_slice(original);
        }
    }
    output
}

/// Returns the crontab without the marked lines that someone has added again, so that an undo does
/// not double them.
pub fn drop_restored_lines(crontab: &[u8], marker: &str) -> Vec<u8> {
    let all_lines: BTreeSet<_> = split_lines(crontab).map(split_words).collect();
    let is_kept = |line: &&[u8]| {
        line.strip_prefix(marker.as_bytes())
            .is_none_or(|original| !all_lines.contains(&split_words(original)))
    };
    split_lines(crontab).filter(is_kept).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_equal_lines_is_marked_and_restored_after_other_edits() {
        let crontab = b"A=1\r\n  @daily backup\n  @daily backup";
        let marker = take_over_marker("web1.backup");
        let marked = mark_line(crontab, 3, "backup", &marker).expect("the line");
        assert_eq!(marked, format!("A=1\r\n  @daily backup\n{marker}  @daily backup").as_bytes());
        assert_eq!(unmark_line(&marked, &take_over_marker("web1.back")), marked);
        let edit = &b"# caf\xe9\n"[..];
        assert_eq!(unmark_line(&[edit, &marked].concat(), &marker), [edit, crontab].concat());
    }

    #[test]
    fn line_that_has_changed_is_not_marked() {
        for number in 0..4 {
            assert_eq!(mark_line(b"# @daily backup\n@daily other\n", number, "backup", "#"), None);
        }
    }

    #[test]
    fn line_that_came_back_with_other_blanks_is_restored_once() {
        assert_eq!(drop_restored_lines(b"#m @daily a\n@daily\ta\n", "#m "), b"@daily\ta\n");
        assert_eq!(unmark_line(b"#m @daily a\n#m @daily\ta\n", "#m "), b"@daily a\n");
    }
}
