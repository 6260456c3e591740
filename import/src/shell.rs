//! Inspects shell commands, to name their tasks and to warn of misleading exit codes.
//!
//! Cron ignores exit codes, but in this scheduler the exit code decides whether a run fails. An approximate parser is good enough, because
//! its result never changes the command that runs.

use std::collections::BTreeSet;

/// Maximum number of words from a command that go into the task's name. Three is enough for `php artisan queue:restart`.
const NAME_WORDS_MAX: usize = 3;
/// Maximum length of each word in the name of a task.
const NAME_WORD_CHARS_MAX: usize = 24;

/// Programs that test a condition. If the condition is false, they exit with an error code and print nothing.
const PROBES: [&str; 4] = ["grep", "mountpoint", "pgrep", "pidof"];

/// Programs that are common inside `$(…)` and are assumed never to fail.
const INFALLIBLE_PROGRAMS: [&str; 2] = ["date", "hostname"];

/// Wrapper programs that start a job and report its failure in their own way. Each entry pairs program names with a warning that explains
/// how these programs affect a run.
const WRAPPERS: [(&[&str], &str); 4] = [
    (&["run-one"], "ends with 1 while its job still runs, and here that run fails; use overlap: skip instead"),
    (
        &["cronic"],
        "ends with 0 when its job fails, so no run fails here; remove it. Text on standard error is no failure here",
    ),
    (
        &["cronwrap", "cronwrapper", "cron-wrapper", "croncape", "cronutils", "shush", "runitor", "cronitor"],
        "reports failures in its own way; here only its exit code counts, so check that it passes on that of its job",
    ),
    (&["chronic"], "hides the output of successful runs, which a task would keep; it passes on the exit code"),
];

/// Quotes a string so that a shell reads it literally.
pub(crate) fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:@%+,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Whether a program is a shell, by its name or path.
pub(crate) fn is_shell(program: &str) -> bool {
    matches!(base_name(program), "sh" | "ash" | "bash" | "dash" | "ksh" | "zsh")
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns a warning for each program from `WRAPPERS` that appears anywhere in these strings.
pub(crate) fn wrapper_differences<'a>(texts: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let words = texts.flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && !"/._-".contains(c)));
    let differences = words.filter_map(|word| {
        // Strip a leading dash, because splitting `${WRAPPER:-cronic}` leaves the word `-cronic`.
        let program = base_name(word.strip_prefix('-').unwrap_or(word));
        let (_, what) = WRAPPERS.iter().find(|(names, _)| names.contains(&program))?;
        Some(format!("{program} {what}"))
    });
    differences.collect()
}

/// One simple command in a shell line, delimited by operators such as `&&`, `|` or `;`.
#[derive(Default)]
struct Step {
    /// The program and its arguments, without leading shell keywords and variable assignments.
    words: Vec<String>,
    /// The operator that follows the command, such as `&&`.
    operator: String,
    /// Whether the command is negated with `!`.
    is_negated: bool,
}

impl Step {
    /// Whether the step runs one of `programs`. Only the file name is compared, not the folder.
    fn runs(&self, programs: &[&str]) -> bool {
        self.words.first().is_some_and(|word| programs.contains(&base_name(word)))
    }

    fn is_test(&self) -> bool {
        self.runs(&["test", "[", "[[", "command", "which", "type"])
    }

    /// Whether the step calls `flock` with options that make it fail silently if another process holds the lock.
    fn fails_if_locked(&self) -> bool {
        let from_flock = self.words.iter().skip_while(|word| base_name(word) != "flock");
        // Count numbers as options too, because they are option values, as in `-w 5`.
        let is_option = |word: &&String| word.starts_with(|c: char| c == '-' || c.is_ascii_digit());
        let options: Vec<&String> = from_flock.skip(1).take_while(is_option).collect();
        let has = |letter: char, long: &str| {
            options.iter().any(|option| match option.strip_prefix("--") {
                Some(name) => name.starts_with(long),
                None => option.contains(letter),
            })
        };
        let gives_up = has('n', "nonblock") || has('n', "nb") || has('w', "wait") || has('w', "timeout");
        gives_up && !has('E', "conflict-exit-code")
    }

