//! What the stand-in tells about a line of a crontab, and about a crontab that cron ignores.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use sched_crontab::{CrontabKind, Job, read_crontab};
use serde::{Deserialize, Serialize};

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
    /// Path of the shell that runs the command.
    pub shell: String,
    /// The comment in the line above.
    pub comment: String,
}

impl Line {
    pub(crate) fn without_id(file: &str, job: &Job) -> Self {
        // A comment may be a line that was switched off, and has a password.
        let uncommented = job.comment.trim_start_matches(['#', ' ', '\t']).to_owned() + "\n";
        let jobs = read_crontab(uncommented.as_bytes(), CrontabKind::User(&job.user));
        let is_job = jobs.is_ok_and(|jobs| !jobs.is_empty());
        let is_private = is_job || job.comment.contains(['=', '%']);
        let comment = if is_private { "" } else { &job.comment };

        Self {
            id: LineId::default(),
            file: file.to_owned(),
            number: job.number,
            user: job.user.clone(),
            schedule: job.schedule_text.clone(),
            command: String::from_utf8_lossy(job.command.trim_ascii()).into_owned(),
            shell: job.shell(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_that_was_switched_off_is_no_comment() {
        for (comment, expected) in [
            ("3 copies of the shop", "3 copies of the shop"),
            ("0 3 * * * root mysqldump -psesame", ""),
            ("# @daily root mysqldump -psesame", ""),
            ("PASSWORD=sesame", ""),
        ] {
            let text = format!("#{comment}\n@daily root backup\n");
            let jobs = read_crontab(text.as_bytes(), CrontabKind::System).unwrap();
            assert_eq!(Line::without_id("/etc/crontab", &jobs[0]).comment, expected);
        }
    }
}
