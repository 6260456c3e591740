//! Imports system crontabs, which name a user in each line, and the crontabs of single users.
//!
//! The kind of a crontab follows from its path or from the operator's flags. It is never guessed
//! from the content, because a user could then write a crontab that runs as root.

mod anacron;
mod command;
mod name;

use std::collections::BTreeMap;
use std::rc::Rc;

use command::{Variables, convert_command, convert_random_delay, split_words};
pub use name::{Original, OriginalLine};
use sched_proto::action::Action;

use crate::dialects::{Dialect, translate_expression};
use crate::expression::Context;
use crate::origin::Origin;
use crate::plan::{File, ImportedJob, check_names, short_hash};
use crate::shell;

/// The longest command that Debian's cron accepts, in bytes.
const DEBIAN_COMMAND_BYTES_MAX: usize = 998;
/// Limits of a user's crontab: the number of jobs, and the total size of their variables. Each job
/// gets its own copy of all variables that are set above its line, and every copy counts towards
/// the size.
const USER_JOBS_MAX: usize = 1000;
const USER_VARIABLES_BYTES_MAX: usize = 512 * 1024;
/// Folders that contain scripts instead of crontabs. For each folder, a line in `/etc/crontab` runs
/// the scripts.
const SCRIPT_FOLDERS: [&str; 4] = ["cron.hourly", "cron.daily", "cron.weekly", "cron.monthly"];

/// The kind of a crontab, as derived from its path. The kind decides which user the jobs run as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrontabPlace<'a> {
    /// `etc/crontab` or a file in `cron.d`. Each line names a user.
    System,
    /// A user's crontab in cron's spool folder. The file name is the user's name.
    Spool(&'a str),
    /// Any other path.
    Unknown,
}

impl<'a> CrontabPlace<'a> {
    /// Classifies a path by its last components only, so that files are also recognized in a copy
    /// of a machine's folders.
    pub fn of(path: &'a str) -> Self {
        let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        match parts[..] {
            [.., "crontabs", user] | [.., "spool", "cron", user] | [.., "cron", "tabs", user] => {
                Self::Spool(user)
            }
            [.., "etc", "crontab"] | [.., "cron.d", _] => Self::System,
            _ => Self::Unknown,
        }
    }
}

/// Imports crontabs, parsing them as the cron implementation `dialect` does. A file named
/// `anacrontab` is parsed by anacron's rules.
///
/// # Errors
/// Fails if neither a file's path nor the operator's flags say which user the crontab belongs to.
pub fn import_crontabs(
    files: &[File],
    dialect: Dialect,
    context: &Context<'_>,
) -> Result<Vec<ImportedJob>, String> {
    let mut jobs = Vec::new();
    for file in files {
        let place = CrontabPlace::of(&file.path);
        let owner = match place {
            CrontabPlace::Spool(_) if file.is_of_system => {
                return Err(format!(
                    "--system: {} is the crontab of one user, who could name any other",
                    file.path
                ));
            }
            CrontabPlace::Spool(user) => Some(file.owner.as_deref().unwrap_or(user)),
            _ => file.owner.as_deref(),
        };
        jobs.extend(match (place, &file.refusal) {
            (_, Some(why)) if file.text.is_empty() => vec![file.to_draft().into_invalid_job(why)],
            _ if SCRIPT_FOLDERS.contains(&file.folder()) => {
                let why = "is a script; import the line of a crontab that runs its folder";
                vec![file.to_draft().into_skipped_job(why)]
            }
            _ if owner.is_some() && has_too_many_jobs(&file.text) => {
                let why = format!(
                    "has more than {USER_JOBS_MAX} jobs, or too many variables for them; split it"
                );
                vec![file.to_draft().into_invalid_job(why)]
            }
            (CrontabPlace::Unknown, _) if file.name() == "anacrontab" => {
                anacron::read_jobs(file, owner.unwrap_or("root"), context)
            }
            (CrontabPlace::Unknown, _) if owner.is_none() && !file.is_of_system => {
                return Err(format!(
                    "{}: its path does not say whose crontab it is; give --user NAME, or \
                     --system if each line names a user",
                    file.path
                ));
            }
            _ => Crontab::new(file, owner, dialect, context).into_jobs(),
        });
    }
    Ok(check_names(jobs, context))
}

