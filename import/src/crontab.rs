//! Crontabs: of the system, with a user in each line, and of users.

use crate::Dialect;
use crate::expression::Context;
use crate::plan::{File, Job, JobDraft, make_names_unique, short_hash};
use sched_proto::action::{Action, CommandAction};
use std::collections::BTreeMap;

/// Words of a command in the name of its task: enough for `php artisan queue:restart`.
const NAME_WORDS_MAX: usize = 3;
/// Characters of each of these words.
const NAME_WORD_CHARS_MAX: usize = 24;

/// Reads crontabs as the cron of `dialect` reads them.
pub fn import_crontabs(files: &[File], dialect: Dialect, context: &Context<'_>) -> Vec<Job> {
    let jobs = files
        .iter()
        .flat_map(|file| Crontab::new(file, dialect, context).into_jobs());
    make_names_unique(jobs.collect(), |job| &job.schedule, context)
}

/// A crontab while it is read, with the settings of the lines above.
struct Crontab<'a> {
    file: &'a File,
    dialect: Dialect,
    context: &'a Context<'a>,
    /// Whether a user stands before each command.
    has_users: bool,
    variables: BTreeMap<String, String>,
    /// The comment directly above.
    comment: Vec<&'a str>,
}

impl<'a> Crontab<'a> {
    fn new(file: &'a File, dialect: Dialect, context: &'a Context<'a>) -> Self {
        let is_of_system = file.name() == "crontab" || file.folder() == "cron.d";
        Self {
            file,
            dialect,
            context,
            has_users: is_of_system && dialect != Dialect::Busybox,
            variables: BTreeMap::new(),
            comment: Vec::new(),
        }
    }

    /// Returns whose crontab it is.
    fn owner(&self) -> Option<&str> {
        let is_of_user = matches!(self.file.folder(), "crontabs" | "cron" | "tabs");
        self.file.owner.as_deref().or(is_of_user.then(|| self.file.name()))
    }

