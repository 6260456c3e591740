//! Names the lines of a crontab, and recognizes a line that has come back after a take-over.

use super::command::split_words;
use super::{CrontabPlace, Line, read_lines, split_command_and_stdin};
use crate::dialects::Dialect;
use crate::origin::{has_marked_line, take_over_marker};
use crate::plan::short_hash;
use crate::shell;

/// A comment with more words than this is a sentence, and makes a bad name.
const COMMENT_WORDS_MAX: usize = 4;

/// Maximum number of words that a name takes from a line.
const NAME_WORDS_MAX: usize = 6;

impl Line<'_> {
    /// Returns the user and the command, without differences in whitespace. `owner` is the user of
    /// a personal crontab.
    pub(super) fn identity(&self, owner: Option<&str>) -> String {
        owner.into_iter().chain(self.rest.split_whitespace()).collect::<Vec<_>>().join(" ")
    }

    fn fingerprint(&self) -> String {
        short_hash(&self.identity(Some(&self.schedule)))
    }

    /// Returns the name that a person would give: that of the file, followed by Ansible's name, a
    /// short comment, or the command.
    pub(super) fn name(&self, owner: Option<&str>, file: &str) -> String {
        let is_title = |text: &&str| {
            text.starts_with(char::is_alphabetic)
                && !text.contains('/')
                && text.split(' ').count() <= COMMENT_WORDS_MAX
        };
        let managed = ["Ansible: ", "Puppet Name: ", "Chef Name: "]
            .iter()
            .find_map(|lead| self.comment.strip_prefix(lead));
        let title = managed.or(Some(self.description.as_str()).filter(is_title)).map_or_else(
            || {
                let command = split_words(self.rest, owner.is_none().into()).1;
                shell::name_from_command(&split_command_and_stdin(command, Dialect::Debian).0)
            },
            str::to_lowercase,
        );
        let mut words: Vec<&str> = match (owner, file) {
            (Some(owner), _) if ["-", "", owner].contains(&file) => Vec::new(),
            (None, "-" | "") => vec!["crontab"],
            _ => file.split('-').collect(),
        };
        for word in
            title.split(|c: char| !c.is_alphanumeric() && !"._".contains(c)).take(NAME_WORDS_MAX)
        {
            let word = word.trim_end_matches(".sh").trim_matches('.');
            if !word.is_empty() && !words.contains(&word) {
                words.push(word);
            }
        }
        // No user name contains a tilde, so a user cannot produce the name of another user's task.
        owner.map(|owner| format!("{owner}~")).unwrap_or_default() + &words.join("-")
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
        match text.splitn(3, '#').collect::<Vec<_>>()[..] {
            [unit] if unit.ends_with(".timer") => Some(Self::Timer(unit)),
            [path, fingerprint, task] => Some(Self::Line(OriginalLine { path, fingerprint, task })),
            _ => None,
        }
    }

    /// Returns the value of `replaces` for the line with this number in the text of a crontab.
    pub fn describe_line(path: &str, crontab: &str, number: usize, task: &str) -> String {
        let line =
            read_lines(crontab, Dialect::Cronie).into_iter().find(|line| line.number == number);
        format!("{path}#{}#{task}", line.map(|line| line.fingerprint()).unwrap_or_default())
    }
}

impl OriginalLine<'_> {
    /// Returns the numbers of the active lines that run the job. A line that differs from the
    /// original counts only if it has the task's name and the marked line is gone, as after a
    /// changed playbook. Beside the marked line, it is a new job.
    pub fn find_active(&self, crontab: &str) -> Vec<usize> {
        let owner = if let CrontabPlace::Spool(user) = CrontabPlace::of(self.path) {
            Some(user)
        } else {
            None
        };
        let has_name = |line: &Line<'_>| {
            let name =
                format!(".{}", line.name(owner, self.path.rsplit('/').next().unwrap_or_default()));
            let hash = format!("-{}", short_hash(&line.identity(owner)));
            let unnumbered = self.task.trim_end_matches(char::is_numeric).trim_end_matches('-');
            [self.task, unnumbered].iter().any(|task| task.trim_end_matches(&hash).ends_with(&name))
        };
        let lines = read_lines(crontab, Dialect::Cronie).into_iter();
        let (mut found, others): (Vec<_>, Vec<_>) =
            lines.partition(|line| self.fingerprint == line.fingerprint());
        if found.is_empty() && !has_marked_line(crontab.as_bytes(), &take_over_marker(self.task)) {
            found.extend(
                others.into_iter().filter(|line| line.schedule != "@reboot" && has_name(line)),
            );
        }
        found.iter().map(|line| line.number).collect()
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