/// Whether a user's crontab has too many jobs or variables. Such a crontab would slow down the
/// import for all users.
fn has_too_many_jobs(text: &str) -> bool {
    let mut jobs = 0;
    let mut variables_bytes = 0;
    let mut copied_bytes = 0_usize;
    for line in text.lines().map(str::trim_start) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if parse_variable(line, Dialect::Cronie).is_some() {
            variables_bytes += line.len();
        }
        // Count jobs by Debian's rules to get an upper bound. Debian's cron recognizes fewer lines
        // as variable assignments than cronie does, and treats the remaining lines as jobs.
        if parse_variable(line, Dialect::Debian).is_none() {
            jobs += 1;
            copied_bytes = copied_bytes.saturating_add(variables_bytes);
        }
    }
    jobs > USER_JOBS_MAX || copied_bytes > USER_VARIABLES_BYTES_MAX
}

/// A job's line, with the variables and the comment above it.
struct Line<'a> {
    number: usize,
    schedule: String,
    /// Whether the schedule contains non-ASCII whitespace. This can happen if it was copied from a
    /// web page.
    has_unicode_blank: bool,
    /// The text after the schedule.
    rest: &'a str,
    variables: Rc<Variables>,
    /// The comment directly above the line. It is empty if that comment is an ASCII diagram of the
    /// cron fields.
    description: String,
    /// The last line of that comment.
    comment: &'a str,
}

fn read_lines(text: &str, dialect: Dialect) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut variables = Rc::new(Variables::new());
    let mut comment = Vec::new();
    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        if let Some(text) = line.strip_prefix('#') {
            // Crontab comments become task descriptions, which users with the viewer role can read.
            // Viewers must not see variables or a job's standard input, so skip commented-out lines
            // that contain either.
            let text = text.trim();
            let has_input =
                text.starts_with(|c: char| c == '@' || c.is_ascii_digit()) && text.contains('%');
            if line.starts_with(crate::origin::MARKER_START) {
                comment.clear();
            } else if !has_input && parse_variable(text, dialect).is_none() {
                comment.push(text);
            }
            continue;
        }
        if let Some((name, value)) = parse_variable(line, dialect) {
            Rc::make_mut(&mut variables).insert(name.to_owned(), value.to_owned());
        } else if !line.is_empty() {
            // Ignore a leading `-`. In cronie, it only turns off logging for the job.
            let line =
                line.strip_prefix('-').filter(|_| dialect == Dialect::Cronie).unwrap_or(line);
            let (schedule, rest) = split_words(line, if line.starts_with('@') { 1 } else { 5 });
            let is_drawing = comment.iter().any(|line| line.contains('|') || line.contains("* "));
            lines.push(Line {
                number: index + 1,
                schedule: schedule.split_whitespace().collect::<Vec<_>>().join(" "),
                has_unicode_blank: line[..line.len() - rest.len()]
                    .contains(|c: char| c.is_whitespace() && !c.is_ascii()),
                rest,
                variables: variables.clone(),
                comment: comment.last().copied().unwrap_or_default(),
                description: if is_drawing { String::new() } else { comment.join(" ") },
            });
        }
        comment.clear();
    }
    lines
}

/// Whether a word can be the name of a local user or of a user in a directory service. A word of
/// only digits is rejected, because a worker would read it as a user id.
fn is_user_name(word: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || "._-@$\\".contains(c);
    word.chars().all(is_allowed)
        && !word.starts_with('-')
        && !word.chars().all(|c| c.is_ascii_digit())
}

struct Crontab<'a> {
    file: &'a File,
    dialect: Dialect,
    context: &'a Context<'a>,
    lines: Vec<Line<'a>>,
    /// The user who owns the crontab. It is `None` for a system crontab, where each line names a
    /// user before the command.
    owner: Option<&'a str>,
    /// Differences in behaviour that apply to every job of the file.
    differences: Vec<String>,
}

