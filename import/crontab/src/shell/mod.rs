//! Inspects shell commands: to name their tasks, to find their locks and log files, and to tell
//! what their exit codes mean.
//!
//! An approximate parser is good enough, because its result never changes the command that runs.
//!
//! A line is split at its operators into *steps*, which have nothing to do with the steps of a run.
//! In `cd /srv && test -x report && ./report`, the first step is a *preparation*, the second a
//! *test*, and only the third is the job's *work*.

mod outcome;

use std::iter::Peekable;
use std::str::Chars;

pub use outcome::{Guard, find_guards, hides_exit_code};

/// Maximum number of words from a command that go into the task's name. Three is enough for
/// `php artisan queue:restart`.
const NAME_WORDS_MAX: usize = 3;

/// Maximum length of each word in the name of a task.
const NAME_WORD_CHARS_MAX: usize = 24;

/// A word with more digits than this is a date, a hash or a key, and not a name such as `s3cmd`.
const NAME_WORD_DIGITS_MAX: usize = 3;

/// Maximum depth of scripts within scripts, as in `flock -c "bash -c '…'"`.
const NESTING_MAX: usize = 3;

/// Shell keywords that can stand before the program of a step.
const KEYWORDS: [&str; 9] = ["if", "then", "elif", "else", "while", "do", "!", "{", "}"];

/// Commands and keywords that only prepare or frame the work of a job.
const PREPARATIONS: [&str; 11] =
    ["cd", "exit", "fi", "done", "for", ".", "source", "export", "sleep", "set", "umask"];

/// Programs that look for a program or a file.
const TESTS: [&str; 6] = ["test", "[", "[[", "command", "which", "type"];

/// Programs that answer a question with their exit code, but may also be a job's work.
const QUESTIONS: [&str; 6] = ["grep", "pgrep", "pidof", "mountpoint", "on_ac_power", "ping"];

/// Programs that run other programs, and are left out at the start of a task's name.
const WRAPPERS: [&str; 9] =
    ["run-parts", "nice", "ionice", "timeout", "nohup", "chronic", "cronic", "env", "exec"];

/// Whether a program is a shell, by its name or path.
pub fn is_shell(program: &str) -> bool {
    matches!(base_name(program), "sh" | "ash" | "bash" | "dash" | "ksh" | "zsh")
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// The operator after a step.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Operator {
    /// `;`, or the end of the line.
    #[default]
    Sequence,
    And,
    Or,
    Pipe,
    Background,
}

/// A file to which a step writes.
#[derive(Clone)]
struct Output {
    path: String,
    /// Whether the file's old content stays.
    appends: bool,
}

/// Where the standard output or error of a step goes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Destination {
    /// The pipe after the step, or else the output of the line.
    #[default]
    Onward,
    /// The file at this position of [`Step::outputs`].
    File(usize),
    /// The error stream of the line, another descriptor, or nowhere.
    Elsewhere,
}

/// The streams that a redirection changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Streams {
    Output,
    Errors,
    Both,
}

/// One simple command in a shell line.
#[derive(Default)]
struct Step {
    /// The shell keywords before its program, and the parentheses around it.
    keywords: Vec<String>,
    /// The variable in which it saves the latest exit code, as `code=$?` does.
    saved_code: Option<String>,
    /// The program and its arguments, without leading shell keywords and variable assignments.
    /// Quotes are removed, and variables and command substitutions stay as they are written.
    words: Vec<String>,
    /// The files to which it redirects output.
    outputs: Vec<Output>,
    output_destination: Destination,
    /// It is `None` unless the step redirects its standard error.
    error_destination: Option<Destination>,
    /// Whether it has `&>`, which only some shells read as a redirection.
    has_bash_redirection: bool,
    operator: Operator,
}

impl Step {
    /// Whether the step runs one of `programs`. Only the file name is compared, not the folder.
    fn runs(&self, programs: &[&str]) -> bool {
        self.words.first().is_some_and(|word| programs.contains(&base_name(word)))
    }

