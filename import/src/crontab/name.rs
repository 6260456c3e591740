//! Names the lines of a crontab, and recognizes a line that has come back after a take-over.

use sched_crontab::{managed_name, shell};

use super::command::split_words;
use super::{CrontabPlace, Line, read_lines, split_command_and_stdin};
use crate::dialects::Dialect;
use crate::origin::{has_marked_line, take_over_marker};
use crate::plan::short_hash;

/// A comment with more words than this is a sentence, and makes a bad name.
const COMMENT_WORDS_MAX: usize = 4;

/// Maximum number of words that a name takes from a line.
const NAME_WORDS_MAX: usize = 6;

impl Line<'_> {
    /// Returns the user and the command, without differences in whitespace. `owner` is the user of
    /// a personal crontab.
    pub(super) fn identity(&self, owner: Option<&str>) -> String {
        let mut words: Vec<&str> = Vec::new();
        if let Some(owner) = owner {
            words.push(owner);
        }
        words.extend(self.rest.split_whitespace());
        words.join(" ")
    }

    /// Returns a hash of the schedule and the text after it.
    fn fingerprint(&self) -> String {
        short_hash(&self.identity(Some(&self.schedule)))
    }

    /// Returns the name for the line's task: the name of the file, followed by the line's title. A
    /// personal crontab adds the prefix `OWNER~`. The file's name is left out if it only repeats
    /// the owner, or is `-` for standard input.
    pub(super) fn name(&self, owner: Option<&str>, file: &str) -> String {
        let mut words: Vec<&str> = match (owner, file) {
            (Some(owner), _) if ["-", "", owner].contains(&file) => Vec::new(),
            (None, "-" | "") => vec!["crontab"],
            _ => file.split('-').collect(),
        };

        let title = self.title(owner);
        let is_separator = |c: char| !c.is_alphanumeric() && !"._".contains(c);
        for word in title.split(is_separator).take(NAME_WORDS_MAX) {
            let word = word.trim_end_matches(".sh").trim_matches('.');
            if !word.is_empty() && !words.contains(&word) {
                words.push(word);
            }
        }

        // No user name contains a tilde, so a user cannot produce the name of another user's task.
        let name = words.join("-");
        match owner {
            Some(owner) => format!("{owner}~{name}"),
            None => name,
        }
    }

    /// Returns what a person would call the job. In order of preference: its name in a tool such as
    /// Ansible, a short comment, or words from the command.
    fn title(&self, owner: Option<&str>) -> String {
        if let Some(name) = managed_name(self.comment) {
            return name.to_lowercase();
        }

        let has_short_comment = self.description.starts_with(char::is_alphabetic)
            && !self.description.contains('/')
            && self.description.split(' ').count() <= COMMENT_WORDS_MAX;
        if has_short_comment {
            return self.description.to_lowercase();
        }

        // In a system crontab, the user comes before the command.
        let user_word_count = if owner.is_some() { 0 } else { 1 };
        let (_, text) = split_words(self.rest, user_word_count);
        let (command, _) = split_command_and_stdin(text, Dialect::Debian);
        shell::name_from_command(&command)
    }
}

/// What a task has replaced. Its action stores this in `replaces`, so that a worker can tell
/// without any record on its machine whether cron or systemd runs the job again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Original<'a> {
    /// A timer, written as its name.
    Timer(&'a str),
    /// A line of a crontab, written as `PATH#FINGERPRINT#TASK`.
    Line(OriginalLine<'a>),
}

/// The line of a crontab that a task has replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OriginalLine<'a> {
    /// The crontab.
    pub path: &'a str,
    /// A hash of schedule, user and command.
    fingerprint: &'a str,
    /// The name of the task in the line's marker.
    task: &'a str,
}