impl<'a> Crontab<'a> {
    fn new(
        file: &'a File,
        owner: Option<&'a str>,
        dialect: Dialect,
        context: &'a Context<'a>,
    ) -> Self {
        let lines = read_lines(&file.text, dialect);
        let mut differences = Vec::new();
        if file.has_bom {
            let what = "may not run there: its file starts with a byte order mark, which the \
                        cron reads as part of the first line";
            differences.push(what.to_owned());
        }
        if file.text.contains("\r\n") && dialect != Dialect::Busybox {
            let what = "its lines end with a carriage return, which is part of commands and \
                        values there; here it is removed";
            differences.push(what.to_owned());
        }
        let last = file.text.rsplit('\n').next().unwrap_or_default().trim();
        if !last.is_empty() && !last.starts_with('#') && dialect != Dialect::Busybox {
            let what = "may not run there: the last line of its file has no line break, so the \
                        cron ignores that line or the file";
            differences.push(what.to_owned());
        }
        if let Some(line) = lines.iter().find(|line| line.has_unicode_blank) {
            differences.push(format!(
                "may not run there: the schedule in line {} has a blank that is not ASCII, which \
                 the cron does not read as a blank",
                line.number
            ));
        }
        Self { file, dialect, context, lines, owner, differences }
    }

    /// Returns the reason why cron ignores the whole file, or `None` if cron reads it.
    fn ignore_reason(&self) -> Option<&str> {
        let name = self.file.name();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        let is_copy =
            ["~", ".rpmsave", ".rpmorig", ".rpmnew"].iter().any(|end| name.ends_with(end));
        match self.dialect {
            Dialect::Debian if self.file.folder() == "cron.d" && !name.chars().all(is_plain) => {
                Some(
                    "is in a file that the cron there ignores: its name has other characters \
                     than letters, digits, - and _",
                )
            }
            Dialect::Busybox if self.owner.is_none() => Some(
                "is in a file that the cron there ignores: it reads only the crontabs of users",
            ),
            Dialect::Cronie if name.starts_with(['.', '#']) || is_copy => {
                Some("is in a file that the cron there ignores, because of its name")
            }
            _ => self.file.refusal.as_deref(),
        }
    }

