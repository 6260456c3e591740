//! Inspects shell commands, to name their tasks and to find their locks.
//!
//! An approximate parser is good enough, because its result never changes the command that runs.
//!
//! A line is split at its operators into *steps*, which have nothing to do with the steps of a run.
//! In `cd /srv && test -x report && ./report`, the first step is a *preparation*, the second a
//! *test*, and only the third is the job's *work*.

/// Maximum number of words from a command that go into the task's name. Three is enough for
/// `php artisan queue:restart`.
const NAME_WORDS_MAX: usize = 3;

/// Maximum length of each word in the name of a task.
const NAME_WORD_CHARS_MAX: usize = 24;

/// Shell keywords that can stand before the program of a step.
const KEYWORDS: [&str; 9] = ["if", "then", "elif", "else", "while", "do", "!", "{", "}"];

/// Commands and keywords that only prepare or frame the work of a job.
const PREPARATIONS: [&str; 11] =
    ["cd", "exit", "fi", "done", "for", ".", "source", "export", "sleep", "set", "umask"];

/// Programs that run other programs, and are left out at the start of a task's name.
const WRAPPERS: [&str; 9] =
    ["run-parts", "nice", "ionice", "timeout", "nohup", "chronic", "cronic", "env", "exec"];

/// Whether a program is a shell, by its name or path.
pub(crate) fn is_shell(program: &str) -> bool {
    matches!(base_name(program), "sh" | "ash" | "bash" | "dash" | "ksh" | "zsh")
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// One simple command in a shell line, delimited by operators such as `&&`, `|` or `;`.
#[derive(Default)]
struct Step {
    /// The program and its arguments, without leading shell keywords and variable assignments.
    words: Vec<String>,
}

impl Step {
    /// Appends a word, unless it is empty, or a keyword or an assignment before the program.
    fn push_word(&mut self, word: String) {
        let is_prefix =
            self.words.is_empty() && (word.contains('=') || KEYWORDS.contains(&word.as_str()));
        if !word.is_empty() && !is_prefix {
            self.words.push(word);
        }
    }

    /// Whether the step runs one of `programs`. Only the file name is compared, not the folder.
    fn runs(&self, programs: &[&str]) -> bool {
        self.words.first().is_some_and(|word| programs.contains(&base_name(word)))
    }

    fn is_test(&self) -> bool {
        self.runs(&["test", "[", "[[", "command", "which", "type"])
    }

    /// Whether this step does the job's real work, as opposed to a test or a preparation such as
    /// `cd`.
    fn is_work(&self) -> bool {
        let Some(program) = self.words.first() else { return false };

        // Treat a step as a mere delay if one of its arguments starts with `sleep `, as in
        // `perl -e 'sleep 9'`.
        let is_delay = self.words.iter().any(|word| word.starts_with("sleep "));
        !self.is_test() && !is_delay && !PREPARATIONS.contains(&program.as_str())
    }
}

/// Splits a shell line into steps at its operators.
fn split_steps(line: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut step = Step::default();
    let mut word = String::new();
    let mut quote = None;

    // The added blank ends the last word.
    let mut chars = line.chars().chain([' ']).peekable();
    while let Some(c) = chars.next() {
        let is_redirection = c == '&' && (word.ends_with(['>', '<']) || chars.peek() == Some(&'>'));
        match c {
            // Escaped and quoted characters have no special meaning.
            '\\' if quote != Some('\'') => {
                if let Some(escaped) = chars.next() {
                    word.push(escaped);
                }
            }
            c if quote == Some(c) => quote = None,
            c if quote.is_some() || is_redirection => word.push(c),
            '"' | '\'' => quote = Some(c),

            // A command substitution leaves only a `$` in the word.
            '`' => {
                word.push('$');
                _ = chars.find(|c| *c == '`');
            }
            '(' if word.ends_with('$') => skip_to_closing_parenthesis(&mut chars),

            '#' if word.is_empty() => break,
            c if c.is_whitespace() || "&|;()".contains(c) => {
                step.push_word(std::mem::take(&mut word));
                if "&|;".contains(c) {
                    steps.push(std::mem::take(&mut step));
                }
            }
            c => word.push(c),
        }
    }

    steps.push(step);
    steps
}

/// Consumes the characters after an opening parenthesis, including the one that closes it.
fn skip_to_closing_parenthesis(chars: &mut impl Iterator<Item = char>) {
    let mut depth = 1;
    for c in chars {
        match c {
            '(' => depth += 1,
            ')' if depth == 1 => return,
            ')' => depth -= 1,
            _ => {}
        }
    }
}

/// Whether all the work of a line is done under `flock -n` or `run-one`, so that it does nothing
/// while an earlier start still runs.
pub(crate) fn skips_if_locked(line: &str) -> bool {
    let work: Vec<Step> = split_steps(line).into_iter().filter(Step::is_work).collect();
    let [step] = &work[..] else { return false };
    if step.runs(&["run-one"]) {
        return true;
    }

    let [_, flag, lock_file, ..] = &step.words[..] else { return false };
    let is_nonblocking = matches!(flag.as_str(), "-n" | "-xn" | "-nx" | "--nb" | "--nonblock");
    step.runs(&["flock"]) && is_nonblocking && is_fixed_path(lock_file)
}

/// Whether a path starts at the root or the home folder, and has no other variable part.
fn is_fixed_path(path: &str) -> bool {
    let Some((root, rest)) = path.split_once('/') else { return false };
    matches!(root, "" | "~" | "$HOME" | "${HOME}") && !rest.contains('$')
}

/// Whether a line sends its errors to a log file, so that only its exit code can show a failure.
///
/// Lines with a test, a search or a lock do not count, because their healthy runs can also end with
/// a code other than 0. A lock around the whole job is an exception, because its task skips the
/// starts that would find the lock taken.
pub(crate) fn logs_errors(line: &str) -> bool {
    let redirects_to_file = line.contains("2>") && line.replace("2>&1", "").contains('>');
    if !redirects_to_file {
        return false;
    }

    let may_have_test =
        line.split(['&', '|', ';']).any(is_silenced) || split_steps(line).iter().any(Step::is_test);
    if may_have_test || line.contains("grep ") {
        return false;
    }

    let has_lock = line.contains("flock ") || line.contains("run-one ");
    skips_if_locked(line) || !has_lock
}

/// Whether a command discards output and has no log for its errors. Such a command may be a test,
/// as in `pidof a >/dev/null && b`.
fn is_silenced(command: &str) -> bool {
    let error_file = command
        .rsplit_once("2>")
        .and_then(|(_, rest)| rest.split(['>', ' ', '\t']).find(|word| !word.is_empty()));
    command.contains("/dev/null") && error_file.is_none_or(|file| file.contains("/dev/null"))
}

/// Builds a task name from a command's program and first arguments. It ignores preparations such as
/// `cd`, wrappers such as `nice`, options, numbers and redirections.
pub(crate) fn name_from_command(command: &str) -> String {
    let step = split_steps(command).into_iter().find(Step::is_work).unwrap_or_default();
    let mut candidates = step
        .words
        .iter()
        .flat_map(|word| word.split_whitespace())
        .take_while(|word| !word.contains(['<', '>']))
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

        name_words.push(to_name_word(candidate));
    }

    if name_words.is_empty() { "job".to_owned() } else { name_words.join("-") }
}

/// Returns the part of a command's word that can go into a name: the word itself, or the last
/// component of a path. Returns `None` for options, variables, addresses and numbers.
fn name_candidate(word: &str) -> Option<&str> {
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
            ("curl -u ann@example.org https://example.org/a,b", "curl-a-b"),
            ("if [ -x /bin/a ]; then cronic /bin/a sync; fi", "a-sync"),
            ("d=$(sed 's/(a)/b/' c); perl -e 'sleep 9' && find $d", "find"),
            ("> /tmp/x", "job"),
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
}