    /// Returns the program, such as `setsid`, with which the step moves its job to the background.
    fn detaching_program(&self) -> Option<&'static str> {
        let programs = [("setsid", 'f'), ("screen", 'd'), ("tmux", 'd')];
        let found = programs.into_iter().find(|(program, letter)| {
            let from_program = self.words.iter().skip_while(|word| base_name(word) != *program);
            // For `setsid`, stop at the first word that is not an option. Later options belong to the command that `setsid` starts.
            let mut options = from_program.skip(1).take_while(|word| *program != "setsid" || word.starts_with('-'));
            options.any(|word| {
                word == "--fork" || (word.starts_with('-') && !word.starts_with("--") && word.contains(*letter))
            })
        });
        found.map(|(program, _)| program)
    }

    /// Returns the script that this step passes to another shell, as in `bash -lc SCRIPT`.
    fn inner_script(&self) -> Option<&str> {
        let starts_shell = |word: &String| is_shell(word) || matches!(base_name(word), "su" | "runuser" | "flock");
        let is_flag = |word: &String| word.starts_with('-') && !word.starts_with("--") && word.ends_with('c');
        let from_shell = self.words.iter().skip_while(|word| !starts_shell(word));
        from_shell.skip_while(|word| !is_flag(word)).nth(1).map(String::as_str)
    }

    /// Whether this step does the job's real work, as opposed to a test or a preparation such as `cd`.
    fn is_work(&self) -> bool {
        let prepares = ["cd", "exit", "fi", "done", "for", ".", "source", "export", "sleep", "set", "umask"];
        // Treat a step as a mere delay if one of its arguments starts with `sleep `, as in `perl -e 'sleep 9'`.
        !self.is_test()
            && !self.words.iter().any(|word| word.starts_with("sleep "))
            && self.words.first().is_some_and(|word| !prepares.contains(&word.as_str()))
    }
}

/// Splits a shell line into steps at its operators. The parsing is approximate, because the result is used only for task names and
/// warnings.
fn split_steps(line: &str) -> Vec<Step> {
    let keywords = ["if", "then", "elif", "else", "while", "do", "!", "{", "}"];
    let (mut steps, mut step, mut word, mut quote) = (Vec::new(), Step::default(), String::new(), None);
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
                step.is_negated |= step.words.is_empty() && word == "!";
                let is_before = step.words.is_empty() && (word.contains('=') || keywords.contains(&word.as_str()));
                step.words.extend((!word.is_empty() && !is_before).then_some(word));
                if "&|;".contains(c) {
                    step.operator.extend([c].into_iter().chain(chars.next_if_eq(&c)));
                    steps.push(std::mem::take(&mut step));
                }
            }
            c => word.push(c),
        }
    }
    steps.push(step);
    steps
}

/// Returns warnings about cases in which a command line's exit code does not reflect whether the job succeeded. Cron jobs can have this
/// flaw unnoticed, because cron ignores exit codes and mails the output instead.
pub(crate) fn exit_code_differences(line: &str) -> Vec<String> {
    let steps = split_steps(line);
    let scripts = steps.iter().filter_map(Step::inner_script);
    let mut found = Vec::new();
    for script in std::iter::once(line).chain(scripts) {
        for difference in script_differences(script) {
            if !found.contains(&difference) {
                found.push(difference);
            }
        }
    }
    found
}

/// Returns the warnings about misleading exit codes for one script. It does not look into nested scripts, such as the argument of `sh -c`.
fn script_differences(line: &str) -> Vec<String> {
    let steps = split_steps(line);
    let first_work = steps.iter().position(Step::is_work).unwrap_or(steps.len());
    let last_work = steps.iter().rposition(Step::is_work).unwrap_or(0);
    let hides = |(index, step): &(usize, &Step)| match step.operator.as_str() {
        "&&" | "" => false,
        ";" => *index < last_work || steps[index + 1].words == ["exit", "0"],
        _ => true,
    };
    let mut found = Vec::new();
    if let Some((_, step)) = steps.iter().enumerate().skip(first_work).find(hides) {
        found.push(format!(
            "a failure before `{}` does not reach the exit code, so the run succeeds; cron mails its errors",
            step.operator
        ));
    }
    if steps.iter().any(|step| step.words.first().is_some_and(|word| word == "done")) {
        found.push("only the last round of its loop reaches the exit code; cron mails the errors of all".to_owned());
    }
    if has_fallible_substitution(line) {
        found.push("a failure in `$(…)` or backquotes may not reach the exit code; cron mails its errors".to_owned());
    }
    let is_guard = |step: &Step| step.is_test() && step.operator == "&&";
    let has_alternative = steps.iter().any(|step| step.operator == "||");
    let has_probe = steps.get(first_work).is_some_and(|step| step.runs(&PROBES) && step.operator == "&&");
    if (has_probe || steps[..first_work].iter().any(is_guard)) && !has_alternative && !line.starts_with("if ") {
        found.push("if its test is false, the exit code is 1: cron ignores that, and here the run fails".to_owned());
    }
    if steps.iter().any(Step::fails_if_locked) && !has_alternative {
        let what = "if its lock is held, flock ends with 1: cron ignores that, and here the run fails; use overlap: skip, or add -E 0";
        found.push(what.to_owned());
    }
    if let Some(program) = steps.iter().find_map(Step::detaching_program) {
        found.push(format!(
            "{program} leaves its job in the background, so the run may end at once, without the job's exit code"
        ));
    }
    if steps.iter().any(|step| step.is_negated && step.is_work() && !step.runs(&PROBES) && step.operator != ";") {
        found.push("`!` inverts the exit code: cron ignores that, and here a success counts as a failure".to_owned());
    }
    found
}