    fn into_jobs(self) -> Vec<ImportedJob> {
        // Identify each line by its user and command, because crontab lines have no names. This
        // way, a line still maps to the same task if someone edits its schedule.
        let mut by_identity = BTreeMap::<String, Vec<&Line<'_>>>::new();
        for line in &self.lines {
            by_identity.entry(line.identity(self.owner)).or_default().push(line);
        }
        let name = |lines: &[&Line<'_>]| lines[0].name(self.owner, self.file.name());
        let mut jobs = BTreeMap::new();
        let mut uses = BTreeMap::new();
        for lines in by_identity.values() {
            *uses.entry(name(lines)).or_insert(0) += 1;
        }
        for (identity, lines) in &by_identity {
            let name = name(lines);
            let name =
                if uses[&name] > 1 { format!("{name}-{}", short_hash(identity)) } else { name };
            // Each line has a task of its own, because it can come back without the others after a
            // take-over.
            let mut tasks = 0;
            for line in lines {
                let job = self.convert_line(
                    line,
                    if tasks == 0 { name.clone() } else { format!("{name}-{}", tasks + 1) },
                );
                tasks += usize::from(job.task.is_some());
                jobs.insert(line.number, job);
            }
        }
        let ignored = self.ignore_reason().map(str::to_owned);
        // Debian's cron ignores the whole file if any line is invalid, so skip all jobs in that
        // case.
        let broken = jobs.iter().find(|(_, job)| job.is_invalid && self.dialect == Dialect::Debian);
        let broken = broken.map(|(line, _)| {
            format!("does not run there: the cron ignores the whole file, because of line {line}")
        });
        if let Some(why) = ignored.or(broken) {
            let imported = jobs.values_mut().filter(|job| job.task.is_some());
            imported.for_each(|job| job.skip(why.clone()));
        }
        jobs.into_values().collect()
    }

    /// Returns a crontab line's user and command. The user may be an empty string.
    fn split_user(&self, line: &Line<'a>) -> (&'a str, &'a str) {
        self.owner.map_or_else(|| split_words(line.rest, 1), |owner| (owner, line.rest))
    }

    fn convert_line(&self, line: &Line<'a>, name: String) -> ImportedJob {
        let mut draft = ImportedJob {
            source: format!("{}:{}", self.file.path, line.number),
            name,
            description: line.description.clone(),
            differences: self.differences.clone(),
            may_be_idle: !self.differences.is_empty(),
            ..ImportedJob::default()
        };
        let (user, text) = self.split_user(line);
        // With cronie's option `-n`, only the exit code decides what is news, as for any other
        // task.
        let quiet = text.strip_prefix("-n ").filter(|_| self.dialect == Dialect::Cronie);
        let text = quiet.unwrap_or(text);
        draft.origin = Some(Origin::CronLine {
            path: self.file.path.clone(),
            number: line.number,
            user: user.to_owned(),
            command: text.trim().to_owned(),
        });
        let (command, stdin) = split_command_and_stdin(text.trim_start(), self.dialect);
        if self.owner.is_some() && !is_user_name(user) {
            return draft.into_invalid_job(format!(
                "is in the crontab of {user:?}, which is not the name of a user"
            ));
        }
        if self.owner.is_none() && !user.is_empty() && (!is_user_name(user) || command.is_empty()) {
            return draft.into_invalid_job(format!(
                "needs a user and a command after its schedule, and has {user:?}; --user NAME \
                 reads a crontab whose lines name no user"
            ));
        }
        if command.is_empty() {
            return draft.into_invalid_job(
                r#"is neither a schedule with a command nor a variable such as A=b, A="b" or A="""#,
            );
        }
        if command.starts_with('-') {
            return draft.into_skipped_job(format!(
                "has the option {}, which is not understood",
                split_words(&command, 1).0
            ));
        }
        if self.dialect == Dialect::Debian && text.len() > DEBIAN_COMMAND_BYTES_MAX {
            return draft.into_invalid_job(format!(
                "has a command of more than {DEBIAN_COMMAND_BYTES_MAX} bytes"
            ));
        }
        if line.schedule == "@reboot" {
            return draft.into_skipped_job("starts when the machine does; keep it where it is");
        }
        // Choose policies that match cron's behaviour. Cron never catches up on missed runs. It
        // lets runs overlap, except in BusyBox, which skips a run while the previous run is active.
        let is_busybox = self.dialect == Dialect::Busybox;
        draft.set_policy(
            "overlap",
            if is_busybox || shell::skips_if_locked(&command) { "skip" } else { "allow" },
        );
        draft.set_policy("missed", "skip");
        let of_cronie = |name: &str| {
            let value = line.variables.get(name);
            value.filter(|value| self.dialect == Dialect::Cronie && !value.is_empty())
        };
        convert_random_delay(of_cronie("RANDOM_DELAY"), &mut draft);
        if line.schedule.contains('~') && self.dialect == Dialect::Cronie {
            draft.report_difference(
                "the random number is drawn again whenever the cron there reads the file; here \
                 it stays",
            );
        }
        let zone = of_cronie("CRON_TZ").map(|zone| format!("CRON_TZ={zone} ")).unwrap_or_default();
        let expression =
            translate_expression(self.dialect, &format!("{zone}{}", line.schedule), self.context);
        let mut action =
            convert_command(&command, user, self.environment(line, &mut draft), &mut draft);
        action.stdin = stdin.into();
        action.like_cron = quiet.is_none() && !shell::logs_errors(&command);
        draft.left_out.extend(quiet.map(|_| "the mail after a failure".to_owned()));
        draft.finish("crontab", expression, Action::Command(action), self.context)
    }

    /// Returns the environment variables that cron sets for a job.
    fn environment(&self, line: &Line<'_>, draft: &mut ImportedJob) -> Variables {
        let mut env = Variables::clone(&line.variables);
        env.retain(|name, _| {
            let is_set = match self.dialect {
                Dialect::Busybox => matches!(name.as_str(), "MAILTO" | "SHELL" | "PATH"),
                _ => name != "LOGNAME",
            };
            if !is_set {
                draft.report_difference(format!("the variable {name} is ignored, as it is there"));
            }
            is_set
        });
        if self.dialect != Dialect::Busybox {
            env.entry("PATH".to_owned()).or_insert_with(|| "/usr/bin:/bin".to_owned());
        }
        env
    }
}

/// Reads `NAME=value`, with or without quotes and blanks.
fn parse_variable(line: &str, dialect: Dialect) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = strip_quotes(name.trim());
    let value = value.trim();
    if name.is_empty() || name.contains(char::is_whitespace) {
        return None;
    }
    if dialect != Dialect::Debian {
        return Some((name, strip_quotes(value)));
    }
    match value.chars().next()? {
        quote @ ('"' | '\'') => {
            let (inner, rest) = value[1..].split_once(quote)?;
            rest.is_empty().then(|| (name, strip_quotes(inner.trim_end())))
        }
        _ => Some((name, value)),
    }
}