    /// Why the cron does not read the file at all.
    fn ignore_reason(&self) -> Option<&'static str> {
        let name = self.file.name();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        match self.dialect {
            Dialect::Debian if self.file.folder() == "cron.d" && !name.chars().all(is_plain) => Some(
                "is in a file that the cron there ignores: its name has other characters than letters, digits, - and _",
            ),
            Dialect::Cronie if name.starts_with('.') || name.ends_with('~') => {
                Some("is in a file that the cron there ignores, because of its name")
            }
            _ => None,
        }
    }

    fn into_jobs(mut self) -> Vec<Job> {
        let (mut jobs, mut refused) = (Vec::new(), None);
        for (number, line) in self.file.text.lines().enumerate() {
            let line = line.trim_start();
            if let Some(comment) = line.strip_prefix('#') {
                self.comment.push(comment.trim());
            } else if line.is_empty() {
                self.comment.clear();
            } else if let Some((name, value)) = parse_variable(line) {
                self.variables.insert(name.to_owned(), value.to_owned());
                self.comment.clear();
            } else {
                let job = self.parse_job(number + 1, line);
                if job.is_invalid {
                    refused.get_or_insert(number + 1);
                }
                jobs.push(job);
                self.comment.clear();
            }
        }
        let ignored = self.ignore_reason().map(str::to_owned);
        // Debian's cron takes all lines of a file or none.
        let broken = refused.filter(|_| self.dialect == Dialect::Debian);
        let broken =
            broken.map(|line| format!("does not run there: the cron ignores the whole file, because of line {line}"));
        if let Some(why) = ignored.or(broken) {
            for job in jobs.iter_mut().filter(|job| job.task.is_some()) {
                job.task = None;
                (job.there, job.here) = (Vec::new(), Vec::new());
                (job.differences, job.left_out) = (Vec::new(), vec![why.clone()]);
            }
        }
        jobs
    }

    /// Reads a job.
    fn parse_job(&self, number: usize, line: &str) -> Job {
        let mut draft = JobDraft {
            source: format!("{}:{number}", self.file.path),
            description: self.description(),
            ..JobDraft::default()
        };
        // In cronie, a `-` keeps the run out of the log.
        let line = match self.dialect {
            Dialect::Cronie => line.strip_prefix('-').unwrap_or(line),
            _ => line,
        };
        let fields = if line.starts_with('@') { 1 } else { 5 };
        let (schedule, rest) = split_words(line, fields);
        let (user, command) = match self.has_users {
            true => split_words(rest, 1),
            false => (self.owner().unwrap_or_default(), rest),
        };
        draft.origin = Some(crate::Origin::CronLine {
            path: self.file.path.clone(),
            number,
            user: user.to_owned(),
            command: command.to_owned(),
        });
        draft.schedule = schedule.split_whitespace().collect::<Vec<_>>().join(" ");
        // A line has no name, so what it does is its identity. Its schedule may change.
        let identity: Vec<&str> = std::iter::once(user).chain(command.split_whitespace()).collect();
        let (command, stdin) = match self.dialect {
            Dialect::Busybox => (command.to_owned(), String::new()),
            _ => split_command_and_stdin(command),
        };
        draft.name = format!(
            "{}-{}-{}",
            self.file_name(),
            name_from_command(&command),
            short_hash(&identity.join(" "))
        );
        if command.is_empty() {
            return draft.into_invalid_job("has no command");
        }
        if draft.schedule == "@reboot" {
            return draft.into_skipped_job("starts when the machine does; a cluster does not start");
        }
        // Runs start side by side, and those that the machine sleeps through are lost.
        draft.set_policy("overlap", "allow");
        draft.set_policy("missed", "skip");
        draft.set_policy("delivery", "at-most-once");
        let mail_to = self.variables.get("MAILTO").map(String::as_str).unwrap_or_default();
        for address in mail_to.split(',').map(str::trim).filter(|address| !address.is_empty()) {
            draft.mail_on_failure(address);
        }
        if let Some(minutes) = self.dialect_variable("RANDOM_DELAY", Dialect::Cronie)
            && let Ok(minutes @ 1..) = minutes.parse::<u32>()
        {
            draft.jitter_ms = u64::from(minutes) * 60_000;
            let what = "the random delay is one for all jobs there, until the cron restarts; here each run has its own";
            draft.differences.push(what.to_owned());
        }
        let text = match self.dialect_variable("CRON_TZ", Dialect::Cronie) {
            Some(zone) => format!("CRON_TZ={zone} {}", draft.schedule),
            None => draft.schedule.clone(),
        };
        if text.contains('~') && self.dialect == Dialect::Cronie {
            let what = "the random number is drawn again whenever the cron there reads the file; here it stays";
            draft.differences.push(what.to_owned());
        }
        let action = self.action(&command, stdin, user);
        let expression = crate::translate_expression(self.dialect, &text, self.context);
        draft.finish("crontab", expression, action, self.context)
    }

    /// Returns a variable that only one cron knows.
    fn dialect_variable(&self, name: &str, dialect: Dialect) -> Option<&str> {
        let value = self.variables.get(name).filter(|_| self.dialect == dialect);
        value.map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the comment above a job, unless it is a drawing of the fields.
    fn description(&self) -> String {
        let text = self.comment.join(" ");
        let is_drawing = self
            .comment
            .iter()
            .any(|line| line.contains('|') || line.contains("* "));
        if is_drawing { String::new() } else { text }
    }

    fn file_name(&self) -> String {
        let name = self.file.name();
        let owner = self.owner().unwrap_or("crontab");
        if name == "-" || name.is_empty() {
            owner.to_owned()
        } else {
            name.to_owned()
        }
    }

    /// Returns the action: the shell, with the variables and in the folder that the cron gives it.
    fn action(&self, command: &str, stdin: String, user: &str) -> Action {
        let mut env = self.variables.clone();
        env.remove("MAILTO");
        let shell = env.get("SHELL").map_or("/bin/sh", String::as_str).to_owned();
        if self.dialect != Dialect::Busybox {
            env.entry("PATH".to_owned())
                .or_insert_with(|| "/usr/bin:/bin".to_owned());
        }
        let dir = env.get("HOME").cloned();
        // Without an argument, `cd` goes to the home of the user.
        let command = match dir {
            None if !command.starts_with("cd ") => format!("cd; {command}"),
            _ => command.to_owned(),
        };
        Action::Command(CommandAction {
            argv: vec![shell, "-c".to_owned(), command],
            env,
            dir,
            stdin: stdin.into(),
            user: Some(user.to_owned()).filter(|user| !user.is_empty()),
            // Services that a job restarts stay.
            keep_processes: true,
            ..CommandAction::default()
        })
    }
}