    fn has_keyword(&self, keywords: &[&str]) -> bool {
        self.keywords.iter().any(|keyword| keywords.contains(&keyword.as_str()))
    }

    /// Whether the step only stands between two operators, or only sets variables to texts.
    fn is_blank(&self) -> bool {
        let has_command = !self.words.is_empty() || !self.outputs.is_empty();
        !has_command && self.keywords.is_empty() && self.saved_code.is_none()
    }

    /// Whether the step only closes a group or a branch, and so passes on an exit code.
    fn only_closes(&self) -> bool {
        self.runs(&["fi"]) || (self.words.is_empty() && self.has_keyword(&["}", ")"]))
    }

    /// Returns how many groups, branches and loops the step opens, minus those that it closes.
    fn nesting_change(&self) -> isize {
        let count = |words: &[&str]| {
            let all_words = self.keywords.iter().chain(self.words.first());
            all_words.filter(|word| words.contains(&word.as_str())).count().cast_signed()
        };
        count(&["{", "(", "if", "while", "for"]) - count(&["}", ")", "fi", "done"])
    }

    fn redirect(&mut self, streams: Streams, destination: Destination) {
        if streams != Streams::Errors {
            self.output_destination = destination;
        }
        if streams != Streams::Output {
            self.error_destination = Some(destination);
        }
    }

    /// Whether the step asks a question, so that an exit code other than 0 only means "no".
    fn is_condition(&self) -> bool {
        let asks_systemd =
            self.runs(&["systemctl"]) && self.words.iter().any(|word| word.starts_with("is-"));
        self.runs(&TESTS) || self.runs(&QUESTIONS) || asks_systemd
    }

    /// Whether this step does the job's real work, as opposed to a test or a preparation such as
    /// `cd`.
    fn is_work(&self) -> bool {
        let Some(program) = self.words.first() else { return false };

        // Treat a step as a mere delay if one of its arguments starts with `sleep `, as in
        // `perl -e 'sleep 9'`.
        let is_delay = self.words.iter().any(|word| word.starts_with("sleep "));
        !self.runs(&TESTS) && !is_delay && !PREPARATIONS.contains(&program.as_str())
    }

    /// Whether this step is work whose exit code matters.
    fn is_fallible_work(&self) -> bool {
        self.is_work() && !self.is_condition() && !self.runs(&["echo", "printf"])
    }

    /// Returns the script that the step passes to a shell, as `bash -l -c SCRIPT` and
    /// `flock FILE -c SCRIPT` do.
    fn script(&self) -> Option<&str> {
        let has_shell =
            self.runs(&["flock", "su", "runuser"]) || self.words.iter().any(|word| is_shell(word));
        let is_script_flag = |word: &String| matches!(word.as_str(), "-c" | "-lc" | "-ec");

        let flag_position = self.words.iter().position(is_script_flag)?;
        if has_shell { self.words.get(flag_position + 1).map(String::as_str) } else { None }
    }
}

/// What the word that is being read will be.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum WordRole {
    #[default]
    Argument,
    /// The file after `>` or `>>`.
    Output { streams: Streams, appends: bool },
    /// The number after `>&`.
    Descriptor(Streams),
    /// The file after `<`.
    Ignored,
}

/// Collects the steps of a line, one character after the other.
#[derive(Default)]
struct Splitter {
    steps: Vec<Step>,
    step: Step,
    word: String,
    role: WordRole,
}