impl<'a> Original<'a> {
    /// Reads the value of `replaces`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.splitn(3, '#').collect();
        match parts[..] {
            [unit] if unit.ends_with(".timer") => Some(Self::Timer(unit)),
            [path, fingerprint, task] => Some(Self::Line(OriginalLine { path, fingerprint, task })),
            _ => None,
        }
    }

    /// Returns the value of `replaces` for the line with this number in the text of a crontab.
    pub fn describe_line(path: &str, crontab: &str, number: usize, task: &str) -> String {
        let lines = read_lines(crontab, Dialect::Cronie);
        let line = lines.iter().find(|line| line.number == number);
        let fingerprint = line.map(Line::fingerprint).unwrap_or_default();
        format!("{path}#{fingerprint}#{task}")
    }
}

impl OriginalLine<'_> {
    /// Returns the numbers of the active lines that run the job. A line that differs from the
    /// original counts only if it has the task's name and the marked line is gone, as after a
    /// changed playbook. Beside the marked line, it is a new job.
    pub fn find_active(&self, crontab: &str) -> Vec<usize> {
        let lines = read_lines(crontab, Dialect::Cronie);

        let unchanged_lines: Vec<usize> = lines
            .iter()
            .filter(|line| self.fingerprint == line.fingerprint())
            .map(|line| line.number)
            .collect();
        if !unchanged_lines.is_empty() {
            return unchanged_lines;
        }

        if has_marked_line(crontab.as_bytes(), &take_over_marker(self.task)) {
            return Vec::new();
        }

        lines
            .iter()
            .filter(|line| line.schedule != "@reboot" && self.has_task_name(line))
            .map(|line| line.number)
            .collect()
    }

    /// Whether the task is named after `line`. The task's name has a prefix before a dot, and may
    /// end with a hash and a number.
    fn has_task_name(&self, line: &Line<'_>) -> bool {
        let owner = match CrontabPlace::of(self.path) {
            CrontabPlace::Spool(user) => Some(user),
            CrontabPlace::System | CrontabPlace::Unknown => None,
        };
        let file_name = self.path.rsplit('/').next().unwrap_or_default();
        let name = format!(".{}", line.name(owner, file_name));
        let hash = format!("-{}", short_hash(&line.identity(owner)));

        let unnumbered = self.task.trim_end_matches(char::is_numeric).trim_end_matches('-');
        [self.task, unnumbered].iter().any(|task| task.trim_end_matches(&hash).ends_with(&name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_comes_from_ansible_a_short_comment_or_the_command() {
        for (file, text, expected) in [
            (
                "popularity-contest",
                "@daily root /etc/cron.daily/popularity-contest --crond",
                "popularity-contest",
            ),
            ("backup", "@daily root /opt/backup.sh", "backup"),
            (
                "shop",
                "# m h dom | mon\n#Ansible: Send the invoices\n@daily root php app x",
                "shop-send-the-invoices",
            ),
            ("shop", "# Nightly backup.\n@daily root tar c /srv", "shop-nightly-backup"),
            ("shop", "# Ann has added this for the audit\n@daily root report", "shop-report"),
            (
                "shop",
                "# Old\n# taken over by sched as a.b: @daily root b\n# Clean up\n@daily root rm x",
                "shop-clean-up",
            ),
        ] {
            assert_eq!(read_lines(text, Dialect::Debian)[0].name(None, file), expected);
        }
    }

    #[test]
    fn restored_line_is_told_from_a_new_job() {
        let replaces =
            Original::describe_line("/etc/cron.d/db", "@daily root dump --all\n", 1, "a.db-dump");
        let Some(Original::Line(original)) = Original::parse(&replaces) else {
            panic!("{replaces}")
        };

        let marked = "# taken over by sched as a.db-dump: @daily root dump --all\n";
        for (first, second, expected) in [
            (marked, "", false),
            (marked, "@daily  root dump --all", true),
            (marked, "@hourly root dump --quick", false),
            ("\n", "@hourly root dump --quick", true),
            ("# Another name\n", "@daily root dump --all", true),
            ("\n", "@reboot root dump --all", false),
            ("\n", "@daily root vacuum", false),
        ] {
            assert_eq!(
                original.find_active(&format!("{first}{second}\n")),
                Vec::from_iter(expected.then_some(2)),
                "{first}{second}"
            );
        }
    }
}
