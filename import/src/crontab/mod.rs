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
use sched_crontab::shell;
use sched_proto::action::Action;

use crate::dialects::{Dialect, translate_expression};
use crate::error::TranslationError;
use crate::expression::{Context, Expression};
use crate::plan::{File, ImportedJob, resolve_names, short_hash};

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
        jobs.extend(import_file(file, dialect, context)?);
    }
    Ok(resolve_names(jobs, context))
}

/// Returns the jobs of one file. If the whole file is unusable, a single job stands for it and
/// gives the reason.
fn import_file(
    file: &File,
    dialect: Dialect,
    context: &Context<'_>,
) -> Result<Vec<ImportedJob>, String> {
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

    if let Some(reason) = &file.refusal
        && file.text.is_empty()
    {
        return Ok(vec![file.to_draft().into_invalid_job(reason)]);
    }
    if SCRIPT_FOLDERS.contains(&file.folder()) {
        let reason = "is a script; import the line of a crontab that runs its folder";
        return Ok(vec![file.to_draft().into_skipped_job(reason)]);
    }
    if owner.is_some() && has_too_many_jobs(&file.text) {
        let reason =
            format!("has more than {USER_JOBS_MAX} jobs, or too many variables for them; split it");
        return Ok(vec![file.to_draft().into_invalid_job(reason)]);
    }

    if place == CrontabPlace::Unknown {
        if file.name() == "anacrontab" {
            return Ok(anacron::read_jobs(file, owner.unwrap_or("root"), context));
        }
        if owner.is_none() && !file.is_of_system {
            return Err(format!(
                "{}: its path does not say whose crontab it is; give --user NAME, or \
                 --system if each line names a user",
                file.path
            ));
        }
    }

    Ok(Crontab::new(file, owner, dialect, context).into_jobs())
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

impl<'a> Line<'a> {
    /// Splits a job's line after its schedule. `comments` are the comment lines directly above it.
    fn parse(number: usize, text: &'a str, variables: Rc<Variables>, comments: &[&'a str]) -> Self {
        let schedule_word_count = if text.starts_with('@') { 1 } else { 5 };
        let (schedule, rest) = split_words(text, schedule_word_count);
        let schedule_words: Vec<&str> = schedule.split_whitespace().collect();

        let before_rest = &text[..text.len() - rest.len()];
        let has_unicode_blank = before_rest.contains(|c: char| c.is_whitespace() && !c.is_ascii());

        let is_diagram = comments.iter().any(|line| line.contains('|') || line.contains("* "));
        let description = if is_diagram { String::new() } else { comments.join(" ") };

        Self {
            number,
            schedule: schedule_words.join(" "),
            has_unicode_blank,
            rest,
            variables,
            description,
            comment: comments.last().copied().unwrap_or_default(),
        }
    }
}

/// Returns the lines of a crontab that are neither comments nor variables.
fn read_lines(text: &str, dialect: Dialect) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut variables = Rc::new(Variables::new());
    let mut comments = Vec::new();

    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        if let Some(comment) = line.strip_prefix('#') {
            let comment = comment.trim();
            if !is_private_comment(comment, dialect) {
                comments.push(comment);
            }
            continue;
        }

        if let Some((name, value)) = parse_variable(line, dialect) {
            Rc::make_mut(&mut variables).insert(name.to_owned(), value.to_owned());
        } else if !line.is_empty() {
            // Ignore a leading `-`. In cronie, it only turns off logging for the job.
            let line = match dialect {
                Dialect::Cronie => line.strip_prefix('-').unwrap_or(line),
                _ => line,
            };
            lines.push(Line::parse(index + 1, line, Rc::clone(&variables), &comments));
        }
        comments.clear();
    }
    lines
}

/// Whether a comment is a commented-out variable, or a commented-out job with standard input.
///
/// Crontab comments become task descriptions, which users with the viewer role can read. Viewers
/// must not see variables or a job's standard input.
fn is_private_comment(comment: &str, dialect: Dialect) -> bool {
    let is_job = comment.starts_with(|c: char| c == '@' || c.is_ascii_digit());
    let has_input = is_job && comment.contains('%');
    has_input || parse_variable(comment, dialect).is_some()
}

/// Whether a word can be the name of a local user or of a user in a directory service. A word of
/// only digits is rejected, because a worker would read it as a user id.
fn is_user_name(word: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || "._-@$\\".contains(c);
    word.chars().all(is_allowed)
        && !word.starts_with('-')
        && !word.chars().all(|c| c.is_ascii_digit())
}