impl Splitter {
    fn end_word(&mut self) {
        let word = std::mem::take(&mut self.word);
        if word.is_empty() {
            return;
        }

        let step = &mut self.step;
        let is_before_program = step.words.is_empty();
        match std::mem::take(&mut self.role) {
            WordRole::Argument if is_before_program && KEYWORDS.contains(&word.as_str()) => {
                step.keywords.push(word);
            }
            WordRole::Argument if is_before_program && word.contains('=') => {
                step.saved_code = word.strip_suffix("=$?").map(str::to_owned);
            }
            WordRole::Argument => step.words.push(word),
            WordRole::Output { streams, appends } => {
                step.redirect(streams, Destination::File(step.outputs.len()));
                step.outputs.push(Output { path: word, appends });
            }
            WordRole::Descriptor(streams) => {
                let destination = match word.as_str() {
                    "1" => step.output_destination,
                    "2" => step.error_destination.unwrap_or(Destination::Elsewhere),
                    _ => Destination::Elsewhere,
                };
                step.redirect(streams, destination);
            }
            WordRole::Ignored => {}
        }
    }

    fn end_step(&mut self, operator: Operator) {
        self.end_word();
        self.step.operator = operator;
        self.steps.push(std::mem::take(&mut self.step));
    }

    /// Reads a redirection that begins with `>`. A digit directly before it names its stream.
    fn begin_plain_output(&mut self, chars: &mut Peekable<Chars<'_>>) {
        let streams = if self.word == "2" { Streams::Errors } else { Streams::Output };
        if matches!(self.word.as_str(), "1" | "2") {
            self.word.clear();
        }
        self.begin_output(streams, chars);
    }

    /// Reads the rest of a redirection's operator, after its first `>`.
    fn begin_output(&mut self, streams: Streams, chars: &mut Peekable<Chars<'_>>) {
        self.end_word();

        let appends = chars.next_if(|c| matches!(c, '>' | '|')) == Some('>');
        self.role = match chars.next_if_eq(&'&') {
            Some(_) => WordRole::Descriptor(streams),
            None => WordRole::Output { streams, appends },
        };
    }
}

/// Splits a shell line into steps at its operators.
fn split_steps(line: &str) -> Vec<Step> {
    let mut splitter = Splitter::default();
    let mut quote = None;

    let mut chars = line.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            // Escaped and quoted characters have no special meaning.
            '\\' if quote != Some('\'') => splitter.word.extend(chars.next()),
            c if quote == Some(c) => quote = None,
            c if quote == Some('\'') => splitter.word.push(c),

            // Both forms of a command substitution stay in the word as `$(…)`.
            '`' => {
                let command: String = chars.by_ref().take_while(|c| *c != '`').collect();
                splitter.word.push_str(&format!("$({command})"));
            }
            '(' if splitter.word.ends_with('$') => {
                read_substitution(&mut chars, &mut splitter.word)
            }

            c if quote.is_some() => splitter.word.push(c),
            '"' | '\'' => quote = Some(c),
            '#' if splitter.word.is_empty() => break,

            '>' => splitter.begin_plain_output(&mut chars),
            '&' if chars.next_if_eq(&'>').is_some() => {
                splitter.begin_output(Streams::Both, &mut chars);
                splitter.step.has_bash_redirection = true;
            }
            '<' => {
                splitter.end_word();
                splitter.role = WordRole::Ignored;
            }

            '&' if chars.next_if_eq(&'&').is_some() => splitter.end_step(Operator::And),
            '|' if chars.next_if_eq(&'|').is_some() => splitter.end_step(Operator::Or),
            '&' => splitter.end_step(Operator::Background),
            '|' => splitter.end_step(Operator::Pipe),
            ';' | '\n' => splitter.end_step(Operator::Sequence),

            '(' | ')' => {
                splitter.end_word();
                splitter.step.keywords.push(c.to_string());
            }
            c if c.is_whitespace() => splitter.end_word(),
            c => splitter.word.push(c),
        }
    }

    splitter.end_step(Operator::Sequence);
    splitter.steps
}

/// Appends an opening parenthesis to `word`, and all characters up to the one that closes it.
fn read_substitution(chars: &mut impl Iterator<Item = char>, word: &mut String) {
    word.push('(');

    let mut depth = 1;
    for c in chars {
        word.push(c);
        match c {
            '(' => depth += 1,
            ')' if depth == 1 => return,
            ')' => depth -= 1,
            _ => {}
        }
    }
}