fn strip_quotes(text: &str) -> &str {
    let inner =
        ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    inner.unwrap_or(text)
}

/// Splits a crontab command at its first unescaped `%`. The text after it is the standard input,
/// where each further `%` becomes a line break. `\%` is a literal `%`. In the command, Debian's
/// cron also turns two backslashes into one.
fn split_command_and_stdin(text: &str, dialect: Dialect) -> (String, String) {
    if dialect == Dialect::Busybox {
        return (text.to_owned(), String::new());
    }
    let mut command = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next().filter(|c| *c != '%') {
        match (c, if c == '\\' { chars.next() } else { None }) {
            (_, Some('%')) => command.push('%'),
            (_, Some('\\')) if dialect == Dialect::Debian => command.push('\\'),
            (c, next) => command.extend([c].into_iter().chain(next)),
        }
    }
    let mut input = String::new();
    let mut chars = chars.peekable();
    while let Some(c) = chars.next() {
        input.push(match c {
            '\\' if chars.next_if_eq(&'%').is_some() => '%',
            '%' => '\n',
            c => c,
        });
    }
    if !input.is_empty() && !input.ends_with('\n') {
        input.push('\n');
    }
    // Trim trailing whitespace, unless a backslash escapes it.
    if !command.trim_end().ends_with('\\') {
        command.truncate(command.trim_end().len());
    }
    (command, input)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measured with cron 3.0pl1-162. With a line that is not a variable, it ignores the whole
    /// file.
    #[test]
    fn variables_are_read_as_by_debians_cron() {
        for (line, expected) in [
            ("A = a b  ", Some("a b")),
            ("A=\"  a b  \"", Some("  a b")),
            ("A=\"'b'\"", Some("b")),
            ("A=a \"b\" # c", Some("a \"b\" # c")),
            ("A=\"\"", Some("")),
            ("A=", None),
            ("A=\"a\" b", None),
            ("A=\"a", None),
        ] {
            let found = parse_variable(line, Dialect::Debian);
            assert_eq!(found, expected.map(|value| ("A", value)), "{line}");
        }
    }

    /// Measured with cron 3.0pl1-162.
    #[test]
    fn percent_signs_and_backslashes_are_read_as_by_debians_cron() {
        for (text, command, input) in [
            (r"a 'b\%c'%d%e \% \\ \x", "a 'b%c'", "d\ne % \\\\ \\x\n"),
            (r"a 'b\\c' 'd\e' f\\%g%", r"a 'b\c' 'd\e' f\", "g\n"),
            ("a%", "a", ""),
            (r"a%%b\\%c", "a", "\nb\\%c\n"),
        ] {
            let expected = (command.to_owned(), input.to_owned());
            assert_eq!(split_command_and_stdin(text, Dialect::Debian), expected, "{text}");
        }
    }
}
