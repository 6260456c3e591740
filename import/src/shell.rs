//! Inspects shell commands, to name their tasks and to find their locks.
//!
//! An approximate parser is good enough, because its result never changes the command that runs.

/// Maximum number of words from a command that go into the task's name. Three is enough for
/// `php artisan queue:restart`.
const NAME_WORDS_MAX: usize = 3;
/// Maximum length of each word in the name of a task.
const NAME_WORD_CHARS_MAX: usize = 24;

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
        let prepares =
            ["cd", "exit", "fi", "done", "for", ".", "source", "export", "sleep", "set", "umask"];
        // Treat a step as a mere delay if one of its arguments starts with `sleep `, as in
        // `perl -e 'sleep 9'`.
        !self.is_test()
            && !self.words.iter().any(|word| word.starts_with("sleep "))
            && self.words.first().is_some_and(|word| !prepares.contains(&word.as_str()))
    }
}

/// Splits a shell line into steps at its operators.
fn split_steps(line: &str) -> Vec<Step> {
    let keywords = ["if", "then", "elif", "else", "while", "do", "!", "{", "}"];
    let mut steps = Vec::new();
    let mut step = Step::default();
    let mut word = String::new();
    let mut quote = None;
    let mut chars = line.chars().chain([' ']).peekable();
    while let Some(c) = chars.next() {
        let is_redirection = c == '&' && (word.ends_with(['>', '<']) || chars.peek() == Some(&'>'));
        match c {
            '\\' if quote != Some('\'') => word.extend(chars.next()),
            c if quote == Some(c) => quote = None,
            c if quote.is_some() || is_redirection => word.push(c),
            '"' | '\'' => quote = Some(c),
            '`' => {
                word.push('$');
                _ = chars.find(|c| *c == '`');
            }
            '(' if word.ends_with('$') => {
                let mut depth = 1;
                _ = chars.find(|c| {
                    depth += i32::from(*c == '(') - i32::from(*c == ')');
                    depth == 0
                });
            }
            '#' if word.is_empty() => break,
            c if c.is_whitespace() || "&|;()".contains(c) => {
                let word = std::mem::take(&mut word);
                let is_before = step.words.is_empty()
                    && (word.contains('=') || keywords.contains(&word.as_str()));
                step.words.extend((!word.is_empty() && !is_before).then_some(word));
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

/// Whether all the work of a line is done under `flock -n` or `run-one`, so that it does nothing
/// while an earlier start still runs.
pub(crate) fn skips_if_locked(line: &str) -> bool {
    let work: Vec<Step> = split_steps(line).into_iter().filter(Step::is_work).collect();
    let [step] = &work[..] else { return false };
    let is_flag =
        |word: &String| matches!(word.as_str(), "-n" | "-xn" | "-nx" | "--nb" | "--nonblock");
    let lock = step.words.get(2).and_then(|path| path.split_once('/'));
    let has_fixed_lock = lock.is_some_and(|(root, rest)| {
        matches!(root, "" | "~" | "$HOME" | "${HOME}") && !rest.contains('$')
    });
    step.runs(&["run-one"])
        || step.runs(&["flock"]) && step.words.get(1).is_some_and(is_flag) && has_fixed_lock
}

/// Whether a line sends its errors to a log file, so that only its exit code can show a failure.
/// Lines with a test, a search or a lock do not count, because their healthy runs end with other
/// codes than 0, too. A lock around the whole job is no such case, because its task skips the
/// starts that would find the lock taken.
pub(crate) fn logs_errors(line: &str) -> bool {
    // A command that discards output and has no log for its errors may be a test, as in
    // `pidof a >/dev/null && b`.
    let is_silenced = |command: &str| {
        let target = command
            .rsplit_once("2>")
            .and_then(|(_, rest)| rest.split(['>', ' ', '\t']).find(|word| !word.is_empty()));
        command.contains("/dev/null") && target.is_none_or(|file| file.contains("/dev/null"))
    };
    line.contains("2>")
        && line.replace("2>&1", "").contains('>')
        && !line.split(['&', '|', ';']).any(is_silenced)
        && !split_steps(line).iter().any(Step::is_test)
        && !line.contains("grep ")
        && (skips_if_locked(line) || !line.contains("flock ") && !line.contains("run-one "))
}

/// Builds a task name from a command's program and first arguments. It ignores preparations such as
/// `cd`, wrappers such as `nice`, options, numbers and redirections.
pub(crate) fn name_from_command(command: &str) -> String {
    let step = split_steps(command).into_iter().find(Step::is_work).unwrap_or_default();
    let words = step.words.iter().flat_map(|word| word.split_whitespace());
    let words = words.take_while(|word| !word.contains(['<', '>']));
    let mut names = words
        .filter(|word| {
            !word.starts_with('-') && !word.contains(['=', '$', '@']) && *word != "/dev/null"
        })
        .filter(|word| word.contains('/') || word.starts_with(char::is_alphabetic))
        .filter_map(|word| word.trim_end_matches('/').rsplit('/').next())
        .filter(|name| name.starts_with(char::is_alphanumeric));
    let mut found: Vec<String> = Vec::new();
    while let Some(name) = names.next().filter(|_| found.len() < NAME_WORDS_MAX) {
        match name {
            // Skip the lock file, the first argument of `flock`.
            "flock" if found.is_empty() => _ = names.next(),
            "run-parts" | "nice" | "ionice" | "timeout" | "nohup" | "chronic" | "cronic"
            | "env" | "exec"
                if found.is_empty() => {}
            name => {
                let plain = |c: char| {
                    if c.is_alphanumeric() || "._".contains(c) { c } else { '-' }
                };
                found.push(name.chars().take(NAME_WORD_CHARS_MAX).map(plain).collect());
            }
        }
    }
    if found.is_empty() { "job".to_owned() } else { found.join("-") }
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