/// Whether a line has a command substitution (`$(…)` or backquotes) whose command can fail.
fn has_fallible_substitution(line: &str) -> bool {
    // Skip `$((`, because it starts an arithmetic expression and not a command.
    let in_parentheses = line.split("$(").skip(1).filter(|rest| !rest.starts_with('('));
    let mut commands = in_parentheses.chain(line.split('`').skip(1).step_by(2));
    commands.any(|command| {
        let program = command.trim_start().split([' ', ')']).next().unwrap_or_default();
        !INFALLIBLE_PROGRAMS.contains(&base_name(program))
    })
}

/// Builds a task name from a command's program and first arguments. It ignores preparations such as `cd`, wrappers such as `nice`, options,
/// numbers and redirections.
pub(crate) fn name_from_command(command: &str) -> String {
    let step = split_steps(command).into_iter().find(Step::is_work).unwrap_or_default();
    let words = step.words.iter().flat_map(|word| word.split_whitespace());
    let words = words.take_while(|word| !word.contains(['<', '>']));
    let mut names = words
        .filter(|word| !word.starts_with('-') && !word.contains(['=', '$', '@']))
        .filter(|word| word.contains('/') || word.starts_with(char::is_alphabetic))
        .filter_map(|word| word.trim_end_matches('/').rsplit('/').next())
        .filter(|name| name.starts_with(char::is_alphanumeric));
    let mut found: Vec<String> = Vec::new();
    while let Some(name) = names.next().filter(|_| found.len() < NAME_WORDS_MAX) {
        match name {
            // Skip the lock file, the first argument of `flock`.
            "flock" if found.is_empty() => _ = names.next(),
            "run-parts" | "nice" | "ionice" | "timeout" | "nohup" | "chronic" | "cronic" | "env" | "exec"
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
            ("cd /srv && php artisan queue:restart >> /var/log/q 2>&1", "php-artisan-queue-restart"),
            (". venv/bin/activate && python manage.py clearsessions", "python-manage.py-clearsessions"),
            ("nice -n 19 flock -n /run/b.lock /opt/borg-backup.sh", "borg-backup.sh"),
            ("test -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }", "cron.daily"),
            ("curl -u ann@example.org https://example.org/a,b", "curl-a-b"),
            ("if [ -x /bin/a ]; then cronic /bin/a sync; fi", "a-sync"),
            ("d=$(sed 's/(a)/b/' c); perl -e 'sleep 9' && find $d", "find"),
            ("> /tmp/x", "job"),
        ] {
            assert_eq!(name_from_command(command), expected, "{command}");
        }
    }

    #[test]
    fn operators_that_hide_or_invent_a_failure_are_reported() {
        for (command, expected) in [
            ("cd /srv; dump 'a|b' $(date -u; date) >log 2>&1 && send # a | b", ""),
            ("dump `/bin/date +%F` $(hostname) $((1 + 2))", ""),
            ("echo \"$(dump | gzip)\"", "backquotes"),
            ("echo `date` `flock -n /run/a a`", "backquotes"),
            ("for i in a b; do dump $i; done", "its loop"),
            ("while read i; do dump $i; done <list", "its loop"),
            ("if [ -x a ] && [ -x b ]; then a; fi", ""),
            ("test -x a || b", ""),
            ("dump | gzip", "`|`"),
            ("dump || true", "`||`"),
            ("dump; send", "`;`"),
            ("dump; exit 0", "`;`"),
            ("dump; exit $?", ""),
            ("test -e a || { echo no; exit 1; }", ""),
            ("(dump) &", "`&`"),
            ("[ -x a ] && a", "its test"),
            ("mountpoint -q /mnt && a", "its test"),
            ("nice /bin/bash -lc 'dump | gzip'", "`|`"),
            ("su - ann -c 'dump; send'", "`;`"),
            ("sh -c 'dump && send'", ""),
            ("grep -c 'a|b' c", ""),
            ("/usr/bin/flock -xn /run/a a", "its lock"),
            ("flock --wait 5 /run/a a", "its lock"),
            ("flock -w 5 -E 0 /run/a a", ""),
            ("flock /run/a a -n", ""),
            ("setsid -f a", "background"),
            ("setsid a -f", ""),
            ("/usr/bin/screen -dmS a b", "background"),
            ("tmux new -d a", "background"),
            ("! a", "inverts"),
            ("find a ! -name b", ""),
        ] {
            let found = exit_code_differences(command).concat();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{command}: {found}");
        }
    }
}