/// Returns the steps of a line. The steps of a script come before the step that passes it to a
/// shell.
fn all_steps(line: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    add_steps(line, NESTING_MAX, &mut steps);
    steps
}

fn add_steps(line: &str, levels_left: usize, steps: &mut Vec<Step>) {
    for step in split_steps(line) {
        if let Some(script) = step.script()
            && levels_left > 0
        {
            add_steps(script, levels_left - 1, steps);
        }
        steps.push(step);
    }
}

/// A file that `flock` locks without waiting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The file, as it is written in the command.
    pub file: PathInCommand,
    /// The exit code with which `flock` says that another process has the lock.
    pub conflict_code: i32,
    /// Whether the lock is shared.
    pub is_shared: bool,
}

/// A path in a command. It may contain `~`, variables and command substitutions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathInCommand {
    /// The folders to which the command has changed before, in order.
    pub folders: Vec<String>,
    /// The path.
    pub path: String,
}

/// Calls `visit` with each step of a line, and the folders to which earlier steps have changed.
fn visit_steps_with_folders(line: &str, mut visit: impl FnMut(&Step, &[String])) {
    let mut folders = Vec::new();
    for step in all_steps(line) {
        visit(&step, &folders);
        if step.runs(&["cd"]) {
            folders.push(step.words.get(1).map_or("~", String::as_str).to_owned());
        }
    }
}

/// Returns the lock that a line takes with `flock -n`, or with `flock -w SECONDS`.
pub fn find_lock(line: &str) -> Option<Lock> {
    let mut lock = None;
    visit_steps_with_folders(line, |step, folders| {
        if lock.is_none() {
            lock = read_flock(step, folders);
        }
    });
    lock
}

fn read_flock(step: &Step, folders: &[String]) -> Option<Lock> {
    let position = step.words.iter().position(|word| base_name(word) == "flock")?;
    let mut words = step.words[position + 1..].iter().map(String::as_str);

    let mut gives_up = false;
    let mut is_shared = false;
    let mut conflict_code = 1;
    let path = loop {
        match words.next()? {
            "-E" | "--conflict-exit-code" => conflict_code = words.next()?.parse().ok()?,
            "-w" | "--wait" | "--timeout" => gives_up = words.next().is_some(),
            "--nb" | "--nonblock" => gives_up = true,
            "--shared" => is_shared = true,
            option if option.starts_with("--") => {}
            letters if letters.starts_with('-') => {
                gives_up |= letters.contains(['n', 'w']);
                is_shared |= letters.contains('s');
            }
            path => break path,
        }
    };

    let file = PathInCommand { folders: folders.to_vec(), path: path.to_owned() };
    gives_up.then_some(Lock { file, conflict_code, is_shared })
}

/// Whether all the work of a line is done under `flock -n` or `run-one`, so that it does nothing
/// while an earlier start still runs.
pub fn skips_if_locked(line: &str) -> bool {
    let work: Vec<Step> = split_steps(line).into_iter().filter(Step::is_work).collect();
    let [step] = &work[..] else { return false };
    if step.runs(&["run-one"]) {
        return true;
    }

    let is_nonblocking =
        |word: &String| matches!(word.as_str(), "-n" | "-xn" | "-nx" | "--nb" | "--nonblock");
    let Some(lock) = read_flock(step, &[]) else { return false };
    step.words.get(1).is_some_and(is_nonblocking)
        && !lock.is_shared
        && is_fixed_path(&lock.file.path)
}

/// Whether a path starts at the root or the home folder, and has no other variable part.
fn is_fixed_path(path: &str) -> bool {
    let Some((root, rest)) = path.split_once('/') else { return false };
    matches!(root, "" | "~" | "$HOME" | "${HOME}") && !rest.contains('$')
}

/// A file into which a line writes its log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogFile {
    /// The file, as it is written in the command.
    pub file: PathInCommand,
    /// Whether the line appends to the file. Otherwise it replaces the content.
    pub appends: bool,
}

