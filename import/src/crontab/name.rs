//! Names the lines of a crontab.

use sched_crontab::{managed_name, shell};

use super::command::split_words;
use super::{Line, split_command_and_stdin};
use crate::dialects::Dialect;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crontab::read_lines;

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
        ] {
            assert_eq!(read_lines(text, Dialect::Debian)[0].name(None, file), expected);
        }
    }
}