/// A parsed crontab, ready to be converted into jobs.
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
    /// Parses the file, and looks for flaws that affect all of its jobs.
    fn new(
        file: &'a File,
        owner: Option<&'a str>,
        dialect: Dialect,
        context: &'a Context<'a>,
    ) -> Self {
        let lines = read_lines(&file.text, dialect);
        let mut differences = Vec::new();

        if file.has_bom {
            let message = "may not run there: its file starts with a byte order mark, which the \
                           cron reads as part of the first line";
            differences.push(message.to_owned());
        }

        if file.text.contains("\r\n") && dialect != Dialect::Busybox {
            let message = "its lines end with a carriage return, which is part of commands and \
                           values there; here it is removed";
            differences.push(message.to_owned());
        }

        let unterminated_line = file.text.rsplit('\n').next().unwrap_or_default().trim();
        let lacks_line_break = !unterminated_line.is_empty() && !unterminated_line.starts_with('#');
        if lacks_line_break && dialect != Dialect::Busybox {
            let message = "may not run there: the last line of its file has no line break, so the \
                           cron ignores that line or the file";
            differences.push(message.to_owned());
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

    /// Returns a job for each line, in the order of the file.
    fn into_jobs(self) -> Vec<ImportedJob> {
        let mut jobs = self.convert_lines();
        let mut skip_reason = self.ignore_reason().map(str::to_owned);

        // Debian's cron ignores the whole file if any line is invalid, so skip all jobs in that
        // case.
        if skip_reason.is_none()
            && self.dialect == Dialect::Debian
            && let Some((line, _)) = jobs.iter().find(|(_, job)| job.is_invalid)
        {
            skip_reason = Some(format!(
                "does not run there: the cron ignores the whole file, because of line {line}"
            ));
        }

        if let Some(reason) = skip_reason {
            for job in jobs.values_mut().filter(|job| job.task.is_some()) {
                job.skip(reason.clone());
            }
        }

        jobs.into_values().collect()
    }

    /// Names and converts all lines. Returns the jobs by line number.
    fn convert_lines(&self) -> BTreeMap<usize, ImportedJob> {
        // Identify each line by its user and command, because crontab lines have no names. This
        // way, a line still maps to the same task if someone edits its schedule.
        let mut by_identity = BTreeMap::<String, Vec<&Line<'_>>>::new();
        for line in &self.lines {
            by_identity.entry(line.identity(self.owner)).or_default().push(line);
        }

        let mut name_counts = BTreeMap::<String, usize>::new();
        for lines in by_identity.values() {
            let name = lines[0].name(self.owner, self.file.name());
            *name_counts.entry(name).or_insert(0) += 1;
        }

        let mut jobs = BTreeMap::new();
        for (identity, lines) in &by_identity {
            // Add a hash if lines with different identities would have the same name.
            let mut name = lines[0].name(self.owner, self.file.name());
            if name_counts[&name] > 1 {
                name = format!("{name}-{}", short_hash(identity));
            }

            // Each line has a task of its own, because cron runs equal lines side by side.
            let mut task_number = 1;
            for line in lines {
                let numbered_name =
                    if task_number == 1 { name.clone() } else { format!("{name}-{task_number}") };
                let job = self.convert_line(line, numbered_name);
                if job.task.is_some() {
                    task_number += 1;
                }
                jobs.insert(line.number, job);
            }
        }
        jobs
    }

    /// Returns a crontab line's user and command. The user may be an empty string.
    fn split_user(&self, line: &Line<'a>) -> (&'a str, &'a str) {
        match self.owner {
            Some(owner) => (owner, line.rest),
            None => split_words(line.rest, 1),
        }
    }

    /// Converts a line into a job with the given name.
    fn convert_line(&self, line: &Line<'a>, name: String) -> ImportedJob {
        // With cronie's option `-n`, only the exit code decides whether a run is reported, as for
        // any other task.
        let (user, text) = self.split_user(line);
        let (text, is_quiet) = match text.strip_prefix("-n ") {
            Some(rest) if self.dialect == Dialect::Cronie => (rest, true),
            _ => (text, false),
        };
        let (command, stdin) = split_command_and_stdin(text.trim_start(), self.dialect);
        let mut draft = self.draft_job(line, name);

        if let Err(reason) = self.check_user_and_command(user, &command) {
            return draft.into_invalid_job(reason);
        }
        if command.starts_with('-') {
            let (option, _) = split_words(&command, 1);
            let reason = format!("has the option {option}, which is not understood");
            return draft.into_skipped_job(reason);
        }
        if self.dialect == Dialect::Debian && text.len() > DEBIAN_COMMAND_BYTES_MAX {
            let reason = format!("has a command of more than {DEBIAN_COMMAND_BYTES_MAX} bytes");
            return draft.into_invalid_job(reason);
        }
        if line.schedule == "@reboot" {
            return draft.into_skipped_job("starts when the machine does; keep it where it is");
        }

        // Choose policies that match cron's behaviour. Cron never catches up on missed runs. It
        // lets runs overlap, except in BusyBox, which skips a run while the previous run is active.
        let skips_overlap = self.dialect == Dialect::Busybox || shell::skips_if_locked(&command);
        draft.set_policy("overlap", if skips_overlap { "skip" } else { "allow" });
        draft.set_policy("missed", "skip");
        let expression = self.convert_schedule(line, &mut draft);

        let env = self.environment(line, &mut draft);
        let mut action = convert_command(&command, user, env, &mut draft);
        action.stdin = stdin.into();
        action.like_cron = !is_quiet;
        if is_quiet {
            draft.left_out.push("the mail after a failure".to_owned());
        }

        draft.finish("crontab", expression, Action::Command(action), self.context)
    }

    /// Begins the job for a line.
    fn draft_job(&self, line: &Line<'_>, name: String) -> ImportedJob {
        ImportedJob {
            source: format!("{}:{}", self.file.path, line.number),
            name,
            description: line.description.clone(),
            differences: self.differences.clone(),
            may_be_idle: !self.differences.is_empty(),
            ..ImportedJob::default()
        }
    }

    /// Checks that a line has a valid user and a command.
    fn check_user_and_command(&self, user: &str, command: &str) -> Result<(), String> {
        if self.owner.is_some() && !is_user_name(user) {
            return Err(format!("is in the crontab of {user:?}, which is not the name of a user"));
        }

        let line_names_user = self.owner.is_none() && !user.is_empty();
        if line_names_user && (!is_user_name(user) || command.is_empty()) {
            return Err(format!(
                "needs a user and a command after its schedule, and has {user:?}; --user NAME \
                 reads a crontab whose lines name no user"
            ));
        }

        if command.is_empty() {
            let reason =
                r#"is neither a schedule with a command nor a variable such as A=b, A="b" or A="""#;
            return Err(reason.to_owned());
        }
        Ok(())
    }

    /// Translates a line's schedule, with cronie's random delay and time zone.
    fn convert_schedule(
        &self,
        line: &Line<'_>,
        draft: &mut ImportedJob,
    ) -> Result<Expression, TranslationError> {
        if self.dialect != Dialect::Cronie {
            return translate_expression(self.dialect, &line.schedule, self.context);
        }

        let variable = |name: &str| line.variables.get(name).filter(|value| !value.is_empty());
        convert_random_delay(variable("RANDOM_DELAY"), draft);
        if line.schedule.contains('~') {
            draft.report_difference(
                "the random number is drawn again whenever the cron there reads the file; here \
                 it stays",
            );
        }

        let schedule = match variable("CRON_TZ") {
            Some(zone) => format!("CRON_TZ={zone} {}", line.schedule),
            None => line.schedule.clone(),
        };
        translate_expression(self.dialect, &schedule, self.context)
    }

    /// Returns the environment variables that cron sets for a job.
    fn environment(&self, line: &Line<'_>, draft: &mut ImportedJob) -> Variables {
        let mut env = Variables::clone(&line.variables);
        env.retain(|name, _| {
            let is_passed_on = match self.dialect {
                Dialect::Busybox => matches!(name.as_str(), "MAILTO" | "SHELL" | "PATH"),
                _ => name != "LOGNAME",
            };
            if !is_passed_on {
                draft.report_difference(format!("the variable {name} is ignored, as it is there"));
            }
            is_passed_on
        });

        if self.dialect != Dialect::Busybox {
            env.entry("PATH".to_owned()).or_insert_with(|| "/usr/bin:/bin".to_owned());
        }
        env
    }
}

/// Reads `NAME=value`, with or without quotes and blanks. Debian's cron is stricter than the
/// others: a line is no variable if nothing follows the `=`, or if an opening quote is not closed
/// at the end of the line.
fn parse_variable(line: &str, dialect: Dialect) -> Option<(&str, &str)> {
    if dialect == Dialect::Debian {
        let (name, value) = sched_crontab::parse_variable(line.as_bytes())?;
        return Some((str::from_utf8(name).ok()?, str::from_utf8(value).ok()?));
    }

    let (name, value) = line.split_once('=')?;
    let name = strip_quotes(name.trim());
    if name.is_empty() || name.contains(char::is_whitespace) {
        return None;
    }
    Some((name, strip_quotes(value.trim())))
}

fn strip_quotes(text: &str) -> &str {
    let inner =
        ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    inner.unwrap_or(text)
}

/// Splits a crontab command at its first unescaped `%`. The text after it is the standard input.
/// BusyBox gives `%` no meaning.
fn split_command_and_stdin(text: &str, dialect: Dialect) -> (String, String) {
    if dialect == Dialect::Busybox {
        return (text.to_owned(), String::new());
    }

    let (command, input) = sched_crontab::split_command_and_input(text.as_bytes());
    let mut command = String::from_utf8_lossy(&command).into_owned();

    // Only Debian's cron turns two backslashes into one. For cronie, take the same part of the text
    // again, and remove only the backslashes before percent signs.
    if dialect != Dialect::Debian {
        command = text[..command_length(text)].replace("\\%", "%");
    }

    // Trim trailing whitespace, unless a backslash escapes it.
    if !command.trim_end().ends_with('\\') {
        command.truncate(command.trim_end().len());
    }

    (command, String::from_utf8_lossy(&input).into_owned())
}

/// Returns the length of the text before the first unescaped `%`.
fn command_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (position, c) in text.char_indices() {
        if c == '%' && !is_escaped {
            return position;
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    text.len()
}