/// Returns the log files of a line: each file that gets its errors, and each file whose path shows
/// that it is a log. Any other output may be data, such as the dump of a database.
pub fn find_log_files(line: &str) -> Vec<LogFile> {
    let mut logs: Vec<LogFile> = Vec::new();
    let mut pipes_errors = false;

    visit_steps_with_folders(line, |step, folders| {
        let mut outputs = step.outputs.clone();
        outputs.retain(|output| is_log_path(&output.path));
        if let Some(Destination::File(position)) = step.error_destination {
            outputs.extend(step.outputs.get(position).cloned());
        }
        if pipes_errors {
            if let Destination::File(position) = step.output_destination {
                outputs.extend(step.outputs.get(position).cloned());
            }
            outputs.extend(read_tee(step));
        }

        let is_piped = step.operator == Operator::Pipe;
        pipes_errors = is_piped && step.error_destination == Some(Destination::Onward);

        for Output { path, appends } in outputs {
            let is_device = path.starts_with("/dev/");
            let file = PathInCommand { folders: folders.to_vec(), path };
            if !is_device && logs.iter().all(|log| log.file != file) {
                logs.push(LogFile { file, appends });
            }
        }
    });
    logs
}

fn is_log_path(path: &str) -> bool {
    path.ends_with(".log") || path.starts_with("/var/log/")
}

/// Returns the file into which a step copies its input, if the step runs `tee`.
fn read_tee(step: &Step) -> Option<Output> {
    if !step.runs(&["tee"]) {
        return None;
    }

    let path = step.words.iter().skip(1).find(|word| !word.starts_with('-'))?;
    let appends = step.words.iter().any(|word| matches!(word.as_str(), "-a" | "--append"));
    Some(Output { path: path.clone(), appends })
}

/// Whether a line redirects errors or discards what its work prints, so that its silence proves
/// nothing. Many programs print their errors to standard output.
pub fn is_silenced(line: &str) -> bool {
    let discards_output = |step: &Step| {
        step.is_fallible_work() && step.outputs.iter().any(|output| output.path == "/dev/null")
    };
    all_steps(line).iter().any(|step| step.error_destination.is_some() || discards_output(step))
}

/// Whether a line asks a question before its work, as in `test -x a && a`, or as its last step. A
/// healthy run of it ends with the code of the answer "no". A last question that checks the work,
/// as in `backup && test -s dump`, does not count.
pub fn has_condition(line: &str) -> bool {
    let steps = all_steps(line);
    let is_guard = |step: &Step| step.is_condition() && step.operator == Operator::And;
    let ends_with_question = match steps.split_last() {
        Some((last, earlier)) => last.is_condition() && !ends_with_chained_work(earlier),
        None => false,
    };
    steps.iter().any(is_guard) || ends_with_question
}

/// Whether the line's work is a likelier cause of a new code 1 than any of its questions. That is
/// so if each question is about a file with a fixed name, or comes only after the work.
pub fn rarely_answers_no(line: &str) -> bool {
    let is_about_file = |step: &Step| {
        let mut arguments = step.words.iter().skip(1);
        step.runs(&["test", "["])
            && arguments.clone().any(|word| ["-d", "-e", "-f", "-r", "-x"].contains(&word.as_str()))
            && arguments.all(|word| !word.contains(['$', '`']))
    };

    let steps = all_steps(line);
    steps.iter().enumerate().all(|(index, step)| {
        !step.is_condition() || is_about_file(step) || ends_with_chained_work(&steps[..index])
    })
}

/// Whether the step after these runs only if some work among them has succeeded.
fn ends_with_chained_work(steps: &[Step]) -> bool {
    let mut chain = steps.iter().rev().take_while(|step| step.operator == Operator::And);
    chain.any(Step::is_fallible_work)
}

/// Whether a healthy run of a line can end with this code, because one of its questions was
/// answered with "no".
pub fn may_answer_no(line: &str, exit_code: i32) -> bool {
    match exit_code {
        1 => has_condition(line),
        127 => tests_for_program(line),
        _ => false,
    }
}