/// Reads `NAME=value`, with or without quotes and blanks.
fn parse_variable(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = strip_quotes(name.trim());
    let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_name.then(|| (name, strip_quotes(value.trim())))
}

fn strip_quotes(text: &str) -> &str {
    let inner = ['"', '\'']
        .iter()
        .find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    inner.unwrap_or(text)
}

/// Splits off the first words.
fn split_words(text: &str, words: usize) -> (&str, &str) {
    let mut rest = text;
    for _ in 0..words {
        rest = rest.trim_start();
        rest = &rest[rest.find(char::is_whitespace).unwrap_or(rest.len())..];
    }
    (text[..text.len() - rest.len()].trim(), rest.trim_start())
}

/// Splits a command at its first `%`: the rest is its input, in which `%` ends a line. `\%` is a plain `%`.
fn split_command_and_stdin(text: &str) -> (String, String) {
    let mut parts = vec![String::new()];
    let mut chars = text.trim_end().chars().peekable();
    while let Some(c) = chars.next() {
        let last = parts.len() - 1;
        match c {
            '\\' if chars.next_if_eq(&'%').is_some() => parts[last].push('%'),
            '%' => parts.push(String::new()),
            c => parts[last].push(c),
        }
    }
    let command = parts.remove(0).trim_end().to_owned();
    let input = parts.iter().map(|line| format!("{line}\n")).collect();
    (command, input)
}

/// Returns the words that say what a shell command is about: its program and first arguments. Commands that only prepare do not count,
/// nor do programs that start another one, options, numbers and redirections.
fn name_from_command(command: &str) -> String {
    let is_break = |c: char| "&|;{}()".contains(c);
    let mut commands = command.split(is_break).map(|part| {
        let words = part.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        words.skip_while(|word| word.contains('=')).collect::<Vec<_>>()
    });
    let prepares = |word: &str| {
        matches!(
            word,
            "test" | "[" | "cd" | "if" | "then" | "command" | "exit" | "fi" | "." | "source" | "export" | "sleep"
        )
    };
    let words = commands.find(|words| words.first().is_some_and(|word| !prepares(word)));
    let words = words
        .iter()
        .flatten()
        .take_while(|word| !word.contains(['<', '>', '`', '#']));
    let mut names = words
        .filter(|word| !word.starts_with('-') && !word.contains(['=', '$', '@']))
        .filter(|word| word.contains('/') || word.starts_with(char::is_alphabetic))
        .filter_map(|word| word.trim_end_matches('/').rsplit('/').next())
        .filter(|name| name.starts_with(char::is_alphanumeric));
    let mut found: Vec<String> = Vec::new();
    while let Some(name) = names.next().filter(|_| found.len() < NAME_WORDS_MAX) {
        match name {
            // Its first argument is the lock.
            "flock" if found.is_empty() => _ = names.next(),
            "run-parts" | "nice" | "ionice" | "timeout" | "nohup" | "chronic" | "env" | "exec" if found.is_empty() => {}
            name => {
                let plain = |c: char| {
                    if c.is_alphanumeric() || "._".contains(c) {
                        c
                    } else {
                        '-'
                    }
                };
                found.push(name.chars().take(NAME_WORD_CHARS_MAX).map(plain).collect());
            }
        }
    }
    if found.is_empty() {
        "job".to_owned()
    } else {
        found.join("-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_name_is_derived_from_program_and_arguments() {
        for (command, expected) in [
            ("php app send-invoices", "php-app-send-invoices"),
            (
                "cd /srv && php artisan queue:restart >> /var/log/q 2>&1",
                "php-artisan-queue-restart",
            ),
            (
                ". venv/bin/activate && python manage.py clearsessions",
                "python-manage.py-clearsessions",
            ),
            ("nice -n 19 flock -n /run/b.lock /opt/borg-backup.sh", "borg-backup.sh"),
            (
                "test -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }",
                "cron.daily",
            ),
            ("curl -u ann@example.org https://example.org/a,b", "curl-a-b"),
            ("> /tmp/x", "job"),
        ] {
            assert_eq!(name_from_command(command), expected, "{command}");
        }
    }
}