/// Whether a line tests for a program with `command -v` or `type`. If the program is missing, dash
/// 0.5 answers 127, as it does when it cannot find a program that it should start.
fn tests_for_program(line: &str) -> bool {
    all_steps(line).iter().any(|step| step.runs(&["command", "type"]))
}

/// Builds a task name from a command's program and first arguments. It ignores preparations such as
/// `cd`, wrappers such as `nice`, options, redirections, dates, hashes and the paths of URLs.
pub fn name_from_command(command: &str) -> String {
    let words = name_words(command);
    if words.is_empty() { "job".to_owned() } else { words.join("-") }
}

/// Returns the name of the program that does a command's work. It is empty if there is none.
pub fn program(command: &str) -> String {
    name_words(command).into_iter().next().unwrap_or_default()
}

fn name_words(command: &str) -> Vec<String> {
    let step = all_steps(command).into_iter().find(Step::is_work).unwrap_or_default();
    let mut candidates = step
        .words
        .iter()
        .filter(|word| !word.contains("$("))
        .flat_map(|word| word.split_whitespace())
        .filter_map(name_candidate);

    let mut name_words: Vec<String> = Vec::new();
    while name_words.len() < NAME_WORDS_MAX {
        let Some(candidate) = candidates.next() else { break };

        let is_program = name_words.is_empty();
        if is_program && candidate == "flock" {
            // Skip the lock file, the first argument of `flock`.
            candidates.next();
            continue;
        }
        if is_program && WRAPPERS.contains(&candidate) {
            continue;
        }

        let is_number = candidate.matches(char::is_numeric).count() > NAME_WORD_DIGITS_MAX;
        if !is_number {
            name_words.push(to_name_word(candidate));
        }
    }
    name_words
}

/// Returns the part of a command's word that can go into a name: the word itself, the last
/// component of a path, or the host of a URL. Returns `None` for options, variables, addresses and
/// numbers.
fn name_candidate(word: &str) -> Option<&str> {
    // The path of a URL often holds a key, and names appear in every list and alert.
    if let Some((_, after_scheme)) = word.split_once("://") {
        let authority = after_scheme.split(['/', '?', '#']).next()?;
        let host = authority.rsplit('@').next()?.split(':').next()?;
        return host.starts_with(char::is_alphabetic).then_some(host);
    }

    if word.starts_with('-') || word.contains(['=', '$', '@']) || word == "/dev/null" {
        return None;
    }
    if !word.contains('/') && !word.starts_with(char::is_alphabetic) {
        return None;
    }

    let name = base_name(word.trim_end_matches('/'));
    name.starts_with(char::is_alphanumeric).then_some(name)
}

/// Shortens a word, and replaces all punctuation other than `.` and `_` with dashes.
fn to_name_word(word: &str) -> String {
    word.chars()
        .take(NAME_WORD_CHARS_MAX)
        .map(|c| if c.is_alphanumeric() || "._".contains(c) { c } else { '-' })
        .collect()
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
            ("if [ -x /bin/a ]; then cronic /bin/a sync; fi", "a-sync"),
            ("d=$(sed 's/(a)/b/' c); perl -e 'sleep 9' && find $d", "find"),
            ("> /tmp/x", "job"),
        ] {
            assert_eq!(name_from_command(command), expected, "{command}");
        }
    }

    #[test]
    fn task_name_has_no_key_and_no_date() {
        for (command, expected) in [
            ("curl -s https://example.org/cron/sesame", "curl-example.org"),
            ("wget -qO- 'https://ann:sesame@example.org:8443?k=sesame'", "wget-example.org"),
            ("notify a1b2c3d4e5f6 daily", "notify-daily"),
            (
                "/bin/bash -l -c 'cd /srv/releases/20270105 && bundle exec rake mail:send'",
                "bundle-exec-rake",
            ),
        ] {
            assert_eq!(name_from_command(command), expected, "{command}");
        }
    }

    #[test]
    fn line_skips_only_if_all_its_work_is_under_one_exclusive_lock() {
        for (line, expected) in [
            ("cd /srv && /usr/bin/flock -n /run/a.lock job >>log 2>&1", true),
            ("run-one job", true),
            ("flock -n $HOME/a.lock job", true),
            ("flock -n \"${HOME}/a.lock\" job", true),
            ("flock -n ~/a.lock job", true),
            ("flock -n $HOME/$RANDOM.lock job", false),
            ("flock /run/a.lock job -n", false),
            ("flock -n -s /run/a.lock job", false),
            ("flock -n /run/$(date +%H).lock job", false),
            ("flock -n /run/a.lock job || echo still running", false),
        ] {
            assert_eq!(skips_if_locked(line), expected, "{line}");
        }
    }

    #[test]
    fn lock_is_found_if_flock_can_give_up() {
        for (line, expected) in [
            ("flock -n /run/a job >>log 2>&1", Some(("/run/a", 1))),
            ("nice /usr/bin/flock -xn -E 75 /run/a -c 'job -n'", Some(("/run/a", 75))),
            ("bash -c 'flock -w 5 a.lock job'", Some(("a.lock", 1))),
            ("flock /run/a job -n", None),
        ] {
            let lock = find_lock(line);
            let found = lock.as_ref().map(|lock| (lock.file.path.as_str(), lock.conflict_code));
            assert_eq!(found, expected, "{line}");
        }
    }

    #[test]
    fn log_files_are_told_from_data() {
        for (line, expected) in [
            ("job >>/srv/out 2>&1", &["/srv/out"][..]),
            ("job&>>out", &["out"]),
            ("job >a.log 2> errors", &["a.log", "errors"]),
            ("pg_dump shop >shop.sql 2>>errors", &["errors"]),
            ("pg_dump shop 2>>errors >shop.sql", &["errors"]),
            ("pg_dump shop 2>/dev/null >shop.sql", &[]),
            ("pg_dump shop 2>&1 >shop.sql", &[]),
            ("pg_dump shop | gzip >shop.gz", &[]),
            ("pg_dump shop 2>&- | gzip >shop.gz", &[]),
            ("job >/dev/null 2>&1", &[]),
            ("job 2>&1 | tee -a out", &["out"]),
            ("job 2>&1 | ts >>out", &["out"]),
            ("job >>\"a-`date +%F`.log\"", &["a-$(date +%F).log"]),
            ("bash -lc 'cd /srv && job >> log/cron.log 2>&1'", &["/srv", "log/cron.log"]),
        ] {
            let files: Vec<_> = find_log_files(line).into_iter().map(|log| log.file).collect();
            let parts: Vec<&String> =
                files.iter().flat_map(|file| file.folders.iter().chain([&file.path])).collect();
            assert_eq!(parts, expected, "{line}");
        }
    }

    #[test]
    fn pipes_and_the_background_hide_the_exit_code() {
        for (line, expected) in [
            ("backup 2>&1 | logger -t backup", true),
            ("pg_dump shop | gzip >shop.gz", true),
            ("bash -c 'backup | logger'", true),
            ("backup || true", true),
            ("backup || echo failed", true),
            ("backup || exit 0", true),
            ("backup || exit 1", false),
            ("backup && test -s dump || true", true),
            ("test -x backup && pgrep db || true", false),
            ("backup >/dev/null 2>&1; tidy", true),
            ("cd /srv; sleep 9; backup", false),
            ("bash -l -c 'cd /srv && rake a'", false),
            ("nohup server >log 2>&1 &", true),
            ("bash -o pipefail -c 'backup | logger'", false),
            ("echo vacuum | psql", false),
            ("date +%d | grep -q 01 && report", false),
            ("test -e /run/x || backup >/dev/null 2>&1", false),
        ] {
            assert_eq!(hides_exit_code(line, "/bin/sh"), expected, "{line}");
        }
    }

    /// `/nowhere` stands for work that fails.
    #[test]
    fn line_hides_the_exit_code_exactly_if_the_real_shell_ends_with_zero() {
        let is_misjudged = |line: &&str| {
            let shell = std::process::Command::new("dash").args(["-c", line]).output().unwrap();
            hides_exit_code(line, "dash") != shell.status.success()
        };

        let lines = [
            "/nowhere; exit 0",
            "/nowhere; exit",
            "/nowhere; exit $?",
            "/nowhere;",
            "/nowhere; sleep 0; /bin/true",
            "/nowhere; cd /",
            "/nowhere; code=$?; echo ended; exit $code",
            "/nowhere; cd / || exit 1",
            "/nowhere; grep -q ERROR /dev/null && exit 1; exit 0",
            "/nowhere; if ! cd /; then exit 1; fi",
            "/nowhere; cd /; code=$?; exit $code",
            "/nowhere; code=$?",
            "set -eu; /nowhere; cd /",
            "set -e; /nowhere && echo done; cd /",
            "set -e; set +e; /nowhere; cd /",
            "set -e; { /nowhere; cd /; } || true",
            "/nowhere; code=$?; echo ended; [ $code -eq 0 ] || exit $code",
            "/nowhere; if [ $? -ne 0 ]; then echo failed; exit 1; fi",
            "if ! /nowhere; then echo failed; exit 1; fi",
            "/nowhere && (echo a; echo b)",
            "(/nowhere;) | cat",
            "/nowhere 2>&1 | grep -Ev noise",
            "echo \"$(/bin/date) on $(hostname)\"; /nowhere",
            "/nowhere || touch /dev/null",
            "/nowhere || false",
            "/nowhere || exit 1; echo done",
            "/nowhere || { echo failed; exit 1; }",
            "/nowhere && date || date",
            "/nowhere && echo done | cat",
            "/nowhere && { echo a; echo b; }",
            "/nowhere && echo done; echo ended",
            "/nowhere 2>&1 | grep -v noise",
            "{ cd / && /nowhere; }",
            "{ /nowhere; } 2>&1 | cat",
            "for name in a b; do /nowhere $name; done 2>&1 | cat",
            "if [ -d / ]; then /nowhere; fi",
            "if [ -d / ]; then /nowhere; else echo skipped; fi",
            "if /nowhere; then echo done; fi",
            "echo \"$(date) $(/nowhere)\"",
            "find / -maxdepth 0 -exec /nowhere {} \\;",
            "find / -maxdepth 0 -exec /nowhere {} +",
            "sh -c '/nowhere; cd /'",
            "sh -c '/nowhere' || true",
        ];
        let misjudged: Vec<_> = lines.into_iter().filter(is_misjudged).collect();
        assert!(misjudged.is_empty(), "{misjudged:#?}");
    }

    #[test]
    fn bash_redirection_hides_the_exit_code_exactly_if_the_real_shell_loses_it() {
        for (shell, line) in [
            ("dash", "false &>/dev/null"),
            ("dash", "false &>>/dev/null"),
            ("dash", "false >/dev/null 2>&1"),
            ("dash", "bash -c 'false &>/dev/null'"),
            ("bash", "false &>/dev/null"),
            ("bash", "dash -c 'false &>/dev/null'"),
        ] {
            let status = std::process::Command::new(shell).args(["-c", line]).status().unwrap();
            assert_eq!(hides_exit_code(line, shell), status.success(), "{shell}: {line}");
        }
    }

    #[test]
    fn condition_is_a_question_that_can_end_the_line() {
        for (line, expected) in [
            ("[ $(date +%d) -le 7 ] && report", true),
            ("systemctl -q is-active nginx && nginx -s reload", true),
            ("dmesg | grep -i error", true),
            ("test -e /run/x || backup", false),
            ("cd /srv && backup", false),
            ("backup && test -s dump", false),
            ("fetch && grep -q error log && notify", true),
        ] {
            assert_eq!(has_condition(line), expected, "{line}");
        }
    }
}
